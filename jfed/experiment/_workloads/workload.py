"""What a comparison trains and measures: all that does not depend on the method.

A kind of workload fills the fields of `Workload`, and overrides those of its methods that do not suit it. Nothing here
assumes inputs under "x", classes, or a single device.
"""

import dataclasses
import functools
import json
from collections.abc import Callable, Mapping, Sequence, Set
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jfed import declare
from jfed._programs._head import head_of
from jfed.availability.stages import Stages
from jfed.core import Algorithm, Population, Sampler, Tree
from jfed.data.source import Source
from jfed.experiment import _by_name
from jfed.experiment._by_name import Values
from jfed.experiment._described import described
from jfed.experiment._workloads.blueprints import Blueprint
from jfed.experiment._workloads.clients import Clients, length
from jfed.experiment._workloads.data.encoding import Encoding
from jfed.experiment._workloads.evaluation import Evaluation, Tested, of_metrics, with_mean_over_clients
from jfed.experiment._workloads.host_metrics import Scored

Facts = dict[str, str]
"""The short texts by name from which a caption is written; an empty one is left out."""


@dataclasses.dataclass(frozen=True)
class Extras:
    """What only some workloads know of a cell.

    Attributes:
      stream: `(seed, whether it tunes) -> (sampler, source)`, if its runs train on more than their population.
      throughput: returns the work of a round as `record` takes it.
      check_memory: refuses a run that cannot fit.
      forecast: returns the needs of a strategy, for a dry run.
      choose: returns the fastest plan of `on_mesh` that fits in its place, or None.
      steps_at_once: those for which a round calls its strategy once.
      stepwise: runs these calls one by one, if its runs stream their batches.
      first_state: `(init of the model, its key) -> state`, if it makes the model where the state needs it.
      final_model: `state -> params` that may share the state's memory, if `global_model` would copy them.
    """

    stream: Callable[[int, bool], tuple[Sampler, Population | Source]] | None = None
    throughput: Callable[[], Any] | None = None
    check_memory: Callable[[], None] | None = None
    forecast: Callable[[], Any] | None = None
    choose: Callable[[], Any] | None = None
    steps_at_once: int = 1
    stepwise: Any = None
    first_state: Callable[[Callable, jax.Array], Tree] | None = None
    final_model: Callable[[Tree], Tree] | None = None


class Made(NamedTuple):
    """What a cell runs."""

    algorithm: Algorithm
    sampler: Sampler
    evaluation: Evaluation
    summarise: Callable[[Tree, Tree, Population], dict[str, Any]]  # (state, examples, population) -> results
    global_model: Callable[[Tree, Population], Tree]  # (state, population) -> params
    extras: Extras = Extras()  # what its workload has added

    @property
    def stream(self) -> Callable[[int, bool], tuple[Sampler, Population | Source]] | None:
        """`(seed, whether it tunes) -> (sampler, source)`, if its runs train on more than their population."""
        return self.extras.stream

    def trained_on(self, population: Population, seed: int, *, tunes: bool = False) -> tuple[Sampler, Any]:
        """The sampler of a seed, and the population or the source from which it draws."""
        return (self.sampler, population) if self.stream is None else self.stream(seed, tunes)

    def throughput(self) -> Any:
        """The work of a round as `record` takes it, if its workload knows it."""
        count = self.extras.throughput
        return None if count is None else count()

    def check(self) -> None:
        """Refuses a run that cannot fit, if its workload can tell."""
        if check := self.extras.check_memory:
            check()


def with_extras(made: Made, **fields: Any) -> Made:
    """The same parts, with these further fields of `Extras`."""
    return made._replace(extras=dataclasses.replace(made.extras, **fields))


class Outline(NamedTuple):
    """What a workload's caption needs to know about the runs of one method."""

    training_examples: int  # of seed 0
    test_examples: int
    parameters: int
    tested: Tested
    chosen: Set[str]  # the names of the values that are no defaults of `compare` or of the workload
    tried: Set[str]  # the names of the lists of `tune` and `grid`
    values: Values  # all others, by name


class Origin(NamedTuple):
    """The trained model from which the runs of a workload start."""

    name: str  # for the caption
    params: Callable[[int], Tree]  # of a seed, with `Unread` arrays
    checksum: str = ""  # of that of seed 0
    is_by_seed: bool = False  # whether each seed has its own
    config: Mapping[str, Any] = {}  # of the cell that has trained it, if that is known
    same_test: bool = False  # as in the `Clients` of that cell
    seed: int = 0  # whose model all seeds start from, unless each has its own
    former_classes: bool = False  # whether that cell may have the `partition.classes` of 0.7


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class Workload:
    """Clients, model, loss, evaluation, columns and caption. The methods with equal options share one.

    Attributes:
      clients: draws the clients and the test examples of each seed.
      model: has `init(key)`; methods get it by name.
      loss: `(params, batch, key) -> losses`.
      metrics: `(params, batch) -> {name: (totals, counts)}`, each of which becomes a column.
      metric: the column that decides, unless the user names another.
      scored: further columns, which the host computes.
      blueprint: rebuilds the model without the data, with all that is done to its inputs.
      encoding: what the inputs and outputs of its model mean, which is kept with that model.
      has_test_sites: whether it tests on the clients of a second table, which `summarise` gets as one set.
      options: those that it was made from, as its kind has completed them; they replace the user's in a cell.
      reads: the names of further options that have had an effect on it.
      refuses: options of a method that have no meaning for it, each with the reason and the fix.
      stages: those of a run, if it has any.
      name: of its data, for the caption.
      note: a sentence about its data, for the caption.
      classes: the labels for which the numbers of its classes stand; empty if each is its own number.
      unit: what its examples are, in the plural.
      mean_over_clients: whether all clients count the same in a metric over their own test examples.
      solved: the value of a falling metric below which runs only differ by rounding, if there is one.
      needs_local_only: whether training alone may beat any method, so that every table needs that row.
      counts_bits: whether all methods get their compressors made, and figures show the metric over bits.
      weighs_equally: whether all clients count the same in its objective, and so in its usual sampler.
      fills_devices: whether one run takes all devices, so that values to try run one after another.
      keeps_optimizer: whether the optimizer of its work always continues over the rounds, and with it a schedule.
      optional: options that elsewhere all methods must take if they are shared, and here only some do.
      exposes: what its model takes from the training data without noise, if anything, and after a full stop the fix.
      exposes_clients: the same for data that are public, but belong to clients that train.
      has_public_data: whether some examples are declared public.
      has_own_batches: whether it draws the batches itself, and so takes no sampler.
      keeps_checkpoint: whether a run keeps its last checkpoint by default, however large that is.
      keeps_weights: whether a run keeps the model that its table reports, unless the user keeps no models.
      holds_state_once: whether rounds reuse the memory of a large state even if a user's `evaluate` has seen it.
      start: `seed -> (params, key)`, if its runs begin otherwise than by the key of their seed.
      origin: says which model `start` returns, if that has been trained before.
      at_end: `(run, params) -> results or None`, which all processes of a run call after its last round.
      at_server: the examples that the option `server_data` has taken from the clients.
      with_server_data: the training examples before that.
      sites: those of `experiment/_study` that hold its examples, if it has only placeholders.
    """

    clients: Clients
    model: Any
    loss: Callable
    metrics: Callable
    metric: str = "accuracy"
    scored: Scored = Scored()  # noqa: RUF009
    blueprint: Blueprint = Blueprint()  # noqa: RUF009
    encoding: Encoding = Encoding()  # noqa: RUF009
    options: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    reads: frozenset[str] = frozenset()
    refuses: Mapping[str, str] = dataclasses.field(default_factory=dict)
    stages: Stages | None = None
    has_test_sites: bool = False
    name: str = ""
    has_name_of_kit: bool = False
    note: str = ""
    classes: Sequence[str] = ()
    unit: str = "examples"
    mean_over_clients: bool = False
    solved: float | None = None
    needs_local_only: bool = False
    counts_bits: bool = False
    weighs_equally: bool = False
    fills_devices: bool = False
    keeps_optimizer: bool = False
    optional: frozenset[str] = frozenset()
    exposes: str = ""
    exposes_clients: str = ""
    has_public_data: bool = False
    has_own_batches: bool = False
    keeps_checkpoint: bool = False
    keeps_weights: bool = False
    holds_state_once: bool = False
    start: Callable[[int], tuple[Tree, jax.Array]] | None = None
    origin: Origin | None = None
    at_end: Callable | None = None
    at_server: Tree = None
    sites: Any = None
    with_server_data: Tree = None

    def functions(self) -> tuple[Any, ...]:
        """What its methods trace, and so need to trace only once."""
        return self.model, self.loss, self.metrics, self.scored.model

    def with_clients(self, **fields: Any) -> "Workload":
        """The workload with other fields of its `Clients`."""
        return dataclasses.replace(self, clients=dataclasses.replace(self.clients, **fields))

    def pooled(self) -> "Workload":
        """The workload of central training, in which one client holds the examples of all."""
        return self.with_clients(pooled=True)

    def statistics_of(self, population: Population) -> Values:
        """Measures on these clients what the model has taken from its data, as fields of its blueprint."""
        return {}

    def other_splits(self) -> list[Tree]:
        """What `train` would be if its data were held out in another way; each has some of its test examples."""
        return []

    def with_blueprint(self, fields: Values) -> "Workload":
        """The workload whose model is built with other fields of its blueprint, such as those of `statistics_of`."""
        return self

    @functools.cached_property
    def stable_rate(self) -> float | None:
        """The default learning rate, if the training examples decide it."""
        return None

    def defaults(self, declared: declare.Method) -> Values:
        """The values that replace the defaults of `compare` for a method of this kind, such as its sampler."""
        return {}

    def by_name(self) -> Values:
        """Its parts under the names by which functions take them."""
        clients = self.clients
        parts = {"model": self.model, "train": clients.train, "test": clients.test}
        parts |= {"partition": clients.partition, "num_clients": clients.number}
        return parts | ({"validation": clients.validation} if "validation" in self.options else {})

    def for_method(self, values: Values) -> Values:
        """Completes what the functions of a cell get by name, once its work is made."""
        return values

    def spans_processes(self, method: Callable) -> bool:
        """Whether all processes train each run of a method together."""
        return False

    def export(self, folder: Path, params: Callable[[], Tree], *, is_asked: bool) -> bool:
        """Writes the model of a finished run for other libraries, and returns whether it has."""
        return False

    def head(self) -> Callable[[str], bool]:
        """Tells whether the path of a parameter belongs to the model's head."""
        examples = self.clients.first_examples()
        inputs = examples["x"] if isinstance(examples, Mapping) and "x" in examples else examples
        return head_of(self.model, jax.tree.map(lambda x: x[:2], inputs))

    def evaluation(self, algorithm: Algorithm, declared: declare.Method, values: Values) -> Evaluation:
        """Evaluates the model that a method's paper tests, by `values["metrics"]` and by the host's metrics."""
        evaluation = of_metrics(algorithm, declared, values, self.clients, self.scored)
        return with_mean_over_clients(evaluation, self.scored.metrics) if self.mean_over_clients else evaluation

    def around(self, parts: Made, values: Values, order_of: Callable[[str], Callable]) -> Made:
        """Wraps what a method runs.

        Args:
          parts: its algorithm, sampler and evaluation.
          values: those from which they were made, with the method and its work.
          order_of: `min` or `max` for the name of a metric.

        Returns:
          What trains on the workload's clients, and evaluates on its test examples.
        """
        return parts

    def check_fleet(self, label: str) -> None:
        """Refuses simulated devices for the method of this label, if its runs have a time of their own."""

    def description(self) -> Values:
        """What identifies its runs in their folder besides its options, as JSON."""
        entries = {f"metric {name}": described(one.function) for name, one in self.scored.metrics.items()}
        return entries | ({} if self.clients.gap is None else {"split": "time"})

    def caption(self, facts: Facts, outline: Outline) -> Facts:
        """Adds its facts to those of a method, and may put some of these in words of its own."""
        plan, scored = self.blueprint, self.scored
        definitions = [f"{name} is {one.text[:1].lower()}{one.text[1:]}" for name, one in scored.metrics.items()]
        return facts | {
            "data": _named(self.name, f"{outline.training_examples:,} training {self.unit}"),
            "data_set": self.name if self.has_name_of_kit else "",
            "note": self.note,
            "server_data": "" if self.at_server is None else f"{length(self.at_server):,} further examples",
            "model": _named(plan.name, f"{outline.parameters:,} parameters"),
            "clients": str(self.clients.number),
            "partition": self._partition(),
            "precision": "" if plan.precision == "float32" else plan.precision,
            "remat": "rematerialised" if plan.remat else "",
            "lora": str(plan.lora or ""),
            "test": self._test(outline),
            "definitions": " ".join(definitions),
            "metrics": json.dumps(scored.shown) if scored.shown else "",
        }

    def columns(self, method: Callable) -> Set[str] | None:
        """All that the runs of a method may record beside their metrics; None if only training shows that."""
        return None

    def stated(self) -> Set[str]:
        """The names of the values that its caption states, which are not listed as a method's hyperparameters."""
        return frozenset()

    def tuning_text(self) -> str:
        """Words for what hyperparameters are tuned on."""
        share = self.clients.validation
        if isinstance(share, float):
            return f"validation data, {100 * share:g} % of the training examples of seed 0"
        return "validation data, given examples"

    def fields_of_cell(self) -> Values:
        """The fields of the public `Cell` that repeat parts of its workload."""
        return {"model": self.model, "blueprint": self.blueprint, "clients": self.clients, "scored": self.scored}

    def _partition(self) -> str:
        rule = self.clients.partition
        if isinstance(self.clients.train, Population):
            return "given with the data, the same for all seeds"
        drawn = "the same for all seeds" if self.clients.have_one_partition else "drawn anew for each seed"
        return drawn if rule is None else f"{drawn} ({_by_name.name_of(rule) if callable(rule) else rule})"

    def _test(self, outline: Outline) -> str:
        examples = self._test_examples(outline.test_examples)
        is_by_client = self.mean_over_clients and self.clients.have_own_tests and outline.tested != "function"
        return f"{examples}, as a mean over clients" if is_by_client else examples

    def _test_examples(self, count: int) -> str:
        clients = self.clients
        if clients.test_shots is not None:
            return f"up to {clients.test_shots} test examples of each of a client's own classes"
        if isinstance(clients.test, float):
            drawn = "the same examples for all seeds" if clients.same_test else "drawn anew for each seed"
            return f"the {100 * clients.test:g} % of each client's {self.unit} that are held out, {drawn}"
        if isinstance(clients.test, Population):
            return f"each client's own test {self.unit}, {count:,} in all"
        return f"{count:,} test {self.unit if count > 1 else self.unit.removesuffix('s')}" if count else ""


def _named(name: str | None, text: str) -> str:
    return f"{name}, {text}" if name else text
