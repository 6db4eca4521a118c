"""The three ways through a program with bodies: `inline` opens them, `rewrite` changes them, `propagate` reads them.

`inline` and `propagate` see through calls, checkpoints, custom derivatives and jfed's primitives, unless they are told
what to keep. A program that will be differentiated must keep its custom derivatives, and keep its checkpoints or put
them back, as `dataflow.computed` does.
"""

import operator
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend import source_info_util
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Var

from jfed._jax import bodies, kernels, programs
from jfed._jax.bodies import Call, Checkpoint, Cond, Kinds, Scan, ShardMap, While


class Inlined(NamedTuple):
    """A program whose calls are opened."""

    program: ClosedJaxpr
    checkpoints: dict[Var, tuple[Checkpoint, ...]]  # around the operation of a variable, the outermost first


def inline(program: ClosedJaxpr, keep: Kinds = (), *, barriers: bool = False) -> Inlined:
    """Puts the operations of each call in its place. Loops and branches stay as they are.

    Args:
      program: any program.
      keep: the kinds of `bodies` that stay closed.
      barriers: whether what a backward pass computes again stays behind a barrier, as a compiler needs it.

    Returns:
      The program, and the checkpoints that were opened.

    >>> nested = jax.make_jaxpr(jax.checkpoint(jax.jit(jax.numpy.sin)))(1.0)
    >>> [eqn.primitive.name for eqn in inline(nested).program.eqns]
    ['sin']
    """
    inliner, inputs = Inliner(keep, barriers=barriers), program.jaxpr.invars
    results = inliner.open(program, inputs)
    return Inlined(programs.built(inputs, inliner.eqns, results, program.jaxpr, inliner.constants), inliner.checkpoints)


def flat(function: Callable, *args: Any, keep: Kinds = ()) -> ClosedJaxpr:
    """Traces `function(*args)` to a program without calls, other than those to `keep`."""
    return inline(jax.make_jaxpr(function)(*args), keep).program


class Inliner:
    """Collects the operations of programs in one list, without tracing. A subclass may override `add`."""

    def __init__(self, keep: Kinds = (), *, barriers: bool = False):
        self.eqns: list[JaxprEqn] = []
        self.constants: dict[Var, Any] = {}
        self.checkpoints: dict[Var, tuple[Checkpoint, ...]] = {}
        self._keep, self._barriers = keep, barriers
        self._around: tuple[Checkpoint, ...] = ()

    def open(self, program: ClosedJaxpr, operands: Sequence[Any], caller: JaxprEqn | None = None) -> list:
        """Adds the operations of a program on some variables and literals, and returns those of its results."""
        constants = [Var(v.aval) for v in program.jaxpr.constvars]
        self.constants |= zip(constants, program.consts, strict=True)

        def rule(eqn: JaxprEqn, operands: list) -> list:
            return self.add(eqn if caller is None else _named_within(caller, eqn), operands)

        return programs.evaluate(program.jaxpr, [*constants, *operands], rule, lambda literal: literal)

    def add(self, eqn: JaxprEqn, operands: list) -> list:
        """Adds an operation, or those of its body."""
        body = bodies.opened(eqn, self._keep)
        if body is None:
            return self.append(eqn, operands)
        checkpoint = bodies.of(eqn)
        if not isinstance(checkpoint, Checkpoint):
            return self.open(body, operands, eqn)
        if _has_refs(body.jaxpr):  # which must stay inside
            return self.append(eqn, operands)
        if self._barriers and checkpoint.needs_barrier:
            operands = self.open(jax.make_jaxpr(jax.lax.optimization_barrier)(body.in_avals), operands, eqn)
        outside = self._around
        self._around = (*outside, checkpoint)
        results = self.open(body, operands, eqn)
        self._around = outside
        return results

    def append(self, eqn: JaxprEqn, operands: list) -> list:
        """Adds an operation as it is, with new variables for its results."""
        results = [Var(v.aval) for v in eqn.outvars]
        self.eqns.append(eqn.replace(invars=operands, outvars=results))
        if self._around:
            self.checkpoints |= dict.fromkeys(results, self._around)
        return results


def _has_refs(jaxpr: Jaxpr) -> bool:
    """Whether a program reads a `Ref` at any depth, other than those of a kernel, which only that sees."""
    for eqn in jaxpr.eqns:
        within = [] if eqn.primitive.name in kernels.NAMES else bodies.inner(eqn)
        if not programs.are_arrays(eqn.invars) or any(map(_has_refs, within)):
            return True
    return False


def _named_within(caller: JaxprEqn, eqn: JaxprEqn) -> JaxprEqn:
    """The operation under the names of `jax.named_scope` around its caller, by which a profile finds its layer."""
    outer, inner = caller.source_info.name_stack, eqn.source_info.name_stack
    return eqn.replace(source_info=eqn.source_info.replace(name_stack=outer + inner)) if len(outer) else eqn


TRANSPARENT = (Call, Checkpoint, Scan, While, Cond)
"""The operations whose bodies alone decide their results and derivatives, and have the types of the program around."""


def rewrite(program: ClosedJaxpr, rule: Callable[[JaxprEqn], JaxprEqn]) -> ClosedJaxpr:
    """A program with `rule(eqn)` for each operation; the same object if nothing changes.

    It enters the `TRANSPARENT` operations, which stay in their places. The rule gets all others whole.
    """
    known: dict[int, ClosedJaxpr] = {}  # so that layers which share a program still do

    def within(body: ClosedJaxpr) -> ClosedJaxpr:
        jaxpr = body.jaxpr
        if id(jaxpr) not in known:
            eqns = list(map(operation, jaxpr.eqns))
            is_same = all(map(operator.is_, eqns, jaxpr.eqns))
            known[id(jaxpr)] = body if is_same else ClosedJaxpr(jaxpr.replace(eqns=eqns), body.consts)
        found = known[id(jaxpr)]
        if found.jaxpr is jaxpr:
            return body
        return found if all(map(operator.is_, found.consts, body.consts)) else ClosedJaxpr(found.jaxpr, body.consts)

    def operation(eqn: JaxprEqn) -> JaxprEqn:
        holder = bodies.of(eqn)
        if not isinstance(holder, TRANSPARENT):
            return rule(eqn)
        old = holder.bodies
        new = list(map(within, old))
        return eqn if all(map(operator.is_, new, old)) else bodies.with_bodies(eqn, new)

    return within(program)


def for_vmap(program: ClosedJaxpr) -> ClosedJaxpr:
    """Within a `shard_map`, a convolution's gradient names a sharding of no axis, for which `vmap` has no rule."""

    def rule(eqn: JaxprEqn) -> JaxprEqn:
        sharding = eqn.params.get("out_sharding") if eqn.primitive is jax.lax.conv_general_dilated_p else None
        if sharding is None or sharding.mesh.explicit_axes:
            return eqn
        return eqn.replace(params=eqn.params | {"out_sharding": None})

    return rewrite(program, rule) if "conv_general_dilated" in bodies.primitives(program.jaxpr) else program


def as_call(eqn: JaxprEqn, compiled: Callable) -> JaxprEqn:
    """Replaces an operation by the call of a function of `jax.jit` with the same operands and results."""
    with source_info_util.user_context(eqn.source_info.traceback):  # so that it keeps the model's line
        (call,) = jax.make_jaxpr(compiled)(*(v.aval for v in eqn.invars)).eqns
    return eqn.replace(primitive=call.primitive, params=call.params)


def as_traced(eqn: JaxprEqn, function: Callable) -> JaxprEqn:
    """Replaces an operation by a plain call of any function, in a program that is about to be lowered."""
    with eqn.ctx.manager:
        return bodies.as_plain_call(eqn, jax.make_jaxpr(function)(*(v.aval for v in eqn.invars)))


class Analysis[Value]:
    """What `propagate` computes for each array of a program. Repeated joins of a value must end at an equal one."""

    keep: Kinds = ()
    """The kinds of `bodies` that `operation` gets whole."""

    def constant(self, array: Any) -> Value:
        """The value of a constant or a literal."""
        raise NotImplementedError

    def operation(self, eqn: JaxprEqn, operands: list[Value]) -> list[Value]:
        """The values of the results of any operation that is not opened, also of an unknown one."""
        raise NotImplementedError

    def join(self, first: Value, second: Value) -> Value:
        """The value of an array that may be either of two."""
        raise NotImplementedError

    def decided_by(self, value: Value, predicate: Value) -> Value:
        """The value of a result of a branch or a `while` loop, given that of the predicate."""
        return self.join(value, predicate)

    def row_of(self, sequence: Value) -> Value:
        """The value of the row that a scan reads in a step."""
        return sequence

    def stack_of(self, row: Value) -> Value:
        """The value of the rows that a scan collects."""
        return row


def propagate[Value](program: ClosedJaxpr, operands: Sequence[Value], analysis: Analysis[Value]) -> list[Value]:
    """The values of the results of a program, from those of its inputs; loops are followed to their fixed point."""

    def rule(eqn: JaxprEqn, operands: list[Value]) -> list[Value]:
        holder = bodies.of(eqn)
        if isinstance(holder, analysis.keep):
            return analysis.operation(eqn, operands)
        match holder:
            case Cond():
                return _of_branches(holder, operands, analysis)
            case Scan():
                return _of_scan(holder, operands, analysis)
            case While():
                return _of_while(holder, operands, analysis)
            case ShardMap():
                return propagate(holder.body, operands, analysis)
        body = bodies.opened(eqn, analysis.keep)
        return analysis.operation(eqn, operands) if body is None else propagate(body, operands, analysis)

    values = [*map(analysis.constant, program.consts), *operands]
    return programs.evaluate(program.jaxpr, values, rule, lambda literal: analysis.constant(literal.val))


def fixed_point[Value](
    step: Callable[[list[Value]], Sequence[Value]], carry: Sequence[Value], join: Callable[[Value, Value], Value]
) -> tuple[list[Value], Sequence[Value]]:
    """Finds the values of a loop's carry that hold after any number of steps.

    Args:
      step: from the values of the carry to those of the next carry, and of any further results.
      carry: the values before the first step.
      join: of an old and a new value.

    Returns:
      These values, and what the last call of `step`, which was given them, has returned.

    >>> fixed_point(lambda carry: [False, *carry[:2]], [True, False, False], operator.or_)[0]
    [True, True, True]
    """
    values = list(carry)
    while True:
        results = step(values)
        joined = list(map(join, values, results))
        if joined == values:
            return values, results
        values = joined


def _of_branches[Value](cond: Cond, operands: list[Value], analysis: Analysis[Value]) -> list[Value]:
    index, *given = operands
    results, *others = (propagate(branch, given, analysis) for branch in cond.bodies)
    for other in others:
        results = list(map(analysis.join, results, other))
    return [analysis.decided_by(value, index) for value in results]


def _of_scan[Value](loop: Scan, operands: list[Value], analysis: Analysis[Value]) -> list[Value]:
    constants, carry, sequences = loop.parts(operands)
    rows = list(map(analysis.row_of, sequences))

    def step(carry: list[Value]) -> list[Value]:
        return propagate(loop.body, [*constants, *carry, *rows], analysis)

    carry, results = fixed_point(step, carry, analysis.join)
    return [*carry, *map(analysis.stack_of, results[len(carry) :])]


def _of_while[Value](loop: While, operands: list[Value], analysis: Analysis[Value]) -> list[Value]:
    of_test, constants, carry = loop.parts(operands)

    def step(carry: list[Value]) -> list[Value]:
        (goes_on,) = propagate(loop.test, [*of_test, *carry], analysis)
        return [analysis.decided_by(value, goes_on) for value in propagate(loop.body, [*constants, *carry], analysis)]

    return fixed_point(step, carry, analysis.join)[0]
