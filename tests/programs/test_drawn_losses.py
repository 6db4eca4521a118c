"""The derivative through a round is that of a plain loop, wherever `jit`, `vmap` and `checkpoint` stand."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen
from jax import lax

from jfed import algorithms, data, local, models, run, sampling

RNG, KEY, RATE = np.random.default_rng(0), jax.random.key(0), 0.3
X, Y = RNG.normal(size=(8, 3)), RNG.normal(size=8)


@jax.custom_jvp
def smooth(h):
    return jnp.logaddexp(h, 0)


@jax.custom_vjp
def halving(h):
    return h


smooth.defjvps(lambda change, _, h: change * jax.nn.sigmoid(h))
halving.defvjp(lambda h: (h, None), lambda _, change: (change / 2,))
PARTS = {
    "cond": lambda h: lax.cond(h > 0, lambda: jnp.log1p(h * jnp.sqrt(h)), lambda: h / 2),
    "where": lambda h: jnp.where(h > 0, jnp.log1p(jnp.where(h > 0, h, 0)), jnp.tanh(h)),
    "custom_jvp": smooth,
    "stop_gradient": lambda h: h + jnp.tanh(lax.stop_gradient(h)),
    "custom_vjp": halving,
}
TRUE_PARTS = list(PARTS)[:3]  # whose gradient is their derivative, as that of a final loss must be


def in_vmap(function):
    return lambda *args: jax.tree.map(lambda x: x[0], jax.vmap(function)(*jax.tree.map(lambda x: x[None], args)))


WRAPPERS = [lambda function: function, jax.jit, jax.checkpoint, in_vmap]


class Net(linen.Module):
    normalises: bool

    @linen.compact
    def __call__(self, x, train):
        h = linen.Dense(1, param_dtype=float)(x)
        norm = linen.BatchNorm(not train, momentum=0.5, param_dtype=float, force_float32_reductions=False)
        return (norm(h) if self.normalises else h)[:, 0]


def by_a_loop(shift, first, normalises, of_training, final):
    def forward(weights, x, moments=None):
        h = x @ weights["kernel"][:, 0] + weights["bias"][0]
        mean, variance = (h.mean(), h.var()) if moments is None else moments
        z = (h - mean) / jnp.sqrt(variance + 1e-5) * weights["scale"] + weights["offset"]
        return z if normalises else h, jnp.stack([h.mean(), h.var()])

    def loss(weights, x, y):
        h, moments = forward(weights, x)
        return of_training(h, y).mean(), moments

    state = first | {"scale": 1.0, "offset": 0.0}, jnp.array([0.0, 1.0])
    for _ in range(2):
        of_clients = []
        for x, y in zip(X.reshape(2, 4, 3) + shift * np.array([1, -1])[:, None, None], np.split(Y, 2), strict=True):
            gradient, moments = jax.grad(loss, has_aux=True)(state[0], x, y)
            of_clients.append((optax.tree.add_scale(state[0], -RATE, gradient), (state[1] + moments) / 2))
        state = jax.tree.map(lambda a, b: (a + b) / 2, *of_clients)
    return final(forward(state[0], X, state[1])[0], Y).mean()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_the_derivative_of_a_drawn_loss_is_that_of_a_plain_loop(seed):
    rng = np.random.default_rng(seed)

    def wrapped(function):
        return WRAPPERS[rng.integers(len(WRAPPERS))](function)

    def criterion(names):
        first, second = (PARTS[name] for name in rng.choice(names, 2))
        each = wrapped(first), wrapped(second)
        return [lambda h, y, f=f, g=g: (jax.vmap(g)(jax.vmap(f)(h)) - y) ** 2 for f, g in (each, (first, second))]

    with jax.enable_x64(True):
        normalises, (of_training, plain), (final, plain_final) = seed % 3 > 0, *map(criterion, [[*PARTS], TRUE_PARTS])
        model = models.from_linen(Net(normalises), X)
        params = model.init(KEY)
        loss = wrapped(lambda params, batch, key: of_training(model.apply(params, batch["x"], key), batch["y"]))
        work = local.sgd(loss, optax.sgd(RATE), batch_size=4)
        method, clients = algorithms.fedavg(work), data.population({"x": X, "y": Y}, [4, 4])

        @wrapped
        def train(shift):
            moved = clients._replace(examples={"x": X + shift * np.repeat([1, -1], 4)[:, None], "y": jnp.asarray(Y)})
            sampler = sampling.full(steps=work.steps)
            return method.params(run.scan_rounds(method, sampler, moved, method.init(params), KEY, rounds=2)[0])

        test = wrapped(lambda params: final(model.apply(params, X), Y).mean())
        named = {path[-1].key: x for path, x in jax.tree.leaves_with_path(params) if "Dense" in str(path)}
        loop = jax.jit(lambda shift: by_a_loop(shift, named, normalises, plain, plain_final))
        right = loop(0.3), (loop(0.3 + 1e-6) - loop(0.3 - 1e-6)) / 2e-6
        jax.make_jaxpr(jax.grad(lambda shift: test(train(shift))))(0.3)  # JAX keeps the parts' traces
        found = jax.jit(jax.value_and_grad(lambda shift: test(train(shift))))(0.3)
        np.testing.assert_allclose(found, right, rtol=1e-4, atol=1e-7)
