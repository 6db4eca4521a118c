"""Describes the works of a method alike at the server and at its nodes: their names, and the arrays that travel.

Trees travel as lists of plain arrays, which any transport can carry: keys of random numbers as their words, and floats
of 16 or 8 bits as integers of the same bits, since some transports change or refuse them.
"""

import functools
import hashlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr

from jfed import clients, messages
from jfed._base import _marks
from jfed._base._axis import as_bits, from_bits
from jfed._cpu import _cores
from jfed._host import _machine
from jfed._jax.equality.content import summary
from jfed._programs import _fixed, _frozen
from jfed._training import _chacha20, _declaration, _keys, _optimizer
from jfed._training._influence import OwnNoise
from jfed._training._keys import portable
from jfed._training._summands import Static
from jfed.algorithms._builder._down import delivered
from jfed.core import Algorithm, ClientWork, Cohort, Drawn, Shared, Summation, Tree
from jfed.deploy import _declared
from jfed.models.parts import frozen_paths
from jfed.tree import described

Make = Callable[..., Algorithm]
"""`(client_map=...) -> method`: builds the method, alike at the server and at all nodes."""

KEPT = ("uplink", "memory")
"""The parts of a client's state that its node remembers; they do not travel."""

MASKED = "+"
"""Begins the name of a work whose answers are added under masks."""

SHAPES, _VERSIONS, SETTINGS = 6, 4, 6
"""Characters of a work's name that tell shapes, versions and settings apart."""

NOISE = {True: "y", False: "n"}
"""The first character for versions says whether clients add noise."""

_LAYERS = 3
"""The version of the operations by which jfed's layers compute; a release that changes them must raise it."""

_SLOTS = 64, 10, 1024
"""Sizes of a cohort that a node tries: it does not know the server's, and methods may need few clients or many."""


class Asked(NamedTuple):
    """A work that clients are asked to do, with the shapes of what travels."""

    work: ClientWork
    shared: Tree  # what all clients are sent
    client: Cohort  # what one is sent
    reply: Tree
    name: str  # tells works of different shapes or settings apart, alike in every process
    frozen: _frozen.Frozen = _frozen.Frozen([], [])
    # Only a node knows these of its own work:
    declared: Any = None  # the `_declared.Declared` values of its method
    remembered: Tree = ()  # the shapes of the part of a client's state that the node keeps
    programs: Any = None  # compiled for it, by the shapes of a node's examples


def own_work(work: ClientWork, shared: Shared, cohort: Cohort) -> Asked:
    """Describes what a node's client map is given."""
    kept = {} if work.send is None else {name: cohort.state[name] for name in KEPT}
    remembered = jax.eval_shape(lambda: jax.tree.map(lambda x: x[0], kept))
    return asked(*delivered(work, shared, cohort))._replace(
        declared=declared_by(work), remembered=remembered, programs={}
    )


class Summand(NamedTuple):
    """What a node computes for a secure sum."""

    is_in_sum: jax.Array  # [] bool; False if its update is not finite, or it has no weight
    codes: Tree  # uint32
    trained: Tree  # sums over its examples, such as the loss


def summation_of(clients: Cohort) -> Summation | None:
    """The `summed_as` of the round of these clients."""
    declared = clients.state.get("summation") if isinstance(clients.state, dict) else None
    return declared.value if isinstance(declared, Static) else None


def is_federated(clients: Cohort) -> bool:
    """Whether these are the clients of a round of `algorithms.federated`, with the state that their nodes keep."""
    return isinstance(clients.state, dict) and clients.state.keys() >= set(KEPT)


def is_masked(clients: Cohort) -> bool:
    """Whether the messages of these clients go into a secure sum."""
    return getattr(summation_of(clients), "by_clients", False)


def noises(work: ClientWork, client: Cohort, remembered: Tree = ()) -> set[str]:
    """The places at which a work has differential privacy; `remembered` is the state that its client lacks."""
    places = {
        "work": work.by_example,
        "uplink": _optimizer.nodes((client.state, remembered), OwnNoise),
        "sum": getattr(summation_of(client), "apart", 0),
    }
    return {place for place, has_noise in places.items() if has_noise}


def built(
    make: Make, params: Tree, examples: Tree, client: int, rows: int, size: tuple[int, ...] = ()
) -> tuple[dict[str, Asked], list, Any]:
    """A method's works and the first values of a client's memory, found by a round without training.

    The codes of a secure sum depend on the `size` of the server's cohort: its slots, and how many of them can count.
    With it, the round is only traced, and gives no first values. A round in Python shows its works only as it
    runs, so its `Remote` is the third result, and else None.
    """
    works, memory = dict[str, Asked](), list[np.ndarray]()

    def look(work: ClientWork, shared: Shared, cohort: Cohort) -> tuple[Tree, Tree]:
        one = own_work(work, shared, cohort)
        work, shared, cohort = delivered(work, shared, cohort)
        if one.name[:SHAPES] in [name[:SHAPES] for name in works]:
            raise ValueError(
                "Node(make): a round of this method gives clients two tasks with the same input and output shapes, so "
                "a node cannot tell them apart. Change the method so that it has a single task, or so that the shapes "
                "of its tasks differ."
            )
        works[one.name] = one
        results = jax.eval_shape(functools.partial(clients.vectorised(), work), shared, cohort)
        nothing = jnp.zeros(())
        if work.send is not None:
            held = {name: jax.tree.map(lambda x: x[0], cohort.state[name]) for name in KEPT}
            (nothing,) = _cores.on_host(store, [shapes(nothing)], nothing, *flat(held))
        return jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype) + nothing.astype(x.dtype), results)

    def store(nothing: np.ndarray, *arrays: np.ndarray) -> list[np.ndarray]:
        memory[:] = [np.array(x) for x in arrays]
        return [nothing]

    method = make(client_map=_marks.add(look, nodes=_marks.Nodes()))
    if (remote := remote_of(_declaration.of(method).nodes)) is not None:
        return {}, [], remote

    def one_round(params: Tree, cohort: Cohort, key: jax.Array) -> dict:
        # In one program with `init`, which then does not allocate the memory of all clients.
        return method.round(method.init(params), cohort, key)[1]

    whole = {"ids": (client, _keys.NO_CLIENT), "start": (0, 0), "size": (rows, 0), "steps": (0, 0)}
    refusals = []
    for count in size[:1] or _SLOTS:
        slots: dict[str, Any] = {name: np.array([a] + [b] * (count - 1), np.int32) for name, (a, b) in whole.items()}
        cohort = Cohort(**slots, weight=jnp.asarray(np.arange(count) == 0, float), examples=examples)
        try:
            if size:
                jax.eval_shape(one_round, params, cohort._replace(drawn=Drawn(at_most=size[1])), jax.random.key(0))
            else:
                jax.block_until_ready(_cores.jit(one_round)(params, cohort, jax.random.key(0)))
            return works, memory, None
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
    if is_federated(clients) and "summed" in clients.state and summation_of(clients) is None:
        raise ValueError(
            "deploy.over: its client map is wrapped in a function that hides it from the method, so the method's "
            "summed_as (such as secure aggregation) would only be simulated. Decorate the wrapper with "
            "functools.wraps(client_map)."
        )
    if is_masked(clients) and work.send is None:
        raise ValueError(
            "deploy: the server of this method reads the state of each client, so secure aggregation cannot hide the "
            "clients from it. Use a method that only sums updates, such as fedavg, or build this method without "
            "summed_as=."
        )
    client = jax.eval_shape(lambda c: jax.tree.map(lambda x: x[0], c), clients)
    reply = jax.eval_shape(lambda s, c: finished(work, s, c, work.start(s, c)), shared, client)
    sent = jax.eval_shape(lambda s, c: (travelling(s), own(work, c)), shared, client)
    kinds = [described(x) for x in (*sent, reply)]
    program, is_example = _first_step(work, shared, client)
    frozen = _frozen.of(program, is_example, frozen_paths())
    versions = jax.__version__, jax.default_backend(), _LAYERS  # others may compute the same by other operations
    noise = NOISE[bool(noises(work, client))]
    name = _digest(kinds, SHAPES) + noise + _digest(versions, _VERSIONS - 1) + _digest(summary(program), SETTINGS)
    if is_masked(clients):
        name = MASKED + name[1:]
        if any(x.dtype != jnp.uint32 for x in jax.tree.leaves(reply.codes)):
            raise ValueError(
                "deploy: secure aggregation can only mask updates of dtype uint32, but the method's summed_as encodes "
                "them in another dtype. Make privacy.fixed_point() the last step of summed_as."
            )
    return Asked(work, sent[0], sent[1], reply, name, frozen)


def declared_by(work: ClientWork) -> _declared.Declared:
    """The values of the method whose round has given this work to a client map."""
    nodes = work.nodes
    return _declared.of(None if nodes is None else nodes.made)


def remote_of(nodes: _marks.Nodes | None) -> Any:
    """The `Remote` of a method whose round is Python; None for any other."""
    return None if nodes is None or nodes.made is None else nodes.made.remote


def _digest(part: Any, length: int) -> str:
    return hashlib.sha256(repr(part).encode()).hexdigest()[:length]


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
    # On an accelerator, DP-SGD has other operations for the same result.
    with jax.default_device(_machine.cpu()), _fixed.none():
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
    if is_masked(client):
        kept, added = work.finish(shared, client, carry)
        return Summand(kept["reports"], added["message"], added["trained"])
    return work.finish(shared, client, carry) if work.send is None else work.send(shared, client, carry)


def travelling(shared: Shared) -> Shared:
    """The inputs that all clients share, without examples, and with a key of JAX's newer kind."""
    key = shared.key
    if _chacha20.is_secret(key):
        raise ValueError(
            "deploy.over: the key of a round travels to the nodes, so it cannot be a secret key. Give "
            "jax.random.key(seed), since each machine draws its noise from a secret of its own."
        )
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


def arrays_of(like: Tree) -> list[jax.ShapeDtypeStruct]:
    """The shapes and dtypes of what `flat` makes of a tree."""
    return jax.eval_shape(flat, jax.tree.leaves(like))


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
