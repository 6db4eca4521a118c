"""Cache folder, versions, optional packages, cores and memory of this machine, and where JAX's cache works.

Functions import JAX themselves, because `jfed.launch` starts sooner without it.
"""

import contextlib
import ctypes
import gc
import importlib
import math
import os
import platform
import re
import stat
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from importlib import metadata, util
from pathlib import Path
from typing import TYPE_CHECKING, Any

from jfed._storage import _files

if TYPE_CHECKING:
    import jax

_CPU_INFO = Path("/proc/cpuinfo")
_SECONDS_OF_GARBAGE = 60.0
FEWEST_THREADS = 2  # of XLA on a CPU, which leaks memory with one


@contextlib.contextmanager
def garbage_kept() -> Iterator[None]:
    """Pauses Python's garbage collector, which would go through the objects of a growing trace again and again."""
    if not gc.isenabled():  # whoever has paused it will resume it
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


@contextlib.contextmanager
def old_garbage_kept() -> Iterator[Callable[[], None]]:
    """Keeps the garbage collector from old objects, of which libraries and traces have millions.

    Yields a function for the end of a piece of work, which collects all garbage unless that was done lately.
    """
    thresholds, collected_at = gc.get_threshold(), time.monotonic()

    def collect() -> None:
        nonlocal collected_at
        if gc.isenabled() and time.monotonic() - collected_at > _SECONDS_OF_GARBAGE:
            gc.collect()
            collected_at = time.monotonic()

    gc.set_threshold(*thresholds[:2], max(thresholds[2], 1000))
    try:
        yield collect
    finally:
        gc.set_threshold(*thresholds)


def release_freed_memory() -> None:
    """Returns to the system what glibc holds on to: a thread that has compiled leaves hundreds of megabytes."""
    if sys.platform == "linux" and hasattr(libc := ctypes.CDLL(None), "malloc_trim"):
        libc.malloc_trim(0)


def cache_folder() -> Path:
    """Where the kit keeps downloads and compiled programs: `$JFED_CACHE`, or the user's cache.

    The folder is created if that is possible, so that it is private whatever the umask and whoever writes to it first.
    """
    base = os.environ.get("XDG_CACHE_HOME") or "~/.cache"
    folder = _files.located(os.environ.get("JFED_CACHE") or Path(base) / "jfed")
    if folder.parts[:1] == ("~",):
        return _cache_without_home()
    with contextlib.suppress(OSError):  # those who write to it will say so
        _create(folder)
    return folder


def _cache_without_home() -> Path:
    """The user's own folder among the temporary files; if there can be none, a path that holds and takes no files."""
    if hasattr(os, "getuid"):
        with contextlib.suppress(OSError):
            return private_folder(Path(tempfile.gettempdir()) / f"jfed-{os.getuid()}")
    return Path(os.devnull) / "no-home-folder"


def _create(folder: Path) -> None:
    """Creates a folder and its missing parents, without letting other users write to them."""
    for one in (*reversed(folder.parents), folder):
        if not one.exists():
            one.mkdir(mode=0o755, exist_ok=True)


def private_folder(folder: Path) -> Path:
    """Creates a folder if it is missing, and returns its path without links, which other users might redirect.

    Raises:
      OSError: if it cannot be created, or if a user other than this one and root could change what it holds.
    """
    folder = Path(os.path.realpath(folder))
    _create(folder)
    for one in (*reversed(folder.parents), folder):
        if not is_private(one, may_be_sticky=one != folder):
            raise PermissionError(f"other users can write to {one}")
    return folder


def is_private(path: Path, *, may_be_sticky: bool = False) -> bool:
    """Whether only this user and root can change a file or folder on a Unix; a link never counts as private.

    With `may_be_sticky` a folder like /tmp counts too, in which others can add entries but cannot replace ours.
    """
    status = path.lstat()
    if status.st_uid not in (0, os.getuid()) or stat.S_ISLNK(status.st_mode):
        return False
    if may_be_sticky and status.st_mode & stat.S_ISVTX:
        return True
    if status.st_mode & stat.S_IWOTH:
        return False
    return not status.st_mode & stat.S_IWGRP or (_is_own_group(status.st_gid) and not _has_acl(path))


def _is_own_group(gid: int) -> bool:
    """Whether a group is this user's alone, as on systems whose umask is 002. Containers put any user into group 0."""
    import grp
    import pwd

    try:
        user, group = pwd.getpwuid(os.getuid()), grp.getgrgid(gid)
    except KeyError:
        return False
    return gid == user.pw_gid != 0 and group.gr_name == user.pw_name and set(group.gr_mem) <= {user.pw_name}


def _has_acl(path: Path) -> bool:
    """Whether a path has an access control list, with which the group's permissions may stand for any user."""
    with contextlib.suppress(OSError):  # a disk without attributes
        return hasattr(os, "listxattr") and "system.posix_acl_access" in os.listxattr(path)
    return False


def version() -> str:
    """The installed version of the kit."""
    try:
        return metadata.version("jfed")
    except metadata.PackageNotFoundError:
        return "not installed"


def usable_cores() -> int:
    """The number of CPU cores that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def processor() -> list[str]:
    """The processor's model and instruction sets; where the system does not list them, the name of the machine."""
    text = _CPU_INFO.read_text(encoding="utf-8", errors="replace") if os.access(_CPU_INFO, os.R_OK) else ""
    features = re.findall(r"^(?:flags|Features|features|isa)\s*:.*", text, re.MULTILINE)
    model = re.findall(r"^(?:vendor_id|cpu family|model|CPU implementer|CPU part)\s*:.*", text, re.MULTILINE)
    return sorted({*features, *model}) if features else [platform.node()]


def cpu() -> "jax.Device":
    """A CPU device, or the first device if JAX was configured without CPUs."""
    import jax

    try:
        return jax.local_devices(backend="cpu")[0]
    except RuntimeError:
        return jax.local_devices()[0]


def device() -> "jax.Device":
    """The first device of the kind on which programs that are traced now run, unless their arguments lie elsewhere."""
    import jax

    default = jax.config.jax_default_device
    is_cpu = getattr(default, "platform", default) == "cpu" or is_beside_accelerators()
    return cpu() if is_cpu else jax.local_devices()[0]


def is_beside_accelerators(mesh: "jax.sharding.Mesh | jax.sharding.AbstractMesh | None" = None) -> bool:
    """Whether a mesh has CPU devices on a machine with accelerators; by default the mesh around this call, if any."""
    import jax

    of_mesh = (jax.sharding.get_abstract_mesh() if mesh is None else mesh.abstract_mesh).abstract_device
    return of_mesh is not None and of_mesh.device_kind == "cpu" and jax.local_devices()[0].device_kind != "cpu"


def free_memory() -> float:
    """Bytes free on the device; a CPU, which does not tell and is shared, has half of what the host has left."""
    stats = device().memory_stats() or {}
    if "bytes_limit" in stats:
        return stats["bytes_limit"] - stats.get("bytes_in_use", 0)
    if not hasattr(os, "sysconf"):  # not a Unix
        return math.inf
    pages = "SC_AVPHYS_PAGES" if "SC_AVPHYS_PAGES" in os.sysconf_names else "SC_PHYS_PAGES"
    return os.sysconf(pages) * os.sysconf("SC_PAGE_SIZE") / 2


def _absent() -> Any:
    """The accelerator that stands in for this machine's, if one does."""
    from jfed._base import _tracing

    return _tracing.now().absent


def on_accelerator() -> bool:
    """Whether programs that are traced now run on a GPU or TPU, unless their arguments lie elsewhere."""
    import jax

    if _absent() is not None:
        return True
    default = jax.config.jax_default_device
    return (getattr(default, "platform", default) or jax.default_backend()) != "cpu" and not is_beside_accelerators()


def host_runs_loops() -> bool:
    """Whether the host waits for the device in every turn of a loop of unknown length, as it does for a GPU."""
    import jax

    if _absent() is not None:
        return _absent().is_gpu
    return on_accelerator() and jax.default_backend() != "tpu"


def can_call_host() -> bool:
    """Whether a program can call Python, for which JAX needs a CPU backend; `JAX_PLATFORMS=cuda` leaves it none."""
    import jax

    try:
        return bool(jax.local_devices(backend="cpu"))
    except RuntimeError:
        return False


def device_memory() -> float:
    """Bytes that JAX may use on one accelerator, whether in use or not; those of a T4 if the device does not tell."""
    if _absent() is not None:
        return _absent().memory
    stats = device().memory_stats() or {}
    return stats.get("bytes_limit") or 11.7e9


def host_memory() -> float:
    """Bytes of the host's memory, or of the part that a container or a cluster's job may use."""
    if not hasattr(os, "sysconf"):  # not a Unix
        return math.inf
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    with contextlib.suppress(OSError, IndexError):
        own = Path(Path("/proc/self/cgroup").read_text(encoding="utf-8").split("::/")[1].strip())
        files = [Path("/sys/fs/cgroup") / group / "memory.max" for group in (own, *own.parents)]
        texts = [file.read_text(encoding="utf-8").strip() for file in files if file.exists()]
        limits += [int(text) for text in texts if text.isdecimal()]
    return min(limits)


def peak_memory() -> int:
    """The most bytes held so far: on the device where it tells, else by this process; 0 where neither is known."""
    stats = device().memory_stats() or {}
    if "peak_bytes_in_use" in stats:
        return stats["peak_bytes_in_use"]
    try:
        import resource
    except ImportError:  # not a Unix
        return 0
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def cache_reads_back() -> bool:
    """Whether this machine loads stored programs quietly.

    Some versions of XLA print lines on SIGILL for each that they have compiled for Intel CPUs with AVX-512. Asking for
    the device would start JAX, so a plugin for accelerators counts as one.
    """
    import jax

    from jfed._jax import compatibility

    if is_accelerated(jax.config) or not compatibility.warns_of_stored_programs():
        return True
    cpu = Path("/proc/cpuinfo")
    text = cpu.read_text(encoding="utf-8", errors="replace") if cpu.exists() else ""
    return not ("GenuineIntel" in text and "avx512f" in text)


def avoid_hanging_cache() -> None:
    """Disables JAX's cache if programs of several processes would hang with it.

    Processes on CPUs whose copies of a program differ in a bit wait for each other for ever in its
    first sum. Copies that were read back from the cache do.
    """
    import jax
    from jax.experimental.compilation_cache import compilation_cache

    if jax.distributed.is_initialized() and not is_accelerated(jax.config):
        jax.config.update("jax_enable_compilation_cache", False)
        compilation_cache.reset_cache()  # JAX decides at the first compilation whether to use the cache: decide again


def is_accelerated(config: Any) -> bool:
    """Whether JAX has a plugin for accelerators, and `jax.config` lets it use them; this starts no backend."""
    plugins = list(metadata.entry_points(group="jax_plugins")) or util.find_spec("libtpu")
    return bool(plugins) and config.jax_platforms != "cpu"


def optional(module: str, extra: str) -> Any:
    """Imports a module that only an extra of jfed installs.

    >>> optional("no_such_package", "privacy")
    Traceback (most recent call last):
    ...
    ValueError: no_such_package is not installed; run: pip install "jfed[privacy]"
    """
    try:
        return importlib.import_module(module)
    except ModuleNotFoundError as error:
        missing = error.name or module
        raise ValueError(f'{missing} is not installed; run: pip install "jfed[{extra}]"') from error
