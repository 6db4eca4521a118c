"""The options with which jfed compiles its programs for GPUs.

With deterministic operations XLA adds in a fixed order, and takes the kernels that its libraries suggest instead of
timing them, so a program has the same bits in every process. `JFED_DETERMINISTIC=0` leaves that out. The latency-hiding
scheduler overlaps the collectives of several GPUs with their computation.

jfed leaves an option alone if `XLA_FLAGS` names it, and the scheduler also if JAX's optimisation level is set.
"""

import functools
import os
from collections.abc import Callable
from typing import Any

import jax

from jfed._host import _machine
from jfed._jax import compatibility
from jfed.core import Tree

_DETERMINISTIC = {"xla_gpu_deterministic_ops": True}
_OVERLAPPING = {"xla_gpu_enable_latency_hiding_scheduler": True}


def options(arguments: Tree = ()) -> dict[str, Any]:
    """Those for a program with these arguments; none within `jit`, `vmap` or `grad`, where JAX allows none."""
    if not _machine.host_runs_loops() or compatibility.is_transformed():
        return {}
    arrays = [x for x in jax.tree.leaves(arguments) if isinstance(x, jax.Array)]
    chosen = {} if os.environ.get("JFED_DETERMINISTIC") == "0" else dict(_DETERMINISTIC)
    has_level = jax.config.values.get("jax_optimization_level", "UNKNOWN") != "UNKNOWN"
    if not has_level and any(x.sharding.num_devices > 1 for x in arrays):
        chosen |= _OVERLAPPING
    return {name: value for name, value in chosen.items() if name not in os.environ.get("XLA_FLAGS", "")}


def jit(function: Callable, **settings: Any) -> Callable:
    """Like `jax.jit`, with the `options` of each call's arguments."""
    jitted: dict[tuple, Callable] = {}

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        chosen = options((args, kwargs))
        if (key := tuple(chosen.items())) not in jitted:
            jitted[key] = jax.jit(function, compiler_options=chosen, **settings)
        return jitted[key](*args, **kwargs)

    return call
