"""The forward and the backward kernel of cuDNN's attention, each as a function of its own.

JAX offers the backward kernel only within a `custom_vjp`, and returns the log-sum-exp that it needs only in 16 bits. So
both functions trace that derivative, and read or replace the results of its forward kernel.

Notation: B examples, T queries, N heads of size D.
"""

from collections.abc import Callable, Sequence

import jax
from jax.extend.core import JaxprEqn

from jfed._jax import kernels, passes, programs


def forward(attention: Callable, qkv: Sequence[jax.Array]) -> list[jax.Array]:
    """The output [B, T, N, D] and the float32 log-sum-exp [B, N, T] of the call of cuDNN within `attention(*qkv)`."""
    residuals: list[jax.Array] = []

    def rule(eqn: JaxprEqn, operands: list) -> list:
        results = programs.bound(eqn, operands)
        if eqn.primitive.name == kernels.CUDNN_FORWARD:
            residuals.extend(results)
        return results

    programs.run(passes.flat(lambda *qkv: jax.vjp(attention, *qkv)[0], *qkv), *qkv, rule=rule)
    return residuals


def backward(
    attention: Callable, qkv: Sequence[jax.Array], residuals: Sequence[jax.Array], cotangent: jax.Array
) -> list[jax.Array]:
    """The gradients of `attention(*qkv)`, from the results of `forward`, whose kernel does not run again."""

    def rule(eqn: JaxprEqn, operands: list) -> list:
        return list(residuals) if eqn.primitive.name == kernels.CUDNN_FORWARD else programs.bound(eqn, operands)

    program = passes.flat(lambda cotangent, *qkv: jax.vjp(attention, *qkv)[1](cotangent), cotangent, *qkv)
    return programs.run(program, cotangent, *qkv, rule=rule)
