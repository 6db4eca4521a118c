"""What the name of a folder or file says: that it is a part such as train or test, or holds images or masks."""

import functools
import re
from collections.abc import Collection, Iterable

from jfed.data._tables import _cells

TRAIN = frozenset({"train", "training"})
TEST = frozenset({"test", "testing"})
VALIDATION = frozenset({"val", "valid", "validation"})
IMAGES = frozenset("image images img imgs jpegimages input inputs frames photos pictures scans rgb raw".split())
MASKS = frozenset(
    """mask masks label labels labelmaps annotation annotations ann anns annot gt gts groundtruth groundtruths ground
    truth seg segs segmentation segmentations segmentationclass target targets trimaps""".split()
)

_MAYBE_HELD_OUT = frozenset("tests tst eval evaluation validate dev holdout heldout held hold unseen".split())
# Only these words may be joined to that of a part: "TestSet" is a part, and "TestTube" a class.
_FILLER = (
    "(?:(?:data|set|image|img|file|sample|split|part|folder|dir|label)s?"
    "|global|common|shared|central|server|public|private|final)*"
)
_LETTERS = re.compile(r"[^\W\d_]+")
_CAMEL_CASE = re.compile(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")


def of(name: str) -> list[str]:
    """The runs of letters in a name, in lower case."""
    return _LETTERS.findall(name.lower())


def is_only(name: str, words: Collection[str]) -> bool:
    """Whether a name has one of some words, and otherwise only numbers and words such as "set" or "data"."""
    return bool(re.fullmatch(f"{_FILLER}(?:{'|'.join(words)}){_FILLER}", "".join(of(name))))


@functools.lru_cache(maxsize=4096)
def has(name: str, words: frozenset[str]) -> bool:
    """Whether a name has one of some words, alone or joined to a word such as "set".

    >>> has("seg_train", TRAIN), has("TrainingSet", TRAIN), has("trainers", TRAIN)
    (True, True, False)
    """
    return any(is_only(word, words) for word in of(name))


def is_train(name: str) -> bool:
    """Whether a name is that of a training part."""
    return has(name, TRAIN)


def is_held_out(name: str) -> bool:
    """Whether a name is that of a test or validation part."""
    return has(name, TEST) or has(name, VALIDATION)


def is_part(name: str) -> bool:
    """Whether a name is that of a training, test or validation part."""
    return is_train(name) or is_held_out(name)


def maybe_held_out(names: Collection[str]) -> list[str]:
    """The names that suggest a test part, also those that do not prove it.

    >>> maybe_held_out(["XrayTest", "holdout", "latest", "mnisttest", "mnisttrain"])
    ['XrayTest', 'holdout', 'mnisttest']
    """
    lower = {name.lower() for name in names}

    def is_doubtful(name: str) -> bool:
        spaced = _CAMEL_CASE.sub(" ", name)
        twin, replaced = re.subn("test|val", "train", name.lower())
        return is_held_out(spaced) or has(spaced, _MAYBE_HELD_OUT) or (replaced > 0 and twin in lower)

    return sorted(filter(is_doubtful, names))


def without(name: str, words: Collection[str]) -> str:
    """A name without some words, and with underscores between the others.

    >>> without("TrainMasks", MASKS), without("case-7_gt", MASKS), without("JPEGImages", IMAGES)
    ('Train', 'case_7', '')
    """

    def kept(run: re.Match[str]) -> str:
        if run[0].lower() in words:
            return ""
        return "".join(word for word in _CAMEL_CASE.split(run[0]) if word.lower() not in words)

    return re.sub(r"[-_. ]+", "_", _LETTERS.sub(kept, name)).strip("_")


def mentions(name: str, words: Collection[str]) -> bool:
    """Whether a name has a word that `without` removes."""
    return without(name, words) != without(name, ())


def spelling(name: str) -> str:
    """A name without its case, its Unicode form, and the separators between its words."""
    return re.sub(r"(?<=[^\W\d_])[-_ ]+(?=\w)", "", _cells.folded(name))


def two_spellings(kind: str, names: Iterable[str]) -> list[str]:
    """A warning about the first two names of one `spelling`. The letters "a" and "A" are two classes of handwriting."""
    seen: dict[str, str] = {}
    for name in names:
        other = seen.setdefault(spelling(name), name)
        if other != name and (kind != "classes" or len(other + name) > 2):
            return [
                f"{other!r} and {name!r} differ only in spelling, but name two {kind}. Give them one spelling if they "
                "mean the same, or else clearly different names"
            ]
    return []
