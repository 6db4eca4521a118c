"""Flax modules for images give what flax gives, by the operations that are fast on each device."""

import functools
import types

import jax
import jax.export
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx
from helpers.steps import in_a_step

from jfed import models
from jfed.models import layers
from jfed.statistics import is_running

KEY = jax.random.key(0)
X = np.random.default_rng(0).normal(size=(3, 8, 7, 2)).astype(np.float32)
slow = pytest.mark.slow


class Nnx(nnx.Module):
    def __init__(self, rngs):
        self.first, self.group = nnx.Conv(2, 4, (3, 3), rngs=rngs), nnx.GroupNorm(4, 2, epsilon=0.1, rngs=rngs)
        self.second = nnx.Conv(4, 4, (2, 3), (2, 1), use_bias=False, rngs=rngs)
        self.batch, self.fc = nnx.BatchNorm(4, momentum=0.7, epsilon=0.2, rngs=rngs), nnx.Linear(4, 5, rngs=rngs)

    def __call__(self, x):
        x = nnx.max_pool(self.group(self.first(x)), (3, 3), (2, 2), "SAME")
        x = nnx.remat(lambda layer, x: layer(x))(self.second, x)
        return self.fc(jnp.tanh(self.batch(x)).mean((1, 2)))


class Linen(linen.Module):
    @linen.compact
    def __call__(self, x, train):
        x = linen.GroupNorm(num_groups=None, group_size=2, epsilon=0.1)(linen.Conv(4, (3, 3))(x))
        x = linen.remat(linen.Conv)(4, (2, 3), (2, 1), use_bias=False)(linen.max_pool(x, (2, 2), (2, 2)))
        x = linen.BatchNorm(use_running_average=not train, momentum=0.7, epsilon=0.2)(x)
        return linen.Dense(5)(jnp.tanh(x).mean((1, 2)))


def by_nnx(params, x):
    """Logits and next statistics by flax alone."""
    module = Nnx(nnx.Rngs(0))
    nnx.update(module, jax.tree.map(lambda node: node.value if is_running(node) else node, params, is_leaf=is_running))
    return module(x), [module.batch.mean[...], module.batch.var[...]]


def by_linen(params, x):
    variables = {"params": params["params"], "batch_stats": params["batch_stats"].value}
    logits, changed = Linen().apply(variables, x, train=True, mutable=["batch_stats"])
    return logits, jax.tree.leaves(changed)


KINDS = {"nnx": (models.from_nnx(Nnx), by_nnx), "linen": (models.from_linen(Linen(), X), by_linen)}


def drawn(model):
    rng = np.random.default_rng(1)
    return jax.tree.map(lambda x: rng.uniform(-1, 1, x.shape).astype(x.dtype), jax.eval_shape(model.init, KEY))


def split(params):
    """The weights, and the running statistics."""
    nodes = jax.tree.leaves(params, is_leaf=is_running)
    return [node for node in nodes if not is_running(node)], jax.tree.leaves(list(filter(is_running, nodes)))


def close(found, expected):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=2e-5), found, expected)


@pytest.mark.parametrize("kind", KINDS)
def test_loss_gradient_and_running_statistics_are_those_of_flax_whatever_pads_the_batch(kind):
    (model, by_flax), padded = KINDS[kind], np.concatenate([X, 9 * X[:1]])
    params = drawn(model)

    def ours(params):
        return jnp.sum(jnp.sin(model.apply(params, padded, KEY, real=jnp.arange(4) < 3)[:3]))

    def theirs(params):
        logits, statistics = by_flax(params, X)
        return jnp.sum(jnp.sin(logits)), statistics

    loss, gradient = jax.jit(in_a_step(jax.value_and_grad(ours)))(params)
    (wanted, statistics), wanted_gradient = jax.jit(jax.value_and_grad(theirs, has_aux=True))(params)
    close((loss, split(gradient)[0]), (wanted, split(wanted_gradient)[0]))
    close(jax.tree.map(np.subtract, split(params)[1], split(gradient)[1]), statistics)


@pytest.mark.parametrize("kind", KINDS)
def test_a_cpu_avoids_xlas_slow_operations_and_so_does_a_gpu_but_a_tpu_keeps_them(kind):
    model, _ = KINDS[kind]
    clients = jax.eval_shape(jax.vmap(model.init), jax.random.split(KEY, 7))
    gradients = jax.vmap(in_a_step(jax.grad(lambda params: model.apply(params, X, KEY).sum())))
    traced = jax.jit(gradients).trace(clients)
    assert "select_and_scatter" not in traced.lower(lowering_platforms=("cpu",)).as_text()
    traced = jax.jit(models.with_cpu_kernels(gradients)).trace(clients)
    for platform in ("cuda", "tpu"):
        text = traced.lower(lowering_platforms=(platform,)).as_text()
        assert ("group_count = 7" in text) == ("select_and_scatter" in text) == (platform == "tpu")
        assert "@jfed_jobs" not in text


def test_forward_mode_still_works():
    model = models.from_nnx(
        lambda rngs: nnx.Sequential(nnx.Conv(2, 4, (3, 3), rngs=rngs), nnx.GroupNorm(4, 2, rngs=rngs))
    )
    params = drawn(model)
    close(
        jax.jit(lambda p: jax.jvp(model.apply, (p, X), (p, X[::-1])))(params),
        jax.jvp(model.apply, (params, X), (params, X[::-1])),
    )


@slow
def test_a_module_can_still_be_exported_for_any_batch_size():
    model, _ = KINDS["linen"]
    params, images = drawn(model), jax.ShapeDtypeStruct(jax.export.symbolic_shape("b, 8, 7, 2"), np.float32)
    close(jax.export.export(jax.jit(model.apply))(params, images).call(params, X), jax.jit(model.apply)(params, X))


def test_init_takes_a_seed_and_runs_the_users_code_in_every_call():
    def make(rngs):
        return nnx.Conv(
            2, 3, (1, 1), kernel_init=lambda key, shape, dtype: jnp.full(shape, next(count), dtype), rngs=rngs
        )

    count = iter(range(9))
    model = models.from_nnx(make)
    assert [model.init(key)["kernel"].max() for key in (KEY, KEY, 0)] == [1, 2, 3]


def test_a_module_may_return_an_object_that_is_no_pytree():
    class Boxed(linen.Conv):
        def __call__(self, x):
            return types.SimpleNamespace(logits=super().__call__(x))

    model = models.from_linen(linen.Sequential([Boxed(2, (1, 1))]), X)
    params = drawn(model)
    close(jax.jit(lambda params: model.apply(params, X).logits)(params), model.apply(params, X).logits)


def test_a_module_may_return_what_is_no_array_and_compute_under_a_preset_of_precision():
    class Named(linen.Conv):
        def __call__(self, x):
            return {"y": super().__call__(x), "name": "a"}

    named, plain = (models.from_linen(kind(2, (1, 1)), X) for kind in (Named, linen.Conv))
    assert jax.eval_shape(lambda params: named.apply(params, X)["y"], drawn(named)).shape == X.shape
    with jax.default_matmul_precision("F32_F32_F32"):
        assert jax.eval_shape(plain.apply, drawn(plain), X).shape == X.shape


def test_outside_a_compiled_program_a_module_may_branch_on_values():
    class Branching(linen.Conv):
        def __call__(self, x):
            return super().__call__(x if self.is_initializing() or x.sum() > 0 else -x)

    model = models.from_linen(Branching(2, (1, 1)), X)
    close(model.apply(drawn(model), X), model.apply(drawn(model), -X))


UNUSUAL = {
    "groups": linen.Conv(4, (3, 3), feature_group_count=2),
    "dilation": linen.Conv(4, (3, 3), kernel_dilation=2),
    "transposed": linen.ConvTranspose(4, (3, 3), (2, 2)),
    "circular": linen.Conv(4, (3, 3), padding="CIRCULAR"),
    "precision": linen.Conv(4, (3, 3), precision=jax.lax.Precision.HIGHEST),
    "half precision": linen.Conv(4, (1, 1), dtype=jnp.bfloat16),
    "no scale": linen.GroupNorm(2, use_scale=False),
    "exact variance": linen.GroupNorm(2, use_fast_variance=False),
    "other dtype": linen.GroupNorm(2, dtype=jnp.bfloat16),
    "other axis": linen.BatchNorm(use_running_average=False, axis=1),
    "fixed statistics": linen.BatchNorm(use_running_average=True),
    "pool of rows": functools.partial(linen.max_pool, window_shape=(2,), strides=(2,)),
}


@pytest.mark.parametrize(
    "name", [name if name in ("groups", "other axis") else pytest.param(name, marks=slow) for name in UNUSUAL]
)
def test_unusual_layers_give_what_flax_gives(name):
    x = np.random.default_rng(0).normal(size=(3, 4, 4, 2)).astype(np.float32)  # as many rows as channels below
    module = linen.Sequential([linen.Conv(4, (1, 1)), UNUSUAL[name]])
    model, variables = models.from_linen(module, x), jax.jit(module.init)(KEY, x)
    found = jax.jit(model.apply)(model.init(KEY), x, KEY)
    wanted, _ = jax.jit(functools.partial(module.apply, mutable=["batch_stats"]))(variables, x)
    assert found.dtype == wanted.dtype
    np.testing.assert_allclose(np.float32(found), np.float32(wanted), atol=0.05 if found.itemsize == 2 else 1e-5)


@pytest.mark.parametrize("key", [KEY, pytest.param(jax.random.key(0, impl="rbg"), marks=slow)], ids=["default", "rbg"])
def test_initial_parameters_are_those_of_flax(key):
    module = linen.Conv(4, (3, 2))
    found, wanted = models.from_linen(module, X).init(key), jax.jit(module.init)(key, X)["params"]
    np.testing.assert_allclose(found["kernel"], wanted["kernel"], rtol=1e-6, atol=1e-7)


@pytest.mark.parametrize(
    ("window", "strides", "padding"),
    [
        ((3, 3), (2, 2), ((1, 1), (1, 1))),
        pytest.param((2, 2), (2, 2), ((0, 0), (0, 1)), marks=slow),
        pytest.param((2, 3), (3, 1), ((0, 0), (0, 0)), marks=slow),
        pytest.param((9, 2), (1, 1), ((0, 0), (0, 0)), marks=slow),  # no window fits
    ],
)
def test_a_max_pool_has_the_values_and_at_ties_the_gradient_of_lax(window, strides, padding):
    def by_lax(x):
        return jax.lax.reduce_window(
            x, -jnp.inf, jax.lax.max, (1, *window, 1), (1, *strides, 1), [(0, 0), *padding, (0, 0)]
        )

    def results(pool):
        y, pull = jax.vjp(pool, np.round(X) - 5)
        return y, pull(jnp.arange(y.size, dtype=y.dtype).reshape(y.shape))

    ours = functools.partial(layers.window_max, window=window, strides=strides, padding=padding)
    close(*(jax.jit(functools.partial(results, pool))() for pool in (ours, by_lax)))


def test_an_initializer_may_keep_what_it_draws():
    kept = {}

    def drawn(key, shape, dtype):
        kept["kernel"] = jax.random.normal(key, shape, dtype)
        return kept["kernel"]

    params = models.from_linen(linen.Dense(2, use_bias=False, kernel_init=drawn), jnp.ones((1, 3))).init(
        jax.random.key(0)
    )
    np.testing.assert_array_equal(kept["kernel"], *jax.tree.leaves(params))
