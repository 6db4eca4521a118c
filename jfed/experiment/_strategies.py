"""The strategies of training on several devices, as methods that a comparison can name.

Each is written as a user's is; see `declare.strategy`. The workload has made the functions that `all_reduce` and
`schedule` name. The DiLoCo family is in `_local_strategies`.

FSDP gathers once a step in a pipeline, and between processes on CPUs for a model below 64 MiB; `gather_once` decides
otherwise.
"""

import functools
import math
from collections.abc import Callable
from typing import Any, TypeAlias

import jax
import jax.numpy as jnp
import optax
from jax.sharding import Mesh

from jfed import availability, collectives, declare, parallel, tree
from jfed import mesh as meshes
from jfed._base import _validate
from jfed._distributed import _processes
from jfed._host import _machine
from jfed._training._declaration import Declaration, marked
from jfed.core import Algorithm, Tree
from jfed.experiment._local_strategies import (
    diloco,
    eager_diloco,
    gossip_diloco,
    local_sgd,
    muloco,
    sparseloco,
    streaming_diloco,
)
from jfed.parallel.mesh import _choosing
from jfed.parallel.server.arrivals import simulated

__all__ = [
    "all_to_all",
    "asynchronous",
    "auto",
    "data_parallel",
    "diloco",
    "eager_diloco",
    "fsdp",
    "gossip_diloco",
    "local_sgd",
    "mesh",
    "muloco",
    "parameter_server",
    "pipeline",
    "ring",
    "single",
    "sparseloco",
    "streaming_diloco",
    "tensor",
    "zero1",
    "zero2",
]

_Optimizer: TypeAlias = optax.GradientTransformation
_ZERO = "Rajbhandari et al. 2020, arXiv:1910.02054"
_SMALL = 2**26  # bytes of a model
_RING = collectives.ring_all_reduce
_AS_COMPARED: dict[str, Any] = {"separate": True, "gradient_norm": True}


@declare.strategy("One device")
def single(
    loss: Callable, optimizer: _Optimizer, model: Any, batch: Tree, microbatches: int = 1, accumulate: int = 1
) -> Algorithm:
    """One device computes the whole batch, or its microbatches one after another as a pipeline would."""
    if microbatches != 1:
        return mesh(loss, optimizer, model, 1, batch, microbatches=microbatches, accumulate=accumulate)
    return data_parallel(loss, optimizer, meshes.make((1,), ("data",)), accumulate=accumulate)


@declare.strategy("Data parallelism")
def data_parallel(
    loss: Callable, optimizer: _Optimizer, mesh: Mesh, uplink: Any = None, all_reduce: Any = None, accumulate: int = 1
) -> Algorithm:
    """Data parallelism by any all-reduce; by default the compiler's own."""
    options: dict[str, Any] = {"all_reduce": all_reduce or jax.lax.psum, "uplink": uplink, "accumulate": accumulate}
    return parallel.data_parallel(loss, optimizer, workers=mesh, **_AS_COMPARED, **options)


@declare.strategy("All-to-all")
def all_to_all(loss: Callable, optimizer: _Optimizer, mesh: Mesh, uplink: Any = None, accumulate: int = 1) -> Algorithm:
    """Data parallelism in which each device sends its gradient to all others."""
    return data_parallel(loss, optimizer, mesh, uplink, collectives.one_shot_all_reduce, accumulate)


@declare.strategy("Ring all-reduce", paper="Patarasuk and Yuan 2009, doi:10.1016/j.jpdc.2008.09.002")
def ring(loss: Callable, optimizer: _Optimizer, mesh: Mesh, uplink: Any = None, accumulate: int = 1) -> Algorithm:
    """Data parallelism in which each device sends to its neighbour."""
    return data_parallel(loss, optimizer, mesh, uplink, _RING, accumulate)


@declare.strategy("Parameter server", paper="Li et al. 2014, OSDI")
def parameter_server(
    loss: Callable, optimizer: _Optimizer, mesh: Mesh, uplink: Any = None, accumulate: int = 1
) -> Algorithm:
    """Data parallelism in which the first device adds up the gradients of all."""
    return data_parallel(loss, optimizer, mesh, uplink, collectives.parameter_server_all_reduce, accumulate)


@declare.strategy("Asynchronous parameter server", paper="Dean et al. 2012, NeurIPS")
def asynchronous(loss: Callable, optimizer: _Optimizer, workers: int, buffer: int = 1) -> Algorithm:
    """The server steps by every `buffer` gradients as they arrive from simulated workers of random speeds."""
    arrivals = simulated(availability.exponential(1.0))
    options: dict[str, Any] = {"arrivals": arrivals, "batch": lambda examples, key, worker: examples, "buffer": buffer}
    method = parallel.asynchronous(loss, optimizer, workers=workers, **options)

    def step_fn(state: Tree, batch: Tree, key: jax.Array) -> tuple[Tree, dict]:
        shares = jax.tree.map(lambda x: x.reshape(workers, -1, *x.shape[1:]), batch)
        state, metrics = jax.lax.scan(lambda state, share: method.round(state, share, key), state, shares)
        return state, {"loss": jnp.mean(metrics["loss"])}

    return marked(method._replace(round=step_fn), Declaration("asynchronous", simulates_server=True))


@declare.strategy("ZeRO-1", paper=_ZERO)
def zero1(
    loss: Callable, optimizer: _Optimizer, mesh: Mesh, clip: float | None = None, accumulate: int = 1
) -> Algorithm:
    """Data parallelism in which each device keeps a share of the optimizer's state."""
    return parallel.zero1(loss, optimizer, workers=mesh, accumulate=accumulate, clip_norm=clip, **_AS_COMPARED)


@declare.strategy("ZeRO-2", paper=_ZERO)
def zero2(
    loss: Callable, optimizer: _Optimizer, mesh: Mesh, clip: float | None = None, accumulate: int = 1
) -> Algorithm:
    """Data parallelism in which each device keeps a share of the optimizer's state and of the gradients."""
    return parallel.zero2(loss, optimizer, workers=mesh, accumulate=accumulate, clip_norm=clip, **_AS_COMPARED)


@declare.strategy("FSDP", paper=_ZERO)
def fsdp(
    loss: Callable,
    optimizer: _Optimizer,
    model: Any,
    workers: int,
    batch: Tree,
    gather_once: bool | None = None,
    accumulate: int = 1,
) -> Algorithm:
    """Data parallelism in which each device keeps a share of the parameters and of the optimizer's state."""
    return mesh(loss, optimizer, model, workers, batch, fsdp=True, gather_once=gather_once, accumulate=accumulate)


@declare.strategy("Tensor parallelism", paper="Shoeybi et al. 2019, arXiv:1909.08053")
def tensor(
    loss: Callable, optimizer: _Optimizer, model: Any, workers: int, batch: Tree, accumulate: int = 1
) -> Algorithm:
    """Each device computes a share of every dense layer."""
    return mesh(loss, optimizer, model, workers, batch, tensor=workers, accumulate=accumulate)


@declare.strategy("Pipeline", paper="Narayanan et al. 2019, doi:10.1145/3341301.3359646", usual={"microbatches": 8})
def pipeline(
    loss: Callable,
    optimizer: _Optimizer,
    model: Any,
    workers: int,
    batch: Tree,
    microbatches: int,
    schedule: Any = None,
    accumulate: int = 1,
    activations: Any = None,
    activation_gradients: Any = None,
) -> Algorithm:
    """Each device computes some layers, through which the microbatches pass; by default in the order of 1F1B."""
    options: dict[str, Any] = {"microbatches": microbatches, "schedule": schedule, "accumulate": accumulate}
    options |= {"activations": activations, "activation_gradients": activation_gradients}
    return mesh(loss, optimizer, model, workers, batch, pipe=workers, **options)


@declare.strategy("Combined axes", paper="Narayanan et al. 2021, arXiv:2104.04473")
def mesh(
    loss: Callable,
    optimizer: _Optimizer,
    model: Any,
    workers: int,
    batch: Tree,
    *,
    data: int | None = None,
    pipe: int | None = None,
    tensor: int = 1,
    fsdp: bool = False,
    gather_once: bool | None = None,
    microbatches: int | None = None,
    schedule: Any = None,
    all_reduce: Any = None,
    uplink: Any = None,
    activations: Any = None,
    activation_gradients: Any = None,
    accumulate: int = 1,
) -> Algorithm:
    """Data, pipeline and tensor parallelism at once, as in mesh:data=2,pipe=2; by default data takes the rest."""
    sizes = _sizes("mesh", workers, data, **({} if pipe is None else {"pipe": pipe}), tensor=tensor)
    share = len(jax.tree.leaves(batch)[0]) // sizes["data"]
    accumulate = _choosing.dealt_out(accumulate, sizes["data"], share)
    if microbatches is None:
        microbatches = math.gcd(share // accumulate, 4 * pipe if pipe else 1)
    if accumulate > 1 and share % (microbatches * accumulate):
        raise ValueError(
            f"compare(accumulate={accumulate}): each device gets {share} examples of a batch, which cannot be split "
            f"evenly into {accumulate} accumulation steps of {microbatches} microbatches. Give a batch_size that is a "
            f"multiple of {accumulate * microbatches * sizes['data']}, or lower `accumulate` or `microbatches`."
        )
    if gather_once is None:
        gather_once = fsdp and (sizes.get("pipe", 1) > 1 or _is_bound_by_latency(model))
    used = {axis: size for axis, size in sizes.items() if size > 1 or axis == "pipe"} or {"data": 1}
    return parallel.on_mesh(
        model,
        optimizer,
        mesh=meshes.make(tuple(used.values()), tuple(used)),
        microbatches=microbatches * accumulate,
        schedule=schedule,
        fully_sharded=fsdp,
        recompute=None if _machine.on_accelerator() else False,
        all_reduce=all_reduce,
        uplink=uplink,
        activations=activations,
        activation_gradients=activation_gradients,
        loss=loss,
        batch=batch,
        gather_once=gather_once,
        gradient_norm=not isinstance(model, parallel.Layered),
    )


@declare.strategy("Automatic mesh")
def auto(
    loss: Callable, optimizer: _Optimizer, model: Any, workers: int, batch: Tree, accumulate: int = 1
) -> Algorithm:
    """The mesh with the shortest predicted step among those that fit; `accumulate` is that of `mesh`."""
    choice = chosen(loss, optimizer, model, workers, batch, accumulate)
    if choice is None:
        raise ValueError(f"compare(auto): the model is too large for the memory of the devices. {_choosing.fix(None)}.")
    return mesh(loss, optimizer, model, workers, batch, accumulate=accumulate, **choice.options())


def chosen(
    loss: Callable, optimizer: _Optimizer, model: Any, workers: int, batch: Tree, accumulate: int = 1
) -> _choosing.Choice | None:
    """The values of `mesh` that `auto` takes; None if no plan fits."""
    make = functools.partial(mesh, loss, optimizer, model, workers, batch, accumulate=accumulate)
    return _choosing.fastest(make, loss, optimizer, model, batch, devices=workers, accumulate=accumulate)


def _is_bound_by_latency(model: Any) -> bool:
    """Between the CPUs of several processes, each collective takes about a millisecond, and XLA merges no gathers."""
    if _processes.count() == 1 or _machine.on_accelerator():
        return False
    return tree.nbytes([jax.eval_shape(model.init, jax.random.key(0)), getattr(model, "frozen", ())]) < _SMALL


def _sizes(name: str, devices: int, data: int | None, **others: int) -> dict[str, int]:
    """The sizes of the axis "data" and of some others, which together take all devices."""
    for axis, size in (others if data is None else others | {"data": data}).items():
        _validate.at_least_one(name, axis, size, "it is the number of devices along that axis of the mesh")
    sizes = {"data": data or max(devices // math.prod(others.values()), 1)} | others
    if (needed := math.prod(sizes.values())) != devices:
        raise ValueError(
            f"compare({name}): the sizes of the mesh axes multiply to {needed} devices, and there are {devices}. Give "
            f"devices={needed}, or change the sizes of the axes."
        )
    return sizes
