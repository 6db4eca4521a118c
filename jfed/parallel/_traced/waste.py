"""Warns of a plan that is right, but splits a model badly."""

import math
from collections.abc import Callable

import numpy as np

from jfed import messages
from jfed._host import _terminal
from jfed.parallel._traced import cuts
from jfed.parallel._traced.plan import Plan
from jfed.parallel._traced.request import Request, another_mesh
from jfed.parallel._traced.traffic import Sent
from jfed.tree import nbytes

_UNEVEN = 2  # times an even share of the weights
_TINY = 2**16  # bytes of a model whose plan does not matter


def warn(request: Request, plan: Plan, sent: Callable[[], Sent]) -> None:
    """Warns of a size that the axis "tensor" does not divide, and of a device that holds much more than its share."""
    whole = nbytes([place.whole() for place in plan.places if not place.start])
    if whole < _TINY:
        return
    if plan.undivided is not None:
        (name, length), size = plan.undivided, request.size("tensor")
        messages.warn(
            messages.SlowOrLarge,
            f"on_mesh: the {length} heads or units of {name} cannot be split evenly over {size} devices, so this layer "
            "is not split as in Megatron-LM, and each device sends up to "
            f"{_terminal.human_bytes(int(sent().by_axis['tensor'].max()))} per step over the axis 'tensor'",
            f"Use {another_mesh(request, 'tensor', math.gcd(size, length))}",
        )
    sharing = request.mesh.size // (1 if request.fully_sharded else request.size("data"))
    held = plan.layout.storage.nbytes() + plan.frozen.layout.storage.nbytes() + _bytes_borrowed(request, plan)
    if held > _UNEVEN * whole / sharing:
        largest = max(range(len(plan.local)), key=lambda i: nbytes(plan.local[i]))
        fix = f"mesh.make(({request.mesh.size},), ('data',)) with fully_sharded=True"
        if request.mesh.size == request.size("data"):
            fix = "a number of devices that divides a dimension of that array"
        messages.warn(
            messages.SlowOrLarge,
            f"on_mesh leaves a device with {held / whole:.0%} of the weights, where an even share is "
            f"{1 / sharing:.0%}, and the largest array on that device is {plan.names[largest]}",
            f"Use {fix}, or call parallel.explain(method) to see the cause",
        )


def _bytes_borrowed(request: Request, plan: Plan) -> int:
    """The most that a stage's device reads of the weights of others."""
    if plan.traced is None or not plan.cuts:
        return 0
    devices = request.size("pipe")
    reads = enumerate(plan.traced.chain.reads)
    borrowed = np.zeros(devices, int)
    for i, device in {(i, cuts.stage_of(place, plan.cuts) % devices) for place, read in reads for i in read}:
        borrowed[device] += nbytes(plan.local[i]) * (plan.places[i].device != device)
    return int(borrowed.max())
