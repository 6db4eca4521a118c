"""Filters: rules that leave out the messages which lie apart from the majority. Bulyan, DnC and FLAME.

Notation: C slots, m clients present, f of them malicious; D numbers in a message; w the global model, d_i an update.
"""

import math
from typing import Literal

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _axis, _origins, _validate
from jfed._host import _machine
from jfed._user_code._values import has_value
from jfed.aggregate import _pairs
from jfed.aggregate._rows import Traits, alike, combine, inner_products
from jfed.aggregate._rule import (
    Decision,
    Round,
    check_like_model,
    clipping_factors,
    lowest,
    median_of,
    robust,
    with_noise,
)
from jfed.aggregate.coordinates import mean_around_median
from jfed.core import Tree

_BYZANTINE = "it is the number of Byzantine clients in a round"


@_origins.recorded
def bulyan(byzantine: int) -> optax.GradientTransformationExtraArgs:
    """Bulyan: Krum's choices, averaged around their median (El Mhamdi et al. 2018, arXiv:1802.07927).

    Krum is applied m - 2f times, and each winner is removed. In each coordinate, the m - 4f chosen values that are
    nearest to their median are averaged. With at most f malicious clients, each coordinate lies between two honest
    ones.

    `byzantine` is f. The paper needs m >= 4f + 3; in a round with fewer clients, f is the largest number that they
    allow. Among the last few clients Krum still counts one neighbour, and among equal scores the lowest id wins. The
    authors' later code (LPD-EPFL/ByzantineMomentum) takes m - 2f - 2 means of Multi-Krum in place of Krum's winners.

    >>> agg = bulyan(byzantine=1)
    >>> stack = jnp.array([1.0, 2.0, 2.5, 3.0, 4.5, 7.0, 99.0])
    >>> print(jax.jit(agg.update)(stack, agg.init(0.0), weights=jnp.ones(7))[0])
    2.5
    """
    _validate.whole_number("bulyan", "byzantine", byzantine, _BYZANTINE)

    def decide(seen: Round, state: Tree) -> Decision:
        tolerated = jnp.clip((seen.count - 3) // 4, 0, byzantine)
        squares = _pairs.squared_distances(seen.stack, seen.present)

        def remove_winner(_: jax.Array, left: jax.Array) -> jax.Array:
            return left & ~lowest(_pairs.krum_scores(squares, left, tolerated), left, seen.ids, 1)

        def in_time(turn: jax.Array, left: jax.Array) -> jax.Array:
            return jnp.where(turn < winners, remove_winner(turn, left), left)

        winners = seen.count - 2 * tolerated
        # A GPU's host would wait in each turn of a loop whose length is computed.
        turns, step = (seen.present.size, in_time) if _machine.host_runs_loops() else (winners, remove_winner)
        chosen = seen.present & ~jax.lax.fori_loop(0, turns, step, _axis.typed_like(seen.present, (squares, seen.ids)))
        return Decision(mean_around_median(seen.stack, chosen, seen.count - 4 * tolerated), chosen)

    return robust(decide, Traits(filters=True))


@_origins.recorded
def dnc(byzantine: int, *, coordinates: float = 0.2, iterations: int = 5) -> optax.GradientTransformationExtraArgs:
    """Divide and Conquer (DnC): a spectral filter on random coordinates (Shejwalkar and Houmansadr 2021, NDSS).

    Each iteration draws some coordinates, centres the messages there, and marks the f that have the largest squared
    projection on the first singular vector. The aggregate is the unweighted mean of the messages that were never
    marked; if none is left, of those that were marked least often.

    The paper draws any set of a fixed size. Here at most one is drawn from each run of `floor(1 / coordinates)`
    consecutive coordinates, all with the same probability, which needs no sort of the whole model. The authors'
    repository has no DnC; the defaults are those of the benchmark FLPoison.

    DnC does not clip. By default a coordinate is missed in a third of the rounds, so an attacker that changes only one
    can then pass with any value.

    Args:
      byzantine: f, the clients that an iteration marks.
      coordinates: the share of the coordinates that an iteration looks at. It decides shapes, so it cannot be traced.
      iterations: their number.

    Returns:
      The aggregator, whose `update` needs a key.

    >>> agg = dnc(byzantine=1, coordinates=1.0)
    >>> stack = jnp.array([1.0, 2.0, 3.0, 99.0])
    >>> print(jax.jit(agg.update)(stack, agg.init(0.0), weights=jnp.ones(4), key=jax.random.key(0))[0])
    2.0
    """
    _validate.whole_number("dnc", "byzantine", byzantine, _BYZANTINE)
    has_value("dnc", "coordinates", coordinates, "Give a number, such as 0.2")
    _validate.positive("dnc", "coordinates", coordinates, "the FLPoison benchmark uses 0.2")
    _validate.within(
        "dnc", "coordinates", coordinates, 0, 1, "it is the fraction of coordinates that are sampled, such as 0.2"
    )
    _validate.at_least_one("dnc", "iterations", iterations, "the FLPoison benchmark uses 5")

    def decide(seen: Round, state: Tree) -> Decision:
        def marked(key: jax.Array) -> jax.Array:
            squares = _pairs.squared_distances(_some_coordinates(key, seen.stack, coordinates), seen.present)
            scores = _spectral_scores(squares, seen.present)
            return ~lowest(scores, seen.present, seen.ids, jnp.maximum(seen.count - byzantine, 1))

        marks = jnp.sum(jax.lax.map(marked, jax.random.split(seen.key_for("dnc"), iterations)), axis=0)
        kept = seen.present & (marks == jnp.min(marks))
        return Decision(combine(seen.stack, alike(kept)), kept)

    return robust(decide, Traits(filters=True))


def _some_coordinates(key: jax.Array, stack: Tree, share: float) -> list[jax.Array]:
    """Draws each coordinate with the probability `share`, and returns their columns as arrays [C, ...] among zeros."""
    leaves = [x.reshape(x.shape[0], -1) for x in jax.tree.leaves(stack) if x.size]
    size = sum(x.shape[1] for x in leaves)
    spacing = min(1 / share, size)
    length = math.floor(spacing)  # of a run
    runs = math.ceil(size / length)
    places = jnp.floor(jax.random.uniform(key, (runs,)) * spacing).astype(jnp.int32)
    drawn = jnp.where(places < length, jnp.arange(runs) * length + places, -1)  # a place beyond its run draws nothing

    found, first = [], 0
    for x in leaves:
        last = first + x.shape[1] - 1
        columns = drawn[first // length : last // length + 1] - first
        is_here = (columns >= 0) & (columns < x.shape[1])  # a run may reach into the next leaf
        # On a CPU `take` lays the result out by columns, and the Gram matrix would need transposed copies of it.
        some = jnp.take_along_axis(x, jnp.broadcast_to(columns, (len(x), columns.size)), axis=1, mode="clip")
        found.append(jnp.where(is_here[None], some, 0))
        first = last + 1
    return found


def _spectral_scores(squares: jax.Array, present: jax.Array) -> jax.Array:
    """Numbers [C] that grow with the squared projection of each centred row on their first singular vector."""
    squares = jnp.where(_pairs.others(present), squares, 0.0)
    centring = jnp.diag(present.astype(squares.dtype)) - jnp.outer(present, alike(present))
    factors = centring, tree.ratio(squares, jnp.max(squares)), centring
    products = -jnp.linalg.multi_dot(factors, precision=jax.lax.Precision.HIGHEST)
    return jnp.square(jnp.linalg.eigh(products)[1][:, -1])


@_origins.recorded
def flame(
    *, noise: float = 0.001, cluster: Literal["models", "updates"] = "models"
) -> optax.GradientTransformationExtraArgs:
    """FLAME: clustering, clipping and noise against backdoors (Nguyen et al. 2022, arXiv:2101.02281, Algorithm 1).

    It keeps the cluster that HDBSCAN finds by cosine distance, with a least size of floor(m / 2) + 1, `min_samples=1`
    and a single cluster allowed. That is the first majority which single linkage joins. With S the median norm of all
    updates,

        aggregate = mean over the cluster of d_i min(1, S / |d_i|) + N(0, (noise S)^2)

    Other implementations differ: SAFEFL and BackFed compare updates, and take the lower of two middle norms as S.

    Args:
      noise: lambda; the paper takes 0.001 for images. The noise is no guarantee of differential privacy.
      cluster: "models" compares the clients' models w - d_i, as Algorithm 1 does; "updates" compares the d_i, as the
        paper's text says, and also serves messages that are no change of the model.

    Returns:
      The aggregator, whose `update` needs a key for the noise, and the global model as `params` to compare models.

    >>> agg = flame(noise=0.0, cluster="updates")
    >>> stack = jnp.array([[1.0, 0.0], [1.0, 0.0], [-9.0, 0.0]])
    >>> print(jax.jit(agg.update)(stack, agg.init(stack[0]), weights=jnp.ones(3))[0])
    [1. 0.]
    """
    _validate.at_least_zero("flame", "noise", noise, "the paper uses 0.001")
    if cluster not in ("models", "updates"):
        raise ValueError(f'flame(cluster={cluster!r}): choose "models" or "updates".')

    def decide(seen: Round, state: Tree) -> Decision:
        products = _pairs.gram(seen.stack)
        if cluster == "models":
            model = check_like_model("flame", seen, 'use flame(cluster="updates"), which does not need the model')
            distances = _between_models(seen, products, tree.wide(model))
        else:
            distances = 1 - _pairs.cosines(products)
        kept = _first_majority(distances, seen.present)
        norms = jnp.sqrt(jnp.diagonal(products))
        bound = median_of(norms, seen.present)
        aggregate = combine(seen.stack, alike(kept) * clipping_factors(norms, bound))
        if not _validate.is_concrete(noise) or noise > 0:
            deviation = jnp.where(jnp.isfinite(bound), noise * bound, 0.0)  # half of the norms may overflow
            aggregate = with_noise(aggregate, seen.key_for("flame"), deviation)
        return Decision(aggregate, kept)

    return robust(decide, Traits(filters=True, of_updates=True))


def _between_models(seen: Round, products: jax.Array, model: Tree) -> jax.Array:
    """The cosine distances of the models w - d_i, [C, C].

    Their cosines differ from 1 by little more than rounding, so this takes 1 - cos(a, b) as
    (|a - b|^2 - (|a| - |b|)^2) / (2 |a| |b|), in which no term is as large as |w|^2.
    """
    growth = jnp.diagonal(products) - 2 * inner_products(seen.stack, model)  # |w - d_i|^2 - |w|^2
    norms = jnp.sqrt(jnp.maximum(optax.tree.norm(model, squared=True) + growth, 0.0))
    gaps = (growth[:, None] - growth[None]) / (norms[:, None] + norms[None])
    squares = _pairs.squared_distances(seen.stack, seen.present, products)
    distances = (squares - jnp.square(gaps)) / (2 * (norms[:, None] * norms[None]))
    return jnp.where(jnp.isfinite(distances) & (squares < _pairs.FAR), jnp.maximum(distances, 0.0), 1.0)


def _first_majority(distances: jax.Array, present: jax.Array) -> jax.Array:
    """The first cluster of more than half of the clients that single linkage forms, [C] bool."""
    direct = jnp.where(_pairs.others(present), distances, jnp.inf)
    direct = jnp.where(jnp.diag(present), 0.0, direct)

    def through(client: jax.Array, joined: jax.Array) -> jax.Array:
        return jnp.minimum(joined, jnp.maximum(joined[:, client][:, None], joined[client][None]))

    joined = jax.lax.fori_loop(0, present.size, through, direct)  # the distance at which two clients share a cluster
    to_majority = jnp.sort(joined, axis=1)[:, jnp.sum(present, dtype=jnp.int32) // 2]
    return present & (to_majority == jnp.min(to_majority))
