"""An Equinox module trains as in a plain loop of Equinox, with its fixed arrays, flags and counters."""

import chex
import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen
from helpers.cases import cases
from helpers.mesh_axes import mesh_of
from helpers.steps import in_a_step

from jfed import algorithms, data, local, models, parallel, sampling

KEY = jax.random.key(3)
RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(7, 4)).astype(np.float32), RNG.integers(0, 3, 7).astype(np.int32)


class Net(eqx.Module):
    mlp: eqx.nn.MLP
    norm: eqx.nn.BatchNorm
    order: jax.Array
    is_kept: np.ndarray
    around: object = eqx.field(static=True)

    def __init__(self, key, mode="ema", around=lambda f: f):
        self.mlp = eqx.nn.MLP(3, 3, 5, 1, key=key)
        self.norm = eqx.nn.BatchNorm(4, "examples", momentum=0.5, mode=mode)
        self.order, self.is_kept, self.around = jnp.array([3, 1, 0, 2]), np.array([True, True, False, True]), around

    def __call__(self, x, state):
        x, state = self.around(lambda x, state: self.norm(x, state))(x[self.order], state)
        return self.mlp(x[self.is_kept]), state


def batched(module, x, state):
    return jax.vmap(module, (0, None), (0, None), axis_name="examples")(x, state)


@pytest.mark.parametrize(
    ("mode", "around"),
    [("ema", jax.jit), ("batch", jax.checkpoint), pytest.param("batch", lambda f: f, marks=pytest.mark.slow)],
)
def test_a_client_with_a_short_last_batch_trains_and_predicts_as_in_a_loop_of_equinox(mode, around):
    model = models.from_equinox(lambda key: Net(key, mode, around))
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=4, shuffle=False)
    method, cohort = algorithms.fedavg(work), sampling.full(steps=work.steps)
    state, _ = method.round(method.init(model.init(KEY)), cohort(data.population({"x": X, "y": Y}, [7]), KEY, 0), KEY)

    def step(module, held, x, y):
        def loss(module):
            logits, new = batched(module, x, held)
            return optax.softmax_cross_entropy_with_integer_labels(logits, y).mean(), new

        gradient, new = eqx.filter_grad(loss, has_aux=True)(module)
        return eqx.apply_updates(module, optax.tree.scale(-0.1, gradient)), new

    module, held = eqx.nn.make_with_state(Net)(KEY, mode)
    for rows in slice(0, 4), slice(4, 7):
        module, held = step(module, held, X[rows], Y[rows])
    expected, _ = batched(eqx.nn.inference_mode(module), X, held)
    np.testing.assert_allclose(jax.jit(model.apply)(method.params(state), X), expected, rtol=1e-4, atol=1e-6)
    statistics = jax.tree.leaves(state.params["batch_stats"])
    chex.assert_trees_all_close(statistics, [np.float32(x) for x in jax.tree.leaves(held)], rtol=1e-4, atol=1e-6)


@pytest.mark.slow
def test_a_module_with_a_state_trains_on_a_mesh_as_on_one_device():
    model, batch = models.from_equinox(Net), {"x": X[:6], "y": Y[:6]}
    method = parallel.on_mesh(model, optax.sgd(1.0), mesh=mesh_of("automatic", data=2), batch=batch)
    first = model.init(KEY)
    state, _ = jax.jit(method.round)(method.init(first), batch, KEY)
    gradient = in_a_step(jax.grad(lambda params: models.cross_entropy(model)(params, batch, KEY).mean()))(first)
    expected = jax.tree.leaves(optax.tree.sub(first, gradient))
    chex.assert_trees_all_close(jax.tree.leaves(method.params(state)), expected, rtol=1e-4, atol=1e-6)


class InLinen(linen.Module):
    @linen.compact
    def __call__(self, x, train):
        return linen.BatchNorm(use_running_average=not train)(linen.Dense(3)(x))


@pytest.mark.parametrize("library", cases("linen", further=["equinox"]))
def test_statistics_that_the_devices_of_a_plain_shard_map_share_move_by_their_mean(library):
    model = models.from_linen(InLinen(), X) if library == "linen" else models.from_equinox(Net)
    params = model.init(KEY)

    def loss(params, x):
        return jnp.sin(model.apply(params, x, KEY)).mean()

    @jax.shard_map(mesh=mesh_of("automatic", data=2), in_specs=(jax.P(), jax.P("data")), out_specs=jax.P())
    def split(params, x):
        return jax.lax.pmean(loss(params, x), "data")

    found = jax.jit(in_a_step(jax.grad(split)))(params, X[:6])
    of_each = jax.jit(jax.vmap(in_a_step(jax.grad(loss)), (None, 0)))(params, X[:6].reshape(2, 3, 4))
    expected = [x.mean(0) for x in jax.tree.leaves(of_each)]
    chex.assert_trees_all_close(jax.tree.leaves(found), expected, rtol=1e-3, atol=1e-5)


def test_dropout_draws_for_each_example_and_stops_without_a_key():
    model = models.from_equinox(lambda key: eqx.nn.Sequential([eqx.nn.Dropout(0.5)]))
    params, x = model.init(KEY), jnp.ones((2, 64))
    first, second = model.apply(params, x, KEY)
    assert set(np.unique(first)) == {0, 2} and np.any(first != second)
    np.testing.assert_array_equal(model.apply(params, x), x)


class Pair(eqx.Module):
    weight: jax.Array
    function: object = eqx.field(static=True)

    def __call__(self, left, right, *, inference):
        return self.function(self.weight * left - right) + inference


@pytest.mark.parametrize("x", [(X[:, 0], X[:, 1]), {"right": X[:, 1], "left": X[:, 0]}])
def test_a_module_takes_several_inputs_and_is_told_of_inference(x):
    model = models.from_equinox(lambda key: Pair(jnp.array(2.0), lambda y: y**2))
    assert jax.tree.structure(model.init(KEY)) == jax.tree.structure(model.init(KEY))
    np.testing.assert_allclose(model.apply(model.init(KEY), x), (2 * X[:, 0] - X[:, 1]) ** 2 + 1, rtol=1e-6)


def test_batch_norm_in_a_compiled_loop_is_refused_since_padding_would_count():
    def looped(f):
        return lambda x, state: jax.lax.fori_loop(0, 2, lambda _, both: f(*both), (x, state))

    model = models.from_equinox(lambda key: Net(key, around=looped))
    with pytest.raises(ValueError, match="Call BatchNorm outside (scan|while)"):
        jax.eval_shape(model.apply, model.init(KEY), X, KEY, jnp.arange(7) < 5)


def test_a_module_in_place_of_its_maker_is_refused_with_the_cure():
    with pytest.raises(TypeError, match=r"write from_equinox\(lambda key"):
        models.from_equinox(eqx.nn.Linear(1, 1, key=KEY))


def test_a_sum_over_a_named_axis_is_refused_and_a_misspelt_variable_keeps_its_error():
    def predict(layer):
        model = models.from_equinox(lambda key: eqx.nn.Sequential([eqx.nn.Linear(2, 2, key=key), eqx.nn.Lambda(layer)]))
        return model.apply(model.init(KEY), np.ones((3, 2), np.float32))

    with pytest.raises(ValueError, match="sums over a named axis"):
        predict(lambda x: jax.lax.pmean(x, "batch"))
    with pytest.raises(NameError, match="misspelt"):
        predict(lambda x: misspelt)  # noqa: F821
