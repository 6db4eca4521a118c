"""Makes device meshes and places arrays on them.

Meshes from this module have automatic axes. Functions of jfed also take those of `jax.make_mesh`, whose axes are
explicit by default.

A loss still runs on automatic or manual axes then, so it needs no `out_sharding`. A loss that has one, or closes over
arrays that were made under `jax.set_mesh`, keeps its explicit types, with which JAX refuses some methods.

To train inside a `shard_map` of your own, make the method inside it: it then uses the axes that your `shard_map` has
left. Inside your map, `on_mesh` takes only a `Layered` model. If the map leaves no axis free,
call the method outside it, or under `jax.vmap`.

Rounds take arrays that are split over an explicit axis. A client map or a mixer that you call yourself does not; call
it under `jax.sharding.auto_axes`.
"""

import collections
import functools
import math
import os
import re
from collections.abc import Callable, Iterator, Sequence

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from jfed._base import _axis, _marks, _validate
from jfed._distributed import _explicit, _processes, _virtual
from jfed._host import _machine
from jfed._jax import compatibility
from jfed.core import Tree
from jfed.tree import OffDevice


def make(shape: Sequence[int] | None = None, names: Sequence[str] = ("clients",)) -> Mesh:
    """Makes a mesh over the devices of all processes.

    `shape` counts the devices along each axis, and `names` has one name per axis. By default all devices lie along one.
    The slow links between GPU nodes or TPU slices lie along the first axes, so name last those that send most.

    If `shape` needs more accelerators than there are, the mesh takes the virtual devices of `use_cores`, and a note
    says so. Without a `shape` it always takes the accelerators.

    >>> make((1,)).axis_names
    ('clients',)
    """
    if shape is None and _processes.device_count() == 1 and tuple(names) != ("clients",):  # who need no second device
        _virtual.say_that_nothing_is_sent()
    if shape is None and len(names) != 1:
        raise ValueError(
            f"make(names={tuple(names)}): without shape, the mesh has exactly one axis and needs one name. For several "
            "axes, give their sizes too, as in make((2, 4), ('data', 'tensor'))."
        )
    shape = (_processes.device_count(),) if shape is None else tuple(np.atleast_1d(shape).tolist())
    if not shape or len(shape) != len(names):
        raise ValueError(
            f"make(shape={shape}, names={tuple(names)}): a mesh needs at least one axis, and one name for each axis. "
            "Give shape and names the same length, as in make((2, 4), ('data', 'tensor'))."
        )
    needed = int(np.prod(shape))
    if min(shape) < 1:
        raise ValueError(
            f"make(shape={shape}): an axis of this shape has no devices. Give every axis a size of at least 1."
        )
    available = _virtual.devices(needed)
    if needed > len(available):
        raise ValueError(
            f"make(shape={shape}): this mesh needs {needed} devices and there are {len(available)}. "
            f"{_virtual.how_to_get(needed)}, or give a smaller shape."
        )
    _machine.avoid_hanging_cache()
    devices, types = available[:needed], (AxisType.Auto,) * len(shape)
    if len(set(map(_slice_of, devices))) == 1:
        return jax.make_mesh(shape, tuple(names), axis_types=types, devices=devices)
    return Mesh(_over_slices(shape, sorted(available, key=_slice_of)[:needed]), tuple(names), types)


def from_text(text: str, axes: Sequence[str]) -> Mesh:
    """Makes the mesh of an option such as `--mesh clients=2,model=4`, which may name some of `axes`.

    The mesh has all these axes, in their order. If JAX has not started, a CPU is split into as many devices as needed;
    the mesh takes these if the machine has too few accelerators.

    >>> dict(from_text("model=1", ("clients", "model")).shape)
    {'clients': 1, 'model': 1}
    """
    sizes = dict.fromkeys(axes, 1) | sizes_of(text, axes)
    return make(tuple(sizes.values()), axes)


def sizes_of(text: str, axes: Sequence[str]) -> dict[str, int]:
    """Like `from_text`, but returns the sizes of the named axes, in the order of the text."""
    where, cure = f"mesh={text!r}", f"Write for example {axes[0]}=2" + f",{axes[-1]}=2" * (len(axes) > 1)
    sizes: dict[str, int] = {}
    for part in text.split(","):
        axis, _, size = (word.strip() for word in part.partition("="))
        if axis not in axes:
            raise ValueError(f"{where}: there is no axis {axis!r}; the axes are {', '.join(axes)}. {cure}.")
        if axis in sizes:
            raise ValueError(f"{where}: the axis {axis!r} appears twice. Give each axis only once.")
        if not size.isdecimal() or int(size) < 1:
            raise ValueError(f"{where}: the size in {axis}={size} must be a whole number of at least 1. {cure}.")
        sizes[axis] = int(size)
    each, left = divmod(math.prod(sizes.values()), _processes.joined())
    if left:
        raise ValueError(
            f"{where}: the mesh's devices cannot be divided evenly among the {_processes.joined()} processes. Choose "
            f"axis sizes whose product is a multiple of {_processes.joined()}."
        )
    forced = re.findall(r"xla_force_host_platform_device_count=(\d+)", os.environ.get("XLA_FLAGS", ""))
    is_open = _processes.joined() > 1 or each > max(jax.config.jax_num_cpu_devices, *map(int, forced), 1)
    if is_open and each <= _virtual.MOST and not compatibility.has_started():
        use_cores(each)
    return sizes


def _slice_of(device: jax.Device) -> int:
    """The GPU node or TPU slice of a device."""
    return getattr(device, "slice_index", 0)


def _over_slices(shape: tuple[int, ...], devices: list[jax.Device]) -> np.ndarray:
    """Arranges devices, which are sorted by slice, so that a slice fills the last axes."""
    from jax.experimental import mesh_utils

    sizes = collections.Counter(map(_slice_of, devices))
    across, left = [], len(sizes)
    for size in shape:
        across.append(min(size, left))
        if max(size, left) % across[-1] or len(set(sizes.values())) > 1:  # the slices are no equal blocks of this mesh
            return np.array(devices, object).reshape(shape)
        left //= across[-1]
    within = [size // slices for size, slices in zip(shape, across, strict=True)]
    return mesh_utils.create_hybrid_device_mesh(within, across, devices, allow_split_physical_axes=True)


def use_cores(count: int | None = None) -> None:
    """Makes every CPU core a device of its own, so that clients can train on cores in parallel.

    By default all cores form one device, which computes small operations one after another. With
    `sharded(mesh.make(), lanes(1))` each core trains its own clients, also in a program that you compile yourself,
    where `clients.on_cores` does not. Call it before JAX starts. Accelerators stay the default devices; only a mesh
    whose shape needs more than there are takes those of the CPU.

    In your own loop, read a result every few rounds: with more than a hundred programs in flight on several CPU
    devices XLA hangs. `run.iterate` does this for you.

    `count` is the number of devices; by default that of the cores this process may use, if JAX has not started.
    """
    _be_patient()
    if count is not None:
        _validate.at_least_one("use_cores", "count", count, "leave it out to use every core")
    elif "xla_force_host_platform_device_count" in os.environ.get("XLA_FLAGS", ""):
        return  # the user has chosen a number
    try:
        jax.config.update("jax_num_cpu_devices", _processes.cores() if count is None else count)
    except RuntimeError:  # JAX has started
        if not _machine.can_call_host():
            return  # a mesh that lacks devices says how to get the CPU's
        have = len(jax.local_devices(backend="cpu"))
        if count not in (None, have):
            raise ValueError(
                f"use_cores(count={count}): JAX has started with {have} CPU devices, and that number can no longer "
                "change. Call use_cores at the top of your program, before anything makes a JAX array (in a notebook, "
                "restart the kernel first)."
            ) from None


def _be_patient() -> None:
    """Lets a CPU device wait for the others without a time limit.

    XLA ends the process if a device waits a minute at a sum over devices, as happens if another has a large client.
    """
    flags = os.environ.get("XLA_FLAGS", "")
    if "collective_call_terminate" not in flags:
        waits = "warn_stuck_timeout_seconds=3600", "terminate_timeout_seconds=86400"
        os.environ["XLA_FLAGS"] = " ".join([flags, *(f"--xla_cpu_collective_call_{wait}" for wait in waits)]).strip()


def devices_along(where: str, mesh: Mesh, axis: str) -> int:
    """Returns the number of devices of a mesh along an axis, or raises a `ValueError` for the function `where`."""
    if axis not in mesh.axis_names:
        takes_axis = where != "same_shape_parties"
        fix = "Give one of these names as axis=" if takes_axis else f"Make the mesh with mesh.make(names=({axis!r},))"
        raise ValueError(
            f"{where}(axis={axis!r}): the mesh has axes {mesh.axis_names}, and {axis!r} is not among them. {fix}."
        )
    _explicit.check_free(where, mesh, [axis])
    return mesh.shape[axis]


def shard_map(
    *, mesh: Mesh, in_specs, out_specs, axis_names: Sequence[str] | None = None
) -> Callable[[Callable], Callable]:
    """Wraps `jax.shard_map` without type checks of replication, so that code runs alike on one and on many devices.

    A scan inside the function may therefore start from a replicated value. For a gradient inside it, communicate
    through `jfed.parallel.conjugate`: that of `lax.psum` is too large there by the number of devices.

    Returns a decorator. The function handles the axes in `axis_names`, by default all, and the compiler the others.
    """
    names = set(mesh.axis_names if axis_names is None else axis_names)

    def decorated(f: Callable) -> Callable:
        on = functools.partial(jax.shard_map, f, in_specs=in_specs, out_specs=out_specs, check_vma=False)
        outermost = on(mesh=mesh, axis_names=names)

        @functools.wraps(f)
        def mapped(*args: Tree) -> Tree:
            _explicit.check_free("jfed.mesh.shard_map", mesh, _axes_in((in_specs, out_specs)))
            around = _explicit.here(mesh)
            if around.manual_axes:
                return on(mesh=around, axis_names=names - set(around.manual_axes))(*_split(args, in_specs, around))
            return outermost(*_split(args, in_specs, mesh))

        return _marks.in_place_of(outermost, mapped)

    return decorated


def _axes_in(specs: Tree) -> Iterator[str]:
    """The names of the axes over which some `PartitionSpec`s split arrays."""
    for spec in jax.tree.leaves(specs):
        if isinstance(spec, PartitionSpec):
            yield from jax.tree.leaves(tuple(spec))


def _summing_map(f: Callable, mesh: Mesh, names: Sequence[str] | None, **specs: Tree) -> Callable:
    """`shard_map` of a function that sums over its axes; XLA fails at that if they have size 1 and others do not."""
    if mesh.size == 1 or mesh.explicit_axes or not names or any(mesh.shape[name] > 1 for name in names):
        return shard_map(mesh=mesh, axis_names=names, **specs)(f)

    def under(names: Sequence[str], *args: Tree) -> Tree:
        if not names:
            return f(*args)
        found = jax.vmap(lambda: under(names[1:], *args), axis_name=names[0], axis_size=1)()
        return jax.tree.map(lambda x: x[0], found)

    return functools.partial(under, names)


def _split(args: tuple, specs: Tree, mesh: Mesh) -> tuple:
    """Splits whole arguments over explicit axes, which `jax.shard_map` does only over automatic ones."""

    def one(spec: PartitionSpec | None, tree: Tree) -> Tree:
        if spec is None or _axis.is_sharded_explicitly(*jax.tree.leaves(tree)):
            return tree
        return jax.sharding.reshard(tree, NamedSharding(mesh, spec))

    return jax.tree.map(one, specs, args, is_leaf=lambda spec: spec is None) if mesh.explicit_axes else args


def lost_process(error: BaseException) -> bool:
    """Whether an error was caused by the end of another process of the program.

    It recognises errors of computations and of barriers.

    >>> lost_process(RuntimeError("Gloo collective permute failed: Read error: Connection reset by peer"))
    True
    """
    broken = ("Connection reset", "onnection closed", "Broken pipe", "Socket closed", "Connection refused")
    signs = (*broken, "heartbeat timeout", "stopped sending heartbeats")
    return isinstance(error, RuntimeError | ValueError | OSError) and any(sign in str(error) for sign in signs)


def replicate(tree: Tree, mesh: Mesh) -> Tree:
    """Copies every leaf to all devices of a mesh, including those of other processes.

    Every process must call it with equal values.
    """
    sharding = NamedSharding(mesh, PartitionSpec())

    def one(x):
        if isinstance(x, OffDevice):
            return x
        if jax.dtypes.issubdtype(getattr(x, "dtype", np.dtype(type(x))), jax.dtypes.prng_key):
            return jax.random.wrap_key_data(one(jax.random.key_data(x)), impl=jax.random.key_impl(x))
        x = np.asarray(x)
        return jax.make_array_from_callback(x.shape, sharding, lambda index: x[index])

    return jax.tree.map(one, tree)


def of(tree: Tree) -> Mesh | None:
    """Returns the mesh on which a leaf of `tree` lies, or None."""
    placed = (x.sharding for x in jax.tree.leaves(tree) if isinstance(x, jax.Array) and _validate.is_concrete(x))
    return next((s.mesh for s in placed if isinstance(s, NamedSharding) and isinstance(s.mesh, Mesh)), None)


def onto(tree: Tree, mesh: Mesh | None) -> Tree:
    """Places `tree` on the mesh with strong types, as a round returns it, so that all rounds share one program.

    Leaves that are not on the mesh yet are copied to all its devices.
    """

    def one(x):
        if isinstance(x, OffDevice):
            return x
        if not isinstance(x, jax.Array) or getattr(x, "weak_type", False):
            x = jnp.asarray(x, jnp.result_type(x))
        if mesh is None or (isinstance(x.sharding, NamedSharding) and x.sharding.mesh == mesh):
            return x
        return replicate(x, mesh)

    return jax.tree.map(one, tree)
