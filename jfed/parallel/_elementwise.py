"""Runs elementwise optimizers on parts of a model, in the shapes in which devices hold them.

An elementwise optimizer, such as SGD or Adam, computes each number from the numbers at its place. So it can run on
shares of an array, or on a stack of equal arrays, and its masks still see the names and axes of whole arrays; on stacks
also after clipping by the norm of the whole model. Norms of single arrays and matrix products need whole arrays.
"""

from collections import Counter
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.extend.core import ClosedJaxpr

from jfed._jax import bodies, operations
from jfed._jax.programs import bound, evaluate
from jfed.core import Tree


class _Sum(NamedTuple):
    """A sum over arrays and numbers that is not computed yet."""

    terms: tuple[Any, ...]


def on_parts(program: ClosedJaxpr, given: Sequence[Any], *, sums: bool = False) -> list[Any] | None:
    """Evaluates an elementwise program on arrays of other shapes than it was traced for; None if it is not elementwise.

    `given` has for each argument an array of any shape, a number, or None if no result may depend on it. Results have
    the shapes given, or are numbers if they depend on no array. Equal operations on the same array run once, so all
    rows of a stack can be given as the stack. With `sums`, it also evaluates sums over all arrays, such as the square
    of the model's norm.

    >>> program = jax.make_jaxpr(lambda x, y: [x + 1, jnp.zeros(3)])(jnp.ones(3), jnp.ones(3))
    >>> print(*on_parts(program, [jnp.ones((1, 2)), None]))
    [[2. 2.]] 0.0
    """
    seen: dict[Hashable, Any] = {}
    rows = dict(Counter(map(identity, given)))  # of the stack that an array is, or is computed from

    def once(key: tuple[Any, ...], f: Any, values: Sequence[Any]) -> list[Any]:
        key = *key, *map(identity, values)
        if key not in seen:
            seen[key] = f(values), values  # while values are kept, no other has their id
            count = max((rows[identity(x)] for x in values if x.ndim), default=1)
            rows.update(dict.fromkeys(map(identity, seen[key][0]), count))
        return seen[key][0]

    def total(x: Any) -> Any:
        """The value of a `_Sum`, None if it has only some rows of a stack; other values unchanged."""
        if not isinstance(x, _Sum):
            return x
        if any(term is None for term in x.terms):
            return None
        arrays = Counter(identity(term) for term in x.terms if term.ndim)
        if any(count != rows[key] for key, count in arrays.items()):
            return None
        terms = list({identity(term): term for term in x.terms if term.ndim}.values())
        terms += [term for term in x.terms if not term.ndim]
        return once(("total",), lambda terms: [sum(map(jnp.sum, terms[1:]), jnp.sum(terms[0]))], terms)[0]

    def at_each_place(key: tuple[Any, ...], f: Any, values: list[Any]) -> list[Any]:
        """The results of an elementwise `f`; None if a value is, or if arrays differ in shape."""
        if any(x is None for x in values) or len({x.shape for x in values if x.ndim}) > 1:
            return [None]
        return once(key, lambda values: f(jnp.broadcast_arrays(*values)), values)

    def chosen(which: Any, cases: Sequence[Any]) -> Any:
        index = jnp.clip(jnp.asarray(which, jnp.int32), 0, len(cases) - 1)
        cases = list(map(total, cases))
        return at_each_place(("branch", identity(which)), lambda cases: [lax.select_n(index, *cases)], cases)[0]

    def results(eqn: Any, values: list[Any]) -> list[Any]:
        name, unknown = eqn.primitive.name, [None] * len(eqn.outvars)
        if (body := bodies.opened(eqn)) is not None:
            return read(body, values)
        if name in ("add", "add_any") and any(isinstance(x, _Sum) for x in values):
            return [_Sum(tuple(term for x in values for term in (x.terms if isinstance(x, _Sum) else (x,))))]
        values = list(map(total, values))
        if isinstance(cond := bodies.of(eqn), bodies.Cond) and values[0] is not None:
            branches = (read(branch, values[1:]) for branch in cond.bodies)
            return [chosen(values[0], cases) for cases in zip(*branches, strict=True)]
        if any(x is None for x in values):
            return unknown
        if name == "broadcast_in_dim" and not values[0].ndim:
            return values[:1]
        if sums and name == "reduce_sum" and values[0].ndim and not eqn.outvars[0].aval.shape:
            return [_Sum((values[0],))]
        numbers = not any(v.aval.shape for v in (*eqn.invars, *eqn.outvars)) and not any(x.ndim for x in values)
        if not numbers and not operations.is_elementwise(eqn):
            return unknown
        return at_each_place((eqn.primitive, str(eqn.params)), lambda values: bound(eqn, values), values)

    def read(closed: ClosedJaxpr, given: Sequence[Any]) -> list[Any]:
        constants = [None if np.ndim(x) else x if isinstance(x, jax.Array) else np.asarray(x) for x in closed.consts]
        return evaluate(closed.jaxpr, [*constants, *given], results, lambda atom: np.asarray(atom.val, atom.aval.dtype))

    found = [None] if program.effects else list(map(total, read(program, given)))
    return None if any(x is None for x in found) else found


def check_elementwise(
    where: str, name: str, optimizer: optax.GradientTransformationExtraArgs, params: Tree, cure: str
) -> None:
    """Raises a `ValueError` unless `optimizer` is elementwise on the params."""
    program, given = _traced(optimizer, [params])
    if jax.eval_shape(lambda given: on_parts(program, given), given) is None:
        raise ValueError(
            f"{where}({name}=...): this optimizer is not elementwise (for example, it uses a norm), but each device "
            f"updates only its own shard of the model. {cure}."
        )


def treatments(optimizer: optax.GradientTransformationExtraArgs, *trees: Tree) -> list[list[Hashable]]:
    """For each leaf of each tree a key, equal for parameters that an elementwise optimizer treats equally.

    >>> params = {"w": jax.numpy.ones((2, 3)), "b": jax.numpy.ones(3)}
    >>> decay = optax.add_decayed_weights(0.1, mask=lambda params: {"w": True, "b": False})
    >>> [len(set(treatments(optax.with_extra_args_support(o), params)[0])) for o in (optax.adam(0.1), decay)]
    [1, 2]
    """
    program, given = _traced(optimizer, trees)
    found: list[Hashable] = []

    def note(x: jax.Array) -> None:
        """Gives every parameter the same array, so that equal operations have the same result."""
        same = {dtype: x.astype(dtype) for dtype in {leaf.dtype for leaf in given}}
        leaves = [same[x.dtype] if x.ndim else np.zeros((), x.dtype) for x in given]
        found.extend(map(identity, on_parts(program, leaves) or []))

    jax.eval_shape(note, jax.ShapeDtypeStruct((1,), jnp.float32))
    rest = iter(found)
    return [[next(rest) for _ in jax.tree.leaves(tree)] for tree in trees]


def _traced(optimizer: optax.GradientTransformationExtraArgs, trees: Sequence[Tree]) -> tuple[ClosedJaxpr, list]:
    """The program that computes an optimizer's updates of each tree, and the shapes of its inputs."""

    def updates(trees: Sequence[Tree], states: list[Tree]) -> list[Tree]:
        return [optimizer.update(tree, state, tree, value=1.0)[0] for tree, state in zip(trees, states, strict=True)]

    given = trees, [jax.eval_shape(optimizer.init, tree) for tree in trees]
    return jax.make_jaxpr(updates)(*given), jax.tree.leaves(given)


def identity(x: Any) -> Hashable:
    """A key of an array or number in `on_parts`, equal for results of equal operations."""
    return (x.dtype, x.tobytes()) if isinstance(x, np.ndarray) else id(x)
