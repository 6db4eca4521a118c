"""Compiles elementwise expressions and their reductions to a job of `jfed/_cpu/_kernels/map.h`."""

import math
from collections.abc import Collection, Sequence
from typing import NamedTuple

from jfed._cpu._kernels import library
from jfed._cpu._rewriting.jobs import OPERATIONS, Job
from jfed._cpu._rewriting.lazy import Constant, Expression, Operation, parts_of
from jfed._cpu._rewriting.views import Buffer, Shape, View, merged

ROLES = ("read", "write", "sum", "max", "min")
MOST_PARTS = 120  # of all expressions of a map together; each may need two of the kernel's 256 registers

_BLOCK = 2048  # numbers of a register, at most
_SHORT_BLOCK = 512  # below that, a block takes longer to set up than the nearest cache saves
_CACHED = 3072  # numbers of all registers together that stay in the nearest cache, beside the dense streams
_CHUNK = 128 if library.has_wide_vectors() else 64  # numbers that an instruction computes at once, at most
_LINE = 16  # numbers of a line of the cache
_ROW = 128  # numbers that are worth a block of their own
_FEW = 64  # terms of a reduction, which are accumulated in whole blocks of outputs; `_LINE` if they are adjacent


class Output(NamedTuple):
    """What a map computes, and where it goes. The view of a reduction is dense, and broadcast along reduced axes."""

    expression: Expression
    view: View
    role: str = "write"


def job(outputs: Sequence[Output], order: Shape, reduced: Collection[int] = (), stored: Collection[View] = ()) -> Job:
    """The job that computes outputs of one shape in one pass.

    Args:
      outputs: an expression may read the view of an earlier one that is written.
      order: of the axes in the pass, the last of them fastest.
      reduced: the axes that the reductions among the outputs reduce.
      stored: the views of those outputs that are needed outside the pass; by default all.

    Returns:
      The job.
    """
    writes = [output for output in outputs if not stored or output.view in stored]
    reads, constants, steps = _steps([output for output in outputs if output.role == "write" or output in writes])
    streams = [*(Output(view, view, "read") for view in reads), *writes]
    axes, tiles, spanned = _blocks([stream.view for stream in streams], order, reduced)
    strides = {stream: [axis.strides[i] for axis in axes] for i, stream in enumerate(streams)}

    def is_dense(stream: Output) -> bool:
        block = merged((tiles[axis], strides[stream][axis]) for axis in spanned)
        is_plain = stream.role in ("read", "write") and stream.view.buffer.dtype != bool
        return is_plain and [stride for _, stride in block] == [1]

    def is_uniform(stream: Output) -> bool:
        return stream.role != "write" and all(tiles[axis] == 1 or strides[stream][axis] == 0 for axis in spanned)

    dense, uniform = list(filter(is_dense, streams)), list(filter(is_uniform, streams))
    streams = [*dense, *(stream for stream in streams if stream not in dense + uniform), *uniform]
    instructions, registers = _instructions(steps, [*(stream.view for stream in streams), *constants])
    kept = sum(not axis.is_reduced for axis in axes)
    settings: list[int | View] = [len(axes), kept, *(axis.size for axis in axes), *tiles, *spanned]
    settings += [len(streams), len(dense), len(streams) - len(uniform), len(constants), registers]
    for stream in streams:
        settings += [stream.view, ROLES.index(stream.role), stream.view.buffer.dtype == bool, *strides[stream]]
    settings += [constant.bits for constant in constants]
    settings += [len(instructions), *(number for instruction in instructions for number in instruction)]
    written = [output.view for output in writes if output.role == "write" and stored]
    return Job("map", settings, _in_place(steps, reads, written))


class _Step(NamedTuple):
    """An instruction, whose result and operands are named by their expressions or their outputs' views."""

    name: str
    result: Expression
    operands: tuple[Expression, ...]


def _steps(outputs: Sequence[Output]) -> tuple[list[View], list[Constant], list[_Step]]:
    """The views that outputs read, their constants, and the steps that compute each distinct operation once."""
    names: dict[Expression, Expression] = {}
    reads, constants, steps = [], [], []
    for expression, view, role in outputs:
        is_new = isinstance(expression, Operation) and expression not in names and role == "write"
        for part in parts_of(expression):
            if part in names:
                continue
            names[part] = view if is_new and part is expression else part
            if isinstance(part, Operation):
                steps.append(_Step(part.name, names[part], tuple(names[operand] for operand in part.operands)))
            elif isinstance(part, View):
                reads.append(part)
            else:
                constants.append(part)
        if role != "write":
            steps.append(_Step(f"{role}_to", names[expression], (names[expression], view)))
        elif not is_new:
            steps.append(_Step("copy", view, (names[expression],)))
        names[view] = view
    return reads, constants, steps


def _in_place(steps: Sequence[_Step], reads: Sequence[View], written: Sequence[View]) -> list[tuple[Buffer, Buffer]]:
    """Pairs each result with the operands that lie alike in memory, and are not read after it is written."""
    last_use = {operand: place for place, step in enumerate(steps) for operand in step.operands}
    made = {step.result: place for place, step in reversed(list(enumerate(steps)))}
    once = [x for x in reads if sum(other.buffer is x.buffer for other in reads) == 1]
    alike = [(x, y) for y in written for x in once if x[1:] == y[1:] and last_use[x] <= made[y]]
    return [(x.buffer, y.buffer) for x, y in alike if x.buffer.has_type_of(y.buffer)]


def _instructions(steps: Sequence[_Step], fixed: Sequence[Expression]) -> tuple[list[Shape], int]:
    """Gives the values of steps registers after the `fixed` ones; returns the instructions, and how many they use.

    The kernel holds the result of each step for the next. A value gets a register only if some step needs it from one.
    """
    code: list[tuple[str, int, Sequence[Expression]]] = []  # operations, the place of their held operand, the others
    held = None
    for name, result, operands in steps:
        place = operands.index(held) if held in operands else 0
        if held not in operands:
            code.append(("load", 0, operands[:1]))
        if name != "copy":
            code.append((name, place, [*operands[:place], *operands[place + 1 :]]))
        if result not in operands:  # a reduction's result is what it has read
            code.append(("store", 0, [result]))
        held = result
    last_use = {x: number for number, (name, _, others) in enumerate(code) if name != "store" for x in others}

    registers = {value: number for number, value in enumerate(fixed)}
    count, free, instructions = len(fixed), list[int](), []
    for number, (name, place, others) in enumerate([*code, ("end", 0, [])]):
        if name == "store" and others[0] not in registers:
            if others[0] not in last_use:
                continue
            registers[others[0]] = free.pop() if free else count
            count = max(count, registers[others[0]] + 1)
        free += {registers[x] for x in others if last_use.get(x) == number and registers[x] >= len(fixed)}
        given = [registers[x] for x in others] + [0] * (2 - len(others))
        instructions.append((3 * OPERATIONS.index(name) + place, *given))
    return instructions, count


class _Axis(NamedTuple):
    size: int
    is_reduced: bool
    strides: Shape  # in each stream


def _blocks(views: Sequence[View], order: Shape, reduced: Collection[int]) -> tuple[list[_Axis], list[int], list[int]]:
    """The axes of a pass with the reduced ones last, the length of a block along each, and the three that it spans."""
    shape = views[0].shape
    runs = merged((shape[axis], *(view.strides[axis] for view in views)) for axis in order)
    # A reduced axis never joins one that is kept, since only it has the stride 0 in a reduction's view.
    output = next((i for i, view in enumerate(views) if reduced and _reduces(view, reduced)), None)
    axes = [_Axis(size, output is not None and strides[output] == 0, tuple(strides)) for size, *strides in runs]
    axes = [_Axis(1, False, (0,) * len(views))] * 3 + axes
    candidates = list(range(len(axes)))
    terms = math.prod(axis.size for axis in axes if axis.is_reduced)
    if terms < (_LINE if axes[-1].is_reduced else _FEW):
        candidates = [i for i in candidates if not axes[i].is_reduced]
    spanned, tiles = candidates[-3:], [1] * len(axes)
    for i, tile in zip(spanned, _tiles([axes[i] for i in spanned], may_transpose=output is None), strict=True):
        tiles[i] = tile
    used = [i for i, axis in enumerate(axes) if i in spanned or axis.size > 1]
    used.sort(key=lambda i: axes[i].is_reduced)
    return [axes[i] for i in used], [tiles[i] for i in used], [used.index(i) for i in spanned]


def _tiles(spanned: Sequence[_Axis], *, may_transpose: bool) -> list[int]:
    """The lengths of a block along its three axes. Unless it transposes, it is cut short only along the outermost."""
    outer, middle, inner = spanned
    pairs = list(zip(middle.strides, inner.strides, strict=True))
    has_gaps = any(along == 1 and across not in (0, inner.size) for across, along in pairs)
    has_row_values = any(along == 0 and across != 0 for across, along in pairs)
    moves = [pair == (0, 1) and down != 0 for pair, down in zip(pairs, outer.strides, strict=True)]
    repeats_rows = any(moves) and middle.size * inner.size <= _BLOCK
    fills_chunks = inner.size % _CHUNK == 0 or inner.size >= _SHORT_BLOCK
    is_long = inner.size >= _ROW
    if (has_gaps and (is_long or fills_chunks)) or (is_long and fills_chunks and (has_row_values or repeats_rows)):
        return [1, 1, _tile(inner.size, 1)]  # one row, which needs no copy
    if may_transpose and inner.size * _LINE > _BLOCK and any(across == 1 and along > 1 for across, along in pairs):
        return [1, min(middle.size, _LINE), _tile(inner.size, _LINE)]  # so that it reads whole lines
    copied = sum(pair not in ((inner.size, 1), (0, 0)) for pair in pairs)
    block = min(_BLOCK, max(_CACHED // max(copied, 1), _SHORT_BLOCK, math.lcm(inner.size, _CHUNK)))
    tiles, length = list[int](), 1
    for axis in reversed(spanned):
        tiles.insert(0, _tile(axis.size, length, block if middle.size > 1 else _BLOCK))
        length = length * tiles[0] if tiles[0] == axis.size else _BLOCK
    return tiles


def _reduces(view: View, reduced: Collection[int]) -> bool:
    """Whether a view has the stride 0 along the reduced axes alone."""
    return all((view.strides[axis] == 0) == (axis in reduced) for axis, size in enumerate(view.shape) if size > 1)


def _tile(size: int, inner: int, block: int = _BLOCK) -> int:
    """The length of a block along an axis, if it has `inner` numbers at each place; blocks hold whole chunks."""
    most = max(block // inner, 1)
    if size <= most:
        return size
    unit = _CHUNK // math.gcd(inner, _CHUNK)
    while unit > most:
        unit //= 2
    blocks = -(-size // (most // unit * unit))
    return -(-size // (blocks * unit)) * unit
