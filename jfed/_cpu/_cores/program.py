"""Compiles one step of a cut program, and decides which memory its results get."""

import itertools
import warnings
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed._cpu._cores.spares import Spares


class Resources(NamedTuple):
    """What all steps of a cut program share."""

    compile: Callable[[Any], Future]  # starts to compile a lowered program
    spares: Spares


class Program:
    """A compiled function of a few values.

    Args:
      function: Returns a list of results, followed by any intermediate values that XLA would allocate memory for.
      shapes: Those of its arguments.
      resources: The compiler and the spares.
      internal: For each result, whether it is only passed on to later steps. Its length is the number of results.
      donated: For each argument, whether results may use its memory.
      copies: The number of threads that run the program at once.

    Attributes:
      shapes: Those of its results.
      borrowed: For each result, whether the caller must give it back to the spares after its last use.
    """

    def __init__(
        self,
        function: Callable[..., list],
        shapes: Sequence[Any],
        resources: Resources,
        *,
        internal: Sequence[bool],
        donated: Sequence[bool] = (),
        copies: int = 1,
    ):
        whole = jax.jit(_with_own_results(function), inline=True)
        found, count = list(map(shape_of, whole.trace(*shapes).out_info)), len(internal)
        self._spares = resources.spares
        in_spares = [(i >= count or internal[i]) and self._spares.reserve(x, copies) for i, x in enumerate(found)]
        self.shapes, self.borrowed = found[:count], in_spares[:count]
        self._wanted = list(itertools.compress(found, in_spares))

        def step(*values_and_spares: Any) -> tuple[list, list]:
            results = whole(*values_and_spares[: len(shapes)])
            return results[:count], list(itertools.compress(results[count:], in_spares[count:]))

        given_up = [i for i, yes in enumerate(donated) if yes]
        given_up += range(len(shapes), len(shapes) + len(self._wanted))
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", message="Some donated buffers were not usable")
            # No operation reads a spare, so JAX would drop it before it pairs it with a result.
            jitted = jax.jit(step, donate_argnums=given_up, keep_unused=bool(self._wanted))
            self._compiled = resources.compile(jitted.lower(*shapes, *self._wanted))

    def __call__(self, *values: Any) -> list:
        return self.run(self.take_spares(), *values)

    def take_spares(self) -> list[jax.Array]:
        """The spares for one run; new ones follow this thread's default device and its setting for float64."""
        return [self._spares.take(like) for like in self._wanted]

    def run(self, spares: list[jax.Array], *values: Any) -> list:
        """Returns the results, on any thread."""
        results, intermediate = self._compiled.result()(*values, *spares)
        self._spares.wait_for(results)
        self._spares.keep(intermediate)
        return results


def shape_of(x: Any) -> jax.ShapeDtypeStruct:
    """What a program must know of an argument to be compiled."""
    sharding = x.sharding if isinstance(x, jax.Array) and x.committed else None
    return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding, weak_type=getattr(x, "weak_type", False))


def _with_own_results(function: Callable[..., list]) -> Callable[..., list]:
    """Gives each result memory of its own, even if it is one of the arguments."""

    def own(*values: Any) -> list:
        held, results = list(values), []
        for x in function(*values):
            results.append(jnp.array(x, copy=True) if any(x is other for other in held) else jnp.asarray(x))
            held.append(x)
        return results

    return own
