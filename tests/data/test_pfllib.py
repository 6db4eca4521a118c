"""PFLlib's files by client, written by numpy as PFLlib has it write them."""

import numpy as np
import pytest

from jfed import data

BYTES = np.random.default_rng(0).integers(0, 256, (11, 2, 4, 5, 3), np.uint8)  # clients, rows, H, W, C


def put(path, x, y):
    path.parent.mkdir(exist_ok=True)
    np.savez_compressed(path, data={"x": x, "y": y})


def generate(folder, mean=0.5, deviation=0.5):
    """Writes `BYTES` as torchvision's ToTensor and Normalize leave them; returns these values, channels last."""
    values = (BYTES.astype(np.float32) / 255 - mean) / deviation
    for client, x in enumerate(values.transpose(0, 1, 4, 2, 3)):
        put(folder / f"train/{client}.npz", x, np.array([client, 0]))
        put(folder / f"test/{client}.npz", x[: client % 2], np.array([11])[: client % 2])
    return values


def test_read_pfllib_keeps_the_values_and_puts_channels_last(tmp_path):
    values = generate(tmp_path, 0.45, 0.22)
    train, test = data.read_pfllib(tmp_path)
    np.testing.assert_array_equal(train.examples["x"], np.concatenate(values))
    assert train.examples["y"][::2].tolist() == list(range(11)) and test.size.tolist() == [0, 1] * 5 + [0]
    with pytest.raises(ValueError, match="0.npz: x, from .* is not bytes .*data.read_pfllib"):
        data.read_images(tmp_path)


@pytest.mark.parametrize("mean, deviation", [(0.5, 0.5), (0, 1)])
def test_read_images_restores_the_bytes(tmp_path, mean, deviation):
    generate(tmp_path, mean, deviation)
    train, test, classes, clients = data.read_images(tmp_path)
    np.testing.assert_array_equal(train.examples["x"], np.concatenate(BYTES), strict=True)
    np.testing.assert_array_equal(test.examples["x"], BYTES[1::2, 0])
    assert (classes, clients) == ([str(i) for i in range(12)], [str(i) for i in range(11)])
    assert data.read_images(tmp_path, side=2, channels=1).test.examples["x"].shape == (5, 2, 2, 1)


def test_a_bright_client_is_scaled_like_the_others(tmp_path):
    put(tmp_path / "train/0.npz", np.zeros((1, 1, 2, 2), np.float32), np.array([0]))
    put(tmp_path / "train/1.npz", np.full((1, 1, 2, 2), 0.2, np.float32), np.array([1]))
    train, test, *_ = data.read_images(tmp_path)
    assert np.asarray(train.examples["x"])[:, 0, 0, 0].tolist() == [0, 51] and test is None


def test_any_order_and_byte_order_of_an_array_is_read(tmp_path):
    x = np.asfortranarray(np.arange(6, dtype=">f8").reshape(2, 3))
    put(tmp_path / "train/0.npz", x, np.array([1.0, 0.0]))
    train, _ = data.read_pfllib(tmp_path)
    assert train.examples["x"].tolist() == x.tolist() and train.examples["y"].dtype == np.int32


def test_files_of_an_earlier_generation_are_not_read_and_a_missing_one_is_named(tmp_path):
    generate(tmp_path)
    (tmp_path / "config.json").write_text('{"num_clients": 3, "num_classes": 12}')
    assert data.read_images(tmp_path).clients == ["0", "1", "2"]
    (tmp_path / "test/2.npz").unlink()
    with pytest.raises(FileNotFoundError, match="test: the file 2.npz of client 2 is missing"):
        data.read_images(tmp_path)


def test_no_code_of_a_file_is_run(tmp_path):
    class Program:
        def __reduce__(self):
            return open, (str(tmp_path / "ran"), "w")

    put(tmp_path / "train/0.npz", Program(), np.array([0]))
    with pytest.raises(ValueError, match="0.npz: .*refused to load _?io.open"):
        data.read_pfllib(tmp_path)
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("x, y", [(np.ones((2, 3)), [0]), (np.ones((1, 3)), [0.5]), (np.array([None]), [0])])
def test_a_file_without_a_class_for_each_row_of_numbers_is_named(tmp_path, x, y):
    put(tmp_path / "train/0.npz", x, np.array(y))
    with pytest.raises(ValueError, match="0.npz: this is not a PFLlib client file"):
        data.read_pfllib(tmp_path)


def test_a_truncated_file_is_named(tmp_path):
    generate(tmp_path)
    path = tmp_path / "test/3.npz"
    path.write_bytes(path.read_bytes()[:-30])
    with pytest.raises(ValueError, match="3.npz: .* is damaged"):
        data.read_images(tmp_path)
