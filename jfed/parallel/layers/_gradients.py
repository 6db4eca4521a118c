"""Lets a layer that communicates have a backward pass of its own."""

import functools
from collections.abc import Callable

import jax
from jax import lax

from jfed import _reverse
from jfed._base._axis import as_varying, names_of, vary_alike
from jfed._jax import compatibility
from jfed.core import Tree


def with_gradient(forward: Callable, backward: Callable, *arrays: jax.Array, axis_name: str | None) -> jax.Array:
    """Calls a function that communicates along an axis and has its own gradient, as `jax.custom_vjp` does.

    Args:
      forward: `(*arrays, axis_name) -> (result, residuals)`.
      backward: `(residuals, cotangent, axis_name) -> gradients`, one for each array.
      *arrays: the arguments. They get one varying type, so that JAX sums the gradient of one that devices share.
      axis_name: None for one device.

    Returns:
      The result.
    """
    sizes = {} if axis_name is None else {name: lax.axis_size(name) for name in names_of(axis_name)}

    def on_axis(rule: Callable, *operands: Tree) -> Tree:
        with compatibility.naming(sizes):
            return rule(*operands, axis_name)

    function = jax.custom_vjp(lambda *arrays: forward(*arrays, axis_name)[0])
    function.defvjp(functools.partial(on_axis, forward), functools.partial(on_axis, backward))
    typed = vary_alike(*(arrays if axis_name is None else as_varying(arrays, axis_name)))
    return _reverse.in_both_modes(lambda: function(*typed))
