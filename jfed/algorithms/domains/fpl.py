"""FPL: the server clusters the clients' prototypes of each class, and clients pull their features to these clusters.

Huang et al., CVPR 2023, as in the authors' code (WenkeHuang/RethinkFL).

Notation: z features, P_y the cluster prototypes of class y, U_y their mean, tau the temperature; C clients in the
cohort, K classes, M clusters of a class, D features.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms._by_example import by_example
from jfed.algorithms.builder import Client, Forward, Server, Share, Stack, build
from jfed.algorithms.domains._first_neighbours import clustered, cosines
from jfed.algorithms.personal.fedproto import distance_to_prototype, no_prototypes
from jfed.core import Algorithm, ClientWork, Tree


@declare.method("FPL", paper="Huang et al. 2023, CVPR")
def fpl(
    work: ClientWork, model: Any, *, temperature: float = 0.02, max_clusters: int = 10, **options: Any
) -> Algorithm:
    """FPL: FedAvg whose clients descend `loss - log sum_{p in P_y} softmax(cos(z, .) / tau)_p + mean((z - U_y)^2)`.

    The softmax is over the cluster prototypes of all classes. Clients also send their mean features of each class. The
    server clusters those of a round by FINCH, and takes its last level. A class that no client of the last round had
    adds neither term, so the first round is that of FedAvg.

    Clients measure their class means after training, in evaluation mode, where the authors collect them during the last
    epoch. The authors have no limit on the number of clusters.

    Args:
      work: the local training.
      model: the classifier of the work's loss; its head is a dense layer.
      temperature: tau.
      max_clusters: M; of more clusters the largest stay. C clients form at most C / 2, and usually two or three.
      **options: those of `federated`, except `server`, `aggregator`, `summed_as` and `normalise_by`.

    Returns:
      The method. The field `server` of its state is a `Share` of the prototypes [K, M, D], and which there are [K, M].
    """
    _validate.positive("fpl", "temperature", temperature, "0.02 is usual")
    _validate.at_least_one(
        "fpl", "max_clusters", max_clusters, "half the number of clients in a round is always enough"
    )

    def state(params: Tree) -> Share:
        return jax.tree.map(lambda x: jnp.repeat(x[:, None], max_clusters, 1), no_prototypes(model, params))

    def loss(batch: Forward, clusters: Share) -> jax.Array:
        counts = jnp.sum(clusters.weight, 1)
        unbiased = Share(tree.ratio(jnp.sum(clusters.value, 1), counts[:, None]), counts)
        return batch.loss + _contrastive(batch, clusters, temperature) + distance_to_prototype(batch, unbiased)

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> Tree:
        means, counts = client.class_means(last)
        return {"update": optax.tree.sub(first, last), "prototypes": Share(means, counts > 0)}

    def clusters_of_class(prototypes: Share) -> Share:
        means, sizes = clustered(prototypes.value, prototypes.weight > 0)
        sizes, largest = jax.lax.top_k(jnp.pad(sizes, (0, max_clusters)), max_clusters)
        return Share(jnp.take(means, largest, 0, mode="fill", fill_value=0), sizes > 0)

    def update(stack: Stack, params: Tree, old: Share, server: Server) -> tuple[Tree, Share]:
        clusters = jax.vmap(clusters_of_class, 1)(stack.messages["prototypes"])
        return optax.tree.sub(params, stack.mean("update")), clusters

    return build(
        work,
        model,
        name="fpl",
        state=state,
        down=lambda params, clusters, i: (params, clusters),
        begin=lambda got, client: got,
        loss=loss,
        up=up,
        update=update,
        compressed=["update"],
        stacked=True,
        **options,
    )


def _contrastive(batch: Forward, clusters: Share, temperature: float) -> jax.Array:
    """The InfoNCE loss of each example, whose positives are the clusters of its class; 0 if that has none."""
    classes, slots, width = clusters.value.shape
    scores = cosines(tree.wide(batch.features), clusters.value.reshape(-1, width)) / temperature
    exists = jnp.broadcast_to(clusters.weight.ravel(), scores.shape)
    is_positive = exists & jnp.repeat(jax.nn.one_hot(batch["y"], classes, dtype=bool), slots, -1)
    never = jnp.finfo(scores.dtype).min  # finite, so that gradients are where nothing is left
    of_all, of_class = (jax.nn.logsumexp(jnp.where(mask, scores, never), -1) for mask in (exists, is_positive))
    return by_example(jnp.where(jnp.any(is_positive, -1), of_all - of_class, 0))
