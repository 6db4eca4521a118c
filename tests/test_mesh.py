import os
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType

from jfed import collectives, mesh
from jfed._distributed import _virtual


def test_a_mesh_takes_all_devices_and_has_automatic_axes():
    made = mesh.make()
    assert made.shape == {"clients": 8} and made.axis_types == (AxisType.Auto,)


def test_a_mesh_may_take_some_devices_along_several_axes():
    assert mesh.make((2, 3), ("a", "b")).shape == {"a": 2, "b": 3}


@pytest.mark.parametrize(
    ("shape", "names", "message"),
    [
        ((), (), "needs at least one axis"),
        ((9,), ("clients",), "needs 9 devices and there are 8"),
        ((2, 2), ("a",), "one name for each"),
    ],
)
def test_a_mesh_that_cannot_be_is_refused(shape, names, message):
    with pytest.raises(ValueError, match=message):
        mesh.make(shape, names)


def test_replicating_puts_every_leaf_on_every_device_unchanged():
    values = {"a": jnp.arange(3.0), "n": 3, "key": jax.random.key(4)}
    copied = mesh.replicate(values, mesh.make((4,)))
    assert len(copied["a"].devices()) == 4 and copied["a"].is_fully_replicated
    np.testing.assert_array_equal(copied["a"], values["a"])
    assert int(copied["n"]) == 3
    np.testing.assert_array_equal(jax.random.key_data(copied["key"]), jax.random.key_data(values["key"]))


@pytest.mark.slow
def test_each_core_becomes_a_device_in_a_new_process():
    code = "import jax; from jfed import mesh; mesh.use_cores(3); print(mesh.make().shape['clients'])"
    env = {k: v for k, v in os.environ.items() if k != "XLA_FLAGS"} | {"JAX_PLATFORMS": "cpu"}
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, env=env)
    assert done.stdout.strip() == "3", done.stderr


def test_by_default_every_usable_core_becomes_a_device(monkeypatch):
    asked = {}
    monkeypatch.setattr(jax.config, "update", asked.__setitem__)
    monkeypatch.setenv("XLA_FLAGS", "")
    mesh.use_cores()
    assert asked == {"jax_num_cpu_devices": len(os.sched_getaffinity(0))}
    mesh.use_cores(3)
    assert asked == {"jax_num_cpu_devices": 3}


def test_a_number_of_devices_that_was_chosen_before_stays(monkeypatch):
    monkeypatch.setenv("XLA_FLAGS", os.environ["XLA_FLAGS"])  # which the call extends
    mesh.use_cores()
    with pytest.raises(
        ValueError, match=r"use_cores\(count=3\): JAX has started with 8 CPU devices.* Call use_cores .* before"
    ):
        mesh.use_cores(3)


@pytest.mark.parametrize(("shape", "lines"), [((1, 1), 1), ((1, 2), 0), ((2, 1), 0)])
@pytest.mark.parametrize("ring", [collectives.ring_all_reduce, collectives.compressed.ring("scaled_sign")])
def test_a_ring_on_a_mesh_of_one_device_says_once_that_it_sends_nothing(ring, shape, lines, capsys):
    _virtual.say_that_nothing_is_sent.cache_clear()
    on_mesh = mesh.shard_map(mesh=mesh.make(shape, ("data", "model")), in_specs=jax.P("data"), out_specs=jax.P("data"))
    jax.eval_shape(on_mesh(lambda x: ring(ring(x, "data"), "data")), np.ones((2, 13), np.float32))
    assert capsys.readouterr().err.count("its collectives send nothing") == lines


def test_a_mesh_of_all_devices_says_if_that_is_one_unless_it_is_for_clients(monkeypatch, capsys):
    monkeypatch.setattr(jax, "device_count", lambda: 1)
    _virtual.say_that_nothing_is_sent.cache_clear()
    assert mesh.make().size == mesh.make((1,), ("data",)).size == 1 and not capsys.readouterr().err
    assert mesh.make(names=("data",)).size == 1 and "use_cores(4)" in capsys.readouterr().err
