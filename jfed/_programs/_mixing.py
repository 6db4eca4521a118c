"""Reads from a program that the examples of a batch influence each other, for a model too large to run on a probe.

It follows the examples as `_rows` does, and goes on where they meet: in a sum over the batch, or in an array with an
entry for each pair. They influence each other if such a sum returns to the rows or enters a function that is not
linear, as in batch normalisation and a mean over tokens, or if pairs are reduced, as in a contrastive loss. They do
so too if rows are accumulated, ranked, scaled by their maximum, or combined with rows from other places. Nothing is
concluded from an array that an unknown operation has had a part in.
"""

import enum
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, JaxprEqn, Literal

from jfed._jax import axes, operations, passes
from jfed._jax.operations import Kind
from jfed._programs._rows import Examples, Rows, Unknown


class _Met(enum.Enum):
    """What an array holds of several examples."""

    SUM = enum.auto()  # a linear function of sums over examples
    PAIRS = enum.auto()
    SOME_PAIRS = enum.auto()  # behind a mask, which may be that of the diagonal
    MOVED = enum.auto()  # all rows, in another order
    EXTREME = enum.auto()  # the largest or smallest of all rows
    MIXED = enum.auto()
    UNKNOWN = enum.auto()


class _Part(NamedTuple):
    """A slice of the rows."""

    start: int


type _Value = Rows | _Part | _Met | None

_NOT_LINEAR = {"exp", "integer_pow", "log", "log1p", "logistic", "pow", "rsqrt", "sqrt", "square", "tanh"}
# Over the batch, these mostly guard a division or keep an exponential in range, and then change no result.
_GUARDS = {"eq", "ge", "gt", "is_finite", "le", "lt", "ne", "reduce_and", "reduce_max", "reduce_min", "reduce_or"}
_RUNNING = {"cumlogsumexp", "cummax", "cummin", "cumprod", "cumsum", "top_k"}


def are_mixed(program: ClosedJaxpr, batch: range) -> bool:
    """Whether a result is found to be neither made of rows of the inputs `batch`, nor a sum over these.

    >>> import jax
    >>> functions = (lambda x: x - x.mean(0)), (lambda x: x.mean(0)), (lambda x: x[::-1][::-1])
    >>> [are_mixed(jax.make_jaxpr(f)(jax.numpy.ones(4)), range(1)) for f in functions]
    [True, False, False]
    """
    given: list[_Value] = [Rows(0) if i in batch else None for i in range(len(program.in_avals))]
    results = passes.propagate(program, given, _Meetings(program.in_avals[batch[0]].shape[0]))
    return any(result in (_Met.MIXED, _Met.EXTREME) for result in results)


class _Meetings(passes.Analysis[_Value]):
    keep = Examples.keep

    def __init__(self, size: int):
        self._apart = Examples(size)

    def constant(self, array: Any) -> None:
        return None

    def join(self, first: _Value, second: _Value) -> _Value:
        if first is None or second is None or first == second:
            return first or second
        return _Met.MIXED if _Met.MIXED in (first, second) and _Met.UNKNOWN not in (first, second) else _Met.UNKNOWN

    def row_of(self, sequence: _Value) -> _Value:
        if not isinstance(sequence, Rows):
            return sequence
        return self._apart.row_of(sequence) if sequence.axis else _Met.UNKNOWN

    def stack_of(self, row: _Value) -> _Value:
        return self._apart.stack_of(row) if isinstance(row, Rows) else row

    def operation(self, eqn: JaxprEqn, operands: list[Any]) -> list[Any]:
        if eqn.primitive.name == "optimization_barrier":
            return operands
        if eqn.primitive.name == "mul" and any(isinstance(x, Literal) and np.all(x.val == 0) for x in eqn.invars):
            return [None]  # a term that is switched off
        if _Met.EXTREME in operands and _Met.UNKNOWN not in operands:
            if not any(x not in (None, _Met.EXTREME) for x in operands):
                return [None if eqn.primitive.name in _GUARDS else _Met.EXTREME] * len(eqn.outvars)
            if eqn.primitive.name in ("div", "mul"):
                return [_Met.MIXED]
            operands = [None if x is _Met.EXTREME else x for x in operands]  # which keeps an exponential in range
        if any(isinstance(x, _Part) for x in operands):
            return [_of_parts(eqn, operands)] * len(eqn.outvars)
        if any(isinstance(x, _Met) for x in operands):
            return [_after_meeting(eqn, operands)] * len(eqn.outvars)
        try:
            return self._apart.operation(eqn, operands)
        except Unknown:
            return _along_the_batch(eqn, operands) or [_meeting(eqn, operands)] * len(eqn.outvars)


def _along_the_batch(eqn: JaxprEqn, operands: list[Rows | None]) -> list[_Value] | None:
    """The results of an operation that cuts, reorders or accumulates the rows; None for another."""
    operand: Any = eqn.invars[0].aval
    name, rows = eqn.primitive.name, operands[0]
    if rows is None or rows.run != 1:
        return None
    if name == "slice":
        return [_Part(eqn.params["start_indices"][rows.axis])]
    if name == "split":
        return [_Part(start) for start in np.cumsum([0, *eqn.params["sizes"][:-1]]).tolist()]
    if not jnp.issubdtype(operand.dtype, jnp.floating):  # integers may only route rows, and bring them back
        return None
    if name in ("rev", "sort"):
        return [_Met.MOVED, *[_Met.UNKNOWN] * (len(eqn.outvars) - 1)]
    if name in _RUNNING:
        return [_Met.MIXED, *[_Met.UNKNOWN] * (len(eqn.outvars) - 1)]
    return [_Met.EXTREME] if name in ("reduce_max", "reduce_min") else None


def _of_parts(eqn: JaxprEqn, operands: list[_Value]) -> _Value:
    parts = [x for x in operands if x is not None]
    name, starts = eqn.primitive.name, [x.start for x in parts if isinstance(x, _Part)]
    if len(starts) < len(parts):
        return _Met.UNKNOWN
    if name == "concatenate":
        return _Met.MOVED if starts != sorted(starts) else _Met.UNKNOWN
    if not operations.kind(eqn) & Kind.ELEMENTWISE:
        return _Met.UNKNOWN
    if len(set(starts)) == 1:
        return parts[0]
    return _Met.SUM if name in ("add", "sub") else _Met.MIXED


def _meeting(eqn: JaxprEqn, operands: list[Rows | None]) -> _Met | None:
    """The result of an operation on rows that does not keep them apart."""
    name, labels = eqn.primitive.name, operations.labels(operations.of(eqn))
    if labels is None or operations.kind(eqn) & Kind.COLLECTIVE:
        return _Met.UNKNOWN
    of_examples = {own[rows.axis] for rows, own in zip(operands, labels, strict=False) if rows is not None}
    if not all(map(axes.keeps_places, of_examples)):
        return _Met.UNKNOWN
    if len(of_examples) == 2 and of_examples <= set(labels[-1]):
        return _Met.PAIRS
    if len(of_examples) != 1 or of_examples <= set(labels[-1]):
        return _Met.UNKNOWN
    if name == "reduce_sum" or (operations.kind(eqn) & Kind.PRODUCT and all(operands)):
        return _Met.SUM
    return None if name in _GUARDS else _Met.UNKNOWN


def _after_meeting(eqn: JaxprEqn, operands: list[_Value]) -> _Met | None:
    """The result of an operation on an array in which examples have met."""
    name = eqn.primitive.name
    if _Met.UNKNOWN in operands:
        return _Met.UNKNOWN
    if _Met.MIXED in operands:  # a mean over tokens times their number is a sum again
        return _Met.UNKNOWN if name == "mul" and _Met.SUM in operands else _Met.MIXED
    if _Met.MOVED in operands:
        return _of_moved(eqn, operands)
    if _Met.PAIRS in operands or _Met.SOME_PAIRS in operands:
        return _of_pairs(eqn, operands)
    if name in ("reduce_max", "reduce_min"):
        return _Met.EXTREME
    if name in _GUARDS:
        return None
    is_product = (name == "mul" or operations.kind(eqn) & Kind.PRODUCT) and all(operands)
    is_linear = not (is_product or name in _NOT_LINEAR or (name == "div" and operands[1]))
    return _Met.SUM if is_linear and not any(isinstance(x, Rows) for x in operands) else _Met.MIXED


def _of_moved(eqn: JaxprEqn, operands: list[_Value]) -> _Met:
    kind = operations.kind(eqn)
    if eqn.primitive.name == "slice" and len(eqn.params["start_indices"]) == 1:  # such as the largest few
        return _Met.MIXED
    if not kind & (Kind.ELEMENTWISE | Kind.PRODUCT):
        return _Met.UNKNOWN
    if any(isinstance(x, Rows) for x in operands):
        return _Met.MIXED
    return _Met.MOVED if kind & Kind.ELEMENTWISE else _Met.UNKNOWN


def _of_pairs(eqn: JaxprEqn, operands: list[_Value]) -> _Met | None:
    name, kind = eqn.primitive.name, operations.kind(eqn)
    if kind & Kind.LOOKUP or (name == "reduce_sum" and _Met.SOME_PAIRS in operands):  # which may take the diagonal
        return None
    if name in ("reduce_max", "reduce_min", "reduce_sum") or kind & Kind.PRODUCT:
        return _Met.MIXED
    if name in ("mul", "select_n") and None in operands:
        return _Met.SOME_PAIRS
    if kind & Kind.VIEW:
        return _Met.SOME_PAIRS if _Met.SOME_PAIRS in operands else _Met.PAIRS
    return _Met.PAIRS if kind & Kind.ELEMENTWISE else _Met.UNKNOWN
