"""Writes a safetensors file one tensor at a time; the library's own writer needs all of them in memory.

The file has the length of its header in 8 bytes, that header as JSON, which may end in spaces, and the tensors' bytes.
"""

import json
from collections.abc import Callable, Mapping
from pathlib import Path

import numpy as np

_TYPES = {"bool": "BOOL", "bfloat16": "BF16"}
_WIDEST = 8  # bytes of a number
_FOR_AN_ENTRY = 200  # bytes of the header besides the name: a type, up to five sizes and two offsets


def write(path: Path, tensors: Mapping[str, Callable[[], np.ndarray]], metadata: Mapping[str, str]) -> None:
    """Writes the tensors that some functions return, each of which is called once."""
    header: dict = {"__metadata__": dict(metadata)}
    room = len(json.dumps([header, *tensors])) + _FOR_AN_ENTRY * len(tensors)
    room += -room % _WIDEST
    with path.open("wb") as file:

        def add(name: str, x: np.ndarray) -> None:
            start = file.tell() - 8 - room
            header[name] = {"dtype": _type_of(x.dtype), "shape": x.shape, "data_offsets": [start, start + x.nbytes]}
            file.write(np.ascontiguousarray(x).reshape(-1).view(np.uint8).data)

        file.seek(8 + room)
        uneven = {}  # which come last, since PyTorch maps a tensor only at a multiple of the size of its numbers
        for name, tensor in tensors.items():
            x = np.asarray(tensor())
            if x.nbytes % _WIDEST:
                uneven[name] = x
            else:
                add(name, x)
            del x  # before the next is made
        for name, x in sorted(uneven.items(), key=lambda item: -item[1].itemsize):
            add(name, x)
        text = json.dumps(header).encode()
        assert len(text) <= room
        file.seek(0)
        file.write(room.to_bytes(8, "little") + text.ljust(room))


def _type_of(dtype: np.dtype) -> str:
    return _TYPES.get(dtype.name) or f"{dtype.kind.upper()}{8 * dtype.itemsize}"
