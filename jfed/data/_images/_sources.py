"""Decides whether the labels of image files are their folders, masks or a table, and warns if two readings fit."""

import contextlib
import functools
import os
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jfed._storage import _files
from jfed.data._images import _folders, _label_tables, _masks, _pairs, _table_files, _words
from jfed.data._images._folders import File
from jfed.data._images._label_tables import Columns
from jfed.data._images._listing import Ambiguity, Listing, Parts
from jfed.data._images._table_files import Index, Table

_LARGEST_UNASKED = 2**25  # bytes of a table that is read only to check the folders
_OF_TABLES = frozenset("label labels metadata annotation annotations truth groundtruth train".split())
_STORAGE = frozenset({"images", "imgs", "jpegimages"})
_SURELY_MASKS = _words.MASKS - {"ann", "ground", "target"}  # which clients and domains are called too
_NO_CLASSES = _STORAGE | (_SURELY_MASKS - {"mask", "label", "truth"})
_AS_FRAME = (
    "If this table needs options such as a separator or an encoding, read it with pandas and pass "
    "the DataFrame as labels=."
)


class Asked(NamedTuple):
    """The arguments of `read_images` that say where labels are."""

    layout: str | None
    parts: Parts
    image: str | None
    columns: Columns
    labels: Any
    masks: str | bool | None


class _Tables(NamedTuple):
    images: Index
    read: list[Table]
    unread: dict[Path, str]  # with the cause


def refuse(path: Path, kind: str, other_fix: str = "", **options: Any) -> None:
    """Raises a `ValueError` if an option is given that a kind of source does not take."""
    for name, value in options.items():
        if value is not None and value is not False:
            fix = f"Remove {name}=, or {other_fix}" if other_fix else f"Remove {name}="
            raise ValueError(f"{path}: it is read as {kind}, so {name}={value!r:.60} does not apply. {fix}.")


def listing(root: Path, asked: Asked) -> Listing:
    """Lists the image files below a folder with their labels."""
    files, notes = _folders.files_in(root)
    names_table = asked.labels is not None and asked.labels is not False
    wants_table = names_table or asked.columns != Columns() or asked.image is not None
    if asked.masks:
        found = _by_masks(root, files, asked)
    elif not (paired := _pairs.find(root, files, None, None)):
        found = _by_table(root, files, asked) if wants_table else _by_folders(root, files, asked)
    elif wants_table:
        found = _by_table(root, [pair.image for pair in paired.pairs], asked)
    elif asked.masks is False:
        found = _by_folders(root, [File(pair.folders, pair.image.path) for pair in paired.pairs], asked)
    else:
        found = _beside_masks(root, files, paired, asked)
    return found._replace(notes=found.notes + notes)


def _by_masks(root: Path, files: Sequence[File], asked: Asked) -> Listing:
    refuse(root, "images with masks", layout=asked.layout, labels=asked.labels, **asked.columns._asdict())
    paired = _pairs.find(root, files, asked.image, None if asked.masks is True else str(asked.masks).strip("/"))
    if paired is None:
        raise ValueError(
            f"{root}: masks={asked.masks!r} finds no masks whose file names match those of images. Name the two "
            "folders, as in image='ct', masks='outlines', or give the end of the masks' file names, as in "
            "masks='_outline'."
        )
    return _pairs.listing(root, paired, asked.parts)


def _beside_masks(root: Path, files: Sequence[File], paired: _pairs.Paired, asked: Asked) -> Listing:
    """Reads a folder in which files are named as masks, if the user has not said what they are."""
    mask = paired.masks[0]
    fix = "Give masks=True for segmentation, or masks=False to leave the masks out"
    with contextlib.suppress(ValueError):  # the masks may lie outside the parts that have folders of classes
        found = _folders.of_files(root, files, asked.layout, asked.parts)
        if {file.picture for file in paired.masks}.isdisjoint(one.picture for one in found.train + found.test):
            return found
    if asked.layout is not None or not _is_segmentation(root, paired):
        found = _by_folders(root, files, asked)
        if asked.layout is None:
            cause = f"files such as {mask.path} may be ordinary images, but their names suggest masks"
            found.notes.append(Ambiguity(f"{cause}. {fix}, or layout=, such as layout='class', if they are images"))
        return found
    found = _pairs.listing(root, paired, asked.parts)
    if found.clients:
        found.notes.append(
            f"segmentation masks were found and are used as labels, so the folders {found.clients!r:.200} are read as "
            f"clients, not as classes. {fix}"
        )
    if asked.labels is None and (tables := [*filter(_may_have_labels, _table_files.beside(root))]):
        found.notes.append(
            f"segmentation masks were found and are used as labels, so {tables[0]} is not read. Give masks=True to "
            "confirm this, or labels=True to read the labels from the table"
        )
    return found


def _is_segmentation(root: Path, paired: _pairs.Paired) -> bool:
    """Whether the name, the number and the pixels of the masks all speak against folders of classes."""
    image, mask = next((pair.image, pair.masks[0]) for pair in paired.pairs if pair.masks)
    folder = image.path.parent
    is_of_images = _words.is_part(folder.name) or _words.mentions(str(folder.relative_to(root)), _words.IMAGES)
    may_be_class = folder != mask.path.parent and not is_of_images
    if may_be_class and _masks.is_mask(image.picture):  # drawings of "face" and "face_mask"
        return False
    training = [pair for pair in paired.pairs if not any(map(_words.is_held_out, pair.folders))]
    are_few = 2 * sum(bool(pair.masks) for pair in training) < len(training)
    if are_few and len({pair.folders for pair in training}) > 1:
        return False
    return _words.mentions(str(mask.path.relative_to(root)), _SURELY_MASKS) and _masks.is_mask(mask.picture)


def _by_table(root: Path, files: Sequence[File], asked: Asked) -> Listing:
    are_named = not isinstance(asked.labels, bool | None)
    if are_named:
        sources = _named(root, asked.labels)
    else:
        sources = [] if asked.labels is False else _table_files.beside(root)
    if not sources:
        refuse(
            root,
            "image files without a table of labels",
            "give the path of the table as labels=",
            labels=asked.labels,
            image=asked.image,
            **asked.columns._asdict(),
        )
    refuse(root, "images with a table of labels", layout=asked.layout)
    tables = _read(root, files, sources, asked)
    if tables.unread and (are_named or not tables.read):
        raise ValueError(f"{next(iter(tables.unread.values()))} {_AS_FRAME}")
    if not tables.read:
        column = f"a column with the names of the images, such as {files[0].path.name}"
        if asked.image is not None:
            column = f"the column image={asked.image!r}"
        raise ValueError(
            f"{root}: no table has {column}. Give the path of the table as labels=, and its column of file names as "
            "image=."
        )
    return _of_tables(root, files, tables, asked)


def _by_folders(root: Path, files: Sequence[File], asked: Asked) -> Listing:
    """Takes folders for classes; a table takes their place only where they cannot be classes."""
    if asked.layout is not None:
        return _folders.of_files(root, files, asked.layout, asked.parts)
    paths = [] if asked.labels is False else _table_files.beside(root)
    try:
        found = _folders.of_files(root, files, None, asked.parts)
    except ValueError as error:
        tables = _read(root, files, paths, asked)
        if tables.read:
            return _of_tables(root, files, tables, asked)
        if paths:
            raise ValueError(
                f"{error} If a table such as {paths[0].name} has the labels, give its path as labels=."
            ) from None
        raise

    small = [path for path in paths if path.stat().st_size <= _LARGEST_UNASKED]
    with warnings.catch_warnings(action="ignore"):  # of tables that may have nothing to do with the images
        tables = _read(root, files, small, asked)
    if tables.read and all(_words.is_only(name, _STORAGE) for name in found.classes):
        return _of_tables(root, files, tables, asked)
    rivals = [table.cells.where for table in tables.read if _label_tables.contradicts(table, tables.images, found)]
    rivals += [path for path in paths if (path in tables.unread or path not in small) and _may_have_labels(path)]
    if rivals:
        found.notes.append(
            Ambiguity(
                f"the folders {found.classes!r:.200} may be classes, but {rivals[0]} may have other labels. Give "
                "labels=True to read the labels from the table, or labels=False if the folders are right"
            )
        )
    if odd := [name for name in found.classes + found.clients if "".join(_words.of(name)) in _NO_CLASSES]:
        found.notes.append(
            Ambiguity(
                f"the folders {odd!r:.200} may be classes or clients, but their names suggest images or masks. "
                "For segmentation, name the folders with masks= and image=. Otherwise give layout=, such as "
                "layout='client/class'"
            )
        )
    return found


def _of_tables(root: Path, files: Sequence[File], tables: _Tables, asked: Asked) -> Listing:
    found = _label_tables.listing(root, files, tables.images, tables.read, asked.columns, asked.parts)
    causes = [cause for path, cause in tables.unread.items() if _may_have_labels(path) or _words.is_part(path.stem)]
    return found._replace(
        notes=found.notes
        + [
            f"a table that may contain labels could not be read and is left out. {cause} {_AS_FRAME}"
            for cause in causes
        ]
    )


def _may_have_labels(path: Path) -> bool:
    return path.suffix.lower() != ".txt" and not _OF_TABLES.isdisjoint(_words.of(path.name))


def _named(root: Path, labels: Any) -> list[Any]:
    """The paths that `labels` names, from the folder of the images or the current one; or else the table itself."""
    given = list(labels) if isinstance(labels, list | tuple) else [labels]
    if not all(isinstance(name, str | os.PathLike) for name in given):
        return [labels]
    paths = [root / name if (root / name).is_file() else _files.located(name) for name in given]
    if absent := [path for path in paths if not path.is_file()]:
        raise FileNotFoundError(
            f"read_images(labels={str(absent[0])!r}): there is no such file. Give a path that is absolute, or relative "
            f"to the current folder or to {root}."
        )
    return paths


def _read(root: Path, files: Sequence[File], sources: Sequence[Any], asked: Asked) -> _Tables:
    tables = _Tables(Index(root, files if sources else ()), [], {})
    is_label = functools.partial(_label_tables.is_label, asked.columns)
    for source in sources:
        try:
            table = _table_files.read(root, source, tables.images, asked.image, is_label)
        except (ValueError, OSError, ImportError) as error:
            if not isinstance(source, Path):
                raise
            tables.unread[source] = str(error)
        else:
            tables.read.extend([table] if table else [])
    return tables
