"""Lists the images below a folder, and finds which levels of folders are parts, clients and classes."""

import os
import unicodedata
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from jfed._storage import _files
from jfed.data._images import _listing, _pixels
from jfed.data._images._listing import Example, Listing, Parts

Folders = tuple[str, ...]
"""The names of the folders from the root to an image."""

ANNOTATIONS = "val_annotations.txt"

# Files with these endings must be decoded, so that one that is damaged or in a foreign format is reported.
_ENDINGS = {
    *(".jpg", ".jpeg", ".jpe", ".jfif", ".png", ".bmp", ".gif", ".tif", ".tiff", ".webp"),
    *(".ppm", ".pgm", ".pbm", ".pnm", ".jp2", ".avif", ".heic", ".heif", ".jxl", ".dcm", ".tga", ".exr"),
}
_FOLDERS_OF_TOOLS = {"__MACOSX", "@eaDir", ".AppleDouble", ".ipynb_checkpoints", ".git", ".cache", ".thumbnails"}
_LEVELS = ("part", "client", "class")


class _File(NamedTuple):
    folders: Folders
    path: Path


def listing(root: Path, layout: str | None, asked: Parts) -> Listing:
    """Lists the images below a folder.

    Args:
      root: the folder.
      layout: as in `read_images`; None finds it.
      asked: the parts that the user chose.

    Returns:
      Examples in the order of their clients, classes and paths.
    """
    levels = None if layout is None else _parsed(layout)
    lost: list[Path] = []
    files = list(_walk(root, (), (root.resolve(),), lost))
    if not files:
        raise ValueError(f"{root}: holds no images; unpack archives, and name the folder with a folder for each class.")
    levels = levels or _guessed(root, {file.folders for file in files}, asked)
    if "part" not in levels and asked != Parts():
        raise ValueError(f"{root}: has no parts for train= or test= to choose; its layout is {'/'.join(levels)!r}.")

    def name(file: _File, level: str) -> str:
        return dict(zip(levels, file.folders, strict=False)).get(level, "")

    labelled = [file for file in files if len(file.folders) >= len(levels)]
    loose = [file for file in files if len(file.folders) < len(levels)]
    if not labelled:
        raise ValueError(
            f"{root}: images such as {files[0].path} lie in no folder of a class; make a folder for each class, or "
            f"give another layout= than {'/'.join(levels)!r}."
        )
    parts = Parts("", None)
    notes: list[str] = []
    if "part" in levels:
        with_labels = {name(file, "part") for file in labelled}
        without = {name(file, "part") for file in loose} - with_labels - {""}
        parts, notes = _listing.choose(root, with_labels, without, asked)
        loose = [file for file in loose if name(file, "part") not in without]
    if loose:
        notes.append(f"{len(loose)} images in no folder of a class are left out, such as {loose[0].path}")
    if lost:
        notes.append(f"{len(lost)} broken links or hidden folders of images are left out, such as {lost[0]}")

    train, test = ([file for file in labelled if name(file, "part") == part] for part in parts)
    classes, clients = (_numbered({name(file, level) for file in train + test}) for level in ("class", "client"))

    if layout is None and len(classes) == 1:
        raise ValueError(
            f"{root}: its only class would be {next(iter(classes))!r}; name the folder with a folder for each class, "
            f"or give layout={'/'.join(levels)!r} if there is one class."
        )
    if test and {name(file, "class") for file in train}.isdisjoint(name(file, "class") for file in test):
        notes.append(f"no class of {parts.test!r} is in {parts.train!r}; name their folders alike if they are the same")

    def example(file: _File) -> Example:
        picture = _pixels.Picture(str(file.path), file.path)
        return Example(picture, classes[name(file, "class")], clients[name(file, "client")])

    def examples(part: list[_File]) -> list[Example]:
        return sorted(map(example, part), key=lambda one: (one.client, one.label))

    return Listing(examples(train), examples(test), list(classes), list(clients) if "client" in levels else [], notes)


def annotations(text: bytes) -> dict[str, str]:
    """Parses Tiny-ImageNet's table of validation images: each line has a file's name, its class, and a box."""
    lines = (line.split() for line in text.decode("utf-8-sig", "replace").splitlines())
    return {words[0]: words[1] for words in lines if len(words) >= 2}


def _numbered(names: Collection[str]) -> dict[str, int]:
    return {name: number for number, name in enumerate(sorted(names))}


def _walk(folder: Path, names: Folders, above: tuple[Path, ...], lost: list[Path]) -> Iterator[_File]:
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
    below: dict[Path, list[_File]] = {}
    for path in subfolders:
        # macOS stores an accent apart from its letter, and other systems do not.
        own_name = unicodedata.normalize("NFC", path.name)
        found = list(_walk(path, (*names, own_name), (*above, path.resolve()), lost))
        if found and path.name.startswith("."):
            lost.append(path)
        elif found:
            below[path] = found
    files = [_File(names, path) for path in images]
    for path, found in below.items():
        is_repeated = path.name == folder.name and _listing.is_part(path.name)
        if len(below) == 1 and (path.name.lower() == "images" or is_repeated):
            found = [_File((*names, *file.folders[len(names) + 1 :]), file.path) for file in found]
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
            if path.suffix.lower() in _ENDINGS or _pixels.is_image(path):
                images.append(path)
        elif path.is_symlink():
            lost.append(path)
    return images, subfolders


def _annotated(files: list[_File], names: Folders, table: Path) -> list[_File]:
    """Gives the images that lie in no folder of a class the class that Tiny-ImageNet's table has for them."""
    classes = annotations(_files.content(table))
    labelled = []
    for file in files:
        if file.folders != names:
            labelled.append(file)
        elif file.path.name in classes:
            labelled.append(_File((*names, classes[file.path.name]), file.path))
        else:
            raise ValueError(f"{table}: has no line for {file.path}; add its name and class, or remove the image.")
    return labelled


def _parsed(layout: str) -> list[str]:
    levels = layout.strip("/").split("/") if isinstance(layout, str) else []
    named = [level for level in levels if level != "*"]
    if "class" not in named or len(set(named)) < len(named) or not set(named) <= set(_LEVELS):
        raise ValueError(
            f"read_images(layout={layout!r}): a layout has 'class', and may have 'part', 'client' and any number of "
            "'*', as in 'part/client/class'."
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
        chosen = [names for names in folders if len(names) > part and _is_known(names[part], asked)]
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
        cause = f"images lie as deep as {'/'.join(longest)}"
        cause += f", but also in {'/'.join(shortest)}" if len(depths) > 1 else ""
    elif parts := sorted({client for client, _ in folders if _listing.is_part(client)}):
        cause = f"{parts[0]} may be a client or a part (which train= and test= name)"
    elif len({name for _, name in folders}) == len(folders):
        cause = f"no two folders have a subfolder of the same name, as in {'/'.join(min(folders))}"
    else:
        return layout("client", "class")
    by_class, by_client = "/".join(layout("class")), "/".join(layout("client", "class"))
    raise ValueError(
        f"{root}: it is unclear which folders are classes, since {cause}. Give layout={by_class!r} if the upper "
        f"folders are classes, or layout={by_client!r} if they are clients; '*' stands for a level without meaning."
    )


def _is_known(name: str, asked: Parts) -> bool:
    return name in asked or _listing.is_part(name)


def _are_parts(folders: set[Folders], depth: int, asked: Parts) -> bool:
    """Whether the folders at a depth are parts. One named "train" does not suffice: CIFAR-100 has such a class."""
    names = {one[depth] for one in folders if len(one) > depth}
    train = {name for name in names if name == asked.train or _listing.is_train(name)}
    if not train:
        return False
    if asked.train in names or all(_is_known(name, asked) for name in names):
        return True
    has_subfolders = any(len(one) > depth + 1 and one[depth] in train for one in folders)
    return has_subfolders and any(_is_known(name, asked) for name in names - train)
