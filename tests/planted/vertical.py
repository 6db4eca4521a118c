"""Faults in `jfed.vertical`."""

from planted import Fault

FAULTS = [
    Fault(
        "codes of rows that only fill a batch reach a party's gradient",
        "jfed/vertical/split.py",
        "jnp.where(real[:, None], received, 0.0), None",
        "jnp.where(real[:, None], received, received), None",
        "tests/vertical/test_split.py",
    ),
    Fault(
        "a party that is not done starts its time anew",
        "jfed/vertical/asynchronous.py",
        "state.due - elapsed)",
        "state.due)",
        "tests/vertical/test_split.py",
    ),
    Fault(
        "VAFL is silent in half precision",
        "jfed/vertical/asynchronous.py",
        "_optimizer.stepped",
        "optax.apply_updates",
        "tests/vertical/test_split.py -k half_precision",
    ),
]
