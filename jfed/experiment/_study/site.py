"""A site of a study: it answers its server with its own table, and holds the terms of its own copy of the file."""

import contextlib
import functools
import json
import math
import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jfed import data, deploy, messages
from jfed._distributed._transport import most_bytes
from jfed._storage import _files
from jfed._training._labels import NO_LABEL
from jfed.core import Tree
from jfed.data._tables import _cells, _sites
from jfed.data.table import Rules
from jfed.deploy import _works, processes
from jfed.deploy._request import Request
from jfed.experiment import _described, kept
from jfed.experiment._by_name import Values
from jfed.experiment._study import agreement, first_exchange, terms, wire
from jfed.experiment._study.agreement import Agreement
from jfed.experiment._study.own_plan import KEEPS, Plan, Run
from jfed.experiment._study.wire import Json
from jfed.experiment._workloads import pooling, rates
from jfed.experiment._workloads.evaluation import with_root
from jfed.experiment.cell import initial
from jfed.experiment.folder import _folder
from jfed.experiment.options import of_reader
from jfed.experiment.plan import _design

_LIMIT, _EARLIER = "request_bytes.json", "earlier"  # in a site's folder


class Site:
    """Stands in for the `deploy.Node` of each run of a study.

    Attributes:
      client: its number, which is its place among the sorted names.
      rows: of its table.
      folder: for its models, scores and memory.
      request_bytes: the length of the longest request that it reads, which suits the runs that it has joined.
      scores: the last ones on its test rows, by the title of each run.
      models: the folder of each final model that it has received, by that title.
    """

    memory: Sequence[np.ndarray] = ()  # it keeps that of each run in its folder

    def __init__(self, name: str, arguments: Values, folder: Path, *, shares_scores: bool = True):
        """Reads the site's table; `arguments` are those of `compare`, with its own files among those of the sites."""
        self._files = terms.files_of(arguments["train"])
        if name not in self._files:
            raise ValueError(
                f"site({name!r}): the study has no site of this name. Give one of its sites as --name: "
                f"{', '.join(self._files)}."
            )
        self.name, self.client = name, list(self._files).index(name)
        self._arguments, self.folder, self._shares_scores = arguments, folder, shares_scores
        test, options = arguments.get("test"), first_exchange.reader_options(arguments)
        self._reading = first_exchange.meaning_of(arguments)
        self._test_file = None if test is None or isinstance(test, float) else terms.files_of(test).get(name)
        self._form = {key: x for key, x in options.items() if key in of_reader("second table")}
        self._share = test if isinstance(test, float) else None
        self._table, self._summary = _sites.read(self._files[name], task=arguments.get("task"), **options)
        self.rows = self._summary["rows"]
        self._test_rows = 0 if self._test_file is None else _sites.summary(self._test_file, **options)["rows"]
        if self.rows + self._test_rows > agreement.MOST_ROWS:
            raise ValueError(
                f"site {name!r}: it has more than {agreement.MOST_ROWS:,} rows, which is the limit for one site. Split "
                "its table among several sites."
            )
        self._is_private = terms.is_private(_design.design(arguments["methods"], arguments.get("settings"), arguments))
        self._plan: Plan | None = None
        self._run: tuple[bytes, Run] | None = None  # the last one, with what its requests have declared
        self.scores, self.models = dict[str, dict[str, float]](), dict[str, Path]()
        self.request_bytes: int = _files.read_json(folder / _LIMIT) if (folder / _LIMIT).exists() else wire.MOST_BYTES
        self.compiling: Callable[[], Any] = contextlib.nullcontext

    def answer(self, request: Request) -> list[np.ndarray]:
        """Does what a request of the study or of a round asks for.

        Raises:
          ValueError: if the site ends, with the reason.
        """
        header = wire.first_of(request.arrays)
        if header is None:
            raise ValueError(
                f"site {self.name!r}: the server's request is not that of a study in this version of jfed. Install the "
                "same version of jfed on all machines, and start the server with `jfed compare --listen`."
            )
        arrays = list(request.arrays[1:])
        if request.work == wire.TELL:
            return [wire.packed(self._told(header))]
        if request.work == wire.TEST:
            return [wire.packed(self._tested(header, arrays))]
        works = {wire.DESCRIBE: self._described, wire.MEASURE: self._measured, wire.PREPARE: self._prepared}
        works |= {wire.COUNT: self._counted, wire.KEEP: functools.partial(self._kept, arrays=arrays)}
        if request.work in works:
            try:
                return [wire.packed(works[request.work](header))]
            except (ValueError, OSError) as error:
                return [wire.packed({"refused": f"site {self.name!r}: {error}"})]
        run = self._checked(header)
        run.node.compiling = self.compiling
        reply = run.node.answer(request._replace(arrays=arrays))
        processes.save(run.node, run.memory)  # before the server may count the answer
        return reply

    def forget(self, number: int) -> None:
        """Takes back the last answer of a round, as `Node.forget` does."""
        if self._run is not None:
            _, run = self._run
            run.node.forget(number)
            processes.save(run.node, run.memory)

    def _told(self, header: Json) -> Json:
        if header.get("ends"):
            raise ValueError(header["text"])
        messages.note(f"the study cannot begin: {header['text']}")
        return {}

    def _counted(self, header: Json) -> Json:
        self._check_sites(header["sites"])
        return {"rows": self.rows, "test_rows": self._test_rows}

    def _described(self, header: Json) -> Json:
        shared = _sites.shared(self._table, self._summary, self._rows_to_describe(header))
        for own, sent in zip(self._summary["columns"], shared["columns"], strict=True):
            if withheld := len(own.get("words", ())) - len(sent.get("words", ())):
                messages.note(
                    f"site {self.name!r} keeps {withheld} rare words of the column {own['name']!r} to itself. They "
                    "count as missing, unless another site shares them."
                )
        return shared

    def _measured(self, header: Json) -> Json:
        rows, rules, task = self._rows_to_describe(header), Rules(**header["rules"]), header["task"]
        examples = jax.tree.map(lambda x: x[rows], self._read(self._files[self.name], rules, task))
        if "inputs" not in header:
            return agreement.moments(examples, task)
        own = data.population(examples, [len(rows)])
        return {"raw": rates.stable(own, None), "scaled": rates.stable(own, header["inputs"])}

    def _rows_to_describe(self, header: Json) -> np.ndarray:
        """Its training rows, unless it has a budget."""
        if self._is_private:
            raise ValueError(
                "its study has a privacy budget, but the server asks for the categories, means and variances of its "
                "columns without DP noise. Give the server the same `privacy`, and public_data=FILE."
            )
        sizes = list(header["rows"])
        sizes[self.client] = self.rows
        return agreement.training_rows(sizes, self._share, self.client)

    def _prepared(self, header: Json) -> Json:
        messages.note(f"site {self.name!r} takes part in {self._joined(header).title}")
        return {"shares_scores": self._shares_scores}

    def _tested(self, header: Json, arrays: list[np.ndarray]) -> Json:
        run = self._checked(header)
        parts = {"test": run.tests.main} | {name: tests.main for name, tests in run.tests.beside.items()}
        part = next((name for name, one in parts.items() if agreement.name_of(one) == header["part"]), None)
        if part is None:
            raise ValueError(
                f"site {self.name!r}: the server and this site disagree on which rows are held out for testing. "
                "Install the same versions of jfed and numpy on all machines."
            )
        assert self._plan is not None
        self._plan.predictions, scored = None, run.cell.workload.scored
        with self.compiling():
            state = run.state(header["places"], arrays)
            tests = run.tests._replace(main=run.own(parts[part]))
            each = run.made.evaluation.by_client(state, tests, run.own(run.population))  # type: ignore[misc]
        scores = {name: float(values[self.client]) for name, values in each.items() if name != KEEPS}
        if part == "test":
            stand_ins = {column for name in scores if (column := pooling.column_of(scored, name)) != name}
            own: Any = {name: x for name, x in scores.items() if name not in stand_ins}
            self.scores[run.title] = {name: float(x) for name, x in with_root(own).items()}
            plain = {name: x if math.isfinite(x) else None for name, x in self.scores[run.title].items()}
            _files.write(run.folder / "scores.json", json.dumps(plain))
        if not self._shares_scores:
            return {}
        labels, found = run.examples["y"][agreement.rows_of(parts[part], self.client)], self._plan.predictions
        rows = len(labels) if self._plan.agreement.task == "regression" else int(np.sum(labels != NO_LABEL))
        return {"scores": scores, "rows": rows} | (
            {"statistics": pooling.statistics(scored.metrics, found, rows)} if found else {}
        )

    def _kept(self, header: Json, arrays: list[np.ndarray]) -> Json:
        run = self._joined(header)
        if "paths" in header:
            params = dict(zip(header["paths"], arrays, strict=True))
        else:
            params = run.made.algorithm.personal(run.state(header["places"], arrays), self.client)  # type: ignore[misc]
        assert self._plan is not None
        kept._write_model(run.folder, params, run.cell.workload.blueprint, self._plan.agreement.rules)
        self.models[run.title] = run.folder
        return {}

    def _checked(self, header: Json) -> Run:
        try:
            return self._joined(header)
        except ValueError as error:
            raise ValueError(f"site {self.name!r}: {error}") from None

    def _joined(self, header: Json) -> Run:
        """The run that a header names; raises a `ValueError` unless this site's own file has it."""
        declared = wire.packed({name: header[name] for name in ("agreement", "run", "declared")}).tobytes()
        if self._run is None or self._run[0] != declared:
            with self.compiling():
                self._run = (
                    declared,
                    self._new_run(self._planned(header["agreement"]), header["run"], header["declared"]),
                )
        return self._run[1]

    def _planned(self, content: Json) -> Plan:
        agreed = agreement.from_json(content)
        if self._plan is not None and self._plan.agreement == agreed:
            return self._plan
        self._check_sites(agreed.sites)
        if differences := terms.differences(agreed.reading, self._reading):
            raise ValueError(
                f"{'; '.join(differences)}. Use the same configuration file at the server and at this site."
            )
        sizes = agreed.rows[self.client], agreed.test_rows[self.client] if agreed.test_rows else 0
        if sizes != (self.rows, self._test_rows):
            raise ValueError(
                f"the study began with {sizes[0]} rows in this site's table and {sizes[1]} in its test file, but now "
                f"there are {self.rows} and {self._test_rows}. Restore the original files, or begin a new study with "
                "another `out` at the server."
            )
        self._plan = Plan(agreed, self._arguments)
        return self._plan

    def _new_run(self, plan: Plan, asked: Json, of_server: Json) -> Run:
        cells = {(cell.label, cell.setting): cell for cell in plan.cells}
        cell, seed = cells.get((asked["method"], asked["setting"])), asked["seed"]
        if cell is None or not 0 <= seed < plan.seeds:
            own = f"{', '.join(one.title for one in plan.cells)} with seeds={plan.seeds}"
            raise ValueError(
                f"the server runs seed {seed} of {asked['method']}, but this site's configuration has only {own}. Use "
                "the same configuration file at the server and at this site."
            )
        if differences := terms.differences(of_server, terms.declared(cell)):
            raise ValueError(
                f"{'; '.join(differences)}. Use the same configuration file at the server and at this site."
            )
        folder = self.folder
        if len(cells) * plan.seeds > 1:
            folder = _folder.folders_of(self.folder, plan.cells, [])[plan.cells.index(cell)] / f"seed_{seed}"
        folder.mkdir(parents=True, exist_ok=True)
        population, tests = cell.clients.of_seed(seed)
        examples, trained_on = self._examples(plan.agreement, agreement.rows_of(population, self.client))
        self._note_study(plan.agreement.study, examples)
        made, params = cell.made(), initial(cell, seed)[0]
        node = deploy.Node(
            lambda client_map: cell.with_values({"client_map": client_map}).made().algorithm,
            params,
            trained_on,
            client=self.client,
            name=self.name,
            fewest=cell.system.values.get("secure_sum"),
            budget=None if cell.private is None else cell.mechanism(),
        )
        title = cell.title + f", seed {seed}" * (plan.seeds > 1)
        run = Run(cell, title, folder, examples, population, tests, node, made, made.algorithm.init(params))
        processes.remember(node, run.memory)
        needed = wire.MOST_BYTES + node.request_bytes + most_bytes(_works.arrays_of(run.first))
        if needed > self.request_bytes:  # after a restart, a model arrives before the site knows its run
            self.request_bytes = needed
            _files.write(self.folder / _LIMIT, json.dumps(needed))
        return run

    @messages.passes_doubts_on
    def _examples(self, agreed: Agreement, trained: np.ndarray) -> tuple[Tree, Tree]:
        """All rows of this site, and those to train on, with which its node reports the warnings about them."""
        files = [self._files[self.name], *[self._test_file] * bool(self._test_rows)]
        tables = [self._read(file, agreed.rules, agreed.task) for file in files]
        examples = jax.tree.map(lambda *parts: np.concatenate(parts), *tables)
        return examples, jax.tree.map(lambda x: x[trained], examples)

    def _read(self, file: Any, rules: Rules, task: str) -> Tree:
        withheld = {*map(_cells.folded, self._reading["leave_out"])}
        fix = "Use the same label and leave_out on all machines, and for any model that is given as start_from."
        if rules.label != self._reading["label"]:
            raise ValueError(
                f"the server predicts the column {rules.label!r}, but this site's label is {self._reading['label']!r}. "
                f"{fix}"
            )
        if withheld & {*map(_cells.folded, rules.columns)}:
            raise ValueError(f"the server's model reads a column that this site lists in leave_out. {fix}")
        with _unquoted():
            present = {_cells.folded(name) for name in _sites.header(file, label=rules.label, **self._form)}
        if absent := [name for name in (rules.label, *rules.columns) if _cells.folded(name) not in present]:
            raise ValueError(
                f"its table lacks the column {absent[0]!r}, which the study uses. Rename the column if the file spells "
                "it differently, or add it with empty cells."
            )
        with _unquoted():
            examples = data.read_table(file, like=rules, **self._form).examples
        return examples | {"y": examples["y"].astype(np.float32 if task == "regression" else np.int32)}

    def _note_study(self, study: str, examples: Tree) -> None:
        """Refuses other rows, or another order of them, within one study; and keeps the models of an earlier study."""
        file, now = self.folder / "table.json", {"study": study, "checksums": _described.described(examples)}
        stored = _files.read_json(file) if file.exists() else None
        if isinstance(stored, dict) and stored.get("study") == study and stored != now:
            raise ValueError(
                "its rows or their order have changed since the study began. Restore the original files, or begin a "
                "new study with another `out` at the server."
            )
        if isinstance(stored, dict) and stored != now and any(self.folder.rglob(kept.FILE)):
            copy = self.folder / _EARLIER / _described.checksum(stored)
            ignored = shutil.ignore_patterns(_EARLIER, "memory", "*.lock")
            shutil.copytree(self.folder, copy, ignore=ignored, dirs_exist_ok=True)
            messages.note(f"site {self.name!r} begins a new study, and keeps the models of the last one in {copy}")
        if stored != now:
            _files.write(file, json.dumps(now))

    def _check_sites(self, of_server: Sequence[str]) -> None:
        if list(of_server) != list(self._files):
            raise ValueError(
                f"the sites are {of_server} at the server and {list(self._files)} here. Use the same configuration "
                "file on all machines."
            )


@contextlib.contextmanager
def _unquoted() -> Iterator[None]:
    """Logs an error of reading a table, which may quote a cell, and raises one that the server may read."""
    try:
        yield
    except Exception as error:
        messages.note(f"{type(error).__name__}: {error}")
        raise ValueError(
            "its table does not fit the study's columns and classes, and only its own log has the details. Correct the "
            f"table there, or declare by public_data=FILE a class that no site has in {_sites.FEWEST_ROWS} training "
            "rows."
        ) from None
