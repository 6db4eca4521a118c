"""The noise of DP-SGD for clients of each size, and the epsilon that they spend.

An example belongs to one client, and sizes are public, so each client may have noise of its own. Calibration takes
about a second, so clients of similar sizes form a class, whose noise also suffices for any larger client.

Notation: N clients; a release is a noisy step that may hold a given example, and a turn is a full round of a client.
"""

import dataclasses
import functools
import itertools
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from jfed.privacy.accounting import Releases

CLASSES = 12
"""Their number at most."""

_EXACT = 100  # different counts of releases that are accounted; more are rounded up to turns
_STAGES = 10  # of a run, to which the turns of many classes are rounded up before its end


@dataclasses.dataclass(frozen=True, eq=False)
class Accounts:
    """Calibrates and accounts DP-SGD for one run.

    Attributes:
      epsilon: the budget of each client.
      delta: of the guarantee.
      rounds: of the run.
      turns: `rounds completed -> turns of a client at most`.
      steps: those of the work.
      batch_size: that of the work.
      fewest_batches: in an epoch of each class's smallest client, ascending. Smaller clients keep the first one's rate.
      is_poisson: False for shuffled batches, of which an epoch holds each example once.
    """

    epsilon: float
    delta: float
    rounds: int
    turns: Callable[[int], int]
    steps: Callable
    batch_size: int
    fewest_batches: tuple[int, ...]
    is_poisson: bool

    def __repr__(self) -> str:
        """Labels its noise, which is equal if it was calibrated twice, as at a site."""
        return f"Accounts({self.noises}, {self.fewest_batches}, {self.batch_size}, {self.is_poisson})"

    @functools.cached_property
    def noises(self) -> list[float]:
        """The noise multiplier of each class."""
        noises: list[float] = []
        for batches in self.fewest_batches:
            noises.append(self._calibrated(batches, near=noises[-1] if noises else None))
        return noises

    def noise_of(self, size: jax.Array) -> jax.Array:
        """That of one client, in a traced round."""
        return jnp.asarray(self.noises)[jnp.sum(size > self._ends())]

    def releases(self, steps: np.ndarray, size: np.ndarray) -> np.ndarray:
        """Those in a round of clients that take so many steps."""
        return steps if self.is_poisson else -(-steps // self._batches(size))

    def planned(self, completed: int, size: np.ndarray) -> np.ndarray:
        """The releases of clients that have taken all steps of all their turns."""
        return self._in_turn(size) * self.turns(completed)

    def __call__(self, completed: int, size: np.ndarray, releases: np.ndarray | None = None) -> np.ndarray:
        """The epsilon of each client, [N], for its releases so far; by default for the planned ones."""
        in_turn = self._in_turn(size)
        releases = self.planned(completed, size) if releases is None else releases
        if len(np.unique(releases)) > _EXACT:
            releases = in_turn * -(-releases // in_turn)
        rows = np.column_stack([self._class_of(size), self._batches(size), np.where(size > 0, releases, 0)])
        distinct, places = np.unique(rows, axis=0, return_inverse=True)
        epsilons = [
            self._accounted(batches, count).epsilon(self.noises[number]) if count else 0.0
            for number, batches, count in distinct.tolist()
        ]
        return np.array(epsilons)[places.reshape(-1)]

    def spent(self, completed: int, size: np.ndarray, releases: np.ndarray | None = None) -> float:
        """The largest of these epsilons. Before the end of a run with clients of many sizes, it is an upper bound."""
        in_turn, batches = self._in_turn(size), self._batches(size)
        releases = np.where(size > 0, self.planned(completed, size) if releases is None else releases, 0)
        if completed >= self.rounds or len(np.unique(batches)) < 3:
            busiest = [np.argmax(np.where(batches == one, releases, -1)) for one in np.unique(batches)]
            return float(self(completed, size[busiest], releases[busiest]).max())
        turns, classes, epsilons = -(-releases // in_turn), self._class_of(size), [0.0]
        for number in np.unique(classes[turns > 0]):
            most, noise = self._rounded_up(int(turns[classes == number].max())), self.noises[number]
            epsilons.append(self._worst(self.fewest_batches[number], noise, most).epsilon(noise))
        return max(epsilons)

    def _rounded_up(self, turns: int) -> int:
        """Else the accountant would take longer for each row of a run than its training does."""
        if len(self.fewest_batches) == 1:
            return turns
        in_run = self.turns(self.rounds)
        stage = -(-turns * _STAGES // in_run)
        return stage * in_run // _STAGES

    def _calibrated(self, batches: int, near: float | None) -> float:
        turns = self.turns(self.rounds)
        noise = self._of_turns(batches, turns).noise(near)
        while (most := self._worst(batches, noise, turns)).epsilon(noise) > self.epsilon and most.noise() > noise:
            noise = most.noise()
        return noise

    def _worst(self, fewest_batches: int, noise: float, turns: int) -> Releases:
        """Epsilon falls with the size of a client, but only after it may have risen for a few batches."""
        pairs = itertools.pairwise(self._of_turns(batches, turns) for batches in itertools.count(fewest_batches))
        return next(own for own, larger in pairs if larger.epsilon(noise) <= own.epsilon(noise))

    def _of_turns(self, batches: int, turns: int) -> Releases:
        return self._accounted(batches, turns * int(self._in_turn(np.array([batches * self.batch_size]))[0]))

    def _accounted(self, batches: int, count: int) -> Releases:
        rate = 1 / max(batches, self.fewest_batches[0]) if self.is_poisson else 1.0
        return Releases(count, self.delta, self.epsilon, rate)

    def _in_turn(self, size: np.ndarray) -> np.ndarray:
        with jax.ensure_compile_time_eval():
            steps = np.asarray(self.steps(np.maximum(size, 1).astype(np.int32)), np.int64)
        return self.releases(steps, size)

    def _batches(self, size: np.ndarray) -> np.ndarray:
        return -(-np.maximum(size, 1) // self.batch_size)

    def _ends(self) -> np.ndarray:
        """The largest size of each class but the last."""
        return (np.array(self.fewest_batches[1:], np.int32) - 1) * self.batch_size

    def _class_of(self, size: np.ndarray) -> np.ndarray:
        return np.searchsorted(self._ends(), size)


def classes_of(batches: np.ndarray, most: int) -> tuple[int, ...]:
    """The fewest batches of each class, for clients with these batches in an epoch; narrow classes are merged."""
    firsts = np.unique(batches)
    lasts = firsts
    while len(firsts) > most:
        merged = np.argmin(lasts[1:] / firsts[:-1])
        firsts, lasts = np.delete(firsts, merged + 1), np.delete(lasts, merged)
    return tuple(firsts.tolist())
