"""Hugging Face's and Flower's tables mean what their files do, and a run starts from PyTorch's weights."""

import numpy as np
import pytest
import torch
from helpers import routes, small_comparisons
from helpers.cases import cases

from jfed.experiment.cell import initial

datasets = pytest.importorskip("datasets")
partitioner = pytest.importorskip("flwr_datasets.partitioner")


def data_set(rows, rng, classes):
    numbered = routes.shuffled(rows.assign(outcome=rows.outcome.map(classes.index)), rng)
    plain = datasets.Dataset.from_pandas(numbered, preserve_index=False)
    return plain.cast_column("outcome", datasets.ClassLabel(names=classes))


@pytest.mark.parametrize("seed", cases(3, 9, further=[seed for seed in range(200) if seed not in (3, 9)]))
def test_a_data_set_and_its_partition_give_the_predictions_of_the_file_or_name_the_column(seed, tmp_path):
    table = routes.drawn(seed)
    orders = [table.rng.permutation(table.train.outcome.unique()).tolist() for _ in range(2)]
    train, test = (data_set(rows, table.rng, classes) for rows, classes in zip(table[:2], orders, strict=True))
    by_site = partitioner.NaturalIdPartitioner("site")
    by_site.dataset = train
    options = {"label": "outcome", "leave_out": ["site"]}
    with routes.or_a_message(table):
        for source in train, by_site:
            assert routes.check_comparison(table, source, test, **options).classes == orders[0]
        file = routes.written(table.train, tmp_path / "train.csv", table.rng)
        test.to_parquet(tmp_path / "test.parquet")
        routes.check_comparison(table, file, test, **options)
        routes.check_comparison(table, file, tmp_path / "test.parquet", **options)
        routes.check_comparison(table, file, 0.2, lambda cell: cell.clients.validation, validation=test, **options)


@pytest.mark.parametrize("name", ["VerticalEvenPartitioner", "VerticalSizePartitioner"])
def test_a_vertical_partitioner_makes_no_clients(name):
    rows = datasets.Dataset.from_dict({"a": [1, 2], "b": [3, 4], "label": [0, 1]})
    columns = getattr(partitioner, name)(2 if "Even" in name else [1, 1], shared_columns=["label"])
    with pytest.raises(ValueError, match="it divides columns"):
        small_comparisons.cells_of(["fedavg"], train=rows, test=0.5, partition=columns)
    columns.dataset = rows
    with pytest.raises(ValueError, match="it divides columns"):
        small_comparisons.cells_of(["fedavg"], train=columns, test=0.5)


def net():
    return torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 3))


@pytest.fixture
def trained():
    module = net()
    module(torch.from_numpy(small_comparisons.X + 3))  # which moves its running statistics
    return module.eval()


def saved(value, path):
    torch.save(value, path)
    return path


def as_safetensors(module, folder):
    pytest.importorskip("safetensors.torch").save_file(module.state_dict(), folder / "net.safetensors")
    return str(folder / "net.safetensors")


FORMS = {
    "module": lambda module, folder: module,
    "state_dict": lambda module, folder: module.state_dict(),
    "file": lambda module, folder: saved(torch.nn.DataParallel(module).state_dict(), folder / "net.pt"),
    "checkpoint": lambda module, folder: saved({"model": module.state_dict(), "epoch": 3}, folder / "net.pth"),
    "safetensors": as_safetensors,
}


@pytest.mark.parametrize("form", FORMS)
def test_a_run_starts_with_the_predictions_of_the_weights(form, trained, tmp_path):
    [cell] = small_comparisons.cells_of(["fedavg"], model=net, start_from=FORMS[form](trained, tmp_path))
    expected = trained(torch.from_numpy(small_comparisons.X)).detach()
    np.testing.assert_allclose(cell.model.apply(initial(cell, 0)[0], small_comparisons.X), expected, atol=1e-5)


def test_weights_that_do_not_fit_are_refused_for_their_own_reason(trained, tmp_path):
    for model, start, message in [
        (net, trained[:2].state_dict(), 'Missing key.*"2.weight"'),
        ("mlp:4", trained.state_dict(), "weights of a PyTorch module, but the model is not a PyTorch module"),
        (net, saved(trained, tmp_path / "whole.pt"), "other objects could run code"),
        (net, tmp_path / "absent.pt", "there is no such file"),
    ]:
        with pytest.raises(ValueError, match=message):
            small_comparisons.cells_of(["fedavg"], model=model, start_from=start)
