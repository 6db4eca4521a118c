"""The transport between a server and other processes: they join over TCP, answer its requests, and leave.

`parallel.run_server` and `deploy.listen` use it, and each defines what requests and answers contain. Both sides prove a
common key by the challenges of `multiprocessing.connection`. Messages are a header of sixteen bytes and raw bytes; they
are no pickles, and all are encrypted by TLS. With certificates, TLS comes first. Without, the common key is its
pre-shared key, and the challenges come first, since their failure names its cause.

Every wait ends: at once if the other process dies, within a minute if its machine does, else after some seconds without
any byte. For POSIX systems only, where SO_RCVTIMEO and SO_SNDTIMEO take two C longs.
"""

import contextlib
import errno
import json
import math
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from multiprocessing import AuthenticationError
from multiprocessing.connection import answer_challenge, deliver_challenge, wait
from typing import Any, NamedTuple

import numpy as np

from jfed._distributed import _tls
from jfed._distributed._frames import Frames, Nonsense

HELLO, REQUEST, ANSWER, REFUSED, DONE, _ALIVE, COMPILES, TAKEN, _ENCRYPTS = (bytes([i]) for i in range(9))
LOST = (EOFError, OSError)
"""Errors of reading and writing: the other process is gone, silent for too long, or uses another protocol."""

Parts = list[bytes | memoryview]
"""Bytes that follow each other in a message."""

_HEADER = struct.Struct("<cxxxId")  # kind, number, value
_LENGTH = struct.Struct("<I")
_HANDSHAKE = 10.0  # seconds
_UNREAD = 2**20  # bytes that are thrown away at once
_ONLY_TLS = b"only TLS"  # sent in place of a challenge to a member that waits for one without a certificate's TLS
_TAKEN = (
    "another process is connected with the same number or name, and the server goes on with that one. Give each "
    "process its own number or name, or stop the earlier process first."
)
_UNENCRYPTED = "its version of jfed sends messages without encryption. Install the server's version on that machine."
_BOTH_TLS = "Give tls= on both sides, with certificates that the other side trusts."
_CREDENTIAL = (
    "A server with authority= also needs a node's credential= to be a valid certificate signed by that authority."
)
_GOODBYE = 5.0  # seconds that members have to close their connections
_BEAT = 0.5  # seconds between messages of a member that compiles
_PROBES = {"TCP_KEEPIDLE": 15, "TCP_KEEPALIVE": 15, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 6}
"""Seconds, and a count, by which systems notice that the other machine is gone; each knows some of these."""
SILENCE = 45
"""The seconds after which these probes give up."""
_AWAY = {errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ETIMEDOUT}  # as while a machine restarts


class Message(NamedTuple):
    """A received message."""

    kind: bytes
    number: int  # below 2**32
    value: float
    payload: memoryview

    def text(self) -> str:
        """The payload of a refusal."""
        return bytes(self.payload).decode(errors="replace")


class Line(Frames):
    """One end of a connection. Several threads may send, and one may receive."""

    def __init__(self, plug: socket.socket, patience: float):
        """Takes a connected TCP socket, and the seconds for `be_patient`."""
        plug.settimeout(None)
        plug.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plug.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _PROBES.items():
            if hasattr(socket, name):
                plug.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        super().__init__(plug.detach())
        self._sending, self._closing = threading.Lock(), threading.Lock()
        self.unanswered = 0  # requests sent that have no answer yet
        self.has_rival = False  # whether a second process has tried to join with its number
        self.too_late: Callable[[int], None] = lambda number: None  # called when the other end's `give_up` is read
        self.be_patient(patience)

    def be_patient(self, seconds: float) -> None:
        """Sets the seconds without any byte after which a read or write fails; 0 for any number."""
        limit = struct.pack("@ll", int(seconds), int(seconds % 1 * 1e6))
        with self._plug() as plug:
            for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
                plug.setsockopt(socket.SOL_SOCKET, option, limit)

    def close(self) -> None:
        """Closes the connection; a thread that waits for the other process returns at once."""
        with self._closing:  # that thread may close it too
            if not self.closed:
                with contextlib.suppress(OSError), self._plug() as plug:
                    plug.shutdown(socket.SHUT_RDWR)
            super().close()

    @contextlib.contextmanager
    def _plug(self) -> Iterator[socket.socket]:
        plug = socket.socket(fileno=self.fileno())
        try:
            yield plug
        finally:
            plug.detach()

    def is_asked_for_tls(self) -> bool:
        """Waits for the server's first message, and leaves it unread."""
        with self._plug() as plug:
            return plug.recv(_LENGTH.size + len(_ONLY_TLS), socket.MSG_PEEK).endswith(_ONLY_TLS)

    def post(self, kind: bytes, number: int = 0, value: float = 0.0, payload: bytes | Parts = b"") -> None:
        """Sends a message; raises one of `LOST`."""
        parts = payload if isinstance(payload, list) else [payload]
        self.unanswered += kind == REQUEST
        with self._sending:
            self.send_parts([_HEADER.pack(kind, number, value), *parts])

    def give_up(self, number: int) -> None:
        """Tells a member that its answer to this request, above 0, will not count; it is still to be sent."""
        self.post(_ALIVE, number)

    def receive(self) -> Message:
        """Waits for a message; raises one of `LOST`."""
        while (message := self._next()).kind == _ALIVE:
            pass
        return message

    def answer_all(self, answer: Callable[[Message], tuple[int, float, bytes | Parts]]) -> Message:
        """Answers the server's requests until a message of another kind comes, which it returns.

        `answer` is `request -> (number, value, payload)`. If the server has ended the work meanwhile, it is not sent.
        """
        message = self.receive()
        while message.kind == REQUEST:
            reply = answer(message)
            while self.poll():
                if (end := self._next()).kind != _ALIVE:
                    return end
            self.post(ANSWER, *reply)
            message = self.receive()
        return message

    def is_gone(self) -> bool:
        """Whether the other process is known to be dead. Sends a sign of life, whose failure a later call shows."""
        if not self._sending.acquire(blocking=False):  # a message is on its way, whose sender notices a failure
            return False
        try:
            with self._plug() as plug, contextlib.suppress(BlockingIOError):
                if hasattr(socket, "TCP_USER_TIMEOUT"):  # `_PROBES` rest while bytes wait to be acknowledged
                    plug.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * SILENCE)
                if not plug.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT):
                    return True
            self.send_bytes(_HEADER.pack(_ALIVE, 0, 0.0))
        except (*LOST, TypeError):  # closed meanwhile
            return True
        finally:
            self._sending.release()
        return False

    def linger(self) -> None:
        """Reads until the other process leaves: to close a socket with unread bytes would lose the last ones sent."""
        deadline = time.monotonic() + _GOODBYE
        with contextlib.suppress(*LOST):
            while wait([self], max(deadline - time.monotonic(), 0.0)) and time.monotonic() < deadline:
                self._read_socket(_UNREAD)

    @contextlib.contextmanager
    def compiling(self) -> Iterator[None]:
        """Tells the server again and again that this process compiles, so that its answer is not late."""
        done = threading.Event()

        def tell() -> None:
            with contextlib.suppress(*LOST):
                self.post(COMPILES)
                while not done.wait(_BEAT):
                    self.post(COMPILES)

        thread = threading.Thread(target=tell, daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def _next(self) -> Message:
        data = self.recv_view()
        if len(data) < _HEADER.size:
            raise Nonsense("a message without a header")
        kind, number, value = _HEADER.unpack_from(data)
        if kind == _ALIVE and number:
            self.too_late(number)
        if kind == ANSWER:
            if not self.unanswered:
                raise Nonsense("an answer to no request")
            self.unanswered -= 1
        return Message(kind, number, value, data[_HEADER.size :])


def join(
    where: str,
    address: tuple[str, int],
    authkey: bytes,
    timeout: float,
    hello: tuple[int, float, bytes],
    tls: ssl.SSLContext | None = None,
    servers: Collection[str] | None = None,
) -> Line:
    """Joins a server as the member with the number `hello[0]`; it also sends the server the rest of `hello`.

    Waits `timeout` seconds until the server listens, even if it restarts meanwhile, and then for each of its messages.
    An authority may have signed the certificates of other members too, so `servers` lists the common names of which
    the server's must have one, unless `tls` trusts that very certificate.

    Raises:
      ConnectionError: if no server answers, or it has another key, or a certificate that `tls` does not trust.
    """
    deadline = time.monotonic() + timeout
    while True:
        try:
            with contextlib.ExitStack() as failed:
                plug = socket.create_connection(address, max(deadline - time.monotonic(), 0.1))
                line = failed.enter_context(Line(plug, timeout))
                if tls is not None:
                    line.encrypt(tls, address[0])
                elif line.is_asked_for_tls():
                    refusal = "the server there has a certificate. Give tls= the PEM file of that certificate."
                    break
                if servers is not None and not line.is_pinned() and (name := line.certified_name()) not in servers:
                    refusal = (
                        f"the certificate there has the common name {name!r}, and not {next(iter(servers))!r}, so it "
                        "may be another node's. Give the server its own certificate, or, if this is it, give "
                        f"run_node server_name={name!r}."
                    )
                    break
                answer_challenge(line, authkey)
                deliver_challenge(line, authkey)
                if tls is None:
                    line.post(_ENCRYPTS)
                    line.encrypt(_tls.of_key(authkey, is_server=False), address[0])
                line.post(HELLO, *hello)
                failed.pop_all()
                return line
        except AuthenticationError:
            raise ConnectionError(
                f"{where}: the server there has another authkey. Give the server and this process the same authkey."
            ) from None
        except ssl.SSLCertVerificationError as error:
            raise ConnectionError(
                f"{where}: the server's certificate is refused ({error.verify_message}). Give tls= the server's "
                "certificate or that of its authority, and connect to an address that the certificate lists in its "
                "subjectAltName."
            ) from None
        except ssl.SSLError as error:
            cure = "Install the same version of jfed on both sides." if tls is None else f"{_BOTH_TLS} {_CREDENTIAL}"
            raise ConnectionError(f"{where}: TLS has failed ({error.reason}). {cure}") from None
        except LOST as error:
            may_return = isinstance(error, ConnectionError | EOFError) or getattr(error, "errno", 0) in _AWAY
            if not may_return or time.monotonic() > deadline:
                cure = "Start the server first, or correct the address"
                raise ConnectionError(f"{where}: no server answers there ({error}). {cure}.") from None
            time.sleep(0.05)
    raise ConnectionError(f"{where}: {refusal}")


class Members:
    """The processes that have joined a server, by number. They may leave and join again at any time.

    Attributes:
      lines: the connection of each member.
      changed: a condition, notified whenever one joins, and the lock of `lines`.
      beat: seconds between signs of life.
    """

    def __init__(
        self,
        door: socket.socket,
        authkey: bytes,
        *,
        admit: Callable[[Message, Mapping[int, Line]], str],
        tell: Callable[[str], None],
        patience: float = _HANDSHAKE,
        beat: float = 0.0,
        tls: ssl.SSLContext | None = None,
        identify: Callable[[int, str | None], str] = lambda number, name: "",
    ):
        """Starts to accept members at a listening socket.

        `admit` is `(hello, lines) -> reason` to refuse a member, or "". While a member lives, any other process with
        its number gets a message of the kind `TAKEN`.
        `tell` is called with a line of text about each process that was turned away. `patience` is that of `Line`.
        `beat` is the number of seconds between signs of life, for members that wait for long with little patience.
        `tls` has the server's certificate. `identify` is `(number, common name of its certificate) -> reason`,
        like `admit` and before it.
        """
        self.lines: dict[int, Line] = {}
        self.changed = threading.Condition()
        self.beat, self._authkey, self._admit, self._tell, self._patience = beat, authkey, admit, tell, patience
        self._door: socket.socket | None = door
        self._over, self._tls, self._identify = threading.Event(), tls, identify
        door.settimeout(0.5)  # so that the thread notices the end on any system
        self._accepting = threading.Thread(target=self._accept, args=(door,), daemon=True)
        self._accepting.start()
        if beat:
            threading.Thread(target=self._reassure, daemon=True).start()

    def wait_for(self, count: int, timeout: float) -> bool:
        """Waits until so many members are connected; False if that takes too long."""
        with self.changed:
            return self.changed.wait_for(lambda: len(self.lines) >= count, timeout)

    def drop(self, number: int, line: Line) -> None:
        """Closes the connection of a member that is lost; it may have joined again by another."""
        with self.changed:
            if self.lines.get(number) is line:
                del self.lines[number]
        line.close()

    def shut(self) -> None:
        """Lets no other process join."""
        with self.changed:
            door, self._door = self._door, None
        if door is not None:
            with contextlib.suppress(OSError):
                door.shutdown(socket.SHUT_RDWR)  # wakes the thread, on Linux
            self._accepting.join()
            door.close()

    def dismiss(self, numbers: Mapping[int, int] | None = None) -> None:
        """Tells all members that the work has ended, with a number for each, and closes their connections.

        Their remaining messages are read until they disconnect: to close a socket with unread bytes resets it, and the
        member might lose the last message.
        """
        self.shut()
        for member, line in self.lines.items():
            with contextlib.suppress(*LOST):
                line.be_patient(1.0)
                line.post(DONE, (numbers or {}).get(member, 0))
        left, deadline = list(self.lines.values()), time.monotonic() + _GOODBYE
        while left and (seconds := deadline - time.monotonic()) > 0:
            for line in set(left) & set(wait(left, seconds)):
                try:
                    line.recv_bytes()
                except LOST:
                    left.remove(line)
        self.close()

    def close(self) -> None:
        """Closes all connections."""
        self.shut()
        self._over.set()
        with self.changed:
            lines, self.lines = self.lines, {}
        for line in lines.values():
            line.close()

    def _accept(self, door: socket.socket) -> None:
        while self._door is not None:
            with contextlib.suppress(OSError):
                # A thread for each, so that none waits for a stranger that sends nothing.
                threading.Thread(target=self._let_in, args=(door.accept()[0],), daemon=True).start()

    def _let_in(self, plug: socket.socket) -> None:
        """Makes a member of a process, or tells both sides why not."""
        with contextlib.ExitStack() as refused:
            line = refused.enter_context(Line(plug, _HANDSHAKE))
            try:
                if not self._is_secured(line):
                    return
                hello = line.receive()
                if hello.kind != HELLO:
                    raise OSError("no greeting")
                why = self._identify(hello.number, line.certified_name())
                if not why and (old := self.lines.get(hello.number)) is not None and old.is_gone():
                    self.drop(hello.number, old)
                with self.changed:
                    if self._door is None:
                        return
                    old = None if why else self.lines.get(hello.number)
                    if old is None and not (why := why or self._admit(hello, self.lines)):
                        line.be_patient(self._patience)
                        self.lines[hello.number] = line
                        refused.pop_all()
                        self.changed.notify_all()
                        return
                line.post(REFUSED if old is None else TAKEN, payload=(why or _TAKEN).encode())
                if old is None or not old.has_rival:
                    self._tell(f"process {hello.number} was turned away: {why or _TAKEN}")
                if old is not None:
                    old.has_rival = True
            except AuthenticationError:
                self._tell(
                    "a process with another authkey was turned away. Give that process the same authkey as the server."
                )
            except ssl.SSLError as error:
                reason = getattr(error, "verify_message", None) or error.reason
                self._tell(f"a connection was turned away, since TLS has failed ({reason}). {_BOTH_TLS}")
                line.linger()
            except LOST:
                self._tell(
                    "the server ignored a connection that broke off, or did not follow the protocol of this version of "
                    "jfed. If that was one of your processes, look for the cause in its log."
                )

    def _is_secured(self, line: Line) -> bool:
        """Checks the key of a process and starts TLS; False if the process does not encrypt as this server does."""
        if self._tls is not None:
            if not line.poll(_HANDSHAKE):
                self._tell(f"a process without tls= was turned away. {_BOTH_TLS}")
                line.send_bytes(_ONLY_TLS)
                return False
            line.encrypt(self._tls)
        deliver_challenge(line, self._authkey)
        answer_challenge(line, self._authkey)
        if self._tls is None:
            if line.receive().kind != _ENCRYPTS:
                self._tell(f"a process was turned away: {_UNENCRYPTED}")
                line.post(REFUSED, payload=_UNENCRYPTED.encode())
                return False
            line.encrypt(_tls.of_key(self._authkey, is_server=True))
        return True

    def _reassure(self) -> None:
        while not self._over.wait(self.beat):
            with self.changed:
                lines = list(self.lines.values())
            for line in lines:
                with contextlib.suppress(*LOST, TypeError):  # lost, as the server notices when it reads, or just closed
                    line.post(_ALIVE)


def check_key(where: str, authkey: bytes, least: int) -> None:
    """Raises a `ValueError` if a key is no bytes or too short."""
    if not isinstance(authkey, bytes) or len(authkey) < least:
        given = f"{len(authkey)} bytes" if isinstance(authkey, bytes) else f"type {type(authkey).__name__}"
        raise ValueError(
            f"{where}(authkey of {given}): authkey must be a bytes object of length at least {least}. Make one with "
            "secrets.token_bytes(16), and give the same key to the server and to all processes that connect to it."
        )


def most_bytes(arrays: Sequence[Any]) -> int:
    """The length of a message with arrays of these shapes and dtypes, with room for a refusal or for wider dtypes."""
    return 2**16 + sum(256 + 2 * x.size * x.dtype.itemsize for x in arrays)


def packed(arrays: Sequence[np.ndarray]) -> bytes:
    """The bytes of a list of arrays: a description in JSON, then the raw arrays."""
    return b"".join(parts_of(arrays))


def parts_of(arrays: Sequence[np.ndarray]) -> Parts:
    """The same bytes, without a copy of the arrays."""
    arrays = [np.asarray(x) for x in arrays]
    kinds = [x.dtype.name if x.dtype.kind == "V" else x.dtype.str for x in arrays]  # bfloat16 and its like have no code
    description = json.dumps([[kind, x.shape] for kind, x in zip(kinds, arrays, strict=True)]).encode()
    return [_LENGTH.pack(len(description)), description, *(x.ravel().view(np.uint8).data for x in arrays)]


def unpacked(data: bytes | memoryview) -> list[np.ndarray]:
    """The arrays that `packed` made bytes of; raises `Nonsense` if the bytes are none of its own.

    >>> [x.tolist() for x in unpacked(packed([np.arange(3), np.float32(2)]))]
    [[0, 1, 2], 2.0]
    """
    data = memoryview(data)
    try:
        (length,) = _LENGTH.unpack_from(data)
        place, arrays = _LENGTH.size + length, []
        for name, shape in json.loads(bytes(data[_LENGTH.size : place])):
            kind = np.dtype(name)
            end = place + math.prod(shape) * kind.itemsize
            arrays.append(np.frombuffer(data[place:end], kind).reshape(shape))
            place = end
        if place != len(data):
            raise ValueError(f"{len(data)} bytes instead of {place}")
    except Exception as error:  # of odd bytes, JSON and numpy make errors of many kinds
        raise Nonsense(f"a message without arrays in jfed's format ({type(error).__name__}: {error})") from error
    return arrays
