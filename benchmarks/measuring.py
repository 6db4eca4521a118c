"""What the benchmarks share: programs timed in turn, and measurements in processes of their own."""

import json
import os
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import jax


def in_turns[Name](runs: Mapping[Name, Callable[[], Any]], turns: int) -> dict[Name, list[float]]:
    """Seconds of each run in every turn, after a turn that compiles.

    Since runs take turns, a drift of the machine's speed affects all of them.
    """
    seconds: dict[Name, list[float]] = {name: [] for name in runs}
    for turn in range(turns + 1):
        for name, run in runs.items():
            began = time.perf_counter()
            jax.block_until_ready(run())
            if turn:
                seconds[name].append(time.perf_counter() - began)
    return seconds


def median_ratio(a: list[float], b: list[float]) -> float:
    """The median over turns of a / b."""
    return statistics.median(x / y for x, y in zip(a, b, strict=True))


def peak_memory() -> int:
    """The most bytes that this process has held in memory."""
    if sys.platform == "linux":  # where `ru_maxrss` starts at the peak of the parent process
        return 1024 * int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0])
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def in_a_process(script: str, *arguments: str, devices: int = 1, processes: int = 1, flags: str = "") -> Any:
    """Runs a script in a process of its own, or in several; returns its last line, which is JSON.

    Several devices are virtual ones on the CPU.
    """
    start = [sys.executable]
    if processes > 1:
        start += ["-m", "jfed.launch", "-n", str(processes), "--devices-per-process", str(devices // processes)]
    flags = f"--xla_force_host_platform_device_count={devices} {flags}"
    env = os.environ | {"XLA_FLAGS": flags.strip()} | ({"JAX_PLATFORMS": "cpu"} if devices > 1 else {})
    output = subprocess.run([*start, script, *arguments], capture_output=True, text=True, env=env)
    if output.returncode:
        sys.exit(output.stderr)
    return json.loads(output.stdout.splitlines()[-1])
