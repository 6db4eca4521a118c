"""Warnings have categories, and those that put a result in doubt stay with the run."""

import json
import logging
import re
import warnings

import numpy as np
import optax
import pytest
from helpers.cluster_processes import HOUSE
from helpers.small_comparisons import TEST, TRAIN, compared

from jfed import algorithms, data, experiment, local, messages, privacy, report
from jfed._programs import _probe
from jfed.experiment import command

TEXT = "<b>$5_a</b> is odd. Check it."


def doubt():
    messages.warn(messages.DoubtfulTraining, "<b>$5_a</b> is odd", "check it")


@pytest.fixture
def doses(tmp_path):
    lines = [("a", "y"), *((["$5", "10%"][i % 2], 100.5 + 3 * i) for i in range(21))]
    (path := tmp_path / "doses.csv").write_text("".join(f"{a},{y}\n" for a, y in lines))
    return path


def test_every_warning_and_note_goes_through_this_module():
    direct = re.compile(r'warnings\.warn\(|print\(\s*f?"jfed:')
    files = sorted(path.name for path in (HOUSE / "jfed").rglob("*.py") if direct.search(path.read_text()))
    assert files == ["_stopwatch.py", "messages.py"]  # the first speaks while the second waits for JAX to be imported


def test_a_warning_points_to_the_line_of_the_user(tmp_path):
    (tmp_path / "joined.csv").write_text("a,y\n1,0\na,y\n2,1\n")
    with pytest.warns(messages.Notice, match="repeats the header") as caught:
        data.read_table(tmp_path / "joined.csv", label="y")
    assert caught[0].filename == __file__


def test_the_logger_hides_notes(capsys, caplog):
    messages.note("100 % shown")
    with caplog.at_level(logging.WARNING, "jfed"):
        messages.note("hidden")
    assert capsys.readouterr().err == "jfed: 100 % shown\n"


@pytest.mark.filterwarnings("ignore")
def test_a_comparison_shows_hidden_doubts_wherever_it_shows_results(doses, tmp_path):
    def mine(work, **options):
        doubt()
        messages.warn(messages.SlowOrLarge, "It is slow")
        return algorithms.fedavg(work, **options)

    table = data.read_table(doses, label="y")
    compared([mine], tmp_path / "out", model="mlp:2", train=table, test=None, rounds=2)
    result = report.read_comparison(tmp_path / "out")
    assert [one.category for one in result.warnings] == ["DoubtfulData", "DoubtfulTraining"]
    assert str(result).endswith(TEXT) and r"\$5\_a" in result.table(style="latex")
    assert "&lt;b&gt;$5_a" in report.write_page(result.folder).read_text()
    assert TEXT in json.loads((result.folder / "summary.json").read_text())["jfed_warnings"][1]
    assert result.run.summary == result.summary
    assert messages.doubts_of(data.population(table.examples, [21])) == result.warnings[:1]
    assert not messages.doubts_of((TRAIN, TEST))


@pytest.mark.filterwarnings("ignore")
def test_a_strict_comparison_refuses_before_it_writes_and_leaves_the_filters(doses, tmp_path):
    out, filters = tmp_path / "out", list(warnings.filters)
    with pytest.raises(messages.DoubtfulData):
        compared(["fedavg"], out, model="mlp:2", train=data.read_table(doses, label="y"), test=None, strict=True)
    with pytest.raises(SystemExit, match="error: .*read as categories"):
        command.compare(f"--methods fedavg --data {doses} --label y --out {out} --strict".split())
    assert not out.exists()
    doubt()
    assert warnings.filters[-len(filters) :] == filters


@pytest.mark.filterwarnings("ignore")
def test_a_script_keeps_what_it_doubted_before_it_had_a_folder(tmp_path, monkeypatch, capsys):
    def main(options):
        doubt()
        whole, summary = experiment.over_seeds("mine", options, lambda run, key: {"accuracy": 1.0})
        experiment.conclude(whole, "Mine", {}, summary)

    monkeypatch.setattr("sys.argv", ["mine.py", "--out", str(tmp_path)])
    experiment.cli(main, experiment.Options, smoke={})
    *_, below_table, summary = capsys.readouterr().out.splitlines()
    assert TEXT in below_table and json.loads(summary)["jfed_warnings"] == [below_table]
    monkeypatch.setattr("sys.argv", ["mine.py", "--strict"])
    with pytest.raises(SystemExit, match="is odd"):
        experiment.cli(main, experiment.Options, smoke={})


def test_labels_are_checked_also_in_a_grid_and_behind_the_probe_of_dp_sgd(tmp_path):
    def work(loss, learning_rate):
        return privacy.private_examples(
            local.sgd(loss, optax.sgd(learning_rate), batch_size=4), batch_size=4, clip=1.0, noise=1.0
        )

    signs, grid = TRAIN | {"y": TRAIN["y"] % 2 * 2 - 1}, {"learning_rate": [0.1, 0.2]}
    with pytest.raises(ValueError, match="-1 and 1"):
        compared(["fedavg"], tmp_path, model="mlp:2", train=signs, test=0.2, work=work, grid=grid)


def test_a_doubt_that_is_raised_only_once_passes_the_probe_of_examples():
    doubts = [messages.ResultInDoubt("once")]

    def function(w, x):
        if doubts:
            raise doubts.pop()
        return w * x

    with pytest.raises(messages.ResultInDoubt, match="once"):
        _probe.influence_each_other(function, 1.0, np.ones(4, "f"))
