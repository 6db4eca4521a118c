"""Frozen matrices of 8 or 4 bits, which qwix quantises. Each is unpacked only while a product needs it.

Every 64 inputs of an output share a scale, which is set by their largest magnitude. Codes of 8 bits are integers; those
of 4 bits are NF4's quantiles of a normal distribution.

Source: Dettmers et al. 2023 (QLoRA, arXiv:2305.14314), without its second quantisation of the scales.

Notation: a matrix has m inputs and n outputs, and is applied to N rows.
"""

import dataclasses
import functools
import math
from typing import Any

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._host import _machine
from jfed.core import Tree

FROZEN = (
    "the matrices quantised by pretrained(bits=...) are frozen; train models.lora(model, params) instead, or load the "
    "model without bits=."
)

_TYPES = {8: "int8", 4: "nf4"}
_GROUP = 64


@functools.partial(jax.tree_util.register_dataclass, data_fields=["codes", "scales"], meta_fields=["bits", "dtype"])
@dataclasses.dataclass(frozen=True)
class Quantised:
    """A quantised matrix [m, n]."""

    codes: jax.Array  # [m, n] int8, or [m / 2, n] uint8 with rows 2 i and 2 i + 1 in each byte
    scales: jax.Array  # [m / 64, n] float32
    bits: int
    dtype: Any  # of the matrix that it stands for

    ndim = 2

    @property
    def shape(self) -> tuple[int, int]:
        """(m, n)."""
        return self.codes.shape[0] * 8 // self.bits, self.codes.shape[1]


def is_quantised(node: Any) -> bool:
    """Whether a node of a tree is a quantised matrix."""
    return isinstance(node, Quantised)


def by_path(params: Tree) -> dict[str, Any]:
    """The arrays of a model by their paths; a quantised matrix is one of them."""
    return tree.by_path(params, is_quantised)


def check(bits: int | None) -> None:
    """Raises a `ValueError` unless matrices can be given so many bits."""
    if bits not in (None, *_TYPES):
        raise ValueError(
            f"pretrained(bits={bits!r}): bits must be 8 or 4. For 16 bits, pass dtype=jnp.bfloat16 instead."
        )
    if bits:
        _qwix()


def group_of(inputs: int) -> int:
    """How many inputs of a matrix share a scale."""
    return math.gcd(inputs, _GROUP)


@functools.partial(jax.jit, static_argnums=(1, 2))
def quantised(matrix: jax.Array, bits: int, dtype: Any) -> Quantised:
    """Quantises a matrix of a model that computes in `dtype`."""
    if bits == 4 and len(matrix) % 2:
        raise ValueError(
            "pretrained(bits=4): 4-bit quantisation needs an even input dimension, but a matrix of this model has "
            f"{len(matrix)} inputs. Use bits=8."
        )
    groups = {0: group_of(len(matrix))}
    found = _qwix().quantize(matrix.astype(jnp.float32), _TYPES[bits], channelwise_axes=[1], tiled_axes=groups)
    codes = found.qvalue
    if bits == 4:  # numpy and some devices give each uint4 a whole byte
        codes = codes.astype(jnp.uint8)
        codes = codes[::2] | (codes[1::2] << 4)
    return Quantised(codes, found.scale.astype(jnp.float32), bits, jnp.dtype(dtype))


def unpacked(matrix: Any) -> jax.Array:
    """The matrix that a quantised one stands for; any other array stays as it is."""
    if not is_quantised(matrix):
        return matrix
    codes, qwix = matrix.codes, _qwix()
    if matrix.bits == 4:
        shifts = jnp.array([0, 4], jnp.uint8)[None, :, None]
        codes = ((codes[:, None] >> shifts) & 15).reshape(matrix.shape)
    return qwix.dequantize(qwix.QArray(codes, matrix.scales, qtype=_TYPES[matrix.bits])).astype(matrix.dtype)


def product(x: jax.Array, matrix: Quantised) -> jax.Array:
    """Computes x W in float32, [N, m] -> [N, n]. Its gradient unpacks W again, instead of keeping it."""
    return _product(x.astype(matrix.dtype), dataclasses.replace(matrix, scales=_untrained(matrix.scales)))


@jax.custom_jvp
def _untrained(scales: jax.Array) -> jax.Array:
    return scales


@_untrained.defjvp
def _refuse(primals: tuple, tangents: tuple) -> tuple:
    raise ValueError(f"jfed cannot compute a gradient of the whole model: {FROZEN}")


@jax.custom_vjp
def _product(x: jax.Array, matrix: Quantised) -> jax.Array:
    return _contracted("Nm,mn->Nn", x, matrix)


def _forward(x: jax.Array, matrix: Quantised) -> tuple[jax.Array, Quantised]:
    return _contracted("Nm,mn->Nn", x, matrix), matrix


def _backward(matrix: Quantised, cotangent: jax.Array) -> tuple[jax.Array, None]:
    return _contracted("Nn,mn->Nm", cotangent.astype(matrix.dtype), matrix).astype(matrix.dtype), None


_product.defvjp(_forward, _backward)


def _contracted(formula: str, x: jax.Array, matrix: Quantised) -> jax.Array:
    # The matrix waits for x. Else XLA may unpack all matrices at once, before the loop over local steps.
    matrix, _ = jax.lax.optimization_barrier((matrix, jax.lax.stop_gradient(x)))
    return jnp.einsum(formula, x, unpacked(matrix), preferred_element_type=jnp.float32)


def _qwix() -> Any:
    return _machine.optional("qwix", "quantised")
