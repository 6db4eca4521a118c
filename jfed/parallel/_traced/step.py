"""The gradient of a batch, as the program of one device of a mesh."""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import ClosedJaxpr

from jfed import _cpu, messages, tree
from jfed import mesh as meshes
from jfed._base._axis import permute
from jfed._jax import bodies, kernels
from jfed._jax.programs import run
from jfed.collectives import _buckets
from jfed.parallel._traced import averaging, pacing
from jfed.parallel._traced import plan as planning
from jfed.parallel._traced import stages as staging
from jfed.parallel._traced.averaging import Sending
from jfed.parallel._traced.executor import Pipeline
from jfed.parallel._traced.partition import Array, Partition, Role
from jfed.parallel._traced.splits import PARTIAL, Axis, Split
from jfed.parallel._traced.state import Held, Storage
from jfed.parallel.replicated import _workers


class BatchGradient:
    """Computes the mean loss of a batch and its gradient.

    A weight that stages on several devices read has one owner. Others borrow it for the step, and return its gradient.

    Attributes:
      plan: for the shapes of its batch.
      loss: its type.
      recomputes: whether it computes segments or stages again.
      stages: one, unless there is a pipeline.
      pipeline: None without one.
      storage: of the gradient, whose first arrays are like the parameters.
      borrowed: pairs of a parameter's place and a device that reads it without owning it.
      returned: likewise, of devices that compute a gradient for it.
      summed_over: for each parameter, the axes over which its gradient is added up at the end.
      averaging: over the axis "data", if that compresses.
      computed_whole: by axis, the operations that all its devices compute whole.
    """

    def __init__(self, request: planning.Request, plan: planning.Plan):
        assert plan.traced is not None  # it is made for a batch
        self.plan = plan
        self._layout, self._devices, self._all_reduce = plan.layout, request.size("pipe"), request.all_reduce
        is_pipeline, running = request.schedule is not None, plan.are_running()
        self.recomputes = recompute = request.recompute is not False
        segments, is_compressed = recompute and not is_pipeline, any(request.links)
        whole = staging.gradient(*plan.traced, plan.cuts, running, segments=segments, is_compressed=is_compressed)
        self.averaging = request.compression and averaging.of_layout(request.compression, plan.layout, running)
        self._averaged = {i for i, is_running in enumerate(running) if self.averaging and not is_running}
        self._of_workers: dict[int, int] = {}  # n for each of these whose devices have a term of the gradient
        self.summed_over: list[tuple[str, ...]] = [()] * len(running)
        self._is_one_pass = not is_pipeline and request.microbatches == 1
        self.computed_whole: dict[str, set[str]] = {}
        for name in ("tensor", "data"):
            if request.size(name) > 1:
                whole = self._partitioned(whole, Axis(name, request.size(name)), name in plan.batch_axes)
        if not is_pipeline and (request.fully_sharded or request.size("tensor") > 1):
            gradients = whole.program.jaxpr.outvars[2:]
            whole = whole._replace(program=pacing.paced(whole.program, gradients, self._layout.mesh.shape))
        self._whole, self.loss = whole, whole.program.out_avals[0]
        self.stages = staging.divided(whole, recompute=recompute and is_pipeline)
        self.pipeline = (
            None if request.schedule is None else Pipeline(self.stages, request.schedule, request.fill, request.links)
        )
        self.borrowed = self._visitors(lambda stage: stage.reads)
        self.returned = self._visitors(lambda stage: stage.trains)
        if is_compressed and self.borrowed:
            name = plan.names[self.borrowed[0][0]]
            messages.note(f"Stages share {name}, so it and its gradient cross between them uncompressed in each step.")
        types, owners = self._layout.local, self._layout.storage.devices
        self._loans = Storage([plan.local[i] for i, _ in self.borrowed], [d for _, d in self.borrowed], self._devices)
        sums = [x.update(dtype=tree.wide_dtype(x)) for x in (*types, *(types[i] for i, _ in self.returned))]
        labels = [*self.summed_over, *[()] * len(self.returned)]
        self.storage = self._sums = Storage(sums, [*owners, *(d for _, d in self.returned)], self._devices, labels)

    def bytes_borrowed(self) -> int:
        """The bytes of a device's buffers for borrowed weights."""
        return self._loans.nbytes()

    def bytes_of_gradients(self) -> int:
        """The bytes of a device's sums of gradients."""
        return self._sums.nbytes()

    def bytes_of_constants(self) -> int:
        """The bytes of what the model closes over and the plan has not placed, which every device holds whole."""
        return tree.nbytes(self._whole.program.consts)

    def programs_of_devices(self) -> list[list[ClosedJaxpr]]:
        """For each device along the axis "pipe", the programs that communicate over other axes once a step."""
        # Outside `shard_map`, a permute would send from all devices, as `vmap` needs it.
        on_mesh = meshes.shard_map(mesh=self._layout.mesh, in_specs=jax.P(), out_specs=jax.P())

        def sent(total: Held, params: Held) -> Held:
            if self.averaging is None:
                return self._reduced(total)
            sending = Sending(self.averaging.init(), jax.random.key(0), jnp.int32(0))
            return self._mean(self._reduced(total), params, sending)[0]

        program = jax.make_jaxpr(on_mesh(sent))(self._sums.shapes(), self._layout.storage.shapes())
        return [[one.body for one in bodies.find(program.jaxpr, bodies.ShardMap)]] * self._devices

    @functools.cached_property
    def programs_of_stages(self) -> list[list[ClosedJaxpr]]:
        """For each stage, the programs that a microbatch passes through."""
        if self.pipeline is None:
            return [[self._whole.program]]
        *batch, key = self._whole.program.in_avals[len(self._whole.places()) :]
        programs_of, local = [], self.plan.local
        for s, stage in enumerate(self.stages):
            given = [local[i] for i in stage.reads], batch, key
            h = self.stages[s - 1].onward if s else []
            dy = self.stages[s + 1].back if s + 1 < len(self.stages) else []
            traced = functools.partial(jax.make_jaxpr, axis_env=list(self._layout.mesh.shape.items()))
            phases = stage.phases
            programs_of.append([traced(phases.forward)(given, h), traced(phases.backward)(given, phases.kept, dy)])
        return programs_of

    def __call__(
        self, params: Held, frozen: Held, batch: list, key: jax.Array, sending: Sending
    ) -> tuple[jax.Array, Held, Any]:
        """Takes a device's part of the microbatches, [m, b, ...]; returns the loss, and the gradient in `storage`.

        The key is that of the batch, or one for each microbatch, [m]. The third result is the state of an uplink.
        """

        def read(i: int) -> jax.Array:
            count = len(self._layout.places)
            if i < count:
                return self._layout.storage.read(params, i)
            return self.plan.frozen.layout.storage.read(frozen, i - count)

        if self.pipeline is None:
            (loss, count), total = self._accumulated(read, batch, key)
        else:
            (loss, count), total = self._pipelined(self.pipeline, read, batch, key, sending.round)
        count = jnp.where(count == 0, 1, count)
        total = self._reduced(total)
        return loss / count, *self._mean(jax.tree.map(lambda x: x / count.astype(x.dtype), total), params, sending)

    def _mean(self, gradient: Held, params: Held, sending: Sending) -> tuple[Held, Any]:
        if self.averaging is None:
            return gradient, sending.state
        read = functools.partial(self._layout.storage.read, params)
        return self.averaging(gradient, self._sums, self._of_workers, read, sending)

    def _partitioned(self, whole: staging.Gradient, axis: Axis, splits_batch: bool) -> staging.Gradient:
        program, of_weights, trained = whole.program, self.plan.places, len(whole.weights)
        places = whole.places()
        splits = [getattr(of_weights[i], axis.name) for i in places]
        weights = [Array(split, Role.STORED if split and axis.name == "data" else Role.WEIGHT) for split in splits]
        examples = program.in_avals[len(places) : -1]
        batch = [Array(Split(0, x.shape[0]), Role.EXAMPLES) if splits_batch else Array() for x in examples]
        partition = Partition(
            program, axis, [*weights, *batch, Array(None, Role.CONSTANT)], [Array(), Array(), *weights[:trained]]
        )
        places, splits = places[:trained], splits[:trained]
        results = zip(places, splits, partition.results[2:], strict=True)
        are_partial = {i for i, split, result in results if split is None and result.placement is PARTIAL}
        for i in are_partial:
            if axis.name == "data" and i in self._averaged:
                self._of_workers[i] = axis.size
            else:
                self._note_partial_sum(i, axis.name)
        if axis.name == "data" and (summed := self._averaged - are_partial):
            messages.note(
                f"The devices add up the gradient of {self.plan.names[min(summed)]} within the backward pass, so "
                "on_mesh compresses the sum, and not the term of each device."
            )
        self.computed_whole[axis.name] = partition.computed_whole()
        if names := self.computed_whole[axis.name] & kernels.NAMES:
            messages.warn(
                messages.SlowOrLarge,
                f"on_mesh cannot split the custom kernel {min(names)} along the axis {axis.name!r}, so every device "
                "repeats its whole computation",
                "Use parallel.data_parallel instead, or write that layer with ordinary JAX operations",
            )
        gradients = [PARTIAL if i in are_partial else split for i, split in zip(places, splits, strict=True)]
        backward = {v for v, now in staging.passes_of(program).items() if now >= whole.stages}
        return whole._replace(program=partition.local([None, None, *gradients], self._layout.mesh.shape, backward))

    def _note_partial_sum(self, i: int, axis: str) -> None:
        self.summed_over[i] += (axis,)

    def _visitors(self, places_of: Callable[[staging.Stage], list[int]]) -> list[tuple[int, int]]:
        owners = [place.device for place in self.plan.places]
        pairs = {(i, s % self._devices) for s, stage in enumerate(self.stages) for i in places_of(stage)}
        return sorted((i, device) for i, device in pairs if owners[i] not in (device, None))

    def _accumulated(self, read: Callable[[int], jax.Array], batch: list, key: jax.Array) -> tuple[list, Held]:
        """Without a pipeline, each parameter has one gradient."""
        places, program = [i for i, _ in self._whole.weights], self._whole.program

        @_cpu.with_kernels
        def of_microbatch(given: tuple) -> list:
            examples, number = given
            weights = map(read, self._whole.places())
            return run(program, *weights, *examples, _key_of(key, number))

        loss, count, *gradients = _workers.added_up(of_microbatch, (batch, jnp.arange(len(batch[0]))))
        return [loss, count], Held(tree.wide(dict(zip(places, gradients, strict=True))), {})

    def _pipelined(
        self, pipeline: Pipeline, read: Callable[[int], jax.Array], batch: list, key: jax.Array, round: Any
    ) -> tuple[list, Held]:
        count = len(self._layout.places)
        owners: Sequence[Any] = [place.device for place in self.plan.places]
        loans = self._loans.zeros()
        for number, (i, device) in enumerate(self.borrowed):
            lent = permute(read(i), "pipe", [(owners[i], device)])
            loans = self._loans.added(loans, device, {number: lent})
        loan_of = {pair: number for number, pair in enumerate(self.borrowed)}
        sum_of = {pair: count + number for number, pair in enumerate(self.returned)}

        def given(s: int, microbatch: jax.Array) -> tuple:
            numbers = [(i, loan_of.get((i, s % self._devices))) for i in self.stages[s].reads]
            weights = [read(i) if loan is None else self._loans.read(loans, loan) for i, loan in numbers]
            return weights, [x[microbatch] for x in batch], _key_of(key, microbatch)

        def learn(s: int, total: Held, gradients: list) -> Held:
            device = s % self._devices
            numbers = [sum_of.get((i, device), i) for i in self.stages[s].trains]
            return self._sums.added(total, device, dict(zip(numbers, gradients, strict=True)))

        sums, total = pipeline.run(given, learn, self._sums.zeros(), round)
        for (i, device), number in sum_of.items():
            gradient = permute(self._sums.read(total, number), "pipe", [(device, owners[i])])
            total = self._sums.added(total, owners[i], {i: gradient})
        return lax.psum(sums, "pipe"), total

    def _program_of(self, places: Sequence[int]) -> ClosedJaxpr:
        """The program of the gradients of some parameters."""
        program = self._whole.program
        gradients = dict(zip((i for i, _ in self._whole.weights), program.jaxpr.outvars[2:], strict=True))
        return ClosedJaxpr(program.jaxpr.replace(outvars=[gradients[i] for i in places]), program.consts)

    def _reduced(self, total: Held) -> Held:
        """Adds up the gradients of devices with other examples, in one call for each set of axes."""

        def over(arrays: Mapping[Any, jax.Array], axes_of: Callable[[Any], tuple[str, ...]]) -> dict:
            sums = dict(arrays)
            for axes in sorted(set(map(axes_of, arrays)) - {()}):
                names = tuple(name for name in self._layout.mesh.axis_names if name in axes)
                own, axis = {k: x for k, x in arrays.items() if axes_of(k) == axes}, names if names[1:] else names[0]
                program = functools.partial(self._program_of, sorted(own))
                buckets = _buckets.planned(self._all_reduce, own, axis, program) if self._is_one_pass else None
                sums |= _buckets.all_reduced(self._all_reduce, own, axis, buckets)
            return sums

        return Held(over(total.common, self.summed_over.__getitem__), over(total.buffers, lambda name: name[0]))


def _key_of(key: jax.Array, microbatch: jax.Array) -> jax.Array:
    return key[microbatch] if key.ndim else jax.random.fold_in(key, microbatch)
