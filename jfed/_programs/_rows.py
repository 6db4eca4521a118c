"""Proves from a program that each row of its results depends on one example of a batch alone.

Each array that depends on the batch has an axis along which the examples lie. The `axes` of each operation give that
axis in its results, if it keeps the examples apart. After an unknown one nothing is proved, and `_probe` tries numbers.

Notation: B examples in the batch.
"""

import math
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed._jax import axes, bodies, operations, passes
from jfed._jax.operations import Kind


class Rows(NamedTuple):
    """Entry i along `axis` belongs to example `i // run % B`. None stands for an array that depends on no example."""

    axis: int
    run: int = 1


class Unknown(Exception):
    """An operation may mix examples."""


def are_apart(program: ClosedJaxpr, batch: range) -> bool:
    """Whether row i of each result, [B, ...], is proved to depend on no other row of the inputs `batch`.

    >>> import jax
    >>> x = jax.numpy.ones((4, 3))
    >>> [are_apart(jax.make_jaxpr(lambda x: x - x.mean(axis, keepdims=True))(x), range(1)) for axis in (0, 1)]
    [False, True]
    """
    size = program.in_avals[batch[0]].shape[0]
    try:
        given = [Rows(0) if i in batch else None for i in range(len(program.in_avals))]
        results = passes.propagate(program, given, Examples(size))
    except Unknown:
        return False
    pairs = zip(results, program.out_avals, strict=True)
    return all(rows is None or (rows == Rows(0) and x.shape[0] == size) for rows, x in pairs)


class Examples(passes.Analysis[Rows | None]):
    """Follows the axis of the examples, or raises `Unknown`."""

    # The axes of jfed's products are read sooner than their plain forms, and a device has only a part of the batch.
    keep = (bodies.PlainForm, bodies.ShardMap)

    def __init__(self, size: int):
        self._size = size

    def constant(self, array: Any) -> None:
        return None

    def join(self, first: Rows | None, second: Rows | None) -> Rows | None:
        return _common([first, second])

    def row_of(self, sequence: Rows | None) -> Rows | None:
        if sequence is None:
            return None
        _require(sequence.axis > 0)
        return sequence._replace(axis=sequence.axis - 1)

    def stack_of(self, row: Rows | None) -> Rows | None:
        return None if row is None else row._replace(axis=row.axis + 1)

    def operation(self, eqn: JaxprEqn, operands: list[Rows | None]) -> list[Rows | None]:
        if not any(operands):
            return [None] * len(eqn.outvars)
        operation = operations.of(eqn)
        if operation.name == "optimization_barrier":
            return operands
        if operation.name == "reshape":
            return [self._reshaped(operation, _common(operands))]
        labels = operations.labels(operation)
        if labels is None and (plain := operations.plain_form(eqn)) is not None:
            return passes.propagate(plain, operands, self)
        if labels is None or operations.kind(eqn) & Kind.COLLECTIVE:
            raise Unknown
        given = [(rows, own[rows.axis]) for rows, own in zip(operands, labels, strict=False) if rows is not None]
        return [_common([_along(label, own, rows) for rows, label in given]) for own in labels[len(operands) :]]

    def _reshaped(self, operation: axes.Operation, rows: Any) -> Rows:
        _require(operation.params["dimensions"] is None)
        old, new = operation.shapes
        stride = rows.run * math.prod(old[rows.axis + 1 :])  # from one example to the next, in memory
        for axis, length in enumerate(new):
            run, rest = divmod(stride, math.prod(new[axis + 1 :]) or 1)
            if run and not rest and length % (run * self._size) == 0:
                return Rows(axis, run)
        raise Unknown


def _along(label: Hashable, of_result: list[Hashable], rows: Rows) -> Rows:
    """The examples of an operand, whose axis has this label, in a result."""
    _require(axes.keeps_places(label) and label in of_result)
    return rows._replace(axis=of_result.index(label))


def _require(condition: Any) -> None:
    if not condition:
        raise Unknown


def _common(operands: Sequence[Rows | None]) -> Rows | None:
    distinct = set(filter(None, operands))
    _require(len(distinct) <= 1)
    return next(iter(distinct), None)
