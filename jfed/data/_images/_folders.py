"""Lists the images below a folder, and finds which levels of folders are parts, clients and classes."""

import io
import os
import unicodedata
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from jfed._storage import _files
from jfed.data._images import _listing, _pixels, _words
from jfed.data._images._listing import Entry, Listing, Parts
from jfed.data._tables import _limits, _lines

Folders = tuple[str, ...]
"""The names of the folders from the root to an image."""

ANNOTATIONS = "val_annotations.txt"

# Files with these endings must be decoded, so that one that is damaged or in a foreign format is reported.
ENDINGS = {
    *(".jpg", ".jpeg", ".jpe", ".jfif", ".png", ".bmp", ".gif", ".tif", ".tiff", ".webp"),
    *(".ppm", ".pgm", ".pbm", ".pnm", ".jp2", ".avif", ".heic", ".heif", ".jxl", ".dcm", ".tga", ".exr"),
}
_FOLDERS_OF_TOOLS = {"__MACOSX", "@eaDir", ".AppleDouble", ".ipynb_checkpoints", ".git", ".cache", ".thumbnails"}
_LEVELS = ("part", "client", "class")


class File(NamedTuple):
    """An image file."""

    folders: Folders
    path: Path

    @property
    def picture(self) -> _pixels.Picture:
        """The image to decode."""
        return _pixels.Picture(str(self.path), self.path)


def files_in(root: Path) -> tuple[list[File], list[str]]:
    """The images below a folder in sorted order, and a warning if some may be missing."""
    lost: list[Path] = []
    files = list(_walk(root, (), (root.resolve(),), lost))
    if not files:
        raise ValueError(
            f"{root}: this folder contains no images. Unpack any archives, and give the folder that has one subfolder "
            "of images for each class."
        )
    notes = []
    if links := [path for path in lost if not path.is_dir()]:
        notes.append(f"{len(links)} broken links are left out, such as {links[0]}. Repair or delete these links")
    if hidden := [path for path in lost if path.is_dir()]:
        notes.append(
            f"{len(hidden)} hidden folders of images are left out, such as {hidden[0]}. To read them, remove the dot "
            "from the start of their names"
        )
    return files, notes


def of_files(root: Path, files: Sequence[File], layout: str | None, asked: Parts) -> Listing:
    """Lists images whose folders are their classes.

    Args:
      root: the folder of the data set.
      files: the images below it.
      layout: as in `read_images`; None finds it.
      asked: the parts that the user chose.

    Returns:
      Examples in the order of their clients, classes and paths.
    """
    levels, meanings = _meanings(root, {file.folders for file in files}, layout, asked)
    spelled = "/".join(levels)
    named = ((file.picture, meanings[file.folders]) for file in files)
    entries = [
        Entry(image, own.get("part", _listing.WHOLE), own.get("client", ""), own.get("class")) for image, own in named
    ]
    labelled = sorted((entry for entry in entries if entry.label), key=lambda entry: entry.label)
    if not labelled:
        fix = f", or give a layout= with fewer levels than {spelled!r}" if layout and len(levels) > 1 else ""
        raise ValueError(
            f"{root}: images such as {files[0].path} are not in a class folder, so they have no labels. Move them into "
            f"one folder for each class{fix}."
        )
    with_labels = {entry.part for entry in labelled} | {_listing.WHOLE}
    unlabelled = Counter(entry.part for entry in entries if entry.part not in with_labels)
    choice = _listing.choose(root, labelled, unlabelled, asked)
    classes = {entry.label for entry in choice.used(labelled)}
    if layout is None and len(classes) == 1:
        raise ValueError(
            f"{root}: the only class would be {next(iter(classes))!r}. Give the folder that has one subfolder for each "
            f"class, or give layout={spelled!r} if there really is only one class."
        )
    found = _listing.by_name(root, labelled, choice, are_folders=True)

    notes = found.notes
    if loose := [entry for entry in entries if not entry.label and entry.part in with_labels]:
        notes.append(
            f"{len(loose)} images that are not in a class folder are left out, such as {loose[0].picture.name}. To use "
            "them, move them into the folders of their classes"
        )
    may_be_parts = len(classes) == 2 and any("train" in name.lower() for name in classes)
    doubtful = _words.maybe_held_out(found.clients + (found.classes if may_be_parts else []))
    if doubtful and layout is None and not found.test:
        fix = f"If it is the test split, name the splits with test= and train=. Otherwise give layout={spelled!r}"
        cause = f"the folder {doubtful[0]!r} would be trained on, although its name suggests a test split"
        notes.append(_listing.Ambiguity(f"{cause}. {fix}"))
    return found


def annotations(where: object, content: bytes) -> dict[str, str]:
    """Parses Tiny-ImageNet's table of validation images: each line has a file's name, its class, and a box."""
    text = io.TextIOWrapper(io.BytesIO(content), "utf-8-sig", "replace")
    rows = (line.split(maxsplit=2) for _, line in _lines.numbered(where, text))
    return {words[0]: words[1] for words in rows if len(words) >= 2}


def _walk(folder: Path, names: Folders, above: tuple[Path, ...], lost: list[Path]) -> Iterator[File]:
    """Yields the images below a folder, in sorted order.

    Args:
      folder: the folder.
      names: the folders that lead to it, without those that only wrap another.
      above: the real paths of all folders that lead to it, and its own.
      lost: gets the entries that are passed over, but may hold images.
    """
    images, subfolders = _entries(folder, lost)
    # A link to a folder that holds this one would never end.
    subfolders = [path for path in subfolders if not any(one.is_relative_to(path.resolve()) for one in above)]
    below: dict[Path, list[File]] = {}
    for path in subfolders:
        # macOS stores an accent apart from its letter, and other systems do not.
        own_name = unicodedata.normalize("NFC", path.name)
        found = list(_walk(path, (*names, own_name), (*above, path.resolve()), lost))
        if found and path.name.startswith("."):
            lost.append(path)
        elif found:
            below[path] = found
    files = [File(names, path) for path in images]
    for path, found in below.items():
        is_repeated = path.name == folder.name and _words.is_part(path.name)
        if len(below) == 1 and (path.name.lower() == "images" or is_repeated):
            found = [File((*names, *file.folders[len(names) + 1 :]), file.path) for file in found]
        files += found
    if (folder / ANNOTATIONS).is_file():
        files = _annotated(files, names, folder / ANNOTATIONS)
    yield from files


def _entries(folder: Path, lost: list[Path]) -> tuple[list[Path], list[Path]]:
    """The images and the folders in a folder, each sorted by name."""
    images, subfolders = [], []
    for name in sorted(os.listdir(folder)):
        if name.startswith("._") or name in _FOLDERS_OF_TOOLS:
            continue
        path = folder / name
        if path.is_dir():
            subfolders.append(path)
        elif path.is_file():
            if path.suffix.lower() in ENDINGS or _pixels.is_image(path):
                images.append(path)
        elif path.is_symlink():
            lost.append(path)
    return images, subfolders


def _annotated(files: list[File], names: Folders, table: Path) -> list[File]:
    """Gives the images that lie in no folder of a class the class that Tiny-ImageNet's table has for them."""
    _limits.check_text_file(table, _limits.DOCUMENT)
    classes = annotations(table, _files.content(table))
    labelled = []
    for file in files:
        if file.folders != names:
            labelled.append(file)
        elif file.path.name in classes:
            labelled.append(File((*names, classes[file.path.name]), file.path))
        else:
            raise ValueError(
                f"{table}: this file has no line for {file.path}. Add a line with the name and class of the image, or "
                "remove the image."
            )
    return labelled


def _meanings(
    root: Path, folders: set[Folders], layout: str | None, asked: Parts
) -> tuple[list[str], dict[Folders, dict[str, str]]]:
    """The levels, and the "part", "client" and "class" of the images in each folder, as far as they have them."""
    levels, common = _with_common_test(root, folders, layout, asked) or (_levels(root, folders, layout, asked), set())
    if "part" not in levels and not common and asked != Parts():
        raise ValueError(
            f"{root}: this folder has no split folders such as train/ and test/, since its layout is "
            f"{'/'.join(levels)!r}. Remove train=, test= and validation=, or give a layout= in which 'part' marks the "
            "level of the splits."
        )
    meanings = {names: dict(zip(("part", "class"), names[-2:], strict=True)) for names in common}
    for names in folders - common:
        meanings[names] = dict(zip(levels, names, strict=False))
        if len(names) < len(levels):
            meanings[names].pop("class", None)
    if "part" in levels and {"client", "class"}.intersection(levels[: levels.index("part")]):
        # Each site names its own folders, so north/Test and south/test are one part.
        spelled = {_words.spelling(name): name for name in asked if name}
        for own in (meanings[names] for names in sorted(folders) if "part" in meanings[names]):
            own["part"] = spelled.setdefault(_words.spelling(own["part"]), own["part"])
    return levels, meanings


def _levels(root: Path, folders: set[Folders], layout: str | None, asked: Parts) -> list[str]:
    return _guessed(root, folders, asked) if layout is None else _parsed(layout)


def _with_common_test(
    root: Path, folders: set[Folders], layout: str | None, asked: Parts
) -> tuple[list[str], set[Folders]] | None:
    """If clients lie beside test/CLASS, returns their levels and the held-out folders that belong to no client."""
    top = len(os.path.commonprefix(sorted(folders - {()})))
    shallow = {names[top] for names in folders if len(names) == top + 2}
    held_out = shallow & {asked.test, asked.validation}
    if held_out or layout is None or "part" in _parsed(layout):
        held_out |= {name for name in shallow if _words.is_only(name, _words.TEST | _words.VALIDATION)}
    common = {names for names in folders if len(names) == top + 2 and names[top] in held_out}
    if not common:
        return None
    try:
        levels = _levels(root, folders - common, layout, asked)
    except ValueError:
        return None
    others = [dict(zip(levels, names, strict=False)) for names in folders - common if len(names) >= len(levels)]
    parts = {one["part"] for one in others if "part" in one}
    has_own_test = asked.test not in held_out and any(_words.has(part, _words.TEST) for part in parts)
    may_be_a_client = not parts and asked == Parts() and {name.lower() for name in held_out} == {"val"}
    if "client" not in levels or has_own_test or may_be_a_client or parts & held_out:
        return None
    shares_classes = {one["class"] for one in others} & {names[-1] for names in common}
    return (levels, common) if shares_classes else None


def _parsed(layout: str) -> list[str]:
    levels = layout.strip("/").split("/") if isinstance(layout, str) else []
    named = [level for level in levels if level != "*"]
    if "class" not in named or len(set(named)) < len(named) or not set(named) <= set(_LEVELS):
        raise ValueError(
            f"read_images(layout={layout!r}): a layout names the levels of folders, as in 'part/client/class'. It must "
            "contain 'class' once, and may contain 'part' (the split) once, 'client' once, and '*' for each level to "
            "ignore."
        )
    return levels


def _guessed(root: Path, folders: set[Folders], asked: Parts) -> list[str]:
    """Finds the meaning of each level of folders, or raises an error if there are several."""
    wrappers: list[str] = []
    folders = folders - {()}
    while len({names[0] for names in folders}) == 1 and max(map(len, folders)) > 1:
        if _are_parts(folders, 0, asked):
            break
        wrappers.append("*")
        folders = {names[1:] for names in folders} - {()}
    part = next((depth for depth in (0, 1) if _are_parts(folders, depth, asked)), None)
    if part is not None:
        chosen = [names for names in folders if len(names) > part and asked.knows(names[part])]
        folders = {names[:part] + names[part + 1 :] for names in chosen} - {()}
    if part == 1 and max(map(len, folders)) > 1:  # CLIENT/test may hold images without labels
        folders = {names for names in folders if len(names) > 1}

    def layout(*levels: str) -> list[str]:
        return [*wrappers, *levels] if part is None else [*wrappers, *levels[:part], "part", *levels[part:]]

    depths = set(map(len, folders))
    if depths <= {1}:
        return layout("class")
    if depths != {2}:
        shortest, longest = (pick(sorted(folders), key=len) for pick in (min, max))
        cause = f"there are images in folders as deep as {'/'.join(longest)}"
        cause += f", but also in {'/'.join(shortest)}" if len(depths) > 1 else ""
    elif parts := sorted({client for client, _ in folders if _words.is_part(client)}):
        cause = f"{parts[0]} may be a client or a split (name splits with train= and test=)"
    elif len({name for _, name in folders}) == len(folders):
        cause = f"no two folders have a subfolder of the same name, as in {'/'.join(min(folders))}"
    else:
        return layout("client", "class")
    by_class, by_client = "/".join(layout("class")), "/".join(layout("client", "class"))
    raise ValueError(
        f"{root}: it is unclear which folders are classes, since {cause}. Give layout={by_class!r} if the upper "
        f"folders are classes, or layout={by_client!r} if they are clients. In a layout, '*' marks a level to ignore."
    )


def _are_parts(folders: set[Folders], depth: int, asked: Parts) -> bool:
    """Whether the folders at a depth are parts. One named "train" does not suffice: CIFAR-100 has such a class."""
    names = {one[depth] for one in folders if len(one) > depth}
    train = {name for name in names if name == asked.train or _words.is_train(name)}
    if not train:
        return False
    if asked.train in names or all(asked.knows(name) for name in names):
        return True
    has_subfolders = any(len(one) > depth + 1 and one[depth] in train for one in folders)
    return has_subfolders and any(asked.knows(name) for name in names - train)
