"""Clients that the user gives stay as they are: as a partition, in PFLlib's files, or by a name in a file."""

import json

import numpy as np
import pytest
from helpers.small_comparisons import TEST, TRAIN, cells_of, compared

from jfed import graphs, messages
from jfed.experiment._workloads.data import reading

LISTS = [[5, 3, 200], list(range(10, 40)), [0, 239]]
OWNERS = np.full(240, -1)
OWNERS[np.concatenate(LISTS)] = np.repeat([0, 1, 2], [3, 30, 2])

MINE = """
import collections
import numpy as np
from jfed import data, models

x = np.arange(120, dtype=np.float32).reshape(30, 4)
examples = {"x": x, "y": np.arange(30) % 3}
population = data.population(examples, [4, 6, 20])
lists = {"a": range(4), "b": range(4, 10), "c": range(10, 30)}

def clients():
    return population

def pair():
    return collections.namedtuple("Parts", "train test")(population, examples)

def of_seed(seed, shift=0):
    return data.population(examples, [4 + seed + shift, 6, 20 - seed - shift])

def by_pixel(num_classes):
    return models.from_pair(lambda key: np.ones((1, num_classes), np.float32), lambda kernel, x: x @ kernel)

def rule(labels):
    return [np.flatnonzero(labels == label) for label in range(3)]
"""


def clients_of(seed=0, settings=None, **values):
    [cell] = cells_of(["fedavg"], settings, **{"num_clients": ...} | values)
    return cell.clients.of_seed(seed)[0]


@pytest.fixture
def mine(tmp_path):
    (tmp_path / "mine.py").write_text(MINE)
    return f"{tmp_path / 'mine.py'}:"


@pytest.mark.parametrize(
    "partition",
    [
        LISTS,
        [np.array(rows, float) for rows in LISTS],
        {"10": LISTS[2], "2": LISTS[1], "7": [], "0": LISTS[0]},
        dict(zip("cab", LISTS, strict=True)),
    ],
)
def test_index_lists_give_each_client_its_rows_in_their_order(partition, tmp_path):
    (tmp_path / "split.json").write_text(json.dumps(partition, default=np.ndarray.tolist))
    for given in (partition, str(tmp_path / "split.json"), tmp_path / "split.json"):
        for population in (clients_of(1, partition=given), clients_of(1, {"mine": {"partition": given}})):
            assert population.size.tolist() == [3, 30, 2]
            np.testing.assert_array_equal(population.examples["x"], TRAIN["x"][np.concatenate(LISTS)])


def test_owners_and_sets_give_each_client_its_rows(tmp_path):
    np.save(tmp_path / "owners.npy", OWNERS)
    sets = dict(enumerate(map(set, LISTS)))
    (tmp_path / "sets.txt").write_text(str(sets))
    for given in (OWNERS, OWNERS.tolist(), str(tmp_path / "owners.npy"), sets, str(tmp_path / "sets.txt")):
        population = clients_of(partition=given, num_clients=3)
        assert population.size.tolist() == [3, 30, 2]
        np.testing.assert_array_equal(population.examples["x"], TRAIN["x"][np.concatenate([*map(sorted, LISTS)])])


def test_index_lists_count_the_rows_of_a_table_before_its_test_rows_are_held_out(tmp_path):
    (tmp_path / "rows.csv").write_text("row,y\n" + "".join(f"{row},{row % 2}\n" for row in range(40)))
    read = reading.read(tmp_path / "rows.csv", None, {"label": "y", "partition": [range(30, 40), range(30)]})
    first = [part.examples["x"][: part.size[0], 0].tolist() for part in (read.train, read.test)]
    assert sorted(first[0] + first[1]) == list(range(30, 40)) and first[1]


def test_index_lists_give_the_nodes_of_a_graph_their_owners():
    graph = graphs.from_arrays(x=np.eye(4, dtype=np.float32), y=np.arange(4) % 2, edges=np.array([[0, 1], [2, 3]]))
    assert reading.read(graph, None, {"partition": [[3, 0], [1, 2]]}).train.owner.tolist() == [0, 1, 1, 0]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"partition": [[0], [240]]}, "client 1: it has the row 240, and the training set has the rows 0 to 239"),
        ({"partition": [[0], [-1]]}, "it has the row -1"),
        ({"partition": OWNERS[:-1]}, "239 owners for 240 training examples"),
        ({"partition": [[0.5]]}, "not a list of whole numbers"),
        ({"partition": {"0": {"train": [1]}}}, "not a list of whole numbers"),
        ({"partition": LISTS, "num_clients": 5}, "the partition has 3 clients"),
        ({"partition": "absent.json"}, "there is no such file"),
    ],
)
def test_a_partition_that_does_not_fit_is_refused(values, message):
    with pytest.raises(ValueError, match=message):
        clients_of(**values)


def test_another_partition_in_the_same_file_does_not_resume_the_runs(tmp_path):
    values = {"partition": str(tmp_path / "split.json"), "num_clients": ..., "rounds": 1}
    (tmp_path / "split.json").write_text(json.dumps(LISTS))
    assert "given with the data" in compared(["fedavg"], tmp_path / "out", **values).caption
    (tmp_path / "split.json").write_text(json.dumps([[6, 3, 200], *LISTS[1:]]))
    with pytest.raises(ValueError, match="--retrain-changed|retrain_changed"):
        compared(["fedavg"], tmp_path / "out", resume=True, **values)


@pytest.mark.parametrize("name", ["population", "clients", "pair", "of_seed"])
def test_clients_in_a_file_are_not_pooled(name, mine):
    test = None if name == "pair" else f"{mine}examples"
    assert clients_of(train=mine + name, test=test).size.tolist() == [4, 6, 20]


def test_a_function_of_the_seed_gets_it_beside_its_own_values(mine):
    assert clients_of(2, train=f"{mine}of_seed:shift=1", test=TEST).size.tolist() == [7, 6, 17]


def test_clients_in_a_file_are_pooled_if_a_partition_is_asked_for(mine):
    assert clients_of(train=f"{mine}clients", test=TEST, partition="iid", num_clients=2).size.tolist() == [15, 15]


def test_a_partition_and_a_validation_set_may_be_named_in_a_file(mine):
    values = {"train": f"{mine}examples", "test": TEST}
    assert clients_of(partition=f"{mine}lists", **values).size.tolist() == [4, 6, 20]
    assert clients_of(partition=f"{mine}rule", num_clients=3, **values).examples["y"].tolist() == sorted([0, 1, 2] * 10)
    with pytest.raises(ValueError, match=r"it makes 3 clients, but num_clients is \d+. Give num_clients=3"):
        clients_of(partition=f"{mine}rule", num_clients=4, **values)
    [cell] = cells_of(["fedavg"], validation=f"{mine}examples", tune={"learning_rate": [0.1, 1.0]})
    assert cell.clients.for_tuning()[1]["x"].shape == (30, 4)


def test_an_option_that_an_object_of_a_file_cannot_take_is_refused(mine):
    with pytest.raises(ValueError, match="label=.*does not apply to the Population"):
        reading.read(f"{mine}clients", 0.2, {"label": "y"})


def pfllib_folder(folder, x):
    for part in ("train", "test"):
        (folder / part).mkdir(parents=True)
        for client, rows in enumerate((slice(0, 4), slice(4, 6))):
            np.savez_compressed(folder / part / f"{client}.npz", data={"x": x[rows], "y": np.arange(6)[rows] % 2})
    return folder


TOKENS = np.arange(30).reshape(6, 5)
SIGNALS = np.random.default_rng(0).normal(size=(6, 9, 1, 16)).astype(np.float32)


@pytest.mark.filterwarnings("ignore:the matrix subclass")
@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        (lambda: SIGNALS, SIGNALS.transpose(0, 2, 3, 1)),  # HAR
        (lambda: SIGNALS.reshape(6, 3, 6, 8), SIGNALS.reshape(6, 3, 6, 8).transpose(0, 2, 3, 1)),  # Camelyon17
        (lambda: np.array([(row, 5) for row in TOKENS.tolist()], dtype=object), TOKENS),  # AGNews
        (lambda: TOKENS, TOKENS),  # Shakespeare
        (lambda: np.matrix(TOKENS, np.float32), TOKENS),  # AmazonReview
    ],
)
def test_each_shape_of_pfllib_keeps_its_values_and_clients(stored, expected, tmp_path):
    population = clients_of(train=pfllib_folder(tmp_path, stored()), test=None, model="mlp")
    assert population.size.tolist() == [4, 2]
    np.testing.assert_array_equal(population.examples["x"], expected)


def test_the_value_255_in_masks_is_no_label_beside_values_that_count_up(mine):
    y = np.tile(np.array([0, 1, 2, 255], np.uint8), (12, 4, 1))
    masks = {"x": np.ones((12, 4, 4, 1), np.float32), "y": y}
    with pytest.warns(messages.DoubtfulData, match="255 is read as no label"):
        [cell] = cells_of(["fedavg"], train=masks, test=masks, model=f"{mine}by_pixel", num_clients=2)
    population, test = cell.clients.of_seed(0)
    assert cell.blueprint.outputs == 3
    assert population.examples["y"][0, 0].tolist() == test["y"][0, 0].tolist() == [0, 1, 2, -100]


def test_rows_of_several_clients_are_refused():
    with pytest.raises(ValueError, match="lists 2 rows more than once"):
        clients_of(partition=[[0, 1, 2], [1, 2, 3], [2, 4]])


def test_a_partition_is_refused_for_a_table_that_is_sorted_by_time(tmp_path):
    (tmp_path / "rows.csv").write_text("day,x,y\n" + "".join(f"{40 - row},{row},{row % 2}\n" for row in range(40)))
    with pytest.raises(ValueError, match="`time` sorts the rows, which changes their numbers"):
        reading.read(tmp_path / "rows.csv", None, {"label": "y", "time": "day", "partition": [range(40)]})
