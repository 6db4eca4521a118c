"""The operations on large stacks against numpy: by jfed's kernels, and by XLA in blocks of columns."""

import os
import platform
import re
import subprocess
import sys

import jax
import jax.export
import jax.numpy as jnp
import numpy as np
import pytest
from helpers.float64 import enable_x64
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from jfed import aggregate
from jfed._cpu import _kernels
from jfed._cpu._kernels import library
from jfed.aggregate import _columns, _pairs, _rows, coordinates

slow = pytest.mark.slow
LARGE, BLOCK = _columns.LARGE, _columns.BLOCK


@pytest.fixture(autouse=True)
def small_stacks_are_large(monkeypatch):
    monkeypatch.setattr(_columns, "LARGE", 1)
    monkeypatch.setattr(_columns, "BLOCK", 2**12)


@pytest.fixture
def kernels():
    if not _kernels.is_available("float32"):
        pytest.skip("needs a C compiler")


@pytest.fixture(params=["kernels", "blocks"])
def way(request, monkeypatch):
    if request.param == "blocks":
        monkeypatch.setenv("JFED_KERNELS", "0")
    else:
        request.getfixturevalue("kernels")
    return request.param


def problem(slots, columns, seed=0, dtype=np.float32):
    """A stack, weights of which every fifth is 0, and a message."""
    rng = np.random.default_rng(seed)
    weights = rng.uniform(0.5, 2, slots) * (np.arange(slots) % 5 != 3)
    return tuple(x.astype(dtype) for x in (rng.normal(size=(slots, columns)), weights, rng.normal(size=columns)))


def primitives(x, weights, message):
    present = weights > 0
    count = jnp.sum(present) // 3 + 1
    return {
        "gram": _pairs.gram(x, jnp.int32(0)),
        "distances": _rows.distances(x, message),
        "to combined": _rows.distances_to_combined(x, weights / len(weights)),
        "inner products": _rows.inner_products(x, message),
        "combine": _rows.combine(x, weights),
        "mixed": _rows.mixed(x, jnp.stack([weights, weights * weights])),
        "signs": _rows.sum_of_signs(x, present),
        "trimmed mean": aggregate.trimmed_mean(0.25).update(x.astype(message.dtype), (), weights=weights)[0],
        "around median": coordinates.mean_around_median(x, present, count),
    }


def in_numpy(*arrays):
    x, weights, message = (np.asarray(array, np.float64) for array in arrays)
    here = np.sort(x[weights > 0], axis=0)
    m = len(here)
    nearest = np.argsort(np.abs(here - np.median(here, axis=0)), axis=0, kind="stable")[: m // 3 + 1]
    return {
        "gram": (x - x[0]) @ (x - x[0]).T,
        "distances": np.linalg.norm(x - message, axis=1),
        "to combined": np.linalg.norm(x - weights @ x / len(x), axis=1),
        "inner products": x @ message,
        "combine": weights @ x,
        "mixed": np.stack([weights, weights * weights]) @ x,
        "signs": np.sign(here).sum(0),
        "trimmed mean": here[m // 4 : m - m // 4].mean(0),
        "around median": np.take_along_axis(here, nearest, axis=0).mean(0),
    }


def assert_close(found, wanted, tolerance=1e-5):
    for name, value in found.items():
        bound = tolerance * np.abs(wanted[name]).max()
        np.testing.assert_allclose(value, wanted[name], rtol=0, atol=bound, err_msg=name)


def lowered(function, *arrays):
    """Traced anew, since the way is chosen outside of what JAX remembers."""
    return jax.jit(lambda *arrays: function(*arrays)).lower(*arrays)


def computed(function, *arrays):
    return lowered(function, *arrays).compile()(*arrays)


def test_the_primitives_equal_numpy_whatever_absent_rows_hold(way):
    x, weights, message = problem(43, 4096 + 1024 + 37)  # no whole squares, streams, vectors, strips, pages or blocks
    program = lowered(primitives, x, weights, message)
    assert len(set(re.findall(r"@jfed_\w+", program.as_text()))) == (7 if way == "kernels" else 0)
    run, wanted = program.compile(), in_numpy(x, weights, message)
    assert_close(run(x, weights, message), wanted)

    found, here = run(np.where(weights[:, None] > 0, x, np.float32(3e38)), weights, message), weights > 0
    for name in ("gram", "distances", "to combined", "inner products"):
        part = np.ix_(here, here) if name == "gram" else here
        found[name], wanted[name] = np.asarray(found[name])[part], wanted[name][part]
    assert_close(found, wanted)


def test_the_kernel_sorts_any_number_of_rows(kernels):
    x, _, _ = problem(70, 130)
    run = jax.jit(lambda x, weights: aggregate.median().update(x, (), weights=weights)[0])
    assert not run(x, np.zeros(70, np.float32)).any()
    for m in range(1, 71):
        np.testing.assert_array_equal(run(x, np.float32(np.arange(70) < m)), np.median(x[:m], axis=0))


def test_a_nan_is_sorted_last(kernels):
    x = np.array([[2.0], [np.nan], [1.0], [4.0], [3.0]], np.float32)
    assert computed(lambda x: aggregate.median().update(x, (), weights=jnp.ones(5))[0], x) == 3


def test_equal_rows_are_at_a_distance_of_exactly_zero(kernels):
    x, _, _ = problem(13, 3000)
    x[[6, 12]] = x[1]
    products = np.asarray(computed(_pairs.gram, x))
    np.testing.assert_array_equal(products[[6, 12]], products[[1, 1]])


@slow
def test_stacks_side_by_side_equal_numpy(kernels):
    problems = [problem(7, 1100, seed) for seed in range(2)]
    x, weights, _ = (np.stack(arrays, axis=-1) for arrays in zip(*problems, strict=True))
    message = problems[0][2]
    found = computed(jax.vmap(primitives, (2, 1, None)), x, weights, message)
    for i in range(2):
        assert_close({name: y[i] for name, y in found.items()}, in_numpy(x[..., i], weights[:, i], message))


@pytest.mark.parametrize("name", ["norm_clipping", *(pytest.param(x, marks=slow) for x in ("median", "krum", "rlr"))])
def test_a_large_stack_is_not_copied(name, way, monkeypatch):
    monkeypatch.setattr(_columns, "LARGE", LARGE)
    monkeypatch.setattr(_columns, "BLOCK", BLOCK)
    agg = aggregate.median() if name == "median" else getattr(aggregate, name)(2)
    x = jax.ShapeDtypeStruct((100, 1000, 1000), np.float32)
    program = lowered(lambda x, weights: agg.update(x, (), weights=weights)[0], x, jnp.ones(100)).compile()
    assert program.memory_analysis().temp_size_in_bytes < 0.1 * x.size * x.dtype.itemsize


def test_a_small_stack_needs_no_kernel(monkeypatch):
    monkeypatch.setattr(_columns, "LARGE", LARGE)
    assert "jfed_" not in lowered(primitives, *problem(20, 25_000)).as_text()


@slow
@pytest.mark.parametrize(("slots", "columns"), [(1, 1), (3, 17), (5, 70_000), (32, 1024), (100, 4096), (2050, 70)])
def test_other_shapes_equal_numpy(slots, columns, way):
    arrays = problem(slots, columns)
    assert_close(computed(primitives, *arrays), in_numpy(*arrays))


@slow
def test_float64_has_its_own_precision(way):
    arrays = problem(43, 3000, dtype=np.float64)
    with enable_x64():
        assert_close(computed(primitives, *arrays), in_numpy(*arrays), 1e-13)


@slow
def test_bfloat16_is_added_up_in_float32(way):
    x, weights, message = problem(43, 3000)
    x = jnp.asarray(x, jnp.bfloat16)
    assert_close(computed(primitives, x, weights, message), in_numpy(x, weights, message))


@slow
def test_leaves_of_any_shape_equal_one_matrix(way):
    x, weights, message = problem(9, 1 + 24 + 2000)

    def leaves(x):
        lead = x.shape[:-1]
        return [x[..., 0], x[..., :0], x[..., 1:25].reshape(*lead, 2, 3, 4), x[..., 25:]]

    found, wanted = _rows.combine(leaves(x), weights), in_numpy(x, weights, message)
    assert [y.shape for y in found] == [y.shape for y in leaves(message)]
    found = {"combine": np.concatenate([np.ravel(y) for y in found]), "gram": _pairs.gram(leaves(x), jnp.int32(0))}
    assert_close(found | {"distances": _rows.distances(leaves(x), leaves(message))}, wanted)


@slow
def test_one_stack_with_many_weights_equals_numpy():
    x, weights, message = problem(7, 300)
    many = np.stack([weights, weights[::-1]])
    found = computed(jax.vmap(primitives, (None, 0, None)), x, many, message)
    assert_close({name: y[1] for name, y in found.items()}, in_numpy(x, many[1], message))


@slow
def test_gradients_are_those_of_a_small_stack(monkeypatch):
    def total(*arrays):
        return sum(jnp.sum(jnp.sin(y / 100)) for y in primitives(*arrays).values())

    arrays = problem(7, 300)
    found = computed(jax.grad(total, (0, 1, 2)), *arrays)
    monkeypatch.setattr(_columns, "LARGE", LARGE)
    assert_close(dict(enumerate(found)), computed(jax.grad(total, (0, 1, 2)), *arrays))


@slow
@pytest.mark.parametrize("spec", [P("devices"), P(None, "devices")])
def test_a_sharded_stack_equals_numpy(spec):
    x, weights, message = problem(8, 2000)
    mesh = jax.make_mesh((2,), ("devices",), (AxisType.Auto,))
    sharded = jax.device_put(x, NamedSharding(mesh, spec))
    assert_close(computed(primitives, sharded, weights, message), in_numpy(x, weights, message))


@slow
def test_columns_that_are_sharded_explicitly_stay_so():
    x, weights, _ = problem(8, 2000)
    with jax.set_mesh(jax.make_mesh((2,), ("devices",), (AxisType.Explicit,))):
        found = computed(_rows.combine, jax.device_put(x, P(None, "devices")), weights)
    assert found.sharding.spec == P("devices")
    np.testing.assert_allclose(found, weights @ x, atol=1e-5)


@slow
def test_each_device_of_a_shard_map_takes_its_own_stack(way):
    x, weights, message = problem(7, 2000)
    mesh = jax.make_mesh((2,), ("devices",), (AxisType.Auto,))

    def on_a_device(x):
        return jax.tree.map(lambda y: y[None], primitives(x[0], jnp.asarray(weights), jnp.asarray(message)))

    each = jax.shard_map(on_a_device, mesh=mesh, in_specs=P("devices"), out_specs=P("devices"))
    found = computed(each, np.stack([x, x * x]))
    assert_close({name: y[1] for name, y in found.items()}, in_numpy(x * x, weights, message))


@slow
@pytest.mark.parametrize("accelerator", ["cuda", "tpu"])
def test_a_program_for_an_accelerator_has_no_kernel_and_no_blocks(accelerator):
    text = jax.export.export(jax.jit(primitives), platforms=[accelerator])(*problem(43, 3000)).mlir_module()
    assert "@jfed_" not in text and "stablehlo.while" not in text


@slow
@pytest.mark.skipif(platform.machine() != "x86_64", reason="the flags are those of x86")
@pytest.mark.parametrize("flags", ["-mno-avx512f", "-mno-avx"])
def test_narrower_vectors_give_the_same_results(flags, kernels):
    tests = f"{__file__}::test_the_primitives_equal_numpy_whatever_absent_rows_hold[kernels]"
    environment = os.environ | {"CC": " ".join([*library.compiler(), flags])}
    ran = subprocess.run([sys.executable, "-m", "pytest", "-q", tests], env=environment, capture_output=True, text=True)
    assert ran.returncode == 0 and "1 passed" in ran.stdout, ran.stdout


@slow
@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="needs a choice of cores")
def test_the_bits_do_not_depend_on_the_number_of_cores(kernels):
    code = """
import os, sys, zlib
os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[: int(sys.argv[1])])
import jax, numpy as np
from jfed.aggregate import _pairs, _rows
x = np.random.default_rng(0).normal(size=(40, 100_000)).astype("f4")
sums = jax.jit(lambda x: (_pairs.gram(x), _rows.norms(x), _rows.combine(x, x[:, 0]), _rows.mixed(x, x[:, :40])))
print({zlib.crc32(b"".join(np.asarray(a).tobytes() for a in sums(x))) for _ in range(5)})
"""
    environment = os.environ | {"XLA_FLAGS": ""}
    one, all_ = (subprocess.check_output([sys.executable, "-c", code, n], env=environment) for n in ("1", "64"))
    assert one == all_ and b"," not in one
