"""Tuning on CPU devices that jfed takes for GPUs."""

import jax
import numpy as np
import pytest
from flax import linen

from jfed import models, run

Y = np.arange(80) % 2
ROWS = {
    "x": (np.random.default_rng(0).normal(size=(80, 4, 4, 3)) + 2 * Y[:, None, None, None] - 1).astype("f4"),
    "y": Y,
}
OPTIONS = {"num_clients": 2, "rounds": 2, "seeds": 1, "tune": {"learning_rate": [1e-6, 0.1]}}


def test_the_gradient_of_a_convolution_can_be_vmapped_over_kernels_inside_a_shard_map():
    def gradient(kernel):
        return jax.grad(lambda x: jax.lax.conv(x, kernel, (1,), "SAME").sum())(np.ones((1, 1, 4), "f4"))

    kernels = np.arange(4, dtype="f4").reshape(4, 1, 1, 1)
    devices = jax.sharding.Mesh(np.array(jax.devices()[:2]), ("i",))

    @jax.shard_map(mesh=devices, in_specs=jax.P("i"), out_specs=jax.P("i"), check_vma=False)
    def mapped(kernels):
        return jax.vmap(jax.jit(gradient))(kernels)

    np.testing.assert_array_equal(jax.jit(mapped)(kernels), np.broadcast_to(kernels, (4, 1, 1, 4)))


@pytest.mark.slow
def test_a_cnn_is_tuned_on_several_devices(tmp_path, monkeypatch):
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    layers = [linen.Conv(4, (3, 3)), linen.relu, linen.Conv(4, (3, 3)), lambda h: h.mean((1, 2)), linen.Dense(2)]
    model = models.from_linen(linen.Sequential(layers), ROWS["x"][:2])
    assert (
        run.compare(["fedavg"], model, ROWS, ROWS, **OPTIONS, out=tmp_path).cell("fedavg").tuned["learning_rate"] == 0.1
    )


@pytest.mark.slow
def test_a_metric_of_the_host_tunes_without_a_cpu_backend(tmp_path, monkeypatch):
    monkeypatch.setattr("jfed._host._machine.can_call_host", lambda: False)
    monkeypatch.setattr("jfed.experiment.training._grids.sweep", lambda *_, **__: pytest.fail("it would call the host"))
    rows = ROWS | {"x": ROWS["x"].reshape(80, -1)}
    result = run.compare(["fedavg"], "logistic_regression", rows, rows, **OPTIONS, metric="auc", out=tmp_path)
    assert result["fedavg"]["auc"][0, -1] > 0.95
