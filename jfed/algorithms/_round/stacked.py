"""Keeps the message of every client, for an aggregator or for a round in Python.

Notation: C clients in the cohort.
"""

import dataclasses

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed.aggregate._rows import check_groups
from jfed.algorithms._round.client import ClientSide, Received, Trained, check_not_cut
from jfed.algorithms._round.combination import Combination, Combined
from jfed.core import Cohort, Shared, Tree

_BY_SLOT = (
    "federated(aggregator=...): a transform chained before the aggregation rule keeps a state for each slot of the "
    "cohort, so different clients would share that state"
)
_AS_UPLINK = "Pass that transform as uplink=, which keeps a state for each client, or chain it after the rule"


class Stacked(Combination):
    """Keeps `"message"` and `"weight"` of each client, leaves [C, ...]; a subclass says what becomes of them."""

    def add(self, side: ClientSide, received: Received, shared: Shared, client: Cohort) -> tuple[dict, dict]:
        """Keeps the message, without its weight."""
        return received.if_reported({"message": received.decoded, "weight": client.weight}), {}


@dataclasses.dataclass(frozen=True, eq=False)
class Aggregated(Stacked):
    """Gives the stack to an aggregator of `jfed.aggregate`, or to one like it.

    Attributes:
      aggregator: maps the stack to its aggregate.
      skips_empty_rounds: whether its state stays without messages, so that the old one need not be kept.
      is_mean: whether it combines the rows by their weighted mean.
    """

    aggregator: optax.GradientTransformationExtraArgs
    skips_empty_rounds: bool = False
    is_mean: bool = False

    def distortion(self) -> tuple[str, str] | None:
        """Any rule but the mean has one."""
        return (
            None
            if self.is_mean
            else (
                "the aggregator does not compute their mean",
                "Use error_feedback instead of ef21, or leave out the aggregator",
            )
        )

    def init(self, side: ClientSide, params: Tree) -> Tree:
        """The aggregator's state, for one decoded message."""
        return self.aggregator.init(one_message(side, params))

    def combine(self, side: ClientSide, state: Tree, params: Tree, trained: Trained) -> Combined:
        """Applies the aggregator; the server steps if a client has reported."""
        of_clients = {"weights": trained.kept["weight"], "ids": trained.clients.ids}
        stack, extra_args = trained.kept["message"], of_clients | trained.of_round()
        check_groups("federated", self.aggregator, stack, state)
        try:
            mean, after = self.aggregator.update(stack, state, params, **extra_args)
        except TypeError as error:
            if not self._takes_state_by_slot(stack, params, extra_args):
                raise
            raise ValueError(f"{_BY_SLOT}. {_AS_UPLINK}.") from error
        _check_not_by_slot(after, state)
        check_not_cut("federated(aggregator)", "state", after, state)
        after, has_reports = in_dtypes(after, state), trained.added["reports"] > 0
        if not self.skips_empty_rounds:
            after = tree.select(has_reports, after, state)
        return Combined(like_model(side, mean, trained), after, {}, trained.totals(), steps=has_reports)

    def _takes_state_by_slot(self, stack: Tree, params: Tree, extra_args: dict) -> bool:
        """Whether the aggregator runs if its state is made for the whole stack, as `optax.MultiSteps` needs it."""
        state = None
        try:
            state = jax.eval_shape(self.aggregator.init, stack)
            jax.eval_shape(lambda state: self.aggregator.update(stack, state, params, **extra_args), state)
        except Exception as error:
            return state is not None and isinstance(error, ValueError)  # a later link refuses something else
        return True


def _check_not_by_slot(after: Tree, state: Tree) -> None:
    if list(map(jnp.shape, jax.tree.leaves(after))) != list(map(jnp.shape, jax.tree.leaves(state))):
        raise ValueError(f"{_BY_SLOT}. {_AS_UPLINK}.")


def one_message(side: ClientSide, params: Tree) -> Tree:
    """A tree like a row of the stack."""
    return side.decoded_model(Shared(params, (), jax.random.key(0), jnp.int32(0)))


def like_model(side: ClientSide, mean: Tree, trained: Trained) -> Tree:
    """Messages may be more precise than the model, as those of `error_feedback` are, or have another structure."""
    like = jax.eval_shape(side.decoded_model, trained.shared)
    has_structure = jax.tree.structure(like) == jax.tree.structure(mean)  # type: ignore[operator]
    return in_dtypes(mean, like) if has_structure else mean


def in_dtypes(values: Tree, like: Tree) -> Tree:
    """Casts only the leaves whose dtypes differ, so that random keys pass."""
    return jax.tree.map(lambda x, y: x if x.dtype == y.dtype else x.astype(y.dtype), values, like)
