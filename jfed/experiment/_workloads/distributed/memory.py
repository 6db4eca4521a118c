"""Refuses a model that cannot fit on its devices, before anything is allocated."""

from typing import Any

import jax

from jfed import _machine, _terminal, tree
from jfed._jax import bodies
from jfed._programs import _memory
from jfed._training import _declaration
from jfed.core import Algorithm, Tree
from jfed.experiment._workloads.distributed import costs

_SMALLER = "a smaller model, or lora=8"


def check_one_device(model: Any) -> None:
    """A federated round holds at least the global model, a client's copy, and its gradient."""
    needed = 3 * tree.nbytes(jax.eval_shape(model.init, jax.random.key(0)))
    if needed > (available := _available(1)):
        raise _refusal("a client needs", needed, available, f"Take {_SMALLER}")


def check_strategy(name: str, step: Algorithm, model: Any, batch: Tree) -> None:
    """Asks the compiler for the memory of a step, if a generous estimate from its program exceeds a device's.

    Args:
      name: of the strategy.
      step: its algorithm.
      model: the workload's.
      batch: the shapes for one call of its round.
    """
    key = jax.random.key(0)
    state = jax.eval_shape(lambda: step.init(model.init(key)))
    program = jax.make_jaxpr(step.round)(state, batch, key).jaxpr
    mapped = bodies.find(program, bodies.ShardMap)
    of_device = max([one.body.jaxpr for one in mapped] or [program], key=_bytes_of_inputs)
    available = _available(max((one.mesh.size for one in mapped), default=1))
    if _bytes_of_inputs(of_device) + _memory.live_bytes(of_device) <= available:
        return
    needed = costs.device_bytes(costs.compiled(step, state, batch))
    if needed <= available:
        return
    fix = "Give a larger accumulate, or a lower batch_size or length"
    if 2 * _bytes_of_inputs(of_device) > available:  # with gradients and updates, the state alone is too much
        is_split = _declaration.of(step).on_mesh is not None
        fix = f"Take {'more devices' if is_split else 'the strategy fsdp'}, {_SMALLER}"
    raise _refusal(f"a step of {name} needs", needed, available, fix)


def _bytes_of_inputs(jaxpr: Any) -> int:
    return tree.nbytes([v.aval for v in jaxpr.invars])


def _available(devices: int) -> float:
    """The memory of each of so many devices; virtual ones share that of the host."""
    if _machine.on_accelerator():
        return _machine.device_memory()
    return _machine.host_memory() / min(devices, jax.local_device_count("cpu"))


def _refusal(what: str, needed: float, available: float, fix: str) -> ValueError:
    size, room = map(_terminal.human_bytes, (needed, available))
    return ValueError(f"compare(model): {what} {size} on a device, which has {room}. {fix}.")
