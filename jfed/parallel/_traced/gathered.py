"""FSDP that gathers a device's weights once a step, and not for each microbatch."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
from jax import lax
from jax.extend.core import ClosedJaxpr

from jfed import tree
from jfed.parallel._traced import splits, tracing
from jfed.parallel._traced.averaging import Sending
from jfed.parallel._traced.plan import Plan
from jfed.parallel._traced.request import Request
from jfed.parallel._traced.splits import Axis
from jfed.parallel._traced.state import Held, Layout, Storage, by_device
from jfed.parallel._traced.step import BatchGradient

_BUCKET = 2**22  # bytes, below which the latency of a message outweighs a copy

_Arrays = dict[int, jax.Array]  # by their places


class GatheredOnce(BatchGradient):
    """Computes with weights that the axis "data" does not split, and scatters the sums of their gradients at the end.

    Its `plan` is that of the gathered weights.
    """

    def __init__(self, request: Request, plan: Plan):
        self._sharded, self._axis = plan, Axis("data", request.size("data"))
        self._partial_sums: set[int] = set()
        frozen = dataclasses.replace(plan.frozen, layout=gathered_layout(plan.frozen.layout))
        super().__init__(request, dataclasses.replace(plan, layout=gathered_layout(plan.layout), frozen=frozen))
        sums = [x.update(dtype=tree.wide_dtype(x)) for x in plan.layout.local]
        self.storage = Storage(sums, plan.layout.storage.devices, request.size("pipe"))
        self._gathers = [self._gather(plan.layout), self._gather(plan.frozen.layout)]
        self._scatter = _Move(self._sums, self.storage, self._scattered)

    def __call__(
        self, params: Held, frozen: Held, batch: list, key: jax.Array, sending: Sending
    ) -> tuple[jax.Array, Held, Any]:
        """Takes and returns a device's shards."""
        params, frozen = (gather(held) for gather, held in zip(self._gathers, (params, frozen), strict=True))
        loss, gradient, state = super().__call__(params, frozen, batch, key, sending)
        return loss, self._scatter(gradient), state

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
        def whole(shards: _Arrays) -> _Arrays:
            own = {i: split for i in shards if (split := layout.places[i].data)}
            gather = functools.partial(lax.all_gather, axis_name=self._axis.name, tiled=True)
            stacked = _in_buckets(gather, {i: shards[i][None] for i in own})
            return shards | {i: splits.joined(stacked[i], split) for i, split in own.items()}

        return _Move(layout.storage, gathered_layout(layout).storage, whole)

    def _scattered(self, gradients: _Arrays) -> _Arrays:
        own = {i: split for i in gradients if (split := self._sharded.places[i].data)}
        scatter = functools.partial(lax.psum_scatter, axis_name=self._axis.name, tiled=True)
        parts = {i: splits.stacked(gradients[i], own[i], self._axis.size) for i in own if i in self._partial_sums}
        sliced = {i: splits.changed(gradients[i], None, own[i], self._axis) for i in own if i not in parts}
        return gradients | sliced | {i: x[0] for i, x in _in_buckets(scatter, parts).items()}


def _in_buckets(collective: Callable[[jax.Array], jax.Array], arrays: _Arrays) -> _Arrays:
    """Applies a collective along the first axis of some arrays; neighbours of one dtype share a message."""
    buckets: list[_Arrays] = []
    for i, x in arrays.items():
        if (
            not buckets
            or tree.nbytes([buckets[-1], x]) > _BUCKET
            or any(y.dtype != x.dtype for y in buckets[-1].values())
        ):
            buckets.append({})
        buckets[-1][i] = x.reshape(len(x), -1)
    results: _Arrays = {}
    for bucket in buckets:
        message = collective(lax.concatenate(list(bucket.values()), 1))
        parts = zip(bucket, lax.split(message, [x.shape[1] for x in bucket.values()], 1), strict=True)
        results |= {i: x.reshape(len(x), *arrays[i].shape[1:]) for i, x in parts}
    return results


@dataclasses.dataclass(frozen=True)
class _Move:
    """Fills a storage from another; `change` may communicate within a stage."""

    old: Storage
    new: Storage
    change: Callable[[_Arrays], _Arrays]

    def arrays_of(self, device: int | None, held: Held) -> _Arrays:
        """The new arrays of one device along the axis "pipe", or those that all have."""
        own = [i for i, owner in enumerate(self.new.devices) if owner == device]
        return self.change({i: self.old.read(held, i) for i in own})

    def __call__(self, held: Held) -> Held:
        def packed(device: int) -> dict:
            return self.new.packing.packed(device, list(self.arrays_of(device, held).values()))

        buffers = by_device(len(self.new.leaves_of), packed) if any(self.new.leaves_of) else {}
        return Held(self.arrays_of(None, held), buffers)


def gathered_layout(layout: Layout) -> Layout:
    """The same places, which the axis "data" does not split."""
    return dataclasses.replace(layout, places=tuple(place._replace(data=None) for place in layout.places))
