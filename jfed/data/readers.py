"""Readers of single data sets: IDX files and Hugging Face `datasets`.

A reader returns numpy arrays with the values of the file. Files are not trusted: the sizes that a file
declares are checked against its length before memory is allocated. `jfed.data.federated` reads formats
that name their clients.

Source: the IDX format, LeCun, Cortes and Burges, "The MNIST database".

Notation: E examples.
"""

import io
import math
import os
import sys
from collections.abc import Sequence
from typing import Any

import numpy as np

from jfed._base import _validate
from jfed._storage import _files
from jfed._training import _labels
from jfed.core import Population
from jfed.data import _hugging_face
from jfed.data._checks import as_array
from jfed.data._columns import MOST_EXPANSION, column
from jfed.data.population import by_owner

_IDX_TYPES = {0x08: ">u1", 0x09: ">i1", 0x0B: ">i2", 0x0C: ">i4", 0x0D: ">f4", 0x0E: ">f8"}


def read_idx(path: str | os.PathLike) -> np.ndarray:
    """Reads an IDX file, compressed or not, as MNIST, Fashion-MNIST, EMNIST and QMNIST have them.

    gzip, bzip2 and xz are recognised by their first bytes, not by the name.

    Returns:
      The array, in the machine's byte order; images are uint8 [E, rows, columns], labels uint8 [E]. Divide images
      by 255 before training: models do not rescale them.

    Raises:
      FileNotFoundError: if there is no such file.
      ValueError: if the file is not IDX, is cut short, damaged, or has bytes left over.

    >>> import pathlib, tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     path = pathlib.Path(folder, "labels-idx1-ubyte")
    ...     _ = path.write_bytes(bytes([0, 0, 8, 1, 0, 0, 0, 3, 7, 2, 1]))
    ...     print(read_idx(path))
    [7 2 1]
    """
    path = _files.located(path)
    with _files.opened(path) as file:
        most = path.stat().st_size * (1 if isinstance(file, io.BufferedReader) else MOST_EXPANSION)
        head = file.read(4)
        if len(head) < 4 or head[:2] != b"\0\0" or head[2] not in _IDX_TYPES or not 1 <= head[3] <= 8:
            raise ValueError(
                f"{path}: this is not an IDX file (its first bytes are {head.hex(' ') or 'missing'}). Give a file in "
                "MNIST's format, such as train-images-idx3-ubyte.gz."
            )
        dims = file.read(4 * head[3])
        if len(dims) < 4 * head[3]:
            raise ValueError(f"{path}: the file ends inside its header, so it is truncated. Download the file again.")
        shape = tuple(int(n) for n in np.frombuffer(dims, ">u4"))
        dtype = np.dtype(_IDX_TYPES[head[2]])
        want = math.prod(shape) * dtype.itemsize
        if want > most:
            raise ValueError(
                f"{path}: its header declares the shape {list(shape)}, which needs {want} bytes, more than the file "
                "can hold. The file is truncated or damaged, so download it again."
            )
        if want == 0 and math.prod(filter(None, shape)) * dtype.itemsize > sys.maxsize:
            raise ValueError(
                f"{path}: its header declares the shape {list(shape)}, which is empty but has impossibly large "
                "dimensions. The file is damaged, so download it again."
            )
        data = file.read(want)
        if len(data) < want:
            raise ValueError(
                f"{path}: the shape {list(shape)} needs {want} bytes, but {len(data)} follow the header. The file "
                "is truncated, so download it again."
            )
        if file.read(1):
            raise ValueError(
                f"{path}: the file has bytes left over after the array of shape {list(shape)} that its header "
                "declares. The file is damaged, so download it again."
            )
    return np.frombuffer(data, dtype).reshape(shape).astype(dtype.newbyteorder("="))


def from_hugging_face(
    dataset: Any, *, client: str | None = None, columns: Sequence[str] | None = None
) -> dict[str, np.ndarray] | tuple[Population, list[str]]:
    """Converts a loaded Hugging Face `datasets.Dataset` to arrays or to a population.

    Any object with the interface of a data set works (`column_names`, `with_format`, indexing by a column), so the
    package `datasets` is not imported here. All images must have the same size and number of channels.

    `dataset` is one split, of E rows. Its `columns`, by default all but `client`, become a dict of arrays [E, ...]:
    float32, integers of at most 32 bits, text as uint8 bytes. If `client` names a column of ids, numbers or text, the
    result is `(population, names)`, the ids in sorted order; `align` the training and the test part.

    The columns of a data set with a transform are those that it yields. Each row is transformed once.
    """
    names = getattr(dataset, "column_names", None)
    if not isinstance(names, list | tuple) or not hasattr(dataset, "with_format"):
        raise ValueError(
            f"from_hugging_face({type(dataset).__name__}): it needs one split of a Hugging Face data set that is not "
            "streamed. Give a Dataset, as in load_dataset(...)['train'], and leave out streaming=True."
        )
    has_transform = _hugging_face.has_transform(dataset)
    names = list(dataset[:1]) if has_transform else names
    columns = [name for name in names if name != client] if columns is None else _validate.listed(columns)
    for name in [*columns, *([] if client is None else [client])]:
        if name not in names:
            raise ValueError(f"from_hugging_face: there is no column {name!r}. Choose among the columns {list(names)}.")
    if not columns:
        raise ValueError(
            "from_hugging_face(columns=[]): no column is selected. Give at least one column besides the client column "
            "in columns=."
        )
    wanted = [*columns, *([] if client is None else [client])]
    arrays = _hugging_face.transformed(dataset, wanted) if has_transform else dataset.with_format("numpy")
    # A newer `datasets` returns a lazy column, which a slice converts to an array.
    examples = {name: column(f"from_hugging_face: column {name!r}", arrays[name][:]) for name in columns}
    if client is None:
        return examples
    who = as_array(f"from_hugging_face: column {client!r}", arrays[client][:])
    if who.ndim != 1:
        raise ValueError(
            f"from_hugging_face(client={client!r}): this column has a list in each row, but a client id is one number "
            "or text. Give another column as client=."
        )
    if who.dtype == object or _labels.gaps(who).any():
        raise ValueError(
            f"from_hugging_face(client={client!r}): some rows have no id (a number or a text) in this column. Remove "
            "these rows with dataset.filter, or give another column as client=."
        )
    ids, owner = np.unique(who, return_inverse=True)
    return by_owner(examples, owner.astype(np.int32)), [str(name) for name in _labels.ids("from_hugging_face", ids)]
