"""Computes the metrics of `jfed.metrics`: the device collects all predictions, and the host scores them.

Only the predicted classes leave the device, unless a metric needs more. In a compiled program the host is called back.

Notation: N clients, E examples, B examples at once.
"""

import contextlib
import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import _cpu, tree
from jfed._base import _tangents, _validate
from jfed._distributed import _explicit, _varying
from jfed._host import _machine
from jfed._jax.equality.content import Traced
from jfed._programs import _executables, _fixed
from jfed._training import _labels, _linked
from jfed.core import ClientWork, Population, Shared, Tree, make_cohort
from jfed.metrics.named import Metric, by_name
from jfed.metrics.predictions import Predictions, decided, layout_of
from jfed.run import _personal
from jfed.run.evaluation import batch_of


def score(metrics: Any, model: Any, params: Tree, examples: Tree, *, batch_size: int = 256) -> dict[str, Any]:
    """Computes metrics such as AUC, F1 or Dice for a model on a set of examples.

    Args:
      metrics: a name of `metrics.NAMED`, a function as in `metrics.of`, or a list or a dict of these.
      model: a `models.Model`, or a function `(params, batch) -> outputs`.
      params: its parameters.
      examples: with inputs "x" and labels "y", [E, ...].
      batch_size: examples at once.

    Returns:
      One number for each metric.

    >>> examples = {"x": jnp.array([-2.0, 0.5, 0.5, 3.0]), "y": jnp.array([0, 0, 1, 1])}
    >>> print(*score(["auc", "f1"], lambda w, batch: w * batch["x"], 1.0, examples).values())
    0.875 0.8
    """
    if isinstance(examples, Population):
        raise ValueError(
            "score(examples=Population): it needs arrays of examples, not a Population. Pass population.examples, or "
            "use run.score_clients for a result per client."
        )
    sizes: Any = np.array([[0], [len(_labels_of("score(examples)", examples))]], np.int32)
    _validate.at_least_one("score", "batch_size", batch_size, "a good start is 256")
    return score_clients(metrics, model, params, Population(examples, *sizes), batch_size=batch_size, pooled=True)


@_varying.named_on_any_types
def score_clients(
    metrics: Any,
    model: Any,
    params: Tree,
    population: Population,
    *,
    personal: Callable[[Tree, jax.Array], Tree] | None = None,
    pooled: bool = False,
    batch_size: int = 32,
) -> dict[str, Any]:
    """Computes such metrics for one model, or for each client's personal model, on each client's examples.

    Args:
      metrics: a name of `metrics.NAMED`, a function as in `metrics.of`, or a list or a dict of these.
      model: a `models.Model`, or a function `(params, batch) -> outputs`.
      params: its parameters; with `personal`, usually the algorithm's state.
      population: the examples of each client. If its sizes are traced, clients must not share rows.
      personal: `(params, id) -> the model of client id`, such as `algorithm.personal`.
      pooled: whether to score the predictions of all clients together.
      batch_size: examples at once.

    Returns:
      `{name: [N]}`, with NaN where a metric is not defined, as the AUC of one class; with `pooled`, `{name: []}`.
    """
    _validate.at_least_one("score_clients", "batch_size", batch_size, "a good start is 32")
    _validate.parts("score_clients", population=population)
    named, rows = by_name(metrics), len(_labels_of("score_clients(population)", population.examples))
    batch_size = _linked.at_once(population.examples, batch_size, by_client=len(population.size) > 1)
    if _validate.is_concrete(population.size):
        sizes = np.asarray(population.size)
        # Rounded up, so that similar populations share a program.
        rows, batch_size = max(rows, int(sizes.sum())), min(batch_size, 2 ** max(int(sizes.max()) - 1, 0).bit_length())
    keeps_outputs = any(metric.reads != "classes" for metric in named.values())
    kept, shape = _predicted(model, personal, keeps_outputs, rows, batch_size, params, population)
    on_host = functools.partial(_scored, named, shape, pooled)
    if _validate.is_concrete((kept, population.size)):
        return on_host(kept, population.size)
    like = dict.fromkeys(named, jax.ShapeDtypeStruct(() if pooled else population.size.shape, jnp.result_type(float)))
    kept = _tangents.refused(
        kept,
        "score: the host computes these metrics outside of JAX, so they cannot be differentiated. Use run.evaluate for "
        "metrics that you want to differentiate.",
    )
    return jax.pure_callback(on_host, like, kept, population.size, vmap_method="sequential")


def adapted(work: ClientWork) -> Callable[[tuple[Tree, Population, jax.Array], jax.Array], Tree]:
    """Makes `((params, train, key), id) -> params`, the model that `evaluate_adapted` tests for a client."""

    def personal(given: tuple[Tree, Population, jax.Array], i: jax.Array) -> Tree:
        params, train, key = given
        client = tree.take(make_cohort(train, i[None], steps=work.steps)._replace(examples=()), jnp.int32(0))
        shared = Shared(params, train.examples, key, jnp.zeros((), jnp.int32))
        first = work.start(shared, client)
        return jax.lax.fori_loop(0, client.steps, lambda t, carry: work.step(shared, client, carry, t), first).params

    return personal


def _labels_of(where: str, examples: Tree) -> Any:
    if not isinstance(examples, Mapping) or "y" not in examples:
        raise ValueError(f"{where}: the examples have no labels. Make them a dict with the labels under 'y'.")
    return examples["y"]


@_explicit.on_given_mesh
def _predicted(
    model: Any,
    personal: Callable | None,
    keeps_outputs: bool,
    rows: int,
    batch_size: int,
    params: Tree,
    population: Population,
) -> tuple[dict[str, jax.Array], tuple[int, ...]]:
    """The arguments of `Predictions` for all clients, one after another, and the shape of an example's outputs."""
    outputs_of = functools.partial(_labels.predict, model.apply) if hasattr(model, "apply") else model
    shapes = []

    def kept_of(params: Tree, batch: Tree) -> dict[str, jax.Array]:
        outputs, y = outputs_of(params, batch), batch["y"]
        if not hasattr(outputs, "shape"):
            raise ValueError(
                f"The model cannot be scored, since it returns a {type(outputs).__name__}. Let it return one array of "
                "logits."
            )
        shapes.append(outputs.shape[1:])
        if keeps_outputs:
            return {"y": y, "outputs": tree.wide(outputs)}
        return {"y": y, "classes": decided(outputs, layout_of(y.shape, outputs.shape))}

    @_personal.by_model
    def traced(one: Tree) -> tuple[Traced, tuple[int, ...]]:
        question = "outputs", keeps_outputs, batch_size, _fixed.kinds(one, population.examples)
        batch = functools.partial(batch_of, population.examples, batch_size)
        return _fixed.once(model, question, lambda: (Traced(kept_of, one, batch()), shapes[0]))

    kept: dict[str, jax.Array] = {}
    for part in _personal.parts("score_clients", personal, params, len(population.size)):
        now, shape = traced(part.model)
        _check_memory(tree.nbytes(now.result) // batch_size * rows)
        kept = kept or {name: jnp.zeros((max(rows, 1), *x.shape[1:]), x.dtype) for name, x in now.result.items()}
        ids = np.arange(len(population.size), dtype=np.int32) if part.ids is None else part.ids
        kept = _executables.call(_collect, 2, now, part.personal, part.params, ids, population, kept)
    return kept, shape


@functools.partial(jax.jit, static_argnums=(0, 1))
def _collect(
    kept_of: Traced, personal: Callable | None, params: Tree, ids: jax.Array, population: Population, kept: Tree
) -> Tree:
    """Writes the predictions of some clients into `kept`."""
    batch_size, ends = len(kept_of.result["y"]), jnp.cumsum(population.size)

    def of_client(kept: Tree, i: jax.Array) -> tuple[Tree, None]:
        model = params if personal is None else _cpu.with_kernels(personal)(params, i)
        size = jnp.take(population.size, i, fill_value=0)

        def of_batch(t: jax.Array, kept: Tree) -> Tree:
            place = t * batch_size + jnp.arange(batch_size)
            batch = tree.take(population.examples, population.start[i] + jnp.minimum(place, size - 1))
            row = jnp.where(place < size, ends[i] - size + place, len(kept["y"]))
            return tree.put(kept, row, _cpu.with_kernels(kept_of)(model, batch))

        return jax.lax.fori_loop(0, -(-size // batch_size), of_batch, kept), None

    return jax.lax.scan(of_client, kept, ids)[0]


def _scored(named: Mapping[str, Metric], shape: tuple[int, ...], pooled: bool, kept: Tree, sizes: Any) -> dict:
    kept, ends = jax.tree.map(np.asarray, kept), np.cumsum(np.asarray(sizes))
    if ends[-1] > len(kept["y"]):
        raise ValueError(
            "score_clients(population): the clients of this population share rows, which is not supported when the "
            "population is an argument of a jitted function. Let that function close over the population, or call "
            "score_clients outside of jit."
        )
    everyone = Predictions(**{name: x[: ends[-1]] for name, x in kept.items()}, shape=shape)
    if pooled:
        return {name: np.float64(metric.of_predictions(everyone)) for name, metric in named.items()}
    values = {name: np.full(len(ends), np.nan) for name in named}
    for i, found in enumerate(map(everyone.between, [0, *ends], ends)):
        for name, metric in named.items():
            with contextlib.suppress(ValueError):  # a user's function may refuse a client that lacks a class
                values[name][i] = metric.of_predictions(found)
    for name, metric in named.items():
        if np.isnan(values[name]).all():
            metric.of_predictions(everyone)  # raises the error again if it has another cause
    return values


def _check_memory(nbytes: int) -> None:
    if 8 * nbytes > _machine.host_memory():  # the host makes several copies in float64
        raise ValueError(
            f"score: the predictions would take {nbytes / 1e9:.1f} GB, more than the limit of an eighth of this "
            "machine's RAM. Score fewer examples, or choose a metric that needs only the predicted classes, such as f1 "
            "or dice."
        )
