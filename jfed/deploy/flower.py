"""Nodes of Flower (flwr 1.42 or newer), which brings authentication, encryption and the management of machines.

The app of the nodes:

    app = flower.client_app(lambda context: deploy.Node(make, params, my_rows(), client=context.node_config["client"]))

The app of the server trains with the nodes as its client map:

    app = ServerApp()

    @app.main()
    def main(grid, context):
        nodes = flower.nodes(grid)
        method = make(client_map=deploy.over(nodes))
        ...  # run.scan_rounds, experiment.record or method.round, as in a simulation

Flower starts a new process for each message; set JAX_COMPILATION_CACHE_DIR on the nodes, so that it does not compile
again each time. A run goes on without nodes that are offline or late, and finds those that start again.

If all SuperNodes are offline, the next round waits for one. Requests expire after the `timeout` of `deploy.over`, so a
late node is free for the next one; the clocks of the machines must differ by less than that.

A SuperNode that is killed and starts again has a new id, unless it has a key of its own
(`--auth-supernode-private-key`). jfed asks it which client it runs, and that client takes part from the next round on.
If the app of a node fails, the run ends. Only the text of a refusal reaches the server, since other errors may quote
the node's data.
"""

import contextlib
import os
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from jfed._host import _machine
from jfed._storage import _files
from jfed.deploy import _works, processes
from jfed.deploy.node import Node, Request, tell

_MEMORY = "jfed memory"
_SETTINGS = ("work", "number", "used", "frozen", "offer")  # of a request
_AWAY = (3, 4, 5, 8)
"""Flower's codes of errors for a request or reply that expired, a node that is offline, and an app that was killed."""
_PAUSE = 1.0  # seconds between two looks for replies


def client_app(node_of: Callable[[Any], Node], *, memory: str | os.PathLike | None = None) -> Any:
    """A Flower `ClientApp` that runs `node_of(context)`.

    `context.node_config` has the settings of this machine. `memory` is a folder to keep `node.memory` in, so that a
    SuperNode can be killed and started again. By default, Flower keeps it as long as the SuperNode runs.
    """
    flwr = _machine.optional("flwr.app", "flower")
    app = _machine.optional("flwr.clientapp", "flower").ClientApp()

    @app.query()
    def query(message: Any, context: Any) -> Any:
        with _unquoted():
            node = node_of(context)
        metrics = flwr.MetricRecord({"client": node.client, "rows": node.rows})
        return flwr.Message(flwr.RecordDict({"node": metrics}), reply_to=message)

    @app.train()
    def train(message: Any, context: Any) -> Any:
        with _unquoted():
            node = node_of(context)
        if message.content["request"]["work"].startswith(_works.MASKED):
            raise ValueError(
                "flower.client_app: secure aggregation does not work over Flower, which starts a new process for each "
                "message and so loses the node's keys. Use deploy.listen and deploy.run_node instead."
            )
        if memory is None:
            processes.check_without_file(node, "flower.client_app")
        file = None if memory is None else _files.located(memory) / f"{node.client}.memory"
        if file is not None:
            processes.remember(node, file)
        elif _MEMORY in context.state:
            node.memory = _listed(context.state[_MEMORY])
        settings = message.content["request"]
        given = {name: settings[name] for name in _SETTINGS}
        with _unquoted(but=ValueError):  # which is a refusal, as on any transport
            sent = node.answer(Request("", _listed(message.content["arrays"]), 0, 0)._replace(**given))
        if file is None:
            context.state[_MEMORY] = _record(flwr, node.memory)
        else:
            processes.save(node, file)
        return flwr.Message(flwr.RecordDict({"arrays": _record(flwr, sent)}), reply_to=message)

    return app


@contextlib.contextmanager
def _unquoted(but: type[Exception] | tuple[()] = ()) -> Iterator[None]:
    """Flower sends the text of an app's error to the server, and that may quote the node's data."""
    try:
        yield
    except but:
        raise
    except Exception as error:
        tell(traceback.format_exc())
        raise ValueError(
            f"its app has raised a {type(error).__name__}, whose text may quote its data and stays there. Read it in "
            "the log of that SuperNode."
        ) from None


def nodes(grid: Any, *, wait_for: int = 1, timeout: float = 600.0) -> "FlowerNodes":
    """The nodes of a Flower grid, a transport for `deploy.over`.

    Args:
      grid: the grid that Flower passes to the main function of a `ServerApp`.
      wait_for: the number of nodes to wait for.
      timeout: the seconds to wait for them.

    Returns:
      The transport, once at least `wait_for` nodes have answered.

    Raises:
      ValueError: if too few nodes answer in time, or two have one number.
    """
    found, deadline = FlowerNodes(grid, {}, {}), time.monotonic() + timeout
    while True:
        known = len(found.clients)
        found.exchange({}, max(deadline - time.monotonic(), 1.0))
        numbers = [client for client in list(found.clients.values())[known:] if client is not None]
        if len(set(numbers)) < len(numbers):  # both are alive, so none of them is the other started again
            raise ValueError(
                f"nodes(): {len(numbers)} nodes have the clients {sorted(set(numbers))}, so some nodes share a client "
                "number. Give each Node a different client=."
            )
        if len(found.rows()) >= wait_for:
            return found
        if time.monotonic() > deadline:
            raise ValueError(
                f"nodes(wait_for={wait_for}): only {len(found.rows())} connected within {timeout:g} seconds. Start the "
                "other nodes, or raise timeout."
            )
        time.sleep(0.5)


class FlowerNodes:
    """Nodes of a Flower grid, from `nodes`.

    Attributes:
      clients: the client of each node that has been asked for it, by Flower's id; None if its app failed.
    """

    def __init__(self, grid: Any, ids: Mapping[int, int], rows: Mapping[int, int]):
        """Takes Flower's id and the number of examples of each client.

        Args:
          grid: the grid that Flower passes to the main function of a `ServerApp`.
          ids: `{client: Flower's node id}`.
          rows: `{client: number of examples}`.
        """
        self._grid, self._ids, self._rows = grid, dict(ids), dict(rows)
        self._flwr = _machine.optional("flwr.app", "flower")
        self._missing: set[int] = set()  # clients that did not answer when they were last asked
        self._answering: set[int] = set()  # and those that did
        self.clients: dict[int, int | None] = {node: client for client, node in ids.items()}

    def rows(self) -> dict[int, int]:
        """The number of examples of each node."""
        return dict(self._rows)

    def exchange(self, requests: Mapping[int, Request], timeout: float) -> dict[int, list[np.ndarray]]:
        """Sends each node its request, and returns the answers that come within `timeout` seconds.

        Later, a request expires, so that a late node does not work for rounds that are over. While a client is missing,
        new nodes of the grid are asked if they are this client, since a node that starts again has a new id; if no node
        is online, the next round waits for one.

        Raises:
          ValueError: if the app of a node fails, or a node starts again with other rows.
        """
        flwr, ids = self._flwr, {client: self._ids[client] for client in requests if client in self._ids}
        new, online = set[int](), set[int]()
        if self._missing or not requests:
            online = self._online(timeout)
            new = online - self.clients.keys()
            # Flower may let a message to a node that is offline wait for the whole timeout.
            ids = {client: node for client, node in ids.items() if node in online or client not in self._missing}
        contents: dict[int, tuple[str, dict[str, Any]]] = {node: ("query", {}) for node in new}
        for client, node in ids.items():
            request = flwr.ConfigRecord({name: getattr(requests[client], name) for name in _SETTINGS})
            contents[node] = "train", {"request": request, "arrays": _record(flwr, requests[client].arrays)}
        good, failed = self._replies(contents, timeout)
        for node in new & good.keys():
            self._meet(node, good[node]["node"], online)
        self.clients.update(dict.fromkeys(new & failed.keys()))
        answers = {client: _listed(good[node]["arrays"]) for client, node in ids.items() if node in good}
        self._missing = (self._missing | requests.keys()) - answers.keys()
        self._answering = (self._answering | answers.keys()) - self._missing
        for node, reason in failed.items():
            if node not in new:
                raise ValueError(f"node {self.clients[node]} failed, so the run stops: {reason}")
            tell(f"a new node failed: {reason}")
        return answers

    def _online(self, timeout: float) -> set[int]:
        """Flower's ids of the nodes that are online. Waits for a node if there is none."""
        deadline = time.monotonic() + timeout
        while not (online := set(self._grid.get_node_ids())) and time.monotonic() < deadline:
            time.sleep(1.0)
        return online

    def _replies(
        self, contents: Mapping[int, tuple[str, dict]], timeout: float
    ) -> tuple[dict[int, Any], dict[int, str]]:
        """The contents of replies, and the reasons of apps that failed, by node; nodes that are away have neither."""
        sent = [
            self._flwr.Message(self._flwr.RecordDict(content), dst_node_id=node, message_type=kind, ttl=timeout)
            for node, (kind, content) in contents.items()
        ]
        replies = self._collected(sent, timeout) if sent else []
        good = {reply.metadata.src_node_id: reply.content for reply in replies if not reply.has_error()}
        errors = {reply.metadata.src_node_id: reply.error for reply in replies if reply.has_error()}
        return good, {node: error.reason for node, error in errors.items() if error.code not in _AWAY}

    def _collected(self, sent: list[Any], timeout: float) -> list[Any]:
        """Sends messages, and waits for the replies of the nodes that are online; Flower makes none for the others."""
        pushed = zip(self._grid.push_messages(sent), sent, strict=True)
        waiting = {name: one.metadata.dst_node_id for name, one in pushed if name}
        replies, deadline = list[Any](), time.monotonic() + timeout
        while waiting:
            online = set(self._grid.get_node_ids())  # first, since a node may reply and then leave
            replies += self._grid.pull_messages(list(waiting))
            done = {reply.metadata.reply_to_message_id for reply in replies}
            waiting = {name: node for name, node in waiting.items() if name not in done and node in online}
            if time.monotonic() >= deadline:
                break
            time.sleep(_PAUSE * bool(waiting))
        return replies

    def _meet(self, node: int, reply: Mapping[str, Any], online: set[int]) -> None:
        """Notes which client a node is, by its answer to a query."""
        client = int(reply["client"])
        if self._ids.get(client) in online and client in self._answering:
            self.clients[node] = None
            tell(f"a second node runs client {client}, and the server goes on with the first. Stop the second")
            return
        if self._rows.get(client, reply["rows"]) != reply["rows"]:
            raise ValueError(
                f"node {client} has started again with {reply['rows']} rows instead of {self._rows[client]}. Restore "
                "its data and resume the run, or begin a new run."
            )
        if client in self._ids:
            tell(
                f"node {client} has started again. If you did not restart it, two nodes have the same client number, "
                "so give each Node a different client="
            )
        self.clients[node], self._ids[client], self._rows[client] = client, node, int(reply["rows"])


def _record(flwr: Any, arrays: Sequence[np.ndarray]) -> Any:
    return flwr.ArrayRecord({str(i): flwr.Array(np.asarray(x)) for i, x in enumerate(arrays)})


def _listed(record: Any) -> list[np.ndarray]:
    return [record[str(i)].numpy() for i in range(len(record))]
