"""The colour of each method, which is its place in a list of labels.

The experiments of a paper share one list, which its index keeps.
"""

from pathlib import Path
from typing import TYPE_CHECKING

from jfed._storage import _files
from jfed.report._columns import keys_of

if TYPE_CHECKING:
    from jfed.report.comparison import Comparison

INDEX = "experiments.json"
"""The index of a paper; see `_paper`."""


def order(result: "Comparison") -> tuple[str, ...]:
    """The labels that have a colour already, and then the other methods of a comparison."""
    return tuple(dict.fromkeys([*result.colours, *(method for method, _ in keys_of(result))]))


def of_paper(folder: Path) -> tuple[str, ...]:
    """The list of the paper in a folder; empty for any other folder. `_paper` reports a damaged index."""
    try:
        return tuple(map(str, _files.read_json(folder / INDEX).get("colours", ())))
    except (OSError, *_files.MISFIT):
        return ()
