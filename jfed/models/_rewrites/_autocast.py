"""Computes the matrix products and convolutions of any function, and of its derivatives, from 16-bit operands.

Each product P of the traced function becomes one primitive with the same types outside, whose derivatives are again
such primitives. All other operations stay as they are. In float16 it computes

    P(a, b) = P(half(s a), half(t b)) / s / t

where the powers of two s and t bring the Euclidean norms of a and b into [120, 240). By the Cauchy-Schwarz inequality
no sum then exceeds 240^2, which float16 holds. In a backward pass one operand is a gradient, so this is loss scaling
(Micikevicius et al. 2017, arXiv:1710.03740) with a scale for each product, and without state. Under `vmap` each client
or example has its own scales. Bfloat16 has the range of float32, and is not scaled.

A matrix product that sums nothing, such as positions times frequencies, is an elementwise multiplication: 16 bits would
save no time, and bfloat16 cannot tell position 256 from 257. It gets the highest precision instead. Its derivatives,
which do sum, inherit that, and an accelerator does not round them by default either.

A CPU rounds as an accelerator does, and multiplies in float32.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.custom_derivatives import SymbolicZero
from jax.extend.core import ClosedJaxpr, JaxprEqn, Primitive, jaxpr_as_fun
from jax.interpreters import ad, batching, mlir

from jfed._base import _tracing
from jfed._gpu import rewriting
from jfed._jax import bodies, operations, passes, programs
from jfed._jax.axes import Operation
from jfed._jax.operations import Kind
from jfed.core import Tree
from jfed.models import conv

# Those that `half_product` can stand for. Any other product of jfed is replaced by its plain form.
_PRODUCTS = {p.name: p for p in (jax.lax.dot_general_p, jax.lax.conv_general_dilated_p, *conv.PRIMITIVES)}
_NORM = 240.0  # its square leaves room for rounding below 65504


class Narrow(NamedTuple):
    """Which results of a matrix product a b are rounded to 16 bits. A GPU's kernel then writes half as many bytes."""

    result: bool = False
    gradients: tuple[bool, bool] = (False, False)  # by a and by b


_WIDE = Narrow()


class Product(NamedTuple):
    """The static properties of a product in 16 bits."""

    name: str  # of the primitive that it stands for
    settings: tuple[tuple[str, Any], ...]  # the parameters of that
    dtype: str
    in_axes: tuple[tuple[int | None, ...], ...] = ()  # of each `vmap` around it, the outermost first
    narrow: Narrow = _WIDE


def autocast(function: Callable[..., Tree], dtype: str, narrow: Narrow = _WIDE) -> Callable[..., Tree]:
    """Returns a function whose products have operands of `dtype`, unless they state a precision or sum nothing."""

    def run(program: ClosedJaxpr) -> list[jax.Array]:
        return jaxpr_as_fun(passes.rewrite(program, functools.partial(_operation, dtype, narrow)))()

    def autocast_fn(*args: Any, **kwargs: Any) -> Tree:
        # A global default of the precision would look like a layer's own choice.
        with jax.default_matmul_precision(None), _tracing.changed(products_in=dtype):
            return programs.computed_by(run, functools.partial(function, *args, **kwargs), always=True)

    return autocast_fn


def _operation(dtype: str, narrow: Narrow, eqn: JaxprEqn) -> JaxprEqn:
    name = eqn.primitive.name
    if _is_eligible(eqn):
        if name not in _PRODUCTS and eqn.primitive is not _half:
            plain: Any = operations.plain(eqn)
            return passes.as_call(eqn, jax.jit(autocast(functools.partial(plain, **eqn.params), dtype)))
        if _sums_nothing(eqn):
            return eqn.replace(params=eqn.params | {"precision": (jax.lax.Precision.HIGHEST,) * 2})
        product = eqn.params.get("product") or Product(name, tuple(eqn.params.items()), dtype, narrow=narrow)
        return eqn.replace(primitive=_half, params={"product": product._replace(dtype=dtype)})
    call = bodies.of(eqn)
    if isinstance(call, bodies.CustomDerivative) and any(map(_is_eligible, bodies.equations(call.body.jaxpr))):
        return passes.as_call(eqn, jax.jit(_with_own_derivative(eqn, call, dtype)))
    return eqn


def _is_eligible(eqn: JaxprEqn) -> bool:
    can_be_replaced = eqn.primitive.name in _PRODUCTS or operations.plain(eqn) is not None
    if not (operations.kind(eqn) & Kind.PRODUCT and can_be_replaced):
        return False
    precision = eqn.params["window"].precision if "window" in eqn.params else eqn.params.get("precision")
    operands: list[Any] = [v.aval for v in eqn.invars]
    is_default = precision in (None, "default", (jax.lax.Precision.DEFAULT,) * 2)
    return is_default and all(x.dtype in (jnp.float32, jnp.bfloat16, jnp.float16) for x in operands)


def _sums_nothing(eqn: JaxprEqn) -> bool:
    """Whether an operation is a matrix product whose contracted axes, if it has any, are all of size 1."""
    if eqn.primitive is not jax.lax.dot_general_p:
        return False
    (contracted, _), _ = eqn.params["dimension_numbers"]
    left: Any = eqn.invars[0].aval
    return all(left.shape[axis] == 1 for axis in contracted)


def _with_own_derivative(eqn: JaxprEqn, call: bodies.CustomDerivative, dtype: str) -> Callable:
    """The function of a `custom_jvp` or `custom_vjp`, with 16-bit products in its rule too."""

    def of_some(values: Sequence, varies: Sequence[bool]) -> tuple[Callable, list]:
        def function(some: list) -> list:
            return programs.bound(eqn, [old if new is None else new for old, new in zip(values, some, strict=True)])

        return function, [x if flag else None for x, flag in zip(values, varies, strict=True)]

    def jvp(primals: tuple, tangents: tuple) -> tuple:
        given = [None if isinstance(x, SymbolicZero) else x for x in tangents]
        function, some = of_some(primals, [x is not None for x in given])
        return jax.jvp(function, (some,), (given,))

    def forward(*primals: Any) -> tuple:
        return jax.vjp(*of_some([x.value for x in primals], [x.perturbed for x in primals]))

    def backward(pull: Callable, cotangents: list) -> tuple:
        filled = [ad.zeros_like_aval(x.aval) if isinstance(x, SymbolicZero) else x for x in cotangents]
        return tuple(pull(filled)[0])

    primal = autocast(jaxpr_as_fun(call.body), dtype)
    if isinstance(call, bodies.CustomJvp):
        with_jvp = jax.custom_jvp(primal)
        with_jvp.defjvp(autocast(jvp, dtype), symbolic_zeros=True)
        return with_jvp
    with_vjp = jax.custom_vjp(primal)
    with_vjp.defvjp(autocast(forward, dtype), autocast(backward, dtype), symbolic_zeros=True)
    return with_vjp


# The primitive.


def _plain(a: jax.Array, b: jax.Array, product: Product, result: Any = None) -> jax.Array:
    """The product that the model asked for, or the same with another dtype of its result."""
    settings = dict(product.settings)
    if result is not None and "preferred_element_type" in settings:
        settings["preferred_element_type"] = jnp.dtype(result)
    return _PRODUCTS[product.name].bind(a, b, **settings)


def _scale(x: jax.Array) -> jax.Array:
    """The power of two that brings the norm of the finite entries to at least half of `_NORM`, and below it."""
    squares = jnp.sum(jnp.square(jnp.where(jnp.isfinite(x), x, 0)))
    vanished = max(x.size, 1) * float(jnp.finfo(jnp.float32).tiny)  # squares that are too small for float32
    bits = jax.lax.bitcast_convert_type(_NORM * jax.lax.rsqrt(squares + vanished), jnp.int32)
    return jax.lax.bitcast_convert_type(bits >> 23 << 23, jnp.float32)  # without the mantissa


def _rounded(x: jax.Array, dtype: Any) -> jax.Array:
    """Rounds float32 to the numbers of a dtype; a compiler may drop a cast there and back."""
    info = jnp.finfo(dtype)
    normal = jax.lax.reduce_precision(x, info.nexp, info.nmant)
    if info.dtype != jnp.float16:
        return normal
    least = float(info.smallest_subnormal)
    return jnp.where(jnp.abs(x) < float(info.tiny), jnp.round(x / least) * least, normal)


def _in_16_bits(a: jax.Array, b: jax.Array, product: Product, *, emulated: bool) -> jax.Array:
    if _tracing.now().is_probe:
        return _plain(a, b, product)
    dtype = dict(product.settings).get("preferred_element_type") or jnp.result_type(a, b)
    is_wide = product.name == "dot_general" and not product.narrow.result  # cuDNN returns the dtype of its operands
    result = "float32" if is_wide else product.dtype

    def multiplied(a: jax.Array, b: jax.Array) -> jax.Array:
        if emulated:
            return _rounded(_plain(_rounded(a, product.dtype), _rounded(b, product.dtype), product, "float32"), result)
        return _plain(a.astype(product.dtype), b.astype(product.dtype), product, result).astype(jnp.float32)

    a, b = jnp.asarray(a, jnp.float32), jnp.asarray(b, jnp.float32)
    if product.dtype == "bfloat16":
        return multiplied(a, b).astype(dtype)
    s, t = _scale(a), _scale(b)
    return (multiplied(s * a, t * b) * ((1 / s) * (1 / t))).astype(dtype)


def _mapped(way: Callable, **options: Any) -> Callable:
    """Extends a way to compute one product to the `vmap`s around it."""

    def mapped_fn(a: jax.Array, b: jax.Array, *, product: Product) -> jax.Array:
        function: Callable = functools.partial(way, product=product, **options)
        for in_axes in reversed(product.in_axes):
            function = jax.vmap(function, in_axes)
        return function(a, b)

    return mapped_fn


def _batch(operands: tuple, axes: tuple, *, product: Product) -> tuple[jax.Array, int]:
    return _half.bind(*operands, product=product._replace(in_axes=(tuple(axes), *product.in_axes))), 0


def _abstract(a: Any, b: Any, *, product: Product) -> Any:
    return jax.make_jaxpr(functools.partial(_mapped(_plain), product=product))(a, b).out_avals[0]


def _transpose(operand: int, cotangent: jax.Array, a: Any, b: Any, *, product: Product) -> jax.Array:
    """The gradient by one operand: that of the plain product, with 16-bit products in it."""
    zeros = ad.zeros_like_aval((a, b)[operand].aval)  # only its type is known
    a, b = (zeros, b) if operand == 0 else (a, zeros)
    if product.in_axes:
        in_axes, *inner = product.in_axes
        one = functools.partial(_transpose, operand, product=product._replace(in_axes=tuple(inner)))
        each = jax.vmap(one, (0, *in_axes))(cotangent, a, b)
        axis = in_axes[operand]
        return each.sum(0) if axis is None else jnp.moveaxis(each, 0, axis)

    def linear(x: jax.Array) -> jax.Array:
        return _plain(x, b, product) if operand == 0 else _plain(a, x, product)

    narrow = Narrow(result=product.narrow.gradients[operand])
    return autocast(jax.linear_transpose(linear, zeros), product.dtype, narrow)(cotangent)[0]


def _stands_for(operation: Operation) -> Operation:
    product = operation.params["product"]
    return Operation(product.name, dict(product.settings), operation.shapes, is_mapped=bool(product.in_axes))


def _rounds_to(parameters: Mapping) -> str | None:
    """Float16 has none, since its scale depends on the whole operand."""
    return "bfloat16" if parameters["product"].dtype == "bfloat16" else None


def _multiplies_in(parameters: Mapping) -> str:
    return parameters["product"].dtype


_half = Primitive("half_product")
_half.def_impl(_mapped(_in_16_bits, emulated=True))  # outside a compiled program
_half.def_abstract_eval(_abstract)
batching.primitive_batchers[_half] = _batch
ad.defbilinear(_half, functools.partial(_transpose, 0), functools.partial(_transpose, 1))
_natively = _mapped(_in_16_bits, emulated=False)
mlir.register_lowering(_half, mlir.lower_fun(_natively, multiple_results=False))
operations.declare(
    _half,
    operations.Row(
        plain=_half.impl,
        stands_for=_stands_for,
        rounds_to=_rounds_to,
        multiplies_in=_multiplies_in,
        on_accelerators=_natively,
    ),
)
rewriting.register(_half)
mlir.register_lowering(_half, mlir.lower_fun(_half.impl, multiple_results=False), platform="cpu")
