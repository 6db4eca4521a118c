"""Refuses a model that cannot fit on its devices, before anything is allocated."""

from collections.abc import Callable
from typing import Any

import jax

from jfed import tree
from jfed._host import _terminal
from jfed.experiment._workloads.distributed import costs
from jfed.parallel.mesh._choosing import Choice, fix
from jfed.parallel.mesh._forecast import Forecast, accelerator_for


def check_one_device(model: Any) -> None:
    """A federated round holds at least the global model, a client's copy, and its gradient."""
    needed = 3 * tree.nbytes(jax.eval_shape(model.init, jax.random.key(0)))
    if needed > (available := accelerator_for(1).memory):
        raise _refusal(
            "a client needs", needed, available, "Use a smaller model, or train only LoRA matrices with lora=8"
        )


def check_strategy(name: str, forecast: Forecast, choose: Callable[[], Choice | None]) -> None:
    """Counts the memory of a step as a dry run does, and asks the compiler if that leaves a doubt.

    Args:
      name: of the strategy.
      forecast: its needs.
      choose: finds a plan that fits.
    """
    need, available = forecast.step, accelerator_for(forecast.devices).memory
    if need.at_most <= available:
        return
    is_hopeless = need.held + need.temporary / 2 > available
    needed = need.total
    if not is_hopeless:
        needed = costs.device_bytes(costs.compiled(forecast.method, forecast.state, forecast.batch))
    if needed > available:
        raise _refusal(f"a step of {name} needs", needed, available, fix(choose()))


def _refusal(what: str, needed: float, available: float, advice: str) -> ValueError:
    size, room = map(_terminal.human_bytes, (needed, available))
    return ValueError(f"compare(model): {what} {size} of memory on a device, but the device has only {room}. {advice}.")
