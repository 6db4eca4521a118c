"""The round of all federated LoRA methods, which differ in their `Rule`.

Notation: A [m, r] and B [r, n] the LoRA matrices of W; N clients in the population, C in a cohort, K that send.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import tree
from jfed._base import _marks, _validate
from jfed._programs import _dependence, _nan
from jfed._training import _keys
from jfed._training._declaration import wrapped
from jfed._training._summands import Protection, protection_of
from jfed._training._traffic import UPDATE, Round
from jfed.algorithms._declaring import declared, model_of
from jfed.algorithms._round.round import knows_model
from jfed.algorithms._work import by_part, remade, seen_as, specialised
from jfed.algorithms.federated import FederatedState
from jfed.algorithms.fine_tuning._pairs import BY_LAYER, Layout, Pair, first, norm_of_product, product
from jfed.core import Algorithm, ClientWork, Cohort, Precise, Shared, Summation, Tree
from jfed.local.gradients import Gradient, Sums, training_only

Ranks = int | Sequence[int] | np.ndarray

_GROWTH = 16  # a secure sum has room for a norm of A B that grows by this factor in a round


class Rule(NamedTuple):
    """How a server aggregates one pair of LoRA matrices.

    Attributes:
      summand: (a client's A, its B, which columns it has [r]) -> the arrays to average.
      merge: (the pair, their means, key) -> the entries of the pair that change.
      adds: whether the pair has "added".
      whole_model: whether the columns that a client does not train are in its model.
      trains: the matrices that clients train and send; with ranks by client, both.
      by_norm: whether the summand is weighted by the norm of A B.
    """

    summand: Callable[[jax.Array, jax.Array, jax.Array], Pair]
    merge: Callable[[Pair, Pair, jax.Array], Pair]
    adds: bool = False
    whole_model: bool = False
    trains: tuple[str, ...] = ("a", "b")
    by_norm: bool = False


class _Plan(NamedTuple):
    """The checked arguments of `by_rule`."""

    where: str
    rule: Rule
    layout: Layout
    ranks: np.ndarray | None
    keep: float
    strength: float

    def rank_of(self, ids: jax.Array, pruned: Tree) -> Any:
        """The ranks of some clients; None if all train every column."""
        if self.ranks is None:
            return None
        given = tree.take(jnp.asarray(self.ranks, jnp.int32).reshape(-1), ids)
        return given - pruned if _is_not(self.keep, 1) else given

    def trained(self, rank: jax.Array | None, params: Tree, *trees: Tree) -> Tree:
        """What a client of this rank trains of the last tree, with 0 in its other columns."""
        matrices = self.layout.only(self.rule.trains, params, *trees)
        return self.layout.map(lambda now, pair: first(rank, pair), params, matrices)

    def in_model(self, rank: jax.Array | None, now: Pair, own: Pair) -> Pair:
        """The pair in a client's model, from the server's and the matrices that the client trains."""
        return now | first(rank, own, now if self.rule.whole_model else None)

    def summand(self, rank: jax.Array | None, pair: Pair) -> Pair:
        """What the server averages of a client's pair."""
        r = len(pair["b"])
        return self.rule.summand(pair["a"], pair["b"], jnp.arange(r) < (r if rank is None else rank))


def by_rule(
    where: str,
    work: ClientWork,
    ranks: Ranks | None,
    rule: Rule,
    options: dict[str, Any],
    *,
    pruning: tuple[float, float] = (1.0, 0.0),
    count_missed: bool = False,
    layout: Layout = BY_LAYER,
) -> Algorithm:
    """Builds a method whose clients train LoRA matrices, and whose server follows a rule.

    Args:
      where: the method's name, for errors.
      work: the local training of the pairs and of any other arrays, which are averaged.
      ranks: of each client, [N], or one for all; with None all train every column.
      rule: what the server makes of a pair.
      options: those of `fedavg` except `normalise_by`.
      pruning: `keep` and `strength` of `hetlora`.
      count_missed: whether `"traffic"` includes the changes of W that a client missed while it was absent.
      layout: where the parameters have their pairs.

    Returns:
      The method.
    """
    if ranks is not None:
        ranks, options = _with_ranks(where, np.asarray(ranks), rule, options)
    plan, num_clients = _Plan(where, rule, layout, ranks, *pruning), options.get("num_clients")
    if count_missed and num_clients is None:
        raise ValueError(
            f"{where}(count_missed=True): this option keeps a record for each client. Pass num_clients, the number of "
            "clients in the population."
        )
    protection = protection_of(options.get("summed_as"))
    if protection.scale is not None and rule.by_norm:  # one client could outweigh all others
        plan = plan._replace(rule=rule._replace(summand=_both, merge=lambda now, mean, key: mean, by_norm=False))
    if protection.fewest and plan.rule.by_norm and options.get("uplink") is not None:
        raise ValueError(
            f"{where}(uplink=...): this method sums whole LoRA matrices and not their changes, so quantising them for "
            "the secure sum would round the changes away. Leave the uplink out."
        )
    has_own_pair = plan.rule.by_norm == rule.by_norm
    sums_changes = (protection.fewest or protection.scale is not None) and not plan.rule.by_norm
    if getattr(options.get("summed_as"), "by_clients", False) and not protection.fewest:
        options = options | {"summed_as": _rescaled(plan, options["summed_as"])}

    def message_of(params: Tree) -> Tree:
        change = plan.trained(None, params)
        return change if ranks is None else {"change": change, "rank": jnp.zeros((), jnp.float32)}

    def decode(message: Tree, shared: Shared) -> Tree:
        """What the server averages of a client: the rule's summand of each pair, and changes of other arrays."""
        changes, rank = (message, None) if ranks is None else (message["change"], message["rank"])

        def one(now: Pair, change: Pair) -> Pair:
            own = {name: now[name] - change[name] for name in change}
            summand = plan.summand(rank, plan.in_model(rank, now, own) if has_own_pair else now | own)
            return jax.tree.map(jnp.subtract, summand, plan.summand(None, now)) if sums_changes else summand

        summands = layout.map(one, shared.params, changes)
        return Precise(summands) if protection.fewest and plan.rule.by_norm else summands

    def merged(now: Pair, mean: Pair, key: jax.Array) -> Pair:
        """Clipping and a grid need the small change of a summand, and not its value."""
        mean = jax.tree.map(jnp.add, mean, plan.summand(None, now)) if sums_changes else mean
        return now | plan.rule.merge(now, mean, key)

    def update_fn(mean: Tree, state: Tree, params: Tree, *, key: jax.Array, **extra: Any) -> tuple[Tree, Tree]:
        keys = iter(jax.random.split(jax.random.fold_in(key, _keys.ADAPTERS), len(layout.pairs(params))))
        mean = mean.message if isinstance(mean, Precise) else mean
        pairs = layout.map(lambda now, mean: merged(now, mean, next(keys)), params, mean, others=jnp.subtract)
        return jax.tree.map(jnp.subtract, layout.stored(params, pairs, key), params), state

    def missed_at_first(params: Tree) -> Tree:
        return jnp.zeros(num_clients, _bytes(plan, params).added.dtype) if count_missed else optax.EmptyState()

    method = specialised(
        where,
        _client_work(plan, work),
        options,
        server=optax.GradientTransformationExtraArgs(missed_at_first, update_fn),
        message=message_of,
        memory=(lambda params: jnp.zeros((), jnp.int32)) if _is_not(plan.keep, 1) else None,  # columns pruned so far
        decode=decode,
        needs_mean=True,  # the server needs the mean over the clients that report
    )

    def init_fn(params: Tree) -> FederatedState:
        pairs, largest = layout.pairs(params), 1 if ranks is None else np.max(ranks)
        if not pairs or min(len(pair["b"]) for pair in pairs) < largest:
            smallest = min((len(pair["b"]) for pair in pairs), default=0)
            found = f"LoRA matrices of only rank {smallest}" if pairs else "no LoRA matrices"
            raise ValueError(
                f"{where}(ranks up to {largest}): the model has {found}. Use the model and parameters from "
                f"models.lora(model, params, rank={largest})."
            )
        if rule.adds and any("added" not in pair for pair in pairs):
            params = layout.map(lambda pair: {"added": jnp.zeros_like(product(pair["a"], pair["b"]))} | pair, params)
        return method.init(params)

    def bytes_up(now: Round) -> jax.Array:
        if ranks is None or options.get("uplink") or options.get("summed_as"):
            return now.measured.up
        up = _bytes(plan, now.before.params).of(_units(plan, now.after, now.cohort))
        return jnp.where(now.cohort.weight != 0, up, 0)

    def sent_down(before: FederatedState, after: FederatedState, cohort: Cohort) -> tuple[jax.Array, Tree]:
        knows_clients = not (options.get("aggregator") or options.get("summed_as"))
        return _sent_down(plan, before, after, cohort, knows_clients)

    counted = declared(
        method,
        model_of(lambda now: sent_down(now.before, now.after, now.cohort)[0]),
        UPDATE._replace(up=bytes_up),
        changing=lambda params: layout.only((*rule.trains, *["added"] * rule.adds), params),
    )

    def round_fn(state: FederatedState, cohort: Cohort, key: jax.Array) -> tuple[FederatedState, dict]:
        if plan.ranks is not None and plan.ranks.ndim:  # a weight of NaN drops and counts a client
            unranked = (cohort.ids >= len(plan.ranks)) & (cohort.weight != 0)
            cohort = cohort._replace(weight=_nan.where(unranked, jnp.nan, cohort.weight))
        after, metrics = counted.round(state, cohort, key)
        if count_missed and not knows_model(state):
            _, missed = sent_down(state, after, cohort)
            after = after._replace(server=missed)
        return after, metrics

    return wrapped(counted, init=init_fn, round=round_fn)


def _both(a: jax.Array, b: jax.Array, has: jax.Array) -> Pair:
    return {"a": a, "b": b}


def _with_ranks(where: str, ranks: np.ndarray, rule: Rule, options: dict[str, Any]) -> tuple[np.ndarray, dict]:
    """Checks the ranks, and returns them with the options for clients that send theirs."""
    if ranks.ndim > 1 or not ranks.size or ranks.dtype.kind not in "iu" or ranks.min() < 1:
        raise ValueError(
            f"{where}(ranks={_validate.shown(ranks, str)}): ranks must be whole numbers of at least 1. Give one rank "
            "for all clients, or a list with one rank for each client."
        )
    if len(rule.trains) < 2:
        raise ValueError(
            f"{where}(ranks=...): this method trains only one of the two LoRA matrices, so it does not support ranks "
            "for each client. Pass ranks=None."
        )
    if ranks.ndim:
        options = {"num_clients": len(ranks)} | options
        if options["num_clients"] != len(ranks):
            raise ValueError(
                f"{where}(ranks of {len(ranks)} clients): num_clients is {options['num_clients']}. Give a list of "
                f"{options['num_clients']} ranks, one for each client."
            )
    return ranks, by_part(where, options, "change")


def _is_not(value: float, off: float) -> bool:
    """Whether a hyperparameter is traced, or differs from the value that turns its term off."""
    return not _validate.is_concrete(value) or value != off


def _client_work(plan: _Plan, work: ClientWork) -> ClientWork:
    """The work of a client, which keeps its change; with ranks `{"change", "rank"}`, and how many it has pruned."""
    layout = plan.layout

    def rank_of(client: Cohort) -> Any:
        return plan.rank_of(client.ids, client.state)

    def shorter(client: Cohort) -> jax.Array:
        return jnp.maximum(jnp.floor(plan.keep * rank_of(client) + 1e-4).astype(jnp.int32), 1)

    def tail(client: Cohort, params: Tree) -> jax.Array:
        """The term of self-pruning."""
        last = jax.tree.map(jnp.subtract, plan.trained(rank_of(client), params), plan.trained(shorter(client), params))
        norms = (optax.safe_norm(pair["a"], 0.0) * optax.safe_norm(pair["b"], 0.0) for pair in layout.pairs(last))
        return jnp.asarray(sum(norms))

    def gradient_fn(gradient: Gradient, shared: Shared, client: Cohort, params: Tree, batch: Callable) -> Sums:
        sent = shared.extra
        model = layout.map(lambda now, own: plan.in_model(rank_of(client), now, own), sent, params)
        if work.by_example:
            is_trained = plan.trained(rank_of(client), sent, optax.tree.ones_like(params))
            shared = training_only(shared, model, is_trained)
        if plan.rule.adds and plan.ranks is None and layout.map is BY_LAYER.map:  # only names suggest that this is LoRA
            _check_added(plan.where, lambda at: gradient(shared._replace(params=sent), client, at, batch), model)
        sums = gradient(shared._replace(params=sent), client, model, batch)
        found = plan.trained(rank_of(client), sent, sums.gradient)  # the compiler leaves out unused gradients
        if _is_not(plan.strength, 0):
            pruning = jax.grad(lambda params: plan.strength * tail(client, params))(params)
            found = jax.tree.map(lambda g, p: g + (sums.examples * p).astype(g.dtype), found, pruning)
        return sums._replace(gradient=found)

    def view(shared: Shared, client: Cohort) -> Shared:
        return shared._replace(params=plan.trained(rank_of(client), shared.params), extra=shared.params)

    training = seen_as(remade(plan.where, work, gradient=gradient_fn), view)

    def finish_fn(shared: Shared, client: Cohort, carry: Tree) -> tuple[Tree, Tree]:
        (change, added), rank = training.finish(shared, client, carry), rank_of(client)
        if _is_not(plan.keep, 1):
            rank = jnp.where(tail(client, carry.params) < tail(client, shared.params), shorter(client), rank)
        message = {"change": plan.trained(rank, change), "rank": rank.astype(jnp.float32)}
        return (message, client.state + rank_of(client) - rank) if _is_not(plan.keep, 1) else message, added

    return training if plan.ranks is None else training._replace(finish=finish_fn)


def _check_added(where: str, gradient_at: Callable[[Tree], Sums], model: Tree) -> None:
    """Raises a `ValueError` if a model ignores "added", and so would lose what the server puts there."""
    is_added = [path.rpartition("/")[2] == "added" for path in tree.by_path(model)]
    if not any(_dependence.dependent(jax.make_jaxpr(gradient_at)(model).jaxpr, is_added, {})):
        raise ValueError(
            f'{where}: the model has LoRA matrices "a" and "b", but ignores the parameter "added", in which this '
            "method stores merged updates. Make the model with models.lora, or give whole_model=True to make new LoRA "
            "matrices."
        )


def _rescaled(plan: _Plan, summation: Summation) -> Summation:
    """The same sum of integers, of `gain * (summand - offset)`, so that it resolves steps as small as in FedAvg.

    Gain and offset follow from the global model, which all know. The norm of a client's A B does not, and may be as
    small as a step, so summands that are weighted by it are `Precise`.
    """
    by_norm = plan.rule.by_norm

    def offset_of(now: Pair) -> Pair:
        idle = plan.summand(None, now)
        return tree.zeros(idle) if by_norm else idle  # the weight of a column that nobody has must be exactly 0

    def gain_of(now: Pair) -> dict:
        a, b, names = tree.wide(now["a"]), tree.wide(now["b"]), offset_of(now)
        if by_norm:
            return dict.fromkeys(names, 1 / (_GROWTH * (1 + norm_of_product(a, b))))
        slope = jnp.linalg.norm(a, axis=1).max() + jnp.linalg.norm(b, axis=0).max()  # of A B by a step of A and B
        return {name: 1 / jnp.clip(slope, len(a) ** -0.5, 1) if name == "product" else 1 for name in names}

    def scales(params: Tree) -> tuple[Tree, Tree]:
        offsets = plan.layout.map(offset_of, params, others=lambda x: 0)
        return offsets, plan.layout.map(gain_of, params, others=lambda x: 1)

    def marked(message: Tree) -> Tree:
        return Precise(message) if by_norm else message

    def encode(message: Tree, shared: Shared, client: Cohort, row: Tree) -> Tree:
        sent = jax.tree.map(
            lambda x, offset, gain: gain * (x - client.weight * offset), message, *scales(shared.params)
        )
        return summation.encode(marked(sent), shared, client, row)

    def decode(total: Tree, state: Tree, shared: Shared, clients: Cohort, rows: Tree) -> tuple[Tree, Tree, dict]:
        total, state, metrics = summation.decode(total, state, shared, clients, rows)
        total, weight = total.message if by_norm else total, jnp.sum(clients.weight)
        total = jax.tree.map(lambda x, offset, gain: x / gain + weight * offset, total, *scales(shared.params))
        return total, state, metrics

    if (differentiable := protection_of(summation).differentiable) is not None:
        _marks.add(encode, protects=Protection(differentiable=_rescaled(plan, differentiable)))
    return summation._replace(init=lambda message: summation.init(marked(message)), encode=encode, decode=decode)


class _Bytes(NamedTuple):
    """Bytes of the parts of the parameters."""

    unit: np.number  # of one column of the trained LoRA matrices; without ranks, of all their columns
    others: np.number  # of the arrays in no pair
    added: np.number

    def of(self, units: jax.Array | int) -> jax.Array:
        """Of a message."""
        return jnp.asarray(units, self.unit.dtype) * self.unit + self.others


def _bytes(plan: _Plan, params: Tree) -> _Bytes:
    pairs = plan.layout.pairs(params)
    sizes = [tree.nbytes([pair[name] for name in plan.rule.trains]) for pair in pairs]
    others = tree.nbytes(plan.layout.only((), params))
    added = tree.nbytes([pair["added"] for pair in pairs]) if plan.rule.adds else 0
    number = tree.number_of_bytes(sum(sizes) + others + added).dtype.type
    if plan.ranks is not None:
        sizes = [size // len(pair["b"]) for size, pair in zip(sizes, pairs, strict=True)]
    return _Bytes(number(sum(sizes)), number(others), number(added))


def _units(plan: _Plan, state: FederatedState, cohort: Cohort) -> jax.Array | int:
    """How many of `_Bytes.unit` each client has."""
    return 1 if plan.ranks is None else plan.rank_of(cohort.ids, tree.take(state.memory, cohort.ids))


def _sent_down(
    plan: _Plan, state: FederatedState, after: FederatedState, cohort: Cohort, knows_clients: bool
) -> tuple[jax.Array, Tree]:
    """Bytes that each client is sent, [C], and the server's count of those that absent clients lack."""
    rule, sizes = plan.rule, _bytes(plan, state.params)
    units = _units(plan, state, cohort)
    if rule.whole_model and plan.ranks is not None:
        units = len(plan.layout.pairs(state.params)[0]["b"])
    elif rule.adds and not rule.whole_model:  # clients draw the new matrices themselves
        units = 0
    down = jnp.where(cohort.size > 0, sizes.of(units), 0)
    if not rule.adds:
        return down, after.server
    # The change of W travels as the clients' LoRA matrices if the server knows these, or whole.
    stacked = jnp.sum(jnp.where(cohort.weight != 0, _units(plan, after, cohort), 0))
    if knows_clients:
        if rule.whole_model and plan.ranks is None:  # K pairs differ from their mean in K - 1 directions
            stacked = jnp.maximum(stacked - 1, 0)
        change = tree.bytes_of_changes(stacked, int(sizes.unit), sizes.added)
    else:
        change = jnp.where(stacked > 0, sizes.added, 0)
    more, missed = caught_up(change, sizes.added, state.server, cohort)
    return down + more, missed


def caught_up(change: jax.Array, matrices: np.number, missed: Tree, cohort: Cohort) -> tuple[jax.Array, Tree]:
    """Bytes of the changes of W that each client of a round is sent, [C], and of those that all clients then lack.

    Args:
      change: the bytes of the latest change of the frozen weights W.
      matrices: the bytes of the adapted matrices in full, which is the most that a client can lack.
      missed: [N], the bytes that each client lacks before the round; an empty tree if no client has missed a change.
      cohort: the clients of the round.

    Returns:
      `(sent, missed)`, the bytes sent to the cohort, [C], and `missed` after the round.
    """
    here = cohort.size > 0
    if not jax.tree.leaves(missed):
        return jnp.where(here, change, 0), missed
    missed = jnp.minimum(missed + change, matrices)
    sent = jnp.where(here, jnp.take(missed, cohort.ids, mode="fill", fill_value=matrices), 0)
    return sent, missed.at[jnp.where(here, cohort.ids, missed.shape[0])].set(0, mode="drop")
