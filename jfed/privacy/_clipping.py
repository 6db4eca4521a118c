"""Sums the clipped gradients of single examples, and forms as few of them as it can.

The program of one example is vectorised up to the `_factors` of each weight. A weight then takes the cheapest way:

    formed        its gradients are no larger than their factors, or it has none: they are kept, scaled and added
    by factors    the norm follows from two Gram matrices [T, T], also across the uses of a tied weight
    in passing    gradients are formed for their norms, a few at a time

In the last two ways, one contraction over all examples gives the sum.

Since a weight whose gradient is smaller than its factors keeps the gradient, a checkpoint still saves the memory of
large activations.

Notation: B examples, and T, P and Q as in `_factors`.
"""

import functools
import itertools
import math
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed import messages, tree
from jfed._host import _machine
from jfed._jax import bodies, dataflow, operations, passes, programs
from jfed._programs import _factors, _memory
from jfed._programs._factors import Term
from jfed.core import Tree

_SHARE = 1 / 4  # of an accelerator's memory, for all clients that train at once
_FORMED = 2**23  # bytes of formed gradients beyond their factors, on a CPU: more would leave its caches
_IN_PASSING = 2**20  # bytes of gradients that are formed at once for their norms
_CANCELLED = 2.0**-20  # a squared norm below this share of the terms' own is rounding, and counts as that much
_WORTH_A_NOTE = 2**16  # parameters whose gradients are formed only because a loop or a branch hides their factors
_SPARE = 1.3  # standard deviations by which the first rows of a Poisson batch exceed its mean


class _Weight(NamedTuple):
    """How the gradient of one array is found."""

    variable: Any
    way: Literal["formed", "by factors", "in passing"]
    terms: list[Term]
    hidden_by: str | None = None  # the construct, such as "lax.scan", within which its gradient is formed

    @property
    def needs(self) -> list:
        """The variables of the program that it reads."""
        if self.way == "formed":
            return [self.variable]
        return [x for term in self.terms for x in (*term.operands, *(scalar for scalar, _ in term.scalars))]


def clipped_sum(
    one: Callable[[Tree, jax.Array], tuple[Tree, Tree]],
    examples: Tree,
    real: jax.Array,
    clip: float,
    *,
    batch_size: int,
    clients: int = 1,
) -> tuple[Tree, Tree]:
    """Clips the gradient of each real example, and adds them up.

    Args:
      one: `(example, its place) -> (gradient, further sums)`.
      examples: leaves [B, ...].
      real: [B] bool.
      clip: the largest norm; an example whose norm is not finite is left out.
      batch_size: the expected number of real examples. If it is below B, they come first, and the others are
        skipped.
      clients: how many do this at once on an accelerator.

    Returns:
      The sums of both results; the first is in float32 or better.
    """
    count = len(real)
    program, weights, structure = _traced(one, examples)
    _note_hidden(weights)
    needed = count if batch_size >= count else 4 * math.ceil((batch_size + _SPARE * math.sqrt(batch_size)) / 4)
    width = -(-needed // -(-needed // _fitting(program, weights, clients)))

    def of_rows(rows: jax.Array, these: Tree, counts: jax.Array) -> tuple[Tree, Tree]:
        values, further = _vectorised(program, weights, these, rows)
        norms = _norms(weights, values, len(rows))
        is_used = counts & jnp.isfinite(norms)
        scales = jnp.where(is_used, clip / jnp.maximum(norms, clip), 0.0)
        sums = [_sum(weight, own, scales, is_used) for weight, own in zip(weights, values, strict=True)]
        return structure.unflatten([*sums, *tree.total(tree.select(counts, further, tree.zeros(further)))])

    def of_chunk(chunk: jax.Array | int) -> tuple[Tree, Tree]:
        rows = chunk * width + jnp.arange(width, dtype=jnp.int32)
        return of_rows(jnp.minimum(rows, count - 1), tree.take(examples, rows), tree.take(real, rows) & (rows < count))

    if width == count:
        return of_rows(jnp.arange(count, dtype=jnp.int32), examples, real)
    used = count if batch_size >= count else jnp.max(jnp.where(real, jnp.arange(count, dtype=jnp.int32) + 1, 0))
    nothing = tree.zeros(jax.eval_shape(of_chunk, jnp.int32(0)))
    return lax.fori_loop(0, -(-used // width), lambda i, sums: jax.tree.map(jnp.add, sums, of_chunk(i)), nothing)


def norms_of(one: Callable[[Tree, jax.Array], tuple[Tree, Tree]], examples: Tree) -> tuple[jax.Array, list[str]]:
    """The norms [B] that `clipped_sum` clips by, and the way of each array."""
    program, weights, _ = _traced(one, examples)
    rows = jnp.arange(len(jax.tree.leaves(examples)[0]), dtype=jnp.int32)
    values, _ = _vectorised(program, weights, examples, rows)
    return _norms(weights, values, len(rows)), [weight.way for weight in weights]


def _traced(one: Callable, examples: Tree) -> tuple[ClosedJaxpr, list[_Weight], Any]:
    """The program of one example without calls, its weights, and the structure of its results."""
    arguments = jax.eval_shape(lambda: (tree.take(examples, jnp.int32(0)), jnp.int32(0)))
    nested, shapes = jax.make_jaxpr(one, return_shape=True)(*arguments)
    _note_kernels(nested)
    # It is differentiated already, so nothing need stay closed. Each weight then keeps the smaller of its gradient and
    # its factors, and the barriers leave to a checkpoint the other activations that it saves.
    program = passes.inline(nested, keep=(bodies.CustomRule,), barriers=True).program
    makers = {variable: eqn for eqn in program.jaxpr.eqns for variable in eqn.outvars}
    gradients = program.jaxpr.outvars[: len(jax.tree.leaves(shapes[0]))]
    return program, [_planned(x, makers) for x in gradients], jax.tree.structure(shapes)


def _note_kernels(nested: ClosedJaxpr) -> None:
    for kernel in filter(None, map(operations.kernel, bodies.equations(nested.jaxpr))):
        _note_once(
            f"DP-SGD uses plain JAX in place of {kernel}, since it must compute the gradient of each example "
            "separately. Training may be slower."
        )


def _note_hidden(weights: list[_Weight]) -> None:
    for construct in sorted({weight.hidden_by for weight in weights if weight.hidden_by}):
        size = sum(weight.variable.aval.size for weight in weights if weight.hidden_by == construct)
        if size >= _WORTH_A_NOTE:
            _note_once(
                f"DP-SGD stores a full gradient per example for the {size:,} parameters that the model uses within "
                f"{construct}. This takes more time and memory than for other layers, but gives the same result."
            )


_note_once = functools.cache(messages.note)


def _planned(variable: Any, makers: Mapping[Any, JaxprEqn]) -> _Weight:
    terms = _factors.terms_of(variable, makers)
    if terms is None:
        return _Weight(variable, "formed", [], _factors.construct_around(variable, makers))
    if terms and variable.aval.size <= sum(x.aval.size for term in terms for x in term.operands):
        return _Weight(variable, "formed", [])
    sizes = [term.sizes for term in terms]
    if None not in sizes and (len(terms) == 1 or None not in [term.is_transposed for term in terms]):
        positions = sum(size[0] for size in sizes if size)
        by_factors = positions * sum(t * (p + q) for t, p, q in filter(None, sizes))
        if by_factors <= sum(t * p * q for t, p, q in filter(None, sizes)) + variable.aval.size:
            return _Weight(variable, "by factors", terms)
    return _Weight(variable, "in passing", terms)


def _fitting(program: ClosedJaxpr, weights: list[_Weight], clients: int) -> int:
    """How many examples have room at once."""
    if _machine.on_accelerator():
        room = _SHARE * (_machine.device_memory() - _memory.constant_bytes(program))
        formed = [x._replace(way="formed") if x.way == "in passing" else x for x in weights]
        jaxprs = (_up_to_factors(program, these).jaxpr for these in (weights, formed))
        return max(int(room / clients / max(_memory.live_bytes(one, vectorised=True) for one in jaxprs)), 1)
    makers = {variable: eqn for eqn in program.jaxpr.eqns for variable in eqn.outvars}
    without_factors = [x.variable.aval for x in weights if _factors.terms_of(x.variable, makers) is None]
    return max(_FORMED // max(tree.nbytes(without_factors), 1), 1)


def _up_to_factors(program: ClosedJaxpr, weights: list[_Weight]) -> ClosedJaxpr:
    """The program that returns what each weight needs, and then the further sums."""
    results = [x for weight in weights for x in weight.needs] + list(program.jaxpr.outvars[len(weights) :])
    jaxpr = program.jaxpr
    constants = dict(zip(jaxpr.constvars, program.consts, strict=True))
    return programs.built(jaxpr.invars, dataflow.used(jaxpr.eqns, results), results, jaxpr, constants)


def _vectorised(program: ClosedJaxpr, weights: list[_Weight], examples: Tree, rows: jax.Array) -> tuple[list, list]:
    """The values [B, ...] that each weight needs, and the further sums of each example."""
    shortened = _up_to_factors(program, weights)
    results = iter(jax.vmap(functools.partial(programs.run, shortened))(*jax.tree.leaves(examples), rows))
    return [[next(results) for _ in weight.needs] for weight in weights], list(results)


def _of_terms(weight: _Weight, values: list[jax.Array]) -> list[tuple[Term, jax.Array, jax.Array, jax.Array]]:
    """Each term of one example with its two operands, floats in float32 or better, and its coefficient."""
    remaining, terms = iter(values), []
    for term in weight.terms:
        left, right = (
            tree.wide(x) if jnp.issubdtype(x.dtype, jnp.floating) else x for x in itertools.islice(remaining, 2)
        )
        terms.append((term, left, right, _factors.coefficient(term, [next(remaining) for _ in term.scalars])))
    return terms


def _norms(weights: list[_Weight], values: list[list[jax.Array]], count: int) -> jax.Array:
    squares = jnp.zeros(count)
    for weight, own in zip(weights, values, strict=True):
        if weight.way == "formed":
            squares += jnp.sum(jnp.square(tree.wide(own[0])), range(1, own[0].ndim))
        elif weight.way == "by factors" and weight.terms:
            squares += jax.vmap(lambda own, weight=weight: _square_by_factors(_of_terms(weight, own)))(own)
        elif weight.terms:
            at_once = count if _machine.on_accelerator() else max(_IN_PASSING // tree.nbytes(weight.variable.aval), 1)
            at_once = max(n for n in range(1, min(at_once, count) + 1) if count % n == 0)
            squares += lax.map(
                lambda own, weight=weight: _square_in_passing(_of_terms(weight, own)), own, batch_size=at_once
            )
    return jnp.sqrt(squares)


def _square_in_passing(terms: list[tuple]) -> jax.Array:
    gradient = sum(scalar * _factors.contracted(term, left[None], right[None]) for term, left, right, scalar in terms)
    return jnp.sum(jnp.square(gradient))


def _square_by_factors(terms: list[tuple]) -> jax.Array:
    """|sum_t u_t v_t^T|^2 = sum_st <u_s, u_t> <v_s, v_t>, over the positions of all terms."""
    sides = []
    for term, left, right, scalar in terms:
        rows, columns = _factors.factors(term, left, right)
        sides.append((scalar, *((columns, rows) if len(terms) > 1 and term.is_transposed else (rows, columns))))
    square = own = jnp.zeros(())
    for (i, (a, u, v)), (j, (b, x, y)) in itertools.combinations_with_replacement(enumerate(sides), 2):
        products = a * b * _inner(u, x) * _inner(v, y)
        square += jnp.sum(products) * (1 if i == j else 2)
        own += jnp.sum(products * jnp.eye(len(u), dtype=products.dtype)) if i == j else 0
    return jnp.maximum(square, _CANCELLED * own)


def _inner(first: jax.Array, second: jax.Array) -> jax.Array:
    """The inner products [S, T] of two factors; whole numbers [T] stand for one-hot rows."""
    if first.ndim == second.ndim == 1:
        return (first[:, None] == second[None]).astype(float)
    if first.ndim == 1:
        return _inner(second, first).T
    if second.ndim == 1:
        return jnp.take(first, second, axis=1, mode="clip")
    if len(first) == len(second) == 1:
        return jnp.sum(first * second, 1, keepdims=True)
    return jnp.matmul(first, second.T, precision="highest")


def _sum(weight: _Weight, values: list[jax.Array], scales: jax.Array, is_used: jax.Array) -> jax.Array:
    """The sum of the scaled gradients; a scale of 0 alone would keep a NaN."""

    def used(x: jax.Array) -> jax.Array:
        return tree.select(is_used, x, jnp.zeros_like(x))

    def scaled(x: jax.Array, by: jax.Array) -> jax.Array:
        return used(x * by.reshape(-1, *[1] * (x.ndim - 1)))

    if weight.way == "formed":
        return tree.total(scaled(tree.wide(values[0]), scales))
    total = [
        _factors.contracted(term, used(left), scaled(right, scales * scalars))
        for term, (left, right, scalars) in zip(
            weight.terms,
            jax.vmap(lambda own: [x[1:] for x in _of_terms(weight, own)])(values) if values else [],
            strict=True,
        )
    ]
    return (
        sum(total[1:], total[0])
        if total
        else jnp.zeros(weight.variable.aval.shape, tree.wide_dtype(weight.variable.aval))
    )
