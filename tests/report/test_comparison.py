"""The results of a comparison, from small folders that are written by hand."""

import csv
import dataclasses
import io
import json
import math
import re

import numpy as np
import pytest
from helpers.comparison_folders import seed, write

from jfed import report
from jfed.report._latex import latex
from jfed.report._numbers import at_edge, best_index, diverged, known_order, order_of

NAN = math.nan


def body(result, **options):
    """The entries of a Markdown table by the first of each row."""
    lines = result.table(style="markdown", **options).split("\n\n")[0].splitlines()[2:]
    return {row[0]: row[1:] for row in ([x.strip() for x in line[1:-1].split(" | ")] for line in lines)}


def sheet(result, **options):
    return list(csv.reader(io.StringIO(result.table(style="csv", **options))))


@pytest.fixture
def axes_of():
    return lambda result, **options: result.figure(**options).axes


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
    assert body(result)["none"][0] == "**60.0**" and page_of(result)[1]["none"][1].endswith("best mean")
    assert [row[-1] for row in sheet(result)] == ["note", "diverged", "diverged in 1 of 3", ""]
    (axes,) = axes_of(result)
    assert legend(axes) == ["all (diverged)", "one (diverged in 1 of 3)", "none (2.50 rounds)"]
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
consensus_accuracy accuracy_at_lowest_loss error_improvement accuracy_4_bits"""


def test_the_words_of_a_name_tell_its_order():
    expected = dict.fromkeys(FALLING.split(), min) | dict.fromkeys(RISING.split(), max)
    expected |= dict.fromkeys(["score", "glossary", "tokens_per_second", ""])
    assert {name: known_order(name) for name in expected} == expected and order_of("", "score") is max


def test_a_declared_order_decides_the_best_and_the_target(tmp_path):
    cells = {"a": [seed([0, 0], odd=[3.0, 1.0])], "b": [seed([0, 0], odd=[4.0, 3.0])]}
    result = write(tmp_path, cells, metric="odd", orders={"odd": "min"}, each={"target": 2.0})
    assert body(result)["a"][:2] == ["**1.00**", "**1.50**"] and body(result)["b"][:2] == ["3.00", "not reached"]


def page_of(result):
    """The text of the page, its cards as `{label: (number, note)}`, and the data of its charts."""
    page = report.write_page([result.folder]).read_text(encoding="utf-8")
    cards = re.findall('<div class="card .*?"><div>(.*?)</div><b>(.*?)</b><div class=note>(.*?)</div>', page)
    cards = [[re.sub("<.*?>", "", part) for part in card] for card in cards]
    data = json.loads(re.search('id="data">(.*?)</script>', page, re.S)[1])
    return page, {label: (number, note) for label, number, note in cards}, data


@pytest.mark.parametrize(("last", "count"), [(1, 1), (3, 3), (0.25, 2)])
@pytest.mark.parametrize("order", ["max", "min"])
def test_table_summary_figure_and_page_agree(tmp_path, axes_of, last, count, order):
    values = np.random.default_rng(0).random((3, 2, 8)) + np.array([0, 2, 4])[:, None, None]
    cells = {name: [seed(x, odd=x) for x in seeds] for name, seeds in zip("abc", values.tolist(), strict=True)}
    cells["broken"] = [seed([9] * 8, odd=[9] * 8), seed([9] * 8, odd=[9] * 8, loss=[1] * 6 + [NAN] * 2)]
    result = write(tmp_path, cells, metric="odd", last=last, orders={"odd": order})
    table, (_, cards, data), (axes,) = body(result), page_of(result), axes_of(result)
    for i, (name, seeds) in enumerate(zip("abc", values, strict=True)):
        right, is_best = seeds[:, -count:].mean(), name == {"max": "c", "min": "a"}[order]
        assert [result.summary[name], float(sheet(result)[1 + i][2])] == pytest.approx([right] * 2, rel=1e-5)
        assert float(cards[name][0].split()[0]) == pytest.approx(right, abs=0.006)
        assert table[name] == [f"**{cards[name][0]}**" if is_best else cards[name][0]]
        assert cards[name][1] == "odd, 2 seeds" + ", best mean" * is_best
        assert axes.lines[i].get_ydata() == pytest.approx(seeds.mean(0))
        assert data["curves"][0]["curves"][i]["y"] == pytest.approx(seeds.mean(0), rel=1e-4)
    assert cards["broken"] == ("diverged in 1 of 2", "odd, 2 seeds") and table["broken"] == ["diverged in 1 of 2"]
    assert data["curves"][0]["curves"][3]["y"] == [9] * 6 + [None] * 2 and math.isnan(result.summary["broken"])
    assert legend(axes)[3] == "broken (diverged in 1 of 2)"


def test_table_figure_and_page_agree_on_runs_that_stop_at_the_target(tmp_path, axes_of):
    cells = {"a": [seed([0.2, 0.6]), seed([0.1, 0.2, 0.3, 0.7])], "b": [seed([0.1, 0.2])] * 2}
    result = write(tmp_path, cells, each={"target": 0.5})
    page, cards, data = page_of(result)
    assert body(result)["a"][:2] == ["**65.0 ± 7.1**", "**2.6 ± 1.2**"] and cards["a"][0] == "65.0 ± 7.1 %"
    assert (
        ">2.6 ± 1.2<" in page
        and ">not reached<" in page
        and legend(axes_of(result)[0]) == ["a (2.6 rounds)", "b (not reached)"]
    )
    assert data["curves"][0]["curves"][0]["y"][-1] == 65 == round(100 * result.summary["a"])
    assert result.final("a", last=3) == pytest.approx([0.4, 0.4])  # a repeated point is no evaluation


def test_the_page_of_an_unfinished_comparison_counts_only_finished_seeds(tmp_path):
    running = seed([0.9], summary=None)
    page, cards, data = page_of(write(tmp_path, {"a": [running, None, seed([0.1, 0.5])], "b": [running], "c": [None]}))
    assert cards["a"] == ("50.0 %", "accuracy, 1 of 3 seeds, so far") and "1 of 5 runs are done" in page
    assert (cards["b"][0], cards["c"]) == ("–", ("–", "waiting")) and len(data["curves"][0]["curves"]) == 2


def test_columns_show_the_best_round_and_the_last_evaluations(tmp_path):
    cells = {"a": [seed([0.2, 0.9, 0.9, 0.3], loss=[3, 2, 1, 2])], "b": [seed([1.0, 1.0], loss=[1, NAN])]}
    result = write(tmp_path, cells, last=2)
    columns = ["accuracy", "best", "best_round", "last", "last_3"]
    assert body(result, columns=columns) == {
        "a": ["**60.0**", "**90.0**", "2", "**30.0**", "**70.0**"],
        "b": ["diverged"] * 5,
    }
    assert result.best("a", metric="loss") == (1, 3) and np.isnan(result.best("b")).all()
    assert [("chosen on the test examples" in result.table(columns=[x])) for x in columns] == [0, 1, 1, 0, 0]


def test_a_column_has_one_number_of_decimals_and_no_tie_is_marked(tmp_path):
    ends = {("a", "x"): 0.5, ("b", "x"): 0.50001, ("c", "x"): 0.02, ("a", "y"): 1.0, ("b", "y"): 0.9}
    result = write(tmp_path, {key: [seed([end], loss=[1 - end])] for key, end in ends.items()})
    assert body(result) == {"a": ["50.00", "**100.00**"], "b": ["50.00", "90.00"], "c": ["2.00", ""]}
    assert page_of(result)[0].count(", best mean</div>") == 1
    assert "Bold marks the highest mean in each column and setting" in result.table(style="latex")
    assert "highest mean (test accuracy) or the lowest mean (test loss)" in result.table(columns=["accuracy", "loss"])
    assert "highest mean (test accuracy) in each setting" in result.table(columns=["accuracy", "bytes_up"])
    assert "*" not in result.table(columns=["bytes_up"]) and "Bold" not in result.table(
        columns="bytes_up", style="latex"
    )
    beside = {"paper": {"a": 80, "b": -1.25, "c": -0.0}}
    assert re.findall(r"(\S+) \|\n", result.table(style="markdown", beside=beside))[2:5] == ["80.00", "-1.25", "0.00"]
    assert "marks the highest mean (test accuracy) in each setting, unless" in result.table(beside=beside)
    assert [row[-1] for row in sheet(result, beside=beside)[1:3]] == ["80", "-1.25"]


@pytest.mark.parametrize(
    ("seeds", "texts"),
    [
        ([[-0.5, 0.4999], [1.0, 2.0]], ["0.00 ± 0.71", "1.50 ± 0.71"]),
        ([[60.0, 70.0], [80.0, 80.000001]], ["65.00 ± 7.07", "80.00 ± 0.00"]),
        ([[1e-12], [0.5]], ["1.00e-12", "5.00e-01"]),
        ([[1e30], [0.0]], ["1.00e+30", "0.00e+00"]),
    ],
)
def test_no_number_makes_a_column_unreadable(tmp_path, seeds, texts):
    cells = {name: [seed([0], odd=[x]) for x in ends] for name, ends in zip("ab", seeds, strict=True)}
    assert [text.strip("*") for (text,) in body(write(tmp_path, cells, metric="odd")).values()] == texts


def test_an_accuracy_in_per_cent_stays_as_it_is(tmp_path):
    assert body(write(tmp_path, {"a": [seed([0.5, 81.0])]})) == {"a": ["81.0"]}


def test_wall_time_says_that_it_includes_compilation(tmp_path, axes_of):
    result = write(tmp_path, {"a": [seed([0.1, 0.9], seconds=[1, 2])]}, each={"target": 0.5})
    titles = sheet(result, columns=["seconds", "seconds_to_target"])[0][2:]
    page, cards, data = page_of(result)
    titles += [axes_of(result, x="seconds")[0].get_xlabel(), data["costs"][-1]["title"], [*data["axes"][0]][-1]]
    assert all("with compilation" in title for title in titles) and "wall time with compilation" in cards


@pytest.mark.parametrize(
    ("text", "written"),
    [
        ("µ Ω ϑ Α", r"$\mu$ $\Omega$ $\vartheta$ A"),
        ("x₁ ≈ −∞", r"x\textsubscript{1} $\approx$ $-$$\infty$"),
        ('<"a">', r"\textless{}\texttt{\char34}a\texttt{\char34}\textgreater{}"),
        ("e\u0301 ï θ\u0302", r"\'{e} \"{\i} $\hat{\theta}$"),
        ("ệ", r"\d{\^{e}}"),
        ("--seed", "-{}-seed"),
        ("Я🙂", "{[}U+042F]{[}U+1F642]"),
    ],
)
def test_latex_has_commands_for_what_pdflatex_cannot_read(text, written):
    assert latex(text) == written


def test_latex_is_ascii_whatever_the_text():
    assert latex("".join(map(chr, range(32, 0x3000)))).isascii()


@pytest.mark.parametrize("odd", ["a\n\nb", "a|b", "=1+1", "\n@a", "\t-a", "<b>x</b>", "method", "# α", ""])
def test_text_stays_text_in_every_label_title_and_column(tmp_path, odd):
    result = write(tmp_path, {(odd, odd): [seed([0.5])], ("b", "s"): [seed([0.6])]}, caption=odd)
    own = {"beside": {odd: {"b": odd}, "test accuracy, %": {"b": "mine"}}}
    for options in ({}, own, {"columns": [], "beside": {odd: {"b": odd}}}):
        text, markdown, tex = (result.table(style=style, **options) for style in ("text", "markdown", "latex"))
        assert len(text.splitlines()) <= 6 and len(tex.splitlines()) == 14 and tex.isascii()
        rows, caption = markdown.split("\n\n")
        assert len({len(re.findall(r"(?<!\\)\|", row)) for row in rows.splitlines()}) == 1 and "<b>" not in markdown
        assert not caption.startswith("#")
        head, *rest = sheet(result, **options)
        assert len(set(head)) == len(head) and not any(re.match(r"\s*[=+@-]", x) for x in sum(rest, head))
    assert all(word in result.table(**own).splitlines()[4] for word in ("60.0", "mine", " b "))
    assert "<b>x</b>" not in page_of(result)[0]


def test_methods_with_different_targets_have_no_quickest(tmp_path):
    result = write(tmp_path, {"a": [seed([0.6, 0.9])], "b": [seed([0.6, 0.9])]}, each={"target": 0.5})
    cells = [result.cells[0], result.cells[1]._replace(target=0.8)]
    table = dataclasses.replace(result, cells=cells).table(columns=["round_to_target"])
    assert "*" not in table and "different targets" in table


def test_the_legend_says_like_the_table_how_many_seeds_miss_the_target(tmp_path, axes_of):
    result = write(tmp_path, {"a": [seed([0.1, 0.9]), seed([0.1, 0.2])]}, each={"target": 0.5})
    assert legend(axes_of(result)[0]) == ["a (not reached in 1 of 2)"] == [f"a ({body(result)['a'][1]})"]


@pytest.mark.parametrize("target", [None, 0.5])
def test_a_metric_of_any_name_has_its_own_result_on_the_page(tmp_path, target):
    names = ["distance_to_target", "loss_to_target", "round_to_target", "tuned", "rounds", "best", "last_5", "lifespan"]
    names += ["late_a_round", "chosen_round", "mean_x", "validation_x", "x_std", "recall, macro", "x, min"]
    rows = [row | dict.fromkeys(names, 7.25 * t) for t, row in enumerate(seed([0.1, 0.9])[0])]
    cells = {"a": [(rows, rows[-1])]}
    result = write(tmp_path, cells, each={"target": target, "tuned": {"mu": 1} if target else {}})
    shown = {chart["title"]: chart["curves"][0]["result"] for chart in page_of(result)[2]["curves"]}
    assert shown == {"accuracy": "90.0 %"} | dict.fromkeys(names, "7.25")
    computed = {"round_to_target": "1.50", "tuned": "mu 1"} if target else {}
    assert body(result, columns=names)["a"] == [computed.get(name, "7.25") for name in names]


def test_the_mean_over_held_out_domains_keeps_the_words_of_the_other_settings(tmp_path):
    settings = {f"none, {domain}": [("uplink", "no compression"), ("", domain)] for domain in "xy"}
    result = write(tmp_path, {("a", label): [seed([0.5])] for label in settings}, words={"settings": settings})
    plans = tuple(plan._replace(facts={"held_out": plan.setting[-1]}) for plan in result.plans)
    assert "| no compression, mean |" in dataclasses.replace(result, plans=plans).table(style="markdown")
