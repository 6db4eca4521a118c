"""Lists the images in Parquet files, as Hugging Face's `datasets` writes them, and in its loaded data sets.

An image is a struct of `bytes` and `path`. The schema's metadata `huggingface` names the classes of each `ClassLabel`
column, in which -1 is no label. A part is cut into shards such as train-00000-of-00002.parquet.
"""

import contextlib
import functools
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jfed._host import _machine
from jfed._training import _labels
from jfed.data import _classes, _hugging_face
from jfed.data._images import _listing, _pixels, _words
from jfed.data._images._listing import Entry, Listing, Parts
from jfed.data._tables import _libraries, _limits

MOST_CLASSES = 1_000_000

_STORE_IMAGES = "Store the bytes of the image files in a column, or give the folder of the images as the source"
_SHARD = re.compile(r"(?P<part>.+)-(?P<number>\d+)-of-(?P<count>\d+)(-\w+)?")
_ROWS_A_BATCH = 32  # pyarrow cannot hold more than 2 GiB of a nested column in one batch


class Columns(NamedTuple):
    """The names of the columns, where they are known."""

    image: str | None = None
    label: str | None = None
    client: str | None = None


class _Shard(NamedTuple):
    """A file or a loaded data set, without its images."""

    path: Path | str
    pictures: Callable[[], Iterator[_pixels.Picture]]
    labels: list[Any]  # None where there is no label
    classes: list[str]  # of a ClassLabel column
    clients: list[Any]


def files_in(folder: Path) -> list[Path]:
    """Lists the Parquet files with images in a folder and in its subfolders."""
    found = sorted(path for pattern in ("*.parquet", "*/*.parquet", "*/*/*.parquet") for path in folder.glob(pattern))
    visible = [path for path in found if not any(name.startswith(".") for name in path.relative_to(folder).parts)]
    # A folder of image files may have a table beside them.
    return [path for path in visible if path.stem != "metadata" and holds_images(path)]


def listing(source: Path, files: Sequence[Path], columns: Columns, asked: Parts) -> Listing:
    """Lists the images in Parquet files.

    Args:
      source: the file or folder that the user named.
      files: the files with images.
      columns: the columns that the user chose.
      asked: the parts that the user chose.

    Returns:
      Examples in the order of their clients, files and rows.
    """
    paths = {"train": [source]} if source.is_file() else _by_part(source, files, asked)
    return _listed(source, {part: [_shard(path, columns) for path in own] for part, own in paths.items()}, asked)


def listing_of_loaded(source: Path | str, splits: _hugging_face.Splits, columns: Columns, asked: Parts) -> Listing:
    """Lists the images in loaded data sets, as `listing` does in their files; `source` is for messages."""
    shards = {}
    for name, part in splits.items():
        clients = {str(i): one for i, one in enumerate(part)} if isinstance(part, list) else {"": part}
        shards[name] = [_loaded(f"{source}, {name} {i}".rstrip(), one, columns, i) for i, one in clients.items()]
    return _listed(source, shards, asked)


def _listed(source: Path | str, shards: dict[str, list[_Shard]], asked: Parts) -> Listing:
    shards = _with_minus_one(source, shards)
    labelled = {part for part, own in shards.items() if any(y is not None for shard in own for y in shard.labels)}
    if not labelled:
        raise ValueError(
            f"{source}: no image has a label. Name the column of labels with label=, or read a split that has labels."
        )
    entries = [entry for part in sorted(labelled) for shard in shards[part] for entry in _entries(part, shard)]
    unlabelled = {part: sum(len(shard.labels) for shard in shards[part]) for part in shards.keys() - labelled}
    choice = _listing.choose(source, entries, unlabelled, asked)
    train, test, _ = (shards[part] if part else [] for part in choice.names)
    stems = {_part(Path(source), shard.path) for shard in train if isinstance(shard.path, Path)}
    if len(stems) > 1 and (doubtful := _words.maybe_held_out(stems)):
        choice.notes.append(
            _listing.Ambiguity(
                f"{doubtful[0]!r} would be trained on, although its name suggests a test split. If it is the test "
                "split, name the splits with train= and test=; otherwise rename it"
            )
        )
    classes = _fixed_classes(source, train + test)
    if not classes:
        named = [entry._replace(label=_classes.name_of(entry.label[0])) for entry in entries]
        has_words = any(isinstance(entry.label[0], str) for entry in entries)
        return _listing.by_name(source, named, choice, sorted if has_words else _classes.in_order, _listing.in_order)
    number_of_class = {name: number for number, name in enumerate(classes)}

    def label(stored: tuple[Any, list[str]]) -> int:
        value, own_classes = stored
        if value is None:
            return _labels.NO_LABEL
        if own_classes == classes:  # two classes may have one name, as ImageNet's two cranes have
            return value
        return number_of_class.get(own_classes[value] if own_classes else str(value), _labels.NO_LABEL)

    return _listing.numbered(entries, choice, classes, label, _listing.in_order)


def _with_minus_one(source: Path | str, shards: dict[str, list[_Shard]]) -> dict[str, list[_Shard]]:
    """Makes -1 no label, unless the labels of a part show that it is a class."""
    of_parts = [{_classes.name_of(y) for shard in own for y in {*shard.labels}} for own in shards.values()]
    labels = set[str]().union(*of_parts)
    is_binary = _classes.without_none(labels) <= {"-1", "0", "1"}
    if _classes.signed(labels) or (is_binary and any(map(_classes.signed, of_parts))):
        return shards
    if odd := [y for own in shards.values() for shard in own for y in {*shard.labels} if isinstance(y, int) and y < -1]:
        raise ValueError(
            f"{source}: it has the negative label {min(odd)}. Number the classes from 0, and write -100 for an image "
            "without a label."
        )
    if not any(isinstance(y, str) for own in shards.values() for shard in own for y in {*shard.labels}):
        _classes.refuse_minus_one(source, of_parts)
    return {
        part: [shard._replace(labels=[None if y == _labels.PADDING else y for y in shard.labels]) for shard in own]
        for part, own in shards.items()
    }


def _entries(part: str, shard: _Shard) -> Iterator[Entry]:
    """Yields the rows of a file, whose images stay on the disk."""
    for row, value in enumerate(shard.labels):
        picture = _pixels.Picture(f"{shard.path}, row {row}", _pixels.Packed(shard.pictures, row))
        yield Entry(picture, part, shard.clients[row] if shard.clients else "", (value, shard.classes))


def _part(source: Path, path: Path) -> str:
    """The name of a file's folder if that is a part, and else its own name without the number of a shard."""
    if path.parent != source and _words.is_part(path.parent.name):
        return path.parent.name
    shard = _SHARD.fullmatch(path.stem)
    return shard["part"] if shard else re.sub(r"(?<=\D)[-_.]\d+$", "", path.stem)


def _by_part(source: Path, files: Sequence[Path], asked: Parts) -> dict[str, list[Path]]:
    """Groups files by part. If no name is that of a part, all files are the training part."""
    parts: dict[str, list[Path]] = {}
    for path in files:
        parts.setdefault(_part(source, path), []).append(path)
    has_splits = len(parts) > 1 and any(_SHARD.fullmatch(path.stem) for path in files)
    if asked == Parts() and not has_splits and not any(map(_words.is_part, parts)):
        parts = {"train": list(files)}
    for part, paths in parts.items():
        if len(folders := sorted({path.parent for path in paths})) > 1:
            raise ValueError(
                f"{source}: both {folders[0]} and {folders[1]} contain a split {part!r}. Give one of these two folders "
                "as the source."
            )
        shards = [shard for path in paths if (shard := _SHARD.fullmatch(path.stem))]
        numbers = {int(shard["number"]) for shard in shards}
        if any(not int(shard["count"]) == len(shards) == len(numbers) for shard in shards):
            raise ValueError(
                f"{paths[0].parent}: this folder has {len(shards)} shards of {part!r}, but the name {shards[0][0]} "
                f"says that there are {int(shards[0]['count'])}. Download the missing shards and remove old ones, or "
                "give a single file."
            )
    return parts


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[Any]:
    arrow, parquet = _machine.optional("pyarrow", "tables"), _machine.optional("pyarrow.parquet", "tables")
    with open(path, "rb") as file:
        try:
            yield parquet.ParquetFile(file, buffer_size=_limits.BLOCK, pre_buffer=False)  # or it holds whole columns
        except (arrow.ArrowException, OSError) as error:
            raise ValueError(
                f"{path}: this is not a Parquet file, or it is damaged ({error}). Download it again; in a Git clone, "
                "run `git lfs pull`."
            ) from error


def holds_images(path: Path) -> bool:
    """Whether a Parquet file has a column of encoded images."""
    return bool(_image_columns(_schema(path)))


def _schema(path: Path) -> Any:
    with _opened(path) as file:
        return file.schema_arrow


def _image_columns(schema: Any) -> list[str]:
    """The columns of bytes, bare or in a struct."""
    types = _machine.optional("pyarrow", "tables").types

    def holds_bytes(kind: Any) -> bool:
        if types.is_struct(kind):
            return kind.get_field_index("bytes") >= 0
        return types.is_binary(kind) or types.is_large_binary(kind)

    return [field.name for field in schema if holds_bytes(field.type)]


def _column(path: Path | str, schema: Any, option: str, given: str | None, candidates: list[str]) -> str:
    """The column that is given, or else the one that is named like the option, or the only candidate."""
    if given is not None and given not in schema.names:
        raise ValueError(f"{path}: there is no column {option}={given!r}. Give one of the columns {schema.names}.")
    if given is not None:
        return given
    if option in candidates:
        return option
    if len(candidates) != 1:
        problem = (
            f"it is unclear which column contains the {option}s, so give {option}= with one of "
            f"{candidates or schema.names}"
        )
        if option == "image" and not candidates:
            problem = f"none of the columns {schema.names} contains encoded images. {_STORE_IMAGES}"
        raise ValueError(f"{path}: {problem}.")
    return candidates[0]


def _shard(path: Path, columns: Columns) -> _Shard:
    schema = _schema(path)
    names = _libraries.class_names(path, schema)
    image, wanted = _chosen(path, schema, names, columns)
    with _opened(path) as file:
        stored = sum(file.metadata.row_group(i).total_byte_size for i in range(file.num_row_groups))
        if stored > _pixels.MOST_BYTES:
            raise ValueError(
                f"{path}: it unpacks to more than the limit of {_pixels.MOST_BYTES / 2**30:g} GiB. Save a file with "
                "fewer rows."
            )
        _limits.check(path, file.metadata.num_rows, _limits.ROWS, "rows")
        _limits.check_unpacked(path, _limits.TEXTS, 0, file.metadata.num_rows, "save it as several smaller files")
        table = file.read(list(dict.fromkeys(wanted))).to_pydict()
    return _Shard(path, functools.partial(_pictures, path, image), *_labelled(path, table, names, *wanted))


def _loaded(where: str, dataset: Any, columns: Columns, client: str) -> _Shard:
    if _hugging_face.has_transform(dataset):
        raise ValueError(
            f"{where}: this data set has a transform, which read_images does not apply. Read it with "
            "data.from_hugging_face, which applies the transform."
        )
    names = {name: dataset.features[name].names for name in _hugging_face.columns_of(dataset, "ClassLabel")}
    image, wanted = _chosen(where, dataset.data.schema, names, columns)
    arrow = dataset.with_format("arrow")
    table = arrow.select_columns(list(dict.fromkeys(wanted)))[:].to_pydict()

    def pictures() -> Iterator[_pixels.Picture]:
        return _in_batches(where, Path(), arrow.select_columns(image).iter(_ROWS_A_BATCH))

    labels, classes, clients = _labelled(where, table, names, *wanted)
    return _Shard(where, pictures, labels, classes, [client] * len(labels) if client else clients)


def _chosen(path: Path | str, schema: Any, classes: dict[str, list[str]], columns: Columns) -> tuple[str, list[str]]:
    """The column of images; and that of labels, followed by that of clients if one is given."""
    image = _column(path, schema, "image", columns.image, _image_columns(schema))
    if image not in _image_columns(schema):
        fix = f"Give one of the columns {_image_columns(schema)}" if _image_columns(schema) else _STORE_IMAGES
        raise ValueError(f"{path}: the column image={image!r} contains no encoded images. {fix}.")
    candidates = [name for name in schema.names if name in (*classes, "label", "labels") and name != columns.client]
    label = _column(path, schema, "label", columns.label, candidates)
    return image, [label] if columns.client is None else [label, _column(path, schema, "client", columns.client, [])]


def _labelled(
    path: Path | str, table: dict[str, list[Any]], names: dict[str, list[str]], label: str, client: str | None = None
) -> tuple[list[Any], list[str], list[str]]:
    """The labels, the classes and the clients of a shard."""
    classes = names.get(label, [])
    labels = [_label(f"{path}, row {row}", value, classes) for row, value in enumerate(table[label])]
    if client is None:
        return labels, classes, []
    clients = [str(name) for name in _labels.ids(f"{path}: client={client!r}", table[client])]
    known = {str(number): name for number, name in enumerate(names.get(client, []))}
    return labels, classes, [known.get(one, one) for one in clients]


def _label(where: str, value: Any, classes: list[str]) -> int | str | None:
    """A label as a whole number or a text; None if there is none."""
    if _labels.is_gap(value) or value == _labels.NO_LABEL or (classes and value == _labels.PADDING):
        return None
    if isinstance(value, str) and not classes:
        return value
    count = len(classes) or MOST_CLASSES
    if not isinstance(value, int | float) or value % 1 or not (0 if classes else -count) <= value < count:
        raise ValueError(
            f"{where}: the label {value!r:.40} is neither a class name nor a whole number in [0, {count}). Correct the "
            "label (rows count from 0), or give label= with a column that has one class in each row."
        )
    return int(value)


def _fixed_classes(source: Path | str, shards: list[_Shard]) -> list[str]:
    """The classes of the metadata, or the numbers from 0 to the largest label; none if labels are names."""
    classes = list(shards[0].classes)
    for shard in shards:
        if bool(shard.classes) != bool(classes):
            raise ValueError(
                f"{source}: only one of {shards[0].path} and {shard.path} stores the names of the classes. Save both "
                "with the same ClassLabel feature."
            )
        known = set(classes)
        classes += [name for name in shard.classes if name not in known]
    if classes:
        return classes
    values = {value for shard in shards for value in shard.labels} - {None}
    are_numbers = all(isinstance(value, int) and value >= 0 for value in values)
    return [str(number) for number in range(max(values) + 1)] if are_numbers else []


def _pictures(source: Path, column: str) -> Iterator[_pixels.Picture]:
    with _opened(source) as file:
        yield from _in_batches(source, source.parent, file.iter_batches(_ROWS_A_BATCH, columns=[column]))


def _in_batches(source: Path | str, folder: Path, batches: Iterable[Any]) -> Iterator[_pixels.Picture]:
    """The pictures in Arrow's batches of one column; those that are files lie in `folder`."""
    for row, cell in enumerate(cell for batch in batches for cell in batch.column(0).to_pylist()):
        content, path = (cell["bytes"], cell.get("path")) if isinstance(cell, dict) else (cell, None)
        name = f"{source}, row {row}" + (f" ({path})" if path else "")
        if content is None and not path:
            raise ValueError(f"{name}: this row has no image. Remove the row (rows count from 0) from the data set.")
        # `datasets` stores only the path of an image that is a local file.
        yield _pixels.Picture(name, folder / str(path) if content is None else content)
