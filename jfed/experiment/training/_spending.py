"""The privacy that a recorded run has spent."""

import functools
from pathlib import Path

import numpy as np

from jfed import messages, privacy
from jfed._storage import _files
from jfed._training import _declaration, _influence
from jfed.core import Algorithm, Population, Sampler, Tree
from jfed.data.source import Source
from jfed.experiment._protections import flows, unchecked
from jfed.experiment._workloads.clients import with_one_example
from jfed.privacy._by_size import Accounts
from jfed.privacy.budgets import default_delta
from jfed.run.rounds import Moment

_TOLERANCE = 1.01  # of the accountant, over a budget


class Spending:
    """Accounts the rounds of a run: by the method's guarantee, or else by its noise and its sampler.

    Attributes:
      saved: what a checkpoint must hold; under DP-SGD the "releases" of each client so far, [N].
    """

    def __init__(self, algorithm: Algorithm, sampler: Sampler, population: Population | Source, params: Tree):
        """Begins with nothing spent; `params` is the initial model."""
        self._guarantee, self._sampler, self._size = _declaration.of(algorithm).guarantee, sampler, population.size
        self._has_epsilon = functools.cache(functools.partial(_has_epsilon, algorithm, sampler, population, params))
        if _influence.has_noise(_declaration.of(algorithm)):  # else only its metrics may show noise
            self._has_epsilon()
        of_clients = self._guarantee and self._guarantee.of_clients
        self._accounts = of_clients if isinstance(of_clients, Accounts) else None
        self.saved = {} if self._accounts is None else {"releases": np.zeros(self._size.shape, np.int64)}

    def after(self, moment: Moment) -> dict[str, float]:
        """Adds the rounds of a moment, and returns the column "epsilon" if the run has one, with "delta" if need be."""
        guarantee, sampler = self._guarantee, self._sampler
        if self._accounts is not None:
            return {"epsilon": self._of_steps(self._accounts, moment)}
        if guarantee is not None and guarantee.spent is not None:
            return {"epsilon": guarantee.spent(moment.round, np.asarray(self._size))}
        noise, clients = float(np.min(moment.metrics.get("noise", 0.0))), self._size.shape[0]
        if not noise or getattr(sampler, "rate", None) is None or not self._has_epsilon():
            return {}
        delta = default_delta(clients) if guarantee is None else guarantee.delta
        spent = privacy.epsilon(noise=noise, rate=sampler, rounds=moment.round, delta=delta, clients=clients)
        return {"epsilon": spent} | ({"delta": delta} if guarantee is None else {})

    def write(self, folder: Path, rounds: int) -> None:
        """Writes `epsilon_by_client.csv`, if clients have epsilons of their own."""
        if self._guarantee is None or self._guarantee.of_clients is None:
            return
        size = np.asarray(self._size)
        each = zip(size, self._guarantee.of_clients(rounds, size, **self.saved), strict=True)
        lines = [f"{client},{examples},{epsilon:.6g}\n" for client, (examples, epsilon) in enumerate(each)]
        _files.write(folder / "epsilon_by_client.csv", "client,examples,epsilon\n" + "".join(lines))

    def _of_steps(self, accounts: Accounts, moment: Moment) -> float:
        """A method that does not pass the steps of its clients on is taken to do those of its work."""
        size = np.asarray(self._size)
        if "private_steps" in moment.metrics:
            ids, steps = (np.asarray(moment.metrics["private_steps"][name]).ravel() for name in ("ids", "steps"))
            is_client = (ids >= 0) & (ids < len(size))
            ids, steps = ids[is_client], steps[is_client]
            releases = np.array(self.saved["releases"])
            np.add.at(releases, ids, accounts.releases(steps, size[ids]))
        else:
            releases = accounts.planned(moment.round, size)
        self.saved = {"releases": releases}
        spent = accounts.spent(moment.round, size, releases)
        if spent > _TOLERANCE * accounts.epsilon:
            raise ValueError(
                "record: the method takes more DP-SGD steps than the noise was calibrated for, so by round "
                f"{moment.round} it has exceeded the budget of epsilon={accounts.epsilon:g}, and that round is not "
                "saved. Set `local_steps` to the largest number of steps that a client takes, and do not let your "
                "method raise `cohort.steps`."
            )
        return spent


def _has_epsilon(algorithm: Algorithm, sampler: Sampler, population: Population | Source, params: Tree) -> bool:
    """Whether the metric "noise" tells a method's privacy; refuses a round that adds it twice, or voids a guarantee."""
    declaration = _declaration.of(algorithm)
    guarantee, is_wrapper = declaration.guarantee, declaration.round_by != "jfed" and not declaration.in_python
    is_by_noise = getattr(sampler, "rate", None) is not None and (guarantee is None or guarantee.spent is None)
    if not (is_wrapper or is_by_noise):
        return True
    clients = with_one_example(population) if isinstance(population, Source) else population
    if is_wrapper:
        traced = flows.traced(unchecked.traceable(algorithm, params), sampler, clients, params)
        if fault := flows.fault_of_wrapper(traced, declaration):
            raise ValueError(f"record(algorithm): no epsilon would hold, since {fault}.")
    reason = unchecked.reason(algorithm, sampler, clients, params) if is_by_noise else ""
    if reason and guarantee is not None:
        raise ValueError(f"record(algorithm): no epsilon would hold, since {reason}.")
    if reason:
        messages.note(f"The rows of {declaration.name} have no epsilon, since {reason}.")
    return not reason
