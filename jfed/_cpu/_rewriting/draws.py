"""Lets a kernel draw the random bits of dropout and of noise; they are those that JAX draws."""

import math
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from jfed._cpu import _kernels
from jfed._cpu._rewriting.views import Shape

PRIMITIVE = "random_bits"

_FEWEST = 2**12  # numbers of a key


def replacement(eqn: Any) -> Callable | None:
    """The function that takes the place of `PRIMITIVE`; None unless it draws many words by JAX's default generator."""
    keys, count = eqn.invars[0].aval, math.prod(eqn.params["shape"])
    is_default = jax.config.jax_threefry_partitionable and keys.dtype == _threefry()
    is_whole = not any(eqn.outvars[0].aval.sharding.spec)
    is_many = keys.size > 0 and _FEWEST <= count < 2**32
    is_wanted = is_default and is_whole and is_many and eqn.params["bit_width"] == 32
    return _bits if is_wanted and _kernels.is_available("float32") else None


def _threefry() -> Any:
    return jax.eval_shape(lambda: jax.random.key(0, impl="threefry2x32")).dtype


def _bits(keys: jax.Array, *, shape: Shape, **_: Any) -> jax.Array:
    result = jax.ShapeDtypeStruct((keys.size, math.prod(shape)), np.uint32)
    draw = jax.ffi.ffi_call(_kernels.target(PRIMITIVE, "float32"), result)
    return draw(jax.random.key_data(keys).reshape(-1, 2)).reshape(*keys.shape, *shape)
