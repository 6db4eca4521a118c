"""FedGTA: clients whose propagated labels have similar moments are mixed, by the confidence of their predictions.

Li et al. 2023, arXiv:2401.11755, as in the authors' benchmark (xkLi-Allen/OpenFGL).

Notation: M nodes, K classes; Y the propagated labels, S the normalised adjacency matrix without self-loops.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed._training import _labels
from jfed.algorithms.builder import Client, Forward
from jfed.algorithms.personal import _rows
from jfed.algorithms.personal._mixtures import mixing
from jfed.core import Algorithm, ClientWork, Tree
from jfed.graphs import _batching
from jfed.graphs.block import Block


@declare.method("FedGTA", paper="Li et al. 2023, arXiv:2401.11755", tested="personal", global_model=False)
def fedgta(
    work: ClientWork,
    model: Any,
    *,
    num_clients: int,
    threshold: float = 0.5,
    propagations: int = 5,
    alpha: float = 0.5,
    moments: int = 10,
    temperature: float = 20.0,
    **options: Any,
) -> Algorithm:
    """FedGTA: a client gets the mean, by confidence, of the models whose moments have a cosine above a threshold.

    Y_0 has the predicted probabilities of the training nodes, and 0 elsewhere; `Y <- clip(alpha S Y + (1 - alpha)
    Y_0)`. A client sends the raw and central moments of `softmax(Y)` for each class, and its confidence `sum_i degree_i
    sum_c (1 / e + p log p)` for `p = softmax(Y / temperature)`. In both, training nodes have their true labels. The
    softmax of what are probabilities already is OpenFGL's. If none of the similar clients has an edge, a client keeps
    its model. The personal model is the one that a client has trained last.

    Args:
      work: the local training.
      model: a classifier of nodes.
      num_clients: N; each client has a model, and the server a copy of it.
      threshold: of the cosine; a client is always similar to itself.
      propagations: the steps of label propagation.
      alpha: the share that comes from neighbours in each step.
      moments: the highest order.
      temperature: of the confidence.
      **options: those of `federated`, except `server`, `aggregator` and `summed_as`.

    Returns:
      The method. `state.server.attention` is the mixing matrix.
    """
    _validate.within("fedgta", "threshold", threshold, -1.0, 1.0, "OpenFGL uses 0.5")
    _validate.whole_number("fedgta", "propagations", propagations, "OpenFGL uses 5")
    _validate.within("fedgta", "alpha", alpha, 0.0, 1.0, "OpenFGL uses 0.5")
    _validate.at_least_one("fedgta", "moments", moments, "OpenFGL uses 10")
    _validate.positive("fedgta", "temperature", temperature, "OpenFGL uses 20")

    def of_block(block: Block, places: jax.Array, logits: jax.Array, rest: tuple) -> Tree:
        y, alpha, temperature = rest
        places, labels = (
            jnp.where(y >= 0, places, block.num_nodes),
            jax.nn.one_hot(y, logits.shape[1], dtype=logits.dtype),
        )
        first = tree.put(jnp.zeros((block.num_nodes, logits.shape[1]), logits.dtype), places, jax.nn.softmax(logits))

        def step(_: jax.Array, spread: jax.Array) -> jax.Array:
            return jnp.clip(alpha * block.propagate(spread, self_loops=False) + (1 - alpha) * first, 0, 1)

        spread = jax.lax.fori_loop(0, propagations, step, first)
        sharp, smooth = (tree.put(jax.nn.softmax(spread / scale), places, labels) for scale in (1, temperature))
        certainty = jnp.sum(1 / jnp.e + smooth * jnp.log(smooth + 1e-8), 1)
        return {"moments": _moments(sharp, block.real, moments), "confidence": jnp.sum(block.degree * certainty)}

    def summary(nodes: Forward) -> Tree:
        _labels.check_classes("fedgta", nodes.logits, nodes["y"])
        return _batching.on_block(of_block, nodes["x"], tree.wide(nodes.logits), (nodes["y"], alpha, temperature))

    def attention(summaries: Tree, is_known: jax.Array) -> jax.Array:
        itself = jnp.eye(num_clients, dtype=bool)
        is_similar = itself | (is_known[None] & (_rows.cosines(summaries["moments"]) > threshold))
        weights = jnp.where(is_similar, summaries["confidence"][None], 0)
        total = jnp.sum(weights, 1, keepdims=True)
        return jnp.where(total > 0, tree.ratio(weights, total), itself)

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> tuple[Tree, Tree]:
        return {"change": optax.tree.sub(first, last), "summary": client.of_nodes(summary, last)}, last

    return mixing(
        work,
        model,
        name="fedgta",
        num_clients=num_clients,
        attention=attention,
        sends_summary=True,
        memory=lambda params: params,
        up=up,
        personal=lambda mixture, own: own,
        **options,
    )


def _moments(x: jax.Array, real: jax.Array, highest: int) -> jax.Array:
    """The raw and the central moments of the real rows of x [M, K], [highest, 2 K]."""
    both = jnp.concatenate([x, x - jnp.mean(x, 0, where=real[:, None], keepdims=True)], 1)
    return jnp.mean(jnp.stack([both**order for order in range(1, highest + 1)]), 1, where=real[None, :, None])
