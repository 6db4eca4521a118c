"""Counts the kernels, the host's waits and the bytes of programs that `gpus.compiled` returns, and models their time.

These are estimates: a sort or a call of cuBLAS or cuDNN counts as one kernel; nothing is autotuned, joined into CUDA
graphs or kept in a cache. The host waits for the predicate of each conditional, and for that of each turn of a loop of
unknown length. The turns of such a loop are measured (`turns.py`), and one that was not is an error.

In the modelled time of an A100, a kernel takes its launch, the time to move its bytes, or that of its matrix products
and convolutions at the peak rate, whichever is longest. Other arithmetic is free. Collectives take turns on one link,
beside the kernels that XLA has scheduled between their start and their end, and take no bandwidth of the memory.
"""

import math
import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import gpus
import numpy as np
import turns

LAUNCH, WAIT, LATENCY = 2.5e-6, 15e-6, 15e-6  # assumed seconds; the last of a collective
LINK = 240e9  # assumed bytes a second between devices
PEAK = {16: 312e12, 32: 156e12}  # FLOP/s of an A100's products, by the bits of their operands
BANDWIDTH = 2039e9  # bytes a second of an A100's memory

_KERNELS = set("fusion fusion-start custom-call copy copy-start sort scatter convolution dot".split())
_FUSIONS = "fusion", "fusion-start"  # the second runs beside other kernels
_COLLECTIVES = set("all-gather all-reduce all-to-all collective-permute reduce-scatter".split())
_NAME = re.compile(r"%[\w.-]+")
_READS_A_PART = {"dynamic-slice", "gather"}
_UPDATE = {"dynamic-update-slice": 1, "scatter": 2}  # the operand that is written into the first


class Counts(NamedTuple):
    """Of one call of a program."""

    kernels: float = 0.0
    waits: float = 0.0
    bytes: float = 0.0  # read and written in the device's memory
    modelled_seconds: float = 0.0
    sent: float = 0.0  # bytes that a device sends
    copied: float = 0.0  # those of `bytes` that only copy an array


class Figure(NamedTuple):
    """A count or a ratio, and the most that it may be."""

    name: str
    value: float
    budget: float = float("inf")


class _Instruction(NamedTuple):
    """A line of the optimised HLO."""

    shape: str
    kind: str
    operands: list[str]
    rest: str  # its attributes


_Body = dict[str, _Instruction]
"""A computation's instructions by their names; the last is its result."""


def of_calls(function: Callable, *calls: tuple, target: str = "a100", **options: Any) -> Counts:
    """Compiles a function for a GPU, measures its loops on the CPU, and counts what some calls do together.

    Args:
      function: what to count.
      *calls: the arguments of each, of the same types.
      target: as in `gpus.compiled`.
      **options: others of that function.

    Returns:
      The counts.
    """
    with gpus.tracing_for(target):
        program = turns.Program(function, *calls[0])
    compiled = gpus.compiled(program.numbered, *calls[0], target=target, **options)
    return Counts(*(len(calls) * x for x in counted(compiled, program.measured(*calls))))


def counted(
    program: Any, measured: turns.Turns | None = None, *, group: int = 1, all_turns: int | None = None
) -> Counts:
    """Counts what one call does on average.

    Args:
      program: compiled for a GPU.
      measured: its turns. Without them, the branch with the most counts for a conditional.
      group: the number of devices in a collective.
      all_turns: of every loop of unknown length, for a program whose caller decides them.

    Returns:
      The counts.

    Raises:
      ValueError: if the turns of a loop are not known.
    """

    def values_of(op: _Instruction) -> Mapping[int, float] | None:
        number = re.search(rf'{turns.NAME}(\d+)\)*/(?:while|cond)"', op.rest)
        if measured is not None and number is not None:
            return measured[int(number[1])]
        if op.kind == "while" and all_turns is None:
            raise ValueError(f"The turns of a loop were not measured: {re.findall('op_name=(.*?) ', op.rest)}")
        return {0: 1, 1: all_turns or 0} if op.kind == "while" else None

    return Counts(*map(float, _of_body(_parsed(program.as_text()), "ENTRY", values_of, group)))


def _parsed(text: str) -> dict[str, _Body]:
    bodies = {}
    for name, body in re.findall(r"^(ENTRY|%\S+) [^\n]*\{\n(.*?)^\}", text, re.MULTILINE | re.DOTALL):
        lines = re.findall(r"(%\S+) = (.*?) ([a-z][\w-]*)\((.*?)\)(.*)", body)
        bodies[name] = {own: _Instruction(shape, kind, _NAME.findall(x), rest) for own, shape, kind, x, rest in lines}
    return bodies


def _names(attributes: str, name: str) -> list[str]:
    """The computations that one attribute names."""
    return _NAME.findall("".join(re.findall(rf"\b{name}=(\{{.*?\}}|\S+)", attributes)))


def _arrays(shape: str) -> list[tuple[int, list[int]]]:
    """The bits of an entry and the lengths, of an array or of each in a tuple."""
    arrays = re.findall(r"\b[a-z]+(\d*)\w*\[([\d,]*)\]", shape)
    return [(int(bits or 8), list(map(int, re.findall(r"\d+", lengths)))) for bits, lengths in arrays]


def _size(shape: str) -> int:
    """The bytes of an array or a tuple."""
    return sum(bits * math.prod(lengths) // 8 for bits, lengths in _arrays(shape))


def _of_body(bodies: dict[str, _Body], name: str, values_of: Callable, group: int) -> np.ndarray:
    """The `Counts` of a computation, as an array; `values_of` tells how often a predicate had each value."""

    def called(op: _Instruction, *attributes: str) -> list[np.ndarray]:
        return [_of_body(bodies, x, values_of, group) for attribute in attributes for x in _names(op.rest, attribute)]

    total, wait = np.array(Counts()), np.array(Counts(waits=1, modelled_seconds=WAIT))
    arrivals: dict[str, float] = {}  # the modelled times at which collectives end
    for result, op in bodies[name].items():
        now = Counts(*total).modelled_seconds
        if (sent := _sent(bodies, bodies[name], op, group)) is not None:
            arrivals[result] = max([now, *arrivals.values()]) + LATENCY + sent / LINK
            blocks = not op.kind.endswith("-start") or '"is_sync":true' in op.rest
            total += Counts(kernels=1, sent=sent, modelled_seconds=arrivals[result] - now if blocks else 0)
        elif op.kind.endswith("-done"):
            total += Counts(modelled_seconds=max(arrivals.get(op.operands[0], 0) - now, 0))
        elif op.kind == "while":
            test, body = called(op, "condition", "body")
            known = re.search(r'known_trip_count":\{"n":"(\d+)"', op.rest)
            if known:
                total += int(known[1]) * body
            else:
                values = values_of(op)
                mean_turns = values[1] / max(values[0], 1)
                total += mean_turns * body + (mean_turns + 1) * (test + wait)
        elif op.kind == "conditional":
            branches, values = called(op, "branch_computations", "false_computation", "true_computation"), values_of(op)
            if values is None:
                total += wait + np.max(branches, 0)
            else:
                total += wait + sum(n * branches[i] for i, n in values.items()) / max(sum(values.values()), 1)
        elif op.kind in ("call", "async-start"):
            total += sum(called(op, "to_apply", "calls"))
        elif op.kind in _KERNELS:
            moved = _moved(bodies, bodies[name], op)
            seconds = max(LAUNCH, moved / BANDWIDTH, _seconds_of_products(bodies, bodies[name], op))
            total += Counts(kernels=1, bytes=moved, modelled_seconds=seconds, copied=moved * (op.kind == "copy"))
    return total


def _sent(bodies: dict[str, _Body], body: _Body, op: _Instruction, group: int) -> float | None:
    """The bytes that a device sends in a collective, by the algorithm with the fewest; None for other instructions."""
    if op.kind in ("async-start", "fusion"):
        inner = bodies[_names(op.rest, "calls")[0]]
        return sum(_sent(bodies, inner, x, group) or 0 for x in inner.values()) or None
    kind, of_others = op.kind.removesuffix("-start"), (group - 1) / group
    if kind not in _COLLECTIVES:
        return None
    copies = {"collective-permute": 1, "all-gather": group - 1, "all-reduce": 2 * of_others}.get(kind, of_others)
    return copies * sum(_size(body[x].shape) for x in op.operands)


def _seconds_of_products(bodies: dict[str, _Body], body: _Body, op: _Instruction) -> float:
    if op.kind in _FUSIONS:
        inner = bodies[_names(op.rest, "calls")[0]]
        return sum(_seconds_of_products(bodies, inner, x) for x in inner.values())
    if labels := re.search(r"dim_labels=\w+_(\w+)->", op.rest):
        return _seconds_of_convolution(body, op, labels[1].index("o"))
    summed = re.search(r"lhs_contracting_dim\w*\W+([\d\",]*)", op.rest)
    if summed is None:
        return 0.0
    (bits, left), (_, result) = _arrays(body[op.operands[0]].shape)[0], _arrays(op.shape)[0]
    terms = math.prod(left[int(dim)] for dim in re.findall(r"\d+", summed[1]))
    return 2 * terms * math.prod(result) / PEAK.get(bits, PEAK[32])


def _seconds_of_convolution(body: _Body, op: _Instruction, outputs: int) -> float:
    """Of cuDNN's forward or backward kernel; `outputs` is the axis of the kernel with the output channels."""
    first, second, own = (_arrays(x.shape)[0] for x in (body[op.operands[0]], body[op.operands[1]], op))
    result, kernel = own, second
    if "convBackwardInput" in op.rest:
        result = first
    elif "convBackwardFilter" in op.rest:
        result, kernel = second, own
    return 2 * math.prod(result[1]) * math.prod(kernel[1]) / kernel[1][outputs] / PEAK.get(first[0], PEAK[32])


def _moved(bodies: dict[str, _Body], body: _Body, kernel: _Instruction) -> int:
    """The bytes that a kernel reads and writes."""
    if kernel.kind in _FUSIONS:
        fused = bodies[_names(kernel.rest, "calls")[0]]
        inputs = [name for name, op in fused.items() if op.kind == "parameter"]
        return sum(_read(fused, name) for name in inputs) + _written(fused, list(fused.values())[-1])
    has_workspace = re.search(r'custom_call_target="__cu', kernel.rest)  # which follows a library's result
    results = kernel.shape.partition("]")[0] + "]" if has_workspace else kernel.shape
    return _size(results) + sum(_size(body[x].shape) for x in kernel.operands if x in body)


def _read(fused: _Body, name: str) -> int:
    """The bytes that a fusion reads of an array: only its slices, and nothing for an update in place."""
    whole, parts = _size(fused[name].shape), []
    for result, reader in fused.items():
        if name not in reader.operands:
            continue
        if reader.kind in ("bitcast", "slice"):
            parts.append(_read(fused, result))
        elif reader.kind == "convert":  # a fusion converts only the entries that it needs
            parts.append(_read(fused, result) * whole // max(_size(reader.shape), 1))
        elif name in reader.operands[1:] or reader.kind not in (*_READS_A_PART, *_UPDATE):
            return whole
        else:
            parts.append(_size(reader.shape) if reader.kind in _READS_A_PART else 0)
    return min(whole, sum(parts)) if parts else whole


def _written(fused: _Body, op: _Instruction) -> int:
    if op.kind in ("tuple", "bitcast"):
        return sum(_written(fused, fused[name]) for name in op.operands)
    return _size(fused[op.operands[_UPDATE[op.kind]]].shape if op.kind in _UPDATE else op.shape)
