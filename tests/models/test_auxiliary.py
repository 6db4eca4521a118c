"""The losses that a flax module sows are added in training, as in a plain loop of flax and optax."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from helpers.cases import cases
from helpers.own_models import assert_close, method_of, trained
from helpers.small_comparisons import compared
from helpers.steps import in_a_step

from jfed import algorithms, clients, data, experiment, local, models, run, sampling
from jfed.models._inner import auxiliary

KEY, RNG = jax.random.key(0), np.random.default_rng(0)
X, Y = RNG.normal(size=(8, 4)).astype("float32"), np.arange(8) % 3
BATCH, SGD = {"x": X, "y": Y}, optax.sgd(0.1)


class Experts(nn.Module):
    collection: str

    @nn.compact
    def __call__(self, h, _):
        gates = nn.softmax(nn.Dense(2)(h))
        self.sow(self.collection, "balance", jnp.sum(gates.mean(0) ** 2))
        self.sow("intermediates", "balance_gates", gates)
        return h + jnp.einsum("be,bed->bd", gates, jnp.tanh(nn.DenseGeneral((2, 4))(h))), None


class Net(nn.Module):
    collection: str = "losses"

    @nn.compact
    def __call__(self, x):
        h, _ = Experts(self.collection, name="first")(x, None)
        axes = {"params": 0, self.collection: 0}
        loop = nn.scan(nn.remat(Experts), variable_axes=axes, split_rngs={"params": True}, length=2)
        return nn.Dense(3, name="head")(loop(self.collection, name="loop")(h, None)[0])


@functools.cache
def adapted():
    model = models.from_linen(Net(), X, head="head")
    return model, model.init(KEY)


@jax.jit
def in_flax(params, x=X, y=Y):
    """The mean cross-entropy and the sown sum."""
    logits, sown = Net().apply({"params": params}, x, mutable="losses")
    entropy = optax.softmax_cross_entropy_with_integer_labels(logits, y).mean()
    return entropy, sum(x.sum() for x in jax.tree.leaves(sown))


gradient_in_flax = jax.jit(jax.grad(lambda *given: sum(in_flax(*given))))


def after_steps(params, steps):
    """SGD on the mean gradient of the two halves of the batch."""
    for _ in range(steps):
        halves = [gradient_in_flax(params, x, y) for x, y in zip(np.split(X, 2), np.split(Y, 2), strict=True)]
        updates, _ = SGD.update(jax.tree.map(lambda a, b: (a + b) / 2, *halves), SGD.init(params))
        params = optax.apply_updates(params, updates)
    return params


def value_and_gradient(model, params):
    both = jax.value_and_grad(lambda params: models.cross_entropy(model)(params, BATCH, KEY).mean())
    return jax.jit(in_a_step(both))(params)


VARIANTS = {
    "plain": lambda model: model,
    "collection": lambda _: models.from_linen(Net("router"), X, losses=["router", "router/balance"]),
    "name": lambda _: models.from_linen(Net("intermediates"), X, losses="intermediates/balance"),
    "rematerialised": models.rematerialised,
    "float16": lambda model: models.mixed_precision(model, "float16"),
    "standardised": lambda model: models.standardised(model, 0.0, 1.0),
    "kernels": lambda model: models.Model(model.init, models.with_cpu_kernels(model.apply)),
    "own": lambda model: models.Model(model.init, jax.jit(lambda params, x, key: model.apply(params, x, key))),
}


@pytest.mark.parametrize("variant", VARIANTS)
def test_loss_and_gradient_are_those_of_flax(variant):
    model, params = adapted()
    model = VARIANTS[variant](model)
    jax.eval_shape(models.cross_entropy(model), params, BATCH, KEY)  # a cached trace must not hide the loss
    expected = sum(in_flax(params)), gradient_in_flax(params)
    assert_close(value_and_gradient(model, params), expected, 5e-3 if variant == "float16" else 1e-5)


def test_lora_trains_by_the_sown_loss():
    part = models.lora(*adapted(), rank=2, at="first/Dense_0")
    expected = jax.value_and_grad(lambda params: sum(in_flax(part.merged(params))))(part.init(KEY))
    assert_close(value_and_gradient(part, part.init(KEY)), expected)


def test_evaluation_leaves_it_out():
    model, params = adapted()
    total, _ = models.metrics(model)(params, BATCH)["loss"]
    assert_close([total.mean(), models.cross_entropy(model)(params, BATCH).mean()], [in_flax(params)[0]] * 2)
    assert models.with_auxiliary_loss(model.apply)(params, X)[1] == 0


def test_a_loss_of_ones_own_gets_the_sum():
    model, params = adapted()
    logits, sown = jax.jit(models.with_auxiliary_loss(model.apply))(params, X, KEY)
    assert_close((models.cross_entropy_of(logits, Y).mean(), sown), in_flax(params))


def test_the_mean_of_totals_and_counts_rises_by_the_sum():
    total, count = auxiliary.added((jnp.array([6.0, 0.0]), jnp.array([3, 0])), jnp.float32(0.5))
    assert total.sum() / count.sum() == 2.5


def test_a_module_with_statistics_may_sow_only_in_training():
    class Normalised(nn.Module):
        @nn.compact
        def __call__(self, x, train):
            if train:
                self.sow("losses", "constant", 2.0)
            return nn.BatchNorm(not train)(nn.Conv(4, (1,))(x[:, None])[:, 0])

    model, without = (models.from_linen(Normalised(), X, losses=losses) for losses in (None, ()))
    value, gradient = value_and_gradient(without, model.init(KEY))
    assert_close(value_and_gradient(model, model.init(KEY)), (value + 2, gradient))


class Penalty(nnx.Variable):
    pass


class Penalised(nnx.Module):
    def __init__(self, kind, rngs):
        self.kind, self.head = kind, nnx.Linear(4, 3, rngs=rngs)

    @nnx.remat
    def __call__(self, x):
        logits = self.head(x)
        for power in (1, 2):
            self.sow(self.kind, "size", jnp.mean(logits**power))
        return logits


UNNAMED = pytest.param(None, marks=pytest.mark.filterwarnings("ignore:.*outside of 'nnx.capture"))


@pytest.mark.parametrize("losses", [Penalty, "intermediates/size", "intermediates", UNNAMED])
def test_nnx_sows_too(losses):
    kinds = {Penalty: Penalty, None: nnx.variable_type_from_name("losses", allow_register=True)}
    model = models.from_nnx(
        lambda rngs: Penalised(kinds.get(losses, nnx.Intermediate), rngs), head="head", losses=losses
    )

    def by_hand(params):
        logits = X @ params["head"]["kernel"] + params["head"]["bias"][None]
        sown = jnp.mean(logits + logits**2)
        return optax.softmax_cross_entropy_with_integer_labels(logits, Y).mean() + sown, sown

    params = model.init(KEY)
    (value, sown), gradient = jax.value_and_grad(by_hand, has_aux=True)(params)
    assert_close(value_and_gradient(model, params), (value, gradient))
    assert_close(models.with_auxiliary_loss(model.features_and_logits)(params, X, KEY)[1], sown)


def test_scanned_layers_of_nnx_sow_too():
    class Scanned(nnx.Module):
        def __init__(self, rngs):
            self.layers = nnx.vmap(lambda key: Penalised(Penalty, nnx.Rngs(key)))(jax.random.split(rngs(), 2))

        def __call__(self, x):
            return nnx.scan(lambda x, layer: (x, layer(x)))(x, self.layers)[1]

    model = models.from_nnx(Scanned, losses=Penalty)
    logits, sown = models.with_auxiliary_loss(model.apply)(model.init(KEY), X, KEY)
    assert_close(sown, 2 * jnp.mean(logits + logits**2))


def test_a_loss_that_would_be_lost_is_refused():
    model, params = adapted()
    with pytest.raises(ValueError, match="losses='router'"):
        models.from_linen(Net("router"), X)
    with pytest.raises(ValueError, match="nothing named 'balanse'"):
        value_and_gradient(models.from_linen(Net(), X, losses="losses/balanse"), params)
    for mapped in (jax.vmap, lambda function: functools.partial(jax.lax.map, function)):
        with pytest.raises(ValueError, match="cannot collect that loss"):
            models.with_auxiliary_loss(mapped(lambda x: model.apply(params, x, KEY)))(X[None])


@pytest.mark.parametrize("axes", cases("data pipe", further=["data", "pipe", "data pipe tensor"]))
def test_a_mesh_trains_as_a_plain_loop(axes):
    model, params = adapted()
    method = method_of(model, BATCH, dict.fromkeys(axes.split(), 2), SGD)
    state, _ = trained(method, method.init(params), BATCH)
    assert_close(method.params(state), after_steps(params, 3))


LOSSES = {"logits": lambda batch, _: batch.loss, "layers": lambda batch, _: batch.loss_of(batch.layers["head"].output)}


@pytest.mark.parametrize("reads", LOSSES)
def test_a_built_method_trains_as_a_plain_loop(reads):
    model, params = adapted()
    work = local.sgd(models.cross_entropy(model), SGD, batch_size=4, epochs=1)
    method = algorithms.build(work, model, loss=LOSSES[reads], client_map=clients.lanes(2))
    sampler, population = sampling.uniform(2, steps=work.steps), data.population(BATCH, [4, 4])
    state, _ = run.scan_rounds(method, sampler, population, method.init(params), KEY, rounds=2)
    assert_close(method.params(state), after_steps(params, 2))


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"standardise": True, "precision": "bfloat16"}, {"tasks": [[0, 1], [2]]}], ids=str)
def test_a_comparison_trains_by_it(options, tmp_path):
    class Pulled(nn.Module):
        @nn.compact
        def __call__(self, x):
            self.sow("losses", "pull", (self.param("pulled", nn.initializers.zeros, (1,)) - 1) ** 2)
            return nn.Dense(3, name="head")(jnp.tanh(nn.Dense(4)(x)))

    model = models.from_linen(Pulled(), X, head="head")
    compared(["fedavg", "moon"], tmp_path, model=model, keep_models=True, **options)
    for method in ("fedavg", "moon"):
        _, params = experiment.load_model(tmp_path, method, model=model)
        assert params["pulled"] > 0.05
