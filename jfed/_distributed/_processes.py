"""The processes of one JAX program, which work together on one run or apart on a run each.

Code that depends on the processes asks here, not JAX. Within `apart()` it then sees one process with its own devices.
Small values and locks go through the key-value store of `jax.distributed`, which needs no device and no file system.
"""

import collections
import contextlib
import dataclasses
import json
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import numpy as np

from jfed._distributed import _sigterm
from jfed._distributed._sigterm import Stopped
from jfed._host import _machine
from jfed._jax import compatibility

_LONGEST_PAUSE = 0.25  # seconds between two questions to the store
_FAILING = 10.0  # seconds in which processes that meet the same mistake all fail
_STOP = "jfed/stop"


@dataclasses.dataclass
class _Own:
    is_apart: bool = False
    is_on_cpu: bool = False  # though it has accelerators
    is_terminated: bool = False
    has_stopped_others: bool = False
    cores: int | None = None
    neighbours: int = 1  # the processes on this host, with this one
    exchanges: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)  # so far, by topic


_own = _Own()


def count() -> int:
    """The number of processes that work on the current run."""
    return 1 if _own.is_apart else jax.process_count()


def index() -> int:
    """The number of this process among them; process 0 writes the run's files."""
    return 0 if _own.is_apart else jax.process_index()


def devices() -> list[jax.Device]:
    """The devices of these processes."""
    if _own.is_on_cpu:
        return jax.local_devices(backend="cpu")
    return jax.local_devices() if _own.is_apart else jax.devices()


def device_count() -> int:
    """The number of their devices."""
    if _own.is_on_cpu:
        return len(devices())
    return jax.local_device_count() if _own.is_apart else jax.device_count()


@contextlib.contextmanager
def on_cpu() -> Iterator[None]:
    """Lets a single process compute, in all its threads, as if the devices of its CPU were its only ones."""
    with jax.default_device(_machine.cpu()):  # in place of one that the caller has set for this thread
        was_on_cpu, _own.is_on_cpu = _own.is_on_cpu, True
        with ThreadPoolExecutor(1) as thread:  # a new thread sees the default of all threads
            default = thread.submit(lambda: jax.config.jax_default_device).result()
        jax.config.update("jax_default_device", _machine.cpu())
        try:
            yield
        finally:
            jax.config.update("jax_default_device", default)
            _own.is_on_cpu = was_on_cpu


def joined() -> int:
    """The number of all processes of the program; this starts no backend."""
    return compatibility.distributed_state().num_processes if jax.distributed.is_initialized() else 1


def rank() -> int:
    """The number that the launcher has given to this process; this starts no backend."""
    return compatibility.distributed_state().process_id


def is_apart() -> bool:
    """Whether there are other processes, which work on other runs."""
    return _own.is_apart


def is_here(x: Any) -> bool:
    """Whether this process can read all of an array without the others."""
    return not isinstance(x, jax.Array) or x.is_fully_addressable or x.is_fully_replicated


def cores() -> int:
    """The share of this process in the CPU cores that it may use."""
    return _own.cores or _machine.usable_cores()


def set_cores(share: int) -> None:
    """Declares that share, before JAX starts."""
    _own.cores = max(share, 1)


def memory() -> float:
    """The share of this process in the host's memory, in bytes."""
    return _machine.host_memory() / _own.neighbours


def set_neighbours(count: int) -> None:
    """Declares how many processes of the program share this host."""
    _own.neighbours = count


def any_of(*flags: bool) -> list[bool]:
    """For each flag, whether any process of the run has set it; all must ask, between the same rounds."""
    if count() == 1:
        return list(flags)
    from jax.experimental import multihost_utils

    return multihost_utils.process_allgather(np.array(flags, np.int32)).any(0).tolist()


def thread_name(purpose: str) -> str:
    """A new name for a thread that each process of the run starts now, under which these threads exchange values."""
    _own.exchanges[purpose] += count() > 1
    return f"jfed-{purpose}-{_own.exchanges[purpose]}"


def exchanged(topic: str, value: Any = None) -> list[Any]:
    """Waits for all processes of the program, and returns the JSON value of each."""
    if joined() == 1:
        return [value]
    thread = threading.current_thread().name
    topic = f"{topic} in {thread}" if thread.startswith("jfed-") else topic
    _own.exchanges[topic] += 1
    number, me = _own.exchanges[topic], compatibility.distributed_state().process_id
    _store().key_value_set(f"jfed/{topic}/{number}/{me}", json.dumps([me, value]))
    for _ in _patiently():
        found = _store().key_value_dir_get(f"jfed/{topic}/{number}")
        if len(found) == joined():
            break
    _store().key_value_delete(f"jfed/{topic}/{number - 1}/{me}")  # which all have read by now
    by_process = dict(json.loads(text) for _, text in found)
    return [by_process[process] for process in range(joined())]


@contextlib.contextmanager
def in_step(topic: str) -> Iterator[None]:
    """Waits at its end for the processes of the run; an error in one becomes a `ValueError` in the others."""
    if count() == 1:
        yield
        return
    try:
        yield
    except Exception as error:
        exchanged(topic, str(error) or repr(error))
        raise
    for message in filter(None, exchanged(topic)):
        raise ValueError(message)


def by_each(topic: str, function: Callable[[], Any]) -> list[Any]:
    """The JSON results of a function in each process of the run, which call it `in_step`."""
    with in_step(topic):
        own = function()
    if count() == 1:
        return [own]
    results = dict(exchanged(topic, [index(), own]))  # on a TPU pod the index differs from the rank
    return [results[process] for process in sorted(results)]


def of_first(value: Any) -> Any:
    """The JSON value that process 0 gives."""
    return by_first("values", lambda: value)


def by_first(topic: str, function: Callable[[], Any]) -> Any:
    """Like `by_each`, for a function that only process 0 calls."""
    return by_each(topic, function if index() == 0 else lambda: None)[0]


@contextlib.contextmanager
def apart() -> Iterator[None]:
    """Lets each process work alone on its own devices, and waits for all at the end.

    If one fails or gets SIGTERM, the others stop at their next wait, or save their run at its next row and stop.
    """
    if count() == 1:
        yield
        return
    _own.is_apart = True
    _own.exchanges["apart"] += 1
    try:
        with _sigterm.handled(_leave, is_fallback=True):
            yield
            exchanged(_span())
    except BaseException:
        with contextlib.suppress(jax.errors.JaxRuntimeError):  # the store has ended with process 0
            _store().key_value_set(f"{_STOP}/{_span()}/{compatibility.distributed_state().process_id}", "")
            _own.has_stopped_others = True
        raise
    finally:
        _own.is_apart = False


@contextlib.contextmanager
def seen(all_of_them: bool) -> Iterator[None]:
    """Lets a process see the devices of all or only its own, to plan a run; it must exchange nothing meanwhile."""
    was_apart, _own.is_apart = _own.is_apart, joined() > 1 and not all_of_them
    try:
        yield
    finally:
        _own.is_apart = was_apart


def any_stopped() -> bool:
    """Whether any of the processes that work apart has failed or got SIGTERM."""
    return _own.is_apart and (_own.is_terminated or bool(_store().key_value_dir_get(f"{_STOP}/{_span()}")))


def others_end_too() -> bool:
    """Whether a process that has failed can exit in order, for which JAX waits until all others do."""
    if _own.has_stopped_others or joined() == 1:
        return True
    deadline = time.monotonic() + _FAILING
    with contextlib.suppress(jax.errors.JaxRuntimeError):
        _store().key_value_set(f"jfed/failed/{rank()}", "")
        while time.monotonic() < deadline:
            if len(_store().key_value_dir_get("jfed/failed")) == joined():
                return True
            time.sleep(_LONGEST_PAUSE)
    return False


def claims(name: str) -> bool:
    """Whether this process is the first to ask for a name, since the processes last went apart."""
    if joined() == 1:
        return True
    if any_stopped():
        raise Stopped
    try:
        _store().key_value_set(_claim(name), str(compatibility.distributed_state().process_id))
    except jax.errors.JaxRuntimeError:  # the key exists; if the store is gone, the next question raises
        return False
    return True


def first_offered(name: str, value: Any) -> Any:
    """The JSON value of the first process that has offered one under a name; no process waits for another."""
    if joined() == 1:
        return value
    key = f"jfed/offers/{name}"
    with contextlib.suppress(jax.errors.JaxRuntimeError):  # the key exists
        _store().key_value_set(key, json.dumps(value))
    return json.loads(_store().blocking_key_value_get(key, 60_000))


@contextlib.contextmanager
def locked(name: str, *, wait: bool) -> Iterator[bool]:
    """Holds a claim for a while; without `wait` it yields False if another process has it."""
    for _ in _patiently():
        is_mine = claims(name)
        if is_mine or not wait:
            break
    releases = not _own.is_apart  # after an error, so that no other process begins the work that has failed
    try:
        yield is_mine
        releases = True
    finally:
        if is_mine and releases and joined() > 1:
            _store().key_value_delete(_claim(name))


def _leave() -> None:
    """Unlike the default at SIGTERM, this keeps the store for the processes that still save."""
    _own.is_terminated = True  # since Python drops an exception that is raised in a finalizer
    if not isinstance(sys.exception(), Stopped):  # a further signal must not interrupt the way out
        raise Stopped


def _span() -> str:
    return f"apart {_own.exchanges['apart']}"


def _claim(name: str) -> str:
    return f"jfed/claims/{_span()}/x{name.encode().hex()}"  # never empty, since deleting a folder of keys deletes all


def _store() -> Any:
    return compatibility.distributed_state().client


def _patiently() -> Iterator[None]:
    """Yields for ever, with growing pauses, in which Python handles signals."""
    pause = 0.001
    while True:
        yield
        if any_stopped():
            raise Stopped
        time.sleep(pause)
        pause = min(2 * pause, _LONGEST_PAUSE)
