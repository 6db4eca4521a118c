"""Keeps the gradients of weights in step with the backward pass.

Nothing but the optimizer waits for such a gradient. So XLA's scheduler postpones those of half the layers, and keeps
their operands meanwhile. Here the messages of the backward pass wait for the gradients of earlier layers.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from jax import lax
from jax.extend.core import ClosedJaxpr, JaxprEqn, Var

from jfed._jax import dataflow, operations, programs
from jfed.parallel._traced import tracing

_IN_FLIGHT = 8  # gradients, about those of a layer, whose messages may overlap with the layers that follow


def paced(program: ClosedJaxpr, gradients: Sequence[Any], sizes: Mapping[str, int]) -> ClosedJaxpr:
    """The program with the same results, in which few gradients are unfinished at any time.

    Args:
      program: that of a device, without calls.
      gradients: those of its results that are gradients of weights.
      sizes: of the axes over which it communicates.

    Returns:
      A program without calls.
    """
    wanted = dataflow.variables(list(gradients))
    in_order = [v for eqn in program.eqns for v in eqn.outvars if v in wanted]
    if len(in_order) <= _IN_FLIGHT:
        return program
    backward_pass = dataflow.Dataflow.of(program).operations((), in_order[-1:])
    messages = {id(eqn) for eqn in backward_pass if operations.kind(eqn) & operations.Kind.COLLECTIVE and eqn.invars}

    def on_device(*inputs: Any) -> list:
        values, in_flight = dict[Var, Any](), list[Var]()

        def rule(eqn: JaxprEqn, operands: list) -> list:
            due = in_flight[:-_IN_FLIGHT]
            if due and id(eqn) in messages:
                # XLA drops an operand of a barrier whose result is unused.
                operands, finished = lax.optimization_barrier((operands, [values[v] for v in due]))
                values.update(zip(due, finished, strict=True))
                del in_flight[:-_IN_FLIGHT]
            results = programs.bound(eqn, operands)
            own = {v: x for v, x in zip(eqn.outvars, results, strict=True) if v in wanted}
            values.update(own)
            in_flight.extend(own)
            return results

        pairs = zip(program.jaxpr.outvars, programs.run(program, *inputs, rule=rule), strict=True)
        return [values.get(v, x) if isinstance(v, Var) else x for v, x in pairs]

    return tracing.traced(on_device, program.in_avals, sizes)
