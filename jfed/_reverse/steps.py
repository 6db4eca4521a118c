"""Checks that a training step moves running statistics by their mean update, which `factors` follows."""

from jax.extend.core import ClosedJaxpr, Jaxpr

from jfed._base._running import Label
from jfed._jax import bodies, compatibility, dataflow, passes
from jfed._reverse import factors

_NO_GRADIENT = (
    "statistics.updating: the step runs a model in training, but takes no gradient, so the running statistics would "
    "not change. Decorate the function that calls jax.grad, not the loss."
)
_GIVEN = (
    "statistics.updating: the step's gradient comes from outside it, where jfed cannot follow the update of running "
    "statistics. Take the gradient within the step. If it holds their mean update, declare that in the step by "
    "jfed.statistics.scale(gradient, 1)."
)
_RETURNED = (
    "statistics.updating: the step returns the update of running statistics, which an optimizer outside it would take "
    "for a gradient. Call the optimizer within the step, wrapped in with_running_statistics. To look at the update, "
    "return what that optimizer gives."
)
_UNUSED = (
    "statistics.updating: the step never applies the update of running statistics, so they would not change. Take the "
    "gradient of all parameters, and wrap the optimizer in with_running_statistics. To freeze the statistics, give the "
    "optimizer jfed.tree.without_running(gradient)."
)


def check_declared(program: ClosedJaxpr, measure: str, *, is_whole: bool) -> None:
    """Refuses a step that calls the `custom_vjp` named `measure` but takes no gradient, or that changes an update.

    A whole step, which is no part of a round or of another step, must hold both the gradient and its use.
    """
    labels, backward = _labels(program.jaxpr), _backward_operations(program.jaxpr)
    if not backward and any(call.name == measure for call in bodies.find(program.jaxpr, bodies.CustomVjp)):
        raise ValueError(_NO_GRADIENT)
    if Label.UPDATE in labels:
        _check(program, is_whole=is_whole, may_drop=Label.DROPPED in labels)
    elif is_whole and not backward and Label.PASSED in labels and Label.WEIGHED not in labels:
        raise ValueError(_GIVEN)


def check_round(program: ClosedJaxpr) -> None:
    """Refuses a round that changes an update from a plain `jax.grad`, unless it makes no use of that."""
    if Label.UPDATE in _labels(program.jaxpr):
        _check(dataflow.without_unused(program), is_whole=False, may_drop=True)


def _check(program: ClosedJaxpr, *, is_whole: bool, may_drop: bool) -> None:
    analysis = factors.Updates(_backward_operations(program.jaxpr))
    results = passes.propagate(program, [], analysis)
    faults = [x.fault for x in results]
    if is_whole and not any(faults):
        returned = [x for x in results if x.was and not analysis.has_applied(x)]
        passed = [x for x in returned if factors.Was.PASSED in x.was]  # for the caller to add
        faults = [factors.fault_of(x, 1) for x in passed]
        if any(not factors.is_among(x, passed) for x in returned):
            faults.append(_RETURNED)
        elif not (passed or analysis.applied or may_drop):
            faults.append(_UNUSED)
    if fault := max(faults, default=""):
        raise ValueError(fault)


def _labels(jaxpr: Jaxpr) -> set[str]:
    if "name" not in bodies.primitives(jaxpr):
        return set()
    return {word for eqn in bodies.equations(jaxpr) for word in factors.label_of(eqn)}


def _backward_operations(jaxpr: Jaxpr) -> set[int]:
    found = set()
    for eqn in jaxpr.eqns:
        if compatibility.was_transposed(eqn):
            found |= {id(eqn), *(id(inner) for body in bodies.inner(eqn) for inner in bodies.equations(body))}
        else:
            found.update(*map(_backward_operations, bodies.inner(eqn)))
    return found
