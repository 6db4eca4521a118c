"""The steps of a rewritten program: operations of XLA, jobs, and passes that several arrays of one shape share.

An array is computed when something needs it in memory. It joins an earlier pass over the same data, if all that it
reads is known by then; so the mean and the variance of a norm take one pass, whatever a model computes between them.
"""

import dataclasses
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import JaxprEqn, Literal, Var

from jfed._cpu._rewriting import jobs, maps
from jfed._cpu._rewriting.jobs import Job
from jfed._cpu._rewriting.lazy import Constant, Lazy, of_view, parts_of, views_in
from jfed._cpu._rewriting.views import Buffer, Shape, View, laid_out


class _Call(NamedTuple):
    jobs: Sequence[Job]
    result: Buffer
    source: JaxprEqn


@dataclasses.dataclass
class _Pass:
    shape: Shape
    order: Shape
    source: JaxprEqn
    reduced: Shape = ()
    parts: int = 0
    outputs: list[maps.Output] = dataclasses.field(default_factory=list)


class Schedule:
    """Collects steps for kernels of one floating dtype. `source` is the operation that is being rewritten."""

    source: JaxprEqn

    def __init__(self, dtype: np.dtype):
        self.dtype = dtype
        self._steps: list[JaxprEqn | _Call | _Pass] = []
        self._known: dict[Any, View] = {}  # arrays that are in memory, by what they were computed from
        self._passes: dict[Buffer, list[int]] = defaultdict(list)  # the steps that go over each buffer

    def constant(self, value: Any) -> Constant:
        """A number in the kernels' dtype."""
        return Constant(int(np.asarray(value, self.dtype).view(f"int{8 * self.dtype.itemsize}")))

    def number(self, constant: Constant) -> float:
        """The inverse of `constant`."""
        return float(np.array(constant.bits, f"int{8 * self.dtype.itemsize}").view(self.dtype))

    def filled(self, value: Any, shape: Shape) -> Lazy:
        """An array of one number."""
        return Lazy(self.constant(value), tuple(shape), self.dtype)

    def latest(self, x: Lazy) -> Lazy:
        """The same array, from memory if it has been stored."""
        return of_view(self._known[x]) if x in self._known else x

    def by_xla(self, eqn: JaxprEqn) -> list[Buffer]:
        """Adds an operation of XLA, and returns its results."""
        self._steps.append(eqn)
        return [Buffer(v, len(self._steps) - 1) for v in eqn.outvars]

    def by_jobs(self, shape: Shape, order: Shape, jobs_for: Callable[[View], list[Job]], dtype: Any = None) -> View:
        """Adds the call that fills a new array by `jobs_for(array)`, which must add no steps itself."""
        result = self._allocated(shape, order, dtype or self.dtype, len(self._steps))
        self._steps.append(_Call(jobs_for(result), result.buffer, self.source))
        return result

    def stored(self, x: Lazy, *, last: int | None = None) -> View:
        """The array in memory, in any layout, or in one whose axis `last` is contiguous."""
        view = self.latest(x).view
        if view is not None and (last is None or view.strides[last] == 1 or view.shape[last] == 1):
            return view
        return self._written(self.latest(x), order_of(x, last))

    def dense(self, x: Lazy) -> View:
        """The array as a buffer of its own, row by row."""
        x = self.latest(x)
        view = x.view
        if view is not None and view.buffer.atom.aval.size == x.size and view == laid_out(view.buffer, x.shape):
            return view
        return self._written(x, tuple(range(len(x.shape))))

    def atom(self, x: Lazy, aval: Any) -> Any:
        """The array as a variable of this type, for an operation of XLA."""
        held = self.dense(x).buffer.atom
        if held.aval.shape == x.shape:
            return held
        result = Var(aval)
        self.by_xla(self.source.replace([held], [result], jobs.reshape, {"shape": x.shape}, set()))
        return result

    def reduced(self, x: Lazy, axes: Shape, role: str) -> View:
        """The sum, maximum or minimum over some axes, which keep the length 1."""
        question = x, axes, role
        if question not in self._known:
            place, into = self._pass_for(x, order_of(x), axes, is_order_fixed=False)
            shape = tuple(1 if axis in axes else size for axis, size in enumerate(x.shape))
            result = self._known[question] = self._allocated(shape, into.order, x.dtype, place)
            into.outputs.append(maps.Output(x.expression, result.broadcast(x.shape, range(len(shape))), role))
        return self._known[question]

    def has_sum(self, x: Lazy, axes: Shape) -> bool:
        """Whether a step computes this sum already."""
        return (x, axes, "sum") in self._known

    def padded(self, x: Lazy, edges: Sequence[Shape], value: Lazy, *, last: int | None = None) -> View:
        """The array with `(before, after, between)` entries of a scalar along each axis, none fewer than 0."""
        if not any(map(any, edges)):
            return self.stored(x, last=last)
        question = x, tuple(edges), value, last
        if question in self._known:
            return self._known[question]
        pairs = zip(x.shape, edges, strict=True)
        inside = [range(before, before + (size - 1) * (gap + 1) + 1, gap + 1) for size, (before, _, gap) in pairs]
        shape = tuple(positions[-1] + 1 + after for positions, (_, after, _) in zip(inside, edges, strict=True))
        order = order_of(self.latest(x), last)
        copy = self._known.get((x, _significant(order, x.shape)))  # which need not be transposed again
        source = self.latest(x) if copy is None else of_view(copy)
        pieces = [(part, broadcast(value, tuple(map(len, part)), ())) for part in _around(inside, shape, order)]
        result = self._known[question] = self.assembled([*pieces, (inside, source)], shape, order)
        if self.latest(x).view is None and not any(gap for *_, gap in edges):
            self._known[x] = result.taken(inside)
            self._known[self.latest(x), *question[1:]] = result  # which the kernel's gradient asks for
        return result

    def assembled(self, pieces: Sequence[tuple[Sequence[range], Lazy]], shape: Shape, order: Shape) -> View:
        """A new array that holds each piece at its positions; a later piece overwrites an earlier one."""

        def jobs_for(result: View) -> list[Job]:
            return [maps.job([maps.Output(x.expression, result.taken(where))], order) for where, x in pieces]

        return self.by_jobs(shape, order, jobs_for, pieces[-1][1].dtype)

    def operations(self, results: Sequence[Any]) -> list[JaxprEqn]:
        """The operations of the program with these results; what they do not need is left out."""
        needed, eqns = {v for v in results if not isinstance(v, Literal)}, []
        for step in reversed(self._steps):
            eqn = self._operation(step, needed)
            if eqn is not None:
                eqns.append(eqn)
                needed.update(v for v in eqn.invars if not isinstance(v, Literal))
        return eqns[::-1]

    def _operation(self, step: JaxprEqn | _Call | _Pass, needed: set) -> JaxprEqn | None:
        if isinstance(step, JaxprEqn):
            return step if step.effects or not needed.isdisjoint(step.outvars) else None
        if isinstance(step, _Call):
            is_needed = step.result.atom in needed
            return jobs.as_operation(step.jobs, [step.result], self.dtype, step.source) if is_needed else None
        stored = [output.view for output in step.outputs if output.view.buffer.atom in needed]
        if not stored:
            return None
        job = maps.job(step.outputs, step.order, step.reduced, stored)
        return jobs.as_operation([job], [view.buffer for view in stored], self.dtype, step.source)

    def _allocated(self, shape: Shape, order: Shape, dtype: Any, step: int) -> View:
        held = shape if _significant(order, shape) == _significant(sorted(order), shape) else [shape[i] for i in order]
        return laid_out(Buffer(Var(jax.core.ShapedArray(tuple(held), dtype)), step), shape, order)

    def _written(self, x: Lazy, order: Shape) -> View:
        question = x, _significant(order, x.shape)
        if question not in self._known:
            place, into = self._pass_for(x, order, (), is_order_fixed=True)
            self._known[question] = self._allocated(x.shape, order, x.dtype, place)
            into.outputs.append(maps.Output(x.expression, self._known[question]))
            self._passes[self._known[question].buffer].append(place)
            if x.view is None:
                self._known.setdefault(x, self._known[question])
        return self._known[question]

    def _pass_for(self, x: Lazy, order: Shape, reduced: Shape, *, is_order_fixed: bool) -> tuple[int, _Pass]:
        """The step in which to compute an array: the latest pass over its data that can, or a new one."""
        views, parts = views_in(x.expression), len(parts_of(x.expression)) + 1
        data = [view.buffer for view in views if not view.is_broadcast]

        def can_join(place: int, other: Any) -> bool:
            written = [output.view for output in other.outputs if output.role == "write"]
            has_order = not is_order_fixed or _significant(order, x.shape) == _significant(other.order, other.shape)
            fits = other.shape == x.shape and has_order and other.parts + parts <= maps.MOST_PARTS
            reduces_alike = not reduced or other.reduced in ((), reduced)
            return fits and reduces_alike and all(view.buffer.step < place or view in written for view in views)

        earlier = sorted({place for buffer in data for place in self._passes[buffer]}, reverse=True)
        place = next((place for place in earlier if can_join(place, self._steps[place])), len(self._steps))
        if place == len(self._steps):
            self._steps.append(_Pass(x.shape, order, self.source))
        into: Any = self._steps[place]
        into.reduced, into.parts = into.reduced or reduced, into.parts + parts
        for buffer in data:
            self._passes[buffer].append(place)
        return place, into


def order_of(x: Lazy, last: int | None = None) -> Shape:
    """The order in which most of an array's data have their axes in memory, with `last` moved to its end."""
    views = [view for view in views_in(x.expression) if not view.is_broadcast]
    orders = [view.order for view in views] or [tuple(range(len(x.shape)))]
    most_common = max(orders, key=orders.count)
    if _significant(most_common, x.shape) == _significant(sorted(most_common), x.shape):
        most_common = tuple(sorted(most_common))  # an axis of length 1 stays in its place, in case it grows
    return tuple(sorted(most_common, key=lambda axis: axis == last))


def broadcast(x: Lazy, shape: Shape, places: Sequence[int]) -> Lazy:
    """As `lax.broadcast_in_dim`; every entry of the result computes the expression anew."""
    found = x.viewed(lambda view: view.broadcast(shape, places), shape)
    assert found is not None
    return found


def _significant(order: Sequence[int], shape: Shape) -> Shape:
    return tuple(axis for axis in order if shape[axis] > 1)


def _around(inside: Sequence[range], shape: Shape, order: Shape) -> list[list[range]]:
    """Boxes that cover all positions of an array except those `inside`; the whole array if these are not adjacent."""
    box, boxes = [range(size) for size in shape], []
    if any(positions.step > 1 for positions in inside):
        return [box]
    for axis in order:
        for side in (range(inside[axis].start), range(inside[axis].stop, shape[axis])):
            boxes += [[*box[:axis], side, *box[axis + 1 :]]] if side else []
        box[axis] = inside[axis]
    return boxes
