"""The virtual devices of the CPU, which take the place of accelerators where these are too few."""

import contextlib
import functools

import jax

from jfed import messages
from jfed._distributed import _processes
from jfed._host import _machine

MOST = 1024  # devices into which a CPU is split; each has threads of its own


def where_needed(needed: int) -> contextlib.AbstractContextManager:
    """The context of work on so many devices. If these are virtual ones in place of accelerators, a note says so."""
    if not _replace_accelerators(needed):
        return contextlib.nullcontext()
    _say_that_they_replace(needed)
    return _processes.on_cpu()


def devices(needed: int) -> list[jax.Device]:
    """The devices from which a mesh of this size is made. If these replace accelerators, a note says so."""
    if not _replace_accelerators(needed):
        return _processes.devices()
    _say_that_they_replace(needed)
    return jax.local_devices(backend="cpu")


def tracing_for(mesh: jax.sharding.Mesh | None) -> contextlib.AbstractContextManager:
    """The context in which a part of a program for a mesh is traced outside its `shard_map`."""
    return jax.default_device(_machine.cpu()) if _machine.is_beside_accelerators(mesh) else contextlib.nullcontext()


def how_to_get(needed: int) -> str:
    """A sentence on how this machine gets so many virtual devices."""
    each = -(-needed // _processes.count())
    steps = [f"call jfed.mesh.use_cores({each}) before JAX starts"]
    if jax.default_backend() != "cpu" and _processes.joined() > 1:
        steps.insert(0, "set JAX_PLATFORMS=cpu")
    elif not _machine.can_call_host():
        steps.insert(0, "add ',cpu' to JAX_PLATFORMS")
    advice = " and ".join(steps)
    return f"{advice[0].upper()}{advice[1:]} to get virtual CPU devices"


@functools.cache
def say_that_nothing_is_sent() -> None:
    """Says once that collectives run on a mesh of one device."""
    messages.note(
        "The mesh has one device, so its collectives send nothing. To simulate four devices, call "
        "jfed.mesh.use_cores(4) before JAX starts and use mesh.make((4,), ...), or pass devices=4 to compare"
    )


def _replace_accelerators(needed: int) -> bool:
    """Whether a single process has too few accelerators for a mesh of this size, but enough devices on its CPU."""
    if needed <= _processes.device_count() or _processes.joined() > 1 or not _machine.can_call_host():
        return False
    return needed <= len(jax.local_devices(backend="cpu"))


@functools.cache
def _say_that_they_replace(needed: int) -> None:
    accelerators = f"{jax.device_count()} x {jax.devices()[0].device_kind}"
    messages.note(f"{needed} devices are needed and this machine has {accelerators}, so jfed uses virtual CPU devices")
