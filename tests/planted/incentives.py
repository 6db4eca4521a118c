"""Faults in `jfed.incentives`."""

from planted import Fault

FAULTS = [
    Fault(
        "a client that is drawn twice bids twice",
        "jfed/incentives/auctions.py",
        "bidding &= first == jnp.arange(first.shape[0])",
        "bidding &= first >= 0",
        "tests/incentives/test_auctions.py",
    ),
]
