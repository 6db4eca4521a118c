"""Data sets of Hugging Face's `datasets` and partitioners of flwr-datasets, as `compare` reads them."""

import numpy as np
import pytest
import torch
from helpers.small_comparisons import cells_of, compared
from PIL import Image

from jfed import data
from jfed.core import Population
from jfed.experiment._workloads.data import reading

datasets = pytest.importorskip("datasets")
partitioners = pytest.importorskip("flwr_datasets.partitioner")

RNG = np.random.default_rng(0)
LABELS = np.arange(60) % 3
PIXELS = (RNG.integers(0, 60, (60, 6, 6)) + 90 * LABELS[:, None, None]).astype(np.uint8)
NAMES = ["zebra", "ant", "moth"]
FEATURES = {"img": datasets.Image(), "label": datasets.ClassLabel(names=NAMES), "writer": datasets.Value("string")}


def images(rows=slice(None)):
    columns = {"img": [*map(Image.fromarray, PIXELS[rows])], "label": LABELS[rows]}
    columns["writer"] = np.array([*"abcd"] * 15)[rows]
    return datasets.Dataset.from_dict(columns, features=datasets.Features(FEATURES))


def both():
    return datasets.DatasetDict(train=images(slice(48)), test=images(slice(48, 60)))


def to_tensors(batch):
    """As Flower's tutorials transform a partition."""
    return batch | {"img": [torch.tensor(np.array(image))[None] / 255 - 0.5 for image in batch["img"]]}


def by_label():
    return partitioners.DirichletPartitioner(3, "label", alpha=1.0, min_partition_size=2, seed=1)


def rows_of(population):
    ends = np.cumsum(population.size)[:-1]
    return [x.tolist() for x in np.split(np.asarray(population.examples["x"]), ends)]


def test_a_transform_is_applied():
    whole = datasets.Dataset.from_dict({"x": [[0.0, 255.0], [255.0, 51.0]], "y": [0, 1]})
    scaled = whole.with_transform(lambda rows: {"pixels": np.float32(rows["x"]) / 255, "y": rows["y"]})
    arrays = data.from_hugging_face(scaled)
    np.testing.assert_allclose(arrays["pixels"], [[0, 1], [1, 0.2]])
    assert arrays.keys() == {"pixels", "y"}


def test_a_random_transform_is_refused():
    noisy = images().with_transform(lambda rows: {"x": torch.rand(len(rows["label"]), 2)})
    with pytest.raises(ValueError, match="the data set's transform is random"):
        data.from_hugging_face(noisy)


@pytest.mark.parametrize("form", ["dict", "two", "saved", "saved apart", "formatted", "parquet"])
def test_images_are_read_alike_in_each_form(form, tmp_path):
    whole = both()
    whole.save_to_disk(tmp_path / "saved")
    for name, part in whole.items():
        part.to_parquet(tmp_path / "parquet" / f"{name}.parquet")
    train, test = {
        "dict": (whole, None),
        "two": (whole["train"], whole["test"]),
        "saved": (str(tmp_path / "saved"), None),
        "saved apart": (tmp_path / "saved" / "train", str(tmp_path / "saved" / "test")),
        "formatted": (whole.with_format("torch"), "test"),
        "parquet": (tmp_path / "parquet", None),
    }[form]
    read = reading.read(train, test, {})
    assert read.kind == "images" and list(read.classes) == NAMES
    np.testing.assert_array_equal(np.concatenate([read.train["x"], read.test["x"]]), PIXELS[..., None])
    np.testing.assert_array_equal(np.concatenate([read.train["y"], read.test["y"]]), LABELS)


def test_the_rows_of_a_shuffled_selection_are_those_that_it_yields():
    chosen = images().shuffle(seed=0).select(range(20))
    read = data.read_images(chosen)
    np.testing.assert_array_equal(read.train["x"][..., 0], [np.array(row["img"]) for row in chosen])
    np.testing.assert_array_equal(read.train["y"], [row["label"] for row in chosen])


def test_a_column_names_the_clients_with_or_without_a_transform():
    for whole in (both(), both().with_transform(to_tensors)):
        read = reading.read(whole, None, {"client": "writer"})
        assert list(read.clients) == [*"abcd"] and read.train.size.tolist() == [12] * 4
        assert read.test.size.tolist() == [3] * 4
        np.testing.assert_array_equal(read.train.examples["y"][:12], LABELS[:48:4])


def test_transformed_images_keep_their_values_and_get_channels_last():
    read = reading.read(both().with_transform(to_tensors), None, {})
    np.testing.assert_allclose(read.train["x"], PIXELS[:48, ..., None] / 255 - 0.5, atol=1e-6)


@pytest.mark.parametrize("form", ["partitioner", "list", "partition", "assigned partition", "arrays"])
def test_flowers_clients_are_the_clients_of_a_comparison(form):
    train, test = both().values()
    assigned = by_label()
    assigned.dataset = train
    partitions = [assigned.load_partition(client) for client in range(3)]
    arrays = {"x": PIXELS[:48, ..., None], "y": LABELS[:48]}
    source, options = {
        "partitioner": (assigned, {}),
        "list": (partitions, {}),
        "partition": (train, {"partition": by_label()}),
        "assigned partition": (train, {"partition": assigned}),
        "arrays": (arrays, {"partition": by_label()}),
    }[form]
    [cell] = cells_of(["fedavg"], train=source, test=test, model="mlp", num_clients=..., **options)
    expected = [[np.array(row["img"])[..., None].tolist() for row in part] for part in partitions]
    assert rows_of(cell.clients.of_seed(1)[0]) == expected


def test_each_client_of_a_list_may_have_its_own_test_set():
    parts = [images(slice(20 * i, 20 * i + 20)).train_test_split(0.25, seed=0) for i in range(3)]
    train, test = ([part[name].with_transform(to_tensors) for part in parts] for name in ("train", "test"))
    read = reading.read(train, test, {})
    assert isinstance(read.test, Population) and read.test.size.tolist() == [5] * 3
    assert read.train.examples["y"][15:30].tolist() == parts[1]["train"]["label"][:]


def test_single_values_are_a_table_with_the_names_of_its_classes():
    columns = {"age": LABELS * 10.0, "job": [*"xyz"] * 20, "label": LABELS}
    table = datasets.Dataset.from_dict(columns).cast_column("label", FEATURES["label"])
    read = reading.read([table.select(range(30)), table.select(range(30, 60))], table, {})
    assert read.kind == "classes" and read.train.size.tolist() == [30, 30] and read.test["x"].shape == (60, 4)
    assert [read.classes[y] for y in read.test["y"][:3]] == NAMES


def test_labels_that_are_words_have_one_number_in_all_parts():
    def part(words):
        return datasets.Dataset.from_dict({"input_ids": [[1, 2]] * len(words), "label": words})

    read = reading.read(part(["yes", "no", "maybe"]), part(["yes", "no"]), {})
    assert read.train["y"].tolist() == [2, 1, 0] and read.test["y"].tolist() == [2, 1]


def test_a_test_part_without_labels_gives_way_to_the_validation_part():
    hidden = images(slice(6)).map(lambda row: {"label": -1})
    read = reading.read(datasets.DatasetDict(train=images(slice(48)), test=hidden, validation=images()), None, {})
    np.testing.assert_array_equal(read.test["y"], LABELS)


def by_writer(writers):
    partitioner = partitioners.NaturalIdPartitioner("writer")
    partitioner.dataset = images().filter(lambda row: row["writer"] in writers)
    return partitioner


def other_order():
    return images().cast_column("label", datasets.ClassLabel(names=sorted(NAMES))).with_transform(to_tensors)


@pytest.mark.parametrize(
    ("train", "test", "options", "message"),
    [
        (lambda: images().with_transform(to_tensors), images, {}, "only some of the data sets have a transform"),
        (lambda: images().with_transform(to_tensors), other_order, {}, "one number stands for the classes"),
        (lambda: images().with_transform(to_tensors), lambda: None, {"side": 4}, r"side=.*read as arrays"),
        (both, lambda: "dev", {}, r"no split 'dev'. Give one of its splits \['train', 'test'\]"),
        (lambda: by_writer("abc"), lambda: by_writer("bcd"), {}, "tested on the examples of others.*client=COLUMN"),
        (by_label, lambda: None, {}, "has no data set. Assign"),
        (lambda: [images(), images()], lambda: [images()], {}, "are not a list of the same length"),
        (lambda: datasets.Dataset.from_dict({"a": [[1]], "b": [[2]], "y": [0]}), lambda: None, {}, "by leave_out"),
    ],
)
def test_what_cannot_be_read_is_refused_with_its_cause(train, test, options, message):
    with pytest.raises(ValueError, match=message):
        reading.read(train(), test(), options)


def test_a_module_learns_from_a_saved_data_set_with_flowers_partitioner(tmp_path):
    both().save_to_disk(tmp_path / "saved")

    def net():
        return torch.nn.Sequential(torch.nn.Conv2d(1, 4, 3), torch.nn.Flatten(), torch.nn.Linear(64, 3))

    values = {"partition": by_label(), "num_clients": ..., "rounds": 30, "every": 30, "standardise": True}
    result = compared(["fedavg"], tmp_path / "out", model=net, train=tmp_path / "saved", test=None, **values)
    assert result.final("fedavg")[0] > 0.6


@pytest.mark.parametrize("transform", [None, to_tensors])
def test_a_validation_set_gets_the_class_numbers_of_the_training_set(transform):
    names = np.array(NAMES)[LABELS].tolist()
    other = images().remove_columns("label").add_column("label", names).class_encode_column("label")
    train, validation = (one.with_transform(transform) if transform else one for one in (images(), other))
    [cell] = cells_of(["fedavg"], train=train, test=0.2, validation=validation, model="mlp", tune={"epochs": [1, 2]})
    np.testing.assert_array_equal(cell.clients.for_tuning()[1]["y"], LABELS)


def test_a_transform_may_rename_labels_that_are_words():
    whole = datasets.Dataset.from_dict({"v": [[1.0], [2.0]], "word": ["b", "a"]})
    renamed = whole.with_transform(lambda rows: {"x": rows["v"], "y": rows["word"]})
    assert reading.read(renamed, 0.2, {}).train["y"].tolist() == [1, 0]
