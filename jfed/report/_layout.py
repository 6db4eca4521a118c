"""Chooses the rows and the columns of a comparison's table, and adds the differences to one of its methods."""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from jfed._base import _validate
from jfed.report import _captions, _caveats, _chance, _colours, _columns, _doubts, _sets, _significance, _tables
from jfed.report._cells import key_of
from jfed.report._label_words import Words

if TYPE_CHECKING:
    from jfed.report.comparison import Comparison


def table(
    result: "Comparison",
    style: str,
    *,
    columns: Sequence[str] | None = None,
    beside: Mapping[str, Mapping[Any, Any]] | None = None,
    methods: Sequence[str] | None = None,
    settings: Sequence[str] | None = None,
    against: str | None = None,
) -> str:
    """Writes a table in a style of `_tables.written`; `Comparison.table` documents the arguments."""
    whole, result = result, chosen(result, methods, settings)
    names = _columns.usual(result) if columns is None else _validate.listed(columns)
    shown = dataclasses.replace(result, words=Words()) if style == "csv" else result
    found = [_columns.named(shown, name) for name in names]
    found += [_columns.own(result, title, values) for title, values in (beside or {}).items()]
    if style == "csv":
        found += _columns.notes(result)
    keys, found, words = _sets.with_summaries(shown, _columns.keys_of(result), found)
    labels = words.of_cells(keys)
    if against is not None:
        name = next((label for (label, _), key in zip(labels, keys, strict=True) if key[0] == against), None)
        if name is None:
            known = list(dict.fromkeys(method for method, _ in keys))
            raise ValueError(
                f"table(against={against!r}): the table has no method with this label. Choose among {known}."
            )
        place = _tested_column(result, names, found)
        differences = _significance.to_method(result, keys, found[place], against)
        if style == "csv":
            found += _significance.as_numbers(keys, differences, name)
        else:
            found.insert(place + 1, _significance.as_column(keys, differences, found[place], name))
    below = _doubts.joined_lines(result.warnings) + _chance.notes(whole, _columns.keys_of(result))
    below += _caveats.notes(result, _columns.keys_of(result))
    caption = _captions.of_table(result) + [_captions.of_tuning(result)] * ("tuned" not in names)
    return _tables.written(style, labels, found, caption, below)


def chosen(result: "Comparison", methods: Sequence[str] | None, settings: Sequence[str] | None) -> "Comparison":
    """The comparison with only some methods and settings, in their order, and with the caption of these."""
    if methods is None and settings is None:
        return result
    from jfed.experiment.folder import _caption  # which imports this package

    keys = _columns.keys_of(result)
    methods = _known("methods", methods, [method for method, _ in keys])
    settings = _known("settings", settings, [setting for _, setting in keys])
    order = [(method, setting) for setting in settings for method in methods if (method, setting) in keys]
    if not order:
        raise ValueError(
            f"comparison: the methods {methods} did not run in the settings {settings}. Choose other methods or "
            "settings."
        )
    cells, plans = {key_of(one): one for one in result.cells}, {key_of(one): one for one in result.plans}
    own = [plans[key] for key in order if key in plans]
    result = dataclasses.replace(result, colours=_colours.order(result))
    if own and all("caption" not in plan.facts for plan in own):
        sentences = _caption.sentences(own, result.last, kind=result.result, words=result.words, metric=result.metric)
        result = dataclasses.replace(result, caption=_captions.whole(sentences), sentences=tuple(sentences))
    cells_in_order = [cells[key] for key in order if key in cells]
    return dataclasses.replace(result, cells=cells_in_order, plans=tuple(own))


def _known(argument: str, asked: Sequence[str] | None, labels: Sequence[str]) -> list[str]:
    known = list(dict.fromkeys(labels))
    asked = known if asked is None else list(dict.fromkeys(_validate.listed(asked)))
    for label in asked:
        if label not in known:
            raise ValueError(
                f"comparison({argument}): there is no {label!r} among the {argument} of this comparison. Choose among "
                f"{known}."
            )
    return asked


def _tested_column(result: "Comparison", names: Sequence[str], columns: Sequence[_tables.Column]) -> int:
    """The place of the comparison's metric, or else of the first column with a number for each seed."""
    over_seeds = [place for place, column in enumerate(columns) if column.missing]
    if not over_seeds:
        raise ValueError(
            "table(against=...): no column has a result for each seed, so there are no differences to compute. Add a "
            f"metric such as {result.metric} to `columns`."
        )
    return names.index(result.metric) if result.metric in names else over_seeds[0]
