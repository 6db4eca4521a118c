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
    parts = [[row for row in reader if row and "?" not in row] for reader in readers]
    tables = [dict(zip(_COLUMNS, map(np.array, zip(*rows, strict=True)), strict=True)) for rows in parts]
    train, test = ({"y": np.char.startswith(table["income"], ">").astype(np.int32)} for table in tables)
    names = {}
    for leaf, columns in (("person", _PERSON), ("work", _WORK)):
        made = [_made(name, tables[0][name], tables[1][name]) for name in columns]
        names[leaf] = [name for some, _, _ in made for name in some]
        train[leaf], test[leaf] = (np.concatenate([one[i] for one in made], axis=1) for i in (1, 2))
    return train, test, names


def _made(name: str, train: np.ndarray, test: np.ndarray) -> tuple[list[str], np.ndarray, np.ndarray]:
    """Names and values of the columns that a column of the table becomes."""
    if name not in _NUMBERS:
        values = np.unique(train)
        one_hot = [(part[:, None] == values).astype(np.float32) for part in (train, test)]
        return [f"{name}={value}" for value in values], one_hot[0], one_hot[1]
    numbers = [part.astype(float) for part in (train, test)]
    if name.startswith("capital"):
        numbers = [np.log1p(part) for part in numbers]
    mean, spread = numbers[0].mean(), numbers[0].std()
    scaled = [((part - mean) / spread).astype(np.float32)[:, None] for part in numbers]
    return [name], scaled[0], scaled[1]
