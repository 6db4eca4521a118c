"""A step of any optax optimizer on packed parameters.

The optimizer is traced on the parameters as users see them, so it may look at their names, shapes and norms. Its
program is partitioned like that of the gradient, and its state lies where the step computes it. Along the axis "pipe",
an operation runs on the device of its largest operand, and gets the others from their devices: for
`optax.clip_by_global_norm` these are single numbers.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed import _cpu
from jfed._jax import programs
from jfed._jax.dataflow import Dataflow, variables
from jfed._training import _optimizer
from jfed.core import Tree
from jfed.parallel._traced import ravels, stacks, tracing
from jfed.parallel._traced.packing import Buffers, as_numbers, from_numbers
from jfed.parallel._traced.partition import Array, Partition
from jfed.parallel._traced.splits import Axis, Split, is_padded
from jfed.parallel._traced.stacks import Rows
from jfed.parallel._traced.state import Held, Layout, Place, Storage, by_device
from jfed.parallel.pipeline.executor import _one_of
from jfed.tree import nbytes

_PIECE = 2**27  # bytes of parameters and state that a stage computes anew before it writes them

_Slot = tuple[int, int]
"""0 for the parameters or 1 for the state, and the place of an array there."""


class Step:
    """The program of a device, and the layout of the optimizer's state.

    Attributes:
      layout: of the state.
      program: `(*gradient, loss, *params, *state) -> (*params, *state)`, for all stages together.
    """

    def __init__(self, optimizer: optax.GradientTransformationExtraArgs, params: Layout, loss: jax.ShapeDtypeStruct):
        """Takes the optimizer, the layout of the parameters, and the type of the loss."""
        self._params, sizes = params, dict(params.mesh.shape)
        shapes = params.structure.unflatten([place.whole() for place in params.firsts])
        state = jax.eval_shape(lambda params: _optimizer.strongly_typed(optimizer.init(params)), shapes)
        given, structure = jax.tree.flatten((shapes, loss, shapes, state))

        def step(*leaves: jax.Array) -> list[jax.Array]:
            gradient, value, before, inner = jax.tree.unflatten(structure, leaves)
            updates, inner = optimizer.update(gradient, inner, before, value=value)
            return jax.tree.leaves((optax.apply_updates(before, updates), optax.tree.cast_like(inner, state)))

        # A `cond`, as in `optax.apply_if_finite`, would be one operation that needs all parameters.
        program = tracing.without_branches(tracing.without_calls(tracing.traced(step, given)))
        places = [Place(x.shape, x.dtype) for x in jax.tree.leaves(state)]
        if any(place.rows or place.tensor or place.data for place in params.places):
            program = ravels.undone(program)
        if any(place.rows for place in params.places):
            program, places = _in_pieces(program, [place.rows for place in params.firsts], places)
        for name in ("tensor", "data"):
            if sizes.get(name, 1) > 1:
                program, places = _partitioned(program, Axis(name, sizes[name]), sizes, params.places, places)
        self.program, self._flow, self._jaxpr = program, Dataflow.of(program), program.jaxpr
        self.layout = Layout(params.mesh, jax.tree.structure(state), tuple(self._with_devices(places)))

    def __call__(
        self, gradient: Held, storage: Storage, loss: jax.Array, params: Held, state: Held
    ) -> tuple[Held, Held]:
        """Returns a device's new parameters and state; the gradient lies in `storage`."""
        count, kept = len(self._params.places), (self._params.storage, self.layout.storage)
        inputs: Sequence[Any] = self._jaxpr.invars
        slots = [(k, i) for k, one in enumerate(kept) for i in range(len(one.devices))]
        of_gradient = {v: i for i, v in enumerate(inputs[:count])}
        slot_of = dict(zip(inputs[count + 1 :], slots, strict=True))
        result_of = dict(zip(slots, self._jaxpr.outvars, strict=True))
        everywhere = {inputs[count]: loss}

        def computed(wanted: Tree, held: Sequence[Held] = (params, state)) -> Tree:
            needed = self._flow.needed(wanted, everywhere.__contains__)
            stored = {v: slot_of[v] for v in needed if v in slot_of}
            known = {v: kept[k].read(held[k], i) for v, (k, i) in stored.items()}
            for v in filter(of_gradient.__contains__, needed):
                known[v] = storage.read(gradient, of_gradient[v]).astype(v.aval.dtype)  # from wider sums
            known |= everywhere
            return self._flow.function((list(known),), wanted)(list(known.values()))

        def announced(device: int, wanted: Sequence[Any]) -> list[jax.Array]:
            own = [v for v in wanted if self._device[v] == device]
            values = dict(zip(own, computed(own), strict=True))
            return [_summable(values[v] if v in values else jnp.zeros(v.aval.shape, v.aval.dtype)) for v in wanted]

        devices = len(kept[0].leaves_of)
        for wanted in self._rounds:
            sums = lax.psum(by_device(devices, functools.partial(announced, wanted=wanted)), "pipe")
            everywhere |= {v: from_numbers(x, v.aval.dtype) for v, x in zip(wanted, sums, strict=True)}

        def slots_read_for(slot: _Slot) -> set[_Slot]:
            return {slot_of[v] for v in self._flow.needed(result_of[slot], everywhere.__contains__) if v in slot_of}

        def stepped(device: int, buffers: list[Buffers]) -> list[Buffers]:
            """Writes in place, a piece at a time: new buffers would double the memory of a stage's state."""
            held = [old._replace(buffers=own) for old, own in zip((params, state), buffers, strict=True)]
            sizes = {(k, i): nbytes(result_of[k, i].aval) for k in (0, 1) for i in kept[k].leaves_of[device]}
            for piece in _pieces(sizes, slots_read_for):
                values = computed([{i: result_of[k, i] for own, i in piece if own == k} for k in (0, 1)], held)
                held, values = lax.optimization_barrier((held, values))
                held = [kept[k].written(held[k], device, values[k]) for k in (0, 1)]
            return [x.buffers for x in held]

        common = computed([{i: result_of[k, i] for i in kept[k].shapes().common} for k in (0, 1)])
        buffers = [params.buffers, state.buffers]
        if params.buffers:
            steps = [_cpu.with_kernels(functools.partial(stepped, device), always=True) for device in range(devices)]
            buffers = _one_of([lax.axis_index("pipe") == device for device in range(devices)], steps, buffers)
        return Held(common[0], buffers[0]), Held(common[1], buffers[1])

    def operations_of(self, device: int) -> list[JaxprEqn]:
        """The operations that a device along the axis "pipe" computes; some again after each round of messages."""
        eqns, known = [], list[Any]()
        for wanted in self._rounds:
            eqns += self._flow.operations(known, [v for v in wanted if self._device[v] == device])
            known += wanted
        holders = zip(self._jaxpr.outvars, (*self._params.places, *self.layout.places), strict=True)
        return eqns + self._flow.operations(known, [v for v, place in holders if place.device in (device, None)])

    def bytes_announced(self) -> int:
        """The bytes that are added up over the axis "pipe", so that all stages have them."""
        return nbytes([jax.eval_shape(_summable, v.aval) for v in self._sent])

    def _with_devices(self, places: list[Place]) -> list[Place]:
        """Puts each array of the state on the device that computes it; all devices have the scalars."""
        of_params = [x.device for x in self._params.places]
        while True:
            self._assign([*of_params, None, *of_params, *(x.device for x in places)])
            results: Sequence[Any] = self._jaxpr.outvars[len(of_params) :]
            computed_on = [self._device.get(v) if variables(v) and v.aval.ndim else None for v in results]
            before = places
            places = [
                x._replace(device=new) if x.device is None else x for x, new in zip(places, computed_on, strict=True)
            ]
            if places == before:
                break
        holders = [*of_params, *(x.device for x in places)]
        for v, holder in zip(self._jaxpr.outvars, holders, strict=True):
            if variables(v) and self._device.get(v, holder) != holder:
                self._sent[v] = None
        rounds = sorted({self._round[v] for v in self._sent})
        self._rounds = [[v for v in self._sent if self._round[v] == number] for number in rounds]
        return places

    def _assign(self, of_inputs: Sequence[int | None]) -> None:
        """Finds the device of each variable, the rounds of messages before it, and the variables that are sent."""
        pairs = zip(self._jaxpr.invars, of_inputs, strict=True)
        self._device: dict[Any, int] = {v: device for v, device in pairs if device is not None}
        self._round, self._sent = dict.fromkeys(self._device, 0), dict[Any, None]()
        sliced = variables([eqn.invars for eqn in self._flow.eqns if eqn.primitive.name == "slice"])
        for eqn in self._flow.eqns:
            operands: list[Any] = [v for v in eqn.invars if variables(v) and v in self._device]
            rounds = [self._round[v] for v in variables(eqn.invars) if v in self._round]
            if operands and eqn.primitive.name == "broadcast_in_dim" and eqn.outvars[0] in sliced:
                self._sent[operands[0]] = None  # such as the norm of a stack, which each stage repeats for its piece
                rounds.append(self._round[operands[0]] + 1)
            elif operands:
                device = self._device[max(operands, key=lambda v: (v.aval.size, v.aval.ndim, self._round[v]))]
                self._sent |= {v: None for v in operands if self._device[v] != device}
                self._device |= dict.fromkeys(eqn.outvars, device)
                rounds += [self._round[v] + 1 for v in operands if self._device[v] != device]
            self._round |= dict.fromkeys(eqn.outvars, max(rounds, default=0))


def _pieces(sizes: Mapping[_Slot, int], slots_read_for: Callable[[_Slot], set[_Slot]]) -> list[set[_Slot]]:
    """Divides arrays of these bytes into pieces, none of whose new values is computed from another piece."""
    linked = {slot: {slot} for slot in sizes}
    for slot in sizes:
        together = linked[slot].union(*(linked[other] for other in slots_read_for(slot) if other in sizes))
        linked |= dict.fromkeys(together, together)
    pieces: list[set[_Slot]] = []
    for group in {id(group): group for group in linked.values()}.values():
        if not pieces or sum(sizes[slot] for slot in pieces[-1] | group) > _PIECE:
            pieces.append(set())
        pieces[-1] |= group
    return pieces


def _in_pieces(program: ClosedJaxpr, params: list[Rows | None], state: list[Place]) -> tuple[ClosedJaxpr, list[Place]]:
    """A step for parameters that are cut at some rows. An array of the state is cut as the step returns it."""
    of_state: list[Rows | None] = [None] * len(state)

    def step(*inputs: Any) -> list:
        results = programs.run(program, *inputs, rule=stacks.computed)
        for i, x in enumerate(results[len(params) :]):
            of_state[i] = of_state[i] or stacks.rows_of(x)
        return list(map(stacks.cut, results, [*params, *of_state]))

    while True:
        before = list(of_state)
        in_pieces = tracing.traced(step, list(map(stacks.cut, program.in_avals, [*params, None, *params, *before])))
        if of_state == before:
            return in_pieces, [piece for x, rows in zip(state, of_state, strict=True) for piece in x.in_pieces(rows)]


def _partitioned(
    program: ClosedJaxpr, axis: Axis, sizes: Mapping[str, int], params: Sequence[Place], state: list[Place]
) -> tuple[ClosedJaxpr, list[Place]]:
    """Partitions a step over an axis. An array of the state is split as the step returns it."""
    of_params = [Array(getattr(x, axis.name)) for x in params]
    splits: list[Split | None] = [None] * len(state)
    while True:
        partition = Partition(program, axis, [*of_params, Array(), *of_params, *map(Array, splits)])
        results = zip(splits, partition.results[len(params) :], state, program.out_avals[len(params) :], strict=True)
        before, splits = (
            splits,
            [old or _storable(new.placement, axis, place, x.shape) for old, new, place, x in results],
        )
        if splits == before:
            break
    local = partition.local([*(x.placement for x in of_params), *splits], sizes)
    return local, [place._replace(**{axis.name: split}) for place, split in zip(state, splits, strict=True)]  # type: ignore[arg-type]


def _storable(placement: Any, axis: Axis, place: Place, shape: tuple[int, ...]) -> Split | None:
    """The placement if a `Layout` can hold it: only the axis "tensor" splits a dimension with several runs."""
    if not isinstance(placement, Split):
        return None
    if is_padded(placement, axis.size) and shape[placement.dim] != place.shape[placement.dim]:
        return None
    in_runs = place.tensor and place.tensor.dim == placement.dim and place.tensor.period < place.shape[placement.dim]
    return placement if axis.name == "tensor" or (placement.period == shape[placement.dim] and not in_runs) else None


def _summable(x: jax.Array) -> jax.Array:
    x = as_numbers(x)
    return jnp.asarray(x, jnp.int32 if jnp.result_type(x) == jnp.bool_ else jnp.result_type(x))
