"""Client maps over the devices of a mesh, which may span processes.

    sharded       assigns clients to devices inside the compiled program; every device sees all examples
    preassigned   runs clients that `deal_on_host` assigned beforehand; a device holds its own clients' examples only
    stationary    runs each client on the device that holds its state

Clients are assigned by list scheduling, longest first (Graham 1969).

Notation: C clients in the cohort, N clients in the population, n devices.
"""

import dataclasses
import heapq
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jfed import mesh as meshes
from jfed import tree
from jfed._base import _origins
from jfed._distributed import _closures, _explicit, _processes
from jfed._programs import _nan
from jfed.core import ClientMap, ClientWork, Cohort, Tree


@_origins.recorded
def sharded(mesh: Mesh, inner: ClientMap, *, axis: str = "clients") -> ClientMap:
    """Assigns clients to the devices along one mesh axis and adds up their results with one `psum`.

    Each client goes to the device with the fewest local steps so far, as long as that has had no more than twice its
    share of clients. The busiest device then does at most a third more than the least possible, and within 3 % for 200
    heavy-tailed clients. `shared` is the same on every device: a state or population put there beforehand, with
    `jfed.mesh.replicate`, is not copied, nor a program compiled, again.

    Other axes of the mesh are the compiler's: the devices that share a place along `axis` train a client
    together, each on its part of whatever is split over them (`jfed.parallel.split_model`).

    `mesh`, from `jfed.mesh.make`, may span processes. Each device runs the client map `inner`, such as `lanes(16)`.
    """
    n, mesh = meshes.devices_along("sharded", mesh, axis), _explicit.automatic(mesh)

    def map_fn(work: ClientWork, shared: Tree, clients: Cohort) -> tuple[Tree, Tree]:
        assigned, slot = assign(clients, n)
        kept, added = _in_blocks(inner, mesh, axis, handles=(axis,))(work, shared, assigned)
        around = jax.sharding.get_abstract_mesh()
        if around.manual_axes and len(around.auto_axes) > 1:  # XLA aborts there if it gathers from split rows
            kept = lax.with_sharding_constraint(kept, P())
        return tree.take(kept, slot), added

    return _explicit.on_given_mesh(map_fn)


def over_devices(client_map: ClientMap) -> tuple[ClientMap, Callable[[Tree], Tree]]:
    """Assigns clients to all devices; each device runs `client_map`.

    Returns `(client_map, place)`: the client map over all devices, and a function that copies a tree to each device.
    Apply `place` to state, key and population before the first round. With a single device, both change nothing.
    """
    if _processes.device_count() == 1:
        return client_map, lambda tree: tree
    devices = meshes.make()
    return sharded(devices, client_map), lambda tree: meshes.replicate(tree, devices)


@_origins.recorded
def preassigned(mesh: Mesh, inner: ClientMap, *, axis: str = "clients") -> ClientMap:
    """Runs clients that the host has assigned to devices, as `jfed.run.stream` does, and adds up their results.

    Slots and rows lie in the order of devices: the first n-th of the cohort's slots, and of the rows of
    its examples, are the first device's, and so on; empty slots make all shares equal in length. `start`
    counts from the first row of all, as in any cohort. `kept` stays where it was made, in the order given.

    A client whose rows are not on its device weighs NaN: `federated` drops it and counts it under
    `"dropped"`. A cohort whose slots or rows are no multiple of the devices is an error.

    Arguments are those of `sharded`.
    """
    n, mesh = meshes.devices_along("preassigned", mesh, axis), _explicit.automatic(mesh)

    def map_fn(work: ClientWork, shared: Tree, clients: Cohort) -> tuple[Tree, Tree]:
        slots = clients.ids.shape[0]
        rows = [leaf.shape[0] for leaf in jax.tree.leaves(shared.examples)]
        if slots % n or any(count % n for count in rows):
            raise ValueError(
                f"preassigned(mesh of {n} devices): the {slots} clients of the cohort and their examples were not "
                "assigned to the devices in advance. Run the method with run.stream(..., mesh=mesh), or use "
                "clients.sharded if the data are already on the device."
            )

        def of_this_device(work: ClientWork, shared: Tree, clients: Cohort) -> tuple[Tree, Tree]:
            block = rows[0] // n if rows else 0
            start = clients.start - lax.axis_index(axis) * block
            here = (clients.size == 0) | ((start >= 0) & (start + clients.size <= block))
            clients = clients._replace(
                start=jnp.where(here & (clients.size > 0), start, 0), weight=_nan.where(here, clients.weight, jnp.nan)
            )
            return inner(work, shared, clients)

        specs = jax.tree.map(lambda _: P(), shared)._replace(examples=P(axis))
        handles = (axis,) if _closures.lie_on(mesh) else None  # else each device would gather the frozen model
        return _in_blocks(of_this_device, mesh, axis, specs=specs, handles=handles)(work, shared, clients)

    return _explicit.on_given_mesh(map_fn)


@_origins.recorded
def stationary(mesh: Mesh, inner: ClientMap, *, axis: str = "clients") -> ClientMap:
    """Runs equal blocks of the cohort on the devices, in order, and adds up their results with one `psum`.

    `sharded` assigns clients to devices anew each round and moves their state with them. Here they stay, like
    peers that train their own models; examples are on every device. The cohort must be a multiple of the devices.

    Arguments are those of `sharded`.
    """
    n, mesh = meshes.devices_along("stationary", mesh, axis), _explicit.automatic(mesh)

    def map_fn(work: ClientWork, shared: Tree, clients: Cohort) -> tuple[Tree, Tree]:
        slots = clients.ids.shape[0]
        if slots % n:
            raise ValueError(
                f"stationary(mesh of {n} devices): a cohort of {slots} clients cannot be divided evenly among the "
                f"devices. Use a cohort size that is a multiple of {n}, or use clients.sharded."
            )
        return _in_blocks(inner, mesh, axis)(work, shared, clients)

    return _explicit.on_given_mesh(map_fn)


def _in_blocks(
    inner: ClientMap, mesh: Mesh, axis: str, *, specs: Tree | None = None, handles: tuple[str, ...] | None = None
) -> ClientMap:
    """Runs `inner` on each device for its block of the cohort, which is split along `axis`.

    `specs` shard `shared`, by default not at all. `handles` are the axes not left to the compiler, by default all.
    """
    specs = P() if specs is None else specs

    def map_fn(work: ClientWork, shared: Tree, clients: Cohort) -> tuple[Tree, Tree]:
        def on_each_device(shared: Tree, clients: Cohort) -> tuple[Tree, Tree]:
            kept, added = inner(work, shared, clients)
            return kept, lax.psum(added, axis)

        mapped = meshes._summing_map(on_each_device, mesh, handles, in_specs=(specs, P(axis)), out_specs=(P(axis), P()))
        return mapped(shared, clients)

    return map_fn


def assign(clients: Cohort, devices: int) -> tuple[Cohort, jax.Array]:
    """Assigns clients to devices as `deal` does.

    Returns the slots of all devices, each with a client or absent, and the slot [C] of each client.
    """
    count = clients.ids.shape[0]
    slots = min(2 * -(-count // devices), count)  # of a device
    slot = deal(clients.steps, devices, slots)
    # A slot without a client is an absent client: no steps, no weight.
    place = jnp.full(devices * slots, count, jnp.int32).at[slot].set(jnp.arange(count, dtype=jnp.int32))
    assigned = tree.take(clients, place)
    steps, weight = jnp.where(place < count, assigned.steps, 0), jnp.where(place < count, assigned.weight, 0.0)
    drawn = dataclasses.replace(clients.drawn, usual_clients=-(-count // devices))
    return assigned._replace(steps=steps, weight=weight, drawn=drawn), slot


def deal(steps: jax.Array, devices: int, slots: int) -> jax.Array:
    """Assigns clients to devices, longest first, each to the one with the fewest steps so far; 0 steps count as 1.

    Maps local steps [C] to slots [C], both int32; device d has the slots `d * slots + [0, slots)`. `devices` must be at
    least 1, and `devices * slots` at least C.

    >>> print(deal(jnp.array([1, 9, 4, 4]), devices=2, slots=3))
    [5 0 3 4]
    """
    queue = jnp.argsort(steps, descending=True, stable=True)

    def give(so_far: tuple, client_steps: jax.Array) -> tuple[tuple, jax.Array]:
        load, taken = so_far
        device = jnp.argmin(jnp.where(taken < slots, load, jnp.iinfo(jnp.int32).max))
        slot = device * slots + taken[device]
        return (load.at[device].add(jnp.maximum(client_steps, 1)), taken.at[device].add(1)), slot.astype(jnp.int32)

    nothing = jnp.zeros(devices, jnp.int32)
    _, slot = lax.scan(give, (nothing, nothing), steps[queue])
    return jnp.zeros_like(slot).at[queue].set(slot)


def deal_on_host(
    steps: np.ndarray, ids: np.ndarray, size: np.ndarray, *, devices: int, slots: int, capacity: int
) -> np.ndarray:
    """Assigns a cohort to devices on the host: the longest client left goes to the least loaded device.

    A device with `slots` clients gets no more; nor does one whose rows would pass `capacity`, as long as
    another has room.

    Args:
      steps: [C] local steps.
      ids: [C] clients; one outside [0, N) is an empty slot and is not assigned.
      size: [N] rows of every client; a client assigned twice to a device has its rows there once.
      devices: n.
      slots: clients a device may get; at least C / n.
      capacity: rows a device has room for.

    Returns:
      [n, slots] places in the cohort; C where a slot stays empty.

    >>> size = np.ones(5, np.int32)
    >>> print(deal_on_host(np.array([1, 9, 2, 3, 4]), np.arange(5), size, devices=2, slots=4, capacity=4))
    [[1 0 5 5]
     [4 3 2 5]]
    """
    count = ids.shape[0]
    assigned = np.full((devices, slots), count)
    taken, rows = [0] * devices, [0] * devices
    held: list[set[int]] = [set() for _ in range(devices)]
    waiting = [(0, d) for d in range(devices)]  # steps to do, device: a heap of those that have a free slot
    for place in np.argsort(-steps, kind="stable").tolist():
        client = int(ids[place])
        if not 0 <= client < size.shape[0]:
            continue
        full = []
        while waiting:
            load, d = heapq.heappop(waiting)
            if client in held[d] or rows[d] + int(size[client]) <= capacity:
                break
            full.append((load, d))
        else:  # no device has room: take the least loaded; the caller reports it
            load, d = full.pop(0)
        assigned[d, taken[d]] = place
        taken[d] += 1
        rows[d] += 0 if client in held[d] else int(size[client])
        held[d].add(client)
        if taken[d] < slots:
            full.append((load + int(steps[place]), d))
        for entry in full:
            heapq.heappush(waiting, entry)
    return assigned
