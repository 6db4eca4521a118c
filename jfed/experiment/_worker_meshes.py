"""Divides the devices of a comparison among the workers of the DiLoCo family.

Notation: n workers, which are fewer or more than the devices; B examples in the batch of a step.
"""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import optax
from jax import lax
from jax.sharding import Mesh

from jfed import mesh as meshes
from jfed import parallel
from jfed._base import _validate
from jfed._host import _machine
from jfed.collectives import _own
from jfed.core import Tree
from jfed.local._accumulation import dividing
from jfed.parallel._traced import workers as planning
from jfed.parallel._traced.request import divisors
from jfed.parallel.replicated import _workers


class Division(NamedTuple):
    """The values of a strategy that say what its workers are."""

    workers: int | None  # n; by default as many as there are groups of `pipe` times `tensor` devices
    fsdp: bool
    pipe: int
    tensor: int
    accumulate: int  # microbatches of a worker's step


def workers_of(
    name: str,
    division: Division,
    loss: Callable,
    optimizer: optax.GradientTransformation,
    model: Any,
    mesh: Mesh,
    batch: Tree,
    *,
    compresses: bool,
) -> Mesh | _workers.Workers:
    """Makes the `workers` of `parallel.diloco` or a successor.

    Args:
      name: of the strategy, for messages.
      division: its values.
      loss: that the method gets.
      optimizer: its inner optimizer.
      model: the workload's.
      mesh: with all devices.
      batch: the shapes of a step's batch, [B, ...].
      compresses: whether what the workers exchange may depend on whole arrays.

    Returns:
      The mesh itself if each device is a worker that takes its batch at once.
    """
    size = len(jax.tree.leaves(batch)[0])
    count, sizes = _sizes(name, division, mesh.size, size)
    if sizes[planning.WORKERS] == mesh.size == count and division.accumulate == 1:
        return mesh
    microbatches = functools.partial(dividing, division.accumulate) if division.accumulate > 1 else None
    if sizes[planning.WORKERS] == mesh.size:
        return _workers.of(name, mesh)._replace(count=count, sharing=count // mesh.size, microbatches=microbatches)
    used = {axis: length for axis, length in sizes.items() if length > 1 or axis == planning.WORKERS}
    devices = meshes.make(tuple(used.values()), tuple(used))
    own_batch = jax.tree.map(lambda x: x.update(shape=(size // count, *x.shape[1:])), batch)
    step = parallel.on_mesh(
        model,
        optimizer,
        mesh=planning.first_of(devices),
        microbatches=_microbatches(division, size // count // sizes["data"]),
        fully_sharded=division.fsdp,
        recompute=None if _machine.on_accelerator() else False,
        loss=loss,
        batch=own_batch,
        gather_once=division.fsdp and division.pipe > 1,
    )
    if count * division.tensor == mesh.size and devices.axis_names[1:] == ("tensor",) and planning.has_fixed_seed(step):
        return parallel.islands(devices, model=model, batch=own_batch, loss=loss)._replace(microbatches=microbatches)
    return planning.planned(step, devices, count, compresses=compresses)


def may_compress(uplink: Any, all_reduce: Callable | None) -> bool:
    """Whether a mean is anything but an exact sum that jfed knows."""
    all_reduce = all_reduce or lax.psum
    is_users = _own.for_trees("compare", all_reduce) is not all_reduce
    return uplink is not None or is_users or bool(_own.keywords(all_reduce))


def _sizes(name: str, division: Division, devices: int, batch_size: int) -> tuple[int, dict[str, int]]:
    """The number of workers, and the sizes of the mesh's axes; "data" takes the devices that a worker has left."""
    _validate.flags(name, fsdp=division.fsdp)
    for axis, size in (("pipe", division.pipe), ("tensor", division.tensor)):
        _validate.at_least_one(name, axis, size, "it is the number of a worker's devices along that axis of the mesh")
    least = division.pipe * division.tensor
    if devices % least:
        raise ValueError(
            f"compare({name}): each worker needs a multiple of {least} devices (pipe times tensor), and there are "
            f"{devices} in all. Give devices={math.ceil(devices / least) * least}."
        )
    most = devices // least
    count = most if division.workers is None else division.workers
    _validate.at_least_one(name, "workers", count, "it is the number of model replicas that train separately")
    if most % count and count % most:
        fitting = ", ".join(map(str, [*reversed(divisors(most)), most, 2 * most]))
        raise ValueError(
            f"compare({name}, workers={count}): {count} workers cannot share {devices} devices evenly. Give one of "
            f"{fitting}, or another multiple of {most}, as `workers`."
        )
    groups = min(count, most)
    if division.fsdp and groups == most:
        fix = f"Give workers={divisors(most)[0]}" if most > 1 else f"Give devices={2 * devices} and workers=1"
        raise ValueError(
            f"compare({name}, fsdp=True): FSDP shards a worker's model over several devices, but no worker has a "
            f"device left for that. {fix}."
        )
    if batch_size % count:
        raise ValueError(
            f"compare(batch_size={batch_size}): the {count} workers of {name} split each batch equally, which this "
            f"batch size does not allow. Give a multiple of {math.lcm(count, devices)}."
        )
    return count, {planning.WORKERS: groups, "data": most // groups, "pipe": division.pipe, "tensor": division.tensor}


def _microbatches(division: Division, share: int) -> int:
    """Those that `accumulate` asks for, or else up to four for each stage; a device gets `share` examples."""
    if division.accumulate == 1 and division.pipe > 1:
        return math.gcd(share, 4 * division.pipe)
    return dividing(division.accumulate, share)
