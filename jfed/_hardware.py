"""The accelerators that jfed knows, with their makers' figures, and the one for which a dry run traces programs."""

from typing import NamedTuple

import jax

_OF_A_GPU = 0.75  # the share of its memory that JAX takes by default
_GIB = 2**30


class Accelerator(NamedTuple):
    """One device of a machine, as in a DGX or a TPU pod."""

    name: str
    memory: float  # bytes that JAX may use
    peak: float  # FLOP/s of dense products in 16 bits
    peak_in_float32: float  # at JAX's default precision
    link: float  # bytes a second that it sends to others of its machine
    network: float  # likewise, to those of other machines
    together: int = 8  # devices of a machine
    is_gpu: bool = True


KNOWN = {
    one.name: one
    for one in (
        Accelerator("t4", _OF_A_GPU * 15.6e9, 65e12, 8.1e12, 16e9, 3e9, together=4),
        Accelerator("a100_40gb", _OF_A_GPU * 42.3e9, 312e12, 156e12, 300e9, 25e9),
        Accelerator("a100", _OF_A_GPU * 85e9, 312e12, 156e12, 300e9, 25e9),
        Accelerator("h100_pcie", _OF_A_GPU * 85e9, 756e12, 378e12, 64e9, 25e9),
        Accelerator("h100", _OF_A_GPU * 85e9, 989e12, 495e12, 450e9, 50e9),
        Accelerator("v4", 30.75 * _GIB, 275e12, 275e12, 50e9, 50e9, is_gpu=False),
        Accelerator("v5e", 15.75 * _GIB, 197e12, 197e12, 50e9, 50e9, is_gpu=False),
    )
}

BY_DEVICE_KIND = {
    "Tesla T4": KNOWN["t4"],
    **dict.fromkeys(("NVIDIA A100-SXM4-40GB", "NVIDIA A100-PCIE-40GB"), KNOWN["a100_40gb"]),
    **dict.fromkeys(("NVIDIA A100-SXM4-80GB", "NVIDIA A100 80GB PCIe"), KNOWN["a100"]),
    "NVIDIA H100 PCIe": KNOWN["h100_pcie"],
    "NVIDIA H100 80GB HBM3": KNOWN["h100"],
    "TPU v4": KNOWN["v4"],
    "TPU v5 lite": KNOWN["v5e"],
}

absent = jax.make_user_context(default_value=None)
"""The `Accelerator` in place of this machine's. It is a context of JAX, which keeps these traces from all others."""
