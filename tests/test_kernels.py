"""jfed's CPU kernels against plain sums, and how they are built, kept and done without."""

import os
import platform
import subprocess
import sys

import jax
import jax.export
import jax.numpy as jnp
import numpy as np
import pytest
from convolution import Sum
from double import enable_x64

from jfed import _kernels
from jfed.models import _conv_ways, conv2d

slow = pytest.mark.slow


@pytest.fixture(autouse=True)
def with_a_compiler():
    try:
        _kernels._compiler()
    except FileNotFoundError:
        pytest.skip("needs a C compiler")


def all_three(x, kernel, dy, **window):
    y, pull = jax.vjp(lambda x, kernel: conv2d(x, kernel, **window), x, kernel)
    return y, *pull(dy)


def assert_equals_the_sums(images, kernel_size, outputs, strides, padding, dtype=np.float32, tolerance=1e-5):
    exact, rng = Sum(images[1:3], kernel_size, padding, strides), np.random.default_rng(0)
    shapes = images, (*kernel_size, images[3], outputs), (images[0], *exact.out, outputs)
    x, kernel, dy = (rng.normal(size=shape).astype(dtype) for shape in shapes)
    lowered = jax.jit(lambda *arrays: all_three(*arrays, strides=strides, padding=padding)).lower(x, kernel, dy)
    assert lowered.as_text().count("@jfed_conv_") == 3
    expected = exact.forward(x, kernel), exact.input(dy, kernel, x), exact.weights(x, dy)
    for found, wanted in zip(lowered.compile()(x, kernel, dy), expected, strict=True):
        np.testing.assert_allclose(found, wanted, rtol=0, atol=tolerance * np.abs(wanted).max())


TILES = [  # images, kernel, outputs, strides, padding
    ((5, 18, 21, 48), (3, 3), 80, (1, 1), "SAME"),  # several blocks, panels and runs of channels, none of them full
    ((9, 9, 8, 16), (5, 5), 16, (1, 1), ((0, 5), (6, 1))),  # the gradient pads by less than nothing
    ((50, 32, 32, 16), (3, 3), 16, (1, 1), "SAME"),  # more blocks than parts of the kernel's gradient
]
PATCHES = [
    ((3, 17, 14, 37), (3, 2), 101, (2, 1), ((2, 0), (1, 3))),  # several spans and panels, no whole vectors
    ((11, 9, 9, 3), (7, 7), 20, (2, 2), ((3, 3), (3, 3))),  # several images in a task of the input's gradient
    ((2, 7, 8, 16), (1, 1), 32, (3, 2), "VALID"),  # pixels that nothing sees
    ((2, 1, 2, 1), (3, 5), 1, (1, 2), ((1, 1), (1, 2))),  # taps that see only padding
]


@pytest.mark.parametrize("case", TILES + PATCHES)
def test_a_convolution_and_its_gradients_equal_the_sums(case):
    images, kernel_size, outputs, strides, padding = case
    window = _conv_ways.Window(images[1:3], kernel_size, strides, tuple(Sum(images[1:3], kernel_size, padding).pads))
    assert _conv_ways._tiles_pay(images[0], window, images[3], outputs) == (case in TILES)
    assert_equals_the_sums(*case)


@slow
@pytest.mark.parametrize("case", TILES + PATCHES)
def test_float64_has_kernels_of_its_own(case):
    with enable_x64():
        assert_equals_the_sums(*case, dtype=np.float64, tolerance=1e-13)


@slow
@pytest.mark.parametrize("seed", range(100))
def test_random_shapes_equal_the_sums(seed):
    rng = np.random.default_rng(seed)
    if seed % 2:
        kernel_size, strides, channels = (int(rng.choice([3, 5])),) * 2, (1, 1), 16 * rng.integers(1, 10, 2)
    else:
        kernel_size, strides = (tuple(rng.integers(1, most, 2).tolist()) for most in (7, 4))
        channels = rng.integers(1, 150, 2) // rng.choice([1, 10]) + 1
    padding = tuple(map(tuple, rng.integers(0, 6, (2, 2)).tolist()))
    sides = [int(rng.integers(max(1, k - sum(pad)), 15)) for k, pad in zip(kernel_size, padding, strict=True)]
    assert_equals_the_sums(
        (int(rng.integers(1, 12)), *sides, int(channels[0])), kernel_size, channels[1], strides, padding
    )


def test_half_precision_is_added_up_in_single():
    assert_equals_the_sums(*PATCHES[0], dtype=np.float16, tolerance=2**-11)


def test_a_value_that_is_not_finite_stays_in_its_image():
    x = np.ones((12, 8, 8, 16), np.float32)
    x[5, 0, 0, 0] = np.nan
    found = np.isnan(jax.jit(conv2d)(x, np.ones((3, 3, 16, 16), np.float32))).any((1, 2, 3))
    np.testing.assert_array_equal(found, np.arange(12) == 5)


def test_the_highest_precision_takes_patches_which_are_exact_for_whole_numbers():
    rng = np.random.default_rng(0)
    x, kernel = (rng.integers(-9, 9, shape).astype(np.float32) for shape in ((12, 8, 8, 16), (3, 3, 16, 16)))
    with jax.default_matmul_precision("highest"):
        np.testing.assert_array_equal(jax.jit(conv2d)(x, kernel), Sum((8, 8), (3, 3), "SAME").forward(x, kernel))


def test_an_exported_program_holds_no_kernel():
    x, kernel = jnp.ones((1, 4, 4, 2)), jnp.ones((3, 3, 2, 2))
    exported = jax.export.export(jax.jit(conv2d))(x, kernel)
    assert "jfed_conv" not in exported.mlir_module()
    np.testing.assert_allclose(exported.call(x, kernel), conv2d(x, kernel))


# Building.


@pytest.fixture
def cache(tmp_path, monkeypatch):
    """An empty cache, and sources that compile at once."""
    source = tmp_path / "sources" / "kernels.c"
    source.parent.mkdir()
    source.write_text("int size(void) { return sizeof(REAL); }\n")
    monkeypatch.setattr(_kernels, "_SOURCE", source)
    monkeypatch.setenv("JFED_CACHE", str(tmp_path / "a cache"))
    return tmp_path / "a cache"


def test_a_library_is_built_once_for_each_dtype_and_source(cache):
    assert [_kernels._library(c_type).size() for c_type in ("float", "double")] == [4, 8]
    built = {path: path.stat().st_ino for path in cache.glob("kernels/*")}
    _kernels._library("float")
    assert len(built) == 2 and built == {path: path.stat().st_ino for path in cache.glob("kernels/*")}
    _kernels._SOURCE.write_text("int size(void) { return 7; }\n")
    assert _kernels._library("float").size() == 7


def test_a_damaged_library_is_built_again(cache, monkeypatch):
    monkeypatch.setattr(_kernels, "_fingerprint", lambda command: "kept")
    (cache / "kernels").mkdir(parents=True)
    (cache / "kernels" / "kept.so").write_bytes(b"")
    assert _kernels._library("float").size() == 4 and (cache / "kernels" / "kept.so").stat().st_size


def test_a_cache_that_cannot_be_written_is_done_without(cache):
    cache.write_text("a file where the folder should be")
    assert _kernels._library("float").size() == 4


@pytest.mark.parametrize(("compiler", "reason"), [("no-such-compiler", "no-such-compiler"), ("false", "status 1")])
def test_without_a_working_compiler_one_line_says_so_and_xla_computes(compiler, reason, monkeypatch, capsys):
    monkeypatch.setenv("CC", compiler)
    monkeypatch.setattr(_kernels, "_register", _kernels._register.__wrapped__)
    x, kernel = jnp.ones((1, 3, 3, 1)), jnp.ones((2, 2, 1, 1))
    lowered = jax.jit(lambda x, kernel: all_three(x, kernel, x)).lower(x, kernel)
    assert "jfed_conv" not in lowered.as_text() and lowered.compile()(x, kernel)[0].max() == 4
    (line,) = capsys.readouterr().err.splitlines()
    assert reason in line and "install gcc or clang" in line


@slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_process_that_is_forked_during_the_build_has_the_kernels(tmp_path):
    code = """
import os, sys, time
from jfed import _kernels
_kernels.prepare()
time.sleep(0.1)
sys.exit(os.wait()[1] > 0 if os.fork() else not _kernels.is_available("float32"))
"""
    subprocess.run([sys.executable, "-c", code], env=os.environ | {"JFED_CACHE": str(tmp_path)}, check=True, timeout=60)


@slow
@pytest.mark.skipif(platform.machine() != "x86_64", reason="the flags are those of x86")
@pytest.mark.parametrize("flags", ["-mno-avx512f", "-mno-avx"])
def test_narrower_vectors_give_the_same_results(flags):
    tests = f"{__file__}::test_a_convolution_and_its_gradients_equal_the_sums"
    environment = os.environ | {"CC": " ".join([*_kernels._compiler(), flags])}
    ran = subprocess.run([sys.executable, "-m", "pytest", "-q", tests], env=environment, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout


@slow
@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="needs a choice of cores")
def test_the_bits_do_not_depend_on_the_number_of_cores():
    code = """
import os, sys, zlib
os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[: int(sys.argv[1])])
import jax, numpy as np
from jfed.models import conv2d
x, k = (np.random.default_rng(0).normal(size=shape).astype("f4") for shape in ((50, 32, 32, 16), (3, 3, 16, 16)))
both = jax.jit(lambda x, k: jax.vjp(conv2d, x, k)[1](conv2d(x, k)))
print({zlib.crc32(b"".join(np.asarray(a).tobytes() for a in both(x, k))) for _ in range(5)})
"""
    environment = os.environ | {"XLA_FLAGS": ""}
    one, all_ = (subprocess.check_output([sys.executable, "-c", code, n], env=environment) for n in ("1", "64"))
    assert one == all_ and b"," not in one
