"""Evaluates models on a set of examples, on each client's examples, and for each peer.

Metrics are `(params, batch) -> {name: (total, count)}`, see `jfed.models.metrics`. A total and a count are [B] or
[B, ...], such as one per token [B, T], or one number for every example. The result is the sum of totals over the
sum of counts for any batch size: padding rows of the last batch do not count. If examples of a batch influence each
other, metrics must take an argument `real`, [B] bool, False for these rows.

`batch_size` is the number of examples at once; the nodes of a graph are computed by whole subgraphs instead.
`client_map` decides how clients or peers run: by default `lanes(16)` on a CPU, and `lanes("auto")` on an accelerator.

Each call traces the metrics, in milliseconds, and compiles only if they compute something new. So a threshold that they
read counts with its current value, and metrics may be made in a loop.

Notation: N clients in the population, E examples, B examples at once, T positions in a sequence.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import _cpu, _reverse, tree
from jfed._base import _validate
from jfed._distributed import _explicit, _varying
from jfed._host import _machine
from jfed._jax import compatibility
from jfed._jax.equality.content import Traced
from jfed._programs import _executables, _fixed
from jfed._programs._probe import influence_each_other
from jfed._training import _labels, _linked
from jfed._user_code import _purity
from jfed.clients import lanes
from jfed.core import Algorithm, ClientMap, ClientWork, Cohort, Population, Shared, Tree, make_cohort
from jfed.local import client_rows
from jfed.run import _personal

Metrics = Callable[..., dict[str, tuple[jax.Array, jax.Array]]]


@_explicit.on_given_mesh
@_varying.named_on_any_types
def evaluate(metrics: Metrics, params: Tree, examples: Tree, *, batch_size: int = 256) -> dict[str, jax.Array]:
    """Evaluates a model on a set of examples: the mean of each metric, exact for a short last batch too.

    `metrics` are `(params, batch) -> {name: (total [B, ...], count [B, ...])}`; `examples` have leaves [E, ...].

    >>> examples = {"guess": jnp.array([[1, 0], [1, 1], [0, 0]]), "y": jnp.array([[1, 0], [1, 0], [1, 1]])}
    >>> def accuracy(params, batch):  # of positions, [B, T]
    ...     return {"accuracy": (batch["guess"] == batch["y"], jnp.ones(batch["y"].shape))}
    >>> print(evaluate(accuracy, (), examples, batch_size=2))
    {'accuracy': Array(0.5, dtype=float32)}
    """
    _validate.at_least_one("evaluate", "batch_size", batch_size, "a good start is 256")
    batch_size = _linked.at_once(examples, batch_size, by_client=False)
    now = as_now("evaluate", metrics, params, examples, batch_size)
    before = _validate.EXAMPLES.set(examples)
    try:
        return _executables.call(_evaluate, 2, now, batch_size, params, examples)
    finally:
        _validate.EXAMPLES.reset(before)


@functools.partial(jax.jit, static_argnums=(0, 1))
@_reverse.calling
def _evaluate(metrics: Traced, batch_size: int, params: Tree, examples: Tree) -> dict[str, jax.Array]:
    size = jax.tree.leaves(examples)[0].shape[0]

    def step(i: jax.Array, sums: dict) -> dict:
        place = i * batch_size + jnp.arange(batch_size)
        return _add(sums, metrics, params, examples, jnp.minimum(place, size - 1), place < size)

    sums, first = _first_sums("evaluate", metrics, is_one_batch=size == batch_size), 0
    if compatibility.checks_types():  # the metrics communicate, and the first batch gives the sums their types
        sums, first = step(jnp.int32(0), sums), 1
    return _means(jax.lax.fori_loop(first, -(-size // batch_size), step, sums))


@_explicit.on_given_mesh
@_varying.named_on_any_types
def evaluate_clients(
    metrics: Metrics,
    params: Tree,
    population: Population,
    *,
    batch_size: int = 32,
    client_map: ClientMap | None = None,
    personal: Callable[[Tree, jax.Array], Tree] | None = None,
    pooled: bool = False,
) -> dict[str, jax.Array]:
    """Evaluates one model, or each client's personal model, on each client's examples.

    Args:
      metrics: `(params, batch) -> {name: (total [B, ...], count [B, ...])}`.
      params: the model; with `personal`, usually the algorithm's state.
      population: the examples of each client.
      batch_size: examples at once.
      client_map: how the clients run.
      personal: `(params, id) -> the model of client id`, such as `algorithm.personal`.
      pooled: whether to return one number for each metric, the totals of all clients over their counts.

    Returns:
      `{name: [N]}`, NaN for a client without examples; with `pooled`, `{name: []}`.
    """
    _validate.at_least_one("evaluate_clients", "batch_size", batch_size, "a good start is 32")
    _validate.parts("evaluate_clients", population=population)
    batch_size, n = _linked.at_once(population.examples, batch_size), population.size.shape[0]
    metrics_for = _personal.by_model(lambda x: as_now("evaluate_clients", metrics, x, population.examples, batch_size))

    def sums_of(part: _personal.Part) -> dict[str, jax.Array]:
        static = metrics_for(part.model), batch_size, client_map, part.personal
        return _executables.call(_evaluate_clients, 4, *static, part.params, part.ids, population)

    sums = _personal.gathered(sums_of, _personal.parts("evaluate_clients", personal, params, n), n)
    return _means_of_clients(sums, pooled)


def _default_map() -> ClientMap:
    return lanes("auto" if _machine.on_accelerator() else 16)


@functools.partial(jax.jit, static_argnums=1)
def _means_of_clients(sums: dict[str, jax.Array], pooled: bool) -> dict[str, jax.Array]:
    return _means(tree.total(sums) if pooled else sums)


@functools.partial(jax.jit, static_argnums=range(4))
@_reverse.calling
def _evaluate_clients(
    metrics: Traced,
    batch_size: int,
    client_map: ClientMap | None,
    personal: Callable | None,
    params: Tree,
    ids: jax.Array | None,
    population: Population,
) -> dict[str, jax.Array]:
    def start_fn(shared: Shared, client: Cohort) -> tuple[Tree, dict]:
        model = () if personal is None else personal(shared.params, client.ids)
        return model, _first_sums("evaluate_clients", metrics)

    def step_fn(shared: Shared, client: Cohort, carry: tuple[Tree, dict], t: jax.Array) -> tuple[Tree, dict]:
        model, sums = carry
        rows = client_rows(client, t, batch_size)
        return model, _add(sums, metrics, shared.params if personal is None else model, shared.examples, *rows)

    work = ClientWork(
        steps=lambda size: -(-size // batch_size),
        start=start_fn,
        step=step_fn,
        finish=lambda shared, client, carry: (carry[1], ()),
    )
    cohort = make_cohort(population, jnp.arange(population.size.shape[0]) if ids is None else ids, steps=work.steps)
    shared = Shared(params, cohort.examples, key=jax.random.key(0), round=jnp.zeros((), jnp.int32))
    sums, _ = (client_map or _default_map())(work, shared, cohort._replace(examples=()))
    return sums


class Scores(NamedTuple):
    """One metric of all peers' models on the same examples."""

    each: jax.Array  # [n], of each peer's own model
    mean: jax.Array  # [] over peers
    lowest: jax.Array  # []
    highest: jax.Array  # []
    spread: jax.Array  # [] standard deviation over peers
    averaged: jax.Array  # [] of the average of all models


@_explicit.on_given_mesh
def evaluate_peers(
    metrics: Metrics,
    algorithm: Algorithm,
    state: Tree,
    examples: Tree,
    *,
    batch_size: int = 256,
    client_map: ClientMap | None = None,
) -> dict[str, Scores]:
    """Evaluates every peer's model, and the average of all models, on one set of examples.

    Without a server, only the peers' own models exist, so their metrics count. The average of all models often has
    better metrics; the difference shows the cost of the peers' disagreement. To evaluate each peer on its own examples,
    use `evaluate_clients` with `personal=algorithm.personal`.

    `algorithm` is a method of `jfed.gossip`; `metrics` and `examples` are those of `evaluate`.
    """
    from jfed import gossip  # imported here, so that programs without peers start sooner

    if not isinstance(state, gossip.PeersState | gossip.PairsState):
        raise ValueError(
            f"evaluate_peers(state of {type(state).__name__}): this function evaluates only the peers of a jfed.gossip "
            "method, and this state has none. Use run.evaluate for a global model, or run.evaluate_clients with "
            "personal= for personal models."
        )
    _validate.at_least_one("evaluate_peers", "batch_size", batch_size, "a good start is 256")
    n, size = (jax.tree.leaves(rows)[0].shape[0] for rows in (state.params, examples))
    all_peers = Population(examples, jnp.zeros(n, jnp.int32), jnp.full(n, size, jnp.int32))
    each = evaluate_clients(
        metrics, state, all_peers, batch_size=batch_size, client_map=client_map, personal=algorithm.personal
    )
    averaged = evaluate(metrics, algorithm.params(state), examples, batch_size=batch_size)
    return {
        name: Scores(x, jnp.mean(x), jnp.min(x), jnp.max(x), jnp.std(x), averaged[name]) for name, x in each.items()
    }


@_explicit.on_given_mesh
@_varying.named_on_any_types
def evaluate_adapted(
    metrics: Metrics,
    work: ClientWork,
    params: Tree,
    train: Population,
    test: Population,
    key: jax.Array,
    *,
    steps: int | None = None,
    batch_size: int = 32,
    client_map: ClientMap | None = None,
    personal: Callable[[Tree, jax.Array], Tree] | None = None,
    pooled: bool = False,
) -> dict[str, jax.Array]:
    """Evaluates a model on each client's test examples after the client has trained it on its own training examples.

    Per-FedAvg is evaluated in this way, after one local step, and so are models that each client fine-tunes. The
    training is always that of round 0: `local.scale_by_round` scales by `factor(0)`.

    Args:
      metrics: `(params, batch) -> {name: (total [B, ...], count [B, ...])}`.
      work: the local training; its carry must have a field `params`.
      params: the model; with `personal`, usually the algorithm's state.
      train: the examples to adapt on; a client without any is evaluated without training.
      test: the examples to evaluate on, of the same N clients.
      key: draws the batches of the training.
      steps: local steps of each client; by default those of `work`.
      batch_size: test examples at once.
      client_map: how the clients run.
      personal: `(params, id) -> the model from which client id starts`, such as `algorithm.personal`.
      pooled: whether to return one number for each metric, the totals of all clients over their counts.

    Returns:
      `{name: [N]}`, NaN for a client without test examples; with `pooled`, `{name: []}`.
    """
    _validate.at_least_one("evaluate_adapted", "batch_size", batch_size, "a good start is 32")
    if steps is not None:
        _validate.whole_number("evaluate_adapted", "steps", steps, "1 is usual")
    n = train.size.shape[0]
    if test.size.shape[0] != n:
        raise ValueError(
            f"evaluate_adapted(train of {n} clients, test of {test.size.shape[0]}): train and test have different "
            "numbers of clients. Give two populations with the same clients in the same order."
        )
    batch_size = _linked.at_once(test.examples, batch_size)
    metrics_for = _personal.by_model(lambda x: as_now("evaluate_adapted", metrics, x, test.examples, batch_size))

    def sums_of(part: _personal.Part) -> dict[str, jax.Array]:
        static = metrics_for(part.model), work, steps, batch_size, client_map, part.personal
        return _executables.call(_evaluate_adapted, 6, *static, part.params, part.ids, train, test, key)

    sums = _personal.gathered(sums_of, _personal.parts("evaluate_adapted", personal, params, n), n)
    return _means_of_clients(sums, pooled)


@functools.partial(jax.jit, static_argnums=range(6))
@_reverse.calling
def _evaluate_adapted(
    metrics: Traced,
    work: ClientWork,
    steps: int | None,
    batch_size: int,
    client_map: ClientMap | None,
    personal: Callable | None,
    params: Tree,
    ids: jax.Array | None,
    train: Population,
    test: Population,
    key: jax.Array,
) -> dict[str, jax.Array]:
    def as_seen(shared: Shared, client: Cohort) -> tuple[Shared, Cohort]:
        """Returns the round's inputs for `work`: the client's model and the training examples."""
        model = shared.params if personal is None else personal(shared.params, client.ids)
        return shared._replace(params=model, examples=shared.examples["train"]), client._replace(state=())

    def finish_fn(shared: Shared, client: Cohort, carry: Any) -> tuple[dict, tuple]:
        held_out = client._replace(**client.state)

        def evaluate_batch(batch: jax.Array, sums: dict) -> dict:
            rows = client_rows(held_out, batch, batch_size)
            return _add(sums, metrics, carry.params, shared.examples["test"], *rows)

        sums = _first_sums("evaluate_adapted", metrics)
        return jax.lax.fori_loop(0, -(-held_out.size // batch_size), evaluate_batch, sums), ()

    adapting = ClientWork(
        work.steps,
        start=lambda shared, client: work.start(*as_seen(shared, client)),
        step=lambda shared, client, carry, t: work.step(*as_seen(shared, client), carry, t),
        finish=finish_fn,
    )
    cohort = make_cohort(train, jnp.arange(train.size.shape[0]) if ids is None else ids, steps=work.steps)
    if steps is not None:
        cohort = cohort._replace(steps=jnp.where(cohort.size > 0, steps, 0).astype(jnp.int32))
    # The weight is 1 for every client, so that clients without training examples are evaluated too.
    clients = cohort._replace(
        examples=(),
        weight=jnp.ones(cohort.ids.shape),
        state=tree.take({"start": test.start, "size": test.size}, cohort.ids),
    )
    examples = {"train": train.examples, "test": test.examples}
    shared = Shared(params, examples, key, jnp.zeros((), jnp.int32))
    sums, _ = _cpu.with_kernels(client_map or _default_map())(adapting, shared, clients)
    return sums


def as_now(where: str, metrics: Metrics | Traced, params: Tree, examples: Tree, batch_size: int = 256) -> Traced:
    """Checks and traces metrics: `(params, batch, real [B]) -> {name: (total, count)}`, for `jit` to compare."""
    if isinstance(metrics, Traced):
        return metrics
    _validate.parts(where, metrics=metrics, params=params)
    if isinstance(examples, Population):
        raise ValueError(
            f"{where}(examples=Population): it needs arrays of examples, not a Population. Pass population.examples, "
            "or use run.evaluate_clients for a result per client."
        )
    lengths = {jnp.shape(leaf)[:1] for leaf in jax.tree.leaves(examples)}
    if len(lengths) != 1 or () in lengths:
        raise ValueError(
            f"{where}(examples): all arrays of the examples must have the same first dimension, but their first "
            f"dimensions are {lengths or 'missing'}. Give every array one row per example."
        )
    if lengths == {(0,)}:
        raise ValueError(f"{where}(examples of length 0): there is nothing to evaluate on. Give at least one example.")
    if hasattr(params, "_fields") and {"params", "round"} <= set(params._fields):
        raise ValueError(
            f"{where}(params={type(params).__name__}): this is the whole state of a method, not the model's "
            "parameters. To get the parameters, pass method.params(state)."
        )

    def with_real(params: Tree, batch: Tree, real: jax.Array) -> dict[str, Any]:
        with _validate.leaf_names(where, "metrics", batch):
            return _fixed.traced_once(metrics)(params, batch, real=real)

    def without(params: Tree, batch: Tree, _: jax.Array) -> dict[str, Any]:
        with _validate.leaf_names(where, "metrics", batch):
            return _fixed.traced_once(metrics)(params, batch)

    def traced() -> Traced:
        values = _cpu.with_kernels(with_real if _validate.takes(metrics, "real") else without)
        with _purity.tracing({"metrics": metrics}):
            now = Traced(values, params, batch_of(examples, batch_size), jax.ShapeDtypeStruct((batch_size,), bool))
        _check_pairs(where, now.result, batch_size)
        return now

    return _fixed.once(metrics, ("metrics", batch_size, _fixed.kinds(params, examples)), traced)


def batch_of(examples: Tree, batch_size: int) -> Tree:
    """The shapes of a batch of some examples."""
    return jax.eval_shape(lambda examples: tree.take(examples, jnp.zeros(batch_size, jnp.int32)), examples)


def _first_sums(where: str, metrics: Traced, *, is_one_batch: bool = False) -> dict[str, jax.Array]:
    """Sums [2] of totals and counts, which are 0; metrics in which examples influence each other are refused."""
    may_mix = is_one_batch or _validate.takes(metrics.function, "real")
    if not may_mix and influence_each_other(metrics.function, *metrics.shapes):
        raise ValueError(
            f"{where}(metrics): in these metrics the examples of a batch influence each other, so the result would "
            "depend on the batches and their padding. Compute each example independently, give run.evaluate all "
            "examples as one batch, or give the function an argument `real`, one bool per row, and ignore the rows "
            "where it is False."
        )
    return {name: jnp.zeros(2) for name in metrics.result}


def _check_pairs(where: str, values: Any, batch_size: int) -> None:
    """Raises a `ValueError` unless `values` are pairs of [B, ...] or single numbers, by name."""
    cure = (
        "The metrics function must return {name: (total, count)} with a total and a count for every example, as "
        "models.metrics(model) does."
    )
    if not isinstance(values, dict):
        raise ValueError(f"{where}(metrics): the metrics return a {type(values).__name__}, not a dict. {cure}")
    for name, pair in values.items():
        if not isinstance(pair, tuple | list) or len(pair) != 2:
            raise ValueError(f"{where}(metrics): the metric {name!r} is not a pair. {cure}")
        for what, x in zip(("total", "count"), pair, strict=True):
            if x.size != 1 and x.shape[0] != batch_size:
                raise ValueError(
                    f"{where}(metrics): the {what} of the metric {name!r} has shape {list(x.shape)} for a batch of "
                    f"{batch_size} examples. Return one entry per example, with shape [{batch_size}] or [{batch_size}, "
                    "...]."
                )
        total, count = pair
        if total.size != 1 != count.size and total.shape != count.shape:
            raise ValueError(
                f"{where}(metrics): the metric {name!r} has totals of shape {list(total.shape)} but counts of shape "
                f"{list(count.shape)}. Give totals and counts the same shape. To report a matrix, make each of its "
                "entries a separate metric."
            )


def _add(
    sums: dict[str, jax.Array], metrics: Traced, params: Tree, examples: Tree, row: jax.Array, real: jax.Array
) -> dict[str, jax.Array]:
    """Adds a batch to the sums [2] of totals and counts: the rows `row` [B] that `real` [B] marks."""
    values = metrics(params, tree.take(examples, row), real)
    return {name: sums[name] + jnp.stack([_labels.sum_of_real(x, real) for x in pair]) for name, pair in values.items()}


def _means(sums: dict[str, jax.Array]) -> dict[str, jax.Array]:
    """Divides totals by counts, from sums [..., 2]; NaN if the count is 0."""
    return {name: s[..., 0] / s[..., 1] for name, s in sums.items()}
