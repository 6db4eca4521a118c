"""Public examples, from which a model may take moments, categories and a vocabulary without spending privacy."""

from typing import TYPE_CHECKING, Any

import numpy as np

from jfed.core import Population, Tree
from jfed.experiment._workloads import blueprints
from jfed.experiment._workloads.clients import examples_of

if TYPE_CHECKING:
    from jfed.data.table import Rules
    from jfed.experiment._workloads.data.record import Data

OF_CLIENTS = (
    "the test examples that serve as public data were held out from the clients, so the saved model would contain "
    "statistics of each client's data without noise. Give separate public examples as `public_data`, or give examples "
    "of other clients as `test`."
)


def exposed(source: "Data", blueprint: blueprints.Blueprint, *, symmetric_pixels: bool) -> str:
    """What a model takes from the training data as they are, with the fix; "" if nothing."""
    if source.public is not None:
        return ""
    rules, has_moments = source.rules, blueprint.inputs is not None and not symmetric_pixels
    taken = {
        "the vocabulary": bool(source.words),
        "the categories": rules is not None and any(isinstance(x, list) for x in rules.columns.values()),
        "the means that replace missing values": rules is not None and bool(rules.gaps),
        "the mean and variance of the labels": blueprint.targets not in (None, blueprints.UNSCALED),
        "the moments for standardising": has_moments,
    }
    if not (names := [name for name, is_taken in taken.items() if is_taken]) and rules is None:
        return ""
    public = "FILE" if rules is not None or source.words else "{'x': inputs, 'y': labels}"
    # Rules always hold the mean of each column, for gaps in a later table.
    return (
        f"the saved model would contain {' and '.join(names or ['the column means'])}, computed on the data of all "
        f"clients without noise. Give public_data={public} to compute these on public data, or public_data='test' if "
        "the test examples are public and belong to no client."
    )


def with_rules_of_test(whole: "Data") -> "Data":
    """A table whose test rows were held out, as if it had been read with the rules of these alone."""
    assert whole.rules is not None
    test_x = np.asarray(examples_of(whole.test)["x"])
    if test_x.ndim != 2:
        raise ValueError(
            "compare(public_data='test'): the test windows of a time series overlap the training windows, so they "
            "cannot count as public. Give public_data=FILE."
        )
    return with_rules_of(whole, test_x)


def with_rules_of(whole: "Data", rows: np.ndarray) -> "Data":
    """A table as if it had been read with the rules of some of its rows alone, [E, F]."""
    from jfed.data.table import feature_names

    assert whole.rules is not None
    rules, kept, filled = _rules_of(rows, whole.rules)

    def changed(part: Tree) -> Tree:
        x = np.array(examples_of(part)["x"])
        for column, (gap, mean) in filled.items():
            x[x[:, gap] == 1, column] = mean
        examples = {**examples_of(part), "x": x[:, kept]}
        return part._replace(examples=examples) if isinstance(part, Population) else examples

    names = [feature for column in rules.parties["x"] for feature in feature_names(rules, column)]
    test = None if whole.test is None else changed(whole.test)
    return whole._replace(train=changed(whole.train), test=test, rules=rules, feature_names=names)


def _rules_of(x: np.ndarray, rules: "Rules") -> tuple["Rules", list[int], dict[int, tuple[int, float]]]:
    """The rules of some rows, the columns that they keep, and for each numeric column with gaps its flag and mean."""
    columns: dict[str, Any] = {}
    filled: dict[int, tuple[int, float]] = {}
    gaps, kept, place = [], [], 0
    for name in rules.parties["x"]:
        learned = rules.columns[name]
        flag = place + (len(learned) if isinstance(learned, list) else 1)
        is_gap = x[:, flag] == 1 if name in rules.gaps else np.zeros(len(x), bool)
        if isinstance(learned, list):
            seen = np.flatnonzero(x[:, place:flag].any(0))
            columns[name], own = [learned[i] for i in seen], (place + seen).tolist()
        else:
            columns[name], own = float(x[~is_gap, place].mean(dtype=float)) if not is_gap.all() else 0.0, [place]
            filled |= {place: (flag, columns[name])} if name in rules.gaps else {}
        gaps += [name] * bool(is_gap.any())
        kept += own + [flag] * bool(is_gap.any())
        place = flag + (name in rules.gaps)
    return rules._replace(columns=columns, gaps=gaps), kept, filled
