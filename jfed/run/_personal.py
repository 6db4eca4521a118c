"""Gives the personal models of clients to a compiled evaluation: all at once, or some at a time from the host.

Notation: N clients, K of them in a part.
"""

import collections
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._jax.equality.content import Traced
from jfed._programs import _fixed
from jfed._programs._tables import check_clients
from jfed._storage import _offload, _snapshots
from jfed.core import Tree

_AT_ONCE = 2**27  # bytes of the models in a part


class Part(NamedTuple):
    """Some clients whose models have one shape."""

    model: Tree  # its shapes
    personal: Callable | None  # `(params, id) -> model`; None if `params` is the model of all
    params: Tree
    ids: np.ndarray | None  # [K], with ids from N on for empty slots; None for all clients


def parts(where: str, personal: Callable | None, params: Tree, clients: int) -> Iterator[Part]:
    """Splits the clients of an evaluation.

    Args:
      where: the function that evaluates.
      personal: `(params, id) -> the model of client id`, or None.
      params: the model; with `personal`, usually the algorithm's state.
      clients: N.

    Yields:
      One part, unless the state is offloaded or that of a method in Python.
    """
    if personal is None:
        yield Part(params, None, params, None)
    elif _snapshots.holds(params):
        yield from _in_python(personal, params, clients)
    else:
        given = _offload.as_shapes(params), jnp.zeros((), jnp.int32)
        now = _fixed.once(personal, _fixed.kinds(given), lambda: Traced(personal, *given))
        check_clients(where, now.program, clients)
        if _offload.holds(params):
            for ids, models in _offload.by_chunks(now, params):
                yield Part(now.result, _in_chunk, (ids, models), ids)
        else:
            yield Part(now.result, now, params, None)


def by_model(make: Callable[[Tree], Any]) -> Callable[[Tree], Any]:
    """The same function of a model's shapes, which is called once for each."""
    made: dict[Any, Any] = {}

    def found(model: Tree) -> Any:
        kind = _fixed.kinds(model)
        return made[kind] if kind in made else made.setdefault(kind, make(model))

    return found


def gathered(sums_of: Callable[[Part], Tree], all_parts: Iterator[Part], clients: int) -> Tree:
    """Joins the results [K, ...] of all parts to leaves [N, ...]."""
    ids, results = zip(*((part.ids, sums_of(part)) for part in all_parts), strict=True)
    if ids[0] is None:
        return results[0]
    order = np.argsort(np.concatenate(ids), stable=True)[:clients]
    return jax.tree.map(lambda *sums: jnp.concatenate(sums)[order], *results)


def _in_chunk(chunk: tuple[jax.Array, Tree], i: jax.Array) -> Tree:
    ids, models = chunk
    return tree.take(models, jnp.argmax(ids == i))


def _in_python(personal: Callable, state: Tree, clients: int) -> Iterator[Part]:
    waiting = collections.defaultdict[Any, dict[int, Tree]](dict)
    for i in range(clients):
        model = jax.tree.map(np.array, personal(state, i))
        models = waiting[_fixed.kinds(model)]
        models[i] = model
        if len(models) == _slots(model, clients):
            yield _part(waiting.pop(_fixed.kinds(model)), clients)
    yield from (_part(models, clients) for models in waiting.values())


def _slots(model: Tree, clients: int) -> int:
    return min(max(_AT_ONCE // max(tree.nbytes(model), 1), 1), clients)


def _part(models: dict[int, Tree], clients: int) -> Part:
    model = next(iter(models.values()))
    empty = _slots(model, clients) - len(models)
    ids = np.array([*models, *[clients] * empty], np.int32)
    stack = jax.tree.map(lambda *rows: jnp.asarray(np.stack(rows)), *models.values(), *[model] * empty)
    return Part(jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), model), _in_chunk, (ids, stack), ids)
