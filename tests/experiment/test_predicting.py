"""`jfed predict` gives new rows what the kept model gives them."""

import csv
from pathlib import Path

import jax
import numpy as np
import pandas as pd
import pytest

from jfed import data, experiment, models, run
from jfed.__main__ import main
from jfed.experiment import kept
from jfed.experiment._workloads.blueprints import Blueprint

ROWS = pd.DataFrame({"dose": [-1.0, 1, -2, 2] * 10, "ward": [*"abca"] * 10, "outcome": ["=ill", "well"] * 20})
MINE = """
from jfed import models

def net(num_features, num_classes):
    return models.mlp(num_features, 3, num_classes)
"""


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(experiment.script, "as_script", lambda main: main())
    Path("new.csv").write_text("note;ward;who;dose\nfine;b;007;1,5\n;a;=1+1;-2\nunknown;;-3;\n")
    Path("mine.py").write_text(MINE)


def predicted(line):
    main(["predict", *line.split()])
    with open("predictions.csv") as file:
        return list(csv.reader(file))


def keep(blueprint, label="outcome"):
    """A linear model whose last output is the dose."""
    rules = data.read_table(ROWS, label=label, leave_out=["outcome"] * (label != "outcome")).rules
    like = models.logistic_regression(*blueprint.shape, blueprint.outputs).init(jax.random.key(0))
    params = jax.tree.map(lambda x: (0 * x).at[0, -1].set(1) if x.ndim == 2 else 0 * x, like)
    kept._write_model(Path("site"), params, blueprint, rules)


def test_rows_get_classes_and_probabilities_after_the_kept_scaling_and_texts_stay_texts():
    keep(Blueprint("logistic_regression", (4,), 2, inputs=[[1.0, 0, 0, 0], [2.0, 1, 1, 1]]))
    header, *rows = predicted("site new.csv --id who")
    assert header == ["who", "outcome", "probability =ill", "probability well"]
    assert [row[:2] for row in rows] == [["007", "well"], ["'=1+1", "'=ill"], ["-3", "'=ill"]]
    expected = 1 / (1 + np.exp(-(np.array([1.5, -2, 0]) - 1) / 2))
    np.testing.assert_allclose(np.array(rows)[:, 2:].astype(float), np.c_[1 - expected, expected], rtol=1e-5)


def test_a_regression_predicts_amounts_on_the_scale_of_its_labels():
    keep(Blueprint("logistic_regression", (3,), 1, targets=[100.0, 10.0]), label="dose")
    assert predicted("site new.csv") == [["dose"], ["100.0"], ["110.0"], ["100.0"]]


@pytest.mark.parametrize(
    "line, message",
    [
        ("site new.csv --out new.csv", "it would replace the table"),
        ("site old.csv", "there is no file old.csv"),
        (". new.csv", "it has kept no model"),
        ("site new.csv --id patient", "there is no column 'patient'"),
        ("site new.csv --method fedavg", "Leave out --method"),
        ("site new.csv --model mine.py:net", "the folder has the model logistic_regression"),
    ],
)
def test_a_mistake_names_its_fix(line, message):
    keep(Blueprint("logistic_regression", (4,), 2))
    with pytest.raises(ValueError, match=message):
        predicted(line)


def test_no_file_is_run_that_only_the_folder_names():
    keep(Blueprint("theirs.py:net", (4,), 2))
    Path("theirs.py").write_text("raise SystemExit")
    with pytest.raises(ValueError, match="--model theirs.py:net"):
        predicted("site new.csv")


@pytest.mark.slow
@pytest.mark.parametrize("model", ["mlp:3", "mine.py:net", models.mlp(4, 3, 2)], ids=["name", "file", "object"])
def test_a_comparison_predicts_as_its_loaded_model_does(model):
    options = {"label": "outcome", "num_clients": 2, "rounds": 2, "seeds": 2, "keep_models": True, "out": "run"}
    run.compare(["fedavg", "fedprox"], model, ROWS, **options)
    with pytest.raises(ValueError, match="has 2 runs that differ in method or setting"):
        predicted("run new.csv")
    _, *rows = predicted("run new.csv --method fedprox --seed 1" + " --model mine.py:net" * (model != "mlp:3"))
    net, params = experiment.load_model("run", "fedprox", seed=1, model=None if isinstance(model, str) else model)
    expected = jax.nn.softmax(net.apply(params, data.read_table("new.csv", like="run/rules.json").examples["x"]))
    np.testing.assert_allclose(np.array(rows)[:, 1:].astype(float), expected, rtol=1e-5)
