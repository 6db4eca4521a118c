"""Readers of federated data sets in LEAF's JSON and in the HDF5 of TensorFlow Federated.

Each reader returns `(population, names)`: all clients' examples end to end, and the clients' names in the
same order. In every format, features become float32, integers of at most 32 bits, or, for text, the
bytes of its UTF-8 form (uint8, padded with zeros to the longest in the file). Clients without
examples are left out; `jfed.data.align` gives the training and the test part the same clients.
`jfed.data.sqlite` reads the SQLite databases of TensorFlow Federated and FedJAX.

Sources: LEAF, Caldas et al. 2018, arXiv:1812.01097; `HDF5ClientData` of TensorFlow Federated.

Notation: E examples.
"""

import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax.numpy as jnp
import numpy as np

from jfed._storage import _files
from jfed.core import Population
from jfed.data._columns import MOST_EXPANSION, column, join, select
from jfed.data._tables import _limits

_LEAF_FILE = re.compile(r"[^.].*\.json(\.(gz|bz2|xz))?", re.I)  # macOS leaves "._name.json" on other disks


def read_leaf(path: str | os.PathLike) -> tuple[Population, list[str]]:
    """Reads a federated data set in LEAF's JSON format, from one file or from all of a folder.

    Args:
      path: a file of `{"users": [...], "num_samples": [...], "user_data": {user: {"x": ..., "y": ...}}}`,
        or a folder of such files that share no user, compressed or not. Train and test are two folders; read each, and
        `align` them. `num_samples` is not used: LEAF's own test parts count samples that were dropped.

    Returns:
      `(population, names)` with leaves `x` and `y` [E, ...], users with samples in the order listed. If all `y` are
      whole numbers, written as 1, 1.0 or "1", they become int32, as classes must be. Other values stay unchanged:

      | set | `x` |
      |---|---|
      | FEMNIST | white is 1 and ink 0, the inverse of `emnist` |
      | CelebA | the bytes of file names; load the images yourself |

    Raises:
      FileNotFoundError: if there is no such file, or no JSON in the folder.
      ValueError: if a file is not LEAF's JSON, a user has more or fewer `x` than `y`, or the set is LEAF's Reddit.

    >>> import json, tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     path = Path(folder, "data.json")
    ...     user = {"x": [[0.5], [1.5]], "y": [1, 0]}
    ...     _ = path.write_text(json.dumps({"users": ["ann"], "num_samples": [2], "user_data": {"ann": user}}))
    ...     population, names = read_leaf(path)
    >>> print(names, population.size, population.examples["y"])
    ['ann'] [2] [1 0]
    """
    path = _files.located(path)
    files = [path]
    if path.is_dir():
        found = {file for file in path.iterdir() if _LEAF_FILE.fullmatch(file.name)}
        files = sorted(file for file in found if file.with_suffix("") not in found)  # "a.json.gz" beside "a.json"
    if not files:
        raise FileNotFoundError(
            f"read_leaf({str(path)!r}): the folder contains no .json file. Give the train folder or the test folder of "
            "a LEAF data set."
        )
    clients: dict[str, Mapping[str, Any]] = {}
    for file in files:
        for user, features in _leaf_users(file):
            if user in clients:
                raise ValueError(
                    f"{file}: user {user!r} occurs twice. Remove duplicate files from the folder, and read the train "
                    "and test files with separate calls."
                )
            clients[user] = features
    population, names = join(path, clients.items())
    x, y = (np.asarray(population.examples[key]) for key in ("x", "y"))
    if _quoted_numbers(x) is not None:
        raise ValueError(
            f"{path}: `x` holds numbers written as text. Write the numbers without quotes in the JSON file."
        )
    if (quoted := _quoted_numbers(y)) is not None:
        is_whole = np.all(quoted == np.round(quoted)) and np.abs(quoted).max() < 2**53
        y = column(f"{path}: y", quoted.astype(np.int64) if is_whole else quoted)
    if y.ndim == 1 and y.dtype.kind == "f" and np.all(y == np.round(y)) and np.abs(y).max() < 2**24:
        y = y.astype(np.int32)
    population.examples["y"] = jnp.asarray(y)
    return population, names


def _quoted_numbers(values: np.ndarray) -> np.ndarray | None:
    """The numbers [...] that texts [..., longest] hold; None unless all do. JSON's own numbers are never uint8."""
    characters = np.frombuffer(b"\0+-.0123456789Ee", np.uint8)
    if values.dtype != np.uint8 or values.ndim < 2 or not np.isin(values, characters).all():
        return None
    try:
        return np.ascontiguousarray(values).view(f"S{values.shape[-1]}")[..., 0].astype(float)
    except ValueError:
        return None


def _leaf_users(file: Path) -> Iterator[tuple[str, Mapping[str, Any]]]:
    _limits.check_compressed_json(file)
    content = _files.read_json(file)
    content = content if isinstance(content, dict) else {}
    users, counts, data = content.get("users"), content.get("num_samples"), content.get("user_data")
    if not (isinstance(users, list) and isinstance(counts, list) and isinstance(data, dict)):
        raise ValueError(
            f"{file}: the file is not LEAF's JSON format. It must contain the lists `users` and `num_samples` and the "
            "dict `user_data`."
        )
    if len(users) != len(counts):
        raise ValueError(
            f"{file}: the file lists {len(users)} users but {len(counts)} entries in `num_samples`. Give `num_samples` "
            "one entry for each user."
        )
    for user in users:
        user = str(user)  # Python writes numbers as they are in a list, and as text where they name an entry
        features = data.get(user)
        if not isinstance(features, dict) or not all(isinstance(features.get(key), list) for key in ("x", "y")):
            raise ValueError(
                f"{file}: user {user!r} has no lists `x` and `y` in `user_data`. Add both lists there, under the same "
                "user name as in `users`."
            )
        if len(features["x"]) != len(features["y"]):
            raise ValueError(
                f"{file}: user {user!r} has {len(features['x'])} `x` but {len(features['y'])} `y` entries. Correct the "
                "file so that each input has one label."
            )
        if any(isinstance(y, dict) for y in features["y"][:1]):
            raise ValueError(
                f"{file}: user {user!r} has dicts for `y`, as in LEAF's Reddit, which read_leaf cannot read. Load the "
                "JSON yourself, cut the token lists into arrays of one length, and pass these to data.from_clients."
            )
        yield user, {"x": features["x"], "y": features["y"]}


def read_h5(path: str | os.PathLike, *, features: Sequence[str] | None = None) -> tuple[Population, list[str]]:
    """Reads a federated data set in the HDF5 format of TensorFlow Federated.

    The file has a group `examples` with one group per client, and in it one dataset per feature; it may be
    compressed. By default all `features` are read. Values stay unchanged: in FEMNIST white is 1 and ink 0, the inverse
    of `emnist`.

    Returns:
      `(population, names)`, clients with examples in sorted order; `align` the training and the test part.

    Raises:
      ImportError: if h5py is not installed.
      FileNotFoundError: if there is no such file.
      ValueError: if the file is not TFF's HDF5, is damaged, or points at other files.
    """
    return h5_clients(_files.located(path), features, list, dict)


def h5_clients(
    path: Path,
    features: Sequence[str] | None,
    choose: Callable[[list[str]], list[str]],
    convert: Callable[[dict[str, np.ndarray]], Mapping[str, Any]],
) -> tuple[Population, list[str]]:
    """Reads some clients of an HDF5 file, and converts each at once, so that the whole file is never in memory.

    Args:
      path: the file, as for `read_h5`.
      features: those to read; None reads all.
      choose: selects the clients to read from the sorted names of all.
      convert: makes a client's examples of its features.

    Returns:
      `(population, names)`.
    """
    try:
        import h5py
    except ImportError as error:
        raise ImportError('read_h5 needs h5py; install it with: pip install "jfed[h5]"') from error
    if not path.is_file():
        raise FileNotFoundError(
            f"read_h5({str(path)!r}): there is no such file. Give the path of an HDF5 file of TensorFlow Federated."
        )

    def member(group: Any, name: str, kind: type) -> Any:
        # An external link would open whatever file it names.
        if not isinstance(group.get(name, getlink=True), h5py.HardLink) or not isinstance(group[name], kind):
            raise ValueError(
                f"{path}: {group.name}/{name} is not a {kind.__name__.lower()} of this file, and links are not "
                "followed. Store each client as a group in `examples`, with one dataset for each feature."
            )
        return group[name]

    def read(dataset: Any) -> np.ndarray:
        if dataset.external or dataset.is_virtual:
            raise ValueError(
                f"{path}: {dataset.name} keeps its data in another file, which jfed does not open for safety. Copy the "
                "data into this HDF5 file."
            )
        nonlocal left  # bytes that all datasets together may still take: several may share stored data
        left -= left + 1 if dataset.size is None else dataset.nbytes
        if left < 0:
            raise ValueError(
                f"{path}: {dataset.name} declares a size that is more than the file can hold, so the file is probably "
                "damaged. Download or export the file again."
            )
        return dataset[()]

    def clients(file: Any) -> Iterator[tuple[str, Mapping[str, Any]]]:
        if "examples" not in file:
            raise ValueError(
                f"{path}: the file has no group `examples`, so it is not in the HDF5 format of TensorFlow Federated. "
                "Give a file with one group for each client in `examples`."
            )
        examples = member(file, "examples", h5py.Group)
        for name in choose(sorted(examples)):
            group = member(examples, name, h5py.Group)
            keys = select(f"{path}: client {name!r}", dict.fromkeys(group), features)
            yield name, convert({key: read(member(group, key, h5py.Dataset)) for key in keys})

    with _files.unpacked(path) as plain:
        left = plain.stat().st_size * MOST_EXPANSION
        try:
            with h5py.File(plain, "r") as file:
                return join(path, clients(file))
        except (OSError, RuntimeError, KeyError) as error:
            raise ValueError(
                f"{path}: HDF5 cannot read it ({error}). The file is damaged or has another format, so download or "
                "export it again."
            ) from error
