"""Folders of comparisons that are written without training, and ranges of numbers that are hard to give ticks."""

import numpy as np

from jfed import report

_RNG = np.random.default_rng(0)
_LOWS, _RATIOS = 10 ** _RNG.uniform(-9, 9, 12), 1 + 10 ** _RNG.uniform(-7, 5, 12)
RANGES = [(0.45, 0.46), (0.41, 0.53), (2, 5), (1.01, 1.05), (4, 60), (21, 39), (1e6, 1.004e6), (7, 7), (1e-30, 1)]
RANGES += list(zip(_LOWS.tolist(), (_LOWS * _RATIOS).tolist(), strict=True))


def seed(accuracy, *, rounds=None, summary=(), **others):
    """The rows and the summary of a run; `summary=None` leaves it unfinished."""
    rounds = rounds or range(1, len(accuracy) + 1)
    columns = {
        "round": rounds,
        "accuracy": accuracy,
        "loss": [1.0] * len(rounds),
        "bytes_up": [1e6 * t for t in rounds],
    }
    columns = {name: values for name, values in (columns | others).items() if values is not None}
    rows = [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]
    return rows, None if summary is None else rows[-1] | dict(summary)


def write(folder, cells, *, each=(), **index):
    """Writes a comparison of `{method or (method, setting): [seed or None, ...]}`; `each` goes into every cell."""
    whole, listed = report.open_run(folder, {}), []
    for number, (key, seeds) in enumerate(cells.items()):
        method, setting = (key, "") if isinstance(key, str) else key
        own = {"method": method, "setting": setting, "folder": f"cell{number}", "seeds": len(seeds)}
        listed.append(own | {"target": None, "tuned": {}, "at_grid_edge": []} | dict(each))
        for i, (rows, summary) in ((i, one) for i, one in enumerate(seeds) if one):
            run = report.open_run(folder / own["folder"] / f"seed_{i}", {})
            for row in rows:
                report.log(run, row)
            if summary is not None:
                report.finish(run, summary, show=False)
    report.save(whole, cells={"metric": "accuracy", "last": 1, "seeds": 1, "caption": "How.", "cells": listed} | index)
    return report.read_comparison(folder, partial=True)
