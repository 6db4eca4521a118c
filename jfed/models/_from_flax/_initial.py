"""Draws the initial parameters of a flax module on a CPU without compiling a program for each shape.

XLA takes up to two seconds to compile the random numbers of one shape, so a deep model would wait longer for its
parameters than for its first round. Here the traced `init` runs operation by operation. Random bits and elementwise
operations run on pieces of one length, so each compiles once, and numpy changes the shapes. The numbers are those of
`init`, up to rounding.
"""

import contextlib
import functools
import gc
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, JaxprEqn
from jax.extend.random import threefry2x32_p

from jfed._base import _marks, _validate
from jfed._host import _machine
from jfed._jax import bodies, compatibility, dataflow, operations, programs
from jfed.core import Tree

_PIECE = 2**15  # numbers
_LARGE = 10**7  # numbers of an array, above which a program of its own is faster


def without_compiling(init: Callable[[jax.Array], Tree]) -> Callable[[jax.Array], Tree]:
    """Returns the same `init`, which is quick on its first call too."""

    @functools.wraps(init)
    def init_fn(*args: Any, **kwargs: Any) -> Tree:
        if kwargs or len(args) != 1 or not _runs_on_the_host(*args):
            return init(*args, **kwargs)
        # It may need the values that it draws, or keep some of them; or it raises its own error again.
        with contextlib.suppress(Exception), _machine.garbage_kept():
            return _by_its_trace(lambda: init(*args))
        return init(*args)

    return _marks.in_place_of(init, init_fn)


def _by_its_trace(init: Callable[[], Tree]) -> Tree:
    """Evaluates a traced function, or raises a `ValueError` if it has kept a value of that trace."""
    traces = []

    def traced() -> Tree:
        traces.append(weakref.ref(compatibility.current_trace()))
        return init()

    found = programs.computed_by(_evaluated, traced)
    gc.collect(0)  # the collector is paused, so all objects of the trace are young
    if traces[0]() is not None:
        raise ValueError("init keeps what it draws")
    return found


def _runs_on_the_host(key: Any) -> bool:
    """Whether `init(key)` would compute at once, on one CPU device."""
    if not isinstance(key, jax.Array) or not _validate.is_concrete(key) or programs.is_compiling():
        return False
    return jax.default_backend() == "cpu" and not key.committed and jax.sharding.get_abstract_mesh().empty


def _evaluated(program: ClosedJaxpr) -> list[jax.Array]:
    needed = dataflow.without_unused(program)  # Linen also traces a forward pass, which no parameter needs
    found = programs.run(needed, rule=_results)
    return [jax.device_put(x.copy()) if type(x) is np.ndarray else jnp.asarray(x) for x in found]


def _results(eqn: JaxprEqn, operands: list) -> list:
    if (body := bodies.opened(eqn, keep=(bodies.PlainForm,))) is not None and _size(eqn) <= _LARGE:
        return programs.run(body, *operands, rule=_results)
    name, avals = eqn.primitive.name, [v.aval for v in (*eqn.invars, *eqn.outvars)]
    result: Any = avals[-1]
    if not 1 < _size(eqn) <= _LARGE or getattr(result, "weak_type", True):
        return programs.bound(eqn, operands)
    if name == "random_bits" and _counts(operands[0]) and eqn.params["bit_width"] == 32:
        places = np.arange(result.size, dtype=np.uint32).reshape(result.shape)
        words = [*np.asarray(jax.random.key_data(operands[0])), np.uint32(0), places]
        return [_by_pieces(lambda *words: np.bitwise_xor(*threefry2x32_p.bind(*words)), words, result)]
    if any(jnp.issubdtype(x.dtype, jax.dtypes.extended) for x in avals):  # type: ignore[attr-defined]
        return programs.bound(eqn, operands)
    operands = [np.asarray(x, v.aval.dtype) for x, v in zip(operands, eqn.invars, strict=True)]  # type: ignore[attr-defined]
    if name == "broadcast_in_dim":
        added = tuple(axis for axis in range(result.ndim) if axis not in eqn.params["broadcast_dimensions"])
        return [np.broadcast_to(np.expand_dims(operands[0], added), result.shape)]
    if name == "reshape" and eqn.params["dimensions"] is None:
        return [operands[0].reshape(result.shape)]
    if operations.is_elementwise(eqn):
        return [_by_pieces(lambda *pieces: programs.bound(eqn, list(pieces))[0], operands, result)]
    return programs.bound(eqn, operands)


def _size(eqn: JaxprEqn) -> int:
    return max((getattr(v.aval, "size", 0) for v in eqn.outvars), default=0)


def _counts(key: jax.Array) -> bool:
    """Whether the random bits of a key at each place are the hash of that place's number."""
    is_threefry = key.shape == () and jax.random.key_impl(key) == "threefry2x32"
    return is_threefry and jax.config.jax_threefry_partitionable


def _by_pieces(function: Callable[..., Any], operands: Sequence[Any], result: Any) -> np.ndarray:
    """Applies an elementwise function; the last piece is filled up with its first number."""
    whole = [np.broadcast_to(x, result.shape).reshape(-1) for x in operands]
    found = np.empty(result.size, result.dtype)
    for start in range(0, result.size, _PIECE):
        pieces = [_filled(x[start : start + _PIECE]) for x in whole]
        found[start : start + _PIECE] = np.asarray(function(*pieces))[: result.size - start]
    return found.reshape(result.shape)


def _filled(piece: np.ndarray) -> np.ndarray:
    full = np.full(_PIECE, piece.flat[0])
    full[: piece.size] = piece
    return full
