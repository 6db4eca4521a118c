"""Handles SIGTERM, by which a cluster announces the end of a job, without taking it from the user's program."""

import atexit
import contextlib
import ctypes
import dataclasses
import os
import signal
import threading
from collections.abc import Callable, Iterator

import jax

_is_command = threading.Event()

# Python does not know of a handler in C, such as that of `jax.distributed`, and would replace it by the default.
_handler_in_c = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
_set_handler_in_c = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int, ctypes.c_void_p)(("PyOS_setsig", ctypes.pythonapi))


class Stopped(SystemExit):
    """Ends a process in order, with the exit code of SIGTERM; all processes of the program do so."""

    def __init__(self) -> None:
        super().__init__(128 + signal.SIGTERM)


@dataclasses.dataclass(frozen=True)
class _Handler:
    react: Callable[[], None]
    is_fallback: bool = False

    def __call__(self, *_: object) -> None:
        self.react()


def in_a_command() -> None:
    """Declares that no caller catches `Stopped`."""
    _is_command.set()


def may_handle() -> bool:
    """Whether this thread may set the handler of a signal."""
    return threading.current_thread() is threading.main_thread()


@contextlib.contextmanager
def handled(react: Callable[[], None], *, is_fallback: bool = False) -> Iterator[None]:
    """Calls `react` at SIGTERM for a while, in the main thread, if there is no handler in Python but a fallback."""
    own = _Handler(react, is_fallback)
    before, in_c = signal.getsignal(signal.SIGTERM), _handler_in_c(signal.SIGTERM)
    if may_handle() and (before is signal.SIG_DFL or getattr(before, "is_fallback", False)):
        signal.signal(signal.SIGTERM, own)
    try:
        yield
    except Stopped:
        atexit.register(signal.signal, signal.SIGTERM, signal.SIG_IGN)  # while JAX waits for the others to save
        if _is_command.is_set() or jax.distributed.is_initialized():  # the process ends, also after further signals
            before = _Handler(lambda: None, is_fallback=True)
        raise
    finally:
        if may_handle() and signal.getsignal(signal.SIGTERM) is own:
            signal.signal(signal.SIGTERM, before)
            if before is signal.SIG_DFL:
                _set_handler_in_c(signal.SIGTERM, in_c)


def _forget() -> None:
    """Lets SIGTERM end a forked child, such as the worker of a data loader, which has no run to save."""
    if isinstance(signal.getsignal(signal.SIGTERM), _Handler):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget)
