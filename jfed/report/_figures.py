"""What all figures of a comparison share: the words and the colour of each method, and the rounds that are marked."""

import contextlib
import contextvars
import json
import os
import pickle
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from jfed import plot
from jfed._storage import _cache, _files
from jfed.plot._canvas import unit_in
from jfed.report import _colours, _columns, _sets, _tables

if TYPE_CHECKING:
    from jfed.report.comparison import Comparison

_are_kept = contextvars.ContextVar("are_kept", default=False)
_LINKS = ("uplink", "downlink", "compressor")
_UNITS = {"round": "rounds", "gradient_calls": "gradient calls"} | {f"bits_{x}": "bits" for x in ("up", "down", "both")}


def draw(
    result: "Comparison", path: str | os.PathLike | None, panels: Mapping[str, plot.Panel], look: Mapping[str, Any]
) -> Any:
    """Plots panels in the words and the colours of a comparison.

    Args:
      result: the comparison, which has the colours of its methods.
      path: the file to write, if any.
      panels: by setting or another title, with curves by method.
      look: arguments of `plot.plot_bands`.

    Returns:
      The path of the file, or without one the figure.
    """
    keys = _columns.keys_of(result)
    shown = result.words.of_cells(keys)
    methods, settings = ({key[i]: words[i] for key, words in zip(keys, shown, strict=True)} for i in (0, 1))

    def renamed(values: Mapping[str, Any] | None, words: Mapping[str, str]) -> dict[str, Any]:
        return {words.get(label, label): x for label, x in (values or {}).items()}

    panels = {
        title: plot.Panel(renamed(x.curves, methods), x.target, renamed(x.reached, methods), renamed(x.notes, methods))
        for title, x in renamed(panels, settings).items()
    }
    order = [methods.get(label, label) for label in look.get("order", _colours.order(result))]
    in_words: dict[str, Any] = {"order": order, "marks": renamed(look.get("marks"), settings)}
    in_words["shared_axes"] = [[settings.get(label, label) for label in group] for group in look.get("shared_axes", ())]
    arguments = {"description": result.description, **look, **in_words}
    if path is None or not _are_kept.get():
        return plot.plot_bands(path, panels, **arguments)
    path = _files.stored(path)
    key = _key(path.suffix, panels, arguments)
    if key is not None and (content := _cache.read(key)) is not None:
        _files.write(path, content)
        return path
    with warnings.catch_warnings(record=True) if key else contextlib.nullcontext([]) as caught:
        plot.plot_bands(path, panels, **arguments)
    for one in caught or ():
        warnings.warn_explicit(one.message, one.category, one.filename, one.lineno)
    if key is not None and not caught:
        _cache.write(key, path.read_bytes())
    return path


def as_html(result: "Comparison") -> str:
    """The usual figure of a comparison as an image; empty if its metric has no curve."""
    if any(
        cell.curves[result.metric].shape != cell.curves["round"].shape
        for cell in _columns.having(result, result.metric)
    ):
        return ""
    image, about = (part["image/png"] for part in result.figure()._repr_mimebundle_())
    return f'<img alt="The curves of the comparison" width="{about["width"]}" src="data:image/png;base64,{image}">'


@contextlib.contextmanager
def kept() -> Iterator[None]:
    """Within this block, a figure that an earlier command has drawn from the same values comes from jfed's cache."""
    token = _are_kept.set(True)
    try:
        yield
    finally:
        _are_kept.reset(token)


def _key(*values: Any) -> str | None:
    """Of a figure; None if its arguments hold a function."""
    import matplotlib

    sources = [path.read_bytes() for path in sorted(Path(plot.__file__).parent.glob("*.py"))]
    style = {name: x for name, x in dict.items(matplotlib.rcParams) if name != "backend"}
    try:
        return _cache.key_of(pickle.dumps(values), sources, matplotlib.__version__, style)
    except (pickle.PicklingError, AttributeError, TypeError):
        return None


def costs_to_target(result: "Comparison", cost: str) -> Callable[[float], str]:
    """Writes a cost until the target with the digits that the table has, and with its unit."""
    number = _tables.as_in(_columns.to_target(result, cost))
    label = _columns.label_of(result, cost)[0]
    unit = _UNITS.get(cost) or unit_in(label).strip() or label
    return lambda mean: f"{number(mean)} {unit}"


def differing_in_compression(result: "Comparison", settings: Sequence[str]) -> list[list[str]]:
    """The groups of some settings that differ only in their compressors, so that their panels share axes."""
    groups: dict[str, list[str]] = {}
    compressed = set()
    for plan in {plan.setting: plan for plan in result.plans if plan.setting in settings}.values():
        values = json.loads(plan.facts.get("setting", "{}"))
        others = sorted((name, x) for name, x in values.items() if name not in _LINKS)
        key = repr([others, *map(plan.facts.get, ("data", "model", "problem"))])
        groups.setdefault(key, []).append(plan.setting)
        compressed |= {key} if values.keys() & {*_LINKS} else set()
    return [group for key, group in groups.items() if key in compressed and len(group) > 1]


def events(result: "Comparison", setting: str) -> dict[str, float]:
    """The rounds after which a stage ends, or an attack starts or ends, each by the words that say so."""
    found: dict[str, float] = {}
    for plan in (plan for plan in result.plans if plan.setting == setting):
        ends = _sets.listed([plan], "stage_ends")[:-1]
        stages = ["training", "unlearning"] if "forget" in plan.facts else [f"task {i + 1}" for i in range(len(ends))]
        rounds = [(f"{stage} ends", end) for stage, end in zip(stages, ends, strict=False)]
        for fact, words in (("attack_start", "the attack starts"), ("attack_end", "the attack ends")):
            rounds += [(words, int(plan.facts[fact]))] if fact in plan.facts else []
        found |= {
            f"{words} after round {t}": float(t) for words, t in rounds if t < int(plan.facts.get("rounds", t + 1))
        }
    return found
