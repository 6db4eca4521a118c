"""Notes under a table for runs that end at chance, with their usual cause.

Chance is the accuracy of always predicting the most frequent class. A run's gain is how far it ends above that.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

from jfed.report._cells import key_of

if TYPE_CHECKING:
    from jfed.report.comparison import Comparison

_LEARNS = 0.2  # the share of a guess's errors that a neighbour must avoid
_BESIDE_NEIGHBOUR = 0.15  # of that neighbour's gain, up to which a run is at chance
_ALONE = 0.05  # the same share of a guess's errors, if no neighbour learns; and at most half of chance itself
_FEWEST_ROUNDS = 20  # of a run without such a neighbour; a shorter one may only be a trial

_EXPECTED = {"attackers", "tasks", "forget"}  # facts of runs whose fall to chance is a result
_CAUSES = {  # by a fact of the run; the first that it has counts, and its method's own comes after privacy
    "guarantee": "The noise of differential privacy may hide the updates; use a larger epsilon or more clients.",
    "privacy": "The noise of differential privacy may hide the updates; use a larger epsilon or more clients.",
    "at_chance": "{}",
    "online": "The data may have drifted from what the model has learned, or the learning rate may be unsuitable.",
    "uplink": "Compression may discard too much of the updates; compress less, or add error feedback.",
    "downlink": "Compression of the downlink may discard too much of the model's changes; compress less.",
}
_USUAL = "The usual cause is an unsuitable learning rate; try others with --tune learning_rate=0.001,0.01,0.1."


def notes(result: "Comparison", shown: Sequence[tuple[str, str]]) -> list[str]:
    """A line for each of the `shown` cells that is at chance in any seed."""
    facts = {key_of(plan): plan.facts for plan in result.plans}
    ends = {
        key_of(cell): result.final(*key_of(cell), metric="accuracy")
        for cell in result.cells
        if "accuracy" in cell.curves and "chance" in facts.get(key_of(cell), {})
    }
    lines = []
    for key in (key for key in shown if key in ends and not facts[key].keys() & _EXPECTED):
        neighbours = [np.mean(own) for other, own in ends.items() if other != key and other[1] == key[1]]
        chance, rounds = float(facts[key]["chance"]), int(result.cell(*key).curves["round"].max())
        is_at_chance = ends[key] <= _highest_at_chance(chance, max(filter(np.isfinite, neighbours), default=0), rounds)
        if is_at_chance.any():
            seeds = "" if is_at_chance.all() else f" in {is_at_chance.sum()} of {len(is_at_chance)} seeds"
            name = ", ".join(filter(None, result.words.of_cells([key])[0]))
            lines.append(f"Note: {name} ends near chance{seeds}, which is {100 * chance:.0f} %. {_cause(facts[key])}")
    return lines


def _highest_at_chance(chance: float, of_best_neighbour: float, rounds: int) -> float:
    gain = of_best_neighbour - chance
    if gain >= _LEARNS * (1 - chance) > 0:
        return chance + _BESIDE_NEIGHBOUR * gain
    return chance + min(_ALONE * (1 - chance), chance / 2) if rounds >= _FEWEST_ROUNDS else -np.inf


def _cause(facts: Mapping[str, str]) -> str:
    causes = (text.format(facts[name]) for name, text in _CAUSES.items() if facts.get(name, "none") != "none")
    return next(causes, _USUAL)
