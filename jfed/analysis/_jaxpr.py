"""Reads jaxprs: their collectives, the axes of these, and their lines in the user's code."""

import math
import pathlib
import sysconfig
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal

from jfed._jax import bodies

SUMS = {"psum", "psum2", "psum_invariant"}
REDUCES = SUMS | {"pmax", "pmin"}
GATHERS = {"all_gather", "all_gather_invariant"}
SCATTERS = {"reduce_scatter"}
SENDS = {"ppermute"}
NO_MESSAGES = {"axis_index", "pvary", "pcast", "preduced", "vary_unreduced_cast", "jfed_invariant"}
"""Primitives that take the name of an axis and send nothing."""

_LIBRARIES = [str(pathlib.Path(__file__).parents[1]), str(pathlib.Path(jax.__file__).parent)]
_LIBRARIES += [path for name, path in sysconfig.get_paths().items() if name in ("stdlib", "purelib", "platlib")]


def trace(where: str, f: Callable, args: Sequence[Any]) -> Jaxpr:
    """Returns the jaxpr of `f(*args)`; args may be `jax.ShapeDtypeStruct`s."""
    jaxpr = jax.make_jaxpr(f)(*args).jaxpr
    if not bodies.find(jaxpr, bodies.ShardMap):
        raise ValueError(
            f"{where}(f): f does not call jax.shard_map, and only communication inside a shard_map can be analysed "
            "here. Wrap f in jax.shard_map, or, if jit shards f automatically, count its bytes with count.compiled."
        )
    return jaxpr


def name(eqn: JaxprEqn) -> str:
    """Returns the name of an equation's primitive; the start of an asynchronous one counts as the whole."""
    return eqn.primitive.name.removesuffix("_start")


def word(eqn: JaxprEqn) -> str:
    """Returns the name of a collective in `jax.lax`."""
    return "psum_scatter" if name(eqn) in SCATTERS else "psum" if name(eqn) in SUMS else name(eqn)


def axes(eqn: JaxprEqn) -> tuple[str, ...]:
    """Returns the names of axes that an equation takes; the index along the last changes fastest."""
    if eqn.primitive.name.endswith("_done"):
        return ()
    found = eqn.params.get("axis_name", eqn.params.get("axes", ()))
    found = found if isinstance(found, tuple | list) else (found,)
    return tuple(axis for axis in found if isinstance(axis, str))


def is_collective(eqn: JaxprEqn) -> bool:
    """Returns whether an equation itself sends messages, apart from those of its bodies."""
    return bool(axes(eqn)) and name(eqn) not in NO_MESSAGES


def called(eqn: JaxprEqn) -> Jaxpr | None:
    """Returns the body that an equation applies once to its operands, as a call or a `shard_map` does.

    An unknown operation counts as a call if its one body has as many inputs and results as it has.
    """
    holder, inner = bodies.of(eqn), bodies.inner(eqn)
    if holder is not None:
        return holder.body.jaxpr if isinstance(holder, bodies.Once | bodies.ShardMap) else None
    if len(inner) == 1 and len(inner[0].invars) == len(eqn.invars) and len(inner[0].outvars) == len(eqn.outvars):
        return inner[0]
    return None


def divides(eqn: JaxprEqn, atom: Any, n: int, jaxpr: Jaxpr) -> bool:
    """Returns whether an equation of a program divides a variable by n, as `x / n` or as `x * (1 / n)`."""
    if eqn.primitive.name == "div":
        return eqn.invars[0] is atom and _number(eqn.invars[1], jaxpr) == n
    if eqn.primitive.name == "mul":
        rounded = np.asarray(1 / n).astype(eqn.outvars[0].aval.dtype).item()  # type: ignore[attr-defined]
        return any(other is not atom and _number(other, jaxpr) == rounded for other in eqn.invars)
    return False


def _number(atom: Any, jaxpr: Jaxpr) -> float | None:
    """Returns the value of a constant scalar, else None."""
    if isinstance(atom, Literal):
        return np.asarray(atom.val).item() if np.ndim(atom.val) == 0 else None
    made_by = next((eqn for eqn in jaxpr.eqns if atom in eqn.outvars), None)
    if made_by is None or made_by.primitive.name not in ("pvary", "pcast", "convert_element_type"):
        return None
    return _number(made_by.invars[0], jaxpr)


def source(eqn: JaxprEqn) -> str:
    """Returns `file:line` of the innermost line of the user's code; empty if there is none."""
    traceback: Any = eqn.source_info.traceback
    for frame in traceback.frames if traceback else ():
        if not any(frame.file_name.startswith(path) for path in _LIBRARIES):
            return f"{frame.file_name}:{frame.line_num}"
    return ""


COLLECTIVES = {"all_reduce", "reduce_scatter", "all_to_all", "all_gather"}
"""XLA's own collectives whose least number of bytes is known, by their names in HLO."""


class Sent(NamedTuple):
    """Messages and bytes of one execution of an operation."""

    pairs: np.ndarray | None  # [m, 2] int, source and destination; None for XLA's own collectives
    size: int  # bytes of each message; 0 for XLA's own collectives
    sent: np.ndarray  # [n] int64, bytes sent by each device
    received: np.ndarray  # [n] int64, bytes received by each device
    waits: bool = True  # whether the program waits for it; False if asynchronous


def permuted(n: int, pairs: Any, size: int, *, waits: bool = True) -> Sent:
    """Returns messages of `size` bytes between pairs of devices, without those from a device to itself."""
    pairs = np.asarray(pairs, np.int64).reshape(-1, 2)
    pairs = pairs[pairs[:, 0] != pairs[:, 1]]
    if not size:
        pairs = pairs[:0]
    sent, received = (np.bincount(side, minlength=n).astype(np.int64) * size for side in pairs.T)
    return Sent(pairs, size, sent, received, waits)


def least(kind: str, n: int, groups: Iterable[Iterable[int]], k: int) -> Sent:
    """Returns the fewest bytes that one of `COLLECTIVES` sends within groups of n devices, which have k bytes each."""
    sent = np.zeros(n, np.int64)
    for group in groups:
        group = np.asarray(group)
        g = group.size
        parts = {"all_reduce": 2, "reduce_scatter": 1, "all_to_all": 1, "all_gather": g}[kind]
        sent[group] = -(-parts * k * (g - 1) // g)
    return Sent(None, 0, sent, sent)


def unknown(where: str, kind: str) -> ValueError:
    """Returns the error for an operation that cannot be counted."""
    return ValueError(
        f"{where}: jfed cannot count the bytes that the operation {kind} sends. Write the communication with ppermute, "
        "psum, all_gather or all_to_all instead."
    )


def groups(sizes: dict[str, int], names: Sequence[str]) -> np.ndarray:
    """Returns the groups of devices that communicate along axes of a mesh, [groups, size] int.

    Devices are numbered row by row over all axes, `sizes`; in a group the index along the last name changes fastest.
    """
    others = [axis for axis in sizes if axis not in names]
    order = [list(sizes).index(axis) for axis in (*others, *names)]
    ids = np.arange(math.prod(sizes.values())).reshape([*sizes.values()]).transpose(order)
    return ids.reshape(-1, math.prod(sizes[axis] for axis in names))
