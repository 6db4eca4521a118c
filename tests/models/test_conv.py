"""The kit's convolution against the sum it stands for."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from helpers.plain_convolution import Sum
from jax.sharding import PartitionSpec as P

from jfed.models import _conv_ways as ways
from jfed.models import conv, conv2d

CASES = [  # kernel, padding, strides, channels
    ((3, 2), ((2, 0), (1, 5)), (1, 1), 6),
    ((3, 2), ((0, 2), (1, 3)), (2, 3), 6),
    ((3, 3), "SAME", (2, 2), 1),  # a side divided and a side with one left over, from one channel by patches
]
MORE = [
    ((3, 3), "SAME", (1, 1), 6),
    ((2, 4), "SAME", (1, 1), 6),
    ((5, 2), "VALID", (1, 1), 1),
    ((1, 1), "VALID", (1, 1), 6),
    ((2, 2), ((3, 1), (0, 2)), (1, 1), 6),  # padding past the kernel: the gradient pads by less than nothing
    ((2, 3), "VALID", (3, 1), 6),
    ((1, 1), "SAME", (2, 3), 6),  # rows between the strides that nothing sees
]


def draw(*shapes):
    rng = np.random.default_rng(0)
    return [rng.normal(size=shape).astype(np.float32) for shape in shapes]


def close(found, expected):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-4), found, expected)


@pytest.mark.parametrize(
    ("kernel_size", "padding", "strides", "channels"),
    [*CASES, *(pytest.param(*case, marks=pytest.mark.slow) for case in MORE)],
)
def test_every_lowering_and_the_first_and_second_derivatives_equal_the_sum(kernel_size, padding, strides, channels):
    exact = Sum((6, 7), kernel_size, padding, strides)
    images, kernels, outputs = (2, 6, 7, channels), (*kernel_size, channels, 4), (2, *exact.out, 4)
    x, k, dy, v, w = draw(images, kernels, outputs, images, kernels)
    window = ways.Window((6, 7), kernel_size, strides, conv._pairs(padding, (6, 7), kernel_size, strides))

    def gradients(x, k, dy):
        return jax.vjp(lambda x, k: conv2d(x, k, strides=strides, padding=padding), x, k)[1](dy)

    def slope(x, k, dy):
        dx, dk = gradients(x, k, dy)
        return jnp.vdot(dx, v) + jnp.vdot(dk, w)

    @jax.jit
    def every(x, k, dy):
        dx, dk = gradients(x, k, dy)
        return (
            [conv2d(x, k, strides=strides, padding=padding)] + [ways.xla_forward(x, k, window)],
            [dx] + [ways.xla_input(dy, k, window)],
            [dk] + [ways.xla_weights(x, dy, window)],
            jax.grad(slope, (0, 1, 2))(x, k, dy),
        )

    *lowerings, second = every(x, k, dy)
    for found, expected in zip(
        lowerings, (exact.forward(x, k), exact.input(dy, k, x), exact.weights(x, dy)), strict=True
    ):
        close(found, [expected] * 2)
    close(second, (exact.input(dy, w, x), exact.weights(v, dy), exact.forward(x, w) + exact.forward(v, k)))


@pytest.mark.parametrize(("clients", "axes"), [(3, (0, 0)), (3, (0, None)), (3, (None, 0)), (1, (0, 0))])
def test_clients_under_vmap_have_their_own_results_without_a_grouped_convolution(clients, axes):
    x, k, dy = draw((clients, 2, 6, 7, 6), (clients, 3, 3, 6, 4), (clients, 2, 6, 7, 4))
    x, k = (a if axis == 0 else a[0] for a, axis in zip((x, k), axes, strict=True))

    def both(x, k, dy):
        y, pull = jax.vjp(conv2d, x, k)
        return y, *pull(dy)

    program = jax.jit(jax.vmap(both, (*axes, 0))).lower(x, k, dy)
    assert "group_count = 3" not in program.as_text()
    exact, found = Sum((6, 7), (3, 3), "SAME"), program.compile()(x, k, dy)
    for i in range(clients):
        own_x, own_k = (a if axis is None else a[i] for a, axis in zip((x, k), axes, strict=True))
        expected = exact.forward(own_x, own_k), exact.input(dy[i], own_k, own_x), exact.weights(own_x, dy[i])
        close([leaf[i] for leaf in found], list(expected))


def total(conv, x, kernel):
    return jnp.sum(jnp.sin(conv(x, kernel, padding="SAME")))


def reference(x, kernel, *, padding):
    return jax.lax.conv_general_dilated(x, kernel, (1, 1), padding, dimension_numbers=("NHWC", "HWIO", "NHWC"))


def test_a_gradient_with_one_kernel_per_client_lowers_to_matrix_products_on_gpus_and_convolutions_on_tpus():
    x, kernel = draw((4, 2, 6, 7, 6), (4, 3, 3, 6, 4))
    grads = jax.grad(functools.partial(total, conv2d), (0, 1))
    text = jax.jit(jax.vmap(grads)).trace(x, kernel).lower(lowering_platforms=("cuda",)).as_text()
    assert text.count("stablehlo.dot_general") == 2 and text.count("stablehlo.convolution") == 1  # for the input
    text = jax.jit(jax.vmap(grads)).trace(x, kernel).lower(lowering_platforms=("tpu",)).as_text()
    assert text.count("stablehlo.convolution") == 3 and "stablehlo.dot_general" not in text
    alone = jax.jit(grads).trace(x[0], kernel[0]).lower(lowering_platforms=("cuda",)).as_text()
    assert alone.count("stablehlo.convolution") == 3


@pytest.mark.slow
def test_vmap_of_vmap_equals_lax():
    x, kernel = draw((2, 3, 2, 6, 7, 6), (2, 3, 2, 2, 6, 4))
    twice = (jax.vmap(jax.vmap(functools.partial(f, padding="SAME"))) for f in (conv2d, reference))
    close(*(jax.jit(f)(x, kernel) for f in twice))


@pytest.mark.slow
def test_conv2d_equals_lax_inside_scan_checkpoint_and_shard_map():
    x, kernel = draw((8, 2, 6, 7, 6), (8, 3, 3, 6, 4))
    mesh = jax.make_mesh((8,), ("clients",), axis_types=(jax.sharding.AxisType.Auto,))

    def descend(conv, kernel, x):
        slope = jax.vmap(jax.grad(jax.checkpoint(functools.partial(total, conv)), 1))
        return jax.lax.scan(lambda k, _: (k - 0.01 * slope(x, k), None), kernel, length=2)[0]

    clients = P("clients")
    sharded = jax.shard_map(functools.partial(descend, conv2d), mesh=mesh, in_specs=clients, out_specs=clients)
    # lax without shard_map: on jax 0.7 the gradient of its convolution has no batching rule inside one.
    close(jax.jit(sharded)(kernel, x), jax.jit(functools.partial(descend, reference))(kernel, x))


@pytest.mark.parametrize(
    ("x", "options", "message"),
    [
        (jnp.ones((1, 4, 4, 1)), {"padding": ((1, 1),)}, r"conv2d\(padding=.*write \(\(p, p\), \(p, p\)\)"),
        (jnp.ones((1, 4, 4, 1)), {"strides": (1.0, 1)}, r"conv2d\(strides=.*\(2, 1\) for down and across"),
        (jnp.ones((1, 4, 4, 1), jnp.bfloat16), {}, r"dtypes must be equal; write x\.astype\(kernel\.dtype\)"),
        (jnp.ones((1, 4, 4)), {}, r"add the channel axis with x\[\.\.\., None\]"),
    ],
)
def test_what_is_no_convolution_is_refused_with_the_cure(x, options, message):
    with pytest.raises(ValueError, match=message):
        conv2d(x, jnp.ones((3, 3, 1, 1)), **options)


def test_forward_mode_and_its_product_with_the_hessian_equal_those_of_lax():
    x, kernel, v, w = draw(*[(1, 4, 4, 2), (2, 2, 2, 3)] * 2)

    def derivatives(conv, x, kernel):
        value = functools.partial(total, conv)
        return jax.jvp(value, (x, kernel), (v, w)), jax.jvp(jax.grad(value, (0, 1)), (x, kernel), (v, w))

    close(*(jax.jit(functools.partial(derivatives, f))(x, kernel) for f in (conv2d, reference)))


@pytest.mark.parametrize("axes", [(None, 0), pytest.param((0, None), marks=pytest.mark.slow)])
def test_the_gradient_of_what_clients_share_is_the_sum_over_clients(axes):
    x, kernel = (a if axis == 0 else a[0] for a, axis in zip(draw((3, 2, 4, 4, 2), (3, 2, 2, 2, 3)), axes, strict=True))

    def gradients(conv):
        return jax.jit(jax.grad(lambda x, k: jax.vmap(functools.partial(total, conv), axes)(x, k).sum(), (0, 1)))

    close(gradients(conv2d)(x, kernel), gradients(reference)(x, kernel))


def test_without_jit_it_still_computes_and_debug_nans_names_the_convolution():
    x, kernel = draw((1, 4, 4, 1), (2, 2, 1, 1))
    with jax.disable_jit():
        close(conv2d(x, kernel), Sum((4, 4), (2, 2), "SAME").forward(x, kernel))
    with jax.debug_nans(True), pytest.raises(FloatingPointError, match="conv"):
        jax.jit(conv2d)(np.inf * x, kernel)


def test_a_replicated_kernel_in_shard_map_gets_the_gradient_of_all_devices():
    x, kernel = draw((8, 4, 4, 2), (2, 2, 2, 3))
    mesh = jax.make_mesh((8,), ("images",), axis_types=(jax.sharding.AxisType.Auto,))
    gradient = jax.grad(functools.partial(total, conv2d), 1)
    sharded = jax.shard_map(gradient, mesh=mesh, in_specs=(P("images"), P()), out_specs=P())
    close(jax.jit(sharded)(x, kernel), jax.jit(gradient)(x, kernel))


@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_images_that_are_split_over_devices_stay_split(kind):
    x, kernel = draw((8, 4, 4, 2), (2, 2, 2, 3))
    mesh = jax.make_mesh((8,), ("images",), axis_types=(getattr(jax.sharding.AxisType, kind),))
    with jax.set_mesh(mesh):
        split = jax.device_put(x, jax.NamedSharding(mesh, P("images")))
        compiled = jax.jit(conv2d).lower(split, kernel).compile()
        found = compiled(split, kernel)
    assert "all-gather" not in compiled.as_text()
    close(found, Sum((4, 4), (2, 2), "SAME").forward(x, kernel))
