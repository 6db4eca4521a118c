"""Cuts a program into smaller ones, between which the host starts parts on threads and loops over rounds."""

import functools
import itertools
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import jax.extend.core as jex
import jax.numpy as jnp
import numpy as np

from jfed import _cpu
from jfed._cpu._cores.operations import Body, Loop, OnHost, Operation, Parts, Place
from jfed._cpu._cores.program import Program
from jfed._cpu._cores.spares import Spares
from jfed._programs import _executables
from jfed._programs._executables import shape_of

_AHEAD = 2
"""Rounds of a loop that may be in flight: the host starts one faster than a device computes it."""


class Resources(NamedTuple):
    """What all steps of a cut program share."""

    spares: Spares
    executables: list[Future]

    def program(self, function: Callable[..., list], shapes: Sequence[Any], **options: Any) -> Program:
        """Starts to compile a step; the options are those of `Program`."""
        program = Program(function, shapes, self.spares, **options)
        self.executables.append(program.executable)
        return program


class Step(NamedTuple):
    """A compiled program, the parts of a map, or a loop."""

    run: Callable[..., Sequence[Any]]
    inputs: list[Place]
    outputs: Sequence[Place]
    free: set[Place]  # inputs that no later step needs
    needed: set[Place]  # outputs that one does
    given_back: list[Place]  # free inputs that go back to the spares


class Plan(NamedTuple):
    """Steps that compute the results of a program, one after another."""

    steps: list[Step]
    given: list[Place]
    results: list[Any]  # places and literals
    constants: dict[Place, Any]
    resources: Resources

    def wait(self) -> None:
        """Waits until all steps are compiled, and raises what their compilation has raised."""
        for executable in self.resources.executables:
            _executables.finished(executable)

    def __call__(self, *values: Any) -> list:
        """Returns the results for the values of the program's inputs."""
        held = self.constants | dict(zip(self.given, values, strict=True))
        for step in self.steps:
            found = step.run(*(held[place] for place in step.inputs))
            self.resources.spares.keep(held[place] for place in step.given_back)
            for place in step.free:
                del held[place]
            held |= ((place, x) for place, x in zip(step.outputs, found, strict=True) if place in step.needed)
        return _filled(self.results, held)


def started(body: Body, values: Sequence[Any], owned: Iterable[Place] = ()) -> Plan:
    """Starts to compile `body` for the inputs `values` as several programs, which may reuse the memory of `owned`."""
    plan, _ = _planned(body, list(map(shape_of, values)), set(owned), Resources(Spares(), []))
    return plan


def _planned(body: Body, shapes: list, owned: set[Place], resources: Resources) -> tuple[Plan, list]:
    """The plan of a program, whose steps are being compiled, and the shapes of its results."""
    groups = _cut(body)
    inputs = [_given(group) for group in groups]
    last = {place: i for i, places in enumerate(inputs) for place in places}
    last |= dict.fromkeys(_places(body.results), len(groups))
    known = {place: shape_of(x) for place, x in body.constants.items() if place in last}
    constants = {place: body.constants[place] for place in known}
    known |= zip(body.given, shapes, strict=True)
    internal = last.keys() - _places(body.results)
    borrowed: set[Place] = set()
    steps = []
    for i, (group, places) in enumerate(zip(groups, inputs, strict=True)):
        (first, *_), free = group, {place for place in places if last[place] == i}
        given, outputs = [known[place] for place in places], list(first.outputs)
        run: Callable[..., Sequence[Any]]
        if isinstance(first.run, Loop):
            run, found = _looped(first.run, first.inputs, places, known, free & owned, resources)
        elif isinstance(first.run, OnHost):
            run, found = functools.partial(_called, first, places), first.run.shapes
        elif isinstance(first.run, Parts):
            number = jax.ShapeDtypeStruct((), np.int32)
            function, total = functools.partial(_part, first, places), first.run.total
            of_part = [x in internal for x in outputs[: len(outputs) // total]]
            program = resources.program(function, [number, *given], internal=of_part, copies=total)
            run, found = functools.partial(_side_by_side, program, total), program.shapes * total
            borrowed.update(itertools.compress(outputs, program.borrowed * total))
        else:
            outputs = [place for op in group for place in op.outputs if last.get(place, 0) > i]
            # JAX pairs by shape, and a state that is updated in another array's memory is copied twice.
            of_states = {known[place] for place in owned & free & set(body.given)}
            donated = [x in owned & free and (x in body.given or known[x] not in of_states) for x in places]
            stored = sorted({x for op in group for x in _places(op.stored)} - {*places, *outputs})
            function = functools.partial(_evaluated, group, places, outputs + stored)
            program = resources.program(function, given, internal=[x in internal for x in outputs], donated=donated)
            run, found = program, program.shapes
            borrowed.update(itertools.compress(outputs, program.borrowed))
        known |= zip(outputs, found, strict=True)
        owned = owned | (set(outputs) - borrowed)
        steps.append(Step(run, places, outputs, free, last.keys() & set(outputs), sorted(free & borrowed)))
    return Plan(steps, body.given, body.results, constants, resources), _filled(body.results, known)


def _cut(body: Body) -> list[list[Operation]]:
    """Groups operations into steps, each as late as its readers allow; those without readers are left out."""
    operations = _read(body)
    after = sum(not callable(operation.run) for operation in operations)  # maps and loops before this place
    between: list[list[Operation]] = [[] for _ in range(after + 1)]
    alone: list[Operation] = []
    needed = dict.fromkeys(_places(body.results), after)  # by which program
    for operation in reversed(operations):
        if not callable(operation.run):
            alone.append(operation)
            after -= 1
            reader = after
        elif operation.effects:
            reader = after
        else:
            reader = min((needed[place] for place in operation.outputs if place in needed), default=-1)
        if callable(operation.run) and reader >= 0:
            between[reader].append(operation)
        if reader >= 0:
            needed |= {place: min(reader, needed.get(place, reader)) for place in _places(operation.inputs)}
    groups = [between[0][::-1]]
    for operation, program in zip(reversed(alone), between[1:], strict=True):
        groups += [[operation], program[::-1]]
    return [group for group in groups if group]


def _read(body: Body) -> list[Operation]:
    """The operations whose results are read, or that have effects."""
    needed, kept = set(_places(body.results)), []
    for operation in reversed(body.operations):
        if operation.effects or not needed.isdisjoint(operation.outputs):
            kept.append(operation)
            needed.update(_places(operation.inputs))
    return kept[::-1]


def _given(group: list[Operation]) -> list[Place]:
    """The places that a group of operations reads and does not fill itself."""
    made = {place for operation in group for place in operation.outputs}
    return list(dict.fromkeys(x for operation in group for x in _places(operation.inputs) if x not in made))


def _places(values: Iterable[Any]) -> list[Place]:
    return [x for x in values if not isinstance(x, jex.Literal)]


def _filled(values: Iterable[Any], held: dict[Place, Any]) -> list:
    """What is held at each place; a literal as an array."""
    return [np.asarray(x.val, x.aval.dtype) if isinstance(x, jex.Literal) else held[x] for x in values]  # type: ignore[attr-defined]


def _evaluated(group: list[Operation], places: list[Place], outputs: list[Place], *values: Any) -> list:
    """The results of a group of operations."""
    held = dict(zip(places, values, strict=True))
    runs = [list(run) for _, run in itertools.groupby(group, lambda operation: operation.is_marked)]
    for i, run in enumerate(runs):
        needed = {*outputs, *(place for later in runs[i + 1 :] for place in _given(later))}
        held |= _as_marked(run[0], _computed)(run, held, needed)
    return [held[place] for place in outputs]


def _computed(operations: list[Operation], held: dict[Place, Any], needed: set[Place]) -> dict[Place, Any]:
    """Those results of operations that are needed."""
    known = dict(held)
    for operation in operations:
        assert callable(operation.run)
        known |= zip(operation.outputs, operation.run(*_filled(operation.inputs, known)), strict=True)
    return {place: known[place] for place in needed & known.keys() - held.keys()}


def _as_marked(operation: Operation, function: Callable) -> Callable:
    """The function with the mark of the call in which an operation stood."""
    return _cpu.with_kernels(function, always=True) if operation.is_marked else function


def _part(operation: Operation, places: list[Place], number: Any, *values: Any) -> list:
    """The results of one part of a map."""
    assert isinstance(operation.run, Parts)
    given = _filled(operation.inputs, dict(zip(places, values, strict=True)))
    return _as_marked(operation, operation.run.function)(number, *given)


def _called(operation: Operation, places: list[Place], *values: Any) -> list:
    """The results of a function of the host."""
    assert isinstance(operation.run, OnHost)
    given = _filled(operation.inputs, dict(zip(places, values, strict=True)))
    results = map(np.asarray, operation.run.function(*map(np.asarray, given)))
    # Inputs are read-only, and later programs may reuse their memory. The function gives up all other arrays.
    return [jax.device_put(x, may_alias=True) if x.flags.writeable else jnp.array(x) for x in results]


def _side_by_side(program: Program, count: int, *values: Any) -> list:
    """The results of all parts of a map, each started by its own thread."""
    others = [_thread(i).submit(program.run, program.take_spares(), np.int32(i), *values) for i in range(1, count)]
    results = program(np.int32(0), *values)
    return [x for part in (results, *(other.result() for other in others)) for x in part]


@functools.cache
def _thread(number: int) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(1, f"jfed core {number}")


def _looped(
    loop: Loop,
    inputs: Sequence[Any],
    places: list[Place],
    known: dict[Place, Any],
    owned: set[Place],
    resources: Resources,
) -> tuple[Callable[..., list], list]:
    """The function that runs a loop, and the shapes of its results."""
    carried = slice(loop.shared, loop.shared + loop.carried)
    shapes = [jax.ShapeDtypeStruct((), np.int32), *map(shape_of, _filled(inputs, known)), *loop.collected]
    changed = set(loop.body.given[1:][carried]) | set(loop.body.given[1 + len(inputs) :])
    plan, (_, *found) = _planned(loop.body, shapes, changed, resources)
    times = Counter(_places(inputs))
    taken = [not isinstance(x, jex.Literal) and x in owned and times[x] == 1 for x in inputs[carried]]

    def run(*values: Any) -> list:
        given = _filled(inputs, dict(zip(places, values, strict=True)))
        now = [x if mine else jnp.array(x, copy=True) for x, mine in zip(given[carried], taken, strict=True)]
        now += [jnp.zeros(s.shape, s.dtype) for s in loop.collected]
        started: deque = deque()
        for i in range(loop.length):
            before, after = given[: loop.shared], given[carried.stop :]
            end, *now = plan(np.int32(i), *before, *now[: loop.carried], *after, *now[loop.carried :])
            started.append(end)
            if len(started) > _AHEAD:
                jax.block_until_ready(started.popleft())
        return now

    return run, found
