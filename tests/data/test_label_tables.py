"""Images whose labels, clients and parts are in tables beside them."""

import pandas as pd
import pytest
from PIL import Image

from jfed import data

pytestmark = pytest.mark.filterwarnings("error")


def write(root, paths, tables):
    """Writes tables, and an image for each path, all of whose pixels are the path's number."""
    for number, name in enumerate(paths.split()):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (2, 2), number).save(root / name)
    for name, text in tables.items():
        (root / name).write_text(text)
    return root


def rows(examples):
    return list(zip(examples["x"][:, 0, 0, 0].tolist(), examples["y"].tolist(), strict=True))


@pytest.mark.parametrize(
    "name, text",
    [
        ("labels.csv", "file,age,Label\nimages_2/02.png,30,10\nimages_1/01.png,40,9"),
        ("a.csv", "id;grade\n02;10.0\n01;9.0"),
        ("a.csv", ",samples,grades\n7,/home/ann/images_2/02.png,10\n3,C:\\data\\images_1\\01.PNG,9"),
        ("metadata.jsonl", '{"file_name": "02.png", "label": 10, "box": [1]}\n{"file_name": "01.png", "label": 9}'),
        ("list.txt", "./images_2/02.png 10\n./images_1/01.png 9"),
    ],
)
def test_each_row_finds_its_image(tmp_path, name, text):
    images = data.read_images(write(tmp_path, "images_1/01.png images_2/02.png", {name: text}))
    assert rows(images.train) == [(1, 1), (0, 0)] and images.classes == ["9", "10"]


def test_columns_name_clients_and_parts(tmp_path):
    frame = pd.DataFrame({"id": [*"abcd"], "dx": [*"xyyx"], "site": [*"qpqp"], "fold": [1, 1, 2, 3]})
    write(tmp_path, "a.png b.png c.png d.png", {})
    chosen = data.read_images(tmp_path, labels=frame, client="site", part="fold", train="1", test="2", validation="3")
    frame.assign(fold=["train", "train", "test", "val"]).to_csv(tmp_path / "a.csv")
    for images in (chosen, data.read_images(tmp_path, client="site", validation="val")):
        assert images.clients == ["p", "q"] and rows(images.train.examples) == [(1, 1), (0, 0)]
        assert images.test.size.tolist() == [0, 1] and rows(images.validation.examples) == [(3, 0)]


def test_the_table_of_a_part_means_the_images_of_that_part(tmp_path):
    tables = {"train.csv": "id,y\n0,1\n1,0", "val.csv": "id,y\n0,0", "test.csv": "id\n0"}
    tables["sample_submission.csv"] = "id,y\n0,0"
    images = data.read_images(write(tmp_path, "train_images/0.png train_images/1.png val/0.png test/0.png", tables))
    assert rows(images.train) == [(0, 1), (1, 0)] and rows(images.test) == [(2, 0)]
    assert images.parts == (("test", "left out", 1), ("train", "train", 2), ("val", "test", 1))


def test_a_table_that_contradicts_the_folders_is_named_and_the_user_decides(tmp_path):
    tables = {"p/a.csv": "id,y\na,cat\nb,dog", "q/a.csv": "id,y\na,dog"}
    write(tmp_path, "p/a.png p/b.png q/a.png", tables)
    with pytest.raises(ValueError, match="a.csv may have other labels. Give labels=True .* labels=False"):
        data.read_images(tmp_path)
    assert data.read_images(tmp_path, labels=False).classes == ["p", "q"]
    images = data.read_images(tmp_path, labels=True)
    assert images.clients == ["p", "q"] and rows(images.train.examples) == [(0, 0), (1, 1), (2, 1)]


def test_tables_that_agree_with_the_folders_or_name_no_images_change_nothing(tmp_path):
    tables = {"labels.csv": "id,y\nc,0\nb,1\na,1", "log.csv": "step,loss\n1,2", "broken.json": "{"}
    assert rows(data.read_images(write(tmp_path, "p/a.png p/b.png q/c.png", tables)).train) == [(0, 0), (1, 0), (2, 1)]


def test_columns_of_0_and_1_are_several_labels_or_one_hot_classes(tmp_path):
    write(tmp_path, "a.png b.png", {"a.csv": "id,mel,nv\na,0.0,1.0\nb,1.0,0.0"})
    assert rows(data.read_images(tmp_path).train) == [(0, 1), (1, 0)]
    assert rows(data.read_images(tmp_path, label="nv,mel").train) == [(0, [1, 0]), (1, [0, 1])]
    images = data.read_images(write(tmp_path, "", {"a.csv": "id,mel,nv\na,1,1\nb,0,1"}))
    assert rows(images.train) == [(0, [1, 1]), (1, [0, 1])] and images.classes == ["mel", "nv"]


@pytest.mark.parametrize(
    "text, message",
    [
        ("a,x", "1 images that no row of a label table mentions.*b.png"),
        ("a,x\nb,y\nelse/b,y", "line 4: 'id' is 'else/b', which is not the name of any image"),
        ("a,x\nb,", "line 3: .*has no label"),
    ],
)
def test_a_warning_names_what_is_missing(tmp_path, text, message):
    with pytest.warns(UserWarning, match=message):
        data.read_images(write(tmp_path, "all/a.png all/b.png", {"a.csv": f"id,y\n{text}"}))


@pytest.mark.parametrize(
    "text, options, message",
    [
        ("id,y\na,x", {}, "line 2: 'a' may be .*a.png or"),
        ("id,y\nb,x\nb,y", {}, "has the labels 'x' and 'y'"),
        ("id,y,split\nb,x,train\nb,x,test", {}, "has the splits 'train' and 'test'"),
        ("id,y\nb,", {}, "'y' has no labels"),
        ("id,age,sex\nb,3,f", {}, "give label="),
        ("id,u,v\nb,1,-1", {"label": ["u", "v"]}, "must contain only 0 or 1"),
        ("id,y\nb,x", {"client": "site"}, "no column client='site'"),
        ("id,y\nz,x", {}, "no table has a column with the names"),
    ],
)
def test_a_table_that_needs_a_guess_is_refused(tmp_path, text, options, message):
    with pytest.raises(ValueError, match=message):
        data.read_images(write(tmp_path, "p/a.png q/a.png q/b.png", {"t.csv": text}), labels="t.csv", **options)


NUMBERED = "all/1.png all/2.png all/3.png all/4.png"


@pytest.mark.parametrize(
    "text",
    [
        "id,image_id,y\n1,3,a\n2,1,b\n3,2,a\n4,4,b",
        "row,scan,y\n1,3,a\n2,1,b\n3,2,a\n4,9,b",
        "row,scan,y\n1,3,a\n2,1,b\n3,2,a\n4,4,b\n5,4,b",
        "id,image_id,y\n1,3,a\n2,1,b\n3,2,a\n4,2,a",
        "left,right,y\n1.png,2.png,a\n3.png,4.png,b",
    ],
)
def test_two_columns_that_give_the_rows_other_images_are_a_question(tmp_path, text):
    with pytest.raises(ValueError, match="fits the names of the images.* image="):
        data.read_images(write(tmp_path, NUMBERED, {"t.csv": text}))


@pytest.mark.parametrize(
    "text",
    [
        "id,file,y\n1,3.png,a\n2,1.png,b\n3,2.png,a\n4,4.png,b",
        "id,copy,y\n3,3,a\n1,1,b\n2,2,a\n4,4,b",
        "image_id,row,y\n3,1,a\n1,2,b\n2,3,a\n4,4,b",
        "site,id,y\n1,3,a\n1,1,b\n2,2,a\n2,4,b",
        "id,age,y\n3,1,a\n1,2,b\n2,4,a\n4,4,b",
        "patient,id,y\n1,3,a\n2,1,b\n3,2,a\n3,4,b\n3,4,b",
        "index,id,y\n0,3,a\n1,1,b\n2,2,a\n3,4,b",
        "label,id\n1,3\n2,1\n3,2\n4,4",
    ],
)
def test_columns_that_only_seem_to_fit_ask_no_question(tmp_path, text):
    train = data.read_images(write(tmp_path, NUMBERED, {"t.csv": text})).train
    assert train["x"][:, 0, 0, 0].tolist() == [2, 0, 1, 3]


@pytest.mark.parametrize("column, count", [("id", 3), ("stamp", 13)])
def test_a_column_whose_rows_all_differ_is_not_taken_for_the_classes(tmp_path, column, count):
    names = [f"all/p{row}.png" for row in range(count)]
    text = "\n".join([f"{column},image", *(f"{row},{name}" for row, name in enumerate(names))])
    with pytest.raises(ValueError, match=f"each row has a different '{column}'.* label="):
        data.read_images(write(tmp_path, " ".join(names), {"t.csv": text}))


def test_the_ids_of_a_test_table_are_not_its_labels(tmp_path):
    tables = {"train.csv": "id,image,y\n1,a.png,u\n2,b.png,v", "test.csv": "id,image\n3,c.png\n4,d.png"}
    with pytest.raises(ValueError, match="test.csv: each row has a different 'id'"):
        data.read_images(write(tmp_path, "all/a.png all/b.png all/c.png all/d.png", tables))
    with pytest.warns(UserWarning, match="2 images that no row of a label table mentions"):
        assert data.read_images(tmp_path, label="y").classes == ["u", "v"]


@pytest.mark.parametrize("text, message", [("a,1.5\nb,2", "look like scores"), ("a,cat\nb,Cat", "two classes")])
def test_labels_that_may_be_no_classes_of_their_own_are_refused(tmp_path, text, message):
    with pytest.raises(ValueError, match=message):
        data.read_images(write(tmp_path, "all/a.png all/b.png", {"a.csv": f"id,y\n{text}"}))
