"""Who may influence whom: clients and examples under differential privacy.

Noise for clients covers what one client adds to the sum, so none may decide whether or how much another counts:
whatever chooses clients notes it in `Cohort.drawn`, which each round checks. Noise for examples covers one gradient a
step: methods that use examples otherwise call `warn_of_examples`, or `check_examples` if they would bypass the noise.
"""

from collections.abc import Callable
from typing import NamedTuple

from jfed import _marks, messages
from jfed._training._optimizer import nodes
from jfed.core import ClientWork, Tree


def check_examples(where: str, work: ClientWork, why: str) -> None:
    """Raises a `ValueError` if the noise of `work` protects single examples, which a method uses as `why` says."""
    if work.by_example:
        raise ValueError(f"{where}(work): {why}, which DP-SGD does not protect. Use FedAvg, or user-level DP.")


def warn_of_examples(where: str, work: ClientWork, why: str) -> None:
    """Warns if the noise of `work` protects single examples, which a method uses as `why` says."""
    if work.by_example:
        messages.warn(
            messages.NoPrivacyGuarantee,
            f"{where}(work): {why}, which DP-SGD does not protect, so no epsilon holds",
            "Use FedAvg, or user-level DP",
        )


def handles_noise(gradient_fn: Callable) -> Callable:
    """Marks the `gradient_fn` of a method that `privacy.private_examples` need not examine, and returns it.

    The method calls `warn_of_examples` where no epsilon holds, or it sends only one of the gradients that it takes.
    """
    return _marks.add(gradient_fn, handles_noise=True)


class OwnNoise(NamedTuple):
    """The state of an uplink whose noise covers one message in a round."""

    @classmethod
    def warn_in(cls, state: Tree, where: str, why: str, cure: str) -> None:
        """Warns if an uplink with this state has such noise, which a method does not consider."""
        if nodes(state, cls):
            messages.warn(
                messages.NoPrivacyGuarantee,
                f"{where}(...): {why}, so privacy.local_gaussian does not protect them",
                cure,
            )
