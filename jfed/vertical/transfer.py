"""Federated transfer learning: a party without labels learns from the few people it shares with one that has them.

Source: Liu et al. 2018 (arXiv:1812.03337), section 4, equations 2 to 4. Notation of the paper: A has labels y = +-1 and
representations u_A, B has u_B, gamma weighs their alignment. phi, the mean of y u_A, turns a representation into a
prediction: B predicts by phi . u_B alone.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jfed._base import _validate
from jfed._training import _labels
from jfed.core import Tree
from jfed.vertical.split import Network, run


class Transfer(NamedTuple):
    """A model for party B, and what trains it."""

    init: Callable  # (key) -> {"source": params of A, "target": params of B}
    loss: Callable  # (params, batch, key, real) -> (total [B], count [B]), for `jfed.local`
    translator: Callable  # (params, x_A [B, ...], y [B]) -> phi [H]
    apply: Callable  # (params, x_B [B, ...], phi) -> logits [B, 2], without A


def transfer(source: Network, target: Network, *, gamma: float = 0.0) -> Transfer:
    """Trains a model for a party without labels on people whom it shares with a party that has labels.

    Leaves of a batch: "source", "target", "y" of 0 or 1, or -100 for no label, and "present": `{"target": [B] bool}`,
    the people in common.
    All people of A in a batch shape phi, so batches should be large; the loss is the mean over those in common.
    `matching.join_tables` makes such tables.

    Args:
      source: the network of party A, which has the labels; it returns [B, H].
      target: the network of party B, which has none; it returns [B, H].
      gamma: the weight of the squared distance between both representations of a person.

    Returns:
      A `Transfer`, whose parameters have the entries `"source"` and `"target"`.

    >>> from jfed import models
    >>> net = transfer(models.mlp(3, 4), models.mlp(2, 4))
    >>> params = net.init(jax.random.key(0))
    >>> phi = net.translator(params, jnp.ones((5, 3)), jnp.zeros(5, int))
    >>> net.apply(params, jnp.ones((6, 2)), phi).shape
    (6, 2)
    """
    _validate.at_least_zero("transfer", "gamma", gamma, "it weights the alignment loss, and 0 turns that loss off")

    def init_fn(key: jax.Array) -> dict:
        keys = jax.random.split(key)
        return {"source": source.init(keys[0]), "target": target.init(keys[1])}

    def mean(y: jax.Array, own: jax.Array, real: jax.Array | bool = True) -> jax.Array:
        """phi, over the people with a label."""
        y, missing = _labels.two("transfer", y)
        return jnp.mean((2 * y - 1)[:, None] * own, axis=0, where=(real & ~missing)[:, None])

    def translator_fn(params: Tree, x: Tree, y: jax.Array) -> jax.Array:
        return mean(y, run(source, params["source"], x, None, None))

    def apply_fn(params: Tree, x: Tree, phi: jax.Array) -> jax.Array:
        logit = jnp.matmul(run(target, params["target"], x, None, None), phi, precision="highest")
        return jnp.stack([jnp.zeros_like(logit), logit], axis=1)

    def loss_fn(
        params: Tree, batch: Tree, key: jax.Array | None = None, real: jax.Array | None = None
    ) -> tuple[jax.Array, jax.Array]:
        real = jnp.ones(batch["y"].shape[0], bool) if real is None else real
        keys = (None, None) if key is None else jax.random.split(key)
        own = run(source, params["source"], batch["source"], keys[0], real)
        others = run(target, params["target"], batch["target"], keys[1], real)
        y, missing = _labels.two("transfer", batch["y"])
        common = batch["present"]["target"] & ~missing
        losses = jax.nn.softplus((1 - 2 * y) * jnp.matmul(others, mean(batch["y"], own, real), precision="highest"))
        losses += gamma * jnp.sum(jnp.square(own - others), axis=1)
        return jnp.where(common, losses, 0.0), common.astype(float)

    return Transfer(init_fn, loss_fn, translator_fn, apply_fn)
