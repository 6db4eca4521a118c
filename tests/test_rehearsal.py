"""A rehearsed machine differs from a CPU as a real one does, and jfed finds enough devices on it."""

import json
import os
import re
import subprocess
import textwrap

import pytest
from helpers import manual

slow = pytest.mark.slow
START = """
import jax, jax.numpy as jnp, numpy as np, optax, pytest
from jfed._host import _machine
from jfed import collectives, mesh

def kinds(devices):
    return [device.device_kind for device in np.ravel(devices)]

def on(devices, f):
    return jax.jit(jax.shard_map(f, mesh=devices, in_specs=jax.P("data"), out_specs=jax.P("data")))
"""


def ran(machine, folder, *words):
    flags = re.sub(r"--xla_force_host_platform_device_count=\d+", "", os.environ["XLA_FLAGS"]).strip()
    options = {"cwd": folder, "env": os.environ | {"XLA_FLAGS": flags}, "capture_output": True, "text": True}
    done = subprocess.run([*manual.python(machine), *words], timeout=600, **options)
    assert done.returncode == 0, done.stderr[-3000:]
    return done


def notes(machine, folder, code):
    """Runs code with assertions on a machine, and returns jfed's notes."""
    (folder / "script.py").write_text(START + textwrap.dedent(code))
    return re.findall(r"^jfed: (.*)", ran(machine, folder, "script.py").stderr, re.M)


@pytest.mark.parametrize(
    ("machine", "target", "bits"),
    [("1xv5e", "tpu", 7), pytest.param("8xA100", "cuda", 10, marks=slow), pytest.param("1xT4", "cuda", 23, marks=slow)],
)
def test_a_machine_has_its_own_arrays_rules_and_rounding(machine, target, bits, tmp_path):
    code = f"""
        from jax.extend.core import Primitive
        from jax.interpreters import mlir

        x = jnp.ones(2)
        on_device, on_host = (jax.device_put(x, one) for one in (jax.devices()[0], jax.devices("cpu")[0]))
        assert jax.device_count() == {machine[0]} and _machine.on_accelerator()
        with pytest.raises(ValueError, match="incompatible devices"):
            on_device + on_host

        own = Primitive("own")
        own.def_abstract_eval(lambda x: x)
        rules = {{"cpu": lambda x: x, "{target}": lambda x: 2 * x}}
        for platform, rule in rules.items():
            mlir.register_lowering(own, mlir.lower_fun(rule, multiple_results=False), platform=platform)
        both = jax.jit(lambda x: own.bind(x) + jax.lax.platform_dependent(x, default=lambda x: 9 * x, **rules))
        assert (both(on_device)[0], both(on_host)[0]) == (4, 2)

        kernel = Primitive("kernel")
        kernel.def_abstract_eval(lambda x: x)
        mlir.register_lowering(kernel, jax.ffi.ffi_lowering("jfed_kernel"))
        for call in (kernel.bind, jax.ffi.ffi_call("jfed_kernel", jax.ShapeDtypeStruct((2,), x.dtype))):
            jax.jit(call).lower(on_host)
            with pytest.raises(NotImplementedError, match="a kernel for CPUs"):
                jax.jit(call).lower(on_device)

        @jax.jit
        def products(x):
            near_one = x[:1] + 2.0 ** -np.arange(1, 24, dtype=np.float32)[:, None]
            convolved = jax.lax.conv(near_one[:, None], x[None, None, :1], (1,), "VALID")[:, 0, 0]
            return near_one @ x[:1], convolved, jnp.dot(near_one, x[:1], precision="highest")

        assert [np.sum(np.array(y) > 1) for y in products(on_device)] == [{bits}, {bits}, 23]
        assert [np.sum(np.array(y) > 1) for y in products(on_host)] == [23, 23, 23]
    """
    assert not notes(machine, tmp_path, code)


def test_only_a_mesh_that_lacks_accelerators_takes_virtual_devices(tmp_path):
    code = """
        mesh.use_cores(4)
        assert kinds(mesh.make().devices) == kinds(mesh.make((1,), ("data",)).devices) == ["Tesla T4"]
        assert kinds(mesh.make((2, 2), ("data", "pipe")).devices) == 4 * ["cpu"]
        seen = []
        for size in (4, 1):
            look = on(mesh.make((size,), ("data",)), lambda x: seen.append(_machine.on_accelerator()) or x)
            assert look(np.ones(4)).sharding.num_devices == size
        assert seen == [False, True] and kinds([*jnp.ones(1).devices()]) == ["Tesla T4"]
        with pytest.raises(ValueError, match=r"needs 8 devices and there are 1. Call jfed.mesh.use_cores\\(8\\)"):
            mesh.make((8,))
    """
    (note,) = notes("1xT4", tmp_path, code)
    assert note == "4 devices are needed and this machine has 1 x Tesla T4, so jfed uses virtual CPU devices"


@slow
@pytest.mark.parametrize("count", ["", "4", "16"])
def test_a_mesh_stays_on_enough_accelerators(count, tmp_path):
    code = f"""
        mesh.use_cores({count})
        assert kinds(mesh.make(names=("data",)).devices) == 8 * ["TPU v5 lite"]
        assert kinds(mesh.from_text("a=2,b=2", "ab").devices) == 4 * ["TPU v5 lite"]
    """
    assert not notes("8xv5e", tmp_path, code)


@slow
def test_the_mesh_of_a_text_makes_its_own_virtual_devices(tmp_path):
    code = "assert kinds(mesh.from_text('a=2,b=2', 'ab').devices) == 4 * ['cpu']"
    assert len(notes("1xv5e", tmp_path, code)) == 1


@slow
def test_a_model_from_virtual_devices_trains_there_with_a_note_and_its_copy_on_the_accelerator(tmp_path):
    code = """
        mesh.use_cores(2)
        from jfed import algorithms, data, local, run, sampling

        work = local.sgd(lambda w, x, key: (w - x) ** 2, optax.sgd(0.1), batch_size=2)
        method, population = algorithms.fedavg(work), data.population(np.arange(6.0, dtype="f4"), [2, 4])

        def trained(params):
            given = method, sampling.full(steps=work.steps), population, method.init(params), jax.random.key(0)
            return kinds([*method.params(run.scan_rounds(*given, rounds=1)[0]).devices()])

        on_cpus = mesh.replicate(jnp.ones(()), mesh.make((2,)))
        assert trained(jax.device_get(on_cpus)) == ["Tesla T4"] and trained(on_cpus) == ["cpu", "cpu"]
    """
    assert "jax.device_get" in notes("1xT4", tmp_path, code)[-1]


@slow
@pytest.mark.parametrize("before", ["", "jnp.ones(1)"])
def test_without_a_cpu_the_refusal_asks_for_one(before, tmp_path):
    code = f"""
        {before}
        mesh.use_cores(4)
        with pytest.raises(ValueError, match="Add ',cpu' to JAX_PLATFORMS"):
            mesh.make((4,))
    """
    assert not notes("1xv5e,alone", tmp_path, code)


@slow
def test_a_model_on_virtual_devices_does_not_try_cudnn(tmp_path):
    code = """
        mesh.use_cores(2)
        from jfed import models, parallel

        def apply(params, x, key=None):
            q = (x @ params["w"]).astype(jnp.bfloat16)[:, :, None]
            return jax.nn.dot_product_attention(q, q, q).mean((1, 2)).astype(jnp.float32)

        model = models.from_pair(lambda key: {"w": jnp.eye(8)}, apply)
        batch, key = {"x": jnp.ones((2, 600, 8)), "y": jnp.arange(2)}, jax.random.key(0)
        devices = mesh.make((SIZE,), ("data",))
        for method in (
            parallel.on_mesh(model, optax.sgd(0.1), mesh=devices, batch=batch),
            parallel.data_parallel(models.cross_entropy(model), optax.sgd(0.1), workers=devices),
        ):
            assert np.isfinite(jax.jit(method.round)(method.init(model.init(key)), batch, key)[1]["loss"])
    """
    on_gpu, on_cpus = (" ".join(notes("1xA100", tmp_path, code.replace("SIZE", size))) for size in "12")
    assert "cuDNN" in on_gpu and "cuDNN" not in on_cpus


@slow
def test_a_comparison_of_strategies_moves_to_virtual_devices_and_the_next_one_does_not(tmp_path):
    code = """
        from jfed import run

        options = {"model": "mlp:8", "train": "heart", "rounds": 2, "seeds": 1}
        result = run.compare(["single", "ring"], devices=2, out="strategies", **options)
        assert "2, virtual CPU" in result.caption and result.final("ring", metric="step_bytes") > 0
        assert _machine.on_accelerator() and kinds(mesh.make().devices) == ["Tesla T4"]
        run.compare(["fedavg"], out="federated", **options)
        with pytest.raises(ValueError, match=r"this process has 1. Call jfed.mesh.use_cores\\(4\\)"):
            run.compare(["ring"], devices=4, **options)
    """
    said = notes("1xT4", tmp_path, code)
    assert sum("virtual CPU" in note for note in said) == 1 and not [note for note in said if "send nothing" in note]
    for name, kind in {"strategies": "cpu", "federated": "Tesla T4"}.items():
        assert json.loads((tmp_path / name / "config.json").read_text())["environment"]["device"] == kind
