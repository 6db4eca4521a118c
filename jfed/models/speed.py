"""The speed of a round's models for a training loop of your own."""

from collections.abc import Callable

from jfed import _cpu
from jfed.core import Tree


def with_cpu_kernels(function: Callable[..., Tree]) -> Callable[..., Tree]:
    """Makes a CPU compute a function by the kernels that rounds use, once `jax.jit` compiles it.

    Rounds and evaluations need no such call. Wrap a whole training step or loop of your own, with any JAX model in it:
    its convolutions, matrix products, pools, reductions and elementwise operations then run in jfed's kernels, with the
    same results up to rounding. The function can still be differentiated and vmapped. Accelerators and `jax.export` get
    its plain program. XLA's cost analysis does not count the operations of kernels.

    >>> import jax, jax.numpy as jnp
    >>> loss = lambda kernel, x: jax.lax.conv(x, kernel, (1,), "VALID").sum()
    >>> gradient = jax.jit(with_cpu_kernels(jax.grad(loss)))
    >>> print(gradient(jnp.ones((1, 1, 2)), jnp.arange(4.0).reshape(1, 1, 4)))
    [[[3. 6.]]]
    """
    if not callable(function):
        raise ValueError(f"with_cpu_kernels(function={type(function).__name__}): give a function, such as model.apply.")
    return _cpu.with_kernels(function, always=True)
