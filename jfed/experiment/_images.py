"""A `data.Images` as the data of a comparison: its test part, and its clients where a partition replaces them."""

import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import numpy as np

from jfed import data
from jfed.core import Population, Tree
from jfed.experiment._by_name import Values
from jfed.models.inputs import scales_bytes

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data.images import Images

_HELD_OUT = 0.2


class Parts(NamedTuple):
    """The examples to train and to test on, and a sentence for the caption if they were split here."""

    train: Tree
    test: Tree
    caption: str = ""


def parts(images: "Images", test: Any) -> Parts:
    """Chooses the examples to test on: `test`, else the test part of the images, else a share of each class."""
    if isinstance(test, data.Images):
        raise ValueError(
            "compare(test): images that are read apart may number their classes differently; read the folder that "
            "holds both train/ and test/, and give test=None."
        )
    if test is not None or images.test is not None:
        return Parts(images.train, images.test if test is None else test)
    train: Tree = images.train
    examples, has_clients = _examples(train), isinstance(train, Population)
    owner = data.owner(train) if has_clients else np.zeros(len(examples["y"]), np.int32)
    held = _held_out(np.asarray(examples["y"]), owner, keep_clients=has_clients)
    if not held.any():
        raise ValueError(
            "compare(train): it has no test part, and too few images to hold some out; add a folder test/."
        )

    def part(chosen: np.ndarray) -> Tree:
        rows = jax.tree.map(lambda x: np.asarray(x)[chosen], examples)
        if not has_clients:
            return rows
        return data.by_owner(rows, owner[chosen], num_clients=len(train.size), allow_empty=True)

    sentence = (
        f"The data have no test part, so {100 * _HELD_OUT:g} % of each class ({held.sum()} of {held.size} images) are "
        "held out, the same for all methods and seeds."
    )
    print(f"jfed: {sentence}", file=sys.stderr)
    return Parts(part(~held), part(held), f" {sentence}")


def _held_out(labels: np.ndarray, owner: np.ndarray, *, keep_clients: bool) -> np.ndarray:
    """Marks the test rows, [E] bool. A class of two or more rows is in both parts, and spread evenly over clients."""
    order = np.lexsort((np.random.RandomState(0).random(labels.size), owner))  # numpy never changes this stream
    if keep_clients:  # each keeps a row to train on
        order = order[1:][np.diff(owner[order]) == 0]
    held = np.zeros(labels.size, bool)
    for label, count in zip(*np.unique(labels[labels >= 0], return_counts=True), strict=True):
        rows = order[labels[order] == label]
        wanted = min(max(round(_HELD_OUT * count), 1), count - 1, rows.size)
        held[rows[((np.arange(wanted) + 0.5) * rows.size / wanted).astype(int)]] = True
    return held


def pooled_for_partition(given: Values) -> Values:
    """Returns the values of a cell; the images of all clients are pooled if it asks for other clients."""
    train = given["train"]
    if not isinstance(train, Population):
        return given
    if "partition" not in given and given.get("num_clients", len(train.size)) == len(train.size):
        return given
    return given | {"train": train.examples, "test": _examples(given["test"])}


def note_bytes(cells: Sequence[Values]) -> None:
    """Says so if a model gets images as bytes; one that expects [0, 1] would train badly without an error."""
    for values in cells:
        examples = _examples(values["train"])
        x: Any = examples.get("x") if isinstance(examples, Mapping) else None
        are_bytes = getattr(x, "ndim", 0) == 4 and x.dtype == np.uint8
        if are_bytes and not scales_bytes(values["model"]):
            print(
                "jfed: The model gets the images as bytes from 0 to 255. Unless it scales them itself, give "
                "standardise=True, or the model as models.standardised(model, 0.0, 1.0).",
                file=sys.stderr,
            )
            return


def _examples(part: Tree) -> Tree:
    return part.examples if isinstance(part, Population) else part
