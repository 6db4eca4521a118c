"""Views of examples that arrive in periods, of which each has its own number of rows at each client.

The rows are sorted by client and period. A view finds those of some periods by bisection, so one program serves all.

Notation: E examples, P periods.
"""

from typing import Any, NamedTuple

import jax.numpy as jnp

from jfed.core import Population, Tree

ARRIVAL = "arrival"
"""The leaf of the examples that holds `client * P + period`, which rises, [E] int32."""


class Timeline(NamedTuple):
    """The periods in which the examples of online learning arrive; they count from 0."""

    periods: int
    history: int  # the first periods, which are there from the start
    period: str  # words for the length of one

    def between(self, examples: Tree, num_clients: int, first: Any, end: Any) -> Population:
        """Each client's rows of the periods from `first` to before `end`, which may be traced."""
        bounds = jnp.clip(jnp.array([first, end]), 0, self.periods)
        wanted = bounds[:, None] + self.periods * jnp.arange(num_clients)[None]
        start, stop = jnp.searchsorted(examples[ARRIVAL], wanted.astype(jnp.int32)).astype(jnp.int32)
        return Population(examples, start, jnp.maximum(stop - start, 0))
