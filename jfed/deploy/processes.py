"""Nodes as processes that connect to the server over TCP.

Either side may die and start again. Both say on stderr what they do.

Both sides prove a common key to each other. With `tls`, nodes also check the server's certificate, and all messages
are encrypted. With an `authority`, the server checks a certificate of each node too.
"""

import contextlib
import math
import os
import socket
import ssl
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NoReturn

from jfed import _validate
from jfed._distributed import _frames, _tls, _transport
from jfed._storage import _files
from jfed.deploy import _masking, _memory, _wire
from jfed.deploy._connections import Address, Processes
from jfed.deploy.node import Node, who_is

__all__ = ["Address", "Processes", "listen", "remember", "run_node", "save", "serve"]

_KEY = 16  # bytes of an authkey, at least


@contextlib.contextmanager
def listen(
    address: Address,
    *,
    authkey: bytes,
    nodes: int,
    timeout: float = 600.0,
    tls: tuple[_tls.File, _tls.File] | ssl.SSLContext | None = None,
    authority: _tls.File | None = None,
    names: Sequence[str] | None = None,
) -> Iterator[Processes]:
    """Waits for nodes, and gives a transport for `over`.

    Nodes may leave and join again at any time; `run_node` connects them. They end with the `with` block; if it fails or
    is killed, they wait for the server to start again.

    Args:
      address: `(host, port)`, such as `("127.0.0.1", 47000)`. Port 0 takes any free port, which `transport.address`
        then names.
      authkey: a secret of at least 16 bytes with which all nodes authenticate.
      nodes: the number of nodes to wait for.
      timeout: the seconds to wait for them.
      tls: the PEM files `(certificate, private key)` of this server, or an `ssl.SSLContext`. Nodes without TLS are then
        turned away. By default messages are not encrypted.
      authority: with `tls`, the PEM file of the authority that has signed a certificate for each node. A node can
        then join only as the client that the common name of its `credential` says: its name, or without `names` its
        number. By default, whoever has the `authkey` can join as any client.
      names: those of the clients 0, 1, ..., for certificates and messages; no other client can then join.

    Yields:
      The transport, once that many nodes have connected.

    Raises:
      ValueError: if the address is taken, or too few nodes connect in time.
    """
    _validate.at_least_one("listen", "nodes", nodes, "give the number of nodes to wait for")
    _transport.check_key("listen", authkey, _KEY)
    context = None if tls is None else _tls.of_server("listen", tls)
    if authority is not None:
        if context is None:
            raise ValueError(
                "listen(authority=..., tls=None): checks of the nodes' certificates need TLS. Also give "
                "tls=(certificate, key), the server's two PEM files."
            )
        context = _tls.demanding_certificates(context, "listen", authority)
    if names is not None:
        _check_names(names, nodes)
    try:
        door = socket.create_server(address)
    except OSError as error:
        raise ValueError(
            f"listen(address={address}): the server cannot listen there ({error.strerror}). Give an address of this "
            "machine with a free port."
        ) from error
    transport = Processes(door, authkey, tls=context, names=names, checks_names=authority is not None)
    try:
        transport.wait_for(nodes, timeout)
        yield transport
    except BaseException:
        transport.fail()
        raise
    transport.close()


def _check_names(names: Sequence[str], nodes: int) -> None:
    are_words = not isinstance(names, str) and all(isinstance(name, str) and name for name in names)
    if not are_words or len({*names}) != len(names) or len(names) < nodes:
        raise ValueError(
            f"listen(names={names!r}, nodes={nodes}): names must be a list of at least {nodes} non-empty strings. Give "
            "a different name for each client."
        )


def run_node(
    node: Node,
    address: Address,
    *,
    authkey: bytes,
    timeout: float = 600.0,
    memory: str | os.PathLike | None = None,
    tls: _tls.File | ssl.SSLContext | None = None,
    credential: tuple[_tls.File, _tls.File] | None = None,
) -> None:
    """Connects a node to a server and answers its requests until the server ends.

    If two nodes have the same client id, the one that connected first is notified, and exits.

    Args:
      node: the `Node` that holds the client's examples and state.
      address: the server's `(host, port)`.
      authkey: the secret that the server and all nodes share.
      timeout: the seconds to wait for the server to start, or to restart if it dies.
      memory: a file in which the client state, `node.memory`, is saved, so that the node can restart too. A
        node with a `budget` needs it.
      tls: a PEM file with the server's certificate or that of its authority, or an `ssl.SSLContext`. The certificate
        must name the host of `address`.
      credential: with `tls`, the PEM files `(certificate, private key)` of this node, for a server with an `authority`.

    Raises:
      ValueError: if there is no server, it has another key or certificate, its method has other shapes or settings,
        the node's budget is spent, its memory is lost, or another process connects as this client.
      ConnectionError: if the server dies and does not start again in time.
    """
    _transport.check_key("run_node", authkey, _KEY)
    context = None if tls is None else _tls.of_member("run_node", tls)
    if credential is not None:
        if context is None:
            raise ValueError(
                "run_node(credential=..., tls=None): a node can only show its certificate over TLS. Also give tls= the "
                "PEM file of the server's certificate."
            )
        context = _tls.with_certificate(context, "run_node", "credential", credential)
    who = who_is(node)
    say, file = _wire.Teller(f"{who}: "), None if memory is None else _files.located(memory)
    if file is not None:
        remember(node, file)
    else:
        check_without_file(node, "run_node")

    def answer(message: _transport.Message) -> tuple[int, float, bytes | _transport.Parts]:
        if message.value == _wire.OFFERED:
            return _wire.reply_to_offer(message)
        request = _wire.request_in(message)
        if request.number:  # and so belongs to a round
            say.now_and_then(f"round {request.round + 1}")
        try:
            if file is None:  # a stand-in may have got its terms only now
                check_without_file(node, "run_node")
            reply = node.answer(request)
            if file is not None and request.work not in (_masking.SHARE, _masking.UNMASK):  # these change no memory
                save(node, file)  # before the server may count the answer
        except ValueError as error:
            line.post(_transport.REFUSED, message.number, payload=str(error).encode())
            raise
        return message.number, 0.0, _transport.parts_of(reply)

    def forget(number: int) -> None:
        if hasattr(node, "forget"):  # a stand-in needs only `answer`
            node.forget(number)
            if file is not None:
                save(node, file)

    @contextlib.contextmanager
    def compiling() -> Iterator[None]:
        say("compiling the training program")
        with line.compiling():
            yield

    node.compiling = compiling
    end: _transport.Message | None = None
    served = False
    while end is None:
        say(f"waiting for the server at {address[0]}:{address[1]}")
        try:
            hello = (node.client, node.rows, _wire.PROTOCOL)
            line = _transport.join(f"run_node(address={address})", address, authkey, timeout, hello, context)
        except ConnectionError as error:
            if served:
                raise ConnectionError(
                    f"{who}: the connection to the server was lost, and the node could not reconnect ({error}). "
                    "Restart the server, and then this node."
                ) from error
            raise ValueError(str(error)) from error
        served, line.too_late, line.limit = True, forget, getattr(node, "_request_bytes", math.inf)
        with line:
            say("is connected")
            try:
                line.be_patient(0)  # a server may think for long between two rounds
                end = line.answer_all(answer)
            except _frames.Oversized as error:
                _refuse_oversized(line, who, error)
            except _transport.Nonsense as error:
                say(f"the server sent {error}. Run the same version of jfed on the server and on all nodes")
            except _transport.LOST:
                say("the connection to the server is lost, so this node tries to reconnect")
    if end.kind == _transport.REFUSED:
        raise ValueError(f"{who}: {end.text()}")


serve = run_node
"""The name of `run_node` in earlier programs."""


def _refuse_oversized(line: _transport.Line, who: str, error: _frames.Oversized) -> NoReturn:
    """Ends a node whose server has a far larger model; the server reads why only after it has sent all."""
    why = f"{who}: the server has sent {error}. Build the same model and method on server and node."
    with contextlib.suppress(*_transport.LOST):
        line.be_patient(_wire.COMPILING)
        line.skip(error.size)
        line.post(_transport.REFUSED, payload=why.encode())
    raise ValueError(why) from None


def check_without_file(node: Node, where: str) -> None:
    """Refuses a node whose privacy budget a restart would renew; a stand-in may have no terms."""
    if hasattr(node, "_terms"):
        node._terms.check_without_file(where)


def remember(node: Node, file: Path) -> None:
    """Gives a node the memory that `save` has written, if there is any."""
    try:
        if file.exists():
            node.memory = _transport.unpacked(file.read_bytes())
    except OSError as error:
        raise ValueError(
            f"{who_is(node)}: the file memory={file} cannot be read ({error}). Restore that file; {_memory.ANEW}."
        ) from error


def save(node: Node, file: Path) -> None:
    """Writes a node's memory to a file, which is whole whenever the node or its machine dies."""
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        _files.write(file, _transport.packed(node.memory))
    except OSError as error:
        raise ValueError(
            f"{who_is(node)}: the file memory={file} cannot be written ({error}). Either make room on that disk, or "
            "move the file to a writable folder and give its new path."
        ) from error
