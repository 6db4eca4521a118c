"""Evaluates the model that a method's paper tests: the global one, personal ones, adapted ones, or those of peers.

A column over clients, such as `clients_worst_tenth`, is on training examples if clients have no test examples of their
own, and its heading then says so.

Notation: N clients.
"""

import functools
from collections.abc import Callable, Collection, Mapping
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import algorithms, clients, declare, tree
from jfed._programs import _fixed
from jfed._training import _declaration
from jfed.core import Algorithm, Population, Tree
from jfed.experiment import _by_name
from jfed.experiment._workloads.clients import Clients, examples_of, length
from jfed.experiment._workloads.host_metrics import Scored
from jfed.run import scoring
from jfed.run.evaluation import evaluate, evaluate_adapted, evaluate_clients

Means = dict[str, jax.Array]
Tested = Literal["global", "personal", "adapted", "peers", "everyone", "function"]
"""With "everyone", as with "peers", each client's own model is tested on the same examples."""


class Evaluation(NamedTuple):
    """How the state of a method is evaluated; functions take `(state, test examples, training population)`."""

    tested: Tested  # "function" is one of the user's
    means: Callable[[Tree, Tree, Population], Means]
    by_client: Callable[[Tree, Tree, Population], Means] | None = None  # leaves [N]
    # `(state, examples, population, their rows)` for held-out clients, if `means` would give them others' models
    of_newcomers: Callable[[Tree, Tree, Population, "Newcomers | None"], Means] | None = None
    of_state: Callable[[Tree], Means] = lambda state: {}  # those results of `means` that need no examples
    predictions: Callable[[Tree, Tree, Population], Tree] | None = None  # of streams: "y" and "outputs", by client
    adapted: Callable | None = None  # `((global model, population, key), id) -> params`, if clients adapt for a test

    def changed_by(self, around: Callable[..., Means]) -> "Evaluation":
        """The evaluation whose means on any test set are `around(the function for that set, its arguments...)`."""
        of_newcomers = self.of_newcomers and functools.partial(around, self.of_newcomers)
        return self._replace(means=functools.partial(around, self.means), of_newcomers=of_newcomers)


class Newcomers(NamedTuple):
    """The clients that are held out from training. Their examples are the numbers of their rows in a test set."""

    train: Population
    test: Population


def global_model(
    algorithm: Algorithm, declared: declare.Method, values: Mapping[str, Any], state: Tree, population: Population
) -> Tree:
    """The global model of a state, after the stage that its method has after training, if it has one."""
    params = algorithm.params(state)
    if declared.before_test is None:
        return params
    return _by_name.call(declared.before_test, {**values, "params": params, "population": population})


def as_seen(declared: declare.Method, values: Mapping[str, Any], examples: Tree) -> Tree:
    """Test examples as the clients of a method see them."""
    if declared.test_examples is None:
        return examples
    return _by_name.call(declared.test_examples, {**values, "examples": examples})


def of_metrics(
    algorithm: Algorithm, declared: declare.Method, values: Mapping[str, Any], who: Clients, scored: Scored
) -> Evaluation:
    """Makes the evaluation of a method by `values["metrics"]`.

    Args:
      algorithm: the method.
      declared: its declaration.
      values: those of its cell, by name.
      who: its clients.
      scored: further metrics, for the host.

    Returns:
      The evaluation. A mean over clients' own examples is all their totals over all their counts.
    """
    if (tests_itself := _declaration.of(algorithm).tests_itself) is not None:
        return _by_clients_themselves(tests_itself)
    metrics, tested = values["metrics"], _tested(algorithm, declared, values, who)
    adapting = _by_name.call(declared.adapt, values) if declared.adapt and tested == "adapted" else None

    adapted = None if adapting is None else scoring.adapted(adapting)
    has_newcomers = tested == "everyone" and who.have_newcomers
    by_work = scoring.adapted(values["work"]) if has_newcomers and not declared.global_model else None
    fixed = _fixed.Fixed(algorithm.personal, adapted, by_work)
    model_of = functools.partial(global_model, algorithm, declared, values)

    def scores(params: Tree, examples: Population, **options: Any) -> Means:
        if not scored.metrics or who.are_streams:  # whose workload pools the predictions of all periods
            return {}
        return scoring.score_clients(scored.metrics, scored.model, params, examples, **options)

    def predictions(state: Tree, examples: Population, population: Population) -> Tree:
        params, personal = state, algorithm.personal
        if adapting is not None:
            params, personal = (model_of(state, population), population, jax.random.key(0)), adapted
        elif tested == "global":
            params, personal = model_of(state, population), None
        rows = length(examples.examples)
        return scoring._predicted(scored.model, personal, True, rows, min(who.test_batch, 32), params, examples)[0]

    def of_clients(state: Tree, examples: Population, population: Population, *, pooled: bool = False) -> Means:
        if adapting is not None:
            params, key = model_of(state, population), jax.random.key(0)
            results = evaluate_adapted(metrics, adapting, params, population, examples, key, pooled=pooled)
            return results | scores((params, population, key), examples, personal=adapted, pooled=pooled)
        params, personal = (model_of(state, population), None) if tested == "global" else (state, algorithm.personal)
        options: dict[str, Any] = {"personal": personal, "pooled": pooled}
        options |= {"batch_size": who.test_batch} if who.test_batch < 32 else {}
        return evaluate_clients(metrics, params, examples, **options) | scores(params, examples, **options)

    def of_peers(state: Tree, examples: Tree, peers: int) -> Means:
        size = length(examples)
        everyone = Population(examples, jnp.zeros(peers, jnp.int32), jnp.full(peers, size, jnp.int32))
        options: dict[str, Any] = {"batch_size": min(size, who.test_batch), "personal": algorithm.personal}
        results = evaluate_clients(metrics, state, everyone, client_map=_ONE_AT_A_TIME, **options)
        known: Any = np.full(peers, size, np.int32)  # also in a compiled program
        return results | scores(state, everyone._replace(size=known), **options)

    def of_model(params: Tree, examples: Tree) -> Means:
        rows = examples_of(examples)
        batch_size = min(who.test_batch, max(length(rows), 1))
        if who.may_pad_tests and isinstance(examples, Population):
            as_one = Population(rows, jnp.zeros(1, jnp.int32), examples.size.sum(keepdims=True))
            options: dict[str, Any] = {"batch_size": batch_size, "pooled": True}
            results = evaluate_clients(metrics, params, as_one, client_map=_ONE_AT_A_TIME, **options)
            return results | scores(params, as_one, **options)
        results = evaluate(metrics, params, rows, batch_size=batch_size)
        return results | (scoring.score(scored.metrics, scored.model, params, rows) if scored.metrics else {})

    def means(state: Tree, examples: Tree, population: Population) -> Means:
        def of_global(prefix: str = "") -> Means:
            results = of_model(model_of(state, population), examples)
            return {prefix + name: x for name, x in with_root(results).items()}

        has_clients = isinstance(examples, Population)
        if who.have_test_sets and tested in ("personal", "everyone") and not has_clients:
            each = with_root(of_peers(state, examples, len(population.size)))
            stays = ~np.isin(np.arange(len(population.size)), who.leaving)
            results = {name: jnp.mean(x, where=stays) for name, x in each.items()}
            return results | (of_global("global_") if declared.global_model else {})
        if tested == "peers":
            each = with_root(of_peers(state, examples_of(examples), len(population.size)))
            return jax.tree.map(jnp.mean, each) | of_global("averaged_")
        if tested == "global" and who.are_streams:  # whose views have all rows as their examples
            return with_root(of_clients(state, examples, population, pooled=True))
        if tested == "global" or not has_clients:  # validation examples may have no clients
            return of_global()
        results = with_root(of_clients(state, examples, population, pooled=True))
        return results | (of_global("global_") if declared.global_model and not who.are_streams else {})

    def of_newcomers(state: Tree, examples: Tree, population: Population, rows: Newcomers | None) -> Means:
        params = model_of(state, population)
        if declared.global_model:
            results = with_root(of_model(params, examples))
            return results | {f"global_{name}": x for name, x in results.items()}
        if rows is None:  # validation examples, which are those of the clients that train
            return means(state, examples, population)
        if length(examples) != length(rows.train.examples) + length(rows.test.examples) - 2:  # each has a spare row
            raise ValueError(
                f"compare(hold_out=...): {declared.name} has no global model, so held-out clients must first adapt on "
                "their own examples, but a change in `tests` removes some of these. Remove that change from `tests`, "
                "or leave out this method."
            )
        train, test = (own._replace(examples=tree.take(examples, own.examples)) for own in rows)
        key = jax.random.key(0)
        results = evaluate_adapted(metrics, values["work"], params, train, test, key, pooled=True)
        return with_root(results | scores((params, train, key), test, personal=by_work, pooled=True))

    def by_client(state: Tree, examples: Tree, population: Population) -> Means:
        if examples_by_client(tested, who) == "common":
            return of_peers(state, examples, len(population.size))
        return of_clients(state, examples if isinstance(examples, Population) else population, population)

    def on_seen(function: Callable) -> Callable:
        def evaluate_fn(state: Tree, examples: Tree, *others: Any) -> Means:
            with fixed.declared():
                return function(state, as_seen(declared, values, examples), *others)

        return evaluate_fn

    of_held_out = on_seen(of_newcomers) if has_newcomers else None
    evaluation = Evaluation(tested, on_seen(means), on_seen(by_client), of_held_out, adapted=adapted)
    return evaluation._replace(predictions=on_seen(predictions)) if who.are_streams and scored.metrics else evaluation


def _by_clients_themselves(test: Callable) -> Evaluation:
    """The evaluation by clients in plain Python; each counts by the examples that it has tested."""

    def means(*arguments: Any) -> Means:
        each = test(*arguments)
        sizes = each.pop(_declaration.TESTED_EXAMPLES)
        return {name: np.average(x[sizes > 0], weights=sizes[sizes > 0]) for name, x in each.items()}

    def by_client(*arguments: Any) -> Means:
        return {name: x for name, x in test(*arguments).items() if name != _declaration.TESTED_EXAMPLES}

    return Evaluation("function", means, by_client)


_ONE_AT_A_TIME = clients.lanes(1)  # a batch of 256 test examples fills a device


def _tested(algorithm: Algorithm, declared: declare.Method, values: Mapping[str, Any], who: Clients) -> Tested:
    own_tests = who.have_own_tests
    if declared.tested == "adapted":
        return "adapted" if own_tests else "global"
    if declared.tested == "global" or algorithm.personal is None:
        return "global"
    if own_tests:
        return "personal"
    if declared.tested == "peers":
        return "peers"
    if who.share_tests:
        return "everyone"
    if _by_name.rests_on(declared, algorithms.feddf) and len(values.get("kinds", ())) == 1:
        return "global"  # all clients have the server's one model
    raise ValueError(
        "compare(test): one of the methods has personal models, or a model for each cluster or architecture, so each "
        "client needs its own test examples. To hold out a share of each client's examples, give test=0.2."
    )


def examples_by_client(tested: Tested, who: Clients) -> str:
    """On which examples `by_client` tests: each client's "training" or "own" test examples, or the "common" ones."""
    if tested == "function" and not who.have_own_tests:  # clients in plain Python test themselves
        return "common"
    if tested == "peers" or (tested == "everyone" and not who.have_newcomers):
        return "common"
    return "own" if who.have_own_tests else "training"


def with_mean_over_clients(evaluation: Evaluation, scored: Collection[str]) -> Evaluation:
    """Lets each client with test examples of its own count the same; `scored` are the metrics of the host."""
    by_client = evaluation.by_client
    assert by_client is not None

    def counts(name: str, values: jax.Array, examples: Population) -> jax.Array:
        """A metric of the host, such as AUC, may not be defined for all clients that have examples."""
        return ~jnp.isnan(values) if name in scored else examples.size > 0

    def means(state: Tree, examples: Tree, population: Population) -> Means:
        pooled = evaluation.means(state, examples, population)
        if not isinstance(examples, Population):
            return pooled
        each = by_client(state, examples, population)
        return pooled | {name: jnp.mean(x, where=counts(name, x, examples)) for name, x in each.items()}

    return evaluation._replace(means=means)


def with_perplexity(evaluation: Evaluation, needs: str = "loss") -> Evaluation:
    """Adds the exponential of the mean loss to all results that have the metric `needs`."""

    def added(function: Callable, *arguments: Any) -> Means:
        results = function(*arguments)
        return results | ({"perplexity": jnp.exp(results["loss"])} if needs in results else {})

    return evaluation.changed_by(added)


def with_root(means: Means) -> Means:
    """Adds the root of a mean squared error, which is no mean over examples."""
    return means | {"rmse": jnp.sqrt(means["mse"])} if "mse" in means and "rmse" not in means else means
