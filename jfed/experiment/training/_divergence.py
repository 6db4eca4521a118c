"""Says once in a recorded run that something is not finite and where that has arisen, or that a sum has lost it."""

import jax
import numpy as np

from jfed import messages
from jfed._distributed import _processes
from jfed._programs import _nan
from jfed.core import Algorithm, Population, Sampler, Tree
from jfed.data import Source
from jfed.experiment.training._beginning import is_large
from jfed.run import debugging
from jfed.run.rounds import Moment

_ARRAYS, _PARAMETERS = 32, 10**6  # of a model whose rounds are repeated unasked; each new operation must be compiled


class Divergence:
    """Watches the rows of one run."""

    def __init__(
        self,
        algorithm: Algorithm,
        sampler: Sampler,
        population: Population | Source,
        key: jax.Array,
        *,
        may_diverge: bool = False,
    ):
        self._algorithm, self._sampler, self._population, self._key = algorithm, sampler, population, key
        self._before: list[tuple[int, Tree]] = []  # two rows back, since clients show a server's NaN a round later
        self._first = ""  # the sentence on the first NaN
        self._has_warned = False
        self._has_saturated = False
        self._has_decrypted = False

    def keep(self, done: int, state: Tree, params: Tree, *, donated: bool) -> None:
        """Notes a state from which rounds may be repeated, if that is cheap; `params` have the model's shapes."""
        arrays = jax.tree.leaves(params)
        is_small = len(arrays) <= _ARRAYS and sum(map(np.size, arrays)) <= _PARAMETERS and not is_large(state)
        may_repeat = not donated and not isinstance(self._population, Source) and _processes.joined() == 1
        self._before = [*self._before[-1:], (done, state)] if is_small and may_repeat and not self._first else []

    def see(self, moment: Moment, row: dict, *, is_last: bool) -> None:
        """Warns if all clients are dropped or the server has diverged, and notes the first client that is dropped."""
        self._see_sums(moment, row, is_last=is_last)
        if self._has_warned or "dropped" not in row:
            return
        # Under differential privacy, the nodes of a deployment report no loss.
        has_reports = "reports" in moment.metrics and np.any(np.asarray(moment.metrics["reports"])[-1])
        all_dropped = row["dropped"] and np.isnan(row.get("train_loss", 0.0)) and not has_reports
        # Messages that are not finite never reach a server, so only its own step can do that to the model.
        at_server = "reports" in row and (all_dropped or is_last) and not self._has_finite_model(moment.state)
        if not (row["dropped"] or at_server):
            return
        is_first, self._first = not self._first, self._first or self._located(moment, at_server)
        self._has_warned = bool(at_server or all_dropped)
        if at_server:
            what = f"record: the server's step has put NaN or infinity into the model ({self._first})"
            messages.warn(
                messages.DoubtfulTraining,
                what,
                "Look for a division by 0 in the server's update, or lower the server's learning rate",
            )
        elif all_dropped:
            what = (
                "record: all clients were dropped in a round, since their updates contained NaN or infinity "
                f"({self._first})"
            )
            cure = "count labels from 0, fill missing values in the examples, or lower the learning rate"
            messages.warn(messages.DoubtfulTraining, what, cure)
        elif is_first:
            messages.note(
                f"A client was dropped: {self._first}. Training goes on without its update. If this recurs, check that "
                "client's data or lower the learning rate."
            )

    def _see_sums(self, moment: Moment, row: dict, *, is_last: bool) -> None:
        # A grid adapts by itself, and its first range is a guess.
        if row.get("saturated", 0) > row.get("beyond_grid", 0) and not self._has_saturated:
            self._has_saturated = True
            what = (
                f"record: by round {moment.round}, the secure sum has clipped numbers that lay beyond its range, which "
                "distorts the updates"
            )
            fix = (
                "Standardise the inputs, lower the learning rate, or widen the range, as in "
                "summed_as=privacy.secure_aggregation(fewest=N, largest=100.0) in place of secure_sum=N"
            )
            messages.warn(messages.DoubtfulTraining, what, fix)
        self._has_decrypted |= not row.get("too_few") or bool(row.get("reports"))
        if is_last and not self._has_decrypted:
            what = (
                "record: the secure sum has discarded the rounds since this run started or resumed, because too few "
                "updates arrived in each, so they have not changed the model"
            )
            messages.warn(
                messages.DoubtfulTraining,
                what,
                "Sample more clients in each round, give a later deadline, or lower the number of updates that the "
                "secure sum requires",
            )

    def _has_finite_model(self, state: Tree) -> bool:
        arrays = jax.tree.leaves(self._algorithm.params(state))
        return not all(map(_processes.is_here, arrays)) or _nan.is_finite(arrays)

    def _located(self, moment: Moment, at_server: bool) -> str:
        if self._before and "answered" not in moment.metrics:  # the nodes of a deployment would train again
            start, state = self._before[0]
            population: Population = self._population  # type: ignore[assignment]
            given = self._algorithm, self._sampler, population, state, self._key
            if found := debugging.first_nan(*given, start, moment.round):
                return found
        dropped = np.asarray(moment.metrics["dropped"]).ravel()
        first = moment.round - len(dropped) + 1 + int(np.argmax(dropped > 0)) if dropped.any() else moment.round
        return (
            f"NaN or infinity first appeared {'by' if at_server else 'in'} round {first}, and --debug or run.debug "
            "finds the function that causes it"
        )
