"""Messages of bounded length on a socket, with or without TLS.

Each follows its length, as in `multiprocessing.connection`.
"""

import io
import mmap
import os
import ssl
import struct
from collections.abc import Iterator, Sequence
from multiprocessing.connection import Connection

from jfed._distributed import _tls

_SHORT, _LONG = struct.Struct("!i"), struct.Struct("!Q")  # a short length of -1 announces a long one
_CHUNK = 2**20  # bytes that are read at once, so that a false length allocates nothing


class Nonsense(OSError):
    """A message that this version of jfed does not send."""


class Oversized(Nonsense):
    """A message that is longer than any that is expected; its `size` bytes have not been read."""

    def __init__(self, size: int, limit: float):
        super().__init__(f"a message of {size} bytes, where at most {limit} are expected")
        self.size = size


class Frames(Connection):
    """One end of a connection.

    Attributes:
      limit: the bytes of the longest message that is read.
    """

    limit: float = 2**24
    _session: _tls.Session | None = None

    def encrypt(self, context: ssl.SSLContext, host: str | None = None) -> None:
        """Starts TLS; a member gives the `host` whose certificate it expects."""
        self._session = _tls.Session(context, host, self._read_socket, self._write_socket)

    def certified_name(self) -> str | None:
        """The common name in the other side's certificate, if it has shown one that TLS has verified."""
        return None if self._session is None else self._session.certified_name()

    def is_pinned(self) -> bool:
        """Whether that certificate is itself trusted, and not only signed by one that is."""
        return self._session is not None and self._session.is_pinned()

    def send_bytes(self, data: bytes) -> None:  # type: ignore[override]
        """Sends one message."""
        self.send_parts([data])

    def send_parts(self, parts: Sequence[bytes | memoryview]) -> None:
        """Sends one message that has these bytes in a row, without copying large ones."""
        write = self._write_socket if self._session is None else self._session.write
        size = sum(map(len, parts))
        small = bytearray(_SHORT.pack(size) if size < 2**31 else _SHORT.pack(-1) + _LONG.pack(size))
        for part in parts:
            if len(small) + len(part) < _CHUNK:
                small += part
                continue
            write(bytes(small))
            write(part)
            small.clear()
        write(bytes(small))

    def recv_bytes(self, maxlength: int | None = None) -> bytes:
        """Waits for one message of at most `maxlength` bytes, by default `limit`."""
        return self._exactly(self._length(self.limit if maxlength is None else maxlength))

    def recv_view(self) -> memoryview:
        """The same for at most `limit` bytes; a long message is held once, and frees its memory at once."""
        size = self._length(self.limit)
        if size < _CHUNK:
            return memoryview(self._exactly(size))
        try:
            pages = mmap.mmap(-1, size, access=mmap.ACCESS_COPY)  # which take memory only once they are written
        except (OSError, OverflowError):
            raise Nonsense(f"a message of {size} bytes, which is too large for this machine's memory") from None
        for chunk in self._chunks(size):
            pages.write(chunk)
        return memoryview(pages).toreadonly()

    def _length(self, limit: float) -> int:
        (size,) = _SHORT.unpack(self._exactly(_SHORT.size))
        if size == -1:
            (size,) = _LONG.unpack(self._exactly(_LONG.size))
        if size < 0:
            raise Nonsense("a message of negative length")
        if size > limit:
            raise Oversized(size, limit)
        return size

    def poll(self, timeout: float | None = 0.0) -> bool:
        """Whether a message begins to arrive within so many seconds."""
        return (self._session is not None and self._session.has_bytes()) or super().poll(timeout)

    def skip(self, size: int) -> None:
        """Reads so many bytes without keeping them."""
        for _ in self._chunks(size):
            pass

    def _exactly(self, size: int) -> bytes:
        data = io.BytesIO()
        data.writelines(self._chunks(size))
        return data.getvalue()

    def _chunks(self, size: int) -> Iterator[bytes]:
        read = self._read_socket if self._session is None else self._session.read
        while size:
            chunk = read(min(size, _CHUNK))
            size -= len(chunk)
            yield chunk

    def _read_socket(self, most: int) -> bytes:
        data = os.read(self.fileno(), most)
        if not data:
            raise EOFError
        return data

    def _write_socket(self, data: bytes | memoryview) -> None:
        left = memoryview(data)
        while left:
            left = left[os.write(self.fileno(), left) :]
