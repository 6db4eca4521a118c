"""Finds mistakes in the communication of a program that raise no error, before the program runs.

    divergent collective   a collective in a branch or loop that only some devices may enter, which then wait forever
    not a permutation      a `ppermute` with a source or destination twice, or with one that is no device of the axis
    summed twice           a sum over devices of a value that an earlier sum made equal on all, so n times too large;
                           for example a gradient of replicated parameters, which JAX has summed (`check_vma=True`)

For each variable of the jaxpr, the lint infers the axes along which it may differ between devices. If a value is equal
on all devices but its operations do not imply it, as after a compressed all-reduce, it counts as differing; apply
`lax.pmax` to it. A permutation that leaves devices out is allowed: they receive zeros, on which tree all-reduces rely.

A mean is allowed if the sum is divided by n at once, as `/ n` or `* (1 / n)`, and used for nothing else. The mean of a
value that is equal on all devices changes nothing. A loss may itself be a sum or mean over devices:

  * With `check_vma=False` each device then has n times its part of the gradient. The mean of these is right, and their
    sum is a finding, if all operations between derivative and sum are linear and add only other such gradients.
  * With `check_vma=True` even the mean of a gradient that JAX has summed is a finding. It is wrong if the loss is the
    device's own, and needless if the loss is a mean over devices.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn

from jfed.analysis import _jaxpr
from jfed.analysis._replication import Context, Value, called_collective, interpret


class Finding(NamedTuple):
    """One mistake in a program."""

    kind: str  # "divergent collective", "not a permutation" or "summed twice"
    message: str  # the mistake and its cure, in one line
    where: str  # `file:line` in the user's code; empty if not known


def check(f: Callable, *args: Any) -> list[Finding]:
    """Returns the mistakes in a program's communication, each once, without running it.

    `f` calls `jax.shard_map` over a mesh or an `AbstractMesh`; `args` are arrays or `jax.ShapeDtypeStruct`s.

    >>> import jax, jax.numpy as jnp
    >>> from jax.sharding import PartitionSpec as P
    >>> from jfed import mesh
    >>> @mesh.shard_map(mesh=mesh.make((1,)), in_specs=P("clients"), out_specs=P())
    ... def twice(x):
    ...     return jax.lax.psum(jax.lax.psum(x, "clients") / 8, "clients")
    >>> [finding.kind for finding in check(twice, jnp.ones(8))]
    ['summed twice']
    """
    findings: list[Finding] = []

    def visit(eqn: JaxprEqn, jaxpr: Jaxpr, ins: list[Value], context: Context) -> None:
        findings.extend(_divergent(eqn, context))
        findings.extend(_not_a_permutation(eqn, context))
        findings.extend(_summed_twice(eqn, jaxpr, ins, context))

    interpret(_jaxpr.trace("check", f, args), visit)
    return list(dict.fromkeys(findings))


def require(f: Callable, *args: Any) -> None:
    """Raises a `ValueError` if `check` finds a mistake, for use in tests and before long runs."""
    if findings := check(f, *args):
        raise ValueError("\n".join(f"{one.where or 'unknown line'}: {one.kind}: {one.message}" for one in findings))


def _divergent(eqn: JaxprEqn, context: Context) -> Iterator[Finding]:
    """Finds a collective that some devices may execute and others not."""
    for kind, disagreed in context.conditions if _jaxpr.is_collective(eqn) else ():
        what = "a while loop whose number of iterations" if kind == "while" else "a cond or switch whose predicate"
        if waiting := disagreed & {*_jaxpr.axes(eqn)}:
            yield Finding(
                "divergent collective",
                f"{_jaxpr.word(eqn)} over {_listed(_jaxpr.axes(eqn))} is inside {what} may differ along "
                f"{_listed(waiting)}, so some devices may wait for the others forever. Move the collective out and "
                "select its result with jnp.where, or make the condition equal on all devices with lax.pmax over the "
                "axis.",
                context.line(eqn),
            )


def _not_a_permutation(eqn: JaxprEqn, context: Context) -> Iterator[Finding]:
    if _jaxpr.name(eqn) not in _jaxpr.SENDS:
        return
    axes, n = _jaxpr.axes(eqn), context.devices_along(_jaxpr.axes(eqn))
    pairs = np.asarray(eqn.params["perm"], np.int64).reshape(-1, 2)
    for devices, word in ((pairs[:, 0], "sends"), (pairs[:, 1], "receives")):
        numbers, times = np.unique(devices, return_counts=True)
        if twice := numbers[times > 1].tolist():
            yield Finding(
                "not a permutation",
                f"in a ppermute over {_listed(axes)}, device {_listed(twice)} {word} more than once. Split it into "
                f"several ppermute calls, in each of which a device {word} at most once.",
                context.line(eqn),
            )
    if strange := np.unique(pairs[(pairs < 0) | (pairs >= n)]).tolist():
        yield Finding(
            "not a permutation",
            f"a ppermute over {_listed(axes)} names device {_listed(strange)}, but the {n} devices are numbered 0 to "
            f"{n - 1}. Compute the device numbers modulo lax.axis_size.",
            context.line(eqn),
        )


def _summed_twice(eqn: JaxprEqn, jaxpr: Jaxpr, ins: list[Value], context: Context) -> Iterator[Finding]:
    axes = frozenset() if context.call else _sums_over(eqn)  # sums inside jfed's collectives are not the user's
    again = axes & frozenset().union(*(value.summed for value in ins))
    derived = axes & frozenset().union(*(value.derived for value in ins))
    of_sum = axes & frozenset().union(*(value.of_sum for value in ins))
    if context.backward or not again | of_sum or (not derived and _is_mean(eqn, jaxpr, context.devices_along(axes))):
        return
    if derived:
        what = (
            "a gradient that JAX has summed over this axis already, because its parameters are replicated on all "
            "devices"
        )
        cure = "Remove this sum, or differentiate with respect to lax.pcast(parameters, axis, to='varying')"
    elif of_sum:
        what = (
            "the gradient of a loss that is already a sum or mean over this axis, so the result is too large by a "
            "factor of the number of devices"
        )
        cure = "Use lax.pmean for the gradient, or differentiate each device's own loss"
    else:
        what, cure = (
            "a value that is already equal on all devices after an earlier sum or gather over this axis",
            "Remove this second sum",
        )
    called = eqn.params["name"] if called_collective(eqn)[0] else _jaxpr.word(eqn)
    yield Finding(
        "summed twice", f"{called} over {_listed(derived or of_sum or again)} sums {what}. {cure}.", context.line(eqn)
    )


def _sums_over(eqn: JaxprEqn) -> frozenset[str]:
    """Returns the axes over which an equation sums, as one of XLA's collectives or one of jfed's."""
    if _jaxpr.name(eqn) in _jaxpr.SUMS | _jaxpr.SCATTERS and not eqn.params.get("axis_index_groups"):
        return frozenset(_jaxpr.axes(eqn))
    kind, axes = called_collective(eqn)
    return frozenset(axes if kind in ("all_reduce", "reduce_scatter") else ())


def _is_mean(eqn: JaxprEqn, jaxpr: Jaxpr, n: int) -> bool:
    """Returns whether a sum over n devices is divided by n and used for nothing else, as in `lax.pmean`."""
    for out in eqn.outvars:
        users = [user for user in jaxpr.eqns if any(atom is out for atom in user.invars)]
        if any(atom is out for atom in jaxpr.outvars) or not all(_jaxpr.divides(user, out, n, jaxpr) for user in users):
            return False
    return True


def _listed(names: Sequence | frozenset) -> str:
    return ", ".join(repr(name) for name in (sorted(names) if isinstance(names, frozenset) else names))
