"""Decides when a run writes a checkpoint, and writes it beside the next rounds where it can."""

import contextlib
import copy
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import checkpoint, messages
from jfed._distributed import _processes, _sigterm
from jfed._host import _machine, _stopwatch
from jfed._storage import _files, _offload
from jfed._storage._checkpoints import shards, steps
from jfed.core import Tree
from jfed.experiment.training._beginning import is_large
from jfed.run.client_state import of_clients, to_save
from jfed.tree import map_packed

_PAUSE = 10.0  # seconds between two checkpoints, at least
_FIRST_PAUSE = 60.0  # seconds before the first, at most
_ROOM = 0.25  # of the host's memory may be taken by the copies of a state
_ACCELERATORS = 8  # of a host, which may each have a process
_SHARE = 0.1  # of the time, at most, is spent on writing checkpoints
_RATE = 5e7  # bytes that are taken to be written in a second, until a checkpoint has been timed


class _Shown(NamedTuple):
    """A state that may be saved."""

    round: int  # completed
    tree: Tree
    steps: int | None  # of the optimizer, if it lies between two rows


class Saver:
    """Saves checkpoints during a run: the first state, required ones, and others by time or `every` rounds.

    Each process copies its shards of the state to the host, and a thread writes them while the next rounds train. A
    state for whose copy the host has no room is written before the run continues. Leaving its `with` block waits for
    the checkpoint in flight. A run that is interrupted, or left by its caller, first saves its last state. If running
    rounds have deleted that, the first Ctrl-C waits for them, and saves their state.

    After SIGTERM to any process, all save the next state that they are shown, and stop.

    A state between two rows goes to a subfolder, which the checkpoint of the next row replaces.
    """

    def __init__(
        self,
        folder: Path,
        every: int | None,
        *,
        donated: bool = False,
        saves_first: bool = True,
        before_saving: Callable[[], None] | None = None,
        after_saving: Callable[[], None] | None = None,
    ):
        """`before_saving` is given for a run that shows each of its steps, and writes its log.

        `after_saving` is given for a run with nodes, whose rounds cannot be repeated at will. It waits for each
        checkpoint, and saves its last state also after an error.
        """
        self._after_saving = after_saving
        self._folder, self._every, self._donated, self._before_saving = folder, every, donated, before_saving
        self._next_stop = "evaluation" if before_saving is None else "step"
        self._saved_at = "its last checkpoint"
        self._thread = ThreadPoolExecutor(1, _processes.thread_name("checkpoint"))
        self._writing: Future[None] | None = None
        self._saved: int | None = None
        self._saves_first = saves_first
        self._began = time.monotonic()
        self._next = self._began + _PAUSE
        self._unsaved: _Shown | None = None
        self._is_interrupted = self._is_terminated = self._is_paused = self._has_stopped = False
        self._sigterm = _sigterm.handled(self._terminate)

    def __enter__(self) -> "Saver":
        self._sigterm.__enter__()
        return self

    def __exit__(self, kind: type[BaseException] | None, *error: Any) -> None:
        self._stop_deferring()
        self._is_paused = False
        try:
            # With several processes the others may not have been interrupted, and would not take part in saving.
            saves_any = self._after_saving is not None
            left = kind is not None and (saves_any or not issubclass(kind, Exception)) and _processes.count() == 1
            if left and self._unsaved is not None and not sys.is_finalizing():
                self._save(self._unsaved)
            self._wait()
        finally:
            self._thread.shutdown()
            self._sigterm.__exit__(kind, *error)
        came_after_last_row = self._is_terminated and not self._has_stopped
        if came_after_last_row and kind in (None, GeneratorExit):
            signal.raise_signal(signal.SIGTERM)

    def show(self, step: int, tree: Tree, *, must: bool = False, between: int | None = None) -> None:
        """Saves `tree` as `step` if a checkpoint is due; with `must`, always, and returns once it is on disk.

        `between` are the optimizer steps of a state that has no row.
        """
        shown = _Shown(step, tree, between)
        self._stop_deferring()
        if self._is_interrupted:
            self._unsaved = shown
            raise KeyboardInterrupt
        stops, is_early = _processes.any_of(
            self._is_terminated or _processes.any_stopped(), not self._is_due(step, tree)
        )
        if stops:
            self._unsaved = shown
            self._stop()
        is_first = self._saves_first and self._saved is None and between is None
        is_awaited = self._after_saving is not None and not is_early
        if must or is_first or is_awaited:  # the first, so that a state that cannot be saved shows early
            self._save(shown)
        elif not is_early:
            self._save(shown, behind=not any(_processes.any_of(not self._has_room(tree))))
        else:
            self._unsaved = shown

    def pauses(self) -> None:
        """Notes that the caller of the run goes on, who may never ask for another row."""
        if _processes.count() == 1:
            self._is_paused = True
            if self._is_terminated:
                self._stop()

    def goes_on(self) -> None:
        """Notes that the next rounds begin, which delete a donated state."""
        self._is_paused = False
        if not self._donated or self._unsaved is None:
            return
        may_defer = _sigterm.may_handle() and _processes.count() == 1
        if may_defer and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, self._defer)
        self._unsaved = None

    def _terminate(self) -> None:
        if self._is_paused:
            self._stop()
        if not self._is_terminated and _processes.index() == 0:
            _say(f"SIGTERM received; stopping after the next {self._next_stop}, to save the run")
        self._is_terminated = True

    def _stop(self) -> None:
        self._is_paused, self._is_terminated = False, True
        if self._unsaved is not None:
            self._save(self._unsaved)
        self._wait()
        if _processes.index() == 0:
            _say(f"{self._folder.parent} is saved at {self._saved_at}; --resume continues it")
        self._has_stopped = True
        raise _sigterm.Stopped

    def _defer(self, *_: object) -> None:
        self._stop_deferring()
        self._is_interrupted = True
        _say(f"stopping after the next {self._next_stop}, to save the run. Press Ctrl-C again to stop now")

    def _stop_deferring(self) -> None:
        if signal.getsignal(signal.SIGINT) == self._defer:
            signal.signal(signal.SIGINT, signal.default_int_handler)

    def _is_due(self, step: int, tree: Tree) -> bool:
        if self._every is not None:
            return step // self._every > (self._saved or 0) // self._every
        if self._saved is None:
            worth_saving = _own_bytes(tree) / _RATE / _SHARE
            return time.monotonic() >= max(self._next, self._began + min(worth_saving, _FIRST_PAUSE))
        if self._writing is not None and not self._writing.done():
            return False
        self._wait()
        return time.monotonic() >= self._next

    def _has_room(self, tree: Tree) -> bool:
        """Whether a copy fits on the host. A split model, and on a CPU client states that are held once, get none."""
        arrays = [x for x in of_clients(tree) if isinstance(x, jax.Array)]
        if self._donated and jax.default_backend() == "cpu" and is_large(arrays):
            return False
        if shards.is_split_and_large(jax.tree.leaves(tree)):
            return False
        neighbours = min(_processes.joined(), max(_ACCELERATORS // jax.local_device_count(), 1))
        return neighbours * _own_bytes(tree) <= _ROOM * _machine.host_memory()

    @_stopwatch.doing("saving")
    def _save(self, shown: _Shown, *, behind: bool = False) -> None:
        self._wait()
        if self._before_saving is not None:
            self._before_saving()
        self._saved, self._unsaved = shown.round, None
        self._saved_at = f"round {shown.round}" if shown.steps is None else f"step {shown.steps}"
        # In this thread, which alone starts programs on the devices.
        tree = map_packed(lambda node: node._viewed(), shown.tree)
        if behind:
            self._writing = self._thread.submit(self._write, shown._replace(tree=_on_host(tree)))
        else:
            is_released = self._donated and not _files.in_bucket(self._folder)
            self._write(shown._replace(tree=to_save(tree) if is_released else tree))
            if self._after_saving is not None:
                self._after_saving()

    def _write(self, shown: _Shown) -> None:
        began, between = time.monotonic(), self._folder / steps.BETWEEN
        if shown.steps is not None:
            checkpoint.save(between, max(shown.steps, 1 + (checkpoint.latest(between) or 0)), shown.tree)
        else:
            checkpoint.save(self._folder, shown.round, shown.tree)
            if self._before_saving is not None and _processes.index() == 0:
                _files.remove_folder(between)
        now = time.monotonic()
        self._next = now + max(_PAUSE, (now - began) / _SHARE)

    def _wait(self) -> None:
        if self._writing is not None:
            wait([self._writing])  # if this is interrupted, the last save waits for the same future
            writing, self._writing = self._writing, None
            writing.result()


def _own_bytes(tree: Tree) -> int:
    return sum(map(shards.own_bytes, jax.tree.leaves(tree)))


def _say(text: str) -> None:
    with contextlib.suppress(RuntimeError, OSError):  # a signal came within another write, or ended the pipe's reader
        messages.note(text)


def _on_host(tree: Tree) -> Tree:
    """Copies a state, because the run may donate the original."""
    stores: dict[int, Any] = {}

    def copied(leaf: Any) -> Any:
        if isinstance(leaf, _offload.Offloaded):
            return copy.deepcopy(leaf, stores)
        if isinstance(leaf, jax.Array) and jnp.issubdtype(leaf.dtype, jax.dtypes.extended):
            return jnp.copy(leaf)
        return shards.on_host(leaf)

    return jax.tree.map(copied, tree)
