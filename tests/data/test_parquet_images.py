"""Parquet files of images, written as Hugging Face's `datasets` writes them."""

import io
import json
import tracemalloc

import pytest
from PIL import Image

from jfed import data
from jfed.data._images import _pixels

pa = pytest.importorskip("pyarrow")
pq = pytest.importorskip("pyarrow.parquet")

NAMES = {"label": ["dog", "cat", "ant"]}


def png(value):
    file = io.BytesIO()
    Image.new("L", (3, 2), value).save(file, "PNG")
    return file.getvalue()


def put(path, values, names=NAMES, **columns):
    """Writes an image for each of `values`, which all its pixels have."""
    cells = [{"bytes": png(value), "path": None} if isinstance(value, int) else value for value in values]
    features = {column: {"names": own, "_type": "ClassLabel"} for column, own in names.items()}
    metadata = {"huggingface": json.dumps({"info": {"features": {"img": {"_type": "Image"}, **features}}})}
    path.parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table({"img": cells, **columns}, metadata=metadata), path, row_group_size=2)
    return path


def rows(examples):
    return examples["x"][:, 0, 0, 0].tolist(), examples["y"].tolist()


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("folder", ["", "data", "plain_text"])
def test_shards_are_joined_and_validation_stands_in_for_a_test_part_without_labels(tmp_path, folder):
    put(tmp_path / folder / "train-00001-of-00002-5f2a.parquet", [4], label=[0])
    put(tmp_path / folder / "train-00000-of-00002-c81b.parquet", [1, 2, 3], label=[1, 0, -1])
    put(tmp_path / folder / "validation-00000-of-00001.parquet", [5], label=[1])
    put(tmp_path / folder / "test-00000-of-00001.parquet", [6], label=[-1])
    (tmp_path / "figure.png").write_bytes(png(0))
    (tmp_path / folder / "._train-00000-of-00002.parquet").write_bytes(b"of macOS")
    train, test, classes, clients = data.read_images(tmp_path)
    assert rows(train) == ([1, 2, 3, 4], [1, 0, -100, 0]) and rows(test) == ([5], [1])
    assert train["x"].shape == (4, 2, 3, 1) and classes == NAMES["label"] and clients == []


@pytest.mark.parametrize(
    "names, in_test",
    [
        (["default/train/0000", "default/test/0000"], True),
        (["train_1", "test"], True),
        (["a", "b"], False),
        (["data-00000-of-00002", "data-00001-of-00002"], False),
    ],
)
def test_files_are_one_part_unless_their_names_or_folders_tell_parts(tmp_path, names, in_test):
    for value, name in enumerate(names):
        put(tmp_path / f"{name}.parquet", [value], label=[0])
    train, test, *_ = data.read_images(tmp_path)
    assert (rows(train)[0], test is not None) == ([0] if in_test else [0, 1], in_test)


def test_another_part_is_not_mixed_into_the_training_part(tmp_path):
    put(tmp_path / "train.parquet", [1], label=[0])
    put(tmp_path / "extra.parquet", [2], label=[0])
    with pytest.warns(UserWarning, match=r"\['extra'\] are left out"):
        assert rows(data.read_images(tmp_path).train)[0] == [1]
    assert rows(data.read_images(tmp_path, test="extra").test)[0] == [2]


def test_a_column_of_clients_gives_populations_of_the_same_clients(tmp_path):
    put(tmp_path / "train.parquet", [1, 2, 3], label=[0, 1, 2], writer=[10, 2, 10])
    put(tmp_path / "test.parquet", [4], label=[1], writer=[10])
    train, test, _, clients = data.read_images(tmp_path, client="writer")
    assert clients == ["2", "10"] and train.size.tolist() == [1, 2] and test.size.tolist() == [0, 1]
    assert rows(train.examples) == ([2, 1, 3], [1, 0, 2])


def test_one_of_several_columns_of_classes_must_be_named(tmp_path):
    path = put(tmp_path / "a.parquet", [1, 2], {"fine": list("abc"), "coarse": list("yx")}, fine=[2, 0], coarse=[0, 1])
    with pytest.raises(ValueError, match=r"give label=.*\['fine', 'coarse'\]"):
        data.read_images(path)
    assert data.read_images(path, label="coarse").classes == ["y", "x"]
    train, _, classes, clients = data.read_images(path, client="coarse")
    assert (rows(train.examples), classes, clients) == (([2, 1], [0, 2]), list("abc"), ["x", "y"])


def test_parts_that_number_their_classes_differently_get_one_numbering(tmp_path):
    put(tmp_path / "train.parquet", [1], label=[0])
    put(tmp_path / "test.parquet", [2, 3], {"label": ["ant", "bee"]}, label=[0, 1])
    _, test, classes, _ = data.read_images(tmp_path)
    assert classes == ["dog", "cat", "ant", "bee"] and test["y"].tolist() == [2, 3]


@pytest.mark.parametrize(
    "names, labels, classes, y",
    [
        ({"label": ["crane", "crane"]}, [0, 1], ["crane", "crane"], [0, 1]),
        ({}, [3, 1], ["0", "1", "2", "3"], [3, 1]),
        ({}, ["dog", None, "cat"], ["cat", "dog"], [1, -100, 0]),
    ],
)
def test_numbers_stay_and_texts_are_sorted(tmp_path, names, labels, classes, y):
    images = data.read_images(put(tmp_path / "a.parquet", [0] * len(y), names, label=labels))
    assert images.classes == classes and images.train["y"].tolist() == y


def test_an_image_may_be_bare_bytes_or_the_path_of_a_file(tmp_path):
    (tmp_path / "a.png").write_bytes(png(7))
    path = put(tmp_path / "a.parquet", [{"bytes": None, "path": "a.png"}], label=[0], mask=[png(9)])
    assert [rows(data.read_images(path, image=name).train)[0] for name in ("img", "mask")] == [[7], [9]]


def test_a_table_beside_folders_of_images_is_a_stray_file(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "0.png").write_bytes(png(0))
    pq.write_table(pa.table({"file": ["a/0.png"]}), tmp_path / "index.parquet")
    assert data.read_images(tmp_path).classes == ["a", "b"]


@pytest.mark.parametrize(
    "name, values, labels, options, message",
    [
        ("train-00001-of-00002", [0], [0], {}, "has 1 shards of 'train', but .* says that there are 2"),
        ("train", [0, {"bytes": png(0)[:20], "path": "b.png"}], [0, 0], {}, r"train.parquet, row 1 \(b.png\): "),
        ("train", [0, None], [0, 0], {}, "row 1: this row has no image"),
        ("train", [0], [3], {}, r"row 0: the label 3 is neither a class name nor a whole number in \[0, 3\)"),
        ("train", [0], [[0, 1]], {}, "one class in each row"),
        ("train", [0], [-1], {}, "no image has a label"),
        ("train", [0], [0], {"client": "writer"}, "no column client='writer'"),
        ("train", [0], [0], {"image": "label"}, "contains no encoded images"),
        ("train", [0], [0], {"layout": "class"}, "does not apply"),
    ],
)
def test_what_cannot_be_read_is_refused_with_its_cause(tmp_path, name, values, labels, options, message):
    put(tmp_path / f"{name}.parquet", values, label=labels)
    with pytest.raises(ValueError, match=message):
        data.read_images(tmp_path, **options)


def test_two_configurations_are_not_mixed(tmp_path):
    for folder in ("cropped", "full"):
        put(tmp_path / folder / "train-00000-of-00001.parquet", [0], label=[0])
    with pytest.raises(ValueError, match="both .*cropped and .*full contain a split 'train'. Give one"):
        data.read_images(tmp_path)


def test_a_pointer_of_git_lfs_is_named_with_its_fix(tmp_path):
    (tmp_path / "train.parquet").write_text("version https://git-lfs.github.com/spec/v1\n")
    with pytest.raises(ValueError, match="train.parquet: this is not a Parquet file.*git lfs pull"):
        data.read_images(tmp_path)


def test_a_file_that_may_be_a_test_part_is_not_trained_on_in_silence(tmp_path):
    for value, name in enumerate(["a/trainset", "a/testset", "b/mnisttrain", "b/mnisttest"]):
        put(tmp_path / f"{name}.parquet", [value], label=[0])
    assert rows(data.read_images(tmp_path / "a").test) == ([1], [0])
    with pytest.raises(ValueError, match="'mnisttest' would be trained on"):
        data.read_images(tmp_path / "b")
    assert rows(data.read_images(tmp_path / "b", train="mnisttrain", test="mnisttest").test) == ([3], [0])


def test_only_a_few_encoded_images_are_in_memory_at_a_time(tmp_path, monkeypatch):
    monkeypatch.setattr(_pixels, "_IMAGES_A_TASK", 1)
    count, size = 250, 40_000
    path = put(tmp_path / "a.parquet", [png(value) + bytes(size) for value in range(count)], label=[0] * count)
    data.read_images(put(tmp_path / "b.parquet", [0], label=[0]))  # imports take memory too
    tracemalloc.start()
    try:
        train = data.read_images(path).train
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert rows(train)[0] == list(range(count)) and peak < count * size / 2
