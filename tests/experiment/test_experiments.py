"""One file makes a paper: each run is trained once, an edit trains only its rows, and the folder repeats itself."""

import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
from helpers.small_comparisons import TEST, TRAIN, compared

from jfed import algorithms, compress, experiment, messages, report
from jfed.__main__ import main
from jfed.experiment.folder import _changes
from jfed.experiment.training import _training

MINE = """
import numpy as np
import optax
from jfed import algorithms
import helper

def ours(work, pull=0.5, **options):
    return algorithms.federated(work, server=optax.sgd(helper.RATE * (1 + pull)), **options)

def points(shift=0):
    x = np.random.default_rng(shift).normal(size=(120, 4)).astype(np.float32)
    return {"x": x[:90], "y": (x[:90, 0] > 0) * 1}, {"x": x[90:], "y": (x[90:, 0] > 0) * 1}
"""
PAPER = """
methods: {FedAvg: fedavg, Ours: mine.py:ours}
settings:
  first: {data: mine.py:points}
  second: {data: "mine.py:points:shift=1", learning_rate: 0.1}
model: logistic_regression
metric: loss
num_clients: 3
rounds: 2
seeds: 2
experiments:
  main: {against: FedAvg}
  sensitivity: {settings: [first], pull: [0.0, 0.5, 1.0]}
"""


@pytest.fixture
def trained(tmp_path, monkeypatch):
    """A list that gets the label and the setting of each cell that trains, in a folder with the user's files."""
    monkeypatch.setattr(experiment.script, "as_script", lambda main: main())
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    (tmp_path / "author").mkdir()
    monkeypatch.chdir(tmp_path / "author")
    for name, text in {"mine.py": MINE, "helper.py": "RATE = 1.0\n", "paper.yaml": PAPER}.items():
        Path(name).write_text(text)
    cells, record = [], _training.train

    def train(run, cell, *arguments, **options):
        before = sorted(run.folder.rglob("metrics.jsonl"))
        done = record(run, cell, *arguments, **options)
        cells.extend([(cell.label, cell.setting)] * (before != sorted(run.folder.rglob("metrics.jsonl"))))
        return done

    monkeypatch.setattr(_training, "train", train)
    yield cells
    sys.modules.pop("helper", None)


def command(line):
    sys.modules.pop("helper", None)
    main(["compare", *line.split()])


def finals(folder):
    result = report.read_comparison(folder)
    return {(cell.method, cell.setting): result.final(cell.method, cell.setting).tolist() for cell in result.cells}


def test_a_paper_trains_each_run_once_and_again_only_after_an_edit(trained):
    command("--config paper.yaml --out out")
    in_main = [(method, setting) for setting in ("first", "second") for method in ("FedAvg", "Ours")]
    assert trained == [*in_main, ("Ours", "first, pull 0.0"), ("Ours", "first, pull 1.0")]
    main_table, sensitivity = finals("out/main"), finals("out/sensitivity")
    assert sensitivity["Ours", "first, pull 0.5"] == main_table["Ours", "first"] != main_table["Ours", "second"]
    assert sensitivity["FedAvg", "first, pull 1.0"] == main_table["FedAvg", "first"]
    latex = Path("out/results.tex").read_text()
    assert "loss_over_pull" in latex and "main/table.tex" in latex
    assert all("paired by seed" in Path("out", file).read_text() for file in ("main/table.tex", "report.html"))

    assert report.read_comparison("out/sensitivity").colours == ("FedAvg", "Ours")
    assert "Hyperparameters: pull 0.5 (Ours)." in Path("out/main/caption.txt").read_text().splitlines()[0]

    trained.clear()
    command("--config paper.yaml --out out --resume")
    assert not trained

    Path("helper.py").write_text("RATE = 0.25\n")
    with pytest.raises(ValueError, match="--retrain-changed"):
        command("--config paper.yaml --out out --resume")
    with pytest.warns(messages.DoubtfulComparison, match="have changed since sensitivity last ran"):
        command("--config paper.yaml --out out --retrain-changed --experiments main")
    assert Path("out/results.tex").read_text().count("have changed since") == 1
    command("--config paper.yaml --out out --retrain-changed")
    assert "have changed since" not in Path("out/results.tex").read_text()
    assert {method for method, _ in trained} == {"Ours"} and len(trained) == 4
    assert finals("out/main")["Ours", "first"] != main_table["Ours", "first"]
    assert finals("out/main/set_aside/1") == {key: x for key, x in main_table.items() if key[0] == "Ours"}


@pytest.mark.slow
def test_a_folder_repeats_itself_elsewhere_with_its_own_code(trained, tmp_path, monkeypatch, caplog):
    command("--config paper.yaml --out out --experiments main")
    first = finals("out/main")
    shutil.copytree("out", tmp_path / "colleague" / "paper")
    monkeypatch.chdir(tmp_path / "colleague")
    shutil.rmtree(tmp_path / "author")
    Path("mine.py").write_text(MINE.replace("1 + pull", "9 + pull"))
    command("--config paper/config.yaml --out again --experiments main")
    assert finals("again/main") == first and "The loss of each run equals that of" in caplog.text


@pytest.mark.slow
def test_reading_a_folder_runs_none_of_its_code(trained):
    command("--methods mine.py:ours --data mine.py:points --model mlp:4 --num-clients 3 --rounds 1 --seeds 1 --out out")
    [kept] = Path("out/code").rglob("mine.py")
    for file in (kept, Path("mine.py")):
        file.write_text("raise SystemExit('it has run')")
    main(["report", "out"])
    assert report.read_comparison("out").table()


def test_a_mistake_in_a_later_experiment_shows_before_the_first_trains(trained):
    Path("paper.yaml").write_text(PAPER + "  last: {methods: [FedAvg], pul: 1}\n")
    with pytest.raises(ValueError, match="experiment last: .*pul"):
        command("--config paper.yaml --out out")
    assert not trained


@pytest.mark.slow
def test_several_data_sets_are_settings_with_grouped_headings(trained):
    line = "--data mine.py:points mine.py:points:shift=1 --model mlp:4 mlp:5 --num-clients 3 --rounds 1 --seeds 1"
    command(f"--methods fedavg {line} --columns accuracy --out out")
    assert len(trained) == 4 and Path("out/table.tex").read_text().count(r"\multicolumn{2}") == 2


def test_tuning_keeps_the_scores_of_all_values(tmp_path):
    result = compared(["fedavg"], tmp_path, tune={"learning_rate": [1e-4, 0.5]}, metric="loss")
    grid = result.tuning("fedavg")
    assert [one["learning_rate"] for one in grid.settings] == pytest.approx([1e-4, 0.5])
    assert grid.curves["loss"][1, 0, -1] < grid.curves["loss"][0, 0, -1]


def test_patience_ends_a_run_after_its_best_round_and_keeps_that_model(tmp_path):
    noise = {"x": TRAIN["x"], "y": np.random.default_rng(1).integers(0, 3, 240)}
    values = {"rounds": 200, "every": 1, "patience": 3, "metric": "loss", "keep_models": True, "learning_rate": 0.5}
    result = compared(["fedavg"], tmp_path, model="logistic_regression", train=noise, **values)
    [scores] = result["fedavg"]["validation_loss"]
    best = [scores[: end + 1].argmin() for end in range(len(scores))]
    assert [end - first >= 3 for end, first in enumerate(best)] == [False] * (len(scores) - 1) + [True]
    model, params = experiment.load_model(tmp_path, "fedavg")
    logits = np.asarray(model.apply(params, TEST["x"]), float)
    loss = np.mean(np.log(np.exp(logits).sum(1)) - logits[np.arange(60), TEST["y"]])
    np.testing.assert_allclose([loss, result.final("fedavg")[0]], result["fedavg"]["loss"][0, best[-1]], rtol=1e-5)


def test_each_seed_starts_from_the_kept_model_of_that_seed(tmp_path):
    values = {"model": "logistic_regression", "seeds": 2, "metric": "loss"}
    first = compared(["fedavg"], tmp_path / "first", keep_models=True, **values)
    still = compared(["fedavg"], tmp_path / "second", start_from=tmp_path / "first", learning_rate=1e-9, **values)
    np.testing.assert_allclose(still.final("fedavg"), first.final("fedavg"), rtol=1e-5)
    assert "kept model of fedavg" in still.caption
    with pytest.raises(ValueError, match="hold out for validation"):
        compared(["fedavg"], tmp_path / "leak", start_from=tmp_path / "first", patience=1, **values)
    with pytest.raises(ValueError, match="Give the model that these weights were trained with"):
        compared(["fedavg"], tmp_path / "third", start_from=tmp_path / "first", **values | {"model": "mlp:4"})


@pytest.mark.slow
def test_runs_from_one_kept_model_are_not_those_from_one_for_each_seed(tmp_path):
    values = {"model": "logistic_regression", "seeds": 2, "metric": "loss"}
    compared(["fedavg"], tmp_path / "first", keep_models=True, **values)
    by_seed = compared(["fedavg"], tmp_path / "a", start_from=tmp_path / "first", **values).final("fedavg")
    values |= {"start_from": tmp_path / "first" / "fedavg" / "seed_0", "reuse": [tmp_path / "a"]}
    from_one = compared(["fedavg"], tmp_path / "b", **values).final("fedavg")
    assert from_one[0] == by_seed[0] and from_one[1] != by_seed[1]


@pytest.mark.slow
def test_values_that_were_tuned_in_shorter_runs_are_not_reused(tmp_path):
    values = {"tune": {"learning_rate": [0.01, 0.1]}, "every": 1}
    compared(["fedavg"], tmp_path / "a", rounds=1, **values)
    compared(["fedavg"], tmp_path / "a", rounds=3, resume=True, **values)
    result = compared(["fedavg"], tmp_path / "b", rounds=3, reuse=[tmp_path / "a"], **values)
    assert result.tuning("fedavg").rounds[-1] == 3


@pytest.mark.slow
def test_the_command_line_replaces_a_value_in_all_experiments_and_settings(trained):
    command("--config paper.yaml --out out --experiments main --learning-rate 0.7 --seeds 1")
    assert "Learning rate: 0.7." in report.read_comparison("out/main").caption


@pytest.mark.slow
@pytest.mark.parametrize("option", _changes._OFF_BY_DEFAULT)
def test_an_option_that_is_none_takes_and_continues_the_runs_without_it(trained, option):
    none = {option: "none"}
    plain, alone = compared(["fedavg"], "a", rounds=2), compared(["fedavg"], "b", rounds=2, **none)
    np.testing.assert_equal(
        *({n: x for n, x in one["fedavg"].items() if n in plain["fedavg"] and n != "seconds"} for one in (plain, alone))
    )
    trained.clear()
    copy = compared(["fedavg"], "c", rounds=2, reuse=["a"], **none)
    compared(["fedavg"], "a", rounds=2, resume=True, **none)
    assert not trained and copy["fedavg"].keys() == alone["fedavg"].keys()


@pytest.mark.slow
def test_none_is_another_run_for_a_method_that_compresses_by_default(trained):
    def ours(work, uplink="sign", **options):
        return algorithms.fedavg(work, uplink=None if uplink == "none" else compress.named(uplink), **options)

    compared([ours], "a", rounds=1)
    with pytest.raises(ValueError, match="uplink was None, is 'none'"):
        compared([ours], "a", rounds=1, uplink="none", resume=True)
