"""Vertical learning in a comparison: a table whose columns belong to parties, each party alone, and all pooled."""

import jax
import numpy as np
import optax
import problem
import pytest
from helpers import small_comparisons

from jfed import data, experiment, models, run, vertical
from jfed.experiment import command
from jfed.experiment.cell import initial

PARTIES = {"bank": [0, 3], "shop": [1], "clinic": None}
PLACES = {"bank": [0, 3], "shop": [1], "clinic": [2]}
SMALL = {"model": "mlp:5", "cohort": ..., "num_clients": 1, "parties": PARTIES}


def test_it_trains_as_parties_that_only_exchange_their_messages_and_counts_these(tmp_path):
    options = SMALL | {"embedding": 2, "holder": "shop", "rounds": 2, "batch_size": 100, "shuffle": False}
    clients = data.population(small_comparisons.TRAIN, [240])
    result = small_comparisons.compared(
        ["vertical"], tmp_path, train=clients, keep_models=True, learning_rate=0.3, **options
    )

    networks = {party: models.mlp(len(places), 5, 2) for party, places in PLACES.items()}
    net, key, sent = vertical.split(networks, models.mlp(6, 32, 3), holder="shop"), jax.random.key(0), 0
    params, _ = initial(small_comparisons.cells_of(["vertical"], train=clients, **options)[0], 0)
    for rows in 2 * [slice(0, 100), slice(100, 200), slice(200, 240)]:
        batch = {party: small_comparisons.TRAIN["x"][rows][:, places] for party, places in PLACES.items()}
        batch["y"] = small_comparisons.TRAIN["y"][rows]
        up = {party: net.send(party, params["parties"][party], batch[party], key) for party in ("bank", "clinic")}
        _, gradient, down = net.answer(params, batch, up, key)
        for party in up:
            gradient["parties"][party] = net.learn(party, params["parties"][party], batch[party], down[party], key)
        params = optax.tree.add_scale(params, -0.3 / len(batch["y"]), gradient)
        sent += sum(x.nbytes for x in up.values())

    problem.close(experiment.load_model(tmp_path, "vertical")[1], params)
    assert result.final("vertical", metric="bytes_up") == result.final("vertical", metric="bytes_down") == sent
    assert "embeddings of 2 numbers for shop, which has the labels" in result.caption


def test_one_party_may_have_all_columns_and_another_only_the_labels():
    [cell] = small_comparisons.cells_of(["vertical"], **SMALL | {"parties": ["bank"], "holder": "none"})
    assert cell.by_name()["bytes_of_example"] == 4 * 16


def test_it_keeps_its_parties_in_a_scenario():
    [cell] = small_comparisons.cells_of(["vertical"], shift="noisy_labels:0.2", **SMALL)
    assert cell.by_name()["bytes_of_example"] == 4 * 16 * 2 and cell.made().algorithm


def test_a_party_alone_reads_only_its_columns():
    [cell] = small_comparisons.cells_of(["centralised:party=bank"], **SMALL)
    slopes = jax.grad(lambda x: cell.model.apply(initial(cell, 0)[0], x).sum())(small_comparisons.TRAIN["x"])
    assert np.any(slopes, 0).tolist() == [True, False, False, True]


@pytest.mark.slow
def test_a_file_has_its_parties_by_the_names_of_its_columns(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [f"{'' if i % 40 == 3 else i % 7},{'abc'[i % 3]},{i % 5},{i % 2}" for i in range(200)]
    (tmp_path / "people.csv").write_text("\n".join(["age,job,age group,buys", *rows]))
    words = "--data people.csv --label buys --rounds 1 --seeds 1 --model mlp:4 --embedding 3 --out run"
    command.compare(
        [
            *words.split(),
            "--parties",
            "bank=age,job",
            "shop",
            "--methods",
            "vertical",
            "centralised:party=shop",
            "centralised",
        ]
    )
    caption = (tmp_path / "run/caption.txt").read_text()
    assert "bank (5 features), shop (one feature), with embeddings of 3" in caption
    assert "partition" not in caption and "clients" not in caption
    command.compare(["--config", "run/config.yaml", "--out", "again"])
    assert (tmp_path / "again/table.csv").read_text() == (tmp_path / "run/table.csv").read_text()
    assert "1812.00564" in (tmp_path / "run/references.bib").read_text()


@pytest.mark.slow
def test_on_the_census_it_is_within_a_point_of_pooled_training_and_beats_each_party(tmp_path):
    methods = ["vertical", "centralised", "centralised:party=person", "centralised:party=work"]
    result = run.compare(methods, "mlp:64", "adult", rounds=3, seeds=1, optimizer="adam", batch_size=256, out=tmp_path)
    together, pooled, *alone = (result.final(cell.method)[0] for cell in result.cells)
    assert abs(together - pooled) < 0.01 and together > max(alone) + 0.02


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"parties": ...}, "which party has which columns"),
        ({"parties": ["a=0,1", "b=1,2,3"]}, "two parties"),
        ({"parties": ["a=0", "b=1,2"]}, "'3' has no party"),
        ({"parties": ["a=0,9", "b"]}, "no feature '9'"),
        ({"parties": ["a=0,1,2,3", "b"]}, "b has no column"),
        ({"parties": ["a"]}, "give holder=none"),
        ({"parties": ["a=0", "a=1", "b"]}, "named twice"),
        ({"holder": "nobody"}, "Choose among bank, shop, clinic"),
        ({"party": "bank"}, "Write centralised:party=bank"),
        ({"embedding": 0}, "embedding"),
        ({"model": small_comparisons.MODEL}, "a network of its own size"),
        ({"privacy": "example:8"}, "parties send embeddings"),
        ({"model": None, "test": None, "problem": "least_squares"}, "cannot be divided among parties"),
    ],
)
def test_parties_that_do_not_fit_are_refused_with_the_fix(tmp_path, options, words):
    with pytest.raises(ValueError, match=words):
        small_comparisons.compared(["vertical"], tmp_path, **SMALL | options)
