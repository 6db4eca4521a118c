"""Runs a traced program on matrices that it never forms: sums of shared matrices and of products of thin factors.

    M = sum_i a_i W_i + sum_s c_s U_s' V_s        x @ M = sum_i a_i (x @ W_i) + sum_s c_s (x @ U_s') @ V_s

Sums, multiples, transposes and choices of such matrices only change the coefficients. Any other operation gets the
formed matrix, so the result stays right, and `Evaluation.formed` tells where nothing was saved.

Notation: matrices [P, Q]; S steps, each with T rows of factors; C clients.
"""

import dataclasses
import functools
import operator
from collections.abc import Callable, Collection, Hashable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed._host import _xla_cpu
from jfed._jax import bodies, dataflow, operations, passes, programs
from jfed._programs import _factors, _nan


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Factors:
    """The operands of one contraction in S steps. They are finite, so that a coefficient of 0 removes a step."""

    left: jax.Array  # [S, T, P]
    right: jax.Array  # [S, T, Q]
    bound: jax.Array  # [S], of the magnitudes in each step's product
    precision: Any = dataclasses.field(metadata={"static": True})  # of the model's own contraction


class Part(NamedTuple):
    """A matrix or some `Factors`, by their name in an `Evaluation`."""

    name: Hashable
    is_transposed: bool = False


@dataclasses.dataclass(frozen=True)
class Sum:
    """Parts with their coefficients: [S] for factors, and [] or a Python int for a matrix.

    A part may occur several times. Ints are added first, so `(W + a W) - W` keeps all digits of a small `a`.
    """

    terms: tuple[tuple[Part, Any], ...] = ()

    @classmethod
    def of(cls, name: Hashable, coefficient: Any = 1) -> "Sum":
        """A multiple of one part."""
        return cls(((Part(name), coefficient),))

    @property
    def names(self) -> set[Hashable]:
        """Those of its parts."""
        return {part.name for part, _ in self.terms}

    def coefficients(self) -> dict[Part, Any]:
        """The whole coefficient of each part."""
        totals: dict[Part, Any] = {}
        for part, coefficient in sorted(self.terms, key=lambda term: not isinstance(term[1], int)):
            totals[part] = totals[part] + coefficient if part in totals else coefficient
        return totals

    def map(self, function: Callable[[Any], Any]) -> "Sum":
        """Applies a function to each whole coefficient."""
        return Sum(tuple((part, function(coefficient)) for part, coefficient in self.coefficients().items()))

    def transposed(self) -> "Sum":
        """The sum of the transposed parts."""
        return Sum(tuple((Part(part.name, not part.is_transposed), coefficient) for part, coefficient in self.terms))

    def __add__(self, other: "Sum") -> "Sum":
        return Sum(self.terms + other.terms)

    def __neg__(self) -> "Sum":
        return Sum(tuple((part, -coefficient) for part, coefficient in self.terms))

    def __sub__(self, other: "Sum") -> "Sum":
        return self + -other


class _IsFinite(NamedTuple):
    """The flags of `jnp.isfinite`, of which a program usually reads only whether all hold."""

    matrix: Sum


def opened(program: ClosedJaxpr) -> ClosedJaxpr:
    """A program for an accelerator as the one list of operations that an `Evaluation` reads."""
    inliner = _Inliner((bodies.CustomDerivative, bodies.CustomRule, bodies.PlainForm), barriers=True)
    inputs = program.jaxpr.invars
    results = inliner.open(program, inputs)
    return programs.built(inputs, dataflow.used(inliner.eqns, results), results, program.jaxpr, inliner.constants)


class _Inliner(passes.Inliner):
    """Also opens jfed's matrix products, except those in 16 bits, and leaves out the workarounds for CPUs."""

    def add(self, eqn: JaxprEqn, operands: list) -> list:
        holder = bodies.of(eqn)
        if isinstance(holder, bodies.Cond) and holder.by_platform.keys() - {"cpu", _xla_cpu.KERNELS} == {None}:
            return self.open(holder.by_platform[None], operands[1:], eqn)
        if eqn.primitive.name in ("reshard", "mesh_cast") and not is_sharded(eqn):
            return operands  # on a mesh, `zeros_like` ends in one
        if isinstance(holder, bodies.Call) and (holder.places_arrays or not programs.are_arrays(eqn.invars)):
            return self.append(eqn, operands)
        if operations.kind(eqn) & operations.Kind.MATRIX_PRODUCT and operations.of(eqn).name == eqn.primitive.name:
            if (body := operations.plain_form(eqn)) is not None:
                return self.open(body, operands, eqn)
        return super().add(eqn, operands)


def is_sharded(eqn: JaxprEqn) -> bool:
    """Whether an operation has arrays that are split over explicit axes, whose types an `Evaluation` would lose."""
    avals = [v.aval for v in (*eqn.invars, *eqn.outvars)]
    return any(any(x.sharding.spec) for x in avals if isinstance(x, jax.core.ShapedArray))


def contractions(program: ClosedJaxpr) -> dict[Any, tuple[int, int, int]]:
    """T, P and Q of each product of a program that makes a matrix [P, Q] from factors of its dtype, by its variable."""
    sizes = {}
    for eqn in program.jaxpr.eqns:
        if _is_plain_product(eqn) and _factors.Term(eqn).is_transposed is False:
            sizes[eqn.outvars[0]] = _factors.Term(eqn).sizes
    return sizes  # type: ignore[return-value]


def _is_plain_product(eqn: Any) -> bool:
    if eqn.primitive.name != "dot_general" or not _factors.is_contraction(eqn, {}):
        return False
    return len({v.aval.dtype for v in (*eqn.invars, *eqn.outvars)}) == 1


class Parts(dict):
    """Matrices and `Factors` by their names, from which the methods compute what a program needs of a `Sum`."""

    def product(self, x: jax.Array, matrix: Sum, precision: Any) -> jax.Array:
        """`x @ matrix`, [..., Q] for x [..., P]."""
        einsum, products = functools.partial(jnp.einsum, precision=precision), []
        for value, coefficient in self._terms(matrix):
            if isinstance(value, Factors):
                overlaps = einsum("...p,stp->...st", x, value.left)
                overlaps *= jnp.broadcast_to(coefficient[:, None], overlaps.shape)
                products.append(einsum("...st,stq->...q", overlaps, value.right))
            else:
                products.append(coefficient * einsum("...p,pq->...q", x, value))
        return functools.reduce(operator.add, products)

    def formed(self, matrix: Sum) -> jax.Array:
        """The matrix [P, Q]. If coefficients and factors have an axis of clients in front, it is the sum over that."""
        arrays = []
        for value, coefficient in self._terms(matrix):
            if isinstance(value, Factors):
                left, right, scale = value.left, value.right, coefficient[..., None, None]
                left, right = (scale * left, right) if left.size < right.size else (left, scale * right)
                rows = tuple(range(left.ndim - 1))
                arrays.append(jnp.tensordot(left, right, (rows, rows), precision=value.precision))
            else:
                arrays.append(jnp.sum(coefficient).astype(value.dtype) * value)
        return functools.reduce(operator.add, arrays)

    def is_finite(self, matrix: Sum) -> jax.Array:
        """Whether a bound on the magnitudes in a matrix is finite; [] bool."""
        bounds = []
        for value, coefficient in self._terms(matrix):
            bound = value.bound if isinstance(value, Factors) else jnp.sum(jnp.abs(value))
            bounds.append(jnp.sum(abs(coefficient) * bound))
        return jnp.isfinite(sum(bounds))

    def _terms(self, matrix: Sum) -> list[tuple[Any, Any]]:
        return [(self._oriented(part), coefficient) for part, coefficient in matrix.coefficients().items()]

    def _oriented(self, part: Part) -> Any:
        value = self[part.name]
        if not part.is_transposed:
            return value
        return dataclasses.replace(value, left=value.right, right=value.left) if isinstance(value, Factors) else value.T


class Evaluation:
    """One run of an `opened` program, whose operands and results are arrays or `Sum`s.

    Attributes:
      parts: those of the operands, and the factors of each postponed contraction, named by its variable.
      formed: the names of the parts that some operation has needed as an array.
    """

    def __init__(self, program: ClosedJaxpr, parts: Parts, postponed: Collection[Any] = ()):
        self.parts, self.formed = Parts(parts), set[Hashable]()
        self._program, self._postponed = program, postponed
        self._makers = dataflow.Dataflow.of(program).maker
        self._values: dict[int, Any] = {}  # of the variables and literals that have been read, by their `id`

    def run(self, operands: Sequence[Any]) -> list:
        """The results of the program."""
        results = programs.run(self._program, *operands, rule=self._operation)
        return [x if isinstance(x, Sum) else self.array(x) for x in results]

    def array(self, value: Any) -> Any:
        """Forms a value, unless it is an array."""
        if isinstance(value, _IsFinite):
            return jnp.isfinite(self.array(value.matrix))
        if not isinstance(value, Sum):
            return value
        self.formed |= value.names
        return self.parts.formed(value)

    def _operation(self, eqn: JaxprEqn, operands: list) -> list:
        name = eqn.primitive.name
        if name == "reduce_and" and isinstance(operands[0], _IsFinite) and len(eqn.params["axes"]) == 2:
            return [self.parts.is_finite(operands[0].matrix)]
        operands = [x if isinstance(x, Sum) else self.array(x) for x in operands]
        self._values |= zip(map(id, eqn.invars), operands, strict=True)
        if not any(isinstance(x, Sum) for x in operands):
            is_postponed = any(v in self._postponed for v in eqn.outvars)
            return [self._as_factors(eqn, operands)] if is_postponed else programs.bound(eqn, operands)
        if name == "optimization_barrier":  # of a checkpoint, which is there for the activations
            arrays = iter(jax.lax.optimization_barrier([x for x in operands if not isinstance(x, Sum)]))
            return [x if isinstance(x, Sum) else next(arrays) for x in operands]
        if name == "is_finite":
            return [_IsFinite(operands[0])]
        result = self._product(eqn, operands) if _is_plain_product(eqn) else self._linear(eqn, operands)
        return programs.bound(eqn, list(map(self.array, operands))) if result is None else [result]

    def _as_factors(self, eqn: JaxprEqn, operands: list) -> Sum:
        """A contraction as a new part. If it is not finite, its coefficient is NaN and its factors are zeros."""
        left, right = _factors.factors(_factors.Term(eqn), *operands)
        bound = jnp.sum(jnp.sum(jnp.abs(left), 1) * jnp.sum(jnp.abs(right), 1))
        is_finite = jnp.isfinite(bound)
        arrays = [jnp.where(is_finite, x, 0)[None] for x in (left, right, bound)]
        self.parts[eqn.outvars[0]] = Factors(*arrays, precision=eqn.params["precision"])  # type: ignore[misc]
        return Sum.of(eqn.outvars[0], _nan.where(is_finite, jnp.ones(1, left.dtype), jnp.nan))

    def _product(self, eqn: JaxprEqn, operands: list) -> jax.Array | None:
        """The product of an array and a `Sum` over one axis; None for any other."""
        side = int(isinstance(operands[1], Sum))
        matrix, x, contracted = operands[side], operands[1 - side], eqn.params["dimension_numbers"][0]
        if len(contracted[side]) != 1 or isinstance(x, Sum):
            return None
        if contracted[side][0] == 1:
            matrix = matrix.transposed()
        result = self.parts.product(jnp.moveaxis(x, contracted[1 - side][0], -1), matrix, eqn.params["precision"])
        return result if side == 1 else jnp.moveaxis(result, -1, 0)

    def _linear(self, eqn: Any, operands: list) -> Sum | None:
        """The result of an operation that only changes coefficients; None for any other."""
        name = eqn.primitive.name
        if name == "transpose":
            return operands[0].transposed() if eqn.params["permutation"] == (1, 0) else operands[0]
        matrices = [v for v, x in zip(eqn.invars, operands, strict=True) if isinstance(x, Sum)]
        if len({(v.aval.shape, v.aval.dtype) for v in (*matrices, *eqn.outvars)}) > 1:
            return None
        sums = [Sum() if _factors.is_zero(v, self._makers) else x for v, x in zip(eqn.invars, operands, strict=True)]

        def is_scalar(place: int) -> bool:
            is_array = not isinstance(operands[place], Sum)
            return is_array and _factors.scalar_of(eqn.invars[place], self._makers) is not None

        def scalar(place: int) -> jax.Array:
            variable = _factors.scalar_of(eqn.invars[place], self._makers)
            return jnp.asarray(self._values[id(variable)], variable.aval.dtype).reshape(())

        match name, sums:
            case "convert_element_type" | "copy", [matrix]:
                return matrix
            case "integer_pow", [matrix] if eqn.params["y"] == 1:  # a first moment in optax
                return matrix
            case "neg", [matrix]:
                return -matrix
            case "add" | "add_any", [Sum() as first, Sum() as second]:
                return first + second
            case "sub", [Sum() as first, Sum() as second]:
                return first - second
            case "mul", [_, matrix] if is_scalar(0):
                return matrix.map(lambda coefficient: scalar(0) * coefficient)
            case "mul", [matrix, _] if is_scalar(1):
                return matrix.map(lambda coefficient: coefficient * scalar(1))
            case "div", [matrix, _] if is_scalar(1):
                return matrix.map(lambda coefficient: coefficient / scalar(1))
            case "select_n", [_, Sum() as no, Sum() as yes] if is_scalar(0):
                which, zero = scalar(0), jnp.zeros((), eqn.outvars[0].aval.dtype)
                return yes.map(lambda c: jnp.where(which, c, zero)) + no.map(lambda c: jnp.where(which, zero, c))
        return None
