"""The speed of a round's models for a training loop of your own."""

import functools
import sys
from collections.abc import Callable
from typing import Any

from jfed import _cpu
from jfed._base import _marks
from jfed.core import Tree


def with_cpu_kernels(function: Callable[..., Tree]) -> Callable[..., Tree]:
    """Makes a CPU compute a function by the kernels that rounds use, once `jax.jit` compiles it.

    Rounds and evaluations need no such call. Wrap a whole training step or loop of your own, with any JAX model in it:
    its convolutions, matrix products, pools, reductions and elementwise operations then run in jfed's kernels, with the
    same results up to rounding. The function can still be differentiated and vmapped. Accelerators and `jax.export` get
    its plain program. XLA's cost analysis does not count the operations of kernels.

    As under `jax.jit`, the function must be pure: a step of flax NNX takes and returns the state of `nnx.split`.

    A round gets kernels if it has a convolution, a max pool's gradient, or a matrix product of at least two million
    multiplications. They compute in float32 or float64; in half precision only convolutions get them, in float32. Their
    bits do not depend on the number of threads. A program that XLA itself splits over several devices gets none, but
    inside `shard_map` each device runs them.

    Here and in rounds, results differ from XLA's in these rare cases:

    * Winograd's algorithm has errors within 1e-5 of the largest entry, and keeps outputs exactly 0 whose inputs are all
      0. A value that is not finite spreads over its tile of up to 4 x 4 outputs, since all of them are computed from
      the same sums of inputs. `precision="highest"` turns the algorithm off.
    * A resize spreads a value that is not finite over fewer pixels than in XLA.
    * If a program has both `sum(x)` and `sum(c * x)` with one `c` for all terms, the second is computed from the first,
      and overflows with it.
    * As in XLA, False times infinity or NaN is 0 if the mask is not broadcast, and NaN if it is. The kernels must see
      the bools, so convert a mask inside the wrapped function. They also give 0 for constant masks and for masks that
      are transposed or reshaped as floats, where XLA may give NaN. `jnp.where(mask, x, 0)` is 0 in every form.
    * Sums add in another order than XLA's, so they may overflow elsewhere, and a reduction over zeros of both signs may
      give the other zero.
    * In a convolution with an infinite weight, padding and dilation may give NaN in place of infinity, or the reverse.

    All custom derivatives hold. A function with `jax.Ref` or `checkify.check` gets no kernels, and neither does one
    with a `custom_jvp` whose result ignores an operand that has more axes.

    >>> import jax, jax.numpy as jnp
    >>> loss = lambda kernel, x: jax.lax.conv(x, kernel, (1,), "VALID").sum()
    >>> gradient = jax.jit(with_cpu_kernels(jax.grad(loss)))
    >>> print(gradient(jnp.ones((1, 1, 2)), jnp.arange(4.0).reshape(1, 1, 4)))
    [[[3. 6.]]]
    """
    if not callable(function):
        raise ValueError(
            f"with_cpu_kernels(function={type(function).__name__}): the argument must be a function, such as "
            "model.apply."
        )
    with_kernels = _cpu.with_kernels(function, always=True)

    @functools.wraps(function)
    def checked(*args: Any, **kwargs: Any) -> Tree:
        try:
            return with_kernels(*args, **kwargs)
        except _errors_of_nnx() as error:
            cause = error
        function(*args, **kwargs)  # raises the error again if it is the function's own
        raise ValueError(
            "with_cpu_kernels(function): the function changes or transforms an NNX module that was created outside "
            "it, which flax does not allow. Split the module with `graph, state = nnx.split(...)`, and pass state as "
            "an argument. Inside, call `nnx.merge(graph, state, copy=True)` and return `nnx.state(...)`."
        ) from cause

    return _marks.in_place_of(function, checked)


def _errors_of_nnx() -> tuple[type[Exception], ...]:
    """What NNX raises for a module of another trace; nothing unless the program has imported NNX."""
    return (sys.modules["flax.errors"].TraceContextError, ValueError) if "flax.nnx" in sys.modules else ()
