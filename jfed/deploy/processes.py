"""Nodes as processes that connect to the server over TCP.

Either side may die and start again. Both say on stderr what they do.

Both sides prove a common key to each other, and TLS encrypts all messages. With `tls`, nodes also check the server's
certificate. With an `authority`, the server checks a certificate of each node too.
"""

import contextlib
import functools
import os
import socket
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NoReturn

import filelock

from jfed._base import _validate
from jfed._distributed import _frames, _tls, _transport
from jfed._storage import _files
from jfed.deploy import _masking, _memory, _wire
from jfed.deploy._connections import Address, Processes
from jfed.deploy.node import UNKNOWN_BYTES, Node, who_is

__all__ = ["Address", "Processes", "listen", "remember", "run_node", "save"]

SERVER = "server"
"""The common name in the certificate of a server whose authority signs those of its nodes too."""

_KEY = 16  # bytes of an authkey, at least
_RETRY = 0.5  # seconds after which a node asks again for a place that another process has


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
      tls: the PEM files `(certificate, private key)` of this server, or an `ssl.SSLContext`. Nodes without `tls` are
        then turned away. By default TLS rests on the `authkey` alone, so whoever has it can pose as the server.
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
        if authority is not None and SERVER in names:
            raise ValueError(
                f"listen(names={names!r}): the certificate of a node named {SERVER!r} would pass as the server's. Give "
                "that node another name."
            )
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
    server_name: str | None = None,
) -> None:
    """Connects a node to a server and answers its requests until the server ends.

    If another process is connected as this client, it keeps its place. This one waits for a minute, in which the server
    would notice that the other's machine is gone, and then exits.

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
      server_name: the common name in the server's certificate, which tells it from the others of its authority. By
        default it is "server" or the host of `address`. It is not checked if `tls` trusts that very certificate, nor by
        default if `tls` is a context and there is no `credential`.

    Raises:
      ValueError: if there is no server, it has another key or certificate, its method has other shapes or settings,
        the node's budget is spent, its memory is lost, or another process runs as this client.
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
    servers = None if server_name is None else [server_name]
    if servers is None and (credential is not None or isinstance(tls, _tls.File)):
        servers = [SERVER, address[0]]
    if server_name is not None and context is None:
        raise ValueError(
            "run_node(server_name=..., tls=None): only a server with a certificate has a name. Also give tls= the PEM "
            "file of the authority that has signed it."
        )

    def join() -> _transport.Line:
        hello = (node.client, node.rows, _wire.PROTOCOL)
        return _transport.join(f"run_node(address={address})", address, authkey, timeout, hello, context, servers)

    if memory is None:
        check_without_file(node, "run_node")
        return _take_part(node, None, join, address, timeout)
    with alone_with(_files.located(memory), who_is(node)):
        _take_part(node, _files.located(memory), join, address, timeout)


def _take_part(
    node: Node, file: Path | None, join: Callable[[], _transport.Line], address: Address, timeout: float
) -> None:
    """Answers a server, and joins it again whenever the connection is lost."""
    who = who_is(node)
    say = _wire.Teller(f"{who}: ")
    if file is not None:
        remember(node, file)

    def answer(message: _transport.Message) -> tuple[int, float, bytes | _transport.Parts]:
        request = _wire.request_in(message)
        if request.number:  # and so belongs to a round
            say.now_and_then(f"round {request.round + 1}")
        try:
            if file is None:  # a stand-in may have got its terms only now
                check_without_file(node, "run_node")
            reply = node.answer(request)
            if file is not None and request.work != _masking.SHARE:  # which changes no memory
                save(node, file)  # before the server may count the answer
        except ValueError as error:
            line.post(_transport.REFUSED, message.number, payload=str(error).encode())
            raise
        line.limit = _limit_of(node)  # a site knows its model only now
        return message.number, 0.0, _transport.parts_of(reply)

    def forget(number: int) -> None:
        if hasattr(node, "forget"):  # a stand-in needs only `answer`
            node.forget(number)
            if file is not None:
                save(node, file)

    say_once = functools.cache(say)  # a node traces, checks and compiles each of its works in several steps

    @contextlib.contextmanager
    def compiling() -> Iterator[None]:
        say_once("compiling the training program")
        with line.compiling():
            yield

    node.compiling = compiling
    served, deadline = False, None  # until which it waits for the place of another process
    while True:
        if deadline is None:
            say(f"waiting for the server at {address[0]}:{address[1]}")
        try:
            line = join()
        except ConnectionError as error:
            if served:
                raise ConnectionError(
                    f"{who}: the connection to the server was lost, and the node could not reconnect ({error}). "
                    "Restart the server, and then this node."
                ) from error
            raise ValueError(str(error)) from error
        served, line.too_late, line.limit, end = True, forget, _limit_of(node), None
        with line:
            if deadline is None:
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
        if end is None:
            deadline = None
        elif end.kind == _transport.DONE:
            return
        elif end.kind == _transport.TAKEN and (deadline is None or time.monotonic() < deadline):
            if deadline is None:
                say("another process is connected as this node, so this one waits in case the other has died")
                deadline = time.monotonic() + min(timeout, _transport.SILENCE + 15)
            time.sleep(_RETRY)
        else:
            raise ValueError(f"{who}: {end.text()}")


@contextlib.contextmanager
def alone_with(path: Path, who: str) -> Iterator[None]:
    """Keeps a second process from the file or folder in which a node has its state."""
    lock = filelock.FileLock(f"{path}.lock", fallback_to_soft=False)  # a soft lock would outlast a kill
    try:
        lock.acquire(blocking=False)
    except filelock.Timeout:
        raise ValueError(
            f"{who}: another process is running with its state in {path}. Stop that process first, or give this one "
            "another memory= (for `jfed site`, another --out)."
        ) from None
    except (OSError, NotImplementedError):  # a file system without locks; `save` names one that cannot be written
        pass
    try:
        yield
    finally:
        lock.release()


def _limit_of(node: Node) -> int:
    """The bytes of the longest request that a node reads; a stand-in may not know them."""
    return getattr(node, "request_bytes", UNKNOWN_BYTES)


def _refuse_oversized(line: _transport.Line, who: str, error: _frames.Oversized) -> NoReturn:
    """Ends a node whose server has a far larger model; the server reads why only after it has sent all."""
    why = f"{who}: the server has sent {error}. Build the same model and method on server and node."
    why += " If a round in Python sends so large a context, raise `request_bytes` of this Node."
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
