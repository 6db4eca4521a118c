"""Reads a folder with one text a file, whose entries are clients or classes."""

import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from jfed import messages
from jfed.data._images import _words
from jfed.data._tables import _cells, _encodings, _limits

SUFFIXES = (".txt", ".md")

_OTHER_TEXT = re.compile(r".*\.(text|markdown|rst|tex|html?|rtf|docx?|odt|pdf|eml|(txt|md)\.\w+)", re.IGNORECASE)
_NOTES = ("readme", "license", "licence")
_ABOUT = """
    about authors card changelog changes citation classes copying copyright credits dataset description errata files
    index info labels list log manifest metadata note notes notice overview requirements source sources split splits
    stats stopwords summary test todo train urls val version vocab
""".split()
_UNLABELLED = ("unsup", "unlabeled", "unlabelled")  # IMDB has the first beside "pos" and "neg"


def files_in(folder: Path) -> list[Path]:
    """Lists the text files below a folder, relative to it, without hidden files, README and LICENSE."""
    found = [path.relative_to(folder) for path in _walk(folder, (folder.resolve(),))]
    files = [file for file in found if file.suffix.lower() in SUFFIXES and (folder / file).is_file()]
    entries = {file.parts[0] for file in files}

    def is_missed(file: Path) -> bool:
        is_of_lost_entry = len(file.parts) > 1 and file.parts[0] not in entries
        is_text = not file.suffix or bool(_OTHER_TEXT.fullmatch(file.name))
        return is_of_lost_entry or is_text or not (folder / file).is_file()

    if files and (missed := sorted(filter(is_missed, {*found} - {*files}))):
        what = (
            f"{folder}: {len(missed)} files or links are left out, such as {[*map(str, missed[:3])]}, because only "
            ".txt and .md files are read, and broken or duplicate links are skipped"
        )
        messages.warn(
            messages.DoubtfulData,
            what,
            "Save them as .txt or .md files to include them, or move them out of the folder",
        )
    return files


def _walk(folder: Path, above: tuple[Path, ...]) -> Iterator[Path]:
    """Yields the visible files in sorted order, and the links that are broken or would repeat texts.

    `above` has the real paths of the folders that lead to this one, and its own.
    """
    for path in sorted(folder.iterdir()):
        if path.name.startswith((".", "__MACOSX", "README", "LICENSE")):
            continue
        if path.is_dir() and os.access(path, os.R_OK) and not (path.is_symlink() and _overlaps(path.resolve(), above)):
            yield from _walk(path, (*above, path.resolve()))
        else:
            yield path


def _overlaps(target: Path, folders: Sequence[Path]) -> bool:
    return any(folder.is_relative_to(target) or target.is_relative_to(folder) for folder in folders)


def refuse_notes(folder: Path, files: list[Path], classes: Sequence[str]) -> None:
    """Refuses a file such as license.txt, which may be a client or a class, or a note about the data."""
    doubtful = {*_NOTES} - {*map(_cells.folded, classes)}
    for file in files:
        if len(file.parts) == 1 and file.stem.lower() in doubtful:
            raise ValueError(
                f"{folder / file}: it may be a text of the data set, but its name suggests documentation. Move the "
                "file out of the folder if it only describes the data, or else rename it."
            )


def refuse_parts(folder: Path, files: list[Path]) -> None:
    """Refuses a training and a test split that would become two clients."""
    entries = {*map(_entry, files)}
    if any(map(_words.is_train, entries)) and (held_out := _words.maybe_held_out(entries)):
        raise ValueError(
            f"{folder}: {held_out[0]!r} would be a client, but is named like a test split. Give the folder of one "
            "split, or rename it if it is a client."
        )


def with_a_class(folder: Path, files: list[Path], classes: Sequence[str]) -> list[Path]:
    """Leaves out notes beside the subfolders of classes, and unlabelled texts, unless `classes` names them."""
    subfolders = sorted({_entry(file) for file in files if len(file.parts) > 1})
    if not subfolders:
        return files
    if all(map(_words.is_part, subfolders)) and any(len(file.parts) > 2 for file in files) and not classes:
        raise ValueError(
            f"{folder}: the subfolders {subfolders} are splits, not classes. Give the folder of one split, such as "
            f"{folder / subfolders[-1]}."
        )
    kept = {_cells.folded(name) for name in subfolders} - {*_UNLABELLED} | {*map(_cells.folded, classes)}
    loose = [file for file in files if len(file.parts) == 1 and not classes and not _is_note(file, subfolders)]
    if loose:
        raise ValueError(
            f"{folder}: the files {[file.name for file in loose]!r:.200} lie outside the class subfolders, so each may "
            "be a class or a stray file. List the classes that you want in classes=."
        )
    left_out = {file.parts[0] for file in files if _cells.folded(_entry(file)) not in kept}
    if left_out and not classes:
        found = (
            f"{folder}: {sorted(left_out)!r:.200} are left out, because their names suggest documentation or "
            "unlabelled texts rather than classes"
        )
        messages.warn(messages.DoubtfulData, found, "To include them, list all classes that you want in classes=")
    return [file for file in files if file.parts[0] not in left_out]


def read(folder: Path, files: list[Path], columns: tuple[str, str], encoding: str | None) -> _cells.Cells:
    """Makes a table with two `columns`: the text of each file that has one, and the name of its entry in the folder."""
    for file in files:
        _limits.check_one_text(folder / file)
    texts = {file: text for file in files if (text := _text(folder / file, encoding)).strip()}
    if not texts:
        raise ValueError(
            f"{folder}: the folder has no .txt or .md file with text. Give a folder with such files, or the path of a "
            "table file, such as a CSV file."
        )
    if empty := sorted({*map(_entry, files)} - {*map(_entry, texts)}):
        messages.warn(
            messages.Notice,
            f"{folder}: the files or subfolders {empty!r:.200} contain only empty texts, and are left out",
        )
    frame = _cells.frame_of([texts.values(), map(_entry, texts)], list(texts))
    return _cells.Cells(folder, frame.set_axis(list(columns), axis=1), unit="file")


def _is_note(file: Path, subfolders: Sequence[str]) -> bool:
    """Whether a file seems to describe the data or one of their classes, as IMDB's urls_neg.txt does."""
    words = {*re.split(r"[\W_]+", file.stem.lower())}
    return bool(words & {*_NOTES, *_ABOUT, *_UNLABELLED, *map(str.lower, subfolders)})


def _entry(file: Path) -> str:
    return file.parts[0] if len(file.parts) > 1 else file.stem


def _text(path: Path, encoding: str | None) -> str:
    _limits.check_text_file(path, _limits.DOCUMENT)
    with _encodings.opened(path, _encodings.detect(path, encoding)) as file:
        text = file.read()
    if "\0" in text:
        raise ValueError(
            f"{path}: the file has NUL bytes, so it is binary or in another encoding. Save it as UTF-8 text."
        )
    return text
