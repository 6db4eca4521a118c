"""Compiles each program once: for all methods and settings of a comparison, and for later processes.

Programs are always traced, so an edit of any code, or of what it reads, shows in their `_key`. For a known key, jfed
skips rewriting, lowering and compiling. The arrays of JAX that a program closes over become its arguments, so two
learning rates share an executable. Those for a CPU are also kept in `_storage._cache`; JAX keeps an accelerator's.
Outside of a comparison, a small program that is not cut for the cores is left to `jax.jit`, whose calls are faster.

A key is a checksum of the trace, the libraries, JAX's settings and the processor. None is made from source, so none can
miss an edit. Programs that call back to Python, hold a primitive of another library, or run on several devices are not
kept on disk.
"""

import contextlib
import contextvars
import functools
import os
import pickle
import re
import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

import jax
import jax.numpy as jnp
from jax.experimental import serialize_executable
from jax.extend.core import ClosedJaxpr

from jfed._base import _validate
from jfed._cpu import _kernels
from jfed._distributed import _closures
from jfed._gpu import compiler
from jfed._host import _machine, _stopwatch
from jfed._jax import bodies, compatibility, programs, unread
from jfed._programs._key import key_of
from jfed._storage import _cache
from jfed.core import Tree

_FEW_ARRAYS = 16
_MANY_OPERATIONS = 1000  # of a program that takes much longer to build than to look up
_KEPT = 48  # executables in memory; the one that was not used for longest goes first
_WORTH_KEEPING = 0.1  # seconds of building
_LONG_WAIT = 1.0  # seconds of compiling, after which its memory is worth returning
_LARGE = 10**5  # numbers of an array of numpy that becomes an argument; XLA may fold smaller ones
_KERNELS = re.compile(rb"jfed_\w+?_(float32|float64)")

_in_memory: contextvars.ContextVar[dict[str, Future] | None] = contextvars.ContextVar("executables", default=None)
_of_traces: "weakref.WeakKeyDictionary[Any, dict[tuple, Callable | None]]" = weakref.WeakKeyDictionary()
_called: "weakref.WeakSet[Any]" = weakref.WeakSet()
_stderr = threading.Lock()
_tracing = threading.RLock()  # runs that train side by side trace one after another


@contextlib.contextmanager
def reused() -> Iterator[None]:
    """Within this block, equal programs share an executable."""
    _cache.limit()
    before = _in_memory.set({})
    try:
        yield
    finally:
        _in_memory.reset(before)


def are_reused() -> bool:
    """Whether this is within `reused`."""
    return _in_memory.get() is not None


def is_worth_keeping(program: ClosedJaxpr) -> bool:
    """Whether `call` looks a program up outside of `reused` too."""
    return bodies.size(program.jaxpr) >= _MANY_OPERATIONS


def started(jitted: Any, shapes: Sequence[jax.ShapeDtypeStruct], options: tuple) -> Future:
    """Starts to compile a function of `jax.jit`, or to load it, on another thread.

    Args:
      jitted: takes arrays, and returns a tree of lists.
      shapes: of its arguments.
      options: all that `jax.jit` was given besides the function.

    Returns:
      The executable to come.
    """
    traced, known = jitted.trace(*shapes), _in_memory.get()
    device = _device_of(shapes)
    if known is None and _are_kept():
        known = {}
    key = None
    if known is not None and device is not None and not jax.distributed.is_initialized():
        placed = [x.sharding is not None for x in shapes]
        key = key_of(traced.jaxpr, options, placed, str(jax.tree.structure(traced.out_info)), str(device))
    if known is None or key is None:
        return _on_a_thread(_compiler(traced.lower()))
    known[key] = known.pop(key) if key in known else _loaded(key, traced, device) or _built(key, traced, device)
    if len(known) > _KEPT:
        del known[next(iter(known))]
    return known[key]


def finished(executable: Future) -> Any:
    """Waits for what `started` has returned."""
    if executable.done():
        return executable.result()
    began = time.monotonic()
    with _stopwatch.doing("compiling"):
        wait([executable])
        if time.monotonic() - began > _LONG_WAIT:
            _machine.release_freed_memory()
    return executable.result()


def call(jitted: Any, static: int, *args: Any, donated: range = range(0)) -> Tree:
    """Calls a function of `jax.jit` whose first arguments are `static`; `donated` counts the leaves of the others."""
    run = prepared(jitted, static, *args, donated=donated)
    if run is not None:
        return run(*jax.tree.leaves(args[static:]))
    with _counted_as_compiling(jitted):
        return _closures.call(jitted, static, *args, donated=donated)


def compiled(jitted: Any, *args: Any, donated: range = range(0)) -> tuple[Callable, Any]:
    """Compiles what `call` would run; returns a function of such arguments, and its executable."""
    run: Any = prepared(jitted, 0, *args, donated=donated)
    if run is not None:
        return lambda *args: run(*jax.tree.leaves(args)), finished(run.args[0])
    with _stopwatch.doing("compiling"):
        return _closures.compiled(jitted, *args, donated=donated)


def _are_kept() -> bool:
    return bool(_cache.limit()) and jax.default_backend() == "cpu"


def _counted_as_compiling(jitted: Any) -> contextlib.AbstractContextManager:
    """The first call of a function, as on a mesh, returns once JAX has compiled it."""
    if not are_reused() or jitted in _called or programs.is_compiling():
        return contextlib.nullcontext()
    _called.add(jitted)
    return _stopwatch.doing("compiling")


def as_one_program(function: Callable[[Tree], Tree], arrays: Tree) -> Tree:
    """Calls a function of small operations on many shapes, for each of which JAX would compile a program of its own."""
    is_many = len(jax.tree.leaves(arrays)) > _FEW_ARRAYS
    run = prepared(jax.jit(lambda arrays: function(arrays)), 0, arrays) if is_many else None
    return function(arrays) if run is None else run(*jax.tree.leaves(arrays))


def prepared(jitted: Any, static: int, *args: Any, donated: range = range(0)) -> Callable | None:
    """Starts to compile what `call` will run, of whose arrays only shapes matter; None if `jax.jit` must do that."""
    leaves = jax.tree.leaves(args[static:])
    is_checked = jax.config.jax_disable_jit or jax.config.jax_debug_nans or jax.config.jax_debug_infs
    if not (are_reused() or _are_kept()) or is_checked or programs.is_compiling() or not _validate.is_concrete(leaves):
        return None
    placed = tuple(shape_of(x).sharding for x in leaves)
    if any(x is not None and len(x.device_set) > 1 for x in placed) or not jax.sharding.get_abstract_mesh().empty:
        return None
    with _tracing, _stopwatch.doing("compiling"), _machine.garbage_kept():
        traced = jitted.trace(*args)
        if not (are_reused() or is_worth_keeping(traced.jaxpr)):
            return None
        known = _of_traces.setdefault(traced.jaxpr, {})
        if (placed, donated) not in known:
            known[placed, donated] = _with_arguments(traced.jaxpr, leaves, donated, jax.tree.structure(traced.out_info))
    return known[placed, donated]


def shape_of(x: Any) -> jax.ShapeDtypeStruct:
    """What a program must know of an argument to be compiled."""
    if isinstance(x, jax.ShapeDtypeStruct):
        return x
    sharding = x.sharding if isinstance(x, jax.Array) and x.committed else None
    kind = jax.typeof(x)
    return jax.ShapeDtypeStruct(kind.shape, kind.dtype, sharding=sharding, weak_type=kind.weak_type)


def _with_arguments(program: ClosedJaxpr, leaves: list, donated: range, structure: Any) -> Callable | None:
    jaxpr, constants = program.jaxpr, list(program.consts)
    if len(program.in_avals) != len(leaves) or not _validate.is_concrete(constants):
        return None
    if any(isinstance(x, jax.Array) and len(x.devices()) > 1 for x in constants):
        return None
    lifted = {i: x for i, x in enumerate(constants) if isinstance(x, jax.Array) or jnp.size(x) > _LARGE}
    lifted = {i: x if isinstance(x, jax.Array) else jnp.array(x) for i, x in lifted.items()}
    shapes = [shape_of(x) for x in (*leaves, *lifted.values())]
    kept = [None if i in lifted else x for i, x in enumerate(constants)]
    if _device_of(shapes) is None or key_of(ClosedJaxpr(jaxpr, kept)) is None:
        return None

    def jfed_program(*values: Any) -> list:
        given = dict(zip(lifted, values[len(leaves) :], strict=True))
        return jax.core.eval_jaxpr(jaxpr, [given.get(i, x) for i, x in enumerate(kept)], *values[: len(leaves)])

    executable = started(jax.jit(jfed_program, donate_argnums=donated), shapes, (donated,))
    return functools.partial(_run, executable, structure, list(lifted.values()))


def _run(executable: Future, structure: Any, constants: list, *leaves: Any) -> Tree:
    return jax.tree.unflatten(structure, finished(executable)(*leaves, *constants))


def _device_of(shapes: Sequence[jax.ShapeDtypeStruct]) -> jax.Device | None:
    """The device on which a program of these arguments runs, if it is one."""
    chosen = {device for x in shapes if x.sharding is not None for device in x.sharding.device_set}
    device, *others = chosen or programs.zero_here().devices()
    return None if others else device


def _compiler(lowered: Any) -> Callable[[], Any]:
    """Reads the options now, since another thread has other contexts."""
    return functools.partial(lowered.compile, compiler.options() or None)


def _on_a_thread(function: Callable[[], Any]) -> Future:
    thread = ThreadPoolExecutor(1, "jfed compiles")
    future = thread.submit(function)
    thread.shutdown(wait=False)
    return future


def _built(key: str, traced: Any, device: jax.Device) -> Future:
    began, failures = time.monotonic(), unread.failures()
    compiled = _compiler(traced.lower())
    if device.platform != "cpu" or not _cache.limit():
        return _on_a_thread(compiled)
    is_as_meant = unread.failures() == failures and not _kernels.have_failed()  # else the next command tries again

    def compile_and_keep() -> Any:
        # XLA cannot store an executable for a CPU that it has loaded, so JAX's own cache must not get these programs.
        with compatibility.without_persistent_cache():
            executable = compiled()
        if is_as_meant and time.monotonic() - began >= _WORTH_KEEPING:
            with contextlib.suppress(ValueError, NotImplementedError, TypeError, RuntimeError, pickle.PicklingError):
                with compatibility.pickling_one_layout():  # else each result of a loaded program has a new type
                    stored, *_ = serialize_executable.serialize(executable)
                _cache.write(key, stored)
        return executable

    return _on_a_thread(compile_and_keep)


def _loaded(key: str, traced: Any, device: jax.Device) -> Future | None:
    stored = _cache.read(key) if device.platform == "cpu" else None
    if stored is None or not all(_kernels.is_available(dtype.decode()) for dtype in set(_KERNELS.findall(stored))):
        return None
    trees = jax.tree.structure(traced.args_info), jax.tree.structure(traced.out_info)

    has_x64 = jax.config.jax_enable_x64

    def load() -> Any:
        try:
            with _without_false_alarms():
                executable = serialize_executable.deserialize_and_load(stored, *trees, device.client, [device])
            if compatibility.result_types(executable) != traced.jaxpr.out_avals:
                raise TypeError("its results have other types")
            return executable
        except Exception:  # it is built again
            with jax.default_device(device), jax.enable_x64(has_x64):
                return _built(key, traced, device).result()

    is_terminal, loaded = os.isatty(2), _on_a_thread(load)
    if is_terminal and not _machine.cache_reads_back():  # a progress bar would meanwhile take it for a file
        wait([loaded])
    return loaded


@contextlib.contextmanager
def _without_false_alarms() -> Iterator[None]:
    """Drops XLA's lines on SIGILL for Intel's CPUs, and passes on all else. The key holds the processor's features."""
    if _machine.cache_reads_back():
        yield
        return
    with _stderr, tempfile.TemporaryFile() as caught, open(os.dup(2), "wb") as stderr:
        os.dup2(caught.fileno(), 2)
        try:
            yield
        finally:
            os.dup2(stderr.fileno(), 2)
            caught.seek(0)
            stderr.writelines(line for line in caught if b"Target machine feature +prefer-no-" not in line)
