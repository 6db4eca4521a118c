"""Compressed all-reduces; as a script, one of two processes of them, started by `together`."""

import functools
import itertools
import re
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import together
from jax import lax
from jax.sharding import PartitionSpec

from jfed import compress, mesh
from jfed._base._axis import cut, uncut
from jfed.analysis import count
from jfed.collectives import (
    compressed,
    direct_all_gather,
    direct_reduce_scatter,
    doubling_all_gather,
    halving_reduce_scatter,
)

KINDS = {name: getattr(compressed, name) for name in ("gathered", "two_shot", "ring")}
BUTTERFLY = functools.partial(
    compressed.in_halves, reduce_scatter=halving_reduce_scatter, all_gather=doubling_all_gather
)
DIRECT = functools.partial(compressed.in_halves, reduce_scatter=direct_reduce_scatter, all_gather=direct_all_gather)
HALVES = {"butterfly": BUTTERFLY, "direct": DIRECT}
kinds = pytest.mark.parametrize("kind", KINDS)
KEY = jax.random.key(7)

# Compressors, and by how much of its length none of them moves a vector of hundreds of normal numbers.
COMPRESSORS = {
    "scaled_sign": (compress.scaled_sign(), 0.8),
    "quantize": (compress.quantize(8), 0.03),
    "float8": (compress.low_precision("float8_e4m3fn"), 0.05),
    "top_k quantize": (optax.chain(compress.top_k(0.9), compress.quantize(4, rounding="nearest")), 0.3),
    "drive": (compress.drive(block=64), 0.9),
}


def trees(n, seed=0):
    """One tree of odd sizes for each of n devices."""
    shapes = {"a": (17, 59), "b": (7,), "c": ()}
    draw = np.random.default_rng(seed)
    floats = {name: np.asarray(draw.normal(size=(n, *shape)), jnp.float32) for name, shape in shapes.items()}
    return floats | {"i": np.arange(2 * n, dtype=jnp.int32).reshape(n, 2)}


def simulated(f):
    """The function of one device, on all in one."""
    return jax.jit(jax.vmap(f, axis_name="devices"))


def on_devices(f, n):
    """The same on n real ones."""

    def local(x):
        return jax.tree.map(lambda y: y[None], f(jax.tree.map(lambda y: y[0], x)))

    spec = PartitionSpec("devices")
    return jax.jit(mesh.shard_map(mesh=mesh.make((n,), ("devices",)), in_specs=spec, out_specs=spec)(local))


def reducer(all_reduce):
    return lambda x: all_reduce(x, "devices", key=KEY, round=5)


def reducer_over(all_reduce):
    return lambda x, axis_name: all_reduce(x, axis_name, key=KEY, round=5)


def norms(stacked):
    """The length of each device's floats."""
    return sum(jnp.sum(x.reshape(x.shape[0], -1) ** 2, 1) for x in jax.tree.leaves(stacked) if x.dtype != jnp.int32)


def assert_same_on_all(stacked):
    for x in jax.tree.leaves(stacked):
        np.testing.assert_array_equal(np.asarray(x), np.broadcast_to(np.asarray(x)[:1], x.shape))


def exact(stacked):
    return jax.tree.map(lambda x: x.sum(0, dtype=x.dtype), stacked)


def on_all(tree, n):
    return jax.tree.map(lambda x: jnp.broadcast_to(x, (n, *x.shape)), tree)


def assert_close(a, b, tolerance):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=tolerance), a, b)


def test_it_is_the_sum_up_to_the_error_of_its_encodings():
    """8 bits move a vector by less than 3 % of its length each time; the butterfly is tried without compression."""
    x = {name: leaf for name, leaf in trees(4).items() if name != "a"}
    ways = {name: make(compress.quantize(8)) for name, make in KINDS.items()}
    ways["butterfly"] = BUTTERFLY(optax.identity())
    program = simulated(lambda x: {name: reducer(f)(x) for name, f in ways.items()})
    for way, totals in jax.device_get(program(x)).items():
        assert_same_on_all(totals)
        np.testing.assert_array_equal(totals["i"][0], x["i"].sum(0))
        error, whole = (
            float(np.sqrt(sum(np.sum(np.square(np.float64(tree[name]))) for name in "bc")))
            for tree in ({name: totals[name][0] - x[name].sum(0) for name in "bc"}, x)
        )
        assert error < 1e-6 * whole if way in HALVES else 0 < error < 2 * (1.03**4 - 1) * whole, way


def test_devices_send_packed_bytes_and_scales():
    n, d = 4, 4096
    message = d * 4 // 8 + 8  # 4 bits a number, and a scale and an offset
    part = d // n * 4 // 8 + 8
    expected = {"gathered": (n - 1) * message, "two_shot": 2 * (n - 1) * part, "ring": 2 * (n - 1) * part}
    for kind, sent in expected.items():
        counted = count.all_reduce(reducer_over(KINDS[kind](compress.quantize(4))), n, jnp.zeros(d))
        assert counted.sent.tolist() == [sent] * n, kind


@pytest.mark.slow
@kinds
@pytest.mark.parametrize("n", [2, 3, 4, 8])
def test_without_compression_it_is_psum(kind, n):
    x = trees(n)
    totals = on_devices(reducer(KINDS[kind](optax.identity())), n)(x)
    assert_same_on_all(totals)
    jax.tree.map(lambda t, x: np.testing.assert_equal((t.dtype, t.shape), (x.dtype, x.shape)), totals, x)
    assert_close(jax.tree.map(lambda t: t[0], totals), exact(x), 1e-5)


@pytest.mark.slow
@kinds
def test_one_axis_of_a_mesh_of_two_sums_with_types_checked(kind):
    devices, x = mesh.make((2, 3), ("clients", "model")), trees(6)
    spec = PartitionSpec(("clients", "model"))

    def local(x):
        total = KINDS[kind](optax.identity())(jax.tree.map(lambda y: y[0], x), "model", key=KEY, round=0)
        return jax.tree.map(lambda y: y[None], total)

    found = jax.jit(jax.shard_map(local, mesh=devices, in_specs=spec, out_specs=spec))(x)
    for name, leaf in x.items():
        rows = np.asarray(leaf).reshape(2, 3, *leaf.shape[1:]).sum(1)
        np.testing.assert_allclose(np.asarray(found[name])[::3], rows, atol=1e-5)


@pytest.mark.slow
@kinds
def test_truth_values_are_counted_and_nothing_is_nothing(kind):
    found = simulated(lambda x: reducer(KINDS[kind](optax.identity()))({"b": x, "none": {}}))(jnp.ones((3, 2), bool))
    np.testing.assert_array_equal(found["b"], np.full((3, 2), 3))
    assert found["b"].dtype == jnp.int32


@pytest.mark.slow
def test_halves_of_a_butterfly_err_by_their_few_encodings():
    x = trees(8)
    exactly, totals = exact(x), on_devices(reducer(BUTTERFLY(compress.quantize(8))), 8)(x)
    assert_same_on_all(totals)
    assert_close(totals["i"], on_all(exactly["i"], 8), 0)
    length = float(jnp.sqrt(jnp.max(norms(x))))
    moved = jnp.sqrt(norms(jax.tree.map(lambda t, e: t - e, totals, on_all(exactly, 8))))[0]
    assert 0 < moved < 0.03 * length * sum([1, 2, 4, 8])  # of 8, 4, 2 sums of 1, 2, 4 vectors' halves, and the total
    plain = on_devices(reducer(BUTTERFLY(optax.identity())), 8)(x)
    assert_close(jax.tree.map(lambda t: t[0], plain), exactly, 1e-5)


@pytest.mark.slow
@kinds
def test_exact_messages_make_it_psum(kind):
    compressor = compress.threshold(0, capacity=1) if kind == "gathered" else compress.top_k(1.0)
    x = trees(3)["a"]
    assert_close(simulated(reducer(KINDS[kind](compressor)))(x), on_all(exact(x), 3), 1e-5)


@functools.cache
def sums_of_four(kind, name):
    return on_devices(reducer(KINDS[kind](COMPRESSORS[name][0])), 4)(trees(4))


CASES = [*itertools.product(KINDS, ["scaled_sign", "quantize", "float8"])]
CASES += [("gathered", "top_k quantize"), ("ring", "top_k quantize"), ("two_shot", "drive")]


@pytest.mark.slow
@pytest.mark.parametrize("kind, name", CASES)
def test_it_errs_by_no_more_than_its_encodings(kind, name):
    """Each of k encodings of a sum S may move it by r |S|: ((1 + r)^k - 1) of the sum of lengths in all."""
    x, sums, r = trees(4), sums_of_four(kind, name), COMPRESSORS[name][1]
    assert_same_on_all(sums)
    np.testing.assert_array_equal(sums["i"][0], x["i"].sum(0))
    encodings = {"gathered": 1, "two_shot": 2, "ring": 4}[kind]
    error = jnp.sqrt(norms(jax.tree.map(jnp.subtract, sums, on_all(exact(x), 4))))[0]
    assert 0 < error < ((1 + r) ** encodings - 1) * jnp.sum(jnp.sqrt(norms(x)))


@pytest.mark.slow
@kinds
@pytest.mark.parametrize("name", ["scaled_sign", "quantize"])
def test_one_device_can_stand_for_many(kind, name):
    f = reducer(KINDS[kind](COMPRESSORS[name][0]))
    assert_close(simulated(f)(trees(4)), sums_of_four(kind, name), 1e-5)


@pytest.mark.slow
def test_a_tree_can_be_gathered_as_one_message():
    x = trees(4) | {"i": jnp.ones((4, 2))}
    totals = on_devices(reducer(compressed.gathered(compress.over_tree(compress.quantize(8)))), 4)(x)
    assert_same_on_all(totals)
    error = jnp.sqrt(norms(jax.tree.map(jnp.subtract, totals, on_all(exact(x), 4))))[0]
    assert 0 < error < 0.03 * jnp.sum(jnp.sqrt(norms(x)))


@pytest.mark.slow
@kinds
@pytest.mark.parametrize("n, d", [(1, 7), (8, 3)])
def test_one_device_and_fewer_numbers_than_devices_are_no_special_cases(kind, n, d):
    x = trees(n)["a"][:, :d]
    totals = simulated(reducer(KINDS[kind](compress.quantize(8, rounding="nearest"))))(x)
    assert_same_on_all(totals)
    assert_close(totals[0], x.sum(0), 0.02 * float(jnp.sum(jnp.abs(x))))


def test_chunks_are_of_equal_length_and_padded_by_at_most_one():
    x = np.arange(1, 1004)
    chunks, back = jax.device_get(jax.jit(lambda x: (cut(x, 8), uncut(cut(x, 8), x.size)))(x))
    assert chunks.shape == (8, 126) and (chunks == 0).sum(1).max() <= 1
    np.testing.assert_array_equal(back, x)


def test_two_shots_of_eight_bits_have_the_published_error():
    x = np.random.default_rng(0).normal(size=(4, 2**15))
    totals = simulated(reducer(compressed.two_shot(compress.quantize(8, rounding="nearest"))))(x)
    nmse = np.sum((np.asarray(totals)[0] - x.sum(0)) ** 2) / np.sum(x.sum(0) ** 2)
    assert 1.4e-4 < nmse < 1.9e-4  # 1.6e-4 in the source


DRAWS = [*itertools.product(["ring", *HALVES], ["key", "round"]), ("gathered", "key"), ("two_shot", "key")]


@pytest.mark.parametrize(
    "kind, draws", [("two_shot", "round"), *(pytest.param(*case, marks=pytest.mark.slow) for case in DRAWS)]
)
def test_it_is_unbiased_if_the_compressor_is(kind, draws):
    """In `round` it fails if a sum is encoded by what its parts were drawn from."""
    compressor = compress.quantize(1) if draws == "key" else compress.random_k(0.5)
    x = np.random.default_rng(0).normal(size=(4 if kind == "butterfly" else 3, 12)).astype("f")
    all_reduce = (KINDS | HALVES)[kind](compressor)

    def once(i):
        return jax.vmap(lambda x: all_reduce(x, "devices", key=jax.random.key(i), round=i), axis_name="devices")(x)[0]

    sums = np.asarray(jax.jit(jax.vmap(once))(np.arange(2000)), np.float64)
    standard_error = sums.std(0) / np.sqrt(len(sums))
    assert (standard_error > 0).any()
    assert (np.abs(sums.mean(0) - x.sum(0)) < 5 * standard_error + 1e-5).all()


@pytest.mark.slow
@kinds
def test_devices_and_keys_draw_differently(kind):
    x = jnp.ones((4, 64)).at[:, 0].set(0) * 0.5 + jnp.linspace(0, 1, 64)[None] * 0.1
    f = jax.jit(
        jax.vmap(lambda x, k: KINDS[kind](compress.quantize(2))(x, "devices", key=k), (0, None), axis_name="devices")
    )
    a, b = f(x, jax.random.key(0))[0], f(x, jax.random.key(1))[0]
    assert (a != b).mean() > 0.1  # of six pairs of keys the ring has .14 to .28
    # Four equal inputs with the same random numbers would give no more than four levels.
    assert len(np.unique(np.round(np.asarray(a), 4))) > 4


@pytest.mark.parametrize(
    "name", ["quantize", *(pytest.param(n, marks=pytest.mark.slow) for n in ("scaled_sign", "drive"))]
)
@kinds
def test_it_passes_the_check_of_varying_types(kind, name):
    f = reducer(KINDS[kind](COMPRESSORS[name][0]))
    spec = PartitionSpec("devices")
    place = functools.partial(jax.shard_map, mesh=mesh.make((4,), ("devices",)), in_specs=spec, out_specs=spec)
    checked = place(lambda x: f(x[0])[None], check_vma=True)
    assert jax.eval_shape(checked, jnp.zeros((4, 99))).shape == (4, 99)


LINEAR = {
    "random_k": compress.random_k(0.25),
    "rotate": compress.rotate(block=64),
    "over_tree": compress.over_tree(compress.count_sketch(3, 50)),
}


@pytest.mark.parametrize(
    "name", ["random_k", *(pytest.param(n, marks=pytest.mark.slow) for n in ("rotate", "over_tree"))]
)
def test_linear_messages_are_summed_as_if_one_device_had_the_sum(name):
    x = {"a": trees(4)["a"]}
    f = reducer(compressed.summed(LINEAR[name]))
    totals = jax.device_get(simulated(f)(x))
    assert_same_on_all(totals)
    alone = jax.jit(lambda x: compress.decode(LINEAR[name].update(x, LINEAR[name].init(x), round=5)[0]))
    assert_close(jax.tree.map(lambda t: t[0], totals), alone(exact(x)), 1e-4)


@pytest.mark.parametrize(
    "name", ["scaled_sign", *(pytest.param(n, marks=pytest.mark.slow) for n in ("top_k quantize", "drive"))]
)
def test_messages_that_are_not_linear_are_not_summed(name):
    with pytest.raises(ValueError, match=r"summed\(...\): messages of \w+ cannot be added up .* Use gathered"):
        jax.eval_shape(simulated(reducer(compressed.summed(COMPRESSORS[name][0]))), trees(2))


@pytest.mark.parametrize("kind", [*KINDS, "summed"])
def test_what_it_cannot_do_is_said(kind):
    make = getattr(compressed, kind)
    with pytest.raises(ValueError, match="Give a compressor of jfed.compress"):
        make(compress.scaled_sign)
    with pytest.raises(ValueError, match="its compressor has state"):
        simulated(reducer(make(compress.error_feedback(compress.scaled_sign()))))(trees(2))


@pytest.mark.slow
def test_half_precision_is_summed_in_single():
    x = jnp.full((8, 64), 1 + 2**-7, jnp.bfloat16).at[0].set(256)
    for make in (compressed.gathered, compressed.two_shot):
        totals = simulated(reducer(make(compress.low_precision("bfloat16"))))(x)
        assert totals.dtype == jnp.bfloat16
        assert_close(totals.astype(jnp.float32), jnp.full((8, 64), 263.055, jnp.float32), 1)  # in bfloat16 it stays 256


COLLECTIVE = re.compile(r"= (.*?) (all-gather|all-to-all|collective-permute|all-reduce)(-start)?\(")
BYTES = {"u8": 1, "u16": 2, "u32": 4, "f32": 4, "s32": 4}


def collectives_of(text):
    """(operation, element type, bytes) of each collective of a compiled program."""
    found = []
    for types, operation, _ in COLLECTIVE.findall(text):
        arrays = re.findall(r"(\w+)\[([\d,]*)\]", types)
        assert len({kind for kind, _ in arrays}) == 1, types
        numbers = sum(int(np.prod([int(s) for s in shape.split(",") if s], initial=1)) for _, shape in arrays)
        found.append((operation, arrays[0][0], numbers * BYTES[arrays[0][0]]))
    return sorted(found)


WIRE = {  # bits a number, bytes of scales
    "1 bit": (compress.scaled_sign(), 1, 4),
    "4 bits": (compress.quantize(4), 4, 8),
    "8 bits": (compress.quantize(8, rounding="nearest"), 8, 8),
    "float8": (compress.low_precision("float8_e5m2"), 8, 4),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", WIRE)
@kinds
def test_the_compiled_program_moves_packed_bytes(kind, name):
    n, d = 4, 4096
    compressor, bits, scales = WIRE[name]
    f = on_devices(reducer(KINDS[kind](compressor)), n)
    text = f.lower(jnp.zeros((n, d))).compile().as_text()
    whole, chunk = d * bits // 8, d // n * bits // 8
    assert (
        collectives_of(text)
        == {
            "gathered": [("all-gather", "f32", n * scales), ("all-gather", "u8", n * whole)],
            "two_shot": [
                ("all-gather", "f32", n * scales),
                ("all-gather", "u8", n * chunk),
                ("all-to-all", "f32", n * scales),
                ("all-to-all", "u8", n * chunk),
            ],
            "ring": [("collective-permute", "f32", scales)] * 2 + [("collective-permute", "u8", chunk)] * 2,
        }[kind]
    )
    message, _ = compressor.update(jnp.zeros(d), compressor.init(jnp.zeros(d)), key=KEY)
    assert compress.nbytes(message) == whole + scales
    if kind == "ring":  # all loops make a hop to each other device
        jaxpr = str(jax.make_jaxpr(f)(jnp.zeros((n, d))))
        assert set(re.findall(r"\blength=(\d+)", jaxpr)) == {str(n - 1)}


@pytest.mark.slow
def test_summed_moves_payloads_only():
    f = on_devices(reducer(compressed.summed(compress.random_k(0.25))), 4)
    assert collectives_of(f.lower(jnp.zeros((4, 4096))).compile().as_text()) == [("all-reduce", "f32", 4 * 1024)]


@pytest.mark.slow
def test_small_floats_travel_as_their_bits():
    f = on_devices(reducer(compressed.gathered(compress.top_k(0.25))), 4)
    found = collectives_of(f.lower(jnp.zeros((4, 4096), jnp.bfloat16)).compile().as_text())
    assert ("all-gather", "u16", 4 * 2 * 1024) in found and all(kind in ("u8", "u16") for _, kind, _ in found)


@pytest.mark.slow
def test_data_parallel_sgd_with_error_feedback_finds_the_solution():
    draw = np.random.default_rng(3)
    a, b = draw.normal(size=(8, 40, 30)).astype(np.float32), draw.normal(size=(8, 40)).astype(np.float32)
    best = np.linalg.lstsq(a.reshape(320, 30), b.reshape(320), rcond=None)[0]

    def distance(link):
        optimizer = optax.chain(link, compressed.averaged("devices"), optax.sgd(optax.linear_schedule(0.2, 0, 300)))

        def train(data):
            def step(carry, _):
                w, state = carry
                updates, state = optimizer.update(data[0].T @ (data[0] @ w - data[1]) / 40, state, w)
                return (w + updates, state), None

            w = jnp.zeros(30)
            return lax.scan(step, (w, optimizer.init(w)), length=300)[0][0]

        w = on_devices(train, 8)((a, b))
        assert_same_on_all(w)
        return np.linalg.norm(w[0] - best)

    assert distance(compress.error_feedback(compress.scaled_sign())) < 3e-3
    assert distance(compress.scaled_sign()) > 0.1


PROCESSES = {name: make(compress.quantize(8)) for name, make in KINDS.items()} | {
    "summed": compressed.summed(compress.random_k(0.5))
}


@pytest.mark.slow
def test_two_processes_sum_to_what_one_does(tmp_path):
    together.two_processes(__file__, tmp_path / "sums.npz", devices_per_process=2)
    sums = np.load(tmp_path / "sums.npz")
    x = trees(4)["a"]
    for name, all_reduce in PROCESSES.items():
        assert_close(sums[name], simulated(reducer(all_reduce))(x)[0], 1e-5)


def main(path):
    devices = mesh.make(names=("devices",))
    assert devices.shape["devices"] == 4 and jax.local_device_count() == 2
    spec = PartitionSpec("devices")
    x = np.asarray(trees(4)["a"])
    x = jax.make_array_from_callback(x.shape, jax.sharding.NamedSharding(devices, spec), lambda index: x[index])
    sums = {}
    for name, all_reduce in PROCESSES.items():
        sums[name] = np.asarray(on_devices(reducer(all_reduce), 4)(x).addressable_data(0))[0]
    if jax.process_index() == 0:
        np.savez(path, **sums)


if __name__ == "__main__":
    main(sys.argv[1])
