"""Reads the federated SQLite databases of TensorFlow Federated and FedJAX.

Features have the types that `jfed.data.federated` lists. A database can run code as well as hold tables: a
view can be endless, and damaged pages can lead in circles. So only real tables are read, and time and
memory are limited by the length of the file. The records of TFF are read without TensorFlow.

Sources: `SqlClientData` of TensorFlow Federated; FedJAX, Ro, Suresh and Wu 2021, arXiv:2108.02117,
`SQLiteFederatedData`; tensorflow/core/example/{example,feature}.proto.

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
from google.protobuf import descriptor_pb2, message, message_factory, text_format

from jfed._storage import _files
from jfed._training import _labels
from jfed.core import Population
from jfed.data._columns import join, select

_NDARRAY_OF_BYTES = 4  # FedJAX's own msgpack extension; the others are flax's
_BLOCK = 1 << 20

_SCHEMA = """
name: "example.proto"
syntax: "proto3"
message_type { name: "Example" field { name: "features" number: 1 type: TYPE_MESSAGE type_name: ".Features" } }
message_type {
  name: "Features"
  field { name: "entries" number: 1 type: TYPE_MESSAGE type_name: ".Entry" label: LABEL_REPEATED }
}
message_type {
  name: "Entry"
  field { name: "name" number: 1 type: TYPE_STRING }
  field { name: "feature" number: 2 type: TYPE_MESSAGE type_name: ".Feature" }
}
message_type {
  name: "Feature"
  oneof_decl { name: "kind" }
  field { name: "bytes" number: 1 type: TYPE_MESSAGE type_name: ".Bytes" oneof_index: 0 }
  field { name: "float32" number: 2 type: TYPE_MESSAGE type_name: ".Floats" oneof_index: 0 }
  field { name: "int64" number: 3 type: TYPE_MESSAGE type_name: ".Integers" oneof_index: 0 }
}
message_type { name: "Bytes" field { name: "values" number: 1 type: TYPE_BYTES label: LABEL_REPEATED } }
message_type { name: "Floats" field { name: "values" number: 1 type: TYPE_FLOAT label: LABEL_REPEATED } }
message_type { name: "Integers" field { name: "values" number: 1 type: TYPE_INT64 label: LABEL_REPEATED } }
"""
_Example = message_factory.GetMessages([text_format.Parse(_SCHEMA, descriptor_pb2.FileDescriptorProto())])["Example"]
"""`tf.train.Example`; the kinds of a feature are named by their dtypes."""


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
        raise FileNotFoundError(
            f"read_sqlite({str(path)!r}): there is no such file. Give the path of an SQLite database of TensorFlow "
            "Federated or FedJAX."
        )
    newest = path.with_name(f"{path.name}-wal")
    if newest.exists() and newest.stat().st_size:
        raise ValueError(
            f"{path}: its newest rows are still in {newest.name}; close the program that writes it, or run: "
            f"sqlite3 '{path}' 'PRAGMA journal_mode=DELETE'"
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
                    raise ValueError(
                        f"{path}: split={split!r} does not apply, because FedJAX keeps each split in a file of its "
                        "own. Leave out split=, and give the file of that split."
                    )
                return join(path, _fedjax_clients(path, connection, size, features))
            if "examples" in tables:
                return join(path, _tff_clients(path, connection, size, split, features, shapes or {}))
        except (sqlite3.Error, UnicodeDecodeError) as error:
            what = "it" if database == path else "its decompressed content"
            raise ValueError(
                f"{path}: SQLite cannot read {what} ({error}). The file is damaged or has another format, so download "
                "or export it again."
            ) from error
    raise ValueError(
        f"{path}: the database has neither a table `examples` (TensorFlow Federated) nor `federated_data` (FedJAX), "
        f"only the tables {sorted(tables)}. Give a database in one of these two formats."
    )


def _held(path: Path, rows: Iterator[tuple], most: int) -> Iterator[tuple]:
    """Yields the rows, and raises a `ValueError` once they exceed the `most` bytes that the file can hold."""
    for row in rows:
        most -= 1 + sum(len(value) for value in row if isinstance(value, str | bytes))
        if most < 0:
            raise ValueError(
                f"{path}: its rows add up to more than the file can hold, so the database is damaged. Download or "
                "export it again."
            )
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
    query = "SELECT client_id, serialized_example_proto FROM examples"
    if split is None:
        rows = connection.execute("SELECT DISTINCT split_name FROM examples")
        splits = [str(name) for (name,) in _held(path, rows, size)]
        if len(splits) > 1:
            raise ValueError(f"{path}: the database contains the splits {sorted(splits)}; name one with split=.")
        rows = connection.execute(query)
    else:
        rows = connection.execute(f"{query} WHERE split_name = ?", [split])
    clients: dict[str, list[bytes]] = {}
    for name, record in _held(path, rows, size):
        if not isinstance(record, bytes):
            raise ValueError(
                f"{path}: client {name!r} has a record of {type(record).__name__}, but records must be bytes. Store "
                "each example as a serialized tf.train.Example."
            )
        clients.setdefault(_name(name), []).append(record)
    if not clients and split is None:
        raise ValueError(f"{path}: the database has no examples. Give a database that is not empty.")
    if not clients:
        raise ValueError(
            f"{path}: split={split!r} has no examples. Give a split that occurs in the column split_name of the table "
            "`examples`."
        )
    for name in sorted(clients):
        where = f"{path}: client {name!r}"
        try:
            examples = [_parse_example(record) for record in clients.pop(name)]  # keeps one copy of the data
        except message.DecodeError as error:
            raise ValueError(
                f"{where}: a record is cut short, damaged or not a tf.train.Example ({error}). Download or export the "
                "database again."
            ) from error
        keys = select(where, examples[0], wanted)
        yield name, {key: _stack(f"{where}: {key}", [e.get(key) for e in examples], shapes.get(key)) for key in keys}


def _stack(where: str, rows: list[Any], shape: tuple[int, ...] | None) -> Any:
    """Stacks the flat lists of one feature, one per example, to [E, *shape]."""
    lengths = {-1 if row is None else len(row) for row in rows}
    if len(lengths) > 1 or -1 in lengths:
        raise ValueError(
            f"{where}: the examples have different numbers of values in this feature, so they cannot be stacked. List "
            "only the other features in features=."
        )
    shape = shape if shape is not None else (() if lengths == {1} else (lengths.pop(),))
    try:
        if isinstance(rows[0], list):
            return np.array(rows, object).reshape(len(rows), *shape)
        return np.stack(rows).reshape(len(rows), *shape)
    except ValueError as error:
        raise ValueError(
            f"{where}: this feature cannot be reshaped to {shape} ({error}). Pass the correct shapes=, with the shape "
            "of one example."
        ) from error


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
            raise ValueError(
                f"{where}: its data are not zlib-compressed msgpack, as FedJAX writes them ({error}). Download or "
                "export the database again."
            ) from error
        if not isinstance(content, dict):
            raise ValueError(
                f"{where}: its data are of type {type(content).__name__}, not named arrays. Export the database again "
                "with a dict of arrays for each client."
            )
        features = {key: _restored(where, content[key]) for key in select(where, content, wanted)}
        if any(len(leaf) != count for leaf in features.values()):
            raise ValueError(
                f"{where}: this client is said to have {count} examples (in num_examples), but its arrays have a "
                "different number of rows. Download or export the database again."
            )
        yield name, features


def _restored(where: str, value: Any) -> np.ndarray:
    """Returns an array that flax restored, or decodes FedJAX's arrays of byte strings, which flax does not know."""
    if getattr(value, "code", None) == _NDARRAY_OF_BYTES:
        try:
            # The payload is plain msgpack of (shape, words), which flax's reader takes too.
            shape, words = flax.serialization.msgpack_restore(value.data)
            value = np.array(words, object).reshape(shape)
        except Exception as error:
            raise ValueError(
                f"{where}: an array of byte strings is damaged ({error}). Download or export the database again."
            ) from error
    if not isinstance(value, np.ndarray) or value.ndim == 0:
        raise ValueError(
            f"{where}: a feature is of type {type(value).__name__}, not an array of examples. List only the other "
            "features in features=."
        )
    return value


def _parse_example(record: bytes) -> dict[str, np.ndarray | list[bytes]]:
    """Parses one serialized `tf.train.Example`: for each feature float32 [n], int64 [n], or n byte strings.

    >>> _parse_example(bytes.fromhex("0a0c 0a0a 0a0179 1205 1a03 0a0105"))
    {'y': array([5])}
    """
    features: dict[str, np.ndarray | list[bytes]] = {}
    for entry in _Example.FromString(record).features.entries:
        kind = entry.feature.WhichOneof("kind") or "bytes"
        values = getattr(entry.feature, kind).values
        features[entry.name] = list(values) if kind == "bytes" else np.array(values, kind)
    if not features:  # protobuf skips fields of another type, so another kind of record looks empty
        raise message.DecodeError("it has no features")
    return features
