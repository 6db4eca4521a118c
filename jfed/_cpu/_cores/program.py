"""Compiles one step of a cut program, and decides which memory its results get."""

import itertools
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jfed._cpu._cores.spares import Spares
from jfed._jax import transfers
from jfed._programs import _executables
from jfed._programs._executables import shape_of


class Program:
    """A compiled function of a few values.

    Args:
      function: Returns a list of results, followed by any intermediate values that XLA would allocate memory for.
      shapes: Those of its arguments.
      spares: Those of the cut program.
      internal: For each result, whether it is only passed on to later steps. Its length is the number of results.
      donated: For each argument, whether results may use its memory.
      copies: The number of threads that run the program at once.

    Attributes:
      executable: The one that another thread compiles.
      shapes: Those of its results.
      borrowed: For each result, whether the caller must give it back to the spares after its last use.
    """

    def __init__(
        self,
        function: Callable[..., list],
        shapes: Sequence[Any],
        spares: Spares,
        *,
        internal: Sequence[bool],
        donated: Sequence[bool] = (),
        copies: int = 1,
    ):
        whole = jax.jit(_with_own_results(function), inline=jax.Inline.JAX_EARLY)
        found, count = list(map(shape_of, whole.trace(*shapes).out_info)), len(internal)
        self._spares = spares
        in_spares = [(i >= count or internal[i]) and self._spares.reserve(x, copies) for i, x in enumerate(found)]
        self.shapes, self.borrowed = found[:count], in_spares[:count]
        self._wanted = list(itertools.compress(found, in_spares))

        def jfed_step(*values_and_spares: Any) -> tuple[list, list]:
            results = whole(*values_and_spares[: len(shapes)])
            return results[:count], list(itertools.compress(results[count:], in_spares[count:]))

        given_up = [i for i, yes in enumerate(donated) if yes]
        given_up += range(len(shapes), len(shapes) + len(self._wanted))
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", message="Some donated buffers were not usable")
            # No operation reads a spare, so JAX would drop it before it pairs it with a result.
            jitted = jax.jit(jfed_step, donate_argnums=given_up, keep_unused=bool(self._wanted))
            self.executable = _executables.started(jitted, [*shapes, *self._wanted], (given_up, bool(self._wanted)))

    def __call__(self, *values: Any) -> list:
        return self.run(self.take_spares(), *values)

    def take_spares(self) -> list[jax.Array]:
        """The spares for one run; new ones follow this thread's default device and its setting for float64."""
        return [self._spares.take(like) for like in self._wanted]

    def run(self, spares: list[jax.Array], *values: Any) -> list:
        """Returns the results, on any thread."""
        with transfers.own():
            results, intermediate = self.executable.result()(*values, *spares)
        self._spares.wait_for(results)
        self._spares.keep(intermediate)
        return results


def _with_own_results(function: Callable[..., list]) -> Callable[..., list]:
    """Gives each result memory of its own, even if it is one of the arguments."""

    def own(*values: Any) -> list:
        held, results = {id(x): x for x in values}, []
        for x in function(*values):
            results.append(jnp.array(x, copy=True) if id(x) in held else jnp.asarray(x))
            held[id(x)] = x
        return results

    return own
