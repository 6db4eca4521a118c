"""Public examples, from which a model may take moments, categories and a vocabulary without spending privacy."""

from typing import TYPE_CHECKING

import numpy as np

from jfed.experiment._workloads import blueprints
from jfed.experiment._workloads.clients import examples_of
from jfed.experiment._workloads.data import refitting

if TYPE_CHECKING:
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
    return refitting.with_rules_of(whole, test_x)
