"""The client map of a server whose clients are on machines of their own."""

import itertools
import mmap
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NoReturn, Protocol

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._base import _marks, _tangents, _validate
from jfed._cpu import _cores
from jfed._training import _columns, _secrets
from jfed.algorithms._builder._down import delivered
from jfed.core import ClientMap, ClientWork, Cohort, Population, Shared, Tree
from jfed.deploy import _notes, _works
from jfed.deploy._asking import Asker
from jfed.deploy._secure_sum import SecureSum
from jfed.deploy._session import Session
from jfed.deploy.node import Asked, Make, Node, Request, asked, flat, own, restored, travelling

_LARGE = 2**16  # bytes of an array that gets pages of its own
_NO_DERIVATIVE = (
    "deploy.over: nodes send no derivatives, so deployed rounds cannot be differentiated. To differentiate them, "
    "simulate the clients by building the method without client_map=deploy.over(...)."
)


class Nodes(Protocol):
    """Carries requests to nodes and their answers back: all that a transport has to do.

    It delivers the fields of a `Request`, as pickle does. Without `frozen`, the frozen model is not compared. Without
    `offer`, nodes compare no columns and report no warnings, and a run is refused
    if it has DP, or if its machines differ in versions or devices.

    If a transport has `names`, a list for the clients 0, 1, ..., messages use these. If it has `needs_all = True`,
    a round waits for every node that it asks, and ends with an error if one stays away.
    """

    def rows(self) -> Mapping[int, int]:
        """The number of examples of each node, by its client's number."""
        ...

    def exchange(self, requests: Mapping[int, Request], timeout: float) -> Mapping[int, Sequence[np.ndarray]]:
        """Sends each node its request, and returns the answers that come within `timeout` seconds."""
        ...


def over(nodes: Nodes, *, timeout: float = 600.0, simulated_noise: bool = False) -> ClientMap:
    """A client map that lets nodes do the work, for any synchronous federated method.

    The server samples, averages and evaluates as in a simulation, with the same keys, so a deployed run gives the model
    of the simulated one. Messages travel as the uplink makes them. The memory of a client stays at its node, and so do
    the personal models that need it: `method.personal` refuses these, and `Node.personal` makes them. Sample from
    `deploy.population`, or from a population of all nodes' rows in the order of their clients: with any other, the
    windows of `availability.sliding` are refused.

    A node that does not answer in time, or with arrays of other shapes, weighs nothing in this round, and is named on
    stderr. It is False in the metric `"answered"`, [C], and its steps do not count. `"traffic"` has the uploads that
    the server asked for; `experiment.record` counts those that arrived. A node that has cost the timeout twice in a
    row is asked only every few rounds, until it answers. A node that refuses a request ends the run with its reason.

    A round without answers, or with too few for its secure sum, does not count: the server asks the missing nodes
    again, for up to `timeout` seconds, and then raises a `ValueError`. If other nodes than those sampled may still
    train, it warns instead, and leaves the round out. The server names each node that has a warning.

    A method of `algorithms.in_python` makes a request of each of its calls. A node that does not answer gives no reply.

    Run the method by `jfed.run`, `experiment.record` or `method.round`, with the server on a CPU. On an accelerator,
    and in a function that you compile yourself, the nodes are called from within the program, where those of `here`
    could not use JAX.

    With a secure sum as the method's `summed_as`, the nodes run the protocol of `privacy.secagg`. The noise of
    user-level DP comes from a new secret of the server in each round, and so does the key that `jfed.run` gives to the
    sampler of such a method.

    The clock of `fedbuff` and `fedasync` stays simulated: the server waits for all nodes that start in a round, and
    `duration` decides when their updates count. If a node does not answer and others do, it keeps its slot until its
    simulated finish time, with weight 0.

    In the four phases of a secure sum, nodes train, share their secrets, send masked updates, and help to remove the
    masks.

    Args:
      nodes: the transport, such as `deploy.listen(...)`.
      timeout: the seconds that a round waits, or each of the four phases of a secure sum, not counting the time that
        nodes of `deploy.listen` need to compile.
      simulated_noise: for tests, True draws the server's noise and its clients from the run's key as a simulation does,
        which protects nothing.

    Returns:
      The method's `client_map`.
    """
    _validate.positive("over", "timeout", timeout, "give the seconds to wait for the nodes, such as 600")
    _validate.flags("over", simulated_noise=simulated_noise)
    ask = Asker(nodes, timeout)
    session = Session(ask)

    def map_fn(work: ClientWork, shared: Shared, clients: Cohort) -> tuple[Tree, Tree]:
        held = max(map(len, jax.tree.leaves(shared.examples)), default=0)  # rows at the server, as in a simulation
        sizes = dict(nodes.rows()) if held and hasattr(nodes, "rows") else {}  # a wrapper may only pass on `exchange`
        row = jax.tree.map(lambda x: jnp.zeros((1, *x.shape[1:]), x.dtype), shared.examples)
        at_server = shared._replace(examples=row)  # to trace the work by
        declared, traced_columns = _works.declared_by(work), _columns.of(_validate.EXAMPLES.get())
        in_python = _works.remote_of(work.nodes) is not None
        work, shared, clients = delivered(work, at_server, clients)
        one = asked(work, shared, clients)
        frozen = one.frozen.text  # now, since `exchange` may be called where it cannot use JAX
        common, rows = flat(travelling(shared)), flat(own(work, clients))
        present = (clients.steps > 0) | (clients.weight != 0)
        replies = SecureSum(one, clients) if _works.is_masked(clients) else _Replies(one, clients)

        def exchange(t: np.ndarray, *arrays: np.ndarray) -> list[np.ndarray]:
            ids, present, noise, *arrays_ = map(np.asarray, arrays)
            given, each = arrays_[: len(common)], arrays_[len(common) :]
            if held:  # the first leaves of a cohort are ids, start, size, steps and weight
                each[1] = _start_at_nodes(sizes, held, *each[:3])
            slots = {int(i): slot for slot, i in enumerate(ids) if present[slot]}
            if isinstance(replies, SecureSum):
                _check_repeats(ids[present], weights=each[4][present])
            numbers, examples = session.numbers(int(t), one.name, slots, in_python=in_python), _validate.EXAMPLES.get()
            columns = _notes.without_words(traced_columns if examples is None else _columns.of(examples)) or ask.columns
            requests = {}
            for i, slot in slots.items():
                offer = session.offer(i)._replace(parts=declared.parts, values=declared.values, columns=columns)
                offer = offer._replace(
                    noise=float(noise[slot]), size=int(each[2][slot]), simulated_noise=simulated_noise
                )
                request = Request(one.name, [*given, *(x[slot] for x in each)], numbers[i], session.used(i), frozen)
                requests[i] = request._replace(offer=offer.text())
            counted, results = replies.collect(ask, requests, np.where(present, ids, -1))
            session.counted.update({i: numbers[i] for i in counted})
            return results

        noise = jax.vmap(lambda size: jnp.asarray(declared.noise_at(size), jnp.float32))(clients.size)
        inputs = [shared.round, clients.ids, present, noise, *common, *rows]
        inputs = _of_one_run(_tangents.refused(inputs, _NO_DERIVATIVE))
        results = _cores.on_host(exchange, replies.shapes, *inputs)
        if simulated_noise or not getattr(_works.summation_of(clients), "apart", 0):
            return replies.mapped(at_server, clients, results)
        secret = _secret(shared.key)
        clients = clients._replace(state=clients.state | {"secret": jnp.broadcast_to(secret, clients.ids.shape)})
        kept, added = replies.mapped(at_server, clients, results)
        return kept | {"secret": secret}, added

    return _marks.add(map_fn, nodes=_marks.Nodes(secret=None if simulated_noise else _secret, session=session))


def _check_repeats(ids: np.ndarray, weights: np.ndarray) -> None:
    """A node weights its update before a secure sum, and sends it once for all its slots."""
    if len({*zip(ids.tolist(), weights.tolist(), strict=True)}) > len({*ids.tolist()}):
        raise ValueError(
            "deploy.over: the sampler has drawn a node twice with different weights, but a node sends only "
            "one weighted update to a secure sum. Let the sampler draw each node once, with the sum of its weights."
        )


def _secret(key: jax.Array) -> jax.Array:
    """A new secret whenever the program runs. It reads the round's key, so that no compiler moves it out of a loop."""
    (words,) = flat(key)
    (words,) = _cores.on_host(
        lambda _: [_secrets.fresh()], [jax.ShapeDtypeStruct((_secrets.WORDS,), jnp.uint32)], words
    )
    return _secrets.as_key(words)


class _Replies:
    """The answers of a round in which the server reads each of them."""

    def __init__(self, one: Asked, clients: Cohort):
        count, self._work, self._like = len(clients.ids), one.work, _works.arrays_of(one.reply)
        self._reply, stacked = one.reply, [jax.ShapeDtypeStruct((count, *x.shape), x.dtype) for x in self._like]
        self.shapes = [jax.ShapeDtypeStruct((count,), bool), *stacked]

    def collect(self, ask: Asker, requests: Mapping[int, Request], ids: np.ndarray) -> tuple[list[int], list]:
        """Asks the nodes of the slots `ids`; returns those that count, and arrays of `shapes`."""
        answers = ask.until(requests, self._like, lambda answers: 1)
        counted, replies = list(answers), list(map(_untouched_zeros, self.shapes[1:]))
        for client in counted:
            for reply, array in zip(replies, answers.pop(client), strict=True):  # so that none is held twice
                reply[ids == client] = array
        return counted, [np.isin(ids, counted), *replies]

    def mapped(self, shared: Shared, clients: Cohort, results: list[jax.Array]) -> tuple[Tree, Tree]:
        """What a client map returns, from these arrays."""
        work, (answered, *replies) = self._work, results
        weighted = clients._replace(weight=jnp.where(answered, clients.weight, 0.0))

        def read(client: Cohort, has_answered: jax.Array, arrays: list[jax.Array]) -> tuple[Tree, Tree]:
            reply = restored(arrays, self._reply)
            kept, added = reply if work.receive is None else work.receive(shared, client, reply)
            return kept, tree.select(has_answered, added, jax.tree.map(jnp.zeros_like, added))

        kept, added = _summed(read, weighted, answered, replies)
        if isinstance(kept, dict) and "remembered" in kept:  # the work of `federated`
            kept = kept | {"answered": answered}
            if work.receive is None:
                before = {name: clients.state[name] for name in kept["remembered"]}
                kept["remembered"] = tree.select(answered, kept["remembered"], before)
        return kept, added


def _untouched_zeros(like: jax.ShapeDtypeStruct) -> np.ndarray:
    """Zeros that take memory only once they are written, and that JAX takes without a copy, since they are aligned."""
    size = like.size * like.dtype.itemsize
    if size < _LARGE:
        return np.zeros(like.shape, like.dtype)
    return np.frombuffer(mmap.mmap(-1, size, access=mmap.ACCESS_COPY), like.dtype).reshape(like.shape)


def _summed(read: Callable[..., tuple[Tree, Tree]], *slots: Tree) -> tuple[Tree, Tree]:
    """Stacks what `read` keeps of each slot and sums what it adds, one slot at a time, which saves memory."""
    _, added = jax.eval_shape(lambda: read(*tree.take(slots, jnp.int32(0))))

    def add(total: Tree, slot: tuple) -> tuple[Tree, Tree]:
        kept, own = read(*slot)
        return jax.tree.map(jnp.add, total, own), kept

    def zeros(x: jax.ShapeDtypeStruct) -> jax.Array:
        is_float = jnp.issubdtype(x.dtype, jnp.floating)
        return jnp.zeros(x.shape, jnp.promote_types(x.dtype, jnp.float32) if is_float else x.dtype)

    total, kept = jax.lax.scan(add, jax.tree.map(zeros, added), slots)
    return kept, jax.tree.map(lambda x, like: x.astype(like.dtype), total, added)


@jax.custom_batching.custom_vmap
def _of_one_run(inputs: list[jax.Array]) -> list[jax.Array]:
    """Returns its inputs, and refuses `vmap`: a node has the memory of one run."""
    return inputs


@_of_one_run.def_vmap
def _refuse_runs(count: int, *_: Tree) -> NoReturn:
    raise ValueError(
        f"deploy.over: nodes serve one run at a time, but were asked for {count} runs at once (by run.sweep, "
        "value_by_training or vmap). Call run.scan_rounds for each run in a Python loop."
    )


def _start_at_nodes(
    rows: Mapping[int, int], held: int, ids: np.ndarray, start: np.ndarray, size: np.ndarray
) -> np.ndarray:
    """A cohort's `start` among the `held` rows of a server, counted from each node's first row, [C]."""
    order = sorted(rows)
    *before, total = itertools.accumulate((rows[i] for i in order), initial=0)
    first, within = dict(zip(order, before, strict=True)), np.zeros_like(start)
    for slot, i in enumerate(ids.tolist()):
        if not 0 < size[slot] < rows.get(i, 0):
            continue
        if total == held and 0 <= start[slot] - first[i] <= rows[i] - size[slot]:
            within[slot] = start[slot] - first[i]
        else:
            raise ValueError(
                "deploy.over: the rows that the sampler chose in the server's population do not match the nodes' data. "
                "Run the rounds on the population from deploy.population(nodes, examples)."
            )
    return within


def population(nodes: Nodes, examples: Tree) -> Population:
    """The population of some nodes, for samplers: their sizes, without their examples.

    `examples` are one row or more of any values, [1, ...], with the shapes and dtypes of the nodes' rows. The
    population has no rows, so functions that read examples at the server, such as `systems.losses_of`, refuse it.
    If they are the `examples` of `data.read_table`, nodes whose tables have other columns or classes are refused.
    """
    rows = nodes.rows()
    if not rows:
        raise ValueError(
            "population(nodes): no node is connected, so the clients' sizes are unknown. Start the nodes before "
            "calling deploy.population."
        )
    size = np.zeros(max(rows) + 1, np.int32)
    size[list(rows)] = list(rows.values())
    none = jax.tree.map(lambda x: jnp.zeros((0, *np.shape(x)[1:]), jnp.asarray(x).dtype), examples)
    _columns.tie(none, _columns.of(examples))
    return Population(none, jnp.zeros(size.shape, jnp.int32), jnp.asarray(size))


def here(make: Make, params: Tree, clients: Population, **options: Any) -> "Here":
    """Nodes for all clients of a population in this process, to try a deployment before there are machines.

    Args:
      make: `(client_map=...) -> method`, which builds the same method as at the server.
      params: the initial model.
      clients: the population, with its examples.
      **options: those of `Node`, such as `fewest` and `budget`.

    Returns:
      A transport for `over`, with one `Node` for each client.
    """
    longest, last = int(jnp.max(clients.size)), jax.tree.leaves(clients.examples)[0].shape[0] - 1
    nodes: list[Node] = []
    for client, (start, size) in enumerate(zip(clients.start.tolist(), clients.size.tolist(), strict=True)):
        row = start + np.minimum(np.arange(longest), max(size - 1, 0))
        row = np.minimum(row, last)  # as many rows for all, so that one compiled program serves them
        rows = jax.tree.map(lambda x, row=row: np.asarray(x)[row], clients.examples)
        first = nodes[0] if nodes else Node(make, params, rows, client=client, **options)
        nodes.append(first.alike(rows, client=client, rows=size))
    return Here(nodes)


class Here:
    """Nodes in the process of the server, from `here`."""

    def __init__(self, nodes: Sequence[Node]):
        """Takes nodes of different clients."""
        self._nodes = {node.client: node for node in nodes}

    def node(self, client: int) -> Node:
        """The node of a client."""
        return self._nodes[client]

    def rows(self) -> dict[int, int]:
        """The number of examples of each node."""
        return {client: node.rows for client, node in self._nodes.items()}

    def exchange(self, requests: Mapping[int, Request], timeout: float) -> dict[int, list[np.ndarray]]:
        """Asks one node after another; clients without a node do not answer."""
        del timeout
        return {client: self._nodes[client].answer(one) for client, one in requests.items() if client in self._nodes}
