"""Stages of a run: its state passes through populations that change, inside one compiled program.

Notation: N clients, K classes.
"""

import dataclasses
import itertools
from collections.abc import Mapping, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _validate
from jfed.core import Population

_NEVER = np.iinfo(np.int32).max


@dataclasses.dataclass(frozen=True)
class Stages:
    """The schedule of a run. `run.compare` passes it to a method that has an argument `stages`.

    In a loop of your own, sample with `over_time(sampler, stages.view)`.

    Attributes:
      rounds: the length of each stage. The last one goes on if the run is longer.
      classes: in class-incremental learning, those that are new in each stage.
      leaving: in unlearning, the ids of the clients to forget. Stage 0 trains, stage 1 unlearns with their help, and
        stage 2 recovers without them.

    >>> stages = Stages((10, 10, 10), classes=((2,), (0,), (1,)))
    >>> print(stages.at(9), stages.at(10), stages.seen(1, 3), stages.new(1, 3))
    0 1 [ True False  True] [ True False False]
    """

    rounds: Sequence[int]
    classes: Sequence[Sequence[int]] = ()
    leaving: Sequence[int] = ()

    def __post_init__(self) -> None:
        for length in self.rounds or [0]:
            _validate.at_least_one("Stages", "rounds", length, "give a list with the number of rounds of each stage")
        listed = [label for task in self.classes for label in task]
        are_distinct = all(map(_validate.is_whole, listed)) and len(set(listed)) == len(listed)
        if self.classes and len(self.classes) != len(self.rounds):
            raise ValueError(
                f"Stages(classes={_validate.shown(self.classes)}): it has {len(self.classes)} lists of classes, but "
                f"`rounds` defines {len(self.rounds)} stages. Give one list of classes for each stage."
            )
        if self.classes and not are_distinct:
            raise ValueError(
                f"Stages(classes={_validate.shown(self.classes)}): the classes must be distinct whole numbers of at "
                "least 0. Assign each class to one stage only, by its index."
            )

    @property
    def ends(self) -> list[int]:
        """The rounds that are completed at the end of each stage."""
        return list(itertools.accumulate(self.rounds))

    def at(self, round: jax.Array | int) -> jax.Array:
        """The stage of a round; both count from 0."""
        return jnp.sum(round >= jnp.array(self.ends[:-1], jnp.int32), dtype=jnp.int32)

    def seen(self, stage: jax.Array | int, num_classes: int) -> jax.Array:
        """Marks the classes of all stages up to this one, [K]. Without `classes`, all come in stage 0."""
        first = np.full(num_classes, _NEVER if self.classes else 0, np.int32)
        for number, task in enumerate(self.classes):
            if max(task) >= num_classes:
                raise ValueError(
                    f"Stages: the stages include class {max(task)}, but the model has only {num_classes} logits. Use a "
                    f"model with at least {max(task) + 1} outputs."
                )
            first[list(task)] = number
        return jnp.asarray(first) <= stage

    def new(self, stage: jax.Array | int, num_classes: int) -> jax.Array:
        """Marks the classes that a stage trains on, [K]. Without `classes`, these are all."""
        seen = self.seen(stage, num_classes)
        return seen & ~self.seen(stage - 1, num_classes) if self.classes else seen

    def is_leaving(self, ids: jax.Array) -> jax.Array:
        """Marks the clients to forget."""
        return jnp.isin(ids, jnp.array(self.leaving, jnp.int32))

    def view(self, population: Population, t: jax.Array) -> Population:
        """The population in round t: without the clients that have left, or else each client's rows of that stage.

        Those rows have a leaf "stage" that rises within each client, as `data.in_stages` makes it.
        """
        start, size, stage = population.start, population.size, self.at(t)
        if self.leaving:
            return population._replace(size=jnp.where(self.is_leaving(jnp.arange(len(size))) & (stage > 1), 0, size))
        if not isinstance(population.examples, Mapping) or "stage" not in population.examples:
            raise ValueError(
                "Stages.view: the examples have no entry 'stage' that says which stage each belongs to. Build the "
                "population with data.in_stages."
            )

        def count(chosen: jax.Array) -> jax.Array:
            before = jnp.cumulative_sum(chosen.astype(size.dtype), dtype=size.dtype, include_initial=True)
            return before[start + size] - before[start]

        of_rows = jnp.asarray(population.examples["stage"])
        return population._replace(start=start + count(of_rows < stage), size=count(of_rows == stage))

    @staticmethod
    def only(classes: jax.Array, logits: jax.Array) -> jax.Array:
        """Rules out the classes that a mask [K] does not mark, as if the head had no outputs for them."""
        logits = logits.astype(jnp.promote_types(logits.dtype, jnp.float32))
        return jnp.where(jnp.broadcast_to(classes, logits.shape), logits, -1e9)
