"""The results of a comparison, from small folders that are written by hand."""

import csv
import io
import json
import math

import numpy as np
import pytest

from jfed import plot, report
from jfed.report._numbers import at_edge, best_index, diverged, known_order, order_of

NAN = math.nan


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


def body(result, **options):
    """The entries of a Markdown table by the first of each row."""
    lines = result.table(style="markdown", **options).split("\n\n")[0].splitlines()[2:]
    return {row[0]: row[1:] for row in ([x.strip() for x in line[1:-1].split(" | ")] for line in lines)}


def sheet(result, **options):
    return list(csv.reader(io.StringIO(result.table(style="csv", **options))))


@pytest.fixture
def axes_of(monkeypatch):
    drawn = []
    monkeypatch.setattr(plot.bands, "save", lambda figure, *_: drawn.append(figure))
    return lambda result, **options: result.figure("unused.png", **options) and drawn[-1].axes


def legend(axes):
    return [text.get_text() for text in axes.get_legend().get_texts()]


def test_a_partial_comparison_has_the_finished_seeds_and_says_how_many(tmp_path, axes_of):
    result = write(tmp_path, {"a": [None, seed([0.1], summary=None), seed([0.2, 0.5])], "b": [None, None]})
    assert not result.finished and result.cell("a").seeds == (2,) and result.summary == {"seeds": 1, "a": 0.5}
    assert body(result) == {"a": ["50.0"], "b": ["waiting"]} and legend(axes_of(result)[0]) == ["a"]
    assert all("1 of 5 runs are done" in result.table(style=style) for style in ("text", "markdown", "latex"))
    assert [row[-1] for row in sheet(result)] == ["seeds done", "1 of 3", "0 of 2"]
    with pytest.raises(ValueError, match="has not finished"):
        report.read_comparison(tmp_path)


def test_a_comparison_without_a_finished_run_has_a_table_and_a_figure(tmp_path):
    result = write(tmp_path, {("a", "x"): [None], ("a", "y"): [None]}, each={"target": 0.5})
    assert body(result) == {"a": ["waiting", "waiting"]} and result.summary == {"seeds": 0} and result.seconds == 0
    assert "0 of 2 runs" in repr(result) and result.figure(tmp_path / "f.svg").exists()


def test_a_cell_is_not_finished_before_its_edges_are_written(tmp_path):
    write(tmp_path, {"a": [seed([0.5])]})
    index = json.loads((tmp_path / "cells.json").read_text())
    del index["cells"][0]["at_grid_edge"], index["cells"][0]["seeds"]
    (tmp_path / "cells.json").write_text(json.dumps(index))
    assert not report.read_comparison(tmp_path, partial=True).finished


def test_a_seed_with_fewer_rounds_than_planned_is_not_finished(tmp_path):
    result = write(tmp_path, {"a": [seed([0.1, 0.2]), seed([0.1, 0.2, 0.3])]}, each={"rounds": 3})
    assert result.cell("a").seeds == (1,) and not result.finished


def test_seeds_are_aligned_on_shared_rounds_and_a_stopped_one_repeats_its_end(tmp_path):
    longer, whole = seed([0.2, 0.3, 0.4, 0.6], rounds=[2, 3, 4, 6]), seed([0.2, 0.4, 0.6], rounds=[2, 4, 6])
    curves = write(tmp_path, {"a": [longer, whole, seed([0.9], rounds=[2])]})["a"]
    assert curves["accuracy"].tolist() == [[0.2, 0.4, 0.6]] * 2 + [[0.9] * 3]
    assert curves["round"].tolist() == [[2, 4, 6]] * 2 + [[2] * 3]


def test_a_run_that_was_given_more_rounds_has_the_curve_of_a_run_in_one_piece(tmp_path):
    result = write(tmp_path, {"a": [seed([0.2, 0.3, 0.4, 0.5], rounds=[2, 3, 4, 5])]}, each={"every": 2})
    assert result["a"]["round"].tolist() == [[2, 4, 5]]


def test_a_cell_without_a_column_is_empty_in_tables_and_absent_from_figures(tmp_path, axes_of):
    result = write(tmp_path, {"old": [seed([0.5])], "new": [seed([0.5], f1=[0.25])]}, metric="f1")
    assert body(result) == {"old": [""], "new": ["0.250"]} and result.summary == {"seeds": 1, "new": 0.25}
    assert legend(axes_of(result)[0]) == ["new"] and sheet(result)[1] == ["old", "", "", ""]
    with pytest.raises(ValueError, match="has no 'f2'"):
        result.table(columns=["f2"])


@pytest.mark.parametrize(
    ("signs", "expected"),
    [
        ({}, False),
        ({"loss": [1, math.inf]}, True),
        ({"loss": [NAN, 1]}, False),
        ({"diverged": [0, 1]}, True),
        ({"train_loss": [1, NAN], "dropped": [0, 3]}, True),
        ({"train_loss": [1, NAN], "dropped": [0, 0]}, False),  # nobody was sampled
        ({"train_loss": [1, 1], "dropped": [0, 3]}, False),
    ],
)
def test_a_run_has_diverged_if_its_last_evaluation_shows_it(signs, expected):
    for shape in ((3,), (4, 3)):
        curves = {name: np.broadcast_to(x, (*shape, 2)) for name, x in ({"accuracy": [0.5, 0.5]} | signs).items()}
        assert np.array_equal(diverged(curves), np.full(shape, expected))


def test_a_diverged_seed_has_costs_and_curves_but_no_result(tmp_path, axes_of):
    broken, sound = seed([0.2, 0.9, 0.9], loss=[1, NAN, NAN]), seed([0.2, 0.4, 0.6])
    result = write(tmp_path, {"all": [broken], "one": [sound, broken, sound], "none": [sound]}, each={"target": 0.5})
    assert result["all"]["accuracy"].tolist() == [[0.2, 0.9, 0.9]] and result.final("all", metric="bytes_up") == 3e6
    assert np.isnan([*result.final("all"), *result.to_target("all"), result.summary["one"]]).all()
    assert body(result)["all"] == ["diverged"] * 3 and body(result)["one"] == ["diverged in 1 of 3"] * 3
    assert body(result)["none"][0] == "**60.0**"
    assert [row[-1] for row in sheet(result)] == ["note", "diverged", "diverged in 1 of 3", ""]
    (axes,) = axes_of(result)
    assert legend(axes) == ["all (diverged)", "one (diverged in 1 of 3)", "none (2.5)"]
    assert np.array_equal(axes.lines[0].get_ydata(), [20, NAN, NAN], equal_nan=True)


def test_a_seed_that_diverges_after_the_target_is_not_the_quickest(tmp_path):
    result = write(tmp_path, {"a": [seed([0.9, 0.9], loss=[1, NAN])], "b": [seed([0.1, 0.9])]}, each={"target": 0.5})
    assert result.to_target("a") == 1 and body(result, columns=["round_to_target"]) == {
        "a": ["1.00"],
        "b": ["**1.50**"],
    }


def test_a_summary_has_the_last_word_on_divergence(tmp_path):
    seeds = [seed([0.5], loss=[NAN], summary={"diverged": False}), seed([0.5], summary={"diverged": True})]
    result = write(tmp_path, {"a": [*seeds, seed([0.5], loss=None)]})
    assert result.diverged("a").tolist() == [False, True, False] and "diverged" not in result["a"]


def test_the_best_setting_has_no_diverged_seed():
    accuracy = np.array([[[0.1, 0.9], [0.1, 0.9]], [[0.1, 0.8], [0.1, 0.8]], [[0.7, 0.7], [0.7, 0.7]]])
    loss = np.ones_like(accuracy)
    loss[0, 1, -1] = NAN
    curves = {"accuracy": accuracy, "loss": loss}
    assert [best_index(curves, "accuracy", *how) for how in ((max,), (min,), (max, 2))] == [1, 2, 2]
    loss[..., -1] = NAN
    assert best_index(curves, "accuracy", max) is None
    loss[:] = NAN  # as for a label that the model has no class for
    assert best_index(curves, "accuracy", max) == 0 and best_index(curves, "loss", min) is None
    assert best_index(curves | {"diverged": accuracy > 0.85}, "accuracy", max) == 1


def test_only_lists_of_several_numbers_have_an_edge():
    tried = {"a": [3, 1, 2], "b": [1], "c": [None, 1.0], "d": [False, True], "e": np.float32([0.1, 1]), "f": [(1,), ()]}
    assert at_edge(tried, {"a": 1, "b": 1, "c": 1.0, "d": True, "e": 0.1, "f": ()}) == ["a", "e"]
    assert at_edge(tried, {"a": 2}) == []


FALLING = """cross_entropy crossEntropy top5_error valLoss loss2 dice_loss loss_dice WER testMSE brier_score consensus
negative_log_likelihood accuracy_drop clients_variance variance_of_accuracy per_client_loss false_negative_rate"""
RISING = """loss_reduction log_likelihood explained_variance neg_mean_squared_error macroF1 mIoU rougeL R² top5_acc
consensus_accuracy accuracy_at_lowest_loss error_improvement"""


def test_the_words_of_a_name_tell_its_order():
    expected = dict.fromkeys(FALLING.split(), min) | dict.fromkeys(RISING.split(), max)
    expected |= dict.fromkeys(["score", "glossary", "tokens_per_second", ""])
    assert {name: known_order(name) for name in expected} == expected and order_of("", "score") is max


def test_a_declared_order_decides_the_best_and_the_target(tmp_path):
    cells = {"a": [seed([0, 0], odd=[3.0, 1.0])], "b": [seed([0, 0], odd=[4.0, 3.0])]}
    result = write(tmp_path, cells, metric="odd", orders={"odd": "min"}, each={"target": 2.0})
    assert body(result)["a"][:2] == ["**1.00**", "**1.50**"] and body(result)["b"][:2] == ["3.00", "not reached"]
