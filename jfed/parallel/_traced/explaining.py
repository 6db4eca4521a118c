"""The plan of `on_mesh` for a model as tables: what lies where, what is sent, and the memory of a device."""

import collections
import re
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from jfed._host import _display, _terminal
from jfed._programs import _memory
from jfed._training import _declaration
from jfed.core import Algorithm, Tree
from jfed.parallel import schedules
from jfed.parallel._traced import traffic
from jfed.parallel._traced.cuts import EVEN, Chain
from jfed.parallel._traced.plan import Plan
from jfed.parallel._traced.step import BatchGradient
from jfed.parallel._traced.training import Training
from jfed.tree import nbytes

_LONGEST_LIST = 3  # of names in a sentence


@_display.as_printed
class MeshPlan(NamedTuple):
    """What `on_mesh` does with a model; `print` shows it as tables.

    Attributes:
      mesh: the number of devices along each axis.
      parameters: a row for each, also for frozen ones: its "name" and "shape", the dimension that "tensor" and "data"
        split or None, and the "device" along the axis "pipe" that owns it or None. The stacked weights of a loop have a
        row for each stage.
      stages: a row for each stage of a pipeline: its "device", the parameters that it reads "first" and "last", the
        "flops" of its forward pass over a microbatch, the "bytes" of its parameters on a device, and what it "sends".
      sent: by axis, the bytes that a device sends in a step; of a pipeline the device that sends most.
      messages: how many times a device waits for others in a step: at each collective, and each tick of a pipeline.
      memory: the bytes of a device for "parameters", "optimizer", "gradients" and "activations", for the state of an
        "uplink", and for any "constants" such as frozen weights. That for activations is an
        estimate from the program, which a compiler usually undercuts.
      bubble: the fraction of a step in which the mean device of a pipeline is idle, by the counted operations.
      notes: sentences on what stays whole, and on what prevents even stages.
      microbatches: their number in a step.
    """

    mesh: dict[str, int]
    parameters: list[dict[str, Any]]
    stages: list[dict[str, Any]]
    sent: dict[str, int]
    messages: int
    memory: dict[str, int]
    bubble: float
    notes: list[str]
    microbatches: int

    def __str__(self) -> str:
        """The tables and the notes."""
        stages = [
            {
                "device": row["device"],
                "first": row["first"],
                "last": row["last"],
                "forward pass, MFLOP": _terminal.human_number(row["flops"] / 1e6),
                "parameters": _terminal.human_bytes(row["bytes"]),
                "activations sent on": _terminal.human_bytes(row["sends"]),
            }
            for row in self.stages
        ]
        memory = {
            name: _terminal.human_bytes(size)
            for name, size in (self.memory | {"total": sum(self.memory.values())}).items()
        }
        sent = {f"over {axis}": _terminal.human_bytes(size) for axis, size in self.sent.items()}
        tables: dict[str, list] = {
            f"Parameters on the mesh {', '.join(f'{axis}={size}' for axis, size in self.mesh.items())}": self._alike(),
            f"Stages, for one of {self.microbatches} microbatches; the bubble is {100 * self.bubble:.0f} %": stages,
            "Memory of a device; the compiler usually needs less for activations": [memory],
            "A device sends in a step": [sent] if sent else [],
        }
        return _display.joined([*(_terminal.table(title, rows) for title, rows in tables.items() if rows), *self.notes])

    def _alike(self) -> list[dict[str, Any]]:
        """One row for the parameters whose rows differ only in the numbers in their names, and in their devices."""
        axes, groups = [axis for axis in ("tensor", "data") if axis in self.sent], collections.defaultdict(list)
        for row in self.parameters:
            groups[re.sub(r"\d+", "*", row["name"]), row["shape"], *(row[axis] for axis in axes)].append(row)
        rows = []
        for (pattern, shape, *dims), members in groups.items():
            row = {
                "name": pattern if members[1:] else members[0]["name"],
                "count": len(members),
                "shape": str(list(shape)),
            }
            row |= {axis: "whole" if dim is None else f"dimension {dim}" for axis, dim in zip(axes, dims, strict=True)}
            devices = sorted({member["device"] for member in members} - {None})
            rows.append(row | ({"pipe": ", ".join(map(str, devices))} if devices else {}))
        return rows


def explain(method: Algorithm, batch: Tree | None = None) -> MeshPlan:
    """Returns the plan of a method that `on_mesh` has made of a `Model`. Nothing is compiled.

    `batch` has arrays or their shapes; by default it is the one that `on_mesh` was given.

    >>> import jax.numpy as jnp, optax
    >>> from jfed import mesh, models, parallel
    >>> batch = {"x": jnp.zeros((8, 4)), "y": jnp.zeros(8, int)}
    >>> method = parallel.on_mesh(models.mlp(4, 16, 2), optax.adam(0.1), mesh=mesh.make((1,), ("data",)), batch=batch)
    >>> plan = explain(method)
    >>> plan.memory["parameters"], plan.memory["optimizer"]
    (456, 916)
    """
    training = _declaration.of(method).on_mesh if isinstance(method, Algorithm) else None
    if training is None:
        raise ValueError(
            "explain(method): it can only explain a method that parallel.on_mesh has made from a Model (not from a "
            "parallel.Layered). Pass the result of parallel.on_mesh(model, ...)."
        )
    request = training.request
    if batch is None and request.batch is None:
        raise ValueError(
            "explain(batch=None): the bytes sent and the memory for activations depend on the batch, and on_mesh was "
            "not given a batch either. Pass batch= with an example batch or its shapes."
        )
    gradient = training.gradient_for(request.batch if batch is None else batch)
    plan, programs = training.plan, gradient.programs_of_stages
    parameters = [
        {
            "name": name,
            "shape": x.shape,
            "tensor": x.tensor and x.tensor.dim,
            "data": x.data and x.data.dim,
            "device": x.device,
        }
        for name, x in zip(_names(plan), plan.places, strict=True)
    ]
    stages = list(_stages(training, gradient)) if request.schedule is not None else []
    in_flight = max(_memory.live_bytes(program.jaxpr) for own in programs for program in own)
    memory = {
        "parameters": plan.layout.storage.nbytes() + gradient.bytes_borrowed(),
        "optimizer": training.optimizer.layout.storage.nbytes(),
        "gradients": gradient.bytes_of_gradients(),
        "activations": in_flight + (gradient.pipeline.bytes_kept() if stages else 0),
    }
    if gradient.averaging is not None:
        memory["uplink"] = gradient.averaging.storage.nbytes()
    if frozen := plan.frozen.layout.storage.nbytes() + gradient.bytes_of_constants():
        memory["constants"] = frozen
    sent = traffic.sent(request, training.optimizer, gradient)
    notes = [*_notes_on_splits(training, gradient), *(_notes_on_stages(training, gradient) if stages else ())]
    return MeshPlan(
        dict(request.mesh.shape),
        parameters,
        stages,
        {axis: int(each.max()) for axis, each in sent.by_axis.items()},
        sent.waits,
        memory,
        _bubble(request.schedule, stages, are_loops=training.plan.cuts_a_loop()),
        notes,
        request.microbatches,
    )


def _stages(training: Training, gradient: BatchGradient) -> Iterator[dict[str, Any]]:
    plan = gradient.plan
    chain, names, local = _chain(plan), _names(plan), plan.local
    bounds = [0, *plan.cuts, len(chain.eqns)]
    for s, stage in enumerate(gradient.stages):
        span = slice(bounds[s], bounds[s + 1])
        read = [names[i] for places in chain.reads[span] for i in sorted(places)] or [""]
        yield {
            "device": s % training.request.size("pipe"),
            "first": read[0],
            "last": read[-1],
            "flops": float(chain.costs[span].sum()),
            "bytes": nbytes([local[i] for i in set(stage.reads)]),
            "sends": nbytes(gradient.pipeline.onward[s].types)
            if gradient.pipeline and s + 1 < len(gradient.stages)
            else 0,
        }


def _names(plan: Plan) -> list[str]:
    """Of all weights; a piece of a stack has its rows, as in "blocks/kernel[4:8]"."""
    return [
        f"{name}[{place.start}:{place.start + place.shape[place.rows.dim]}]" if place.rows else name
        for name, place in zip(plan.names, plan.places, strict=True)
    ]


def _chain(plan: Plan) -> Chain:
    assert plan.traced is not None  # that of a gradient has a batch
    return plan.traced.chain


def _bubble(schedule: schedules.Schedule | None, stages: Sequence[dict[str, Any]], *, are_loops: bool) -> float:
    if schedule is None:
        return 0.0
    flops = np.bincount([row["device"] for row in stages], [row["flops"] for row in stages])
    seconds = {"input_gradient": 2.0, "weight_gradient": 1e-9} if are_loops else {}
    return schedules.predict(schedule, slowness=(flops / flops.mean()).tolist(), **seconds).lockstep_bubble


def _notes_on_splits(training: Training, gradient: BatchGradient) -> Iterator[str]:
    request, plan = training.request, training.plan
    if request.fully_sharded and request.batch is None and gradient.bytes_of_constants():
        yield (
            "The frozen weights are not sharded, since on_mesh needs a batch to find them. Give on_mesh batch= to "
            "shard them."
        )
    if "tensor" in plan.batch_axes:
        yield "Along the axis 'tensor', convolutions are data-parallel and dense layers model-parallel."
    for axis in gradient.computed_whole:
        if axis == "tensor" or request.fully_sharded:
            whole = [i for i, place in enumerate(plan.places) if getattr(place, axis) is None]
            whole.sort(key=lambda i: -nbytes(plan.local[i]))
            if whole:
                size = _terminal.human_bytes(nbytes([plan.local[i] for i in whole]))
                yield (
                    f"Along the axis {axis!r}, {size} of the parameters are replicated instead of sharded: "
                    f"{_listed(plan, whole)}."
                )
        if operations := gradient.computed_whole[axis]:
            yield (
                f"Along the axis {axis!r}, these operations are not split, so every device computes them in full: "
                f"{', '.join(sorted(operations))}."
            )


def _notes_on_stages(training: Training, gradient: BatchGradient) -> Iterator[str]:
    plan, chain = gradient.plan, _chain(gradient.plan)
    if borrowed := sorted({i for i, _ in gradient.borrowed}):
        yield (
            "Several stages use these parameters, so the stage that stores them sends a copy to the others in each "
            f"step: {_listed(plan, borrowed)}."
        )
    flops = [row["flops"] for row in _stages(training, gradient)]
    imbalance = max(flops) / np.mean(flops)
    if imbalance > EVEN and training.request.cuts is not None:
        yield (
            f"With the given cuts, the slowest stage takes {imbalance:.2f} times as long as the average stage. Leave "
            "out cuts= to let on_mesh balance the stages."
        )
    elif imbalance > EVEN:
        place = int(np.argmax(chain.costs))
        reads = f" on {_listed(plan, sorted(chain.reads[place]))}" if chain.reads[place] else ""
        yield (
            f"The slowest stage takes {imbalance:.2f} times as long as the average stage. The longest operation, "
            f"{chain.eqns[place].primitive.name}{reads}, alone takes {chain.costs[place] / np.mean(flops):.2f} times "
            "as long as the average stage and cannot be cut."
        )


def _listed(plan: Plan, places: Sequence[int]) -> str:
    names, more = _names(plan), len(places) - _LONGEST_LIST
    return ", ".join(names[i] for i in places[:_LONGEST_LIST]) + (f" and {more} more" if more > 0 else "")
