"""A small compressed file of federated data is refused long before it has unpacked to gigabytes."""

import gzip

import pytest

from jfed import data
from jfed.data._tables import _limits


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    monkeypatch.setattr(_limits, "TABLE", _limits.Unpacked(100_000, 100))


@pytest.mark.parametrize("reader", ["read_leaf", "read_h5", "read_sqlite"])
def test_a_file_may_unpack_to_200_times_its_size(tmp_path, reader):
    if reader == "read_h5":
        pytest.importorskip("h5py")
    size = (tmp_path / "a.gz").write_bytes(gzip.compress(b" " * 10**6))
    with pytest.raises(ValueError, match=f"more than ({200 * size}|{200 * size:,}) bytes"):
        getattr(data, reader)(tmp_path / "a.gz")


def test_the_lists_of_a_leaf_file_are_counted_before_they_are_parsed(tmp_path):
    (tmp_path / "a.json.gz").write_bytes(gzip.compress(b"[]," * 10**4))
    with pytest.raises(ValueError, match="lists and objects when unpacked"):
        data.read_leaf(tmp_path / "a.json.gz")
