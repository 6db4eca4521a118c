"""Reads the messages of a compiled program from the text of its optimised HLO, for CPU, GPU or TPU."""

import functools
import math
import re
from typing import NamedTuple

import numpy as np

from jfed.analysis._jaxpr import COLLECTIVES, Sent, groups, least, permuted, unknown

_CALLS = ("calls", "to_apply", "called_computations", "branch_computations", "true_computation", "false_computation")
UNKNOWN = {"send", "recv", "collective-broadcast", "ragged-all-to-all"}  # these send, and cannot be counted
_COMPUTATION = re.compile(r"(ENTRY )?%?([\w.\-]+) \(.*\) -> .*\{$")
# [ROOT] name = shape kind(operands), attributes
_INSTRUCTION = re.compile(r"\s+(ROOT )?%?([\w.\-]+) = (.*?) ([a-z][\w\-]*)\((.*?)\)(, [\w\-]+=.*)?\s*$")
_SHAPE = re.compile(r"\b(pred|[a-z]+\d\w*)\[([\d,<= ]*)\]")


class _Op(NamedTuple):
    """An instruction, as text."""

    shape: str
    kind: str
    operands: list[str]
    rest: str  # its attributes


class _Body(NamedTuple):
    """A computation: its instructions by name, and its result."""

    ops: dict[str, _Op]
    root: _Op | None


def sends(text: str, trips: int | None) -> tuple[int, list[tuple[Sent, int]]]:
    """Returns the number of devices, the operations that send, and how often each is executed."""
    if not text.startswith("HloModule"):
        raise ValueError(
            "compiled(text): this text is not a compiled HLO module. Pass jax.jit(f).lower(x).compile().as_text()."
        )
    head = text.split("\n", 1)[0]
    n = math.prod(map(int, re.findall(r"(?:num_partitions|replica_count)=(\d+)", head)))
    bodies, main = _parsed(text)

    @functools.cache
    def body(name):
        return [send for op in bodies[name].ops.values() for send in operation(bodies[name], op)]

    def operation(where, op):
        kind, starts = op.kind.removesuffix("-start"), op.kind.endswith("-start")
        if kind.endswith(("-done", "-update")):
            return []
        if kind == "while":
            test, inner = (_names(op.rest, part)[0] for part in ("condition", "body"))
            if not body(test) and not body(inner):
                return []
            turns = _turns(bodies, where, op, test, inner, trips)
            return [(send, times * turns) for send, times in body(inner)] + [
                (send, times * (turns + 1)) for send, times in body(test)
            ]
        size = sum(_size(where.ops[operand].shape) for operand in op.operands if operand in where.ops)
        if kind == "collective-permute":
            pairs = re.search(r"source_target_pairs=\{(.*?)\}(?:,|$)(?!\{)", op.rest)[1]
            return [(permuted(n, _numbers(pairs), size, waits=not starts), 1)]
        if kind.replace("-", "_") in COLLECTIVES:
            return [(least(kind.replace("-", "_"), n, _groups(n, op.rest), size), 1)]
        if kind in UNKNOWN:
            raise unknown("compiled(text)", kind)
        called = [name for part in _CALLS for name in _names(op.rest, part) if name in bodies]
        found = [body(name) for name in called]
        if kind == "conditional":
            return same_in_all("compiled(text)", found)
        return [(send._replace(waits=send.waits and not starts), times) for one in found for send, times in one]

    return n, body(main)


def _parsed(text: str) -> tuple[dict[str, _Body], str]:
    """Returns all computations by name, and the name of the entry computation."""
    bodies, main, name = {}, "", ""
    for line in text.splitlines():
        if head := _COMPUTATION.match(line):
            name = head[2]
            bodies[name] = _Body({}, None)
            main = name if head[1] else main
        elif name and (found := _INSTRUCTION.match(line)):
            is_root, result, shape, kind, inside, rest = found.groups("")
            op = bodies[name].ops[result] = _Op(shape, kind, re.findall(r"%([\w.\-]+)", inside) or [inside], rest)
            if is_root:
                bodies[name] = bodies[name]._replace(root=op)
        elif line.startswith("}"):
            name = ""
    return bodies, main


def same_in_all(where: str, branches: list[list[tuple[Sent, int]]]) -> list[tuple[Sent, int]]:
    """Returns the operations of the first of several branches, which must all send the same bytes."""

    def both_ways(branch):
        return sum((np.stack([send.sent, send.received]) * times for send, times in branch), start=np.zeros((), int))

    if any(np.any(both_ways(branch) != both_ways(branches[0])) for branch in branches):
        raise ValueError(
            f"{where}: the branches of a cond or switch send different amounts of data, so there is no single count. "
            "Count each branch as a separate program."
        )
    return branches[0] if branches else []


def _size(shape: str) -> int:
    """Returns the bytes of all arrays of a shape; a number of fewer than 8 bits takes one."""
    return sum(
        math.prod(_numbers(sizes)) * (1 if dtype == "pred" else max(_numbers(dtype)[0] // 8, 1))
        for dtype, sizes in _SHAPE.findall(shape)
    )


def _numbers(text: str) -> list[int]:
    return [int(digits) for digits in re.findall(r"\d+", text)]


def _names(rest: str, part: str) -> list[str]:
    found = re.search(rf"\b{part}=(\{{[^}}]*\}}|%?[\w.\-]+)", rest)
    return re.findall(r"[\w.\-]+", found[1]) if found else []


def _groups(n: int, rest: str) -> list:
    found = re.search(r"replica_groups=(mesh\[.*?\]\s*(?:[^{,]*)\{[^}]*\}|\{\{.*?\}\}|\{\}|\[[\d,]+\]<=\S+)", rest)
    if not found or found[1] == "{}":
        return [range(n)]
    text = found[1]
    if text.startswith("mesh"):
        mesh, axes = re.fullmatch(r"mesh\[(.*?)\](.*)", text).groups()
        sizes, along = dict(re.findall(r"'([^']+)'=(\d+)", mesh)), re.fullmatch(r" \{((?:'[^']+',?)+)\}", axes)
        if not along or math.prod(map(int, sizes.values())) != n:
            raise ValueError(
                f"compiled(text): jfed cannot parse how this program writes its groups of devices ({text}). If the "
                "function uses jax.shard_map, count it with count.traced instead."
            )
        return groups({k: int(v) for k, v in sizes.items()}, re.findall(r"'([^']+)'", along[1])).tolist()
    if text.startswith("{"):
        return [_numbers(group) for group in re.findall(r"\{([\d, ]+)\}", text)]
    shape, sizes, order = re.match(r"\[([\d,]+)\]<=\[([\d,]+)\](?:T\(([\d,]+)\))?", text).groups()
    ids = np.arange(n).reshape(_numbers(sizes))
    return (ids.transpose(_numbers(order)) if order else ids).reshape(_numbers(shape)).tolist()


def _turns(bodies, where, op, test, inner, trips) -> int:
    """Returns a loop's number of iterations, from the compiler's annotation or from its counter."""
    noted = re.search(r'known_trip_count"?[:=]\{"?n"?[:=]"?(\d+)', op.rest)
    if noted:
        return int(noted[1])
    counted = _counted(bodies, where, op, test, inner)
    if counted is None and trips is None:
        raise ValueError(
            "compiled(trips=None): a loop communicates, but the HLO text does not say how often it runs. Give its "
            "number of iterations as trips=."
        )
    return trips if counted is None else counted


def _counted(bodies, where, op, test, inner):
    """Returns the number of iterations of `while i < end: i += step` with constant numbers, else None."""
    start = where.ops.get(op.operands[0])
    last, turn = bodies[test].root, bodies[inner].root
    if last is None or last.kind != "compare" or "direction=LT" not in last.rest or turn is None or start is None:
        return None
    counter = bodies[test].ops[last.operands[0]]
    if counter.kind != "get-tuple-element" or start.kind != "tuple" or turn.kind != "tuple":
        return None
    place = _index(counter)
    add = bodies[inner].ops[turn.operands[place]]
    if add.kind != "add":
        return None

    def number(body, name):
        one = body.ops.get(name)
        while one is not None and one.kind in ("copy", "bitcast", "copy-done", "copy-start"):
            one = body.ops.get(one.operands[0])
        return int(one.operands[0]) if one is not None and one.kind == "constant" else None

    def in_turn(name):
        one = bodies[inner].ops[name]
        fixed = one.kind == "get-tuple-element" and turn.operands[_index(one)] == name
        return number(where, start.operands[_index(one)]) if fixed else number(bodies[inner], name)

    begin, end = number(where, start.operands[place]), number(bodies[test], last.operands[1])
    step = next((found for found in map(in_turn, add.operands) if found is not None), None)
    return None if None in (begin, end, step) or step < 1 else max(-(-(end - begin) // step), 0)


def _index(op: _Op) -> int:
    return int(re.search(r"index=(\d+)", op.rest)[1])
