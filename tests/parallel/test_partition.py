"""A partitioned program computes the parts of what the whole one does, for any split of its inputs."""

import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

from jfed import mesh, models
from jfed._jax import programs
from jfed.parallel._traced import tracing
from jfed.parallel._traced.partition import Array, Partition, Role
from jfed.parallel._traced.splits import Axis, Split
from jfed.parallel.replicated import _workers

AXIS = Axis("devices", 2)
IDS = np.array([[0, 7, 3, 3], [5, 4, 1, 6]])


def attention(x, w):
    q, k, v = (one.reshape(4, 2, 2) for one in jnp.split(x @ w, 3, -1))
    return jnp.einsum("hst,thd->shd", jax.nn.softmax(jnp.einsum("shd,thd->hst", q, k)), v).reshape(4, 4)


def recurrent(x, w):
    return lax.scan(lambda h, row: (jnp.tanh(h @ w + row), h), jnp.zeros((4, 4)), x)[1]


def grouped(x, kernel):
    return lax.conv_general_dilated(x, kernel, (2,), "SAME", feature_group_count=2)


FUNCTIONS = {  # each with the shapes of its operands
    "attention with one matrix": (attention, (4, 4), (4, 12)),
    "normalisation": (lambda x, scale: jax.nn.standardize(x, 0) * scale[None] + x.max(1, keepdims=True), (4, 8), (8,)),
    "embedding": (lambda table: table[IDS] * table[IDS[::-1]], (8, 4)),
    "indices out of range": (lambda table: jnp.take(table, 2 * IDS - 3, 0, mode="fill", fill_value=2.0), (8, 4)),
    "clipped indices": (lambda table: jnp.take(table, 2 * IDS - 3, 0, mode="clip"), (8, 4)),
    "labels": (lambda x: jnp.take_along_axis(x, jnp.argmax(x, 1, keepdims=True) // 2, 1), (4, 8)),
    "scatters": (lambda x, y: x.at[IDS[0]].add(y) * x.at[IDS[1]].set(y), (8, 4), (4, 4)),
    "scatters at computed places": (
        lambda x, y: x.at[jnp.argsort(y[:, 0])].set(y) + x.at[y.argmax(1)].add(y),
        (8, 4),
        (4, 4),
    ),
    "merged dimensions": (lambda x, w: (x.transpose(1, 0, 2).reshape(8, 4) @ w).reshape(2, 16), (4, 2, 4), (4, 4)),
    "slices and padding": (
        lambda x: jnp.pad(x[4:, ::2], ((4, 0), (1, 1))) * jnp.concatenate([x[2:], x[:2]])[:, :6],
        (8, 8),
    ),
    "slices between runs": (lambda x: x[2:6] * jnp.pad(x, (2, 6))[:4], (8,)),
    "along an axis": (lambda x: jnp.sort(x, 0).cumsum(1)[::-1] + lax.top_k(x, 2)[0].sum(1, keepdims=True), (4, 4)),
    "stacks": (
        lambda x, y: jnp.stack([x, y], 1) * jnp.stack(jnp.unstack(x)[:2])[None] + jnp.tile(y, (1, 2)).reshape(4, 2, 4),
        (4, 4),
        (4, 4),
    ),
    "dynamic slices": (
        lambda x, y: lax.dynamic_update_slice(x, y * lax.dynamic_slice(x, (0, 0), y.shape), (2, 0)),
        (4, 4),
        (2, 4),
    ),
    "sums of sums": (
        lambda x, y: jnp.square((x.sum(0) - 3) / 2 + y.sum(0) * y[0] - (x > 0).sum(0) // 2),
        (4, 4),
        (4, 4),
    ),
    "bools": (lambda x: jnp.where(~(x > 0)[IDS[0]], x[:4], 2.0) + ~(x > 0)[IDS[1]], (8, 4)),
    "loop": (recurrent, (2, 4, 4), (4, 4)),
    "layers in a loop": (lambda x, w: lax.scan(lambda h, w: (jnp.tanh(h @ w), ()), x, w)[0], (4, 4), (2, 4, 4)),
    "branches": (lambda x, w: lax.cond(x.sum() > 0, lambda: x @ w, lambda: jnp.sin(x)), (4, 4), (4, 4)),
    "checkpoint": (jax.checkpoint(lambda x, w: jnp.tanh(jnp.tanh(x @ w) @ w.T)), (4, 4), (4, 8)),
    "convolution": (lambda x, kernel: lax.conv(x, kernel, (1,), "VALID"), (2, 4, 6), (4, 4, 3)),
    "grouped convolution": (grouped, (2, 4, 6), (4, 2, 3)),
    "jfed's convolution": (models.conv2d, (2, 4, 4, 2), (3, 3, 2, 4)),
    "pool": (lambda x: lax.reduce_window(x, -np.inf, lax.max, (1, 2, 1), (1, 2, 1), "VALID"), (2, 4, 2)),
    "odd vocabulary": (
        lambda h, table: jax.nn.log_softmax(-9 - jnp.square((h + table[IDS[0]]) @ table.T)),
        (4, 3),
        (9, 3),
    ),
    "odd rows out of range": (
        lambda table: jnp.take(table, IDS + 4, 0, mode="clip") * jnp.take(table, IDS + 4, 0, fill_value=2.0),
        (9, 3),
    ),
    "odd extremes": (
        lambda x: jnp.log(jnp.exp(x).min(0) - (-jnp.exp(x)).max(0)).reshape(1, 3) * jnp.sort(x, 0),
        (5, 3),
    ),
    "ragged product": (lambda x, w: lax.ragged_dot(x, w, np.int32([1, 0, 4])), (6, 3), (3, 3, 4)),
    "without a rule": (lambda x: jnp.linalg.inv(x + 5 * jnp.eye(4)), (4, 4)),
}
USUAL = (
    "attention with one matrix",
    "indices out of range",
    "bools",
    "odd vocabulary",
    "odd rows out of range",
    "odd extremes",
    "layers in a loop",
    "slices and padding",
    "sums of sums",
)


def parts_of(x, split, padding=np.nan):
    """Entry i along the dimension lies on the device of its place within its run."""
    if split is None:
        return np.stack([x] * AXIS.size)
    if split.period % AXIS.size:
        x, split = np.insert(x, split.period, padding, split.dim), split._replace(period=split.period + 1)
    device = np.arange(x.shape[split.dim]) % split.period // (split.period // AXIS.size)
    return np.stack([np.compress(device == one, x, split.dim) for one in range(AXIS.size)])


def splits_of(shape):
    periods = [(dim, length // runs) for dim, length in enumerate(shape) for runs in (1, 2, 3) if length % runs == 0]
    return [None, *(Split(dim, period) for dim, period in periods if period % AXIS.size == 0 or period == shape[dim])]


def program_of(function, shapes):
    """The function's result, and the gradients of a loss of it."""

    def with_gradients(*operands):
        y, pull = jax.vjp(function, *operands)
        return [y, *pull(jnp.cos(y))]

    return tracing.without_calls(tracing.traced(with_gradients, [jnp.zeros(shape) for shape in shapes]))


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in USUAL else pytest.mark.slow) for name in FUNCTIONS]
)
def test_the_devices_compute_the_parts_of_the_results_and_of_the_gradients(name):
    function, *shapes = FUNCTIONS[name]
    rng = np.random.default_rng(0)
    operands = [rng.normal(size=shape).astype("float32") for shape in shapes]
    program = program_of(function, shapes)
    expected = programs.run(program, *operands)
    cases = list(itertools.product(*map(splits_of, shapes)))[1:]
    for number, case in enumerate(rng.permutation(len(cases))[:6]):
        splits = cases[case]
        inputs = [
            Array(split, (Role.ACTIVATION, Role.WEIGHT, Role.STORED)[(number + i) % 3])
            for i, split in enumerate(splits)
        ]
        local = Partition(program, AXIS, inputs, [Array(), *inputs]).local([None, *splits], dict([AXIS]))
        each = _workers.of("test", mesh.make((AXIS.size,), (AXIS.name,)))
        on_devices = jax.jit(_workers.each(each, functools.partial(programs.run, local), own=(True,) * len(shapes)))
        for found, right, split in zip(
            on_devices(*map(parts_of, operands, splits)), expected, [None, *splits], strict=True
        ):
            np.testing.assert_allclose(
                found, parts_of(np.asarray(right), split, 0), rtol=2e-4, atol=2e-4, err_msg=str(splits)
            )


@pytest.mark.parametrize(
    ("name", "splits", "collectives"),
    [
        ("attention with one matrix", (None, Split(1, 4)), ["psum"]),  # of the gradient at the input
        ("embedding", (Split(0, 8),), ["psum", "psum"]),
        ("convolution", (Split(0, 2), None), ["psum"]),  # of the kernel's gradient
        ("loop", (Split(1, 4), None), ["psum"]),  # once, and not in each step
    ],
)
def test_nothing_is_gathered_that_can_stay_split(name, splits, collectives):
    function, *shapes = FUNCTIONS[name]
    inputs = list(map(Array, splits))
    partition = Partition(program_of(function, shapes), AXIS, inputs, [Array(), *inputs])
    local = partition.local([partition.results[0].placement, *splits], dict([AXIS]))
    sending = [
        eqn.primitive.name for eqn in local.eqns if eqn.primitive.name in ("psum", "all_gather", "reduce_scatter")
    ]
    assert sending == collectives and not partition.computed_whole()
