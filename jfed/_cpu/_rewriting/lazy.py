"""Arrays that are not computed yet: elementwise expressions of views and constants."""

import math
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from jfed._cpu._rewriting.views import Shape, View

_DEAR = {"exp": 6, "tanh": 8, "logistic": 8, "erf": 12, "erfc": 10, "sqrt": 4, "div": 2}  # in additions
_PAIRS = {"muladd", "mulmul", "addmul", "submul", "addadd"}
_READ = 4  # likewise, for an entry from memory


class Constant(NamedTuple):
    """The same number everywhere, by its bits, since 0.0 == -0.0 and NaN is not NaN."""

    bits: int


class Operation:
    """One of `jobs.OPERATIONS`, applied to expressions of one shape. Equal operations are one object."""

    def __init__(self, name: str, operands: tuple[Any, ...]):
        self.name, self.operands = name, operands
        self.within = tuple(dict.fromkeys(part for operand in operands for part in parts_of(operand)))


Expression = View | Constant | Operation
ZERO = Constant(0)
_operations: weakref.WeakValueDictionary[tuple, Operation] = weakref.WeakValueDictionary()


class Lazy(NamedTuple):
    """An array of the kernels' floating dtype, or of bools, which an expression computes as 0 and 1."""

    expression: Expression
    shape: Shape
    dtype: np.dtype

    @property
    def size(self) -> int:
        return math.prod(self.shape)

    @property
    def view(self) -> View | None:
        """Where it lies in memory; None unless it does."""
        found = self.expression
        return found if isinstance(found, View) and found.buffer.dtype == self.dtype else None

    def viewed(self, change: Callable[[View], View | None], shape: Shape) -> "Lazy | None":
        """The array of `shape` that reads `change(view)` for each view; None if one of these is."""
        changed = {view: change(view) for view in views_in(self.expression)}
        if None in changed.values():
            return None
        return Lazy(_substituted(self.expression, changed), tuple(shape), self.dtype)


def of_view(view: View) -> Lazy:
    """The array that a view holds."""
    return Lazy(view, view.shape, view.buffer.dtype)


def operation(name: str, *operands: Expression) -> Operation:
    """Applies an operation; some pairs become one, of which only "muladd" rounds differently, as it does in XLA."""
    if name == "where" and operands[2] == ZERO:
        return _only(*operands[:2])
    for one, other in (operands, operands[::-1]) if name in ("add", "mul") else ():
        if isinstance(one, Operation) and one.name + name in _PAIRS:
            return _interned(one.name + name, (*one.operands, other))
    return _interned(name, operands)


def _only(condition: Expression, x: Expression) -> Operation:
    """`where(condition, x, 0)`."""
    if isinstance(condition, Operation) and condition.name == "lt":
        return _interned("only_lt", (*condition.operands, x))
    if isinstance(condition, Operation) and condition.name == "and":
        return _only(condition.operands[0], _only(condition.operands[1], x))
    return _interned("only", (condition, x))


def _interned(name: str, operands: tuple) -> Operation:
    return _operations.get((name, operands)) or _operations.setdefault((name, operands), Operation(name, operands))


def factors_of(expression: Expression) -> list[Expression]:
    """The factors of a product; any other expression is its only factor."""
    if isinstance(expression, Operation) and expression.name in ("mul", "mulmul"):
        return list(expression.operands)
    return [expression]


def parts_of(expression: Expression) -> tuple[Expression, ...]:
    """The distinct parts of an expression, operands first and itself last."""
    return (*expression.within, expression) if isinstance(expression, Operation) else (expression,)


def views_in(expression: Expression) -> list[View]:
    """The distinct views that an expression reads."""
    return [part for part in parts_of(expression) if isinstance(part, View)]


def _substituted(expression: Expression, views: dict[Any, Any]) -> Expression:
    """The expression that reads other views."""
    new = dict(views)
    for part in parts_of(expression):
        if isinstance(part, Operation):
            new[part] = _interned(part.name, tuple(new.get(operand, operand) for operand in part.operands))
    return new.get(expression, expression)


def cost(expression: Expression) -> int:
    """The time of computing an entry, in additions."""
    parts = parts_of(expression)
    computing = sum(_DEAR.get(part.name, 1) for part in parts if isinstance(part, Operation))
    return computing + _READ * sum(isinstance(part, View) and not part.is_broadcast for part in parts)
