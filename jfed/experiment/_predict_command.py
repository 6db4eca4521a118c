"""The options of `jfed predict`."""

import dataclasses
from collections.abc import Sequence
from typing import Annotated, Any

import tyro

from jfed._storage import _files
from jfed.experiment import _parser, _predicting, script
from jfed.experiment.command import _option


@dataclasses.dataclass(frozen=True)
class Predict:
    """Predicts the rows of a table with a kept model, as in `jfed predict runs/heart new.csv --id patient`.

    The table needs all columns that the model reads, in any order, and no labels. The result has each row's class with
    the probabilities, or its amount.
    """

    folder: Annotated[tyro.conf.Positional[str], _option("FOLDER")]
    """Of a comparison with --keep-models, or of a site's model."""
    file: Annotated[tyro.conf.Positional[str], _option("FILE")]
    """The table of new rows."""
    out: Annotated[str, _option("FILE")] = "predictions.csv"
    """The result; by default predictions.csv."""
    id: Annotated[str | None, _option("COLUMN")] = None
    """A column to copy into the result."""
    method: Annotated[str | None, _option("LABEL")] = None
    """The method, if the comparison has several."""
    setting: Annotated[str | None, _option("LABEL")] = None
    """The setting, if the comparison has several."""
    seed: Annotated[int, _option("N")] = 0
    """The run of that method; by default 0."""
    client: Annotated[int | None, _option("N")] = None
    """The client whose personal model predicts."""
    model: Annotated[str | None, _option("FILE.py:NAME")] = None
    """Your own model, if the comparison has trained one."""
    encoding: Annotated[str | None, _option("X")] = None
    """Of the table, such as cp1252."""
    separator: Annotated[str | None, _option("X")] = None
    """Between its cells."""
    decimal: Annotated[str | None, _option("X")] = None
    """Its decimal sign, a point or a comma."""
    sheet: Annotated[int | str, _option("X")] = 0
    """The number or name of its Excel sheet."""
    quoted: Annotated[bool | None, _option("True|False")] = None
    """Whether quotation marks enclose its cells."""
    column_names: Annotated[tuple[str, ...], _option("X ...")] = ()
    """For a table without a header."""

    def run(self) -> None:
        """Writes the predictions, and prints the path of their file."""
        options: dict[str, Any] = dataclasses.asdict(self) | {"column_names": self.column_names or None}
        folder, file, out = options.pop("folder"), *(_files.located(options.pop(name)) for name in ("file", "out"))
        if not file.exists():
            raise ValueError(
                f"predict: there is no file {file}. Give the path of the table, absolute or relative to the current "
                "folder."
            )
        if file.resolve() == out.resolve():
            raise ValueError(
                f"predict(--out {out}): this is the input file, so writing the predictions to it would replace the "
                "table. Name another file as --out."
            )
        _predicting.write(out, _predicting.predictions(folder, file, **options))
        print(out)


def main(arguments: Sequence[str]) -> None:
    """Writes the predictions of a kept model for the rows of a table, and prints the path of that file."""
    script.as_script(_parser.parsed(Predict, arguments, "jfed predict").run)
