"""What a comparison has read from files: parts, classes and clients, with their names and counts."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import jax
import numpy as np

from jfed.core import Population, Tree
from jfed.experiment._workloads.clients import examples_of, length
from jfed.experiment._workloads.data.record import Data

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data.table import Rules

_MOST_NAMES = 12  # in a line; the file has all


def contents(read: Data) -> dict[str, Any]:
    """The content of `data.json`. The lists are in the order of the classes' and clients' numbers."""
    parts = {name: part for name, part in (("train", read.train), ("test", read.test)) if _has_rows(part)}
    summary: dict[str, Any] = {"parts": {name: length(examples_of(part)) for name, part in parts.items()}}
    if read.text is not None:  # of which only the first examples may be in memory
        summary["parts"]["train"] = len(read.text.train)
        parts["train"] = read.train._replace(size=read.text.train.size) if read.clients else read.train
        summary["tokens"] = {"length": read.text.train.length, "characters": read.text.characters}
        summary |= {"training_shards": read.text.shards} if read.text.shards else {}
    summary["sources"] = [
        {
            "name": name,
            "role": "left out" if role == "validation" and read.validation is None else role,
            "images": count,
        }
        for name, role, count in read.parts
        if name != "."
    ]
    labelled = parts if read.classes and read.sites is None else {}
    of_classes = {name: _by_class(examples_of(part), len(read.classes)) for name, part in labelled.items()}
    of_clients = {name: np.asarray(part.size) for name, part in parts.items() if isinstance(part, Population)}
    for kind, names, counts in (("classes", read.classes, of_classes), ("clients", read.clients, of_clients)):
        counts = {part: x for part, x in counts.items() if len(x) >= len(names)}
        summary[kind] = [
            {"name": name} | {part: int(x[i]) for part, x in counts.items()} for i, name in enumerate(names)
        ]
    return summary


def text(read: Data) -> str:
    """The contents in a few lines."""
    summary, is_share = contents(read), isinstance(read.test, float)
    if read.text is not None:
        train, test = (summary["parts"][part] * read.text.train.length for part in ("train", "test"))
        return f"{read.name}: {train:,} tokens to train on and {test:,} to test on."
    if is_share:
        parts = f"{summary['parts'].get('train', 0):,} examples, with {100 * read.test:g} % still to be held out"
    else:
        parts = " and ".join(f"{count:,} examples to {part} on" for part, count in summary["parts"].items())
    lines = [f"{read.name or 'The data'}: {parts}."]
    if sources := [f"{one['name']!r} is {one['role']} ({one['images']:,})" for one in summary["sources"]]:
        lines.append(f"  Splits, with their use and number of images: {', '.join(sources)}")
    for kind in ("classes", "clients"):
        named = ", ".join(f"{one['name']!r} ({one.get('train', 0):,})" for one in summary[kind][:_MOST_NAMES])
        more = ", ... (data.json lists all)" if len(summary[kind]) > _MOST_NAMES else ""
        if named and kind == "classes" and read.sites is not None:
            lines.append(f"  {len(read.classes)} classes: {_listed(read.classes)}")
        elif named:
            counted = "labels" if kind == "classes" else "examples"
            lines.append(
                f"  {len(summary[kind])} {kind}, with their numbers of {'' if is_share else 'training '}{counted}: "
                f"{named}{more}"
            )
    return "\n".join(lines + ([] if read.rules is None else _columns(read.rules)))


def _columns(rules: "Rules") -> list[str]:
    """A line for each way in which columns of a table were read."""
    of_words = [name for name, learned in rules.columns.items() if isinstance(learned, list)]
    kinds = {
        "Numeric columns": [name for name in rules.columns if name not in of_words],
        "One-hot columns": of_words,
        "Columns with missing values": rules.gaps,
    }
    return [f"  {kind}: {_listed(names)}" for kind, names in kinds.items() if names]


def _listed(names: Sequence[str]) -> str:
    more = f", and {len(names) - _MOST_NAMES:,} more" if len(names) > _MOST_NAMES else ""
    return ", ".join(map(repr, names[:_MOST_NAMES])) + more


def _has_rows(part: Tree) -> bool:
    leaves = jax.tree.leaves(examples_of(part))
    return bool(leaves) and np.ndim(leaves[0]) > 0


def _by_class(examples: Tree, classes: int) -> np.ndarray:
    """The count of each class; none for examples without classes, which a user's `evaluate` may take."""
    y = np.asarray(examples.get("y", ()) if isinstance(examples, Mapping) else ())
    if y.dtype.kind not in "iub":
        return np.zeros(0, int)
    return np.sum(y == 1, 0) if y.ndim == 2 else np.bincount(y[y >= 0], minlength=classes)
