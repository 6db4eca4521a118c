import bz2
import gzip
import io
import lzma
import sys
import urllib.request
import urllib.response

import numpy as np
import pytest
from scipy import sparse

from jfed import data, messages
from jfed._host import _machine
from jfed.data import svmlight
from jfed.data._tables import _limits

CLEAN = "+1 1:0.1 4:-2e3\n-1\n2.5 2:1\n"
X, Y = [[0.1, 0, 0, -2000], [0, 0, 0, 0], [0, 1, 0, 0]], [1, -1, 2.5]
SAVED = {
    **{name: CLEAN.encode(name) for name in ("utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32")},
    **{module.__name__: module.compress(CLEAN.encode("utf-16")) for module in (gzip, bz2, lzma)},
    "crlf": CLEAN.replace("\n", "\r\n"),
    "cr": CLEAN.replace("\n", "\r"),
    "tabs": CLEAN.replace(" ", "\t"),
    "no-break spaces": CLEAN.replace(" ", "\xa0"),
    "comments": ("# café\n" + CLEAN.replace("\n", " # 9:9\n \n")).encode("latin-1"),
    "qid": CLEAN.replace("+1", "+1 qid:7"),
    "no final newline": CLEAN.strip(),
    "unsorted": CLEAN.replace("1:0.1 4:-2e3", "qid:7 4:-2e3 1:0.1"),
    "fixed width": CLEAN.replace(":0.1", ": .10").replace("4:", "  4 :"),
    "joined": CLEAN.replace("\n", "\n\ufeff"),
}


@pytest.fixture
def saved(tmp_path):
    def save(content, name="rows"):
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return tmp_path / name

    return save


@pytest.fixture
def notes(monkeypatch):
    found = []
    monkeypatch.setattr(messages, "note", found.append)
    return found


@pytest.fixture
def small_a9a(tmp_path, monkeypatch):
    monkeypatch.setenv("JFED_DATA", str(tmp_path))
    monkeypatch.setattr(_machine, "cache_folder", lambda: tmp_path / "cache")
    monkeypatch.setitem(svmlight._SETS, "a9a", svmlight._Set(4, {"a9a": 3, "a9a.t.bz2": 1}))


def assert_holds(table, x, y, first_index=1):
    assert (table.x.toarray().tolist(), table.y.tolist(), table.first_index) == (x, y, first_index)
    assert isinstance(table.x, sparse.csr_array) and table.x.has_canonical_format
    assert table.x.indices.dtype == table.x.indptr.dtype == np.int32


@pytest.mark.parametrize("form", SAVED)
def test_a_file_as_people_save_it_gives_the_rows_of_a_clean_one(saved, monkeypatch, form):
    path = saved(SAVED[form])
    assert svmlight.is_libsvm(path)
    for block in (1, 16, 1000):
        monkeypatch.setattr(_limits, "BLOCK", block)
        assert_holds(data.read_libsvm(path), X, Y)


@pytest.mark.parametrize(
    "line, cause",
    [
        ("1 2:1 2:3", "index 2 occurs twice"),
        ("1 2:0,5", "has a comma"),
        ("1 2:nan", "feature 2 is 'nan'"),
        ("-inf 2:1", "the label is '-inf'"),
        ("1 2:1e39", "float32"),
        ("1,2 2:1", "multilabel"),
        ("spam 2:1", "the label is 'spam'"),
        ("1:1 2:1", "instead of a label"),
        ("1,1:1,2:1", "with spaces"),
        ("label features", "header"),
        ("1,0.5,3", "read_table"),
        ("<!DOCTYPE html>", "HTML"),
        ("1 2:1 3:", "cut short"),
        ("1 2:1e-013:1", "space between pairs"),
        ("1 2: 3:1", "each index one value"),
        ("1 -2:1", "negative"),
        (f"1 {10**12}:1", "above 268,435,456"),
        ("\0\0\0", "bytes that are not text"),
    ],
)
def test_a_fault_is_named_with_its_file_and_line(saved, monkeypatch, line, cause):
    monkeypatch.setattr(_limits, "BLOCK", 20)
    with pytest.raises(ValueError, match=rf"^.*rows, line 9: .*{cause}.*\.$"):
        data.read_libsvm(saved(gzip.compress(f"# note\n\n{CLEAN * 2}{line}\n{CLEAN}".encode())))


def test_a_file_without_readable_rows_is_refused(saved):
    causes = {"": "no rows", "# a\n": "no rows", "1\n2\n": "no row has"}
    for content, cause in (causes | {SAVED["bz2"][:-9]: "cut short", gzip.compress(SAVED["gzip"]): "twice"}).items():
        with pytest.raises(ValueError, match=f"rows: .*{cause}"):
            data.read_libsvm(saved(content))


def test_indices_count_from_zero_only_if_one_is_zero_or_the_user_says_so(saved, notes):
    assert_holds(data.read_libsvm(saved("1 2:5\n")), [[0, 5]], [1])
    assert_holds(data.read_libsvm(saved("1 2:5\n"), first_index=0), [[0, 0, 5]], [1], 0)
    assert not notes
    assert_holds(data.read_libsvm(saved("1 0:0 1:5\n")), [[0, 5]], [1], 0)
    assert "count from 0" in notes[0]


def test_a_test_file_gets_the_columns_of_the_training_file(saved, notes):
    train = data.read_libsvm(saved("1 0:1 2:1\n"))
    assert_holds(data.read_libsvm(saved("1 1:5\n"), like=train), [[0, 5, 0]], [1], 0)
    assert_holds(data.read_libsvm(saved("1 2:5 3:6\n"), like=train), [[0, 0, 5]], [1], 0)
    assert "dropped, 1 of" in notes[-1]
    with pytest.raises(ValueError, match="line 1: .*training file with first_index=0"):
        data.read_libsvm(saved("1 0:5\n"), like=train._replace(first_index=1))


def test_num_features_adds_columns_and_drops_none(saved):
    assert data.read_libsvm(saved(CLEAN * 100), num_features=2**28).x.shape == (300, 2**28)
    for content in (CLEAN, "1 3:1\n1 0:1\n"):
        with pytest.raises(ValueError, match="line 1: .*num_features=4"):
            data.read_libsvm(saved(content), num_features=3)
        assert data.read_libsvm(saved(content), num_features=4).x.shape[1] == 4


def test_wrong_arguments_are_refused_by_name():
    for name, value in (("num_features", 0), ("num_features", 10**12), ("first_index", 2), ("like", "train")):
        with pytest.raises(ValueError, match=f"{name} must"):
            data.read_libsvm("absent", **{name: value})
    with pytest.raises(ValueError, match="one of a1a"):
        data.libsvm("heart")


@pytest.mark.parametrize(
    "name, limit, cause",
    [
        ("ROWS", 3, "3 lines"),
        ("SPARSE_VALUES", 2, "2 values"),
        ("CHARACTERS", 14, "14 characters"),
        ("UNPACKED_CELLS", 2, "2 cells"),
        ("TABLE", _limits.Unpacked(9, 99), "9 bytes"),
        ("TABLE", _limits.Unpacked(99, 3), "3 rows"),
    ],
)
def test_a_file_beyond_a_limit_is_refused_before_it_is_parsed(saved, monkeypatch, name, limit, cause):
    for setting, value in {name: limit, "BYTES_PER_BYTE": 0, "ROWS_PER_BYTE": 0, "BLOCK": 8}.items():
        monkeypatch.setattr(_limits, setting, value)
    with pytest.raises(ValueError, match=f"more than {cause}"):
        data.read_libsvm(saved(gzip.compress(f"bad\n{CLEAN}".encode())))


def test_tables_and_unreadable_files_are_not_taken_for_libsvm(saved, tmp_path):
    tables = ("y,x\n1,2:3\n", "1,2 3:4\n", "1\n2\n", "1 2\n", "#id\ttime\n1\t12:30\n0\t9:15\n", "2024-01-02 12:30\n")
    for content in (*tables, "", "PAR1\0", "PK\3\4", SAVED["gzip"][:15]):
        assert not svmlight.is_libsvm(saved(content)), content
    assert not any(map(svmlight.is_libsvm, (tmp_path, "absent", "gs://a/b", None, saved("1\t2:3\n1\n", "a.tsv"))))
    assert svmlight.is_libsvm(saved("1 " + " ".join(f"{i}:1" for i in range(20_000))))


def test_a_named_set_needs_all_its_files_with_their_rows_and_features(saved, small_a9a):
    saved(CLEAN, "a9a.txt")
    with pytest.raises(FileNotFoundError, match="a9a.t.bz2 is missing"):
        data.libsvm("a9a")
    for content, cause in ((CLEAN, "has 3 rows"), ("1 5:1\n", "index 5")):
        saved(content, "a9a.t")
        with pytest.raises(FileNotFoundError, match=cause):
            data.libsvm("a9a")
    saved("1 2:1\n", "a9a.t")
    train, test = data.libsvm("a9a")
    assert_holds(train, X, Y)
    assert_holds(test, [[0, 1, 0, 0]], [1])


@pytest.mark.parametrize("present", ["a9a", "another"])
def test_a_download_is_kept_only_if_it_is_complete(saved, small_a9a, monkeypatch, present):
    files = {"/binary/a9a": CLEAN.encode(), "/binary/a9a.t.bz2": bz2.compress(b"1 2:1\n")}
    headers = {"Content-Length": 999}

    def reply(url, timeout):
        return urllib.response.addinfourl(io.BytesIO(files[url.removeprefix(svmlight._URL)]), headers, url)

    monkeypatch.setattr(urllib.request, "urlopen", reply)
    own = saved("mine", present)
    with pytest.raises(ConnectionError, match="of 999 bytes"):
        data.libsvm("a9a", download=True)
    headers.clear()
    assert_holds(data.libsvm("a9a", download=True)[0], X, Y)
    assert own.read_text() == "mine"


def test_without_scikit_learn_the_error_names_the_extra(saved, monkeypatch):
    monkeypatch.setitem(sys.modules, "sklearn.datasets", None)
    for read, source in ((data.read_libsvm, saved(CLEAN)), (data.libsvm, "a9a")):
        with pytest.raises(ValueError, match=r"jfed\[libsvm\]"):
            read(source)
