"""Stores the state of each client's optimizer between rounds, for a work with `keep_optimizer=True`.

It lies beside the state of the client's uplink. So it is offloaded, sharded, saved and left at a node as that is, and
methods do not meet it in their `memory`.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._training import _keys, _optimizer
from jfed.core import Algorithm, Tree
from jfed.local._keeping import Kept, Trained, cannot_keep


class WithOptimizer(NamedTuple):
    """The field `uplink` of a `FederatedState` whose clients keep their optimizers; shapes are of one client."""

    uplink: Tree
    optimizer: list  # the arrays and `Trained` models of all `Kept` nodes of its carry, except random keys
    has_trained: jax.Array  # [] bool; until then the optimizer starts as usual, from the model that the client gets


def first(uplink: Tree, start: Callable[[], Tree]) -> WithOptimizer:
    """What a client holds before its first round; `start` makes its carry, and is only traced."""
    try:
        arrays = _arrays(jax.eval_shape(start))
    except (LookupError, TypeError, AttributeError) as error:  # the carry depends on examples, which `init` lacks
        raise ValueError(cannot_keep("this method")) from error
    return WithOptimizer(uplink, tree.zeros(arrays), jnp.zeros((), bool))


def uplink_of(held: Tree) -> Tree:
    """The state of a client's uplink."""
    return held.uplink if isinstance(held, WithOptimizer) else held


def resumed(carry: Tree, held: Tree) -> Tree:
    """A client's first carry, in which its optimizers continue from its last round."""
    is_stored = isinstance(held, WithOptimizer)
    if is_stored != bool(_optimizer.nodes(carry, Kept)):  # the method has rebuilt the work, or replaced its optimizer
        raise ValueError(cannot_keep("this method"))
    if not is_stored:
        return carry
    arrays = iter(tree.select(held.has_trained, held.optimizer, _arrays(carry)))

    def continued(node: Any) -> Any:
        if not isinstance(node, Kept):
            return node
        return jax.tree.map(lambda x: next(arrays) if _is_stored(x) else x, node, is_leaf=_is_model)

    return jax.tree.map(continued, carry, is_leaf=lambda node: isinstance(node, Kept))


def stored(held: Tree, uplink: Tree, carry: Tree) -> Tree:
    """Makes what a client holds after a round.

    Args:
      held: what it held before.
      uplink: the new state of its uplink.
      carry: after its last step.

    Returns:
      A tree like `held`.
    """
    if not isinstance(held, WithOptimizer):
        return uplink
    return WithOptimizer(uplink, _arrays(carry), jnp.ones((), bool))


def with_local_models(algorithm: Algorithm, params: Tree) -> Algorithm:
    """Makes the models that a work of `keeping_model` keeps the personal ones, if they have the shapes of `params`."""
    wanted = {path: x.shape for path, x in tree.by_path(params).items()}

    def found_in(state: Tree) -> list[tuple[jax.Array, Tree]]:
        return [
            (held.has_trained, one.params)
            for held in _optimizer.nodes(state, WithOptimizer)
            for one in filter(_is_model, held.optimizer)
            if {path: x.shape[1:] for path, x in tree.by_path(one.params).items()} == wanted
        ]

    def personal(state: Tree, i: jax.Array) -> Tree:
        has_trained, own = tree.take(found_in(state)[0], i)
        return tree.select(has_trained, own, algorithm.params(state))

    return algorithm._replace(personal=personal) if found_in(jax.eval_shape(algorithm.init, params)) else algorithm


def _is_model(node: Any) -> bool:
    return isinstance(node, Trained)


def _is_stored(node: Any) -> bool:
    return _is_model(node) or not _keys.is_key(node)


def _arrays(carry: Tree) -> list:
    return [x for x in jax.tree.leaves(_optimizer.nodes(carry, Kept), _is_model) if _is_stored(x)]
