"""Compresses numbers to floating-point formats of fewer bits.

Notation: omega of E|C(x) - x|^2 <= omega |x|^2.
"""

from typing import Literal

import jax
import jax.numpy as jnp
import optax
from jax import lax

from jfed._base import _origins
from jfed._host import _machine
from jfed.compress import _groups, _sharded
from jfed.compress._encoded import Bound
from jfed.compress._groups import Per
from jfed.compress.message import Decoder, Encoded, Source, decode, nodes, operator

_EIGHT = {"float8_e4m3fn": 448.0, "float8_e5m2": 57344.0}  # their largest finite numbers


@_origins.recorded
def low_precision(
    dtype: Literal["bfloat16", "float16", "float8_e4m3fn", "float8_e5m2"], *, per: Per = None
) -> optax.GradientTransformationExtraArgs:
    """Rounds numbers to the nearest one of a 16-bit or 8-bit floating-point format.

    The 8-bit formats and float16 have a small range. Therefore each group is first scaled to fill it, and the scale is
    sent (Micikevicius et al. 2022, arXiv:2209.05433). bfloat16 has the range of float32 and needs no scale.

    Guarantees:
      * Numbers are sent as unsigned integers of the same width, since collectives may widen small floats.
      * 0 stays 0, and a number x changes by at most |x| / 16 (float8_e5m2: |x| / 8), or by the format's smallest number
        times the scale.
      * A NaN stays a NaN; in the 8-bit formats and float16 its whole group becomes NaN.

    On the wire: 16 or 8 bits a number, and 32 a group with a scale.

    `per` gives groups a scale of their own, see `quantize`.
    """
    _groups.check("low_precision", per)
    largest = _EIGHT | {"float16": 65504.0, "bfloat16": None}
    if (dtype := getattr(dtype, "__name__", str(dtype))) not in largest:  # type: ignore[assignment]
        raise ValueError(f"low_precision(dtype={dtype!r}): it must be one of {list(largest)}.")
    top, unsigned = largest[dtype], jnp.uint8 if dtype in _EIGHT else jnp.uint16

    def encode(x: jax.Array, source: Source) -> Encoded:
        grouped = source.keeps_axes and _groups.in_groups(x.astype(jnp.float32), per)
        y, rest = grouped[0] if grouped else x.reshape(-1).astype(jnp.float32), {}
        if top is not None and grouped:
            rest["scale"] = _filling(jnp.max(jnp.abs(y), grouped[1], keepdims=True), top)
            y = y / rest["scale"]
        elif top is not None:
            rest["scale"] = _scale(y, x, per, top)
            y = y / _spread(rest["scale"], x, per)
        codes = lax.bitcast_convert_type(y.astype(dtype), unsigned)
        if _machine.on_accelerator():  # whose compiler drops a cast and the cast back, and so would round nothing
            codes = lax.optimization_barrier(codes)
        rest["codes"] = _groups.Unpacked(codes.reshape(x.shape)) if grouped else codes
        settings = (x.shape, jnp.dtype(x.dtype).name, per, dtype)
        underflow = 0.0 if top is None else float(jnp.finfo(dtype).smallest_subnormal) / (2 * top)
        bound = Bound((float(jnp.finfo(dtype).eps) / 2) ** 2 + _groups.size(x, per) * underflow**2)
        return Encoded({}, rest, Decoder("low_precision", _float, settings, contraction=True, linear=False), bound)

    return _sharded.rounding(operator("low_precision", encode))


@_origins.recorded
def e3m0(*, per: Per = None) -> optax.GradientTransformationExtraArgs:
    """Rounds numbers to floats of 4 bits, a sign and three bits of exponent, the format of Streaming DiLoCo.

    Each group is divided by its largest magnitude, which is sent. A number then becomes the nearest of 0 and of plus or
    minus 1, 1/2, ..., 1/64. The paper (Douillard et al. 2025, arXiv:2501.18512) does not say how it scales numbers,
    so this scaling is jfed's own.

    Guarantees:
      * 0 stays 0, and a number x changes by at most |x| / 3 or 1/128 of the largest: a contraction.
      * A group decodes to numbers that are not finite if it contains one.

    On the wire: 4 bits a number, and 32 a group. `per` sets the groups, see `quantize`.

    >>> from jfed.compress import decode
    >>> print(decode(e3m0().update(jnp.array([8.0, -2.9, 0.05]), optax.EmptyState())[0]))
    [ 8. -2.  0.]
    """
    _groups.check("e3m0", per)

    def code(y: jax.Array, s: dict[str, jax.Array], noise: None) -> jax.Array:
        bounds = [2.0**-7, *(1.5 * 2.0**-i for i in range(6, 0, -1))]
        exponent = sum((jnp.abs(y) > bound * s["scale"]).astype(jnp.uint8) for bound in bounds)
        return exponent + 8 * (y < 0).astype(jnp.uint8)

    def encode(x: jax.Array, source: Source) -> Encoded:
        coded = _groups.encode(
            x,
            per,
            4,
            lambda y, axis: {"scale": jnp.max(jnp.abs(y), axis, keepdims=True)},
            code,
            keeps_axes=source.keeps_axes,
        )
        settings = (x.shape, jnp.dtype(x.dtype).name, per)
        d = _groups.size(x, per)
        bound = Bound(min(1 / 9 + d / 128**2, 1 - 1 / d))
        return Encoded({}, coded, Decoder("e3m0", _four_bits, settings, True, False, _groups.packed(x, per, 4)), bound)

    return _sharded.rounding(operator("e3m0", encode))


@_origins.recorded
def natural() -> optax.GradientTransformationExtraArgs:
    """Rounds numbers at random to the power of two above or below (natural compression).

    Source: Horvath et al. 2022 (arXiv:1905.10988).

    Guarantees:
      * Unbiased, with omega = 1/8; zeros and powers of two are sent exactly.
      * A NaN and an infinity decode to an infinity, and so may a number above 2^127.

    On the wire: 9 bits a number, its sign and exponent.
    """

    def encode(x: jax.Array, source: Source) -> Encoded:
        flat = (x if source.keeps_axes else x.reshape(-1)).astype(jnp.float32)
        bits = lax.bitcast_convert_type(flat, jnp.uint32)
        # Adding a random mantissa carries into the exponent with the probability of rounding up.
        draw = (source.noise(flat.shape) * 2**23).astype(jnp.uint32)
        exponent = jnp.minimum(((bits & 0x7FFFFFFF) + draw) >> 23, 255)
        signs = _groups.encode(
            flat,
            None,
            1,
            lambda y, axis: {},
            lambda y, s, noise: (y < 0).astype(jnp.uint8),
            keeps_axes=source.keeps_axes,
        )
        rest = {"signs": signs["codes"], "exponents": exponent.astype(jnp.uint8)}
        settings = (x.shape, jnp.dtype(x.dtype).name)
        packed = (("signs", _groups.packed(flat, None, 1)[0][1]),)
        return Encoded({}, rest, Decoder("natural", _power, settings, True, False, packed), Bound(1 / 8, unbiased=True))

    return _sharded.rounding(operator("natural", encode, draws=True))


def format_of(node: Encoded) -> str | None:
    """The dtype to which a node casts its array, with at most one scale; None for any other message.

    A user's cast is known by its message: a single array with as many numbers as it decodes to.
    """
    if node.decoder.function is _float:
        *_, per, dtype = node.decoder.settings
        return dtype if per is None or "scale" not in node.rest else None
    arrays = jax.tree.leaves(node)
    if len(arrays) != 1 or nodes(node.payload):
        return None
    decoded = jax.eval_shape(decode, node)
    is_cast = isinstance(decoded, jax.ShapeDtypeStruct) and decoded.size == arrays[0].size
    return arrays[0].dtype.name if is_cast else None


def _scale(flat: jax.Array, x: jax.Array, per: Per, top: float) -> jax.Array:
    b = _groups.size(x, per)
    padded = jnp.pad(jnp.abs(flat), (0, -flat.size % b))
    return _filling(jnp.max(padded.reshape(-1, b), axis=1), top)


def _filling(largest: jax.Array, top: float) -> jax.Array:
    """Returns the scale with which the largest magnitude becomes `top`."""
    # A subnormal scale may be flushed to 0, and nothing would be finite after a division by it.
    return jnp.where(largest == 0, 1, jnp.maximum(largest / top, jnp.finfo(jnp.float32).tiny))


def _spread(scale: jax.Array, x, per: Per) -> jax.Array:
    """Returns the scale of each number."""
    b, d = _groups.size(x, per), x.size
    return scale[0] if per is None else jnp.repeat(scale, b, total_repeat_length=scale.size * b)[:d]


def _float(payload, rest, shape, dtype, per, kind):
    def floats(codes):
        return lax.bitcast_convert_type(codes, jnp.dtype(kind)).astype(jnp.float32)

    if isinstance(rest["codes"], _groups.Unpacked):
        return _groups.decode(rest, lambda c, s: floats(c) * s.get("scale", 1), shape, dtype, per, jnp.finfo(kind).bits)
    flat = floats(rest["codes"])
    if "scale" in rest:
        flat = flat * _spread(rest["scale"], jax.ShapeDtypeStruct(shape, jnp.float32), per)
    return flat.reshape(shape).astype(dtype)


def _four_bits(payload, rest, shape, dtype, per):
    levels = jnp.array([sign * 2.0 ** (i - 7) * (i > 0) for sign in (1, -1) for i in range(8)], jnp.float32)
    return _groups.decode(rest, lambda c, s: s["scale"] * levels[c], shape, dtype, per, 4)


def _power(payload, rest, shape, dtype):
    flat = lax.bitcast_convert_type(rest["exponents"].astype(jnp.uint32) << 23, jnp.float32)
    signs = _groups.decode(
        {"codes": rest["signs"]}, lambda c, s: 1 - 2 * c.astype(jnp.float32), flat.shape, "float32", None, 1
    )
    return (flat * signs).reshape(shape).astype(dtype)
