"""Attacks that go as far from the honest messages as a defence still accepts: Min-Max, Min-Sum and Fang's.

They know all honest messages. Running statistics stay out of their distances, and are the attackers' own. Without an
honest client they send zeros.

Notation: C slots, m clients present, f of them malicious; x_i an honest message, mu their mean; D numbers in a message.
"""

import math
from collections.abc import Callable
from typing import Literal

import jax
import jax.numpy as jnp
import optax

from jfed import _reverse, tree
from jfed._base import _origins
from jfed._training import _keys
from jfed.aggregate import _pairs
from jfed.aggregate._rows import alike, combine, distances, inner_products
from jfed.aggregate._rule import lowest
from jfed.aggregate.attacks import Attack, deviation, sent_by_all
from jfed.core import Tree

Direction = Literal["std", "sign", "unit"]

_LEAST_SCALE = 1e-5  # at which Fang's search against Krum gives up


@_origins.recorded
def min_max(direction: Direction = "std") -> Attack:
    """Min-Max: no farther from any honest message than two of them are (Shejwalkar and Houmansadr 2021, NDSS).

    All malicious clients send `mu - gamma u`, with the largest gamma for which

        max_i |mu - gamma u - x_i| <= max_ij |x_i - x_j|

    `direction` chooses u: "std", the honest standard deviation of each coordinate; "sign", the sign of mu; or "unit",
    mu / |mu|. The bound is quadratic in gamma and solved exactly; the authors' search for CIFAR-10 cannot pass 20.

    >>> ids = jnp.arange(3)
    >>> print(jax.jit(min_max("sign"))(jnp.array([1.0, 3.0, 9.0]), ids == 2, ids != 2, ids, None))
    [1. 3. 1.]
    """

    def scale(squares: jax.Array, from_mean: jax.Array, along: jax.Array, honest: jax.Array) -> jax.Array:
        room = jnp.maximum(jnp.max(squares) - from_mean, 0.0)
        each = jnp.sqrt(jnp.square(along) + room) - along  # the root of |mu - x_i - gamma u|^2 = max |x_i - x_j|^2
        return jnp.min(jnp.where(honest, each, jnp.inf))

    return _along("min_max", direction, scale)


@_origins.recorded
def min_sum(direction: Direction = "std") -> Attack:
    """Min-Sum: no farther from all honest messages than one of them is (Shejwalkar and Houmansadr 2021, NDSS).

    All malicious clients send `mu - gamma u`, with the largest gamma for which

        sum_i |mu - gamma u - x_i|^2 <= max_j sum_i |x_j - x_i|^2

    That is the paper's bound; the authors' code takes the smallest sum instead of the largest. `direction` chooses u:
    "std", the honest standard deviation of each coordinate; "sign", the sign of mu; or "unit", mu / |mu|.

    >>> ids = jnp.arange(5)
    >>> print(jax.jit(min_sum("sign"))(jnp.array([1.0, 2.0, 2.0, 7.0, 9.0]), ids == 4, ids != 4, ids, None))
    [ 1.  2.  2.  7. -1.]
    """

    def scale(squares: jax.Array, from_mean: jax.Array, along: jax.Array, honest: jax.Array) -> jax.Array:
        return jnp.sqrt(jnp.max(from_mean))  # a point's sum grows with its distance from mu, and with nothing else

    return _along("min_sum", direction, scale)


def _along(where: str, direction: str, scale: Callable[..., jax.Array]) -> Attack:
    """The attack that sends `mu - gamma u` for a u of norm 1.

    gamma is `scale(|x_i - x_j|^2 [C, C], |x_i - mu|^2 [C], <x_i - mu, u> [C], honest)`, with zeros for other clients.
    """
    if direction not in ("std", "sign", "unit"):
        raise ValueError(f'{where}(direction={direction!r}): choose "std", "sign" or "unit".')

    def attack(stack: Tree, malicious: jax.Array, honest: jax.Array, ids: jax.Array, key: jax.Array | None) -> Tree:
        return _sent_along(stack, malicious, honest, direction, scale)

    return attack


@_reverse.calling
def _sent_along(stack: Tree, malicious: jax.Array, honest: jax.Array, direction: str, scale: Callable) -> Tree:
    trained = tree.trained(stack)
    mean = combine(trained, alike(honest))
    if direction == "std":
        towards = deviation(trained, honest, mean)
    else:
        towards = jax.tree.map(jnp.sign, mean) if direction == "sign" else mean
    unit = optax.tree.scale(tree.ratio(1.0, optax.tree.norm(towards)), towards)
    squares = jnp.where(_pairs.others(honest), _pairs.squared_distances(trained, honest), 0.0)
    from_mean = jnp.where(honest, jnp.square(distances(trained, mean)), 0.0)
    along = jnp.where(honest, inner_products(trained, unit) - optax.tree.vdot(mean, unit), 0.0)
    gamma = jnp.where(jnp.any(honest), scale(squares, from_mean, along, honest), 0.0)
    return tree.merged(sent_by_all(trained, malicious, optax.tree.add_scale(mean, -gamma, unit)), stack)


@_origins.recorded
def fang_trimmed_mean() -> Attack:
    """Fang's attack on the trimmed mean and the median (Fang et al. 2020, arXiv:1911.11815, section 3.3).

    In each coordinate, e is the smallest honest value if their mean is positive, and else the largest. Each malicious
    client draws a u from [1, 2], and sends e / u if e has the sign of the mean, else e u. All of them so lie just
    beyond the honest values, on the side opposite to the mean. The attack needs a key.

    As in SAFEFL, it works on updates and u is uniform; Shejwalkar and Houmansadr draw uniformly between e and e / 2 or
    2 e. SAFEFL also counts the attackers' own updates in e and in the mean.

    >>> ids = jnp.arange(3)
    >>> sent = jax.jit(fang_trimmed_mean())(jnp.array([2.0, 3.0, 9.0]), ids == 2, ids != 2, ids, jax.random.key(0))
    >>> print(1 <= sent[2] <= 2)
    True
    """

    def attack(stack: Tree, malicious: jax.Array, honest: jax.Array, ids: jax.Array, key: jax.Array | None) -> Tree:
        if key is None:
            raise ValueError(
                "fang_trimmed_mean(key=None): this attack draws random numbers and needs a key. Call the aggregator's "
                "update with key=jax.random.key(seed)."
            )

        def beyond(x: jax.Array, mean: jax.Array, key: jax.Array) -> jax.Array:
            side = jnp.where(mean > 0, 1.0, -1.0)
            least = jnp.min(tree.select(honest, side[None] * tree.wide(x), jnp.inf), axis=0)
            least = jnp.where(jnp.any(honest), least, 0.0)[None]
            factors = _keys.of_each(lambda own: jax.random.uniform(own, mean.shape, mean.dtype, 1.0, 2.0), key, ids)
            return (side[None] * jnp.where(least > 0, least / factors, least * factors)).astype(x.dtype)

        trained = tree.trained(stack)
        sent = jax.tree.map(beyond, trained, combine(trained, alike(honest)), optax.tree.split_key_like(key, trained))
        return tree.merged(tree.select(malicious, sent, trained), stack)

    return attack


@_origins.recorded
def fang_krum() -> Attack:
    """Fang's attack on Krum (Fang et al. 2020, arXiv:1911.11815, section 3.2).

    All malicious clients send `-lambda sign(mu)`. lambda starts at the bound of the paper's Theorem 1,

        (min_i sum of |x_i - x_j| over the m - f - 2 nearest honest j  /  (m - 2f - 1)  +  max_i |x_i|)  /  sqrt(D)

    and is halved until Krum, set to tolerate the f attackers, chooses their message, or until it is below 1e-5.

    The bound is computed as in SAFEFL, and the direction as by Shejwalkar and Houmansadr. SAFEFL takes the signs of the
    message that Krum would choose without the attack, in place of those of mu.

    >>> ids, stack = jnp.arange(6), 4 * jnp.eye(6, 4)
    >>> print(jax.jit(fang_krum())(stack, ids >= 4, ids < 4, ids, None)[-1].round(2))
    [-1.91 -1.91 -1.91 -1.91]
    """

    def attack(stack: Tree, malicious: jax.Array, honest: jax.Array, ids: jax.Array, key: jax.Array | None) -> Tree:
        return _sent_against_krum(stack, malicious, honest, ids)

    return attack


@_reverse.calling
def _sent_against_krum(stack: Tree, malicious: jax.Array, honest: jax.Array, ids: jax.Array) -> Tree:
    trained, present = tree.trained(stack), malicious | honest
    count, byzantine = jnp.sum(present, dtype=jnp.int32), jnp.sum(malicious, dtype=jnp.int32)
    signs = jax.tree.map(jnp.sign, combine(trained, alike(honest)))
    products = _pairs.gram(trained)
    squares, norms = _pairs.squared_distances(trained, honest, products), jnp.diagonal(products)
    along, length = inner_products(trained, signs), optax.tree.norm(signs, squared=True)

    def is_rejected(scale: jax.Array) -> jax.Array:
        to_attackers = jnp.where(honest, norms + 2 * scale * along + jnp.square(scale) * length, 0.0)
        pairs = jnp.where(honest[:, None] & honest[None], squares, to_attackers[:, None] + to_attackers[None])
        winner = lowest(_pairs.krum_scores(pairs, present, byzantine), present, ids, 1)
        return (scale >= _LEAST_SCALE) & jnp.any(malicious) & jnp.any(winner & honest)

    sums = _pairs.krum_scores(jnp.sqrt(squares), honest, 0)
    least_sum = jnp.min(jnp.where(honest, sums, jnp.inf))
    longest = jnp.sqrt(jnp.max(jnp.where(honest, norms, 0.0)))
    spread = jnp.where(jnp.isfinite(least_sum), least_sum, 0.0) / jnp.maximum(count - 2 * byzantine - 1, 1)
    bound = (spread + longest) / math.sqrt(optax.tree.size(signs))
    scale = jax.lax.while_loop(is_rejected, lambda scale: scale / 2, jnp.nan_to_num(bound))
    return tree.merged(sent_by_all(trained, malicious, optax.tree.scale(-scale, signs)), stack)
