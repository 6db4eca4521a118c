"""Texts, tables and paths that display themselves as the last line of a notebook's cell.

They use IPython's protocol, `_repr_html_` and its relatives, and do not import it.
"""

import html
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

Bundle = tuple[dict[str, Any], dict[str, Any]]
"""The data and the metadata of an output, each by MIME type."""


class Text(str):
    """A `str` that a notebook shows as it is printed, or by its HTML."""

    _html: str | None = None

    def __reduce__(self) -> tuple:
        return str, (str(self),)  # so that reading a pickle needs no private class

    def _repr_pretty_(self, printer: Any, cycle: bool) -> None:
        printer.text(str(self))

    def _repr_html_(self) -> str | None:
        return self._html


def text(plain: str, as_html: str | None = None) -> str:
    """A text with the HTML that a notebook shows in its place, if there is any."""
    made = Text(plain)
    made._html = as_html
    return made


def joined(parts: Iterable[str]) -> str:
    """Texts with an empty line between them; they have HTML if one of them has."""
    texts = list(parts)
    has_html = any(map(html_of, texts))
    return text("\n\n".join(texts), "".join(html_of(x) or paragraph(x) for x in texts) if has_html else None)


def html_of(plain: str) -> str | None:
    """The HTML of a `text`."""
    return plain._repr_html_() if isinstance(plain, Text) else None


def paragraph(plain: str) -> str:
    """A paragraph of HTML, in which markup stays text."""
    return f"<p>{html.escape(plain)}</p>" if plain else ""


def without_formulas(content: str) -> str:
    """HTML in which Jupyter's MathJax does not take the text between two dollar signs for a formula."""
    return f'<div class="tex2jax_ignore mathjax_ignore">{content.replace("$", "<span>$</span>")}</div>'


def table(title: str, head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """The HTML of a table of texts."""

    def line(fields: Sequence[str], tag: str) -> str:
        return f"<tr>{''.join(f'<{tag}>{html.escape(field)}</{tag}>' for field in fields)}</tr>"

    body = "".join(line(row, "td") for row in rows)
    return without_formulas(f"{paragraph(title)}<table><thead>{line(head, 'th')}</thead><tbody>{body}</tbody></table>")


def as_printed[Class: type](kind: Class) -> Class:
    """Lets a notebook show the instances of a class by their `__str__`, and not by their fields."""

    def bundle(self: Any, **_: Any) -> dict[str, str]:
        printed = self.__str__()
        as_html = html_of(printed)
        return {"text/plain": str(printed)} | ({"text/html": as_html} if as_html else {})

    kind._repr_mimebundle_ = bundle  # type: ignore[attr-defined]
    return kind


class File(Path):
    """A `Path` that a notebook shows by its content. A path that is derived from it has none."""

    _content: Callable[[], Bundle] | None = None

    def __reduce__(self) -> tuple:
        return Path, (str(self),)

    def __repr__(self) -> str:
        return repr(Path(str(self)))

    def _repr_mimebundle_(self, **_: Any) -> Bundle | None:
        return None if self._content is None else self._content()


def file(path: Path, content: Callable[[], Bundle]) -> Path:
    """A path with the function that makes its output; the path of an object in a bucket stays as it is."""
    if not isinstance(path, Path):
        return path
    made = File(path)
    made._content = content
    return made
