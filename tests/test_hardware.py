"""An accelerator is known or measured, and never has the rates of another under its own name."""

import dataclasses
import json
import types

import jax
import jax.numpy as jnp
import pytest

from jfed._base import _tracing
from jfed._distributed import _processes
from jfed._host import _hardware, _machine
from jfed._host._hardware import Rates

MEASURED = Rates(1.0e12, 7e13, 1.4e14, 1.5e14)


@dataclasses.dataclass(frozen=True)
class Device:
    device_kind: str

    def memory_stats(self):
        return {"bytes_limit": 2e10}


@pytest.fixture(autouse=True)
def empty_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("JFED_CACHE", str(tmp_path))
    yield
    _hardware._rates_of.cache_clear()


@pytest.fixture
def seen(monkeypatch):
    """Returns the accelerator that a new process finds on a device, where a measurement would give some rates."""

    def seen_fn(kind, measured=None):
        _hardware._rates_of.cache_clear()
        monkeypatch.setattr(jax, "default_backend", lambda: "tpu" if "TPU" in kind else "gpu")
        monkeypatch.setattr(_machine, "device", lambda: Device(kind))
        monkeypatch.setattr(_hardware, "_measured", lambda device: measured or pytest.fail("it measures"))
        return _hardware.present()

    return seen_fn


@pytest.mark.parametrize(
    ("kind", "name", "peak"),
    [
        ("NVIDIA L4", "l4", 121e12),
        ("NVIDIA H200", "h200", 989e12),
        ("NVIDIA B200", "b200", 2250e12),
        ("TPU v5", "v5p", 459e12),
        ("TPU v6 lite", "v6e", 920e12),
    ],
)
def test_a_known_device_has_its_own_peak_and_the_memory_that_it_reports(seen, kind, name, peak):
    found = seen(kind)
    assert (found.name, found.peak, found.memory, found.is_gpu) == (name, peak, 2e10, "TPU" not in kind)


@pytest.mark.parametrize("name", ["v4", "v5e", "v5p", "v6e"])
def test_a_tpu_has_the_figures_of_jax(name):
    from jax.experimental.pallas import tpu

    if not hasattr(tpu, "get_tpu_info_for_chip"):
        pytest.skip("this JAX describes only a TPU that is present")
    chip = tpu.ChipVersion(name)
    cores = chip.num_physical_tensor_cores_per_chip
    info, ours = tpu.get_tpu_info_for_chip(chip, cores), _hardware.KNOWN[name]
    assert (ours.rates.bandwidth, ours.peak) == (cores * info.mem_bw_bytes_per_second, cores * info.bf16_ops_per_second)
    assert 0.95 <= ours.memory / (cores * info.hbm_capacity_bytes) <= 1


def test_cards_in_pcie_slots_have_no_nvlink(seen):
    assert seen("NVIDIA A100 80GB PCIe").link <= 32e9 < seen("NVIDIA A100-SXM4-80GB").link


def test_a_dry_run_replaces_the_present_device(seen):
    with _tracing.changed(absent=_hardware.KNOWN["t4"]):
        assert seen("NVIDIA X1") == _hardware.KNOWN["t4"]


def test_an_unknown_device_is_measured_once_and_says_so(seen, caplog):
    with caplog.at_level("INFO", "jfed"):
        first = seen("NVIDIA X1", MEASURED)
    assert (first.name, first.rates) == ("NVIDIA X1", (2**40, 2**46, 2**47, 2**47))
    assert "NVIDIA X1, so it uses measured rates" in caplog.text
    assert seen("NVIDIA X1") == first
    assert _hardware.peak_of(Device("NVIDIA X1")) == 1.5e14
    assert seen("TPU X2", MEASURED._replace(float32=1e12)).rate(jnp.float32) == 2**40


def test_nearly_equal_measurements_give_equal_rates_without_a_cache(seen, tmp_path):
    (tmp_path / "devices").touch()
    assert seen("NVIDIA X1", MEASURED) == seen("NVIDIA X1", Rates(*(1.1 * rate for rate in MEASURED)))


@pytest.mark.parametrize("text", ["", "[1]", '{"bandwidth": 1}', json.dumps(MEASURED._replace(float32=0)._asdict())])
def test_a_damaged_file_is_replaced(seen, tmp_path, text):
    (tmp_path / "devices").mkdir()
    (tmp_path / "devices" / "NVIDIA_X1.json").write_text(text)
    assert seen("NVIDIA X1", MEASURED) == seen("NVIDIA X1")


def test_processes_with_different_caches_take_the_rates_of_the_first(seen, tmp_path, monkeypatch):
    values = {}
    store = types.SimpleNamespace(key_value_set=values.setdefault, blocking_key_value_get=lambda key, _: values[key])
    with monkeypatch.context() as in_a_run:
        in_a_run.setattr(_processes, "joined", lambda: 2)
        in_a_run.setattr(_processes, "_store", lambda: store)
        first = seen("NVIDIA X1", MEASURED)
        monkeypatch.setenv("JFED_CACHE", str(tmp_path / "other"))
        assert seen("NVIDIA X1", MEASURED._replace(bandwidth=1e11)) == first
    assert seen("NVIDIA X1") == first


def test_rates_are_bytes_and_operations_over_their_seconds_also_within_a_trace(monkeypatch):
    ticks = iter(range(100))
    monkeypatch.setattr(_hardware, "time", types.SimpleNamespace(perf_counter=lambda: next(ticks) / 2))
    monkeypatch.setattr(_hardware, "_SIDE", 8)
    monkeypatch.setattr(_hardware, "_STREAMED", 400)
    found = []
    jax.eval_shape(lambda: found.append(_hardware._rates_of(jax.devices()[0])))
    assert found == [(1600, 2048, 2048, 2048)]
