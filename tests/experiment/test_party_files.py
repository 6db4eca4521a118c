"""A file for each party of vertical learning is the table that a user would have joined."""

import logging

import numpy as np
import pandas as pd
import problem
import pytest
from helpers import small_comparisons

from jfed import experiment
from jfed.experiment import _predicting, command
from jfed.experiment._workloads.data import reading

RNG = np.random.default_rng(0)
WHOLE = pd.DataFrame({"who": [f"{i:03d}" for i in range(40)], "bank.age": RNG.normal(size=40).round(1)})
WHOLE = WHOLE.assign(job=RNG.choice(["clerk", "cook", None], 40), buys=["no", "yes"] * 20)
WHOLE = WHOLE.assign(**{"shop.age": RNG.integers(1, 9, 40), "basket": RNG.normal(size=40).round(2)})
OPTIONS = {"label": "buys", "id": "who"}


def write(folder, whole=WHOLE, bank=lambda rows: rows):
    """The bank has the labels; the shop has its rows in another order, and decimal commas."""
    folder.mkdir(exist_ok=True)
    rows = whole[["who", "bank.age", "job", "buys"]].rename(columns={"bank.age": "age"})
    bank(rows).to_csv(folder / "bank.csv", index=False)
    shop = whole[["shop.age", "basket", "who"]].rename(columns={"shop.age": "age"})
    shop.sample(frac=1, random_state=0).to_csv(folder / "shop.csv", index=False, sep=";", decimal=",")
    return folder


def test_the_files_are_the_joined_table_and_each_is_a_party(tmp_path):
    train, test = write(tmp_path / "train", WHOLE[:30]), write(tmp_path / "test", WHOLE[30:])
    shared = {"model": "mlp:4", "cohort": ..., "num_clients": 1}
    [files] = small_comparisons.cells_of(["vertical"], train=train, test=test, **shared | OPTIONS)
    by_hand = {"label": "buys", "leave_out": ["who"], "parties": ["bank=bank.age,job", "shop"], "holder": "bank"}
    [joined] = small_comparisons.cells_of(["vertical"], train=WHOLE[:30], test=WHOLE[30:], **shared | by_hand)
    problem.close(files.clients.of_seed(0), joined.clients.of_seed(0))
    assert files.blueprint.parties == joined.blueprint.parties


def test_a_file_with_only_labels_is_a_label_holder_without_columns(tmp_path):
    write(tmp_path, bank=lambda rows: rows.drop(columns="buys"))
    WHOLE[["who", "buys"]].to_csv(tmp_path / "outcomes.csv", index=False)
    [cell] = small_comparisons.cells_of(["vertical"], train=tmp_path, test=0.2, model="mlp:4", cohort=..., **OPTIONS)
    assert (list(cell.blueprint.parties.features), cell.blueprint.parties.holder) == (["bank", "shop"], None)


def test_ids_that_only_some_have_are_left_out_with_a_note(tmp_path, caplog):
    with caplog.at_level(logging.INFO, "jfed"):
        read = reading.read(write(tmp_path, bank=lambda rows: rows[2:]), 0.2, OPTIONS)
    assert "2 of the 40 rows of 'shop' are left out" in caplog.text
    np.testing.assert_allclose(read.train["x"][:, -1], WHOLE.basket[2:], rtol=1e-6)


@pytest.mark.parametrize(
    "bank, message",
    [
        (lambda rows: rows.replace("001", "000"), "party 'bank' has '000' twice in the column 'who'"),
        (lambda rows: rows.assign(who="b" + rows.who), "no 'who' in common: 'bank' has 'b000'"),
        (lambda rows: rows.drop(columns="who"), "bank.csv: there is no column 'who'"),
        (lambda rows: rows.drop(columns="buys"), "no party has this column"),
    ],
)
def test_files_that_cannot_be_joined_are_refused(tmp_path, bank, message):
    with pytest.raises(ValueError, match=message):
        reading.read(write(tmp_path, bank=bank), 0.2, OPTIONS)


@pytest.mark.slow
def test_the_command_trains_on_them_and_their_model_predicts_from_them(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(experiment.script, "as_script", lambda main: main())
    write(tmp_path / "parties")
    line = "--data parties --id who --label buys --methods vertical centralised:party=shop --model mlp:4 --rounds 1"
    command.compare([*line.split(), "--seeds", "1", "--keep-models", "--out", "run"])
    new = write(tmp_path / "new", bank=lambda rows: rows.drop(columns="buys").assign(note=rows.who))
    of_files, of_table = (_predicting.predictions("run", rows, method="vertical", id="who") for rows in (new, WHOLE))
    assert of_files == of_table
