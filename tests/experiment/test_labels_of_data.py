"""Test sets, tasks, attacks and metrics of a comparison name classes by the labels of its data; nothing is trained."""

from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
from helpers.small_comparisons import TEST, TRAIN, X, Y, caption_of, cells_of, planned
from PIL import Image

from jfed import algorithms, data, declare, local, messages, metrics, models, poisoning
from jfed.experiment._attacks import checks, factories
from jfed.experiment._workloads import choice
from jfed.experiment._workloads.data import contents, libsvm, reading
from jfed.experiment.folder import _identity, _repeat


def arrays(labels, rows=slice(240)):
    """Examples whose classes 0, 1 and 2 have these labels."""
    return {"x": X[rows], "y": np.array(labels)[Y[rows]]}


def table(labels, rows=slice(240)):
    return data.read_table(pd.DataFrame(X[rows], columns=[*"abcd"]).assign(y=arrays(labels, rows)["y"]), label="y")


def counted_table(first):
    return data.read_table(pd.DataFrame({"x": X[:240, 0], "y": first + np.arange(240) % 4}), label="y")


TOKENS = TRAIN | {"y": 1000 + 7 * np.arange(240)}


def config_of(cell):
    return _identity.config(cell, "accuracy", 1)


def cell_of(train, test=0.25, **values):
    return cells_of(["fedavg"], train=train, test=test, **{"model": "mlp:4"} | values)[0]


@pytest.mark.parametrize("form", [arrays, table])
@pytest.mark.parametrize(
    ("train", "test", "classes"),
    [
        ([-1, 1, 1], [-1, 1, 1], [0, 1, 1]),
        ([-1, 1, 1], [0, 1, 1], [0, 1, 1]),
        ([0, 1, 1], [-1, 1, 1], [0, 1, 1]),
        ([-1, 1, -100], [-1, 1, -100], [0, 1, -100]),
        (["a", "b", "c"], ["B", "C", "C"], [1, 2, 2]),
        ([0, 1, 1], [0, 1, 2], [0, 1, 2]),
        ([False, True, True], [0.0, 1.0, 1.0], [0, 1, 1]),
        ([0.0, 1.0, 1.0], [False, True, True], [0, 1, 1]),
    ],
)
def test_a_test_label_gets_the_number_and_the_logit_of_its_class(form, train, test, classes):
    cell = cell_of(form(train), form(test, slice(240, None)))
    np.testing.assert_array_equal(cell.clients.test["y"], np.array(classes)[TEST["y"]])
    assert cell.clients.test["y"].dtype.kind == cell.clients.train["y"].dtype.kind == "i"
    assert cell.blueprint.outputs == max(classes) + 1


def test_arrays_beside_a_table_are_numbered_like_it():
    cell = cell_of(
        table([1, 2, 3]),
        arrays([1, 2, 3]),
        validation=arrays([3, 3, 2]),
        tests={"new": arrays([1, 2, 3]) | {"y": np.arange(240) % 3 + 1}},
    )
    np.testing.assert_array_equal(cell.clients.test["y"], TRAIN["y"])
    np.testing.assert_array_equal(cell.clients.validation["y"], arrays([2, 2, 1])["y"])
    np.testing.assert_array_equal(cell.clients.scenario.sets["new"]["y"], np.arange(240) % 3)
    np.testing.assert_array_equal(cell.clients.train["y"], TRAIN["y"])
    assert cell.blueprint.outputs == 3
    np.testing.assert_array_equal(cell_of(table([1, 2, 3]), TEST).clients.test["y"], TEST["y"])


def test_a_loss_of_ones_own_gets_the_labels_as_they_are():
    cell = cell_of(arrays([-1, 1, 1]), loss=lambda params, batch, key: jnp.zeros(len(batch["y"])))
    assert cell.clients.train["y"].min() == -1


def hinge(params, batch, key=None):
    return jnp.maximum(0, 1 - batch["y"] * (batch["x"] @ params))


@pytest.mark.parametrize(
    ("usual", "own", "lowest"),
    [
        ({"loss": hinge}, {}, -1),
        ({}, {"loss": hinge}, -1),
        ({"metrics": lambda params, batch: {"accuracy": (-hinge(params, batch), 1.0)}}, {}, -1),
        ({"work": lambda: local.gradient(hinge)}, {}, -1),
        ({"work": lambda loss: local.gradient(loss)}, {}, 0),
    ],
)
def test_the_functions_of_a_method_get_the_labels_as_they_are(usual, own, lowest):
    method = declare.method("SVM", usual=usual)(lambda work: algorithms.fedavg(work))
    [cell] = cells_of([{"method": method} | own], train=arrays([-1, 1, 1]), test=0.25, model="mlp:4")
    assert cell.clients.train["y"].min() == lowest


@pytest.mark.parametrize("width", [1, 3])
def test_signs_in_columns_become_0_and_1(width):
    bits = (X[:, :width] > 0).astype(np.int32)
    train, test = ({"x": X[rows], "y": 2 * bits[rows] - 1} for rows in (slice(240), slice(240, None)))
    clients = cell_of(train, test, model=models.logistic_regression(4, width)).clients
    np.testing.assert_array_equal(np.concatenate([clients.train["y"], clients.test["y"]]), bits)


def test_the_clients_of_a_function_are_numbered_for_each_seed():
    def with_labels(labels):
        return lambda seed: data.by_owner(arrays(labels), (np.arange(240) + seed) % 6)

    clients = cell_of(with_labels([-1, 1, 1]), arrays([-1, 1, 1])).clients
    jax.tree.map(np.testing.assert_array_equal, clients.of_seed(1), (with_labels([0, 1, 1])(1), arrays([0, 1, 1])))
    plain = with_labels([0, 1, 2])
    assert cell_of(plain).clients.train is plain


def test_only_a_class_that_the_main_result_scores_adds_a_logit():
    train, more = arrays([0, 1, 1]), arrays([0, 1, 2])
    for tasks, outputs in (([[0], [1]], 2), (2, 2), ([[0], [1, 2]], 3), (["none", "none+none"], 3)):
        assert cell_of(train, more, tasks=tasks).blueprint.outputs == outputs
    for tune, outputs in (({}, 2), ({"learning_rate": [0.1, 1.0]}, 3)):
        assert cell_of(train, validation=more, tune=tune).blueprint.outputs == outputs
    assert cell_of(train, None, tests={"ood": more}).blueprint.outputs == 3
    for values in ({"test": train, "tests": {"ood": more}}, {"test": more, "hold_out": 0}):
        with pytest.raises(ValueError, match="has class 2, but the model has only 2 logits"):
            cell_of(train, **values)


@pytest.mark.parametrize(
    ("train", "values"),
    [
        (arrays([-1, 0, 1]), {"test": arrays([0, 0, 1])}),
        (TOKENS, {"test": TOKENS | {"y": TOKENS["y"] - np.arange(240) % 2}}),
        (TOKENS, {"model": None, "metrics": ["top5_accuracy"]}),
        (table([-1, 1, 2]), {}),
        (counted_table(-1), {"task": "classification"}),
        (arrays([1, 2, 2]), {"metrics": ["f1"]}),
        (table([1, 2, 2]), {"metrics": ["f1"]}),
        (table([1, 2, 3]), {"test": arrays(["1", "2", "2"])}),
    ],
)
def test_labels_whose_reading_is_settled_raise_no_doubt(train, values):
    with messages.collected() as doubts:
        planned(["fedavg"], None, train, {"model": "mlp:4", "test": 0.25, "rounds": 2, "num_clients": 6} | values)
    assert not doubts


def test_a_model_without_a_logit_for_a_test_class_is_refused():
    with pytest.raises(ValueError, match="Give the model 4 outputs"):
        cells_of(["fedavg"], train=TRAIN, test=arrays([0, 1, 2]) | {"y": np.arange(240) % 4})


@pytest.mark.parametrize(
    ("train", "values", "words"),
    [
        (arrays([-1, 0, 1]), {}, "-1 may be a class or mean no label"),
        (counted_table(-1), {}, "mean a missing value.*task='classification'"),
        (arrays([1, 2, 3]), {"test": TEST}, r"labels \['0'\], and no example here has \['3'\]"),
        (TOKENS, {"model": None}, "metric='rmse'"),
        (table([1, 2, 3]), {"test": arrays([1, 2, 2])}, "may be class indices from 0, or the labels"),
    ],
)
def test_labels_with_two_readings_are_refused(train, values, words):
    with pytest.raises(ValueError, match=words):
        cell_of(train, **values)


@pytest.mark.parametrize(
    ("train", "tasks", "classes", "caption"),
    [
        (table([1, 2, 3]), [["label:2"], [1]], ((1,), (0,)), "the classes 2; 1,"),
        (table([1, 2, 3]), _repeat._one_list(["label:3,1", "2"]), ((2, 0), (1,)), "the classes 3, 1; 2,"),
        (table([1, 2, 3]), [[3], [1, 2]], ((2,), (0, 1)), "the classes 3; 1, 2,"),
        (table([1, 2, 3]), [[0], [1, 2]], ((0,), (1, 2)), "the classes 1; 2, 3,"),
        (TRAIN, ["label:2", "label:0"], ((2,), (0,)), "the classes 2; 0,"),
        (table(["ant", "bee", "cow"]), ["cow,ant", "bee"], ((2, 0), (1,)), "the classes cow, ant; bee,"),
        (table(["ant", "bee", "cow"]), [[0], [1, 2]], ((0,), (1, 2)), "the classes ant; bee, cow,"),
        (arrays([-1, 1, 1]), [[1], [-1]], ((1,), (0,)), "the classes 1; -1,"),
        (arrays([7, 8, 9]), 2, ((7, 8), (9,)), "the classes 7, 8; 9,"),
    ],
)
def test_tasks_name_class_numbers_or_else_labels(train, tasks, classes, caption):
    cell = cell_of(train, tasks=tasks)
    assert cell.workload.stages.classes == classes and caption in caption_of([cell])


def attacked(train, attack):
    cell = cell_of(train, attack=attack, attackers=3)
    return cell, factories.attack_of(cell.threat, cell.first().by_name())


@pytest.mark.parametrize(
    ("labels", "named"),
    [([1, 2, 3], "source=label:2,target=label:1"), ([1, 2, 3], "source=1,target=0"), ("abc", "source=b,target=a")],
)
def test_an_attack_aims_at_a_label(labels, named):
    wanted, counts = attacked(table([*labels]), f"label_flip:{named}")[1].goal({"y": jnp.arange(3)})
    assert (wanted["y"].tolist(), counts.tolist()) == ([0, 0, 0], [False, True, False])


def test_labels_from_1_are_flipped_among_themselves():
    batch = SimpleNamespace(examples={"y": jnp.array([1, 2, 3])})
    assert attacked(arrays([1, 2, 3]), "label_flip")[1].batch(batch, None)["y"].tolist() == [3, 2, 1]


def test_a_number_that_is_a_label_too_is_refused():
    with pytest.raises(ValueError, match="label:3 for the first or label:2"):
        cell_of(table([1, 2, 3]), tasks=[[2], [1]])
    with pytest.raises(ValueError, match="label:3 for the first or label:2"):
        attacked(table([1, 2, 3]), "label_flip:target=2")[1].goal(TEST)
    with pytest.raises(ValueError, match="label:3 for the first or label:2"):
        attacked(table([1, 2, 3]), "backdoor:2")


@pytest.mark.parametrize(
    ("train", "tasks", "classes"),
    [
        (arrays([7, 8, 9]), 2, [[7, 8], [9]]),
        (table([1, 2, 3]), [[1], [2, 3]], [[0], [1, 2]]),
        (arrays([1, 2, 3]), 2, None),
        (table([1, 2, 3]), [[0], [1, 2]], None),
    ],
)
def test_a_folder_tells_tasks_apart_from_those_that_their_numbers_once_gave(train, tasks, classes):
    assert config_of(cell_of(train, tasks=tasks))["scenario"].get("classes") == classes


def test_a_folder_has_the_checksums_of_renumbered_labels():
    def parts(labels):
        one = arrays(labels)
        config = config_of(cell_of(one, one, tests={"more": one}, validation=one, tune={"learning_rate": [0.1, 1.0]}))
        return [config[name] for name in ("train", "test", "tests", "validation")]

    assert parts([-1, 1, 1]) == parts(np.int32([0, 1, 1]))


def test_a_finished_attack_whose_target_is_another_label_is_refused():
    cell, _ = attacked(table([1, 2, 3]), poisoning.label_flip(target=1))
    with pytest.raises(ValueError, match="class with the label 2"):
        checks.check(cell.threat, cell.first().by_name())


def test_the_positive_class_is_named():
    scored = cell_of(table(["ill", "well", "well"]), metrics=["f1"]).workload.scored.metrics
    assert scored["f1"].text.endswith("Class 1 is the label 'well'.")


def test_all_classes_of_masks_count_if_0_is_ignored(tmp_path):
    for kind in ("images", "masks"):
        (tmp_path / kind).mkdir()
        for name in "ab":
            Image.fromarray(np.uint8([[0, 1, 2, 3]])).save(tmp_path / kind / f"{name}.png")
    values = {"metrics": ["iou", "dice", "dice_per_image"], "num_clients": 1, "cohort": 1}
    cell = cell_of(data.read_images(tmp_path, masks=True, ignore=0), **values)
    scored = cell.workload.scored.metrics
    assert all(config_of(cell)[f"metric {name}"] != name for name in scored)  # so no stored run continues
    found = [metrics.compute(one, [[[-100, 0, 1, 2]]], np.eye(3)[[[[0, 1, 1, 2]]]]) for one in scored.values()]
    assert found == pytest.approx([1 / 2, 5 / 9, 5 / 9])
    for name in "ab":
        Image.fromarray(np.uint8([[1, 1, 2, 3]])).save(tmp_path / "masks" / f"{name}.png")
    with pytest.raises(ValueError, match="which class iou should leave out as the background"):
        cell_of(data.read_images(tmp_path, masks=True), **values)


def task_for_mae(labels):
    workloads = choice.Workloads({"train": arrays(labels), "test": 0.25, "metric": "mae"}, [])
    return workloads.of(workloads.shared({"model": None}), {}, None, None, pooled=False).task


def test_a_regression_refuses_the_mark_for_no_label():
    with pytest.raises(ValueError, match="the label -100 marks unlabelled examples"):
        task_for_mae([3, 5, -100])
    assert task_for_mae(np.float32([3, 5, -100])).is_regression and task_for_mae([3, -50, -100]).is_regression


def test_whole_numbers_are_amounts_if_the_set_the_metric_or_the_test_labels_say_so():
    assert [libsvm.task_of(name) for name in ("abalone", "libsvm:abalone_scale", "a9a")] == ["regression"] * 2 + [None]
    assert task_for_mae([3, 5, 9]).is_regression
    assert reading.read(table([3, 5, 9]), table([3.5, 5, 9]), {}).kind == "regression"


@pytest.mark.parametrize(
    ("test", "first_line"),
    [
        (0.25, "60 examples, with 25 % still to be held out."),
        (None, "48 examples to train on and 12 examples to test on."),
    ],
)
def test_the_summary_of_a_table_counts_what_is_split_and_shows_how_columns_were_read(test, first_line):
    frame = pd.DataFrame(
        {"age": np.where(np.arange(60) == 3, np.nan, X[:60, 0]), "ward": [*"abc"] * 20, "y": [0, 1] * 30}
    )
    first, classes, *columns = contents.text(reading.read(data.read_table(frame, label="y"), test, {})).splitlines()
    assert first.endswith(first_line) and ("training labels" in classes) == (test is None)
    assert columns == ["  Numeric columns: 'age'", "  One-hot columns: 'ward'", "  Columns with missing values: 'age'"]


def test_a_class_number_beyond_the_words_of_a_table_is_refused():
    train = table(["a", "b", "b"])
    assert cell_of(train, arrays([0, 1, 1], slice(240, None)))
    with pytest.raises(ValueError, match=r"class number 2, but the training classes \['a', 'b'\] are numbered 0 to 1"):
        cell_of(train, arrays([1, 2, 2], slice(240, None)))


def test_texts_beside_integer_arrays_are_their_spellings_or_refused():
    cell = cell_of(arrays([0, 1, 1]), arrays(["False", "True", "True"], slice(240, None)))
    np.testing.assert_array_equal(cell.clients.test["y"], Y[240:] > 0)
    with pytest.raises(ValueError, match="the label 'cat', but the training set has numeric labels"):
        cell_of(arrays([0, 1, 1]), arrays(["cat", "dog", "dog"], slice(240, None)))


@pytest.mark.parametrize("devices", [{"devices": 2}, {}])
def test_a_strategy_takes_a_table_without_its_usual_clients(devices):
    values = {"model": "mlp:4", "num_clients": ..., "cohort": ...} | devices
    assert cells_of(["ring"], train=table([0, 1, 2]), test=None, **values)[0].clients.number == 1
