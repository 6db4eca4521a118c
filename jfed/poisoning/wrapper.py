"""Malicious clients: a work in which some clients change their batches, gradients, number of steps and update.

The attack's functions reach the work in `Shared.tampering`, and the work applies them outermost: to a batch when it is
read, and to the gradient just before the optimizer. All clients run these functions, and only malicious ones keep the
results. An attacker's extra steps run in a loop inside each step of the cohort, so samplers and client maps need no
code for them. If the attack changes gradients, honest clients take a separate step, which keeps their results
bit-identical.

Notation: B examples in a batch, C clients in a cohort.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._base import _origins, _validate
from jfed._training import _keys
from jfed.aggregate._rows import malicious_among
from jfed.core import ClientWork, Cohort, Shared, Tampering, Tree
from jfed.local.gradients import Batch, mean_of
from jfed.local.training import Carry

_STREAM = 2**31 - 3  # of the keys of client and batch; the loss, augmentation and DP-SGD draw from others
_IN_BEGIN, _IN_STEPS, _IN_GRADIENT, _IN_UPDATE, _IN_LEARNING = range(5)


def _no_examples(key: jax.Array, n: int) -> Tree:
    raise ValueError(
        "attacker.sample: this Attacker was constructed by hand, without a function that samples examples. Pass one, "
        "as in Attacker(..., sample=function), where function(key, n) returns n examples."
    )


@dataclasses.dataclass(frozen=True)
class Attacker:
    """One malicious client in one round, as the functions of an `Attack` see it.

    Attributes:
      id: [] int32.
      round: [] int32, rounds completed before this one.
      size: [] int32, the number of its examples.
      params: the model that it starts from, with None for running statistics.
      key: for whatever the function draws; it is another for each function, step, client and round.
      context: what `begin` has returned.
      clean_gradient: `() -> tree` like `params`, the mean gradient there over all its examples, not poisoned.
      sample: `(key, n) -> examples` with leaves [n, ...], its own clean ones, drawn with replacement.
    """

    id: jax.Array
    round: jax.Array
    size: jax.Array
    params: Tree
    key: jax.Array
    context: Tree
    clean_gradient: Callable[[], Tree]
    sample: Callable[[jax.Array, int], Tree] = _no_examples


class Attack(NamedTuple):
    """What malicious clients do otherwise than honest ones; None leaves that part of their training as it is.

    Gradients and updates have None for running statistics, which stay those that the client has measured.
    A boost therefore cannot make a variance negative.

    Attributes:
      batch: `(batch, attacker) -> examples`, from a `local.Batch` as it is stored, before any augmentation.
      gradient: `(gradient, attacker) -> gradient`, the mean that a step hands to the client optimizer.
      steps: `(steps, attacker) -> steps`, from the local steps of an honest client to its own.
      update: `(update, attacker) -> update`, the pseudo-gradient after training and before the uplink.
      begin: `(attacker) -> context`, once a round before the others.
      goal: `(examples) -> (examples, counts [B] bool)`, test examples with the inputs and labels that the attacker
        wants the model to pair, and which of them count; `with_success` needs it.
    """

    batch: Callable[[Batch, Attacker], Tree] | None = None
    gradient: Callable[[Tree, Attacker], Tree] | None = None
    steps: Callable[[jax.Array, Attacker], jax.Array] | None = None
    update: Callable[[Tree, Attacker], Tree] | None = None
    begin: Callable[[Attacker], Tree] | None = None
    goal: Callable[[Tree], tuple[Tree, jax.Array]] | None = None


@_origins.recorded
def attackers(clients: int | Sequence[int], *, start: int = 0, end: int | None = None) -> Callable[..., jax.Array]:
    """Says who is malicious and when, for `malicious`, `aggregate.attacked` and `aggregate.counting`.

    A malicious client attacks in those rounds in which the sampler draws it. Outside `[start, end)` it is honest.

    Args:
      clients: their ids, or a number n for the clients 0 to n - 1.
      start: the rounds that are completed before the attack.
      end: the rounds that are completed when it ends; None never ends it.

    Returns:
      `is_malicious(ids, round)`.

    >>> is_malicious = attackers([1, 3], start=5)
    >>> print(is_malicious(jnp.arange(4), 4), is_malicious(jnp.arange(4), 5))
    [False False False False] [False  True False  True]
    """
    listed = None if np.ndim(clients) == 0 and not isinstance(clients, set | range) else list(clients)  # type: ignore[arg-type]
    if not all(map(_validate.is_whole, [clients] if listed is None else listed)):
        raise ValueError(
            f"attackers(clients={_validate.shown(clients)}): it must be the number of attackers, or a list of their "
            "ids. Use whole numbers of at least 0."
        )
    _validate.whole_number("attackers", "start", start, "it is the round in which the attack begins, counted from 0")
    if end is not None:
        _validate.whole_number("attackers", "end", end, "leave it out to attack until the last round", low=start + 1)

    def is_malicious(ids: jax.Array, round: jax.Array | int) -> jax.Array:
        is_named = (
            jnp.less(ids, np.asarray(clients))
            if listed is None
            else jnp.isin(ids, jnp.array(sorted(listed), jnp.int32))
        )
        return is_named & (round >= start) & (True if end is None else round < end)

    return is_malicious


@_origins.recorded
def malicious(work: ClientWork, is_malicious: Callable[..., jax.Array], attack: Attack) -> ClientWork:
    """The same work, in which malicious clients follow an attack. Any method, federated or decentralised, takes it.

    Guarantees:
      * Honest clients compute the same bits as in `work`, and so does a server that trains with it, unless XLA
        fuses the two programs differently.
      * Batches are poisoned as they are stored, before augmentation and before the model standardises them.
      * It may lie inside or outside `local.sam` and `privacy.private_examples`, and around another `malicious`.

    The attack changes training, and `work.whole` sees poisoned batches too. What a method computes from a client's
    examples in other ways, such as label counts and prototypes, comes from the clean ones, and a method whose clients
    send no update, as FedMD, has no use for a changed one. The cohort's `steps`, which clocks and the metric "steps"
    read, stay those of an honest client.

    Under JAX 0.10.1, XLA's fusion changes the last bits of the honest updates of a few methods, such as FedLwF.

    Args:
      work: the honest training, from `jfed.local`. A work of your own can have only `steps` and `update` changed.
      is_malicious: `(ids) -> bool` or `(ids, round) -> bool`, elementwise, such as `attackers(2, end=30)`.
      attack: such as `backdoor()`, or an `Attack` of your own functions.

    Returns:
      The work of all clients.

    >>> import optax
    >>> from jfed import algorithms, core, local
    >>> honest = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(1.0))
    >>> reverse = Attack(update=lambda update, attacker: -3 * update)
    >>> fedavg = algorithms.fedavg(malicious(honest, attackers([1]), reverse))
    >>> population = core.Population(jnp.array([2.0, 2.0]), jnp.array([0, 1]), jnp.array([1, 1]))
    >>> cohort = core.make_cohort(population, jnp.arange(2), steps=honest.steps)
    >>> print(fedavg.round(fedavg.init(0.0), cohort, jax.random.key(0))[0].params)
    -2.0
    """
    _validate.parts("malicious", work=work)
    jax.eval_shape(lambda zero: malicious_among(is_malicious, zero, zero), jax.ShapeDtypeStruct((), jnp.int32))
    if not isinstance(attack, Attack):
        raise ValueError(
            f"malicious(attack={_validate.shown(attack)}): it must be a poisoning.Attack, such as "
            "poisoning.backdoor(). For an AdaptiveAttack use poisoning.under_attack, and for an attack from "
            "jfed.aggregate use aggregate.attacked."
        )

    def role(shared: Shared, client: Cohort, context: Tree = ()) -> _Role:
        attacks = malicious_among(is_malicious, client.ids, shared.round) & (shared.at_server is None)
        return _Role(work, attack, shared, client, attacks, context)

    def opened(shared: Shared, client: Cohort, carry: Tree) -> tuple[_Role, Tree]:
        """The client's role, and the carry of the inner work."""
        if attack.begin is None:
            return role(shared, client), carry
        return role(shared, client, carry.order.context), carry._replace(order=carry.order.inner)

    def start_fn(shared: Shared, client: Cohort) -> Tree:
        own = role(shared, client)
        return own.closed(work.start(shared, client), own.begin())

    def step_fn(shared: Shared, client: Cohort, carry: Tree, t: jax.Array) -> Tree:
        own, carry = opened(shared, client, carry)
        return own.closed(own.step(carry, t), own.context)

    def finish_fn(shared: Shared, client: Cohort, carry: Tree) -> tuple[Tree, Tree]:
        own, carry = opened(shared, client, carry)
        return own.finish(carry)

    def whole_fn(shared: Shared, client: Cohort, params: Tree) -> Any:
        assert work.whole is not None
        context = role(shared._replace(params=params), client).begin()  # a method may share several models
        return work.whole(role(shared, client, context).tampered(jnp.int32(0), []), client, params)

    def remake_fn(change: Callable) -> ClientWork:
        assert work.remake is not None
        return malicious(work.remake(change), is_malicious, attack)

    poisons = _OnHost(role, attack, work.poisons)
    whole, remake = None if work.whole is None else whole_fn, None if work.remake is None else remake_fn
    return work._replace(start=start_fn, step=step_fn, finish=finish_fn, whole=whole, remake=remake, poisons=poisons)


def attacker_before_training(work: ClientWork, shared: Shared, client: Cohort) -> Attacker:
    """A malicious client as an adaptive attack sees it when it learns.

    Args:
      work: the honest training.
      shared: the global model, the examples, and the round with its key.
      client: the attacker.

    Returns:
      What `learn` gets.
    """
    role = _Role(work, Attack(), shared, client, is_malicious=jnp.array(True), context=())
    return role.attacker(role._key(_IN_LEARNING))


class _OnHost:
    """What an attack does to a client in plain Python, which has examples and returns weights.

    Attributes:
      needs: what else it would have to see; "" for nothing.
      changes_update: whether it changes the weights that a client has returned.
    """

    def __init__(self, role: Callable[..., "_Role"], attack: Attack, inner: "_OnHost | None"):
        """`inner` is that of a `malicious` within this one."""
        self._role, self._attack, self._inner = role, attack, inner
        changed = [name for name, x in {"gradients": attack.gradient, "steps": attack.steps}.items() if x is not None]
        self.needs: str = f"the {changed[0]} of local training" if changed else getattr(inner, "needs", "")
        self.changes_update: bool = attack.update is not None or getattr(inner, "changes_update", False)
        self.is_malicious, self.examples = jax.jit(self._is_malicious), jax.jit(self._examples)
        self.weights = jax.jit(self._weights)

    def _is_malicious(self, shared: Shared, client: Cohort) -> jax.Array:
        is_inner = self._inner is not None and self._inner.is_malicious(shared, client)
        return self._role(shared, client).is_malicious | is_inner

    def _examples(self, shared: Shared, client: Cohort, batch: Batch) -> Tree:
        batch = self._begun(shared, client).tampered(jnp.int32(0), []).tampering.batch(batch)  # type: ignore[union-attr]
        return batch.examples if self._inner is None else self._inner.examples(shared, client, batch)

    def _weights(self, shared: Shared, client: Cohort, first: Tree, last: Tree) -> Tree:
        last = last if self._inner is None else self._inner.weights(shared, client, first, last)
        if self._attack.update is None:
            return last
        own = self._begun(shared._replace(params=first), client)
        update = own._changed("update", jax.tree.map(jnp.subtract, first, last), own._key(_IN_UPDATE))
        return jax.tree.map(jnp.subtract, first, update)

    def _begun(self, shared: Shared, client: Cohort) -> "_Role":
        return self._role(shared, client, self._role(shared, client).begin())


class _WithContext(NamedTuple):
    """Stands in the field `order` of a carry, which only the inner work reads; methods read its other fields."""

    context: Tree
    inner: Tree


class _Role(NamedTuple):
    """One client in one round. All clients run the attack's functions, and only malicious ones keep the results."""

    work: ClientWork
    attack: Attack
    shared: Shared
    client: Cohort
    is_malicious: jax.Array  # [] bool
    context: Tree

    def attacker(self, key: jax.Array) -> Attacker:
        client, shared = self.client, self.shared
        given = client.ids, shared.round, client.size, tree.trained(shared.params), key, self.context
        return Attacker(*given, self._clean_gradient, self._sample)

    def begin(self) -> Tree:
        begin = self.attack.begin
        if begin is None or self.shared.examples is None:  # `init` traces a start for the shapes of a kept optimizer
            return ()

        def context() -> Tree:
            return jax.tree.map(jnp.asarray, begin(self.attacker(self._key(_IN_BEGIN))))

        # Under `vmap` a `cond` would run for honest clients too; a loop of no turns does not.
        turns = self.is_malicious.astype(jnp.int32)
        return jax.lax.fori_loop(0, turns, lambda *_: context(), tree.zeros(jax.eval_shape(context)))

    def closed(self, carry: Tree, context: Tree) -> Tree:
        """The carry of the inner work, with the attack's context in it."""
        if self.attack.begin is None:
            return carry
        if not isinstance(carry, Carry):
            raise ValueError(_own_work("begin"))
        return carry._replace(order=_WithContext(context, carry.order))

    def step(self, carry: Tree, t: jax.Array) -> Tree:
        """Takes step t of an honest client, or the share of an attacker's steps that falls to it."""
        client = self._with_own_steps()

        def one(t: jax.Array, carry: Tree) -> Tree:
            applied: list[str] = []
            carry = self.work.step(self.tampered(t, applied), client, carry, t)
            if self.attack.batch is not None and "batch" not in applied:
                raise ValueError(_own_work("batch"))
            if self.attack.gradient is not None and not applied:
                raise ValueError(_own_work("gradient"))
            return carry

        def honest(_: jax.Array, carry: Tree) -> Tree:
            return self.work.step(self.shared, self.client, carry, t)

        if self.attack.steps is None and self.attack.gradient is None:
            return one(t, carry)
        each, more = jnp.divmod(client.steps, jnp.maximum(self.client.steps, 1))
        first, last = (place * each + jnp.minimum(place, more) for place in (t, t + 1))
        if self.attack.gradient is not None:  # a choice between two gradients would change how XLA rounds the update
            carry = jax.lax.fori_loop(0, (~self.is_malicious).astype(jnp.int32), honest, carry)
            last = jnp.where(self.is_malicious, last, first)
        return jax.lax.fori_loop(first, last, one, carry)

    def finish(self, carry: Tree) -> tuple[Tree, Tree]:
        client = self._with_own_steps()
        update, added = self.work.finish(self.tampered(client.steps, []), client, carry)
        if self.attack.update is not None:
            update = self._changed("update", update, self._key(_IN_UPDATE))
        return update, added

    def tampered(self, t: jax.Array, applied: list[str]) -> Shared:
        """The inputs of step t, with the attack's changes after those of a `malicious` around this one."""
        outer = self.shared.tampering

        def on_batch(batch: Batch) -> Batch:
            applied.append("batch")
            batch = batch if outer is None else outer.batch(batch)
            if self.attack.batch is None:
                return batch
            poisoned = self.attack.batch(batch, self.attacker(jax.random.fold_in(batch.key, _STREAM)))
            return batch._replace(examples=self._chosen("batch", poisoned, batch.examples))

        def on_gradient(gradient: Tree) -> Tree:
            gradient = gradient if outer is None else outer.gradient(gradient)
            if self.attack.gradient is None:
                return gradient
            return self._changed("gradient", gradient, jax.random.fold_in(self._key(_IN_GRADIENT), t))

        return self.shared._replace(tampering=Tampering(*map(jax.tree_util.Partial, (on_batch, on_gradient))))

    def _with_own_steps(self) -> Cohort:
        if self.attack.steps is None:
            return self.client
        own = jnp.asarray(self.attack.steps(self.client.steps, self.attacker(self._key(_IN_STEPS))))
        own = jnp.maximum(jnp.round(own), 0).astype(self.client.steps.dtype)
        return self.client._replace(
            steps=jnp.where(self.is_malicious & (self.client.steps > 0), own, self.client.steps)
        )

    def _changed(self, name: str, value: Tree, key: jax.Array) -> Tree:
        trained = tree.trained(value)
        changed = getattr(self.attack, name)(trained, self.attacker(key))
        return tree.merged(self._chosen(name, changed, trained), value)

    def _chosen(self, name: str, changed: Tree, honest: Tree) -> Tree:
        if jax.tree.map(jnp.shape, changed) != jax.tree.map(jnp.shape, honest):
            wanted = "the examples, batch.examples" if name == "batch" else f"the {name}"
            raise ValueError(
                f"malicious(attack.{name}): this function of the attack returns different shapes than it received. "
                f"Return a tree with the same structure and shapes as {wanted}."
            )
        changed = jax.tree.map(lambda x, like: jnp.asarray(x).astype(like.dtype), changed, honest)
        return tree.select(self.is_malicious, changed, honest)

    def _key(self, stream: int) -> jax.Array:
        return jax.random.fold_in(jax.random.fold_in(_keys.of_client(self.shared, self.client), _STREAM), stream)

    def _sample(self, key: jax.Array, n: int) -> Tree:
        _validate.at_least_one("attacker.sample", "n", n, "it is the number of examples, such as 32")
        places = jax.random.randint(key, (n,), 0, jnp.maximum(self.client.size, 1))
        return tree.take(self.shared.examples, self.client.start + places)

    def _clean_gradient(self) -> Tree:
        if self.work.whole is None:
            raise ValueError(
                "malicious(work): the attack needs the gradient over all of a client's examples, which this work does "
                "not provide. Use another attack, or a work from jfed.local without private_examples."
            )
        sums = self.work.whole(self.shared._replace(tampering=None), self.client, self.shared.params)
        return tree.trained(mean_of(sums))


def _own_work(name: str) -> str:
    return (
        f"malicious(attack.{name}): this work does not use the training loop of jfed.local, so the attack would not "
        "reach it. Make the work with local.sgd or local.full_batch, or use an attack that sets only `steps` and "
        "`update`."
    )
