"""The reader that tables and texts share: formats, quotation marks, unread columns and limits."""

import csv
import gzip
import inspect
import json
import random
import zipfile

import numpy as np
import pandas as pd
import pytest

from jfed import data
from jfed.data._tables import _cells, _frames, _limits

FRAME = pd.DataFrame({"text": ["good soup", "  NA", 'a "b",\nc'], "y": ["p", "q", "p"]})
ROWS = FRAME.to_dict("records")


def texts(source, names=("text", "y"), **options):
    form = _cells.Format(None, None, None, 0, None, None)._replace(**options)
    asked = _cells.Asked("read_texts", names, names, (), texts=["text"])
    return _frames.read(source, asked, form).frame["text"].tolist()


@pytest.fixture
def saved(tmp_path):
    def save(content, name="a.csv"):
        (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
        return tmp_path / name

    return save


def test_tables_and_texts_take_the_same_options():
    table, text = (inspect.signature(one).parameters for one in (data.read_table, data.read_texts))
    assert all(table[name].default == text[name].default for name in _cells.Format._fields)


@pytest.mark.parametrize("rows", [1, 3])
@pytest.mark.parametrize("orient", ["records", "columns", "index", "split", "table", "values"])
def test_every_orient_of_pandas_gives_the_rows_of_the_frame(orient, rows, saved):
    path = saved(FRAME[:rows].to_json(orient=orient), "a.json")
    columns = ["text", "y"] if orient == "values" else None
    assert texts(path, column_names=columns) == texts(path, ["text"], column_names=columns) == list(FRAME.text[:rows])
    assert (
        data.read_table(path, label="y", column_names=columns).rules == data.read_table(FRAME[:rows], label="y").rules
    )


@pytest.mark.parametrize(
    "content",
    [
        json.dumps({"version": 1, "tags": [{"a": 1}], "data": ROWS}),
        json.dumps({"text": ROWS}),
        json.dumps({"result": {"items": ROWS}}),
        json.dumps(FRAME.to_dict("list")),
        json.dumps(list(FRAME.text)),
        "".join(json.dumps(row, indent=2) for row in ROWS),
    ],
    ids=range(6),
)
def test_rows_are_found_in_other_json(content, saved):
    assert texts(saved(content, "a.json"), ["text"]) == list(FRAME.text)


def test_one_of_several_keys_with_rows_must_be_chosen(saved):
    path = saved(json.dumps({"train": ROWS[1:], "test": ROWS[:1]}), "a.json")
    with pytest.raises(ValueError, match=r"\['train', 'test'\]; give one as sheet="):
        texts(path)
    assert texts(path, sheet="test") == ["good soup"]


@pytest.mark.parametrize("separator", ",;\t")
@pytest.mark.parametrize("quoting", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
def test_any_text_that_pandas_writes_comes_back(separator, quoting, saved):
    draws = random.Random(0)
    written = ["".join(draws.choices('aé"" ,;\t\n\\', k=6)) for _ in range(300)]
    content = pd.DataFrame({"text": written, "y": 1}).to_csv(sep=separator, quoting=quoting)
    assert texts(saved(content)) == written


@pytest.mark.parametrize("above", [1, 150])
@pytest.mark.parametrize(
    "sentences",
    [['"We stay', "b", '"We go'], ['"No" she said'], ['"Yes"', '15" wide'], ['"']],
)
def test_quotation_marks_in_a_tsv_of_glue_are_characters(sentences, above, saved):
    sentences = ["a"] * above + sentences
    path = saved("i\ttext\ty\n" + "".join(f"{i}\t{one}\t1\n" for i, one in enumerate(sentences)))
    assert texts(path) == sentences
    assert data.read_table(path, label="y", leave_out="text").examples["x"][:, 0].tolist() == [*range(len(sentences))]


def test_quotation_marks_that_may_join_rows_are_refused_until_declared(saved):
    path = saved('text,y\n"a,0\nb",1\n')
    with pytest.raises(ValueError, match="line 2: quotation marks join 2 lines.* quoted=True"):
        texts(path)
    with pytest.raises(ValueError, match="line 152: .* quoted=False"):
        texts(saved("text\ty\n" + "c\t1\n" * 150 + '"a\t0\nb"\t1\n', "a.tsv"))
    assert (texts(path, quoted=False), texts(path, quoted=True)) == (['"a', 'b"'], ["a,0\nb"])
    assert texts(saved('text,y\n"Dear Ann,\nhello",1\n')) == ["Dear Ann,\nhello"]


def test_spaces_belong_to_a_text_unless_the_header_has_them_too(saved):
    assert texts(saved("y,text\n1, a\n")) == [" a"]
    assert texts(saved('y, text\n1, a\n1, "b, c"\n')) == ["a", "b, c"]


@pytest.mark.parametrize("kind", ["csv", "excel"])
def test_a_file_without_a_header_keeps_its_first_row(kind, tmp_path):
    path = tmp_path / "a.xlsx"
    getattr(FRAME, f"to_{kind}")(path, header=False, index=False)
    with pytest.raises(ValueError, match="column_names= if the file has no header"):
        texts(path)
    assert texts(path, column_names=["text", "y"]) == list(FRAME.text)
    assert data.read_table(path, label="y", column_names=["text", "y"]).examples["y"].tolist() == [0, 1, 0]


def test_unread_columns_are_not_checked(saved):
    path = saved(',a,a,Text,text,x,y\nk,"1,5",2.5,n\0o,b,0.5,1\n')
    assert texts(path) == ["b"]
    assert data.read_table(path, label="y", parties={"p": ["x"]}).examples["p"].tolist() == [[0.5]]


def test_a_decimal_comma_is_found_in_any_row(saved):
    frame = pd.DataFrame({"x": [""] * 150 + ["0,5"], "y": 1})
    for source in (frame, saved(frame.to_csv(sep=";", index=False))):
        assert data.read_table(source, label="y").examples["x"][-1].tolist() == [0.5, 0]


def test_the_columns_of_a_frame_may_be_numbered_from_zero():
    frame = pd.DataFrame([[1, 2, 3], [0, 3, 4]])
    assert data.read_table(frame, label=0).examples["y"].tolist() == [1, 0]
    assert data.read_table(frame, label=2, client=0).owner.tolist() == [1, 0]


def test_a_repeated_header_is_no_row(saved):
    with pytest.warns(UserWarning, match="line 3: it repeats the header"):
        assert texts(saved("text,y\na,1\ntext,y\ntext,1\n")) == ["a", "text"]


def test_long_cells_and_wide_rows_are_read(saved):
    long = "a, b\n" * 40_000
    assert texts(saved(f'text,y\n"{long}",1\n')) == [long]
    assert texts(saved("a gene\t" * 20_000 + "text\ty\n" + "0.1234\t" * 20_000 + "a\t1\n")) == ["a"]


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.csv", "text,y\nwell, yes,1\nno, never,0\n", "line 2: it has 3 cells"),
        ("a.csv", 'text,y\n"a,1\nb,1\n"c,1\n', "line 2: a quotation is not closed"),
        ("a.csv", "text,y\na\0b,1\n", "line 2: it has NUL bytes"),
        ("a.jsonl", '{"text": "a"}\n\n{"text": \n', "not JSON.*starts in line 3"),
        ("a.json", '{"data": [{"body": "a"}]}', r"no column 'text', 'y' in \['body'\]"),
        ("a.json", '{"text": ["a", "b"], "y": [1]}', "'y' has 1 of 2 rows"),
        ("a.json", "[" * 1_000_000, "nested more than 100 levels"),
        ("a.parquet", "PAR1 cut short", "a.parquet: it is damaged"),
    ],
    ids=range(8),
)
def test_a_refusal_names_its_cause(name, content, message, saved):
    with pytest.raises(ValueError, match=message):
        texts(saved(content, name))


@pytest.mark.parametrize(
    ("limit", "name", "content"),
    [
        ("CHARACTERS", "a.csv", "text,y\n" + "a" * 30 + ",1\n"),
        ("LINES", "a.csv", 'text,y\n"' + "a\n" * 30 + '",1\n'),
        ("COLUMNS", "a.csv", "text,y\na,1" + "," * 30),
        ("ROWS", "a.csv", "text,y\n" + "a,1\n" * 30),
        ("OBJECTS", "a.json", json.dumps(ROWS * 4)),
        ("VALUES", "a.json", json.dumps(ROWS * 4)),
    ],
    ids=range(6),
)
def test_each_limit_is_named(limit, name, content, saved, monkeypatch):
    data.read_table(saved(content, name), label="y")
    monkeypatch.setattr(_limits, limit, 20)
    with pytest.raises(ValueError, match="more than 20 .* limit|limit .* 20 lines"):
        data.read_table(saved(content, name), label="y")


def test_a_small_file_that_unpacks_to_a_huge_table_is_refused(saved, tmp_path):
    with pytest.raises(ValueError, match="rows when unpacked"):
        texts(saved(gzip.compress(b"a,1\n" * 2**18) * 9))
    with pytest.raises(ValueError, match="lists and objects when unpacked"):
        texts(saved(gzip.compress(b"{}," * 2**18) * 9, "a.json.gz"))
    repeated = pd.Categorical.from_codes(np.zeros(3000, int), ["a" * 100_000])
    pd.DataFrame({"text": repeated, "x": 1, "y": 1}).to_parquet(tmp_path / "a.parquet")
    with pytest.raises(ValueError, match="bytes when unpacked"):
        texts(tmp_path / "a.parquet")
    assert data.read_table(tmp_path / "a.parquet", label="y", leave_out="text").names == {"x": ["x"]}


def test_a_workbook_is_not_expanded_to_the_size_that_it_claims(tmp_path):
    pd.DataFrame({"text": ["a_x000D_\nb", "c"], "y": [1, None]}).to_excel(tmp_path / "a.xlsx", index=False)

    def ending_in(xml):
        with zipfile.ZipFile(tmp_path / "a.xlsx") as old, zipfile.ZipFile(tmp_path / "b.xlsx", "w", 8) as new:
            for name in old.namelist():
                new.writestr(name, old.read(name).replace(b"</sheetData>", xml))
        return texts(tmp_path / "b.xlsx")

    assert ending_in(b'<row r="9999"><c r="XFD9999"><v>1</v></c></row></sheetData>') == ["a\r\nb", "c", ""]
    with pytest.raises(ValueError, match="line 3: 'y' is missing, since cells are merged"):
        ending_in(b'</sheetData><mergeCells><mergeCell ref="B2:XFD1048576"/></mergeCells>')
    with pytest.raises(ValueError, match="XML tags when unpacked"):
        ending_in(b"<row>" + b"<c/>" * 2**21 + b"</row></sheetData>")


def test_sorted_columns_and_repeated_texts_are_read_though_they_compress_well(tmp_path):
    pd.DataFrame({"x": np.zeros(2**21 + 1, np.int8), "y": np.int8(1)}).to_parquet(tmp_path / "a.parquet")
    assert len(data.read_table(tmp_path / "a.parquet", label="y").examples["y"]) == 2**21 + 1
    repeated = pd.Categorical.from_codes(np.zeros(1000, int), ["a" * 100_000])
    pd.DataFrame({"text": repeated, "y": 1}).to_parquet(tmp_path / "a.parquet")
    assert len(texts(tmp_path / "a.parquet")) == 1000


@pytest.mark.parametrize(
    ("limit", "value", "name", "content", "message"),
    [
        ("UNPACKED_CELLS", 9, "a.csv.gz", "text,y\n" + "," * 10**6, "cells when unpacked"),
        ("DOCUMENT", _limits.Unpacked(9, 9), "a.csv.gz", "text,y" + "\n" * 10**4, "delete its empty rows"),
        ("JSON_VALUES", _limits.Unpacked(10**6, 9), "a.json.gz", str([0] * 10**4), "commas when unpacked"),
    ],
    ids=range(3),
)
def test_cells_and_empty_rows_of_compressed_files_have_limits(limit, value, name, content, message, saved, monkeypatch):
    monkeypatch.setattr(_limits, limit, value)
    with pytest.raises(ValueError, match=message):
        texts(saved(gzip.compress(content.encode()), name))


def test_a_space_behind_every_separator_is_layout_also_below_a_header_without_any(saved):
    assert texts(saved("id,text,y\n1, good, p\n2, bad, q\n")) == ["good", "bad"]
    assert texts(saved("y,text\np, good\nq, bad\n")) == [" good", " bad"]


def test_a_header_may_start_like_a_feather_file_and_separators_may_be_listed(saved):
    assert texts(saved("ARROW1:text:y\n1:a:1\n"), separator=[",", ":"]) == ["a"]


@pytest.mark.parametrize("content", ["text,y\na\rb,p\n", "y,text\r\np,a\rb\r\n", "y\ttext\np\ta\rb"])
def test_a_lone_carriage_return_is_named_unless_all_lines_end_so(content, saved):
    with pytest.raises(ValueError, match="lone carriage return"):
        texts(saved(content))
    assert len(texts(saved(content.replace("a\rb", '"a\rb"')))) == 1
    with pytest.raises(ValueError, match="delete the line"):
        texts(saved(content.replace("\n", "\r")))


@pytest.mark.parametrize("end", [b"\n", b"\r", b"\r\n"])
@pytest.mark.parametrize(("last", "encoding"), [(b"\x80", "cp1252"), (b"\x9d", "latin-1")])
def test_the_encoding_that_is_suggested_reads_the_file(end, last, encoding, saved):
    path = saved(end.join([b"text,y", b"a,p", b"\xe9,q", last + b",p"]))
    with pytest.raises(ValueError, match=f"line 3: .*encoding='{encoding}'"):
        texts(path)
    assert texts(path, encoding=encoding) == ["a", "é", last.decode(encoding)]
