"""Counts the kernel launches and the waits of the host in programs that `gpus.compiled` returns.

These are estimates: a call of cuBLAS or cuDNN counts as one kernel; nothing is autotuned or joined into CUDA graphs.
The host waits for the predicate of each conditional, and for that of each turn of a loop of unknown length.
"""

import re
from typing import Any, NamedTuple

import numpy as np

_KERNEL = r" (fusion|custom-call|copy|copy-start|sort|scatter|convolution|dot|all-reduce|all-reduce-start)\("


class Counts(NamedTuple):
    """Of one call of a program."""

    kernels: float
    waits: float


def counted(program: Any, steps: Any = 0, waves: int = 1) -> Counts:
    """Counts what one call launches; of a conditional, the branch with the most.

    Args:
      program: compiled for a GPU.
      steps: the local steps of the longest client of each wave that the call runs, or one number for all.
      waves: turns of any other loop of unknown length, which in a round is that over waves.

    Returns:
      Kernels and waits.
    """
    text, steps = program.as_text(), np.asarray(steps)
    bodies = dict(re.findall(r"^(ENTRY|%\S+) [^\n]*\{\n(.*?)^\}", text, re.MULTILINE | re.DOTALL))
    block = re.search(r"blocks_of_(\d+)", text)  # client maps name their loops
    blocks, singles = np.divmod(steps, int(block[1])) if block else (0, steps)
    kernel, wait = np.eye(2)

    def turns_of(line: str) -> float:
        if re.search(r'blocks_of_\d+/while"', line):
            return float(np.mean(blocks))
        return float(np.mean(singles)) if 'single_steps/while"' in line else waves

    def of_line(line: str) -> np.ndarray:
        if loop := re.search(r" while\(.*condition=(%[^,\s]+), body=(%[^,\s]+)", line):
            if known := re.search(r'known_trip_count":\{"n":"(\d+)"', line):
                return int(known[1]) * of_body(loop[2])
            turns = turns_of(line)
            return turns * of_body(loop[2]) + (turns + 1) * (of_body(loop[1]) + wait)
        if branches := re.search(r" conditional\(.*?(?:branch_computations|true_computation)=(.*)", line):
            return wait + np.max([of_body(name) for name in re.findall(r"%[\w.-]+", branches[1]) if name in bodies], 0)
        if called := re.search(r" (?:call|async-start)\(.*(?:to_apply|calls)=(%[^,\s]+)", line):
            return of_body(called[1])
        return kernel * bool(re.search(_KERNEL, line))

    def of_body(name: str) -> np.ndarray:
        return np.sum([of_line(line) for line in bodies[name].splitlines()], 0)

    return Counts(*map(float, of_body("ENTRY")))
