"""Clustered federated learning (CFL): FedAvg in clusters, which split in two when their clients pull apart.

Sattler et al. 2019, arXiv:1910.01991, as in the authors' code (felisat/clustered-federated-learning).

Notation: d_i the update of client i; N clients, at most M clusters; epsilon_1, epsilon_2.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed._training._declaration import wrapped
from jfed.algorithms._round.round import FederatedState
from jfed.algorithms.builder import Server, Stack, build
from jfed.algorithms.personal import _rows
from jfed.core import Algorithm, ClientWork, Cohort, Tree


class Clustering(NamedTuple):
    """The state of CFL's server."""

    models: Tree  # leaves [M, ...]
    cluster_of: jax.Array  # [N] int32; the clusters are numbered from 0 without a gap
    updates: Tree  # leaves [N, ...], the last one of each client
    has_reported: jax.Array  # [N] bool
    mean_norms: jax.Array  # [M], |mean d_i| of each cluster in the last round, before it split
    max_norms: jax.Array  # [M], max |d_i|


@declare.method(
    "CFL", paper="Sattler et al. 2019, arXiv:1910.01991", usual={"cohort": None}, tested="personal", global_model=False
)
def cfl(
    work: ClientWork,
    *,
    num_clients: int,
    mean_below: float = 0.4,
    max_above: float = 1.6,
    warmup_rounds: int = 20,
    max_clusters: int = 8,
    **options: Any,
) -> Algorithm:
    """CFL: a cluster of more than two clients splits if `|mean d_i| < epsilon_1` and `max |d_i| > epsilon_2`.

    Its halves are those of complete linkage on the cosines of the d_i. Then each cluster's model moves by the plain
    mean of its clients' updates. A personal model is that of the client's cluster.

    The thresholds are those of the authors' example, and depend on model and learning rate; without a split CFL is
    FedAvg. To choose them, read the metrics `"mean_norm"` and `"max_norm"`, which are those of the first cluster, and
    `"clusters"`, their number.

    The authors let all clients take part, and so does a comparison unless it is given a `cohort`. If only some do, the
    norms and the mean are over those that report. A split places each absent client by its last update; clients that
    have never reported do not count, and stay with the first one that has.

    Args:
      work: the local training.
      num_clients: N; the server holds the last update of each.
      mean_below: epsilon_1.
      max_above: epsilon_2.
      warmup_rounds: the first rounds, in which no cluster splits.
      max_clusters: M, for which the server holds models; the authors have no limit. Older clusters split first.
      **options: those of `federated`, except `server`, `aggregator` and `summed_as`.

    Returns:
      The method. The field `server` of its state is a `Clustering`.
    """
    _validate.at_least_one("cfl", "num_clients", num_clients, "it is the number of clients in the population")
    _validate.at_least_zero("cfl", "mean_below", mean_below, "the authors use 0.4")
    _validate.at_least_zero("cfl", "max_above", max_above, "the authors use 1.6")
    _validate.whole_number("cfl", "warmup_rounds", warmup_rounds, "the authors use 20")
    _validate.at_least_one("cfl", "max_clusters", max_clusters, "1 gives FedAvg")

    def state(params: Tree) -> Clustering:
        return Clustering(
            models=_rows.repeated(params, max_clusters),
            cluster_of=jnp.zeros(num_clients, jnp.int32),
            updates=tree.zeros(params, (num_clients,)),
            has_reported=jnp.zeros(num_clients, bool),
            mean_norms=jnp.zeros(max_clusters),
            max_norms=jnp.zeros(max_clusters),
        )

    def update(stack: Stack, params: Tree, held: Clustering, server: Server) -> tuple[Tree, Clustering]:
        members = _members(held, stack)
        held = held._replace(
            updates=tree.put(held.updates, stack.ids, optax.tree.cast_like(stack.messages, held.updates)),
            has_reported=tree.put(held.has_reported, stack.ids, True),
            mean_norms=_rows.norms(_rows.means(members, stack.messages)),
            max_norms=jnp.max(members * _rows.norms(stack.messages)[None], 1),
        )
        is_due = (held.mean_norms < mean_below) & (held.max_norms > max_above) & (server.round >= warmup_rounds)
        held = _after_splits(held, is_due)
        return params, held._replace(
            models=optax.tree.sub(held.models, _rows.means(_members(held, stack), stack.messages))
        )

    method = build(
        work,
        name="cfl",
        num_clients=num_clients,
        state=state,
        down=lambda params, held, i: tree.take(held.models, tree.take(held.cluster_of, i)),
        update=update,
        personal=lambda got, memory: got,
        stacked=True,
        global_model=False,
        **options,
    )

    def round_fn(before: FederatedState, cohort: Cohort, key: jax.Array) -> tuple[FederatedState, dict]:
        after, metrics = method.round(before, cohort, key)
        held = after.server
        norms = {"mean_norm": held.mean_norms[0], "max_norm": held.max_norms[0]}
        return after, metrics | norms | {"clusters": jnp.max(held.cluster_of) + 1}

    return wrapped(method, round=round_fn)


def _members(held: Clustering, stack: Stack) -> jax.Array:
    """Whether a slot of the cohort has a message for a cluster, [M, slots] of 0 and 1."""
    return _rows.members(tree.take(held.cluster_of, stack.ids), len(held.mean_norms), stack.weights)


def _after_splits(held: Clustering, is_due: jax.Array) -> Clustering:
    """Splits the clusters that are due [M] and large enough, while there is room; both halves get the same model."""

    def split(cluster: jax.Array, before: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
        cluster_of, origin = before
        members, new = (cluster_of == cluster) & held.has_reported, jnp.max(cluster_of) + 1
        splits = is_due[cluster] & (jnp.sum(members) > 2) & (new < len(is_due))

        def halves() -> tuple[jax.Array, jax.Array]:
            leaves = second_half(_rows.cosines(held.updates), members)
            return jnp.where(leaves, new, cluster_of), origin.at[new].set(origin[cluster])

        return jax.lax.cond(splits, halves, lambda: before)

    cluster_of, origin = jax.lax.fori_loop(0, len(is_due), split, (held.cluster_of, jnp.arange(len(is_due))))
    return held._replace(cluster_of=cluster_of, models=tree.take(held.models, origin))


def second_half(similarity: jax.Array, members: jax.Array) -> jax.Array:
    """Divides members [N] in two by complete linkage on a similarity [N, N]; marks the half without the first one."""
    index = jnp.arange(len(members))

    def merge(_: jax.Array, before: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
        linkage, group = before  # a group has the number of its first member
        is_group = members & (group == index)
        is_pair = jnp.outer(is_group, is_group) & (index[:, None] < index[None])
        one, other = jnp.divmod(jnp.argmax(jnp.where(is_pair, linkage, -jnp.inf)), len(members))
        least = jnp.minimum(linkage[one], linkage[other])
        return linkage.at[one].set(least).at[:, one].set(least), jnp.where(group == other, one, group)

    _, group = jax.lax.fori_loop(0, jnp.sum(members) - 2, merge, (similarity, index))
    return members & (group != jnp.argmax(members))
