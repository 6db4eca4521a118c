"""PyTorch's data sets become examples and populations."""

import itertools

import jax
import numpy as np
import problem
import pytest
import torch
from helpers.small_comparisons import cells_of
from PIL import Image
from pytorch.nets import ROWS, X, Y, datasets
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset

from jfed import data, models
from jfed.data import pytorch
from jfed.experiment import registry

WHOLE = datasets()[0]


class Items(Dataset):
    def __init__(self, transform, length=3):
        self.transform, self.length = transform, length

    def __len__(self):
        return self.length

    def __getitem__(self, i):
        return self.transform(i)


class Endless(IterableDataset):
    def __iter__(self):
        return itertools.count()


def test_a_data_set_gives_examples_and_a_list_a_population():
    problem.close(data.from_torch(WHOLE), ROWS, 0)
    problem.close(data.from_torch(list(WHOLE)), ROWS, 0)
    for parts in ([Subset(WHOLE, [5, 2]), Subset(WHOLE, [7])], [[WHOLE[5], WHOLE[2]], [WHOLE[7]]]):
        found = data.from_torch(parts, channels_last=True)
        assert found.size.tolist() == [2, 1]
        problem.close(found.examples, {"x": X[[5, 2, 7]].transpose(0, 2, 3, 1), "y": Y[[5, 2, 7]]}, 0)


def test_images_of_pil_stay_bytes_and_dicts_keep_their_keys():
    items = Items(lambda i: {"image": Image.new("RGB", (5, 4), (i, 7, 9)), "tokens": [1, i]})
    found = data.from_torch(items, channels_last=True)
    assert found["image"].dtype == np.uint8 and found["image"][2, 3, 4].tolist() == [2, 7, 9]
    assert found["tokens"].shape == (3, 2) and data.from_torch(items)["image"].shape == (3, 3, 4, 5)


def test_a_random_transform_is_named_with_its_replacement():
    class RandomHorizontalFlip:
        def __call__(self, i):
            return i if torch.rand(()) < 2 else -i

    with pytest.raises(ValueError, match=r"augment.flip\(\) for RandomHorizontalFlip"):
        data.from_torch([Subset(Items(RandomHorizontalFlip()), [0, 1])])
    with pytest.raises(ValueError, match="crop_flip"):
        data.from_torch(Items(np.random.default_rng(0).normal))
    noisy = Items(np.random.default_rng(0).normal)
    assert len(data.from_torch([noisy[i] for i in range(len(noisy))])["x"]) == len(noisy)
    with pytest.raises(ValueError, match="channels first"):
        jax.eval_shape(data.augment.flip(), jax.random.key(0), X[:, :1])


REFUSED = {
    "loader.dataset": DataLoader(WHOLE),
    "item 1 of data set 0": Items(lambda i: np.ones(i + 1)),
    "3 parts": Items(lambda i: (i, i, i)),
    "holds a str": Items(lambda i: (i, "cat")),
    "data set 1 has no items": [WHOLE, Subset(WHOLE, [])],
    "free memory": Items(lambda i: X, 10**12),
    "has not ended": Endless(),
}


@pytest.mark.parametrize("words", REFUSED)
def test_what_gives_no_arrays_is_refused(words, monkeypatch):
    monkeypatch.setattr(pytorch, "_LARGEST_STREAM", 100)
    with pytest.raises(ValueError, match=words):
        data.from_torch(REFUSED[words])


def test_data_sets_that_number_a_class_differently_are_refused():
    first, second = Items(lambda i: (float(i), 0)), Items(lambda i: (float(i), 0))
    first.class_to_idx, second.class_to_idx = {"ant": 0, "bee": 1}, {"bee": 0}
    with pytest.raises(ValueError, match="'bee' has the label 1 in one data set, and 0 in another"):
        data.from_torch([first, Subset(second, [0])])


def test_a_module_for_sensors_gets_the_axes_that_pfllib_stores(tmp_path):
    signals = np.random.default_rng(0).normal(size=(4, 9, 1, 16)).astype(np.float32)
    (tmp_path / "train").mkdir()
    np.savez_compressed(tmp_path / "train" / "0.npz", data={"x": signals, "y": np.arange(4) % 2})
    module = torch.nn.Sequential(torch.nn.Conv2d(9, 2, (1, 16)), torch.nn.Flatten())
    train, _ = data.read_pfllib(tmp_path)
    [cell] = cells_of(["fedavg"], train=train, test=0.5, model=module, num_clients=..., cohort=1)
    params = models.from_state_dict(cell.model, module.state_dict())
    expected = module(torch.tensor(signals)).detach()
    np.testing.assert_allclose(cell.model.apply(params, train.examples["x"]), expected, atol=1e-5)


def test_a_transform_of_torchvision_as_augment_is_refused_with_what_replaces_it():
    transforms = pytest.importorskip("torchvision.transforms")
    chain = transforms.Compose([transforms.RandomHorizontalFlip(), transforms.RandomRotation(10)])
    with pytest.raises(ValueError, match=r"flip\(\) for RandomHorizontalFlip, your own function .* for RandomRotation"):
        registry.augment(chain)
