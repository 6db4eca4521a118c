"""A compressed LEAF file past a limit is refused before it is held in memory."""

import gzip

import pytest

from jfed import data
from jfed._host import _machine
from jfed._storage import _files


@pytest.mark.parametrize(
    ("content", "words"),
    [(b"[]," * 200, "100 lists and objects"), (b" " * 901, "900 bytes when")],
    ids=["lists", "bytes"],
)
def test_bytes_and_lists_are_counted_before_they_are_parsed(tmp_path, monkeypatch, content, words):
    monkeypatch.setattr(_machine, "host_memory", lambda: 6400)
    monkeypatch.setattr(_files, "MOST_UNPACKED", 900)
    (tmp_path / "a.json.gz").write_bytes(gzip.compress(content))
    with pytest.raises(ValueError, match=words):
        data.read_leaf(tmp_path / "a.json.gz")
