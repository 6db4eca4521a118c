"""Scales the whole message of any method into the unit ball, so that noise for the norm 1 covers all of it.

Each part j, such as an update or a control variate, has a clipping norm S_j and a share a_j of the budget (McMahan and
Andrew 2018, arXiv:1812.06210). A client multiplies all parts m_j by one factor, so a server that divides one sum by
another only sees a client of less weight:

    f = min(1, S_j / |m_j| over all j),    sent: f sqrt(a_j) m_j / S_j,    with shares that add up to 1

Unless a norm is given, the server follows the median of |m_j|, as in Andrew et al. 2021 (arXiv:1905.03871): a further
part holds the bounded logarithms of |m_j| over it. The first round sends only these votes, and leaves the model as it
is. All S_j are the same multiple of their medians, which `_norms` chooses for the part that changes the model.

Notation: P parts.
"""

import math
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._base import _marks, _tangents
from jfed._training._summands import OnGrid, Parted, Protection, Static, in_shapes, is_on_grid, without_grid
from jfed.core import Cohort, Shared, Summation, Tree
from jfed.privacy import _norms

_FIRST_NORM = 0.5
_FIRST_REACH = 6.0  # of the logarithms in the first round; later it is 1
_FOR_NORMS = 0.05  # their share of the budget, after the first round
_LEAST = 0.03  # the share of a small part over that of the largest
_DEVIATIONS = 2.0  # of noise, below which a count is taken for 0


def whole_messages(*, clip: float | _norms.ByNoise, noise: float, clients: float, protection: Protection) -> Summation:
    """The first summation of a `chain`, whose next one adds noise for the clipping norm 1.

    Args:
      clip: one norm for all parts together, or the rule for a norm of each.
      noise: the standard deviation of the noise on a round's sum.
      clients: the public divisor of the sum.
      protection: what it declares besides its `scale`. With `fewest`, clients send integers that cannot be quantised.

    Returns:
      The summation, whose state is the given norm or the medians, [P].
    """
    rule = clip if isinstance(clip, _norms.ByNoise) else None

    def parts_of(message: Parted) -> np.ndarray:
        return np.array(message.parts, int) * (rule is not None)

    def lengths(message: Parted) -> jax.Array:
        """|m_j|, [P]."""
        squares = jnp.array([jnp.sum(jnp.square(x)) for x in jax.tree.leaves(tree.wide(message))])
        return _tangents.root(jax.ops.segment_sum(squares, parts_of(message), parts_of(message).max() + 1))

    def is_first(shared: Shared) -> jax.Array:
        return jnp.asarray(rule is not None) & (shared.round == 0)

    def sizes_of(message: Parted) -> np.ndarray:
        return np.bincount(parts_of(message), [x.size for x in jax.tree.leaves(message)])

    def shares_of(message: Parted) -> np.ndarray:
        """a_j, [P]."""
        sizes = sizes_of(message)
        shares = np.maximum(np.sqrt(sizes / sizes.max()), _LEAST)  # the square root minimises the relative errors
        return shares * ((1 - _FOR_NORMS * (rule is not None)) / shares.sum())

    def main_part(message: Parted) -> int:
        """The one that changes the model, or else the largest."""
        if rule is None or message.model is None:
            return int(np.argmax(sizes_of(message)))
        return message.model

    def noise_of_votes(count: int) -> _norms.Votes:
        on_mean = noise * math.sqrt(count) / clients
        return _norms.Votes(first=_FIRST_REACH * on_mean, later=on_mean / math.sqrt(_FOR_NORMS))

    def clipping_norms(message: Parted, shared: Shared, norms: jax.Array) -> jax.Array:
        """S_j, [P]."""
        if rule is None:
            return norms
        j = main_part(message)
        unit = norms[j] / math.sqrt(shares_of(message)[j])
        factor = rule.factor(unit, int(sizes_of(message)[j]), shared.round, noise_of_votes(len(norms)))
        # The rule does not bound what further parts add up at the server, such as a control variate.
        return norms * (factor if len(norms) == 1 else jnp.minimum(factor, 1.0))

    def scale(message: Parted, shared: Shared, norms: jax.Array) -> jax.Array:
        longest = jnp.max(lengths(message) / clipping_norms(message, shared, norms))
        return jnp.where(is_first(shared), 0.0, 1 / jnp.maximum(longest, 1.0))

    def units(message: Parted, shared: Shared, norms: jax.Array) -> list[jax.Array]:
        """S_j / sqrt(a_j) for each leaf."""
        bounds, shares = clipping_norms(message, shared, norms), shares_of(message)
        return [bounds[j] / math.sqrt(shares[j]) for j in parts_of(message)]

    def unit_of_votes(shared: Shared, count: int) -> jax.Array:
        return jnp.sqrt(count / jnp.where(is_first(shared), 1.0, _FOR_NORMS))

    def reach(shared: Shared) -> jax.Array:
        return jnp.where(is_first(shared), _FIRST_REACH, 1.0)

    def init(message: Parted) -> jax.Array:
        _check(message, protection)
        return jnp.full(parts_of(message).max() + 1, cast(float, clip) if rule is None else _FIRST_NORM, float)

    def encode(weighted: Parted, shared: Shared, client: Cohort, norms: jax.Array) -> dict:
        message = jax.tree.map(lambda x: tree.ratio(x, client.weight), tree.wide(weighted))
        leaves, structure = jax.tree.flatten(message)
        factor = scale(message, shared, norms)
        arrays = [x * (factor / unit) for x, unit in zip(leaves, units(message, shared, norms), strict=True)]
        if rule is not None:  # a part of zeros says nothing about its norm
            logarithms = jnp.log(jnp.where(lengths(message) > 0, lengths(message) / norms, 1.0))
            arrays.append(jnp.clip(logarithms / reach(shared), -1, 1) / unit_of_votes(shared, len(norms)))
        like = Static((structure, tuple(x.shape for x in arrays)))
        bits = [x.bits for x in jax.tree.leaves(message, is_leaf=is_on_grid) if is_on_grid(x)]
        if bits:
            arrays = [OnGrid(jnp.concatenate([x.reshape(-1) for x in arrays]), max(bits), is_unit=True)]
        return {"arrays": arrays, "like": like}

    def decode(total: dict, norms: jax.Array, shared: Shared, clients_: Cohort, rows: Tree) -> tuple[Tree, Tree, dict]:
        (structure, shapes), arrays = total["like"].value, without_grid(total["arrays"])
        if is_on_grid(total["arrays"][0]):
            arrays = in_shapes(arrays[0], shapes)
        after = norms
        if rule is not None:
            mean = jnp.clip(arrays.pop() * unit_of_votes(shared, len(norms)) / clients, -1, 1)
            rate = rule.rate(shared.round, noise_of_votes(len(norms)))
            after = norms * jnp.exp(reach(shared) * rate * mean)
        message = structure.unflatten(arrays)
        is_count = [part in message.counts for part in message.parts]
        arrays = [
            jnp.where(x > _DEVIATIONS * noise, x, 0) if counts else x
            for x, counts in zip(arrays, is_count, strict=True)
        ]
        sums = [x * unit for x, unit in zip(arrays, units(message, shared, norms), strict=True)]
        bounds = clipping_norms(message, shared, norms)
        metrics = {"is_used": ~is_first(shared), "clip": bounds, "clipping_norm": bounds[main_part(message)]}
        return structure.unflatten(sums), after, metrics

    def prepare(norms: jax.Array, shared: Shared, clients_: Cohort) -> jax.Array:
        return jnp.broadcast_to(norms, (len(clients_.ids), len(norms)))

    _marks.add(encode, protects=protection._replace(scale=scale))
    return Summation(init, prepare, encode, decode, normalise_by=float(clients), apart=1)


def _check(message: Parted, protection: Protection) -> None:
    if tree.has_running(message):
        raise ValueError(
            "privacy: the model keeps running statistics (BatchNorm), which DP noise would ruin. Use a model with "
            "GroupNorm or LayerNorm, or the method fedbn, which keeps the statistics at the clients."
        )
    if not message.parts:
        raise ValueError(
            "privacy: the clients of this method send no message that could be summed, so there is nothing to add "
            "noise to. Use a method whose clients send updates, such as fedavg."
        )
    if protection.fewest and any(map(is_on_grid, jax.tree.leaves(message, is_leaf=is_on_grid))):
        raise ValueError(
            "privacy=distributed: its noise needs a finer grid of values than the uplink quantize provides. Leave out "
            "the uplink, or give privacy=central with secure_sum."
        )
