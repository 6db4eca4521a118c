"""A client on a machine of its own, which computes what a client of a simulation computes, on its own rows.

Trees travel as lists of plain arrays, which any transport can carry: keys of random numbers as their words, and floats
of 16 or 8 bits as integers of the same bits, since some transports change or refuse them.
"""

import contextlib
import copy
import functools
import hashlib
import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Self

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr

from jfed import _cpu, _machine, _validate, clients, messages
from jfed._axis import as_bits, from_bits
from jfed._cpu import _cores
from jfed._jax.equality.content import summary
from jfed._programs import _frozen
from jfed._training import _keys
from jfed._training._keys import portable
from jfed.algorithms._builder._down import delivered
from jfed.core import Algorithm, ClientWork, Cohort, Shared, Tree
from jfed.models.parts import frozen_paths
from jfed.tree import described

Make = Callable[..., Algorithm]
"""`(client_map=...) -> method`: builds the method, alike at the server and at all nodes."""

KEPT = ("uplink", "memory")
"""The parts of a client's state that its node remembers; they do not travel."""

PER_ROUND = 64
"""Numbers of requests that each round has."""

_SHAPES, _VERSIONS, _SETTINGS = 6, 4, 6
"""Characters of a work's name that tell shapes, versions and settings apart."""

_LAYERS = 3
"""The version of the operations by which jfed's layers compute; a release that changes them must raise it."""

_SLOTS = 64, 10, 1024
"""Sizes of a cohort that a node tries: it does not know the server's, and methods may need few clients or many."""

_MEMORIES = 4
"""Memories that a node keeps: a server that saves every round may resume two rounds before the last."""


class _RequestFields(NamedTuple):
    work: str  # which of the method's works, and with which settings; 16 characters
    arrays: Sequence[np.ndarray]
    number: int  # of this request, from 1 on
    # The number of the last request whose answer counted; 0: none in this run; -1: the server does not know; -n: not
    # known, but none from n on.
    used: int


class Request(_RequestFields):
    """A server's request to a node: the tuple `(work, arrays, number, used)`.

    Numbers of requests grow with the rounds, and a server that resumes a run goes on with those of its round.

    Attributes:
      frozen: describes the server's frozen model, if it has one. It is no part of the tuple, which transports unpack.
    """

    frozen: str = ""

    def __new__(cls, work: str, arrays: Sequence[np.ndarray], number: int, used: int, frozen: str = "") -> Self:
        """Makes a request.

        Args:
          work: the name of the work.
          arrays: what the client is sent.
          number: of this request.
          used: the number of the last request whose answer counted.
          frozen: describes the server's frozen model.

        Returns:
          The tuple of the first four, with the attribute `frozen`.
        """
        request = super().__new__(cls, work, arrays, number, used)
        if frozen:  # without one, earlier versions can unpickle it
            request.frozen = frozen
        return request

    def _replace(self, **changes: Any) -> Self:
        return type(self)(**self._asdict() | {"frozen": self.frozen} | changes)

    __replace__ = _replace

    @property
    def round(self) -> int:
        """The round that it belongs to, from 0 on."""
        return (self.number - 1) // PER_ROUND


class Asked(NamedTuple):
    """A work that clients are asked to do, with the shapes of what travels."""

    work: ClientWork
    shared: Tree  # what all clients are sent
    client: Cohort  # what one is sent
    reply: Tree
    name: str  # tells works of different shapes or settings apart, alike in every process
    frozen: _frozen.Frozen = _frozen.Frozen([], [])


class Node:
    """A client: its rows, and what it remembers from round to round.

    What the method keeps for this client, such as SCAFFOLD's control variate or the error of a compressor, never leaves
    the node. It changes only when the server has used the node's answer, and starts anew with a new run. If a server
    resumes a run some rounds back, so does the memory, by up to three answers; beyond that the node goes on with
    its oldest memory, and says so on stderr.

    Attributes:
      compiling: makes a context in which the node compiles a program.
    """

    def __init__(self, make: Make, params: Tree, examples: Tree, *, client: int, check_frozen: bool = True):
        """Builds the method, as at the server.

        Args:
          make: `(client_map=...) -> method`.
          params: the initial model.
          examples: the rows of this client, leaves [n, ...].
          client: its number, from 0 on.
          check_frozen: whether to refuse a server whose frozen model differs from this node's, and to warn if other
            matrices that the loss closes over do.
        """
        _validate.whole_number("Node", "client", client, "clients are numbered from 0")
        _validate.flags("Node", check_frozen=check_frozen)
        sizes = {np.shape(x)[0] for x in jax.tree.leaves(examples)}
        if len(sizes) != 1 or 0 in sizes:
            raise ValueError(f"Node(client={client}): its leaves have {sorted(sizes)} rows; give one number above 0.")
        (self.rows,) = sizes
        self.client, self._check_frozen = client, check_frozen
        self._accepted = set[tuple[str, str]]()  # works, each with a frozen model of the server
        self._examples = jax.tree.map(jnp.asarray, examples)
        self._works, self._remembered, self._first = _built(make, params, self._examples, client, self.rows)
        self._memories = [(0, self._first)]  # each with the number of the request after which it was so
        self._run = jax.jit(_cpu.with_kernels(self._traced), static_argnums=0)
        self._programs, self._lock = dict[tuple, Any](), threading.Lock()
        self.compiling: Callable[[], Any] = contextlib.nullcontext

    @property
    def memory(self) -> list[np.ndarray]:
        """All that the node remembers, as arrays. Save them, and set them again, to restart a node."""
        return [np.array([number for number, _ in self._memories]), *(x for _, one in self._memories for x in one)]

    @memory.setter
    def memory(self, arrays: Sequence[np.ndarray]) -> None:
        numbers, count = np.asarray(arrays[0]), len(self._first)
        if not numbers.ndim:  # as earlier versions saved it
            numbers = np.array([0, numbers])
        kinds = [(np.shape(x), np.asarray(x).dtype) for x in arrays[1:]]
        if kinds != [(x.shape, x.dtype) for x in self._first] * len(numbers):
            raise ValueError(f"node {self.client}: this memory is of another method or model; start without it.")
        self._memories = [
            (int(number), list(arrays[1 + i * count : 1 + (i + 1) * count])) for i, number in enumerate(numbers)
        ]

    def alike(self, examples: Tree, *, client: int, rows: int | None = None) -> "Node":
        """A node of another client that runs the same compiled program, if its leaves have as many rows.

        Args:
          examples: the other client's examples, leaves [n, ...].
          client: its id, counted from 0.
          rows: the number of real examples, which come before any padding; by default all.

        Returns:
          A new `Node` with the initial client state.
        """
        other = copy.copy(self)
        other.client, other._memories = client, [(0, self._first)]
        other._examples = jax.tree.map(jnp.asarray, examples)
        other.rows = jax.tree.leaves(examples)[0].shape[0] if rows is None else rows
        return other

    def answer(self, request: Request) -> list[np.ndarray]:
        """Does the work that a server asks for, and returns the arrays to send.

        Raises:
          ValueError: if the server's method, model or data have other shapes or settings, or its frozen model differs.
        """
        work, memories = self._own_name(request.work), self._memories
        if request.frozen and self._check_frozen and (work, request.frozen) not in self._accepted:
            self._accept(work, request.frozen)
        if request.used == 0:
            memories = [(0, self._first)]
        elif request.used != -1:
            last = request.used if request.used > 0 else -request.used - 1
            if self._first and request.used < 0 and all(number > last for number, _ in memories):
                tell(
                    f"node {self.client}: its memory does not reach back to round {last // PER_ROUND}, where the "
                    "server resumed, so the run differs from an uninterrupted one; record with save_every=1"
                )
            memories = [one for one in memories if one[0] <= last] or memories[:1]
        if self._first and request.used > 0 and memories[-1][0] != request.used:
            tell(f"node {self.client}: its memory of this run is lost; keep it in a file, run_node(memory=...)")
        given = list(request.arrays), memories[-1][1], self._examples
        kind = work, *(x.shape for x in jax.tree.leaves(self._examples))
        if kind not in self._programs:
            with self.compiling(), self._lock:  # nodes that are alike share their programs
                if kind not in self._programs:
                    self._programs[kind] = self._run.lower(work, *given).compile()
        sent, after = self._programs[kind](*given)
        self._memories = [*memories, (request.number, [np.asarray(x) for x in after])][-_MEMORIES:]
        return [np.asarray(x) for x in sent]

    def forget(self, number: int) -> None:
        """Takes back what the last answer added to the memory, if it was to this request."""
        if len(self._memories) > 1 and self._memories[-1][0] == number:
            self._memories = self._memories[:-1]

    def _accept(self, work: str, frozen: str) -> None:
        """Raises a `ValueError` unless the server's frozen model is this node's."""
        with self.compiling():
            of_node = self._works[work].frozen.text
        difference = _frozen.difference(frozen, of_node)
        if _frozen.differ_in_constants(frozen, of_node):
            messages.warn(
                messages.DoubtfulModel,
                f"node {self.client}: {difference} at the server",
                "Use the same on both sides if it is a frozen model, or Node(check_frozen=False) if it is this "
                "node's own, as a whitening matrix is",
            )
        elif difference:
            raise ValueError(
                f"node {self.client}: the server has another frozen model ({difference}); take the same model, "
                "revision, dtype, bits and alpha on both sides, or Node(check_frozen=False) if they are to differ."
            )
        self._accepted.add((work, frozen))

    def _own_name(self, work: str) -> str:
        """This node's name of a server's work, which differs if they have other versions or kinds of device."""
        if work in self._works:
            return work
        for name in self._works:
            if name[:_SHAPES] == work[:_SHAPES]:
                if name[:-_SETTINGS] != work[:-_SETTINGS]:
                    _say_unchecked(self.client, work)
                    return name
                raise ValueError(
                    f"node {self.client}: the server has other settings, such as another learning rate or batch size; "
                    "build the same on both sides."
                )
        raise ValueError(
            f"node {self.client}: the server runs a method, model or kind of data of other shapes; build the same on "
            "both sides."
        )

    def _traced(self, name: str, arrays: list, memory: list, examples: Tree) -> tuple[list, list]:
        """The answer, and the memory if it counts."""
        one = self._works[name]
        shared, client = restored(arrays, (one.shared, one.client))
        shared = shared._replace(examples=examples)
        if one.work.send is not None:
            client = client._replace(state=client.state | restored(memory, self._remembered))

        def finish(shared: Shared, client: Cohort, carry: Tree) -> tuple[Tree, Tree]:
            sent = finished(one.work, shared, client, carry)
            after = client.state if one.work.send is None else one.work.finish(shared, client, carry)[0]["remembered"]
            return (sent, after), ()

        alone = jax.tree.map(lambda x: x[None], client)
        kept, _ = clients.vectorised()(one.work._replace(finish=finish), shared, alone)
        sent, after = jax.tree.map(lambda x: x[0], kept)
        return flat(sent), memory if one.work.send is None else flat(after)


def _built(make: Make, params: Tree, examples: Tree, client: int, rows: int) -> tuple[dict[str, Asked], Tree, list]:
    """A method's works, and the shapes and first values of a client's memory, found by a round without training."""
    works, remembered, memory = dict[str, Asked](), dict[str, Tree](), list[np.ndarray]()

    def look(work: ClientWork, shared: Shared, cohort: Cohort) -> tuple[Tree, Tree]:
        work, shared, cohort = delivered(work, shared, cohort)
        one = asked(work, shared, cohort)
        if one.name[:_SHAPES] in [name[:_SHAPES] for name in works]:
            raise ValueError("Node(make): the method has two kinds of work of the same shapes, which nodes confuse.")
        works[one.name] = one
        results = jax.eval_shape(functools.partial(clients.vectorised(), work), shared, cohort)
        nothing = jnp.zeros(())
        if work.send is not None:
            held = {name: jax.tree.map(lambda x: x[0], cohort.state[name]) for name in KEPT}
            remembered.update(shapes(held))
            (nothing,) = _cores.on_host(store, [shapes(nothing)], nothing, *flat(held))
        return jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype) + nothing.astype(x.dtype), results)

    def store(nothing: np.ndarray, *arrays: np.ndarray) -> list[np.ndarray]:
        memory[:] = [np.array(x) for x in arrays]
        return [nothing]

    method = make(client_map=look)

    def one_round(params: Tree, cohort: Cohort, key: jax.Array) -> dict:
        # In one program with `init`, which then does not allocate the memory of all clients.
        return method.round(method.init(params), cohort, key)[1]

    whole = {"ids": (client, _keys.NO_CLIENT), "start": (0, 0), "size": (rows, 0), "steps": (0, 0)}
    refusals = []
    for count in _SLOTS:
        slots: dict[str, Any] = {name: np.array([a] + [b] * (count - 1), np.int32) for name, (a, b) in whole.items()}
        cohort = Cohort(**slots, weight=jnp.asarray(np.arange(count) == 0, float), examples=examples)
        try:
            jax.block_until_ready(_cores.jit(one_round)(params, cohort, jax.random.key(0)))
            return works, remembered, memory
        except ValueError as error:
            refusals.append(error)
            works.clear()
    raise refusals[0]


def asked(work: ClientWork, shared: Shared, clients: Cohort) -> Asked:
    """Describes a work by what a client map is given.

    Args:
      work: the local training routine.
      shared: what all clients of the round share, such as the global model.
      clients: the cohort, leaves [C, ...].

    Returns:
      An `Asked` with the shapes of request and reply, and a name that identifies the work in every process.
    """
    state = clients.state
    if isinstance(state, dict) and "summed" in state:
        raise ValueError(
            "deploy(summed_as=...): noise and masks are simulated from a key that all machines know, so they would "
            "protect nothing; leave summed_as out, and protect updates by the transport."
        )
    client = jax.eval_shape(lambda c: jax.tree.map(lambda x: x[0], c), clients)
    reply = jax.eval_shape(lambda s, c: finished(work, s, c, work.start(s, c)), shared, client)
    sent = jax.eval_shape(lambda s, c: (travelling(s), own(work, c)), shared, client)
    kinds = [described(x) for x in (*sent, reply)]
    versions = jax.__version__, jax.default_backend(), _LAYERS  # others may compute the same by other operations
    program, is_example = _first_step(work, shared, client)
    frozen = _frozen.of(program, is_example, frozen_paths())
    parts = zip((kinds, versions, summary(program)), (_SHAPES, _VERSIONS, _SETTINGS), strict=True)
    name = "".join(hashlib.sha256(repr(part).encode()).hexdigest()[:length] for part, length in parts)
    return Asked(work, sent[0], sent[1], reply, name, frozen)


@functools.cache
def _say_unchecked(client: int, work: str) -> None:
    """Says once for each work that only its shapes were compared."""
    reason = "the server has another version of jfed or JAX, or another kind of device"
    messages.note(f"node {client}: {reason}, so settings such as the learning rate are not compared")


def _first_step(work: ClientWork, shared: Shared, client: Cohort) -> tuple[ClosedJaxpr, list[bool]]:
    """The program of a client that takes one step, and which of its inputs are examples."""

    def one_step(shared: Shared, client: Cohort) -> Tree:
        return finished(work, shared, client, work.step(shared, client, work.start(shared, client), jnp.int32(0)))

    # Server and nodes have other numbers of rows.
    rows = jax.tree.map(lambda x: jax.ShapeDtypeStruct((1, *x.shape[1:]), x.dtype), shared.examples)
    given = jax.eval_shape(lambda s, c: (travelling(s), c), shared, client)
    strong = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), given)
    inputs = strong[0]._replace(examples=rows), strong[1]
    of_rows = set(map(id, jax.tree.leaves(rows)))
    with jax.default_device(_machine.cpu()):  # on an accelerator, DP-SGD has other operations for the same result
        program = jax.make_jaxpr(one_step)(*inputs)
    return program, [id(x) in of_rows for x in jax.tree.leaves(inputs)]


def finished(work: ClientWork, shared: Shared, client: Cohort, carry: Tree) -> Tree:
    """A client's answer when its work is done; a work without `send` sends all that `finish` returns.

    Args:
      work: the local training routine.
      shared: what all clients of the round share, such as the global model.
      client: this client's row of the cohort.
      carry: the state of local training after its last step.

    Returns:
      The tree that the node sends to the server.
    """
    return work.finish(shared, client, carry) if work.send is None else work.send(shared, client, carry)


def travelling(shared: Shared) -> Shared:
    """The inputs that all clients share, without examples, and with a key of JAX's newer kind."""
    key = shared.key
    if not _is_key(key):
        key = jax.random.wrap_key_data(key, impl="threefry2x32")
    return shared._replace(examples=(), key=key)


def own(work: ClientWork, client: Cohort) -> Cohort:
    """The inputs of one client, or of several, that travel."""
    if work.send is None:
        return client
    return client._replace(state={name: x for name, x in client.state.items() if name not in KEPT})


def shapes(tree: Tree) -> Tree:
    """The shapes and dtypes of a tree."""
    return jax.eval_shape(lambda: tree)


def flat(tree: Tree) -> list[jax.Array]:
    """The leaves of a tree as plain arrays."""
    return [as_bits(jax.random.key_data(portable(x)) if _is_key(x) else jnp.asarray(x)) for x in jax.tree.leaves(tree)]


def restored(arrays: Sequence[jax.Array], like: Tree) -> Tree:
    """The tree that `flat` took apart; `like` has its structure and dtypes."""
    leaves, structure = jax.tree.flatten(like)

    def one(array: jax.Array, x: jax.Array) -> jax.Array:
        return jax.random.wrap_key_data(array, impl="threefry2x32") if _is_key(x) else from_bits(array, x.dtype)

    return jax.tree.unflatten(structure, [one(a, x) for a, x in zip(arrays, leaves, strict=True)])


def tell(text: str) -> None:
    """Writes a line to stderr."""
    messages.note(text)


def _is_key(x: jax.Array) -> bool:
    return jax.dtypes.issubdtype(getattr(x, "dtype", np.dtype(float)), jax.dtypes.prng_key)
