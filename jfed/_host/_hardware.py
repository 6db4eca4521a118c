"""The accelerators that jfed knows, and the one for which programs are traced: known, of a dry run, or measured.

Sources of the table, in which rates are those of dense products:

    memory, bandwidth   A100, H100 PCIe, H200, B200: XLA's descriptions, xla/backends/gpu/target_config/specs;
                        T4, L4, H100: NVIDIA's data sheets, and for an L4's memory what nvidia-smi shows;
                        TPUs: JAX's `pallas.tpu.get_tpu_info`, where v4 and v5e lack what the runtime reserves
    rates               H200: XLA's description; B200: NVIDIA's figures for HGX, at glennklockwood.com/garden;
                        other GPUs: NVIDIA's data sheets, as in Lightning's fabric/utilities/throughput.py;
                        TPUs: `get_tpu_info`
    link                GPUs: NVLink or PCIe in one direction, by Bekman, Machine Learning Engineering, "Network";
                        TPUs: one link in one direction, by Austin et al. 2025, How to Scale Your Model, part 2
    network             TPUs: the same link; GPUs: assumed, since it depends on the cluster
    launch, wait        assumed
"""

import contextlib
import functools
import json
import math
import os
import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike

from jfed import messages
from jfed._base import _tracing
from jfed._distributed import _processes
from jfed._host import _machine

_OF_A_GPU = 0.75  # the share of its memory that JAX takes by default
_GIB = 2**30
_PCIE_3, _PCIE_4, _PCIE_5 = 16e9, 31e9, 63e9
_SIDE = 4096  # of the matrices
_STREAMED = 2**28  # bytes, twice the largest cache of a GPU
_LONG_ENOUGH = 0.02  # seconds of calls in a row, beside which the wait for the last is short
# XLA would try kernels for seconds; cuBLAS has one at once.
_WITHOUT_TUNING = {"xla_gpu_autotune_level": 0, "xla_gpu_enable_triton_gemm": False}


class Rates(NamedTuple):
    """The bytes a second of a device's memory, and its FLOP/s in products of each dtype at JAX's default precision."""

    bandwidth: float
    float32: float
    bfloat16: float
    float16: float

    @property
    def peak(self) -> float:
        """FLOP/s in the fastest dtype."""
        return max(self.float32, self.bfloat16, self.float16)


class Accelerator(NamedTuple):
    """One device of a machine, as in a DGX or a TPU pod."""

    name: str
    memory: float  # bytes that JAX may use
    rates: Rates
    link: float  # bytes a second that it sends to others of its machine
    network: float  # likewise, to those of other machines
    together: int = 8  # devices of a machine
    is_gpu: bool = True
    launch: float = 2.5e-6  # seconds that a kernel takes at least
    wait: float = 15e-6  # seconds for which the host waits for a result

    @property
    def peak(self) -> float:
        """FLOP/s of products in its fastest dtype."""
        return self.rates.peak

    @property
    def turn(self) -> float:
        """The seconds that a loop of unknown length adds to each turn: the wait, its test and its count."""
        return self.wait + 3 * self.launch

    def rate(self, dtype: DTypeLike) -> float:
        """FLOP/s of products whose operands have a dtype; all but those of 16 bits count as float32."""
        in_16_bits = {"bfloat16": self.rates.bfloat16, "float16": self.rates.float16}
        return in_16_bits.get(jnp.dtype(dtype).name, self.rates.float32)


def _gpu(name: str, memory: float, rates: Rates, link: float, network: float, together: int = 8) -> Accelerator:
    return Accelerator(name, _OF_A_GPU * memory, rates, link, network, together)


def _tpu(name: str, memory: float, bandwidth: float, peak: float, link: float) -> Accelerator:
    """At the default precision it multiplies every dtype as bfloat16, and it runs its loops itself."""
    return Accelerator(name, memory, Rates(bandwidth, peak, peak, peak), link, link, is_gpu=False, launch=1e-6, wait=0)


KNOWN = {
    one.name: one
    for one in (
        _gpu("t4", 15.6e9, Rates(320e9, 8.1e12, 8.1e12, 65e12), _PCIE_3, 3e9, together=4),  # bfloat16 runs as float32
        _gpu("l4", 24.1e9, Rates(300e9, 60e12, 121e12, 121e12), _PCIE_4, 3e9),
        _gpu("a100_40gb", 42.3e9, Rates(1555e9, 156e12, 312e12, 312e12), 300e9, 25e9),
        _gpu("a100", 85e9, Rates(2039e9, 156e12, 312e12, 312e12), 300e9, 25e9),
        _gpu("h100_pcie", 85e9, Rates(2039e9, 378e12, 756e12, 756e12), _PCIE_5, 25e9),
        _gpu("h100", 85e9, Rates(3350e9, 495e12, 989e12, 989e12), 450e9, 50e9),
        _gpu("h200", 151e9, Rates(4800e9, 495e12, 989e12, 989e12), 450e9, 50e9),
        _gpu("b200", 191e9, Rates(7672e9, 1100e12, 2250e12, 2250e12), 900e9, 50e9),
        _tpu("v4", 30.75 * _GIB, 1230e9, 275e12, 45e9),
        _tpu("v5e", 15.75 * _GIB, 820e9, 197e12, 50e9),
        _tpu("v5p", 103e9, 2460e9, 459e12, 100e9),
        _tpu("v6e", 34.4e9, 1640e9, 920e12, 100e9),
    )
}

_BY_DEVICE_KIND = {
    "Tesla T4": KNOWN["t4"],
    "NVIDIA L4": KNOWN["l4"],
    "NVIDIA A100-SXM4-40GB": KNOWN["a100_40gb"],
    "NVIDIA A100-PCIE-40GB": KNOWN["a100_40gb"]._replace(link=_PCIE_4),  # a bridge of NVLink joins only two cards
    "NVIDIA A100-SXM4-80GB": KNOWN["a100"],
    "NVIDIA A100 80GB PCIe": KNOWN["a100"]._replace(link=_PCIE_4),
    "NVIDIA H100 PCIe": KNOWN["h100_pcie"],
    "NVIDIA H100 80GB HBM3": KNOWN["h100"],
    "NVIDIA H200": KNOWN["h200"],
    "NVIDIA B200": KNOWN["b200"],
    "TPU v4": KNOWN["v4"],
    **dict.fromkeys(("TPU v5 lite", "TPU v5e"), KNOWN["v5e"]),
    **dict.fromkeys(("TPU v5", "TPU v5p"), KNOWN["v5p"]),
    **dict.fromkeys(("TPU v6 lite", "TPU v6e"), KNOWN["v6e"]),
}


def present() -> Accelerator:
    """The accelerator for which programs are traced now, with the memory that JAX may use of it.

    One that the table lacks is measured. Its links are not, and count as slow: those of an L4, or of a TPU v4.
    """
    if _tracing.now().absent is not None:
        return _tracing.now().absent
    device, memory = _machine.device(), _machine.device_memory()
    if device.device_kind == "cpu":
        return _traced_on_a_cpu()._replace(memory=memory)
    if device.device_kind in _BY_DEVICE_KIND:
        return _BY_DEVICE_KIND[device.device_kind]._replace(memory=memory)
    # These rates choose client maps, which decide the last bits of a run. Rounded, they agree on most machines.
    rates = Rates(*(2.0 ** round(math.log2(rate)) for rate in _rates_of(device)))
    links = KNOWN["l4" if _machine.host_runs_loops() else "v4"]
    return links._replace(name=device.device_kind, memory=memory, rates=rates)


def peak_of(device: jax.Device) -> float:
    """The FLOP/s of an accelerator in its fastest dtype, by the table or as measured."""
    known = _BY_DEVICE_KIND.get(device.device_kind)
    return (known.rates if known else _rates_of(device)).peak


def _traced_on_a_cpu() -> Accelerator:
    """A CPU that writes an accelerator's programs, to compile them for one, has no rates of its own to measure."""
    if not _machine.host_runs_loops():
        return KNOWN["v5e"]
    return KNOWN["a100" if _machine.device_memory() > 24e9 else "t4"]


# The measurement.


@functools.cache
def _rates_of(device: jax.Device) -> Rates:
    """Those that were first measured for its kind. The cache keeps them, so that all processes choose alike."""
    path = _machine.cache_folder() / "devices" / (re.sub(r"\W+", "_", device.device_kind) + ".json")
    stored = _read(path)
    rates = stored or _measured(device)
    if stored is None:
        _write(path, rates, os.link)  # which fails if another process was sooner
    agreed = Rates(*_processes.first_offered(path.name, _read(path) or rates))
    if agreed != _read(path):
        _write(path, agreed, os.replace)
    if _processes.index() == 0:
        messages.note(
            f"jfed does not know the {device.device_kind}, so it uses measured rates: {agreed.float32 / 1e12:.3g} "
            f"TFLOP/s in float32, {agreed.peak / 1e12:.3g} at most, and {agreed.bandwidth / 1e9:.0f} GB/s of memory. "
            f"To measure again, delete {path}"
        )
    return agreed


def product_rate(device: jax.Device, dtype: str, side: int) -> float:
    """The FLOP/s of a product of two square matrices."""
    product = functools.partial(jnp.matmul, precision="default")
    x = np.ones((side, side), jnp.dtype(dtype))
    return 2 * side**3 / _seconds(lambda x: product(x, x), x, device)


def _measured(device: jax.Device) -> Rates:
    def measure() -> Rates:
        copy = _seconds(jnp.negative, np.zeros(_STREAMED // 4, np.float32), device)
        return Rates(2 * _STREAMED / copy, *(product_rate(device, dtype, _SIDE) for dtype in Rates._fields[1:]))

    with ThreadPoolExecutor(1) as thread:  # a new thread is in no trace and on no mesh
        return thread.submit(measure).result()


def _seconds(function: Callable[[jax.Array], jax.Array], operand: np.ndarray, device: jax.Device) -> float:
    """Of one call among so many in a row that they can be timed."""
    x = jax.device_put(operand, device)
    compiled = jax.jit(function).lower(x).compile(_WITHOUT_TUNING if device.platform == "gpu" else None)
    compiled(x).block_until_ready()
    calls = 1
    while True:
        began = time.perf_counter()
        for _ in range(calls - 1):
            compiled(x)
        compiled(x).block_until_ready()
        seconds = time.perf_counter() - began
        if seconds >= _LONG_ENOUGH:
            return seconds / calls
        calls *= 2


def _read(path: Path) -> Rates | None:
    """None if the file is missing or damaged."""
    try:
        rates = Rates(**json.loads(path.read_text(encoding="utf-8")))
        return rates if all(0 < rate < math.inf for rate in rates) else None
    except (OSError, TypeError, ValueError):
        return None


def _write(path: Path, rates: Rates, publish: Callable[[Path, Path], None]) -> None:
    """A cache that cannot be written costs a measurement in each process."""
    own = path.with_suffix(f".{os.getpid()}.tmp")
    with contextlib.suppress(OSError):
        path.parent.mkdir(mode=0o755, exist_ok=True)
        try:
            own.write_text(json.dumps(rates._asdict()), encoding="utf-8")
            publish(own, path)
        finally:
            own.unlink(missing_ok=True)
