"""Decides when a run writes a checkpoint, and writes it beside the next rounds where it can."""

import contextlib
import signal
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np

from jfed import _offload, checkpoint
from jfed.core import Tree
from jfed.run.client_state import to_save

_PAUSE = 10.0  # seconds between two checkpoints, at least
_SHARE = 0.1  # of the time, at most, is spent on writing checkpoints


class Saver:
    """Saves checkpoints during a run: the first state, required ones, and others by time or `every` rounds.

    The state is copied to the host, and a thread writes it while the next rounds train. A state that is `donated` or
    sharded over several devices, or that several processes write together, is written before the run continues. Leaving
    its `with` block waits for the checkpoint in flight. A run that is interrupted, or left by its caller, first saves
    its last state. If running rounds have deleted that, the first Ctrl-C waits for them, and saves their state.
    """

    def __init__(self, folder: Path, every: int | None, *, donated: bool = False):
        self._folder, self._every, self._donated = folder, every, donated
        self._thread = ThreadPoolExecutor(1, "jfed-checkpoint")
        self._writing: Future[None] | None = None
        self._saved: int | None = None
        self._next = 0.0
        self._unsaved: tuple[int, Tree] | None = None
        self._is_interrupted = False

    def __enter__(self) -> "Saver":
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._stop_deferring()
        try:
            # With several processes the others may not have been interrupted, and would not take part in saving.
            left = kind in (GeneratorExit, KeyboardInterrupt) and jax.process_count() == 1
            if left and self._unsaved is not None and not sys.is_finalizing():
                self._save(*self._unsaved)
            self._wait()
        finally:
            self._thread.shutdown()

    def show(self, step: int, tree: Tree, *, must: bool = False) -> None:
        """Saves `tree` as `step` if a checkpoint is due; with `must`, always, and returns once it is on disk."""
        self._stop_deferring()
        if self._is_interrupted:
            self._unsaved = step, tree
            raise KeyboardInterrupt
        if must or self._saved is None:  # the first at once, so that a state that cannot be saved is an early error
            self._save(step, tree)
        elif self._is_due(step):
            is_here = jax.process_count() == 1 and all(map(_is_whole, jax.tree.leaves(tree)))
            self._save(step, tree, behind=is_here and not self._donated)
        else:
            self._unsaved = step, tree

    def goes_on(self) -> None:
        """Notes that the next rounds begin, which delete a donated state."""
        if not self._donated or self._unsaved is None:
            return
        may_defer = threading.current_thread() is threading.main_thread() and jax.process_count() == 1
        if may_defer and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, self._defer)
        self._unsaved = None

    def _defer(self, *_: object) -> None:
        self._stop_deferring()
        self._is_interrupted = True
        with contextlib.suppress(RuntimeError):  # the signal came within another write to stderr
            print("jfed: stopping after the next evaluation, to save the run; Ctrl-C again stops now", file=sys.stderr)

    def _stop_deferring(self) -> None:
        if signal.getsignal(signal.SIGINT) == self._defer:
            signal.signal(signal.SIGINT, signal.default_int_handler)

    def _is_due(self, step: int) -> bool:
        if self._every is not None:
            return step // self._every > (self._saved or 0) // self._every
        if self._writing is not None and not self._writing.done():
            return False
        self._wait()
        due = time.monotonic() >= self._next
        if jax.process_count() == 1:
            return due
        from jax.experimental import multihost_utils

        return bool(multihost_utils.broadcast_one_to_all(np.int32(due)))  # all processes must agree

    def _save(self, step: int, tree: Tree, *, behind: bool = False) -> None:
        self._wait()
        self._saved, self._unsaved = step, None
        if behind:
            self._writing = self._thread.submit(self._write, step, jax.tree.map(_on_host, tree))
        else:
            self._write(step, to_save(tree) if self._donated else tree)

    def _write(self, step: int, tree: Tree) -> None:
        began = time.monotonic()
        checkpoint.save(self._folder, step, tree)
        now = time.monotonic()
        self._next = now + max(_PAUSE, (now - began) / _SHARE)

    def _wait(self) -> None:
        if self._writing is not None:
            wait([self._writing])  # if this is interrupted, the last save waits for the same future
            writing, self._writing = self._writing, None
            writing.result()


def _is_whole(leaf: jax.Array | np.ndarray) -> bool:
    return not isinstance(leaf, jax.Array) or leaf.is_fully_replicated


def _on_host(leaf: jax.Array | np.ndarray) -> jax.Array | np.ndarray:
    """Copies a leaf, because the run may donate the original."""
    if isinstance(leaf, _offload.Offloaded):
        return leaf
    if isinstance(leaf, jax.Array) and jnp.issubdtype(leaf.dtype, jax.dtypes.extended):
        return jnp.copy(leaf)
    return np.array(leaf)
