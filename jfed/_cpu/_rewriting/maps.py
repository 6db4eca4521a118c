"""Compiles elementwise expressions and their reductions to a job of `jfed/_cpu/_kernels/map.h`."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from jfed._cpu._rewriting import blocks
from jfed._cpu._rewriting.jobs import OPERATIONS, Job
from jfed._cpu._rewriting.lazy import Constant, Expression, Operation, parts_of
from jfed._cpu._rewriting.views import Buffer, Shape, View, merged

ROLES = ("read", "write", "sum", "max", "min")
MOST_PARTS = 120  # of all expressions of a map together; each may need two of the kernel's 256 registers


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
    axes, tiles, spanned = blocks.of([stream.view for stream in streams], order, reduced)
    strides = {stream: [axis.strides[i] for axis in axes] for i, stream in enumerate(streams)}

    long = [axis for axis in spanned if tiles[axis] > 1]
    are_rows_whole = all(axes[axis].size % tiles[axis] == 0 for axis in long[1:])

    def is_dense(stream: Output) -> bool:
        block = merged((tiles[axis], strides[stream][axis]) for axis in spanned)
        is_plain = stream.role in ("read", "write") and stream.view.buffer.dtype != bool
        return is_plain and [stride for _, stride in block] == [1] and are_rows_whole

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
