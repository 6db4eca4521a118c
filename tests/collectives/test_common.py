"""Tests of every all-reduce."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import reduces
import together
from helpers import mesh_axes
from helpers.cases import cases
from jax import lax
from jax.sharding import PartitionSpec
from reduces import ALL, in_one, on_devices, options_for, trees

from jfed import collectives, compress, mesh
from jfed.collectives import cost

every = pytest.mark.parametrize("name", ALL)
DEDICATED = collectives.dedicated_servers_all_reduce


def plain(x):
    """Converts an array to numpy, small floats to single precision."""
    return np.asarray(x, np.float32 if x.dtype == jnp.bfloat16 else None)


def assert_sums(found, x, n):
    """All n devices hold the sums of the leaves of `x`, the same bits."""
    for name, leaf in x.items():
        dtype = jnp.int32 if leaf.dtype == bool else leaf.dtype
        assert (found[name].dtype, found[name].shape) == (dtype, leaf.shape), name
        got = plain(found[name])
        np.testing.assert_array_equal(got, np.broadcast_to(got[:1], got.shape), err_msg=name)
        if jnp.issubdtype(dtype, jnp.integer):
            expected = np.asarray(leaf).sum(0, dtype=np.dtype(dtype))
            np.testing.assert_array_equal(got[0], expected, err_msg=name)
        else:
            digits = 3e-2 if name == "half" else 1e-6
            wide = np.complex64 if name == "complex" else np.float32
            np.testing.assert_allclose(got[0], np.asarray(leaf, wide).sum(0), atol=digits * n, err_msg=name)


def numbers(n):
    """Whole numbers, whose sums are exact in any order; [n, 7]."""
    return np.random.default_rng(n).integers(-99, 99, (n, 7)).astype(np.float32)


@pytest.mark.parametrize(("n", "names"), [(4, ["halving and doubling", "doubling"]), (6, ["tree", "two servers"])])
def test_one_device_can_stand_for_many(n, names):
    """Also for a value that is the same on all devices."""
    x = numbers(n)
    sums = in_one(lambda x: {name: options_for(name, n)(x, "devices") for name in names})(x)
    for name, found in sums.items():
        np.testing.assert_array_equal(found, np.broadcast_to(x.sum(0), x.shape), err_msg=name)
    same = in_one(lambda i: collectives.ring_all_reduce(jnp.arange(5.0), "devices") + i)(np.zeros(n))
    np.testing.assert_array_equal(same, np.broadcast_to(n * np.arange(5.0), (n, 5)))


def test_every_all_reduce_is_the_sum_also_over_two_axes_in_the_order_of_the_mesh():
    devices, x = mesh.make((2, 3), ("hosts", "chips")), numbers(6)
    spec = PartitionSpec(("hosts", "chips"))

    def over(axis_names, names):
        local = mesh.shard_map(mesh=devices, in_specs=spec, out_specs=spec)
        return jax.jit(local(lambda x: {name: ALL[name](x[0], axis_names)[None] for name in names}))

    for axis_names in (("hosts", "chips"), ("chips", "hosts")):
        for name, found in over(axis_names, ALL)(x).items():
            np.testing.assert_array_equal(found, np.broadcast_to(x.sum(0), x.shape), err_msg=name)


def test_any_tree_is_summed_leaf_by_leaf():
    x = {name: leaf for name, leaf in trees(4).items() if name in ("matrix", "none", "half", "flags")}
    assert_sums(in_one(lambda x: collectives.one_shot_all_reduce(x, "devices"))(x), x, 4)


@pytest.mark.slow
@every
@pytest.mark.parametrize("n", [2, 3, 6, 8])
def test_it_is_the_sum_on_devices(name, n):
    x = trees(n)
    assert_sums(on_devices(lambda x: options_for(name, n)(x, "devices"), n)(x), x, n)


@pytest.mark.slow
@every
@pytest.mark.parametrize("n", [1, 5, 7])
def test_it_is_the_sum_in_one_device(name, n):
    x = trees(n, seed=n)
    assert_sums(in_one(lambda x: options_for(name, n)(x, "devices"))(x), x, n)


@pytest.mark.slow
@every
def test_devices_with_types_checked_and_one_device_give_the_same_bits(name):
    x, f = trees(6), lambda x: options_for(name, 6)(x, "devices")
    for a, b in zip(*(jax.tree.leaves(run(x)) for run in (on_devices(f, 6, check_vma=True), in_one(f))), strict=True):
        np.testing.assert_array_equal(plain(a), plain(b))


@pytest.mark.parametrize(
    "name", [name if name == "ring" else pytest.param(name, marks=pytest.mark.slow) for name in ALL]
)
def test_a_gradient_of_it_is_that_of_psum(name):
    """Each device has a loss of its own of the sum; integers have none."""
    n, x = 6, {k: v for k, v in trees(6).items() if k == "matrix" or (k == "half" and name != "ring")}

    def gradient(all_reduce):
        def loss(x):
            mine = 1.0 + lax.axis_index("devices")
            return sum(
                jnp.sum(jnp.sin(mine * s.astype(jnp.float32) / n)) for s in jax.tree.leaves(all_reduce(x, "devices"))
            )

        return jax.grad(loss)

    found, expected = in_one(lambda x: (gradient(options_for(name, n))(x), gradient(lax.psum)(x)))(x)
    for leaf in x:
        share = 0.05 if leaf == "half" else 1e-5
        a, b = (np.asarray(tree[leaf], np.float32) for tree in (found, expected))
        assert 0 < np.linalg.norm(b) and np.linalg.norm(a - b) < share * np.linalg.norm(b), leaf


def test_servers_without_data_sum_what_workers_hold():
    x = numbers(7)
    f = in_one(lambda x: {servers: DEDICATED(x, "devices", servers=servers) for servers in (1, 3)})
    for servers, found in jax.device_get(f(x)).items():
        workers = 7 - servers
        np.testing.assert_array_equal(found[:workers], np.broadcast_to(x[:workers].sum(0), (workers, 7)))
        assert not np.any(found[workers:])


HALVES = {
    "ring": (collectives.ring_reduce_scatter, collectives.ring_all_gather),
    "direct": (collectives.direct_reduce_scatter, collectives.direct_all_gather),
    "butterfly": (collectives.halving_reduce_scatter, collectives.doubling_all_gather),
}


@pytest.mark.parametrize("how", ["one device", pytest.param("devices", marks=pytest.mark.slow)])
def test_halves_are_those_of_lax(how):
    x, n = np.random.default_rng(0).integers(0, 99, (4, 4, 3, 2)), 4
    run = in_one if how == "one device" else functools.partial(on_devices, n=n)
    halves = run(
        lambda x: {name: (scatter(x, "devices"), gather(x, "devices")) for name, (scatter, gather) in HALVES.items()}
    )
    for name, (shares, wholes) in halves(x).items():
        np.testing.assert_array_equal(shares, x.sum(0), err_msg=name)
        np.testing.assert_array_equal(wholes, np.broadcast_to(x, (n, *x.shape)), err_msg=name)


@pytest.mark.slow
def test_second_derivatives_of_small_floats_pass_a_ring():
    x, v = (jnp.asarray(trees(4, seed)["half"]) / 4 for seed in (0, 1))

    def product(all_reduce):
        def gradient(x):
            return jax.grad(lambda x: jnp.sum(all_reduce(x, "devices").astype(jnp.float32) ** 3))(x)

        return in_one(lambda x, v: jax.jvp(gradient, (x,), (v,))[1])

    for name in ("ring", "torus", "halving and doubling"):
        found, expected = (np.asarray(product(all_reduce)(x, v), np.float32) for all_reduce in (ALL[name], lax.psum))
        assert np.linalg.norm(found - expected) < 0.1 * np.linalg.norm(expected), name


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (
            lambda x: collectives.hierarchical_all_reduce(x, "devices", group=4),
            r"group=4\): the axis has 6 .*one of \[1",
        ),
        (lambda x: collectives.torus_all_reduce(x, "devices", rows=0), "rows must be a whole number of at least 1"),
        (lambda x: collectives.sharded_servers_all_reduce(x, "devices", servers=7), "Use at most 6"),
        (lambda x: DEDICATED(x, "devices", servers=4), "half of the 6 devices can be servers. Use at most 3"),
        (lambda x: DEDICATED(x, "devices", servers=0), "servers must be a whole number of at least 1"),
        (lambda x: collectives.halving_reduce_scatter(x[None], "devices"), "needs a power of two. Use the ring"),
        (lambda x: collectives.doubling_all_gather(x, "devices"), "needs a power of two"),
        (
            lambda x: jax.vmap(lambda y: collectives.ring_all_reduce(y, ("devices", "b")), axis_name="b")(x),
            "can be combined only if all are mesh axes",
        ),
        (lambda x: collectives.ring_all_reduce(x, ["devices"]), "give the name of an axis"),
        (lambda x: collectives.sharded_servers_all_reduce(x, "devices", servers=[2]), "servers must be a whole number"),
        (lambda x: collectives.ring_reduce_scatter(x, "devices"), r"leaf of shape \(3,\).*one row for each device"),
        (lambda x: collectives.direct_reduce_scatter(x, "devices"), "one row for each device"),
    ],
)
def test_what_does_not_fit_the_axis_is_said_before_anything_compiles(call, message):
    with pytest.raises(ValueError, match=message):
        jax.eval_shape(jax.vmap(call, axis_name="devices"), jnp.ones((6, 3)))


def test_every_all_reduce_is_in_the_battery_and_has_a_theory():
    public = {getattr(collectives, name) for name in collectives.__all__ if name.endswith("_all_reduce")}
    assert public == set(cost.THEORY) == {*ALL.values(), DEDICATED}


@pytest.mark.slow
def test_two_processes_give_the_bits_of_one(tmp_path):
    together.two_processes(reduces.__file__, tmp_path / "sums.npz", devices_per_process=2)
    found = np.load(tmp_path / "sums.npz")
    one = in_one(lambda x: {name: options_for(name, 4)(x, "devices") for name in ALL})(reduces.few())
    for name, sums in one.items():
        for leaf, x in sums.items():
            np.testing.assert_array_equal(
                found[f"{name} {leaf}"][0], np.asarray(x.astype(jnp.float32) if leaf == "half" else x)[0]
            )
    assert len(found) == len(ALL) * len(reduces.few())


COMPRESSED = ("gathered", "two_shot", "ring", "summed")
WITH_COMPRESSED = ALL | {f"compressed, {x}": getattr(collectives.compressed, x)(compress.rotate()) for x in COMPRESSED}


@pytest.mark.parametrize("kind", cases("explicit", further=["automatic"]))
@pytest.mark.parametrize("name", cases("ring", further=sorted(WITH_COMPRESSED.keys() - {"ring"})))
def test_a_replicated_sum_of_a_split_model_passes_the_checks_of_shard_map(name, kind):
    devices, x = mesh_axes.mesh_of(kind, data=4, model=2), numbers(8)[:, :4]
    total = functools.partial(collectives.replicated(WITH_COMPRESSED[name]), axis_name="data")
    with jax.set_mesh(devices):
        mapped = jax.shard_map(total, in_specs=PartitionSpec("data"), out_specs=PartitionSpec(), axis_names={"data"})
        mesh_axes.assert_close(
            jax.jit(mapped)(mesh_axes.put(x, devices, "data", "model")), x.reshape(4, 2, 4).sum(0), 1e-4
        )


def test_a_replicated_sum_has_the_gradient_of_psum():
    def gradient(all_reduce):
        def loss(x):
            return jnp.sum(jax.vmap(lambda one: all_reduce(one, "devices"))(x) ** 2)

        return on_devices(jax.grad(loss), 2, check_vma=True)(numbers(2))

    np.testing.assert_array_equal(gradient(collectives.replicated(collectives.ring_all_reduce)), gradient(lax.psum))
