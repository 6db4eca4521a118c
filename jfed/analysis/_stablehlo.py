"""Reads the messages of a StableHLO module, the input of the compiler."""

import math
import re
from collections.abc import Iterable
from typing import Any

import numpy as np

from jfed.analysis._hlo import UNKNOWN, same_in_all
from jfed.analysis._jaxpr import COLLECTIVES, Sent, groups, least, permuted, unknown

_TURNS = {"LT": lambda gap, step: -(-gap // step), "LE": lambda gap, step: gap // step + 1}


def sends(n: int, module: Any) -> list[tuple[Sent, int]]:
    """Returns the operations that send in a module for n devices, and how often each is executed.

    Raises:
      ValueError: if branches send differently, a loop that sends has no counter, or bytes are not known.
    """
    symbols = {op.attributes["sym_name"].value: op for op in module.body.operations if "sym_name" in op.attributes}
    known: dict[str, list] = {}

    def function(name: str) -> list[tuple[Sent, int]]:
        if name not in known:
            known[name] = list(regions(symbols[name].regions))
        return known[name]

    def regions(found: Iterable[Any]) -> Iterable[tuple[Sent, int]]:
        for region in found:
            for block in region.blocks:
                for op in block.operations:
                    yield from operation(op.operation)

    def operation(op: Any) -> Iterable[tuple[Sent, int]]:
        kind = op.name.removeprefix("stablehlo.")
        if kind in ("func.call", "call"):
            yield from function(op.attributes["callee"].value)
        elif kind == "while":
            test, body = (list(regions([region])) for region in op.regions)
            turns = _turns(op, bool(test)) if test or body else 0
            yield from ((send, times * turns) for send, times in body)
        elif kind in ("case", "if"):
            yield from same_in_all("lowered(f)", [list(regions([region])) for region in op.regions])
        elif kind == "collective_permute":
            yield permuted(n, np.array(op.attributes["source_target_pairs"]), _size(op)), 1
        elif kind in COLLECTIVES:
            yield least(kind, n, _groups(symbols, op.attributes["replica_groups"]), _size(op)), 1
        elif kind.replace("_", "-") in UNKNOWN or (
            kind == "custom_call" and "ragged" in str(op.attributes["call_target_name"])
        ):
            raise unknown("lowered(f)", kind)
        else:
            yield from regions(op.regions)

    return function("main")


def _size(op: Any) -> int:
    """Returns the bytes of an operation's operands; a number of fewer than 8 bits takes one."""
    total = 0
    for operand in op.operands:
        element = str(operand.type.element_type)  # such as f32, i1, f8E4M3FN or complex<f32>
        bits = int(re.findall(r"\d+", element)[0]) * (2 if element.startswith("complex") else 1)
        total += math.prod(operand.type.shape) * max(bits // 8, 1)
    return total


def _groups(symbols: dict[str, Any], attribute: Any) -> list:
    text = str(attribute)
    if "replica_group_mesh_axes" not in text:
        return [[device for device in group if device >= 0] for group in np.array(attribute).tolist()]
    mesh = str(symbols[re.findall(r"mesh = @([\w.]+)", text)[0]])
    if "sub_axis" in text or "device_ids" in mesh:
        raise ValueError(
            f"lowered(f): jfed cannot parse how this program writes its groups of devices ({text}). Count the function "
            "with count.traced instead."
        )
    sizes = dict(re.findall(r'"([^"]+)"=(\d+)', mesh))
    return groups({name: int(size) for name, size in sizes.items()}, re.findall(r'name = "([^"]+)"', text)).tolist()


def _turns(op: Any, asks: bool) -> int:
    """Returns the number of iterations of a while loop with a counter, unless its condition communicates (`asks`)."""
    test, body = (region.blocks[0] for region in op.regions)
    compare = _made_by(_last(test).operands[0])
    if not asks and compare is not None and compare.name == "stablehlo.compare":
        counter, end = compare.operands
        direction = re.findall(r"[A-Z]{2}", str(compare.attributes["comparison_direction"]))[0]
        place = next((i for i, argument in enumerate(test.arguments) if argument == counter), None)
        if place is not None and direction in _TURNS:
            add = _made_by(_last(body).operands[place])
            if add is not None and add.name == "stablehlo.add":
                step = next((number for number in map(_number, add.operands) if number is not None), None)
                counts = any(operand == body.arguments[place] for operand in add.operands)
                begin, end = _number(op.operands[place]), _number(end)
                if counts and step is not None and step > 0 and begin is not None and end is not None:
                    return max(_TURNS[direction](end - begin, step), 0)
    raise ValueError(
        "lowered(f): a while loop communicates, but its number of iterations is not known. Give that number as trips=."
    )


def _last(block: Any) -> Any:
    return list(block.operations)[-1].operation


def _made_by(value: Any) -> Any:
    """Returns the operation that defines a value; None for an argument."""
    owner = getattr(value.owner, "operation", value.owner)
    return owner if hasattr(owner, "name") else None


def _number(value: Any) -> int | None:
    made_by = _made_by(value)
    if made_by is None or made_by.name != "stablehlo.constant":
        return None
    return int(np.array(made_by.attributes["value"]).reshape(-1)[0])
