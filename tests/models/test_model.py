"""What every model promises, whatever it is made of; a new model joins by one row of ZOO."""

from typing import NamedTuple

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from helpers.float64 import enable_x64

from jfed import algorithms, data, local, models, run, sampling, tree
from jfed.models import Model, from_linen, from_nnx, from_pair

KEY = jax.random.key(0)


class Row(NamedTuple):
    model: Model
    x: tuple  # shape of three examples
    outputs: tuple  # shape of the predictions
    parameters: int  # counted by hand


def linen_net() -> linen.Module:
    return linen.Sequential([linen.Dense(4), linen.relu, linen.Dense(5)])


TEXT = {"embedding": 3, "hidden": 4}
ZOO = {
    "logistic_regression": Row(models.logistic_regression(60, 10), (3, 60), (3, 10), 60 * 10 + 10),
    "two_nn": Row(models.two_nn(), (3, 28, 28, 1), (3, 10), 199_210),
    "fedavg_cnn": Row(models.fedavg_cnn(), (3, 28, 28, 1), (3, 10), 1_663_370),
    "lenet_gn": Row(models.lenet_gn(), (3, 28, 28, 1), (3, 10), 114_410),
    "resnet20": Row(models.resnet20(), (3, 32, 32, 3), (3, 10), 269_722),
    "vgg11": Row(models.vgg11(), (3, 32, 32, 3), (3, 10), 9_231_114),
    "mobilenet_v2": Row(models.mobilenet_v2(), (3, 32, 32, 3), (3, 10), 3_504_872 - 990 * 1281),
    "vit": Row(models.vit(width=6, depth=1), (3, 32, 32, 3), (3, 10), (12 * 6 + 13 + 49 + 1 + 65 + 2) * 6 + 70),
    "pfllib_cnn": Row(models.pfllib_cnn(), (3, 28, 28, 1), (3, 10), 582_026),
    "tff_cnn": Row(models.tff_cnn(), (3, 28, 28, 1), (3, 10), 1_199_882),
    "lenet5": Row(models.lenet5(), (3, 28, 28, 1), (3, 10), 44_426),
    "char_lstm": Row(
        models.char_lstm(11, **TEXT), (3, 6), (3, 6, 11), 11 * 3 + (3 + 4 + 1) * 16 + (4 + 4 + 1) * 16 + 5 * 11
    ),
    "char_gru": Row(models.char_gru(11, **TEXT), (3, 6), (3, 6, 11), 11 * 3 + (3 + 4 + 1) * 12 + 5 * 11),
    "transformer": Row(
        models.transformer(11, width=8, layers=1, heads=2, context=9, dropout=0.5),
        (3, 6),
        (3, 6, 11),
        (12 * 8 + 13) * 8 + (2 * 11 + 9 + 2) * 8 + 11,
    ),
    "linen": Row(from_linen(linen_net(), jnp.ones((1, 6))), (3, 6), (3, 5), 6 * 4 + 4 + 4 * 5 + 5),
    "nnx": Row(from_nnx(lambda rngs: nnx.Linear(6, 5, rngs=rngs)), (3, 6), (3, 5), 6 * 5 + 5),
    "pair": Row(from_pair(lambda key: jax.random.normal(key, (6, 5)), lambda w, x: x @ w), (3, 6), (3, 5), 30),
}


@pytest.mark.parametrize("name", ZOO)
def test_a_model_has_plain_float32_parameters_as_counted_by_hand_and_predictions_of_the_stated_shape(name):
    row = ZOO[name]
    params = jax.eval_shape(row.model.init, KEY)
    leaves = jax.tree.leaves(params)
    assert sum(leaf.size for leaf in leaves) == row.parameters and all(leaf.dtype == jnp.float32 for leaf in leaves)
    containers = {type(node) for node in jax.tree.leaves(params, is_leaf=lambda n: not isinstance(n, dict))}
    assert containers == {jax.ShapeDtypeStruct}
    out = jax.eval_shape(row.model.apply, params, jnp.ones(row.x, int if len(row.outputs) == 3 else float))
    assert out.shape == row.outputs and out.dtype == jnp.float32


@pytest.mark.slow
@pytest.mark.parametrize("name", ZOO)
def test_vmap_over_clients_equals_one_client_at_a_time_in_value_and_gradient(name):
    row = ZOO[name]
    seeds = jax.vmap(row.model.init)(jax.random.split(KEY, 2))
    first = row.model.init(jax.random.split(KEY, 2)[0])
    x = jax.random.normal(KEY, row.x)
    x = jnp.abs(10 * x).astype(int) % 11 if len(row.outputs) == 3 else x

    def total(p):
        return jnp.sum(jnp.sin(row.model.apply(p, x, jax.random.key(1))))

    with enable_x64(name == "mobilenet_v2"):  # in float32, rounding moves some of its activations across a kink
        seeds, first = jax.tree.map(lambda w: w.astype(float), (seeds, first))
        x = x if len(row.outputs) == 3 else x.astype(float)
        many, one = jax.jit(jax.vmap(jax.value_and_grad(total)))(seeds), jax.jit(jax.value_and_grad(total))(first)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(np.asarray(a)[0], b, rtol=1e-4, atol=1e-4), many, one)


def test_a_chain_is_the_composition():
    one = from_pair(lambda key: jax.random.normal(key, (3, 3)), lambda w, x: x @ w)
    chain, x = models.chain(one, one), jnp.ones((3, 3))
    params = chain.init(KEY)
    np.testing.assert_allclose(chain.apply(params, x), x @ params["0"] @ params["1"], rtol=1e-6)
    assert not np.allclose(params["0"], params["1"])
    with pytest.raises(ValueError, match="at least one model"):
        models.chain()


def test_each_model_of_a_chain_draws_its_own_numbers_and_knows_which_rows_are_real():
    seen = []

    def noisy(params, x, key=None, real=None):
        seen.append((key, real))
        return x

    one = models.Model(lambda key: (), noisy)
    chain, real = models.chain(one, one), jnp.array([True, True, False])
    chain.apply(chain.init(KEY), jnp.zeros((3, 2)), KEY, real=real)
    (first, real_1), (second, real_2) = seen
    assert first != second and real_1 is real_2 is real


class Dropper(nnx.Module):
    def __init__(self, rngs: nnx.Rngs):
        self.linear = nnx.Linear(3, 64, rngs=rngs)
        self.drop, self.again = nnx.Dropout(0.5, rngs=rngs), nnx.Dropout(0.5, rngs=rngs)

    def __call__(self, x):
        x = self.linear(x)
        return jnp.stack([self.drop(x), self.again(x)])


class LinenDropper(linen.Module):
    @linen.compact
    def __call__(self, x, train: bool):
        x = linen.Dense(64)(x)
        return jnp.stack([linen.Dropout(0.5, deterministic=not train)(x) for _ in range(2)])


@pytest.mark.parametrize("make", [lambda: from_nnx(Dropper), lambda: from_linen(LinenDropper(), jnp.ones((1, 3)))])
def test_dropout_follows_the_key_differs_between_layers_and_stops_without_a_key(make):
    model, x, rng = make(), jnp.ones((2, 3)), np.random.default_rng(0)
    params = jax.tree.map(lambda leaf: rng.normal(size=leaf.shape), jax.eval_shape(model.init, KEY))
    # One key a client: the masks differ, and the module's own random state leaks nowhere.
    keys = jax.random.split(KEY)[jnp.array([0, 1, 0])]
    both = jax.jit(lambda params: (model.apply(params, x), jax.vmap(model.apply, (None, None, 0))(params, x, keys)))
    whole, (a, b, again) = both(params)
    np.testing.assert_array_equal(a, again)
    assert np.all(whole != 0) and not np.allclose(a, b) and np.any((a[0] == 0) != (a[1] == 0))
    # 512 units: a rate of 0.5 within four standard deviations.
    assert abs(np.mean(np.stack([a, b]) == 0) - 0.5) < 4 * np.sqrt(0.25 / 512)
    np.testing.assert_allclose(a, np.where(a == 0, 0, 2 * whole), rtol=1e-6)


class Buffered(nnx.Module):
    def __init__(self, rngs: nnx.Rngs):
        self.table, self.order, self.is_on = jnp.sin(jnp.arange(3.0)), np.array([2, 0, 1]), jnp.array(True)
        self.buffer, self.calls = nnx.Variable(jnp.full(3, 2.0)), nnx.Variable(jnp.zeros((), int))
        self.head = nnx.Linear(3, 2, rngs=rngs)

    def __call__(self, x):
        return self.head(jnp.where(self.is_on, x[:, self.order] * self.buffer[...][None] + self.table[None], 0))


class Counting(Buffered):
    def __call__(self, x):
        self.calls[...] += 1
        return super().__call__(x)


def test_a_module_with_fixed_arrays_has_the_gradient_that_flax_gives_it():
    key, x = jax.random.key(1), jnp.arange(6.0).reshape(2, 3)
    model = from_nnx(Buffered)
    found = jax.jit(jax.grad(lambda params: jnp.sin(model.apply(params, x, key)).sum()))(model.init(key))
    expected = nnx.grad(lambda module: jnp.sin(module(x)).sum())(Buffered(nnx.Rngs(key)))
    assert set(found) == {"head"}
    np.testing.assert_allclose(found["head"]["kernel"], expected["head"]["kernel"][...], rtol=1e-5)


class Checkpointed(Buffered):
    @nnx.remat
    def __call__(self, x):
        return x * self.buffer[...][None] + self.table[None]


def test_a_fixed_array_that_a_checkpoint_only_reads_does_not_warn():
    model = from_nnx(Checkpointed)
    found = model.apply(model.init(jax.random.key(0)), jnp.ones((1, 3)))
    np.testing.assert_allclose(found[0], 2 + np.sin(np.arange(3.0)), rtol=1e-6)


def test_a_fixed_copy_of_a_parameter_is_refused():
    class Anchored(Buffered):
        def __init__(self, rngs):
            super().__init__(rngs)
            self.anchor = nnx.Variable(self.head.kernel[...])

    model = from_nnx(Anchored)
    with pytest.raises(ValueError, match="anchor is computed from the initial value of a parameter"):
        model.apply(model.init(jax.random.key(1)), jnp.ones((1, 3)))


def test_a_change_of_a_fixed_array_is_refused():
    model = from_nnx(Counting)
    with pytest.raises(ValueError, match="changes calls, which is not part of params"):
        model.apply(model.init(jax.random.key(0)), jnp.ones((2, 3)))


class LinenBuffered(linen.Module):
    counts_in: str = ""

    @linen.compact
    def __call__(self, x):
        order = self.variable("constants", "order", lambda: jnp.array([2, 0, 1])).value
        table, is_on = self.variable("constants", "pair", lambda: (jnp.sin(jnp.arange(3.0)), jnp.array(True))).value
        if self.counts_in:
            calls = self.variable(self.counts_in, "calls", jnp.zeros, (), int)
            x = x + jnp.arange(9.0)[calls.value]
            if self.is_mutable_collection(self.counts_in) and not self.is_initializing():
                calls.value += 1
        return linen.Dense(2)(jnp.where(is_on, x[:, order] + table[None], 0))


def test_a_linen_module_with_constants_has_the_gradient_that_flax_gives_it():
    module, x = LinenBuffered(), jnp.arange(6.0).reshape(2, 3)
    model, variables = from_linen(module, x), module.init(KEY, x)
    found = jax.jit(jax.grad(lambda params: jnp.sin(model.apply(params, x, KEY)).sum()))(model.init(KEY))
    expected = jax.grad(lambda w: jnp.sin(module.apply(variables | {"params": w}, x)).sum())(variables["params"])
    chex.assert_trees_all_close(found, expected, rtol=1e-5)


def test_a_change_of_a_constant_of_linen_is_refused():
    model = from_linen(LinenBuffered("cache"), jnp.ones((1, 3)))
    with pytest.raises(ValueError, match="changes cache.calls, which is not part of params"):
        jax.eval_shape(model.apply, model.init(KEY), jnp.ones((2, 3)), KEY)


class CountingInStatistics(nnx.Module):
    def __init__(self, rngs):
        self.calls, self.head = nnx.BatchStat(0), nnx.Linear(3, 2, rngs=rngs)

    def __call__(self, x):
        x = x + jnp.arange(9.0)[self.calls[...]]
        self.calls[...] += 1
        return self.head(x)


@pytest.mark.parametrize(
    "make", [lambda: from_nnx(CountingInStatistics), lambda: from_linen(LinenBuffered("batch_stats"), jnp.ones((1, 3)))]
)
def test_a_counter_among_the_statistics_becomes_the_mean_of_the_clients_steps(make):
    model = make()
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=2)
    population = data.population({"x": jnp.ones((8, 3)), "y": jnp.zeros(8, int)}, [2, 6])
    method = algorithms.fedavg(work)
    state, _ = run.scan_rounds(
        method, sampling.full(steps=work.steps), population, method.init(model.init(KEY)), KEY, rounds=2
    )
    (calls,) = jax.tree.leaves(tree.untrained(state.params))
    assert calls == 2 * (2 * 1 + 6 * 3) / 8

    def predictions(count):
        counted = jax.tree.map(lambda x: x if x.ndim else jnp.float32(count), state.params)
        return jax.jit(model.apply)(counted, jnp.ones((1, 3)))

    assert np.all(predictions(2.9) == predictions(3)) and np.all(predictions(2.9) != predictions(2))


class LinenSowing(linen.Module):
    @linen.compact
    def __call__(self, x):
        self.sow("penalties", "size", jnp.sum(x), reduce_fn=jnp.add, init_fn=lambda: 0.0)
        return x


def test_a_sown_collection_is_refused_with_the_cure():
    with pytest.raises(ValueError, match=r"collections \['penalties'\].*losses='penalties'"):
        from_linen(LinenSowing(), jnp.ones((1, 3)))


def test_a_module_in_place_of_its_maker_is_refused_with_the_cure():
    with pytest.raises(TypeError, match=r"write from_nnx\(lambda rngs: MyModule\(rngs=rngs\)\)"):
        from_nnx(nnx.Linear(1, 1, rngs=nnx.Rngs(0)))
    with pytest.raises(TypeError, match="use from_nnx for NNX modules"):
        from_linen(nnx.Linear(1, 1, rngs=nnx.Rngs(0)), jnp.ones((1, 3)))


class Argument(linen.Module):
    @linen.compact
    def __call__(self, x, is_training):
        return linen.Dropout(0.5)(x, deterministic=not is_training)


class Field(linen.Module):
    deterministic: bool = True

    @linen.compact
    def __call__(self, x):
        return linen.Dropout(0.5)(x, self.deterministic)


class Keyword(nnx.Module):
    def __init__(self, rngs):
        self.drop = nnx.Dropout(0.5, rngs=rngs)

    def __call__(self, x, *, train):
        return self.drop(x) if train else x


class Noise(linen.Module):
    """Draws from a stream of its own."""

    @linen.compact
    def __call__(self, x, train):
        return x * jax.random.bernoulli(self.make_rng("noise"), 0.5, x.shape) if train else x


@pytest.mark.parametrize("module", [Argument(), Field(), Noise(), Keyword], ids=["argument", "field", "stream", "nnx"])
def test_a_module_learns_by_any_usual_name_that_it_trains(module):
    x = jnp.ones((32, 3))
    model = from_nnx(module) if module is Keyword else from_linen(module, x[:1])
    params = model.init(KEY)
    assert np.any(model.apply(params, x, jax.random.key(1)) == 0)
    assert np.all(model.apply(params, x) != 0)


class Two(linen.Module):
    @linen.compact
    def __call__(self, image, text, train=False):
        return linen.Dense(2)(image) + linen.Dense(2)(text), text


@pytest.mark.parametrize("kind", [tuple, dict])
def test_a_module_of_two_inputs_takes_them_as_a_tuple_or_by_name(kind):
    x = {"text": jnp.ones((2, 4)), "image": jnp.ones((2, 3))}
    x = x if kind is dict else (x["image"], x["text"])
    model = from_linen(Two(), x)
    params = jax.eval_shape(model.init, KEY)
    assert params["Dense_0"]["kernel"].shape == (3, 2)
    assert jax.tree.map(jnp.shape, jax.eval_shape(model.apply, params, x, KEY)) == ((2, 2), (2, 4))


def test_a_flax_that_does_not_fit_jax_is_named_with_the_one_that_does(monkeypatch):
    message = r"^flax [0-9.]+ does not work with jax [0-9.]+; run pip install .*flax.*gone from jax\)$"

    def init(*args, **rest):
        raise AttributeError("gone from jax")

    monkeypatch.setattr(linen.Module, "init", init)
    with pytest.raises(ImportError, match=message):
        from_linen(linen_net(), jnp.ones((1, 6)))

    def import_module(name):
        raise ImportError("gone\nfrom jax")

    monkeypatch.setattr("importlib.import_module", import_module)
    with pytest.raises(ImportError, match=message):
        from_nnx(Dropper)


def test_an_error_of_the_users_own_module_stays_as_it_is():
    with pytest.raises(TypeError, match="missing 1 required positional argument: 'learning'"):

        class Unusual(linen.Module):
            def __call__(self, x, learning):
                return x

        from_linen(Unusual(), jnp.ones((1, 3)))
