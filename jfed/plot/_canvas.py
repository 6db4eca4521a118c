"""The common style of all plots."""

import contextlib
import functools
import os
import re
import unicodedata
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, cast

import numpy as np

from jfed import messages
from jfed._distributed import _processes
from jfed._host import _display
from jfed._host._terminal import escape_controls
from jfed._storage import _files

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
    from matplotlib.legend import Legend
    from matplotlib.text import Text

# Okabe and Ito (2008), "Color Universal Design": distinct for all types of colour vision. Yellow is left out, because
# it is too faint on white; black comes last.
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
"""The colours of Okabe and Ito, which colour-blind readers can tell apart."""

_Plot = TypeVar("_Plot", bound=Callable[..., Any])

INK, GREY = "#222222", "#6B6B6B"
_UNIT = re.compile(r", ([kMGT]i?B|[kMG]?bits?|bytes|nats|dB|m?s|h|[kM]?J)$")  # not "min", which may be a minimum


def as_written(text: "Text") -> "Text":
    """Makes matplotlib draw a text as it is written, in fonts that have its characters; valid formulas are typeset.

    Titles, labels and names all pass through here. A character that no installed font has becomes U+FFFD.
    """
    from matplotlib.font_manager import findfont

    words = escape_controls(text.get_text())
    letters = frozenset(c for c in words if unicodedata.category(c)[0] in "LNPS")  # the rest may leave no ink
    families, missing = _other_fonts(findfont(text.get_fontproperties()), letters)
    words = words.translate(dict.fromkeys(map(ord, missing), "\N{REPLACEMENT CHARACTER}"))
    text.set(
        text=words,
        parse_math=not families and _is_mathtext(words),
        usetex=False,
        fontfamily=[*text.get_fontfamily(), *families],
    )
    if families:
        text.set_fontweight("normal")  # their bold fonts may have fewer letters
    return text


def _is_mathtext(words: str) -> bool:
    """Whether all dollar signs are escaped or enclose valid formulas; those of prices, as in "$5 or $6", do not."""
    from matplotlib.mathtext import MathTextParser

    pieces = re.split(r"(?<!\\)\$", words)
    if "$" not in words or len(pieces) % 2 == 0:
        return False
    for inside, after in zip(pieces[1::2], pieces[2::2], strict=True):
        like_prices = inside != inside.strip() or after[:1].isdigit()  # Pandoc's rule
        if like_prices and not {*inside} & {*"\\^_="}:
            return False
    try:
        for line in words.split("\n") if len(pieces) > 1 else ():
            MathTextParser("path").parse(line)
    except (ValueError, RecursionError):
        return False
    return True


_USED: set[str] = set()  # fonts that had letters of earlier texts; tried first, since there may be hundreds


@functools.cache
def _other_fonts(usual: str, letters: frozenset[str]) -> tuple[list[str], frozenset[str]]:
    """Finds the families of fonts for letters that the usual font lacks, and warns of letters that no font has."""
    from matplotlib.font_manager import findSystemFonts, fontManager
    from matplotlib.ft2font import FT2Font

    families: list[str] = []
    missing = letters - _drawn_by(usual, letters)
    # Matplotlib lists fonts once and keeps the list. Fonts of last resort draw one box for many letters.
    for find in (_USED.copy, lambda: {font.fname for font in fontManager.ttflist} | set(findSystemFonts())):
        paths = sorted(find()) if missing else []
        drawn = {path: _drawn_by(path, missing) for path in paths if "LastResort" not in path}
        for path in sorted(drawn, key=lambda path: -len(drawn[path])):
            if drawn[path] & missing:
                families.append(FT2Font(path).family_name)
                if families[-1] not in fontManager.get_font_names():
                    fontManager.addfont(path)
                _USED.add(path)
                missing -= drawn[path]
    if missing:
        messages.warn(
            messages.Notice,
            f"plot: no installed font has {''.join(sorted(missing))!r}, so the plot shows a placeholder for these "
            "characters",
            "Install a font that has them, such as Noto Sans CJK for Chinese, Japanese and Korean, or Noto Emoji, and "
            "restart Python",
        )
    return families, missing


def _drawn_by(path: str, letters: frozenset[str]) -> set[str]:
    """Returns the letters that matplotlib draws with a font."""
    from matplotlib.ft2font import FT2Font

    try:
        font = FT2Font(path)
        font.set_size(10, 72)
        return {c for c in letters if font.get_char_index(ord(c)) and font.load_char(ord(c)).width}
    except (OSError, RuntimeError):  # a damaged font, or one of coloured bitmaps
        return set()


def unit_in(label: str) -> str:
    """The unit of an axis, which its label names after a comma, with a space before it; empty if it has none.

    >>> unit_in("sent, MB"), unit_in("accuracy, %"), unit_in("recall, macro")
    (' MB', ' %', '')
    """
    unit = _UNIT.search(label)
    return f" {unit[1]}" if unit else " %" * label.endswith("%")


def add_legend(parent: "Axes | Figure", handles: Sequence[Any], names: Sequence[str], **look: Any) -> "Legend":
    """Adds a legend, also of names that begin with an underscore, which matplotlib itself may leave out."""
    legend = parent.legend(handles, [""] * len(handles), **{"frameon": False, "fontsize": 9} | look)
    for text, name in zip(legend.get_texts(), names, strict=True):
        text.set_text(name)
        as_written(text)
    return legend


def titled_figure(title: str, size: tuple[float, float]) -> "Figure":
    """Makes an empty figure with a title, for panels; `size` is width and height in inches."""
    from jfed.plot._figure import Figure

    figure = Figure(figsize=size, dpi=160, layout="constrained")
    as_written(figure.suptitle(title, x=0.02, ha="left", fontsize=13, fontweight="bold", color=INK))
    return figure


def canvas(title: str, xlabel: str, ylabel: str) -> tuple["Figure", "Axes"]:
    """Makes an empty plot in the common style."""
    from jfed.plot._figure import Figure

    figure = Figure(figsize=(7.2, 4.3), dpi=160, layout="constrained")
    axes = figure.add_subplot()
    as_written(axes.set_title(title, loc="left", fontsize=13, fontweight="bold", color=INK, pad=12))
    as_written(axes.set_xlabel(xlabel, fontsize=11, color=INK))
    as_written(axes.set_ylabel(ylabel, fontsize=11, color=INK))
    axes.grid(axis="y", color="#E3E3E3", linewidth=0.8)
    axes.set_axisbelow(True)
    axes.spines[["top", "right"]].set_visible(False)
    axes.spines[["left", "bottom"]].set_color("#B0B0B0")
    axes.tick_params(colors=GREY, labelsize=10, length=3)
    return figure, axes


def label_ends(axes: "Axes", ends: list[tuple[float, str, str]]) -> None:
    """Writes names to the right of the axes at the heights of their `(y, name, colour)`, without overlaps."""
    gap = 0.062  # of the height of the axes: a line of text
    (left, _), _ = axes.get_xlim(), axes.get_ylim()  # reading the limits fixes the scales
    heights = [(axes.transScale + axes.transLimits).transform((left, y))[1] for y, _, _ in ends]
    order = sorted(range(len(ends)), key=heights.__getitem__)
    placed: list[float] = []
    for i in order:
        placed.append(max(heights[i], placed[-1] + gap) if placed else heights[i])
    # The names were only pushed upwards, so clusters may be too high: move each towards the middle of its heights.
    for _ in range(200):
        for k in range(len(placed)):
            placed[k] = min(1.0, placed[k] + 0.1 * (heights[order[k]] - placed[k]))
        for k in range(len(placed) - 1):
            short = gap - (placed[k + 1] - placed[k])
            if short > 0:
                placed[k], placed[k + 1] = placed[k] - short / 2, placed[k + 1] + short / 2
    for height, i in zip(placed, order, strict=True):
        _, name, colour = ends[i]
        look: dict[str, Any] = {"color": colour, "va": "center", "fontsize": 10}
        as_written(axes.annotate(name, (1, height), (6, 0), "axes fraction", "offset points", **look))


def draw_band(axes: "Axes", x: np.ndarray, y: np.ndarray, **look: Any) -> Any:
    """Draws the mean of the rows of `y`, in a band of their sample standard deviation, and returns its line."""
    y = np.where(np.isfinite(y), y, np.nan)
    mean = y.mean(0)
    if len(y) > 1:
        deviation = y.std(0, ddof=1)
        low = mean - deviation
        if axes.get_yscale() == "log":
            low = np.where(low > 0, low, y.min(0))
        axes.fill_between(x, low, mean + deviation, color=look["color"], alpha=0.18, linewidth=0)
    is_known = np.pad(np.isfinite(mean), 1)
    is_alone = is_known[1:-1] & ~is_known[:-2] & ~is_known[2:]
    if is_alone.any() and not look.get("marker"):  # no line leads to such a point
        look |= {"marker": ".", "markevery": is_alone}
    return axes.plot(x, mean, **look)[0]


def path_is_optional(plot: _Plot) -> _Plot:
    """Lets a call leave out the first argument of a plot, its `path`, which is then None."""

    @functools.wraps(plot)
    def call(*arguments: Any, **options: Any) -> Any:
        has_path = isinstance(arguments[0], str | os.PathLike | None) if arguments else False
        return plot(*arguments, **options) if has_path or "path" in options else plot(None, *arguments, **options)

    return cast(_Plot, call)


def save(figure: Any, path: str | os.PathLike | None, description: str = "") -> Any:
    """Writes a plot and returns its path, which a notebook shows as the plot; without a path it returns the figure."""
    if path is None:
        return figure
    if not _processes.index():
        _write(figure, path, description)
    return _display.file(_files.stored(path), figure._repr_mimebundle_)


def _write(figure: "Figure", path: str | os.PathLike, description: str) -> None:
    """In the format that the ending names, or else as PNG."""
    import matplotlib

    path = _files.stored(path).absolute()
    if path.is_dir():
        raise ValueError(
            f"{path}: is a folder, but a plot needs the path of a file. Give one such as {path / 'figure.pdf'}."
        )
    path.parent.mkdir(parents=True, exist_ok=True)
    ending = path.suffix[1:].lower()
    kind = ending if ending in figure.canvas.get_supported_filetypes() else "png"
    field = {"pdf": "Subject", "svg": "Description", "png": "Description"}.get(kind)
    about: dict[str, Any] = {"metadata": {field: escape_controls(description)}} if field and description else {}
    with matplotlib.rc_context({"pdf.fonttype": 42}) if kind == "pdf" else contextlib.nullcontext():
        with path.open("wb") as file:
            figure.savefig(file, format=kind, **about)  # publishers refuse the fonts of type 3 that are the default
