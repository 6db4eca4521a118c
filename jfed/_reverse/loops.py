"""The backward pass of a loop of traced length, whose memory does not grow with its steps.

It stores only the parts of the carry that a step's derivative reads. So a loop over clients stores its counter, and not
the sum of their updates, and trains each client once more when it is that client's turn.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.custom_derivatives import SymbolicZero
from jax.extend.core import ClosedJaxpr

from jfed._base import _axis
from jfed._jax import bodies, compatibility, dataflow, programs, retracing
from jfed._reverse import linear, reads, tape
from jfed._reverse.linear import chosen, replaced

_Flags = tuple[bool, ...]


class _Derivative(NamedTuple):
    """Which arrays of a loop take part in a derivative."""

    constants: _Flags  # of the body, that have a tangent
    carry: _Flags  # that have one after some step, and whose cotangent is not known to be 0


class Loop:
    """A `while` loop as a function of its operands, which can be differentiated in reverse.

    Args:
      loop: the operation.
      run: `(program, *operands) -> results`, which runs its body so that it can be differentiated in reverse.
    """

    def __init__(self, loop: bodies.While, run: Callable[..., list]):
        self._loop, self._run = loop, run
        self._first = loop.carry.start  # place of the carry among the inputs of the body
        self._pulls: dict[tuple[_Derivative, Any], ClosedJaxpr] = {}
        self._function = jax.custom_jvp(self._forward)
        self._function.defjvp(self._jvp, symbolic_zeros=True)

    def __call__(self, *operands: Any) -> list[jax.Array]:
        return self._function(*operands)

    def _forward(self, *operands: Any) -> list[jax.Array]:
        of_test, constants, carry = self._loop.parts(operands)
        goes_on = functools.partial(self._goes_on, of_test)
        return lax.while_loop(goes_on, functools.partial(self._step, programs.run, of_test, constants), carry)

    def _goes_on(self, of_test: list, carry: list) -> jax.Array:
        return jnp.any(programs.run(self._loop.test, *of_test, *carry)[0])

    def _step(self, run: Callable[..., list], of_test: list, constants: list, carry: list) -> list:
        return retracing.masked_step(run, self._loop, of_test, constants, carry)

    def _jvp(self, operands: Sequence, tangents: Sequence) -> tuple[list, list]:
        operands = list(map(jnp.asarray, operands))
        of_test, constants, carry = self._loop.parts(operands)
        _, constants_vary, carry_varies = self._loop.parts(linear.are_given(tangents))
        derivative = _Derivative(tuple(constants_vary), self._reached(constants_vary, carry_varies))
        if not any(derivative.carry):
            results = self._forward(*operands)
            return results, linear.with_zeros(results, derivative.carry, [], SymbolicZero)
        stored = self._with_sources(self._read_by(self._pull(derivative)))
        steps = self._steps(of_test, constants, carry)
        if any(_both(stored, derivative.carry)):
            written, results = self._recorded(stored, (True,) * len(carry), operands, steps)
        else:  # the tape costs next to nothing, and the compiler drops the loop itself if no result is read
            written, results = self._recorded(stored, stored, operands, steps)[0], self._forward(*operands)

        residuals, structure = jax.tree.flatten((operands, steps, written))
        varies = [*(False for _ in of_test), *constants_vary, *carry_varies]

        def forward(residuals: list, tangents: list) -> list:
            operands, *_ = jax.tree.unflatten(structure, residuals)
            function = linear.of_some(self._forward, operands, varies, derivative.carry)
            return jax.jvp(function, chosen(operands, varies), tangents)[1]

        def backward(residuals: list, cotangents: list) -> list:
            of_results = replaced([None] * len(carry_varies), derivative.carry, cotangents)
            operands, steps, written = jax.tree.unflatten(structure, residuals)
            of_operands = self._backward(derivative, stored, operands, steps, written, of_results)
            return chosen(of_operands, varies)

        types = linear.tangent_types(self._loop.body, derivative.carry)
        rule = linear.Linear(forward, backward, len(residuals), types, frozenset(self._loop.body.effects))
        changes = linear.applied(rule, residuals, chosen(tangents, varies))
        return results, linear.with_zeros(results, derivative.carry, changes, SymbolicZero)

    def _recorded(self, stored: _Flags, computed: _Flags, operands: list, steps: jax.Array) -> tuple[tape.Tape, list]:
        """Runs the loop for the `computed` parts of the carry, and returns them with a tape of the `stored` ones."""
        of_test, constants, first = self._loop.parts(operands)
        step = _for_all_runs(functools.partial(self._step_of, computed, of_test, constants, first), steps)
        longest, on_tape = _axis.longest_of(steps), functools.partial(chosen, flags=chosen(stored, computed))
        return tape.recorded(
            step, on_tape, tape.empty(chosen(first, stored), longest), chosen(first, computed), longest
        )

    def _backward(
        self,
        derivative: _Derivative,
        stored: _Flags,
        operands: list,
        steps: jax.Array,
        written: tape.Tape,
        cotangents: list,
    ) -> list:
        """The cotangents of all operands, from those of the results; None stands for zeros among the latter."""
        of_test, constants, first = self._loop.parts(operands)
        is_given = [x is not None for x in cotangents]
        live = _both(derivative.carry, _closure(is_given, self._derivatives_read))
        pull, longest = self._pull(derivative._replace(carry=live)), _axis.longest_of(steps)
        step = _for_all_runs(functools.partial(self._step_of, stored, of_test, constants, first), steps)

        def back(i: jax.Array, loop: tuple) -> tuple:
            written, sums, of_carry = loop
            t = longest - 1 - i
            written, carry = tape.carry_before(step, written, t)
            found = programs.run(pull, *of_test, *constants, *replaced(first, stored, carry), *of_carry)
            after = list(map(jnp.add, sums, found[: len(sums)])), found[len(sums) :]
            return written, *_if_taken(t, steps, after, (sums, of_carry))

        given = replaced(_zeros(first), is_given, chosen(cotangents, is_given))
        start = written, _zeros(chosen(constants, derivative.constants)), chosen(given, live)
        _, sums, of_carry = lax.fori_loop(jnp.zeros_like(longest), longest, back, start)
        of_constants = replaced([None] * len(constants), derivative.constants, sums)
        return [*(None for _ in of_test), *of_constants, *replaced(_zeros(first), live, of_carry)]

    def _pull(self, derivative: _Derivative) -> ClosedJaxpr:
        """The program from the loop's operands and a step's cotangents to those of its constants and its carry."""
        key = derivative, compatibility.trace_context()  # a collective has another transpose in that of its map
        if key not in self._pulls:
            count = self._loop.operands
            varies = [False] * (count - len(self._loop.body.in_avals)) + [*derivative.constants, *derivative.carry]

            def step(*operands: Any) -> list:
                return self._step(self._run, *self._loop.parts(operands))

            def pull(*values: Any) -> list:
                cotangents = replaced([None] * len(derivative.carry), derivative.carry, values[count:])
                return linear.pulled(step, values[:count], varies, cotangents)

            of_test = self._loop.test.in_avals[: count - len(self._loop.body.in_avals)]
            types = *of_test, *self._loop.body.in_avals, *linear.tangent_types(self._loop.body, derivative.carry)
            self._pulls[key] = dataflow.without_unused(jax.make_jaxpr(pull)(*types))
        return self._pulls[key]

    def _steps(self, of_test: list, constants: list, carry: list) -> jax.Array:
        """Counts the steps, by a loop over the parts of the carry that the test needs."""
        needed = self._with_sources(self._read_by_test)

        def goes_on(loop: tuple) -> jax.Array:
            return self._goes_on(of_test, replaced(carry, needed, loop[1]))

        def counted(loop: tuple) -> tuple:
            return loop[0] + 1, self._step_of(needed, of_test, constants, carry, loop[1])

        none = _axis.typed_like(jnp.int32(0), self._loop.test.out_avals)
        return lax.while_loop(goes_on, counted, (none, chosen(carry, needed)))[0]

    def _step_of(self, needed: _Flags, of_test: list, constants: list, first: list, some: list) -> list:
        """The step of some parts of the carry, which read no other."""

        def step() -> list:
            return chosen(self._step(programs.run, of_test, constants, replaced(first, needed, some)), needed)

        return programs.run(dataflow.without_unused(jax.make_jaxpr(step)()))

    def _reached(self, constants_vary: Sequence[bool], carry_varies: Sequence[bool]) -> _Flags:
        """The parts of the carry that have a tangent after some number of steps."""
        reached = tuple(carry_varies)
        while True:
            inputs = reads.as_set([*constants_vary, *reached])
            more = tuple(yes or bool(read & inputs) for yes, read in zip(reached, self._of_derivatives, strict=True))
            if more == reached:
                return reached
            reached = more

    def _with_sources(self, parts: int) -> _Flags:
        """Some parts of the carry, and all those from which later steps compute them."""
        of_mask = self._read_by_test if self._loop.has_rows else 0
        wanted = [bool(parts >> place & 1) for place in range(len(self._values_read))]
        return _closure(wanted, [read | of_mask for read in self._values_read])

    def _read_by(self, pull: ClosedJaxpr) -> int:
        return functools.reduce(int.__or__, reads.of_values(pull), 0) >> (self._loop.operands - len(self._loop.carry))

    @functools.cached_property
    def _read_by_test(self) -> int:
        return reads.of_values(self._loop.test)[0] >> (len(self._loop.test.in_avals) - len(self._loop.carry))

    @functools.cached_property
    def _values_read(self) -> list[int]:
        return [read >> self._first for read in reads.of_values(self._loop.body)]

    @functools.cached_property
    def _of_derivatives(self) -> list[int]:
        return reads.of_derivatives(self._loop.body)

    @property
    def _derivatives_read(self) -> list[int]:
        return [read >> self._first for read in self._of_derivatives]


def _closure(flags: Sequence[bool], read: Sequence[int]) -> _Flags:
    """The places with a flag, and all that they read after any number of steps."""
    found, before = reads.as_set(flags), None
    while found != before:
        before = found
        for place, inputs in enumerate(read):
            found |= inputs if found >> place & 1 else 0
    return tuple(bool(found >> place & 1) for place in range(len(flags)))


def _both(first: Sequence[bool], second: Sequence[bool]) -> _Flags:
    return tuple(a and b for a, b in zip(first, second, strict=True))


def _zeros(arrays: Sequence) -> list:
    return [_axis.typed_like(jnp.zeros_like(x), x) if reads.is_float(x) else None for x in arrays]


def _for_all_runs(step: Callable[[list], list], steps: jax.Array) -> tape.Step:
    """The runs of a `vmap` around a gradient take equally many steps, since else each step would mask a whole tape."""
    return lambda t, carry: _if_taken(t, steps, step(carry), carry)


def _if_taken(t: jax.Array, steps: jax.Array, after: Any, before: Any) -> Any:
    return jax.tree.map(functools.partial(jnp.where, _is_taken(t, steps)), after, before)


@jax.custom_batching.custom_vmap
def _is_taken(t: jax.Array, steps: jax.Array) -> jax.Array:
    """Whether a run takes step t. Without a `vmap` it is a constant, and the compiler drops its masks."""
    return jnp.asarray(True)


_is_taken.def_vmap(lambda size, is_mapped, t, steps: (t < steps, True))
