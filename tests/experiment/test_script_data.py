"""`--data` and `--model` of scripts give the examples and models of `compare`, or one line that says why not."""

import dataclasses

import jax
import numpy as np
import pytest
from PIL import Image

from jfed import data, experiment, models
from jfed.experiment import DataOptions

NET = """
from jfed import models

def sized(num_features, num_classes):
    return models.mlp(num_features, 3, num_classes)

def for_digits():
    return models.two_nn()

def five_outputs(num_features):
    return models.mlp(num_features, 5)
"""


@pytest.fixture
def table(tmp_path):
    rows = [f"{1000 + 7 * i},{i % 5},{'abc'[i % 3]},site {i % 2},{i / 7}" for i in range(60)]
    (tmp_path / "rows.csv").write_text("\n".join(["income,visits,kind,site,amount", *rows]))
    return str(tmp_path / "rows.csv")


def test_without_the_option_the_data_and_a_named_model_are_those_of_the_kit():
    dataset, (train, test) = DataOptions().dataset("fashion_small"), data.fashion_small()
    jax.tree.map(np.testing.assert_array_equal, (dataset.train, dataset.test), (train, test))
    assert dataset.num_classes == 10 and dataset.has_images and dataset.clients is None
    built, by_hand = (model.init(jax.random.key(0)) for model in (dataset.model("mlp:3"), models.mlp(784, 3, 10)))
    jax.tree.map(np.testing.assert_array_equal, built, by_hand)


def test_a_table_is_standardised_by_its_training_rows_and_keeps_its_clients(table):
    options = DataOptions(data=table, label="kind", client="site")
    with pytest.raises(ValueError, match="makes its own clients"):
        options.dataset("mnist")
    dataset = options.given_dataset()
    assert (dataset.num_classes, list(dataset.client_names)) == (3, ["site 0", "site 1"])
    np.testing.assert_allclose([dataset.train["x"].mean(0), dataset.train["x"].std(0) - 1], 0, atol=1e-5)
    income = np.concatenate([dataset.train["x"][:, 0], dataset.test["x"][:, 0]])
    np.testing.assert_allclose(np.diff(np.sort(income)), np.ptp(income) / 59, rtol=1e-3)  # one scale for both parts
    clients = options.population(dataset, num_clients=5, partition="iid")
    assert len(clients.size) == 2
    np.testing.assert_array_equal(*(np.sort(part["x"], axis=0) for part in (clients.examples, dataset.train)))


def test_the_first_rows_of_a_table_that_is_sorted_by_label_have_both_classes(tmp_path):
    (tmp_path / "sorted.csv").write_text("\n".join(["a,b,late", *(f"{i},{i % 7},{i >= 100}" for i in range(200))]))
    options = experiment.PartyOptions(data=str(tmp_path / "sorted.csv"), label="late", parties=("one=a", "other"))
    dataset = options.dataset("mnist")
    for part in (dataset.train, dataset.test, *options.two_parties("mlp:3", embedding=2)[:2]):
        assert set(part["y"][:10]) == {0, 1}
    assert dataset.train["x"][dataset.train["y"] == 0, 0].max() < dataset.train["x"][dataset.train["y"] == 1, 0].min()


def test_a_folder_of_images_has_pixels_up_to_one_and_is_dealt_to_clients(tmp_path):
    for i in range(20):
        (tmp_path / "ab"[i % 2]).mkdir(exist_ok=True)
        Image.new("RGB", (6, 6), (255, 51, i)).save(tmp_path / "ab"[i % 2] / f"{i}.png")
    options = DataOptions(data=str(tmp_path))
    dataset = options.dataset("mnist")
    for part in (dataset.train, dataset.test):
        np.testing.assert_allclose(part["x"][:, 0, 0, :2] - np.array([[1.0, 0.2]]), 0, atol=1e-6)
    assert dataset.has_images and list(options.population(dataset, num_clients=4, partition="iid").size) == [4] * 4


def test_a_model_of_a_file_gets_the_sizes_of_the_data_or_is_refused_in_one_line(tmp_path):
    (tmp_path / "net.py").write_text(NET)
    heart = DataOptions().dataset("heart")
    model = heart.model(f"{tmp_path}/net.py:sized", outputs=4)
    assert model.apply(model.init(jax.random.key(0)), heart.train["x"][:2]).shape == (2, 4)
    with pytest.raises(ValueError, match=r"cannot take the inputs of heart, of shape \(32,\) .*mlp:64"):
        heart.model(f"{tmp_path}/net.py:for_digits")
    with pytest.raises(ValueError, match=r"has the shape \(5,\), not \(2,\)"):
        heart.model(f"{tmp_path}/net.py:five_outputs")


def test_a_run_does_not_resume_after_its_table_has_changed(table, tmp_path):
    options = DataOptions(data=table, label="kind", out=tmp_path / "run", resume=True)
    for _ in range(2):
        experiment.over_seeds("script", options, lambda run, key: {"accuracy": 1.0})
    (tmp_path / "rows.csv").write_text((tmp_path / "rows.csv").read_text().replace("1007,", "1008,"))
    with pytest.raises(ValueError, match="examples in --data"):
        experiment.over_seeds("script", options, lambda run, key: {"accuracy": 1.0})


def test_unfit_data_and_columns_without_a_table_are_refused(table):
    with pytest.raises(ValueError, match="one class for each example"):
        DataOptions(data=table, label="amount").given_dataset()
    with pytest.raises(ValueError, match="needs grey or colour images"):
        DataOptions().dataset("heart").require_images()
    for source in (None, "heart"):
        with pytest.raises(ValueError, match="--client: this option names a column of a table"):
            DataOptions(data=source, client="site").dataset("heart")


def test_a_dataclass_of_ones_own_still_serves_as_the_options(tmp_path):
    own = dataclasses.make_dataclass("Own", ["out", "resume", "seeds"])(tmp_path / "run", False, 1)
    assert experiment.over_seeds("script", own, lambda run, key: {"accuracy": 1.0})[1]["accuracy"] == 1


def test_each_of_two_parties_gets_its_columns_of_the_pooled_table_and_a_network(table):
    options = experiment.PartyOptions(data=table, label="site", parties=("shop=visits,kind", "bank"))
    train, test, networks = options.two_parties("mlp:3", embedding=5)
    pooled = options.given_dataset()  # income, visits, three kinds, amount
    for part, whole in ((train, pooled.train), (test, pooled.test)):
        wanted = {"shop": whole["x"][:, 1:5], "bank": whole["x"][:, [0, 5]], "y": whole["y"]}
        jax.tree.map(np.testing.assert_array_equal, part, wanted)
    assert list(networks) == ["shop", "bank"]
    assert networks["bank"].apply(networks["bank"].init(jax.random.key(0)), train["bank"][:2]).shape == (2, 5)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"label": "kind"}, "two parties and two classes, but the number of parties is 2 and that of classes 3"),
        ({"parties": ("a=visits", "b=kind", "c")}, "parties is 3 and that of classes 2"),
        ({"parties": ("y=visits", "bank")}, "uses the name 'y' itself"),
        ({"client": "kind"}, "each party with --parties"),
        ({"data": None, "label": None}, "Give that table as --data"),
    ],
)
def test_other_than_two_parties_with_two_classes_are_refused(table, options, words):
    options = {"data": table, "label": "site", "parties": ("shop=visits", "bank")} | options
    with pytest.raises(ValueError, match=words):
        experiment.PartyOptions(**options).two_parties("mlp:3", embedding=5)
