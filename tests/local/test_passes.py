"""A loss with several forward passes changes running statistics by the mean of the passes' changes."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from helpers.cases import cases
from helpers.steps import in_a_step
from jax.sharding import PartitionSpec

from jfed import mesh, models, parallel, statistics, tree
from jfed._base import _tracing
from jfed._base._running import in_step
from jfed.local.gradients import Batch, mean_of, of_loss
from jfed.statistics import Running

KEY = jax.random.key(0)
VIEWS = jnp.array([[1.0, 2.0], [4.0, 10.0], [7.0, 0.0]])
PARAMS = {"w": jnp.ones(2), "a": Running(jnp.full(2, 20.0)), "b": Running(jnp.full(2, 30.0))}


def forward(params, x, layers="ab"):
    """As in flax, the statistics of a layer that is not used are measured as unchanged."""
    old = {name: params[name].value for name in "ab"}
    return statistics.measure(x @ params["w"], old, old | dict.fromkeys(layers, x))


compiled = jax.jit(forward)
PASSES = {
    "in turn": lambda params: sum(forward(params, x) for x in VIEWS),
    "compiled": lambda params: sum(compiled(params, x) for x in VIEWS),
    "vmap": lambda params: jax.vmap(lambda x: forward(params, x))(VIEWS).sum(),
    "scan": lambda params: jax.lax.map(lambda x: forward(params, x), VIEWS).sum(),
    "remat": lambda params: sum(jax.checkpoint(forward)(params, x) for x in VIEWS),
    "cond": lambda params: sum(jax.lax.cond(x[0] > 0, forward, lambda *_: 0.0, params, x) for x in [*VIEWS, -VIEWS[0]]),
}


def gradient_of(total):
    return jax.jit(in_a_step(tree.sum_and_gradient(lambda params: (total(params), None))))(PARAMS)[1]


@pytest.mark.parametrize("name", PASSES)
def test_statistics_take_the_mean_of_the_passes_and_weights_their_sum(name):
    gradient = gradient_of(PASSES[name])
    np.testing.assert_allclose(gradient["a"].value, 20 - VIEWS.mean(0))
    np.testing.assert_allclose(gradient["w"], VIEWS.sum(0))


def test_a_pass_counts_only_for_the_layers_that_it_uses_and_only_if_it_is_differentiated():
    def total(params):
        teacher = jax.lax.stop_gradient(forward(params, VIEWS[2]))
        return forward(params, VIEWS[0]) + forward(params, VIEWS[1], "a") + teacher

    gradient = gradient_of(total)
    np.testing.assert_allclose(gradient["a"].value, 20 - VIEWS[:2].mean(0))
    np.testing.assert_allclose(gradient["b"].value, 30 - VIEWS[0])


def test_a_single_pass_has_the_program_of_jax():
    def once(params):
        old = params["a"].value
        return statistics.measure(VIEWS[0] @ params["w"], old, 0.9 * old + 0.1 * VIEWS[0])

    def program(vjp):
        with in_step(), _tracing.changed(pulls_statistics="sums"):  # as in a round, without the labels of a check
            return str(jax.make_jaxpr(lambda params: vjp(jax.jit(once), params)[1](1.0))(PARAMS))

    assert program(statistics.vjp) == program(jax.vjp)


@pytest.mark.slow
def test_workers_on_devices_take_the_mean_of_their_passes():
    def loss(params, batch, key):
        return forward(params, batch[0]) + forward(params, 3 * batch[0])

    method = parallel.data_parallel(loss, optax.sgd(0.1), workers=mesh.make((2,), ("data",)), separate=True)
    state, _ = method.round(method.init(PARAMS), VIEWS[:2], KEY)
    np.testing.assert_allclose(method.params(state)["a"].value, 2 * VIEWS[:2].mean(0))


@pytest.mark.parametrize("axis", cases("data", further=["pipe"]))
def test_a_layered_model_takes_the_mean_over_passes_microbatches_and_devices(axis):
    def layer(params, h):
        old = params["seen"].value
        return sum(statistics.measure(h * params["w"], old, jnp.float32(new)) for new in (1, 3))

    def init(key):
        shapes = {"enter": (), "blocks": (2,), "leave": ()}
        return {name: {"w": jnp.ones(x), "seen": Running(jnp.full(x, 9.0))} for name, x in shapes.items()}

    model = parallel.Layered(
        init=init,
        split=lambda params: parallel.Parts(**params),
        join=lambda parts: parts._asdict(),
        specs=parallel.Parts(*[{"w": PartitionSpec(), "seen": Running(PartitionSpec())}] * 3),
        functions=lambda axes: parallel.Functions(layer, layer, lambda params, h, batch: layer(params, h)),
        check=lambda sizes: None,
        layers=2,
    )
    method = parallel.on_mesh(model, optax.sgd(0.1), mesh=mesh.make((2,), (axis,)), microbatches=2)
    state, _ = jax.jit(method.round)(method.init(init(KEY)), jnp.ones(4), KEY)
    for part in method.params(state).values():
        np.testing.assert_allclose(part["seen"].value, 2.0)


class Normalising(linen.Module):
    @linen.compact
    def __call__(self, x, train):
        return linen.Dense(3)(linen.BatchNorm(not train, momentum=0.1)(x).mean((1, 2)))


def of_nnx(rngs):
    return nnx.Sequential(nnx.BatchNorm(3, momentum=0.1, rngs=rngs), nnx.Linear(3, 3, rngs=rngs))


IMAGES = jnp.asarray(np.random.default_rng(0).normal(size=(4, 8, 8, 3)), jnp.float32)
MODELS = {
    "nnx": lambda: models.from_nnx(of_nnx, head="layers/1"),
    "linen": lambda: models.from_linen(Normalising(), IMAGES, head="Dense_0"),
    "resnet": lambda: models.resnet(10, (8, 8, 3), norm="batch"),
}


@pytest.mark.parametrize("name", cases("nnx", further=["linen", "resnet"]))
def test_a_second_pass_for_features_measures_what_one_pass_does(name):
    model = MODELS[name]()

    def once(params, x, key, real):
        return jnp.sum(model.apply(params, x, key, real).reshape(4, -1) ** 2, 1)

    def twice(params, x, key, real):
        features, _ = model.features_and_logits(params, x, key, real)
        return once(params, x, key, real) + jnp.sum(features.reshape(4, -1) ** 2, 1)

    def changes(loss):
        batch = Batch(IMAGES, jnp.arange(4) < 3, KEY)
        step = in_a_step(lambda params: mean_of(of_loss(loss)(None, None, params, lambda ahead: batch)))
        gradient = jax.jit(step)(params)
        nodes = filter(statistics.is_running, jax.tree.leaves(gradient, is_leaf=statistics.is_running))
        return np.concatenate(jax.tree.leaves(list(nodes)))

    params = model.init(KEY)
    np.testing.assert_allclose(changes(twice), changes(once), rtol=1e-4, atol=1e-6)
