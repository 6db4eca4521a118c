"""Finds changes in what a client's constructor makes and no checkpoint can store, since the next round loses them.

An object is compared with itself by a checksum of its pickle, which is neither kept nor loaded. Of an object that
cannot be pickled, its attributes count, and of a function or a generator, its variables.
"""

import contextlib
import gc
import hashlib
import inspect
import pickle
import types
from collections.abc import Set
from typing import Any, NamedTuple

from jfed._host import _torch


class Checksum(NamedTuple):
    """Of what an object holds."""

    digest: bytes
    is_complete: bool  # whether all of it could be read


def checksum(value: Any, others: Set[int]) -> Checksum:
    """Of all that an object holds, except the objects with these ids."""
    digest = hashlib.sha256()
    pickler = _Pickler(digest, others)
    try:
        pickler.dump(value)
    except Exception:  # any library's code runs here
        return Checksum(b"", is_complete=False)
    return Checksum(digest.digest(), pickler.is_complete)


class _Pickler(pickle.Pickler):
    def __init__(self, digest: Any, others: Set[int]):
        super().__init__(types.SimpleNamespace(write=digest.update), protocol=4)
        self._others, self.is_complete = others, True

    def persistent_id(self, value: Any) -> int | None:
        is_code = inspect.isclass(value) or inspect.ismodule(value)
        return id(value) if is_code or id(value) in self._others else None

    def reducer_override(self, value: Any) -> Any:
        if inspect.isfunction(value):
            return object, (), [id(value), *(value.__closure__ or ())]
        if isinstance(value, types.CellType):
            with contextlib.suppress(ValueError):  # it is empty
                return object, (), [value.cell_contents]
        if inspect.isgenerator(value):
            return object, (), dict(inspect.getgeneratorlocals(value)) | {"": inspect.getgeneratorstate(value)}
        if _torch.is_a(value, "Tensor"):
            return object, (), [_torch.array(value)]
        if type(value).__module__ == "itertools":  # which Python no longer pickles; their indices stay hidden
            self.is_complete = False
            return object, (), [repr(value), *gc.get_referents(value)]
        try:
            return value.__reduce_ex__(4)
        except Exception:
            self.is_complete = False
            return object, (), getattr(value, "__dict__", None)
