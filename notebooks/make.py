"""Makes a Jupyter notebook of each text in this folder.

    python notebooks/make.py                   # after a text has changed
    python notebooks/make.py --check           # whether that was forgotten
    python notebooks/make.py --run tour        # runs the tour, and writes it with its outputs as docs/tour.md
    python notebooks/make.py --repository URL  # fills in the address, and adds badges for Colab

It needs `pip install "jfed[docs]"`.
"""

import argparse
import re
import sys
import tempfile
from pathlib import Path

import jupytext
import nbclient
import nbformat

HERE = Path(__file__).parent
DOCS = HERE.parent / "docs"
sys.path.insert(0, str(DOCS))

import notebook_pages  # noqa: E402

INDEX = DOCS / "README.md"
ADDRESS = re.compile(r'^URL = "(.*)"', re.M)  # in the cell that installs jfed
ROW = re.compile(r"^(\| \[[^]]+\]\(\.\./notebooks/(\w+)\.ipynb\)).*?(?= \|)", re.M)  # the first column in the index
GITHUB = "https://github.com/"
BADGE = "https://colab.research.google.com/assets/colab-badge.svg"
COLAB = "https://colab.research.google.com/github/"


def badge(address: str, name: str) -> str:
    """A badge that opens a notebook in Colab."""
    return f"[![Open in Colab]({BADGE})]({COLAB}{address.removeprefix(GITHUB)}/blob/main/notebooks/{name}.ipynb)"


def with_address(text: str, address: str) -> str:
    """A notebook's text or the index with the address in its first cell, and a badge for each notebook it lists."""
    text = ADDRESS.sub(f'URL = "{address}"', text)
    return ROW.sub(lambda row: f"{row[1]} {badge(address, row[2])}", text)


def notebook(path: Path) -> str:
    """A text as a notebook in JSON, the same each time; an address on GitHub gives it a badge and absolute links."""
    text = path.read_text(encoding="utf-8")
    (address,) = set(ADDRESS.findall(text))
    made = jupytext.reads(text, fmt="py:percent")
    if address.startswith(GITHUB):
        for cell in made.cells:  # Colab opens a notebook without the files around it
            if cell.cell_type == "markdown":
                cell.source = cell.source.replace("](../", f"]({address}/blob/main/")
        made.cells.insert(0, nbformat.v4.new_markdown_cell(badge(address, path.stem)))
    made.metadata = {
        "colab": {"provenance": []},
        "kernelspec": {"display_name": "Python 3", "language": "python", "name": "python3"},
    }
    for i, cell in enumerate(made.cells):
        cell["id"] = f"{path.stem.replace('_', '-')}-{i}"
        cell["metadata"] = {}
    return nbformat.writes(made) + "\n"


def run(path: Path) -> None:
    """Runs a text in a fresh kernel, and writes its page and its figures."""
    made = nbformat.reads(notebook(path), as_version=4)
    with tempfile.TemporaryDirectory() as folder:
        nbclient.execute(made, cwd=folder, timeout=None)
    outputs = {cell.source: cell.outputs for cell in made.cells if cell.cell_type == "code"}
    notebook_pages.write(path, outputs, DOCS)


def main() -> None:
    """Writes the notebooks, or checks them."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--check", action="store_true", help="write nothing; fail if a notebook or page is out of date")
    mode.add_argument("--run", choices=notebook_pages.NAMES, help="run this notebook, and write its page with outputs")
    parser.add_argument("--repository", metavar="URL", help="the address on GitHub, for the texts and the manual")
    options = parser.parse_args()
    texts = sorted(path for path in HERE.glob("*.py") if path.name != "make.py")
    if options.repository:
        address = options.repository.removesuffix("/").removesuffix(".git")
        if not re.fullmatch(rf"{re.escape(GITHUB)}[\w.-]+/[\w.-]+", address):
            sys.exit(f"error: {options.repository} is no address such as https://github.com/NAME/jfed")
        for path in [*texts, INDEX]:
            path.write_text(with_address(path.read_text(encoding="utf-8"), address), encoding="utf-8")
    if options.run:
        run(HERE / f"{options.run}.py")
    files: dict[Path, str] = {path.with_suffix(".ipynb"): notebook(path) for path in texts}
    pages = {name: notebook_pages.updated(HERE / f"{name}.py", DOCS) for name in notebook_pages.NAMES}
    files |= {DOCS / f"{name}.md": page for name, page in pages.items() if page is not None}
    old = [path for path, made in files.items() if not path.exists() or path.read_text(encoding="utf-8") != made]
    if not options.check:
        for path in old:
            path.write_text(files[path], encoding="utf-8")
    for name, page in pages.items():
        if page is None:
            sys.exit(f"error: docs/{name}.md has other code than {name}.py; run python notebooks/make.py --run {name}")
    if options.check and old:
        sys.exit(f"error: {', '.join(path.name for path in old)} differ from their texts; run python notebooks/make.py")
    print(f"{len(texts)} notebooks, {len(old)} {'out of date' if options.check else 'written'}")


if __name__ == "__main__":
    main()
