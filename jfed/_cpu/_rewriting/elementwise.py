"""Rules for the operations that stay lazy or take one pass: elementwise ones, views, reductions, padding and joining.

A rule takes the schedule, the operands as `Lazy` arrays and the parameters of its primitive. It returns the result,
or None to leave the operation to XLA.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from jfed._cpu._rewriting.lazy import Constant, Expression, Lazy, Operation, factors_of, of_view, operation, views_in
from jfed._cpu._rewriting.schedule import Schedule, broadcast, order_of
from jfed._cpu._rewriting.views import Shape, View

UNROLLED = 4  # terms of a reduction that are written out as elementwise operations
_LARGE, _REPEATS = 2**18, 16  # numbers of an array, and copies of each, that are worth a pass for the distinct ones


# Elementwise operations.


def _power(schedule: Schedule, x: Expression, *, y: int) -> Expression | None:
    if not 0 < abs(y) <= 8:
        return None
    power = _product([x] * abs(y))
    return power if y > 0 else operation("div", schedule.constant(1), power)


def _polynomial(schedule: Schedule, x: Expression, *coefficients: Expression, **_: Any) -> Expression | None:
    if len(coefficients) > 8:
        return None
    return functools.reduce(lambda value, coefficient: operation("muladd", value, x, coefficient), coefficients[::-1])


def _one_minus_square(schedule: Schedule, x: Expression) -> Expression:
    """The derivative of tanh from its value, as a product, which is exact near 1."""
    one = schedule.constant(1)
    return operation("mul", operation("sub", one, x), operation("add", one, x))


def _expm1(schedule: Schedule, x: Expression, **_: Any) -> Expression:
    """Near 0, where `exp(x) - 1` cancels, it is `tanh(x / 2) (exp(x) + 1)`."""
    half, one, power = schedule.constant(0.5), schedule.constant(1), operation("exp", x)
    small = operation("mul", operation("tanh", operation("mul", x, half)), operation("add", power, one))
    return operation("where", operation("lt", operation("abs", x), half), small, operation("sub", power, one))


def _select(schedule: Schedule, which: Expression, *cases: Expression) -> Expression | None:
    return operation("where", which, cases[1], cases[0]) if len(cases) == 2 else None


def _bound(name: str, by_constant: str) -> Callable[..., Expression]:
    """The formula of a maximum or minimum, which need not look for NaN in a constant."""

    def formula(schedule: Schedule, x: Expression, y: Expression) -> Expression:
        for one, other in ((x, y), (y, x)):
            if isinstance(other, Constant) and not np.isnan(schedule.number(other)):
                return operation(by_constant, one, other)
        return operation(name, x, y)

    return formula


def _same(name: str) -> Callable[..., Expression]:
    return lambda schedule, *operands, **_: operation(name, *operands)


FORMULAS: dict[str, Callable[..., Expression | None]] = {
    **{name: _same(name) for name in "neg abs sqrt exp tanh logistic erf erfc add sub mul div".split()},
    **{name: _same(name) for name in "and or eq ne lt le".split()},
    "max": _bound("max", "at_least"),
    "min": _bound("min", "at_most"),
    "add_any": _same("add"),
    "xor": _same("ne"),
    "fmuladd": _same("muladd"),
    "gt": lambda schedule, x, y: operation("lt", y, x),
    "ge": lambda schedule, x, y: operation("le", y, x),
    "not": lambda schedule, x: operation("eq", x, schedule.constant(0)),
    "square": lambda schedule, x: operation("mul", x, x),
    "expm1": _expm1,
    "one_minus_square": _one_minus_square,
    "rsqrt": lambda schedule, x, **_: operation("div", schedule.constant(1), operation("sqrt", x)),
    "is_finite": lambda schedule, x: operation("lt", operation("abs", x), schedule.constant(np.inf)),
    "clamp": lambda schedule, low, x, high: operation("min", operation("max", x, low), high),
    "integer_pow": _power,
    "polynomial": _polynomial,
    "select_n": _select,
}
"""For each elementwise primitive, `(schedule, *expressions, **parameters) -> expression`, or None."""


def applied(schedule: Schedule, name: str, operands: Sequence[Lazy], result: Any, parameters: dict) -> Lazy | None:
    """Applies one of `FORMULAS` to operands that are scalars, or have the result's shape except for axes of 1."""
    alike = [_broadcast(schedule, x, shape=result.shape, broadcast_dimensions=range(len(x.shape))) for x in operands]
    expression = FORMULAS[name](schedule, *(x.expression for x in alike), **parameters)
    return None if expression is None else _once(schedule, Lazy(expression, result.shape, result.dtype))


def _once(schedule: Schedule, x: Lazy) -> Lazy:
    """Computes a large array whose operands are all broadcast along some axes only once for these."""
    views = views_in(x.expression) if x.size >= _LARGE else []
    distinct = [range(size if any(view.strides[axis] for view in views) else 1) for axis, size in enumerate(x.shape)]
    if not views or _REPEATS * math.prod(map(len, distinct)) > x.size:
        return x
    return _broadcast(schedule, taken(schedule, x, distinct), shape=x.shape, broadcast_dimensions=range(len(x.shape)))


def _convert(schedule: Schedule, x: Lazy, *, new_dtype: Any, **_: Any) -> Lazy:
    if np.dtype(new_dtype) == np.bool_ and x.dtype != np.bool_:
        return Lazy(operation("ne", x.expression, schedule.constant(0)), x.shape, np.dtype(bool))
    return x._replace(dtype=np.dtype(new_dtype))


# Views.


def viewed(schedule: Schedule, x: Lazy, change: Callable[[View], View | None], shape: Shape) -> Lazy:
    """Changes the views of an array, or, if strides cannot express that, the view of a dense copy."""
    found = x.viewed(change, shape) or of_view(schedule.dense(x)).viewed(change, shape)
    assert found is not None
    return found


def reshaped(schedule: Schedule, x: Lazy, shape: Shape) -> Lazy:
    """As `reshape`."""
    return viewed(schedule, x, lambda view: view.reshaped(tuple(shape)), shape)


def transposed(schedule: Schedule, x: Lazy, permutation: Sequence[int]) -> Lazy:
    """As `transpose`; axes of length 1 may be left out."""
    return viewed(schedule, x, lambda view: view.transposed(permutation), tuple(x.shape[i] for i in permutation))


def taken(schedule: Schedule, x: Lazy, ranges: Sequence[range]) -> Lazy:
    """The entries at these positions along each axis."""
    return viewed(schedule, x, lambda view: view.taken(ranges), tuple(map(len, ranges)))


def _broadcast(schedule: Schedule, x: Lazy, *, shape: Shape, broadcast_dimensions: Sequence[int], **_: Any) -> Lazy:
    if x.shape == shape:
        return x
    if isinstance(x.expression, Operation) and math.prod(shape) > x.size:
        x = of_view(schedule.stored(x))
    return broadcast(x, shape, broadcast_dimensions)


def _reshape(schedule: Schedule, x: Lazy, *, new_sizes: Shape, dimensions: Shape | None, **_: Any) -> Lazy:
    return reshaped(schedule, x if dimensions is None else transposed(schedule, x, dimensions), new_sizes)


def _squeeze(schedule: Schedule, x: Lazy, *, dimensions: Shape) -> Lazy:
    return transposed(schedule, x, [axis for axis in range(len(x.shape)) if axis not in dimensions])


def _slice(schedule: Schedule, x: Lazy, *, start_indices: Shape, limit_indices: Shape, strides: Shape | None) -> Lazy:
    return taken(schedule, x, list(map(range, start_indices, limit_indices, strides or [1] * len(x.shape))))


def _reverse(schedule: Schedule, x: Lazy, *, dimensions: Shape) -> Lazy:
    return taken(schedule, x, [range(size)[:: -1 if axis in dimensions else 1] for axis, size in enumerate(x.shape)])


def _split(schedule: Schedule, x: Lazy, *, sizes: Shape, axis: int) -> list[Lazy]:
    return [taken(schedule, x, piece) for piece in _pieces(x.shape, sizes, axis)]


def _pieces(shape: Shape, sizes: Sequence[int], axis: int) -> list[list[range]]:
    """The positions of consecutive pieces of an array along an axis."""
    whole, ends = [range(size) for size in shape], np.cumsum(sizes).tolist()
    return [[*whole[:axis], range(end - size, end), *whole[axis + 1 :]] for size, end in zip(sizes, ends, strict=True)]


VIEWS: dict[str, Callable[..., Any]] = {
    **dict.fromkeys(("copy", "stop_gradient", "name", "pvary"), lambda schedule, x, **_: x),
    "bitcast_convert_type": lambda schedule, x, *, new_dtype: x._replace(dtype=np.dtype(new_dtype)),
    "broadcast_in_dim": _broadcast,
    "convert_element_type": _convert,
    "reshape": _reshape,
    "rev": _reverse,
    "slice": _slice,
    "split": _split,
    "squeeze": _squeeze,
    "transpose": transposed,
}
"""The rules of operations that compute next to nothing."""


# Passes.


def reduced(schedule: Schedule, x: Lazy, *, role: str, axes: Sequence[int], most_unrolled: int = UNROLLED) -> Lazy:
    """The "sum", "max" or "min" of an array over some axes."""
    kept = [axis for axis in range(len(x.shape)) if axis not in axes]
    views = views_in(x.expression)
    repeated = [axis for axis in axes if not any(view.strides[axis] for view in views)]
    times = math.prod(x.shape[axis] for axis in repeated)
    x = taken(schedule, x, [range(1 if axis in repeated else size) for axis, size in enumerate(x.shape)])
    axes = tuple(sorted(int(axis) for axis in axes if x.shape[axis] > 1))
    if math.prod(x.shape[axis] for axis in axes) > most_unrolled:
        total = _summed(schedule, x, axes) if role == "sum" else of_view(schedule.reduced(x, axes, role))
    else:
        total = _unrolled(schedule, x, "add" if role == "sum" else role, axes)
    if role == "sum" and times > 1:
        total = total._replace(expression=operation("mul", total.expression, schedule.constant(times)))
    return transposed(schedule, total, kept)


def _summed(schedule: Schedule, x: Lazy, axes: Shape) -> Lazy:
    """Sums an array, as a multiple of a known sum if its terms differ from that one's by a shared factor or sign.

    So in a norm's backward pass the gradient of the mean follows from that of the bias. No other factor leaves its sum,
    since it may be there to prevent an overflow.
    """
    if isinstance(x.expression, Operation) and x.expression.name == "neg":
        opposite = _summed(schedule, x._replace(expression=x.expression.operands[0]), axes)
        return opposite._replace(expression=operation("neg", opposite.expression))
    factors = factors_of(x.expression)
    shared = [y for y in factors if isinstance(y, View) and not any(y.strides[axis] for axis in axes)]
    terms = x._replace(expression=_product([y for y in factors if y not in shared]))
    if not shared or not schedule.has_sum(terms, axes):
        return of_view(schedule.reduced(x, axes, "sum"))
    total = schedule.reduced(terms, axes, "sum")
    once = [y.taken([range(size) for size in total.shape]) for y in shared]
    return Lazy(_product([total, *once]), total.shape, x.dtype)


def _product(factors: Sequence[Expression]) -> Expression:
    return functools.reduce(lambda a, b: operation("mul", a, b), factors)


def _unrolled(schedule: Schedule, x: Lazy, name: str, axes: Shape) -> Lazy:
    terms = []
    for index in np.ndindex(*(x.shape[axis] for axis in axes)):
        at = {axis: range(i, i + 1) for axis, i in zip(axes, index, strict=True)}
        terms.append(taken(schedule, x, [at.get(axis, range(size)) for axis, size in enumerate(x.shape)]))
    total = functools.reduce(lambda a, b: operation(name, a, b), (term.expression for term in terms))
    return terms[0]._replace(expression=total)


def padded(schedule: Schedule, x: Lazy, value: Lazy, edges: Sequence[Shape], *, last: int | None = None) -> View:
    """As `lax.pad`, in memory, and with the axis `last` contiguous."""
    if isinstance(value.expression, Operation):
        value = of_view(schedule.stored(value))
    whole = schedule.padded(x, [(max(low, 0), max(high, 0), gap) for low, high, gap in edges], value, last=last)
    pairs = zip(whole.shape, edges, strict=True)
    return whole.taken([range(max(-low, 0), size + min(high, 0)) for size, (low, high, _) in pairs])


def _concatenate(schedule: Schedule, *operands: Lazy, dimension: int) -> Lazy:
    sizes = [x.shape[dimension] for x in operands]
    shape = (*operands[0].shape[:dimension], sum(sizes), *operands[0].shape[dimension + 1 :])
    largest = max(operands, key=lambda x: x.size)
    order = order_of(largest) if largest.shape[dimension] > 1 else tuple(range(len(shape)))
    pieces = list(zip(_pieces(shape, sizes, dimension), operands, strict=True))
    return of_view(schedule.assembled(pieces, shape, order))


def _stack(schedule: Schedule, *operands: Lazy, axis: int) -> Lazy:
    shape = (*operands[0].shape[:axis], 1, *operands[0].shape[axis:])
    return _concatenate(schedule, *(reshaped(schedule, x, shape) for x in operands), dimension=axis)


def _reduction(role: str) -> Callable[..., Lazy]:
    return lambda schedule, x, *, axes, **_: reduced(schedule, x, role=role, axes=axes)


PASSES: dict[str, Callable[..., Lazy]] = {
    "concatenate": _concatenate,
    "pad": lambda schedule, x, value, *, padding_config: of_view(padded(schedule, x, value, padding_config)),
    "reduce_and": _reduction("min"),
    "reduce_max": _reduction("max"),
    "reduce_min": _reduction("min"),
    "reduce_or": _reduction("max"),
    "reduce_sum": _reduction("sum"),
    "stack": _stack,
}
"""The rules of operations that compute lazy operands as they read them."""
