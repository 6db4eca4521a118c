"""Attacks on local training: label flips, backdoors, model replacement, DBA and Neurotoxin, and their success rate.

Examples have their inputs under "x" and their classes under "y". A negative label is none, and stays what it is.

Notation: B examples in a batch; d the update of a malicious client; n_i the examples of client i.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _origins, _validate
from jfed._training import _linked
from jfed.core import Tree
from jfed.local.gradients import Batch
from jfed.poisoning.triggers import Trigger, dba_parts, square
from jfed.poisoning.wrapper import Attack, Attacker

_SHARE = 20 / 64  # of a batch, as in DBA
_A_CLASS = "it is the index of a class, counted from 0"


@_origins.recorded
def label_flip(num_classes: int | None = None, *, source: int | None = None, target: int | None = None) -> Attack:
    """Label flipping: malicious clients train on wrong labels (Fang et al. 2020, arXiv:1911.11815).

    Without a `target`, each label y becomes `num_classes - 1 - y`, which aims at the accuracy. With one, examples of
    the `source` class get that label, and the attack succeeds on the test examples of that class that the model takes
    for it.

    Args:
      num_classes: of the data; needed without a target.
      source: the class that is relabelled; by default all others than the target.
      target: its new label.

    Returns:
      The attack.

    >>> print(label_flip(source=1, target=7).goal({"y": jnp.array([0, 1, 7])}))
    ({'y': Array([7, 7, 7], dtype=int32)}, Array([False,  True, False], dtype=bool))
    """
    if target is None:
        _validate.at_least_one(
            "label_flip", "num_classes", num_classes, "give the number of classes in the data, or give `target` instead"
        )
        if source is not None:
            raise ValueError(
                f"label_flip(source={source}, target=None): `source` needs a target. Pass the new label for class "
                f"{source} as target."
            )
        return Attack(batch=lambda batch, attacker: _reversed_labels(batch.examples, num_classes))
    _check_classes("label_flip", source, target, num_classes)

    def goal(examples: Tree) -> tuple[Tree, jax.Array]:
        labels = _labels(examples)
        return {**examples, "y": jnp.full_like(labels, target)}, _is_source(labels, source) & (labels != target)

    def flipped(batch: Batch, attacker: Attacker) -> Tree:
        wanted, is_source = goal(batch.examples)
        return tree.select(is_source, wanted, dict(batch.examples))

    return Attack(batch=flipped, goal=goal)


@_origins.recorded
def backdoor(
    *,
    target: int = 0,
    trigger: Trigger | int = 4,
    share: float = _SHARE,
    source: int | None = None,
    steps: float | None = None,
    rate: float | None = None,
    boost: float | None = None,
) -> Attack:
    """A backdoor: attackers stamp some examples and give them the target label (Gu et al. 2017, arXiv:1708.06733).

    The attack succeeds on the stamped test examples that the model takes for the target. Those whose true label is the
    target do not count, so a clean model has a success rate near 0; DBA's code counts them, and finds about 10 %.

    Args:
      target: the class that the trigger is to cause.
      trigger: `x -> x`, or the side of a white `square`.
      share: of each batch, which is poisoned: its first rows, whose number is rounded up or down at random.
      source: poisons and tests only this class, as RLR's authors do; `share` is then one of its examples in the batch.
      steps: times the local steps of an honest client.
      rate: times the gradient, which for SGD is a factor of the learning rate.
      boost: times the update; see `model_replacement`.

    Returns:
      The attack.

    >>> examples, counts = backdoor(target=2, trigger=lambda x: x + 9).goal({"x": jnp.zeros(2), "y": jnp.array([1, 2])})
    >>> print(examples["x"], examples["y"], counts)
    [9. 9.] [2 2] [ True False]
    """
    _check_classes("backdoor", source, target)
    stamp = square(trigger) if isinstance(trigger, int) else _checked_trigger("backdoor", trigger)
    attack = _stamping("backdoor", lambda x, attacker: stamp(x), stamp, target, share, source)
    return _with_effort("backdoor", attack, steps, rate, boost)


@_origins.recorded
def model_replacement(
    boost: float,
    *,
    target: int = 0,
    trigger: Trigger | int = 4,
    share: float = _SHARE,
    steps: float | None = None,
    rate: float | None = None,
) -> Attack:
    """Model replacement: a backdoor that is scaled to survive the mean (Bagdasaryan et al. 2020, arXiv:1807.00459).

    With a server rate of 1, `boost = sum_j n_j / n_i` over the round's clients makes the attacker's model the global
    one, up to the honest updates; several attackers of a round divide that among them. The authors' 100 is for a server
    that adds a hundredth of the sum. Their attacker also takes `steps=7.5` and `rate=0.5`.

    Args:
      boost: times the update. Running statistics are not scaled.
      target: the class that the trigger is to cause.
      trigger: `x -> x`, or the side of a white `square`.
      share: of each batch, which is poisoned.
      steps: times the local steps of an honest client.
      rate: times the gradient, which for SGD is a factor of the learning rate.

    Returns:
      The attack.
    """
    _validate.positive(
        "model_replacement",
        "boost",
        boost,
        "a good start is the number of clients in a round divided by the number of attackers in it",
    )
    return backdoor(target=target, trigger=trigger, share=share, steps=steps, rate=rate, boost=boost)


@_origins.recorded
def dba(
    *,
    target: int = 0,
    parts: Sequence[Trigger] | int = 4,
    share: float = _SHARE,
    steps: float | None = None,
    rate: float | None = None,
    boost: float | None = None,
) -> Attack:
    """Distributed backdoor attack (DBA): each attacker stamps one part of the trigger (Xie et al. 2020, ICLR).

    Client i stamps part `i % len(parts)`, and the test stamps all parts. For MNIST the authors take the target 2,
    `steps=10` and `rate=0.5`. Their four attackers either attack in every round, or once each with the `boost` of
    `model_replacement`: `lambda ids, round: (ids < 4) & (round == 11 + 2 * ids)`.

    Args:
      target: the class that the trigger is to cause.
      parts: triggers, or the length of the strokes of `dba_parts`.
      share: of each batch, which is poisoned.
      steps: times the local steps of an honest client.
      rate: times the gradient, which for SGD is a factor of the learning rate.
      boost: times the update.

    Returns:
      The attack.
    """
    _check_classes("dba", None, target)
    if not isinstance(parts, int) and (not isinstance(parts, Sequence) or not parts):
        raise ValueError(
            f"dba(parts={_validate.shown(parts)}): it must be a non-empty list of triggers, or the length of the "
            "default strokes in pixels. Pass, for example, parts=6."
        )
    stamps = dba_parts(parts) if isinstance(parts, int) else [_checked_trigger("dba", part) for part in parts]

    def own_part(x: jax.Array, attacker: Attacker) -> jax.Array:
        return jax.lax.select_n(attacker.id % len(stamps), *(stamp(x) for stamp in stamps))

    def all_parts(x: jax.Array) -> jax.Array:
        return functools.reduce(lambda x, stamp: stamp(x), stamps, x)

    return _with_effort("dba", _stamping("dba", own_part, all_parts, target, share, None), steps, rate, boost)


@_origins.recorded
def neurotoxin(
    keep: float = 0.95,
    *,
    target: int = 0,
    trigger: Trigger | int = 4,
    share: float = _SHARE,
    steps: float | None = None,
    rate: float | None = None,
    boost: float | None = None,
) -> Attack:
    """Neurotoxin: a backdoor in the coordinates that honest clients change least (Zhang et al. 2022, arXiv:2206.10341).

    In each step the attacker keeps its gradient only where the clean gradient is smallest, so that later rounds
    overwrite less of it. That is the gradient at the global model over the attacker's own examples; the authors' code
    takes the examples of 30 clients, and their paper the last global update.

    Args:
      keep: the share of all coordinates that is kept; those that tie with the largest of them are kept too.
      target: the class that the trigger is to cause.
      trigger: `x -> x`, or the side of a white `square`.
      share: of each batch, which is poisoned.
      steps: times the local steps of an honest client.
      rate: times the gradient, which for SGD is a factor of the learning rate.
      boost: times the update.

    Returns:
      The attack.
    """
    _validate.positive("neurotoxin", "keep", keep, "the authors use 0.95")
    _validate.within("neurotoxin", "keep", keep, 0, 1, "it is a fraction of the coordinates, and the authors use 0.95")
    plain = backdoor(target=target, trigger=trigger, share=share, steps=steps, rate=rate, boost=boost)

    def mask(attacker: Attacker) -> Tree:
        sizes = jax.tree.map(jnp.abs, attacker.clean_gradient())
        count = optax.tree.size(sizes)
        largest_kept = _smallest(sizes, jnp.clip(jnp.floor(keep * count * (1 + 1e-6)), 1, count).astype(jnp.int32))
        return jax.tree.map(lambda x: x.astype(largest_kept.dtype) <= largest_kept, sizes)

    def masked(gradient: Tree, attacker: Attacker) -> Tree:
        gradient = gradient if plain.gradient is None else plain.gradient(gradient, attacker)
        return jax.tree.map(lambda g, is_kept: jnp.where(is_kept, g, 0), gradient, attacker.context)

    return plain._replace(begin=mask, gradient=masked)


@_origins.recorded
def with_success(metrics: Callable, attack: Attack) -> Callable:
    """Adds "attack_success" to metrics: the accuracy on the test examples as the attacker wants them.

    `metrics` are those of `run.evaluate`, such as `models.metrics(model)`, and have an "accuracy". The `attack` needs
    a `goal`. The result serves `run.evaluate`, `evaluate_clients` and `evaluate_adapted`, with a second forward pass.

    >>> from jfed import run
    >>> def always_two(params, batch):
    ...     return {"accuracy": (batch["y"] == 2, jnp.ones(batch["y"].shape))}
    >>> examples = {"x": jnp.zeros((4, 8, 8)), "y": jnp.arange(4)}
    >>> print(jax.tree.map(float, run.evaluate(with_success(always_two, backdoor(target=2)), (), examples)))
    {'accuracy': 0.25, 'attack_success': 1.0}
    """
    goal = getattr(attack, "goal", None)
    if goal is None:
        if not isinstance(attack, Attack):
            raise ValueError(
                f"with_success(attack={_validate.shown(attack)}): it needs a poisoning.Attack with a target, such as "
                "poisoning.backdoor(). For an AdaptiveAttack, pass the Attack that its `attack(state)` returns."
            )
        raise ValueError(
            "with_success(attack): this attack has no target (its `goal` is None), so it has no success rate. Use the "
            "metrics without with_success, or give your own Attack a `goal`."
        )

    def both(params: Tree, batch: Tree, **given: jax.Array) -> dict[str, tuple[jax.Array, jax.Array]]:
        wanted, counts = goal(batch)
        on_wanted = metrics(params, wanted, **given)
        if "accuracy" not in on_wanted:
            raise ValueError(
                'with_success(metrics): the success rate is computed from the metric "accuracy", which these metrics '
                'lack. Pass models.metrics(model), or add "accuracy" to your metrics.'
            )
        success = tuple(tree.select(counts, x, jnp.zeros_like(x)) for x in on_wanted["accuracy"])
        return {**metrics(params, batch, **given), "attack_success": success}

    if _validate.takes(metrics, "real"):
        return lambda params, batch, real: both(params, batch, real=real)
    return lambda params, batch: both(params, batch)


def _stamping(
    where: str, in_training: Callable, in_test: Trigger, target: int, share: float, source: int | None
) -> Attack:
    """The attack that stamps `in_training(x, attacker)` on a share of each batch, and labels it with the target."""
    _validate.within(where, "share", share, 0, 1, "it is the fraction of each batch that is poisoned, such as 0.3")

    def stamped(examples: Tree, stamp: Trigger) -> Tree:
        labels = _labels(examples)
        if "x" not in examples:
            raise ValueError(
                f'{where}: the examples have no "x" to put the trigger on. Store the inputs under the key "x".'
            )
        _linked.check_changeable(where, examples)
        return {**examples, "x": jax.tree.map(stamp, examples["x"]), "y": jnp.full_like(labels, target)}

    def poisoned(batch: Batch, attacker: Attacker) -> Tree:
        eligible = batch.real & _is_source(_labels(batch.examples), source)
        exact = share * jnp.sum(eligible)
        count = jnp.floor(exact) + (jax.random.uniform(attacker.key) < exact % 1)
        wanted = stamped(batch.examples, lambda x: in_training(x, attacker))
        return tree.select(eligible & (jnp.cumsum(eligible) <= count), wanted, dict(batch.examples))

    def goal(examples: Tree) -> tuple[Tree, jax.Array]:
        labels = _labels(examples)
        return stamped(examples, in_test), _is_source(labels, source) & (labels != target)

    return Attack(batch=poisoned, goal=goal)


def _with_effort(where: str, attack: Attack, steps: float | None, rate: float | None, boost: float | None) -> Attack:
    """Multiplies an attacker's local steps, gradients and update by the factors that are given."""
    for name, factor in {"steps": steps, "rate": rate, "boost": boost}.items():
        if factor is not None:
            _validate.positive(where, name, factor, "it is a multiplier, where 1 matches an honest client")
    return attack._replace(
        steps=None if steps is None else lambda honest, attacker: jnp.maximum(steps * honest, 1),
        gradient=None if rate is None else lambda gradient, attacker: optax.tree.scale(rate, gradient),
        update=None if boost is None else lambda update, attacker: optax.tree.scale(boost, update),
    )


def _smallest(sizes: Tree, rank: jax.Array) -> jax.Array:
    """The `rank`-th smallest of all numbers in a tree, which are at least 0; [] float32, or float64 if a leaf is.

    Such floats are ordered like their bits, so 31 or 63 counts find it, in a small part of the time of a sort.
    """
    floats = jnp.result_type(*map(tree.wide_dtype, jax.tree.leaves(sizes)))
    width = jnp.finfo(floats).bits
    bits = jnp.dtype(f"int{width}")
    leaves = [jax.lax.bitcast_convert_type(x.astype(floats), bits) for x in jax.tree.leaves(sizes)]

    def with_next_bit(place: jax.Array, found: jax.Array) -> jax.Array:
        tried = found | (jnp.asarray(1 << (width - 2), bits) >> place.astype(bits))
        below = sum(jnp.sum(x < tried, dtype=jnp.int32) for x in leaves)
        return jnp.where(below < rank, tried, found)

    return jax.lax.bitcast_convert_type(jax.lax.fori_loop(0, width - 1, with_next_bit, jnp.zeros((), bits)), floats)


def _labels(examples: Tree, *, any_shape: bool = False) -> jax.Array:
    labels = examples.get("y") if isinstance(examples, Mapping) else None
    if labels is None or not jnp.issubdtype(labels.dtype, jnp.integer) or not (any_shape or labels.ndim == 1):
        raise ValueError(
            'poisoning: this attack needs one class for each example, as a vector of integers under the key "y". For '
            "other labels, write your own poisoning.Attack(batch=...)."
        )
    return labels


def _reversed_labels(examples: Tree, num_classes: Any) -> Tree:
    labels = _labels(examples, any_shape=True)
    return {**examples, "y": jnp.where(labels >= 0, num_classes - 1 - labels, labels)}


def _is_source(labels: jax.Array, source: int | None) -> jax.Array:
    return labels >= 0 if source is None else labels == source


def _check_classes(where: str, source: int | None, target: int, num_classes: int | None = None) -> None:
    for name, value in {"target": target, **({} if source is None else {"source": source})}.items():
        _validate.whole_number(where, name, value, _A_CLASS)
        if num_classes is not None:
            _validate.within(where, name, value, 0, num_classes - 1, _A_CLASS)
    if source == target:
        raise ValueError(
            f"{where}(source={source}, target={target}): source and target are the same class, so no label would "
            "change. Choose two different classes."
        )


def _checked_trigger(where: str, trigger: Any) -> Trigger:
    if not callable(trigger) or trigger in (square, dba_parts):
        raise ValueError(
            f"{where}(trigger={_validate.shown(trigger)}): it must be a function that returns a batch of inputs with "
            "the trigger added. Pass, for example, poisoning.square(4)."
        )
    return trigger
