"""Readers agree on which labels are classes, and on the class that a label of a test set names."""

import io

import numpy as np
import pandas as pd
import pytest
from PIL import Image

from jfed import data, graphs


def png():
    Image.new("L", (2, 2)).save(file := io.BytesIO(), "PNG")
    return file.getvalue()


def of_tables(folder, train, test):
    for name, labels in (("train", train), ("test", test)):
        pd.DataFrame({"x": 1, "label": labels}).to_csv(folder / f"{name}.csv", index=False)
    first = data.read_table(folder / "train.csv", label="label", words=["label"])
    return first.classes, first.examples["y"], data.read_table(folder / "test.csv", like=first).examples["y"]


def of_images(folder):
    images = data.read_images(folder)
    return images.classes, images.train["y"], images.test["y"]


def of_parquet(folder, train, test):
    for name, labels in (("train", train), ("test", test)):
        pd.DataFrame({"image": png(), "label": labels}).to_parquet(folder / f"{name}.parquet")
    return of_images(folder)


def of_image_tables(folder, train, test):
    for name, labels in (("train", train), ("test", test)):
        files = [f"{name}{i}.png" for i in range(len(labels))]
        for file in files:
            (folder / file).write_bytes(png())
        pd.DataFrame({"file": files, "label": labels}).to_csv(folder / f"{name}.csv", index=False)
    return of_images(folder)


def of_folders(folder, train, test):
    for name, labels in (("train", train), ("test", test)):
        for label in labels:
            (folder / name / str(label)).mkdir(parents=True)
            (folder / name / str(label) / "a.png").write_bytes(png())
    return of_images(folder)


@pytest.mark.parametrize("read", [of_tables, of_parquet, of_image_tables, of_folders])
@pytest.mark.parametrize(
    ("train", "test"),
    [
        ([-1, 1], [-1, 1]),
        ([-1, 1], [0, 1]),
        ([0, 1], [-1, 1]),
        ([0, 1], [0.0, 1.0]),
        ([0, 1], [False, True]),
        ([False, True], [0, 1]),
        (["cat", "dog"], ["Cat", "DOG "]),
    ],
)
def test_a_test_set_may_spell_the_classes_otherwise(tmp_path, read, train, test):
    classes, *labels = read(tmp_path, train, test)
    assert len(classes) == 2 and [y.tolist() for y in labels] == [[0, 1], [0, 1]]


@pytest.mark.parametrize("read", [of_tables, of_parquet, of_image_tables])
def test_minus_100_is_no_label_and_1_is_one_class_with_1_point_0(tmp_path, read):
    classes, train, test = read(tmp_path, ["1", "1.0", "-100", "2"], ["2", "-100"])
    assert (classes, train.tolist(), test.tolist()) == (["1", "2"], [0, 0, -100, 1], [1, -100])


@pytest.mark.parametrize(("read", "other"), [(of_tables, -50), (of_folders, -50), (of_folders, 1)])
def test_minus_100_is_a_class_beside_a_label_below_minus_1_and_as_a_folder(tmp_path, read, other):
    classes, train, test = read(tmp_path, [-100, other, 0], [-100])
    assert len(classes) == 3 and train.min() == 0 and test.tolist() == [classes.index("-100")]


def test_letters_that_a_test_set_tells_apart_by_their_case_stay_apart(tmp_path):
    assert of_parquet(tmp_path, ["a", "b"], ["A", "a", "b"])[0] == ["A", "a", "b"]


def test_new_labels_in_place_of_absent_ones_are_refused(tmp_path):
    with pytest.raises(ValueError, match=r"labels \['0'\], and no example here has \['2'\]"):
        of_image_tables(tmp_path, [1, 2], [0, 1])


def test_minus_one_is_a_class_on_a_scale_and_in_doubt_beside_0_and_1(tmp_path):
    scale = [-2, -1, 0, 1, 2]
    for y in (of_parquet(tmp_path, scale, [1])[1], graphs.from_arrays(None, scale, [[0, 1]]).y):
        assert y.tolist() == [0, 1, 2, 3, 4]
    assert graphs.from_arrays(None, [*scale, -100], [[0, 1]]).y.tolist() == [0, 1, 2, 3, 4, -1]
    with pytest.raises(ValueError, match="-1 may be a class or mean no label"):
        of_parquet(tmp_path, [-1, 0, 1], [1])


def test_minus_100_is_no_label_of_a_node_but_a_class_on_its_scale():
    edges = pd.DataFrame({"source": [0], "target": [1]})
    nodes = [pd.DataFrame({"id": range(3), "y": [-100, 0, last]}) for last in (1, 100)]
    assert [graphs.read(one, edges=edges, label="y").y.tolist() for one in nodes] == [[-1, 0, 1], [0, 1, 2]]


def test_true_and_false_are_the_1_and_0_of_a_first_table():
    first = data.read_table([{"x": 1, "y": 0}, {"x": 2, "y": 1}], label="y")
    second = data.read_table([{"x": 1, "y": "TRUE"}, {"x": 2, "y": "false"}], like=first)
    np.testing.assert_array_equal(second.examples["y"], [1, 0])
