"""What the inputs and outputs of a model mean: columns, categories, classes and vocabulary.

An encoding is fitted once on training data, and kept as `encoding.json` beside the model, whose blueprint holds the
scaling. `alignment` applies it to other data. The folder of a comparison has its parts too, from which runs resume,
and from which the models of earlier releases get theirs.
"""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from jfed._base import _validate
from jfed._storage import _files, _formats
from jfed.experiment._workloads.data.record import Data
from jfed.report import _config

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data.table import Rules

FILE = "encoding.json"
RULES = "rules.json"
OF_DATA = ("rules", "data", "vocabulary", "words", "classes")  # JSON files of a comparison


class Encoding(NamedTuple):
    """Each part is empty if the data do not name it."""

    rules: "Rules | None" = None  # of a table, or of the columns of a frame
    classes: list[str] = []  # in the order of the logits
    words: list[str] = []  # of next-word prediction
    cuts_phrases: bool | None = None  # the option `characters` with which these were read
    tokenizer: str = ""  # of a corpus
    characters: str = ""  # token i is characters[i]

    @property
    def features(self) -> list[str]:
        """The names of the inputs."""
        return [] if self.rules is None else features_of(self.rules)


class Prior(NamedTuple):
    """What has been decided about the data of a setting before they are read."""

    kept: Encoding = Encoding()  # by which they are read: that of the model to start from
    begun: Encoding | None = None  # that of the runs which are resumed
    pools_test: bool = False  # whether these runs ignored the clients that their test table names


def of(whole: Data, cuts_phrases: bool | None = None) -> Encoding:
    """The encoding of data that have been read."""
    classes = list(whole.classes or whole.declared_classes)
    encoding = Encoding(whole.rules, classes, list(whole.words), cuts_phrases if whole.words else None)
    if whole.text is None:
        return encoding
    return encoding._replace(tokenizer=whole.text.tokenizer, characters=whole.text.characters)


def features_of(rules: "Rules") -> list[str]:
    """The names of the columns of "x"."""
    from jfed.data.table import feature_names

    return [name for column in rules.parties.get("x", ()) for name in feature_names(rules, column)]


def have_same_inputs(one: "Rules", other: "Rules") -> bool:
    """Whether two rules give the rows of their table the same features."""
    return features_of(one) == features_of(other) and all(one.columns[x] == other.columns[x] for x in one.gaps)


def difference(kept: Encoding, own: Encoding) -> str:
    """Names the first input or output that has another meaning in two encodings; "" if there is none."""
    pairs = {"column": (kept.features, own.features), "word": (kept.words, own.words)}
    pairs |= {"character": (kept.characters, own.characters)}  # type: ignore[dict-item]
    for kind, (theirs, ours) in pairs.items():
        if theirs and ours and list(theirs) != list(ours) and not {*theirs}.isdisjoint(ours):
            place = next((i for i, (a, b) in enumerate(zip(theirs, ours, strict=False)) if a != b), None)
            if place is None:
                return f"the {kind} {max(theirs, ours, key=len)[-1]!r} is in the model or the data, but not in both"
            if theirs[place] in ours or ours[place] in theirs or kind != "column":
                return f"the model has the {kind} {theirs[place]!r} where the data have {ours[place]!r}"
    if moved := [name for i, name in enumerate(own.classes) if name in kept.classes and kept.classes.index(name) != i]:
        return (
            f"the model has the classes {_validate.shown(list(kept.classes))}, but the data give {moved[0]!r} another "
            "class index"
        )
    return ""


def write(folder: Path, encoding: Encoding) -> None:
    """Writes the encoding of the models in a folder."""
    _files.write(folder / FILE, json.dumps(_config.plain(encoding, "encoding"), allow_nan=False))


def read(folder: Path) -> Encoding:
    """The encoding of the models in a folder."""
    from jfed.data.table import stored_rules

    if not (folder / FILE).exists():
        return of_comparison(folder)
    _formats.check_file(folder / FILE, _formats.ENCODING)
    with _undamaged(folder):
        fields = _files.read_json(folder / FILE)
        return Encoding(**fields | {"rules": fields["rules"] and stored_rules(fields["rules"], folder / FILE)})


def makes_way(folder: Path, rules: "Rules | None") -> bool:
    """Whether these rules suit all models in a folder. If not, each keeps its own, and the folder then has none."""
    models = [path.parent for path in folder.glob("**/models.npz") if "set_aside" not in path.relative_to(folder).parts]
    own = {one: found for one in models if (found := read(one)).rules is not None}
    if rules is not None and all(have_same_inputs(rules, one.rules) for one in own.values() if one.rules):
        return True
    if (folder / RULES).exists() and rules is not None:
        for one in (one for one in own if not (one / FILE).exists()):
            write(one, own[one])
        (folder / RULES).unlink()
    return False


def of_comparison(folder: Path) -> Encoding:
    """The encoding with which a comparison has read the data of the runs in or below a folder."""
    from jfed.data.table import stored_rules

    files = description(folder)
    with _undamaged(folder):
        rules, about = stored_rules(files["rules"], folder) if "rules" in files else None, files.get("data", {})
        classes = [one["name"] for one in about.get("classes", ())] or (rules.classes if rules else [])
        words = files.get("vocabulary", [])
        cuts_phrases = files.get("words", {}).get("characters", False) if words else None
        characters = about.get("tokens", {}).get("characters", "")
        return Encoding(rules, files.get("classes", classes), words, cuts_phrases, characters=characters)


def description(folder: Path) -> dict[str, Any]:
    """The files about the data of a run by their names, from the nearest folder at or above its own that has any."""
    for one in _upwards(folder):
        if names := [name for name in OF_DATA if (one / f"{name}.json").exists()]:
            return {name: _files.read_json(one / f"{name}.json") for name in names}
    return {}


@contextlib.contextmanager
def _undamaged(folder: Path) -> Iterator[None]:
    try:
        yield
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(
            f"{folder}: the JSON files that describe the model's columns, classes and vocabulary are damaged "
            f"({error!r}). Restore them from a backup, or train again in a new folder."
        ) from error


def _upwards(folder: Path) -> Iterator[Path]:
    yield folder
    if (folder / "config.json").exists() and not (folder / "cells.json").exists():
        folder = folder.absolute()
        if folder.parent != folder and (folder.parent / "config.json").exists():
            yield from _upwards(folder.parent)
