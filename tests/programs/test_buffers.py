"""The predicted temporaries of a program are those that a count by hand gives."""

import jax
import jax.numpy as jnp
import pytest
from jax import lax

from jfed import models
from jfed._programs._buffers import temporary_bytes

X = jax.ShapeDtypeStruct((100, 100), jnp.float32)


def arrays(function, *, in_place=False):
    program = jax.make_jaxpr(function)(X, X)
    return temporary_bytes(program, [in_place] * len(program.out_avals)) / 40_000


def test_elementwise_operations_and_views_take_no_memory_of_their_own():
    assert arrays(lambda a, b: jnp.tanh(a + 1).reshape(-1) * jnp.arange(10_000.0)) == 1
    assert arrays(lambda a, b: jnp.exp(a * b).sum()) == pytest.approx(0, abs=0.001)


def test_a_product_needs_its_operands_in_memory():
    assert arrays(lambda a, b: (a + 1) @ (b + 1)) == 3
    assert arrays(lambda a, b: a @ b @ b @ b @ b) == 2


def test_a_donated_result_takes_no_memory():
    assert arrays(lambda a, b: a - 0.1 * (a @ b), in_place=True) == 1


def test_what_frees_memory_runs_as_soon_as_it_can():
    def norms(a, b):
        products = [a @ b, b @ a, a @ a, b @ b]
        return [x.sum() for x in products]

    assert arrays(norms) == pytest.approx(1, abs=0.001)


def test_a_loop_updates_its_carry_in_place_and_adds_what_its_body_needs():
    def looped(a, b):
        return lax.scan(lambda total, _: (total + jnp.tanh(a @ b) @ total, None), a @ a, length=7)[0]

    assert arrays(looped) == 3


def test_a_backward_pass_keeps_an_array_for_each_layer_unless_it_computes_them_again():
    def gradient(wrap, layers):
        block = wrap(lambda h, w: jnp.sin(jnp.sin(jnp.sin(h @ w) @ w) @ w))  # some versions keep two arrays for a tanh

        def loss(h, w):
            for _ in range(layers):
                h = block(h, w)
            return h.sum()

        return arrays(jax.grad(loss))

    assert gradient(jax.checkpoint, 12) - gradient(jax.checkpoint, 4) == pytest.approx(8, abs=0.01)
    assert gradient(jax.jit, 12) - gradient(jax.jit, 4) == pytest.approx(24, abs=0.01)


def test_operands_of_a_product_in_16_bits_take_half():
    model = models.mixed_precision(models.from_pair(lambda key: jnp.ones((100, 100)), lambda w, x: x @ w), "bfloat16")
    assert arrays(model.apply) == 2
