"""Moves sums of matrix products out of a `scan`, as in the gradient of a recurrent layer's kernel.

The backward pass of a scan adds x_t' dy_t to each kernel's gradient in every step. With a small batch that writes and
reads the whole gradient for few multiplications. Instead the scan stacks x_t and dy_t, and one product follows it.
"""

import functools
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Literal, Var, jaxpr_as_fun

from jfed._cpu._rewriting import flat, loops
from jfed._jax import bodies, programs

_REARRANGE = {"transpose", "split", "slice", "reshape", "squeeze"}
_STACKED = 2  # times the size of what a scan reads, at most: one that accumulates gradients is meant to save memory


class _Sum(NamedTuple):
    """A product, the operations that add its parts to carried arrays, and the places of these in the carry."""

    product: JaxprEqn
    others: list[JaxprEqn]
    places: list[int]


def replacement(eqn: JaxprEqn, kernels_in: Callable[[Jaxpr], np.dtype | None] = lambda body: None) -> Callable | None:
    """The function that takes the place of a scan, or None; `kernels_in` gives the dtype of a body's kernels."""
    avals: list[Any] = [v.aval for v in eqn.invars]
    if eqn.effects or not programs.are_arrays(eqn.invars) or any(x.sharding.mesh.axis_names for x in avals):
        return None
    loop = bodies.Scan(eqn.params, len(eqn.invars))
    if "dot_general" not in bodies.primitives(loop.body.jaxpr):
        return None
    body, sums = _plan(loop)
    staying = _staying(body, sums)
    dtype = kernels_in(programs.built(body.inputs, staying, [], loop.body.jaxpr, body.constants).jaxpr)
    ends = body.inputs[: loop.carry.start], body.results[len(loop.carry) :]
    return _scan_for(dtype) if sums or loops.gains(staying, *ends, loop.length, dtype) else None


@functools.cache  # one function for each dtype, by which `flat` knows that it has replaced a scan
def _scan_for(dtype: np.dtype | None) -> Callable:
    return functools.partial(_scan, dtype)


def _plan(loop: bodies.Scan) -> tuple[flat.Flat, list[_Sum]]:
    """The flat body of a scan, and the sums that leave it."""
    body = flat.Flat(loop.body, lambda eqn: None)
    _, carry, rows = loop.parts(body.inputs)
    return body, _worthwhile(_sums(body, carry), _STACKED * _size(rows))


def _staying(body: flat.Flat, sums: Sequence[_Sum]) -> list[JaxprEqn]:
    moved = {id(eqn) for found in sums for eqn in (found.product, *found.others)}
    return [eqn for eqn in body.eqns if id(eqn) not in moved]


def _size(atoms: Iterable[Any]) -> int:
    return sum(v.aval.size for v in atoms)


def _sums(body: flat.Flat, carry: Sequence[Var]) -> list[_Sum]:
    """The products that are only added to carried arrays, which nothing else reads."""
    readers: dict[Any, list] = defaultdict(list)  # operations, and places among the results
    for eqn in body.eqns:
        for v in eqn.invars:
            if not isinstance(v, Literal):
                readers[v].append(eqn)
    for place, v in enumerate(body.results):
        if not isinstance(v, Literal):
            readers[v].append(place)

    def place_of(eqn: Any) -> int | None:
        """The place of the carried array to which an operation adds."""
        if eqn.primitive.name not in ("add", "add_any"):
            return None
        (place, *others) = readers[eqn.outvars[0]]
        if others or place not in range(len(carry)) or len(readers[carry[place]]) != 1:
            return None
        is_alike = all(v.aval.shape == eqn.outvars[0].aval.shape for v in eqn.invars)
        return place if is_alike and readers[carry[place]][0] is eqn else None

    def follow(eqn: JaxprEqn, found: _Sum) -> bool:
        for reader in (reader for v in eqn.outvars for reader in readers[v]):
            if not isinstance(reader, JaxprEqn):
                return False
            found.others.append(reader)
            if reader.primitive.name in _REARRANGE:
                if not follow(reader, found):
                    return False
            elif (place := place_of(reader)) is not None:
                found.places.append(place)
            else:
                return False
        return True

    products = [_Sum(eqn, [], []) for eqn in body.eqns if eqn.primitive is jax.lax.dot_general_p]
    return [found for found in products if follow(found.product, found)]


def _worthwhile(sums: Sequence[_Sum], room: int) -> list[_Sum]:
    """Those whose operands are smaller than their result, as long as the operands of a step fit the `room`."""
    chosen, stacked = [], set[Any]()
    for found in sorted(sums, key=lambda found: -_size(found.product.outvars)):
        if any(isinstance(v, Literal) for v in found.product.invars):
            continue
        further = set(found.product.invars) - stacked
        if _size(further) <= _size(found.product.outvars) and _size(stacked | further) <= room:
            chosen.append(found)
            stacked |= further
    return chosen


def _scan(dtype: np.dtype | None, *operands: Any, **of: Any) -> list:
    """Computes a scan with the parameters `of`, and the sums after it."""
    loop = bodies.Scan(of, len(operands))
    body, sums = _plan(loop)
    given, start, xs = loop.parts(operands)
    carried = len(start)
    places = [place for found in sums for place in found.places]
    kept = [place for place in range(carried) if place not in places]
    factors = list(dict.fromkeys(v for found in sums for v in found.product.invars))
    like = loop.body.jaxpr
    constants, carry, rows = loop.parts(body.inputs)
    inputs = [*constants, *(carry[place] for place in kept), *rows]
    results = [*(body.results[place] for place in kept), *body.results[carried:], *factors]
    step = programs.built(inputs, _staying(body, sums), results, like, body.constants)
    state, ys = loops.scan(step, given, [start[place] for place in kept], xs, dtype, **loop.options)
    own = len(ys) - len(factors)
    ys, stacks = ys[:own], ys[own:]
    stacked = {v: Var(jax.typeof(stack)) for v, stack in zip(factors, stacks, strict=True)}
    eqns = [eqn for found in sums for eqn in (_over_steps(found.product, stacked), *found.others)]
    inputs = [*(carry[place] for place in places), *stacked.values()]
    after: ClosedJaxpr = programs.built(inputs, eqns, [body.results[place] for place in places], like, {})
    totals = jaxpr_as_fun(after)(*(start[place] for place in places), *stacks)
    final = dict(zip((*kept, *places), (*state, *totals), strict=True))
    return [*(final[place] for place in range(carried)), *ys]


def _over_steps(product: JaxprEqn, stacked: dict[Any, Var]) -> JaxprEqn:
    """The sum of a product over the first axis of its stacked operands."""
    summed, batch = product.params["dimension_numbers"]
    summed = tuple((0, *(axis + 1 for axis in axes)) for axes in summed)
    batch = tuple(tuple(axis + 1 for axis in axes) for axes in batch)
    parameters = product.params | {"dimension_numbers": (summed, batch)}
    return product.replace(invars=[stacked[v] for v in product.invars], params=parameters)
