"""Winograd's convolution against the sum it stands for, in float64."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed._cpu import winograd
from jfed.models import conv2d


def direct(x, kernel):
    """The convolution and nothing else, in float64."""
    r = kernel.shape[0]
    high, wide = x.shape[1] + 1 - r, x.shape[2] + 1 - r
    return sum(x[:, i : i + high, j : j + wide].astype(float) @ kernel[i, j] for i, j in np.ndindex(r, r))


def direct_weights(x, dy):
    r, (high, wide) = x.shape[1] + 1 - dy.shape[1], dy.shape[1:3]
    parts = [
        np.einsum("bhwi,bhwo->io", x[:, i : i + high, j : j + wide].astype(float), dy) for i, j in np.ndindex(r, r)
    ]
    return np.reshape(parts, (r, r, x.shape[3], dy.shape[3]))


@pytest.mark.parametrize(("r", "m"), [(3, 2), (3, 4), (5, 2)])
def test_the_matrices_multiply_polynomials_exactly(r, m):
    data, kernel, output = winograd.matrices(r, m)
    x, k = np.random.default_rng(0).normal(size=r + m - 1), np.random.default_rng(1).normal(size=r)
    np.testing.assert_allclose(output @ ((kernel @ k) * (data @ x)), np.correlate(x, k), rtol=1e-12, atol=1e-12)


slow = pytest.mark.slow


@pytest.mark.parametrize(
    ("r", "images", "high", "wide", "inputs", "outputs", "block"),
    [
        (3, 3, 7, 6, 8, 6, 10_000),
        (3, 3, 19, 16, 8, 6, 70_000),  # tiles of 4 x 4 outputs, the last ones cut
        pytest.param(3, 8, 10, 10, 512, 512, None, marks=slow),
        pytest.param(5, 2, 8, 9, 8, 6, None, marks=slow),
        pytest.param(5, 40, 14, 14, 32, 64, 6e6, marks=slow),
        pytest.param(3, 40, 14, 14, 32, 64, 2e6, marks=slow),
    ],
)
def test_errors_are_within_a_hundred_thousandth_of_the_largest_entry(
    r, images, high, wide, inputs, outputs, block, monkeypatch
):
    rng = np.random.default_rng(0)
    shapes = (images, high, wide, inputs), (r, r, inputs, outputs), (images, high + 1 - r, wide + 1 - r, outputs)
    x, kernel, dy = (rng.normal(size=shape).astype(np.float32) for shape in shapes)
    if block is not None:  # a few images at a time, the last time fewer
        monkeypatch.setattr(winograd, "BLOCK", block)
    found = jax.jit(lambda x, k, dy: (winograd.forward(x, k), winograd.weights(x, dy)))(x, kernel, dy)
    for got, exact in zip(found, (direct(x, kernel), direct_weights(x, dy)), strict=True):
        assert got.shape == exact.shape
        np.testing.assert_allclose(got, exact, rtol=0, atol=1e-5 * np.abs(exact).max())


@pytest.mark.parametrize(("dtype", "taken"), [(jnp.float32, True), (jnp.bfloat16, False), (jnp.int32, False)])
def test_without_kernels_a_convolution_between_many_channels_takes_it_in_single_precision(dtype, taken, monkeypatch):
    monkeypatch.setenv("JFED_KERNELS", "0")
    x, kernel = jnp.ones((1, 6, 6, 32), dtype), jnp.ones((3, 3, 32, 32), dtype)
    text = jax.jit(lambda x, k: conv2d(x, k, padding="VALID")).lower(x, kernel).as_text()
    assert ("convolution" not in text) == taken and ("dot_general" in text) == taken


@slow
@pytest.mark.parametrize(("r", "padding"), [(3, "VALID"), (5, "SAME"), (3, ((0, 2), (3, 1)))])
@pytest.mark.parametrize("kernels", "01")
def test_conv2d_between_many_channels_has_the_derivatives_of_lax(r, padding, kernels, monkeypatch):
    monkeypatch.setenv("JFED_KERNELS", kernels)
    x, kernel = (
        jax.random.normal(jax.random.key(0), (2, 7, 6, 32)),
        jax.random.normal(jax.random.key(1), (r, r, 32, 32)),
    )

    def reference(x, kernel):
        return jax.lax.conv_general_dilated(x, kernel, (1, 1), padding, dimension_numbers=("NHWC", "HWIO", "NHWC"))

    def derivatives(conv):
        def value(x, kernel):
            return jnp.mean(jnp.sin(0.05 * conv(x, kernel)))

        def slope(x, kernel):
            dx, dk = jax.grad(value, (0, 1))(x, kernel)
            return jnp.vdot(dx, jnp.cos(x)) + jnp.vdot(dk, jnp.cos(kernel))

        return jax.jit(lambda x, kernel: (value(x, kernel), jax.grad(slope, (0, 1))(x, kernel)))(x, kernel)

    found, expected = derivatives(lambda x, kernel: conv2d(x, kernel, padding=padding)), derivatives(reference)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-3, atol=2e-5 * np.abs(b).max()), found, expected)


@pytest.mark.parametrize(("images", "side"), [(0, 6), (2, 2)])
def test_without_images_or_outputs_the_result_is_empty(images, side):
    x, kernel = jnp.ones((images, side, side, 32)), jnp.ones((3, 3, 32, 32))
    assert jax.eval_shape(lambda: conv2d(x, kernel, padding="VALID")).shape == (images, *[max(side - 2, 0)] * 2, 32)
