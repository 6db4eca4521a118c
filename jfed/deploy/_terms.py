"""The terms that a node holds whatever its server asks for: the partners of a secure sum, and a privacy budget."""

import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed._base import _validate
from jfed._training._declaration import Covered, Made, noise_of
from jfed._training._exchanges import Limits
from jfed.core import ClientWork
from jfed.deploy import _declared, _works
from jfed.deploy._request import Request
from jfed.privacy.mechanisms import Mechanism

_TAG = 0x6A666564  # tells the last array of a node's memory from a client's state


class Spent(NamedTuple):
    """What a node has used of its budget."""

    updates: int = 0
    round: int = -1  # of the last one
    out_of: int = 0  # the updates that its noise was calibrated for

    def as_array(self) -> np.ndarray:
        """The form in which a node's memory holds it."""
        return np.array([_TAG, *self], np.int64)


def spent_in(array: np.ndarray) -> Spent | None:
    """Undoes `Spent.as_array`; None for any other array."""
    return Spent(*map(int, array[1:])) if np.shape(array) == (4,) and int(array[0]) == _TAG else None


class Terms(NamedTuple):
    """The options of a `Node` that protect it."""

    fewest: int = 0
    updates: int | None = None  # that the budget covers
    is_sampled: bool = False  # then a round in which the node was not sampled costs as much as any other
    simulated_noise: bool = False
    mechanism: Mechanism | None = None  # whose budget it holds
    is_derived: bool = False  # whether it has found that mechanism in its method

    def with_budget_of(self, declared: Iterable[_declared.Declared]) -> "Terms":
        """Without a budget of its own, a node holds that of the `privacy.mechanism` in its method."""
        mechanism = next((one.mechanism for one in declared if one.mechanism is not None), None)
        if mechanism is None or self.updates is not None or self.simulated_noise:
            return self
        return of(self.fewest or None, mechanism, simulated_noise=False)._replace(is_derived=True)

    def check_method(self, works: Iterable[_works.Asked]) -> None:
        """Refuses a method in which the node would send something without the protection that it demands."""
        for one in works:
            if self.fewest and not _works.is_masked(one.client):
                raise ValueError(
                    f"Node(fewest={self.fewest}): fewest needs secure aggregation, but this method sends messages "
                    "outside a secure sum. Use a synchronous method such as fedavg, with "
                    "summed_as=privacy.secure_aggregation()."
                )
            noises = _works.noises(one.work, one.client, one.remembered)
            is_covered = one.work.send is not None and noises and noises >= self._noises()
            if self.updates is not None and not is_covered:
                raise ValueError(
                    "Node(budget=...): a privacy budget needs DP noise on everything that the node sends, but this "
                    "method sends messages that no noise covers. Use a method such as fedavg, with the work, summed_as "
                    "and uplink of privacy.mechanism."
                )

    def check_noise(self, who: str, rows: int, works: Iterable[_works.Asked]) -> None:
        """Refuses a method with less noise than the node's mechanism has for so many rows."""
        if self.mechanism is None:
            return
        work = self.mechanism.work
        calibrated = _declared.of(Made(work, self.mechanism.uplink, self.mechanism.summed_as))
        cure = "Build the method from the work, summed_as and uplink of the privacy.mechanism that you gave as budget="
        for one in works:
            own = one.declared.noises(rows)
            for group, least in calibrated.noises(rows).items():
                if own.get(group, least) < least and _declared.differ(own[group], least):
                    raise ValueError(
                        f"{who}: its method has the noise multiplier {own[group]:.4g}, but its privacy budget needs at "
                        f"least {least:.4g}. {cure}."
                    )
            if work.by_example and (why := _other_batches(one, work, calibrated, rows)):
                raise ValueError(f"{who}: its method {why} than its privacy budget is calibrated for. {cure}.")

    def check_without_file(self, where: str) -> None:
        """Refuses a budget over all runs that a restart would renew; within a run, a node notices a lost memory."""
        if self.updates is not None and not self.is_derived:
            raise ValueError(
                f"{where}(memory=None): without a file that records the privacy spent, a restart would renew the "
                "node's budget. Give memory= the path of a file in which the node can save its state."
            )

    def charged(self, who: str, spent: Spent, request: Request, cost: int = 1) -> Spent:
        """What is spent after an update that counts as `cost`; refuses one that the budget does not cover."""
        if self.updates is None:
            return spent
        before = -(-spent.updates * self.updates // max(spent.out_of, 1))  # other noise has used the same share
        last_round = -1 if request.used == 0 else spent.round  # in a new run, all rounds so far were others
        updates = before + (max(request.round - last_round, 1) if self.is_sampled else 1) + cost - 1
        if updates > self.updates:
            raise ValueError(
                f"{who}: its privacy budget is spent, so the node stops training. To grant a second budget, whose "
                "epsilon adds to the first, begin a new run and give the node a new memory= file (for `jfed site`, a "
                "new --out)."
            )
        return Spent(updates, request.round, self.updates)

    def cost_of(self, who: str, rows: int, one: _works.Asked, arrays: Sequence, times: int, *, in_python: bool) -> int:
        """The updates of the budget that a request costs; more than one is refused, unless a round in Python asks."""
        _, start, size, steps, *_ = arrays[len(jax.tree.leaves(one.shared)) :]
        if size > rows:
            raise ValueError(
                f"{who}: it has {rows} rows, but the run expects {size}. Restart the node with the data that it had "
                "when the run began."
            )
        if self.updates is None:
            return 1
        cure = "which its budget does not cover. At the server, use the sampler of privacy.mechanism"
        if times > 1:
            raise ValueError(f"{who}: the server would count this node's update {times} times, {cure}.")
        if not one.work.by_example:
            return 1
        cost = max(math.ceil(steps / max(int(one.work.steps(np.int32(rows))), 1)), 1)
        if start != 0 or size != rows or (cost > 1 and not in_python):
            raise ValueError(
                f"{who}: the server asks this node for {steps} local steps on {size} of its {rows} rows, {cure}."
            )
        return cost

    def limits(self) -> Limits | None:
        """Lets an exchange of a round in Python find out whether the noise of the budget covers its message."""
        if self.updates is None:
            return None
        return Limits(self.updates, None if self.mechanism is None else noise_of(self.mechanism.guarantee))

    def _noises(self) -> set[str]:
        """The places at which the mechanism adds noise, as `_works.noises` names them."""
        if self.mechanism is None:
            return set()
        if self.mechanism.work.by_example:
            return {"work"}
        return {"sum" if self.mechanism.uplink is None else "uplink"}


def who_is(node: Any) -> str:
    """What messages call a node, or an object that stands in for one."""
    name = getattr(node, "name", None)
    return f"node {name if isinstance(name, str) else node.client}"


def _other_batches(one: _works.Asked, work: ClientWork, calibrated: _declared.Declared, rows: int) -> str:
    """Says how the steps of a method's DP-SGD spend more than those of a mechanism's work, if they do."""
    if one.work.steps(np.int32(rows)) > work.steps(np.int32(rows)):
        return "takes more local steps"
    own, needed = (declared.values.get(_declared.WORK, {}) for declared in (one.declared, calibrated))
    is_known = "local.sgd(batch_size)" in own
    names = [name for name in ("local.sgd(batch_size)", "local.poisson_batches(largest_rate)") if name in needed]
    is_likelier = any(max(own.get(name, [math.inf])) > max(needed[name]) for name in names)
    return "uses larger batches or a different batch sampling" if is_known and is_likelier else ""


def of(fewest: int | None, budget: Mechanism | int | None, simulated_noise: bool) -> Terms:
    """Checks the options of a `Node`."""
    if fewest is not None:
        _validate.whole_number(
            "Node", "fewest", fewest, "a sum of only one update would reveal that update, so use 2 or more", low=2
        )
    terms = Terms(fewest or 0, simulated_noise=simulated_noise)
    if budget is None:
        return terms
    if simulated_noise:
        raise ValueError(
            "Node(budget=..., simulated_noise=True): the server knows that noise (it is simulated from the server's "
            "key), so no privacy budget would hold. Remove simulated_noise=True for real privacy, or remove budget= "
            "for a test."
        )
    if isinstance(budget, Mechanism):
        covered = budget.guarantee.covered or Covered(noise="")
        terms = terms._replace(is_sampled=bool(covered.rounds_sampled), mechanism=budget)
        budget = covered.rounds_sampled or covered.turns
    _validate.whole_number(
        "Node", "budget", budget, "give a privacy.mechanism, or the number of updates that the node may send", low=1
    )
    return terms._replace(updates=budget)
