"""Turns a program into the one that a device of an axis runs on its parts of the inputs.

The placements of the inputs decide those of all other arrays: each operation takes the way that sends the fewest bytes,
and collectives bring its operands into place. Partial sums are added up as late as possible. The program may hold a
gradient, and is not differentiated afterwards. For several axes it is partitioned once for each.

Source: the propagation of GSPMD (Xu et al. 2021, arXiv:2105.04663). jfed does it itself, since a stage of a pipeline
must not wait for devices of other stages, as the compiler's permutes do, and since a plan then knows its bytes.
"""

import collections
import enum
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
from jax import lax
from jax.extend.core import ClosedJaxpr, JaxprEqn, Literal

from jfed._host import _machine
from jfed._jax import bodies, kernels, operations, passes, programs
from jfed._jax.dataflow import variables
from jfed._programs._inventory import multiplications
from jfed.parallel._traced import rules, splits, tracing
from jfed.parallel._traced.rules import Way
from jfed.parallel._traced.splits import PARTIAL, Axis, Placement, Split

_BARRIER = "optimization_barrier"


class Role(enum.IntEnum):
    """What an array is to the partitioner."""

    CONSTANT = 0
    WEIGHT = 1  # follows from the parameters alone, and is computed with where it lies
    STORED = 2  # likewise, but is only stored in parts, and gathered for each use, as in FSDP
    ACTIVATION = 3
    EXAMPLES = 4  # an activation that is split as the batch is


_RELUCTANCE = {Role.WEIGHT: 10**9, Role.EXAMPLES: 10**3}  # how many times their bytes count in the choice of a way


class Array(NamedTuple):
    """What is known about an array before anything is computed."""

    placement: Placement = None
    role: Role = Role.ACTIVATION


class _Step(NamedTuple):
    way: Way
    bodies: Sequence["Partition"] = ()  # of a loop or a branch
    results_of_bodies: Sequence[Placement] = ()


class Partition:
    """The way of each operation of a program.

    Attributes:
      results: the results as they come.
    """

    def __init__(self, program: ClosedJaxpr, axis: Axis, inputs: Sequence[Array], wanted: Sequence[Array] = ()):
        """Chooses the ways.

        Args:
          program: without calls.
          axis: over which it is split.
          inputs: their placements and roles.
          wanted: how the results will be needed, so that a large one is not computed whole first.
        """
        self._program, self._axis, jaxpr = program, axis, program.jaxpr
        self._arrays: dict[Any, Array] = dict(zip(jaxpr.invars, inputs, strict=True))
        readers = [jaxpr.outvars, *(eqn.invars for eqn in jaxpr.eqns)]
        self._reads = collections.Counter(v for atoms in readers for v in variables(atoms))
        self._wanted = self._demands(wanted)
        has_links_of_16_bits = axis.name == "tensor" and _machine.on_accelerator()  # a CPU sends 32 anyway
        self._sums_in_16_bits = has_links_of_16_bits and any(map(operations.rounds_to, jaxpr.eqns))
        self._steps = [self._step(eqn) for eqn in jaxpr.eqns]
        self.results = [self._array(v) for v in jaxpr.outvars]

    def local(self, results: Sequence[Placement], sizes: Mapping[str, int], backward: set | None = None) -> ClosedJaxpr:
        """Traces the program of a device.

        Args:
          results: the placements in which it returns them.
          sizes: of all axes over which it communicates.
          backward: the variables of the backward pass, which gathers stored weights again instead of keeping them.

        Returns:
          A program without calls.
        """
        jaxpr = self._program.jaxpr
        pairs = list(zip(jaxpr.outvars, results, strict=True))
        only_returned = {v: placement for v, placement in pairs if variables(v) and self._reads[v] == 1}

        def on_device(*inputs: Any) -> list:
            known = dict(zip([*jaxpr.constvars, *jaxpr.invars], [*self._program.consts, *inputs], strict=True))
            device, finished = _Device(self, self._axis, known), dict[Any, Any]()
            for eqn, step in zip(jaxpr.eqns, self._steps, strict=True):
                operands = device.operands(eqn, step.way, is_backward=any(v in (backward or ()) for v in eqn.outvars))
                if step.bodies:
                    local = [body.local(step.results_of_bodies, sizes) for body in step.bodies]
                    values = programs.bound(bodies.with_bodies(eqn, local), operands)
                else:
                    values = rules.computed(eqn, step.way, operands, self._axis)
                known |= zip(eqn.outvars, values, strict=True)
                finished |= {v: device.result(v, only_returned[v]) for v in eqn.outvars if v in only_returned}
            return [finished[v] if variables(v) & finished.keys() else device.result(v, new) for v, new in pairs]

        shapes = [splits.local(v.aval, self._array(v).placement, self._axis.size) for v in jaxpr.invars]
        return tracing.traced(on_device, shapes, sizes)

    def computed_whole(self) -> set[str]:
        """The names of the operations for which split arrays are gathered, since they have no way for these."""
        names: set[str] = set()
        for eqn, step in zip(self._program.jaxpr.eqns, self._steps, strict=True):
            names.update(*(body.computed_whole() for body in step.bodies))
            arrays = [self._array(v) for v in eqn.invars]
            is_split = any(isinstance(x.placement, Split) and x.role != Role.STORED for x in arrays)
            if is_split and not any(step.way.operands):
                names.add(eqn.primitive.name)
                names.update(*(kernels.NAMES & bodies.primitives(body) for body in bodies.inner(eqn)))
        return names

    def _array(self, atom: Any) -> Array:
        constant = Array(None, Role.CONSTANT)
        return constant if isinstance(atom, Literal) else self._arrays.get(atom, constant)

    def _demands(self, wanted: Sequence[Array]) -> dict[Any, Array]:
        """Follows the wanted splits of results back through operations whose results nothing else reads."""
        jaxpr = self._program.jaxpr
        pairs = zip(jaxpr.outvars, wanted, strict=False)
        demands = {v: x for v, x in pairs if isinstance(x.placement, Split) and not isinstance(v, Literal)}
        for eqn in reversed(jaxpr.eqns):
            demand: Any = demands.get(eqn.outvars[0]) if eqn.outvars else None
            way = demand and rules.way_with(eqn, len(eqn.invars), demand.placement, self._axis.size)
            if way and not multiplications(eqn):
                for v, placement in zip(eqn.invars, way.operands, strict=True):
                    if isinstance(placement, Split) and not isinstance(v, Literal) and self._reads[v] == 1:
                        demands[v] = demand._replace(placement=placement)
        return demands

    def _step(self, eqn: JaxprEqn) -> _Step:
        operands, holder = [self._array(v) for v in eqn.invars], bodies.of(eqn)
        if eqn.primitive.name == _BARRIER:
            placements = tuple(x.placement for x in operands)
            step, results = _Step(Way(placements, placements)), operands
        elif isinstance(holder, bodies.Scan):
            step, results = self._loop(eqn, holder, operands)
        elif isinstance(holder, bodies.Cond):
            step, results = self._branches(holder, operands)
        elif way := self._way_in_storage(eqn, operands):
            step, results = _Step(way), [Array(placement, Role.STORED) for placement in way.results]
        else:
            way = self._way(eqn, list(map(_in_use, operands)))
            pairs = zip(map(_in_use, operands), way.operands, strict=True)
            roles = [x.role if x.placement == new and new else min(x.role, Role.ACTIVATION) for x, new in pairs]
            role = max(roles, default=Role.CONSTANT)
            role = role if all(isinstance(x, Split) for x in way.results) else min(role, Role.ACTIVATION)
            step, results = _Step(way), [Array(placement, role) for placement in way.results]
        self._arrays |= zip(eqn.outvars, results, strict=True)
        return step

    def _way_in_storage(self, eqn: JaxprEqn, operands: list[Array]) -> Way | None:
        """A stored weight is transposed or converted before it is gathered."""
        split: Any = operands[0].placement if len(operands) == 1 and operands[0].role == Role.STORED else None
        way = split and rules.way_with(eqn, 0, split, self._axis.size)
        return way if way and all(isinstance(x, Split) for x in way.results) else None

    def _way(self, eqn: JaxprEqn, operands: list[Array]) -> Way:
        placements = [x.placement for x in operands]
        seeds = [(i, x) for i, x in enumerate(placements) if isinstance(x, Split)]
        # A partial sum with several readers is added up once, before all of them.
        are_partial = [x is PARTIAL and self._reads[v] == 1 for v, x in zip(eqn.invars, placements, strict=True)]
        # One that travels in 16 bits takes in no whole array, such as a residual stream, which it would round.
        if self._sums_in_16_bits and not all(are_partial):
            are_partial = [False] * len(operands)
        if any(are_partial) and not seeds and (way := rules.way_of_partial_sums(eqn, are_partial)):
            return way
        demand = self._wanted.get(eqn.outvars[0], Array()) if eqn.outvars else Array()
        # A gradient that must be added up here, as before a cast, goes straight to the devices that store its parts.
        wanted = demand.placement if all(are_partial) and operands else _in_use(demand).placement
        if isinstance(wanted, Split):
            seeds.append((len(operands), wanted))
        # Tokens that are sorted by their experts have left the devices of their examples, and are shared out again.
        if self._axis.name == "data" and (rows := rules.ragged_split(eqn)):
            seeds.append((0, rows))

        def cost(way: Way) -> int:
            sent = splits.bytes_to_change(eqn.outvars[0].aval, way.results[0], wanted) if wanted else 0
            for v, x, new in zip(eqn.invars, operands, way.operands, strict=True):
                sent += _RELUCTANCE.get(x.role, 1) * splits.bytes_to_change(v.aval, x.placement, new)
            return sent

        ways = filter(None, (rules.way_with(eqn, position, split, self._axis.size) for position, split in seeds))
        return min(ways, key=cost, default=Way((None,) * len(operands), (None,) * len(eqn.outvars)))

    def _loop(self, eqn: JaxprEqn, loop: bodies.Scan, operands: list[Array]) -> tuple[_Step, list[Array]]:
        """A carry that starts whole takes the placement in which the body returns it."""
        shared, start, sequences = loop.parts(operands)
        constants, carried = [_summed(_in_use(x)) for x in shared], len(start)
        steps = [_shifted(_summed(x), -1) for x in sequences]
        demands = [self._wanted.get(v, Array()) for v in eqn.outvars]
        wanted = [*demands[:carried], *(_shifted(x, -1) for x in demands[carried:])]
        tried: list[Partition] = []

        def step(carry: list[Array]) -> list[Array]:
            tried.append(Partition(loop.body, self._axis, [*constants, *carry, *steps], wanted))
            return tried[-1].results

        def join(old: Array, new: Array) -> Array:
            return Array(old.placement or _in_use(new).placement)

        carry, _ = passes.fixed_point(step, [Array(_in_use(x).placement) for x in start], join)
        body = tried[-1]
        pairs = zip(body.results[carried:], wanted[carried:], strict=True)
        rows = [Array(demand.placement) if demand.placement else row for row, demand in pairs]
        given, results = (
            [*constants, *carry, *(_shifted(x, 1) for x in steps)],
            [*carry, *(_shifted(x, 1) for x in rows)],
        )
        return _Step(Way(_placements(given), _placements(results)), [body], _placements([*carry, *rows])), results

    def _branches(self, cond: bodies.Cond, operands: list[Array]) -> tuple[_Step, list[Array]]:
        given = [_summed(_in_use(x)) for x in operands[1:]]
        branches = [Partition(branch, self._axis, given) for branch in cond.bodies]
        of_each = zip(*(_placements(branch.results) for branch in branches), strict=True)
        placements = tuple(next(filter(None, each), None) for each in of_each)
        return _Step(Way((None, *_placements(given)), placements), branches, placements), list(map(Array, placements))


class _Device:
    """The arrays of a device while its program is traced, each in all placements that were needed so far."""

    def __init__(self, partition: Partition, axis: Axis, known: dict[Any, Any]):
        self._array, self._axis, self._known = partition._array, axis, known
        self._changed: dict[tuple, Any] = {}
        self._travels_as = _dtypes_to_gather_in(partition._program)
        self._summed_as = _dtypes_to_sum_in(partition) if partition._sums_in_16_bits else {}

    def operands(self, eqn: JaxprEqn, way: Way, *, is_backward: bool) -> list:
        """The operands of an operation in the placements of its way."""
        activations = [v for v in eqn.invars if self._array(v).role >= Role.ACTIVATION]
        after = self._known[activations[0]] if activations else None
        return [self.read(v, new, after, is_backward) for v, new in zip(eqn.invars, way.operands, strict=True)]

    def read(self, v: Any, new: Placement, after: Any = None, is_backward: bool = False) -> Any:
        """An array in a placement. A stored weight is gathered only once the array `after` exists."""
        old, role = self._array(v)
        if isinstance(v, Literal):
            return v.val if new is None else splits.changed(jnp.asarray(v.val), None, new, self._axis)
        if old == new:
            return self._known[v]
        is_stored = role == Role.STORED
        whole, wanted = ((v, placement, is_stored and is_backward) for placement in (None, new))
        if whole not in self._changed and (new is None or isinstance(old, Split)):
            x = self._known[v]
            if is_stored and after is not None:
                x, _ = lax.optimization_barrier((x, after))
            self._changed[whole] = self._sent(v, x, old, None)
        if wanted not in self._changed:
            x, old = (self._changed[whole], None) if whole in self._changed else (self._known[v], old)
            self._changed[wanted] = self._sent(v, x, old, new)
        return self._changed[wanted]

    def result(self, v: Any, placement: Placement) -> Any:
        """An array as the program returns it."""
        return splits.masked(self.read(v, placement), placement, self._axis)

    def _sent(self, v: Any, x: Any, old: Placement, new: Placement) -> Any:
        """Changes the placement of a variable's array, in 16 bits where the model computes in them."""
        dtype = (self._summed_as if old is PARTIAL else self._travels_as).get(v)
        if old is None or dtype is None:
            return splits.changed(x, old, new, self._axis)
        return splits.changed(x.astype(dtype), old, new, self._axis).astype(v.aval.dtype)


def _dtypes_to_sum_in(partition: Partition) -> dict[Any, Any]:
    """For each partial sum that only products in mixed precision have made, the dtype of their operands."""
    dtypes: dict[Any, Any] = {}
    for eqn, step in zip(partition._program.eqns, partition._steps, strict=True):
        terms = [v for v, placement in zip(eqn.invars, step.way.operands, strict=True) if placement is PARTIAL]
        dtype = operations.rounds_to(eqn)
        if terms and not step.bodies and all(not isinstance(v, Literal) and v in dtypes for v in terms):
            dtype = dtypes[terms[0]]
        if dtype is not None:
            dtypes |= {v: dtype for v in eqn.outvars if partition._array(v).placement is PARTIAL}
    return {v: dtype for v, dtype in dtypes.items() if v not in partition._wanted}  # those are gradients of weights


def _dtypes_to_gather_in(program: ClosedJaxpr) -> dict[Any, Any]:
    """For each variable that all its readers round alike, as products in mixed precision do, that dtype."""
    dtypes = collections.defaultdict[Any, set](set, {v: {None} for v in variables(program.jaxpr.outvars)})
    for eqn in program.jaxpr.eqns:
        if eqn.primitive.name != _BARRIER:  # which gathers nothing
            for v in variables(eqn.invars):
                dtypes[v].add(operations.rounds_to(eqn))
    return {v: dtype for v, (dtype, *others) in dtypes.items() if dtype is not None and not others}


def _placements(arrays: Sequence[Array]) -> tuple[Placement, ...]:
    return tuple(x.placement for x in arrays)


def _in_use(x: Array) -> Array:
    """A stored weight is whole where it is used."""
    return Array(None, Role.WEIGHT) if x.role == Role.STORED else x


def _summed(x: Array) -> Array:
    return x._replace(placement=None) if x.placement is PARTIAL else x


def _shifted(x: Array, by: int) -> Array:
    """The array with a further first dimension, or without its first; it is whole if that one was split."""
    if not isinstance(x.placement, Split):
        return x
    dim = x.placement.dim + by
    return x._replace(placement=x.placement._replace(dim=dim) if dim >= 0 else None)
