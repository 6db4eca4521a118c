"""Requests as messages of `_transport`, and the lines that both ends of a connection log.

A server first sends a request with the value `OFFERED`, which a node of version 0.6 simply answers. Later nodes reply
with the same value, and say how many `ATTRIBUTES` of a request they read: one in version 0.7, whose reply is empty.
These then travel as its last arrays, and the value is `OFFERED` plus their number.
"""

import struct
import time

import numpy as np

from jfed._distributed import _transport
from jfed.deploy._request import Request
from jfed.deploy._works import tell

PROTOCOL = b"2"
OFFERED = 1.0
ATTRIBUTES = "frozen", "offer"
COMPILING = 5.0
"""Seconds without a sign of life after which a node that compiles may be late."""

_HEADER = struct.Struct("<16sq")  # of a request: its work, and the number of the last answer that counted


def message_of(request: Request, attributes: int) -> tuple[int, float, _transport.Parts]:
    """The number, value and payload of a request, for a node that is known to read so many of its `ATTRIBUTES`."""
    texts = [getattr(request, name) for name in ATTRIBUTES]
    arrays = [np.frombuffer(text.encode(), np.uint8) for text in texts[:attributes]] if any(texts) else []
    payload = [_HEADER.pack(request.work.encode(), request.used), *_transport.parts_of([*request.arrays, *arrays])]
    return request.number, OFFERED + attributes if any(texts) else 0.0, payload


def request_in(message: _transport.Message) -> Request:
    """Reads a request; raises `Nonsense` if it is none."""
    arrays = _transport.unpacked(message.payload[_HEADER.size :])
    work, used = _HEADER.unpack_from(message.payload)
    count = int(message.value - OFFERED) if OFFERED < message.value <= OFFERED + len(arrays) else 0
    texts = [x.tobytes().decode(errors="replace") for x in arrays[len(arrays) - count :]]
    request = Request(work.decode(errors="replace"), arrays[: len(arrays) - count], message.number, used)
    return request._replace(**dict(zip(ATTRIBUTES, texts, strict=False)))


def reply_to_offer(message: _transport.Message) -> tuple[int, float, bytes]:
    """What a node answers to a message with the value `OFFERED`."""
    return message.number, OFFERED, bytes([len(ATTRIBUTES)])


def attributes_in(reply: _transport.Message) -> int:
    """The number of `ATTRIBUTES` that both sides know, by such a reply."""
    return min(max(reply.payload[0] if reply.payload else 0, 1), len(ATTRIBUTES))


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
