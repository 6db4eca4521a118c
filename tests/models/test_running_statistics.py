"""Networks with batch normalisation: what they measure, over which rows, and when they use it."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx
from helpers.steps import in_a_step

from jfed._base._running import in_step
from jfed._base._validate import takes
from jfed.models import from_linen, from_nnx
from jfed.statistics import Running, is_running, vjp

X = 3.0 + jnp.asarray(np.random.default_rng(7).normal(size=(8, 2, 2, 3)), jnp.float32)
REAL = jnp.arange(8) < 5
KEY = jax.random.key(1)
slow = pytest.mark.slow


class LinenNorm(linen.BatchNorm):
    """A subclass that knows nothing of masks."""

    @linen.compact
    def __call__(self, x, use_running_average=None):
        return super().__call__(x, use_running_average)


class NNXNorm(nnx.BatchNorm):
    def __call__(self, x):
        return super().__call__(x)


class LinenNet(linen.Module):
    norm: type = linen.BatchNorm

    @linen.compact
    def __call__(self, x, train: bool):
        x = self.norm(use_running_average=not train, momentum=0.9, name="first")(x)
        x = linen.Dense(4)(x.reshape(x.shape[0], -1))
        return self.norm(use_running_average=not train)(x)


class Repeated(linen.Module):
    """Layers by `linen.scan`, recomputed backwards."""

    @linen.compact
    def __call__(self, x, train: bool):
        class Layer(linen.Module):
            @linen.compact
            def __call__(self, x, _):
                return linen.Dense(3)(linen.BatchNorm(use_running_average=not train)(x)), None

        layers = linen.scan(
            linen.remat(Layer),
            variable_axes={"params": 0, "batch_stats": 0},
            split_rngs={"params": True, "dropout": True},
            length=2,
        )
        return layers()(x, None)[0].reshape(x.shape[0], -1)


class NNXNet(nnx.Module):
    def __init__(self, rngs, norm=nnx.BatchNorm):
        self.first = norm(3, momentum=0.9, rngs=rngs)
        self.linear = nnx.Linear(12, 4, rngs=rngs)
        self.second = norm(4, rngs=rngs)

    def __call__(self, x):
        return self.second(self.linear(self.first(x).reshape(x.shape[0], -1)))


MODELS = {
    "linen": lambda: from_linen(LinenNet(), X[:1]),
    "linen subclass": lambda: from_linen(LinenNet(LinenNorm), X[:1]),
    "linen scan": lambda: from_linen(Repeated(), X[:1]),
    "nnx": lambda: from_nnx(NNXNet),
    "nnx subclass": lambda: from_nnx(lambda rngs: NNXNet(rngs, NNXNorm)),
}


def statistics(tree):
    return [node.value for node in jax.tree.leaves(tree, is_leaf=is_running) if is_running(node)]


def gradient(model, params, x, real=None):
    """Of a sum over the first five rows."""
    return jax.jit(in_a_step(jax.grad(lambda p: jnp.sum(jnp.sin(model.apply(p, x, KEY, real=real)[:5])))))(params)


@functools.cache
def made(name):
    """A model and its first params."""
    model = MODELS[name]()
    return model, jax.jit(model.init)(jax.random.key(0))


@pytest.mark.parametrize("name", ["linen", "nnx"])
def test_padding_rows_change_nothing_and_statistics_have_the_gradient_old_minus_new(name):
    model, params = made(name)
    train = jax.jit(in_a_step(jax.value_and_grad(lambda p, x: jnp.sum(jnp.sin(model.apply(p, x, KEY, real=REAL)[:5])))))
    found, other = train(params, X), train(params, X.at[5:].set(9.0))
    jax.tree.map(np.testing.assert_array_equal, found, other)
    # They start at 0 and 1, with momentum 0.9.
    first = found[1]["batch_stats"].value["first"] if name == "linen" else found[1]["first"]
    mean, variance = np.mean(X[:5], (0, 1, 2)), np.var(X[:5], (0, 1, 2))
    np.testing.assert_allclose(*jax.tree.leaves(first["mean"]), -0.1 * mean, rtol=1e-4, atol=1e-5)
    np.testing.assert_allclose(*jax.tree.leaves(first["var"]), 0.1 * (1 - variance), rtol=1e-4, atol=1e-5)


@slow
@pytest.mark.parametrize("name", MODELS)
def test_five_examples_in_a_batch_of_eight_train_as_the_five_alone(name):
    model, params = made(name)
    filled, alone = gradient(model, params, X, REAL), gradient(model, params, X[:5])
    assert all(np.abs(leaf).max() > 1e-3 for leaf in jax.tree.leaves(statistics(alone)))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-4), filled, alone)


@pytest.mark.parametrize("name", [pytest.param("linen", marks=slow), "nnx"])
def test_evaluation_goes_by_the_running_statistics_and_leaves_them_alone(name):
    model, params = made(name)
    apply = jax.jit(model.apply)
    np.testing.assert_allclose(apply(params, X)[:5], apply(params, X.at[5:].set(9.0))[:5], rtol=1e-5)
    moved = jax.tree.map(
        lambda n: Running(jax.tree.map(lambda v: v + 1, n.value)) if is_running(n) else n, params, is_leaf=is_running
    )
    assert not np.allclose(apply(params, X), apply(moved, X))
    change = jax.jit(in_a_step(jax.grad(lambda p: model.apply(p, X).sum())))(params)
    assert not any(np.any(leaf) for leaf in jax.tree.leaves(statistics(change)))


class Compiled(nnx.Module):
    def __init__(self, rngs):
        self.norm = nnx.BatchNorm(3, rngs=rngs)

    @nnx.jit
    def __call__(self, x):
        return self.norm(x)


def test_a_module_compiled_within_keeps_no_rows_of_an_earlier_batch():
    model = from_nnx(Compiled)
    params = model.init(KEY)
    for real in (REAL, ~REAL):
        rows = np.asarray(X)[real]
        expected = (rows - rows.mean((0, 1, 2))) / np.sqrt(rows.var((0, 1, 2)) + 1e-5)
        np.testing.assert_allclose(model.apply(params, X, KEY, real=real)[real], expected, rtol=1e-3, atol=1e-4)
    jax.eval_shape(lambda real: model.apply(params, X, KEY, real=real), REAL)
    jax.eval_shape(lambda real: model.apply(params, X, KEY, real=real), ~REAL)


def test_a_batch_without_real_rows_gives_numbers():
    model, params = made("linen")
    assert np.isfinite(jax.jit(lambda: model.apply(params, X, KEY, real=jnp.zeros(8, bool)))()).all()


def test_only_models_whose_examples_see_each_other_ask_which_are_real():
    assert takes(made("nnx")[0].apply, "real") and takes(made("linen")[0].apply, "real")
    plain = [from_linen(linen.Dense(2), X), from_nnx(lambda rngs: nnx.Linear(3, 2, rngs=rngs))]
    assert not any(takes(model.apply, "real") for model in plain)


class Own(nnx.Module):
    """A layer with statistics of its own."""

    def __init__(self, rngs):
        self.mean = nnx.BatchStat(jnp.zeros(3))

    def __call__(self, x):
        self.mean[...] = x.mean((0, 1, 2))
        return x - self.mean[...].reshape(1, 1, 1, -1)


class OwnMasked(Own):
    def __call__(self, x, mask=None):
        self.mean[...] = jnp.mean(x, (0, 1, 2), where=mask)
        return x - self.mean[...].reshape(1, 1, 1, -1)


class LinenOwn(linen.Module):
    @linen.compact
    def __call__(self, x):
        mean = self.variable("batch_stats", "mean", jnp.zeros, 3)
        if self.is_mutable_collection("batch_stats"):
            mean.value = x.mean((0, 1, 2))
        return x - mean.value.reshape(1, 1, 1, -1)


@slow
def test_a_layer_of_ones_own_is_told_the_rows_if_it_takes_a_mask():
    model = from_nnx(OwnMasked)
    params = model.init(KEY)
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5),
        gradient(model, params, X, REAL),
        gradient(model, params, X[:5]),
    )


def merged(rngs):
    return nnx.Sequential(lambda x: x.reshape(-1, 3), nnx.BatchNorm(3, rngs=rngs))


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: from_nnx(Own), "Own keeps running statistics.*an argument mask"),
        (lambda: from_linen(LinenOwn(), X), "LinenOwn keeps running statistics.*an argument mask"),
        (lambda: from_nnx(merged), r"BatchNorm\(x of shape \(32, 3\)\).*batch of 8.*before axes are merged"),
        (lambda: from_nnx(lambda rngs: nnx.BatchNorm(3, axis_name="i", rngs=rngs)), "leave out axis_name"),
    ],
)
def test_a_layer_that_cannot_leave_rows_out_is_refused_with_the_cure(make, message):
    model = make()
    params = jax.eval_shape(model.init, KEY)
    with pytest.raises(ValueError, match=message):
        jax.eval_shape(lambda params: model.apply(params, X, KEY, real=REAL), params)


@slow
def test_second_derivatives_are_those_of_the_loss_alone():
    model, params = made("linen")
    ones = jax.tree.map(jnp.ones_like, params)
    no_statistics = {**ones, "batch_stats": jax.tree.map(jnp.zeros_like, ones["batch_stats"])}

    def slope(p, direction):
        (grads,) = vjp(lambda p: jnp.sum(jnp.sin(model.apply(p, X, KEY))), p)[1](1.0)
        return sum(jnp.vdot(a, b) for a, b in zip(*map(jax.tree.leaves, (grads, direction)), strict=True))

    found, expected = (jax.jit(jax.grad(in_step()(slope)))(params, direction) for direction in (ones, no_statistics))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-4), found, expected)
