"""CPU kernels in C, which the machine's own compiler builds on first use and XLA calls inside compiled programs.

XLA's CPU compiler writes every intermediate array of a layer to memory, and compiles each of its loops. A kernel keeps
the intermediates of a block in the cache, and adds nothing to the time of compilation.

`library` builds them once for each dtype, processor and version of jaxlib, in a few seconds, and keeps them in jfed's
cache folder. If that fails in any way, and with `JFED_KERNELS=0` in the environment, every caller uses XLA's operations
instead, with the same results up to rounding.

A damaged library is built again. If the cache cannot be written, or other users can write to it or to a folder above
it, each process builds its own library in a private temporary folder, and says so in one line.
"""

import contextlib
import functools
import os
import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.interpreters import mlir

from jfed import messages
from jfed._cpu._kernels import library
from jfed._host import _machine


class _Outcome(NamedTuple):
    """What came of loading the kernels for a dtype."""

    is_available: bool
    notice: str | None = None  # for the user, once a kernel is needed


_C_TYPES = {"float32": "float", "float64": "double"}
_outcomes: dict[str, _Outcome] = {}  # by dtype
_said: set[bool] = set()  # `is_available` of the notices so far, so that a second dtype does not repeat one
_lock = threading.Lock()  # so that a thread waits for a library that another builds
if hasattr(os, "register_at_fork"):  # a child has no thread that would release it
    os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release)


def call(name: str, shapes: Any, settings: Sequence[int], *arrays: jax.Array) -> Any:
    """Calls a kernel, in a function that `lowering` was given as `native`.

    Args:
      name: of the kernel, as kernels.c exports it.
      shapes: a `jax.ShapeDtypeStruct` for the result, or a list with one for each result.
      settings: the kernel's static arguments.
      *arrays: its operands, none empty: of the first one's floating dtype, or int32. Half precision is computed in
        float32.

    Returns:
      An array, or a list of arrays.
    """
    dtype = _computed_in(arrays[0].dtype.name)
    kernel = jax.ffi.ffi_call(target(name, dtype), jax.tree.map(lambda shape: shape.update(dtype=dtype), shapes))
    operands = (x if x.dtype == np.int32 else x.astype(dtype) for x in arrays)
    found = kernel(np.array([*settings, 0], np.int32), *operands)  # no operand may be empty
    return jax.tree.map(lambda y: y.astype(arrays[0].dtype), found)


def lowering(native: Callable, plain: Callable, *, multiple_results: bool = False) -> Callable:
    """Makes a primitive's lowering rule for CPUs, which uses a kernel wherever it can.

    Args:
      native: the primitive's function in terms of `call`.
      plain: the same function in terms of XLA's operations.
      multiple_results: whether both return a list.

    Returns:
      A rule for `mlir.register_lowering`.
    """

    def rule(context: Any, *operands: Any, **parameters: Any) -> Any:
        is_empty = any(aval.size == 0 for aval in (*context.avals_in, *context.avals_out))
        usable = can_call(context) and not is_empty and is_available(_computed_in(context.avals_in[0].dtype.name))
        return mlir.lower_fun(native if usable else plain, multiple_results)(context, *operands, **parameters)

    return rule


def is_available(dtype: str) -> bool:
    """Whether the kernels can be called for a dtype. The first call builds them, or says why that failed."""
    if dtype not in _C_TYPES or os.environ.get("JFED_KERNELS") == "0":
        return False
    outcome = _outcome(dtype)
    if outcome.notice and outcome.is_available not in _said:
        _said.add(outcome.is_available)
        messages.note(" ".join(outcome.notice.split()))  # on one line, whatever an error's text holds
    return outcome.is_available


def have_failed() -> bool:
    """Whether kernels were wanted that could not be built."""
    return not all(outcome.is_available for outcome in list(_outcomes.values()))


@functools.cache
def prepare() -> None:
    """Starts to build the kernels for float32 on another core, unless the machine has an accelerator.

    A program that ends sooner does not wait for the compiler.
    """
    if os.environ.get("JFED_KERNELS") != "0" and not _machine.is_accelerated(jax.config):
        build = functools.partial(_outcome, "float32", is_wanted=threading.main_thread().is_alive)
        with contextlib.suppress(RuntimeError):  # no thread can be started, so the first use builds them
            threading.Thread(target=build, name="jfed builds kernels").start()


def can_call(context: Any) -> bool:
    """Whether a program may hold a kernel: XLA cannot partition one, and an exported program runs without jfed."""
    module = context.module_context
    if module.lowering_parameters.for_export:
        return False
    return getattr(module.axis_context, "num_devices", 1) == 1  # inside `shard_map` it has no such attribute


def _computed_in(dtype: str) -> str:
    return "float32" if dtype in ("float16", "bfloat16") else dtype


def target(name: str, dtype: str) -> str:
    """The name under which XLA knows a kernel."""
    return f"jfed_{name}_{dtype}"


def _outcome(dtype: str, is_wanted: Callable[[], bool] = lambda: True) -> _Outcome:
    with _lock:
        if dtype not in _outcomes:
            _outcomes[dtype] = _register(dtype, is_wanted)
        return _outcomes[dtype]


def _register(dtype: str, is_wanted: Callable[[], bool]) -> _Outcome:
    """Makes the kernels for a dtype known to XLA, if that is possible."""
    try:
        kernels, why_not_kept = library.load(_C_TYPES[dtype], is_wanted)
        for name, kernel in kernels.items():
            jax.ffi.register_ffi_target(target(name, dtype), jax.ffi.pycapsule(kernel), platform="cpu")
    except Exception as error:  # whatever it is, XLA's operations still work
        reason = str(error) or type(error).__name__
        notice = (
            "models and robust aggregators are slower without jfed's CPU kernels, which could not be built "
            f"({reason}). To build them, install gcc or clang, and check the environment variables CC and JFED_CACHE. "
            "To hide this note, set JFED_KERNELS=0."
        )
        return _Outcome(False, notice)
    if why_not_kept is None:
        return _Outcome(True)
    notice = (
        f"every process compiles jfed's CPU kernels again, because the cache cannot be used ({why_not_kept}). To keep "
        "the kernels, set JFED_CACHE to a folder that only you can write to."
    )
    return _Outcome(True, notice)
