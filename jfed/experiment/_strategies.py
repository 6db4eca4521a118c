"""The strategies of training on several devices, as methods that a comparison can name.

Each returns an `Algorithm` of `jfed.parallel` whose round is one step on a batch, unless it declares a `Pace`. The
workload supplies `workers`, their number, `mesh`, which has them along the axis "data", and `batch`, the shapes of a
step's batch.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import Mesh

from jfed import _marks, _validate, availability, collectives, declare, parallel
from jfed import mesh as meshes
from jfed.core import Algorithm, ClientWork, Tree
from jfed.parallel.server.arrivals import simulated

__all__ = ["all_to_all", "asynchronous", "diloco", "fsdp", "parameter_server", "pipeline", "ring", "single", "tensor"]

SIZES = {"batch_size": 64, "local_steps": 10}
"""The usual examples in a step, and steps in a round."""

_SCHEDULES = ("naive", "gpipe", "one_f_one_b", "one_f_one_b_lockstep", "zb_h1")


class Pace(NamedTuple):
    """How the round of a strategy differs from one step on its devices."""

    steps: int = 1  # on as many batches
    is_simulated_server: bool = False  # one device computes for all workers, which exchange models with a server


def pace_of(algorithm: Algorithm) -> Pace:
    """The pace that a strategy declares."""
    return _marks.of(algorithm.round).pace or Pace()


def _steps_of(work: ClientWork) -> int:
    """The optimizer steps in a round of a comparison."""
    with jax.ensure_compile_time_eval():
        return int(work.steps(jnp.int32(1)))


def _strategy(name: str, paper: str = "", **usual: Any) -> Callable:
    return declare.method(name, paper=paper, usual={"devices": "all"} | SIZES | usual, clients="all")


def _optimizer_of(work: ClientWork) -> optax.GradientTransformation:
    optimizers = []

    def read(gradient: Callable, optimizer: optax.GradientTransformation) -> tuple:
        optimizers.append(optimizer)
        return gradient, optimizer

    assert work.remake is not None  # the comparison has made it
    work.remake(read)
    return optimizers[0]


def _data_parallel(work: ClientWork, loss: Callable, mesh: Mesh, all_reduce: Callable, uplink: Any) -> Algorithm:
    options = {"workers": mesh, "all_reduce": all_reduce, "uplink": uplink, "separate": True}
    return parallel.data_parallel(loss, _optimizer_of(work), **options)


def _on_mesh(work: ClientWork, model: Any, axis: str, workers: int, **options: Any) -> Algorithm:
    mesh = meshes.make((workers,), (axis,))
    return parallel.on_mesh(model, _optimizer_of(work), mesh=mesh, recompute=False, **options)


@_strategy("One device")
def single(work: ClientWork, model: Any, loss: Callable, batch: Tree, microbatches: int = 1) -> Algorithm:
    """One device computes the whole batch, or its microbatches one after another as a pipeline would."""
    if microbatches != 1:
        return _on_mesh(work, model, "data", 1, loss=loss, batch=batch, microbatches=microbatches)
    return _data_parallel(work, loss, meshes.make((1,), ("data",)), jax.lax.psum, None)


@_strategy("All-to-all")
def all_to_all(work: ClientWork, loss: Callable, mesh: Mesh, uplink: Any = None) -> Algorithm:
    """Data parallelism in which each device sends its gradient to all others."""
    return _data_parallel(work, loss, mesh, collectives.one_shot_all_reduce, uplink)


@_strategy("Ring all-reduce", "Patarasuk and Yuan 2009, doi:10.1016/j.jpdc.2008.09.002")
def ring(work: ClientWork, loss: Callable, mesh: Mesh, uplink: Any = None) -> Algorithm:
    """Data parallelism in which each device sends to its neighbour."""
    return _data_parallel(work, loss, mesh, collectives.ring_all_reduce, uplink)


@_strategy("Parameter server", "Li et al. 2014, OSDI")
def parameter_server(work: ClientWork, loss: Callable, mesh: Mesh, uplink: Any = None) -> Algorithm:
    """Data parallelism in which the first device adds up the gradients of all."""
    return _data_parallel(work, loss, mesh, collectives.parameter_server_all_reduce, uplink)


@_strategy("Asynchronous parameter server", "Dean et al. 2012, NeurIPS")
def asynchronous(work: ClientWork, loss: Callable, workers: int, buffer: int = 1) -> Algorithm:
    """The server steps by every `buffer` gradients as they arrive from simulated workers of random speeds."""
    arrivals = simulated(availability.exponential(1.0))
    options: dict[str, Any] = {"arrivals": arrivals, "batch": lambda examples, key, worker: examples, "buffer": buffer}
    method = parallel.asynchronous(loss, _optimizer_of(work), workers=workers, **options)

    def step_fn(state: Tree, batch: Tree, key: jax.Array) -> tuple[Tree, dict]:
        shares = jax.tree.map(lambda x: x.reshape(workers, -1, *x.shape[1:]), batch)
        state, metrics = jax.lax.scan(lambda state, share: method.round(state, share, key), state, shares)
        return state, {"loss": jnp.mean(metrics["loss"])}

    return method._replace(round=_marks.add(step_fn, pace=Pace(is_simulated_server=True)))


@_strategy("FSDP", "Rajbhandari et al. 2020, arXiv:1910.02054")
def fsdp(work: ClientWork, model: Any, loss: Callable, workers: int, batch: Tree) -> Algorithm:
    """Data parallelism in which each device keeps a share of the parameters and of the optimizer's state."""
    return _on_mesh(work, model, "data", workers, loss=loss, batch=batch, fully_sharded=True)


@_strategy("Tensor parallelism", "Shoeybi et al. 2019, arXiv:1909.08053")
def tensor(work: ClientWork, model: Any, loss: Callable, workers: int, batch: Tree) -> Algorithm:
    """Each device computes a share of every dense layer."""
    return _on_mesh(work, model, "tensor", workers, loss=loss, batch=batch)


@_strategy("Pipeline", "Narayanan et al. 2019, doi:10.1145/3341301.3359646", microbatches=8)
def pipeline(
    work: ClientWork,
    model: Any,
    loss: Callable,
    workers: int,
    batch: Tree,
    microbatches: int,
    schedule: str = "one_f_one_b",
) -> Algorithm:
    """Each device computes some layers, through which the microbatches pass."""
    if schedule not in _SCHEDULES:
        raise ValueError(f"pipeline(schedule={_validate.shown(schedule)}): choose among {', '.join(_SCHEDULES)}.")
    options = {"microbatches": microbatches, "schedule": getattr(parallel.schedules, schedule)}
    return _on_mesh(work, model, "pipe", workers, loss=loss, batch=batch, **options)


@_strategy("DiLoCo", "Douillard et al. 2023, arXiv:2311.08105")
def diloco(work: ClientWork, loss: Callable, mesh: Mesh, uplink: Any = None) -> Algorithm:
    """Each device trains alone for a round, and an outer optimizer then steps by their mean change."""
    options: dict[str, Any] = {"steps": _steps_of(work), "all_reduce": collectives.ring_all_reduce, "uplink": uplink}
    method = parallel.diloco(loss, inner=_optimizer_of(work), workers=mesh, **options)
    _marks.add(method.round, pace=Pace(steps=options["steps"]))
    return method
