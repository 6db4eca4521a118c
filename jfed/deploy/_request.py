"""What a server sends to a node."""

import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import numpy as np

PER_ROUND = 64
"""Numbers of requests that each round has."""


class Request(NamedTuple):
    """A server's request to a node.

    Attributes:
      work: which of the method's works, and with which settings; 16 characters.
      arrays: what the client is sent.
      number: of this request, from 1 on. Numbers grow with the rounds, also in a server that resumes a run.
      used: the number of the last request whose answer counted; 0: none in this run; -1: the server does not know; -n:
        not known, but none from n on.
      frozen: describes the server's frozen model, if it has one.
      offer: the server's settings and columns, which a node compares with its own.
      answer_bytes: of the longest answer that the server reads; it need not travel.
    """

    work: str
    arrays: Sequence[np.ndarray]
    number: int
    used: int
    frozen: str = ""
    offer: str = ""
    answer_bytes: float = math.inf

    @property
    def round(self) -> int:
        """The round that it belongs to, from 0 on."""
        return (self.number - 1) // PER_ROUND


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
