"""Rules that weigh each client by a trust score, and need no honest majority: FLTrust and FoolsGold.

Notation: C slots, N clients, m of them present; d_i the update of client i.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _axis, _origins, _validate
from jfed._host import _machine
from jfed.aggregate import _pairs
from jfed.aggregate._rows import Traits, combine, norms, products_and_norms, shares
from jfed.aggregate._rule import Decision, Round, check_like_model, clipping_factors, robust
from jfed.core import ClientWork, Shared, Tree
from jfed.local.alone import pseudo_gradient

_EPSILON = 1e-5
_ROUNDING = 1e-6  # of a cosine in float32


@_origins.recorded
def fltrust(work: ClientWork, examples: Tree, *, steps: int | None = None) -> optax.GradientTransformationExtraArgs:
    """FLTrust: trusts the updates that agree with the server's own (Cao et al. 2021, arXiv:2012.13995).

    The server trains on a small clean data set, the root data set, which gives the update d_0. With the trust scores
    t_i = max(0, cos(d_i, d_0)),

        aggregate = sum_i t_i d_i |d_0| / |d_i|  /  sum_i t_i

    and 0 if all t_i are 0. Short updates are lengthened too, so the server's training decides the size of each step.

    Args:
      work: the server's training, usually the work of an honest client.
      examples: the root data set, leaves [E, ...]; the paper takes 100 examples. No noise covers them, so under
        differential privacy they must be public, and not those of clients.
      steps: the server's local steps. The paper gives it as many as a client. By default it takes `work.steps(E)`,
        which with epochs over few examples is far fewer, and slows learning as much.

    Returns:
      The aggregator, whose `update` needs a key and the global model as `params`. Messages must be what `work` keeps.

    >>> from jfed import local
    >>> agg = fltrust(local.gradient(lambda w, x, key: (w - x) ** 2 / 2), jnp.array([-2.0]))
    >>> stack = jnp.array([1.0, 50.0, -99.0])
    >>> print(jax.jit(agg.update)(stack, agg.init(0.0), jnp.zeros(()), weights=jnp.ones(3), key=jax.random.key(0))[0])
    2.0
    """
    _validate.parts("fltrust", work=work)
    rows = {jnp.shape(x)[:1] for x in jax.tree.leaves(examples)}
    if len(rows) != 1 or rows & {(), (0,)}:
        raise ValueError(
            "fltrust(examples): all arrays of the root data set need the same number of rows, at least one. Pass one "
            "row for each example; the paper uses 100 examples."
        )
    if steps is not None:
        _validate.at_least_one(
            "fltrust", "steps", steps, "use as many local steps as a client takes, work.steps(number of its examples)"
        )
        work = work._replace(steps=lambda size: jnp.full_like(size, steps))

    def decide(seen: Round, state: Tree) -> Decision:
        check_like_model("fltrust", seen, "use a method whose clients send only their update, such as fedavg")
        params, root = jax.tree.map(jnp.asarray, (seen.params, examples))
        shared = Shared(params, root, seen.key_for("fltrust"), jnp.asarray(seen.round, jnp.int32))
        own = tree.wide(tree.trained(_server_update(work, shared)))
        length, (products, lengths) = optax.tree.norm(own), products_and_norms(seen.stack, own)
        both = length * lengths
        cosine = tree.ratio(products, both)
        trust = jnp.where(seen.present & (both > 0) & jnp.isfinite(cosine), jnp.maximum(cosine, 0.0), 0.0)
        factors = jnp.where(trust > 0, shares(trust) * tree.ratio(length, lengths), 0.0)
        return Decision(combine(seen.stack, factors), trust > 0)

    return robust(decide, Traits(filters=True, of_updates=True))


def _server_update(work: ClientWork, shared: Shared) -> Tree:
    """FLTrust's d_0. A whole model may hold None too, as in equinox, so this refuses only after a failure."""
    try:
        return pseudo_gradient(work, shared)
    except (TypeError, ValueError, AttributeError) as error:
        if not any(x is None for x in jax.tree.leaves(shared.params, is_leaf=lambda x: x is None)):
            raise
        raise ValueError(
            "fltrust: the server failed to train the global model, in which some parameters are None. If clients keep "
            "those parameters local, as in fedper, use another aggregator, such as flame."
        ) from error


class FoolsGoldState(NamedTuple):
    """State of `foolsgold` between rounds."""

    history: Tree  # leaves [N, ...], the sum of each client's updates, in float32 or better


@_origins.recorded
def foolsgold(
    num_clients: int | None = None, *, history: bool = True, max_norm: float | None = None
) -> optax.GradientTransformationExtraArgs:
    """FoolsGold: lowers the weight of clients whose updates resemble each other (Fung et al. 2018, arXiv:1808.04866).

    Sybils pursue one aim, so their updates are more alike than those of honest clients with non-IID data. With H_i the
    sum of all updates of client i so far, and c_ij = cos(H_i, H_j) among the clients present:

        v_i = max_j c_ij + 1e-5                      c_ij <- c_ij min(1, v_i / v_j), which pardons honest clients
        a_i = clip(1 - max_j c_ij, 0, 1)             a_i <- a_i / max_j a_j, and 0.99 in place of 1
        a_i <- clip(log(a_i / (1 - a_i)) + 0.5, 0, 1)
        aggregate = sum_i a_i d_i / m

    The defaults follow the authors' code for deep networks, except that this compares only the last layer's weights.
    Their code for softmax regression clips each update to norm 1 and does not divide by m: take `max_norm=1.0` and
    `server=optax.sgd(m)`. Its optional weighting of features is left out.

    The rule cannot find a single attacker, and on IID data it also leaves out honest clients. If all clients have the
    same direction, the aggregate is 0.

    Args:
      num_clients: N, the size of the population. The history takes the memory of N models.
      history: if False, H_i is this round's update and there is no state, as `bucketing` and `gossip.robust` require.
      max_norm: each update is first clipped to this norm, for the history and the aggregate; by default none is.

    Returns:
      The aggregator.

    >>> agg = foolsgold(4)
    >>> stack = jnp.array([[4.0, 0.0, 0.0], [0.0, 8.0, 0.0], [0.0, 0.0, 9.0], [0.0, 0.0, 9.0]])
    >>> print(jax.jit(agg.update)(stack, agg.init(stack[0]), weights=jnp.ones(4))[0])
    [1. 2. 0.]
    """
    _validate.flags("foolsgold", history=history)
    if max_norm is not None:
        _validate.positive("foolsgold", "max_norm", max_norm, "None turns clipping off")
    if history:
        _validate.at_least_one("foolsgold", "num_clients", num_clients, "it is the number of clients in the population")

    def init(message: Tree) -> FoolsGoldState:
        assert num_clients is not None
        return FoolsGoldState(tree.zeros(tree.wide(message), (num_clients,)))

    def decide(seen: Round, state: Tree) -> Decision:
        factors = clipping_factors(norms(seen.stack), jnp.inf if max_norm is None else max_norm)
        present, sums = seen.present & (factors > 0), seen.stack
        if history:
            assert num_clients is not None
            present &= seen.ids < num_clients  # as `federated` drops a client that has no row for its state
            state = FoolsGoldState(_added(state.history, seen.ids, jnp.where(present, factors, 0.0), seen.stack))
            sums = tree.take(state.history, seen.ids)
        rates = _learning_rates(_pairs.cosines(_pairs.gram(sums)), present, seen.ids)
        return Decision(combine(seen.stack, tree.ratio(rates * factors, jnp.sum(present))), rates > 0, state)

    traits = Traits(filters=True, of_updates=True, by_client=history, skips_empty_rounds=True)
    return robust(decide, traits, init if history else None)


def _added(history: Tree, ids: jax.Array, factors: jax.Array, stack: Tree) -> Tree:
    """Adds each row of the stack, times its factor, to the history of its client."""

    def add_all(sums: jax.Array, rows: jax.Array) -> jax.Array:
        return sums.at[ids].add(jnp.expand_dims(factors, range(1, rows.ndim)) * tree.wide(rows), mode="drop")

    if _machine.on_accelerator():  # where a loop would launch kernels for each slot
        return jax.tree.map(add_all, history, stack)

    def add_slot(slot: jax.Array, history: Tree) -> Tree:
        rows = tree.take(history, ids[slot]), tree.wide(tree.take(stack, slot))
        return tree.put(history, ids[slot], jax.tree.map(lambda old, x: old + factors[slot] * x, *rows))

    return jax.lax.fori_loop(0, ids.size, add_slot, _axis.typed_like(history, (ids, factors, stack)))


def _learning_rates(cosines: jax.Array, present: jax.Array, ids: jax.Array) -> jax.Array:
    """FoolsGold's a_i, [C]; a client that is drawn twice is not its own sybil."""
    similar = jnp.where(_pairs.others(present) & (ids[:, None] != ids[None]), cosines, 0.0)
    most = jnp.max(similar, axis=1) + _EPSILON
    pardoned = similar * jnp.minimum(1.0, most[:, None] / most[None])
    rates = jnp.where(present, jnp.clip(1 - jnp.max(pardoned, axis=1), 0.0, 1.0), 0.0)
    rates = jnp.where(rates > _ROUNDING, rates, 0.0)  # or the division would give copies the full rate
    rates = tree.ratio(rates, jnp.max(rates))
    rates = jnp.minimum(rates, 0.99)  # any rate above 0.63 ends as 1
    rates = jnp.maximum(rates, 0.01)  # and any below 0.37 as 0
    return jnp.clip(jnp.log(rates / (1 - rates)) + 0.5, 0.0, 1.0)
