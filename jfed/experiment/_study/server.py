"""The sites of a study as its server sees them: a transport for `deploy.over` that also asks for their scores.

Notation: N sites.
"""

import functools
import json
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jfed import deploy, messages
from jfed._jax.programs import is_compiling
from jfed._storage import _files, _formats
from jfed.core import Algorithm, Population, Tree
from jfed.deploy._request import Request
from jfed.experiment import kept
from jfed.experiment._by_name import Values
from jfed.experiment._study import agreement, first_exchange, states, terms, wire
from jfed.experiment._study.agreement import Agreement
from jfed.experiment._study.wire import Json
from jfed.experiment._workloads import pooling
from jfed.experiment._workloads.data.record import Data
from jfed.experiment._workloads.evaluation import Evaluation, Means, with_root
from jfed.experiment._workloads.host_metrics import Scored
from jfed.experiment.cell import Cell
from jfed.report._cells import seed_folder

FILE = "study.json"
_PAUSE = 0.5  # seconds before absent sites are asked again
_TELLING = 30.0  # seconds that a server waits to tell sites why it fails


class Sites:
    """The sites of one call of `compare`.

    Attributes:
      agreement: once `data` has been called.
      names: of clients 0, 1, ...
      client_map: lets the sites train.
      needs_all: tells `deploy.over` that no round goes on without a site that it has asked.
      is_study: tells it that the sites make the personal models, which the server only traces.
    """

    agreement: Agreement
    needs_all = True
    is_study = True

    def __init__(
        self,
        nodes: deploy.Nodes,
        names: list[str],
        folder: Path,
        timeout: float,
        declared: first_exchange.Encoding | None,
    ):
        """Takes the transport, the names of clients 0, 1, ..., the comparison's folder, and any declared encoding."""
        self._nodes, self.names, self._file, self._timeout = nodes, names, folder / FILE, timeout
        self._declared = declared
        self._header: Json = {}  # of the present run
        self._without_model = set[int]()  # the sites that have not come for a final model, and get no further one
        self.client_map = deploy.over(self, timeout=timeout)  # type: ignore[arg-type]

    def data(self, options: Values) -> Data:
        """The placeholders of the study, by the agreement in its folder or else by a first exchange."""
        reading = first_exchange.meaning_of(options)
        if self._file.exists():
            self.agreement = self._stored(reading)
        else:
            try:
                self.agreement = first_exchange.agreed(self._ask_all, self.names, self._declared, reading)
            except ValueError as error:
                self._ask(wire.TELL, {"text": str(error)}, range(len(self.names)))
                raise
        share = options["test"] if isinstance(options["test"], float) else None
        if bool(self.agreement.test_rows) != (share is None):
            theirs = "a test file each" if self.agreement.test_rows else "no test files"
            raise ValueError(
                f"compare(test=...): the sites have {theirs}, which does not match the server's `test`. Give the same "
                "`test` on all machines."
            )
        return self.agreement.placeholders(share, self)

    def planned(self, cells: Sequence[Cell], seeds: int) -> None:
        """Refuses cells that cannot run at the sites."""
        terms.check_runs(cells, seeds)
        terms.check_methods(cells)

    def begin(self, cell: Cell, seed: int, placeholders: Population) -> Population:
        """Announces a run, and returns the population to train on, which has sizes and no rows."""
        self._header = self._header_of(cell, seed)
        self._check_scores(cell, self._ask_all(wire.PREPARE, self._header))
        if not self._file.exists():
            _files.write(self._file, wire.packed(self.agreement.as_json()).tobytes())
        examples = jax.tree.map(lambda x: x[:0], placeholders.examples)
        return Population(examples, 0 * placeholders.start, placeholders.size)

    def exchange(self, requests: Mapping[int, Request], timeout: float) -> Mapping[int, Sequence[np.ndarray]]:
        """Sends the requests of a round, each behind the header of its run."""
        header = wire.packed(self._header)
        return self._nodes.exchange(
            {i: one._replace(arrays=[header, *one.arrays]) for i, one in requests.items()}, timeout
        )

    def scored(self, scored: Scored) -> Scored:
        """The metrics of the host that the server computes on placeholders."""
        return scored

    def evaluation(self, algorithm: Algorithm, simulated: Evaluation, scored: Scored) -> Evaluation:
        """The evaluation that asks the sites. The checks of a cell get the simulated one."""
        by_client, places, metrics = simulated.by_client, list[int](), list[str]()
        last: list[Any] = [None, None, None]  # the state, the part and the answers that were asked for last
        assert by_client is not None

        def answers_to(state: Tree, part: Population, population: Population) -> list[Json]:
            def test(state: Tree) -> Means:
                return by_client(state, part, population)

            if not metrics:
                places.extend(states.places_tested(algorithm, test, state))
                metrics.extend(test(state) if states.is_personal_in_python(algorithm) else jax.eval_shape(test, state))
            if last[0] is not state or last[1] is not part:
                header = {"part": agreement.name_of(part)}
                last[:] = state, part, self._with_state(wire.TEST, header, algorithm, state, places)
            return last[2]

        def of_sites(state: Tree, part: Population, population: Population) -> Any:
            """Each metric at each site, [N]; NaN where a site keeps its scores to itself."""
            if self._only_checks():
                return by_client(state, part, population)
            scores = [own.get("scores", {}) for own in answers_to(state, part, population)]
            return {name: np.array([own.get(name, np.nan) for own in scores], float) for name in metrics}

        def means(state: Tree, part: Population, population: Population) -> Means:
            if self._only_checks():
                results = simulated.means(state, part, population)
                return {name: x for name, x in results.items() if pooling.column_of(scored, name) == name}
            answers, each = answers_to(state, part, population), of_sites(state, part, population)
            rows = np.array([own.get("rows", 0) for own in answers])
            together: Any = pooling.pooled(scored, each, [own.get("statistics", {}) for own in answers], rows)
            return with_root(together)

        return Evaluation(simulated.tested, means, of_sites)

    def keep_personal(self, algorithm: Algorithm, state: Tree) -> None:
        """Lets each site keep its personal model of a state, which the server cannot make."""
        assert algorithm.personal is not None
        places = states.places_tested(algorithm, functools.partial(_of_first_client, algorithm.personal), state)
        self._with_state(wire.KEEP, {}, algorithm, state, places)

    def deliver(self, cell: Cell, folder: Path, seeds: int) -> None:
        """Sends the global model of each run in the folder of a cell to all sites, unless they keep personal ones."""
        for seed in range(seeds if cell.made().algorithm.personal is None else 0):
            arrays = kept.read_global(seed_folder(folder, seed) / kept.FILE)
            header = wire.packed(self._header_of(cell, seed) | {"paths": list(arrays)})
            asked = [i for i in range(len(self.names)) if i not in self._without_model]
            answers = self._waited_for(wire.KEEP, dict.fromkeys(asked, [header, *map(np.asarray, arrays.values())]))
            for client in sorted({*asked} - answers.keys()):
                self._without_model.add(client)
                messages.warn(
                    messages.Notice,
                    f"compare(listen=...): site {self.names[client]!r} did not answer, so it has no final model",
                    "To deliver the model, run the same `jfed compare` and `jfed site` commands again",
                )

    def _only_checks(self) -> bool:
        """Whether an evaluation is traced, or called before any run, as that of a round in Python is."""
        return is_compiling() or not self._header

    def _check_scores(self, cell: Cell, answers: Sequence[Json]) -> None:
        """Names the sites that keep their scores, and refuses a run that would choose its round without any."""
        private = [self.names[i] for i, answer in enumerate(answers) if answer.get("shares_scores") is False]
        if private == self.names and (cell.stop or cell.clients.validate):
            raise ValueError(
                "compare(listen=...): all sites run with --private-scores, so the server has no scores by which to "
                "stop or to choose a round. Leave out the options patience, stop and result, or let a site share its "
                "scores."
            )
        if private:
            what = (
                "compare(listen=...): because of --private-scores, the table and its means include no scores of "
                f"{_listed(private)}"
            )
            messages.warn(messages.Notice, what, "To include a site's scores, run that site without --private-scores")

    def _header_of(self, cell: Cell, seed: int) -> Json:
        run = {"method": cell.label, "setting": cell.setting, "seed": seed}
        return {"agreement": self.agreement.as_json(), "run": run, "declared": terms.declared(cell)}

    def _stored(self, reading: Json) -> Agreement:
        _formats.check_file(self._file, _formats.STUDY)
        try:
            content = _files.read_json(self._file)
            stored = agreement.from_json(content)
        except _files.MISFIT as error:
            raise ValueError(
                f"{self._file} is damaged ({error!r}). Delete it, and the server will ask the sites for their columns "
                "and sizes again."
            ) from None
        if content.get("format") != _formats.STUDY:
            raise ValueError(
                f"{self._file}: an earlier version of jfed has fitted this study's encoding to its test rows too, and "
                "has shared rare words, so the study cannot go on. Give another `out` to begin a new study."
            )
        if stored.sites != self.names:
            raise ValueError(
                f"compare(data): the study began with the sites {stored.sites}, and its sites cannot change. List "
                "those sites, or give another `out` to begin a new study."
            )
        changed = [name for name, value in reading.items() if stored.reading.get(name) != value]
        began_with = first_exchange.Encoding(stored.rules, stored.task, stored.scaling) if stored.is_declared else None
        if json.dumps(began_with) != json.dumps(self._declared):
            changed.append("encoding from public_data or start_from")
        if changed:
            name = changed[0]
            what = f"{name} option ({name}={stored.reading.get(name)!r})" if name in reading else name
            raise ValueError(
                f"compare(listen=...): the study began with another {what}, which cannot change during a study. "
                "Restore the earlier value, or give another `out` to begin a new study."
            )
        return stored

    def _with_state(self, work: str, header: Json, algorithm: Algorithm, state: Tree, places: list[int]) -> list[Json]:
        """Asks each site with its part of some leaves of a state."""
        first = wire.packed(self._header | header | {"places": places})
        parts = [states.for_site(algorithm, state, places, i) for i in range(len(self.names))]
        return self._of_all(work, {i: [first, *own] for i, own in enumerate(parts)})

    def _ask_all(self, work: str, header: Json) -> list[Json]:
        return self._of_all(work, dict.fromkeys(range(len(self.names)), [wire.packed(header)]))

    def _of_all(self, work: str, arrays: Mapping[int, list[np.ndarray]]) -> list[Json]:
        """The answers of all sites; raises a `ValueError` if one refuses or does not come."""
        answers = self._waited_for(work, arrays)
        if absent := [name for i, name in enumerate(self.names) if i not in answers]:
            raise ValueError(
                f"compare(listen=...): {_listed(absent)} did not answer within {self._timeout:g} seconds, and a study "
                "needs all its sites. Run `jfed site` there and this command again, or raise `timeout`."
            )
        return [answers[i] for i in range(len(self.names))]

    def _waited_for(self, work: str, arrays: Mapping[int, list[np.ndarray]]) -> dict[int, Json]:
        """Asks some sites until all have answered or the time is up; raises a `ValueError` if one refuses."""
        answers, deadline, shown = dict[int, Json](), time.monotonic() + self._timeout, set[int]()
        left = set(arrays)
        while True:
            answers |= self._answers(work, {i: arrays[i] for i in sorted(left)})
            left -= answers.keys()
            if refusals := self._dismissed(answers):
                first, *others = refusals
                raise ValueError(
                    first + f" {len(others)} more of the sites refused too; their own logs say why." * bool(others)
                )
            if not left or time.monotonic() > deadline:
                return answers
            if left != shown:
                messages.note(f"waiting for {_listed([self.names[i] for i in sorted(left)])}")
                shown = set(left)
            time.sleep(_PAUSE)

    def _dismissed(self, answers: Mapping[int, Json]) -> list[str]:
        """Ends the sites that have refused, and returns their reasons."""
        refusals = {i: str(answer["refused"]) for i, answer in answers.items() if "refused" in answer}
        for client, text in refusals.items():
            try:
                self._ask(wire.TELL, {"text": text, "ends": True}, [client])
            except ValueError:  # by which the site has ended
                continue
        return list(refusals.values())

    def _ask(self, work: str, header: Json, clients: Any) -> dict[int, Json]:
        return self._answers(work, dict.fromkeys(clients, [wire.packed(header)]))

    def _answers(self, work: str, arrays: Mapping[int, list[np.ndarray]]) -> dict[int, Json]:
        requests = {i: Request(work, own, 0, -1, answer_bytes=wire.MOST_BYTES) for i, own in arrays.items()}
        timeout = min(self._timeout, _TELLING) if work == wire.TELL else self._timeout
        answers = {i: wire.first_of(answer) for i, answer in self._nodes.exchange(requests, timeout).items()}
        return {i: answer for i, answer in answers.items() if answer is not None}


def _of_first_client(personal: Callable, state: Tree) -> Tree:
    return personal(state, 0)


def _listed(names: Sequence[str]) -> str:
    return f"site{'s' * (len(names) > 1)} {', '.join(map(repr, names))}"
