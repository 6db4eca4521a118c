"""Calls a user's model with jfed's attention, and with the convolutions that were timed fastest on this device."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed._jax import passes, programs
from jfed._training import _choices
from jfed.models import conv
from jfed.models._attention import of_jax


def call(function: Callable, /, *args: Any, **kwargs: Any) -> Any:
    """Computes `function(*args, **kwargs)`, up to rounding."""
    recognising = functools.partial(of_jax.recognising, function, *args, **kwargs)
    if _choices.convolutions.value != "patches":
        return recognising()
    return programs.computed_by(_with_patches, recognising)


def _with_patches(program: ClosedJaxpr) -> list:
    def rule(eqn: JaxprEqn) -> JaxprEqn:
        if not _is_plain_convolution(eqn):
            return eqn
        return passes.as_call(eqn, jax.jit(functools.partial(_convolution, **eqn.params)))

    return programs.run(passes.rewrite(program, rule))


def _is_plain_convolution(eqn: Any) -> bool:
    """Whether `conv.in_a_model` can compute an operation: 2-D, in one dtype, without groups, dilation and precision."""
    if eqn.primitive is not jax.lax.conv_general_dilated_p:
        return False
    of, avals = eqn.params, [v.aval for v in (*eqn.invars, *eqn.outvars)]
    counts = {of["feature_group_count"], of["batch_group_count"], *of["lhs_dilation"], *of["rhs_dilation"]}
    return counts == {1} and of["precision"] is None and all(x.ndim == 4 and x.dtype == avals[0].dtype for x in avals)


def _convolution(
    x: jax.Array, kernel: jax.Array, *, dimension_numbers: Any, window_strides: Any, padding: Any, **_: Any
) -> jax.Array:
    of_x, of_kernel, of_y = (np.array(axes) for axes in dimension_numbers)
    channels_last = [0, 2, 3, 1]
    x, kernel = x.transpose(*of_x[channels_last]), kernel.transpose(*of_kernel[[2, 3, 1, 0]])
    y = conv.in_a_model(x, kernel, strides=window_strides, padding=padding)
    return y.transpose(*np.argsort(of_y[channels_last]))
