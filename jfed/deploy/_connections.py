"""The server's end of the connections of `deploy.listen`."""

import socket
import ssl
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait

import numpy as np

from jfed._distributed import _members, _transport
from jfed.deploy import _wire
from jfed.deploy._asking import listed
from jfed.deploy._request import Request

Address = tuple[str, int]

_GRACE = 0.1  # seconds after the answers of all others in which a late node may still become free


class Processes:
    """Nodes that are connected to this server, from `listen`.

    Attributes:
      address: at which it listens.
      names: of the clients 0, 1, ..., if it was given any.
    """

    def __init__(
        self,
        door: socket.socket,
        authkey: bytes,
        *,
        tls: ssl.SSLContext | None = None,
        names: Sequence[str] | None = None,
        checks_names: bool = False,
    ):
        """Starts to accept nodes.

        Args:
          door: a socket that listens.
          authkey: the secret that nodes must prove.
          tls: has the server's certificate.
          names: of the clients.
          checks_names: whether a node's certificate must have its name, or without `names` its number.
        """
        self.address: Address = door.getsockname()[:2]
        self._rows, self._say = dict[int, int](), _wire.Teller()
        self._has_trained = set[int]()  # the nodes that have answered a request of a round
        self.names, self._checks_names = None if names is None else list(names), checks_names
        self._members = _members.Members(
            door, authkey, admit=self._admit, tell=self._say, tls=tls, identify=self._identify
        )

    def rows(self) -> dict[int, int]:
        """The number of examples of each node that has ever connected."""
        with self._members.changed:
            return dict(self._rows)

    def exchange(self, requests: Mapping[int, Request], timeout: float) -> dict[int, list[np.ndarray]]:
        """Sends requests to the nodes that are connected, and returns the answers that come in time.

        If no node at all is connected, waits for one. One that still owes the answer to an earlier request is waited
        for only as long as others.

        Raises:
          ValueError: if a node refuses, as one does whose method has other shapes or settings.
        """
        if requests:
            if (first := next(iter(requests.values()))).number:
                self._say.now_and_then(f"round {first.round + 1}")
            if not self._members.lines:
                self._say("all nodes have disconnected, so the server is waiting for one to reconnect")
                self._members.wait_for(1, timeout)
        with self._members.changed:
            lines = {client: line for client, line in self._members.lines.items() if client in requests}
        late, others_done = {client for client, line in lines.items() if line.unanswered}, threading.Event()
        with ThreadPoolExecutor(max(len(lines), 1), "jfed node") as threads:
            try:
                replies = {i: threads.submit(self._ask, i, lines[i], requests[i], timeout, others_done) for i in lines}
                wait([reply for client, reply in replies.items() if client not in late])
            except BaseException:  # such as Ctrl-C: the threads would wait for slow nodes, which now connect again
                for client, line in lines.items():
                    self._members.drop(client, line)
                raise
            finally:
                others_done.set()
        answers = {client: reply.result() for client, reply in replies.items()}
        good = {client: reply for client, reply in answers.items() if isinstance(reply, list)}
        self._has_trained |= {client for client in good if requests[client].number}
        if refusals := [reply for reply in answers.values() if isinstance(reply, str)]:
            raise ValueError(refusals[0])
        return good

    def wait_for(self, nodes: int, timeout: float) -> None:
        """Returns when so many nodes are connected; raises a `ValueError` if that takes too long."""
        deadline, members = time.monotonic() + timeout, self._members
        with members.changed:
            while (here := len(members.lines)) < nodes:
                wanted = (
                    "the first node" if nodes == 1 else f"{nodes} nodes, {here} {'is' if here == 1 else 'are'} here"
                )
                self._say(f"waiting for {wanted}")
                if not members.changed.wait(max(deadline - time.monotonic(), 0.0)):
                    absent = {*range(len(self.names or ()))} - members.lines.keys()
                    raise ValueError(
                        f"listen(nodes={nodes}): only {here} connected within {timeout:g} seconds. Start "
                        f"{listed(absent, self.names) if absent else 'the other nodes'}, or raise timeout."
                    )

    def close(self) -> None:
        """Ends all connections, and with them the nodes."""
        self._members.dismiss()

    def fail(self) -> None:
        """Ends all connections; the nodes wait for the next server."""
        self._members.close()

    def _admit(self, hello: _transport.Message, lines: Mapping[int, _transport.Line]) -> str:
        if bytes(hello.payload) != _wire.PROTOCOL:
            return "this node and the server run different versions of jfed. Install the same version on both."
        if not 0 < hello.value < 2**31:
            return (
                f"this node reports {hello.value} training examples. Give the node at least 1 and fewer than 2^31 "
                "examples."
            )
        if hello.number in self._has_trained and (had := self._rows[hello.number]) != hello.value:
            return (
                f"this node has {hello.value:.0f} rows, and had {had} when it last trained for this server. Restore "
                "its data, or restart the server for a new run."
            )
        if hello.number in self._rows:
            self._say(f"{self._who(hello.number)} is back")
        self._rows[hello.number] = int(hello.value)
        return ""

    def _identify(self, client: int, certified: str | None) -> str:
        """Says why a process may not join as this client, if it may not."""
        if self.names is not None and client >= len(self.names):
            return (
                f"the server has only the clients 0 to {len(self.names) - 1}. Give this node one of these numbers as "
                "client=."
            )
        name = str(client) if self.names is None else self.names[client]
        if self._checks_names and certified != name:
            return (
                f"this node's certificate has the common name {certified!r}, and not {name!r} as the server expects. "
                f"Give the node a certificate that was issued for {name!r}."
            )
        return ""

    def _who(self, client: int) -> str:
        return listed([client], self.names)

    def _post(self, line: _transport.Line, request: Request) -> None:
        line.limit = request.answer_bytes
        line.post(_transport.REQUEST, *_wire.message_of(request))

    def _ask(
        self, client: int, line: _transport.Line, request: Request, timeout: float, others_done: threading.Event
    ) -> list[np.ndarray] | str | None:
        """A node's answer, or why it refuses; None if nothing comes in time or the node is gone."""
        deadline, compiles = time.monotonic() + timeout, False

        def reply() -> _transport.Message | None:
            """The next message of the node, if it comes in time."""
            nonlocal deadline, compiles
            while line.poll(max(deadline - time.monotonic(), 0.0)):
                message = line.receive()
                if message.kind != _transport.COMPILES:
                    return message
                if not compiles:
                    self._say(
                        f"{self._who(client)} compiles its training program, so the server waits longer for its answer"
                    )
                compiles, deadline = True, time.monotonic() + max(timeout, _wire.COMPILING)
            return None

        try:
            line.be_patient(max(timeout, 1.0))
            if line.unanswered:  # still at work for an earlier round, whose answer is dropped
                message = _late_answer(line, others_done)
                if message is None:
                    return None
                if message.kind == _transport.REFUSED:
                    self._members.drop(client, line)
                    return message.text()
                deadline = time.monotonic() + timeout
            self._post(line, request)
            message = reply()
            if message is None:
                line.give_up(request.number)  # at once: a server that starts again does not know who was late
                return None
            if message.kind == _transport.REFUSED:
                self._members.drop(client, line)
                return message.text()
            return _transport.unpacked(message.payload)
        except _transport.LOST as error:
            self._members.drop(client, line)
            if isinstance(error, _transport.Nonsense):
                self._say(
                    f"{self._who(client)} sent {error}, so it was disconnected. Run the same version of jfed on the "
                    "server and on all nodes"
                )
        return None


def _late_answer(line: _transport.Line, others_done: threading.Event) -> _transport.Message | None:
    """The message that a node still owes, if it comes before or just after all other nodes have answered."""
    is_last_try = False
    while not is_last_try:
        is_last_try = others_done.is_set()
        while line.poll(_GRACE if is_last_try else _GRACE / 10):
            if (message := line.receive()).kind != _transport.COMPILES:
                return message
            if others_done.is_set() and not line.poll():
                break
    return None
