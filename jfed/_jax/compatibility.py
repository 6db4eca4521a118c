"""All that depends on the version of JAX or on its private modules, each with the versions that need it.

Private modules are imported where they are used, so a version that moves one breaks only the feature that reads it.
"""

import contextlib
import copyreg
import functools
import re
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import jax.extend.core
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, JaxprEqn
from jax.interpreters import mlir, partial_eval

# Private modules and attributes, in all versions.

PRIVATE_MODULES = "jax._src."
"""The beginning of the name of each module in which JAX defines primitives."""

COMPOSITES = "jax._src.numpy.hijax"
"""The module that has operations such as `nonzero` as objects, from 0.12."""


def distributed_state() -> Any:
    """The number of processes, the index of this one, and the `client` of their store, which Orbax reads too."""
    from jax._src.distributed import global_state

    return global_state


def has_started() -> bool:
    """Whether JAX has started a back end, after which it takes no further devices or processes."""
    from jax._src import xla_bridge

    return xla_bridge.backends_are_initialized()


def without_persistent_cache() -> contextlib.AbstractContextManager:
    """Within this block, this thread writes no program to JAX's compilation cache."""
    from jax._src import config

    return config.persistent_cache_min_compile_time_secs(1e9)


def checks_types() -> bool:
    """Whether this is traced within a `shard_map` with `check_vma=True`."""
    from jax._src import config

    return config._check_vma.value


def without_types() -> contextlib.AbstractContextManager:
    """Within this block, a `shard_map` around it behaves as with `check_vma=False`."""
    from jax._src import config

    return config._check_vma(False)


def named_axes() -> dict[Any, int]:
    """The sizes of the axes that a `shard_map`, `pmap` or `vmap` around this call has named."""
    from jax._src import core

    return dict(core.get_axis_env().axis_sizes)


def naming(axes: Mapping[Any, int]) -> contextlib.AbstractContextManager:
    """Names those of these axes that have no name now; `vmap` forgets its own in the rules of a `custom_vjp`."""
    from jax._src import core

    return core.extend_axis_env_nd([(name, size) for name, size in axes.items() if name not in named_axes()])


def current_trace() -> Any:
    """The object that records the operations which are called now; it lives as long as any of its values."""
    return jnp.zeros(())._trace  # type: ignore[attr-defined]


def is_transformed() -> bool:
    """Whether this is called under any transformation, such as `jit`, `vmap` or `grad`."""
    from jax._src import core

    return not isinstance(core.trace_ctx.trace, core.EvalTrace)


def traces_around() -> list[Any]:
    """The objects that record the operations which are called now, from the innermost transformation outwards."""
    from jax._src import core

    traces: list[Any] = [core.trace_ctx.trace]
    while isinstance(traces[-1], core.Trace) and not isinstance(traces[-1], core.EvalTrace):
        traces.append(getattr(traces[-1], "parent_trace", None))
    return traces[:-1]


def is_differentiated() -> bool:
    """Whether this is called under a derivative."""
    from jax._src.interpreters import ad

    return any(isinstance(trace, ad.JVPTrace | ad.LinearizeTrace) for trace in traces_around())


def unbatched(x: Any) -> Any:
    """The array whose rows a `vmap` maps, or else `x` itself."""
    from jax._src.interpreters.batching import BatchTracer

    while isinstance(x, BatchTracer):
        x = x.val
    return x


def has_tangent(x: Any) -> bool:
    """Whether a derivative follows an array as it is computed, with no program such as that of a `jit` between."""
    from jax._src.interpreters import ad

    return isinstance(unbatched(x), ad.JVPTracer | ad.LinearizeTracer)


def check_by_program(primitive: Any, program_of: Callable[..., Any]) -> None:
    """Lets `checkify` check `program_of(*operands, **parameters)` in place of a primitive of jfed."""
    from jax._src import checkify

    def rule(*arguments: Any, **parameters: Any) -> Any:
        start = next(place for place, x in enumerate(arguments) if isinstance(x, checkify.Error))
        context, (error, enabled, *operands) = arguments[:start], arguments[start:]  # older versions have no context
        return checkify.checkify_jaxpr(*context, program_of(*operands, **parameters), enabled, error, *operands)

    checkify.error_checks[primitive] = rule


def effect_allowed_everywhere() -> Any:
    """A new kind of effect, which loops, custom derivatives and `jax.checkpoint` accept."""
    from jax._src import effects

    for allowed in "lowerable", "control_flow_allowed", "custom_derivatives_allowed", "remat_allowed":
        getattr(effects, f"{allowed}_effects").add_type(_Effect)
    return _Effect()


class _Effect(jax.extend.core.Effect):
    pass


def was_differentiated(eqn: JaxprEqn) -> bool:
    """Whether JAX has recorded an operation while it took a derivative within the program that holds it."""
    return _was_recorded_by("jvp", eqn)


def was_transposed(eqn: JaxprEqn) -> bool:
    """Whether an operation belongs to a backward pass that JAX has made within the program that holds it."""
    return _was_recorded_by("transpose", eqn)


def _was_recorded_by(transform: str, eqn: JaxprEqn) -> bool:
    from jax._src import source_info_util

    names = eqn.source_info.name_stack.stack
    return any(isinstance(name, source_info_util.Transform) and name.name == transform for name in names)


def trace_context() -> Any:
    """All that JAX's own caches of programs depend on beside the arguments, such as each `make_user_context`."""
    from jax._src import config

    return config.trace_context()


def result_types(compiled: Any) -> list:
    """The types of the results of a compiled function, with their layouts."""
    return list(compiled._executable.out_avals)


def lower_with_devices(primitive: Any) -> None:
    """Declares that the lowering of a primitive needs the program's devices, as `custom_partitioning` does."""
    from jax._src import dispatch

    dispatch.prim_requires_devices_during_lowering.add(primitive)


def devices_by_part(sharding: Any, rank: int) -> np.ndarray:
    """The numbers of the devices in a sharding of XLA, as [*parts of each dimension, manual axes, copies]."""
    from jax._src.lib import xla_client

    of_xla = sharding._to_xla_hlo_sharding(rank)
    if not of_xla.is_tiled():
        return np.arange(sharding.num_devices).reshape(*[1] * rank, *((-1, 1) if of_xla.is_manual() else (1, -1)))
    devices = np.reshape(of_xla.tile_assignment_devices(), of_xla.tile_assignment_dimensions())
    if xla_client.OpSharding.Type.MANUAL not in of_xla.subgroup_types():
        return devices.reshape(*devices.shape[:rank], 1, -1)
    devices = np.moveaxis(devices, rank + of_xla.subgroup_types().index(xla_client.OpSharding.Type.MANUAL), rank)
    return devices.reshape(*devices.shape[: rank + 1], -1)


def sharding_by_part(devices: np.ndarray, like: Any) -> Any:
    """The inverse of `devices_by_part`, on the devices of another sharding of XLA."""
    from jax._src.lib import xla_client

    groups = [xla_client.OpSharding.Type.MANUAL, xla_client.OpSharding.Type.REPLICATED]
    of_xla = xla_client.HloSharding.subgroup_with_device_ordering(np.ascontiguousarray(devices, np.int64), groups)
    return type(like)(like._device_assignment, of_xla)


# Names and parameters that have changed.


def lowered_call(context: Any, operands: Sequence[Any], program: ClosedJaxpr, name: str) -> Any:
    """Within a rule for lowering, the call of a program as a function of this name."""
    return mlir.core_call_lowering(context, *operands, name=name, call_jaxpr=program)


def prune_by(primitive: Any, rule: Callable[[list[bool], JaxprEqn], tuple]) -> None:
    """Sets `(used results, operation) -> (used operands, operation or None)`; 0.12 passes one more argument."""
    partial_eval.dce_rules[primitive] = lambda used, *others: rule(used, others[-1])


def constants_and_carry(parameters: Mapping[str, Any], operands: int) -> tuple[int, int]:
    """How many operands of a scan are constants, and how many after those are carried."""
    constants, carry, _ = parameters["ft_in"].update(list(range(operands))).unpack()
    return len(list(constants)), len(list(carry))


# What differs between versions.


def warns_of_stored_programs() -> bool:
    """Whether XLA prints lines on SIGILL when it loads a program for an Intel CPU with AVX-512; until 0.12.0."""
    return jax.__version_info__ < (0, 12, 1)


def copies_constants() -> bool:
    """Whether each compiled program holds a copy of the arrays that it closes over; the default before 0.12."""
    return not getattr(jax.config, "jax_use_simplified_jaxpr_constants", True)


# Changes of JAX.

_replaced: dict[tuple[int, Any], tuple[int, Any]] = {}  # the number of blocks that are open, and the former entry
_replacing = threading.Lock()


@contextlib.contextmanager
def _with_entry(table: dict, key: Any, make: Callable[[Any], Any]) -> Iterator[None]:
    """Sets an entry to `make(former entry or None)` until the last of these blocks, in any thread, has ended."""
    with _replacing:
        blocks, former = _replaced.get((id(table), key), (0, table.get(key)))
        _replaced[id(table), key], table[key] = (blocks + 1, former), make(former)
    try:
        yield
    finally:
        with _replacing:
            blocks, _ = _replaced.pop((id(table), key))
            if blocks > 1:
                _replaced[id(table), key] = blocks - 1, former
            elif former is None:
                del table[key]
            else:
                table[key] = former


def with_attention(wrapper: Callable) -> contextlib.AbstractContextManager:
    """Within this block, `jax.nn.dot_product_attention` calls `wrapper(its XLA implementation, ...)`."""
    names = vars(sys.modules[jax.nn.dot_product_attention.__module__])
    return _with_entry(names, "_dot_product_attention_xla", functools.partial(functools.partial, wrapper))


def pickling_one_layout() -> contextlib.AbstractContextManager:
    """Within this block, pickle keeps the usual layout one object, since types compare it by identity."""
    return _with_entry(copyreg.dispatch_table, type(_usual_layout()), lambda _: lambda layout: (_usual_layout, ()))


def wrap_transposes_of_maps(block: Callable[[frozenset], contextlib.AbstractContextManager]) -> None:
    """Lets JAX transpose each `shard_map` and `pmap` within `block(its axes)`, which no rule of its body could tell."""
    from jax._src import shard_map
    from jax._src.interpreters import ad

    def wrap(primitive: Any, axes_of: Callable[..., frozenset]) -> None:
        rules = ad.primitive_transposes if primitive in ad.primitive_transposes else ad.fancy_transposes  # from 0.10
        rule = rules[primitive]

        def transpose(*operands: Any, **parameters: Any) -> Any:
            with block(axes_of(*operands, **parameters)):
                return rule(*operands, **parameters)

        rules[primitive] = transpose

    maps = [shard_map.shard_map_p]
    if hasattr(ad, "vjp_node"):  # in 0.12, a twin that keeps the rule which it found at the first gradient
        maps.append(ad.vjp_node(shard_map.shard_map_p))
    for primitive in maps:
        wrap(primitive, lambda *_, **parameters: frozenset(parameters["newly_manual_axes"]))


def _usual_layout() -> Any:
    return jax.core.ShapedArray((), jnp.dtype("float32")).layout


_TRACED_SIZE = re.compile(
    r"(Shapes must be 1D sequences of concrete|Array slice indices must have static|must have __hash__ and __eq__"
    r"|Slice entries must be static"  # the words of 0.10 for a slice
    r"|expected a sequence of integers|unhashable type).*Trace[rd]"
)


def is_about_traced_size(error: BaseException) -> bool:
    """Whether an error is that of a traced shape, slice or key. Only its text shows that, in all versions."""
    return type(error) in (TypeError, IndexError) and _TRACED_SIZE.search(str(error)) is not None
