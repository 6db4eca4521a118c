"""A parameter server and its workers as real processes that communicate over TCP.

The server runs the same function as the simulation (`jfed.parallel.asynchronous`) and records all arrivals, and workers
draw the same batches. So `recorded(trace)` replays a real run inside the compiled program, and a run of an hour on ten
machines can be examined again on one.

Start `run_server` in one process and `run_worker` in each of n others, in any order. The server notices at once if a
worker dies, and after `timeout` seconds if it stops responding.

Notation: n workers, K gradients to a step of the server, T gradients.
"""

import functools
import itertools
import socket
import sys
import time
from collections.abc import Callable, Mapping
from multiprocessing.connection import wait
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import _cpu, mesh, messages
from jfed._base import _validate
from jfed._distributed import _members, _transport
from jfed._gpu import compiler
from jfed._training import _optimizer
from jfed.core import Tree
from jfed.parallel.server import _server
from jfed.parallel.server.arrivals import Trace
from jfed.tree import described


class Served(NamedTuple):
    """Result of `run_server`."""

    params: Tree  # the model
    trace: Trace  # of the T gradients, with `seconds` of wall-clock time
    losses: np.ndarray  # [T] float64, of each batch at the worker's model
    lost: tuple[int, ...]  # workers that were lost before the end


def run_server(
    optimizer: optax.GradientTransformation,
    params: Tree,
    *,
    address: tuple[str, int],
    authkey: bytes,
    workers: int,
    rounds: int,
    key: jax.Array,
    bound: int | None = None,
    correction: optax.GradientTransformation | None = None,
    buffer: int = 1,
    timeout: float = 60.0,
    report: Callable[[int, dict, Callable[[], Tree]], None] | None = None,
) -> Served:
    """Runs a parameter server for n worker processes until T gradients have arrived.

    Training starts when all workers have joined. If a worker is lost later, a warning names it and the others go on;
    with a bound they no longer wait for it.

    Guarantees:
      * `run.scan_rounds` with `key` and `asynchronous(..., arrivals=recorded(trace))`, with the workers' loss and batch
        and the same optimizer, correction and buffer, gives these losses and params, up to float rounding.

    Args:
      optimizer: of the server; it is also given `value`, the mean of the K losses that workers computed.
      params: the initial model.
      address: `(host, port)` to listen at; "127.0.0.1" can be reached from this machine only, "" from all networks.
        Workers must know `authkey`.
      authkey: a secret shared with the workers, on which TLS rests; `secrets.token_bytes(16)` makes one.
      workers: n.
      rounds: T, a multiple of K.
      key: the run's; workers receive a seed that is drawn from it.
      bound: gradients a worker may be ahead of the slowest when it fetches; None for any number.
      correction: as in `asynchronous`.
      buffer: K.
      timeout: seconds to wait for all workers to join, and for a worker's next gradient.
      report: called after each gradient with the number of gradients so far, `{"loss", "worker", "staleness",
        "seconds"}`, and a function that returns the latest model. Gradients wait while it runs, and its time does not
        count towards `timeout`.

    Returns:
      A `Served` with the final model, the trace of arrivals, the loss of each batch, and the workers that were lost.

    Raises:
      ConnectionError: if the server cannot listen at the address, not all workers join in time, or the last is lost.

    >>> import socket, threading
    >>> with socket.create_server(("127.0.0.1", 0)) as probe:
    ...     place = {"address": probe.getsockname(), "authkey": b"secret"}
    >>> model, examples = jnp.array(1.0), jnp.zeros(8)  # usually, the worker is another process
    >>> options = place | {"batch": lambda x, key, worker: x, "worker": 0}
    >>> arguments = lambda w, x, key: (w - x) ** 2, model, examples
    >>> worker = threading.Thread(target=run_worker, args=arguments, kwargs=options)
    >>> worker.start()
    >>> result = run_server(optax.sgd(0.25), model, workers=1, rounds=3, key=jax.random.key(0), **place)
    >>> print(result.params, result.losses, result.trace.worker)
    0.125 [1.     0.25   0.0625] [0 0 0]
    >>> worker.join()
    """
    where = "run_server"
    _validate.at_least_one(where, "workers", workers, "give the number of worker processes that will join")
    _validate.at_least_one(where, "rounds", rounds, "give the total number of gradients that the server should receive")
    parts = _server.parts_of(where, optimizer, correction, buffer)
    if rounds % buffer:
        raise ValueError(
            f"{where}(rounds={rounds}, buffer={buffer}): rounds must be a multiple of buffer, or the last "
            f"{rounds % buffer} gradients would never be applied. Use rounds={rounds + buffer - rounds % buffer}."
        )
    _server.check_bound(where, bound)
    _check(where, address, authkey, timeout)
    params = mesh.onto(params, None)
    # The session compiles its steps, so it comes before any worker joins and waits.
    session = _Session(parts, params, key, workers, rounds, bound, timeout, report)
    members = _listen(address, authkey, workers, timeout, _described(params))
    try:
        _gather(members, workers, timeout)
        for line in members.lines.values():
            line.limit = _transport.most_bytes(jax.tree.leaves(params))
        session.run(members)
        members.dismiss(dict(enumerate(session.sent)))
    finally:
        members.close()
    worker, fetched, seconds, losses = (np.array(column) for column in zip(*session.events, strict=True))
    trace = Trace._make([worker.astype(np.int32), fetched, seconds.astype(np.float32)])
    return Served(session.params(), trace, losses, tuple(session.lost))


def run_worker(
    loss: Callable,
    params: Tree,
    examples: Tree,
    *,
    batch: Callable,
    address: tuple[str, int],
    authkey: bytes,
    worker: int,
    timeout: float = 60.0,
) -> int:
    """Runs a worker: computes gradients for the parameter server at `address` until training ends.

    Args:
      loss: `(params, batch, key) -> [B]`, or their mean, or a pair `(total, count)` for a mean over tokens.
      params: gives only the shapes and dtypes of the model; the values come from the server.
      examples: the training data, which must be the same for all workers if the run is to be replayed.
      batch: `(examples, key, worker) -> batch`, a pure function such as `random_batch(B)`.
      address: the server's `(host, port)`.
      authkey: the secret that the server and all workers share.
      worker: the id of this worker, counted from 0.
      timeout: the seconds to wait for the server to listen, and then for each of its messages.

    Returns:
      The number of this worker's gradients that the server used.

    Raises:
      ConnectionError: if there is no such server, it rejects the worker, or the connection is lost.
    """
    where = f"run_worker(address={address!r}, worker={worker!r})"
    if not _validate.is_whole(worker) or worker >= 2**31:
        raise ValueError(
            f"{where}: worker must be a whole number of at least 0. Number the workers 0, 1, 2, ..., below the "
            "workers= of run_server."
        )
    _check("run_worker", address, authkey, timeout)
    params, examples = mesh.onto(params, None), jax.tree.map(jnp.asarray, examples)
    gradient_fn = jax.jit(_cpu.with_kernels(_server.gradient_of("run_worker", loss, batch)))
    gradient_of = gradient_fn.lower(params, examples, np.uint32(0), np.int32(0), np.int32(0)).compile(
        compiler.options()
    )
    count = 0

    def answer(message: _transport.Message) -> tuple[int, float, bytes]:
        nonlocal count
        model, seed = jax.tree.map(jnp.asarray, _restored(message, params)), np.uint32(message.value)
        value, gradient = gradient_of(model, examples, seed, np.int32(worker), np.int32(message.number))
        count = message.number + 1
        return message.number, float(value), _transport.packed(jax.tree.leaves(gradient))

    with _transport.join(where, address, authkey, timeout, (int(worker), 0.0, _described(params))) as line:
        line.limit = _transport.most_bytes(jax.tree.leaves(params))
        try:
            end = line.answer_all(answer)
        except _transport.LOST:
            raise ConnectionError(
                f"{where}: the connection to the server was lost after {count} gradients of this worker. Look for the "
                "cause in the server's output, then restart the server and all workers."
            ) from None
    if end.kind != _transport.DONE:
        raise ConnectionError(f"{where}: {end.text()}")
    return end.number


class _Session:
    """A server and its workers, from the first model sent to the T-th gradient.

    Attributes:
      server: the state of the server.
      events: (worker, who fetched right after [n] bool, seconds since the gradient before, loss) of each gradient.
      sent: gradients of each worker.
      lost: workers that were lost on the way.
    """

    def __init__(
        self,
        parts: _server.Parts,
        params: Tree,
        key: jax.Array,
        workers: int,
        rounds: int,
        bound: int | None,
        timeout: float,
        report: Callable[[int, dict, Callable[[], Tree]], None] | None,
    ):
        """Compiles the steps of the server, which reuse the memory of the state they are given."""
        self.server, self.events, self.lost = _server.start(parts, params, workers), list[tuple](), list[int]()
        self.sent = [0] * workers
        self._params, self._seed = params, int(_server.seed_of(_server.first_key(key)))
        self._rounds, self._bound, self._timeout, self._report = rounds, bound, timeout, report
        self._busy: dict[int, float] = {}  # when each worker that computes received its model; the others wait

        @functools.partial(jax.jit, donate_argnums=0)
        def receive(server: _server.Server, worker: Any, gradient: Tree, value: Any) -> tuple:
            return _server.receive(parts, _server.stored(server), worker, gradient, value)

        fetch = jax.jit(_server.fetch, donate_argnums=0)
        self._receive_step = receive.lower(self.server, np.int32(0), params, 0.0).compile()
        self._fetch_step = fetch.lower(self.server, np.zeros(workers, bool)).compile()

    def params(self) -> Tree:
        """The latest model to evaluate."""
        return _optimizer.evaluated(self.server.params, self.server.optimizer)

    def run(self, members: _members.Members) -> None:
        """Serves until all gradients have arrived."""
        self._members, self._before = members, time.monotonic()
        self._send_models()
        while len(self.events) < self._rounds:
            who: dict[Any, int] = {line: worker for worker, line in members.lines.items()}
            for line in wait(list(who), members.beat):
                if len(self.events) < self._rounds and members.lines.get(who[line]) is line:
                    self._receive(who[line])
                    self._send_models()
            for worker in range(len(self.sent)):
                if worker in self._busy and time.monotonic() - self._busy[worker] > self._timeout:
                    self._lose(worker, f"has been silent for {self._timeout:g} s")
                    self._send_models()

    def _receive(self, worker: int) -> None:
        """Receives one gradient, and steps."""
        try:
            message = self._members.lines[worker].receive()
            if message.kind != _transport.ANSWER or message.number != self.sent[worker]:
                raise OSError("a message out of turn")
            gradient = _restored(message, self._params)
        except _transport.LOST:
            return self._lose(worker, "was lost")
        now = time.monotonic()
        with np.errstate(over="ignore"):  # workers may have a float64 loss where the server has float32
            self.server, age = self._receive_step(self.server, np.int32(worker), gradient, message.value)
        seconds = now - self._before
        self.events.append((worker, np.zeros(len(self.sent), bool), seconds, message.value))
        self.sent[worker] += 1
        self._busy.pop(worker, None)
        if self._report is not None:
            row = {"loss": message.value, "worker": worker, "staleness": int(age), "seconds": seconds}
            self._report(len(self.events), row, lambda: jax.tree.map(jnp.copy, self.params()))
            pause = time.monotonic() - now
            self._busy = {other: since + pause for other, since in self._busy.items()}
        self._before = now

    def _send_models(self) -> None:
        """Sends the latest model to all workers that wait for one and that the bound lets go on."""
        lines = self._members.lines
        while free := sorted(filter(self._may_go_on, lines.keys() - self._busy.keys())):
            fetched = np.isin(np.arange(len(self.sent)), free)
            if self.events:  # at first all have the initial model
                self.events[-1][1][:] |= fetched
                self.server = self._fetch_step(self.server, fetched)
            model = _transport.packed(jax.tree.leaves(self.server.params))
            for worker in free:
                self._busy[worker] = time.monotonic()
                try:
                    lines[worker].post(_transport.REQUEST, self.sent[worker], self._seed, model)
                except _transport.LOST:
                    self._lose(worker, "was lost")

    def _may_go_on(self, worker: int) -> bool:
        return self._bound is None or self.sent[worker] - min(self.sent[v] for v in self._members.lines) <= self._bound

    def _lose(self, worker: int, why: str) -> None:
        """Goes on without a worker, unless it was the last."""
        lines = self._members.lines
        self._members.drop(worker, lines[worker])
        self._busy.pop(worker, None)
        self.lost.append(worker)
        after = f"run_server: worker {worker} {why} after {len(self.events)} of {self._rounds} gradients"
        if not lines:
            raise ConnectionError(
                f"{after}, and was the last worker, so training has stopped. Look for the cause in that worker's "
                "output, then restart the server and all workers."
            )
        messages.warn(messages.Notice, after, f"The server is going on with {len(lines)} of {len(self.sent)} workers")


def _listen(
    address: tuple[str, int], authkey: bytes, workers: int, timeout: float, description: bytes
) -> _members.Members:
    """Lets workers join that have the same model."""

    def admit(hello: _transport.Message, lines: Mapping[int, _transport.Line]) -> str:
        if hello.number >= workers:
            return f"the server has workers 0 to {workers - 1} only. Give run_worker one of these numbers as worker=."
        pairs = itertools.zip_longest(description.splitlines(), bytes(hello.payload).splitlines(), fillvalue=b"nothing")
        differs = next((f"{a.decode()} and not {b.decode()}" for a, b in pairs if a != b), "")
        return differs and (
            f"the server's params differ from this worker's, since the server has {differs}. Build the same model "
            "on the server and on all workers."
        )

    try:
        door = socket.create_server(address, backlog=workers + 8)
    except OSError as error:
        raise ConnectionError(
            f"run_server(address={address!r}): the server cannot listen there ({error}). Give an address of this "
            "machine with a free port."
        ) from None
    return _members.Members(
        door,
        authkey,
        admit=admit,
        tell=lambda text: messages.warn(messages.Notice, f"run_server: {text}"),
        patience=timeout / 2,  # a worker stuck in a message must not make the others give up
        beat=min(1.0, timeout / 4),
    )


def _gather(members: _members.Members, workers: int, timeout: float) -> None:
    """Waits until all workers have joined."""
    deadline = time.monotonic() + timeout
    while not members.wait_for(workers, members.beat):
        for worker, line in list(members.lines.items()):
            if line.poll():  # a worker sends nothing before the start: it is gone
                members.drop(worker, line)
                messages.warn(
                    messages.Notice,
                    f"run_server: worker {worker} disconnected before training started",
                    "The server keeps waiting, so you can start that worker again",
                )
        if time.monotonic() > deadline:
            missing = sorted(set(range(workers)) - members.lines.keys())
            raise ConnectionError(
                f"run_server(workers={workers}): workers {missing} did not join within {timeout:g} s. Start "
                "run_worker(..., worker=i) for each of these numbers sooner, or raise timeout."
            )
    members.shut()


def _described(tree: Tree) -> bytes:
    """Byte order, and name, dtype and shape of each leaf, a line each."""
    return "\n".join([f"{sys.byteorder}-endian", *described(tree)]).encode()


def _restored(message: _transport.Message, like: Tree) -> Tree:
    """The tree of a message, with the structure of `like`; raises an `OSError` if its arrays are others."""
    arrays, (leaves, structure) = _transport.unpacked(message.payload), jax.tree.flatten(like)
    if [(x.shape, x.dtype) for x in arrays] != [(x.shape, x.dtype) for x in leaves]:
        raise OSError("a message without the arrays of the params")
    return jax.tree.unflatten(structure, arrays)


def _check(where: str, address: tuple[str, int], authkey: bytes, timeout: float) -> None:
    fits = isinstance(address, tuple) and len(address) == 2 and isinstance(address[0], str)
    if not fits or not _validate.is_whole(address[1], 1) or address[1] >= 2**16:
        raise ValueError(
            f"{where}(address={address!r}): address must be a tuple (host, port) with a port from 1 to 65535. Use for "
            "example ('127.0.0.1', 5005)."
        )
    _validate.positive(where, "timeout", timeout, "60 seconds is usual")
    _transport.check_key(where, authkey, 1)
