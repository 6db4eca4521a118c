"""The way that a convolution or a pool takes costs a small multiple of what it must; jobs are counted, and not run."""

import functools
import math
from typing import NamedTuple

import jax
import numpy as np
import pytest
from helpers.random_programs import assert_equals_lax, draw, needs_a_compiler, with_gradients
from jax import lax

from jfed._cpu._rewriting import jobs
from jfed.models import with_cpu_kernels

pytestmark = needs_a_compiler

FREE_JOBS, JOB = 64, 2**13  # a further job must come with so many multiplications or numbers


def seeds(quick, every):
    return [seed if seed < quick else pytest.param(seed, marks=pytest.mark.slow) for seed in range(every)]


def size(rng, most):
    return min(int(math.exp(rng.uniform(0, math.log(most + 1)))), most)


def often_one(rng, most):
    return 1 if rng.random() < 0.6 else size(rng, most)


class Costs(NamedTuple):
    multiplications: int
    moved: int  # numbers that passes over memory read and write
    jobs: int


def costs_of(function, shapes, monkeypatch):
    """Reads the jobs of a function's value and gradients, as `job.h` does."""
    seen, as_operation = [], jobs.as_operation
    monkeypatch.setattr(jobs, "as_operation", lambda some, *rest: seen.extend(some) or as_operation(some, *rest))

    def both(dy, *operands):
        y, pull = jax.vjp(function, *operands)
        return y, pull(dy)

    operands = [jax.ShapeDtypeStruct(shape, np.float32) for shape in shapes]
    text = jax.jit(with_cpu_kernels(both)).lower(jax.eval_shape(function, *operands), *operands).as_text()
    assert not any(name in text for name in ("hlo.convolution", "reduce_window", "select_and_scatter"))
    multiplications = moved = 0
    for kind, settings, _ in seen:
        if kind == "map":
            rank = settings[0]
            moved += math.prod(settings[2 : 2 + rank]) * settings[5 + 2 * rank]
        if kind == "contract":
            multiplications += product_of_axes(settings[5:])
        if kind == "thin":
            multiplications += product_of_axes(settings[3:])
        if kind == "pool_gradient":
            moved += settings[3] * product_of_axes(settings[4:])
    return Costs(multiplications, moved, len(seen))


def product_of_axes(settings):
    if not settings:
        return 1
    end = 1 + 4 * settings[0]
    return math.prod(settings[1:end:4]) * product_of_axes(settings[end:])


def pairs_along(inputs, taps, stride, padding, spread, dilation):
    """The number of pairs of an output and a tap that meet an input."""
    length = (inputs - 1) * spread + 1
    outputs = (length + sum(padding) - (taps - 1) * dilation - 1) // stride + 1
    places = np.arange(outputs)[:, None] * stride + np.arange(taps) * dilation - padding[0]
    return int(np.sum((places >= 0) & (places < length) & (places % spread == 0)))


def convolution(rng, most):
    """A layer, plain or transposed, whose every size lies from 1 to `most`; and its necessary multiplications."""
    rank, groups, is_transposed = int(rng.integers(1, 4)), often_one(rng, most), rng.random() < 0.3
    batch, inputs, outputs = (size(rng, most if groups == 1 else 8) for _ in range(3))
    axes = []
    for _ in range(rank):
        side = size(rng, most)
        taps = size(rng, min(most, 100) if is_transposed else side)
        stride, dilation = often_one(rng, 2 * taps), often_one(rng, max(side // taps, 1))
        half = int(rng.integers(2)) * dilation * (taps // 2)
        edge = dilation * (taps - 1) - (half if side > 1 else 0) if is_transposed else half
        axes.append(
            (side, taps, *((1, (edge, edge), stride) if is_transposed else (stride, (edge, edge), 1)), dilation)
        )
    sides, taps, *window = zip(*axes, strict=True)
    shapes = (batch, groups * inputs, *sides), (groups * outputs, inputs, *taps)

    def function(x, kernel):
        return lax.conv_general_dilated(x, kernel, *window, feature_group_count=groups, precision="highest")

    return function, shapes, batch * groups * inputs * outputs * math.prod(pairs_along(*axis) for axis in axes)


def pool(rng, most):
    """The same for a pool, and the numbers in all its windows."""
    sides = [size(rng, most) for _ in range(rng.integers(1, 4))]
    window = [size(rng, side) for side in sides]
    strides = [k if rng.random() < 0.5 else size(rng, k) for k in window]
    padding = [(int(rng.integers(2)) * (k // 2),) * 2 for k in window]
    start, operation = (0.0, lax.add) if rng.random() < 0.5 else (-np.inf, lax.max)
    shape, places = (size(rng, most), size(rng, most), *sides), ([1, 1, *window], [1, 1, *strides])

    def function(x):
        return lax.reduce_window(x, start, operation, *places, [(0, 0), (0, 0), *padding])

    pairs = map(functools.partial(pairs_along, spread=1, dilation=1), sides, window, strides, padding)
    return function, [shape], shape[0] * shape[1] * math.prod(pairs) * (max(window) > 1)


def drawn(kind, seed, most, numbers):
    """A layer of a kind that has about so many numbers in its operands and its result, and this count."""
    rng = np.random.default_rng(seed)
    while True:
        function, shapes, necessary = kind(rng, most)
        if necessary and max(map(math.prod, shapes)) <= numbers:
            y = jax.eval_shape(function, *(jax.ShapeDtypeStruct(shape, np.float32) for shape in shapes))
            held = y.size + sum(map(math.prod, shapes))
            if numbers / 100 <= held <= numbers and necessary <= 300 * numbers:
                return function, shapes, necessary, held


@pytest.mark.parametrize("seed", seeds(40, 600))
def test_a_convolution_and_its_gradients_cost_a_small_multiple_of_what_they_must(seed, monkeypatch):
    function, shapes, necessary, held = drawn(convolution, seed, 1000, 10**7)
    costs = costs_of(function, shapes, monkeypatch)
    assert necessary <= costs.multiplications <= 6 * 3 * necessary
    assert costs.moved <= 8 * 3 * held
    assert costs.jobs <= FREE_JOBS + (necessary + held) / JOB


@pytest.mark.parametrize("seed", seeds(20, 300))
def test_a_pool_and_its_gradient_cost_a_small_multiple_of_what_they_must(seed, monkeypatch):
    function, shapes, necessary, held = drawn(pool, seed, 1000, 10**7)
    costs = costs_of(function, shapes, monkeypatch)
    assert necessary <= costs.moved <= 8 * 2 * (necessary + held)
    assert costs.jobs <= FREE_JOBS + (necessary + held) / JOB


def test_a_kernel_as_wide_as_its_input_multiplies_no_padding(monkeypatch):
    text_cnn = functools.partial(lax.conv_general_dilated, window_strides=(1, 1), padding="VALID")
    costs = costs_of(text_cnn, [(2, 1, 40, 300), (100, 1, 3, 300)], monkeypatch)
    assert costs.multiplications <= 1.1 * 3 * (2 * 38 * 100 * 900) and costs.jobs < 16


@pytest.mark.parametrize("seed", seeds(8, 200))
@pytest.mark.parametrize("kind", [convolution, pool])
def test_layers_of_all_proportions_equal_lax(kind, seed):
    function, shapes, *_ = drawn(kind, seed, 100, 10**5)
    assert_equals_lax(with_gradients(function), draw(np.random.default_rng(seed), *shapes))


def test_the_gradient_of_raw_audio_is_a_thin_job_whatever_layer_follows(monkeypatch):
    def layer(x, kernel):
        return lax.tanh(lax.conv(x, kernel, (1,), "VALID"))  # whose gradient has its channels last

    seen, as_operation = [], jobs.as_operation
    monkeypatch.setattr(jobs, "as_operation", lambda some, *rest: seen.extend(some) or as_operation(some, *rest))
    operands = [0.1 * x for x in draw(np.random.default_rng(0), (2, 1, 400), (80, 1, 51))]
    assert_equals_lax(jax.grad(lambda *given: layer(*given).sum()), operands)
    assert sorted(job[0] for job in seen if job[0] != "map") == ["contract", "thin"]
