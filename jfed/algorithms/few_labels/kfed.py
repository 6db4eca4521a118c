"""k-FED: clusters of examples without labels, in a single round (Dennis, Li and Smith 2021, arXiv:2103.00697).

Each client finds k' centres among its own examples, by k-means++ and Lloyd's method. The server takes k of all these
centres, each the farthest from those that it has, and makes one step of Lloyd's method over them. It works best if a
client has few of the clusters, k' <= sqrt(k).

Difference from the paper: its clients cluster by the method of Awasthi and Sheffet (2012, arXiv:1206.3204), which
projects the examples on k' dimensions before Lloyd's method. The paper's guarantee holds for that method.

Notation: N clients, E examples with d numbers each, k clusters in all, k' of a client.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._base import _validate
from jfed._gpu import compiler
from jfed._training import _keys
from jfed.core import ClientMap, ClientWork, Cohort, Population, Shared, Tree, make_cohort
from jfed.local.gradients import client_rows, num_batches

_CHUNK = 64


class Clusters(NamedTuple):
    """The result of `kfed`."""

    centres: jax.Array  # [k, d]
    own: jax.Array  # [N, k', d] the clients' centres
    sizes: jax.Array  # [N, k'] int32, examples of each
    belongs: jax.Array  # [N, k'] int32, the cluster of each centre; meaningless where `sizes` is 0
    examples: jax.Array  # [E] int32, the cluster of each example; -1 without an owner


def kfed(
    population: Population,
    key: jax.Array,
    *,
    clusters: int,
    own: int,
    client_map: ClientMap,
    iterations: int = 10,
    leaf: str = "x",
) -> Clusters:
    """Finds clusters over all clients' examples in one round.

    With fewer than k non-empty centres over all clients, some of the k repeat.

    Args:
      population: examples with a leaf of numbers, [E, ...].
      key: draws the first centres.
      clusters: k.
      own: k', at most k; a client with fewer examples has empty ones.
      client_map: such as `clients.lanes(16)`.
      iterations: of Lloyd's method at each client.
      leaf: name of the leaf.

    Returns:
      A `Clusters` with the global centres, each client's centres, and the cluster of each example.
    """
    for name, value in {"clusters": clusters, "own": own}.items():
        _validate.at_least_one(
            "kfed",
            name,
            value,
            "`clusters` counts the global clusters, and `own` those of each client, usually sqrt(clusters)",
        )
    _validate.at_least_zero("kfed", "iterations", iterations, "10 are usual")
    if own > clusters:
        raise ValueError(
            f"kfed(own={own}, clusters={clusters}): `own`, the number of clusters of each client, must be at most "
            "`clusters`, the number of global clusters. Lower own, or raise clusters."
        )
    if own * population.size.shape[0] < clusters:
        raise ValueError(
            f"kfed(own={own}, clusters={clusters}): {population.size.shape[0]} clients with {own} local clusters each "
            f"are too few to form {clusters} global clusters. Raise own, or lower clusters."
        )
    x = jnp.asarray(population.examples[leaf])
    if not len(x):
        raise ValueError(
            "kfed(population of 0 rows): the population has no examples here; those of deploy.population stay at the "
            "nodes, and kfed cannot be deployed. Pass a population that contains its examples."
        )
    flat = population._replace(examples=x.reshape(x.shape[0], -1).astype(float))
    work = _centres(own, iterations)
    cohort = make_cohort(flat, jnp.arange(flat.size.shape[0]), steps=work.steps)

    @compiler.jit
    def found(flat: Population, cohort: Cohort, key: jax.Array) -> Clusters:
        shared = Shared((), flat.examples, _keys.portable(key), jnp.int32(0))
        kept, _ = client_map(work, shared, cohort._replace(examples=()))
        centres, belongs = _over_clients(kept["centres"], kept["sizes"], clusters)
        return Clusters(centres, kept["centres"], kept["sizes"], belongs, _of_examples(flat, kept, belongs))

    return found(flat, cohort, key)


def _centres(count: int, iterations: int) -> ClientWork:
    """The work of a client: step t < k' draws a first centre, the others are Lloyd's."""

    def over_rows(shared: Shared, client: Cohort, first: Tree, chunk: Callable[..., Tree]) -> Tree:
        def one(t: jax.Array, carry: Tree) -> Tree:
            row, real = client_rows(client, t, _CHUNK)
            return chunk(carry, shared.examples[row], real, t)

        return jax.lax.fori_loop(0, num_batches(client.size, _CHUNK), one, first)

    def assigned(shared: Shared, client: Cohort, centres: jax.Array) -> tuple[jax.Array, jax.Array]:
        def chunk(carry: tuple, x: jax.Array, real: jax.Array, t: jax.Array) -> tuple:
            mine = jax.nn.one_hot(jnp.argmin(_squares(x, centres), 1), count) * real[:, None]
            return carry[0] + jnp.matmul(mine.T, x, precision="highest"), carry[1] + jnp.sum(mine, 0)

        return over_rows(shared, client, (jnp.zeros_like(centres), jnp.zeros(count)), chunk)

    def step_fn(shared: Shared, client: Cohort, centres: jax.Array, t: jax.Array) -> jax.Array:
        key = jax.random.fold_in(_keys.of_client(shared, client), t)

        def draw() -> jax.Array:
            """An example, with a probability in proportion to its squared distance from the centres so far."""

            def chunk(carry: tuple, x: jax.Array, real: jax.Array, part: jax.Array) -> tuple:
                far = jnp.min(jnp.where(jnp.arange(count)[None] < t, _squares(x, centres), jnp.inf), 1)
                chance = jnp.where(t == 0, 1.0, far)
                noise = jax.random.gumbel(jax.random.fold_in(key, part), far.shape)
                score = jnp.where(real, jnp.log(jnp.maximum(chance, 1e-30)) + noise, -jnp.inf)
                best = jnp.argmax(score)
                return tree.select(score[best] > carry[0], (score[best], x[best]), carry)

            return centres.at[t].set(over_rows(shared, client, (-jnp.inf, centres[0]), chunk)[1])

        def lloyd() -> jax.Array:
            total, size = assigned(shared, client, centres)
            return jnp.where(size[:, None] > 0, total / jnp.maximum(size, 1)[:, None], centres)

        return jax.lax.cond(t < count, draw, lloyd)

    def finish_fn(shared: Shared, client: Cohort, centres: jax.Array) -> tuple[Tree, Tree]:
        return {"centres": centres, "sizes": assigned(shared, client, centres)[1].astype(jnp.int32)}, ()

    return ClientWork(
        lambda size: jnp.full(jnp.shape(size), count + iterations),
        lambda shared, client: jnp.zeros((count, shared.examples.shape[1])),
        step_fn,
        finish_fn,
    )


def _over_clients(own: jax.Array, sizes: jax.Array, clusters: int) -> tuple[jax.Array, jax.Array]:
    """The k centres, and the nearest of them to each client's centre."""
    points, filled = own.reshape(-1, own.shape[-1]), sizes.reshape(-1) > 0
    first = jnp.argmax(jnp.sum(sizes > 0, 1))  # a client with as many centres as any
    far = jnp.min(jnp.where(sizes[first][None] > 0, _squares(points, own[first]), jnp.inf), 1)
    taken = jnp.zeros((clusters, own.shape[-1])).at[: own.shape[1]].set(own[first])

    def add(i: jax.Array, carry: tuple) -> tuple:
        taken, far = carry
        given = (i < own.shape[1]) & (sizes[first, jnp.minimum(i, own.shape[1] - 1)] > 0)  # by the first client
        new = jnp.where(given, taken[i], points[jnp.argmax(jnp.where(filled, far, -1.0))])
        return taken.at[i].set(new), jnp.minimum(far, _squares(points, new[None])[:, 0])

    taken, _ = jax.lax.fori_loop(0, clusters, add, (taken, far))
    belongs = jnp.argmin(_squares(points, taken), 1)
    mine = jax.nn.one_hot(belongs, clusters) * filled[:, None]
    count = jnp.sum(mine, 0)[:, None]
    sums = jnp.matmul(mine.T, points, precision="highest")
    return jnp.where(count > 0, sums / jnp.maximum(count, 1), taken), belongs.reshape(sizes.shape)


def _of_examples(flat: Population, kept: Tree, belongs: jax.Array) -> jax.Array:
    """The cluster of each example: that of its client's nearest centre."""
    row = jnp.arange(flat.examples.shape[0])
    start = jnp.where(flat.size > 0, flat.start, row.size)  # a client without examples may start anywhere
    order = jnp.argsort(start)
    owner = order[jnp.clip(jnp.searchsorted(start[order], row, side="right") - 1, 0)]
    has = (row >= flat.start[owner]) & (row < flat.start[owner] + flat.size[owner])

    def one(given: tuple) -> jax.Array:
        x, i = given
        far = jnp.where(kept["sizes"][i] > 0, _squares(x[None], kept["centres"][i])[0], jnp.inf)
        return belongs[i, jnp.argmin(far)]

    return jnp.where(has, jax.lax.map(one, (flat.examples, owner), batch_size=1024), -1).astype(jnp.int32)


def _squares(x: jax.Array, centres: jax.Array) -> jax.Array:
    """Squared distances, [B, centres]."""
    return jnp.sum(jnp.square(x[:, None] - centres[None]), -1)
