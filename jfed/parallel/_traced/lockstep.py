"""Lets stages that run different programs share the calls of an all-reduce over the axis "data".

A permute needs all devices of the mesh, so it cannot be in the branch of one stage. Each stage's program is cut at its
sums and all-gathers. Between two cuts the stages compute in their own branches, and at a cut all send packed buffers.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed._jax.dataflow import Dataflow, variables
from jfed.core import Tree
from jfed.parallel._traced.packing import Buffers, Packing
from jfed.parallel._traced.state import by_device

Exchanges = Mapping[str, Callable[[Buffers], Buffers]]
"""What replaces the primitives "psum" and "all_gather"; the second returns [n, length]."""


class _Stage:
    """The program of a device, and the number of exchanges that each of its variables waits for."""

    def __init__(self, program: ClosedJaxpr):
        self.flow, self.jaxpr = Dataflow.of(program), program.jaxpr
        self._waits: dict[Any, int] = {}
        self._exchanges: list[tuple[int, JaxprEqn]] = []
        for eqn in self.flow.eqns:
            turn = self._turn_of(eqn.invars)
            if _is_exchange(eqn):
                self._exchanges.append((turn, eqn))
            self._waits |= dict.fromkeys(eqn.outvars, turn + _is_exchange(eqn))
        self.turns = 1 + max(self._waits.values(), default=0)

    def exchanges(self, turn: int, name: str) -> list[tuple[Any, Any]]:
        """The operand and the result of each array that a primitive exchanges after a turn."""
        eqns = [eqn for own, eqn in self._exchanges if own == turn and eqn.primitive.name == name]
        return [pair for eqn in eqns for pair in zip(eqn.invars, eqn.outvars, strict=True)]

    def results(self, turn: int) -> dict[int, Any]:
        """Those that a turn can compute and no earlier one, by their numbers."""
        return {i: v for i, v in enumerate(self.jaxpr.outvars) if self._turn_of(v) == turn}

    def _turn_of(self, atoms: Tree) -> int:
        return max((self._waits.get(v, 0) for v in variables(atoms)), default=0)


def run(
    programs: Sequence[ClosedJaxpr],
    exchanges: Exchanges,
    inputs_of: Callable[[int], list],
    write: Callable[[int, Tree, dict[int, jax.Array]], Tree],
    results: Tree,
) -> Tree:
    """Runs on each device along the axis "pipe" its own program.

    Args:
      programs: without calls, one for each device.
      exchanges: the functions that communicate for all stages at once.
      inputs_of: `device -> the inputs of its program`.
      write: `(device, results, some outputs by their numbers) -> results`.
      results: of the same types on all devices, before any output is written.

    Returns:
      The results.
    """
    stages = list(map(_Stage, programs))
    received: dict[tuple[int, str], tuple[Packing, Buffers]] = {}

    def computed(device: int, turn: int, parcels: Mapping[str, Packing], results: Tree) -> tuple[dict, Tree]:
        stage = stages[device]
        known = dict(zip(stage.jaxpr.invars, inputs_of(device), strict=True))
        for (earlier, name), (packing, buffers) in received.items():
            unpack = functools.partial(packing.unpacked, group=device)
            values = (unpack if name == "psum" else jax.vmap(unpack))(buffers)
            known |= dict(zip((v for _, v in stage.exchanges(earlier, name)), values, strict=True))
        operands = {name: [v for v, _ in stage.exchanges(turn, name)] for name in parcels}
        sent, outputs = stage.flow.function((list(known),), (operands, stage.results(turn)))(list(known.values()))
        return {name: parcels[name].packed(device, sent[name]) for name in parcels}, write(device, results, outputs)

    for turn in range(max(stage.turns for stage in stages)):
        types = {name: [[v.aval for v, _ in stage.exchanges(turn, name)] for stage in stages] for name in exchanges}
        parcels = {name: Packing(of_stages) for name, of_stages in types.items() if any(of_stages)}
        sent, results = by_device(len(stages), functools.partial(computed, turn=turn, parcels=parcels, results=results))
        received |= {(turn, name): (parcels[name], exchanges[name](sent[name])) for name in parcels}
    return results


def _is_exchange(eqn: JaxprEqn) -> bool:
    if eqn.params.get("axis_index_groups") is not None:
        return False
    if eqn.primitive.name == "all_gather":
        return (
            eqn.params["axis_name"] == ("data",) and not eqn.params["tiled"] and not eqn.params["all_gather_dimension"]
        )
    return eqn.primitive.name == "psum" and eqn.params["axes"] == ("data",)
