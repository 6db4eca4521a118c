"""Finds the operation of a function in which a NaN or an infinity arises, and the line that wrote it.

The traced program runs operation by operation. Each value that is not finite carries its origin, so one that a `where`
discards is not blamed. JAX's own search blames every NaN, so jfed writes those that it means by `where`.
"""

import itertools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, JaxprEqn
from jax.typing import ArrayLike

from jfed._jax import bodies, operations, programs
from jfed._user_code import _variables
from jfed.core import Tree

Origin = JaxprEqn | str
"""An operation, or the name of the argument that was not finite."""


class _Value(NamedTuple):
    array: Any
    origin: Origin | None = None  # None if it is finite, or an infinity that the code itself writes, as for a mask


def where(condition: ArrayLike, x: ArrayLike, y: ArrayLike) -> jax.Array:
    """`jnp.where` with the constant NaN as a choice; `jax.debug_nans` reports that only where it is chosen and used."""
    with jax.debug_nans(False):
        return jnp.where(condition, x, y)


def is_finite(arrays: Tree) -> bool:
    """Whether no float of a tree is NaN or infinite."""
    return all(np.isfinite(x).all() for x in _floats(arrays))


def origin_in(function: Callable[..., Tree], **arguments: Tree) -> Origin | None:
    """Calls a function with some trees, and finds what makes its first result not finite; else any of its values."""
    with jax.disable_jit():  # so that each operation has its own line
        program = jax.make_jaxpr(lambda given: function(**given))(arguments)
    named = [(name, x) for name in sorted(arguments) for x in jax.tree.leaves(arguments[name])]
    found: list[Origin] = []
    with jax.disable_jit(False):
        results = _evaluated(program, [_Value(x, None if is_finite(x) else name) for name, x in named], found)
    of_user = [origin for origin in found if not isinstance(origin, str) and _users_frames(origin)]
    return next(iter([x.origin for x in results if x.origin is not None] or of_user or found), None)


def place_of(eqn: JaxprEqn) -> str:
    """Words for the function and the line of an operation, which follow "arises"."""
    name = operations.of(eqn).name
    frames = _users_frames(eqn) or [x for x in _frames(eqn) if "jax" not in Path(x.file_name).parts][:1]
    if not frames:
        return f"by the operation {name}"
    inner, outer = (frame.function_name.rpartition(".")[2] for frame in (frames[0], frames[-1]))
    gradient = " or its gradient" if "jvp" in str(eqn.source_info.name_stack) else ""
    caller = f" within `{outer}`" if outer != inner else ""
    line = f"{Path(frames[0].file_name).name}:{frames[0].line_num}"
    return f"in `{inner}`{caller}{gradient}, by the operation {name} at {line}"


def _frames(eqn: JaxprEqn) -> list[Any]:
    """From the innermost, as far as they lie within the traced function."""
    traceback: Any = eqn.source_info.traceback
    return list(itertools.takewhile(lambda frame: frame.file_name != __file__, traceback.frames if traceback else ()))


def _users_frames(eqn: JaxprEqn) -> list[Any]:
    return [frame for frame in _frames(eqn) if _variables.is_users_file(frame.file_name)]


def _floats(arrays: Tree) -> list[np.ndarray]:
    leaves = [x for x in jax.tree.leaves(arrays) if jnp.issubdtype(jnp.result_type(x), jnp.inexact)]
    return list(map(np.asarray, leaves))


def _has_nan(array: Any) -> bool:
    return any(np.isnan(x).any() for x in _floats(array))


def _evaluated(program: ClosedJaxpr, inputs: Sequence[_Value], found: list[Origin]) -> list[_Value]:
    """Runs a program, and adds each new origin to `found`."""

    def rule(eqn: JaxprEqn, operands: list[_Value]) -> list[_Value]:
        holder = bodies.of(eqn)
        if isinstance(holder, bodies.Once):
            return _evaluated(holder.body, operands, found)
        if isinstance(holder, bodies.Cond):
            return _evaluated(holder.bodies[int(operands[0].array)], operands[1:], found)
        results = programs.bound(eqn, [x.array for x in operands])
        if is_finite(results):
            return list(map(_Value, results))
        if isinstance(holder, bodies.While):
            return _looped(eqn, holder, operands, found)
        origin = _origin_of(eqn, operands, results)
        found.extend([eqn] if origin is eqn else [])
        return [_Value(x, None if is_finite(x) else origin) for x in results]

    return programs.evaluate(
        program.jaxpr, [*map(_Value, program.consts), *inputs], rule, lambda atom: _Value(atom.val)
    )


def _origin_of(eqn: JaxprEqn, operands: list[_Value], results: list) -> Origin | None:
    if earlier := [x.origin for x in operands if x.origin is not None]:
        return earlier[0]
    is_written = not is_finite([x.array for x in operands])
    return None if is_written and not _has_nan(results) else eqn


def _looped(eqn: JaxprEqn, loop: bodies.While, operands: list[_Value], found: list[Origin]) -> list[_Value]:
    """Runs a `while` loop until its state has a new origin, which then stands for all results."""
    of_test, constants, state = loop.parts(operands)
    known = {id(x.origin) for x in state}
    while _evaluated(loop.test, of_test + state, found)[0].array:
        state = _evaluated(loop.body, constants + state, found)
        if new := [x.origin for x in state if x.origin is not None and id(x.origin) not in known]:
            results = programs.bound(eqn, [x.array for x in operands])
            return [_Value(x, None if is_finite(x) else new[0]) for x in results]
    return state
