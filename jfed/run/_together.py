"""Trains several runs of one method in one program, by `jax.vmap`, while each has an iterator of its own.

The program always has the same number of runs, and copies fill the free places. So the bits of a run do not depend on
which others are left.
"""

import dataclasses
from collections.abc import Iterator

import jax
import jax.numpy as jnp

from jfed import mesh
from jfed._base import _sizes
from jfed._cpu import _cores
from jfed._programs._fixed import kinds
from jfed.core import Algorithm, Population, Sampler, Tree
from jfed.run.rounds import Moment, _scan_rounds, watching_absence


@dataclasses.dataclass(eq=False)
class _Run:
    """A run between two stretches of rounds."""

    arguments: tuple[Population, Tree, jax.Array, int]  # its clients, state and key, and the rounds completed
    stretches: list[int]  # the rounds of those that are left
    spread: _sizes.Spread | None
    moment: Moment | None = None  # computed, but not yet yielded

    def program(self) -> tuple:
        """What decides the program of its next stretch."""
        return self.stretches[:1], kinds(self.arguments), self.spread


class Together:
    """Up to `size` runs, whose callers take their moments in turns."""

    def __init__(self, size: int):
        self.size = size
        self._runs: list[_Run] = []

    def iterate(
        self,
        algorithm: Algorithm,
        sampler: Sampler,
        population: Population,
        state: Tree,
        key: jax.Array,
        *,
        rounds: int,
        start: int,
        every: int,
        donate: bool,
    ) -> Iterator[Moment]:
        """`run.iterate` for one of them; all have the same algorithm and sampler, and none donates its state."""
        assert not donate
        ends = [*range(start - start % every + every, rounds, every), rounds]
        stretches = [end - first for first, end in zip([start, *ends], ends, strict=False)]
        state = mesh.onto(state, mesh.of((state, key, population)))
        run = _Run((population, state, key, start), stretches, _sizes.of_run(population))
        self._runs.append(run)
        return watching_absence(self._moments(run, algorithm, sampler), algorithm, population, rounds)

    def _moments(self, run: _Run, algorithm: Algorithm, sampler: Sampler) -> Iterator[Moment]:
        try:
            while run.stretches or run.moment is not None:
                if run.moment is None:
                    self._advance(run, algorithm, sampler)
                moment, run.moment = run.moment, None
                assert moment is not None
                yield moment
        finally:
            self._runs.remove(run)

    def _advance(self, first: _Run, algorithm: Algorithm, sampler: Sampler) -> None:
        """Trains the next stretch of a run, and that of the others which fit its program."""
        stretch = first.stretches[0]
        waiting = [run for run in self._runs if run is not first and run.moment is None]
        alike = [run for run in waiting if run.program() == first.program()]
        runs = [first, *alike][: self.size]
        arguments = [run.arguments for run in runs] + [first.arguments] * (self.size - len(runs))
        with _sizes.using(first.spread):
            results = _program(algorithm, sampler, stretch, arguments)
        for run, (state, metrics) in zip(runs, results, strict=False):
            population, _, key, done = run.arguments
            run.arguments, run.stretches = (population, state, key, done + stretch), run.stretches[1:]
            run.moment = Moment(done + stretch, state, metrics)


def rounds_of_all(algorithm: Algorithm, sampler: Sampler, rounds: int, runs: list[tuple]) -> list[tuple[Tree, dict]]:
    """The state and the metrics of each run after some rounds, from its population, state, key and first round."""

    def of_run(population: Population, state: Tree, key: jax.Array, start: jax.Array) -> tuple[Tree, dict]:
        return _scan_rounds(None, algorithm, sampler, None, None, rounds, rounds, population, state, key, start, ())[:2]

    results = jax.vmap(of_run)(*jax.tree.map(lambda *each: jnp.stack(each), *runs))
    return [jax.tree.map(lambda x, place=place: x[place], results) for place in range(len(runs))]


_program = _cores.OwnedJit(rounds_of_all, static=3, checks_purity=False)
