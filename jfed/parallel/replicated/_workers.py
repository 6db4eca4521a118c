"""Workers of data-parallel training, the parts of a batch that they get, and the mean of their gradients.

Workers are the devices of a mesh, or a number of them simulated on one device. Those of the DiLoCo family may also be
groups of devices, and k of them may share a device or a group.

Notation: n workers, B examples in a batch, m microbatches.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

from jfed import _reverse, mesh
from jfed._base import _axis, _marks, _validate
from jfed._distributed import _explicit, _varying, _virtual
from jfed._storage._checkpoints.additions import Addition
from jfed._training import _keys, _optimizer
from jfed.collectives import _buckets, _own, all_reduced, compressed, dedicated_servers_all_reduce
from jfed.compress.drawn import sender_for
from jfed.compress.words import named
from jfed.core import Tree
from jfed.parallel.replicated import _losses
from jfed.tree import ratio, wide, zeros

_SHARING = "workers of a device"  # the axis of the `vmap` over them


class Workers(NamedTuple):
    """The workers of a method."""

    count: int  # type: ignore[assignment]  # n
    axis_name: str | tuple[str, ...]
    mesh: Any  # a Mesh; None where they are simulated
    specs_of: Callable | None = (
        None  # tree -> how the mesh's other axes split its arrays, if a worker has several devices
    )
    sharing: int = 1  # k, the workers at each place along `axis_name`
    planned: Any = None  # the `PlannedWorkers` that take the local steps, if `on_mesh` has planned these
    microbatches: Callable[[int], int] | None = None  # for so many examples of a local step, if it accumulates

    def number(self) -> jax.Array:
        """Within `each`, the number of this worker."""
        place = lax.axis_index(self.axis_name)
        return place if self.sharing == 1 else place * self.sharing + lax.axis_index(_SHARING)


def of(where: str, workers: Mesh | int | Workers) -> Workers:
    """Workers from an argument: the devices along all axes of a mesh, a number to simulate, or `islands`."""
    if isinstance(workers, Workers):
        return workers
    if isinstance(workers, Mesh | AbstractMesh):  # the latter, for programs that are only counted
        names = workers.axis_names
        return Workers(workers.size, names[0] if len(names) == 1 else tuple(names), workers)
    _validate.at_least_one(
        where, "workers", workers, "give the number of workers to simulate, or give a mesh, such as jfed.mesh.make()"
    )
    return Workers(workers, "workers", None)


def each(workers: Workers, f: Callable, *, own: tuple = (False,), results: Tree = True, like: Tree = None) -> Callable:
    """Runs `f` on every worker; by default it makes each worker's state from one argument that all have.

    `own` and `results` are prefixes of the trees of arguments and results, True for values that differ between workers:
    these are stacked to [n, ...], and `f` sees and returns [...]. All others are the same on all workers.
    With `like`, which has the shapes of the results, each device of a worker calls `f` on its own shards.
    """
    spread = _spread(workers, f, own, results, like)

    def stacked(is_own: bool, values: Tree) -> Tree:
        return _optimizer.for_each(values, workers.count) if is_own else values

    return lambda *values: spread(*jax.tree.map(stacked, own, values))


def _spread(workers: Workers, f: Callable, own: tuple, results: Tree, like: Tree) -> Callable:
    def indexed(flags: Tree, values: Tree, where: bool, index: int | None) -> Tree:
        flags = jax.tree.broadcast(flags, values)
        return jax.tree.map(lambda flag, x: jnp.asarray(x)[index] if flag == where else x, flags, values)

    def side_by_side(axis_name: Any, count: int, *values: Tree) -> Tree:
        axes = jax.tree.map(lambda flag: 0 if flag else None, own)
        return indexed(results, jax.vmap(f, in_axes=axes, axis_name=axis_name, axis_size=count)(*values), False, 0)

    if workers.mesh is None:
        return _varying.on_any_types(lambda *values: side_by_side(workers.axis_name, workers.count, *values))

    def one(*values: Tree) -> Tree:
        if workers.sharing > 1:
            return side_by_side(_SHARING, workers.sharing, *values)
        return indexed(results, f(*indexed(own, values, True, 0)), True, None)

    ins, outs = jax.tree.map(lambda flag: PartitionSpec(workers.axis_name) if flag else PartitionSpec(), (own, results))
    if workers.specs_of is None:
        return mesh.shard_map(mesh=workers.mesh, in_specs=ins, out_specs=outs)(one)
    if like is not None:
        on_shards = functools.partial(mesh.shard_map, mesh=workers.mesh, out_specs=specs(workers, like, results))
        return lambda *values: on_shards(in_specs=specs(workers, values, own))(one)(*values)
    names = _validate.listed(workers.axis_name)
    spread = mesh._summing_map(one, workers.mesh, names, in_specs=ins, out_specs=outs)

    def split(x: jax.Array, spec: PartitionSpec) -> jax.Array:
        return lax.with_sharding_constraint(x, NamedSharding(_explicit.here(workers.mesh), spec))

    @jax.jit
    def on_islands(*values: Tree) -> Tree:
        found = spread(*values)
        return jax.tree.map(split, found, specs(workers, found, results))

    return on_islands


def specs(workers: Workers, values: Tree, own: Tree) -> Tree:
    """The `PartitionSpec` of each array among the arguments or results of `each`, whose flags are `own`."""
    within = workers.specs_of(values) if workers.specs_of else jax.tree.map(lambda x: PartitionSpec(), values)

    def one(spec: PartitionSpec, is_own: bool) -> PartitionSpec:
        return PartitionSpec(workers.axis_name, *spec[1:]) if is_own else spec

    return jax.tree.map(one, within, jax.tree.broadcast(own, values))


def permuted(workers: Workers, x: jax.Array, pairs: _axis.Pairs) -> jax.Array:
    """Within `each`, sends an array along pairs of workers, and returns what this one receives."""
    if workers.sharing == 1:
        return _axis.permute(x, workers.axis_name, pairs)
    k, of_device = workers.sharing, lax.all_gather(x, _SHARING)

    def message(sender: int, receiver: int) -> jax.Array:
        places = [(i // k, j // k) for i, j in pairs if (i % k, j % k) == (sender, receiver)]
        return _axis.permute(of_device[sender], workers.axis_name, places)

    received = [sum(message(sender, receiver) for sender in range(k)) for receiver in range(k)]
    return jnp.stack(received)[lax.axis_index(_SHARING)]


def stepping(workers: Workers, step: Callable, kind: Any, *own: str) -> Callable:
    """Runs `step(state, own examples, key) -> (state, metrics)` on all workers, whose states differ in fields `own`."""
    flags = kind._make(name in own for name in kind._fields)
    return each(workers, step, own=(flags, True, False), results=(flags, False))


def added_up(f: Callable, rows: Tree) -> Tree:
    """The sum of `f(row)` over leaves [m, ...], one row at a time; in float32 or better if m > 1."""
    first = jax.tree.map(lambda x: x[0], rows)
    if len(jax.tree.leaves(rows)[0]) == 1:
        return f(first)
    nothing = wide(zeros(jax.eval_shape(f, first)))
    return lax.scan(lambda total, row: (jax.tree.map(jnp.add, total, wide(f(row))), None), nothing, rows)[0]


def check_length(where: str, batch: Tree, parts: int, why: str) -> None:
    """Raises a `ValueError` unless all leaves are [B, ...], and B is a multiple of `parts`, as `why` explains."""
    lengths: set[Any] = {jnp.shape(x)[0] if jnp.ndim(x) else None for x in jax.tree.leaves(batch)}
    if len(lengths) != 1 or None in lengths:
        raise ValueError(
            f"{where}(batch with leaves of lengths {lengths}): all arrays of a batch must have the same first "
            "dimension. Give every array one row per example."
        )
    (length,) = lengths
    if not length:
        raise ValueError(f"{where}(batch of 0): the batch has no examples. Use a batch size of at least {parts}.")
    if length % parts:
        raise ValueError(f"{where}(batch of {length}): {why}. Use a batch size that is a multiple of {parts}.")


def why_divided(shares: int, parts: int, *, among: str = "devices", what: str = "microbatches") -> str:
    """The `why` of `check_length` for a batch of which each device or worker divides its share into parts."""
    if shares == 1:
        return f"the batch must be divided evenly into {parts} {what}"
    why = f"the batch must be split evenly over {shares} {among}"
    return why if parts == 1 else f"{why}, and each share into {parts} {what}"


def split_batch(where: str, workers: Workers, batch: Tree, parts: int, what: str) -> Tree:
    """Splits a batch [B, ...] over workers: [n, parts, B / (n parts), ...]."""
    check_length(where, batch, workers.count * parts, why_divided(workers.count, parts, among="workers", what=what))
    return jax.tree.map(lambda x: x.reshape(workers.count, parts, -1, *x.shape[1:]), batch)


def in_microbatches(
    where: str, workers: Workers, loss: Callable, spread: Callable, accumulate: int, separate: bool
) -> Callable:
    """The round `(state, batch, key)` of a step from `stepping` that takes a worker's microbatches [m, b, ...]."""
    _validate.at_least_one(where, "accumulate", accumulate, "use 1 for no gradient accumulation")
    _validate.flags(where, separate=separate)

    @_reverse.calling
    def round_fn(state: Any, batch: Tree, key: jax.Array) -> tuple[Any, dict]:
        parts, key = split_batch(where, workers, batch, accumulate, "microbatches"), _keys.portable(key)
        if not separate and workers.count * accumulate > 1:
            with _virtual.tracing_for(workers.mesh):
                _losses.check_parts(where, _losses.unfilled(loss), state.params, batch, key, workers.count * accumulate)
        return spread(state, parts, key)

    return round_fn


class Mean(NamedTuple):
    """Functions that average a tree over workers, and with it their loss.

    With `present`, [n] bool, the tree is the mean over those workers; the others must give zeros. `update` also takes
    the `buckets` that were planned for the all-reduce.
    """

    init: Callable  # tree -> state of one worker
    update: Callable  # (tree, number, state, params, *, key, round, present=None) -> (mean tree, mean number, state)


def mean(
    where: str, workers: Workers, all_reduce: Callable | None, uplink: optax.GradientTransformation | None
) -> Mean:
    """Averages over workers by an all-reduce, after an uplink if there is one; without an all-reduce, by gathering."""
    compressor, exact, _ = _marks.of(all_reduce).compresses
    if uplink is not None and compressor is not None:
        raise ValueError(
            f"{where}(all_reduce=..., uplink=...): both the uplink and this all-reduce compress, and only one of them "
            "may. Chain both compressors in the uplink, and give an exact all-reduce such as "
            "collectives.ring_all_reduce."
        )
    if compressor is not None and workers.sharing > 1:
        raise ValueError(
            f"{where}(all_reduce=...): {workers.sharing} workers share each device, so this all-reduce would compress "
            "their sum instead of each worker's message. Give its compressor as uplink= instead, or use at most one "
            "worker per device."
        )
    if uplink is not None:
        return _by_uplink(where, workers, all_reduce, uplink)
    plain = _by_all_reduce(workers, all_reduce_of(where, all_reduce))
    if compressor is None:
        return plain
    with_state = _by_uplink(where, workers, exact, named(compressor) if isinstance(compressor, str) else compressor)

    def init_fn(tree: Tree) -> Tree:
        state = with_state.init(tree)
        return Addition(state, jnp.array(True)) if jax.tree.leaves(state) else ()

    def update_fn(tree: Tree, number: Any, state: Tree, params: Tree, **given: Any) -> tuple:
        if not isinstance(state, Addition):
            return plain.update(tree, number, state, params, **given)
        before = lax.cond(
            state.is_set, lambda: state.value, lambda: optax.tree.cast_like(with_state.init(tree), state.value)
        )
        mean, number, after = with_state.update(tree, number, before, params, **given)
        return mean, number, Addition(after, jnp.ones_like(state.is_set))

    return Mean(init_fn, update_fn)


def _by_all_reduce(workers: Workers, all_reduce: Callable) -> Mean:
    accepted = _own.keywords(all_reduce)

    def update_fn(tree: Tree, number: Any, state: Tree, params: Tree, present: Any = None, **given: Any) -> tuple:
        if present is not None:
            mean, number, state = update_fn(tree, number, state, params, **given)
            factor = ratio(workers.count, jnp.sum(present))
            return jax.tree.map(lambda x: (factor * x).astype(x.dtype), mean), number, state
        options, buckets = {name: given[name] for name in accepted}, given.get("buckets")
        if options or buckets:  # in a compressed all-reduce, the scale of a joint code would depend on the loss

            def total(tree: Tree) -> Tree:
                return _buckets.all_reduced(all_reduce, tree, workers.axis_name, buckets, **options)

            return over_workers(workers, total, tree), _mean_number(workers, number), state
        return *over_workers(workers, lambda x: all_reduce(x, workers.axis_name), (tree, number)), state

    return Mean(lambda tree: (), update_fn)


def _by_uplink(where: str, workers: Workers, all_reduce: Callable | None, uplink: Any) -> Mean:
    if not isinstance(uplink, optax.GradientTransformation):
        raise ValueError(
            f"{where}(uplink={uplink!r}): this is not a compressor. Give a compressor of jfed.compress, such as "
            "error_feedback(top_k(0.01))."
        )
    if workers.sharing > 1:
        uplink = _with_mean_over_all(uplink)
    if all_reduce is None:
        link = _optimizer.transform_of(where, "uplink", optax.chain(uplink, compressed.averaged(workers.axis_name)))
    else:
        link = all_reduced(uplink, workers.axis_name, all_reduce_of(where, all_reduce))

    def update_by_link(
        tree: Tree,
        number: jax.Array,
        state: Tree,
        params: Tree,
        *,
        key: Any,
        round: Any,
        present: Any = None,
        buckets: Any = None,
    ) -> tuple:
        own = jax.random.fold_in(key, workers.number())
        given = {"key": own, "round": round, "present": present} | ({"_buckets": buckets} if buckets else {})
        given |= sender_for(state, workers.number()) if workers.sharing > 1 else {}
        mean, after = link.update(tree, _keys.with_own_keys(state, own), params, **given)
        if all_reduce is None:  # `averaged` does not see the uplink's state
            after = _optimizer.unless_lost(after, state, mean, workers.axis_name)
        return _mean_on_device(workers, mean), _mean_number(workers, number), after

    return Mean(link.init, update_by_link)


def _with_mean_over_all(uplink: optax.GradientTransformation) -> optax.GradientTransformation:
    """An uplink whose own averages, as those of `power_sgd`, also include the other workers of its device."""
    link = optax.with_extra_args_support(uplink)

    def update_fn(updates: Tree, state: Tree, params: Tree = None, **extra_args: Any) -> tuple[Tree, Tree]:
        if over_devices := extra_args.get("mean_over_senders"):
            extra_args["mean_over_senders"] = lambda tree: over_devices(lax.pmean(tree, _SHARING))
        return link.update(updates, state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(link.init, update_fn)


def _mean_on_device(workers: Workers, tree: Tree) -> Tree:
    return tree if workers.sharing == 1 else lax.pmean(tree, _SHARING)


def _mean_number(workers: Workers, number: Any) -> Any:
    return lax.pmean(_mean_on_device(workers, number), workers.axis_name)


def over_workers(workers: Workers, total: Callable, tree: Tree) -> Tree:
    """The mean over workers, by a function that sums over their devices.

    Floats of fewer than 32 bits are divided before they are added: their sum may be more than float16 has.
    """

    def divided(tree: Tree, *, small: bool) -> Tree:
        return jax.tree.map(lambda x: (x / workers.count).astype(x.dtype) if _axis.small(x) == small else x, tree)

    own = divided(tree, small=True)
    return divided(total(own if workers.sharing == 1 else lax.psum(own, _SHARING)), small=False)


def all_reduce_of(where: str, all_reduce: Any) -> Callable:
    """Checks an all-reduce over workers, and lets it take trees; by default `lax.psum`."""
    all_reduce = lax.psum if all_reduce is None else all_reduce
    if getattr(all_reduce, "func", all_reduce) is dedicated_servers_all_reduce:
        raise ValueError(
            f"{where}(all_reduce=dedicated_servers_all_reduce): this all-reduce reserves some devices as servers "
            "without data, but here every device trains on data. Use sharded_servers_all_reduce instead."
        )
    return _own.for_trees(where, all_reduce)


def placed(workers: Workers, tree: Tree) -> Tree:
    """Puts a state on the mesh, strongly typed, as a step returns it, so that all steps share one program."""
    tree = _optimizer.strongly_typed(tree)
    if workers.specs_of is not None and _validate.is_concrete(tree):

        def split(x: jax.Array, spec: PartitionSpec) -> jax.Array:
            is_placed = isinstance(x.sharding, NamedSharding) and x.sharding.mesh == workers.mesh
            return x if is_placed else jax.device_put(x, NamedSharding(workers.mesh, spec))

        return jax.tree.map(split, tree, workers.specs_of(tree))
    return mesh.onto(tree, workers.mesh) if _validate.is_concrete(tree) else tree
