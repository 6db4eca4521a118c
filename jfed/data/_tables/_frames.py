"""The one reader behind `read_table` and `read_texts`: it finds the wanted columns in a file or a Python object."""

import contextlib
import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from jfed import messages
from jfed._base import _validate
from jfed._host import _machine
from jfed._storage import _files
from jfed.data._tables import _cells, _delimited, _encodings, _libraries, _limits, _records, _shards, _workbooks
from jfed.data._tables._cells import Asked, Cells, Format


def checked(caller: str, form: Format) -> Format:
    """Checks the options of a file, and returns them with `column_names` as a list of strings."""
    if form.decimal not in (None, ".", ","):
        raise ValueError(f"{caller}(decimal={form.decimal!r}): choose '.' or ',' as the decimal sign.")
    separators = np.ravel(form.separator or "")  # of several, the one that fits is taken
    are_characters = all(isinstance(one, str) for one in separators)
    if form.separator and (not are_characters or form.separator in (r"\t", r"\s+", "tab")):
        raise ValueError(
            f"{caller}(separator={form.separator!r}): it must be the separating character itself, such as '\\t' for a "
            "tab or ' ' for a space."
        )
    if form.quoted is not None:
        _validate.flags(caller, quoted=form.quoted)
    try:
        "".encode(form.encoding or "utf-8")
    except LookupError as error:
        raise ValueError(
            f"{caller}(encoding={form.encoding!r}): Python does not know this encoding. Give one such as 'utf-8' or "
            "'cp1252'."
        ) from error
    return (
        form
        if form.column_names is None
        else form._replace(column_names=[*map(str, _validate.listed(form.column_names))])
    )


def read(source: Any, asked: Asked, form: Format) -> Cells:
    """Reads the columns that are asked for; no other column is checked.

    Args:
      source: a text, JSON, Excel or Parquet file or a list of them, a frame, a Hugging Face `Dataset` or the folder
        in which it is saved, rows, or a dict of columns. Cells that were read before are returned as they are.
      asked: the columns.
      form: how a file is written, as `checked` returns it.

    Returns:
      At least one row.

    Raises:
      ValueError: if there is no such table; the message names the line and the fix.
    """
    if isinstance(source, Cells):
        return source
    if paths := _shards.paths_in(source):
        files = [file for path in paths for file in _shards.files_of(_files.located(path))]
        separators: set[str] = set()

        def of_shard(file: Path, wanted: Asked) -> Cells:
            own = _of_file(file, wanted, form)
            separators.add(own.separator)
            if len(separators) > 1 and form.decimal is None:  # the others do not tell its decimal sign
                _cells.decimal_sign(own.where, _written_numbers(own, wanted), own.separator)
            return own

        try:
            cells = _shards.read(files, asked, of_shard)
        except MemoryError as error:
            raise ValueError(
                f"{source!s:.300}: the table does not fit in memory. Use a file with fewer rows or columns."
            ) from error
    else:
        _shards.refuse_names(asked.caller, source)
        cells = _of_object(source, asked, form)
    cells = _without_repeated_header(cells)
    decimal = form.decimal or _cells.decimal_sign(cells.where, _written_numbers(cells, asked), cells.separator)
    return cells._replace(decimal=decimal)


def _of_file(path: Path, asked: Asked, form: Format) -> Cells:
    with open(path, "rb") as file:
        mark, rest = file.read(4), file.read(4)
    if mark == b"PAR1":
        return _of_parquet(path, asked, form)
    if mark == b"PK\x03\x04":
        return _workbooks.read(path, asked, form)
    if mark == b"\xd0\xcf\x11\xe0":
        raise ValueError(
            f"{path}: this Excel workbook has the old .xls format or a password; save it as .xlsx or .csv, without a "
            "password."
        )
    if mark == b"\xff\xff\xff\xff":
        return _of_arrow_stream(path, asked, form)
    if mark + rest == b"ARROW1\0\0":
        raise ValueError(
            f"{path}: this is a Feather file, which jfed cannot read. Read it with pandas.read_feather, and pass the "
            "DataFrame instead of the path."
        )
    _limits.check_text_file(path, asked.allowed)
    encoding = _encodings.detect(path, form.encoding)
    with _encodings.opened(path, encoding) as text:
        start = text.read(_limits.BLOCK)
    if not start.strip():
        raise ValueError(f"{path}: the file is empty; export or download the table again.")
    if start.startswith("version https://git-lfs"):
        raise ValueError(
            f"{path}: this is only a Git LFS pointer, not the data; download the file with `git lfs pull`."
        )
    reader = _records.read_file if _records.is_json(path, start) else _delimited.read
    return reader(path, encoding, asked, form)


def _of_object(source: Any, asked: Asked, form: Format) -> Cells:
    where, source = asked.caller, _libraries.as_frame(source)
    if isinstance(source, _machine.optional("pandas", "tables").DataFrame):
        return _of_frame(f"{where}(a frame)", source, asked, form)
    if hasattr(source, "column_names"):  # of Hugging Face's datasets
        if isinstance(source, Mapping):
            raise ValueError(
                f"{where}: this data set has the splits {list(source)}. Pass a single split, as in source['train']."
            )
        if hasattr(source, "to_list"):
            features = getattr(source, "features", {})
            names = {column: list(one.names) for column, one in features.items() if hasattr(one, "names")}
            return _records.read(where, source.to_list(), asked, form)._replace(class_names=names, from_arrow=True)
    if isinstance(source, Mapping):
        return _records.read(where, source, asked, form)
    if not isinstance(source, Collection) or isinstance(source, bytes | set) or hasattr(source, "columns"):
        raise ValueError(
            f"{where}: a {type(source).__name__} is not a table. Give the path of a file, a pandas DataFrame or a list "
            "of rows."
        )
    return _records.read(where, source.tolist() if isinstance(source, np.ndarray) else list(source), asked, form)


def _of_frame(where: Any, frame: Any, asked: Asked, form: Format) -> Cells:
    if form.column_names is not None:
        raise ValueError(f"{where}: its columns already have names. Remove column_names=.")
    if asked.index_name and not {*frame.index.names} & {*frame.columns}:
        frame = frame.reset_index(names=asked.index_name if frame.index.names == [None] else None)
    elif asked.count(name for name in frame.index.names if name is not None and name not in frame.columns):
        frame = frame.reset_index()  # otherwise it numbers the rows
    header = [_cells.trimmed(name) for name in frame.columns]
    asked.require(where, header)
    places = asked.places(where, header)
    frame = frame.set_axis(range(1, len(frame) + 1))
    if (empty := _cells.empty_rows(frame)).any():
        frame = frame[~empty]
    return Cells(where, _cells.named(where, frame.iloc[:, list(places)], places))


def _of_parquet(path: Path, asked: Asked, form: Format) -> Cells:
    pandas, parquet = (_machine.optional(name, "tables") for name in ("pandas", "pyarrow.parquet"))
    with _undamaged(path):
        schema = parquet.read_schema(path)
        index = (schema.pandas_metadata or {}).get("index_columns", [])
        ranges = [one["name"] for one in index if isinstance(one, dict) and one["name"]]  # they are not stored
        asked.require(path, schema.names + ranges)
        names = [schema.names[i] for i in asked.places(path, schema.names)]
        _check_parquet(path, names, asked.allowed)
        frame = pandas.read_parquet(path, engine="pyarrow", columns=names, dtype_backend="numpy_nullable")
        for name in names if asked.texts else ():
            if _holds_objects(schema.field(name).type):
                frame[name] = _objects(path, parquet.read_table(path, columns=[name])[name])
    return _with_schema(path, frame, schema, asked, form)


def _of_arrow_stream(path: Path, asked: Asked, form: Format) -> Cells:
    """Reads a shard of `save_to_disk`."""
    arrow = _machine.optional("pyarrow", "tables")
    with _undamaged(path), arrow.OSFile(str(path)) as file:
        stream = arrow.ipc.open_stream(file)
        asked.require(path, stream.schema.names)
        places = list(asked.places(path, stream.schema.names))
        batches, rows, size = [], 0, 0
        for whole in stream:
            batch = whole.select(places)
            batch.validate(full=True)  # Arrow trusts the offsets in a file
            rows += len(batch)
            size += batch.nbytes + sum(map(_string_bytes, batch.columns))
            _limits.check(path, rows, _limits.ROWS, "rows")
            _limits.check_unpacked(
                path,
                asked.allowed,
                size,
                rows,
                "if you trust the file, load it with datasets.load_from_disk and pass the result",
            )
            batches.append(batch)
        table = arrow.Table.from_batches(batches, arrow.schema(map(stream.schema.field, places)))
        frame = table.to_pandas(integer_object_nulls=True)
        for name in table.column_names if asked.texts else ():
            if _holds_objects(table[name].type):
                frame[name] = _objects(path, table[name])
    return _with_schema(path, frame, stream.schema, asked, form)


@contextlib.contextmanager
def _undamaged(path: Path) -> Iterator[None]:
    arrow = _machine.optional("pyarrow", "tables")
    try:
        yield
    except MemoryError:  # Arrow's is an `ArrowException` too, but no sign of damage
        raise
    except (arrow.ArrowException, OSError) as error:
        raise ValueError(
            f"{path}: it is damaged ({_validate.shown(error, str)}); download or save the file again."
        ) from error


def _with_schema(path: Path, frame: Any, schema: Any, asked: Asked, form: Format) -> Cells:
    """The cells of some columns of a Parquet or Arrow file, with the classes that its schema names."""
    names = list(frame.columns)
    cells = _of_frame(path, frame, asked._replace(some=True), form)
    if len(cells.frame) < len(frame) and len(names) < len(schema.names):
        count = len(frame) - len(cells.frame)
        messages.warn(
            messages.Notice, f"{path}: {count} rows have no values in the columns {names!r:.200}, so they are left out"
        )
    return cells._replace(class_names=_libraries.class_names(path, schema), from_arrow=True)


def _holds_objects(kind: Any) -> bool:
    """Whether an Arrow type is one that pandas changes: it makes floats of nested integers beside a null."""
    return _machine.optional("pyarrow", "tables").types.is_nested(kind) or _holds_json(kind)


def _objects(path: Path, column: Any) -> np.ndarray:
    return np.fromiter(_with_json_decoded(path, column.to_pylist(), column.type), object)


def _holds_json(kind: Any) -> bool:
    """Whether an Arrow type is that of JSON in strings, or has it at any depth."""
    fields = (kind.field(i).type for i in range(kind.num_fields))
    return getattr(kind, "extension_name", None) == "arrow.json" or any(map(_holds_json, fields))


def _with_json_decoded(path: Path, values: list[Any], kind: Any) -> list[Any]:
    """The values of an Arrow type, with objects for the strings that it marks as JSON."""

    def decoded(value: Any, kind: Any) -> Any:
        if isinstance(value, dict):
            return {name: decoded(one, kind.field(name).type) for name, one in value.items()}
        if isinstance(value, list):
            return [decoded(one, kind.field(0).type) for one in value]
        return json.loads(value) if isinstance(value, str) and _holds_json(kind) else value

    try:
        return [decoded(value, kind) for value in values] if _holds_json(kind) else values
    except (ValueError, RecursionError) as error:
        raise ValueError(
            f"{path}: a column of the type JSON contains invalid JSON ({error}). Correct that value, and save the file "
            "again."
        ) from error


def _check_parquet(path: Path, names: list[str], allowed: _limits.Unpacked) -> None:
    """Checks the size of some columns by the file's metadata, and that of strings before repeats are copied."""
    parquet = _machine.optional("pyarrow.parquet", "tables")
    fix = "if you trust the file, read it with pandas.read_parquet and pass the DataFrame"
    metadata = parquet.read_metadata(path)
    _limits.check(path, metadata.num_rows, _limits.ROWS, "rows")
    wanted = {*names}
    groups = map(metadata.row_group, range(metadata.num_row_groups))
    chunks = [group.column(i) for group in groups for i in range(group.num_columns)]
    chunks = [one for one in chunks if wanted & {one.path_in_schema, one.path_in_schema.partition(".")[0]}]
    size = sum(max(chunk.total_uncompressed_size, chunk.num_values) for chunk in chunks)
    _limits.check_unpacked(path, allowed, size, metadata.num_rows, fix)
    _limits.check_unpacked_cells(path, sum(chunk.num_values for chunk in chunks), fix)
    strings = sorted({chunk.path_in_schema for chunk in chunks if chunk.physical_type == "BYTE_ARRAY"})
    size = 0
    with parquet.ParquetFile(path, read_dictionary=strings) as file:
        for group in range(metadata.num_row_groups):
            for column in file.read_row_group(group, columns=strings).columns:
                size += sum(map(_string_bytes, column.chunks))
            _limits.check_unpacked(path, allowed, size, metadata.num_rows, fix)


def _string_bytes(array: Any) -> int:
    """The bytes that the dictionary-encoded strings in an Arrow array stand for."""
    arrow, compute = (_machine.optional(name, "tables") for name in ("pyarrow", "pyarrow.compute"))
    if arrow.types.is_dictionary(array.type) and not arrow.types.is_primitive(array.type.value_type):
        return compute.sum(compute.binary_length(array.dictionary).take(array.indices)).as_py() or 0
    if arrow.types.is_struct(array.type):
        return sum(map(_string_bytes, array.flatten()))
    return _string_bytes(array.values) if arrow.types.is_nested(array.type) else 0


def _without_repeated_header(cells: Cells) -> Cells:
    """Leaves out the further headers of files that were joined; a single column may hold its own name."""
    rows = np.arange(len(cells.frame))
    if cells.frame.shape[1] < 2 or any(one.kind not in "OU" or one.type in (list, dict) for one in cells.frame.dtypes):
        return cells
    for name, column in cells.frame.items():
        rows = rows[np.array(column.iloc[rows].isin([name, f"\ufeff{name}"]), bool)]
        if not len(rows):
            return cells
    if len(rows) == len(cells.frame):
        return cells
    messages.warn(
        messages.Notice,
        f"{cells.place(rows[0])}: it repeats the header, so this row is left out",
        "Delete the row to silence this warning",
    )
    return cells._replace(frame=cells.frame.iloc[np.delete(np.arange(len(cells.frame)), rows)])


def _written_numbers(cells: Cells, asked: Asked) -> Iterator[Iterable[Any]]:
    """Yields the different cells of each column that is mostly numbers which are written as text."""
    yield from cells.parsed
    words, missing = {*asked.words}, {*asked.missing}
    for name, dtype in cells.frame.dtypes.items():
        if name not in words and dtype.kind in "OU" and _may_have_decimals(cells.frame[name]):
            may_be_left_out = asked.caller == "read_table" and name not in asked.names
            fix = "name the column in leave_out=" if may_be_left_out else "give each row a single value"
            place, found = _cells.distinct(cells, name, fix)
            counts = np.bincount(place + 1, minlength=len(found) + 1)[1:]
            numbers = counts[[_cells.is_amount(cell) for cell in found]].sum()
            if 2 * numbers > counts[[cell not in missing for cell in found]].sum():
                yield found


def _may_have_decimals(column: Any) -> bool:
    """False if the bytes of a column of Arrow's strings have no point or comma, which is quick to see."""
    if column.dtype.kind != "U" or column.dtype != "large_string[pyarrow]":
        return True
    contents = (chunk.buffers()[-1].to_pybytes() for chunk in column.array.__arrow_array__().chunks if len(chunk))
    return any(b"." in content or b"," in content for content in contents)
