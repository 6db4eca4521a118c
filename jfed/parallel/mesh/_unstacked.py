"""Runs an optimizer that is written for the params of `model.init` on a mesh, where blocks are stacked.

An elementwise optimizer, masked or not, updates each device's part, also after clipping by the norm of the whole model.
Any other, such as one that looks at norms of single arrays, rows or columns, sees whole arrays: blocks are taken out of
their stacks, and over an axis "pipe" sent to all stages.

Notation: L blocks, in v chunks of n; a slot is a place in a model's parts: a leaf and, of blocks, a row.
"""

import functools
import operator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed._jax import operations, passes
from jfed._jax.operations import Kind
from jfed._jax.programs import evaluate, run
from jfed.core import Tree
from jfed.parallel._elementwise import identity, on_parts
from jfed.parallel.layers.layered import Layered, Parts
from jfed.parallel.mesh._placement import joined


class Places(NamedTuple):
    """Positions of a model's parameters in its parts."""

    params: Tree  # jax.ShapeDtypeStructs, as `model.init` gives them
    parts: Parts  # likewise, blocks [v, n, ...]
    sources: list[int | list[int]]  # for each leaf of the parts its parameter, or those of its L rows
    slots: list[list[tuple[int, int | None]]]  # for each parameter (leaf, row)


def unstacked(
    optimizer: optax.GradientTransformationExtraArgs, model: Layered, parts: Parts
) -> optax.GradientTransformationExtraArgs:
    """An optimizer of `Parts` with the same effect as `optimizer` on the params of `model.init`.

    A parameter that is used in two places has the sum of both gradients. Trees like the params in the optimizer's state
    become trees like `Parts`; the rest is unchanged.

    An optimizer whose masks are written for `Parts` sees `Parts`. `parts` are shapes, with blocks [v, n, ...].
    """
    params = jax.eval_shape(model.init, jax.random.key(0))
    if _written_for_parts(optimizer, params, parts):
        return optimizer
    places = places_of(model, params, parts)
    if places is None:
        return _through_join(optimizer, model, parts)
    like = params, jax.eval_shape(optimizer.init, params)  # of params or their updates, and of the state

    def init_fn(tree: Parts) -> Tree:
        whole = jax.tree.unflatten(jax.tree.structure(params), _unpacked(places, params, tree, stacks=False))
        return _packed(places, like[1], jax.tree.leaves(optimizer.init(whole)), stacks=False)

    def update_fn(updates: Parts, state: Tree, tree: Parts, **extra: Any) -> tuple[Parts, Tree]:
        def given(stacks: bool | None) -> list[Any]:
            pairs = zip(places.slots, jax.tree.leaves(params), strict=True)
            gradient = [_array(jax.tree.leaves(updates), slots, x.shape, stacks) for slots, x in pairs]
            numbers = map(jnp.asarray, jax.tree.leaves(extra))
            return [*gradient, *_unpacked(places, like, (tree, state), stacks), *numbers]

        def update(*leaves: jax.Array) -> tuple[Tree, Tree]:
            gradient, (now, state), numbers = jax.tree.unflatten(jax.tree.structure((params, like, extra)), leaves)
            return optimizer.update(gradient, state, now, **numbers)

        whole = given(stacks=False)
        program = jax.make_jaxpr(update)(*whole)
        mixed = jax.eval_shape(lambda: on_parts(program, given(stacks=None), sums=True)) is None
        if mixed or (found := on_parts(program, given(stacks=True), sums=True)) is None:
            return _packed(places, like, run(passes.inline(program).program, *whole), stacks=False)
        return _packed(places, like, found, stacks=True)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def places_of(model: Layered, params: Tree, parts: Parts) -> Places | None:
    """Finds each parameter by tracing `model.split`; None if that does more than reshape and stack."""
    program = passes.flat(model.split, params).jaxpr
    inputs = [*(None for _ in program.constvars), *range(len(program.invars))]
    found = evaluate(program, inputs, lambda eqn, given: [_source(eqn, given)] * len(eqn.outvars), lambda _: None)
    of_blocks = jax.tree.leaves(jax.tree.broadcast(Parts(False, True, False), parts))
    sources: list[int | list[int]] = []
    v: Any
    for v, source, is_stack in zip(program.outvars, found, of_blocks, strict=True):
        if source is None or (isinstance(source, list) and not is_stack):
            return None
        sources.append([source] if is_stack and v.aval.shape[0] == 1 and isinstance(source, int) else source)
    slots: list[list[tuple[int, int | None]]] = [[] for _ in program.invars]
    for i, source in enumerate(sources):
        for j, k in enumerate(source) if isinstance(source, list) else ((None, source),):
            slots[k].append((i, j))
    return Places(params, parts, sources, slots) if all(slots) else None


def _source(eqn: Any, given: list[Any]) -> int | list[int] | None:
    """The parameter that a value of `split` holds, or those of its rows; None if it is neither."""
    if not given or None in given:
        return None
    name, (result, first) = eqn.primitive.name, (eqn.outvars[0].aval, eqn.invars[0].aval)
    turned = name == "transpose" or (name == "reshape" and eqn.params["dimensions"] is not None)
    is_view = operations.kind(eqn) == Kind.VIEW or name == "copy"  # the elementwise ones may cast, or stop a gradient
    if is_view and result.size == first.size and not turned:
        kept = isinstance(given[0], int) or result.shape[:1] == first.shape[:1]
        return given[0] if kept else None
    if name == "stack" and eqn.params["axis"] == 0 and all(isinstance(x, int) for x in given):
        return given
    if name == "concatenate" and eqn.params["dimension"] == 0:
        rows = [[x] if isinstance(x, int) else x for x in given]
        if all(len(x) == v.aval.shape[0] for x, v in zip(rows, eqn.invars, strict=True)):
            return [k for row in rows for k in row]
    return None


def _array(leaves: list[Any], slots: list[tuple[int, int | None]], shape: tuple[int, ...], stacks: bool | None) -> Any:
    """The sum of some slots as an array of a shape; or, of one slot, the whole stack, and None for several rows.

    With `stacks=None` an array whose length tells rows apart, so that `on_parts` rejects operations on several.
    """
    if stacks is None:
        i, j = slots[0]
        return jnp.zeros(2 if j is None else 3 + j, leaves[i].dtype)
    if stacks:
        if len(slots) > 1 and any(j is not None for _, j in slots):
            return None
        rows, shape = [leaves[i] for i, _ in slots], leaves[slots[0][0]].shape
    else:
        rows = [leaves[i] if j is None else leaves[i][divmod(j, leaves[i].shape[1])] for i, j in slots]
    return functools.reduce(operator.add, (x.reshape(shape) for x in rows))


def _as_parts(places: Places, like: list[Any], values: list[Any], stacks: bool) -> Parts:
    """A tree like `Parts` from a value, or a `MaskedNode`, for each parameter."""
    shapes = [x.shape for x in jax.tree.leaves(places.params)]

    def one(part: jax.ShapeDtypeStruct, source: int | list[int]) -> Any:
        ks = source if isinstance(source, list) else [source]
        present = [k for k in ks if not _is_masked(like[k])]
        if not present:
            return optax.MaskedNode()
        kind, whole = like[present[0]], like[present[0]].shape == shapes[present[0]]
        lead = part.shape[:2] if isinstance(source, list) else ()
        shape = part.shape if whole else (*lead, *kind.shape)
        rows = [np.zeros((), kind.dtype) if _is_masked(like[k]) else values[k] for k in ks]
        if not stacks:
            return jnp.stack([jnp.broadcast_to(x, kind.shape) for x in rows]).reshape(shape)
        keys = list(map(identity, rows))
        first, *others = dict(zip(keys, rows, strict=True)).items()
        result = first[1].reshape(shape) if first[1].ndim else jnp.broadcast_to(first[1], shape)
        for key, value in others:  # blocks that are treated differently
            here = np.array([one == key for one in keys]).reshape(*lead, *(1,) * (len(shape) - 2))
            result = jnp.where(here, value, result)
        return result

    parts, structure = jax.tree.flatten(places.parts)
    return jax.tree.unflatten(structure, [one(*pair) for pair in zip(parts, places.sources, strict=True)])


def _packed(places: Places, like: Tree, values: list[Any], stacks: bool) -> Tree:
    """Stacks the copies of the params in a tree, such as a state; `values` are its leaves, `like` its shapes."""
    rest = iter(values)

    def one(node: Any) -> Any:
        if not _is_stackable(places, node):
            return next(rest)
        leaves = jax.tree.leaves(node, is_leaf=_is_masked)
        return _as_parts(places, leaves, [x if _is_masked(x) else next(rest) for x in leaves], stacks)

    return jax.tree.map(one, like, is_leaf=functools.partial(_is_stackable, places))


def _unpacked(places: Places, like: Tree, state: Tree, stacks: bool | None) -> list[Any]:
    """The leaves of a tree of the shapes `like`, from the stacked one; the inverse of `_packed`."""
    structure: Any
    nodes, structure = jax.tree.flatten(like, is_leaf=functools.partial(_is_stackable, places))
    found = []
    for node, kept in zip(nodes, structure.flatten_up_to(state), strict=True):
        if not _is_stackable(places, node):
            found.append(None if stacks is not False and kept.ndim else kept)
            continue
        parts = jax.tree.leaves(kept, is_leaf=_is_masked)
        leaves = zip(jax.tree.leaves(node, is_leaf=_is_masked), places.slots, strict=True)
        found += [_array(parts, slots[:1], x.shape, stacks) for x, slots in leaves if not _is_masked(x)]
    return found


def _is_stackable(places: Places, node: Any) -> bool:
    """Whether a subtree of a state has the params' structure, with equal shapes for all rows of a stack."""
    structure: Any = jax.tree.structure(places.params)
    leaves = jax.tree.leaves(node, is_leaf=_is_masked)
    if jax.tree.structure(node, is_leaf=_is_masked) != structure:
        return False
    if structure == jax.tree.structure(0) and leaves[0] != places.params:
        return False
    kinds = [None if _is_masked(x) else (x.shape, x.dtype) for x in leaves]
    return all(len({kinds[k] for k in source} - {None}) < 2 for source in places.sources if isinstance(source, list))


def _is_masked(x: Any) -> bool:
    return isinstance(x, optax.MaskedNode)


def _written_for_parts(optimizer: optax.GradientTransformation, params: Tree, parts: Parts) -> bool:
    """Whether an optimizer, such as one with masks, accepts `parts` and not `params`."""

    def fits(tree: Tree) -> bool:
        try:
            jax.eval_shape(optimizer.init, tree)
        except (AttributeError, KeyError, TypeError, ValueError):
            return False
        return True

    return not fits(params) and fits(parts)


def _through_join(
    optimizer: optax.GradientTransformationExtraArgs, model: Layered, parts: Parts
) -> optax.GradientTransformationExtraArgs:
    """`unstacked` for a model whose `split` computes: its parameters are joined in every step."""

    def split(params: Tree) -> Parts:
        return jax.tree.map(lambda x, like: x.reshape(like.shape), model.split(params), parts)

    join = functools.partial(joined, model)
    shapes = jax.eval_shape(join, parts)
    structure: Any = jax.tree.structure(shapes)

    def packed(state: Tree) -> Tree:
        def is_like(node: Any) -> bool:
            kinds = [[(jnp.shape(x), jnp.result_type(x)) for x in jax.tree.leaves(tree)] for tree in (node, shapes)]
            return jax.tree.structure(node) == structure and kinds[0] == kinds[1]

        return jax.tree.map(lambda node: split(node) if is_like(node) else node, state, is_leaf=is_like)

    def is_parts(node: Any) -> bool:
        return isinstance(node, Parts)

    def update_fn(updates: Parts, state: Tree, tree: Parts, **extra: Any) -> tuple[Parts, Tree]:
        params = join(tree)
        (gradient,) = jax.vjp(split, params)[1](updates)
        state = jax.tree.map(lambda node: join(node) if is_parts(node) else node, state, is_leaf=is_parts)
        updates, state = optimizer.update(gradient, state, params, **extra)
        return split(updates), packed(state)

    return optax.GradientTransformationExtraArgs(lambda tree: packed(optimizer.init(join(tree))), update_fn)
