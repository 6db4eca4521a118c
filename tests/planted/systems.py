"""Faults in `jfed.systems`."""

from planted import Fault

FAULTS = [
    Fault(
        "oort: the pacer compares a period with all before it",
        "jfed/systems/selection.py",
        "pacer.latest, jnp.zeros_like(pacer.latest))",
        "pacer.latest, pacer.latest)",
        "tests/systems/test_selection.py -k pacer",
    ),
    Fault(
        "keyboards: a multiplication is one FLOP",
        "jfed/experiment/_protections/system.py",
        "2.0 * (multiplications(3)",
        "(multiplications(3)",
        "tests/experiment/test_fleets.py -k operations",
    ),
    Fault(
        "keyboards: all models get the fleet of the first",
        "jfed/experiment/_protections/system.py",
        '("fleet", given, workload)',
        '("fleet", given)',
        "tests/experiment/test_fleets.py -k operations",
    ),
    Fault(
        "keyboards: a late device counts",
        "jfed/experiment/training/_participation.py",
        'row["up"]',
        'row["down"]',
        "tests/experiment/test_fleets.py -k eligible",
    ),
    Fault(
        "declared: a device that is cut short skips its further pass",
        "jfed/systems/_trips.py",
        "jnp.maximum(examples - self.further, 0)",
        "examples",
        "tests/algorithms/test_declaration.py -k deadline",
    ),
    Fault(
        "a round ends one client late",
        "jfed/systems/clock.py",
        "back[jnp.maximum(wanted - 1, 0)]",
        "back[jnp.minimum(wanted, len(back) - 1)]",
        "tests/systems/test_clock.py",
    ),
    Fault(
        "protections: a device rests a round too few",
        "jfed/systems/invitations.py",
        '.set(apart - 1, mode="drop")',
        '.set(apart - 2, mode="drop")',
        "tests/systems/test_invitations.py -k rests",
    ),
    Fault(
        "protections: an update waits for no condition",
        "jfed/systems/_trips.py",
        "needs = needs + waiting(",
        "needs = needs + 0 * waiting(",
        "tests/systems/test_invitations.py -k waits_for_its",
    ),
    Fault(
        "protections: a late client fills the buffer",
        "jfed/systems/_in_flight.py",
        "returns & (needs <= latest) &",
        "returns &",
        "tests/systems/test_invitations.py -k holds_its_place",
    ),
    Fault(
        "oort: only the very best clients are drawn",
        "jfed/systems/selection.py",
        "0.7 * first_left_out",
        "0.95 * first_left_out",
        "tests/authors/test_settings.py tests/systems/test_selection.py -k oort",
    ),
]
