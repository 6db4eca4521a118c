"""Combines messages by a `core.Summation`, such as one with differential privacy or masks.

A summation that protects whole messages declares a `Protection`, and `_summing` gives it the parts of each message. On
machines of their own, noise draws from the secrets of `_secrets`.

Notation: C clients in the cohort.
"""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import compress, messages, tree
from jfed._base import _tangents
from jfed._training import _influence, _secrets
from jfed._training._summands import Carried, Protection, Static, protection_of
from jfed.algorithms import _summing
from jfed.algorithms._round.client import ClientSide, Received, Trained, first_of, for_work, or_zeros
from jfed.algorithms._round.combination import Combination, Combined, divided
from jfed.core import Cohort, Shared, Summation, Tree

_INTEGERS = (
    "federated(summed_as=...): its clients send integers, so the round cannot be differentiated. Keep floats in your "
    "own summation, and follow it by privacy.fixed_point() in a privacy.chain."
)


@dataclasses.dataclass(frozen=True, eq=False)
class Encoded(Combination):
    """Clients encode their weighted messages, and the server decodes the sum.

    Attributes:
      summed_as: the summation.
      normalise_by: divides the sum, if the summation has no divisor of its own; by default the weights do.
      reaches_nodes: whether the clients are on other machines.
    """

    summed_as: Summation
    normalise_by: float | None = None
    reaches_nodes: bool = False

    @property
    def protection(self) -> Protection:
        """What the summation declares."""
        return protection_of(self.summed_as)

    @property
    def differentiable(self) -> Summation | None:
        """The form of a summation that passes derivatives through its rounding; none can come from other machines."""
        return None if self.reaches_nodes else self.protection.differentiable

    def summand(self, side: ClientSide, message: Tree, shared: Shared) -> Tree:
        """What the summation gets of a message, before it is weighted."""
        if self.protection.fewest and side.uplink is None and (own := compress.nodes(message)):
            raise ValueError(
                f"secure_aggregation(...): this method compresses its messages itself, by {own[0].decoder.name}, so "
                "they cannot be added up under masks. Use fedavg with an uplink that can be added up, such as quantize "
                "or random_k."
            )
        return _summing.summand(self.protection, message, lambda one: side.decoded(one, shared), shared.params)

    def init(self, side: ClientSide, params: Tree) -> Tree:
        """The summation's state, for the summand of one message."""
        shared = Shared(params, (), jax.random.key(0), jnp.int32(0))
        if side.uplink is None:
            return self.summed_as.init(self.summand(side, side.message(params), shared))
        # What is summed may be other arrays than the model's, as in FetchSGD.
        shapes = jax.eval_shape(lambda: self.summand(side, side.blank(shared), shared))
        return self.summed_as.init(tree.zeros(shapes))

    def prepare(self, side: ClientSide, state: Tree, shared: Shared, clients: Cohort) -> dict:
        """Gives each client its row of the summation, and refuses noise that does not cover how clients were drawn."""
        drawn = clients.drawn
        if not self.protection.public_participation or drawn.by_examples or drawn.by_sampler or not drawn.why:
            drawn.check(self.summed_as, side.work)
        if not self.reaches_nodes:
            return {"summed": self.summed_as.prepare(state, shared, clients)}
        without_secret = _secrets.deployed(shared, shared.key)  # since the rows travel
        return {"summation": Static(self.summed_as), "summed": self.summed_as.prepare(state, without_secret, clients)}

    def distortion(self) -> tuple[str, str] | None:
        """Noise for clients clips their messages, and only a `Protection` tells them by how much."""
        if not self.summed_as.apart or self.protection.scale is not None:
            return None
        return (
            "the summation in summed_as clips them",
            "Use error_feedback instead of ef21, or use the summed_as that privacy.mechanism returns",
        )

    def shortened(
        self, side: ClientSide, message: Tree, shared: Shared, client: Cohort
    ) -> tuple[jax.Array | None, Cohort]:
        """The factor by which the message is clipped, or fitted to a grid."""
        protection, row = self.protection, client.state["summed"]
        if protection.scale is not None:
            return protection.scale(self.summand(side, message, shared), shared, row), client
        if protection.fitted is None:
            return None, client
        weighted = jax.tree.map(lambda m: client.weight * m, self.summand(side, message, shared))
        factor, row = protection.fitted(weighted, row)
        return factor, client._replace(state=client.state | {"summed": row})

    def add(self, side: ClientSide, received: Received, shared: Shared, client: Cohort) -> tuple[dict, dict]:
        """Adds the codes of the weighted message."""
        protection, row, weighted, added = self.protection, client.state["summed"], received.weighted, {}
        is_in_sum = received.reports
        if protection.fewest or protection.scale is not None:
            summand = self.summand(side, received.message, shared)
            weighted = jax.tree.map(lambda m: received.weight * m, summand)
        if protection.scale is not None:
            is_clipped = protection.scale(summand, shared, row) < 1
            added["clipped"] = (received.reports & is_clipped).astype(jnp.int32)
            # A dropped client sends zeros, so that its examples decide no count and no share of noise.
            is_in_sum = client.weight > 0
        shared = self._with_secret(shared, client.state.get("secret"))
        codes = self._encoded(received.if_reported(weighted), shared, for_work(client), row)
        return {"reports": is_in_sum}, added | or_zeros(is_in_sum, codes)

    def combine(self, side: ClientSide, state: Tree, params: Tree, trained: Trained) -> Combined:
        """Decodes the sum, and lets the server read and use only what the protection allows."""
        mean, after, metrics = self.decoded(side, state, trained)
        fixed, reports = self.summed_as.normalise_by, trained.added["reports"]
        if "clipped" in trained.added:  # no noise covers it, so the nodes of a secure sum do not send it
            metrics["clipped"] = tree.ratio(trained.added["clipped"].astype(float), reports)
        is_accepted = None
        if self.protection.fewest:  # a sum that the server may not decrypt changes no state
            is_accepted = metrics["too_few"] == 0
            reports = metrics["reports"] = jnp.where(is_accepted, reports, 0)

        if fixed is None:
            readable, steps = trained.totals() | {"reports": reports}, reports > 0
            return Combined(mean, tree.select(steps, after, state), metrics, readable, steps, is_accepted)
        # Differential privacy covers the sum of messages alone. A model without noise would show that nobody reported.
        if self.protection.scale is None:
            return Combined(mean, after, metrics, {}, None, is_accepted)
        expected = dict.fromkeys(("reports", "weight"), jnp.asarray(fixed, float))
        steps = metrics.pop("is_used") & (metrics.get("too_few", 0) == 0)
        return Combined(mean, after, metrics, expected, steps, is_accepted)

    def nbytes(self, side: ClientSide, trained: Trained) -> jax.Array:
        """The bytes of the codes if clients encode, and else those of their messages."""
        if self.summed_as.by_clients:
            codes = self.travelling(side, trained.message, trained.shared, trained.clients)
            trained = trained._replace(message=codes)
        if self.protection.scale is not None:  # bytes that depend on values would let examples decide who is late
            trained = trained._replace(kept={})
        return super().nbytes(side, trained)

    def decoded(self, side: ClientSide, state: Tree, trained: Trained) -> tuple[Tree, Tree, dict]:
        """The mean of the messages, the summation's next state, and its metrics."""
        shared, clients = trained.shared, trained.clients
        in_sum = for_work(clients._replace(weight=jnp.where(trained.kept["reports"], clients.weight, 0.0)))
        seen = self._with_secret(shared, trained.kept.get("secret"))  # that of a server of nodes
        rows = clients.state["summed"]
        total = trained.added["message"]
        if self.differentiable is not None:
            total = Carried(total, trained.added["derivative"])
        total, after, metrics = (self.differentiable or self.summed_as).decode(total, state, seen, in_sum, rows)
        if self.differentiable is None and "derivative" in trained.added:
            total = _tangents.straight_through(total, _tangents.refused(trained.added["derivative"], _INTEGERS))
        blank = functools.partial(side.blank, shared)
        total = _summing.restored(self.protection, total, blank, lambda one: side.decoded(one, shared))
        metrics = dict(metrics)
        if "noise" in metrics and clients.drawn.why and not clients.drawn.by_sampler:
            metrics["noise"] = jnp.zeros_like(metrics["noise"])  # so that `record` claims no epsilon
        fixed = self.summed_as.normalise_by
        mean = divided(side, total, trained, self.normalise_by if fixed is None else fixed)
        return _influence.as_secure_sum(mean, shared.key) if self.protection.fewest else mean, after, metrics

    def travelling(self, side: ClientSide, message: Tree, shared: Shared, clients: Cohort) -> Tree:
        """The shapes of the codes that one of some prepared clients sends for a message of these shapes."""

        def codes_of(message: Tree, shared: Shared, client: Cohort) -> Tree:
            summand = self.summand(side, message, shared)
            codes = self.summed_as.encode(summand, shared, for_work(client), client.state["summed"])
            return self.protection.packed(codes)

        codes = jax.eval_shape(codes_of, message, shared, first_of(clients))
        if not self.protection.fewest and side.uplink is not None and tree.nbytes(codes) > tree.nbytes(message):
            messages.warn(
                messages.SlowOrLarge,
                "federated(uplink=..., summed_as=...): this summation makes clients send 32 bits for each value, so "
                "the uplink saves no bytes",
                "Use privacy.secure_aggregation() as summed_as, or secure_sum=N in compare, which keeps the messages "
                "of quantize and random_k compressed",
            )
        return codes

    def _encoded(self, weighted: Tree, *arguments: Tree) -> dict:
        """The codes of a client under "message", and if they are integers, zeros with their "derivative"."""
        if self.differentiable is not None:
            codes, zeros = self.differentiable.encode(weighted, *arguments)
            return {"message": codes, "derivative": zeros}
        codes = self.summed_as.encode(weighted, *arguments)
        if self.reaches_nodes or not _are_integers(codes):
            return {"message": codes}
        # One number of each array tells the server whether there is a derivative to refuse.
        return {"message": codes, "derivative": _tangents.carrier([x.ravel()[:1] for x in jax.tree.leaves(weighted)])}

    def _with_secret(self, shared: Shared, secret: jax.Array | None) -> Shared:
        return _secrets.for_summation(self.summed_as, _secrets.deployed(shared, secret))


def _are_integers(codes: Tree) -> bool:
    """Whether most numbers are, as codes beside a scale and unlike floats beside a count."""
    return sum(jnp.size(x) * (-1 if _tangents.is_float(x) else 1) for x in jax.tree.leaves(codes)) > 0


def uplink_for(
    summed_as: Summation, uplink: optax.GradientTransformationExtraArgs
) -> optax.GradientTransformationExtraArgs:
    """The same uplink, which leaves its rounding to the summation if that is a secure sum."""
    if not protection_of(summed_as).fewest:
        return uplink

    def update_fn(updates: Tree, state: Tree, params: Tree = None, **extra_args: Any) -> tuple[Tree, Tree]:
        return uplink.update(updates, state, params, **extra_args | {"rounds_in_sum": True})

    return optax.GradientTransformationExtraArgs(uplink.init, update_fn)
