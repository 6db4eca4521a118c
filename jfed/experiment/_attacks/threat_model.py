"""The threat of a cell: which of its values concern an attack or a defence, who attacks, and in which rounds.

Options such as `attackers` count only beside an attack or an aggregator by name.

Notation: N clients, m of them in a round; f attackers in a round.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _validate
from jfed.core import Tree
from jfed.data._checks import owned_rows
from jfed.experiment import _by_name, _spelling, options, registry
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.seen import Run
from jfed.experiment._workloads.workload import Workload

_DEVIATIONS = 2  # of the attackers in a round above their mean, which a defence is set to tolerate
_ROOT = 100  # examples of a server that has some, as in FLTrust


class Root(NamedTuple):
    """What a defence that trains at the server gets."""

    examples: Tree  # some training examples of seed 0, or of the run itself if that holds out validation data
    client_size: int  # the mean number of a client's examples


class Threat(NamedTuple):
    """What a cell knows of its attack and defence before its values are final."""

    names: frozenset[str]  # of its values that are meant for them
    names_aggregator: bool  # whether `aggregator` is a name to look up
    knows_cohort: bool  # if not, no usual value can be computed from m
    num_clients: int
    of_classes: Tree  # a training example of each class, in their order; None if the examples have no classes
    root: Root | None
    labels: Sequence[str] = ()  # for which the numbers of the classes stand; empty if each is its own number


def threat(
    values: Values, workload: Workload, *, has_attack: bool, names_aggregator: bool, knows_cohort: bool
) -> Threat | None:
    """Finds the threat of a cell; None if it names neither attack nor defence.

    Args:
      values: of the cell.
      workload: of the cell.
      has_attack: whether the option `attack` is among its values.
      names_aggregator: False if a function of the user's gets `aggregator` as it is.
      knows_cohort: whether `cohort` tells how many clients its sampler draws.

    Returns:
      The threat.
    """
    tried = [values.get("aggregator"), *values["tune"].get("aggregator", ()), *values["grid"].get("aggregator", ())]
    defences = [text for text in tried if isinstance(text, str) and names_aggregator]
    if not has_attack and not defences:
        return None
    names = (
        {*options.names("attack", "threat")}
        - (set() if has_attack else {*options.names("attack")})
        - (set() if defences else {"byzantine"})
    )
    functions = [registry.found("aggregator", part).function for text in defences for part in rules_in(text)]
    needs_root = any("examples" in _by_name.takes(function) for function in functions)
    root = root_of(workload, Run()) if needs_root else None
    of_classes = _of_classes(workload.clients.first_examples())
    number = workload.clients.number
    return Threat(frozenset(names), bool(defences), knows_cohort, number, of_classes, root, workload.classes)


def every_for(threat: Threat, values: Values, every: int) -> int:
    """The largest interval up to `every` at which a run is evaluated when its attack ends, and a grid at its end."""
    end: Any = values.get("attack_end") if "attack_end" in threat.names else None
    if not _validate.is_whole(end, 1) or end >= values["rounds"]:
        return every
    whole = math.gcd(end, values["rounds"]) if values["grid"] else end
    return max(n for n in range(1, every + 1) if whole % n == 0)


class Numbers(NamedTuple):
    """How many clients attack."""

    clients: int | Sequence[int]  # as `poisoning.attackers` takes them
    malicious: int  # their number
    cohort: int  # m
    expected: float  # attackers in a round
    tolerated: int  # f, for a defence that needs it
    is_tolerated_given: bool


def numbers_of(threat: Threat, values: Values) -> Numbers:
    """The attackers of a cell, in the population and in a round."""
    everyone, own = threat.num_clients, {name: values[name] for name in threat.names if values.get(name) is not None}
    clients = attackers = own.get("attackers", options.OPTIONS["attackers"].default)
    if isinstance(attackers, float) and 0 <= attackers < 1:
        clients = max(round(attackers * everyone), int(attackers > 0))
    listed = list(clients) if isinstance(clients, list | tuple | range | np.ndarray) else None
    largest = everyone if listed is None else everyone - 1
    if not all(_validate.is_whole(x) and x <= largest for x in ([clients] if listed is None else listed)):
        raise ValueError(
            f"compare(attackers={_validate.shown(attackers)}): this value does not select attackers among the clients. "
            f"Give a share below 1, such as 0.1, a whole number of at most the {everyone} clients, or a list of client "
            f"ids from 0 to {everyone - 1}."
        )
    count = clients if listed is None else len({*listed})
    cohort = min(values.get("cohort") or everyone, everyone)
    expected = count * cohort / everyone
    variance = expected * (1 - count / everyone) * (everyone - cohort) / max(everyone - 1, 1)  # hypergeometric
    likely = min(count, math.ceil(round(expected + _DEVIATIONS * math.sqrt(variance), 6)))
    tolerated = own.get("byzantine", min(likely, max((cohort - 1) // 2, 0)))
    _validate.whole_number(
        "compare", "byzantine", tolerated, "give the number of attackers in a round that the aggregator must tolerate"
    )
    return Numbers(clients if listed is None else listed, count, cohort, expected, tolerated, "byzantine" in own)


def rules_in(text: str) -> list[str]:
    """The rules of an aggregator's name, such as "nnm+median"."""
    return [] if is_none(text) else _spelling.parts_of(text)


def is_none(value: Any) -> bool:
    """Whether an attack or an aggregator is given as the word "none"."""
    return isinstance(value, str) and value.lower() == "none"


def rounds_of(threat: Threat, values: Values) -> tuple[int, int | None]:
    """The rounds that are completed when the attack starts and ends."""
    own = {name: values[name] for name in threat.names if values.get(name) is not None}
    start, end = own.get("attack_start", 0), own.get("attack_end")
    _validate.whole_number("compare", "attack_start", start, "give 0 to attack from the first round")
    if end is not None:
        _validate.whole_number(
            "compare",
            "attack_end",
            end,
            "give a round after attack_start, or leave attack_end out to attack until the end",
            low=start + 1,
        )
    return start, end


def _of_classes(examples: Tree) -> Tree:
    labels = np.asarray(examples["y"]) if isinstance(examples, Mapping) and "y" in examples else np.zeros(0)
    if labels.dtype.kind not in "iu" or not np.any(labels >= 0):
        return None
    classes, first = np.unique(labels, return_index=True)
    rows = np.unravel_index(first[classes >= 0], labels.shape)[0]
    return jax.tree.map(lambda x: np.asarray(x)[rows], dict(examples))


def root_of(workload: Workload, run: Run) -> Root:
    """Draws the server's examples from those on which the clients of a run train."""
    (population, _), stages = run.examples(workload.clients), workload.stages
    if stages is not None:  # neither a later task nor a client to forget
        population = stages.view(population, jnp.int32(sum(stages.rounds) if stages.leaving else 0))
    _, rows = owned_rows("compare", workload.clients.at_start(population))
    drawn = np.random.default_rng(0).permutation(rows)[:_ROOT]
    examples = jax.tree.map(lambda x: np.asarray(x)[drawn], population.examples)
    return Root(examples, max(round(len(rows) / len(population.size)), 1))
