"""Online learning: a round tests the model on the examples of one period, and then trains on those that have arrived.

This is progressive validation (Blum, Kalai and Langford 1999). With H periods of history, the first H rounds train on
all of these and test nothing. Round t >= H tests on period t, and trains on the periods t - M + 1 to t.

    accuracy           over all examples that have been tested so far
    recent_accuracy    over those since the previous evaluation

Notation: H periods of history, M periods that a client remembers.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import _validate, availability, declare, tree
from jfed._training import _declaration
from jfed._training._labels import NO_LABEL
from jfed.availability._timeline import ARRIVAL, Timeline
from jfed.core import Algorithm, Cohort, Population, Tree
from jfed.data import _parts
from jfed.experiment._by_name import Values
from jfed.experiment._workloads import blueprints
from jfed.experiment._workloads.clients import Clients, examples_of
from jfed.experiment._workloads.data.timeline import PERIOD
from jfed.experiment._workloads.evaluation import Evaluation, Means, with_root
from jfed.experiment._workloads.examples import Examples
from jfed.experiment._workloads.request import Request
from jfed.experiment._workloads.workload import Facts, Made, Outline, Workload
from jfed.experiment.options import names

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
    tested: Means  # int32; a metric such as the AUC is not defined in every period

    def add(self, means: Means, examples: jax.Array) -> "Tally":
        """Adds the means of a period. A loss that is NaN counts, since it shows that the run has diverged."""
        mean, count = {}, {}
        for name, before in self.mean.items():
            added = examples if name == "loss" else jnp.where(jnp.isnan(means[name]), 0, examples)
            count[name] = self.tested[name] + added
            share = added / jnp.maximum(count[name], 1)
            mean[name] = jnp.where(added > 0, before + share * (means[name] - before), before).astype(before.dtype)
        return Tally(mean, count)

    def means(self) -> Means:
        """NaN for a metric without an example."""
        return with_root({name: jnp.where(self.tested[name] > 0, x, jnp.nan) for name, x in self.mean.items()})


class Tested(NamedTuple):
    """The state of a method, with its results so far."""

    method: Tree
    round: jax.Array  # [] int32, those that are completed
    all: Tally
    recent: Tally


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

    def around(self, parts: Made, values: Values, order_of: Callable[[str], Callable]) -> Made:
        """Tests before each round, and lets the method see only the examples that its clients remember."""
        _check_method(parts, values)
        clients = self.clients

        def of_method(state: Tested, population: Population) -> tuple[Tree, Population]:
            return state.method, clients.remembered(population.examples, state.round - 1)

        def means(state: Tested, test: Tree, population: Population) -> Means:
            return state.all.means() | {f"recent_{name}": x for name, x in state.recent.means().items()}

        def summarise(state: Tested, test: Tree, population: Population) -> dict[str, Any]:
            method, remembered = of_method(state, population)
            return parts.summarise(method, clients.arriving(population.examples, state.round - 1), remembered)

        return Made(
            algorithm=self._tested_first(parts, values),
            sampler=availability.over_time(parts.sampler, lambda whole, t: clients.remembered(whole.examples, t)),
            evaluation=Evaluation(parts.evaluation.tested, means),
            summarise=summarise,
            global_model=lambda state, population: parts.global_model(*of_method(state, population)),
        )

    def _tested_first(self, parts: Made, values: Values) -> Algorithm:
        """The method with a `Tested` state."""
        method, clients, personal = parts.algorithm, self.clients, parts.algorithm.personal
        metrics, every = self._metric_names(values["metrics"]), values["every"]
        lacks_labels = bool(np.any(np.asarray(clients.first_examples().get("y", 0)) == NO_LABEL))

        def nothing() -> Tally:
            return Tally({name: jnp.zeros(()) for name in metrics}, {name: jnp.int32(0) for name in metrics})

        def round_fn(state: Tested, cohort: Cohort, key: jax.Array) -> tuple[Tested, dict]:
            arriving = clients.arriving(cohort.examples, state.round)
            known = clients.remembered(cohort.examples, state.round - 1)
            means = parts.evaluation.means(state.method, arriving, known)
            count = _labelled(arriving) if lacks_labels else arriving.size.sum()
            recent = tree.select(state.round % every == 0, nothing(), state.recent)
            after, log = method.round(state.method, cohort, key)
            return Tested(after, state.round + 1, state.all.add(means, count), recent.add(means, count)), log

        return _declaration.wrapped(
            method,
            init=lambda params: Tested(method.init(params), jnp.int32(0), nothing(), nothing()),
            round=round_fn,
            params=lambda state: method.params(state.method),
            personal=None if personal is None else lambda state, i: personal(state.method, i),
        )

    def _metric_names(self, metrics: Callable) -> list[str]:
        def of_batch(key: jax.Array, batch: Tree) -> Any:
            real = {"real": jnp.ones(2, bool)} if _validate.takes(metrics, "real") else {}
            return metrics(self.model.init(key), batch, **real)

        examples = self.clients.first_examples()
        batch = jax.tree.map(lambda x: jax.ShapeDtypeStruct((2, *x.shape[1:]), x.dtype), examples)
        return [*jax.eval_shape(of_batch, jax.random.key(0), batch), *self.scored.metrics]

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
        if self.scored.metrics:
            own["test"] += f", with {' and '.join(self.scored.metrics)} as a weighted mean over periods"
        return super().caption(facts, outline) | own


def _labelled(rows: Population) -> jax.Array:
    """The number of a view's rows that have a label."""
    has_label = jnp.any(rows.examples["y"].reshape(len(rows.examples["y"]), -1) != NO_LABEL, 1)
    before = jnp.cumulative_sum(has_label.astype(jnp.int32), dtype=jnp.int32, include_initial=True)
    return jnp.sum(before[rows.start + rows.size] - before[rows.start])


def _check_method(parts: Made, values: Values) -> None:
    if values["tune"]:
        raise ValueError(
            "compare(tune=...): online learning has no validation data. Give the values as settings, or as a `grid`, "
            "which chooses by the tested examples."
        )
    if parts.evaluation.tested == "function":
        raise ValueError(
            "compare(online=...): it cannot take an `evaluate`, or clients that test themselves. Give `metrics`."
        )


def workload(plain: Workload, request: Request) -> Online:
    """Makes a workload of examples whose data have a timeline; its model is scaled by the history alone."""
    timeline, values = request.data.timeline, request.values
    assert timeline is not None
    _check_request(plain, request)
    assert isinstance(plain, Examples)
    remember = values.get("remember")
    if remember is not None:
        _validate.at_least_one("compare", "remember", remember, "1 trains on each example in one round only")
    if plain.clients.number * timeline.periods >= 2**31:
        raise ValueError("compare(online=...): clients times periods must stay below 2^31. Give longer periods.")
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
        return online.with_blueprint(online.statistics_of(_parts.rows_of(history).examples))
    if online.blueprint.inputs is not None:
        raise ValueError(
            "compare(standardise=True): the history has no example from which to take mean and deviation. Give a "
            "longer history, or standardise=False."
        )
    return online if online.blueprint.targets is None else online.with_blueprint({"targets": blueprints.UNSCALED})


def _check_request(plain: Workload, request: Request) -> None:
    assert request.data.timeline is not None
    others = (*(name for name in names("scenario") if name != "remember"), "server_data", "validation", "devices")
    if odd := [name for name in others if request.values.get(name) is not None]:
        raise ValueError(f"compare({odd[0]}=...): it does not combine with online learning. Leave one of them out.")
    if request.validates:
        raise ValueError("compare(online=...): it has no validation data. Leave out `result` and `patience`.")
    if not isinstance(plain, Examples) or PERIOD not in examples_of(request.options["train"]):
        raise ValueError("compare(online=...): it needs a model, and the same examples for all methods of a setting.")
    if request.values["rounds"] <= request.data.timeline.history:
        raise ValueError(
            f"compare(rounds={request.values['rounds']}): the first {request.data.timeline.history} rounds train on "
            "the history, and test nothing. Leave rounds out, or give a lower history."
        )
