"""Finds the parts, clients and rows in data sets of Hugging Face's `datasets` and of Flower's `flwr_datasets`.

Neither package is imported unless a folder of `save_to_disk` is opened.
"""

import copy
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jfed._host import _machine, _torch
from jfed._storage import _files
from jfed.data._tables import _libraries
from jfed.data.download import with_progress

_ROWS_A_READ = 256
_VERTICAL = ("VerticalEvenPartitioner", "VerticalSizePartitioner")
_REREAD = 8  # rows, to notice a random transform

CLIENT = "jfed client"
"""The column of a frame that numbers the data sets of a list."""

Splits = dict[str, Any]
"""By the name of each part its `Dataset`, or a list with the `Dataset` of each client."""


class Partitions(list):
    """The data sets of a partitioner's clients.

    Attributes:
      ids: for each client the value of the column that has made it, if there is one.
    """

    ids: Any = None


def is_source(value: Any) -> bool:
    """Whether a value is a `Dataset`, a list of them, a dict of either, a partitioner or a `FederatedDataset`."""
    if isinstance(value, Mapping):
        return bool(value) and all(map(_is_part, value.values()))
    return _is_part(value) or _is_a(value, "flwr_datasets", "FederatedDataset")


def is_partitioner(value: Any) -> bool:
    """Whether a value is a partitioner of flwr-datasets."""
    return _is_a(value, "flwr_datasets.partitioner", "Partitioner")


def is_saved(path: Path) -> bool:
    """Whether a folder was written by `save_to_disk`."""
    is_dataset = (path / "state.json").is_file() and (path / "dataset_info.json").is_file()
    return is_dataset or (path / "dataset_dict.json").is_file()


def opened(path: Path) -> Any:
    """The `Dataset` or `DatasetDict` in a folder of `save_to_disk`."""
    datasets = _machine.optional("datasets", "datasets")
    try:
        return datasets.load_from_disk(str(_files.located(path)))
    except Exception as error:  # Arrow and JSON raise their own kinds
        raise ValueError(
            f"{path}: the Hugging Face package `datasets` cannot load this folder ({error}). Save the data set again "
            "with save_to_disk."
        ) from error


def splits(source: Any) -> Splits:
    """The parts of a value for which `is_source` holds; a single one is "train"."""
    if isinstance(source, Mapping):
        return {str(name): _part(one) for name, one in source.items()}
    if _is_part(source):
        return {"train": _part(source)}
    parts = {name: _part(partitioner) for name, partitioner in source.partitioners.items()}
    try:
        return {"test": source.load_split("test")} | parts
    except ValueError:  # it has no list of its splits
        return parts


def datasets_in(parts: Splits) -> list[Any]:
    """All data sets, whatever their part and client."""
    return [one for part in parts.values() for one in (part if isinstance(part, list) else [part])]


def partitioned(partitioner: Any, dataset: Any) -> list[Any]:
    """The clients that a partitioner makes of a data set. The partitioner stays as it is."""
    if not partitioner.is_dataset_assigned():
        partitioner = copy.deepcopy(partitioner)
        partitioner.dataset = dataset
    elif len(partitioner.dataset) != len(dataset):
        raise ValueError(
            f"compare(partition): the partitioner already has a data set of {len(partitioner.dataset):,} rows, but the "
            f"training set has {len(dataset):,}. Pass the partitioner itself as the training data, or use a new "
            "partitioner without a data set."
        )
    return _part(partitioner)


def rows_by_client(partitioner: Any, columns: Mapping[str, np.ndarray]) -> list[np.ndarray]:
    """The rows that a partitioner without a data set gives to each client, by these columns of one value a row."""
    if partitioner.is_dataset_assigned():
        raise ValueError(
            "compare(partition): the partitioner already has a data set of its own. Pass the partitioner itself as the "
            "training data, or use a new partitioner without a data set."
        )
    count = len(next(iter(columns.values())))
    dataset = sys.modules["datasets"].Dataset.from_dict({**columns, "jfed row": np.arange(count)})
    return [np.asarray(client["jfed row"][:], np.int64) for client in partitioned(partitioner, dataset)]


def has_transform(dataset: Any) -> bool:
    """Whether `with_transform` or `set_transform` has given a data set a function."""
    return getattr(dataset, "format", {}).get("type") == "custom"


def columns_of(dataset: Any, feature: str) -> list[str]:
    """The names of the columns with a feature, such as "Image" or "ClassLabel"."""
    return [name for name, one in dataset.features.items() if _is_a(one, "datasets", feature)]


def is_table(value: Any) -> bool:
    """Whether a value is a `Dataset` without a transform, in which each cell is one number or text."""
    if not _is_a(value, "datasets", "Dataset") or has_transform(value):
        return False
    return {*columns_of(value, "Value"), *columns_of(value, "ClassLabel")} == {*value.column_names}


def frame_of(part: Any) -> Any:
    """A `pandas.DataFrame` in which each `ClassLabel` is a `Categorical`; for a list, with the column `CLIENT`."""
    import pandas  # which `datasets` requires

    if isinstance(part, list):
        frames = [frame_of(one).assign(**{CLIENT: client}) for client, one in enumerate(part)]
        return pandas.concat(frames, ignore_index=True)
    frame = part.to_pandas()
    for name in columns_of(part, "ClassLabel"):
        frame[name] = _libraries.with_names(frame[name], part.features[name].names)
    return frame


def transformed(dataset: Any, columns: Sequence[str] | None = None) -> dict[str, list[Any]]:
    """Reads the rows that a transform yields, with arrays for tensors and images; by default all their columns."""
    rows: dict[str, list[Any]] = {}
    starts = range(0, len(dataset), _ROWS_A_READ)
    with _torch.generators_seeded(0):  # so that a resumed run has the same examples
        for start in with_progress(starts, len(starts), "batches transformed"):
            for name, values in _batch(dataset, start, start + _ROWS_A_READ, columns).items():
                rows.setdefault(name, []).extend(values)
        first, again = (_batch(dataset, 0, _REREAD, columns) for _ in range(2))
    pairs = (pair for name in first for pair in zip(first[name], again[name], strict=True))
    if any(np.asarray(a).tobytes() != np.asarray(b).tobytes() for a, b in pairs):
        raise ValueError(
            "from_hugging_face: the data set's transform is random, but would be applied only once for all "
            "epochs. Remove its random steps and pass `augment` to local.sgd or compare, such as "
            "data.augment.crop_flip(), or fix one draw with Dataset.map."
        )
    return rows


def _batch(dataset: Any, start: int, stop: int, columns: Sequence[str] | None) -> dict[str, list[Any]]:
    batch = dataset[start:stop]
    names = [name for name in batch if columns is None or name in columns]
    return {name: [x if np.isscalar(x) else _torch.array(x) for x in batch[name]] for name in names}


def _is_part(value: Any) -> bool:
    first = value[0] if type(value) in (list, tuple, Partitions) and value else value
    return _is_a(first, "datasets", "Dataset") or is_partitioner(value)


def _part(value: Any) -> Any:
    if not is_partitioner(value):
        return list(value) if type(value) is tuple else value
    if any(_is_a(value, "flwr_datasets.partitioner", name) for name in _VERTICAL):
        raise ValueError(
            f"{type(value).__name__}: it divides columns, but clients need whole rows. For vertical FL, give compare "
            "the data set itself, the method 'vertical', and each party's columns, as in "
            f"parties={{'bank': ['age'], 'shop': None}}."
        )
    if not value.is_dataset_assigned():
        raise ValueError(
            f"{type(value).__name__}: the partitioner has no data set. Assign one to partitioner.dataset, or give "
            "compare the data set and partition=partitioner."
        )
    partitions = Partitions(value.load_partition(client) for client in range(value.num_partitions))
    partitions.ids = getattr(value, "partition_id_to_natural_id", getattr(value, "partition_id_to_natural_ids", None))
    return partitions


def _is_a(value: Any, module: str, name: str) -> bool:
    return isinstance(value, getattr(sys.modules.get(module), name, ()))
