"""Places the states of clients: on the device, sharded over devices, on the host, or on disk.

A client's state is what a federated method and its uplink remember of it, such as SCAFFOLD's control variate, a
personal model or the error of a compressor.

Notation: N clients in the population.
"""

import functools
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn
from jax.sharding import Mesh, NamedSharding, PartitionSpec, Sharding

from jfed import mesh, messages, tree
from jfed._base import _validate
from jfed._distributed import _closures, _explicit, _processes
from jfed._host import _machine
from jfed._jax import bodies, programs
from jfed._storage import _files, _offload
from jfed._storage._offload.saving import Fetched
from jfed._training import _optimizer
from jfed.core import Algorithm, Population, Sampler, Tree
from jfed.run.rounds import sampled_round

PLACES = ("device", "sharded", "host", "disk", "auto")

_NOTABLE = 2**26  # bytes of an array that is worth a warning if it cannot be sharded


@_explicit.on_given_mesh
def init(algorithm: Algorithm, params: Tree, *, client_state: str = "device") -> Tree:
    """Makes the first state of a method, with the states of its clients where they fit.

    | `client_state` | the states of all clients are | a device holds |
    |---|---|---|
    | `"device"` | arrays, as from `algorithm.init(params)` | all of them |
    | `"sharded"` | split over the mesh of `params`, or else over all devices | its share |
    | `"host"` | in the host's memory | those of the cohort |
    | `"disk"`, `"disk:FOLDER"` | files below that folder, by default jfed's cache | those of the cohort |
    | `"auto"`, `"auto:FOLDER"` | in the first of these places that has room | |

    On the host and on disk, a client takes space from its first round on, and files are removed with the state. Run
    such a state by `step`, `scan_rounds`, `iterate` or `stream`, outside `jax.jit`. `algorithm.params` and `personal`,
    `evaluate_clients`, `evaluate_adapted` and `jfed.checkpoint` take it too. Of its leaves, `x[i]` reads one client.

    Results do not depend on the place, up to rounding. What a server or a peer of `jfed.gossip` keeps is not moved.

    With `"auto"`, states may take half of an accelerator's free memory, or a third of the host's. `"sharded"` splits
    each array along its first axis that is a multiple of the number of devices. Beside `parallel.split_model`, a state
    is split like its parameter in every place, and `"sharded"` also splits the clients.

    `"host"` and `"disk"` serve one process. They refuse FedMatch, which reads the states of clients outside its cohort.
    `copy.deepcopy` of such a state shares its rows, and trains independently. Checkpoints write a few clients at a
    time, except if you call `checkpoint.save` on a state that is on the device. They share the files on disk by hard
    links, where the file system has these. Jobs may share a FOLDER; each removes only the files that killed jobs of its
    own machine have left there. Delete other folders `jfed-client-state-*` yourself once no job runs.

    Args:
      algorithm: the method.
      params: the initial model.
      client_state: see above.

    Returns:
      The state, with the structure, shapes and values of `algorithm.init(params)`.

    >>> import optax
    >>> from jfed import algorithms, local
    >>> work = local.sgd(lambda w, x, key: (x @ w) ** 2, optax.sgd(0.1), batch_size=2)
    >>> init(algorithms.scaffold(work, num_clients=10**6), jnp.zeros(10**5), client_state="host").memory
    Offloaded(float32[1000000, 100000] on the host)
    """
    _validate.parts("init", algorithm=algorithm)
    place, folder = parsed("init", client_state)
    if place == "auto":
        shapes = jax.eval_shape(algorithm.init, params)
        place = fitting(shapes, mesh.of(params))
        if place != "device" and _processes.count() == 1:
            _say(place, tree.nbytes(of_clients(shapes)))
    if place == "device":
        return algorithm.init(params)
    leaves, shapes = _without_repeats(algorithm.init, params)
    whole = jax.tree.leaves(shapes)
    for group in _groups(shapes):
        arrays, count = [leaves[i] for i in group], whole[group[0]].shape[0]
        if place == "sharded":
            moved = [_sharded(x, count, mesh.of((x, params)) or mesh.make()) for x in arrays]
        else:
            files = _offload.Folder(folder or _machine.cache_folder()) if place == "disk" else None
            moved = _offload.offloaded(arrays, count, files).leaves()
        for i, x in zip(group, moved, strict=True):
            leaves[i] = x
    return jax.tree.unflatten(jax.tree.structure(shapes), leaves)


def parsed(where: str, client_state: Any) -> tuple[str, Path | None]:
    """Checks the value of `client_state`, and returns one of `PLACES` and the folder that it names."""
    place, _, folder = str(client_state).partition(":")
    if place not in PLACES or (folder and place not in ("disk", "auto")):
        raise ValueError(
            f"{where}(client_state={client_state!r}): this is not a place where client states can be stored. Use one "
            f"of {', '.join(PLACES)}, or disk:FOLDER with the path of a folder."
        )
    if place in ("host", "disk") and _processes.count() > 1:
        raise ValueError(
            f"{where}(client_state={place!r}): this placement works only in a single process. With several processes, "
            "use client_state='sharded'."
        )
    return place, _files.located(folder) if folder else None


def fitting(state: Tree, home: Mesh | None = None) -> str:
    """The fastest place that has room for the client states among the shapes of a state.

    They may take half of an accelerator's free memory, or a third of the host's memory, which all CPU devices and
    all processes there share.
    `home` is the mesh of the model, if it has one; each of its devices would hold a copy.
    """
    leaves, devices = of_clients(state), _processes.device_count() if home is None else home.size
    needed, of_host = tree.nbytes(leaves), _processes.memory() / 3
    if jax.default_backend() == "cpu":
        devices = 1 if home is None else devices  # further CPU devices bring no memory
        of_device = of_host / devices
    else:
        of_device = _machine.free_memory() / 2
    share = sum(tree.nbytes(x) / (1 if _axis(x.shape, devices) is None else devices) for x in leaves)
    if _processes.count() > 1:  # they must agree, whatever memory each has free
        return "sharded"
    if needed <= of_device:
        return "device"
    return "sharded" if share <= of_device else "host" if needed <= of_host else "disk"


@functools.cache
def _say(place: str, needed: int) -> None:
    messages.note(
        f"jfed has chosen client_state={place!r}, since the states of all clients take {needed / 1000000000.0:.3g} GB, "
        "too much for one device"
    )


def on_device(algorithm: Algorithm, sampler: Sampler, population: Population, state: Tree) -> tuple[Callable, tuple]:
    """The program that a device runs in a round, for a compiler to estimate its memory.

    Args:
      algorithm: the method.
      sampler: draws its cohorts.
      population: the clients, or their shapes.
      state: from `init`, or the shapes of one on the device.

    Returns:
      A function and its arguments, of which only shapes matter. A recorded run donates the first.
    """
    given = state, population, jax.random.key(0), jnp.int32(0)
    if _offload.holds(state):
        return _offload.program(sampled_round, (algorithm, sampler), *given)
    return functools.partial(sampled_round, algorithm, sampler), given


def of_clients(state: Tree) -> list[Any]:
    """The leaves of a state that `init` places."""
    leaves = jax.tree.leaves(state)
    return [leaves[i] for group in _groups(state) for i in group]


def to_save(state: Tree) -> Tree:
    """A state of which `checkpoint.save` fetches a few clients at a time, instead of copying all to the host."""
    leaves, structure = jax.tree.flatten(state)
    for group in _groups(state) if _processes.count() == 1 else ():
        arrays = [leaves[i] for i in group]
        if all(isinstance(x, jax.Array) for x in arrays):
            for i, x in zip(group, Fetched.of(arrays).leaves(), strict=True):
                leaves[i] = x
    return jax.tree.unflatten(structure, leaves)


def _groups(state: Tree) -> list[list[int]]:
    """The positions among all leaves of the client states, for each federated method in a state that has any.

    Single numbers of each client are left out: they are small, and servers such as AFL's read them all.
    """
    from jfed.algorithms import FederatedState  # imported here, so that programs without a server start sooner

    leaves, structure = jax.tree.flatten(state)

    def is_large(i: int) -> bool:
        x = leaves[i]
        return len(getattr(x, "shape", ())) > 1 and x.size > 0 and not jnp.issubdtype(x.dtype, jax.dtypes.extended)

    methods = _optimizer.nodes(jax.tree.unflatten(structure, range(len(leaves))), FederatedState)
    groups: dict[tuple[int, int], list[int]] = {}
    for number, method in enumerate(methods):
        for i in filter(is_large, jax.tree.leaves((method.uplink, method.memory))):
            groups.setdefault((number, leaves[i].shape[0]), []).append(i)
    return list(groups.values())


def _without_repeats(init_fn: Callable[[Tree], Tree], params: Tree) -> tuple[list[Any], Tree]:
    """The leaves of the first state, and its shapes; a client state that is the same for all has a single row."""
    program, shapes = jax.make_jaxpr(init_fn, return_shape=True)(params)
    moved = {i for group in _groups(shapes) for i in group}
    if not moved:
        return jax.tree.leaves(init_fn(params)), shapes
    return [jnp.asarray(x) for x in _with_single_rows(program, jax.tree.leaves(params), moved)], shapes


def _with_single_rows(program: ClosedJaxpr, values: list, moved: set[int]) -> list:
    """Evaluates a program; the results at the positions `moved` get one row if they only repeat it."""
    results = program.jaxpr.outvars
    needed_whole = {id(v) for eqn in program.jaxpr.eqns for v in eqn.invars}
    needed_whole |= {id(v) for i, v in enumerate(results) if i not in moved}

    def rule(eqn: JaxprEqn, operands: list) -> list:
        single = {i for i, v in enumerate(eqn.outvars) if id(v) not in needed_whole}
        if single and eqn.primitive.name == "broadcast_in_dim":
            shape, axes = eqn.params["shape"], eqn.params["broadcast_dimensions"]
            if shape and 0 not in axes:
                return [jax.lax.broadcast_in_dim(operands[0], (1, *shape[1:]), axes)]
        if single and isinstance(call := bodies.of(eqn), bodies.Once):
            body, places = call.body, call.result_shardings if isinstance(call, bodies.Call) else ()
            if not any(isinstance(x, Sharding) for x in places):
                return _with_single_rows(body, operands, single)
            if all(isinstance(x, NamedSharding) for x in places):  # as in a split model
                single = {i for i in single if not any(places[i].spec[:1])}
                return jax.jit(lambda *x: _with_single_rows(body, list(x), single), out_shardings=list(places))(
                    *operands
                )
        return programs.bound(eqn, operands)

    return programs.run(program, *values, rule=rule)


def _sharded(rows: jax.Array, count: int, devices: Mesh) -> Any:
    """Makes an array [N, ...] of which each device has a part, without ever making it whole."""
    shape = count, *rows.shape[1:]
    if _closures.is_split(rows) and len(rows) == 1:  # by a split model, whose axes it keeps
        own = rows.sharding.spec[1:]  # type: ignore[attr-defined]
        free = tuple(name for name in devices.axis_names if name not in jax.tree.leaves(list(own)))
        fits = count % math.prod(devices.shape[name] for name in free) == 0
        return _repeating(shape, NamedSharding(devices, PartitionSpec(free if fits else None, *own)))(rows)
    axis = _axis(shape, devices.size)
    if axis is None and count * tree.nbytes(rows[:1]) > _NOTABLE:
        messages.warn(
            messages.SlowOrLarge,
            f"run.init: an array of client states with shape {list(shape)} cannot be sharded, since none of its "
            f"dimensions is a multiple of the {devices.size} devices, so every device stores a full copy",
            f"Use a number of clients that is a multiple of {devices.size}, or, in a single process, "
            "client_state='host'",
        )
    spec = PartitionSpec() if axis is None else PartitionSpec(*[None] * axis, devices.axis_names)
    return _repeating(shape, NamedSharding(devices, spec))(mesh.onto(rows, devices))


def _axis(shape: tuple[int, ...], devices: int) -> int | None:
    """The first axis that splits into equal parts for the devices."""
    return next((axis for axis, size in enumerate(shape) if size % devices == 0), None)


@functools.lru_cache(256)
def _repeating(shape: tuple[int, ...], sharding: NamedSharding) -> Callable:
    return jax.jit(lambda rows: jnp.broadcast_to(rows, shape), out_shardings=sharding)
