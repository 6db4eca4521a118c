"""The clients of each seed of a comparison, and the examples on which it tunes and tests.

Notation: E examples.
"""

import dataclasses
import zlib
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import algorithms, data
from jfed.core import Population, Tree
from jfed.data._checks import owned_rows
from jfed.data.source import Source
from jfed.experiment import _spelling, registry

# Streams of a seed's key; 0 and 1 draw the model and the rounds.
_PARTITION, _TEST, _VALIDATION, SCENARIO, BATCHES = 2, 3, 4, 5, 6


@dataclasses.dataclass(frozen=True, eq=False)
class Clients:
    """How the clients of a seed come about."""

    train: Any  # examples, a `Population`, or a function from the number of a seed to one
    test: Any  # examples, a `Population` of the same clients, or the share of each client's examples to hold out
    number: int  # of those that train
    partition: str | Callable | None  # None if `train` has its clients
    validation: Any = 0.1  # the share of each client's training examples to tune on, or examples
    pooled: bool = False  # whether one client trains on the examples of all
    same_test: bool = False  # whether all seeds hold out the rows that seed 0 does, so that tuning sees none of them
    test_shots: int | None = None  # if given, each client draws so many of the test examples for each of its classes
    gap: int | None = None  # if given, a share is split off by time, after a gap of so many rows
    test_batch: int = 256  # the examples that an evaluation takes at once
    are_fitted: bool = False  # whether they have `same_test` since scaling or encoding come from the rows of seed 0

    @property
    def have_tests(self) -> bool:
        """Whether there are any test examples."""
        return self.test is not None

    @property
    def have_own_tests(self) -> bool:
        """Whether each client is tested on examples of its own."""
        return isinstance(self.test, float | Population) or self.test_shots is not None

    @property
    def have_test_sets(self) -> bool:
        """Whether there are several test sets, over which a metric has columns such as "worst_accuracy"."""
        return False

    @property
    def share_tests(self) -> bool:
        """Whether personal models are all tested on the same examples, if the clients have none of their own."""
        return False

    @property
    def have_newcomers(self) -> bool:
        """Whether the test examples are those of clients that do not train."""
        return False

    @property
    def are_streams(self) -> bool:
        """Whether examples arrive over time, so that a run sees and tests on views of its population."""
        return False

    @property
    def validate(self) -> bool:
        """Whether each seed has validation data, which choose the round."""
        return False

    @property
    def leaving(self) -> tuple[int, ...]:
        """The ids of the clients to forget."""
        return ()

    @property
    def have_one_partition(self) -> bool:
        """Whether all seeds take the partition of seed 0."""
        return False

    @property
    def are_fixed(self) -> bool:
        """Whether all seeds have the same training and test examples at the same clients."""
        is_drawn = self.test_shots is not None or (isinstance(self.test, float) and not self.same_test)
        return isinstance(self.train, Population) and not is_drawn

    @property
    def may_pad_tests(self) -> bool:
        """Whether seeds draw different numbers of test examples, after which may come rows that no client owns."""
        is_held_out = isinstance(self.test, float) and not isinstance(self.train, Population)
        return (is_held_out or self.test_shots is not None) and not (self.have_test_sets or self.have_one_partition)

    @property
    def are_by_function(self) -> bool:
        """Whether a function of the user's takes part in making them."""
        return callable(self.train) or callable(self.partition) or _spelling.has_own(str(self.partition))

    def of_seed(self, seed: int) -> tuple[Population, Tree]:
        """The clients of a seed, and what their evaluation gets to test on."""
        population, test = self._domains(seed)
        if self.pooled:
            population = algorithms.pooled(population)
        return jax.tree.map(jnp.asarray, (population, test))

    def for_tuning(self) -> tuple[Population, Tree]:
        """The clients of seed 0 without their validation examples, and these."""
        if self.pooled and self.gap is not None:  # each series has its own end
            population, validation = dataclasses.replace(self, pooled=False).for_tuning()
            return algorithms.pooled(population), validation
        return self._without_validation(self.of_seed(0)[0], 0)

    def at_start(self, population: Population) -> Population:
        """The rows of a seed's clients that are there when a run begins."""
        return population

    def first_examples(self) -> Tree:
        """The training examples of seed 0, before any are held out."""
        return examples_of(self.train(0) if callable(self.train) else self.train)

    def main_test(self, test: Tree) -> Tree:
        """The examples or the population, in a result of `of_seed`, whose metrics have plain names."""
        return test

    def ids_of(self, option: str, clients: Any) -> Any:
        """The ids in a run of the clients that an option lists."""
        return clients

    def _domains(self, seed: int) -> tuple[Population, Tree]:
        population, test = self._population(seed), self.test
        if isinstance(test, float) and self.same_test and seed:
            return self._split_like_seed_0(population, seed)
        if isinstance(test, float):
            return self._split(population, test, key_of(seed, _TEST))
        if self.test_shots is not None:
            test = data.of_own_classes(key_of(seed, _TEST), population, test, shots=self.test_shots)
        return population, test

    def _without_validation(self, population: Population, seed: int) -> tuple[Population, Tree]:
        if not isinstance(self.validation, float):
            return population, self.validation
        population, validation = self._split(population, self.validation, key_of(seed, _VALIDATION))
        return population, validation if self.have_own_tests else validation.examples

    def _split(self, population: Population, share: float, key: jax.Array) -> tuple[Population, Population]:
        if self.gap is None:
            return data.split(population, 1 - share, key=key)
        return data.split_by_time(population, 1 - share, gap=self.gap)

    @property
    def _parts(self) -> int:
        """The number of clients that the partition makes."""
        return self.number

    def _population(self, seed: int) -> Population:
        if isinstance(self.train, Population):
            return self.train
        if callable(self.train):
            return self.train(seed)
        return data.by_owner(self.train, self._owners(seed), num_clients=self._parts)

    def _owners(self, seed: int) -> np.ndarray:
        assert self.partition is not None
        return registry.owners(self.partition, key_of(seed, _PARTITION), self.train, self._parts)

    def _split_like_seed_0(self, population: Population, seed: int) -> tuple[Population, Population]:
        """Holds out the examples that seed 0 holds out; those that it does not have are split at random."""
        first = self._population(0)
        trained, tested = (self._identities(first, 0)[rows] for rows in self._split_rows(first, 0))
        who, rows = owned_rows("compare", population)
        identities = self._identities(population, seed)[rows]
        is_drawn = np.isin(rows, self._split_rows(population, seed)[1])
        is_test = ~np.isin(identities, trained) & (np.isin(identities, tested) | is_drawn)

        def part(chosen: np.ndarray) -> Population:
            examples = jax.tree.map(lambda x: np.asarray(x)[rows[chosen]], population.examples)
            return data.by_owner(examples, who[chosen], num_clients=len(population.size), allow_empty=True)

        return part(~is_test), part(is_test)

    def _split_rows(self, population: Population, seed: int) -> list[np.ndarray]:
        """The rows that a seed trains on, and those that it holds out."""
        numbered = population._replace(examples=np.arange(length(population.examples)))
        return [np.asarray(part.examples) for part in self._split(numbered, self.test, key_of(seed, _TEST))]

    def _identities(self, population: Population, seed: int) -> np.ndarray:
        """A number for each row of a seed's population, [E], by which the same example is found in another seed."""
        if isinstance(self.train, Population):
            return np.arange(length(population.examples))
        if callable(self.train):
            return checksums(population.examples)
        return np.asarray(data.by_owner(np.arange(length(self.train)), self._owners(seed)).examples)


def examples_of(part: Tree) -> Tree:
    """The examples of a population, or the examples themselves."""
    return part.examples if isinstance(part, Population) else part


def length(examples: Tree) -> int:
    """The number of rows."""
    return len(jax.tree.leaves(examples)[0])


def checksums(examples: Tree) -> np.ndarray:
    """A checksum of each row, [E]."""
    leaves = [np.asarray(leaf) for leaf in jax.tree.leaves(examples)]
    return np.array([zlib.crc32(b"".join(x.tobytes() for x in row)) for row in zip(*leaves, strict=True)], np.int64)


def key_of(seed: int, stream: int) -> jax.Array:
    """The key with which a seed draws one thing."""
    return jax.random.fold_in(jax.random.key(seed), stream)


def with_one_example(source: Source) -> Population:
    """Clients that all have the first example of a source, with which programs are checked."""
    at_once = source.read
    rows = at_once(np.zeros(1, np.int64)) if at_once else source.load(int(np.argmax(source.size > 0)))
    first = jax.tree.map(lambda x: np.array(x[:1]), rows)
    size: Any = np.minimum(source.size, 1).astype(np.int32)
    return Population(first, 0 * size, size)
