"""Settings of Sphinx for the site that `python docs/site.py` builds."""

import inspect
import re
from typing import Any

import examples

project = "jfed"
copyright = "the jfed authors"  # noqa: A001
extensions = ["myst_nb", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinx_copybutton"]
html_theme = "furo"
html_title = "jfed"
html_static_path = ["site.css"]
html_css_files = ["site.css"]
copybutton_exclude = ".linenos, .gp, .go"  # the prompts and results of examples
html_show_sourcelink = False
default_role = "literal"  # `name` in docstrings is code, as in Markdown
autodoc_typehints = "none"  # signatures have them already
autodoc_member_order = "bysource"
autodoc_default_options = {"members": True}
autodoc_preserve_defaults = True  # as written, and not as <function ...>
napoleon_use_rtype = False  # what stands before a colon under Returns is no type
highlight_language = "none"  # boxes without a language hold commands and output
smartquotes = False  # they would turn the two hyphens of a flag into a dash
myst_heading_anchors = 3
nb_execution_excludepatterns = ["fine_tune.ipynb", "pytorch_model.ipynb"]  # tests run these, which need downloads
nb_execution_timeout = 300
nb_execution_raise_on_error = True
nb_merge_streams = True


def setup(app: Any) -> None:
    """Adapts docstrings, which are plain text with a little Markdown, to reStructuredText."""
    app.connect("autodoc-process-docstring", _plain_text, priority=400)  # before napoleon reads the sections
    app.connect("autodoc-process-docstring", _with_imports, priority=300)
    app.connect("autodoc-skip-member", _without_fields)


def _plain_text(app: Any, what: str, name: str, thing: Any, options: Any, lines: list[str]) -> None:
    fields = _fields(thing) if what == "class" and issubclass(thing, tuple) and hasattr(thing, "_fields") else []
    lines[:] = _literal_columns([_marked(line) for line in _tables(lines)] + fields)


def _with_imports(app: Any, what: str, name: str, thing: Any, options: Any, lines: list[str]) -> None:
    """Begins the first example with the imports that it takes from its module."""
    for i, line in enumerate(lines):
        if prompt := re.match(r"\s*>>> ", line):
            lines[i:i] = [prompt[0] + statement for statement in examples.imports(thing)]
            return


def _without_fields(app: Any, what: str, name: str, thing: Any, skip: bool, options: Any) -> bool:
    """Leaves out what every `NamedTuple` has; `_fields` shows its fields with their comments."""
    if inspect.ismodule(thing):  # it has a page of its own
        return True
    return True if type(thing).__name__ == "_tuplegetter" or name in ("count", "index") else skip


def _fields(kind: type) -> list[str]:
    """The fields of a `NamedTuple` as its source has them, unless its docstring explains them."""
    if "Attributes:" in (kind.__doc__ or ""):
        return []
    try:
        source = inspect.getsource(kind)
    except (OSError, TypeError):
        return []
    own = [line for line in source.splitlines() if re.match(r"    (\w+: |#)", line)]
    return ["", *own, ""]


def _marked(line: str) -> str:
    """`code` as ``code``, and bars that are no markup."""
    if line.lstrip().startswith((">>>", "...")):
        return line
    parts = re.split(r"(`[^`]+`)", line)
    for i, part in enumerate(parts):
        if i % 2:
            parts[i] = f"``{part[1:-1].strip()}``" + ("\\ " if parts[i + 1][:1].isalnum() else "")
        else:
            parts[i] = part.replace("|", r"\|")
    return "".join(parts)


def _tables(lines: list[str]) -> list[str]:
    """Markdown tables as reStructuredText."""
    found: list[str] = []
    is_row = [bool(re.fullmatch(r"\s*\|[ -].*\|", line)) for line in lines]  # not a line that starts with a norm, |x|
    for i, line in enumerate(lines):
        indent = line[: len(line) - len(line.lstrip())]
        if not is_row[i]:
            found.append(line)
            continue
        if re.fullmatch(r"\s*\|[-| :]+\|", line):
            continue
        if i == 0 or not is_row[i - 1]:
            found += ["", f"{indent}.. list-table::", f"{indent}   :header-rows: 1", ""]
        cells = [cell.strip() for cell in re.split(r"(?<!\\)\|", line.strip()[1:-1])]
        found += [f"{indent}   {'* -' if j == 0 else '  -'} {cell}".rstrip() for j, cell in enumerate(cells)]
        if i + 1 == len(lines) or not is_row[i + 1]:
            found.append("")
    return found


def _literal_columns(lines: list[str]) -> list[str]:
    """Indented paragraphs, such as lists of names in columns, keep their lines."""
    found: list[str] = []
    inside = False
    for line, before in zip(lines, ["", *lines], strict=False):
        deep = line.startswith("    ") and not line.lstrip().startswith((".. ", "* - ", "- "))
        if deep and not before.strip() and not inside:
            found += ["::", ""]
            inside = True
        elif line.strip() and not line.startswith("    "):
            inside = False
        found.append(line)
    return found
