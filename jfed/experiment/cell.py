"""A cell of a comparison, one method in one setting, and the algorithm, sampler and evaluation that it makes."""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterator, Mapping, Set
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import declare, privacy, tree
from jfed._base import _validate
from jfed._jax.programs import is_compiling
from jfed._programs import _fixed
from jfed._training import _declaration
from jfed.core import Algorithm, ClientWork, Population, Traffic, Tree
from jfed.experiment import _by_name, _inheritance, registry
from jfed.experiment._attacks import threat_model
from jfed.experiment._by_name import Values
from jfed.experiment._protections.private import Private
from jfed.experiment._protections.system import System
from jfed.experiment._workloads import seen, server_data, untrained
from jfed.experiment._workloads.blueprints import Blueprint
from jfed.experiment._workloads.clients import Clients, examples_of
from jfed.experiment._workloads.evaluation import Evaluation, as_seen, global_model
from jfed.experiment._workloads.host_metrics import Scored
from jfed.experiment._workloads.workload import Made, Workload
from jfed.experiment._wrappers import chain
from jfed.experiment.options import names
from jfed.experiment.plan import _compressors, _protocol
from jfed.models.pytorch import origin_of
from jfed.report._orders import order_of

Lists = Mapping[str, list[Any]]

_KEPT_MODELS = 2**27  # bytes of the initial models that the methods of a comparison share

STRUCTURE = frozenset(names("cell"))
"""The values that every cell reads, and that cannot be tuned."""

FUNCTIONS = names(kind="function")
"""The values that are functions, which are called with the values that they name."""

NOT_PASSED = ("work", "sampler", "evaluate", "test", "every")
"""The options that no function gets by name, since methods have arguments of their own with these names."""


@dataclasses.dataclass(frozen=True, eq=False)
class Cell:
    """One method in one setting, with all defaults; `run.compare` documents the values that the fields hold.

    Its `workload` has all that does not depend on the method. The fields `model`, `blueprint`, `clients`, `regression`,
    `scored`, `problem` and `graph` repeat parts of it. What wraps its method is listed in `_wrappers/chain`.
    """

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
    following: _protocol.Followed | None = None  # what a protocol has given to it
    threat: threat_model.Threat | None = None  # if it names an attack or an aggregator
    scored: Scored = Scored()  # noqa: RUF009
    clock: Callable | None = None  # the duration of a client's round, if `clock` gives it
    orders: Mapping[str, Callable] = dataclasses.field(default_factory=dict)  # those that are declared or given
    problem: Any = None
    links: frozenset[str] = frozenset()  # the values whose texts name compressors
    graph: Any = None
    workload: Workload = cast(Workload, None)  # noqa: RUF009
    system: System = System()  # noqa: RUF009
    private: Private | None = None
    probes: Mapping[str, Any] = dataclasses.field(default_factory=dict)  # `audit`, `invert` and `secret`, if on
    protections: frozenset[str] = frozenset()  # the names of all such options that it has, also of those that are off
    patience: int | None = None  # evaluations without progress on validation data, after which a run ends
    equal_weights: bool | None = None  # None leaves it to the protocol
    has_given_cohorts: bool = False  # whether its sampler is that of the option `cohorts`
    run: seen.Run = seen.Run()  # for which it makes its parts, if they hold examples  # noqa: RUF009

    def __post_init__(self) -> None:
        parts = {name: getattr(self, name) for name in ("clients", "model", "blueprint", "scored")}
        if self.workload is None:
            workload = Workload(**parts, loss=self.values["loss"], metrics=self.values["metrics"])
            object.__setattr__(self, "workload", workload)
        elif any(part is not getattr(self.workload, name) for name, part in parts.items()):  # a program has replaced it
            object.__setattr__(self, "workload", dataclasses.replace(self.workload, **parts))

    @property
    def title(self) -> str:
        """The method's label, and that of the setting if there are several."""
        return f"{self.label}, {self.setting}" if self.setting else self.label

    @property
    def tunable(self) -> set[str]:
        """The names of the values that change the training or its last stage, and not clients, model or length."""
        stages = _by_name.takes(self.declared.before_test)
        if self.clients.have_own_tests and isinstance(self.clients.validation, float | Population):
            stages = stages | _by_name.takes(self.declared.adapt)  # which only a client's own examples show
        return self._of_rounds | (self.after_rounds & stages)

    @property
    def _of_rounds(self) -> set[str]:
        named = set().union(*map(_by_name.takes, (self.method, self.work, self.sampler)))
        named |= chain.tunable(self)
        return named - STRUCTURE - (set() if self.declared.clients == "sampled" else {"cohort"})

    @property
    def after_rounds(self) -> set[str]:
        """The hyperparameters that only the stage before a test takes, such as FedBABU's fine-tuning."""
        stages = _by_name.takes(self.declared.adapt) | _by_name.takes(self.declared.before_test)
        return (stages & self.declared.usual.keys()) - self._of_rounds - STRUCTURE

    @property
    def reads(self) -> set[str]:
        """The names of the values that have an effect."""
        results = (_by_name.takes(self.evaluate) if self.evaluate else {"metrics"}) | _by_name.takes(self.summarise)
        parts = self.recipe | self.workload.reads | chain.reads(self) | ({"patience"} if self.patience else set())
        return {*STRUCTURE, *FUNCTIONS} | self._of_rounds | self.after_rounds | results | parts

    @property
    def reads_train(self) -> bool:
        """Whether a function of the user's has an argument `train`."""
        derived = [value.function for value in self.values.values() if isinstance(value, declare.Derived)]
        functions = [*self.training_functions(), *derived, self.evaluate, self.summarise]
        readers = [function for function in functions if "train" in _by_name.takes(function)]
        return self.workload.sites is None and any(map(_by_name.is_users, readers))

    @property
    def differs_by_run(self) -> bool:
        """Whether its parts hold training examples on which another of its runs may be tested or validated."""
        clients, tunes = self.workload.clients, bool(self.tune)
        return self.root_differs_by_run or (seen.holds_out(clients, tunes=tunes) and self.reads_train)

    @property
    def root_differs_by_run(self) -> bool:
        """Whether its defence has examples that could be validation data; all seeds have the same test examples."""
        clients, has_root = self.workload.clients, self.threat is not None and self.threat.root is not None
        return has_root and isinstance(clients.validation, float) and bool(self.tune or clients.validate)

    def training_functions(self) -> list[Any]:
        """The functions that take values by name, and decide the model that is tested."""
        return [self.method, self.work, self.sampler, self.declared.adapt, self.declared.before_test]

    def for_run(self, run: seen.Run) -> "Cell":
        """The cell whose functions get no example on which this run is tested or validated."""
        threat = self.threat
        if threat is not None and self.root_differs_by_run and (run.tunes or self.workload.clients.validate):
            threat = threat._replace(root=threat_model.root_of(self.workload, run))
        return dataclasses.replace(self, run=run, threat=threat) if self.differs_by_run else self

    def with_values(self, values: Mapping[str, Any]) -> "Cell":
        """The cell with other hyperparameters, which may be traced."""
        return dataclasses.replace(self, values={**self.values, **values})

    def with_workload(self, workload: Workload) -> "Cell":
        """The cell on a variant of its workload, such as one with other test examples."""
        values = dict(self.values) | {"loss": workload.loss}
        if values["metrics"] is self.workload.metrics:
            values["metrics"] = workload.metrics
        return dataclasses.replace(self, values=values, workload=workload, **workload.fields_of_cell())

    def first(self) -> "Cell":
        """The cell with the first value of each list to try."""
        return self.with_values({name: tried[0] for name, tried in {**self.tune, **self.grid}.items()})

    def fractions(self, lists: Lists) -> Lists:
        """The lists whose values can be traced, so that their runs share a program; others may decide shapes."""
        untraced = _by_name.takes(self.sampler) | self.after_rounds
        floats = {name: x for name, x in lists.items() if np.asarray(x).dtype.kind == "f" and np.isfinite(x).all()}
        return {name: x for name, x in floats.items() if name not in untraced}

    def programs(self, lists: Lists) -> Iterator[Values]:
        """The combinations of those values in `lists` that need a program each."""
        others = {name: tried for name, tried in lists.items() if name not in self.fractions(lists)}
        return (dict(zip(others, values, strict=True)) for values in itertools.product(*others.values()))

    def by_name(self) -> Values:
        """All values under the names that `compare` gives them, with the usual ones computed."""
        fields = ["method", "work", "sampler", "evaluate", "rounds", "every", "tune", "grid"]
        fields += self.given & {"summarise", "target", "stop", "pick"}
        values = dict(self.values) | {name: getattr(self, name) for name in fields} | self.workload.by_name()
        for name, value in self.values.items():
            if isinstance(value, declare.Derived):
                head = {"is_head": self.workload.head()} if "is_head" in _by_name.takes(value.function) else {}
                values[name] = _by_name.call(value.function, values | head | self._own_train())
        return values

    def _own_train(self) -> Values:
        """The value `train` as functions get it; the whole one identifies the runs in a folder."""
        return {"train": seen.train_of(self.workload.clients, self.run)} if self.reads_train else {}

    def made(self, for_work: Set[str] = frozenset(), for_method: Set[str] = frozenset()) -> Made:
        """Makes work, algorithm, sampler and evaluation, each by a function that names the values it needs.

        Args:
          for_work: the names of floats that the function of the work gets as arrays; see `training/_floats`.
          for_method: the same for that of the method.

        Returns:
          What the cell runs.
        """
        plain = self._arguments(for_work)
        changes = chain.chained(self, plain)
        bare = self._algorithm(changes.for_method, for_method)
        algorithm, declared = changes.algorithm(bare, changes.for_method), self._declared_for(bare)
        sampler = changes.sampler(_by_name.call(self.sampler, changes.for_others), changes.for_others)
        values = changes.for_others | {"work": plain["work"]}  # adaptation stays at a client, and needs no protection

        own, notes_training = algorithm, self._notes_training(_declaration.of(algorithm), algorithm)
        if notes_training:
            algorithm = untrained.with_global_model(algorithm, self.workload.clients.number)

        def with_state(function: Callable | None, state: Tree, examples: Tree, population: Population) -> dict:
            examples, state = as_seen(declared, values, examples), state.method if notes_training else state
            of_run = {"algorithm": own, "state": state, "examples": examples, "population": population}
            with _fixed.none():
                return {} if function is None else _by_name.call(function, values | of_run)

        def summarise(state: Tree, test: Tree, population: Population) -> dict:
            test = examples_of(test) if self.workload.has_test_sites else test
            return with_state(self.summarise, state, test, population)

        if self.evaluate is None:
            evaluation = self.workload.evaluation(algorithm, declared, values)
        else:
            evaluation = Evaluation("function", functools.partial(with_state, self.evaluate))
        parts = Made(
            algorithm=algorithm,
            sampler=sampler,
            evaluation=changes.evaluation(evaluation, values),
            summarise=summarise,
            global_model=functools.partial(global_model, algorithm, declared, values),
        )
        return self.workload.around(parts, values | {"every": self.every}, self._order)

    def _bare_algorithm(self) -> Algorithm:
        """What its method returns, before any wrapper of the comparison."""
        return self._algorithm(chain.chained(self, self._arguments(frozenset())).for_method, frozenset())

    def _declared_for(self, bare: Algorithm) -> declare.Method:
        """Its declaration, whose functions have the arguments with which its method has made this algorithm."""
        return _inheritance.bound(self.declared, self.method, bare)

    def mechanism(self, values: Values | None = None) -> privacy.Mechanism:
        """The parts that are calibrated for its privacy budget, which it must have; by default for its own values."""
        assert self.private is not None
        values = self._arguments(frozenset()) if values is None else values
        return self.private.calibrated(self.system, values, self._server()).mechanism

    def _server(self) -> optax.GradientTransformation | None:
        """The server optimizer of its method, if the default clipping norm of its budget needs one."""
        if self.private is None or self.private.budget.clip is not None:
            return None
        return _declaration.of(dataclasses.replace(self, private=None).made().algorithm).parts.server

    def protected_arguments(self) -> Values:
        """What its functions get by name, with its protections and without attackers."""
        has_name = self.threat is not None and self.threat.names_aggregator
        honest = dataclasses.replace(self.with_values({"aggregator": None}) if has_name else self, threat=None)
        return chain.chained(honest, self._arguments(frozenset())).for_method

    def _arguments(self, as_arrays: Set[str]) -> Values:
        """What functions get by name: the values with their topology and compressors made, and the work."""
        workload, num_clients = self.workload, self.workload.clients.number
        values = {name: value for name, value in self.by_name().items() if name not in NOT_PASSED} | self._own_train()
        if "topology" in values:
            values["topology"] = registry.topology(values["topology"], num_clients)
        values |= _compressors.transforms(values, self.links, num_clients)
        if workload.stages is not None:
            values["stages"] = workload.stages
        if self.clock is not None:
            values["duration"] = self.clock
        if workload.clients.pooled:
            del values["num_clients"]
        if isinstance(self.work, ClientWork):
            values["work"] = self.work
        else:
            values = workload.for_method(values | {"work": _by_name.call(self.work, _with_arrays(values, as_arrays))})
        return values if workload.at_server is None else values | server_data.arguments(workload.at_server, values)

    def _algorithm(self, values: Values, as_arrays: Set[str]) -> Algorithm:
        """The method before any wrapper."""
        algorithm = _by_name.call(self.method, _with_arrays(values, as_arrays))
        if not isinstance(algorithm, Algorithm):
            raise ValueError(
                f"compare(methods): the function of a method returned a {type(algorithm).__name__}, not an Algorithm. "
                "Make it return an Algorithm, such as algorithms.federated(work, ...)."
            )
        return algorithm

    def _notes_training(self, declaration: _declaration.Declaration, algorithm: Algorithm) -> bool:
        """Whether clients that may never train get the global model."""
        is_partial = self.values.get("cohort") not in (None, self.workload.clients.number) or "sampler" in self.given
        is_tested = self.declared.global_model and self.declared.tested != "global" and self.evaluate is None
        is_own = declaration.starts_personal and declaration.has_server and algorithm.personal is not None
        return is_own and is_tested and (is_partial or self.system.fleet is not None)

    def _order(self, metric: str) -> Callable:
        return order_of("compare", metric, self.orders.get(metric))


def _with_arrays(values: Values, names: Set[str]) -> Values:
    return values | {name: jnp.asarray(values[name]) for name in names}


def initial(cell: Cell, seed: int) -> tuple[Tree, jax.Array]:
    """The initial model of a seed, and the key of its rounds; they are those of `sweep`."""
    if cell.workload.start is not None and not is_compiling():
        return cell.workload.start(seed)
    init_key, run_key = jax.random.split(jax.random.key(seed))
    model = cell.workload.model
    if is_compiling() or origin_of(model) is None:
        return model.init(init_key), run_key
    # PyTorch takes as long for it as for a round.
    size = _fixed.once(model, "bytes", lambda: tree.nbytes(jax.eval_shape(model.init, init_key)))
    is_kept = size * (seed + 1) <= _KEPT_MODELS
    return _fixed.once(model if is_kept else None, ("initial", seed), lambda: model.init(init_key)), run_key


def traffic_of_test(cell: Cell, made: Made, population: Population) -> Traffic | None:
    """The bytes of the stage after training that makes the tested model, if there is one; each row has them once.

    Args:
      cell: the method in its setting.
      made: what it runs.
      population: the clients of a seed.

    Returns:
      Leaves [N], or None.
    """
    has_message = any(message.when == "test" for message in _declaration.of(made.algorithm).messages)
    if cell.declared.before_test is None or cell.evaluate is not None or not has_message:
        return None
    params = jax.eval_shape(cell.model.init, jax.random.key(0))
    return _declaration.traffic_of_test(made.algorithm, cell.model, params, population)


def evaluates_on_host(cell: Cell, made: Made, population: Population, examples: Tree) -> bool:
    """Whether a cell's evaluation cannot be traced: an `evaluate` that calls numpy, or that of a method in Python.

    Args:
      cell: with one value of each hyperparameter.
      made: what it runs.
      population: its clients.
      examples: to evaluate on.

    Returns:
      True for any error; one with another cause shows when the function is called with arrays.
    """
    if _declaration.of(made.algorithm).in_python:
        return True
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
    params = algorithm.params(state)
    leaves = jax.tree.leaves(params)
    is_whole = _validate.is_concrete(leaves) and all(getattr(x, "is_fully_replicated", True) for x in leaves)
    if jax.default_backend() == "cpu" and is_whole:
        floats = [np.asarray(x) for x in leaves if jnp.issubdtype(x.dtype, jnp.inexact)]  # JAX would compile for each
        return jnp.asarray(not all(np.isfinite(x).all() for x in floats))
    return ~_all_finite(params)


_all_finite = jax.jit(tree.all_finite)
