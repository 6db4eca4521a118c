"""Programs are read by their structure, and arrays are checksummed without staying on the host."""

import zlib

import jax
import jax.ad_checkpoint
import jax.numpy as jnp
import numpy as np
import pytest

from jfed import mesh, models, tree
from jfed._jax.equality import arrays
from jfed._programs import _probe
from jfed.experiment._described import described


def test_a_name_in_the_text_of_a_program_is_no_dtype():
    def total(w):
        return jax.ad_checkpoint.checkpoint_name(w, "f16[").astype(float), jnp.float32(3)

    assert tree.sum_and_gradient(total)(jnp.bfloat16(1))[1].dtype == jnp.bfloat16


def test_a_probe_that_cannot_run_a_program_warns_and_finds_nothing(monkeypatch):
    monkeypatch.setattr(_probe, "jaxpr_as_fun", None)
    with pytest.warns(UserWarning, match="cannot examine this program.*`real`"):
        assert not _probe.influence_each_other(lambda w, x: x - 0.123 * jnp.mean(x), 1.0, jnp.ones(4))


def test_a_probe_leaves_no_copy_of_frozen_weights_on_the_host(monkeypatch):
    split = jax.device_put(np.ones((4, 6), np.float32), jax.NamedSharding(mesh.make((2,)), jax.P(None, "clients")))
    compiled, as_function = [], _probe.jaxpr_as_fun
    monkeypatch.setattr(_probe, "jaxpr_as_fun", lambda program: compiled.extend(program.consts) or as_function(program))
    assert not _probe.influence_each_other(lambda w, x: w * x[::-1][::-1] @ split, 1.0, jnp.ones((4, 4)))
    assert split._npy_value is None
    assert compiled and not any(constant is split for constant in compiled)  # some versions of JAX would keep a copy


def test_the_checksums_of_a_frozen_model_leave_no_copy_on_the_host(monkeypatch):
    monkeypatch.setattr(arrays, "_PIECE", 120)
    kernel = np.arange(4000, dtype=np.float32).reshape(100, 40)
    split = jax.device_put(kernel, jax.NamedSharding(mesh.make((2,)), jax.P(None, "clients")))  # numpy must fetch it
    layer = models.from_pair(lambda key: {}, lambda params, x: x @ params["dense"]["kernel"])
    here, there = (described(models.lora(layer, {"dense": {"kernel": x}}, rank=2)) for x in (kernel, split))
    assert here == there and arrays.checksum(split) == f"[100, 40] {zlib.crc32(kernel.tobytes()):08x}"
    assert split._npy_value is None
