"""Finds the gradient of one example as sums of outer products, in its traced program.

The last step of a weight's gradient contracts a layer's inputs with its output gradients: a product, a convolution, or
a scatter into the rows of an embedding. A `Term` stops before that step. From the two operands follow the norm of each
example (Goodfellow 2015, arXiv:1510.01799; for sequences Li et al. 2022, arXiv:2110.05679), and the weighted sum over
examples without a second backward pass (Bu et al. 2023, arXiv:2210.00038).

Notation: B examples, T positions of one that are contracted, P and Q numbers of the two factors at a position.
"""

import itertools
import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend.core import JaxprEqn, Literal

from jfed._jax import bodies, operations, programs
from jfed._jax.operations import Kind

# The contractions whose factors are known. A product of jfed is read in its plain form, which is made of these.
_PRODUCT, _CONVOLUTION, _SCATTER = "dot_general", "conv_general_dilated", "scatter-add"
_BITS_OF_DTYPES = {(x.nexp, x.nmant) for x in map(jnp.finfo, ("bfloat16", "float16", "float32", "float64"))}


class Term(NamedTuple):
    """A contraction, whose result is moved into the shape of a weight and multiplied by scalars."""

    eqn: JaxprEqn
    moves: tuple[JaxprEqn, ...] = ()
    scalars: tuple[tuple[Any, str], ...] = ()  # each a variable, and "mul", "div", "if" or "unless"

    @property
    def operands(self) -> list:
        """The two variables that are contracted; the second is a float."""
        return list(self.eqn.invars[-2:])

    @property
    def sizes(self) -> tuple[int, int, int] | None:
        """T, P and Q; P is 1 for the indices of a scatter. None if the result is no sum of outer products."""
        (left, right), params = (x.aval.shape for x in self.operands), self.eqn.params
        if self.eqn.primitive.name == _SCATTER:
            positions = math.prod(left)
        elif self.eqn.primitive.name == _PRODUCT:
            positions = math.prod(left[axis] for axis in params["dimension_numbers"][0][0])
        elif params["batch_group_count"] == 1:
            positions = math.prod(right) // right[params["dimension_numbers"].rhs_spec[0]]
            columns = math.prod(right) // positions
            return positions, self.eqn.outvars[0].aval.size // columns, columns  # type: ignore[attr-defined]
        else:
            return None
        return positions, math.prod(left) // positions, math.prod(right) // positions

    @property
    def is_transposed(self) -> bool | None:
        """Whether the weight is the matrix [Q, P] instead of [P, Q]; None if it is neither."""
        shapes = [eqn.outvars[0].aval.shape for eqn in (self.eqn, *self.moves)]  # type: ignore[attr-defined]
        sizes = self.sizes
        if self.eqn.primitive.name == _CONVOLUTION or sizes is None or any(len(x) != 2 for x in shapes):
            return None
        turns = [eqn.params.get("permutation") == (1, 0) for eqn in self.moves]
        is_kept = all(turn or old == new for turn, (old, new) in zip(turns, itertools.pairwise(shapes), strict=True))
        return sum(turns) % 2 == 1 if is_kept and shapes[0][1] == sizes[2] else None


def terms_of(value: Any, makers: Mapping[Any, JaxprEqn]) -> list[Term] | None:
    """The terms whose sum a variable is, if it is such a sum; `makers` has the operation of each variable."""
    if is_zero(value, makers):
        return []
    eqn = None if isinstance(value, Literal) else makers.get(value)
    if eqn is None or not jnp.issubdtype(value.aval.dtype, jnp.floating) or not value.aval.size:
        return None
    name, operands = eqn.primitive.name, eqn.invars
    if is_contraction(eqn, makers):
        return [Term(eqn)]
    if _only_moves(eqn) and operands[0].aval.size == value.aval.size:  # type: ignore[attr-defined]
        terms = terms_of(operands[0], makers)
        return terms and [term._replace(moves=(*term.moves, eqn)) for term in terms]
    if name in ("add", "add_any") and all(x.aval.shape == value.aval.shape for x in operands):  # type: ignore[attr-defined]
        first, second = (terms_of(x, makers) for x in operands)
        return None if first is None or second is None else first + second
    for whole, scalar, how in _scalings(eqn, makers):
        if (scalar := scalar_of(scalar, makers)) is not None and whole.aval.shape == value.aval.shape:
            terms = terms_of(whole, makers)
            return terms and [term._replace(scalars=(*term.scalars, (scalar, how))) for term in terms]
    return None


def construct_around(value: Any, makers: Mapping[Any, JaxprEqn]) -> str | None:
    """The loop or branch that returns a gradient or a part of it, such as "lax.scan"; None if there is none."""
    open_, seen = [value], set[Any]()
    while open_:
        v = open_.pop()
        if isinstance(v, Literal) or v in seen or v not in makers:
            continue
        seen.add(v)
        if (holder := bodies.of(makers[v])) is not None:
            return holder.construct
        if operations.kind(makers[v]) & (Kind.ELEMENTWISE | Kind.VIEW | Kind.MOVE):
            open_ += [x for x in makers[v].invars if x.aval.size > 1]  # type: ignore[attr-defined]
    return None


def coefficient(term: Term, values: list[jax.Array]) -> jax.Array:
    """The product of a term's scalars, from their values."""
    product = jnp.ones(())
    for (_, how), x in zip(term.scalars, values, strict=True):
        x = jnp.reshape(x, ()).astype(product.dtype)
        product *= {"mul": x, "div": 1 / x, "if": x, "unless": 1 - x}[how]
    return product


def factors(term: Term, left: jax.Array, right: jax.Array) -> tuple[jax.Array, jax.Array]:
    """The operands of one example as [T, P] and [T, Q]; for a scatter the first are the rows [T]."""
    sizes, params = term.sizes, term.eqn.params
    assert sizes is not None
    if term.eqn.primitive.name == _SCATTER:
        rows = left.reshape(-1)
        is_inside = (rows >= 0) & (rows < term.eqn.invars[0].aval.shape[0])  # type: ignore[attr-defined]
        return rows, jnp.where(is_inside[:, None], right.reshape(sizes[0], -1), 0)
    if term.eqn.primitive.name == _CONVOLUTION:
        outputs, *contracted = params["dimension_numbers"].rhs_spec
        return _patches(term.eqn, left), right.transpose(*contracted, outputs).reshape(sizes[0], -1)
    pairs = zip((left, right), params["dimension_numbers"][0], strict=True)
    left, right = (jnp.moveaxis(x, axes, range(len(axes))).reshape(sizes[0], -1) for x, axes in pairs)
    return left, right


def contracted(term: Term, left: jax.Array, right: jax.Array) -> jax.Array:
    """The sum of a term over examples, without its scalars, from operands [B, ...], in the shape of the weight."""
    params = term.eqn.params
    if term.eqn.primitive.name == _SCATTER:
        table = term.eqn.invars[0].aval.shape  # type: ignore[attr-defined]
        rows, values = left.reshape(-1), right.reshape(left.size, *table[1:])
        total = jnp.zeros(table, right.dtype).at[jnp.where(rows < 0, table[0], rows)].add(values, mode="drop")
    elif term.eqn.primitive.name == _PRODUCT:
        axes = tuple((0, *(axis + 1 for axis in own)) for own in params["dimension_numbers"][0])
        total = lax.dot_general(left, right, (axes, ((), ())), precision="highest")  # type: ignore[arg-type]
    else:
        numbers = params["dimension_numbers"]
        operands = _merged(left, numbers.lhs_spec[1]), _merged(right, numbers.rhs_spec[1])
        named = ("window_strides", "padding", "lhs_dilation", "rhs_dilation", "dimension_numbers", "batch_group_count")
        total = lax.conv_general_dilated(*operands, **{name: params[name] for name in named}, precision="highest")
    for eqn in term.moves:
        if not operations.kind(eqn) & Kind.ELEMENTWISE:  # the sum keeps all its digits
            (total,) = programs.bound(eqn, [total])
    return total


def is_contraction(eqn: JaxprEqn, makers: Mapping[Any, JaxprEqn]) -> bool:
    """Whether an operation may be that of a `Term`."""
    name, params = eqn.primitive.name, eqn.params
    if name not in (_PRODUCT, _CONVOLUTION, _SCATTER) or not all(x.aval.size for x in eqn.invars):  # type: ignore[attr-defined]
        return False
    if name != _SCATTER:
        are_floats = all(jnp.issubdtype(x.aval.dtype, jnp.floating) for x in eqn.invars)  # type: ignore[attr-defined]
        return are_floats and (
            not params["dimension_numbers"][1][0] if name == _PRODUCT else params["feature_group_count"] == 1
        )
    (table, rows, values), numbers = (x.aval.shape for x in eqn.invars), params["dimension_numbers"]  # type: ignore[attr-defined]
    return (
        is_zero(eqn.invars[0], makers)
        and numbers[:3] == (tuple(range(len(rows) - 1, len(values))), (0,), (0,))
        and not numbers.operand_batching_dims
        and values == (*rows[:-1], *table[1:])
        and params["mode"] != lax.GatherScatterMode.CLIP
    )


def _only_moves(eqn: JaxprEqn) -> bool:
    """Whether an operation is a view, or rounds as a cast does. A coarser rounding belongs to the model."""
    if eqn.primitive.name == "reduce_precision":
        return (eqn.params["exponent_bits"], eqn.params["mantissa_bits"]) in _BITS_OF_DTYPES
    return bool(operations.kind(eqn) & Kind.VIEW)


def _scalings(eqn: JaxprEqn, makers: Mapping[Any, JaxprEqn]) -> list[tuple[Any, Any, str]]:
    """The ways in which an operation may multiply one operand by another."""
    name, operands = eqn.primitive.name, eqn.invars
    if name == "mul":
        return [(operands[0], operands[1], name), (operands[1], operands[0], name)]
    if name == "div":
        return [(operands[0], operands[1], name)]
    if name == "select_n" and len(operands) == 3:
        ways = (operands[2], operands[1], "if"), (operands[1], operands[2], "unless")
        return [(whole, operands[0], how) for whole, other, how in ways if is_zero(other, makers)]
    return []


def scalar_of(value: Any, makers: Mapping[Any, JaxprEqn]) -> Any:
    """The single number that a variable repeats, or None."""
    eqn = None if isinstance(value, Literal) else makers.get(value)
    if eqn is not None and eqn.primitive.name == "broadcast_in_dim":
        return scalar_of(eqn.invars[0], makers)
    return value if value.aval.size == 1 else None


def is_zero(value: Any, makers: Mapping[Any, JaxprEqn]) -> bool:
    """Whether a variable repeats the literal 0."""
    if isinstance(value, Literal):
        return not np.any(value.val)
    eqn = makers.get(value)
    return eqn is not None and _only_moves(eqn) and is_zero(eqn.invars[0], makers)


def _merged(x: jax.Array, axis: int) -> jax.Array:
    """Moves the examples of an operand [B, ...] into one of its own axes."""
    moved = jnp.moveaxis(x, 0, axis)
    return moved.reshape(*moved.shape[:axis], -1, *moved.shape[axis + 2 :])


def _patches(eqn: JaxprEqn, left: jax.Array) -> jax.Array:
    """What each position of the second operand of a convolution meets in the first, [T, P]."""
    params, (lhs_spec, rhs_spec, out_spec) = eqn.params, eqn.params["dimension_numbers"]
    window = [eqn.invars[1].aval.shape[axis] for axis in rhs_spec[2:]]  # type: ignore[attr-defined]
    taps = [eqn.outvars[0].aval.shape[axis] for axis in out_spec[2:]]  # type: ignore[attr-defined]
    x = left.transpose(*lhs_spec[1:], lhs_spec[0])
    padding = [(*ends, apart - 1) for ends, apart in zip(params["padding"], params["lhs_dilation"], strict=True)]
    x = lax.pad(x, jnp.zeros((), x.dtype), [(0, 0, 0), *padding, (0, 0, 0)])

    def of_tap(tap: tuple[int, ...]) -> jax.Array:
        each = zip(tap, params["window_strides"], window, params["rhs_dilation"], strict=True)
        ranges = [slice(i * stride, i * stride + (size - 1) * apart + 1, apart) for i, stride, size, apart in each]
        return lax.slice(
            x,
            [0, *(r.start for r in ranges), 0],
            [len(x), *(r.stop for r in ranges), x.shape[-1]],
            [1, *(r.step for r in ranges), 1],
        )

    patches = jnp.concatenate([of_tap(tap) for tap in itertools.product(*map(range, taps))], -1)
    return patches.reshape(-1, patches.shape[-1])
