"""Assigns the weights of a model to the stages of a pipeline: as the user names them, or by time and memory."""

import itertools
import math
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from jfed import tree
from jfed._base import _validate
from jfed._host import _machine
from jfed.parallel._traced import cuts as cutting
from jfed.parallel._traced.request import Request, another_mesh, divisors, matching
from jfed.parallel._traced.stacks import Rows
from jfed.parallel._traced.state import Layout, Place

_FOR_STATE = 0.75  # of an accelerator's memory; the rest is left to activations
_MOST_PIECES = 256  # of a stack, among which stages may begin


def single_rows(place: Place, dim: int | None) -> Rows | None:
    """All rows of a stack at which a stage may begin; None if it is none, or if the axis "tensor" splits its rows."""
    if dim is None or (place.tensor and place.tensor.dim == dim):
        return None
    length = place.shape[dim]
    return Rows(dim, (*range(0, length, math.ceil(length / _MOST_PIECES)), length))


def rows_of_stages(places: Sequence[Place], stages: Sequence[int]) -> list[Rows | None]:
    """For each weight, the rows at which the stage of its pieces changes."""
    firsts, found = [i for i, place in enumerate(places) if not place.start], list[Rows | None]()
    for first, end in itertools.pairwise([*firsts, len(places)]):
        rows, starts = (
            places[first].rows,
            [places[i].start for i in range(first + 1, end) if stages[i] != stages[i - 1]],
        )
        found.append(Rows(rows.dim, (0, *starts, rows.bounds[-1])) if rows and starts else None)
    return found


def cuts(request: Request, chain: cutting.Chain, names: Sequence[str], layout: Layout) -> list[int]:
    """The cuts of a chain, whose weights have these names and are the leaves of a layout."""
    assert request.schedule is not None
    devices, chunks = request.size("pipe"), request.schedule.chunks
    if request.cuts is not None:
        return _named_cuts(request.cuts, names, layout.places, chain, devices * chunks)
    state = jax.eval_shape(request.optimizer.init, request.params)
    copies = 2 + tree.nbytes(state) / tree.nbytes(request.params)  # with the gradient
    arrays = np.cumsum([not place.start for place in layout.places])
    count = np.sum(arrays <= len(jax.tree.leaves(request.params)))  # of the parameters and their pieces
    balance = cutting.Balance(
        chain, [(copies if i < count else 1) * tree.nbytes(x) for i, x in enumerate(layout.local)]
    )
    if balance.most_stages < devices * chunks:
        size = next((n for n in divisors(devices) if n <= balance.most_stages), 1)
        fix = f"Use {another_mesh(request, 'pipe', size)}, and do not give schedule=."
        if devices <= balance.most_stages:
            fix = f"Use a schedule with at most {balance.most_stages // devices} chunks per device."
        uncut = (
            f", since a {' or '.join(chain.uncut())} in the model cannot be cut"
            if chain.uncut()
            else ", since it has too few layers"
        )
        raise ValueError(
            f"on_mesh(mesh with an axis 'pipe' of {devices}): the model can only be cut into {balance.most_stages} "
            f"stages, not {devices * chunks}{uncut}. {fix}"
        )
    least = chunks * balance.least_memory(devices * chunks)
    memory = request.memory
    if memory is None:
        memory = max(_FOR_STATE * _machine.device_memory(), least) if _machine.on_accelerator() else math.inf
    if memory < least:
        raise ValueError(
            f"on_mesh(memory={memory:g}): the parameters, gradients and optimizer state take {math.ceil(least)} bytes "
            "per device, even with the best cuts. Raise memory to at least that number, or use more devices."
        )
    return balance.cuts(devices * chunks, max(memory / chunks, balance.least_memory(devices * chunks)))


def _named_cuts(
    layers: Any, names: Sequence[str], places: Sequence[Place], chain: cutting.Chain, stages: int
) -> list[int]:
    layers = _validate.listed(layers)
    if len(layers) != stages - 1:
        raise ValueError(
            f"on_mesh(cuts={layers!r}): the pipeline has {stages} stages, so cuts must have the length {stages - 1}. "
            "For each stage after the first, name the layer at which it begins."
        )
    cuts = [0]
    for layer in layers:
        cut = chain.start_of(_weights_of(layer, names, places))
        if cut is None:
            problem = f"the loss does not use the layer {layer!r}, so no stage can begin there"
            fix = "Name a layer that the loss uses"
            if not _weights_of(layer, names, places):
                problem = f"{layer!r} is not a layer of a loop at which a stage can begin"
                fix = "Check the number after the colon, which counts from 0, or leave out cuts="
            raise ValueError(f"on_mesh(cuts={layers!r}): {problem}. {fix}.")
        if cut <= cuts[-1]:
            raise ValueError(
                f"on_mesh(cuts={layers!r}): the stage before {layer!r} would be empty. List the layers in the order in "
                "which the model runs them, and leave out the model's first layer. Layers of a loop count from 0, so "
                "'blocks:4' is the fifth."
            )
        cuts.append(cut)
    return cuts[1:]


def _weights_of(layer: str, names: Sequence[str], places: Sequence[Place]) -> set[int]:
    """The weights that a name stands for; with a number after a colon, the pieces of stacks that begin at that row."""
    stack, _, row = str(layer).rpartition(":")
    if not (stack and row.isdecimal()) or any(layer in name for name in names):
        return matching("cuts", layer, names)
    return {i for i in matching("cuts", stack, names) if places[i].start == int(row)}
