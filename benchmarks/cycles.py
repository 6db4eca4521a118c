"""Compiles for a TPU v5e without one, and adds up the cycles that the compiler estimates for each instruction.

These are estimates, never measured times; a core has about 1.5e9 cycles a second. Needs `pip install libtpu`.
"""

import os
import re
from collections.abc import Callable, Iterator
from typing import Any

import jax


def compiled(function: Callable, *arguments: Any) -> Any:
    """Compiles a function for one core; only shapes and dtypes of the arguments matter."""
    os.environ.setdefault("TPU_SKIP_MDS_QUERY", "1")  # no Google Cloud machine describes the TPU
    from jax.experimental import topologies

    devices = topologies.get_topology_desc(platform="tpu", topology_name="v5e:2x2").devices
    place = jax.sharding.NamedSharding(jax.sharding.Mesh(devices[:1], ("one",)), jax.sharding.PartitionSpec())
    shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=place), arguments)
    return jax.jit(function).lower(*shapes).compile()


def instructions(text: str) -> Iterator[tuple[int, int, str]]:
    """Yields `(depth, cycles, line)` for the instructions of a compiled program.

    A loop of known length multiplies the cycles in it. Any other loop counts once and adds 1 to the depth. All branches
    of a conditional count.
    """
    bodies = dict(re.findall(r"^(ENTRY|%\S+) [^\n]*\{\n(.*?)^\}", text, re.MULTILINE | re.DOTALL))

    def walk(name: str, depth: int, times: int) -> Iterator[tuple[int, int, str]]:
        for line in bodies[name].splitlines():
            if loop := re.search(r" while\(.*condition=(%[^,\s]+), body=(%[^,\s]+)", line):
                length = re.search(r"(%\S+) = \S+ constant\((\d+)\)(?s:.*)ROOT .*, \1\), direction=LT", bodies[loop[1]])
                for part in loop.groups():
                    yield from walk(part, depth + (not length), times * (int(length[2]) if length else 1))
            elif called := re.search(r"(?:branch_computations=\{| call\(.*to_apply=)(%[^}=]+)", line):
                for part in re.findall(r"%[^,\s]+", called[1]):
                    yield from walk(part, depth, times)
            elif cycles := re.search(r'"estimated_cycles":"(\d+)"', line):
                yield depth, times * int(cycles[1]), line

    return walk("ENTRY", 0, 1)


def by_depth(program: Any) -> list[int]:
    """Cycles outside loops of unknown length, inside one of them, and inside two or more."""
    sums = [0, 0, 0]
    for depth, cycles, _ in instructions(program.as_text()):
        sums[min(depth, 2)] += cycles
    return sums
