"""Kernels give the values and gradients of plain JAX for infinities, signed zeros and custom derivatives."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from helpers.random_programs import needs_a_compiler
from jax import lax

from jfed._cpu._rewriting.call import without_slow_ways
from jfed.models import with_cpu_kernels

pytestmark = needs_a_compiler
slow = pytest.mark.slow
SPECIAL = np.array([np.inf, -np.inf, np.nan, 0.0, -0.0, 1.0, -0.3, 2.0], np.float32)
X, Y = np.meshgrid(SPECIAL, SPECIAL)


def assert_as_without(mark, program, *operands):
    """`program(mark)` computes what it computes without the mark."""
    found, expected = (jax.jit(program(one))(*operands) for one in (mark, lambda function: function))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-6), found, expected)


MASKED = {
    "first": lambda x, y: (x > 0) * y,
    "second": lambda x, y: y * (x > 0) + 1,
    "a constant": lambda x, y: y + (x > 0) * -jnp.inf,
    "a row": lambda x, y: (x[:1] > 0) * y,
    "broadcast": lambda x, y: jnp.broadcast_to(x[0] > 0, y.shape) * y,
    "integers": lambda x, y: (x > 0).astype(int) * y,
    "transposed": lambda x, y: (x > 0).astype(float).T * y.T,
    "one number": lambda x, y: (x[0, 1] > 0) * y[0, 0] + jnp.tanh((x[0, 1] > 0) * x),
    "einsum": lambda x, y: jnp.einsum("ij,ij->ij", (x > 0).astype(float), y),
}


@pytest.mark.parametrize("name", MASKED)
def test_false_times_infinity_is_what_it_is_in_xla(name):
    assert_as_without(with_cpu_kernels, lambda mark: mark(MASKED[name]), X, Y)


@pytest.mark.parametrize("is_outside", [True, False], ids=["around", "within"])
def test_a_mask_stops_an_infinite_gradient(is_outside):
    def loss(x):
        return jnp.sum(jnp.sqrt((x > 0) * x))

    x = jnp.linspace(-1, 1, 16)
    assert_as_without(with_cpu_kernels, lambda mark: mark(jax.grad(loss)) if is_outside else jax.grad(mark(loss)), x)


def test_maxima_and_minima_give_the_zero_that_xla_gives():
    def inverses(x, y):
        return [1 / z for z in (lax.max(x, y), lax.min(x, y), jax.nn.relu(x), lax.min(x, -0.0), lax.max(x, -1.0))]

    assert_as_without(with_cpu_kernels, lambda mark: mark(inverses), X, Y)


by_vjp = jax.custom_vjp(lambda soft, hard: hard)
by_vjp.defvjp(lambda soft, hard: (hard, soft), lambda soft, gradient: (soft * gradient, None))
by_jvp = jax.custom_jvp(lambda soft, hard: hard)
by_jvp.defjvp(lambda values, tangents: (values[1], values[0] * tangents[0]))
SOFT, HARD = jnp.linspace(0.3, 1, 8), jnp.linspace(1, 2, 8)
AROUND = {
    "gradient": jax.grad,
    "vmap": lambda f: jax.grad(lambda soft, hard: jax.vmap(f, (0, None))(jnp.stack([soft, -2 * soft]), hard).sum()),
    "no gradient at infinity": lambda f: jax.grad(lambda soft, hard: f(soft, hard + jnp.sqrt(0 * soft))),
    "second derivative": lambda f: jax.grad(lambda soft, hard: jax.grad(f)(soft, hard).sum()),
    "remat": lambda f: jax.grad(jax.checkpoint(f)),
}


@pytest.mark.parametrize("name", AROUND)
@pytest.mark.parametrize("through", [by_vjp, by_jvp], ids=["vjp", "jvp"])
@pytest.mark.parametrize("mark", [with_cpu_kernels, pytest.param(without_slow_ways, marks=slow)])
def test_a_custom_gradient_reaches_an_operand_that_the_result_ignores(name, through, mark):
    def loss(soft, hard):
        return jnp.sum(lax.conv(through(soft, hard)[None, None], jnp.ones((1, 1, 2)), (1,), "VALID") ** 2)

    assert_as_without(mark, lambda mark: AROUND[name](mark(loss)), SOFT, HARD)


def test_a_custom_jvp_may_be_mapped_over_the_operand_that_it_ignores():
    def loss(soft, hard):
        return jnp.sum(jax.vmap(by_jvp, (0, None))(soft, hard) ** 2)

    assert_as_without(with_cpu_kernels, lambda mark: jax.grad(mark(loss)), jnp.stack([SOFT, -SOFT]), HARD)


def test_a_step_that_changes_nnx_modules_is_refused_with_a_way_that_works():
    def step(net, optimizer):
        optimizer.update(net, nnx.grad(lambda net: net(jnp.ones((4, 2))).sum())(net))

    def pure(state):
        modules = nnx.merge(graph, state, copy=True)
        step(*modules)
        return nnx.state(modules)

    net = nnx.Linear(2, 2, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(net, optax.sgd(0.1), wrt=nnx.Param)
    graph, state = nnx.split((net, optimizer))
    with pytest.raises(ValueError, match="with_cpu_kernels.*NNX.*nnx.split"):
        nnx.jit(with_cpu_kernels(step))(net, optimizer)
    assert_as_without(with_cpu_kernels, lambda mark: mark(pure), state)


def test_an_error_of_the_function_itself_stays_its_own():
    with pytest.raises(ValueError, match="Incompatible"):
        jax.jit(with_cpu_kernels(lambda x: jnp.broadcast_to(x, (3,))))(SOFT)
