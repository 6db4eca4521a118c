"""Sums of products leave a scan, and its results stay those of `lax`."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen
from helpers.random_programs import assert_equals_lax, draw, needs_a_compiler, with_gradients
from jax import lax

from jfed._cpu._rewriting import recurrent
from jfed.models import with_cpu_kernels


def moved(function, *operands):
    """For each scan of a function, whether it is replaced."""
    eqns = jax.make_jaxpr(function)(*operands).eqns
    return [recurrent.replacement(eqn) is not None for eqn in eqns if eqn.primitive.name == "scan"]


@pytest.mark.parametrize("kernels", [pytest.param(True, marks=needs_a_compiler), False])
@pytest.mark.parametrize("reverse", [False, True])
def test_a_cell_has_the_gradients_of_lax(reverse, kernels, monkeypatch):
    monkeypatch.setenv("JFED_KERNELS", str(int(kernels)))

    def rnn(kernel, xs):
        def step(h, x):
            gate, new = jnp.split(h @ kernel, 2, -1)
            return jax.nn.sigmoid(gate) * jnp.tanh(new + x), h

        return lax.scan(step, jnp.ones((3, 40)), xs, reverse=reverse)[1]

    operands = draw(np.random.default_rng(0), (40, 80), (7, 3, 40))
    assert moved(with_gradients(rnn), *operands) == [False, True]
    assert_equals_lax(with_gradients(lambda kernel, xs: rnn(kernel / 6, xs)), operands, kernels=kernels)


@needs_a_compiler
def test_the_lstms_of_clients_under_vmap_have_the_gradients_of_lax():
    cell, (xs,) = linen.OptimizedLSTMCell(32), draw(np.random.default_rng(0), (2, 5, 3, 4))
    params = cell.init(jax.random.key(0), (jnp.zeros((3, 32)),) * 2, xs[0, 0])

    def loss(params, xs):
        start = (jnp.zeros((3, 32), xs.dtype),) * 2
        return jnp.sum(lax.scan(lambda state, x: cell.apply(params, state, x), start, xs)[1] ** 2)

    leaves, structure = jax.tree.flatten(params)

    def gradients(xs, *leaves):
        return jax.vmap(jax.grad(loss), (None, 0))(structure.unflatten(leaves), xs)

    assert any(moved(gradients, xs, *leaves))
    assert_equals_lax(gradients, [xs, *leaves])


@needs_a_compiler
def test_a_scan_that_accumulates_gradients_does_not_stack_the_activations_of_all_layers():
    def loss(kernels, x):
        return functools.reduce(lambda h, kernel: jnp.tanh(h @ kernel), kernels, x).sum()

    def accumulated(kernels, xs):
        def step(total, x):
            return jax.tree.map(jnp.add, total, jax.grad(loss)(kernels, x)), None

        return lax.scan(step, kernels, xs)[0]

    xs = jax.ShapeDtypeStruct((500, 8, 32), "float32")
    compiled = jax.jit(with_cpu_kernels(accumulated)).lower([np.ones((32, 32), "f4")] * 8, xs).compile()
    assert compiled.memory_analysis().temp_size_in_bytes < 5 * 4 * xs.size


@needs_a_compiler
@pytest.mark.parametrize(("reverse", "unroll", "width"), [(False, 1, 128), (True, 2, 128), (True, 1, 136)])
def test_a_large_cell_whose_matrices_are_laid_out_once_has_the_gradients_of_lax(reverse, unroll, width):
    def rnn(of_state, of_input, xs):
        def step(h, x):
            h = jnp.tanh(h @ of_state / 12 + x @ of_input)
            return h, (h.mean(), h, h > 0)

        start = jnp.ones((130, width), xs.dtype)
        means, states, signs = lax.scan(step, start, xs, reverse=reverse, unroll=unroll)[1]
        return jnp.where(signs, states**3, 0) + means[:, None, None]

    operands = draw(np.random.default_rng(0), (width, width), (8, width), (5, 130, 8))
    assert "jfed_reserve" in assert_equals_lax(with_gradients(rnn), operands)


STEPS = {  # from a sum, and the two factors of a step
    "only added": (lambda total, a, b: (total + a.T @ b, a), True),
    "the sum is read": (lambda total, a, b: (total + a.T @ b, total[0]), False),
    "the new sum is read": (lambda total, a, b: (total + a.T @ b,) * 2, False),
    "the product is read": (lambda total, a, b: (total + a.T @ b, a.T @ b), False),
    "a result is not used": (lambda total, a, b: (total, lax.top_k(a.T @ b, 2)[1] * total[:, :2]), False),
    "the sum decays": (lambda total, a, b: (0.5 * total + a.T @ b, a), False),
    "the sum is replaced": (lambda total, a, b: (a.T @ b + 1, a), False),
    "the product is added to itself": (lambda total, a, b: (a.T @ b + a.T @ b, total[0]), False),
    "larger factors than the scan reads": (
        lambda total, a, b: (total + jnp.tile(a, (3, 1)).T @ jnp.tile(b, (3, 1)), a),
        False,
    ),
}


@needs_a_compiler
@pytest.mark.parametrize("name", STEPS)
def test_only_a_sum_that_nothing_reads_leaves_its_scan(name):
    step, leaves = STEPS[name]

    def function(total, a, b):
        return lax.scan(lambda total, pair: step(total, *pair), total, (a, b))

    operands = draw(np.random.default_rng(0), (150, 120), (5, 2, 150), (5, 2, 120))  # a smaller step is left to XLA
    assert moved(function, *operands) == [leaves]
    assert_equals_lax(function, operands)
