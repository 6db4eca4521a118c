"""A fleet, the speed, links, power and battery of N devices as arrays, and when its phones are available.

`phones` draws them from distributions whose percentiles are those of measured phones:

| quantity | source |
|---|---|
| seconds an example, and rates on WiFi | 500,000 phones in FedScale (Lai et al. 2022, arXiv:2105.11367) |
| rates of the same phone from round to round | 19 phones in FLASH (Yang et al. 2021, arXiv:2006.06983) |
| watts of processor and radio | power profile of a Snapdragon 865, by the method of Yousefpour et al. 2023 |

With `charging`, phones train only while they charge, idle and on WiFi. Each keeps a number u for some half-hours and is
available while u is below a curve of the day. The default parameters reproduce what 723 phones did over five days (Yang
et al. 2021): the share that is available, the correlation between phones, and that of a phone with itself after 30 and
60 minutes.

Notation: N devices; z standard normal.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _origins, _validate
from jfed._training import _keys


class Fleet(NamedTuple):
    """N devices; a scalar stands for all.

    Attributes:
      seconds: [N] to train on one example once.
      down: [N] bytes a second that it receives.
      up: [N] bytes a second that it sends.
      watts: [N] while it trains.
      receiving: [N] watts of the radio while it receives.
      sending: [N] watts of the radio while it sends.
      battery: [N] joules when full, to compare with those of a run.
      varies: [N] standard deviation of the logarithm of its rates, from round to round.
    """

    seconds: jax.Array
    down: jax.Array
    up: jax.Array
    watts: jax.Array
    receiving: jax.Array
    sending: jax.Array
    battery: jax.Array
    varies: jax.Array


def devices(
    *,
    seconds: Any = 0.0,
    down: Any = jnp.inf,
    up: Any = jnp.inf,
    watts: Any = 0.0,
    receiving: Any = 0.0,
    sending: Any = 0.0,
    battery: Any = jnp.inf,
    varies: Any = 0.0,
) -> Fleet:
    """A fleet from given speeds, links and power: one number for all devices, or [N].

    Args:
      seconds: the time to train on one example once.
      down: the download bandwidth, in bytes per second.
      up: the upload bandwidth, in bytes per second.
      watts: the power of a device while it trains.
      receiving: the power of its radio while it receives, in watts.
      sending: the power of its radio while it sends, in watts.
      battery: the capacity of its battery, in joules.
      varies: the standard deviation of the logarithm of its rates, from round to round.

    Returns:
      A `Fleet` of float32 arrays.

    >>> devices(seconds=0.1, down=1e6, up=1e6).seconds.shape
    ()
    """
    given = (seconds, down, up, watts, receiving, sending, battery, varies)
    for name, value in zip(Fleet._fields, given, strict=True):
        if _validate.is_concrete(value):
            lowest = np.min(np.asarray(value, float), initial=np.inf)
            if not (lowest > 0 if name in ("down", "up") else lowest >= 0):
                bound = "above 0" if name in ("down", "up") else "of at least 0"
                raise ValueError(f"devices({name}): its lowest value is {lowest:g}. Give `{name}` only values {bound}.")
    return Fleet(*(jnp.asarray(x, jnp.float32) for x in given))


def phones(key: jax.Array, num_clients: int, *, work: float = 1.0) -> Fleet:
    """Draws phones on WiFi, whose fastest tenth is 8 times as fast as the slowest, and whose links differ 18-fold.

    From round to round, the rates of every phone vary by a lognormal factor of the same spread. FLASH draws them from
    a truncated normal distribution, whose spread differs between phones.

    Args:
      key: a random key; a phone's speed and bandwidth depend only on it and on the phone's id.
      num_clients: the number of phones, N.
      work: the computation for an example, relative to the phones' benchmark, which is assumed to be like MobileNetV2
        (1.8 GFLOP to train on an example).

    Returns:
      A `Fleet` of N phones.

    >>> fleet = phones(jax.random.key(0), 100_000)
    >>> print(bool(0.040 < jnp.median(fleet.seconds) / 3 < 0.042))  # forward alone
    True
    """
    _validate.at_least_one("phones", "num_clients", num_clients, "it is the number of clients in the population")
    _validate.positive(
        "phones", "work", work, "it is the computation per example relative to a small image model, such as MobileNetV2"
    )
    draw = functools.partial(jax.random.normal, shape=(2,), dtype=jnp.float32)
    speed, rate = jax.jit(_keys.of_each, static_argnums=0)(draw, key, jnp.arange(num_clients)).T
    forward = 0.041 * jnp.exp(speed * jnp.where(speed < 0, 0.52, 1.13))
    bytes_a_second = 6.1e6 / 8 * jnp.exp(rate * jnp.where(rate < 0, 0.95, 1.31))
    return devices(
        seconds=3.0 * work * forward,  # forward and backward
        down=bytes_a_second,
        up=bytes_a_second,
        watts=4.5,
        receiving=1.32,
        sending=1.62,
        battery=60e3,  # assumed: 4,500 mAh at 3.7 V
        varies=0.38,
    )


def servers(num_devices: int, *, work: float = 1.0) -> Fleet:
    """Machines in a data centre with a GPU each, which train in large batches.

    A V100 trains EfficientNet-B0 on 1,557 images a second and takes up to 300 W (R. Wightman, 2021,
    https://gist.github.com/bb59f9e245162cee0e38bd66bd8cd77f). A link has 10 Gbit/s; its 10 W are assumed.

    `work` is that of `phones`, whose models are about as large.
    """
    _validate.at_least_one(
        "servers", "num_devices", num_devices, "it is the number of servers, and 1 means centralised training"
    )
    _validate.positive("servers", "work", work, "it is the computation per example relative to a small image model")
    one = devices(seconds=work / 1557, down=1.25e9, up=1.25e9, watts=300.0, receiving=10.0, sending=10.0)
    return Fleet(*(jnp.full(num_devices, x) for x in one))


def join_fleets(*fleets: Fleet) -> Fleet:
    """One fleet with the devices of several, whose numbers are arrays [N].

    >>> join_fleets(phones(jax.random.key(0), 3), servers(1)).seconds.shape
    (4,)
    """
    size = [fleet.seconds.shape for fleet in fleets]
    if () in size:
        raise ValueError(
            "join_fleets(fleets): a fleet whose `seconds` is a single number has no number of devices. Give each fleet "
            "one value for each device, as in devices(seconds=[1.0, 2.0])."
        )
    each = (Fleet(*(jnp.broadcast_to(x, n) for x in fleet)) for fleet, n in zip(fleets, size, strict=True))
    return Fleet(*map(jnp.concatenate, zip(*each, strict=True)))


def of_device(values: jax.Array, ids: jax.Array) -> jax.Array:
    """The numbers of some devices, [C]; NaN for ids that the fleet does not have."""
    found = values if values.ndim == 0 else jnp.take(values, ids, mode="fill", fill_value=jnp.nan)
    return jnp.broadcast_to(found, ids.shape)


Available = Callable[[jax.Array, jax.Array], jax.Array]
"""`(ids [C], seconds []) -> [C] bool`, whether devices are available at a moment of simulated time."""

SLOT = 1800.0
"""Seconds for which a device's availability does not change."""
_DAY = 48  # slots


def _slot(seconds: jax.Array) -> jax.Array:
    return jnp.floor(jnp.asarray(seconds, jnp.float32) / SLOT).astype(jnp.int32)


@_origins.recorded
def charging(
    key: jax.Array,
    *,
    share: float = 0.078,
    peak: float = 1.87,
    best: float = 3.0,
    hold: int = 6,
    restless: float = 0.25,
) -> Available:
    """When phones charge, idle and on WiFi; pass it to `clocked(available=...)`.

    Args:
      key: of the fleet's habits, which do not change from round to round.
      share: of the time that a phone is available, on average over a day.
      peak: how much the hours differ; .69 is a factor of 4 between the best and the worst, as in a country of several
        time zones (Bonawitz et al. 2019, arXiv:1902.01046), and 0 none.
      best: the hour of the day at which most phones are available.
      hold: half-hours for which a phone keeps its u.
      restless: share of phones that keep it for one half-hour only.

    Returns:
      `(ids [C], seconds []) -> [C]` bool, whether each phone is available at that moment of simulated time.

    >>> available = jax.jit(charging(jax.random.key(0)))
    >>> at_night, at_noon = (available(jnp.arange(10_000), jnp.float32(3600 * hour)).mean() for hour in (3, 15))
    >>> bool(at_night > 10 * at_noon)
    True
    """
    _validate.within(
        "charging",
        "share",
        share,
        0.0,
        1.0,
        "it is the fraction of the time that a phone is available, about 0.08 in measurements",
    )
    _validate.at_least_zero(
        "charging", "peak", peak, "it sets how much availability varies over a day, and measurements give 1.87"
    )
    _validate.within(
        "charging", "best", best, 0.0, 24.0, "it is the hour of the day at which most phones are available, such as 3"
    )
    _validate.at_least_one("charging", "hold", hold, "it is counted in half-hours, so 6 means three hours")
    _validate.within(
        "charging",
        "restless",
        restless,
        0.0,
        1.0,
        "it is the fraction of phones whose availability changes every half-hour, about 0.25 in measurements",
    )
    level = share / float(np.i0(peak))
    if level * np.exp(peak) > 1:
        most = float(np.i0(peak) / np.exp(peak))
        raise ValueError(
            f"charging(share={share}, peak={peak}): at the best hour, more than 100% of the phones would be available. "
            f"Use a share of at most {np.floor(100 * most) / 100:.2f}, or a lower peak."
        )

    def available(ids: jax.Array, seconds: jax.Array) -> jax.Array:
        slot = _slot(seconds)

        def one(own: jax.Array) -> jax.Array:
            habits = jax.random.uniform(own, (2,), jnp.float32)
            held = jnp.where(habits[0] < restless, 1, hold)
            begun = jnp.floor(habits[1] * held).astype(jnp.int32)
            return jax.random.uniform(jax.random.fold_in(own, 1 + (slot + begun) // held), dtype=jnp.float32)

        curve = level * jnp.exp(peak * jnp.cos(2 * jnp.pi * (slot - 2 * best) / _DAY))
        return _keys.of_each(one, key, ids) < curve

    return available
