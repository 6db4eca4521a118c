"""Online learning: a round tests the model on the examples of one period, and then trains on those that have arrived.

This is progressive validation (Blum, Kalai and Langford 1999). With H periods of history, the first H rounds train on
all of these and test nothing. Round t >= H tests on period t, and trains on the periods t - M + 1 to t.

    accuracy           over all examples that have been tested so far
    recent_accuracy    over those since the previous evaluation

Metrics that are no means, such as AUC and F1, come from all these predictions together, which the state holds.

Notation: E examples, H periods of history, M periods that a client remembers.
"""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import algorithms, availability, declare, messages, tree
from jfed._base import _validate
from jfed._training import _declaration, _labels
from jfed.availability._timeline import ARRIVAL, Timeline
from jfed.core import Algorithm, Cohort, Population, Tree
from jfed.data import _parts
from jfed.experiment import _by_name
from jfed.experiment._by_name import Values
from jfed.experiment._workloads import blueprints
from jfed.experiment._workloads.clients import Clients, examples_of, length
from jfed.experiment._workloads.data.timeline import PERIOD
from jfed.experiment._workloads.evaluation import Evaluation, Means, with_root
from jfed.experiment._workloads.examples import Examples
from jfed.experiment._workloads.request import Request
from jfed.experiment._workloads.workload import Facts, Made, Outline, Workload
from jfed.experiment.options import names
from jfed.metrics.named import Metric
from jfed.metrics.predictions import Predictions

_COUNT = " count"
_FAR = 100  # standard deviations
_ALL_TAKE_PART = 100  # clients, up to which a round has all of them by default


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class Streams(Clients):
    """Clients whose examples arrive over time.

    Attributes:
      timeline: of their data.
      remember: M; None keeps all examples.
    """

    timeline: Timeline
    remember: int | None

    @property
    def have_tests(self) -> bool:
        """Each example is one, before it is trained on."""
        return True

    @property
    def have_own_tests(self) -> bool:
        """The examples that arrive at a client."""
        return True

    @property
    def are_streams(self) -> bool:
        """They are."""
        return True

    def of_seed(self, seed: int) -> tuple[Population, Tree]:
        """The clients of a seed with all their rows, and of these the ones that will be tested."""
        rows = _parts.rows_of(self._population(seed))
        rows = rows._replace(owner=0 * rows.owner, clients=1) if self.pooled else rows
        examples = dict(rows.examples)
        arrivals = rows.owner.astype(np.int32) * self.timeline.periods + examples.pop(PERIOD)
        rows = rows._replace(examples=examples).with_leaves(**{ARRIVAL: arrivals})
        population = jax.tree.map(jnp.asarray, rows.at(np.argsort(arrivals, kind="stable")).part())
        return population, self._between(population.examples, self.timeline.history, self.timeline.periods)

    def at_start(self, population: Population) -> Population:
        """The history."""
        return self._between(population.examples, 0, self.timeline.history)

    def arriving(self, examples: Tree, t: jax.Array) -> Population:
        """The rows on which round t tests."""
        return self._between(examples, jnp.maximum(t, self.timeline.history), t + 1)

    def remembered(self, examples: Tree, t: jax.Array) -> Population:
        """The rows on which round t trains."""
        history = self.timeline.history
        first = 0 if self.remember is None else jnp.where(t < history, 0, t + 1 - self.remember)
        return self._between(examples, first, jnp.maximum(t + 1, history))

    def _between(self, examples: Tree, first: Any, end: Any) -> Population:
        return self.timeline.between(examples, 1 if self.pooled else self.number, first, end)


class Tally(NamedTuple):
    """A running mean of each metric over tested examples."""

    mean: Means
    weight: Means  # the sum of the counts of the metric

    def add(self, means: Means, examples: jax.Array) -> "Tally":
        """Adds the results of `_with_counts` on the examples of a period."""
        mean, weight = {}, {}
        for name, before in self.mean.items():
            added = jnp.where(examples > 0, examples * means[name + _COUNT], 0).astype(before.dtype)
            weight[name] = self.weight[name] + added
            after = before + added / jnp.where(added > 0, weight[name], 1) * (means[name] - before)
            mean[name] = jnp.where(added > 0, after, before).astype(before.dtype)
        return Tally(mean, weight)

    def means(self) -> Means:
        """NaN for a metric without an example."""
        return with_root({name: jnp.where(self.weight[name] > 0, x, jnp.nan) for name, x in self.mean.items()})


def _with_counts(metrics: Callable) -> Callable:
    """Adds to each metric its mean count of an example, such as the share of examples that have a label."""

    def both(params: Tree, batch: Tree, **real: jax.Array) -> dict[str, Any]:
        results, size = metrics(params, batch, **real), length(batch)
        counts = {name: jnp.broadcast_to(count, jnp.shape(total)) for name, (total, count) in results.items()}
        sums = {name: x.reshape(size, -1).sum(1) if x.ndim else x for name, x in counts.items()}
        return {**results, **{name + _COUNT: (x, 1.0) for name, x in sums.items()}}

    if _validate.takes(metrics, "real"):
        return lambda params, batch, real: both(params, batch, real=real)
    return lambda params, batch: both(params, batch)


class Predicted(NamedTuple):
    """The predictions for all examples that have been tested, in that order."""

    rows: Tree  # "y" and "outputs", [E, ...]
    recent: jax.Array  # [] int32, the first row since the previous evaluation
    size: jax.Array  # [] int32

    def add(self, rows: Tree, count: jax.Array, *, is_first: jax.Array) -> "Predicted":
        """Appends the first `count` of some rows; `is_first` says that an evaluation has preceded them."""
        place = jnp.arange(length(self.rows)) - self.size

        def appended(before: jax.Array, new: jax.Array) -> jax.Array:
            is_new = jnp.expand_dims(place >= 0, range(1, before.ndim))
            return jnp.where(is_new, new[place.clip(0)].astype(before.dtype), before)

        recent = jnp.where(is_first, self.size, self.recent)
        return Predicted(jax.tree.map(appended, self.rows, rows), recent, self.size + count.astype(jnp.int32))

    def scores(self, metrics: Mapping[str, Metric]) -> Means:
        """Each metric over all rows, and over the recent ones."""
        names = [*metrics, *(f"recent_{name}" for name in metrics)]

        def on_host(own: Predicted) -> dict[str, np.ndarray]:
            y, outputs = (np.asarray(own.rows[name])[: int(own.size)] for name in ("y", "outputs"))
            found = Predictions(y, outputs)
            parts = found, found.between(int(own.recent), int(own.size))
            values = [metric.of_predictions(part) for part in parts for metric in metrics.values()]
            return {name: np.asarray(x, np.float32) for name, x in zip(names, values, strict=True)}

        like = dict.fromkeys(names, jax.ShapeDtypeStruct((), jnp.float32))
        return jax.pure_callback(on_host, like, self, vmap_method="sequential")


class Tested(NamedTuple):
    """The state of a method, with its results so far."""

    method: Tree
    round: jax.Array  # [] int32, those that are completed
    all: Tally
    recent: Tally
    predicted: Predicted | None = None  # for the metrics of the host


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class Online(Examples):
    """Examples that arrive over time."""

    clients: Streams

    def defaults(self, declared: declare.Method) -> Values:
        """Up to a hundred clients all take part, so that few examples are forgotten before they are trained on."""
        return {"cohort": min(self.clients.number, max(_ALL_TAKE_PART, self.clients.number // 10))}

    def by_name(self) -> Values:
        """Adds the timeline, for the methods that follow it."""
        return super().by_name() | {"timeline": self.clients.timeline}

    def evaluation(self, algorithm: Algorithm, declared: declare.Method, values: Values) -> Evaluation:
        """That of one period, with the counts by which periods are weighted."""
        if any(_by_name.rests_on(declared, method) for method in (algorithms.heterofl, algorithms.fedrolex)):
            raise ValueError(
                f"compare(online=...): {declared.name} computes its BatchNorm statistics on all examples, also on "
                "those that have not arrived yet. Remove this method from the comparison."
            )
        return super().evaluation(algorithm, declared, values | {"metrics": _with_counts(values["metrics"])})

    def around(self, parts: Made, values: Values, order_of: Callable[[str], Callable]) -> Made:
        """Tests before each round, and lets the method see only the examples that its clients remember."""
        _check_method(parts, values)
        clients = self.clients

        def global_model(state: Tested, population: Population) -> Tree:
            return parts.global_model(state.method, clients.remembered(population.examples, state.round - 1))

        def means(state: Tested, test: Tree, population: Population) -> Means:
            recent = {f"recent_{name}": x for name, x in state.recent.means().items()}
            scores = {} if state.predicted is None else state.predicted.scores(self.scored.metrics)
            return state.all.means() | recent | scores | parts.evaluation.of_state(state.method)

        return Made(
            algorithm=self._tested_first(parts, values),
            sampler=availability.over_time(parts.sampler, lambda whole, t: clients.remembered(whole.examples, t)),
            evaluation=Evaluation(parts.evaluation.tested, means),
            summarise=lambda state, test, population: {},
            global_model=global_model,
        )

    def _tested_first(self, parts: Made, values: Values) -> Algorithm:
        """The method with a `Tested` state."""
        method, clients, personal = parts.algorithm, self.clients, parts.algorithm.personal
        metrics, every = self._metric_names(values["metrics"]), values["every"]

        def nothing() -> Tally:
            return Tally({name: jnp.zeros(()) for name in metrics}, {name: jnp.zeros(()) for name in metrics})

        def round_fn(state: Tested, cohort: Cohort, key: jax.Array) -> tuple[Tested, dict]:
            arriving = clients.arriving(cohort.examples, state.round)
            known = clients.remembered(cohort.examples, state.round - 1)
            means = parts.evaluation.means(state.method, arriving, known)
            count = arriving.size.sum()
            recent = tree.select(state.round % every == 0, nothing(), state.recent)
            after, log = method.round(state.method, cohort, key)
            predicted = state.predicted
            if predicted is not None and parts.evaluation.predictions is not None:
                rows = parts.evaluation.predictions(state.method, arriving, known)
                predicted = predicted.add(rows, count, is_first=state.round % every == 0)
            return Tested(after, state.round + 1, state.all.add(means, count), recent.add(means, count), predicted), log

        return _declaration.wrapped(
            method,
            init=lambda params: Tested(method.init(params), jnp.int32(0), nothing(), nothing(), self._no_predictions()),
            round=round_fn,
            params=lambda state: method.params(state.method),
            personal=None if personal is None else lambda state, i: personal(state.method, i),
        )

    def _metric_names(self, metrics: Callable) -> list[str]:
        def of_batch(key: jax.Array, batch: Tree) -> Any:
            real = {"real": jnp.ones(2, bool)} if _validate.takes(metrics, "real") else {}
            return metrics(self.model.init(key), batch, **real)

        return list(jax.eval_shape(of_batch, jax.random.key(0), self._batch()))

    def _no_predictions(self) -> Predicted | None:
        def of_batch(key: jax.Array, batch: Tree) -> Tree:
            return {
                "y": batch["y"],
                "outputs": tree.wide(_labels.predict(self.model.apply, self.model.init(key), batch)),
            }

        if not self.scored.metrics:
            return None
        size, shapes = length(self.clients.first_examples()), jax.eval_shape(of_batch, jax.random.key(0), self._batch())
        rows = jax.tree.map(lambda x: jnp.zeros((size, *x.shape[1:]), x.dtype), shapes)
        return Predicted(rows, jnp.int32(0), jnp.int32(0))

    def _batch(self) -> Tree:
        return jax.tree.map(lambda x: jax.ShapeDtypeStruct((2, *x.shape[1:]), x.dtype), self.clients.first_examples())

    def description(self) -> Values:
        """Adds the history; the periods are among the examples."""
        return super().description() | {"history": self.clients.timeline.history}

    def caption(self, facts: Facts, outline: Outline) -> Facts:
        """Adds the periods and what clients remember."""
        timeline, remember = self.clients.timeline, self.clients.remember
        own = {"online": timeline.period, "history": str(timeline.history or "")}
        own["remembered"] = "all periods so far" if remember is None else f"the last {remember:,} periods"
        own["remembered"] = "the last period" if remember == 1 else own["remembered"]
        own["test"] = "each example before any training on it"
        return super().caption(facts, outline) | own


def _check_method(parts: Made, values: Values) -> None:
    if values["tune"]:
        raise ValueError(
            "compare(tune=...): online learning has no validation data to tune on. Give the values as `settings`, or "
            "as a `grid`, which chooses the best value by the test results."
        )
    if parts.evaluation.tested == "function" or values.get("summarise") is not None:
        raise ValueError(
            "compare(online=...): online learning tests each example itself, so it takes no `evaluate`, `summarise` or "
            "clients that test themselves. Remove these, and give your own metrics as `metrics`."
        )


def workload(plain: Workload, request: Request) -> Online:
    """Makes a workload of examples whose data have a timeline; its model is scaled by the history alone."""
    timeline, values = request.data.timeline, request.values
    assert timeline is not None
    _check_request(plain, request)
    assert isinstance(plain, Examples)
    remember = values.get("remember")
    if remember is not None:
        _validate.at_least_one("compare", "remember", remember, "it counts the periods whose examples a client keeps")
    if plain.clients.number * timeline.periods >= 2**31:
        raise ValueError(
            "compare(online=...): the number of clients times the number of periods must stay below 2^31. Give longer "
            "periods as `online`."
        )
    fields = {field.name: getattr(plain, field.name) for field in dataclasses.fields(plain)}
    fields["clients"] = Streams(**vars(plain.clients), timeline=timeline, remember=remember)
    fields["options"] = {**plain.options, "rounds": min(values["rounds"], timeline.periods)}
    fields["reads"] = plain.reads | {"remember"}
    return _scaled_by_history(Online(**fields))


def _scaled_by_history(online: Online) -> Online:
    history = online.clients.at_start(online.clients.of_seed(0)[0])
    if online.has_public_data:
        return online
    if history.size.any():
        online = online.with_blueprint(online.statistics_of(_parts.rows_of(history).examples))
        _warn_of_other_scale(online)
        return online
    if online.blueprint.inputs is not None:
        raise ValueError(
            "compare(standardise=True): online learning takes the mean and deviation of the inputs from the first "
            "periods (`history`), but these have no example. Give a higher `history`, or standardise=False."
        )
    return online if online.blueprint.targets is None else online.with_blueprint({"targets": blueprints.UNSCALED})


def _warn_of_other_scale(online: Online) -> None:
    """Names a feature whose history says little of its later values, as when it was constant or missing there."""
    x, moments = np.asarray(online.clients.first_examples().get("x", 0)), online.blueprint.inputs
    if moments is None or x.ndim != 2:
        return
    mean, deviation = np.asarray(moments)
    farthest = np.maximum(x.max(0) - mean, mean - x.min(0)) / deviation
    if farthest.max() > _FAR:
        place, features = int(farthest.argmax()), online.request.data.feature_names
        messages.warn(
            messages.DoubtfulData,
            f"compare(online=...): the feature {features[place] if features else place!r} later reaches "
            f"{farthest.max():,.0f} standard deviations of the first periods, by which it is scaled, so training may "
            "fail",
            "Give a higher `history`, give typical examples as `public_data`, or leave that column out",
        )


def _check_request(plain: Workload, request: Request) -> None:
    assert request.data.timeline is not None
    others = (*(name for name in names("scenario") if name != "remember"), "server_data", "validation", "devices")
    if odd := [name for name in others if request.values.get(name) is not None]:
        raise ValueError(
            f"compare({odd[0]}=...): this option does not combine with online learning. Leave out `{odd[0]}` or "
            "`online`."
        )
    if request.validates:
        raise ValueError(
            "compare(online=...): online learning has no validation data to choose a round or to stop early. Leave out "
            "`result` and `patience`."
        )
    if not isinstance(plain, Examples):
        raise ValueError(
            "compare(online=...): online learning needs a model and examples. Give these, or leave out `online`."
        )
    if PERIOD not in examples_of(request.options["train"]):
        raise ValueError(
            "compare(online=...): all methods of a setting must see the same stream, but one has its own `train`. Give "
            "`train` to compare or to the setting instead."
        )
    if request.values["rounds"] <= request.data.timeline.history:
        raise ValueError(
            f"compare(rounds={request.values['rounds']}): the first {request.data.timeline.history} rounds train on "
            "the history, and test nothing, so there would be no result. Leave out `rounds`, or give a lower `history`."
        )
