"""The server of the transport: it admits processes, keeps a line to each, and says when one is lost."""

import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Callable, Mapping
from multiprocessing import AuthenticationError
from multiprocessing.connection import answer_challenge, deliver_challenge, wait

from jfed._distributed import _tls, _transport
from jfed._distributed._transport import LOST, Line, Message

_TAKEN = (
    "another process is connected with the same number or name, and the server goes on with that one. Give each "
    "process its own number or name, or stop the earlier process first."
)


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
        patience: float = _transport.HANDSHAKE,
        beat: float = 0.0,
        tls: ssl.SSLContext | None = None,
        identify: Callable[[int, str | None], str] = lambda number, name: "",
    ):
        """Starts to accept members at a listening socket.

        `admit` is `(hello, lines) -> reason` to refuse a member, or "". While a member lives, any other process with
        its number gets a message of the kind `_transport.TAKEN`.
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
                line.post(_transport.DONE, (numbers or {}).get(member, 0))
        left, deadline = list(self.lines.values()), time.monotonic() + _transport.GOODBYE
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
            line = refused.enter_context(Line(plug, _transport.HANDSHAKE))
            try:
                if not self._is_secured(line):
                    return
                hello = line.receive()
                if hello.kind != _transport.HELLO:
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
                line.post(_transport.REFUSED if old is None else _transport.TAKEN, payload=(why or _TAKEN).encode())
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
                self._tell(f"a connection was turned away, since TLS has failed ({reason}). {_transport.BOTH_TLS}")
                line.linger()
            except LOST:
                self._tell(
                    "the server ignored a connection that broke off, or did not follow the protocol of this version of "
                    "jfed. If that was one of your processes, look for the cause in its log."
                )

    def _is_secured(self, line: Line) -> bool:
        """Checks the key of a process and starts TLS; False if the process does not encrypt as this server does."""
        if self._tls is not None:
            if not line.poll(_transport.HANDSHAKE):
                self._tell(f"a process without tls= was turned away. {_transport.BOTH_TLS}")
                line.send_bytes(_transport.ONLY_TLS)
                return False
            line.encrypt(self._tls)
        deliver_challenge(line, self._authkey)
        answer_challenge(line, self._authkey)
        if self._tls is None:
            if line.receive().kind != _transport.ENCRYPTS:
                self._tell(f"a process was turned away: {_transport.UNENCRYPTED}")
                line.post(_transport.REFUSED, payload=_transport.UNENCRYPTED.encode())
                return False
            line.encrypt(_tls.of_key(self._authkey, is_server=True))
        return True

    def _reassure(self) -> None:
        while not self._over.wait(self.beat):
            with self.changed:
                lines = list(self.lines.values())
            for line in lines:
                with contextlib.suppress(*LOST, TypeError):  # lost, as the server notices when it reads, or just closed
                    line.post(_transport.ALIVE)
