"""The privacy budget of a cell, and the parts of its method that are calibrated for it."""

import dataclasses
from typing import Any

import jax
import numpy as np
import optax

from jfed import privacy
from jfed._training import _keys
from jfed.core import Tree
from jfed.experiment import registry
from jfed.experiment._by_name import Values
from jfed.experiment._protections.system import System
from jfed.privacy import mechanisms
from jfed.privacy.budgets import _without_default_norm

_RESTING = 4  # by default one in so many devices rests


@dataclasses.dataclass(frozen=True, eq=False)
class Private:
    """A budget, and what its calibration must know of a cell.

    Attributes:
      budget: the guarantee that is asked for.
      size: [N], the examples of each client in seed 0.
      has_state: whether its clients remember anything.
      exchanges: those of a client in a round.
    """

    budget: privacy.Budget
    size: np.ndarray
    has_state: bool
    exchanges: int = 1

    def apart(self, system: System, cohort: int | None) -> int | None:
        """The least distance of two rounds that invite a device; None if clients are not invited."""
        if not system.invites or cohort is None:
            return None
        return self.budget.apart or max(len(self.size) // (_RESTING * cohort), 1)

    def calibrated(
        self, system: System, values: Values, server: optax.GradientTransformation | None = None
    ) -> mechanisms.Calibrated:
        """Calibrates the noise for the work, the rounds and the cohort among a cell's values."""
        has_conditions = system.available is not None or system.sends is not None or "first" in system.values
        run = mechanisms.Run(
            rounds=values["rounds"],
            num_clients=len(self.size),
            cohort=values.get("cohort") or len(self.size),
            has_state=self.has_state or has_conditions,
            secure=system.secure(),
            rest=self.apart(system, values.get("cohort")),
            counted=system.values.get("first"),
            server=server,
            exchanges=self.exchanges,
        )
        return mechanisms.calibrated(self.budget, values["work"], self.size, run)


def budget_of(given: Any) -> privacy.Budget | None:
    """The budget that a value of the option `privacy` is or names."""
    if given is None or (isinstance(given, str) and given.lower() == "none"):
        return None
    budget = registry.made("privacy", given, {}) if isinstance(given, str) else given
    if not isinstance(budget, privacy.Budget):
        raise ValueError(
            f"compare(privacy={given!r}): a privacy budget needs a unit of protection as well as epsilon. Write "
            "'central:8' for user-level DP or 'example:8' for example-level DP; `jfed list privacy` lists all choices."
        )
    return _without_default_norm(budget)


def arguments(mechanism: privacy.Mechanism, values: Values) -> Values:
    """The values that a mechanism replaces."""
    own: Values = {"work": mechanism.work}
    if mechanism.summed_as is not None:
        own["summed_as"] = mechanism.summed_as
    if mechanism.uplink is not None:
        later = values.get("uplink")
        own["uplink"] = mechanism.uplink if later is None else optax.chain(mechanism.uplink, _with_own_key(later))
    return own


def _with_own_key(link: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
    """A compressor may send its seed, which must not be that of the noise before it."""
    plain = optax.with_extra_args_support(link)

    def update_fn(updates: Tree, state: Tree, params: Tree = None, *, key: jax.Array, **extra: Any) -> tuple:
        return plain.update(updates, state, params, key=jax.random.fold_in(key, _keys.UPLINK), **extra)

    return optax.GradientTransformationExtraArgs(plain.init, update_fn)
