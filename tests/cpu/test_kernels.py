"""The kernels against plain sums and against `lax`, in value and gradient."""

import functools
import os
import platform
import subprocess
import sys
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.special
from helpers import random_programs
from helpers.float64 import enable_x64
from helpers.plain_convolution import Sum
from helpers.random_programs import assert_equals_lax, draw, needs_a_compiler, with_gradients
from jax import lax

from jfed import tree
from jfed._cpu._kernels import library
from jfed._cpu._rewriting import products
from jfed.models import conv2d, with_cpu_kernels

slow = pytest.mark.slow
pytestmark = needs_a_compiler


def seeds(quick, every):
    return [seed if seed < quick else pytest.param(seed, marks=slow) for seed in range(every)]


@pytest.mark.parametrize("seed", seeds(4, 150))
@pytest.mark.parametrize("kind", random_programs.KINDS)
def test_random_programs_equal_lax(kind, seed):
    function, operands = random_programs.KINDS[kind](np.random.default_rng(seed))
    text = assert_equals_lax(with_gradients(function), operands)
    assert not any(
        name in text for name in ("hlo.convolution", "hlo.dot_general", "reduce_window", "select_and_scatter")
    )


@slow
@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("kind", ["convolution", "elementwise"])
def test_float64_has_kernels_of_its_own(kind, seed):
    function, operands = random_programs.KINDS[kind](np.random.default_rng(seed))
    with enable_x64():
        assert "jfed_jobs_float64" in assert_equals_lax(
            with_gradients(function), list(map(np.float64, operands)), 1e-11
        )


@pytest.mark.parametrize("dtype", [np.float32, pytest.param(np.float64, marks=slow)])
def test_tiles_take_a_full_panel_of_kernels_whose_outputs_lie_apart(dtype):
    def function(x, kernel):
        return lax.conv_general_dilated(x, kernel, (1, 1), "SAME", dimension_numbers=("NHWC", "OIHW", "NHWC"))

    operands = draw(np.random.default_rng(0), (8, 16, 16, 64), (64, 64, 3, 3), dtype=dtype)
    with enable_x64(dtype == np.float64):
        assert_equals_lax(with_gradients(function), operands)


def all_three(x, kernel, dy, **window):
    y, pull = jax.vjp(lambda x, kernel: conv2d(x, kernel, **window), x, kernel)
    return y, *pull(dy)


TILES = [  # images, kernel, outputs, strides, padding
    ((5, 18, 21, 48), (3, 3), 80, (1, 1), "SAME"),  # several blocks, panels and runs of channels, none of them full
    ((9, 9, 8, 16), (5, 5), 16, (1, 1), ((0, 5), (6, 1))),  # the gradient pads by less than nothing
    ((50, 32, 32, 16), (3, 3), 16, (1, 1), "SAME"),  # more blocks than parts of the kernel's gradient
]
PATCHES = [
    ((3, 17, 14, 50), (3, 2), 201, (2, 1), ((2, 0), (1, 3))),  # several ranges of depth and columns, no whole vectors
    ((41, 19, 19, 3), (7, 7), 20, (2, 2), ((3, 3), (3, 3))),  # several tasks of rows, and parts of the depth
    ((2, 7, 8, 16), (1, 1), 32, (3, 2), "VALID"),  # pixels that nothing sees
    ((2, 1, 2, 1), (3, 5), 1, (1, 2), ((1, 1), (1, 2))),  # taps that see only padding
]


@pytest.mark.parametrize(
    ("case", "dtype", "tolerance"),
    [*((case, "float32", 1e-5) for case in TILES + PATCHES), (PATCHES[0], "float16", 2**-11)],
)
def test_a_convolution_and_its_gradients_equal_the_sums(case, dtype, tolerance):
    images, kernel_size, outputs, strides, padding = case
    exact = Sum(images[1:3], kernel_size, padding, strides)
    shapes = images, (*kernel_size, images[3], outputs), (images[0], *exact.out, outputs)
    x, kernel, dy = draw(np.random.default_rng(0), *shapes, dtype=dtype)
    compiled = jax.jit(functools.partial(all_three, strides=strides, padding=padding)).lower(x, kernel, dy).compile()
    assert ("jfed_winograd_weights" in compiled.as_text()) == (case in TILES)
    expected = exact.forward(x, kernel), exact.input(dy, kernel, x), exact.weights(x, dy)
    for found, wanted in zip(compiled(x, kernel, dy), expected, strict=True):
        np.testing.assert_allclose(found, wanted, rtol=0, atol=tolerance * np.abs(wanted).max())


FUNCTIONS = {
    lax.exp: np.exp,
    lax.expm1: np.expm1,
    lax.tanh: np.tanh,
    lax.logistic: scipy.special.expit,
    lax.erf: scipy.special.erf,
    lax.erfc: scipy.special.erfc,
}


@pytest.mark.parametrize("function", FUNCTIONS, ids=lambda function: function.__name__)
def test_elementwise_functions_are_accurate_up_to_their_limits(function):
    sizes = np.concatenate([np.geomspace(1e-30, 200, 3000), [0, np.inf, np.nan]])
    x = np.concatenate([sizes, -sizes]).astype(np.float32)
    with np.errstate(over="ignore"):
        exact = FUNCTIONS[function](np.float64(x)).astype(np.float32)
    tolerance = 1e-5 if function is lax.erfc else 1e-6  # the square of its argument is rounded
    np.testing.assert_allclose(jax.jit(with_cpu_kernels(function))(x), exact, rtol=tolerance, atol=2e-38)


THIN = [  # input, kernel and groups
    ((1, 1, 1400), (5, 1, 70), 1),  # more lanes than are added at once
    ((20, 3, 30, 43), (3, 1, 5, 2), 3),  # no whole vectors, several tasks, and results that lie apart
    ((9, 5, 60, 70), (1, 5, 3, 3), 1),  # several parts of the depth
    ((2, 1, 300), (33, 1, 260), 1),  # the kernel of the input's gradient runs backwards
]


@pytest.mark.parametrize(("x", "kernel", "groups"), THIN)
def test_convolutions_with_few_channels_equal_lax(x, kernel, groups, monkeypatch):
    monkeypatch.setattr(products, "_thin_cycles", lambda plan: 1 / plan.lanes[0])
    window = {"window_strides": [1] * len(x[2:]), "padding": "VALID", "feature_group_count": groups}
    function = with_gradients(functools.partial(lax.conv_general_dilated, **window))
    with mock.patch.object(products, "Job", wraps=products.Job) as made:
        assert_equals_lax(function, draw(np.random.default_rng(0), x, kernel))
    assert "thin" in [call.args[0] for call in made.call_args_list]


@pytest.mark.parametrize("window", [(1, 13), (1, 40), (3, 5)])
@pytest.mark.parametrize("odd", [0, -np.inf, np.nan])
def test_a_max_pool_of_long_rows_chooses_as_lax_does_among_equal_entries(window, odd):
    x = np.random.default_rng(0).choice(np.float32([-3, -2, -1, odd]), (2, 6, 80), p=[0.4, 0.3, 0.25, 0.05])
    x[0, :3] = odd

    def both(x):
        y, pull = jax.vjp(lambda x: lax.reduce_window(x, -np.inf, lax.max, (1, *window), (1, 1, 7), "VALID"), x)
        return y, *pull(jnp.arange(y.size, dtype=y.dtype).reshape(y.shape))

    for found, wanted in zip(jax.jit(with_cpu_kernels(both))(x), jax.jit(both)(x), strict=True):
        np.testing.assert_array_equal(found, wanted)


@pytest.mark.parametrize("row", [5, 16, 19, 33])
@pytest.mark.parametrize("reduction", [np.sum, np.max, np.min])
def test_short_rows_are_reduced_as_in_numpy(reduction, row):
    x = np.random.default_rng(0).integers(1, 50, (300, row)).astype(np.float32)
    x[100:] *= -1
    x[np.arange(row), np.arange(row)] = np.nan
    found = jax.jit(with_cpu_kernels(lambda x: reduction(x, axis=1)))(x)
    np.testing.assert_array_equal(found, reduction(x, axis=1))


def test_numbers_that_are_not_finite_pass_through_as_in_lax():
    special = np.array([np.nan, np.inf, -np.inf, 0, 1, -2], np.float32)
    x, y = np.repeat(special, 6).reshape(6, 6), np.tile(special, (6, 1))

    def function(x, y):
        bounded = jnp.maximum(x, y), jnp.minimum(x, y), jax.nn.relu6(x), jnp.where(x > 0, y, 0), jnp.isfinite(x)
        return bounded, x.max(1), y.max(1), y[:, 1:].min(1), jnp.tile(y, 9).max(1), x.sum(1), jnp.all(x <= y, 1)

    assert_equals_lax(function, [x, y])


def test_a_value_that_is_not_finite_stays_in_its_image():
    x = np.ones((12, 8, 8, 16), np.float32)
    x[5, 0, 0, 0] = np.nan
    found = np.isnan(jax.jit(conv2d)(x, np.ones((3, 3, 16, 16), np.float32))).any((1, 2, 3))
    np.testing.assert_array_equal(found, np.arange(12) == 5)


@pytest.mark.parametrize("kernels", "10")
@pytest.mark.parametrize("side", [3, 5])
def test_tiles_give_exact_zeros_where_a_window_sees_only_zeros(side, kernels, monkeypatch):
    monkeypatch.setenv("JFED_KERNELS", kernels)
    x, kernel = draw(np.random.default_rng(0), (8, 15, 14, 32), (side, side, 32, 32))
    x *= np.random.default_rng(1).random(x.shape) < 0.002
    found = jax.jit(lambda x, kernel: conv2d(x, kernel))(x, kernel)
    exact = Sum((15, 14), (side, side), "SAME").forward(x, kernel)
    np.testing.assert_array_equal((found == 0).all(3), (exact == 0).all(3))
    np.testing.assert_allclose(found, exact, atol=1e-4)


def test_the_highest_precision_takes_patches_which_are_exact_for_whole_numbers():
    rng = np.random.default_rng(0)
    x, kernel = (rng.integers(-9, 9, shape).astype(np.float32) for shape in ((12, 8, 8, 16), (3, 3, 16, 16)))
    with jax.default_matmul_precision("highest"):
        np.testing.assert_array_equal(jax.jit(conv2d)(x, kernel), Sum((8, 8), (3, 3), "SAME").forward(x, kernel))


def test_the_gradient_of_a_maximum_finds_the_entry_that_is_computed_twice():
    x, y = draw(np.random.default_rng(0), (40, 30), (40, 30))
    found = jax.jit(with_cpu_kernels(jax.grad(lambda x, y: (x * y + y).max(1).sum())))(x, y)
    np.testing.assert_array_equal(found, y * (np.arange(30) == (x * y + y).argmax(1)[:, None]))


def test_a_layer_with_a_small_batch_has_its_gradients():
    assert_equals_lax(with_gradients(jnp.matmul), draw(np.random.default_rng(0), (10, 300), (300, 40)))


@pytest.mark.parametrize(
    ("x", "kernel", "groups"),
    [((3, 12, 9, 4), (12, 1, 1, 8), 4), ((2, 5, 6, 3), (5, 5, 3, 7), 1), ((2, 9, 10, 16), (3, 3, 1, 16), 16)],
    ids=["along a whole axis", "nearly as large as the image", "depthwise"],
)
def test_convolutions_that_are_cut_at_their_edges_equal_lax(x, kernel, groups):
    options = {"dimension_numbers": ("NHWC", "HWIO", "NHWC"), "feature_group_count": groups}
    function = functools.partial(lax.conv_general_dilated, window_strides=(1, 1), padding="VALID", **options)
    assert_equals_lax(with_gradients(function), draw(np.random.default_rng(0), x, kernel))


@pytest.mark.parametrize("shape", [(2, 150, 37), (3, 21, 300), (1, 300, 32)])
def test_long_axes_change_places(shape):
    operands = draw(np.random.default_rng(0), shape, (1, shape[2], 1), (1, 1, shape[1]))
    assert_equals_lax(lambda x, of_rows, of_columns: x.swapaxes(1, 2) * of_columns + of_rows, operands)


@pytest.mark.parametrize(("size", "repeats"), [((6, 20), True), ((7, 8), False), ((2, 2), False)])
def test_a_resize_by_the_nearest_neighbour_gathers_only_if_it_does_not_repeat(size, repeats):
    function = with_gradients(lambda x: jax.image.resize(x, (2, *size, 8), "nearest"))
    text = assert_equals_lax(lambda x: function(jnp.tanh(x) * x.mean()), draw(np.random.default_rng(0), (2, 3, 5, 8)))
    assert ("hlo.gather" in text, "hlo.scatter" in text) == (not repeats, not repeats)


def test_constant_indices_that_do_not_repeat_in_order_are_gathered():
    function = with_gradients(lambda x: jnp.tanh(x)[:, jnp.arange(6) % 3] * x.mean())
    assert_equals_lax(function, draw(np.random.default_rng(0), (4, 3, 8)))


@pytest.mark.parametrize("seed", seeds(5, 60))
def test_random_interpolations_equal_lax(seed):
    function, operands = random_programs.resize(np.random.default_rng(seed))
    assert_equals_lax(with_gradients(function), operands, 1e-4)  # float32 rounds the places of the samples


def test_only_a_matrix_that_depends_on_no_input_has_its_zeros_skipped():
    x = np.ones((40, 64), np.float32)
    x[-1] = np.inf
    given, fixed = jax.jit(with_cpu_kernels(lambda a, x: (a @ x, jnp.eye(40) @ x)))(np.eye(40, dtype="f4"), x)
    assert np.isnan(given[0]).all() and (fixed[0] == 1).all()


@pytest.mark.parametrize("shape", [(9, 1), (1, 256), (9, 256)])
def test_masks_apply_along_any_axes(shape):
    x, noise = draw(np.random.default_rng(0), (9, 256), shape)
    assert_equals_lax(lambda x, mask: (jnp.where(mask, x, 2), jnp.where(mask, x, 0).sum(1)), [x, noise > 0])


def test_a_long_sum_of_equal_numbers_does_not_drift():
    x = np.full(2**20, 0.1, np.float32)
    np.testing.assert_allclose(jax.jit(with_cpu_kernels(jnp.mean))(x), x[0], rtol=1e-6)


def test_a_large_array_of_broadcasts_alone_has_all_its_entries():
    def function(x, of_rows, of_columns):
        return x * jnp.tanh(jnp.broadcast_to(of_rows, x.shape) + of_columns)

    assert_equals_lax(function, draw(np.random.default_rng(0), (6, 1000, 48), (6, 1, 1), (1, 1, 48)))


def test_a_factor_that_prevents_an_overflow_stays_in_its_sum():
    x = np.full((3, 200), 1e37, np.float32)
    assert_equals_lax(lambda x, factor: jnp.square(x * factor).sum(1), [x, 1 / x[:, :1]])


def test_a_sum_is_a_multiple_of_another_only_by_factors_that_its_terms_share():
    def sums(x, of_rows, of_columns):
        return x.sum(0), (-(x * of_columns)).sum(0), (x * of_rows).sum(0), x.max(0)

    assert_equals_lax(sums, draw(np.random.default_rng(0), (70, 30), (70, 1), (1, 30)))


@pytest.mark.parametrize("rows", [3, 7, 8, 10, 56])
@pytest.mark.parametrize("columns", [32, 64])
def test_a_narrow_matrix_is_read_where_it_lies(rows, columns):
    def products(x, matrix):
        with_gaps = jnp.einsum("mij,ijn->mn", x.reshape(rows, 3, 100)[..., :90], matrix.reshape(3, 100, -1)[:, :90])
        return x @ matrix, x @ matrix[::-1], with_gaps

    assert_equals_lax(products, draw(np.random.default_rng(0), (rows, 300), (300, columns)))


def rerun(tests, **variables):
    command = [sys.executable, "-m", "pytest", "-q", *tests]
    ran = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)
    assert ran.returncode == 0 and "skipped" not in ran.stdout, ran.stdout[-3000:] + ran.stderr[-3000:]


@slow
@pytest.mark.skipif(platform.machine() != "x86_64", reason="the flags are those of x86")
@pytest.mark.parametrize("flags", ["-mno-avx512f", "-mno-avx"])
def test_narrower_vectors_give_the_same_results(flags):
    rerun([__file__, __file__.replace("test_kernels", "test_recurrent")], CC=" ".join([*library.compiler(), flags]))


@slow
@pytest.mark.skipif(sys.platform != "linux", reason="preloads a library")
def test_the_kernels_run_clean_under_the_sanitizers():
    runtime = subprocess.check_output([*library.compiler(), "-print-file-name=libasan.so"], text=True).strip()
    if not os.path.isabs(runtime):
        pytest.skip("needs the sanitizers of gcc")
    compiler = " ".join([*library.compiler(), "-fsanitize=address,undefined", "-fno-sanitize-recover=all"])
    files = [__file__.replace("test_kernels", name) for name in ("test_kernels", "test_marked_calls", "test_recurrent")]
    variables = {"CC": compiler, "LD_PRELOAD": runtime, "ASAN_OPTIONS": "detect_leaks=0"}
    build = "from jfed._cpu._kernels import library; library._PATIENCE = 600; library.load('float')"  # takes minutes
    subprocess.run([sys.executable, "-c", build], env=os.environ | variables, check=True)
    rerun(files, **variables)


@slow
@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="needs a choice of cores")
def test_the_bits_do_not_depend_on_the_number_of_cores():
    code = """
import os, sys, zlib
os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[: int(sys.argv[1])])
import jax, numpy as np
from jfed.models import conv2d, with_cpu_kernels
x, k = (np.random.default_rng(0).normal(size=shape).astype("f4") for shape in ((50, 32, 32, 16), (3, 3, 16, 16)))
net = lambda x, k: conv2d(jax.nn.standardize(conv2d(x, k), (0, 1, 2)), k, strides=2)
both = jax.jit(with_cpu_kernels(lambda x, k: jax.vjp(net, x, k)[1](net(x, k))))
print({zlib.crc32(b"".join(np.asarray(a).tobytes() for a in both(x, k))) for _ in range(5)})
"""
    environment = os.environ | {"XLA_FLAGS": ""}
    one, all_ = (subprocess.check_output([sys.executable, "-c", code, n], env=environment) for n in ("1", "64"))
    assert one == all_ and b"," not in one


@pytest.mark.parametrize("draws", [(5000,), (3, 100_003)])
def test_a_kernel_draws_the_bits_that_jax_draws(draws):
    def function(key, x):
        return jax.vmap(lambda key: jax.random.bits(key, draws))(jax.random.split(key, 2)), x @ x

    given = jax.random.key(7), np.ones((128, 128), np.float32)
    assert "jfed_random_bits" in jax.jit(with_cpu_kernels(function)).lower(*given).as_text()
    for is_partitionable in (True, False):
        with jax.threefry_partitionable(is_partitionable):
            np.testing.assert_array_equal(jax.jit(with_cpu_kernels(function))(*given)[0], function(*given)[0])


@pytest.mark.parametrize("shape", [(90, 70), (9, 70, 5), (4, 70, 3, 20)])
@pytest.mark.parametrize("mode", ["clip", "promise_in_bounds"])
def test_a_gather_along_an_inner_axis_and_its_gradient_equal_lax(shape, mode):
    places = np.random.default_rng(0).integers(-3, 80, 100).astype(np.int32)

    def function(x, w):
        return jnp.asarray(x).at[:, places].get(mode=mode) * (w @ w).mean()

    text = assert_equals_lax(with_gradients(function), draw(np.random.default_rng(0), shape, (128, 128)))
    assert "hlo.gather" not in text and "hlo.scatter" not in text


@pytest.mark.parametrize("value", [1.0, np.inf, np.nan])
def test_the_kernels_find_a_number_that_is_not_finite_without_a_product(value):
    x, w = draw(np.random.default_rng(0), (300, 50, 3), (128, 128))
    x[299, 7, 2] = value
    function = jax.jit(with_cpu_kernels(lambda x, w: (tree.all_finite(2 * x), w @ w)))
    assert function(x, w)[0] == np.isfinite(value) and "optimization_barrier" not in function.lower(x, w).as_text()


def test_a_slice_of_a_stack_is_its_piece():
    def function(x, y):
        both = jnp.stack([x @ y, y], 1)
        return 2 * both[:, 0] + both[:, 1], both[:64, 1] * 2

    assert_equals_lax(function, draw(np.random.default_rng(0), (128, 128), (128, 128)))
