"""The requests of a study. The first array of each is a JSON header; in a round, the node's arrays follow."""

import json
from collections.abc import Sequence
from typing import Any

import numpy as np

from jfed._storage import _formats

_NAME = 16  # characters of a work's name, as transports carry it

COUNT = "study: count".ljust(_NAME)
"""Asks for the number of rows. From those of all sites, each can tell which of its rows are held out."""

DESCRIBE = "study: describe".ljust(_NAME)
"""Asks for a summary of the columns of the training rows, unless the study declares its encoding."""

MEASURE = "study: measure".ljust(_NAME)
"""Asks for the moments of these rows, once they are encoded."""

PREPARE = "study: prepare".ljust(_NAME)
"""Announces a run, whose terms the site checks."""

TEST = "study: test".ljust(_NAME)
"""Asks for the metrics of a state on some of the site's held-out rows."""

KEEP = "study: keep".ljust(_NAME)
"""Brings the final model of a run."""

TELL = "study: tell".ljust(_NAME)
"""Says why the study cannot begin; a site that has refused then ends."""

MOST_BYTES = 2**26
"""Of the answer to a request of this module, and of a request without the arrays of a model."""

Json = dict[str, Any]


def packed(content: Json) -> np.ndarray:
    """JSON as an array of bytes, with the number of its format."""
    return np.frombuffer(json.dumps(content | {"format": _formats.STUDY}).encode(), np.uint8)


def first_of(arrays: Sequence[np.ndarray]) -> Json | None:
    """The JSON in the first of some arrays; None if it holds none of this format."""
    if not len(arrays) or np.asarray(arrays[0]).dtype != np.uint8:
        return None
    try:
        content = json.loads(np.asarray(arrays[0]).tobytes())
    except (ValueError, RecursionError):
        return None
    return content if isinstance(content, dict) and content.pop("format", None) == _formats.STUDY else None
