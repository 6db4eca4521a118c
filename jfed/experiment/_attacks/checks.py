"""Refuses attacks that do not fit a cell, and warns of attacks that would not do what their names say.

Notation: N clients, m of them in a round; f attackers in a round.
"""

import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import aggregate, poisoning
from jfed._base import _validate
from jfed.core import Tree
from jfed.experiment import _spelling, registry
from jfed.experiment._attacks.factories import attack_of, chosen_for_attack
from jfed.experiment._attacks.threat_model import Threat, numbers_of, rounds_of
from jfed.experiment._by_name import Values
from jfed.messages import DoubtfulComparison, warn

_RARE = 0.1  # the probability of a run without an attack, above which it is worth a warning
_FAINT = 0.1  # of the range of the pixels, the least change that shows


def check(threat: Threat, values: Values, *, is_uniform: bool = True) -> None:
    """Refuses an attack that does not fit the data or comes after the last round, and warns of what would be futile.

    Args:
      threat: of a cell.
      values: those of the cell, by name.
      is_uniform: whether its sampler draws `cohort` clients uniformly.
    """
    attack, numbers = attack_of(threat, values), numbers_of(threat, values)
    if attack is None:
        return
    start, end = rounds_of(threat, values)
    if start >= values["rounds"]:
        raise ValueError(
            f"compare(attack_start={start}): the run ends after {values['rounds']} rounds, so the attack would never "
            "begin. Lower attack_start to start earlier, or raise rounds."
        )
    if isinstance(attack, poisoning.Attack) and attack.goal is not None and threat.of_classes is not None:
        wanted, counts = goal_of(attack, threat.of_classes)
        _check_goal(values["attack"], threat.of_classes, wanted, counts)
        if not isinstance(values["attack"], str) or _spelling.is_own(values["attack"]):
            _check_target(int(np.max(wanted["y"])), threat.labels)
    if is_uniform:
        lasts = min(end or values["rounds"], values["rounds"]) - start
        _warn_of_absence(numbers.malicious, numbers.cohort, threat.num_clients, lasts)
    if isinstance(values["attack"], str):
        ids = numbers.clients if isinstance(numbers.clients, list) else range(numbers.malicious)
        _warn_of_missing_parts(values["attack"], ids)
        _warn_of_no_shift(values["attack"], chosen_for_attack(values["attack"], threat, numbers))


def goal_of(attack: poisoning.Attack, examples: Tree) -> tuple[Tree, np.ndarray]:
    """The goal of an attack on examples of numpy; its functions get JAX's arrays, as they do in training.

    What the goal passes on unchanged is the very array that was given.
    """
    assert attack.goal is not None
    on_device = jax.tree.map(jnp.asarray, examples)
    wanted, counts = attack.goal(on_device)
    kept = {name: examples[name] for name, x in wanted.items() if x is on_device.get(name)}
    return jax.tree.map(np.asarray, dict(wanted)) | kept, np.asarray(counts)


def stamps_images(clean: Tree, wanted: Tree) -> bool:
    """Whether examples are images, and the result of `goal_of` has them stamped."""
    x = clean.get("x")
    is_image = isinstance(x, np.ndarray) and (x.ndim == 3 or (x.ndim == 4 and x.shape[3] in (1, 3)))
    return is_image and wanted["x"] is not x


def _check_goal(attack: Any, examples: Tree, wanted: Tree, counts: np.ndarray) -> None:
    largest = int(examples["y"].max())
    if np.max(wanted["y"]) > largest:
        raise ValueError(
            f"compare(attack={_validate.shown(attack)}): the attack's target is not a class of the data, which have "
            f"the classes 0 to {largest}. Choose one of these as the target."
        )
    if not np.any(counts):
        raise ValueError(
            f"compare(attack={_validate.shown(attack)}): no training example has a class that the attack aims to "
            f"change. Choose as its source a class from 0 to {largest} that has examples and is not the target."
        )
    if isinstance(attack, str) and not _spelling.is_own(attack) and stamps_images(examples, wanted):
        _warn_of_trigger(attack, examples["x"], wanted["x"])


def _check_target(target: int, labels: Sequence[str]) -> None:
    """Refuses a finished attack that aims at a class whose number is the label of another class."""
    if target >= 0 and str(target) in labels and labels[target] != str(target):
        raise ValueError(
            f"compare(attack): the attack's target {target} may be the label {target}, or the index of the class with "
            f"the label {labels[target]}. Give the attack by name with the label that you mean, as in "
            f"attack='backdoor:target=label:{target}'."
        )


def _warn_of_trigger(attack: str, clean: np.ndarray, stamped: np.ndarray) -> None:
    """Warns if a white trigger hardly shows on these images.

    Args:
      attack: its name.
      clean: some images.
      stamped: the same images with the trigger.
    """
    low, high, is_changed = float(clean.min()), float(clean.max()), stamped != clean
    changes = np.abs(stamped.astype(float) - clean).reshape(len(clean), -1).max(1)
    if clean.dtype.kind == "f" and is_changed.any() and high > 2 * stamped[is_changed].max():
        warn(
            DoubtfulComparison,
            f"compare(attack={attack!r}): the pixel values reach {high:g}, far above the trigger's, so the trigger is "
            "faint",
            f"Scale the images to [0, 1], or give poisoning.backdoor(trigger=poisoning.square(value={high:g})) as the "
            "attack.",
        )
    elif np.median(changes) < _FAINT * (high - low):
        warn(
            DoubtfulComparison,
            f"compare(attack={attack!r}): most images are already white where the white trigger is stamped, so the "
            "trigger does not show",
            f"For a dark trigger, give poisoning.backdoor(trigger=poisoning.square(value={low:g})) as the attack.",
        )


def _warn_of_absence(attackers: int, cohort: int, num_clients: int, rounds: int) -> None:
    """Warns if a uniform sampler may well draw no attacker while the attack lasts.

    Args:
      attackers: the number of malicious clients.
      cohort: m.
      num_clients: N.
      rounds: of the attack.
    """
    in_one_round = math.prod(max(1 - attackers / (num_clients - drawn), 0) for drawn in range(cohort))
    if attackers and in_one_round**rounds > _RARE:
        warn(
            DoubtfulComparison,
            f"compare(attack=...): only {attackers} of the {num_clients} clients attack, so in "
            f"{100 * in_one_round**rounds:.0f} % of runs no attacker is sampled while the attack lasts",
            f"Raise `attackers`, let the attack last more rounds, or give cohort={num_clients}.",
        )


def _warn_of_missing_parts(attack: str, ids: Sequence[int]) -> None:
    """Warns if the attack of this name is DBA, and the clients with these ids do not stamp all parts of its trigger."""
    parts = len(poisoning.dba_parts())
    stamped = len({client % parts for client in ids})
    if registry.found("attack", attack).function is poisoning.dba and 0 < stamped < parts:
        warn(
            DoubtfulComparison,
            f"compare(attack={attack!r}): each attacker stamps one part of the trigger, so together the attackers "
            f"stamp {stamped} of the trigger's {parts} parts, but the test uses the whole trigger",
            f"Use attackers={parts} or more, with consecutive client ids.",
        )


def _warn_of_no_shift(attack: str, chosen: Values) -> None:
    """Warns if the attack of this name is ALIE, and the z that was `chosen` for it is not positive."""
    if registry.found("attack", attack).function is aggregate.alie and chosen.get("z", 1) <= 0:
        warn(
            DoubtfulComparison,
            f"compare(attack={attack!r}): with so few attackers in a round, the paper's z is {chosen['z']:.2g}, so the "
            "attackers send about the mean of the honest updates and do little harm",
            "Give a larger z, as in alie:z=1.5, or use more attackers.",
        )
