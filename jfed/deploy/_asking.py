"""How a server asks its nodes: it checks their answers, waits while too few answer, and spares silent ones."""

import collections
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from jfed import messages
from jfed._distributed._transport import most_bytes
from jfed._training import _columns
from jfed.deploy import _notes, _works
from jfed.deploy._request import Request, misfit
from jfed.deploy._works import tell

Answers = dict[int, Sequence[np.ndarray]]

_FIRST_PAUSE, _LONGEST_PAUSE = 0.02, 1.0  # seconds before missing nodes are asked again
_LONGEST_REST = 32  # rounds in which a silent node is not asked


class Asker:
    """Asks the nodes of one transport.

    Attributes:
      columns: those that a node has reported first, which stand for the server's if it has none.
      needs_all: whether the transport declares that no round may go on without a node that it has asked.
      is_study: whether it is that of a study.
      passed_over: for each client, the times that a round of this run has gone on without its node.
      summed: for each node, the `Report.summed` of its last answer.
    """

    def __init__(self, nodes: Any, timeout: float):
        self._nodes, self._timeout = nodes, timeout
        self.columns: _columns.Columns = {}
        self._has_columns = -1  # the node that has reported them
        self._missing, self._answering = set[int](), set[int]()  # by their last request
        self._given_up = set[int]()  # missing nodes for which a round has waited in vain
        self._timeouts = collections.Counter[int]()  # that each node has cost since its last answer
        self._rests = collections.Counter[int]()  # rounds until it is asked again
        self.passed_over, self.summed = collections.Counter[int](), dict[int, Sequence[int]]()
        self.needs_all: bool = getattr(nodes, "needs_all", False)
        self.is_study: bool = getattr(nodes, "is_study", False)
        self._heard = set[tuple[int, str]]()

    def begin(self) -> None:
        """Forgets what belongs to an earlier run."""
        self.columns = {}
        for known in (self._given_up, self._timeouts, self._rests, self._heard, self.passed_over):
            known.clear()

    def __call__(self, requests: Mapping[int, Request], like: Sequence[jax.ShapeDtypeStruct]) -> Answers:
        """Asks once; returns the answers whose arrays have the shapes of `like`, and names other nodes on stderr."""
        answers = self._once(requests, like)
        self._tell_silent(() if self.needs_all else requests.keys() - answers.keys())
        return answers

    def until(
        self, requests: Mapping[int, Request], like: Sequence[jax.ShapeDtypeStruct], needs: Callable[[Answers], int]
    ) -> Answers:
        """The same, but asks the missing nodes again while it has fewer answers than it `needs`, up to the timeout."""
        needs = (lambda answers: len(requests)) if self.needs_all else needs
        resting = {client for client in requests if self._rests[client] > 0}
        self._rests.subtract(resting)
        answers = self._once({client: one for client, one in requests.items() if client not in resting}, like)
        deadline, pause = time.monotonic() + self._timeout, _FIRST_PAUSE
        while len(answers) < needs(answers) <= len(requests):
            missing = requests.keys() - answers.keys()
            if time.monotonic() >= deadline or missing <= self._given_up:
                self._given_up |= missing
                why = f"it needs answers from {needs(answers)} of its nodes, and {self.listed(missing)} did not answer"
                self.give_up(requests, needs(answers), f"{why} within {self._timeout:g} seconds")
                break
            if pause == _FIRST_PAUSE:
                tell(f"too few nodes have answered so far, so the server is waiting for {self.listed(missing)}")
            time.sleep(min(pause, max(deadline - time.monotonic(), 0.0)))
            pause = min(2 * pause, _LONGEST_PAUSE)
            answers |= self._once({client: requests[client] for client in sorted(missing)}, like)
        self.passed_over.update(requests.keys() - answers.keys())
        self._tell_silent(requests.keys() - answers.keys())
        return answers

    def give_up(self, requests: Mapping[int, Request], needed: int, why: str, *, fix: str = "") -> None:
        """Ends the run, since a round could not train; only warns if another cohort may have the `needed` nodes."""
        available = self.known() - self._missing
        if self.needs_all or available <= requests.keys() or len(available) < needed:
            number = next(iter(requests.values())).round + 1
            fix = fix or "Start the missing nodes and resume the run, or raise timeout"
            raise ValueError(f"deploy.over: round {number} could not train, since {why}. {fix}.")
        offer = _notes.offer_in(next(iter(requests.values())).offer)
        what = (
            f"deploy.over: {'an exchange with the nodes' if offer and offer.exchange else 'a round'} was left out, "
            f"since {why}"
        )
        messages.warn(messages.DoubtfulTraining, what, fix or "Start the missing nodes, or sample more nodes per round")

    def known(self) -> set[int]:
        """The clients whose nodes have ever connected or answered; a wrapper may only pass on `exchange`."""
        return self._answering | {*(self._nodes.rows() if hasattr(self._nodes, "rows") else ())}

    def listed(self, clients: Collection[int]) -> str:
        """Names some nodes, as the transport does."""
        return listed(clients, getattr(self._nodes, "names", None))

    def _once(self, requests: Mapping[int, Request], like: Sequence[jax.ShapeDtypeStruct]) -> Answers:
        if not requests:
            return {}
        limit, began = most_bytes(like) + _notes.REPORT_BYTES, time.monotonic()
        answers = self._nodes.exchange(
            {i: one._replace(answer_bytes=limit) for i, one in requests.items()}, self._timeout
        )
        good: Answers = {}
        for client, answer in answers.items():
            has_report = client in requests and requests[client].offer and len(answer) == len(like) + 1
            report = _notes.report_in(answer[-1]) if has_report else None
            answer = answer if report is None else answer[:-1]
            if not (flaw := misfit(answer, like)):
                good[client] = answer
                self._read(client, requests.get(client), report)
            elif len(answer):  # a node leaves a secure sum by an answer without arrays
                tell(f"{self.listed([client])} answered with {flaw}, so the server ignores this answer")
        self._note(good.keys(), requests.keys() - good.keys(), is_late=time.monotonic() - began >= self._timeout)
        return good

    def _note(self, answering: Collection[int], missing: Collection[int], *, is_late: bool) -> None:
        """A node that has cost the timeout twice in a row rests, for twice as many rounds each time."""
        self._missing = (self._missing | {*missing}) - {*answering}
        self._answering |= {*answering}
        self._given_up -= {*answering}
        for client in answering:
            del self._timeouts[client], self._rests[client]
        for client in missing:
            self._timeouts[client] = self._timeouts[client] + 1 if is_late else 0
            if self._timeouts[client] > 1:
                self._rests[client] = min(2 ** self._timeouts[client], _LONGEST_REST)

    def _read(self, client: int, request: Request | None, report: _notes.Report | None) -> None:
        """Compares a node's columns with those of the others, and repeats its warnings."""
        who, self.summed[client] = self.listed([client]), () if report is None else report.summed
        if report is None:
            has_noise = request and request.offer and request.work[_works.SHAPES :].startswith(_works.NOISE[True])
            if has_noise:
                raise ValueError(
                    f"deploy.over: {who} has not compared its noise with the server's, so no epsilon would hold. "
                    "Upgrade jfed on that node, or let your transport pass on `Request.offer`."
                )
            return
        if report.columns and not self.columns:
            self.columns, self._has_columns = report.columns, client
        places = f"at {self.listed([self._has_columns])}", f"at {who}"
        if difference := _columns.difference(self.columns, report.columns, places):
            raise ValueError(
                f"deploy.over: the nodes have tables that do not match, since {difference}. {_notes.READ_ALIKE}."
            )
        for kind in report.warnings:
            if (client, kind) not in self._heard:
                self._heard.add((client, kind))
                _notes.warn_again(who, kind)

    def _tell_silent(self, clients: Collection[int]) -> None:
        if clients:
            tell(f"no answer from {self.listed(clients)}, so the round continues with the other nodes")


def listed(clients: Collection[int], names: Sequence[str] | None) -> str:
    """Some nodes in words, by their names if there are any."""
    first = sorted(clients)[:10]
    shown = ", ".join(str(names[i] if names and 0 <= i < len(names) else i) for i in first)
    more = f" and {len(clients) - 10} others" if len(clients) > 10 else ""
    return f"node {shown}" if len(clients) == 1 else f"nodes {shown}{more}"
