"""Faults in `jfed.plot`."""

from planted import Fault

FAULTS = [
    Fault(
        "released: prices in a title are a formula",
        "jfed/plot/_canvas.py",
        "like_prices = inside != inside.strip() or after[:1].isdigit()",
        "like_prices = False",
        "tests/test_texts.py",
    ),
    Fault(
        "manual: a long legend takes the panel's room",
        "jfed/plot/bands.py",
        "added += _add_legend_of_all(",
        "added += 0 * _add_legend_of_all(",
        "tests/experiment/test_compare.py -k long_legend",
    ),
    Fault(
        "manual: ticks between rounds",
        "jfed/plot/_legible.py",
        "integer=is_count",
        "integer=False",
        "tests/experiment/test_compare.py -k few_rounds",
    ),
    Fault(
        "legible: a narrow log axis has only its usual ticks",
        "jfed/plot/_legible.py",
        "high > 6.25 * low",
        "high > low",
        "tests/report/test_figures.py -k ticks",
    ),
    Fault(
        "legible: the last of equal curves is always on top",
        "jfed/plot/_legible.py",
        "group[stripe % len(group)]",
        "group[-1]",
        "tests/report/test_figures.py -k equal",
    ),
    Fault(
        "legible: a value between missing ones has no dot",
        "jfed/plot/_canvas.py",
        "if is_alone.any() and",
        "if is_alone.all() and",
        "tests/report/test_figures.py -k missing",
    ),
    Fault(
        "wording: any word after a comma is a unit",
        "jfed/plot/_canvas.py",
        "|nats|",
        "|\\w+|",
        "tests/report/test_comparison.py -k any_name",
    ),
    Fault(
        "wording: long texts are not wrapped",
        "jfed/plot/_fitting.py",
        "or wide <= width:",
        "or wide <= 9 * width:",
        "tests/report/test_figures.py -k long_titles",
    ),
    Fault(
        "wording: a large legend covers the curves",
        "jfed/plot/bands.py",
        "if not (may_grow and any(",
        "if not (may_grow and not any(",
        "tests/report/test_figures.py -k long_titles",
    ),
    Fault(
        "wording: the key takes room from a given size",
        "jfed/plot/bands.py",
        "size is None if key is None",
        "True if key is None",
        "tests/report/test_figures.py -k given_size",
    ),
    Fault(
        "legible: colours follow the curves that are drawn",
        "jfed/plot/bands.py",
        "[*order, *names]",
        "[*names, *order]",
        "tests/report/test_figures.py -k one_colour",
    ),
]
