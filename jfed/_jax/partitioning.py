"""Lowers a kernel so that each device runs it on its own part of the operands, on any mesh.

XLA cannot look into a kernel, and would gather its operands. Here the kernel follows the way in which XLA has split
its first operand, as far as the labels of `axes` allow; XLA moves the other operands to match. The rule that JAX has
for cuDNN's attention raises an error instead, if the keys are split otherwise than the queries or tokens are split.
"""

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import numpy as np
from jax.experimental.custom_partitioning import custom_partitioning

from jfed._jax import compatibility
from jfed._jax.axes import Labels

_Shape = tuple[int, ...]


def lowered(context: Any, operands: Sequence[Any], kernel: Callable, labels: Labels, name: str) -> Any:
    """Within a rule for lowering, the call of a kernel. Its primitive needs `compatibility.lower_with_devices`.

    Args:
      context: that of the rule.
      operands: those of the rule.
      kernel: from arrays to a list of arrays. It gets the parts of one device, whose types name no mesh.
      labels: of the operands and results, which have one rank. A label has the same dimension in each.
      name: tells this kernel from others in JAX's compilation cache, which does not see what a device will run.

    Returns:
      What the rule should return.
    """
    shapes = [x.shape for x in (*context.avals_in, *context.avals_out)]

    def on_a_device(*arrays: jax.Array) -> tuple[jax.Array, ...]:
        return tuple(kernel(*arrays))

    def of_results(mesh: Any, arguments: Sequence[Any], results: Any) -> tuple:
        return _shardings(arguments[0].sharding, shapes, labels)[len(operands) :]

    def partition(mesh: Any, arguments: Sequence[Any], results: Any) -> tuple:
        shardings = _shardings(arguments[0].sharding, shapes, labels)
        return mesh, _without_mesh()(on_a_device), shardings[len(operands) :], shardings[: len(operands)]

    call = custom_partitioning(on_a_device)
    call.def_partition(
        partition, of_results, decode_shardings=False, sharding_rule=_rule(shapes, labels, len(operands))
    )
    untyped = [jax.core.ShapedArray(x.shape, x.dtype) for x in (*context.avals_in, *context.avals_out)]
    context = context.replace(avals_in=untyped[: len(operands)], avals_out=untyped[len(operands) :])
    program = _without_mesh()(jax.make_jaxpr(call))(*context.avals_in)
    return compatibility.lowered_call(context, operands, program, name)


@contextlib.contextmanager
def _without_mesh() -> Iterator[None]:
    """JAX's kernels lose the explicit axes of their operands' types, and in some versions the varying ones."""
    with jax.sharding.use_abstract_mesh(jax.sharding.AbstractMesh((), ())), compatibility.without_types():
        yield


def _rule(shapes: Sequence[_Shape], labels: Labels, operands: int) -> str:
    """Tells Shardy to split dimensions alike if they have one label and one length."""

    def factor(array: int, dim: int) -> str:
        return f"own{array}_{dim}" if labels[array][dim] is None else f"shared{dim}_{shapes[array][dim]}"

    words = [" ".join(factor(array, dim) for dim in range(len(shape))) for array, shape in enumerate(shapes)]
    return f"{', '.join(words[:operands])} -> {', '.join(words[operands:])}"


def _shardings(first: Any, shapes: Sequence[_Shape], labels: Labels) -> tuple:
    """Of all operands and results: as many of the first operand's parts as divide all lengths with a label."""
    rank = len(shapes[0])
    devices = compatibility.devices_by_part(first, rank)
    counts = []
    for dim in range(rank):
        lengths = [shape[dim] for shape, own in zip(shapes, labels, strict=True) if own[dim] is not None]
        counts.append(math.gcd(devices.shape[dim], *lengths))
    parts = [[1 if label is None else count for label, count in zip(own, counts, strict=True)] for own in labels]
    return tuple(compatibility.sharding_by_part(_joined(devices, own), like=first) for own in parts)


def _joined(devices: np.ndarray, counts: Sequence[int]) -> np.ndarray:
    """Joins neighbouring parts until each dimension has `counts` of them; their devices then hold copies."""
    rank, manual = len(counts), devices.shape[-2]
    pairs = [length for count, old in zip(counts, devices.shape, strict=False) for length in (count, old // count)]
    kept, joined = range(0, 2 * rank, 2), range(1, 2 * rank, 2)
    ordered = devices.reshape(*pairs, manual, -1).transpose(*kept, 2 * rank, *joined, 2 * rank + 1)
    return ordered.reshape(*counts, manual, -1)
