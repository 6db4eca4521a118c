"""Counts what each device sends in a step of `on_mesh`, from the programs that it runs."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from jax.extend.core import JaxprEqn

from jfed._jax import bodies
from jfed.analysis import _jaxpr, _rounds
from jfed.parallel._traced.optimizer import Step
from jfed.parallel._traced.request import Request
from jfed.parallel._traced.step import BatchGradient
from jfed.tree import nbytes


class Sent(NamedTuple):
    """The communication of a step."""

    by_axis: dict[str, np.ndarray]  # the bytes of each device, in the order of the mesh
    waits: int  # of the device that waits most often

    def most(self) -> int:
        """The bytes of the device that sends most, over all axes."""
        return int(np.max(sum(self.by_axis.values())))


def sent(request: Request, optimizer: Step, gradient: BatchGradient) -> Sent:
    """Counts a step. A collective over several axes counts for the first."""
    mesh, devices = request.mesh, request.size("pipe")
    coordinates = dict(zip(mesh.axis_names, np.indices(mesh.axis_sizes).reshape(-1, mesh.size), strict=True))
    along_pipe = coordinates.get("pipe", np.zeros(mesh.size, int))
    by_axis = {axis: np.zeros(mesh.size, np.int64) for axis, size in mesh.shape.items() if size > 1}
    of_stages, waits = gradient.programs_of_stages, np.zeros(devices, int)
    for device, once in enumerate(gradient.programs_of_devices()):
        in_passes = list(_collectives([eqn for own in of_stages[device::devices] for one in own for eqn in one.eqns]))
        # The loop of an all-reduce is counted as a whole, since each of its turns has other senders.
        reducing = [eqn for one in once for eqn in one.eqns]
        updating = list(_collectives(optimizer.operations_of(device)))
        repeated = [(eqn, request.microbatches * times) for eqn, times in in_passes]
        for eqn, times in [*repeated, *updating, *((eqn, 1) for eqn in reducing)]:
            each = _rounds.sent_by(eqn, (mesh, mesh.axis_names), mesh.size)
            if each.any():
                first, _ = next(_collectives([eqn]))
                by_axis[_jaxpr.axes(first)[0]] += times * each * (along_pipe == device)
        others = [*_collectives(reducing), *updating]
        hops = sum(times for eqn, times in others if eqn.primitive.name == "ppermute")  # compilers merge the others
        waits[device] = request.microbatches * sum(times for _, times in in_passes) + max(hops, bool(others))
    if devices > 1:
        by_axis["pipe"] += _between_stages(optimizer, gradient)[along_pipe]
    ticks = 0 if request.schedule is None else len(request.schedule.op)
    return Sent(by_axis, int(waits.max()) + ticks)


def _collectives(eqns: Sequence[JaxprEqn]) -> Iterator[tuple[JaxprEqn, int]]:
    """Each collective with the number of times that it runs; of several branches, in the one with the most bytes."""
    for eqn in eqns:
        if _jaxpr.is_collective(eqn):
            yield eqn, 1
        within = [list(_collectives(body.eqns)) for body in bodies.inner(eqn)]
        for inner, times in max(within, key=_bytes_of_operands, default=[]):
            yield inner, bodies.steps(eqn) * times


def _bytes_of_operands(collectives: Sequence[tuple[JaxprEqn, int]]) -> int:
    return sum(times * nbytes([v.aval for v in eqn.invars]) for eqn, times in collectives)


def _between_stages(optimizer: Step, gradient: BatchGradient) -> np.ndarray:
    """The bytes of each device along the axis "pipe": activations, lent weights, and what the optimizer shares."""
    assert gradient.pipeline is not None
    places, local, each = gradient.plan.places, gradient.plan.local, gradient.pipeline.bytes_sent()
    for i, _ in gradient.borrowed:
        each[places[i].device] += nbytes(local[i])
    for i, device in gradient.returned:
        each[device] += nbytes(local[i])
    return each + 2 * optimizer.bytes_announced() * (len(each) - 1) // len(each)
