"""What the README, the manual and the notebooks of the last release show keeps working.

`git archive -o tests/released/manual_COMMIT.zip COMMIT README.md docs/*.md notebooks/*.py` has stored them. An example
that today's manual still has runs in its tests; any other runs here.
"""

import ast
import importlib
import re
import zipfile
from pathlib import Path

import pytest
from helpers import manual, tiny_models

RELEASED = zipfile.Path(Path(__file__).parent / "released" / "manual_e13ee5fa.zip")
PAGES = [RELEASED / "README.md", *(RELEASED / "docs").iterdir()]
NOTEBOOKS = [path for path in (RELEASED / "notebooks").iterdir() if path.stem != "make"]


def code_of(path):
    """The statements of a notebook, or of each block of a page, without comments."""
    if path.suffix == ".py":
        return [ast.dump(ast.parse(path.read_text(encoding="utf-8")))]
    return [ast.dump(ast.parse(block)) for block in manual.blocks(path)] + manual.blocks(path, "py")


def has_changed(path):
    today = manual.HOUSE / path.at
    return code_of(path) != (code_of(today) if today.exists() else [])


def test_every_name_of_the_reference_is_at_its_path():
    reference = (RELEASED / "docs" / "api.md").read_text(encoding="utf-8")
    sections = re.findall(r"^### (\S+)\n(.*?)(?=^##|\Z)", reference, re.M | re.S)
    names = [(module, name) for module, text in sections for name in re.findall(r"^\| `(\w+)`", text, re.M)]
    assert len(names) > 1000 and not [one for one in names if not hasattr(importlib.import_module(one[0]), one[1])]


def test_every_command_is_still_one_of_the_manual():
    for needs_pytorch in False, True:
        today = {line for _, line in manual.commands(manual.PAGES, pytorch=needs_pytorch)}
        released = {line for _, line in manual.commands(PAGES, pytorch=needs_pytorch)}
        assert released and released <= today


@pytest.mark.slow
@pytest.mark.parametrize("path", [*filter(has_changed, PAGES + NOTEBOOKS)], ids=lambda path: path.name)
def test_an_example_that_has_since_changed_runs_unedited(path, tmp_path):
    code = path.read_text(encoding="utf-8") if path.suffix == ".py" else "\n".join(manual.blocks(path))
    code = code.replace("distilbert/distilgpt2", str(tiny_models.FOLDER / "gpt2"))
    code = code.replace("--model resnet20", "--model lenet5 --programs none")
    assert manual.printed(f"{code}\nprint('done')", tmp_path).endswith("done\n")
