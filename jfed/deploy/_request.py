"""What a server sends to a node."""

import collections
import itertools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple, Self

import jax
import numpy as np

PER_ROUND = 64
"""Numbers of requests that each round has."""


class _RequestFields(NamedTuple):
    work: str  # which of the method's works, and with which settings; 16 characters
    arrays: Sequence[np.ndarray]
    number: int  # of this request, from 1 on
    # The number of the last request whose answer counted; 0: none in this run; -1: the server does not know; -n: not
    # known, but none from n on.
    used: int


class Request(_RequestFields):
    """A server's request to a node: the tuple `(work, arrays, number, used)`.

    Numbers of requests grow with the rounds, and a server that resumes a run goes on with those of its round.

    Attributes:
      frozen: describes the server's frozen model, if it has one. It is no part of the tuple, which transports unpack.
      offer: the server's settings and columns, which a node compares with its own; no part of the tuple either.
    """

    __module__ = "jfed.deploy.node"  # where all versions find it in a pickle

    frozen: str = ""
    offer: str = ""
    _answer_bytes: float = math.inf  # of the longest answer that the server reads; it does not travel

    def __new__(cls, work: str, arrays: Sequence[np.ndarray], number: int, used: int, frozen: str = "") -> Self:
        """Makes a request.

        Args:
          work: the name of the work.
          arrays: what the client is sent.
          number: of this request.
          used: the number of the last request whose answer counted.
          frozen: describes the server's frozen model.

        Returns:
          The tuple of the first four, with the attribute `frozen`.
        """
        request = super().__new__(cls, work, arrays, number, used)
        if frozen:  # without one, earlier versions can unpickle it
            request.frozen = frozen
        return request

    def _replace(self, **changes: Any) -> Self:
        offer = changes.pop("offer", self.offer)
        fields: dict[str, Any] = self._asdict() | {"frozen": self.frozen} | changes
        request = type(self)(**fields)
        if offer:
            request.offer = offer
        return bounded(request, self._answer_bytes)

    def __getstate__(self) -> Any:
        state = {name: x for name, x in vars(self).items() if name not in ("_answer_bytes", "offer")} or None
        if not self.offer:
            return state
        # A request of version 0.6 takes no attributes, so the offer rides on a dict in which pickle finds none to set.
        carrier = collections.OrderedDict[str, Any]()
        vars(carrier)["offer"] = self.offer
        return state, carrier

    def __setstate__(self, state: Any) -> None:
        state, carrier = state if isinstance(state, tuple) else (state, None)
        vars(self).update(state or {}, **getattr(carrier, "__dict__", {}))

    __replace__ = _replace

    @property
    def round(self) -> int:
        """The round that it belongs to, from 0 on."""
        return (self.number - 1) // PER_ROUND


def bounded[Kind: Request](request: Kind, answer_bytes: float) -> Kind:
    """Notes the bytes of the longest answer to a request, and returns it."""
    request._answer_bytes = answer_bytes
    return request


def misfit(arrays: Sequence[np.ndarray], like: Sequence[jax.ShapeDtypeStruct]) -> str:
    """Says why some arrays cannot stand for others, if they cannot."""
    for shape, expected in itertools.zip_longest(map(np.shape, arrays), (x.shape for x in like)):
        if shape is None or expected is None:
            return f"the wrong number of arrays ({len(arrays)} instead of {len(like)})"
        if shape != expected:
            return f"an array of shape {shape} instead of {expected}"
    for array, x in zip(map(np.asarray, arrays), like, strict=True):
        if array.dtype != x.dtype and array.dtype.kind not in "biufc":
            return f"an array of {array.dtype} instead of {x.dtype}"
    return ""
