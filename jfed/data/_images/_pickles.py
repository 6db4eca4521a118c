"""Loads pickles of numpy arrays without running their code.

A pickle is a program, and a downloaded one is not trusted: it gets stand-ins for the functions that it may name, so
that it can call only code of this file.
"""

import io
import pickle
import pickletools
import re
from collections.abc import Mapping
from typing import Any

import numpy as np


class Described:
    """Stands in for numpy's arrays and dtypes: it keeps the pickle's description of them."""

    def __init__(self, *arguments: Any):
        self.arguments = arguments
        self.state: Any = None

    def __setstate__(self, state: Any) -> None:
        self.state = state


def load(content: bytes, stand_ins: Mapping[tuple[str, str], Any] | None = None) -> Any:
    """Loads a pickle, with a `Described` for each array. A damaged pickle can raise any error.

    `stand_ins` has what the pickle gets for further classes, by their module and name.
    """
    # The unpickler reserves memory up to the largest memo index, which writers count from 0 or 1.
    for opcode, index, _ in pickletools.genops(content):
        if opcode.name in ("PUT", "BINPUT", "LONG_BINPUT") and isinstance(index, int) and index > len(content):
            raise ValueError(f"the pickle is damaged, with memo index {index} in a file of {len(content)} bytes")
    unpickler = _Unpickler(io.BytesIO(content), encoding="bytes")
    unpickler.stand_ins = stand_ins or {}
    return unpickler.load()


def holds_objects(array: Described) -> bool:
    """Whether an array has Python's objects, which its state then lists, and no plain numbers."""
    return isinstance(array.state[-1], list)


def numbers(array: Described) -> np.ndarray:
    """Builds an array of integers or floats that Python 2 or 3 has pickled."""
    _, shape, dtype, by_column, content = array.state
    code, byte_order = dtype.arguments[0], dtype.state[1]
    if isinstance(code, bytes):
        code, byte_order = code.decode(), byte_order.decode()
    if not re.fullmatch("[<>|=][iuf][1248]", byte_order + code):
        raise ValueError(f"an array contains values of the type {code}, not numbers")
    return np.frombuffer(content, byte_order + code).reshape(shape, order="F" if by_column else "C")


class _Unpickler(pickle.Unpickler):
    stand_ins: Mapping[tuple[str, str], Any]

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) in self.stand_ins:
            return self.stand_ins[module, name]
        if module.split(".")[0] == "numpy" and name in ("_reconstruct", "ndarray", "dtype"):
            return Described
        if (module, name) == ("_codecs", "encode"):  # by which Python 3 writes bytes in the protocols of Python 2
            return lambda text, codec: text.encode("latin1")
        raise ValueError(
            f"refused to load {module}.{name}, since a pickle of arrays does not need it and it could run code"
        )
