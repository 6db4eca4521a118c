"""GCFL+: clustered FedAvg, whose clusters split by the time-warping distances between recent norms of updates.

Xie et al. 2021, arXiv:2106.13423, as `run_gcflplus_dWs` in the authors' code (Oxfordblue7/GCFL).

Notation: d_i the update of client i; N clients, at most M clusters, L norms of each client.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms.builder import Client, Server, Stack, build
from jfed.algorithms.personal import _rows
from jfed.core import Algorithm, ClientWork, Tree
from jfed.models.interface import as_model


class Trends(NamedTuple):
    """The state of the server of GCFL+."""

    models: Tree  # leaves [M, ...], the shared parameters
    cluster_of: jax.Array  # [N] int32
    norms: jax.Array  # [N, L], the last |d_i|, oldest first
    reports: jax.Array  # [N] int32, since the last split


def _outside_graph_layers(model: Any) -> Callable[[str], bool] | None:
    parts = as_model(model).graph_parts
    return parts and (lambda path: not path.startswith(parts.graph_layers))


@declare.method(
    "GCFL+",
    paper="Xie et al. 2021, arXiv:2106.13423",
    usual={"cohort": None, "is_local": declare.Derived(_outside_graph_layers, "the dense layers of jfed's GNNs")},
    tested="personal",
    global_model=False,
)
def gcfl_plus(
    work: ClientWork,
    *,
    num_clients: int,
    mean_below: float = 0.05,
    max_above: float = 0.1,
    warmup_rounds: int = 20,
    length: int = 5,
    max_clusters: int = 8,
    is_local: Callable[[str], bool] | None = None,
    **options: Any,
) -> Algorithm:
    """GCFL+: a cluster of more than two clients splits if `|mean d_i| < mean_below` and `max |d_i| > max_above`.

    Its halves are a minimum cut, where a pair weighs the largest distance less its own. Then all clients collect L new
    norms, and each cluster's model moves by the weighted mean of its updates. Clients with fewer than L norms stay with
    the first member. The thresholds depend on model and learning rate; the metric `"server"` has `"clusters"`, and the
    `"mean_norm"` and `"max_norm"` of the first.

    The authors' other variant compares the norms of the last gradients. They report each client's best test accuracy
    among the models at all splits; here the personal model is that of the client's cluster.

    Args:
      work: the local training, of any model.
      num_clients: N.
      mean_below: epsilon_1.
      max_above: epsilon_2.
      warmup_rounds: the first rounds, in which no cluster splits.
      length: L.
      max_clusters: M; the authors have no limit. Older clusters split first.
      is_local: `path -> bool`, the parameters that stay at the clients. The authors share only the graph layers.
      **options: those of `federated`, except `server`, `aggregator` and `summed_as`.

    Returns:
      The method. The field `server` of its state is a `Trends`.
    """
    _validate.at_least_one("gcfl_plus", "num_clients", num_clients, "it is the number of clients in the population")
    _validate.at_least_zero("gcfl_plus", "mean_below", mean_below, "the authors use 0.05")
    _validate.at_least_zero("gcfl_plus", "max_above", max_above, "the authors use 0.1")
    _validate.whole_number("gcfl_plus", "warmup_rounds", warmup_rounds, "the authors use 20")
    _validate.at_least_one("gcfl_plus", "length", length, "the authors use 5")
    _validate.at_least_one("gcfl_plus", "max_clusters", max_clusters, "with 1, clients are never split into clusters")

    def local_and_shared(params: Tree) -> tuple[Tree, Tree]:
        return tree.split(params, is_local or (lambda path: False))

    def state(params: Tree) -> Trends:
        shared, zeros = local_and_shared(params)[1], jnp.zeros(num_clients, jnp.int32)
        if not jax.tree.leaves(shared):
            raise ValueError(
                "gcfl_plus(is_local): it selects all parameters, so none is shared. Make it return False for some "
                "paths, or use local_only to train without sharing."
            )
        return Trends(
            _rows.repeated(shared, max_clusters), zeros, jnp.zeros((num_clients, length)), jnp.zeros_like(zeros)
        )

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> tuple[Tree, Tree]:
        return local_and_shared(optax.tree.sub(first, last))[1], local_and_shared(last)[0]

    def update(stack: Stack, params: Tree, held: Trends, server: Server) -> Any:
        def members(held: Trends) -> jax.Array:
            return _rows.members(tree.take(held.cluster_of, stack.ids), max_clusters, stack.weights)

        norms = _rows.norms(stack.messages)
        recent = jnp.concatenate([tree.take(held.norms, stack.ids)[:, 1:], norms[:, None]], 1)
        reports = tree.put(held.reports, stack.ids, tree.take(held.reports, stack.ids) + 1)
        held = held._replace(norms=tree.put(held.norms, stack.ids, recent), reports=reports)
        mean_norms = _rows.norms(_rows.means(members(held), stack.messages))
        max_norms = jnp.max(members(held) * norms[None], 1)
        held = _after_split(held, (mean_norms < mean_below) & (max_norms > max_above) & (server.round >= warmup_rounds))
        models = optax.tree.sub(held.models, _rows.means(members(held) * stack.weights[None], stack.messages))
        metrics = {"clusters": jnp.max(held.cluster_of) + 1, "mean_norm": mean_norms[0], "max_norm": max_norms[0]}
        return params, held._replace(models=models), metrics

    return build(
        work,
        name="gcfl_plus",
        num_clients=num_clients,
        state=state,
        memory=lambda params: local_and_shared(params)[0],
        down=lambda params, held, i: tree.take(held.models, tree.take(held.cluster_of, i)),
        begin=lambda shared, client: (tree.merged(shared, client.memory), ()),
        up=up,
        update=update,
        personal=tree.merged,
        stacked=True,
        global_model=False,
        **options,
    )


def _after_split(held: Trends, is_due: jax.Array) -> Trends:
    """Splits the first cluster that is due [M] and large enough, if there is room; both halves get its model."""
    members = _rows.members(held.cluster_of, len(is_due), held.reports >= held.norms.shape[1]) > 0
    is_due &= jnp.sum(members, 1) > 2
    cluster, new = jnp.argmax(is_due), jnp.max(held.cluster_of) + 1

    def split() -> Trends:
        distances, is_pair = warping_distances(held.norms), jnp.outer(members[cluster], members[cluster])
        leaves = minimum_cut(jnp.max(distances * is_pair) - distances, members[cluster])
        models = tree.put(held.models, new, tree.take(held.models, cluster))
        return Trends(models, jnp.where(leaves, new, held.cluster_of), held.norms, jnp.zeros_like(held.reports))

    return jax.lax.cond(jnp.any(is_due) & (new < len(is_due)), split, lambda: held)


def warping_distances(series: jax.Array) -> jax.Array:
    """Dynamic time warping between all pairs of series [N, L]: the root of the least sum of squared differences."""

    def cell(left: jax.Array, given: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
        square, from_above = given
        total = square + jnp.minimum(left, from_above)
        return total, total

    def row(above: jax.Array, values: jax.Array) -> tuple[jax.Array, None]:
        squares = (values[None, :, None] - series.T[:, None, :]) ** 2
        _, totals = jax.lax.scan(cell, unreached[0], (squares, jnp.minimum(above[:-1], above[1:])))
        return unreached.at[1:].set(totals), None

    unreached = jnp.full((series.shape[1] + 1, len(series), len(series)), jnp.inf, series.dtype)
    return jnp.sqrt(jax.lax.scan(row, unreached.at[0].set(0), series.T)[0][-1])


def minimum_cut(weights: jax.Array, members: jax.Array) -> jax.Array:
    """Stoer and Wagner's cut of members [N] by weights [N, N]; marks the half without the first one."""
    index, first = jnp.arange(len(members)), jnp.argmax(members)

    def phase(_: jax.Array, before: tuple) -> tuple:
        weights, group, least, half = before  # a group has the number of one of its members
        others = members & (group == index) & (index != first)

        def add_tightest(_: jax.Array, so_far: tuple) -> tuple:
            waits, tightness, _, last = so_far
            added = jnp.argmax(jnp.where(waits, tightness, -jnp.inf))
            waits &= index != added
            return waits, tightness + waits * weights[added], last, added

        _, tightness, previous, last = jax.lax.fori_loop(
            0, jnp.sum(others), add_tightest, (others, weights[first], first, first)
        )
        least, half = tree.select(tightness[last] < least, (tightness[last], group == last), (least, half))
        joined = weights.at[previous].add(weights[last]).at[:, previous].add(weights[last])
        return joined, jnp.where(group == last, previous, group), least, half

    start = weights, index, jnp.array(jnp.inf, weights.dtype), jnp.zeros_like(members)
    return jax.lax.fori_loop(0, jnp.sum(members) - 1, phase, start)[3]
