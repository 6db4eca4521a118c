"""Wraps a workload in a scenario: other clients and test sets for each seed, and stages for each run."""

import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jfed import availability, declare, messages
from jfed.core import Algorithm, Population, Tree
from jfed.experiment import _by_name
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.blueprints import Task
from jfed.experiment._workloads.clients import Clients
from jfed.experiment._workloads.evaluation import Evaluation
from jfed.experiment._workloads.examples import Examples
from jfed.experiment._workloads.fitting import domains
from jfed.experiment._workloads.objective import output_shape
from jfed.experiment._workloads.request import Request
from jfed.experiment._workloads.scenario import drawing, reading, staging, testing
from jfed.experiment._workloads.scenario._clients import ScenarioClients
from jfed.experiment._workloads.scenario.facts import facts as facts_of
from jfed.experiment._workloads.scenario.records import Scenario
from jfed.experiment._workloads.workload import Facts, Made, Outline, Workload
from jfed.experiment.options import names

NO_TEST = "compare(test=None): there is nothing to test on. Give test examples, or a share to hold out, as in test=0.2."


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class InScenario(Workload):
    """A workload in a scenario.

    Attributes:
      plain: the workload without it.
      request: what both were made from.
    """

    clients: ScenarioClients
    plain: Workload
    request: Request

    def pooled(self) -> Workload:
        """Central training never sees the clients to forget."""
        return _wrapped(self.plain.pooled(), self.clients.scenario, self.request)

    def statistics_of(self, population: Population) -> Values:
        """Those of the plain workload."""
        return self.plain.statistics_of(population)

    def other_splits(self) -> list[Tree]:
        """Those of the plain workload."""
        return self.plain.other_splits()

    def with_blueprint(self, fields: Values) -> Workload:
        """The plain workload with these, in the same scenario."""
        workload = _wrapped(self.plain.with_blueprint(fields), self.clients.scenario, self.request)
        return dataclasses.replace(workload, clients=self.clients)

    @functools.cached_property
    def stable_rate(self) -> float | None:
        """That for the clients of the scenario, unless some of them are to be forgotten."""
        if self.clients.leaving or not isinstance(self.plain, Examples):
            return None
        return self.plain.rate_for(lambda: self.clients.of_seed(0)[0])

    def defaults(self, declared: declare.Method) -> Values:
        """In unlearning all clients take part, and those to forget are the attackers."""
        leaving = self.clients.leaving
        of_unlearning = {"cohort": self.clients.number, "attackers": list(leaving)} if leaving else {}
        return of_unlearning | self._inner.defaults(declared)

    def by_name(self) -> Values:
        """Those of the plain workload."""
        return self._inner.by_name()

    def evaluation(self, algorithm: Algorithm, declared: declare.Method, values: Values) -> Evaluation:
        """That of the plain workload, on one test set."""
        evaluation = self._inner.evaluation(algorithm, declared, values)
        if evaluation.of_newcomers is not None and not declared.global_model and self.clients.scenario.tasks:
            raise ValueError(
                f"compare(hold_out=...): {declared.name} has no global model, so with `tasks` it has no model to test "
                "on the held-out clients. Leave out hold_out, or remove this method."
            )
        return evaluation

    def around(self, parts: Made, values: Values, order_of: Callable[[str], Callable]) -> Made:
        """Runs through the stages, and evaluates all test sets."""
        inner, scenario, stages = self._inner.around(parts, values, order_of), self.clients.scenario, self.stages
        algorithm, sampler = inner.algorithm, inner.sampler
        if stages is not None:
            unlearns = "stages" in _by_name.takes(values["method"])
            view = staging.view(stages, unlearns=unlearns, pooled=self.clients.pooled)
            algorithm, sampler = staging.counted(algorithm), availability.over_time(sampler, view)

        def now(state: Tree, population: Population) -> tuple[Tree, Population, Any]:
            """The method's own state, and the clients and the stage of the last round."""
            if stages is None:
                return state, population, 0
            return state.method, view(population, state.round - 1), stages.at(state.round - 1)

        def means(state: Tree, tests: Tree, population: Population) -> dict[str, Any]:
            state, population, stage = now(state, population)
            return testing.means(scenario, inner.evaluation, order_of, state, tests, population, stage)

        def on_main(function: Callable, state: Tree, tests: Tree, population: Population) -> dict[str, Any]:
            state, population, stage = now(state, population)
            return function(state, testing.until(scenario, stage, tests.main), population)

        def global_model(state: Tree, population: Population) -> Tree:
            state, population, _ = now(state, population)
            return inner.global_model(state, population)

        by_client = inner.evaluation.by_client and functools.partial(on_main, inner.evaluation.by_client)
        evaluation = Evaluation(inner.evaluation.tested, means, by_client)
        return Made(algorithm, sampler, evaluation, functools.partial(on_main, inner.summarise), global_model)

    def export(self, folder: Path, params: Callable[[], Tree], *, is_asked: bool) -> bool:
        """As the plain workload does."""
        return self._inner.export(folder, params, is_asked=is_asked)

    def description(self) -> Values:
        """Adds whether it validates, its stages, and their classes unless the option `tasks` has their numbers."""
        scenario: Values = {"validates": self.clients.validate, "stage_ends": self.stages and self.stages.ends}
        if self.stages and reading.rereads_tasks(self.clients.scenario, self.plain.clients.first_examples()):
            scenario["classes"] = self.stages.classes
        return self._inner.description() | {"scenario": scenario}

    def caption(self, facts: Facts, outline: Outline) -> Facts:
        """Adds the scenario's facts."""
        clients, scenario = self.clients, self.clients.scenario
        own = facts_of(scenario, has_own_tests=clients.domains_have_tests, labels=self.classes)
        facts = self._inner.caption(facts, outline) | own
        if scenario.replay:
            facts["data"] += " with those for replay"
        if scenario.held_out:
            facts["test"] = "all examples of the clients that are held out from training"
        if scenario.held_out and outline.tested == "everyone":
            facts |= _of_newcomers(clients, _by_name.declaration(outline.values["method"]))
        if self.stages and self.stages.classes and not _has_own_metrics(self.request):
            facts["tasks"] += ", tested among all classes so far"
        if scenario.leaving and facts.get("attackers") and "attackers" not in outline.chosen:
            facts["attackers"] = facts["forget"]
        if scenario.validates:
            share, examples = clients.validation, f"given {self.unit}"
            if isinstance(share, float):
                examples = f"{100 * share:g} % of each client's training examples"
            facts["validated"] = f"validation data, {examples}"
            facts["chosen"] = facts["chosen"] and (
                "among all runs" if "pick" in outline.chosen else "on validation data"
            )
        return facts

    def tuning_text(self) -> str:
        """That of the plain workload."""
        return self._inner.tuning_text()

    def fields_of_cell(self) -> Values:
        """Those of the plain workload, with the scenario's clients."""
        return self.plain.fields_of_cell() | super().fields_of_cell()

    @property
    def _inner(self) -> Workload:
        """The plain workload with this one's parts."""
        return dataclasses.replace(self.plain, clients=self.clients, model=self.model, scored=self.scored)


def _of_newcomers(clients: ScenarioClients, declared: declare.Method) -> Facts:
    """What is tested at the held-out clients of a method with personal models."""
    if declared.global_model:
        return {"tested": "the global model"}
    share = f"the other {100 * drawing.TESTED_SHARE:g} % of its examples"
    return {
        "tested": "the server's or the clients' mean model, after a round of local training by each held-out client",
        "test": "its test examples" if clients.domains_have_tests else share,
    }


def in_scenario(plain: Workload, request: Request) -> Workload:
    """The workload in the scenario that the options ask for; the same workload if they ask for none."""
    values = request.values
    options = {name: values[name] for name in names("scenario") if values.get(name) is not None}
    idle = reading.without_effect(options) - request.options.keys()  # a function may give its method stages of its own
    options = {name: value for name, value in options.items() if name not in idle}
    if not options and (plain.clients.validate or not request.validates):
        return plain
    examples, named = plain.clients.first_examples(), domains(plain.clients, request.data)
    scenario = reading.scenario(
        options, examples, named, values["rounds"], validates=request.validates, labels=plain.classes
    )
    assert scenario is not None
    has_evaluate = values.get("evaluate") is not None
    _check_tests(_clients(plain.clients, scenario), has_evaluate)
    if scenario.columns == "domains" and scenario.per_domain == 1 and not has_evaluate:
        scenario = scenario._replace(columns="clients")  # which one program evaluates
    if _hides_classes(plain, scenario) and (values.get("loss") is not None or _has_own_metrics(request)):
        messages.warn(
            messages.Notice,
            "compare(tasks): jfed masks the logits of the classes of later tasks, but not for your own loss or metrics",
            "Use the default loss and metrics, or mask those classes yourself using batch['stage'], the index of the "
            "current task",
        )
    workload = _wrapped(plain, scenario, request)
    return _without_unseen(workload) if scenario.held_out or scenario.leaving else workload


def _wrapped(plain: Workload, scenario: Scenario, request: Request) -> InScenario:
    fields = {field.name: getattr(plain, field.name) for field in dataclasses.fields(Workload)}
    fields |= {"clients": _clients(plain.clients, scenario), "stages": scenario.stages}
    fields["reads"] = plain.reads | scenario.given.keys()
    if scenario.stages is not None and _hides_classes(plain, scenario):
        loss, fields["metrics"], logits = staging.with_seen_classes(plain.model, scenario.stages)
        fields["loss"] = loss if request.values.get("loss") is None else plain.loss
        fields["scored"] = plain.scored._replace(model=logits)
        classes = sorted(label for task in scenario.stages.classes for label in task)
        shape = output_shape(plain.model, plain.clients.first_examples().get("x"))
        if shape and classes != list(range(shape[-1])) and not _has_own_metrics(request):
            fields["blueprint"] = plain.blueprint._replace(classes=classes)
    return InScenario(**fields, plain=plain, request=request)


def _clients(plain: Clients, scenario: Scenario) -> ScenarioClients:
    fields: dict[str, Any] = vars(plain) | {"number": len(scenario.clients)}
    return ScenarioClients(**fields, scenario=scenario)


def _without_unseen(workload: InScenario) -> Workload:
    """Lets the model take its statistics only from the clients that train in seed 0, and are not forgotten."""
    plan = workload.blueprint
    if plan.inputs is None and plan.targets is None:
        return workload
    seen, _ = workload.with_clients(pooled=True).clients.of_seed(0)
    return workload.with_blueprint(workload.statistics_of(seen))


def _hides_classes(plain: Workload, scenario: Scenario) -> bool:
    """Whether the logits of the classes of later tasks are ruled out."""
    has_classes = scenario.stages is not None and bool(scenario.stages.classes)
    return has_classes and isinstance(plain, Examples) and plain.task is Task.CLASSES


def _has_own_metrics(request: Request) -> bool:
    return request.options.get("metrics") is not None or request.options.get("evaluate") is not None


def _check_tests(clients: ScenarioClients, has_evaluate: bool) -> None:
    """Refuses a scenario whose clients do not have what it tests on."""
    scenario = clients.scenario
    if not clients.have_tests and (not has_evaluate or scenario.given.keys() & {"tests", "tasks"}):
        raise ValueError(NO_TEST)
    if scenario.columns in ("clients", "domains") and not clients.have_own_tests:
        why = "the clients have no test examples of their own. Give test=0.2 to hold out that share at each client"
        if scenario.held_out:
            why = "with hold_out, the held-out clients form one common test set. Leave out hold_out or tests"
        raise ValueError(
            f"compare(tests={scenario.columns!r}): a column for each client or domain needs test examples for each, "
            f"but {why}."
        )
    if scenario.columns == "clients" and has_evaluate:
        raise ValueError(
            "compare(tests='clients'): your function `evaluate` scores all clients at once, so it cannot fill a column "
            "for each client. Give tests='domains', which calls the function for each client of the data."
        )
