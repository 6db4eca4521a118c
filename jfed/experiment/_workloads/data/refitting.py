"""Encodes a table as if only some of its rows had been read: the training rows, a history, or public rows.

Notation: E rows, F features. The windows of a series have a last feature beyond those of the rules, their label.
"""

import math
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed.core import Population, Tree
from jfed.experiment._workloads.clients import examples_of
from jfed.experiment._workloads.data import encoding

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data.table import Rules
    from jfed.experiment._workloads.data.record import Data


class Refit(NamedTuple):
    """The rules of some rows, and how the features of the whole table become theirs; all ints are such features."""

    rules: "Rules"
    dropped: list[int]
    filled: dict[int, tuple[int, float]]  # for a column of numbers with gaps, its flag and its mean
    unknown: dict[int, list[int]]  # for the flag of a column of words, the categories that count as missing


def of_rows(x: np.ndarray, rules: "Rules", *, keeps_features: bool = False, sites: np.ndarray | None = None) -> Refit:
    """Fits the rules of a table to some of its rows, [E, ..., F]; `keeps_features` fits only the means.

    With the `sites` of the rows, [E] in order, the categories are those that the sites of a deployed study would share.
    """
    x = x.reshape(math.prod(x.shape[:-1]), x.shape[-1])
    columns: dict[str, Any] = {}
    filled: dict[int, tuple[int, float]] = {}
    unknown: dict[int, list[int]] = {}
    gaps, dropped, place = [], [], 0
    for name in rules.parties["x"]:
        learned = rules.columns[name]
        flag = place + (len(learned) if isinstance(learned, list) else 1)
        end = flag + (name in rules.gaps)
        if not np.isin(x[:, place if isinstance(learned, list) else flag : end], (0, 1)).all():
            return Refit(rules, [], {}, {})  # the user has prepared the features after reading them
        is_gap = x[:, flag:end].any(1)
        if isinstance(learned, list):
            is_seen = _are_known(x[:, place:flag], sites) | keeps_features
            columns[name] = [word for word, seen in zip(learned, is_seen, strict=True) if seen]
            unseen = (place + np.flatnonzero(~is_seen)).tolist()
            dropped += unseen
            unknown |= {flag: unseen} if unseen and name in rules.gaps else {}
        else:
            columns[name] = 0.0 if is_gap.all() else float(x[~is_gap, place].mean(dtype=float))
            filled |= {place: (flag, columns[name])} if name in rules.gaps else {}
        if name in rules.gaps and (is_gap.any() or keeps_features):
            gaps.append(name)
        else:
            dropped += range(flag, end)
        place = end
    return Refit(rules._replace(columns=columns, gaps=gaps), dropped, filled, unknown)


def _are_known(categories: np.ndarray, sites: np.ndarray | None) -> np.ndarray:
    """Which categories of one column count, from their features [E, W]."""
    from jfed.data._tables import _sites

    if sites is None:
        return categories.any(0)
    _, firsts, rows = np.unique(sites, return_index=True, return_counts=True)
    if rows.min() < _sites.SMALLEST_SITE:  # no study, whose encoding this would have to equal, has such a site
        return categories.any(0)
    return _sites.are_shared(np.add.reduceat(categories, firsts, dtype=float)).any(0)


def applied(refit: Refit, part: Tree) -> Tree:
    """Examples or a population of the whole table, with the features of the new rules."""
    if not (refit.dropped or refit.filled):
        return part
    given = examples_of(part)["x"]
    x = np.array(given)
    for feature, (flag, mean) in refit.filled.items():
        x[x[..., flag] == 1, feature] = mean
    for flag, categories in refit.unknown.items():
        x[x[..., categories].any(-1), flag] = 1
    x = np.delete(x, refit.dropped, -1)
    examples = {**examples_of(part), "x": jnp.asarray(x) if isinstance(given, jax.Array) else x}
    return part._replace(examples=examples) if isinstance(part, Population) else examples


def with_rules_of(whole: "Data", rows: np.ndarray) -> "Data":
    """A table as if it had been read with the rules of some of its rows alone, [E, F]."""
    assert whole.rules is not None
    refit = of_rows(rows, whole.rules)
    train, test = (None if part is None else applied(refit, part) for part in (whole.train, whole.test))
    return whole._replace(train=train, test=test, rules=refit.rules, feature_names=encoding.features_of(refit.rules))
