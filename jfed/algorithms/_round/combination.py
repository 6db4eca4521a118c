"""The interface by which a round combines the messages of its clients, and its simplest case, the weighted mean.

Notation: C clients in the cohort.
"""

import dataclasses
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jfed import tree
from jfed.algorithms._round.client import ClientSide, Received, Trained
from jfed.core import Cohort, Shared, Tree


class Combined(NamedTuple):
    """What the server has of a round's messages.

    Attributes:
      mean: what its optimizer descends.
      state: of the combination, for the next round.
      metrics: they join those of the round, or replace them.
      readable: what else its optimizer may read, among `value`, `reports` and `weight`.
      steps: [] bool, whether it steps; None if it always does.
      is_accepted: [] bool, whether the clients' states change; None if they always do.
    """

    mean: Tree
    state: Tree
    metrics: dict
    readable: dict[str, jax.Array]
    steps: jax.Array | None
    is_accepted: jax.Array | None = None


class Combination:
    """How messages become the server's mean. Each method gets the `side` of the clients that send them."""

    def init(self, side: ClientSide, params: Tree) -> Tree:
        """The state before the first round."""
        return ()

    def prepare(self, side: ClientSide, state: Tree, shared: Shared, clients: Cohort) -> dict:
        """Further entries for the `state` of each client, leaves [C, ...], before they train."""
        clients.drawn.check(None, side.work)
        return {}

    def distortion(self) -> tuple[str, str] | None:
        """How the mean differs from that of the messages, in a way that `shortened` does not tell; and a fix."""
        return None

    def shortened(
        self, side: ClientSide, message: Tree, shared: Shared, client: Cohort
    ) -> tuple[jax.Array | None, Cohort]:
        """The factor [] by which `add` will shorten a message, if it may; and the client to give to `add`."""
        return None, client

    def add(self, side: ClientSide, received: Received, shared: Shared, client: Cohort) -> tuple[dict, dict]:
        """What is kept of one client's message, and what is added over clients; zeros unless the client reports."""
        raise NotImplementedError

    def combine(self, side: ClientSide, state: Tree, params: Tree, trained: Trained) -> Combined:
        """Makes the mean of what `add` has returned; `params` is the global model."""
        raise NotImplementedError

    def nbytes(self, side: ClientSide, trained: Trained) -> jax.Array:
        """The bytes that each client sends, [C]."""
        sends, by_values = trained.clients.weight != 0, trained.kept.get("bytes")
        by_shapes = tree.count_bytes(tree.nbytes(trained.message), sends)
        return by_shapes if by_values is None else jnp.where(sends, by_values, 0).astype(by_shapes.dtype)


@dataclasses.dataclass(frozen=True, eq=False)
class Mean(Combination):
    """Adds weighted messages as clients finish, and divides by the weights that reported, or by `normalise_by`."""

    normalise_by: float | None = None

    def add(self, side: ClientSide, received: Received, shared: Shared, client: Cohort) -> tuple[dict, dict]:
        """Adds the weighted message."""
        return {}, {"message": received.if_reported(received.weighted)}

    def combine(self, side: ClientSide, state: Tree, params: Tree, trained: Trained) -> Combined:
        """Divides the sum; the server steps if a client has reported."""
        mean = divided(side, trained.added["message"], trained, self.normalise_by)
        return Combined(mean, state, {}, trained.totals(), steps=trained.added["reports"] > 0)


def divided(side: ClientSide, total: Tree, trained: Trained, normalise_by: float | None) -> Tree:
    """The sum of weighted messages over their weights, or over a fixed number."""
    # In the dtypes of the params, unless the uplink sends another structure.
    like = jax.eval_shape(side.decoded_model, trained.shared)
    if jax.tree.structure(like) != jax.tree.structure(total):  # type: ignore[operator]
        like = jax.eval_shape(side.decoded, trained.message, trained.shared)
    weight = jnp.where(trained.added["weight"] > 0, trained.added["weight"], 1.0)
    mean = jax.tree.map(lambda m, p: (m / weight).astype(p.dtype), total, like)
    if normalise_by is None:
        return mean
    fixed = jax.tree.map(lambda m, p: (m / normalise_by).astype(p.dtype), total, like)
    return tree.with_running(fixed, mean)  # running statistics stay a mean
