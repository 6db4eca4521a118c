"""Reads the federated SQLite databases of TensorFlow Federated and FedJAX.

Features have the types that `jfed.data.federated` lists. A database can run code as well as hold tables: a
view can be endless, and damaged pages can lead in circles. So only real tables are read, and time and
memory are limited by the length of the file. The records of TFF are read without TensorFlow or protobuf.

Sources: `SqlClientData` of TensorFlow Federated; FedJAX, Ro, Suresh and Wu 2021, arXiv:2108.02117,
`SQLiteFederatedData`; the Protocol Buffers encoding guide; tensorflow/core/example/{example,feature}.proto.

Notation: E examples.
"""

import contextlib
import itertools
import os
import sqlite3
import zlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import flax.serialization
import numpy as np

from jfed import _files, _labels
from jfed.core import Population
from jfed.data._columns import join, select

_NDARRAY_OF_BYTES = 4  # FedJAX's own msgpack extension; the others are flax's
_BLOCK = 1 << 20
_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5  # protobuf's wire types


def read_sqlite(
    path: str | os.PathLike,
    *,
    split: str | None = None,
    features: Sequence[str] | None = None,
    shapes: Mapping[str, tuple[int, ...]] | None = None,
    max_unpacked: int = 16 * 2**30,
) -> tuple[Population, list[str]]:
    """Reads a federated SQLite database of TensorFlow Federated or FedJAX.

    TFF's databases have a table `examples` of `tf.Example` records, FedJAX's a table `federated_data`.

    Args:
      path: the database; one compressed by gzip, bzip2, xz or lzma is unpacked to a temporary file first.
      split: the split to read, such as "train": TFF keeps all splits in one file. Not needed if there is
        only one.
      features: features to read; by default all.
      shapes: the shape of a feature in one example, as in `{"pixels": (28, 28)}`: TFF's records are flat. By default
        a feature with a single value per example has shape ().
      max_unpacked: most bytes to which a compressed database may unpack; by default 16 GiB.

    Returns:
      `(population, names)`; TFF's clients in sorted order, FedJAX's in the order of the file. `align` the training and
      the test part.

    Raises:
      FileNotFoundError: if there is no such file.
      ValueError: if the file is neither kind of database, is damaged, unpacks to more than `max_unpacked`,
        has no such split or feature, or keeps its newest rows in another file.
    """
    path = _files.located(path)
    if not path.is_file():
        raise FileNotFoundError(f"read_sqlite({str(path)!r}): there is no such file.")
    newest = path.with_name(f"{path.name}-wal")
    if newest.exists() and newest.stat().st_size:
        raise ValueError(
            f"{path}: its newest rows are still in {newest.name}; close the program that writes it, or run: "
            f"sqlite3 {path.name} 'PRAGMA journal_mode=DELETE'"
        )
    with contextlib.ExitStack() as stack:
        database = stack.enter_context(_files.unpacked(path, max_unpacked, "raise max_unpacked"))
        # Read-only and immutable: nothing is written beside the file, not even a journal.
        address = database.resolve().as_uri() + "?mode=ro&immutable=1"
        try:
            connection = stack.enter_context(contextlib.closing(sqlite3.connect(address, uri=True)))
            connection.execute("PRAGMA trusted_schema=OFF")  # the file's own definitions may call no risky function
            size = database.stat().st_size
            # A row takes at least 8 bytes and about 8 steps. Damaged pages can lead in circles, where no row is found.
            steps = itertools.chain(itertools.repeat(0, 10 + 16 * size // _BLOCK), itertools.repeat(1))
            connection.set_progress_handler(steps.__next__, _BLOCK)
            # A computed column can be endless; no stored value is longer than the file.
            connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, min(max(size, _BLOCK), 2**31 - 1))
            tables = {name for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
            if "federated_data" in tables:
                if split is not None:
                    raise ValueError(f"{path}: split={split!r}: FedJAX keeps each split in a file; leave split out.")
                return join(path, _fedjax_clients(path, connection, size, features))
            if "examples" in tables:
                return join(path, _tff_clients(path, connection, size, split, features, shapes or {}))
        except (sqlite3.Error, UnicodeDecodeError) as error:
            what = "it" if database == path else "its decompressed content"
            raise ValueError(f"{path}: SQLite cannot read {what} ({error}).") from error
    raise ValueError(
        f"{path}: has neither a table `examples` (TFF) nor `federated_data` (FedJAX), but {sorted(tables)}."
    )


def _held(path: Path, rows: Iterator[tuple], most: int) -> Iterator[tuple]:
    """Yields the rows, and raises a `ValueError` once they exceed the `most` bytes that the file can hold."""
    for row in rows:
        most -= 1 + sum(len(value) for value in row if isinstance(value, str | bytes))
        if most < 0:
            raise ValueError(f"{path}: its rows take more than the file can hold; it is damaged.")
        yield row


def _name(client: Any) -> str:
    return "" if client is None else str(_labels.spelt(client))


def _tff_clients(
    path: Path,
    connection: sqlite3.Connection,
    size: int,
    split: str | None,
    wanted: Sequence[str] | None,
    shapes: Mapping[str, tuple[int, ...]],
) -> Iterator[tuple[str, Mapping[str, Any]]]:
    if split is None:
        rows = connection.execute("SELECT DISTINCT split_name FROM examples")
        splits = [str(name) for (name,) in _held(path, rows, size)]
        if len(splits) > 1:
            raise ValueError(f"{path}: holds the splits {sorted(splits)}; name one with split=.")
        rows = connection.execute("SELECT client_id, serialized_example_proto FROM examples")
    else:
        query = "SELECT client_id, serialized_example_proto FROM examples WHERE split_name = ?"
        rows = connection.execute(query, [split])
    clients: dict[str, list[bytes]] = {}
    for name, record in _held(path, rows, size):
        if not isinstance(record, bytes):
            raise ValueError(f"{path}: client {name!r} has a record of {type(record).__name__}, not of bytes.")
        clients.setdefault(_name(name), []).append(record)
    if not clients:
        raise ValueError(f"{path}: split={split!r} has no examples; the splits are in the column split_name.")
    for name in sorted(clients):
        try:
            examples = [_parse_example(record) for record in clients[name]]
        except ValueError as error:
            raise ValueError(f"{path}: client {name!r}: {error}.") from error
        clients[name] = []  # the records are not needed again; keep one copy of the data
        where = f"{path}: client {name!r}"
        keys = select(where, examples[0], wanted)
        yield name, {key: _stack(f"{where}: {key}", [e.get(key) for e in examples], shapes.get(key)) for key in keys}


def _stack(where: str, rows: list[Any], shape: tuple[int, ...] | None) -> Any:
    """Stacks the flat lists of one feature, one per example, to [E, *shape]."""
    lengths = {-1 if row is None else len(row) for row in rows}
    if len(lengths) > 1 or -1 in lengths:
        raise ValueError(f"{where}: examples have different numbers of values; leave this feature out with features=.")
    shape = shape if shape is not None else (() if lengths == {1} else (lengths.pop(),))
    try:
        if isinstance(rows[0], list):
            return np.array(rows, object).reshape(len(rows), *shape)
        return np.stack(rows).reshape(len(rows), *shape)
    except ValueError as error:
        raise ValueError(f"{where}: cannot have shape {shape} ({error}); correct shapes=.") from error


def _fedjax_clients(
    path: Path, connection: sqlite3.Connection, size: int, wanted: Sequence[str] | None
) -> Iterator[tuple[str, Mapping[str, Any]]]:
    rows = connection.execute("SELECT client_id, data, num_examples FROM federated_data")
    for name, data, count in _held(path, rows, size):
        name = _name(name)
        where = f"{path}: client {name!r}"
        try:
            content = flax.serialization.msgpack_restore(zlib.decompress(data))
        except Exception as error:  # hostile bytes can raise any error of msgpack and numpy
            raise ValueError(f"{where}: its data are not zlib over msgpack ({error}).") from error
        if not isinstance(content, dict):
            raise ValueError(f"{where}: its data are {type(content).__name__}, not named arrays.")
        features = {key: _restored(where, content[key]) for key in select(where, content, wanted)}
        if any(len(leaf) != count for leaf in features.values()):
            raise ValueError(f"{where}: is said to have {count} examples, but its features have another number.")
        yield name, features


def _restored(where: str, value: Any) -> np.ndarray:
    """Returns an array that flax restored, or decodes FedJAX's arrays of byte strings, which flax does not know."""
    if getattr(value, "code", None) == _NDARRAY_OF_BYTES:
        try:
            # The payload is plain msgpack of (shape, words), which flax's reader takes too.
            shape, words = flax.serialization.msgpack_restore(value.data)
            value = np.array(words, object).reshape(shape)
        except Exception as error:
            raise ValueError(f"{where}: an array of byte strings is damaged ({error}).") from error
    if not isinstance(value, np.ndarray) or value.ndim == 0:
        raise ValueError(f"{where}: a feature is {type(value).__name__}, not an array of examples.")
    return value


def _parse_example(record: bytes) -> dict[str, np.ndarray | list[bytes]]:
    """Parses one serialized `tf.train.Example`: for each feature float32 [n], int64 [n], or n byte strings.

    >>> _parse_example(bytes.fromhex("0a0c 0a0a 0a0179 1205 1a03 0a0105"))
    {'y': array([5])}
    """
    features: dict[str, np.ndarray | list[bytes]] = {}
    for number, message in _fields(record):
        if number != 1:
            continue  # an unknown field is skipped, as protobuf does
        for entry_number, entry in _fields(_message(message)):
            if entry_number != 1:
                continue
            pair = dict(_fields(_message(entry)))
            name = bytes(_message(pair.get(1, b"")))
            try:
                features[name.decode()] = _feature(_message(pair.get(2, b"")))
            except UnicodeDecodeError as error:
                raise ValueError(f"a feature's name {name!r} is not UTF-8") from error
    return features


def _feature(message: memoryview) -> np.ndarray | list[bytes]:
    out: np.ndarray | list[bytes] = []
    for kind, values in _fields(message):
        items = [value for number, value in _fields(_message(values)) if number == 1]
        if kind == 1:
            out = [bytes(_message(item)) for item in items]
        elif kind == 2:
            runs = [bytes(_message(item)) for item in items]
            if any(len(run) % 4 for run in runs):
                raise ValueError("a list of floats is not a whole number of floats")
            out = np.frombuffer(b"".join(runs), "<f4").astype(np.float32)
        elif kind == 3:
            runs = [np.array([item], np.uint64) if isinstance(item, int) else _varints(item) for item in items]
            out = np.concatenate([np.zeros(0, np.uint64), *runs]).view(np.int64)
    return out


def _fields(message: bytes | memoryview) -> Iterator[tuple[int, Any]]:
    """Yields field numbers and values: an int for a varint, bytes for all other types."""
    view = memoryview(message)
    at = 0
    while at < len(view):
        tag, at = _varint(view, at)
        wire = tag & 7
        if wire == _VARINT:
            value, at = _varint(view, at)
            yield tag >> 3, value
            continue
        if wire == _BYTES:
            size, at = _varint(view, at)
        elif wire in (_FIXED32, _FIXED64):
            size = 4 if wire == _FIXED32 else 8
        else:
            raise ValueError(f"wire type {wire} does not occur in an Example")
        if at + size > len(view):
            raise ValueError("the record is cut short")
        yield tag >> 3, view[at : at + size]
        at += size


def _message(value: Any) -> memoryview:
    if isinstance(value, int):
        raise ValueError("a number stands where a message should")
    return memoryview(value)


def _varint(view: memoryview, at: int) -> tuple[int, int]:
    value = 0
    for place in range(10):
        if at >= len(view):
            raise ValueError("the record is cut short")
        byte = view[at]
        at += 1
        value |= (byte & 127) << (7 * place)
        if byte < 128:
            return value & (2**64 - 1), at
    raise ValueError("a number has more than ten bytes")


def _varints(run: memoryview) -> np.ndarray:
    """Decodes a packed run of varints to uint64 [n] without a Python step for each: an image has thousands."""
    raw = np.frombuffer(run, np.uint8)
    if not raw.size:
        return np.zeros(0, np.uint64)
    ends = np.flatnonzero(raw < 128)
    if not ends.size or ends[-1] != raw.size - 1:
        raise ValueError("the record is cut short")
    starts = np.concatenate([[0], ends[:-1] + 1])
    lengths = ends - starts + 1
    if lengths.max() > 10:
        raise ValueError("a number has more than ten bytes")
    place = np.arange(raw.size) - np.repeat(starts, lengths)
    return np.bitwise_or.reduceat((raw & 127).astype(np.uint64) << (7 * place).astype(np.uint64), starts)
