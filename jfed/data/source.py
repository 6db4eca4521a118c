"""Populations that stay in host memory, in files or behind a loader function.

A `Source` knows how many rows each client has, and loads the rows of one client at a time. With it,
`jfed.run.stream` trains on more clients than fit on the device, or on the host.

Notation: N clients, E examples.
"""

import contextlib
import dataclasses
import json
import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import messages
from jfed._storage import _files, _formats
from jfed.core import Tree
from jfed.data._checks import MOST_ROWS, native, row_of, rows_like, sizes, stored, unmasked

_MANIFEST = "manifest.json"


class Source(NamedTuple):
    """A population whose examples are not on the device.

    Attributes:
      size: [N] int32, number of rows of each client.
      row: of jax.ShapeDtypeStruct: one row of each leaf that `load` returns.
      load: client -> its examples, leaves [size[i], ...], numpy.
    """

    size: np.ndarray
    row: Tree
    load: Callable[[int], Tree]

    @property
    def read(self) -> Callable | None:
        """Rows -> those examples, where rows count through all clients; None if only `load` can read."""
        return self.load.read if isinstance(self.load, _WithRows) else None


@dataclasses.dataclass(frozen=True)
class _WithRows:
    """A `load` that can also read single rows."""

    load: Callable[[int], Tree]
    read: Callable

    def __call__(self, client: int) -> Tree:
        return self.load(client)


@messages.passes_doubts_on
def on_host(examples: Tree, size: Any) -> Source:
    """Makes a source from arrays in client order, in host memory or memory-mapped, without a copy.

    Unlike `population`, it does not check values: a client with an infinity is dropped in training. Rows of another
    byte order are converted when they are loaded.

    `examples` is a tree of numpy arrays or `np.memmap`s [E, ...], client 0's rows first. `size`, [N] integers that sum
    to E, counts the rows of each client; 0 is allowed.

    >>> source = on_host({"y": np.arange(5)}, [2, 3])
    >>> source.load(1)["y"].tolist()
    [2, 3, 4]
    """
    size = _sizes("on_host", size)
    leaves = [(name, unmasked(f"on_host(examples): leaf {name}", leaf)) for name, leaf in stored("on_host", examples)]
    end = np.cumsum(size, dtype=np.int64)
    for name, leaf in leaves or [("examples", np.zeros(()))]:
        if leaf.shape[:1] != (end[-1],):
            raise ValueError(
                f"on_host(size): sizes sum to {end[-1]} but leaf {name} has shape {list(leaf.shape)}. Give sizes that "
                "sum to the number of rows (the first axis) of every array."
            )
    structure = jax.tree.structure(examples)

    def load(i: int) -> Tree:
        return jax.tree.unflatten(structure, [native(leaf[end[i] - size[i] : end[i]]) for _, leaf in leaves])

    return Source(size, row_of("on_host", jax.tree.unflatten(structure, [leaf for _, leaf in leaves])), load)


def from_loader(size: Any, load: Callable[[int], Tree]) -> Source:
    """Makes a source from a function that loads the examples of one client.

    `size`, [N] integers, counts the rows of each client; some may be 0, but not all. The first client that has rows is
    loaded at once, to find the shapes and dtypes of a row.

    `load(i)` returns a tree of numpy arrays [size[i], ...]. It is called from another thread, one call at a time, and
    never for a client without rows. Its errors reach the caller of the run unchanged, with a note that names the
    client.

    >>> source = from_loader([1, 3], lambda i: {"x": np.full((2 * i + 1, 4), i)})
    >>> print(source.row["x"].shape)
    (4,)
    """
    size = _sizes("from_loader", size)
    if not size.any():
        raise ValueError(
            "from_loader(size): no client has rows. Give at least one client a size above 0, because jfed loads one "
            "client to find the shapes and dtypes."
        )
    i = int(np.argmax(size > 0))
    tree = _loaded(load, i)
    row = row_of(f"from_loader(client {i})", tree)
    check_rows(f"from_loader(client {i})", tree, row, int(size[i]))
    return Source(size, row, load)


def save_memory_mapped(folder: str | os.PathLike, clients: Iterable[Tree]) -> Source:
    """Writes clients one after another to files that `memory_mapped` opens, with one client in memory at a time.

    `folder` must be empty, and is created if it does not exist. `clients` may be a generator. Each is a numpy array
    [n_i, ...] or a dict of them, nested or not; clients differ only in n_i.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     source = save_memory_mapped(folder, ({"y": np.full(n, n)} for n in (2, 3)))
    ...     print(source.size, source.load(1)["y"])
    [2 3] [3 3 3]
    """
    folder = _files.located(folder)
    folder.mkdir(parents=True, exist_ok=True)
    if held := sorted(name for name in os.listdir(folder) if not name.startswith(".")):  # the system's, as .DS_Store
        raise ValueError(
            f"save_memory_mapped({folder}): the folder holds {held[0]}; choose an empty or a new folder, so that no "
            "file is overwritten."
        )
    size: list[int] = []
    row = None
    with contextlib.ExitStack() as stack:
        for i, tree in enumerate(clients):
            where = f"save_memory_mapped(client {i})"
            if row is None:
                row = row_of(where, tree)
                entries = _entries(row)
                files = [stack.enter_context(open(folder / f"leaf_{k}.npy", "wb+")) for k in range(len(entries))]
                _write_headers(files, row, 0)  # numpy leaves room in a header for any length
            leaves = rows_like(where, tree, row)
            size.append(len(leaves[0]))
            for file, leaf in zip(files, leaves, strict=True):
                file.write(leaf.tobytes())
        if row is None:
            raise ValueError(
                "save_memory_mapped(clients): there must be a client, but `clients` is empty. Pass the examples of "
                "each client, such as [{'x': x, 'y': y}, ...]."
            )
        _write_headers(files, row, sum(size))
    np.save(folder / "size.npy", _sizes("save_memory_mapped", size))
    # Written last and by a rename: a folder that has a manifest is complete.
    _files.write(
        folder / _MANIFEST, json.dumps({"format": _formats.EXAMPLES, "rows": sum(size), "leaves": entries}, indent=2)
    )
    return memory_mapped(folder)


def memory_mapped(folder: str | os.PathLike) -> Source:
    """Opens the files of `save_memory_mapped` as a source; rows are read when they are needed.

    Raises:
      ValueError: if the folder holds no such files, is incomplete, or a file is damaged.
    """
    folder = _files.located(folder)
    cure = "Give a folder that save_memory_mapped has written, or save the clients again in a new folder."
    try:
        manifest = _files.read_json(folder / _MANIFEST)
        if manifest["format"] != _formats.EXAMPLES:
            raise ValueError(
                f"its format is {manifest['format']}, but this version of jfed reads format {_formats.EXAMPLES}"
            )
        size = np.load(folder / "size.npy")
        if int(size.sum()) != manifest["rows"]:
            raise ValueError(f"size.npy sums to {size.sum()}, but the manifest has {manifest['rows']} rows")
        examples: Any = {}
        for k, entry in enumerate(manifest["leaves"]):
            leaf, shape = np.load(folder / f"leaf_{k}.npy", mmap_mode="r"), [manifest["rows"], *entry["row"]]
            if leaf.dtype != _stored(np.dtype(entry["dtype"])) or list(leaf.shape) != shape:
                raise ValueError(
                    f"leaf_{k}.npy holds {leaf.dtype}{list(leaf.shape)}, but the manifest has {entry['dtype']}{shape}"
                )
            leaf = leaf.view(np.dtype(entry["dtype"]))
            if not entry["path"]:
                examples = leaf
                continue
            inner = examples
            for name in entry["path"][:-1]:
                inner = inner.setdefault(name, {})
            inner[entry["path"][-1]] = leaf
    except (OSError, EOFError, *_files.MISFIT) as error:
        reason = f"{Path(error.filename).name} is missing" if isinstance(error, FileNotFoundError) else error
        raise ValueError(f"memory_mapped({folder}): {str(reason).removesuffix('.')}. {cure}") from error
    return on_host(examples, size)


def check_rows(where: str, tree: Tree, row: Tree, size: int | None = None) -> int:
    """Checks that `tree` holds `size` rows like `row`, and returns their number; errors name `where`.

    Without `size`, any number of rows that all leaves share is accepted.
    """
    return len(rows_like(where, tree, row, size)[0])


def fetch(source: Source, i: int) -> list[np.ndarray]:
    """Loads the leaves of client `i` and checks them against the source's description."""
    return rows_like(f"client {i} of the source", _loaded(source.load, i), source.row, int(source.size[i]))


def _loaded(load: Callable[[int], Tree], i: int) -> Tree:
    try:
        return load(i)
    except Exception as error:
        error.add_note(f"This was raised while loading client {i}.")
        raise


def _sizes(where: str, size: Any) -> np.ndarray:
    size = sizes(where, size, allow_empty=True)
    if size.max() > MOST_ROWS:
        i = int(np.argmax(size))
        raise ValueError(
            f"{where}(size): client {i} has {size[i]} rows, more than int32 can count. Split this client into several "
            "smaller clients."
        )
    return size.astype(np.int32)


def _entries(row: Tree) -> list[dict[str, Any]]:
    """Describes each leaf for the manifest: the dict keys that lead to it, and the shape and dtype of a row."""
    out = []
    for path, one in jax.tree.leaves_with_path(row):
        if not all(isinstance(part, jax.tree_util.DictKey) and isinstance(part.key, str) for part in path):
            raise ValueError(
                f"save_memory_mapped(clients): leaf {jax.tree_util.keystr(path)} is not in a dict under a name, so it "
                "cannot be saved. Give each client as a single array, or as a dict of arrays with string keys."
            )
        out.append({"path": [part.key for part in path], "row": list(one.shape), "dtype": one.dtype.name})
    return out


def _stored(dtype: np.dtype) -> np.dtype:
    """Returns the dtype of a leaf in its file: numpy's format does not know bfloat16 and similar types."""
    return np.dtype(f"u{dtype.itemsize}") if dtype.kind == "V" else dtype


def _write_headers(files: list[Any], row: Tree, rows: int) -> None:
    for file, one in zip(files, jax.tree.leaves(row), strict=True):
        header = np.lib.format.header_data_from_array_1_0(np.empty(0, _stored(one.dtype)))
        file.seek(0)
        np.lib.format.write_array_header_1_0(file, header | {"shape": (rows, *one.shape)})
