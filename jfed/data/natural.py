"""Data sets with natural clients: the roles of Shakespeare's plays, four hospitals, and the writers of MNIST.

Each client's rows are split by rule and not at random, so that every run on every machine trains and
tests on the same rows.

Notation: E examples.
"""

import csv
import json
import lzma
import math
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jfed._base import _validate
from jfed.core import Population
from jfed.data import partition, sets
from jfed.data.population import by_owner, from_clients

_EMBEDDED = Path(__file__).parent / "embedded"


def shakespeare(
    *, window: int = 80, min_speeches: int = 2, test_fraction: float = 0.2
) -> tuple[Population, Population, str]:
    """Loads Shakespeare's plays for next-character prediction, with one client per role in a play.

    A role's first speeches are for training and its last speeches for testing, so that no speech is in
    both parts. Each part is one text, with a newline after every speech. It is cut into windows that do
    not overlap, and the last window is padded. Train and test have the same clients in the same order.
    This is the task of McMahan et al. 2017, arXiv:1602.05629. The edition is not LEAF's, so the numbers of
    clients differ.

    A role needs `min_speeches` speeches, at least 2, so that both parts have one. `test_fraction` of them, in (0, 1),
    are for testing, rounded up.

    Returns `(train, test, vocabulary)`. Leaves are `x`, the characters, and `y`, the one after each, both int32
    [E, window]. Character `vocabulary[i]` has the number i + 1; 0 is the pad symbol, so a model needs
    `len(vocabulary) + 1` = 76 symbols. Padding is 0 in `x`, -1 in `y`.

    >>> train, test, vocabulary = shakespeare(min_speeches=200)
    >>> text = "".join(vocabulary[i - 1] for i in train.examples["x"][0].tolist())
    >>> len(train.size), len(vocabulary), text[:21]
    (7, 75, 'Dear Celia, I show mo')
    """
    _validate.at_least_one("shakespeare", "window", window, "80 is usual")
    cure = "a role needs a speech to train on and one to test on"
    _validate.whole_number("shakespeare", "min_speeches", min_speeches, cure, low=2)
    if not 0 < test_fraction < 1:
        raise ValueError(f"shakespeare(test_fraction={test_fraction}): test_fraction must lie in (0, 1); 0.2 is usual.")
    roles = _roles()
    # Taken from all roles, so that symbols do not depend on `min_speeches`.
    vocabulary = "".join(sorted(set().union("\n", *(speech for *_, own in roles for speech in own))))
    number = np.zeros(128, np.int32)
    number[np.frombuffer(vocabulary.encode("ascii"), np.uint8)] = 1 + np.arange(len(vocabulary))
    parts: tuple[list, list] = ([], [])
    for _, _, own in roles:
        if len(own) < min_speeches:
            continue
        # The small term keeps 0.2 * 15 = 3.0000000000000004 at 3.
        held = min(len(own) - 1, max(1, math.ceil(test_fraction * len(own) - 1e-9)))
        for part, chosen in zip(parts, (own[:-held], own[-held:]), strict=True):
            text = "".join(speech + "\n" for speech in chosen).encode("ascii")
            part.append(_windows(number[np.frombuffer(text, np.uint8)], window))
    if not parts[0]:
        raise ValueError(
            f"shakespeare(min_speeches={min_speeches}): no role has that many speeches. Lower min_speeches; the "
            "default of 2 keeps 1,125 roles."
        )
    return from_clients(parts[0]), from_clients(parts[1]), vocabulary


def speeches(*, roles: int | None = None) -> list[dict[str, str]]:
    """Loads the speeches of Shakespeare's plays as rows `{"play", "role", "text"}`, for `read_texts`.

    `roles` keeps so many of those that speak most. A role's name includes its play; its speeches are in their order.

    >>> rows = speeches(roles=20)
    >>> len({row["role"] for row in rows}), rows[0]["role"]
    (20, 'HAMLET in hamlet')
    """
    if roles is not None:
        _validate.at_least_one("speeches", "roles", roles, "leave it out to keep all roles")
    chosen = sorted(_roles(), key=lambda role: -sum(map(len, role[2])))[:roles]
    return [{"play": play, "role": f"{role} in {play}", "text": text} for play, role, own in chosen for text in own]


def _roles() -> list[Any]:
    """`[play, role, speeches]` of every role."""
    return json.loads(lzma.decompress((_EMBEDDED / "roles.json.xz").read_bytes()))


def _windows(text: np.ndarray, window: int) -> dict[str, np.ndarray]:
    """Cuts a text and its next characters into windows [E, window]; the last character is only a target."""
    count = -(-(len(text) - 1) // window)
    x, y = np.zeros(count * window, np.int32), np.full(count * window, -1, np.int32)
    x[: len(text) - 1], y[: len(text) - 1] = text[:-1], text[1:]
    return {"x": x.reshape(count, window), "y": y.reshape(count, window)}


_NUMBERS = ("age", "trestbps", "chol", "thalch", "oldpeak", "ca")
_TWO = {"sex": ("Female", "Male"), "fbs": ("FALSE", "TRUE"), "exang": ("FALSE", "TRUE")}
_MANY = {
    "cp": ("typical angina", "atypical angina", "non-anginal", "asymptomatic"),
    "restecg": ("normal", "st-t abnormality", "lv hypertrophy"),
    "slope": ("upsloping", "flat", "downsloping"),
    "thal": ("normal", "fixed defect", "reversable defect"),
}
_MAY_BE_MISSING = ("trestbps", "chol", "fbs", "restecg", "thalch", "exang", "oldpeak", "slope", "ca", "thal")
HOSPITALS = ("Cleveland", "Hungary", "Switzerland", "VA Long Beach")
HEART_FEATURES = (
    *_NUMBERS,
    *_TWO,
    *(f"{name}={value}" for name, values in _MANY.items() for value in values),
    *(f"{name} missing" for name in _MAY_BE_MISSING),
)
"""Names of the 32 columns of `x` in `heart`."""


def heart() -> tuple[Population, Population, list[str]]:
    """Loads the UCI heart disease data: 920 patients, with one client per hospital and a real shift between the four.

    The 13 features become 32 columns, named in `HEART_FEATURES`:

      * 6 numbers (age, resting blood pressure, cholesterol, greatest heart rate, ST depression, vessels
        coloured), standardized with the mean and deviation of the known values in all hospitals' training
        rows; a missing value is 0, the mean. A pressure or cholesterol of 0 counts as missing: no living
        patient has one, and Switzerland recorded all its cholesterol as 0.
      * 3 yes/no features (sex is male, fasting sugar, exercise angina) as 1 and -1; missing is 0.
      * 4 categories one-hot, 13 columns; missing is all 0.
      * 10 columns that are 1 where a feature is missing. Hospitals differ in their missing features.

    The label is 1 if there is any disease (`num` > 0). The source table lists row 304 under Cleveland; it
    belongs to Hungary and is moved there, which gives 303, 294, 123 and 200 rows. In each hospital, every
    fifth row of the healthy and every fifth row of the ill patients is for testing. The standardization
    shares statistics among hospitals; a strict study would refit it on the rows of one hospital.

    Source: Janosi, Steinbrunn, Pfisterer and Detrano 1989, UCI Heart Disease, doi:10.24432/C52P4X,
    CC BY 4.0.

    Returns:
      `(train, test, hospitals)`: leaves `x` float32 [E, 32] and `y` int32 [E], and the four names.

    >>> train, test, hospitals = heart()
    >>> print(hospitals, train.size, test.size, train.examples["x"].shape)
    ['Cleveland', 'Hungary', 'Switzerland', 'VA Long Beach'] [244 236  99 161] [59 58 24 39] (740, 32)
    """
    with open(_EMBEDDED / "heart_disease_uci.csv", newline="", encoding="utf-8") as file:
        rows = list(csv.DictReader(file))
    for row in rows:
        if row["id"] == "304":
            row["dataset"] = "Hungary"
        for name in ("trestbps", "chol"):
            if row[name] == "0":
                row[name] = ""
    rows.sort(key=lambda row: (HOSPITALS.index(row["dataset"]), int(row["id"])))
    hospital = np.array([HOSPITALS.index(row["dataset"]) for row in rows])
    y = np.array([int(row["num"]) > 0 for row in rows], np.int32)
    test = np.zeros(len(rows), bool)
    for group in range(2 * len(HOSPITALS)):
        test[np.flatnonzero(2 * hospital + y == group)[4::5]] = True

    columns = []
    for name in _NUMBERS:
        known = np.array([row[name] != "" for row in rows])
        value = np.array([float(row[name] or 0) for row in rows])
        fit = value[known & ~test]
        columns.append(np.where(known, (value - fit.mean()) / fit.std(), 0))
    for name, values in _TWO.items():
        columns.append([0 if row[name] == "" else 2 * values.index(row[name]) - 1 for row in rows])
    for name, values in _MANY.items():
        columns += [[row[name] == value for row in rows] for value in values]
    columns += [[row[name] == "" for row in rows] for name in _MAY_BE_MISSING]
    x = np.array(columns, np.float32).T
    parts = [by_owner({"x": x, "y": y}, np.where(chosen, hospital, -1)) for chosen in (~test, test)]
    return parts[0], parts[1], list(HOSPITALS)


def mnist_by_writer(*, embedded: bool = False, download: bool = False) -> tuple[Any, Any, Population]:
    """Loads MNIST with its 539 writers as clients.

    Returns `(train, test, clients)`: both parts as from `mnist`, and the training images by client. `download=True`
    downloads MNIST if no copy is found (12 MB). For quick tests, `embedded=True` takes the part of Fashion-MNIST that
    comes with jfed instead, over 100 clients.

    >>> mnist_by_writer(embedded=True)[2].size.shape
    (100,)
    """
    if embedded:
        train, test = sets.fashion_small()
        owner = partition.iid(jax.random.key(0), len(train["y"]), num_clients=100)
    else:
        train, test = sets.mnist(download=download)
        owner, _ = partition.natural(sets.mnist_writers()[0])
    return train, test, by_owner(train, owner, num_classes=10)
