"""Counts the kernels, the host's waits and the bytes of programs that `gpus.compiled` returns, and models their time.

These are estimates: a sort or a call of cuBLAS or cuDNN counts as one kernel; nothing is autotuned, joined into CUDA
graphs or kept in a cache. The host waits for the predicate of each conditional, and for that of each turn of a loop of
unknown length.

In the modelled time of an A100, a kernel takes its launch, the time to move its bytes, or that of its matrix products
at the peak rate, whichever is longest. Other arithmetic is free. Collectives take turns on one link, beside the kernels
that XLA has scheduled between their start and their end, and take no bandwidth of the memory.
"""

import math
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

LAUNCH, WAIT, LATENCY = 2.5e-6, 15e-6, 15e-6  # assumed seconds; the last of a collective
LINK = 240e9  # assumed bytes a second between devices
PEAK = {16: 312e12, 32: 156e12}  # FLOP/s of an A100's products, by the bits of their operands
BANDWIDTH = 2039e9  # bytes a second of an A100's memory

_KERNELS = set("fusion custom-call copy copy-start sort scatter convolution dot".split())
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


def counted(program: Any, steps: Any = 0, waves: int = 1, common: Any = None, group: int = 1) -> Counts:
    """Counts what one call does; of a conditional, the branch with the most.

    Args:
      program: compiled for a GPU. If its clients train on shared weights, none may be too long for that.
      steps: the local steps of the longest client of each wave that the call runs, or one number for all.
      waves: turns of any other loop of unknown length, which in a round is that over waves.
      common: the local steps of the shortest client of each wave; by default all clients take `steps`.
      group: the number of devices in a collective.

    Returns:
      The counts.
    """
    bodies = _parsed(program.as_text())
    loops = [op for body in bodies.values() for op in body.values() if op.kind == "while"]
    turns = _turns(list(map(_scope, loops)), np.asarray(steps), np.asarray(steps if common is None else common))
    return Counts(*map(float, _of_body(bodies, "ENTRY", lambda loop: turns.get(_scope(loop), waves), group)))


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


def _scope(loop: _Instruction) -> str:
    """The name that a client map has given to a loop, or ""."""
    named = re.search(r'((?:unmasked/)?\w+)/while"', loop.rest)
    return named[1] if named else ""


def _turns(scopes: list[str], steps: np.ndarray, common: np.ndarray) -> dict[str, float]:
    """The mean turns of the loops of client maps, by their names."""
    turns, left = {"on_shared_weights": steps, "long_clients": np.zeros(())}, steps
    for prefix in ("unmasked/blocks_of_", "blocks_of_"):
        for scope in {scope for scope in scopes if scope.startswith(prefix)}:
            length = int(scope.removeprefix(prefix))
            turns[scope] = (common if "unmasked" in scope else left) // length
            left = left - turns[scope] * length
    return {scope: float(np.mean(count)) for scope, count in (turns | {"single_steps": left}).items()}


def _of_body(bodies: dict[str, _Body], name: str, turns_of: Callable[[Any], float], group: int) -> np.ndarray:
    """The `Counts` of a computation, as an array."""

    def called(op: _Instruction, *attributes: str) -> list[np.ndarray]:
        return [_of_body(bodies, x, turns_of, group) for attribute in attributes for x in _names(op.rest, attribute)]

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
            total += int(known[1]) * body if known else turns_of(op) * body + (turns_of(op) + 1) * (test + wait)
        elif op.kind == "conditional":
            total += wait + np.max(called(op, "branch_computations", "true_computation", "false_computation"), 0)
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
    if op.kind == "fusion":
        inner = bodies[_names(op.rest, "calls")[0]]
        return sum(_seconds_of_products(bodies, inner, x) for x in inner.values())
    summed = re.search(r"lhs_contracting_dim\w*\W+([\d\",]*)", op.rest)
    if summed is None:
        return 0.0
    (bits, left), (_, result) = _arrays(body[op.operands[0]].shape)[0], _arrays(op.shape)[0]
    terms = math.prod(left[int(dim)] for dim in re.findall(r"\d+", summed[1]))
    return 2 * terms * math.prod(result) / PEAK.get(bits, PEAK[32])


def _moved(bodies: dict[str, _Body], body: _Body, kernel: _Instruction) -> int:
    """The bytes that a kernel reads and writes."""
    if kernel.kind == "fusion":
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
