"""`compare` on folders of images: what it holds out, which clients it has, and that models see [0, 1]."""

import json

import jax
import numpy as np
import pytest
from helpers.small_comparisons import cells_of

from jfed import __main__, data, models
from jfed.experiment._workloads import blueprints
from jfed.experiment._workloads.data import reading
from jfed.experiment.folder import _repeat

KEY = jax.random.key(0)
Y = np.repeat(np.arange(4), [30, 10, 2, 1]).astype(np.int32)
EXAMPLES = {"x": np.arange(43, dtype=np.uint8).reshape(-1, 1, 1, 1) * np.ones((1, 16, 16, 3), np.uint8), "y": Y}
DOMAINS = data.by_owner(EXAMPLES, np.where(np.arange(43) == 41, 2, np.arange(43) % 2))


def cell_of(images, **values):
    values = {"model": "mlp:4", "num_clients": ..., "cohort": ...} | values
    return cells_of(["fedavg"], train=images, test=None, **values)[0]


def parts(images, test=None):
    return reading.read(images, test, {})


def test_a_fifth_of_each_class_is_held_out_and_always_the_same(capsys):
    found = parts(data.Images(EXAMPLES, None, [], []), None)
    train, test, caption = found.train, found.test, found.note
    assert np.bincount(test["y"]).tolist() == [6, 2, 1] and np.bincount(train["y"]).tolist() == [24, 8, 1, 1]
    assert sorted([*train["x"][:, 0, 0, 0], *test["x"][:, 0, 0, 0]]) == list(range(43))
    np.testing.assert_array_equal(parts(data.Images(EXAMPLES, None, [], []), None).test["x"], test["x"])
    assert "20 % of each class (9 of 43 images)" in caption and caption in capsys.readouterr().err


def test_domains_are_the_clients_unless_a_partition_replaces_them():
    images = data.Images(DOMAINS, None, [], [])
    train, test = cell_of(images).clients.of_seed(0)
    assert train.size.tolist() == [17, 16, 1] and test.size.tolist() == [5, 4, 0]
    train, test = cell_of(images, partition="dirichlet_equal:0.3", num_clients=2).clients.of_seed(0)
    assert train.size.tolist() == [17, 17] and len(test["y"]) == 9


@pytest.mark.parametrize("name", ["mlp:4", "fedavg_cnn", "lenet5"])
def test_a_named_model_reads_bytes_and_has_a_logit_for_each_test_label(name):
    model = cell_of(data.Images(EXAMPLES, EXAMPLES | {"y": Y + 1}, [], []), model=name).model
    assert jax.eval_shape(lambda: model.apply(model.init(KEY), EXAMPLES["x"])).shape == (43, 5)
    if name == "mlp:4":
        plain, params = models.mlp(768, 4, 5), model.init(KEY)
        np.testing.assert_allclose(model.apply(params, EXAMPLES["x"]), plain.apply(params, EXAMPLES["x"] / 255), 1e-4)


def test_a_resnet_takes_arguments_after_its_name():
    model = blueprints.built(
        blueprints.blueprint("resnet10:norm=batch,stem=imagenet", EXAMPLES, EXAMPLES | {"y": Y + 1})
    )
    params = jax.eval_shape(model.init, KEY)
    assert params["stem"]["conv"]["kernel"].shape == (7, 7, 3, 64) and "mean" in params["stem"]["norm"]
    assert params["head"]["bias"].shape == (5,)


def test_the_name_of_a_data_set_is_no_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("mnist", "images"):
        (tmp_path / name).mkdir()
    paths = [name for name in ("mnist", "mnist/", "images", "mnst", "a/b.py:load", "a/b") if reading._is_path(name)]
    assert paths == ["mnist/", "images", "a/b"]


@pytest.mark.parametrize(("name", "has_key"), [("femnist", False), ("femnist:200", True)])
def test_a_set_of_bytes_is_treated_like_a_folder_and_draws_only_some_writers(name, has_key, monkeypatch):
    def femnist(*, writers=None, key=None, download=False):
        assert (key is not None) == (writers == 200) == has_key
        return data.Images(DOMAINS, DOMAINS, [], [])

    monkeypatch.setattr(data, "femnist", femnist)
    found = reading.read(name, None, {})
    assert found.train is DOMAINS and found.kind == "images"


def test_the_command_has_the_arguments_that_the_errors_of_the_reader_name(tmp_path):
    image = pytest.importorskip("PIL.Image")
    for folder in ("fit/cat/x", "fit/dog/y", "check/cat/x"):
        (tmp_path / folder).mkdir(parents=True)
        image.new("RGB", (4, 4)).save(tmp_path / folder / "a.png")
    options = {"data": str(tmp_path), "layout": ["part/class"], "train": ["fit"], "channels": ["1"]}

    def read(test):
        arguments = _repeat.arguments(options | {"test": [test]})
        return reading.read(arguments["train"], arguments["test"], arguments)

    assert read("check").test["x"].shape == (1, 4, 4, 1) and read("check").train["y"].tolist() == [0, 1]
    with pytest.warns(UserWarning, match="left out"):
        assert read("0.2").test == 0.2


def test_test_images_that_were_read_apart_are_refused():
    images = data.Images(EXAMPLES, None, [], [])
    with pytest.raises(ValueError, match="both train/ and test/"):
        parts(images, images)


@pytest.mark.parametrize("standardise", [False, True])
def test_the_user_is_told_if_a_model_object_gets_bytes(standardise, capsys):
    own = models.from_pair(lambda key: np.zeros((768, 4), "f"), lambda w, x: x.reshape(len(x), -1) @ w)
    cell_of(data.Images(EXAMPLES, EXAMPLES, [], []), model=own, standardise=standardise)
    assert capsys.readouterr().err.count("as bytes") == (not standardise)


@pytest.mark.slow
def test_the_command_learns_from_a_folder_and_resumes(tmp_path):
    image = pytest.importorskip("PIL.Image")
    for i in range(40):
        (tmp_path / "images" / "ab"[i % 2]).mkdir(parents=True, exist_ok=True)
        image.new("L", (9 + i, 9), 60 + i + 100 * (i % 2)).save(tmp_path / "images" / "ab"[i % 2] / f"{i}.png")
    words = (
        "compare --methods fedavg --model logistic_regression --side 4 --rounds 2 --seeds 1 --num-clients 2 "
        "--partition dirichlet_capped:1 --learning-rate 0.5 --standardise --augment flip --weight-decay 1e-3 "
        "--decay 0.998 --clip 10"
    )
    arguments = [*words.split(), "--data", str(tmp_path / "images"), "--out", str(tmp_path / "out")]
    __main__.main(arguments)
    assert json.loads((tmp_path / "out" / "fedavg" / "summary.json").read_text())["accuracy"] == 1
    caption = (tmp_path / "out" / "caption.txt").read_text()
    assert all(word in caption for word in ("Augmentation: flip", "0.001", "0.998", "norm 10", "standardised", "20 %"))
    __main__.main([*arguments, "--resume"])
    with pytest.raises(SystemExit):
        __main__.main([*arguments, "--resume", "--momentum", "0.9"])
