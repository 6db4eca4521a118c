"""Builds the documentation as a website, with the notebooks run and any warning an error.

    python docs/site.py --open   # builds it in site/ and opens it in a browser
    python docs/site.py --fast   # does not run the notebooks

The tour is not run: the site shows its page, which has its outputs. It needs `pip install "jfed[docs]"`.
"""

import argparse
import ast
import re
import shutil
import sys
import tempfile
import webbrowser
from pathlib import Path

HOUSE = Path(__file__).parents[1]
DOCS = HOUSE / "docs"
sys.path[:0] = [str(HOUSE), str(HOUSE / "notebooks"), str(DOCS)]

import api  # noqa: E402
import make  # noqa: E402
import notebook_pages  # noqa: E402
from sphinx.cmd.build import build_main  # noqa: E402

INDEX = (DOCS / "README.md").read_text(encoding="utf-8")
LISTED = re.findall(r"^\| \[.*?\]\(\.\./notebooks/(\w+)\.ipynb\)", INDEX, re.M)
NOTEBOOKS = [name for name in LISTED if name not in notebook_pages.NAMES]
ON_THE_SITE = {"api": "reference/index", "../CHANGELOG": "changelog"}


def write_sources(folder: Path) -> None:
    """Collects the pages, the notebooks, the reference and the gallery."""
    shutil.copytree(DOCS, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.py", "api.md", "__pycache__"))
    shutil.copy(DOCS / "conf.py", folder)
    (folder / "notebooks").mkdir()
    for name in NOTEBOOKS:
        text = make.notebook(HOUSE / "notebooks" / f"{name}.py")
        (folder / "notebooks" / f"{name}.ipynb").write_text(text, encoding="utf-8")
    (folder / "changelog.md").write_text((HOUSE / "CHANGELOG.md").read_text(encoding="utf-8"), encoding="utf-8")
    (folder / "experiments.md").write_text(gallery(), encoding="utf-8")
    (folder / "reference").mkdir()
    for room in api.ROOMS:
        (folder / "reference" / f"{room}.rst").write_text(reference(room), encoding="utf-8")
    topics = "".join(toctree(topic, rooms.split(), shown=True) for topic, rooms in api.TOPICS.items())
    (folder / "reference" / "index.md").write_text(f"# Functions and types\n{topics}", encoding="utf-8")
    (folder / "index.md").write_text(front(), encoding="utf-8")
    for page in folder.rglob("*.md"):
        page.write_text(without_strays(page, folder), encoding="utf-8")
    parts = navigation()
    listed = {"index", *(page for pages in parts.values() for page in pages)}
    for page in (*folder.glob("*.md"), *folder.glob("results/*.md")):
        if page.relative_to(folder).with_suffix("").as_posix() not in listed:  # it only leads to other pages
            page.write_text(f"---\norphan: true\n---\n{page.read_text(encoding='utf-8')}", encoding="utf-8")
    with (folder / "index.md").open("a", encoding="utf-8") as file:
        file.writelines(toctree(caption, pages) for caption, pages in parts.items())


def navigation() -> dict[str, list[str]]:
    """The parts of the site with their pages, as the manual's index and that of the results list them."""
    parts = {"The tour": notebook_pages.NAMES}
    listed_apart = {"results/README", *notebook_pages.NAMES}
    for caption, text in re.findall(r"^## (.*?)\n(.*?)(?=^## |\Z)", INDEX, re.M | re.S):
        pages = re.findall(r"^\| \[.*?\]\(([\w./]+)\.md\)", text, re.M)
        parts[caption] = [ON_THE_SITE.get(page, page) for page in pages if page not in listed_apart]
        parts[caption] += [f"notebooks/{name}" for name in NOTEBOOKS if f"/{name}.ipynb" in text]
    results = re.findall(r"\]\((\w+)\.md\) \|$", (DOCS / "results" / "README.md").read_text(encoding="utf-8"), re.M)
    return parts | {"Results": ["results/README", *(f"results/{name}" for name in results), "experiments"]}


def front() -> str:
    """The README, whose links lead to pages of the site."""
    text = (HOUSE / "README.md").read_text(encoding="utf-8")
    text = text.replace("](docs/", "](")
    return text.replace("](CHANGELOG.md)", "](changelog.md)")


def without_strays(page: Path, folder: Path) -> str:
    """A page whose links to files that the site does not have are plain text."""

    def one(link: re.Match) -> str:
        target = link[2].partition("#")[0]
        known = not target or ":" in target or (page.parent / target).exists()
        return link[0] if known else link[1]

    text = page.read_text(encoding="utf-8").replace("](docs/", "](").replace("](api.md)", "](reference/index.md)")
    for name in notebook_pages.NAMES:
        text = re.sub(rf"\]\((\.\./)?notebooks/{name}\.ipynb\)", f"]({name}.md)", text)
    if page.stem in notebook_pages.NAMES:
        text = re.sub(r"\]\(\.\./experiments/(\w+)\.py\)", _in_the_gallery, text)
    text = text.replace("](../notebooks/", "](notebooks/").replace("](../CHANGELOG.md)", "](changelog.md)")
    return re.sub(r"(?<!!)\[([^\[\]]*)\]\(([^()\s]*)\)", one, text)


def _in_the_gallery(link: re.Match) -> str:
    """The end of a link to a script, as one to its section of the gallery."""
    return f"](experiments.md#{link[1]})" if (HOUSE / "experiments" / f"{link[1]}.py").exists() else link[0]


def toctree(caption: str, pages: list[str], *, shown: bool = False) -> str:
    """A part of the site's navigation, which may be `shown` on its page too."""
    options = [":maxdepth: 1" if shown else ":hidden:", f":caption: {caption}"]
    return "\n".join(["", "```{toctree}", *options, "", *pages, "```", ""])


def reference(room: str) -> str:
    """The page of a module: every public name with its docstring, the main ones first."""
    title, values = f"jfed.{room}", api.offered(room)
    # `parallel.hybrid` is a function and a module.
    option = "   :no-index:\n" if room == "parallel.hybrid" else ""
    parts = [f"{title}\n{'=' * len(title)}\n", f".. automodule:: {title}\n   :no-members:\n{option}"]
    constants = api.constants(sys.modules[title])
    for name in api.entries(room):
        value = values[name]
        if callable(value) and str(getattr(value, "__module__", "")).startswith("jfed"):
            parts.append(f".. auto{'class' if isinstance(value, type) else 'function'}:: {title}::{name}\n{option}")
        else:
            parts.append(f".. data:: {name}\n{option}\n   {api.first_line(constants.get(name)).replace('`', '``')}\n")
    return "\n".join(parts)


def gallery() -> str:
    """Every experiment with its claim, its command and, where there is one, the plot that it made."""
    parts = ["# Experiments\n\nEach runs from any folder and takes `--smoke`, a short run on little data.\n"]

    def command(found: re.Match) -> str:
        return f"```\n{found[1]}\n```\n" + (f"It takes {found[2]}." if found[2] else "")

    for path in sorted((HOUSE / "experiments").glob("*.py")):
        said = ast.get_docstring(ast.parse(path.read_text(encoding="utf-8"))) or ""
        title, _, rest = said.partition("\n\n")
        rest = re.sub(r"^Command: (.*?)(?:  # (.*))?$", command, rest, flags=re.M)
        plots = [p for p in (f"plots/{path.stem}.png", f"{path.stem}.png") if (DOCS / p).exists()]
        plot = f"![{path.stem}]({plots[0]})\n\n" if plots else ""
        parts.append(f"## {path.stem}\n\n{title}\n\n{plot}{rest}\n")
    return "\n".join(parts)


def main() -> int:
    """Builds the site and returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--open", action="store_true", help="open it in a browser")
    parser.add_argument("--fast", action="store_true", help="show the notebooks without running them")
    parser.add_argument("--out", type=Path, default=HOUSE / "site", help="folder of the site")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        write_sources(Path(folder))
        mode = "off" if options.fast else "force"
        arguments = ["-q", "-W", "--keep-going", "-b", "html", "-D", f"nb_execution_mode={mode}"]
        code = build_main([*arguments, "-d", f"{folder}/.doctrees", folder, str(options.out)])
    if code == 0:
        print(options.out / "index.html")
        if options.open:
            webbrowser.open((options.out / "index.html").resolve().as_uri())
    return code


if __name__ == "__main__":
    sys.exit(main())
