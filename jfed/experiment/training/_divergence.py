"""Finds that a recorded run has diverged or has lost updates for good, and says where that has arisen."""

import collections
import contextlib
from collections.abc import Iterator

import jax
import numpy as np

from jfed import messages
from jfed._distributed import _processes
from jfed._programs import _nan
from jfed._training import _declaration
from jfed.core import Algorithm, Population, Sampler, Tree
from jfed.data import Source
from jfed.experiment.training._beginning import is_large
from jfed.report._numbers import diverged
from jfed.run import debugging
from jfed.run.rounds import Moment

_ARRAYS, _PARAMETERS = 32, 10**6  # of a model whose rounds are repeated unasked; each new operation must be compiled
_IN_A_ROW = 3  # rounds of a client with a dropped update, from which on that is no accident


class Divergence:
    """Watches the rows of one run. What it finds is a `ValueError`, or a warning if the run `may_diverge`."""

    def __init__(
        self,
        algorithm: Algorithm,
        sampler: Sampler,
        population: Population | Source,
        key: jax.Array,
        *,
        may_diverge: bool,
    ):
        self._algorithm, self._sampler, self._population, self._key = algorithm, sampler, population, key
        self._may_diverge = may_diverge
        self._before: list[tuple[int, Tree]] = []  # two rows back, since clients show a server's NaN a round later
        self._first = ""  # the sentence on the first NaN
        self._rounds = self._done = 0  # those that it has seen, and those of the run so far
        self._in_a_row = collections.Counter[int]()  # by client, its latest rounds that all had a dropped update
        self._has_diverged = self._has_saturated = self._has_decrypted = self._was_widened = False

    def keep(self, done: int, state: Tree, params: Tree, *, donated: bool) -> None:
        """Notes a state from which rounds may be repeated, if that is cheap; `params` have the model's shapes."""
        arrays = jax.tree.leaves(params)
        is_small = len(arrays) <= _ARRAYS and sum(map(np.size, arrays)) <= _PARAMETERS and not is_large(state)
        may_repeat = not donated and not isinstance(self._population, Source) and _processes.joined() == 1
        self._before = [*self._before[-1:], (done, state)] if is_small and may_repeat and not self._first else []

    def see(self, moment: Moment, row: dict, *, is_last: bool) -> None:
        """Ends a run that cannot recover, and notes the first client that is dropped."""
        self._see_sums(moment, row)
        if self._has_diverged:
            return
        self._count_dropped(moment)
        # Under differential privacy, the nodes of a deployment report no loss.
        has_reports = "reports" in moment.metrics and np.any(np.asarray(moment.metrics["reports"])[-1])
        all_dropped = row.get("dropped") and np.isnan(row.get("train_loss", 0.0)) and not has_reports
        # Messages that are not finite never reach a server, so only its own step can do that to the model.
        at_server = "reports" in row and (all_dropped or is_last) and not self._has_finite_model(moment.state)
        is_first = not self._first
        if "dropped" in row and (row["dropped"] or at_server):
            self._first = self._first or self._located(moment, at_server)
        if self._first and at_server and _declaration.of(self._algorithm).has_server:
            what = f"the server's step has put NaN or infinity into the model ({self._first})"
            fix = "Look for a division by 0 in the server's update, or lower the server's learning rate"
        elif all_dropped:
            what = f"all clients were dropped in a round, since their updates contained NaN or infinity ({self._first})"
            fix = "Count labels from 0, fill missing values in the examples, or lower the learning rate"
        elif is_last and (at_server or diverged({name: [row.get(name, 0.0)] for name in ("loss", "train_loss")})):
            what = "the model or its test loss is not finite at the end of the run"
            fix = "Lower the learning rate, or standardise the inputs"
        else:
            if is_first and self._first:
                messages.note(f"A client was dropped: {self._first}. Training goes on without that update.")
            return
        self._has_diverged = True
        self._fail(what, fix)

    @contextlib.contextmanager
    def to_the_end(self) -> Iterator[None]:
        """Checks what only the whole run shows, once it is saved; a caller that stops early can get only a warning."""
        try:
            yield
        except GeneratorExit:
            if self._may_diverge:
                self._end()
            raise
        self._end()

    def _end(self) -> None:
        if not self._rounds or self._has_diverged:
            return
        if self._was_widened:
            self._fail(
                "the secure sum has clipped the update of the last round, which lay beyond its range",
                "Give it a wider range to begin with, as in summed_as=privacy.secure_aggregation(largest=1000.0)",
            )
        if not self._has_decrypted and self._rounds == self._done:  # after a resume, that may be chance
            self._fail(
                "the secure sum has discarded all rounds, because too few updates arrived in each",
                "Sample more clients in each round, give a later deadline, or lower the number of updates that the "
                "secure sum requires",
            )
        if (most := max(self._in_a_row.values(), default=0)) >= min(_IN_A_ROW, self._done):
            self._fail(
                f"a client does not count, since an update was dropped for NaN or infinity in each of its last {most} "
                f"rounds ({self._first})",
                "Standardise the inputs, check that client's examples, or lower the learning rate",
            )

    def _fail(self, what: str, fix: str) -> None:
        if not self._may_diverge:
            raise ValueError(f"record: {what}. {fix}; if this is the result that you study, give may_diverge=True.")
        messages.warn(messages.Diverged, f"record: {what}", fix)

    def _count_dropped(self, moment: Moment) -> None:
        """A round counts its dropped clients and does not name them, so it counts for all who took part."""
        dropped = np.ravel(moment.metrics.get("dropped", 0))
        self._rounds, self._done = self._rounds + len(dropped), moment.round
        if not (dropped.any() or self._in_a_row):
            return
        took_part = [{0}] * len(dropped)
        if "traffic" in moment.metrics:
            ids, up, down = (np.reshape(x, (len(dropped), -1)) for x in moment.metrics["traffic"][:3])
            took_part = [set(own[sent].tolist()) for own, sent in zip(ids, (up > 0) | (down > 0), strict=True)]
        for count, clients in zip(dropped, took_part, strict=True):
            if count:
                self._in_a_row.update(clients)
            for client in () if count else clients & self._in_a_row.keys():
                del self._in_a_row[client]

    def _see_sums(self, moment: Moment, row: dict) -> None:
        self._has_decrypted |= not row.get("too_few") or bool(row.get("reports"))
        self._was_widened = bool(np.ravel(moment.metrics.get("widened", 0))[-1])
        # What lies beyond a range that adapts is clipped only once.
        if row.get("saturated", 0) > row.get("beyond_grid", 0) and not self._has_saturated:
            self._has_saturated = True
            self._fail(
                f"by round {moment.round}, the secure sum has clipped numbers beyond its range, which distorts the "
                "updates",
                "Give it a larger `largest`, or use privacy.secure_aggregation(), whose range adapts",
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
