"""Cuts the program of a loss into the stages of a pipeline.

Only *activations* belong to a stage: what is computed from the weights and the batch or the key, or from the latter
at some cost. Every stage computes the rest for itself, such as a transposed weight or an attention mask. Of the cuts
whose slowest stage is nearly as fast as it can be, those are taken which the fewest bytes cross.

Source: the dynamic programmes of PipeDream (Narayanan et al. 2019, doi:10.1145/3341301.3359646) and Alpa (Zheng et al.
2022, arXiv:2201.12023).
"""

import bisect
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed._jax import bodies
from jfed._jax.dataflow import Checkpoints, Dataflow, are_read, variables
from jfed._programs._inventory import multiplications_within
from jfed.tree import nbytes

EVEN = 1.25
"""How many times an even share of the operations or of the weights a stage may have, and still count as balanced."""

_SLACK = 1.05  # by which the slowest stage may be slower than it must be, if fewer bytes then cross


class Chain:
    """The operations that compute activations, in their order. A cut is the place of the first one after it.

    Attributes:
      flow: the whole program.
      checkpoints: those that its operations stood in. A cut divides one into two.
      weights: their number.
      activations: their variables.
      eqns: the operations.
      costs: how many floating-point operations each takes.
      reads: the places of the weights that each reads.
      main_reader: for each weight that is read, the place of the most costly operation that reads it.
    """

    def __init__(self, forward: ClosedJaxpr, weights: int, checkpoints: Checkpoints):
        """Takes the program of a loss, whose inputs are so many weights, then the batch, and last a key."""
        self.flow, self.weights, inputs = Dataflow.of(forward), weights, forward.jaxpr.invars
        self.checkpoints = checkpoints
        of_batch = self.flow.depending_on(inputs[weights:])
        sources = {v: frozenset([i]) for i, v in enumerate(inputs[:weights])}
        self.activations: set[Any] = set()
        self.eqns: list[JaxprEqn] = []
        self.reads: list[frozenset[int]] = []
        for eqn in self.flow.eqns:
            operands = variables(eqn.invars)
            read = frozenset[int]().union(*(sources.get(v, ()) for v in variables(_read_by_value(eqn))))
            if operands & self.activations or (operands & of_batch and (read or multiplications_within(eqn))):
                self.activations.update(eqn.outvars)
                self.eqns.append(eqn)
                self.reads.append(read)
            else:
                sources |= dict.fromkeys(eqn.outvars, read)
        self.costs = np.array([2 * multiplications_within(eqn) + _numbers(eqn) for eqn in self.eqns], float)
        by_cost = sorted(range(len(self.eqns)), key=lambda place: (self.costs[place], -place))
        self.main_reader = {weight: place for place in by_cost for weight in self.reads[place]}
        self._spans = self._spans_of_activations(forward.jaxpr.outvars)

    def crossing(self, cut: int) -> list:
        """The activations that are computed before a cut, and that the loss needs after it."""
        return [v for v, (made, last_read) in self._spans.items() if made < cut <= last_read]

    def start_of(self, weights: set[int]) -> int | None:
        """The cut before the first operation that reads any of these weights; None if none does."""
        first = next((place for place, read in enumerate(self.reads) if read & weights), None)
        return None if first is None else max((cut for cut in self.candidates()[0] if cut <= first), default=0)

    def candidates(self) -> tuple[list[int], np.ndarray]:
        """Between each two operations that multiply or read weights the cut which the fewest bytes cross, and these."""
        changes = np.zeros(len(self.eqns) + 2)
        for v, (made, last_read) in self._spans.items():
            changes[made + 1] += nbytes(v.aval)
            changes[last_read + 1] -= nbytes(v.aval)
        sent = np.cumsum(changes)
        anchors = [place for place, eqn in enumerate(self.eqns) if self.reads[place] or multiplications_within(eqn)]
        cuts = [end - int(np.argmin(sent[end:start:-1])) for start, end in itertools.pairwise(anchors)]
        # Of equal cuts that is better which parts no bias from its matrix.
        parts_a_layer = np.array([not multiplications_within(self.eqns[place]) for place in anchors[1:]], bool)
        return cuts, (sent[cuts] + 1) * np.where(parts_a_layer, 1.01, 1)

    def uncut(self) -> list[str]:
        """The constructs, such as "lax.scan", in which the model multiplies, and which no cut can enter."""
        holders = (bodies.of(eqn) for eqn in self.eqns if multiplications_within(eqn))
        return sorted({holder.construct for holder in holders if holder is not None})

    def _spans_of_activations(self, results: Sequence[Any]) -> dict[Any, tuple[int, int]]:
        """Where each is computed and last read. New running statistics are no part of the loss, and cross no cut."""
        last_read = dict.fromkeys(variables(results), len(self.eqns))
        spans: dict[Any, tuple[int, int]] = {}
        for place, eqn in reversed(list(enumerate(self.eqns))):
            if needed := [v for v in eqn.outvars if v in last_read]:
                spans |= {v: (place, last_read[v]) for v in needed}
                for v in variables(_read_by_value(eqn)):
                    last_read.setdefault(v, place)
        return spans


class Balance:
    """Finds cuts of a chain.

    Attributes:
      most_stages: into which the chain can be cut.
    """

    def __init__(self, chain: Chain, weight_bytes: Sequence[float]):
        """Takes the bytes that each weight needs on its device, with its gradient and its optimizer's state."""
        cuts, sent = chain.candidates()
        self._bounds, self.most_stages = [0, *cuts, len(chain.eqns)], len(cuts) + 1
        held = np.zeros(len(chain.eqns))
        for weight, place in chain.main_reader.items():
            held[place] += weight_bytes[weight]
        # Entry (i, j) of these matrices is for a stage from bound i to bound j.
        self._time, self._memory = self._sums(chain.costs), self._sums(held)
        self._sent = np.broadcast_to(np.array([0, *sent, 0]), self._time.shape)

    def least_memory(self, stages: int) -> float:
        """The bytes of the largest stage, if the cuts heed nothing else."""
        return _best(self._memory, stages, np.maximum)[0]

    def cuts(self, stages: int, memory: float) -> list[int]:
        """The cuts for stages of at most so many bytes. They balance the bytes too, if the time stays balanced."""
        even_memory, even_time = (EVEN * sums[0, -1] / stages for sums in (self._memory, self._time))
        if self._least_time(stages, min(memory, even_memory)) <= even_time:
            memory = min(memory, even_memory)
        least = self._least_time(stages, memory)
        time = min(_SLACK * least, even_time) if least <= even_time else _SLACK * least
        is_allowed = np.isfinite(self._time) & (self._time <= time) & (self._memory <= memory)
        return [self._bounds[i] for i in _best(np.where(is_allowed, self._sent, np.inf), stages, np.add)[1]]

    def _least_time(self, stages: int, memory: float) -> float:
        return _best(np.where(self._memory <= memory, self._time, np.inf), stages, np.maximum)[0]

    def _sums(self, values: np.ndarray) -> np.ndarray:
        before = np.cumsum([0, *values])[self._bounds]
        order = np.arange(len(before))
        return np.where(order[:, None] < order[None], before[None] - before[:, None], np.inf)


def like(cuts: Sequence[int], chain: Chain, other: Chain) -> list[int]:
    """The same cuts in the chain of another batch; if that has more or fewer layers, after the same shares of them."""
    old, new = chain.candidates()[0], other.candidates()[0]
    return [new[old.index(cut) * len(new) // len(old)] for cut in cuts] if new else []


def stage_of(place: int, cuts: Sequence[int]) -> int:
    """The stage of the operation at a place."""
    return bisect.bisect_right(cuts, place)


def _best(costs: np.ndarray, stages: int, combine: Callable) -> tuple[float, list[int]]:
    """The least combined cost of a path from the first bound to the last in so many steps, and the bounds between."""
    best, choices = costs[0], []
    for _ in range(stages - 1):
        combined = combine(best[:, None], costs)
        best = combined.min(axis=0)
        choices.append(combined.argmin(axis=0))
    path = [len(costs) - 1]
    for choice in reversed(choices):
        path.append(int(choice[path[-1]]))
    return float(best[-1]), path[:0:-1]


def _read_by_value(eqn: JaxprEqn) -> Sequence[Any]:
    """The operands of an operation, without those that only its custom derivative reads."""
    call = bodies.of(eqn)
    if not isinstance(call, bodies.Once):
        return eqn.invars
    return list(itertools.compress(eqn.invars, are_read(call.body.jaxpr)))


def _numbers(eqn: Any) -> int:
    return sum(math.prod(getattr(v.aval, "shape", ())) for v in eqn.outvars)
