"""Chooses the least recomputation of activations with which a step fits an accelerator.

Shapes and the device's whole memory decide, and nothing that is in use at the time, so every process and every resumed
run has the same program. Memory is counted as in a dry run.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

from jax.extend.core import ClosedJaxpr

from jfed._base import _tracing
from jfed._host import _machine
from jfed._jax import operations
from jfed._programs import _buffers
from jfed._programs._buffers import Need
from jfed.parallel._traced.plan import Plan, Request
from jfed.parallel._traced.step import BatchGradient


def fitting_gradient(
    make: Callable[[Request, Plan], BatchGradient], request: Request, planned: Callable[[], Plan], state: int
) -> BatchGradient:
    """The first of three gradients that fits; the last if none does.

    In the first, jfed's models keep their activations and logits. In the second they recompute their blocks and
    logits. The third also recomputes segments or stages. A value of `request.recompute` decides only about those.

    Args:
      make: makes the gradient of a plan.
      request: the arguments of `on_mesh`.
      planned: traces the loss for the batch, in the present context.
      state: the bytes of a device's parameters, optimizer's state and frozen weights.

    Returns:
      The gradient.
    """
    first = request._replace(recompute=bool(request.recompute))
    if 2 * state < _machine.device_memory():  # a round that is not given the old state's memory holds two
        with _tracing.changed(keeps_activations=True):
            plan = planned()
            if _least_activations(request, plan) < _machine.device_memory():
                gradient = make(first, plan)
                if _fits(gradient, 2 * state):
                    return gradient
    with _tracing.changed(keeps_activations=False):
        plan = planned()
        gradient = make(first, plan)
        if request.recompute is not None or _fits(gradient, state):
            return gradient
        return make(request._replace(recompute=True), plan)


def fits(programs: Sequence[ClosedJaxpr], held: int, in_flight: int = 0) -> bool:
    """Whether a device has room for each of some programs.

    Args:
      programs: those of one device, which run one at a time.
      held: the bytes of the state and the gradient.
      in_flight: the bytes that a pipeline keeps between its programs, to which it copies their results.

    Returns:
      Whether they fit with the margin of a dry run.
    """
    each = [_buffers.temporary_bytes(one, [in_flight == 0] * len(one.out_avals)) for one in programs]
    return Need(held, in_flight + max(each)).at_most <= _machine.device_memory()


def _fits(gradient: BatchGradient, state: int) -> bool:
    held = state + gradient.bytes_of_gradients() + gradient.bytes_borrowed() + gradient.bytes_of_constants()
    in_flight = 0 if gradient.pipeline is None else gradient.pipeline.bytes_kept()
    return fits([one for own in gradient.programs_of_stages for one in own], held, in_flight)


def _least_activations(request: Request, plan: Plan) -> float:
    """A device's share of the results of all products in 16 bits, by which a hopeless gradient is not even traced."""
    assert plan.traced is not None  # it is made for a batch
    results: list[Any] = [
        eqn.outvars[0].aval for eqn in plan.traced.forward.eqns if operations.kind(eqn) & operations.Kind.PRODUCT
    ]
    return 2 * sum(math.prod(x.shape) for x in results) / request.mesh.size
