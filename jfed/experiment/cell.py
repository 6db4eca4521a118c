"""A cell of a comparison, one method in one setting, and the algorithm, sampler and evaluation that it makes."""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import aggregate, availability, declare, tree
from jfed._programs._head import head_of
from jfed._training import _declaration
from jfed.core import Algorithm, ClientWork, Population, Sampler, Traffic, Tree
from jfed.experiment import registry
from jfed.experiment.options import names
from jfed.experiment.plan import _armed, _by_name, _evaluation, _following, _graphs, _links, _problem, _threat
from jfed.experiment.plan._by_name import Values
from jfed.experiment.plan._clients import Clients, examples_of
from jfed.experiment.plan._metrics import Scored
from jfed.experiment.plan._models import Blueprint
from jfed.experiment.plan.scenario import staging, testing
from jfed.experiment.plan.scenario.records import Scenario
from jfed.problems import Problem
from jfed.report._orders import order_of

Lists = Mapping[str, list[Any]]

STRUCTURE = frozenset(names("cell"))
"""The values that every cell reads, and that cannot be tuned."""

FUNCTIONS = names(kind="function")
"""The values that are functions, which are called with the values that they name."""

_NOT_PASSED = ("work", "sampler", "evaluate", "test", "every")  # methods have arguments of their own with these names


class Made(NamedTuple):
    """What a cell runs."""

    algorithm: Algorithm
    sampler: Sampler
    evaluation: _evaluation.Evaluation
    summarise: Callable[[Tree, Tree, Population], dict[str, Any]]  # (state, examples, population) -> results
    global_model: Callable[[Tree, Population], Tree]  # (state, population) -> params


@dataclasses.dataclass(frozen=True, eq=False)
class Cell:
    """One method in one setting, with all defaults; `run.compare` documents the values that the fields hold."""

    label: str
    setting: str  # "" if the comparison has only one
    method: Callable
    declared: declare.Method
    model: Any
    blueprint: Blueprint
    clients: Clients
    rounds: int
    every: int
    work: Callable | ClientWork
    sampler: Callable
    evaluate: Callable | None  # None for `metrics`, of the model that the method's paper tests
    summarise: Callable | None
    target: float | None
    stop: bool
    tune: Lists
    grid: Lists
    pick: Callable | None
    values: Mapping[str, Any]  # all other values, such as `learning_rate` and `mu`, which functions take by name
    recipe: frozenset[str]  # those of them that the training recipe takes
    given: frozenset[str]  # the names of all values that are not defaults
    regression: bool = False
    following: _following.Followed | None = None  # what a protocol has given to it
    threat: _threat.Threat | None = None  # if it names an attack or an aggregator
    scored: Scored = Scored()  # noqa: RUF009
    clock: Callable | None = None  # the duration of a client's round, if `clock` gives it
    orders: Mapping[str, Callable] = dataclasses.field(default_factory=dict)  # those that are declared or given
    problem: Problem | None = None
    links: frozenset[str] = frozenset()  # the values whose texts name compressors
    graph: _graphs.Posed | None = None

    @property
    def title(self) -> str:
        """The method's label, and that of the setting if there are several."""
        return f"{self.label}, {self.setting}" if self.setting else self.label

    @property
    def tunable(self) -> set[str]:
        """The names of the values that change the training, and not the clients, the model or the length."""
        named = set().union(*map(_by_name.takes, (self.method, self.work, self.sampler)))
        named |= self.links & {"downlink"}
        return named - STRUCTURE - (set() if self.declared.clients == "sampled" else {"cohort"})

    @property
    def reads(self) -> set[str]:
        """The names of the values that have an effect."""
        results = (_by_name.takes(self.evaluate) if self.evaluate else {"metrics"}) | _by_name.takes(self.summarise)
        stages = _by_name.takes(self.declared.adapt) | _by_name.takes(self.declared.before_test)
        parts = self.recipe | (frozenset() if self.threat is None else self.threat.names)
        parts |= set(self.clients.scenario.given if self.clients.scenario else ())
        parts |= {"clock"} if self.clock else set()
        parts |= {"problem", "standardise", "standardize"} if self.problem else set()
        parts |= set(self.graph.asked if self.graph else ())
        parts |= {"metrics"} if self.scored.shown else set()
        return {*STRUCTURE, *FUNCTIONS} | self.tunable | results | parts | stages & self.declared.usual.keys()

    def with_values(self, values: Mapping[str, Any]) -> "Cell":
        """The cell with other hyperparameters, which may be traced."""
        return dataclasses.replace(self, values={**self.values, **values})

    def first(self) -> "Cell":
        """The cell with the first value of each list to try."""
        return self.with_values({name: tried[0] for name, tried in {**self.tune, **self.grid}.items()})

    def fractions(self, lists: Lists) -> Lists:
        """The lists whose values can be traced, so that their runs share a program; others may decide shapes."""
        of_sampler = _by_name.takes(self.sampler)
        floats = {name: x for name, x in lists.items() if np.asarray(x).dtype.kind == "f" and np.isfinite(x).all()}
        return {name: x for name, x in floats.items() if name not in of_sampler}

    def programs(self, lists: Lists) -> Iterator[Values]:
        """The combinations of those values in `lists` that need a program each."""
        others = {name: tried for name, tried in lists.items() if name not in self.fractions(lists)}
        return (dict(zip(others, values, strict=True)) for values in itertools.product(*others.values()))

    def by_name(self) -> Values:
        """All values under the names that `compare` gives them, with the usual ones computed."""
        clients = self.clients
        found = dict(self.values) | {name: getattr(self, name) for name in ("model", "rounds", "every", "tune", "grid")}
        found |= {"method": self.method, "work": self.work, "sampler": self.sampler, "evaluate": self.evaluate}
        found |= {"train": clients.train, "test": clients.test}
        found |= {"partition": clients.partition, "num_clients": clients.number}
        found |= {name: getattr(self, name) for name in self.given & {"summarise", "target", "stop", "pick"}}
        found |= {"validation": clients.validation} if "validation" in self.given else {}
        found |= self.graph.asked if self.graph else {}
        for name, value in self.values.items():
            if isinstance(value, declare.Derived):
                head = {"is_head": self._is_head()} if "is_head" in _by_name.takes(value.function) else {}
                found[name] = _by_name.call(value.function, found | head)
        return found

    def made(self) -> Made:
        """Makes work, algorithm, sampler and evaluation, each by a function that names the values it needs."""
        known = {name: value for name, value in self.by_name().items() if name not in _NOT_PASSED}
        if "topology" in known:
            known["topology"] = registry.topology(known["topology"], self.clients.number)
        known |= _links.made(known, self.links, self.clients.number)
        scenario = self.clients.scenario
        if scenario is not None and scenario.stages is not None:
            known["stages"] = scenario.stages
        if self.clock is not None:
            known["duration"] = self.clock
        if self.clients.pooled:
            del known["num_clients"]
        known["work"] = self.work if isinstance(self.work, ClientWork) else _by_name.call(self.work, known)
        training, known, counts = self._under_attack(known)
        algorithm = _by_name.call(self.method, training)
        if not isinstance(algorithm, Algorithm):
            raise ValueError(
                f"compare(methods): a function returned a {type(algorithm).__name__}; return an Algorithm, such as "
                "algorithms.federated(work, ...)."
            )
        if self.following is not None:
            algorithm = _following.method_in(self.following.protocol, algorithm, self.method, training)
        if "downlink" in self.links - _by_name.takes(self.method):
            algorithm = _links.with_downlink(algorithm, known["downlink"], self.clients.number)
        if self.problem is not None:
            algorithm = _problem.counting(algorithm, known["work"], self.clients.number)
        if self.clock is not None and "duration" not in _by_name.takes(self.method):
            algorithm = availability.timed(algorithm, self.clock, by_traffic=self.declared.clients == "sampled")

        def with_state(function: Callable | None, state: Tree, examples: Tree, population: Population) -> dict:
            examples = _evaluation.as_seen(self.declared, known, examples)
            given = {"algorithm": algorithm, "state": state, "examples": examples, "population": population}
            return {} if function is None else _by_name.call(function, known | given)

        if self.evaluate is None:
            evaluation = _evaluation.of_metrics(algorithm, self.declared, known, self.clients, self.scored)
        else:
            evaluation = _evaluation.Evaluation("function", functools.partial(with_state, self.evaluate))
        evaluation = _following.with_mean_over_clients(evaluation, self.following, self.scored.metrics)
        if counts:
            evaluation = _with_counts(evaluation, counts)
        sampler = _by_name.call(self.sampler, known)
        global_model = functools.partial(_evaluation.global_model, algorithm, self.declared, known)
        made = Made(algorithm, sampler, evaluation, functools.partial(with_state, self.summarise), global_model)
        return made if scenario is None else self._in_scenario(scenario, made)

    def _in_scenario(self, scenario: Scenario, inner: Made) -> Made:
        """What takes a scenario's `Tests`, and runs through its stages."""
        stages, algorithm, sampler = scenario.stages, inner.algorithm, inner.sampler
        if stages is not None:
            view = staging.view(stages, unlearns="stages" in _by_name.takes(self.method), pooled=self.clients.pooled)
            algorithm, sampler = staging.counted(algorithm), availability.over_time(sampler, view)

        def now(state: Tree, population: Population) -> tuple[Tree, Population, Any]:
            """The method's own state, and the clients and the stage of the last round."""
            if stages is None:
                return state, population, 0
            return state.method, view(population, state.round - 1), stages.at(state.round - 1)

        def means(state: Tree, tests: Tree, population: Population) -> dict[str, Any]:
            state, population, stage = now(state, population)
            return testing.means(scenario, inner.evaluation, self._order, state, tests, population, stage)

        def on_main(function: Callable, state: Tree, tests: Tree, population: Population) -> dict[str, Any]:
            state, population, stage = now(state, population)
            return function(state, testing.until(scenario, stage, tests.main), population)

        def global_model(state: Tree, population: Population) -> Tree:
            state, population, _ = now(state, population)
            return inner.global_model(state, population)

        by_client = inner.evaluation.by_client and functools.partial(on_main, inner.evaluation.by_client)
        evaluation = inner.evaluation._replace(means=means, by_client=by_client)
        return Made(algorithm, sampler, evaluation, functools.partial(on_main, inner.summarise), global_model)

    def _order(self, metric: str) -> Callable:
        return order_of("compare", metric, self.orders.get(metric))

    def _under_attack(self, known: Values) -> _armed.Armed:
        if self.threat is None:
            return _armed.Armed(known, known)
        if self.clients.pooled and self.clients.scenario and self.clients.scenario.leaving:
            return _armed.measured(self.threat, known)
        has_own_work = "work" in self.given or "work" in self.declared.usual
        return _armed.armed(self.label, self.threat, known, self.method, has_own_work=has_own_work)

    def _is_head(self) -> Callable[[str], bool]:
        train = self.clients.train
        examples = examples_of(train(0) if callable(train) else train)
        inputs = examples["x"] if isinstance(examples, Mapping) and "x" in examples else examples
        return head_of(self.model, jax.tree.map(lambda x: x[:2], inputs))


def _with_counts(evaluation: _evaluation.Evaluation, shown: tuple[str, ...]) -> _evaluation.Evaluation:
    """Adds the shares of the clients that a filter has left out; NaN as long as it has received no such message."""

    def means(state: Tree, examples: Tree, population: Population) -> dict[str, Any]:
        shares = aggregate.shares_left_out(state)
        return evaluation.means(state, examples, population) | {name: shares[name] for name in shown}

    return evaluation._replace(means=means)


def initial(cell: Cell, seed: int) -> tuple[Tree, jax.Array]:
    """The initial model of a seed, and the key of its rounds; they are those of `sweep`."""
    init_key, run_key = jax.random.split(jax.random.key(seed))
    return cell.model.init(init_key), run_key


def traffic_of_test(cell: Cell, made: Made, population: Population) -> Traffic | None:
    """The bytes of the stage after training that makes the tested model, if there is one; each row has them once.

    Args:
      cell: the method in its setting.
      made: what it runs.
      population: the clients of a seed.

    Returns:
      Leaves [N], or None.
    """
    if cell.declared.before_test is None or cell.evaluate is not None:
        return None
    params = jax.eval_shape(cell.model.init, jax.random.key(0))
    return _declaration.traffic_of_test(made.algorithm, cell.model, params, population)


def evaluates_on_host(cell: Cell, made: Made, population: Population, examples: Tree) -> bool:
    """Whether a user's `evaluate` cannot be traced, as one that calls numpy or scikit-learn.

    Args:
      cell: with one value of each hyperparameter.
      made: what it runs.
      population: its clients.
      examples: to evaluate on.

    Returns:
      True for any error; one with another cause shows when the function is called with arrays.
    """
    if cell.evaluate is None:
        return False
    state = jax.eval_shape(lambda: made.algorithm.init(initial(cell, 0)[0]))
    try:
        jax.eval_shape(made.evaluation.means, state, examples, population)
    except Exception:  # libraries turn JAX's errors into their own
        return True
    return False


def has_diverged(algorithm: Algorithm, state: Tree) -> jax.Array:
    """Whether a parameter of a state's model is not finite."""
    return ~tree.all_finite(algorithm.params(state))
