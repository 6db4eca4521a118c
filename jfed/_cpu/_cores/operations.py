"""The operations of a traced program in order; calls that hold a `side_by_side` map are taken apart."""

import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.extend.core as jex
import jax.numpy as jnp
from jax import lax

from jfed import _cpu
from jfed._cpu._cores import spares
from jfed._jax import bodies
from jfed._jax.bodies import Call, Scan
from jfed._jax.programs import bound
from jfed.core import Tree

Place = int
"""The number of a value in a program."""


def side_by_side(function: Callable[[Tree, Tree], Tree], shared: Tree, parts: Tree) -> Tree:
    """Like `lax.map(lambda part: function(shared, part), parts)`, but `jit` starts each part from its own thread."""

    def jfed_side_by_side(shared: Tree, parts: Tree) -> Tree:
        return lax.map(lambda part: function(shared, part), parts)

    return jax.jit(jfed_side_by_side)(shared, parts)


def on_host(function: Callable[..., list], shapes: list[jax.ShapeDtypeStruct], *values: jax.Array) -> list[jax.Array]:
    """Like `jax.pure_callback`, but `jit` calls the function between two programs, where it may use JAX itself."""

    def jfed_on_host(*values: jax.Array) -> list[jax.Array]:
        return jax.pure_callback(function, shapes, *values)

    return jax.jit(jfed_on_host)(*values)


class Parts(NamedTuple):
    """The parts of a `side_by_side` map."""

    function: Callable[..., list]  # (number of the part, *values) -> its results
    total: int


class OnHost(NamedTuple):
    """A function that the host runs between two programs."""

    function: Callable[..., Sequence[Any]]  # (*arrays) -> arrays
    shapes: list[jax.ShapeDtypeStruct]


class Loop(NamedTuple):
    """A scan whose rounds the host starts.

    A round is given its number, the values that all rounds share, the carry, the arrays that are scanned over, and an
    array for each collected result, which has a row for every round. It returns its number, the carry and the arrays.
    """

    body: "Body"
    length: int
    shared: int
    carried: int
    collected: list[jax.ShapeDtypeStruct]


Run = Callable[..., list] | Parts | Loop | OnHost


class Operation(NamedTuple):
    """One operation of a program, or a map or a loop that the host runs."""

    run: Run
    inputs: Sequence[Any]  # places and literals
    outputs: Sequence[Place]
    effects: bool = False
    is_marked: bool = False  # whether it stands in a call of `_cpu.with_kernels`
    stored: Sequence[Any] = ()  # large inputs that XLA does not fuse into it, but writes to memory first


class Body(NamedTuple):
    """The operations of a program, on numbered values."""

    operations: list[Operation]
    given: list[Place]
    results: list[Any]  # places and literals
    constants: dict[Place, Any]


def holds_map(jaxpr: jex.Jaxpr) -> bool:
    """Whether a program can be cut: it holds a `side_by_side` map or `on_host`, within no control flow but scans."""
    return any(_is_map(eqn) or _is_on_host(eqn) or any(map(holds_map, _opened(eqn))) for eqn in jaxpr.eqns)


@functools.cache
def check_version() -> None:
    """Raises a `NotImplementedError` if this version of JAX traces a map in a loop to something unknown."""

    def rounds(x: jax.Array) -> jax.Array:
        return lax.map(lambda parts: side_by_side(jnp.add, x, parts), x)

    if not holds_map(jax.make_jaxpr(jax.jit(rounds))(jax.ShapeDtypeStruct((2, 2), jnp.float32)).jaxpr):
        raise NotImplementedError("this version of JAX traces calls or loops in a form that jfed does not know")


def read(closed: jex.ClosedJaxpr) -> Body:
    """The operations of a traced program."""
    reader = _Reader()
    given = reader.places(closed.jaxpr.invars)
    results = reader.own(reader.read(closed, given))
    # Once, since the host hands them over in every call, and the user may change an array of numpy later.
    constants = {place: x if isinstance(x, jax.Array) else jnp.array(x) for place, x in reader.constants.items()}
    reader.constants.update(constants)
    return Body(reader.operations, given, results, reader.constants)


class _Reader:
    """Numbers the values of a program, and collects its operations."""

    def __init__(self, numbers: Iterator[Place] | None = None, constants: dict[Place, Any] | None = None):
        self.numbers = itertools.count() if numbers is None else numbers
        self.constants: dict[Place, Any] = {} if constants is None else constants
        self.operations: list[Operation] = []
        self.is_marked = False

    def places(self, values: Iterable[Any]) -> list[Place]:
        return [next(self.numbers) for _ in values]

    def add(
        self, run: Callable[..., list] | Parts | Loop | OnHost, inputs: Sequence[Any], count: int = 1
    ) -> list[Place]:
        """Appends an operation, and returns the places of its results."""
        outputs = self.places(range(count))
        self.operations.append(Operation(run, inputs, outputs, is_marked=self.is_marked))
        return outputs

    def read(self, closed: jex.ClosedJaxpr, given: Sequence[Any]) -> list[Any]:
        """Appends the operations of a jaxpr on values `given`, and returns the places of its results."""
        places = self.opened(closed, given)
        for eqn in closed.jaxpr.eqns:
            inputs, holder = _at(places, eqn.invars), bodies.of(eqn)
            if _is_map(eqn):
                outputs = self.parts(eqn, inputs)
            elif _is_on_host(eqn):
                outputs = self.places(eqn.outvars)
                avals: list[Any] = [v.aval for v in eqn.outvars]
                shapes = [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in avals]
                (call,) = _body(eqn).eqns
                self.operations.append(
                    Operation(OnHost(call.params["callback"].callback_func, shapes), inputs, outputs)
                )
            elif isinstance(holder, Call) and holds_map(holder.body.jaxpr):
                outputs = self.call(eqn, inputs)
            elif isinstance(holder, Scan) and any(map(holds_map, _opened(eqn))):
                outputs = self.loop(holder, inputs)
            else:
                outputs = self.places(eqn.outvars)
                rows = inputs[2:] if _scatters_large_rows(eqn) else []
                self.operations.append(Operation(_run(eqn), inputs, outputs, bool(eqn.effects), self.is_marked, rows))
            places |= dict(zip(eqn.outvars, outputs, strict=True))
        return _at(places, closed.jaxpr.outvars)

    def call(self, eqn: jex.JaxprEqn, inputs: list[Any]) -> list[Any]:
        """Appends the operations of a call, each with its mark."""
        before = self.is_marked
        self.is_marked |= _cpu.is_marked(eqn)
        outputs = self.read(_body(eqn), inputs)
        self.is_marked = before
        return outputs

    def opened(self, closed: jex.ClosedJaxpr, given: Sequence[Any]) -> dict[Any, Any]:
        """The places of a jaxpr's constants and inputs."""
        held = self.places(closed.consts)
        self.constants.update(zip(held, closed.consts, strict=True))
        constants = dict(zip(closed.jaxpr.constvars, held, strict=True))
        return constants | dict(zip(closed.jaxpr.invars, given, strict=True))

    def own(self, results: list[Any]) -> list[Any]:
        """The results, each with memory of its own: a later call, or the next round of a loop, may be given it."""
        made = {place for operation in self.operations for place in operation.outputs}
        found: list[Any] = []
        for x in results:
            alone = not isinstance(x, jex.Literal) and x in made and x not in found
            found.append(x if alone else self.add(lambda x: [jnp.array(x, copy=True)], [x])[0])
        return found

    def parts(self, eqn: jex.JaxprEqn, inputs: list[Any]) -> list[Any]:
        """Appends the parts of a `side_by_side` map and a stack of each of their results."""
        called = _body(eqn)
        (scan,) = called.jaxpr.eqns
        loop = Scan(scan.params, len(scan.invars))
        places = self.opened(called, inputs)
        shared, count = loop.carry.start, loop.length
        body = jex.jaxpr_as_fun(loop.body)

        def part(number: jax.Array, *values: Any) -> list:
            return body(*values[:shared], *(x[number] for x in values[shared:]))

        width = len(scan.outvars)
        found = self.add(Parts(part, count), _at(places, scan.invars), count * width)
        for i, v in enumerate(scan.outvars):
            (places[v],) = self.add(lambda *each: [jnp.stack(each)], found[i::width])
        return _at(places, called.jaxpr.outvars)

    def loop(self, scan: Scan, inputs: list[Any]) -> list[Any]:
        """Appends a loop over the rounds of a scan; one over a single round needs none."""
        shared, carried, length, closed = scan.carry.start, len(scan.carry), scan.length, scan.body
        each = shared + carried  # inputs that a round is given whole
        if length == 1:
            rows = [self.add(lambda x: [x[0]], [x])[0] for x in inputs[each:]]
            results = self.read(closed, [*inputs[:each], *rows])
            return results[:carried] + [self.add(lambda x: [x[None]], [x])[0] for x in results[carried:]]

        inside = _Reader(self.numbers, self.constants)
        inside.is_marked = self.is_marked
        (number,), held = self.places([0]), self.places(inputs)
        rows = [inside.add(lambda i, x: [x[i]], [number, x])[0] for x in held[each:]]
        results = inside.read(closed, [*held[:each], *rows])
        arrays = self.places(results[carried:])
        after = [*inside.add(lambda i: [i + 1], [number]), *inside.own(results[:carried])]
        for x, array in zip(results[carried:], arrays, strict=True):
            after += inside.add(lambda i, x, xs: [xs.at[i].set(x)], [number, x, array])
        body = Body(inside.operations, [number, *held, *arrays], after, self.constants)
        collected = [jax.ShapeDtypeStruct((length, *x.shape), x.dtype) for x in closed.out_avals[carried:]]
        return self.add(Loop(body, length, shared, carried, collected), inputs, len(results))


def _at(places: dict[Any, Any], variables: Iterable[Any]) -> list[Any]:
    """The places of variables; a literal stands for itself."""
    return [v if isinstance(v, jex.Literal) else places[v] for v in variables]


def _run(eqn: jex.JaxprEqn) -> Callable[..., list]:
    return lambda *values: bound(eqn, list(values))


def _scatters_large_rows(eqn: jex.JaxprEqn) -> bool:
    """Whether an operation writes rows that are worth a spare array."""
    if jax.config.jax_debug_nans or jax.config.jax_debug_infs:  # these would also check the rows that it drops
        return False
    return eqn.primitive.name == "scatter" and spares.is_worth_keeping(eqn.invars[2].aval)


def _is_map(eqn: jex.JaxprEqn) -> bool:
    """Whether an operation is a `side_by_side` map that can be cut: without effects, and not differentiated."""
    if not _calls(eqn, "jfed_side_by_side") or eqn.effects or len(_body(eqn).eqns) != 1:
        return False
    loop = bodies.of(_body(eqn).eqns[0])
    return isinstance(loop, Scan) and not loop.carry and not loop.is_reversed


def _is_on_host(eqn: jex.JaxprEqn) -> bool:
    """Whether an operation is a call of `on_host`, given all its values in order."""
    if not _calls(eqn, "jfed_on_host"):
        return False
    inside = _body(eqn).jaxpr
    calls = [e for e in inside.eqns if hasattr(e.params.get("callback"), "callback_func")]
    return len(calls) == len(inside.eqns) == 1 and list(calls[0].invars) == list(inside.invars)


def _opened(eqn: jex.JaxprEqn) -> list[jex.Jaxpr]:
    """Jaxprs within calls and loops that the host can run."""
    holder = bodies.of(eqn)
    runs = isinstance(holder, Call) or (isinstance(holder, Scan) and holder.length and not holder.is_reversed)
    return bodies.inner(eqn) if runs else []


def _calls(eqn: jex.JaxprEqn, name: str) -> bool:
    call = bodies.of(eqn)
    return isinstance(call, Call) and call.name == name


def _body(call: jex.JaxprEqn) -> jex.ClosedJaxpr:
    return Call(call.params, len(call.invars)).body
