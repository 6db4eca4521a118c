"""The results of comparisons with further metrics, named test sets, validation, stages and a clock."""

import json
import shutil

import jax
import numpy as np
import pytest
from helpers.small_comparisons import MODEL, TEST, TRAIN, X, compared
from PIL import Image
from scipy.special import softmax
from sklearn import metrics as sk

from jfed import availability, data, experiment, messages, metrics, models, report
from jfed.experiment import command
from jfed.report import _sets
from jfed.report._cells import Cell, Plan

close = np.testing.assert_allclose
OWN = {"train": data.population(TRAIN, [40] * 6), "test": data.population(TEST, [5, 15] * 3), "keep_models": True}


def probabilities(folder, method, x, setting="", **whose):
    _, params = experiment.load_model(folder, method, setting, model=MODEL, **whose)
    return softmax(np.asarray(MODEL.apply(params, x), float), 1)


def test_validation_chooses_the_round_and_named_sets_have_their_mean_and_worst(tmp_path):
    wrong = TEST | {"y": (TEST["y"] + 1) % 3}
    validation = {"x": -X[:60], "y": TRAIN["y"][:60]}  # on which training makes things worse
    given = {"tests": {"z/right": TEST, "mean": wrong}, "validation": validation, "keep_models": True}
    result = compared(["fedavg"], tmp_path, metric="auc", result="validation", **given)
    curves, p = result["fedavg"], probabilities(tmp_path, "fedavg", TEST["x"])
    right, worst = (sk.roc_auc_score(part["y"], p, multi_class="ovr") for part in (TEST, wrong))
    names = "auc", "auc/z/right", "worst_auc", "mean_auc"
    close([curves[name][0, 0] for name in names], [right, right, worst, (right + worst) / 2], atol=1e-6)
    assert curves["worst_loss"][0, -1] == curves["loss/mean"][0, -1]
    assert result.chosen_round("fedavg") == [2] and result.final("fedavg") == curves["auc"][0, 0] < curves["auc"][0, -1]
    assert result.table(style="markdown").replace(" ", "").startswith("|method|z/right|mean|meanauc|worstauc|auc|")
    assert "best on validation data" in result.caption and "one against the rest" in result.caption


@pytest.mark.slow
def test_each_client_has_a_column_with_its_personal_model_also_on_several_devices(tmp_path):
    given = {"metric": "worst_f1", "metrics": [sk.zero_one_loss], "tests": "clients", "client_map": ...}
    curves = compared(["local_only"], tmp_path, **OWN, **given)["local_only"]
    own = [data.client(OWN["test"], i) for i in range(6)]
    best = [probabilities(tmp_path, "local_only", own[i]["x"], client=i).argmax(1) for i in range(6)]
    each = [sk.f1_score(own[i]["y"], best[i], average="macro") for i in range(6)]
    close([curves[f"f1/{i}"][0, -1] for i in range(6)], each, atol=1e-6)
    close(curves["worst_f1"][0, -1], min(each), atol=1e-6)
    close(curves["f1"][0, -1], sk.f1_score(TEST["y"], np.concatenate(best), average="macro"), atol=1e-6)
    close(curves["worst_zero_one_loss"], 1 - curves["worst_accuracy"], atol=1e-6)


@pytest.mark.slow
def test_each_domain_is_held_out_in_turn_and_the_table_has_their_mean_and_worst(tmp_path):
    given = {"train": data.population(TRAIN, [80] * 3), "test": None, "num_clients": ..., "cohort": ...}
    result = compared(["fedavg"], tmp_path, hold_out="each", keep_models=True, **given)
    each = [result.final("fedavg", f"client {i}")[0] for i in range(3)]
    predicted = probabilities(tmp_path, "fedavg", X[80:160], "client 1").argmax(1)
    close(each[1], np.mean(predicted == TRAIN["y"][80:160]), atol=1e-6)
    rows = dict(line.split(",")[1:3] for line in result.table(style="csv").splitlines())
    close([float(rows["mean"]), float(rows["worst"])], [100 * np.mean(each), 100 * min(each)], atol=1e-3)


@pytest.mark.slow
def test_a_function_on_the_host_gives_the_curves_of_the_named_metric_also_in_a_grid(tmp_path):
    def evaluate(algorithm, state, examples, model):
        return {
            "mcc": sk.matthews_corrcoef(examples["y"], model.apply(algorithm.params(state), examples["x"]).argmax(1))
        }

    methods = {"named": "fedavg", "own": {"method": "fedavg", "evaluate": evaluate}}
    given = {"metric": "mcc", "grid": {"learning_rate": [0.01, 1.0]}, "result": "validation"}
    result = compared(methods, tmp_path, validation={"x": -X[:60], "y": TRAIN["y"][:60]}, **given)
    named, own = (result.grid(label).curves["mcc"] for label in methods)
    close(named, own, atol=1e-6)
    assert named[1, 0, -1] > named[0, 0, -1] and result.cell("own").tuned == {"learning_rate": 0.01}


@pytest.mark.slow
def test_a_users_metric_tunes_by_its_order_and_resumes_only_unchanged(tmp_path):
    def call(reads, **more):
        metric = metrics.of(lambda labels, found: np.mean(labels != found.argmax(1)), reads=reads, order=min)
        return compared(["fedavg"], tmp_path, metric=metric, tune={"learning_rate": [1e-4, 0.5]}, **more)

    assert call("outputs").cell("fedavg").tuned == {"learning_rate": 0.5}
    assert call("outputs", resume=True).finished
    with pytest.raises(ValueError, match="has changed"):
        call("probabilities", resume=True)


@pytest.mark.slow
def test_stages_compile_nothing_anew_and_resume_to_the_same_bits(tmp_path, monkeypatch, caplog):
    given, log, compiled = {"tasks": [[2, 0], [1]], "every": 1, "keep_models": True}, report.log, []

    def counting(run, row):
        compiled.append(caplog.text.count("Compiling"))
        log(run, row)

    monkeypatch.setattr(report, "log", counting)
    with jax.log_compiles():
        whole = compared(["fedewc"], tmp_path / "whole", **given)
    assert 0 < compiled[1] == compiled[-1]
    hit = probabilities(tmp_path / "whole", "fedewc", TEST["x"]).argmax(1) == TEST["y"]
    (first, future), last = whole.by_task("fedewc")[0]
    close(last, [hit[TEST["y"] != 1].mean(), hit[TEST["y"] == 1].mean()], atol=1e-6)
    assert np.isnan(future) and whole["fedewc"]["accuracy"][0, 1] == first

    def interrupted(run, row):
        if row["round"] == 4:
            raise KeyboardInterrupt
        log(run, row)

    monkeypatch.setattr(report, "log", interrupted)
    with pytest.raises(KeyboardInterrupt):
        compared(["fedewc"], tmp_path / "cut", **given)
    monkeypatch.setattr(report, "log", counting)
    resumed = compared(["fedewc"], tmp_path / "cut", resume=True, **given)
    assert len(compiled) == 5 and np.array_equal(resumed["fedewc"]["loss"], whole["fedewc"]["loss"])
    with pytest.raises(ValueError, match="stage_ends"):
        compared(["fedewc"], tmp_path / "cut", resume=True, rounds=6, **given)


@pytest.mark.parametrize(("order", "sign"), [(max, 1), (min, -1)])
def test_forgetting_and_transfer_follow_their_definitions(order, sign):
    a = {
        "m/a": [1, 0.6, 0.9, 0.5],
        "m/b": [np.nan, np.nan, 0.7, 0.8],
        "m/c": [np.nan] * 3 + [1],
        "m": [1, 0.6, 0.8, 0.7],
    }
    curves = {name: sign * np.array([x]) for name, x in (a | {"mean_m": a["m"]}).items()}
    cell = Cell("", "", curves | {"round": np.array([[1, 2, 3, 4]])}, None, {}, [], None)
    plan = Plan("", "", None, 1, facts={"tasks": "a", "sets": '["a", "b", "c"]', "stage_ends": "[2, 3, 4]"})
    found = _sets.with_stages(cell, plan, "m", order).curves
    close(
        [found[name].item() for name in ("forgetting", "backward_transfer", "m/average")],
        [0.2, 0, sign * 0.7],
        atol=1e-9,
    )


@pytest.mark.slow
def test_one_clock_times_all_methods_and_a_figure_names_a_method_without_one(tmp_path):
    methods = {"all": "fedavg", "buffered": "fedbuff:concurrency=3,buffer=1"}
    result = compared(methods, tmp_path, clock=availability.per_step(0.5))  # each client takes four steps
    assert [result[label]["simulated_seconds"][0].tolist() for label in methods] == [[4, 8], [2, 4]]
    with pytest.warns(messages.Notice, match="not recorded for untimed.*clock="):
        compared({"untimed": "fedavg"}, tmp_path, resume=True).figure(tmp_path / "a.png", x="simulated_seconds")


@pytest.mark.slow
def test_several_labels_and_binary_masks_train_with_a_logit_for_each(tmp_path):
    rows = {"x": X, "y": (X[:, :3] > 0).astype(np.float32)}
    result = compared(["fedavg"], tmp_path / "a", model="mlp:16", train=rows, test=0.2, metric="auc", learning_rate=1.0)
    assert result.final("fedavg") > 0.95
    masks = {"x": X.reshape(-1, 2, 2, 1), "y": (X.reshape(-1, 2, 2) > 0).astype(np.int32)}
    model = models.from_pair(lambda key: np.float32(-0.1), lambda w, x: w * x)
    assert compared(["fedavg"], tmp_path / "b", model=model, train=masks, test=0.2, metric="dice").final("fedavg") == 1


@pytest.mark.slow
def test_the_command_shows_what_it_read_and_repeats_itself_from_its_file(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for folder in (tmp_path / "pacs" / domain / name for domain in ("art", "photo") for name in ("dog", "horse")):
        folder.mkdir(parents=True)
        for i in range(5):
            Image.new("L", (4, 4), 30 * i + len(folder.name)).save(folder / f"{i}.png")
    words = "--methods fedavg --data pacs --model logistic_regression --rounds 2 --seeds 1 --out a --metrics auc f1"
    command.compare(f"{words} --tests none noise:1 --shift blur:1 --shifted art photo --clock exponential:1".split())
    assert "'dog' (8), 'horse' (8)" in capsys.readouterr().err
    assert json.loads((tmp_path / "a/data.json").read_text())["clients"][1] == {"name": "photo", "train": 8, "test": 2}
    assert (tmp_path / "a/accuracy_over_time.pdf").exists()
    table = (tmp_path / "a/table.csv").read_text()
    assert len(table.splitlines()) == 2 and all(name in table for name in ("clean", "noise:1", "auc", "f1"))
    shutil.copy("a/config.yaml", "b.yaml")
    command.compare(["--config", "b.yaml", "--out", "b"])
    assert (tmp_path / "b/table.csv").read_text() == table


def test_a_result_that_would_come_from_an_earlier_stage_or_without_validation_is_refused(tmp_path):
    with pytest.raises(ValueError, match="its result after the last stage"):
        compared(["fedavg"], tmp_path, tasks=2, result="best")
    with pytest.raises(ValueError, match="Give metric='accuracy'"):
        compared(["fedavg"], tmp_path, hold_out=0, metric="seen_accuracy", result="validation")


@pytest.mark.slow
def test_a_round_does_not_wait_for_a_client_that_the_method_leaves_out(tmp_path):
    clock = availability.per_step([9, 1, 1, 1, 1, 1])
    result = compared(["retrain"], tmp_path, forget=0, cohort=..., rounds=3, every=1, clock=clock)
    assert result["retrain"]["simulated_seconds"].tolist() == [[4, 8, 12]]
