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
from collections.abc import Callable, Collection, Iterator, Sequence
from multiprocessing import AuthenticationError
from multiprocessing.connection import answer_challenge, deliver_challenge, wait
from typing import Any, NamedTuple

import numpy as np

from jfed._distributed import _tls
from jfed._distributed._frames import Frames, Nonsense

HELLO, REQUEST, ANSWER, REFUSED, DONE, ALIVE, COMPILES, TAKEN, ENCRYPTS = (bytes([i]) for i in range(9))
LOST = (EOFError, OSError)
"""Errors of reading and writing: the other process is gone, silent for too long, or uses another protocol."""

Parts = list[bytes | memoryview]
"""Bytes that follow each other in a message."""

_HEADER = struct.Struct("<cxxxId")  # kind, number, value
_LENGTH = struct.Struct("<I")
HANDSHAKE = 10.0  # seconds
_UNREAD = 2**20  # bytes that are thrown away at once
ONLY_TLS = b"only TLS"  # sent in place of a challenge to a member that waits for one without a certificate's TLS
UNENCRYPTED = "its version of jfed sends messages without encryption. Install the server's version on that machine."
BOTH_TLS = "Give tls= on both sides, with certificates that the other side trusts."
_CREDENTIAL = (
    "A server with authority= also needs a node's credential= to be a valid certificate signed by that authority."
)
GOODBYE = 5.0  # seconds that members have to close their connections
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
            return plug.recv(_LENGTH.size + len(ONLY_TLS), socket.MSG_PEEK).endswith(ONLY_TLS)

    def post(self, kind: bytes, number: int = 0, value: float = 0.0, payload: bytes | Parts = b"") -> None:
        """Sends a message; raises one of `LOST`."""
        parts = payload if isinstance(payload, list) else [payload]
        self.unanswered += kind == REQUEST
        with self._sending:
            self.send_parts([_HEADER.pack(kind, number, value), *parts])

    def give_up(self, number: int) -> None:
        """Tells a member that its answer to this request, above 0, will not count; it is still to be sent."""
        self.post(ALIVE, number)

    def receive(self) -> Message:
        """Waits for a message; raises one of `LOST`."""
        while (message := self._next()).kind == ALIVE:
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
                if (end := self._next()).kind != ALIVE:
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
            self.send_bytes(_HEADER.pack(ALIVE, 0, 0.0))
        except (*LOST, TypeError):  # closed meanwhile
            return True
        finally:
            self._sending.release()
        return False

    def linger(self) -> None:
        """Reads until the other process leaves: to close a socket with unread bytes would lose the last ones sent."""
        deadline = time.monotonic() + GOODBYE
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
        if kind == ALIVE and number:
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
                    line.post(ENCRYPTS)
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
            cure = "Install the same version of jfed on both sides." if tls is None else f"{BOTH_TLS} {_CREDENTIAL}"
            raise ConnectionError(f"{where}: TLS has failed ({error.reason}). {cure}") from None
        except LOST as error:
            may_return = isinstance(error, ConnectionError | EOFError) or getattr(error, "errno", 0) in _AWAY
            if not may_return or time.monotonic() > deadline:
                cure = "Start the server first, or correct the address"
                raise ConnectionError(f"{where}: no server answers there ({error}). {cure}.") from None
            time.sleep(0.05)
    raise ConnectionError(f"{where}: {refusal}")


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
