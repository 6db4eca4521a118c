"""Runs a command of jfed on two CPU devices that jfed takes for T4s: python mock_gpus.py compare --methods fedavg.

JAX itself still compiles for the CPU, so this finds faults in jfed's own choices for GPUs, and measures nothing.
"""

import runpy
import sys
from pathlib import Path

import jax

import jfed

KIT = str(Path(jfed.__file__).parent)
MEMORY = {"bytes_limit": 11_700_000_000, "bytes_in_use": 0, "peak_bytes_in_use": 0}


def within_jfed(answer, original):
    def function(*arguments):
        return answer if sys._getframe(1).f_code.co_filename.startswith(KIT) else original(*arguments)

    return function


if __name__ == "__main__":
    jax.config.update("jax_num_cpu_devices", 2)
    jax.default_backend = within_jfed("gpu", jax.default_backend)
    jax.Device.memory_stats = within_jfed(MEMORY, jax.Device.memory_stats)
    for name, answer in {"platform": "gpu", "device_kind": "Tesla T4"}.items():
        setattr(jax.Device, name, property(within_jfed(answer, getattr(jax.Device, name).__get__)))
    runpy.run_module("jfed", run_name="__main__")
