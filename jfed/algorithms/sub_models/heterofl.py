"""HeteroFL, FedRolex and federated dropout: clients train narrow sub-models, which are averaged by coordinate.

Diao et al. 2021, arXiv:2010.01264; Alam et al. 2022, arXiv:2212.01548; Caldas et al. 2018, arXiv:1812.07210. They
differ in which units a client holds. Sub-models are masks (`models.with_units`): results and counted bytes are those
of narrow models, but each client computes with whole arrays, and `deploy` sends these.

Notation: r the rate of a client, U units of a layer, K classes; t the round, from 0.
"""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import declare, messages, models, tree
from jfed._base import _validate
from jfed._training._summands import is_private
from jfed._training._traffic import Test
from jfed.algorithms._builder._at_client import running
from jfed.algorithms._declaring import after_training, declared
from jfed.algorithms.builder import Client, Forward, Server, Share, build
from jfed.algorithms.sub_models import _rates
from jfed.algorithms.sub_models._rates import Rates
from jfed.algorithms.sub_models.static_norm import measure_statistics
from jfed.core import Algorithm, ClientWork, Population, Tree
from jfed.models import submodels


def _measured(model: Any, params: Tree, population: Population) -> Tree:
    return measure_statistics(model, params, population)


@declare.method("HeteroFL", paper="Diao et al. 2021, arXiv:2010.01264", usual={"clip": 1.0}, before_test=_measured)
def heterofl(
    work: ClientWork,
    model: Any,
    *,
    rates: Rates = "a-b-c-d-e",
    dynamic: bool = False,
    scaler: bool = True,
    masked_loss: bool = True,
    draw_seed: int = 0,
    rescale: bool | None = None,
    **options: Any,
) -> Algorithm:
    """HeteroFL: a client of rate r trains the first `ceil(r U)` units of each hidden layer.

    Each coordinate becomes the plain mean over the clients that hold it; the others stay. The global model is the
    widest sub-model, so `init` sets the weights of all further units to 0. The authors clip gradients to norm 1, which
    is up to `work`, and usual in a comparison. A comparison reports their "global" accuracy; their "local" one masks
    the classes that a client lacks.

    Running statistics are sent and averaged too, where the authors keep none. They fit no width well, so a comparison
    calls `measure_statistics` before each test, and counts its bytes once; call it in a loop of your own too.

    Args:
      work: the local training.
      model: that of the work's loss; one of jfed's classifiers without GroupNorm, or one of `models.with_units`.
      rates: a list of numbers in (0, 1], or a text such as "1-0.5-0.25". The paper's letters a to e are 1 to 1/16, as
        in "a-c-e"; "a1-e4" has e four times. Clients take the entries in turn, so a list may have one for each.
      dynamic: whether each client draws one of the entries in each round instead.
      scaler: whether, in training, the output of each hidden dense layer and convolution is divided by r, taken
        relative to the largest rate.
      masked_loss: whether a client sets the logits of classes that it lacks to 0, and their weights in the head do not
        count in the mean. It reads labels beside the loss, so DP-SGD needs False.
      draw_seed: of the draws, which server and clients both know.
      rescale: whether, if the largest rate is below 1, `init` gives each kernel the variance for its fewer inputs,
        as if the widest sub-model had been initialised by itself. By default it does unless the parameters
        are trained, which shows in arrays that start as constants, such as biases; without these, give False.
      **options: those of `federated`, except `server` and `aggregator`. Under a privacy budget, the server divides by
        the expected share of clients that hold a coordinate.

    Returns:
      The method.
    """
    layers, levels = submodels.layers_of("heterofl", model), _rates.levels("heterofl", rates)
    plan = _Plan("heterofl", layers, levels, max(levels), "first", dynamic, scaler, masked_loss, draw_seed)
    method = _on_sub_models(work, model, plan, options)

    if rescale is None and max(levels) < 1:
        _note_rescaling(max(levels))

    def init_fn(params: Tree) -> Tree:
        if (rescale or rescale is None) and max(levels) < 1:
            counts = _rates.counts(max(levels), submodels.widths(layers, params))
            scaled = submodels.as_if_narrow(layers, params, counts)
            params = scaled if rescale else tree.select(_is_untrained(model, params), scaled, params)
        widest = _rates.first_units([max(levels)], 0, submodels.widths(layers, params))
        return method.init(submodels.masked(params, submodels.masks(layers, params, widest)))

    return method._replace(init=init_fn)


@declare.method("FedRolex", paper="Alam et al. 2022, arXiv:2212.01548", usual={"clip": 1.0}, before_test=_measured)
def fedrolex(
    work: ClientWork,
    model: Any,
    *,
    rates: Rates = "a-b-c-d-e",
    units: str = "rolling",
    dynamic: bool = False,
    scaler: bool = True,
    masked_loss: bool = True,
    draw_seed: int = 0,
    **options: Any,
) -> Algorithm:
    """FedRolex: a client of rate r trains `ceil(r U)` units of each hidden layer, from unit t on and wrapping around.

    So all units are trained, also if no client can hold the global model. Each coordinate becomes the plain mean over
    the clients that hold it; the others stay. The window of the authors' code moves the other way. In most biases and
    in the head, that code also weighs a client by a count of updates that grows within the round.

    Running statistics are sent and averaged too, where the authors keep none. They fit no width well, so a comparison
    calls `measure_statistics` before each test, and counts its bytes once; call it in a loop of your own too.

    Args:
      work: the local training.
      model: that of the work's loss; one of jfed's classifiers without GroupNorm, or one of `models.with_units`.
      rates: a list of numbers in (0, 1], or a text such as "1-0.5-0.25". HeteroFL's letters a to e are 1 to 1/16, as
        in "a-c-e"; "a1-e4" has e four times. Clients take the entries in turn, so a list may have one for each.
      units: "rolling"; or "random", which is federated dropout: new units for each client, round and layer.
      dynamic: whether each client draws one of the entries of `rates` in each round instead.
      scaler: whether, in training, the output of each hidden dense layer and convolution is divided by r.
      masked_loss: whether a client sets the logits of classes that it lacks to 0, and their weights in the head do not
        count in the mean. It reads labels beside the loss, so DP-SGD needs False.
      draw_seed: of the draws, which server and clients both know.
      **options: those of `federated`, except `server` and `aggregator`. Under a privacy budget, the server divides by
        the expected share of clients that hold a coordinate.

    Returns:
      The method.
    """
    if units not in ("rolling", "random"):
        raise ValueError(f"fedrolex(units={units!r}): choose 'rolling', or 'random' for federated dropout.")
    layers, levels = submodels.layers_of("fedrolex", model), _rates.levels("fedrolex", rates)
    plan = _Plan("fedrolex", layers, levels, 1.0, units, dynamic, scaler, masked_loss, draw_seed)
    return _on_sub_models(work, model, plan, options)


def _is_untrained(model: Any, params: Tree) -> jax.Array:
    """Whether the arrays that are the same in any initial model, such as biases, still have these values."""
    first, second = (model.init(jax.random.key(seed)) for seed in (0, 1))
    unmoved = jax.tree.map(lambda x, a, b: jnp.array_equal(x, a) | ~jnp.array_equal(a, b), params, first, second)
    return jnp.all(jnp.array(jax.tree.leaves(unmoved)))


@functools.cache
def _note_rescaling(rate: float) -> None:
    messages.note(
        f"heterofl rescales freshly initialised weights to suit the widest sub-model, which has {rate:g} of the full "
        "width. Give rescale=False to keep the weights unchanged."
    )


class _Plan(NamedTuple):
    """Who trains which units, and how."""

    where: str
    layers: submodels.Layers
    levels: list[float]
    global_rate: float
    units: str  # "first", "rolling" or "random"
    dynamic: bool
    scaler: bool
    masked_loss: bool
    draw_seed: int

    def keys(self, i: jax.Array, t: jax.Array) -> jax.Array:
        """The keys of the rate and of the units of client i in round t."""
        return jax.random.split(jax.random.fold_in(jax.random.fold_in(jax.random.key(self.draw_seed), t), i))

    def level(self, i: jax.Array, t: jax.Array) -> jax.Array:
        """The place of its rate in `levels`."""
        if self.dynamic:
            return jax.random.randint(self.keys(i, t)[0], (), 0, len(self.levels), jnp.int32)
        return i % len(self.levels)

    def held(self, params: Tree, i: jax.Array, t: jax.Array) -> dict[str, jax.Array]:
        """Its units, [U] bool for each layer."""
        first = _rates.first_units(self.levels, self.level(i, t), submodels.widths(self.layers, params))
        if self.units == "rolling":
            return {name: jnp.roll(first[name], t) for name in first}
        if self.units == "random":
            keys = jax.random.split(self.keys(i, t)[1], len(first))
            return {name: jax.random.permutation(key, first[name]) for name, key in zip(first, keys, strict=True)}
        return first

    def shares(self, params: Tree, t: jax.Array) -> Tree:
        """The expected share of the clients of round t that hold each coordinate, which is public."""
        masks = []
        for level in range(len(self.levels)):
            first = _rates.first_units(self.levels, level, submodels.widths(self.layers, params))
            held = {name: jnp.roll(x, t) for name, x in first.items()} if self.units == "rolling" else first
            masks.append(submodels.masks(self.layers, params, held))
        shares = jax.tree.map(lambda x, *each: jnp.broadcast_to(sum(each) / len(each), x.shape), params, *masks)
        return jax.tree.map(lambda x: jnp.full_like(x, x.mean()), shares) if self.units == "random" else shares


class _SubModel(NamedTuple):
    """What a client trains in a round."""

    held: dict[str, jax.Array]
    rate: jax.Array  # relative to the global model
    classes: jax.Array | None  # [K] bool, for the masked loss


def _on_sub_models(work: ClientWork, model: Any, plan: _Plan, options: dict[str, Any]) -> Algorithm:
    where, layers = plan.where, plan.layers
    _validate.flags(where, dynamic=plan.dynamic, scaler=plan.scaler, masked_loss=plan.masked_loss)
    _validate.whole_number(where, "draw_seed", plan.draw_seed, "0 is usual")
    _validate.parts(where, work=work)
    if plan.masked_loss and work.by_example:
        raise ValueError(
            f"{where}(masked_loss=True): the mask depends on which labels a client has, which DP-SGD does not protect. "
            "Give masked_loss=False."
        )

    is_noisy = is_private(options.get("summed_as"))  # noise would drown a count for each coordinate

    def narrowed(params: Tree, held: dict[str, jax.Array]) -> Tree:
        return submodels.masked(params, submodels.masks(layers, params, held))

    def begin(got: Tree, client: Client) -> tuple[Tree, _SubModel]:
        held = plan.held(got, client.id, client.round)
        rate = tree.take(jnp.array(plan.levels), plan.level(client.id, client.round)) / plan.global_rate
        classes = client.label_counts(got) > 0 if plan.masked_loss else None
        return narrowed(got, held), _SubModel(held, rate, classes)

    def loss(batch: Forward, own: _SubModel) -> jax.Array:
        params = narrowed(batch.params, own.held)  # in each step, so that the other units get no gradient
        narrow = batch.at(submodels.scaled(layers, params, 1 / own.rate) if plan.scaler else params)
        if own.classes is None:
            return narrow.loss
        return narrow.loss_of(jnp.where(jnp.broadcast_to(own.classes, narrow.logits.shape), narrow.logits, 0))

    def up(first: Tree, last: Tree, own: _SubModel, client: Client) -> Tree:
        counted = submodels.masks(layers, first, own.held)
        if own.classes is not None:
            counted = _only_classes(model, first, counted, own.classes)
        change = jax.tree.map(lambda a, b, mask: jnp.where(mask, a - b, 0), first, last, counted)
        return change if is_noisy else Share(change, counted)

    def update(mean: Tree, params: Tree, state: Tree, server: Server) -> tuple[Tree, Tree]:
        if not is_noisy:
            return optax.tree.sub(params, mean.value), state
        shares = plan.shares(params, server.round)
        return jax.tree.map(
            lambda w, d, share: w - jnp.where(share > 0, tree.ratio(d, share), 0).astype(w.dtype), params, mean, shares
        ), state

    def nbytes(params: Tree, i: jax.Array, t: jax.Array) -> tuple[jax.Array, jax.Array]:
        widths = submodels.widths(layers, params)
        sizes = {rate: submodels.nbytes(layers, params, _rates.counts(rate, widths)) for rate in set(plan.levels)}
        table = np.array([sizes[rate] for rate in plan.levels], tree.number_of_bytes(tree.nbytes(params)).dtype)
        size = tree.take(table, plan.level(i, t))
        return size, size

    functions: dict[str, Any] = {"begin": begin, "loss": loss, "up": up, "update": update, "nbytes": nbytes}
    method = build(work, model, name=where, equal_weights=True, **functions, **options)
    if is_noisy:  # which refuses running statistics
        return method
    return declared(method, after_training("statistics of their batches", _sums_of_client, is_sent=tree.has_running))


def _sums_of_client(test: Test) -> Tree:
    """The shapes of what a client sends for `measure_statistics`: a sum for each running statistic, and a count."""
    return jax.eval_shape(lambda params: (tree.wide(running(params)), jnp.int32(0)), test.params)


def _only_classes(model: Any, params: Tree, masks: Tree, classes: jax.Array) -> Tree:
    """Takes the head's weights of other classes out of the masks."""
    models.dense_head(model, params)  # refuses a head whose outputs might not be the classes

    def one(path: tuple, mask: jax.Array) -> jax.Array:
        if not model.is_head(tree.name_of(path)):
            return mask
        _, outputs = submodels.places(submodels.layers_of("heterofl", model), mask)
        return mask & jnp.expand_dims(classes, [axis for axis in range(mask.ndim) if axis != outputs])

    return jax.tree.map_with_path(one, masks)
