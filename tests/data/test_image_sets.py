"""Tiny-ImageNet, SVHN and FEMNIST, were they a few images: found, downloaded and read from their own formats."""

import hashlib
import shutil
from pathlib import Path

import jax
import numpy as np
import pytest
from PIL import Image
from scipy.io import savemat

from jfed import data
from jfed.data import image_sets

DIGITS = np.random.default_rng(0).integers(0, 256, (3, 32, 32, 3), np.uint8)
LETTERS = np.random.default_rng(1).integers(0, 256, (8, 3, 28, 28), np.uint8)  # by writer; the last is for testing


@pytest.fixture
def root(tmp_path, monkeypatch):
    """An empty $JFED_DATA, on a machine that has no other copy."""
    for name in ("HOME", "JFED_CACHE", "JFED_DATA"):
        monkeypatch.setenv(name, str(tmp_path / name))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(image_sets, "_TINY_ROWS", (3, 2))
    monkeypatch.setattr(image_sets, "_SVHN_ROWS", (3, 1))
    for version in ("_FEMNIST", "_FEMNIST_DIGITS"):
        monkeypatch.setattr(image_sets, version, getattr(image_sets, version)._replace(writers=8))
    (tmp_path / "JFED_DATA").mkdir()
    return tmp_path / "JFED_DATA"


def served(source, path):
    """The source, were it a file on this machine."""
    checksum = hashlib.new(source.algorithm, Path(path).read_bytes()).hexdigest()
    return source._replace(url=Path(path).as_uri(), checksum=checksum)


def put_tiny(folder):
    names = ["train/n9/images/n9_0", "train/n1/images/n1_2", "train/n1/images/n1_10"]
    for number, name in enumerate([*names, "val/images/val_0", "val/images/val_1", "test/images/test_0"]):
        path = folder / "tiny-imagenet-200" / f"{name}.JPEG"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (64, 64), 40 * number).convert("RGB" if number % 2 else "L").save(path, quality=100)
    (folder / "tiny-imagenet-200/wnids.txt").write_text("n9\nn1\n")
    (folder / "tiny-imagenet-200/train/n1/n1_boxes.txt").write_text("n1_2.JPEG\t0\t0\t9\t9\n")
    lines = "val_0.JPEG\tn9\t0\t0\t9\t9\nval_1.JPEG\tn1\t0\t0\t9\t9\n"
    (folder / "tiny-imagenet-200/val/val_annotations.txt").write_text(lines)


def put_svhn(folder):
    for part, x, y in (("train", DIGITS, [[10], [1], [9]]), ("test", DIGITS[:1], [[10]])):
        savemat(folder / f"{part}_32x32.mat", {"X": np.stack(list(x), -1), "y": np.uint8(y)}, do_compression=True)


def put_femnist(folder, stem="fed_emnist"):
    h5py = pytest.importorskip("h5py")
    folder.mkdir(parents=True, exist_ok=True)
    for part, rows in (("train", slice(2)), ("test", slice(2, 3))):
        with h5py.File(folder / f"{stem}_{part}.h5", "w") as file:
            for writer, images in enumerate(LETTERS[:, rows]):
                file[f"examples/f{writer}/pixels"] = 1 - (255 - images).astype(np.float32) / 255
                file[f"examples/f{writer}/label"] = np.full(len(images), writer, np.int32)


@pytest.mark.parametrize("packed", [False, True])
def test_tiny_imagenet_is_the_same_unpacked_and_downloaded(root, tmp_path, monkeypatch, packed):
    put_tiny(tmp_path / "host" if packed else root)
    if packed:
        archive = shutil.make_archive(tmp_path / "tiny", "zip", tmp_path / "host")
        monkeypatch.setattr(image_sets, "_TINY", served(image_sets._TINY, archive))
        data.tiny_imagenet(download=True)
    train, test, classes, _ = data.tiny_imagenet()
    assert classes == ["n1", "n9"] and train["x"].shape == (3, 64, 64, 3) and train["x"].dtype == np.uint8
    assert train["x"][:, 0, 0, 0].tolist() == [80, 40, 0] and train["y"].tolist() == [0, 0, 1]
    assert test["x"][:, 0, 0, 0].tolist() == [160, 120] and test["y"].tolist() == [0, 1]


def test_a_damaged_or_partial_tiny_imagenet_is_not_the_set(root):
    put_tiny(root)
    (root / "tiny-imagenet-200/train/n1/images/n1_2.JPEG").unlink()
    (root / "tiny-imagenet-200.zip").write_bytes(b"PK")
    with pytest.raises(FileNotFoundError, match="(?s)zip is damaged.*has 2 training and 2 test images, .* has 3 and 2"):
        data.tiny_imagenet()


def test_svhn_is_upright_with_0_for_the_digit_0_and_a_truncated_copy_is_replaced(root, tmp_path, monkeypatch):
    put_svhn(tmp_path)
    sources = {file: served(source, tmp_path / file) for file, source in image_sets._SVHN.items()}
    monkeypatch.setattr(image_sets, "_SVHN", sources)
    (root / "svhn").mkdir()
    (root / "svhn/train_32x32.mat").write_bytes((tmp_path / "train_32x32.mat").read_bytes()[:5000])
    with pytest.raises(FileNotFoundError, match="train_32x32.mat is damaged"):
        data.svhn()
    train, test, classes, _ = data.svhn(download=True)
    np.testing.assert_array_equal(train["x"], DIGITS, strict=True)
    assert train["y"].tolist() == [0, 1, 9] and test["y"].tolist() == [0] and classes == list("0123456789")


def test_femnist_is_downloaded_and_read_as_bytes_by_writer(root, tmp_path, monkeypatch):
    put_femnist(tmp_path / "host")
    source = served(image_sets._FEMNIST.source, shutil.make_archive(tmp_path / "set", "bztar", tmp_path / "host"))
    monkeypatch.setattr(image_sets, "_FEMNIST", image_sets._FEMNIST._replace(source=source))
    train, test, classes, clients = data.femnist(download=True)
    np.testing.assert_array_equal(train.examples["x"], LETTERS[:, :2].reshape(16, 28, 28, 1), strict=True)
    assert train.size.tolist() == [2] * 8 and test.examples["y"].tolist() == list(range(8))
    assert clients == [f"f{i}" for i in range(8)] and (len(classes), classes[11], classes[37]) == (62, "B", "b")


def test_femnist_takes_the_first_or_drawn_writers_in_both_parts(root):
    put_femnist(Path.home() / ".keras/datasets", "fed_emnist_digitsonly")
    assert data.femnist(only_digits=True, writers=3).clients == ["f0", "f1", "f2"]
    draws = [data.femnist(only_digits=True, writers=3, key=jax.random.key(seed)) for seed in (0, 0, 1)]
    assert draws[0].clients == draws[1].clients != draws[2].clients
    for train, test, _, clients in draws:
        assert train.examples["y"].tolist()[::2] == test.examples["y"].tolist() == [int(name[1]) for name in clients]
        assert len(clients) == 3


@pytest.mark.parametrize("options", [{"writers": 0}, {"writers": 9}, {"key": 0}, {"only_digits": "no"}])
def test_femnist_names_a_wrong_argument_before_it_looks_for_files(root, options):
    with pytest.raises(ValueError, match=rf"femnist\({next(iter(options))}="):
        data.femnist(**options)


@pytest.mark.parametrize("load", ["tiny_imagenet", "svhn", "femnist"])
def test_a_set_that_is_nowhere_is_an_error_that_lists_places_and_downloads_nothing(root, load):
    if load == "femnist":
        pytest.importorskip("h5py")
    with pytest.raises(FileNotFoundError, match=r"(?s)Looked in.*JFED_CACHE.*download=True"):
        getattr(data, load)()
    assert not list(root.iterdir())
