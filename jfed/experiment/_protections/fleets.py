"""Fleets, and conditions for training and sending, as a comparison can name them. All seeds have the same devices.

`work=model` scales the time of an example by the FLOPs of the model's gradient over MobileNetV2's 1.8 GFLOP. Only
matrix products, convolutions and attention count, so the time of a small model is optimistic.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from jfed import messages, systems
from jfed.systems import Available, Fleet

_SPEEDS, _CHARGING, _WIFI = range(3)  # seeds
_PROFILED_FLOPS = 1.8e9  # to train MobileNetV2 on an example, as in `systems.phones`

Work = float | str
CountFlops = Callable[[], float] | None


def phones(num_clients: int, work: Work = 1.0, count_flops: CountFlops = None) -> Fleet:
    """Phones with FedScale's speeds and WiFi links; `work` is that of an example over MobileNetV2's, or `model`."""
    return systems.phones(jax.random.key(_SPEEDS), num_clients, work=_factor(work, count_flops))


def servers(num_clients: int, work: Work = 1.0, count_flops: CountFlops = None) -> Fleet:
    """Equal machines with a GPU and a link of 10 Gbit/s each."""
    return systems.servers(num_clients, work=_factor(work, count_flops))


def fedscale_devices(num_clients: int, path: str, work: Work = 1.0, count_flops: CountFlops = None) -> Fleet:
    """The phones of FedScale's file client_device_capacity, in its order.

    Args:
      num_clients: client i is phone i modulo their number.
      path: of the file.
      work: the computation for an example, relative to that of the file; "model" follows the operations of the model.
      count_flops: returns those of training on one example.

    Returns:
      The fleet, with the power of `phones`.
    """
    read = systems.traces.read_fedscale_devices(path)
    rows = np.arange(num_clients) % len(read.seconds)
    seconds = _factor(work, count_flops) * read.seconds[rows]
    return phones(num_clients)._replace(seconds=seconds, down=read.down[rows], up=read.up[rows])


def _factor(work: Work, count_flops: CountFlops) -> float:
    if not isinstance(work, str):
        return work
    if work != "model" or count_flops is None:
        raise ValueError(
            f"compare(fleet): the fleet's work={work} is not a valid compute cost for an example. Write work=model to "
            "count the model's FLOPs, or give the cost relative to MobileNetV2, as in work=0.1."
        )
    flops = count_flops()
    if not flops:
        raise ValueError(
            "compare(fleet): work=model counts the FLOPs of matrix products, but this model has none. Give the cost of "
            "an example relative to MobileNetV2, as in fleet='phones:work=0.1'."
        )
    messages.note(
        f"The gradient of one example takes {flops / 1e6:.3g} MFLOP, so the fleet uses "
        f"work={flops / _PROFILED_FLOPS:.3g}, the cost relative to MobileNetV2."
    )
    return flops / _PROFILED_FLOPS


def charging(share: float = 0.21, peak: float = 1.87) -> Available:
    """While a phone charges, which most do at night; a run begins at midnight."""
    return systems.charging(jax.random.key(_CHARGING), share=share, peak=peak)


def wifi(share: float = 0.37) -> Available:
    """While it is idle on WiFi, at any hour; with charging this gives the 7.8 % of FLASH's phones."""
    return systems.charging(jax.random.key(_WIFI), share=share, peak=0.0)


def flash(path: str) -> Available:
    """While a phone of FLASH's file state_traces.json charges on WiFi with a locked screen."""
    return systems.traces.replay(systems.traces.read_flash(path))


def fedscale(path: str) -> Available:
    """While a phone of FedScale's file client_behave_trace charges."""
    return systems.traces.replay(systems.traces.read_fedscale(path))


def all_of(conditions: list[Available]) -> Available:
    """While all these conditions hold."""
    return lambda ids, seconds: jnp.all(jnp.stack([condition(ids, seconds) for condition in conditions]), 0)
