"""FSDP that gathers a device's weights once a step, and not for each microbatch."""

import dataclasses
import functools
from collections.abc import Callable

import jax
from jax.extend.core import ClosedJaxpr

from jfed import tree
from jfed.parallel._traced import splits, tracing
from jfed.parallel._traced.plan import Plan
from jfed.parallel._traced.request import Request
from jfed.parallel._traced.splits import PARTIAL, Axis
from jfed.parallel._traced.state import Held, Layout, Storage, by_device
from jfed.parallel._traced.step import BatchGradient


class GatheredOnce(BatchGradient):
    """Computes with weights that the axis "data" does not split, and scatters the sums of their gradients at the end.

    Its `plan` is that of the gathered weights.
    """

    def __init__(self, request: Request, plan: Plan):
        self._sharded, self._axis = plan, Axis("data", request.size("data"))
        self._partial_sums: set[int] = set()
        frozen = dataclasses.replace(plan.frozen, layout=_gathered(plan.frozen.layout))
        super().__init__(request, dataclasses.replace(plan, layout=_gathered(plan.layout), frozen=frozen))
        sums = [x.update(dtype=tree.wide_dtype(x)) for x in plan.layout.local]
        self.storage = Storage(sums, plan.layout.storage.devices, request.size("pipe"))
        self._gathers = [self._gather(plan.layout), self._gather(plan.frozen.layout)]
        self._scatter = _Move(self._sums, self.storage, self._scattered)

    def __call__(self, params: Held, frozen: Held, batch: list, key: jax.Array) -> tuple[jax.Array, Held]:
        """Takes and returns a device's shards."""
        params, frozen = (gather(held) for gather, held in zip(self._gathers, (params, frozen), strict=True))
        loss, gradient = super().__call__(params, frozen, batch, key)
        return loss, self._scatter(gradient)

    def bytes_borrowed(self) -> int:
        """With the gathered weights."""
        return super().bytes_borrowed() + sum(gather.new.nbytes() for gather in self._gathers)

    def programs_of_devices(self) -> list[list[ClosedJaxpr]]:
        """With those that gather and scatter."""

        def program(move: _Move, device: int | None) -> ClosedJaxpr:
            own = functools.partial(move.arrays_of, device)
            return tracing.traced(own, [move.old.shapes()], self._layout.mesh.shape)

        return [
            [*others, *(program(move, owner) for move in (*self._gathers, self._scatter) for owner in (None, device))]
            for device, others in enumerate(super().programs_of_devices())
        ]

    def _note_partial_sum(self, i: int, axis: str) -> None:
        if axis == self._axis.name and self._sharded.places[i].data:
            self._partial_sums.add(i)
        else:
            super()._note_partial_sum(i, axis)

    def _gather(self, layout: Layout) -> "_Move":
        def whole(i: int, shard: jax.Array) -> jax.Array:
            return splits.changed(shard, layout.places[i].data, None, self._axis)

        return _Move(layout.storage, _gathered(layout).storage, whole)

    def _scattered(self, i: int, gradient: jax.Array) -> jax.Array:
        placement = PARTIAL if i in self._partial_sums else None
        return splits.changed(gradient, placement, self._sharded.places[i].data, self._axis)


@dataclasses.dataclass(frozen=True)
class _Move:
    """Fills a storage from another; `change(place, array)` may communicate within a stage."""

    old: Storage
    new: Storage
    change: Callable[[int, jax.Array], jax.Array]

    def arrays_of(self, device: int | None, held: Held) -> dict[int, jax.Array]:
        """The new arrays of one device along the axis "pipe", or those that all have."""
        own = [i for i, owner in enumerate(self.new.devices) if owner == device]
        return {i: self.change(i, self.old.read(held, i)) for i in own}

    def __call__(self, held: Held) -> Held:
        def packed(device: int) -> dict:
            return self.new.packing.packed(device, list(self.arrays_of(device, held).values()))

        buffers = by_device(len(self.new.leaves_of), packed) if any(self.new.leaves_of) else {}
        return Held(self.arrays_of(None, held), buffers)


def _gathered(layout: Layout) -> Layout:
    return dataclasses.replace(layout, places=tuple(place._replace(data=None) for place in layout.places))
