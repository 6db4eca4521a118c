"""Joules of a round by device and cause, what they emit, and the energy that this machine really uses.

The network between device and server takes more energy for a byte than the device's radio, so it is counted as well.

`measured` asks CodeCarbon (`pip install "jfed[energy]"`) for the energy of the simulation itself. That says nothing
about simulated devices, whose joules are in the metrics of `clocked`.

`step` is for devices that exchange messages and wait for each other: data-parallel workers, the stages of a pipeline,
and peers without a server. `jfed.analysis.count` counts the messages of a step, and
`jfed.parallel.schedules.predict(slowness=fleet.seconds)` its time in a pipeline.

Notation: n devices.
"""

import contextlib
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _validate
from jfed._host import _machine
from jfed.analysis.count import Counted
from jfed.analysis.network import Network, seconds
from jfed.systems.fleet import Fleet

FIXED_LINE = 50e-6
"""Joules for each byte sent over a fixed-line network: .014 kWh/GB (Aslan et al. 2018, doi:10.1111/jiec.12630)."""
MOBILE = 360e-6
"""Joules for each byte sent over a mobile network: .1 kWh/GB."""
GRAMS = {
    "Norway": 28,
    "Sweden": 35,
    "France": 41,
    "Brazil": 110,
    "Canada": 191,
    "Britain": 217,
    "Germany": 330,
    "USA": 384,
    "Japan": 477,
    "Australia": 525,
    "China": 525,
    "Poland": 589,
    "India": 670,
    "world": 475,
}
"""Grams of CO2 equivalent a kWh of electricity, from CodeCarbon 3.3.3; 2025, and 2019 for the world."""


class Joules(NamedTuple):
    """Energy of a round."""

    ids: jax.Array  # [C] as in the cohort
    computing: jax.Array  # [C] of the devices' processors
    radio: jax.Array  # [C] of the devices' radios
    network: jax.Array  # [C] between the devices and the server
    server: jax.Array  # [] of the server


def total(joules: Joules) -> dict[str, jax.Array]:
    """The sums over devices, and over rounds if there are several, by cause."""
    return {name: jnp.sum(x) for name, x in zip(Joules._fields[1:], joules[1:], strict=True)}


def carbon(joules: float, country: str = "world") -> float:
    """Grams of CO2 equivalent that this energy emits in a country.

    >>> round(carbon(3.6e6, "Germany"))  # a kWh
    330
    """
    if country not in GRAMS:
        raise ValueError(
            f"carbon(country={country!r}): jfed has no carbon intensity for this country; choose from "
            f"{', '.join(GRAMS)}. For another country, multiply joules / 3.6e6 by its grams of CO2 per kWh."
        )
    return joules / 3.6e6 * GRAMS[country]


class Measurement:
    """Energy of a `with` block, known at its end."""

    joules: float | None = None
    grams: float | None = None  # of CO2 equivalent

    def summary(self) -> dict[str, float | None]:
        """Both numbers, by names that tell them from simulated ones in the summary of a run."""
        return {"measured_joules": self.joules, "measured_grams_co2e": self.grams}


@contextlib.contextmanager
def measured(country: str = "USA", **options: Any) -> Iterator[Measurement]:
    """Measures the energy that processor, memory and GPUs take in a `with` block, without network.

    CodeCarbon estimates the processor's energy from its model and load if the processor does not report it.

    `country`, a code of three letters, is the one whose electricity the machine uses. `options` are those of
    CodeCarbon's `OfflineEmissionsTracker`, such as `pue`.

    For example, `with systems.measured("DEU") as used:` before the rounds; `used.joules` is known after them.
    """
    codecarbon = _machine.optional("codecarbon", "energy")
    known = _machine.optional("codecarbon.input", "energy").DataSource().get_global_energy_mix_data()
    if country not in known:
        raise ValueError(
            f"measured(country={country!r}): CodeCarbon does not know this country. Give a three-letter ISO code, such "
            "as DEU, IND or USA."
        )
    quiet = {"output_methods": [], "log_level": "error", "allow_multiple_runs": True}
    tracker = codecarbon.OfflineEmissionsTracker(country_iso_code=country, **(quiet | options))
    used = Measurement()
    tracker.start()
    try:
        yield used
    finally:
        kilograms = tracker.stop()
        if kilograms is not None:
            used.joules, used.grams = 3.6e6 * tracker.final_emissions_data.energy_consumed, 1000 * kilograms


class Step(NamedTuple):
    """Costs of a step."""

    seconds: float
    computing: float  # seconds of it until all devices have computed
    joules: Joules


def links(fleet: Fleet, num_devices: int) -> Network:
    """A network in which each device has a link up and a link down, and all between them is fast.

    A server is one of the devices. Rates are the usual ones; they do not vary from step to step.
    """
    names = tuple((way, i) for way in ("up", "down") for i in range(num_devices))
    rates = np.concatenate([_of_all(fleet, "up", num_devices), _of_all(fleet, "down", num_devices)])
    return Network(num_devices, names, np.zeros(len(names)), 1 / rates, lambda a, b: (a, num_devices + b))


def step(
    fleet: Fleet,
    sends: Counted,
    examples: Any,
    *,
    latency: float = 0.0,
    computing: float | None = None,
    network: float = 0.0,
) -> Step:
    """Predicts time and energy of a step in which devices compute, then exchange messages, and wait for the last.

    Args:
      fleet: of n devices, or of scalars.
      sends: the messages of a step, from `count.all_reduce` or `count.traced`.
      examples: [n] on which each device trains; in a pipeline, divided by the number of devices.
      latency: seconds for each message that waits for another.
      computing: seconds until all have computed, where it is not the time of the slowest, as in a pipeline.
      network: joules a byte between devices, such as `FIXED_LINE`.

    Returns:
      A `Step` with the seconds of the whole step, the seconds of its computation, and the joules of each device.

    >>> from jfed.analysis import count
    >>> from jfed.collectives import ring_all_reduce
    >>> from jfed.systems import devices
    >>> sends = count.all_reduce(ring_all_reduce, 4, jnp.zeros(1000))  # 6 kB from each device
    >>> cost = step(devices(seconds=0.1, down=2e3, up=1e3, watts=5.0, sending=1.0), sends, [10, 10, 10, 20])
    >>> round(cost.seconds, 3), cost.joules.computing.tolist(), cost.joules.radio.tolist()
    (8.0, [5.0, 5.0, 5.0, 10.0], [6.0, 6.0, 6.0, 6.0])
    """
    _validate.at_least_zero(
        "step", "latency", latency, "it is in seconds, usually 50e-6 between servers and 0.05 between phones"
    )
    _validate.at_least_zero(
        "step", "network", network, "it is in joules per byte, and can be left out for devices in one place"
    )
    _validate.at_least_zero(
        "step", "examples", float(np.min(examples)), "give the number of examples that each device trains on"
    )
    if computing is not None:
        _validate.at_least_zero("step", "computing", computing, "leave it out to use the time of the slowest device")
    n = sends.sent.size
    values = {name: _of_all(fleet, name, n) for name in Fleet._fields}
    own = np.broadcast_to(np.asarray(examples, float), (n,)) * values["seconds"]
    if computing is None:
        computing = float(own.max())
    radio = sends.received / values["down"] * values["receiving"] + sends.sent / values["up"] * values["sending"]
    joules = Joules(
        jnp.arange(n),
        jnp.asarray(own * values["watts"], float),
        jnp.asarray(radio, float),
        jnp.asarray(network * sends.sent, float),
        jnp.zeros(()),
    )
    sending = seconds(sends, links(fleet, n)) + latency * (sends.rounds or 0)
    return Step(computing + sending, computing, joules)


def _of_all(fleet: Fleet, name: str, num_devices: int) -> np.ndarray:
    """A number of each device, [n]."""
    values = np.asarray(getattr(fleet, name), float)
    if values.shape not in ((), (num_devices,)):
        raise ValueError(
            f"fleet.{name} has shape {values.shape}, but there are {num_devices} devices. Give one number for each "
            "device, or a single number for all."
        )
    return np.broadcast_to(values, (num_devices,))
