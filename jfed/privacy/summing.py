"""Sums of integers: fixed-point codes, masks with real keys, and several summations in a row.

Notation: C clients of a cohort, k neighbours of each.
"""

import functools
import itertools
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.flatten_util import ravel_pytree

from jfed import tree
from jfed._base import _marks, _origins, _tangents, _validate
from jfed._jax import callbacks
from jfed._training import _secrets
from jfed._training._summands import Protection, protection_of
from jfed._user_code._values import has_value
from jfed.core import Cohort, Precise, Shared, Summation, Tree
from jfed.privacy import _unrounded, chacha20
from jfed.privacy.secagg import protocol, together
from jfed.privacy.secagg.protocol import Plan, plan

_IN_FLIGHT: dict[int, tuple] = {}  # secure rounds that have begun: the server, the clients' states, their slots and ids
_NUMBERS = itertools.count()
_MOST = 100_000  # clients of a round with masks: each agrees on some 30 keys, which the host keeps until the round ends


@_origins.recorded
def chain(*parts: Summation) -> Summation:
    """Sums by several summations in a row: the first sees the messages, and the last what is added.

    `chain(gaussian(...), secure_sum(largest=1.0))` clips messages, then masks them; the server removes the masks, then
    adds noise.
    """
    if not parts:
        raise ValueError("chain(): it got no arguments. Pass at least one summation, such as privacy.secure_sum().")
    if any(before.by_clients and not after.by_clients for before, after in itertools.pairwise(parts)):
        raise ValueError(
            "chain(...): a summation that needs float updates comes after one that encodes them as integers, such as "
            "secure_sum. Reorder the chain to put gaussian and correlated first."
        )
    if protection_of(parts[-1]).fewest and len(parts) > 1 and not protection_of(parts[0]).scale:
        raise ValueError(
            "chain(...): secure_aggregation can follow only the noise that privacy.mechanism makes from a privacy "
            "budget. In your own chain, use privacy.secure_sum() instead."
        )

    def seen_by(clients: Cohort) -> list[Cohort]:
        """The clients as each part sees them; after a part that weighs clients alike, their weights are 1."""
        found = []
        for part in parts:
            found.append(clients)
            if part.normalise_by is not None:
                clients = clients._replace(weight=jnp.where(clients.weight > 0, 1.0, 0.0))
        return found

    def init(message: Tree) -> tuple:
        states = []
        for part in parts:
            states.append(part.init(message))
            if protection_of(part).scale is not None:  # later parts have states in the shapes of what it makes
                message = _encoded_zeros(part, message, states[-1])
        return tuple(states)

    def prepare(states: tuple, shared: Shared, clients: Cohort) -> tuple:
        each = zip(parts, states, seen_by(clients), strict=True)
        return tuple(part.prepare(state, shared, seen) for part, state, seen in each)

    def encode(message: Tree, shared: Shared, client: Cohort, rows: tuple) -> Tree:
        for part, seen, row in zip(parts, seen_by(client), rows, strict=True):
            message = part.encode(message, _secrets.for_summation(part, shared), seen, row)
        return message

    def decode(total: Tree, states: tuple, shared: Shared, clients: Cohort, rows: tuple) -> tuple[Tree, tuple, dict]:
        metrics: dict[str, jax.Array] = {}
        after = []
        for part, state, seen, row in zip(parts[::-1], states[::-1], seen_by(clients)[::-1], rows[::-1], strict=True):
            total, changed, more = part.decode(total, state, _secrets.for_summation(part, shared), seen, row)
            # The messages of a budget have a known norm, and no noise would cover a range that follows them.
            is_bounded = protection_of(parts[0]).scale is not None and part.by_clients
            after.append(state if is_bounded else changed)
            metrics |= more
        return total, tuple(after[::-1]), metrics

    carrying = _unrounded.in_a_row(parts)
    protection = _chained([protection_of(part) for part in parts])
    _marks.add(encode, protects=protection._replace(differentiable=chain(*carrying) if carrying else None))
    return Summation(
        init=init,
        prepare=prepare,
        encode=encode,
        decode=decode,
        normalise_by=next((part.normalise_by for part in parts if part.normalise_by is not None), None),
        by_clients=any(part.by_clients for part in parts),
        apart=max(part.apart for part in parts),
    )


def _encoded_zeros(part: Summation, message: Tree, state: Tree) -> Tree:
    zero = jnp.int32(0)
    shared, client = Shared((), (), jax.random.key(0), zero), Cohort(zero, zero, zero, zero, jnp.ones(()))
    return tree.zeros(jax.eval_shape(part.encode, message, shared, client, state))


def _chained(protections: list[Protection]) -> Protection:
    """The first part sees the message, and the last makes what travels."""
    scale, last = protections[0].scale, protections[-1]
    return Protection(
        scale=scale and (lambda message, shared, rows: scale(message, shared, rows[0])),
        fewest=max(one.fewest for one in protections),
        public_participation=protections[0].public_participation,
        packed=last.packed,
        noise_of=max(one.noise_of for one in protections),
    )


@_origins.recorded
def fixed_point(*, largest: float = 10.0) -> Summation:
    """Sums integers modulo 2^32 in place of floats, as secure aggregation needs.

    Masks cancel to the bit, so a run with `fixed_point` ends in the same model as one with `secure_sum`, and takes
    hardly longer than one without either. The sum cannot overflow. Its resolution is 2^-31 times `largest` times the
    number of clients times the largest weight.

    `largest` is the magnitude of a number in an update, before it is weighted. The metric `"saturated"` counts numbers
    beyond it, which are sent as `largest`; `experiment.record` then stops. `secure_aggregation` widens its range.

    Raises:
      ValueError: when traced, if a message holds integers.

    >>> import optax
    >>> from jfed import algorithms, local
    >>> work = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(0.5))
    >>> fedavg = algorithms.fedavg(work, summed_as=fixed_point())
    """
    _validate.positive("fixed_point", "largest", largest, "10 suits most models")

    def prepare(state: Tree, shared: Shared, clients: Cohort) -> dict[str, jax.Array]:
        count = clients.ids.shape[0]
        most = largest * jnp.max(jnp.where(jnp.isfinite(clients.weight), clients.weight, 0.0))
        most = jnp.where(most > 0, most, 1.0)
        exponent = jnp.floor(jnp.log2((2**31 - count) / count / most) - 1e-6)
        unit = jnp.ldexp(jnp.ones(()), exponent.astype(jnp.int32))  # a power of two, exact in floats
        finer = jnp.asarray(2.0 ** (31 - count.bit_length()))  # the unit of rounding errors, which are at most 1/2 each
        return {name: jnp.broadcast_to(x, count) for name, x in {"most": most, "unit": unit, "finer": finer}.items()}

    def encode(message: Tree, shared: Shared, client: Cohort, row: dict[str, jax.Array]) -> dict:
        message = _unrounded.refused("fixed_point", message)
        leaves = jax.tree.leaves(message)
        if not all(jnp.issubdtype(x.dtype, jnp.floating) for x in leaves):
            raise ValueError(
                "fixed_point(): the message contains integers already, as after discrete_gaussian. In the chain, "
                "follow discrete_gaussian by masks() instead of fixed_point() or secure_sum()."
            )

        def rounded(x: jax.Array) -> jax.Array:
            return jnp.round(x).astype(jnp.int32).astype(jnp.uint32)

        units = jax.tree.map(lambda x: jnp.clip(x.astype(float), -row["most"], row["most"]) * row["unit"], message)
        beyond = [jnp.sum(jnp.abs(x.astype(float)) > row["most"], dtype=jnp.uint32) for x in leaves]
        sent = {"codes": jax.tree.map(rounded, units), "saturated": sum(beyond, jnp.uint32(0))}
        if isinstance(message, Precise):
            sent["errors"] = jax.tree.map(lambda x: rounded((x - jnp.round(x)) * row["finer"]), units)
        return sent

    def decode(total: dict, state: Tree, shared: Shared, clients: Cohort, rows: dict) -> tuple[Tree, Tree, dict]:
        def as_floats(codes: Tree, unit: jax.Array) -> Tree:
            return jax.tree.map(lambda x: x.astype(jnp.int32).astype(float) / unit[0], codes)

        floats = as_floats(total["codes"], rows["unit"])
        if "errors" in total:
            floats = jax.tree.map(jnp.add, floats, as_floats(total["errors"], rows["unit"] * rows["finer"]))
        return floats, state, {"saturated": total["saturated"]}

    summation = Summation(lambda message: (), prepare, encode, decode, by_clients=True)
    return _unrounded.declared(summation, lambda message, shared, client, row: saturated(message, row["most"]))


def saturated(message: Tree, most: jax.Array | int) -> Tree:
    """The floats that a grid with this range holds of a message, before they are rounded."""
    return jax.tree.map(lambda x: jnp.clip(x.astype(float), -most, most), message)


@_origins.recorded
def secure_sum(*, largest: float = 10.0, corrupt: float = 0.05, dropout: float = 0.05) -> Summation:
    """Secure aggregation inside the compiled round, for up to 100,000 clients a round: `fixed_point`, then `masks`.

    `fixed_point` alone ends in the same model, and is much faster with many clients.

    The LoRA methods encode changes of A, B and their product, the last scaled to the size of a step. HetLoRA weights
    clients by norms of unknown size, so it needs 64 bits per value instead of 32.

    Args:
      largest: the largest magnitude of an entry of an update, before it is weighted. Larger entries are clipped, and
        counted in the metric `"saturated"`. After `gaussian` or `correlated` take 1.0, since coarse quantisation would
        add to the norm of a clipped update.
      corrupt: the largest fraction of clients that collude with the server.
      dropout: the largest fraction of clients that drop out.

    Returns:
      A `Summation` to pass as a method's `summed_as`, or to `chain`.
    """
    return chain(fixed_point(largest=largest), masks(corrupt=corrupt, dropout=dropout))


@_origins.recorded
def masks(*, corrupt: float = 0.05, dropout: float = 0.05) -> Summation:
    """Adds masks with real keys to messages of integers, such as those of `discrete_gaussian` (SecAgg+).

    In each round the clients agree on keys, on the host, by the functions of `jfed.privacy.secagg`. They send masked
    integers, and the server removes the masks of the sum with the survivors' help. It learns the sum of the messages,
    and also each client's weight, loss and number of steps. Masks take most of the time of a round, and change no bit
    of the model. Time and memory grow with the number of clients, of which a round may have 100,000.

    `corrupt` and `dropout` are those of `secagg.plan`. In a deployment all nodes of a round are neighbours, and a
    majority of them restores a secret, so both must be below 0.5.

    Raises:
      ValueError: when traced, if a round has more than 100,000 clients, or no neighbourhood is safe at these rates.
      jax.errors.JaxRuntimeError: in a round in which one client alone reports, or too few to remove the masks; in a
        sweep whose settings share a round's clients.
    """
    for name, rate in (("corrupt", corrupt), ("dropout", dropout)):
        has_value("masks", name, rate, "Pass a Python float", decides="the number of neighbours, before compilation")
    _validate.within("masks", "corrupt", corrupt, 0.0, 1.0, "0.05 is usual")
    _validate.within("masks", "dropout", dropout, 0.0, 1.0, "0.05 is usual")

    def sizes(clients: int) -> Plan:
        try:
            return plan(clients, corrupt=corrupt, dropout=dropout)
        except ValueError:
            if clients > 8:
                raise
            return Plan(clients - 1, clients // 2 + 1)  # a few clients, for tests and lessons

    def prepare(state: Tree, shared: Shared, clients: Cohort) -> dict[str, jax.Array]:
        if shared.machine_keys is not None:  # nodes add masks of their own
            if max(corrupt, dropout) >= 0.5:
                raise ValueError(
                    f"masks(corrupt={corrupt}, dropout={dropout}): in a deployment, any majority of the nodes can "
                    "restore a secret, so most nodes must be honest and stay online. Set both corrupt and dropout "
                    "below 0.5."
                )
            return {}
        count = clients.ids.shape[0]
        if count > _MOST:
            raise ValueError(
                f"masks: the round has {count} clients, but secure aggregation is simulated only for up to {_MOST}. "
                "Sample fewer clients, or replace secure_sum() by fixed_point(), which gives the same model without "
                "masks."
            )
        planned = sizes(max(count, 2))
        shapes = _no_masks(count, planned.neighbours + 1) | {"round": np.int32(0)}
        # Runs side by side differ in params or key, and each needs keys of its own.
        run = [x.reshape(-1)[:1] for x in (*jax.tree.leaves(shared.params), jax.random.key_data(shared.key))]
        found = callbacks.once(functools.partial(_begin, planned), shapes, _who(clients), _tangents.constant(run))
        return found | {"round": jnp.broadcast_to(found["round"], count)}

    def encode(message: Tree, shared: Shared, client: Cohort, row: dict[str, jax.Array]) -> Tree:
        return _masked(message, row["key"], row["sign"], row["sign"].shape[0]) if row else message

    def decode(total: Tree, state: Tree, shared: Shared, clients: Cohort, rows: dict) -> tuple[Tree, Tree, dict]:
        if not rows:
            return total, state, {}
        most = rows["sign"].size
        shapes = _no_masks(most) | {"count": np.int32(0)}
        left = callbacks.once(functools.partial(_end, most), shapes, rows["round"][0], _who(clients))
        return _masked(total, left["key"], -left["sign"], left["count"]), state, {}

    return Summation(lambda message: (), prepare, encode, decode, by_clients=True)


def _no_masks(*shape: int) -> dict[str, Any]:
    """Zeros for the keys and signs of masks."""
    return {"key": np.zeros((*shape, 8), np.uint32), "sign": np.zeros(shape, np.uint32)}


def _masked(codes: Tree, keys: jax.Array, signs: jax.Array, count: jax.Array | int) -> Tree:
    """Adds the masks of the first `count` keys, each times its sign, modulo 2^32."""
    flat, restore = ravel_pytree(codes)
    mask = lax.fori_loop(0, count, lambda i, x: x + signs[i] * chacha20.expand(keys[i], x.size), jnp.zeros_like(flat))
    masks = restore(mask)
    # Whole on each device: XLA would move their parts between all devices of a split model, which hangs in a lane.
    if jax.sharding.get_abstract_mesh().auto_axes:
        masks = lax.with_sharding_constraint(masks, jax.sharding.PartitionSpec())
    return jax.tree.map(jnp.add, codes, masks)


def _who(clients: Cohort) -> jax.Array:
    """The ids of clients that take part, and -1 for the others: [C] int32."""
    return jnp.where(clients.weight > 0, clients.ids, -1)


def _begin(sizes: Plan, who: Any, run: Any) -> dict[str, np.ndarray]:
    """Agrees on keys among the clients that are present."""
    who = np.asarray(who)
    slots = np.flatnonzero(who >= 0)
    rows = _no_masks(len(who), sizes.neighbours + 1)
    number = next(_NUMBERS) % 2**31
    if len(slots):
        _check_several(who)
        k = min(sizes.neighbours, len(slots) - 1)
        here = Plan(k, min(k, max(k // 2 + 1, math.ceil(k * sizes.threshold / sizes.neighbours))))
        server, states, public = together.advertised(range(len(slots)), len(slots), here)
        server, keys = protocol.keys_for(server, public)
        server, states, routed = together.shared(server, states, keys)
        states = {i: protocol.received(state, routed[i]) for i, state in states.items()}
        for i, state in states.items():
            for j, (key, sign) in enumerate(protocol.mask_keys(state)):
                rows["key"][slots[i], j], rows["sign"][slots[i], j] = np.frombuffer(key, "<u4"), sign % 2**32
        _IN_FLIGHT[number] = server, states, slots
    return rows | {"round": np.array(number, np.int32)}


def _end(most: int, number: Any, who: Any) -> dict[str, np.ndarray]:
    """Finds the masks that are left in the sum of the clients that reported."""
    who = np.asarray(who)
    left: list[tuple[bytes, int]] = []
    begun = _IN_FLIGHT.pop(int(number), None)
    if np.any(who >= 0):
        if begun is None:
            raise ValueError(
                "secure aggregation: several runs computed together, as under jax.vmap, would share keys that are "
                "valid for only one sum. Start the runs one at a time."
            )
        _check_several(who)
        server, states, slots = begun
        reported = [i for i in states if who[slots[i]] >= 0]
        arrived = frozenset(reported)
        shares = {i: protocol.unmask(states[i], *together.asked(server, i, arrived))[1] for i in reported}
        left = protocol.mask_keys_left(server, reported, shares)
    rows = _no_masks(most)
    for i, (key, sign) in enumerate(left):
        rows["key"][i], rows["sign"][i] = np.frombuffer(key, "<u4"), sign % 2**32
    return rows | {"count": np.array(len(left), np.int32)}


def _check_several(who: np.ndarray) -> None:
    if len(np.unique(who[who >= 0])) == 1:
        raise ValueError(
            "secure aggregation: only one client takes part in this round, so the sum would reveal its update. Sample "
            "more clients, so that at least two report in every round."
        )
