"""The privacy that a recorded run has spent."""

import functools
from pathlib import Path

import jax
import numpy as np

from jfed import messages, privacy
from jfed._storage import _files
from jfed._training import _declaration
from jfed.core import Algorithm, Population, Sampler, Tree
from jfed.data.source import Source
from jfed.experiment._protections import flows
from jfed.experiment._workloads.clients import with_one_example
from jfed.privacy._by_size import Accounts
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
        self._is_in_doubt = functools.cache(functools.partial(_is_in_doubt, algorithm, sampler, population, params))
        of_clients = self._guarantee and self._guarantee.of_clients
        self._accounts = of_clients if isinstance(of_clients, Accounts) else None
        self._has_warned = False
        self.saved = {} if self._accounts is None else {"releases": np.zeros(self._size.shape, np.int64)}

    def after(self, moment: Moment) -> dict[str, float]:
        """Adds the rounds of a moment, and returns the column "epsilon" if the run has one."""
        guarantee, sampler = self._guarantee, self._sampler
        if guarantee == _declaration.VOID:
            return {}
        if self._accounts is not None:
            return {"epsilon": self._of_steps(self._accounts, moment)}
        if guarantee is not None and guarantee.spent is not None:
            return {"epsilon": guarantee.spent(moment.round, np.asarray(self._size))}
        noise, clients = float(np.min(moment.metrics.get("noise", 0.0))), self._size.shape[0]
        if not noise or getattr(sampler, "rate", None) is None or self._is_in_doubt():
            return {}
        delta = clients**-1.1 if guarantee is None else guarantee.delta
        spent = privacy.epsilon(noise=noise, rate=sampler, rounds=moment.round, delta=delta, clients=clients)
        return {"epsilon": spent}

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
        if spent > _TOLERANCE * accounts.epsilon and not self._has_warned:
            self._has_warned = True
            messages.warn(
                messages.NoPrivacyGuarantee,
                "record: the method takes more DP-SGD steps than the noise was calibrated for, so by round "
                f"{moment.round} it has exceeded the budget of epsilon={accounts.epsilon:g}, and only the larger value "
                "in the column epsilon is valid",
                "Set `local_steps` to the largest number of steps that a client takes, and do not let your method "
                "raise `cohort.steps`",
            )
        return spent


def _is_in_doubt(algorithm: Algorithm, sampler: Sampler, population: Population | Source, params: Tree) -> bool:
    """Warns if the metric "noise" of a user's round does not tell its privacy, as when it adds that noise twice."""
    declaration = _declaration.of(algorithm)
    if declaration.round_by == "jfed" or declaration.in_python:
        return False
    clients = with_one_example(population) if isinstance(population, Source) else population
    try:
        traced = flows.traced(algorithm, sampler, clients, params)
    except jax.errors.JAXTypeError:  # its `init` reads the values of the model
        state = algorithm.init(params)
        traced = flows.traced(algorithm._replace(init=lambda _: state), sampler, clients, params)
    what, _, fix = flows.doubt_of_wrapper(traced, declaration).partition(". ")
    if what:
        messages.warn(
            messages.NoPrivacyGuarantee,
            f"record(algorithm): {what}, so no epsilon holds and the run has no privacy guarantee",
            fix,
        )
    return bool(what)
