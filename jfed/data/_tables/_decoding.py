"""Turns the arrays of a table back into cells, so that other rules can read them.

Notation: E rows.
"""

from typing import Any

import numpy as np

from jfed._host import _machine
from jfed._training._labels import NO_LABEL
from jfed.data.table import Table, feature_names


def features(where: Any, table: Table) -> Any:
    """A `pandas.DataFrame` of the columns behind "x", with their words and missing values."""
    assert table.rules is not None
    x, columns, first = np.asarray(table.examples["x"]), {}, 0
    for name in table.rules.parties["x"]:
        learned, width = table.rules.columns[name], len(feature_names(table.rules, name))
        block, first = x[:, first : first + width], first + width
        if not np.isin(block if isinstance(learned, list) else block[:, 1:], (0, 1)).all():
            raise ValueError(
                f"{where}: the features of the column {name!r} were changed after reading, so they cannot be converted "
                "to the encoding of the training table. Read this table with read_table(..., like=TRAINING_TABLE) "
                "before you change them."
            )
        if isinstance(learned, list):
            # The last place stands for a missing value, which is all 0.
            place = np.column_stack([block[:, : len(learned)], np.full(len(x), 0.5)]).argmax(1)
            columns[name] = np.array([*learned, None], object)[place]
        else:
            columns[name] = np.where(block[:, 1:].any(1), np.nan, block[:, 0].astype(np.float64))
    return _machine.optional("pandas", "tables").DataFrame(columns, index=range(len(x)))


def labels(table: Table) -> np.ndarray:
    """The labels [E] as they were written: words, or numbers."""
    y = np.asarray(table.examples["y"])
    return np.where(y >= 0, np.array(table.classes)[np.maximum(y, 0)], str(NO_LABEL)) if table.classes else y
