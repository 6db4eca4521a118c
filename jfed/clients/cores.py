"""Trains clients on all cores of one CPU device, which methods do if no client map is given.

Notation: C clients in the cohort, n cores.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jfed import messages, tree
from jfed._base import _origins, _validate
from jfed._cpu import _cores
from jfed._distributed import _processes
from jfed._host import _machine
from jfed.clients._choice import schedules, suitable
from jfed.clients.lanes import lanes, map_of
from jfed.clients.sharded import assign
from jfed.core import ClientMap, ClientWork, Cohort, Tree


class WithStates(NamedTuple):
    """What clients share, and the states of all clients; each client reads its own row."""

    shared: Tree
    states: Tree  # leaves [C, ...]


@_origins.recorded
def on_cores(inner: ClientMap, cores: int) -> ClientMap:
    """Assigns clients to the cores of one CPU device, and runs a client map on each.

    XLA computes the small operations of a program one after another, however many cores there are. Here clients on
    different cores train at the same time, without a mesh: `algorithm.round`, `run.scan_rounds`, `run.iterate` and
    `run.stream` run each core's clients as a program of its own. Clients are assigned as in `sharded`.

    In a function that you compile or vectorise yourself, on accelerators, and if clients call back to the host, the
    cores' clients train one core after another, with the same result.

    Each core runs the client map `inner`, such as `lanes(1)`. The order of additions depends on the number of `cores`,
    and so do the last bits of the result.
    """
    _validate.at_least_one("on_cores", "cores", cores, "os.cpu_count() is usual")

    def map_fn(work: ClientWork, shared: Tree, clients: Cohort) -> tuple[Tree, Tree]:
        n = min(cores, clients.ids.shape[0])
        # A client reads its state where it lies: moving it would take longer than training on a few batches.
        given = WithStates(shared, clients.state)
        assigned, slot = assign(clients._replace(state=jnp.arange(clients.ids.shape[0])), n)
        parts = jax.tree.map(lambda x: x.reshape(n, -1, *x.shape[1:]), assigned)
        kept, added = _cores.side_by_side(lambda given, part: inner(_in_place(work), given, part), given, parts)
        kept = jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), kept)
        return tree.take(kept, slot), tree.total(added)

    return map_fn


def _in_place(work: ClientWork) -> ClientWork:
    """The same work for clients whose `state` is the place of their state."""

    def of(function: Callable) -> Callable:
        def found(given: WithStates, client: Cohort, *rest: Any) -> Tree:
            state = jax.tree.map(lambda x: lax.dynamic_index_in_dim(x, client.state, keepdims=False), given.states)
            return function(given.shared, client._replace(state=state), *rest)

        return found

    return ClientWork(work.steps, of(work.start), of(work.step), of(work.finish))


def by_default() -> ClientMap:
    """The client map of methods that are given none, which suits the model and the machine.

    | | |
    |---|---|
    | several CPU devices, cohorts of tiny models on a CPU | `lanes(16)` |
    | one CPU device | `on_cores(lanes(width), cores)`, with one lane except for small models |
    | one core, or several processes on CPUs | `lanes(width)` |
    | accelerators | `waves(width)` or `lanes(width)`, by the model, the clients' sizes and the device |

    It prints the last three once to stderr. Give that as `client_map` to get the same bits on another machine. If
    it uses one of several accelerators, it also prints how to use all.
    """

    def map_fn(work: ClientWork, shared: Tree, clients: Cohort) -> tuple[Tree, Tree]:
        if _machine.on_accelerator():
            schedule = schedules(work, shared, clients)[0]
            _say(f"Clients train {schedule.width} at a time", f"clients.{schedule}")
            meshes = _meshes_of((shared, clients))
            if any(map(_machine.is_beside_accelerators, meshes)):
                _say_how_to_leave_the_cpu()
            elif jax.local_device_count() > 1 and clients.ids.shape[0] > 1 and not meshes:
                _say_how_to_use(_processes.device_count())
            return map_of(schedule)(work, shared, clients)
        usable = _processes.cores() if _processes.count() == 1 else 1
        cores, width = suitable(work, shared, clients, usable)
        if jax.local_device_count() > 1:
            cores, width = 1, 16
        client_map = lanes(width) if cores == 1 else on_cores(lanes(width), cores)
        words, choice = f"Clients train {width} at a time", f"clients.lanes({width})"
        if cores > 1:
            _say(f"{words} on each of {cores} cores", f"clients.on_cores({choice}, {cores})")
        elif width != 16:
            _say(words, choice)
        return client_map(work, shared, clients)

    return map_fn


def _meshes_of(arrays: Tree) -> list[jax.sharding.AbstractMesh]:
    """The meshes on which the program that is being traced runs, whose devices its caller has chosen."""
    meshes = [jax.sharding.get_abstract_mesh(), *(jax.typeof(x).sharding.mesh for x in jax.tree.leaves(arrays))]
    return [mesh for mesh in meshes if not mesh.empty]


@functools.cache
def _say_how_to_leave_the_cpu() -> None:
    messages.note(
        "The model or the data are on virtual CPU devices, so clients train on the CPU. To train on the accelerator, "
        "pass copies made with jax.device_get."
    )


@functools.cache
def _say_how_to_use(devices: int) -> None:
    if jax.process_index() == 0:
        all_devices = 'client_map=jfed.clients.sharded(jfed.mesh.make(), jfed.clients.lanes("auto"))'
        messages.note(f"Clients train on 1 of {devices} accelerators. To use all of them, pass {all_devices}")


@functools.cache
def _say(words: str, choice: str) -> None:
    if jax.process_index() == 0:
        messages.note(
            f"{words}, which suits this model and machine. This affects only speed and memory; to make the same choice "
            f"yourself, pass client_map={choice}."
        )
