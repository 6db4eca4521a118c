"""A comparison takes frames of pandas and sparse matrices as it takes the arrays or the file with the same numbers."""

import numpy as np
import problem
import pytest
import scipy.sparse
from helpers import small_comparisons

pd = pytest.importorskip("pandas")

COLUMNS = ["age", "income", "visits", "debt"]


def in_frame(examples):
    return {"x": pd.DataFrame(np.float64(examples["x"]), columns=COLUMNS), "y": pd.Series(np.int64(examples["y"]))}


def sparse(examples):
    return examples | {"x": scipy.sparse.csr_matrix(examples["x"])}


def data_of(train, test, settings=None, **options):
    [cell] = small_comparisons.cells_of(["fedavg"], settings, train=train, test=test, model="mlp:4", **options)
    population, tested = cell.clients.of_seed(0)
    return population.examples, tested, cell.clients.for_tuning()[1]


@pytest.mark.parametrize("convert", [in_frame, sparse])
def test_examples_are_those_of_their_arrays(convert):
    expected = data_of(small_comparisons.TRAIN, small_comparisons.TEST, validation=small_comparisons.TEST)
    train, test = convert(small_comparisons.TRAIN), convert(small_comparisons.TEST)
    problem.close(data_of(train, test, validation=test), expected)
    problem.close(data_of(None, None, {"own": {"train": train, "test": test}}, validation=test), expected)
    problem.close(
        data_of(small_comparisons.TRAIN, small_comparisons.TEST, {"own": {"train": train}}, validation=test), expected
    )


def test_words_of_a_series_are_numbered_and_a_setting_keeps_the_shared_test_set():
    train, test = (
        one | {"y": pd.Series(np.array(["a", "b", "c"])[one["y"]])}
        for one in (small_comparisons.TRAIN, small_comparisons.TEST)
    )
    problem.close(
        data_of(train, test, {"own": {"train": dict(train)}}), data_of(small_comparisons.TRAIN, small_comparisons.TEST)
    )


@pytest.mark.slow
def test_a_frame_trains_as_its_array_does_also_beside_a_test_frame_without_names(tmp_path):
    options = {"model": "mlp:4", "standardise": True}
    test = small_comparisons.TEST | {"x": pd.DataFrame(small_comparisons.TEST["x"])}
    result = small_comparisons.compared(
        ["fedavg"], tmp_path / "frame", train=in_frame(small_comparisons.TRAIN), test=test, **options
    )
    expected = small_comparisons.compared(["fedavg"], tmp_path / "array", **options)
    assert result.final("fedavg", metric="loss") == pytest.approx(expected.final("fedavg", metric="loss"), rel=1e-5)


def test_a_whole_frame_is_read_as_its_file(tmp_path):
    table = in_frame(small_comparisons.TRAIN)["x"].assign(
        job=list("abc") * 80, buys=np.array(["x", "y", "z"])[small_comparisons.Y[:240]]
    )
    table[:200].to_csv(tmp_path / "train.csv", index=False)
    table[200:].to_csv(tmp_path / "test.csv", index=False)
    expected = data_of(tmp_path / "train.csv", tmp_path / "test.csv", label="buys")
    problem.close(data_of(table[:200], table[200:], label="buys"), expected)


def test_parties_name_the_columns_of_a_frame():
    frames = {"train": in_frame(small_comparisons.TRAIN), "test": in_frame(small_comparisons.TEST)}
    parties = {"bank": ["debt", "income"], "shop": None}
    [cell] = small_comparisons.cells_of(["vertical"], model="mlp:4", cohort=..., parties=parties, **frames)
    assert dict(cell.blueprint.parties[0]) == {"bank": [1, 3], "shop": [0, 2]}


@pytest.mark.parametrize("age", ["old", np.nan])
def test_a_frame_that_needs_encoding_is_sent_to_the_reader_of_tables(age):
    train = in_frame(small_comparisons.TRAIN)
    train["x"]["age"] = ["young" if age == "old" else 20.0, age] * 120
    problem.close(data_of(train, 0.2), data_of(train["x"].assign(buys=train["y"]), 0.2, label="buys"))
    problem.close(data_of(small_comparisons.TRAIN, 0.2, {"own": {"train": train}}), data_of(train, 0.2))
    with pytest.raises(ValueError, match="words, categories, missing values"):
        small_comparisons.cells_of({"own": {"method": "fedavg", "train": train}}, test=0.2, model="mlp:4")


def test_columns_in_another_order_are_matched_by_name_and_a_frame_without_a_label_is_refused():
    train, test = in_frame(small_comparisons.TRAIN), in_frame(small_comparisons.TEST)
    reversed_ = test | {"x": test["x"][COLUMNS[::-1]]}

    def further_sets(part, train=train, **options):
        sets = {"validation": part, "tests": {"later": part}, "public_data": part, "standardise": True}
        [cell] = small_comparisons.cells_of(["fedavg"], train=train, test=part, model="mlp:4", **sets | options)
        return cell.clients.of_seed(0), cell.clients.for_tuning(), cell.blueprint.inputs

    problem.close(further_sets(reversed_), further_sets(test))
    table = train["x"].assign(buys=train["y"])
    problem.close(*(further_sets(part, table, label="buys", public_data=...) for part in (reversed_, test)))
    with pytest.raises(ValueError, match="it is a whole DataFrame"):
        data_of(train, test, validation=test["x"])
    with pytest.raises(ValueError, match="needs the column to predict"):
        data_of(train["x"], 0.2)


def test_a_file_of_arrays_is_not_taken_for_a_table(tmp_path):
    np.savez(tmp_path / "rows.npz", x=np.ones((8, 2)), y=np.arange(8) % 2)
    with pytest.raises(ValueError, match=r"no examples from a \.npz file.* --data mine.py:load"):
        data_of(tmp_path / "rows.npz", 0.2)
