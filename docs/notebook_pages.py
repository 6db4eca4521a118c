"""Notebooks that are also pages of the manual, with the outputs of a run.

`notebooks/make.py` runs them. A page is the notebook's text, without the cell that installs jfed; below each block of
code stand what it printed and its figures, which lie in a folder of the page's name.
"""

import base64
import io
import re
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from PIL import Image

NAMES = ["tour"]

_CODE_AND_OUTPUT = re.compile(r"^```python\n(.*?)\n```((?:\n\n```text\n.*?\n```|\n\n!\[[^\n]*)*)", re.M | re.S)


class Cell(NamedTuple):
    """A cell of a notebook."""

    source: str
    is_code: bool


def cells(path: Path) -> Iterator[Cell]:
    """The cells of a text in percent format, as its page shows them."""
    for cell in re.split(r"^# %%", path.read_text(encoding="utf-8"), flags=re.M)[1:]:
        kind, _, source = cell.partition("\n")
        if "[markdown]" in kind:
            yield Cell(re.sub(r"^# ?", "", source, flags=re.M).strip().replace("](../docs/", "]("), is_code=False)
        elif not re.search(r'^URL = "', source, re.M):
            yield Cell(source.strip(), is_code=True)


def write(path: Path, outputs: Mapping[str, Sequence[Any]], docs: Path) -> None:
    """Writes the page of a text and its figures, from the outputs of a kernel by the source of their cell."""
    folder = docs / path.stem
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    shown = [_shown(outputs[cell.source], folder) for cell in cells(path) if cell.is_code]
    folder.with_suffix(".md").write_text(_page(path, shown), encoding="utf-8")


def updated(path: Path, docs: Path) -> str | None:
    """The page of a text with the outputs that its page has now; None if other code has produced them."""
    page = docs / f"{path.stem}.md"
    stored = _CODE_AND_OUTPUT.findall(page.read_text(encoding="utf-8")) if page.exists() else []
    if [code for code, _ in stored] != [cell.source for cell in cells(path) if cell.is_code]:
        return None
    return _page(path, [output for _, output in stored])


def _page(path: Path, shown: Sequence[str]) -> str:
    outputs = iter(shown)
    parts = [f"```python\n{source}\n```{next(outputs)}" if is_code else source for source, is_code in cells(path)]
    origin = (
        f"This page is the notebook `notebooks/{path.stem}.ipynb`, with the outputs of a run on a CPU.\n"
        f"`python notebooks/make.py --run {path.stem}` writes it."
    )
    return "\n\n".join([*parts, origin]) + "\n"


def _shown(outputs: Sequence[Any], folder: Path) -> str:
    """A cell's standard output and figures in Markdown. Notes on standard error depend on the machine."""
    printed = "".join(output["text"] for output in outputs if output.get("name") == "stdout").rstrip()
    text = f"\n\n```text\n{printed}\n```" if printed else ""
    title = printed.partition("\n")[0]  # of the table that a figure goes with
    for output in outputs:
        if "image/png" in output.get("data", {}):
            number = len(list(folder.iterdir())) + 1
            image = Image.open(io.BytesIO(base64.b64decode(output["data"]["image/png"])))
            image.convert("RGB").quantize(256).save(folder / f"{number}.png", optimize=True)
            text += f"\n\n![Figure {number}: {title}]({folder.name}/{number}.png)"
    return text
