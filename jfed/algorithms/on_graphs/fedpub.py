"""FED-PUB: clients whose models respond alike to a random graph are mixed, and each masks the weights that it gets.

Baek et al. 2023, arXiv:2206.10206, as in the authors' code (JinheonBaek/FED-PUB).

Notation: w_k the weights of client k, m_k its mask, e_k its functional embedding; tau.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms.builder import Client, Forward
from jfed.algorithms.personal import _rows
from jfed.algorithms.personal._mixtures import mixing
from jfed.core import Algorithm, ClientWork, Tree
from jfed.graphs import _batching
from jfed.graphs._store import Store
from jfed.graphs.graph import Graph
from jfed.graphs.networks import parts_of

_COMMUNITIES, _NODES, _LINKED = 5, 100, 0.1  # of the random graph


@declare.method("FED-PUB", paper="Baek et al. 2023, arXiv:2206.10206", tested="personal", global_model=False)
def fedpub(
    work: ClientWork,
    model: Any,
    *,
    num_clients: int,
    tau: float = 3.0,
    l1: float = 0.0,
    proximal: float = 0.0,
    prune_below: float = 1e-3,
    **options: Any,
) -> Algorithm:
    """FED-PUB: client k gets `u_k = sum_j softmax_j(tau cos(e_k, e_j)) w_j`, and trains it with its mask, as `w * m_k`.

    e_k is the mean output of the last graph layer on `random_graph`, before its ReLU; for a `graphs.network` it is the
    mean of the features. Each matrix has a mask, which starts at 1 and is not sent. The personal model is `w_k * m_k`.

    The loss gains `l1 |m_k|_1`, and from the second round on `proximal |w - u_k|` for each array. The authors set both
    to 0.001, but their code computes them without a gradient, so the defaults here are 0.

    Args:
      work: the local training.
      model: a graph neural network for nodes.
      num_clients: N; each client has a model and a mask, and the server a copy of the model.
      tau: the authors take 3 for disjoint subgraphs; 0 is the plain mean.
      l1: makes masks sparse. The bytes stay those of whole models.
      proximal: keeps the weights near the mixture.
      prune_below: smaller entries of a mask count as 0 outside training.
      **options: those of `federated`, except `server`, `aggregator` and `summed_as`.

    Returns:
      The method. `state.server.attention` is the mixing matrix.
    """
    for name, value in {"tau": tau, "l1": l1, "proximal": proximal, "prune_below": prune_below}.items():
        _validate.at_least_zero("fedpub", name, value, "leave it out to use the value of the authors' code")
    embedding = parts_of("fedpub", model).embedding

    def memory(params: Tree) -> Tree:
        return {
            "weights": params,
            "masks": {path: jnp.ones_like(x) for path, x in tree.by_path(params).items() if x.ndim > 1},
        }

    def begin(mixture: Tree, client: Client) -> tuple[Tree, Tree]:
        return client.memory | {"weights": mixture}, (mixture, proximal * (client.round > 0))

    def loss(batch: Forward, context: Tree) -> jax.Array:
        return batch.at(_masked(batch.params)).loss

    def gradient_term(gradient: Tree, own: Tree, context: Tree) -> Tree:
        mixture, pull = context
        away = optax.tree.sub(own["weights"], mixture)
        return {
            "weights": jax.tree.map(lambda x: x * tree.ratio(pull, jnp.linalg.norm(x.ravel())), away),
            "masks": jax.tree.map(lambda mask: l1 * jnp.sign(mask), own["masks"]),
        }

    def pruned(own: Tree) -> Tree:
        return _masked(own | {"masks": jax.tree.map(lambda m: jnp.where(abs(m) < prune_below, 0, m), own["masks"])})

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> tuple[Tree, Tree]:
        def embedded(nodes: Forward) -> jax.Array:
            block = _batching.whole(_random_store(nodes["x"].store.graph.x.shape[1]))
            return jnp.mean(embedding(nodes.params, block), 0)

        summary = client.of_nodes(embedded, pruned(last))
        return {"change": optax.tree.sub(first["weights"], last["weights"]), "summary": summary}, last

    return mixing(
        work,
        model,
        name="fedpub",
        num_clients=num_clients,
        attention=lambda embeddings, is_known: jax.nn.softmax(tau * _rows.cosines(embeddings), 1, where=is_known[None]),
        sends_summary=True,
        memory=memory,
        begin=begin,
        loss=loss,
        gradient_term=gradient_term,
        up=up,
        personal=lambda mixture, own: pruned(own),
        **options,
    )


def random_graph(num_features: int) -> Graph:
    """Five communities of 100 nodes with normal features, each pair within one linked with probability 0.1.

    All clients and runs draw it from the same seed, so it costs no bytes.
    """
    random, size = np.random.RandomState(0), _COMMUNITIES * _NODES  # numpy never changes this stream
    community, *ends = np.nonzero(np.triu(random.random((_COMMUNITIES, _NODES, _NODES)) < _LINKED, 1))
    edges = (np.stack(ends, 1) + _NODES * community[:, None]).astype(np.int32)
    return Graph(random.standard_normal((size, num_features)).astype(np.float32), np.zeros(size, np.int32), edges)


@functools.lru_cache(4)
def _random_store(num_features: int) -> Store:
    return Store(random_graph(num_features), np.zeros(_COMMUNITIES * _NODES))


def _masked(own: Tree) -> Tree:
    return jax.tree.map_with_path(lambda path, x: x * own["masks"].get(tree.name_of(path), 1), own["weights"])
