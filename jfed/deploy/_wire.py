"""Requests as messages of `_transport`, and the lines that both ends of a connection log.

The `ATTRIBUTES` of a request travel as its last arrays.
"""

import struct
import time
from typing import Any

import numpy as np

from jfed._distributed import _transport
from jfed.deploy._request import Request
from jfed.deploy._works import tell

PROTOCOL = b"3"
ATTRIBUTES = "frozen", "offer"
COMPILING = 5.0
"""Seconds without a sign of life after which a node that compiles may be late."""

_HEADER = struct.Struct("<16sq")  # of a request: its work, and the number of the last answer that counted


def message_of(request: Request) -> tuple[int, float, _transport.Parts]:
    """The number, value and payload of a request."""
    texts = [np.frombuffer(getattr(request, name).encode(), np.uint8) for name in ATTRIBUTES]
    payload = [_HEADER.pack(request.work.encode(), request.used), *_transport.parts_of([*request.arrays, *texts])]
    return request.number, 0.0, payload


def request_in(message: _transport.Message) -> Request:
    """Reads a request; raises `Nonsense` if it is none."""
    arrays = _transport.unpacked(message.payload[_HEADER.size :])
    work, used = _HEADER.unpack_from(message.payload)
    texts = [x.tobytes().decode(errors="replace") for x in arrays[-len(ATTRIBUTES) :]]
    named: dict[str, Any] = dict(zip(ATTRIBUTES, texts, strict=False))
    return Request(work.decode(errors="replace"), arrays[: -len(ATTRIBUTES)], message.number, used, **named)


class Teller:
    """Writes lines to stderr, each after some words."""

    def __init__(self, who: str = ""):
        self._who, self._next = who, 0.0

    def __call__(self, text: str) -> None:
        tell(self._who + text)

    def now_and_then(self, text: str) -> None:
        """Writes lines that may follow each other quickly, one a second at most."""
        if time.monotonic() >= self._next:
            self._next = time.monotonic() + 1.0
            self(text)
