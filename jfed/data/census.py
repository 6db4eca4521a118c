"""The census income data set, whose columns two parties may share out."""

import csv
import lzma
from pathlib import Path

import numpy as np

_FILE = Path(__file__).parent / "embedded" / "adult.xz"
_COLUMNS = (
    *("age", "work class", "weight", "education", "education years", "marital status", "occupation", "relationship"),
    *("race", "sex", "capital gain", "capital loss", "hours", "country", "income"),
)
_PERSON = ("age", "marital status", "relationship", "race", "sex", "country")
_WORK = ("work class", "education years", "occupation", "capital gain", "capital loss", "hours")
_NUMBERS = {"age", "education years", "capital gain", "capital loss", "hours"}


def adult() -> tuple[dict[str, np.ndarray], dict[str, np.ndarray], dict[str, list[str]]]:
    """Loads the UCI Adult data set: people, and whether they earn more than 50,000 dollars a year.

    Its columns lie in two leaves, for two parties that know different things about the same people:

    | leaf | columns |
    |---|---|
    | `person` [E, 62] | age, marital status, relationship, race, sex, country |
    | `work` [E, 25] | work class, years of education, occupation, capital gain and loss, hours a week |

    Numbers are standardised by the training rows, capital gain and loss after log(1 + x); categories are one-hot. Rows
    with a missing value are left out, as is usual: 30,162 of 32,561 stay for training and 15,060 of 16,281 for testing.
    The column `fnlwgt` is left out, and so is `education`, which `education-num` repeats.

    Source: Becker and Kohavi 1996, UCI Adult, doi:10.24432/C5XW20, CC BY 4.0.

    Returns:
      `(train, test, names)`: leaves `person` and `work`, float32, and `y`, int32 [E], 1 for more than 50,000 dollars;
      and the names of the columns in each leaf.

    >>> train, test, names = adult()
    >>> print(train["person"].shape, test["work"].shape, round(float(train["y"].mean()), 3), names["work"][:2])
    (30162, 62) (15060, 25) 0.249 ['work class=Federal-gov', 'work class=Local-gov']
    """
    texts = lzma.decompress(_FILE.read_bytes()).decode("ascii").split("|1x3 Cross validator\n")
    readers = [csv.reader(text.splitlines(), skipinitialspace=True) for text in texts]
    first, second = ([row for row in reader if row and "?" not in row] for reader in readers)
    table, cut = dict(zip(_COLUMNS, map(np.array, zip(*first, *second, strict=True)), strict=True)), len(first)
    y: np.ndarray = np.char.startswith(table["income"], ">").astype(np.int32)
    train, test = {"y": y[:cut]}, {"y": y[cut:]}
    names = {}
    for leaf, columns in (("person", _PERSON), ("work", _WORK)):
        made = {title: x for name in columns for title, x in _columns(name, table[name], cut).items()}
        names[leaf] = list(made)
        train[leaf], test[leaf] = np.split(np.stack(list(made.values()), axis=1, dtype=np.float32), [cut])
    return train, test, names


def _columns(name: str, values: np.ndarray, cut: int) -> dict[str, np.ndarray]:
    """The named columns that a column of the table becomes; its first `cut` rows are for training."""
    if name not in _NUMBERS:
        return {f"{name}={value}": values == value for value in np.unique(values[:cut])}
    x = np.log1p(values.astype(float)) if name.startswith("capital") else values.astype(float)
    return {name: (x - x[:cut].mean()) / x[:cut].std()}
