"""Tables as programs, spreadsheets and people save them."""

import codecs
import gzip
import re
import tomllib
import unicodedata
import zipfile
from pathlib import Path

import numpy as np
import pytest

from jfed import data, report
from jfed._host import _machine
from jfed.data.table import MISSING

RNG = np.random.default_rng(0)
ROWS = [
    [f"{RNG.integers(20, 80)}", f"{RNG.normal(5, 1):.2f}", ["ill", "well"][i % 2], ["Köln", "Paris", "Rome"][i % 3]]
    for i in range(30)
]
ROWS[4][1] = ""
HEADER = ["age", "sugar", "state", "town"]
CLEAN = "\n".join(",".join(row) for row in [HEADER, *ROWS]) + "\n"
HOW = {"label": "state", "client": "town"}


def table(tmp_path, content, name="table.csv", **how):
    path = tmp_path / name
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return data.read_table(path, **HOW | how)


def same(found, expected):
    for name, leaf in expected.examples.items():
        np.testing.assert_array_equal(found.examples[name], leaf)
    np.testing.assert_array_equal(found.owner, expected.owner)
    assert found._replace(examples=0, owner=0) == expected._replace(examples=0, owner=0)


NUMBERED = "\n".join(f"{i - 1 if i else ''},{line}" for i, line in enumerate(CLEAN.strip().split("\n")))
VARIANTS = {
    "byte-order mark": codecs.BOM_UTF8 + CLEAN.encode(),
    "UTF-16": CLEAN.encode("utf-16"),
    "Windows lines": CLEAN.replace("\n", "\r\n"),
    "old Mac lines": CLEAN.replace("\n", "\r"),
    "tabs": CLEAN.replace(",", "\t"),
    "semicolons and decimal commas": CLEAN.replace(",", ";").replace(".", ","),
    "Excel's separator line": "sep=;\n" + CLEAN.replace(",", ";"),
    "the same with commas": "sep=,\n" + CLEAN,
    "a title above": "Patients of 2026\n\n" + CLEAN,
    "empty rows": CLEAN.replace("\n", "\n,,,\n", 7) + "\n\n",
    "a row of missing values": CLEAN + "NA,-,,\n",
    "the same below an empty line": CLEAN + "\nNA,-,,\n",
    "an empty column": CLEAN.replace("\n", ",\n"),
    "quoted": "\n".join(",".join(f'"{cell}"' for cell in row) for row in [HEADER, *ROWS]),
    "spaces": CLEAN.replace(",", " , "),
    "row numbers of pandas": NUMBERED,
    "n/a for gaps": CLEAN.replace(",,", ",n/a,"),
    "a header in capitals": CLEAN.replace("state,town", "State,TOWN"),
    "decomposed letters": unicodedata.normalize("NFD", CLEAN),
    "no last line end": CLEAN.rstrip("\n"),
    "gzip": gzip.compress(CLEAN.encode(), mtime=0),
    "dashes for gaps": CLEAN.replace(",,", ",-,"),
    "a title like a column": "State\n\n" + CLEAN,
    "an inch in a title": 'Screens of 15" and 17"; not 9"\n' + CLEAN,
    "row numbers of pandas, saved twice": "Unnamed: 0" + NUMBERED,
    "row names of R": NUMBERED[1:],
}


@pytest.mark.parametrize("name", VARIANTS)
def test_a_file_as_people_save_it_is_read_like_a_clean_one(name, tmp_path):
    same(table(tmp_path, VARIANTS[name]), table(tmp_path, CLEAN, "clean.csv"))


def test_columns_become_numbers_words_and_flags(tmp_path):
    found = table(tmp_path, CLEAN)
    assert found.names == {"x": ["age", "sugar", "sugar missing"]}
    assert (found.classes, found.clients, found.missing) == (["ill", "well"], ["Köln", "Paris", "Rome"], {"sugar": 1})
    known = [float(row[1]) for row in ROWS if row[1]]
    np.testing.assert_allclose(found.examples["x"][4], [float(ROWS[4][0]), np.mean(known), 1], rtol=1e-6)
    assert found.examples["y"].tolist() == [i % 2 for i in range(30)]
    population = data.by_owner(found.examples, found.owner, num_classes=2)
    assert population.size.tolist() == [10, 10, 10]


def test_parties_get_leaves_of_their_own(tmp_path):
    found = table(tmp_path, CLEAN, client=None, parties={"clinic": ["sugar"], "city": ["age", "town"]})
    assert found.names["city"] == ["age", "town=Köln", "town=Paris", "town=Rome"]
    assert found.examples["clinic"].shape == (30, 2) and found.owner is None


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (CLEAN.encode("cp1252"), "line 2: byte 0xf6 is not UTF-8.*cp1252"),
        (CLEAN.encode("utf-16-le"), "UTF-16 without a byte-order mark"),
        (CLEAN.replace("state", "status"), "check the names"),
        (CLEAN.replace("ill", "", 1), "line 2: 'state' is missing"),
        (
            CLEAN.replace(f"{ROWS[2][0]},", "unknown,", 1),
            "'age' is 'unknown', which is not a finite float32 number, but this column is read as numbers",
        ),
        (CLEAN + "1,2,ill\n", "line 32: it has 3 cells, but the header has 4"),
        (CLEAN + "1,2,ill,Rome,Italy\n", "line 32: it has 5 cells"),
        (CLEAN.replace("sugar", "age"), "'age' names two columns"),
        ("gene,state,town\nAa,ill,Rome\nAA,well,Rome\n", "'gene' has both 'AA' and 'Aa'"),
        (CLEAN.replace("5.", "5,").replace(",", ";"), "cells, but the header has"),
        (
            "age;pay;state;town\n" + "".join(f"{i};1.{i}00;ill;Rome\n" for i in range(1, 9)),
            "1.100 may mean 1.100 or 1100; give decimal=",
        ),
        ("age,state,town\n" + "".join(f"{i},${i}00,Rome\n" for i in range(20)), "'state' has values like"),
        (CLEAN.replace("sugar", ""), "column 2 has no name"),
        (CLEAN.replace("well", '"well', 1), "add the missing quotation mark"),
        ("age,pay,state,town\n" + "".join(f"{i},USD {i}0,ill,Rome\n" for i in range(20)), "are not plain numbers"),
        ("age,sugar,state,town\n", "no rows below the header"),
        (b"", "the file is empty"),
        (codecs.BOM_UTF8, "the file is empty"),
        (
            "age;pay;state;town\n" + "".join(f"{i};1,{i}00;ill;Rome\n" for i in range(9)),
            "1,000 may mean 1.000 or 1000",
        ),
        (CLEAN.replace(f"{ROWS[2][0]},", f"{'x' * 9999},", 1), "line 4: 'age' is 'x{59}, which is not a finite"),
        ("state,town\nill,Rome\n", "no column is left"),
        ("pay;state;town\n" + "258;ill;Rome\n" * 200 + "1.554;ill;Rome\n", "1.554 may mean 1.554 or 1554"),
        ("pay;sugar;state;town\n258;3,7;ill;Rome\n1,554;2,5;ill;Rome\n", "1,554 may mean"),
    ],
)
def test_what_would_need_a_guess_is_refused_with_the_cause(content, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        table(tmp_path, content)


@pytest.mark.parametrize("kind", ["xlsx", "parquet"])
def test_spreadsheets_and_parquet_are_read_like_text(kind, tmp_path):
    typed = [[int(row[0]), float(row[1]) if row[1] else None, *row[2:]] for row in ROWS]
    path = tmp_path / f"table.{kind}"
    if kind == "xlsx":
        book = pytest.importorskip("openpyxl").Workbook()
        for row in [["Patients"], [], HEADER, *typed]:
            book.active.append(row)
        book.save(path)
    else:
        arrow = pytest.importorskip("pyarrow")
        columns = dict(zip(HEADER, map(list, zip(*typed, strict=True)), strict=True))
        pytest.importorskip("pyarrow.parquet").write_table(arrow.table(columns), path)
    same(data.read_table(path, **HOW), table(tmp_path, CLEAN))


def test_a_number_that_the_arrays_cannot_hold_is_refused_and_a_large_label_is_not_wrapped(tmp_path):
    with pytest.raises(ValueError, match="line 2: 'age' is '1e39'"):
        table(tmp_path, CLEAN.replace(ROWS[0][0], "1e39", 1))
    arrow, path = pytest.importorskip("pyarrow"), tmp_path / "table.parquet"
    rates = arrow.table({"rate": [1.0, np.inf, 2.0, 3.0, np.nan], "y": [1] * 5})
    pytest.importorskip("pyarrow.parquet").write_table(rates, path)
    with pytest.raises(ValueError, match="line 2: 'rate' is inf"):
        data.read_table(path, label="y")
    firms = table(tmp_path, "staff,turnover\n12,3000000000\n3,700000\n", label="turnover", client=None)
    np.testing.assert_array_equal(firms.examples["y"], np.float32([3e9, 7e5]))


def test_a_party_is_not_given_the_label(tmp_path):
    with pytest.raises(ValueError, match="'state' is the label"):
        table(tmp_path, CLEAN, parties={"clinic": ["sugar", "state"]})


def test_a_decimal_sign_is_a_point_or_a_comma(tmp_path):
    with pytest.raises(ValueError, match="decimal='comma'.: choose"):
        table(tmp_path, CLEAN, decimal="comma")


def test_old_spreadsheets_are_refused_by_their_kind(tmp_path):
    with pytest.raises(ValueError, match="save it as .xlsx or .csv"):
        table(tmp_path, b"\xd0\xcf\x11\xe0", "table.xls")


def test_a_second_table_is_read_by_the_rules_of_the_first(tmp_path):
    first = table(tmp_path, CLEAN, leave_out="town", client=None)
    run = report.open_run(tmp_path / "run", {})
    report.save(run, rules=first.rules)
    for like in (first, first.rules, run.folder / "rules.json"):
        with pytest.raises(ValueError, match=r"it lacks the columns \['sugar'\]"):
            table(tmp_path, "state,age\nwell,30\nwell,\n", label=None, client=None, like=like)
        second = table(tmp_path, "state,age,sugar\nwell,30,\nwell,,\n", label=None, client=None, like=like)
        assert (second.names, second.examples["y"].tolist()) == (first.names, [1, 1])
        age, sugar = first.rules.columns["age"], first.rules.columns["sugar"]
        np.testing.assert_allclose(second.examples["x"], [[30, sugar, 1], [age, sugar, 1]], rtol=1e-6)
        assert second.missing == {"age": 1, "sugar": 2}
    assert "y" not in table(tmp_path, "age,sugar\n30,5\n", label=None, client=None, like=first).examples
    with pytest.raises(ValueError, match="line 2: 'state' is 'dead', but the training table has no such class"):
        table(tmp_path, "state,age,sugar\ndead,30,5\n", client=None, like=first)
    with pytest.raises(ValueError, match="it holds no rules"):
        table(tmp_path, CLEAN, like=run.folder / "config.json")
    with pytest.raises(ValueError, match="the first table decides"):
        table(tmp_path, CLEAN, like=first, words=["age"])


def test_a_new_word_in_a_second_table_is_named(tmp_path, caplog):
    first = table(tmp_path, CLEAN, client=None)
    assert "new categories" not in caplog.text
    second = table(tmp_path, "age,sugar,town\n30,5,Oslo\n31,5,Rome\n32,5,\n", label=None, client=None, like=first)
    assert second.missing == {"town": 2} and "'town' has the new categories ['Oslo'], which count" in caplog.text


@pytest.mark.parametrize(("first", "second"), [("", ".0"), (".0", "")])
def test_a_code_is_the_same_category_with_and_without_the_decimal_of_pandas(first, second, tmp_path):
    rules = table(tmp_path, f"zip,state\n10115{first},a\n20095{first},b\n", client=None, words=["zip"])
    found = table(tmp_path, f"zip,state\n20095{second},a\n,b\n10115{second},b\n", client=None, like=rules)
    assert found.examples["x"].tolist() == [[0, 1], [0, 0], [1, 0]]


def test_one_error_names_all_columns_that_are_no_features(tmp_path):
    rows = [f"P{i:05}x,{np.datetime64('2020-01-01') + np.timedelta64(i, 'D')},{i % 7},{i % 2}" for i in range(1200)]
    content = "\n".join(["id,admitted,age,state,hour", *(f"{row},{2020010100 + i % 24}" for i, row in enumerate(rows))])
    with pytest.raises(ValueError, match=r"'id' has 1200 different text.* refused too: \['admitted', 'hour'\]\.$"):
        table(tmp_path, content, client=None)
    assert table(tmp_path, content, client=None, leave_out=["id", "admitted", "hour"]).names == {"x": ["age"]}


def test_marks_for_gaps_may_be_numbers_and_a_minus_beside_a_plus_is_none(tmp_path):
    for mark, cell in (("-999", "-999"), (["-999"], "-999.0"), ([-999], "-999")):
        found = table(tmp_path, f"pain,state\n9,ill\n{cell},well\n8,ill\n", client=None, missing=mark)
        assert found.examples["x"].tolist() == [[9, 0], [8.5, 1], [8, 0]]
    smear = table(tmp_path, "smear,state\n+,ill\n-,well\n?,ill\n", client=None)
    assert smear.names["x"] == ["smear=+", "smear=-", "smear missing"]


def test_names_may_have_line_breaks_and_one_column_needs_no_brackets(tmp_path):
    found = table(
        tmp_path, 'id,age,"ill\n(yes/no)"\n7,30,no\n9,40,yes\n', label="ill\n(yes/no)", client=None, leave_out="id"
    )
    assert (found.names, found.classes) == ({"x": ["age"]}, ["no", "yes"])


def test_what_the_first_rows_do_not_show_is_read_too(tmp_path):
    late = "pay;state;town\n" + "258;ill;Rome\n" * 200 + "{};ill;Rome\n"
    assert table(tmp_path, late.format("0,5")).examples["x"][200:].tolist() == [[0.5]]
    assert table(tmp_path, late.format("n/a")).missing == {"pay": 1}
    with pytest.raises(ValueError, match="line 202: 'pay' is 'much', which is not a finite"):
        table(tmp_path, late.format("much"))


def test_numbers_with_too_many_digits_are_refused_only_if_their_differences_are_lost(tmp_path):
    times = "time,state\n" + "".join(f"{1_700_000_000 + 10 * i},ill\n" for i in range(6))
    with pytest.raises(ValueError, match="'time' differ only in digits that float32 does not hold"):
        table(tmp_path, times, client=None)
    sales = table(tmp_path, "sales,state\n123456789,ill\n987654321,well\n", client=None)
    np.testing.assert_allclose(sales.examples["x"][:, 0], [123456789, 987654321], rtol=1e-7)


def test_a_frame_and_its_parquet_file_are_read_without_row_numbers(tmp_path):
    pandas = pytest.importorskip("pandas")
    rows = {"age": [30.0, np.nan, 50.0, 60.0], "town": [b"Rome", b"Paris"] * 2, "state": ["ill", "well"] * 2}
    frame = pandas.DataFrame(rows).sort_values("state")[:3]
    frame.to_parquet(tmp_path / "table.csv")
    for source in (frame, tmp_path / "table.csv"):
        found = data.read_table(source, label="state", client="town", missing=["-1"])
        assert (found.names["x"], found.clients) == (["age", "age missing"], ["Paris", "Rome"])
        assert found.examples["x"].tolist() == [[30, 0], [50, 0], [40, 1]]


def test_cells_that_a_workbook_hides_are_found_or_named(tmp_path):
    openpyxl = pytest.importorskip("openpyxl")

    def read(change, **how):
        book = openpyxl.Workbook()
        book.active.title = "Notes"
        sheet = book.create_sheet("Patients")
        for row in [["age", "sugar", "state"], *([i, i / 2, "ill"] for i in range(1, 9))]:
            sheet.append(row)
        change(sheet)
        book.save(tmp_path / "first.xlsx")
        with zipfile.ZipFile(tmp_path / "first.xlsx") as old, zipfile.ZipFile(tmp_path / "table.xlsx", "w") as new:
            for name in old.namelist():  # with a size that is too small, as some programs write it
                text = old.read(name).replace(b'<dimension ref="A1:C9"', b'<dimension ref="A1:B3"')
                new.writestr(name, text.replace(b'><f>""', b' t="str"><f>""'))  # as Excel saves this formula
        return data.read_table(tmp_path / "table.xlsx", **{"label": "state", "sheet": "Patients"} | how)

    assert len(read(lambda sheet: None, sheet=-1).examples["y"]) == 8
    for gap in ('=""', "#N/A"):
        assert read(lambda sheet, gap=gap: sheet.cell(4, 2, gap)).missing == {"sugar": 1}
    assert read(lambda sheet: sheet.cell(4, 2, "#DIV/0!"), parties={"clinic": ["age"]}).names == {"clinic": ["age"]}
    for change, how, message in (
        (lambda sheet: sheet.cell(4, 2, "#DIV/0!"), {}, "line 4: 'sugar' is missing, since Excel shows #DIV/0!"),
        (lambda sheet: None, {"sheet": 0}, "the sheets 'Notes', 'Patients'"),
        (lambda sheet: None, {"sheet": "Patient"}, "no sheet 'Patient'. The workbook has the sheets"),
        (
            lambda sheet: setattr(sheet["B3"], "value", None) or sheet.cell(4, 2, "=A4/2"),
            {},
            "line 4: 'sugar' is missing, since .* a formula without its value",
        ),
        (lambda sheet: sheet.merge_cells("C3:C5"), {}, "line 4: 'state' is missing, since cells are merged"),
        (lambda sheet: sheet.cell(2, 2, "1,736"), {}, "'1,736', which is not a finite"),
    ):
        with pytest.raises(ValueError, match=message):
            read(change, **how)


@pytest.mark.parametrize("content", [b"a,b", b"PK\x03\x04"])
def test_a_file_that_is_no_workbook_is_refused_by_name(content, tmp_path):
    with pytest.raises(ValueError, match="table.xlsx: "):
        table(tmp_path, content, "table.xlsx")


def test_a_typographic_minus_is_a_minus(tmp_path):
    (path := tmp_path / "t.csv").write_text("a;y\n\u22121,5;0\n\u22122;1\n3;0\n", encoding="utf-8")
    assert data.read_table(path, label="y").examples["x"].tolist() == [[-1.5], [-2], [3]]


@pytest.mark.parametrize("negative", ["(2)", "2-", "\u20132", "20%"])
def test_a_few_amounts_and_other_negative_numbers_are_words_with_a_warning(tmp_path, negative):
    (path := tmp_path / "t.csv").write_text(f"a,y\n{negative},0\n{negative},1\n1,0\n", encoding="utf-8")
    with pytest.warns(UserWarning, match=re.escape(f"like '{negative}', which look like amounts or dates")):
        assert f"a={negative}" in data.read_table(path, label="y").names["x"]


def test_a_last_row_that_may_hold_totals_is_refused(tmp_path):
    with pytest.raises(ValueError, match="line 32: its numbers are the sums"):
        table(tmp_path, CLEAN + f"{sum(int(row[0]) for row in ROWS)},,ill,Rome\n")


def test_a_dash_may_be_a_class_or_a_client(tmp_path):
    found = table(tmp_path, CLEAN.replace("well", "-").replace("Rome", "-"))
    assert (found.classes, found.clients[0]) == (["-", "ill"], "-")


def test_a_text_file_needs_no_extra(tmp_path, monkeypatch):
    def optional(module, extra, load=_machine.optional):
        return load(module if module == "pandas" else "no_such_package", extra)

    expected = table(tmp_path, CLEAN)
    monkeypatch.setattr(_machine, "optional", optional)
    same(table(tmp_path, CLEAN), expected)
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    assert any(line.startswith("pandas") for line in project["dependencies"])


def test_rows_of_all_blocks_keep_their_places():
    x = np.arange(10_000).reshape(-1, 2)
    frame = pytest.importorskip("pandas").DataFrame(x, columns=["a", "b"]).assign(y=0)
    np.testing.assert_array_equal(data.read_table(frame, label="y").examples["x"], x)


@pytest.mark.parametrize("form", ["202405{}", "Mar {} 2024", "Tue, {} March 2024", "USD {}", "R$ {}"])
def test_dates_and_amounts_in_any_notation_are_refused_unless_they_are_called_words(form, tmp_path):
    content = "when,ward,state\n" + "".join(f"{form.format(i)!r},Ward {i},ill\n" for i in range(10, 30))
    content = content.replace("'", '"')
    with pytest.raises(ValueError, match="'when' has (dates|values) like"):
        table(tmp_path, content, client=None)
    assert table(tmp_path, content, client=None, words="when").examples["x"].shape == (20, 40)


def test_a_dash_beside_several_classes_is_refused_until_declared(tmp_path):
    with pytest.raises(ValueError, match="'state' has '-'"):
        table(tmp_path, CLEAN.replace("well", "-", 1))
    assert table(tmp_path, CLEAN.replace("well", "-", 1), words=["state"]).classes == ["-", "ill", "well"]


@pytest.mark.parametrize("form", ["rs12{}", "SEPT{}", "CAD-{}", "KR-{}", "Sun {}", "Mon {}h", "Wave {} 2020"])
def test_codes_that_only_start_like_dates_or_amounts_are_categories(form):
    with pytest.warns(UserWarning, match="are read as categories"):
        found = data.read_table([{"code": form.format(i), "y": 0} for i in range(20)], label="y")
    assert found.examples["x"].shape == (20, 20)


@pytest.mark.parametrize(("form", "repeats"), [("May {}", 1), ("USD {}", 2), ("May 20{}", 2)])
def test_days_without_a_year_and_repeated_amounts_are_categories(form, repeats):
    with pytest.warns(UserWarning, match="are read as categories"):
        found = data.read_table([{"x": form.format(i), "y": 0} for i in range(10, 30)] * repeats, label="y")
    np.testing.assert_array_equal(found.examples["x"], np.tile(np.eye(20), (repeats, 1)))


def test_the_usual_missing_words_are_refused_beside_rules_that_have_others(tmp_path):
    first = table(tmp_path, CLEAN, missing=["unknown"])
    same(table(tmp_path, CLEAN, like=first, missing=["unknown"]), first)
    with pytest.raises(ValueError, match="the first table decides"):
        table(tmp_path, CLEAN, like=first, missing=MISSING)


def test_a_column_with_a_very_long_name_can_be_left_out(tmp_path):
    name = "question " * 2000 + "1"
    assert table(tmp_path, CLEAN.replace("sugar", name), leave_out=[name]).names == {"x": ["age"]}


def test_the_label_cannot_be_left_out(tmp_path):
    (tmp_path / "rows.csv").write_text("a,y\n1,0\n2,1\n")
    with pytest.raises(ValueError, match="'y' is the label column"):
        data.read_table(tmp_path / "rows.csv", label="y", leave_out="y")


@pytest.mark.parametrize(
    ("separator", "cells", "values"),
    [
        (",", ["1,200", "950", "12,000"], [1200, 950, 12000]),
        (",", ["950"] * 300 + ["1,000"], [950] * 300 + [1000]),
        (",", ["1,200.50", "0.25", "-1,234,567"], [1200.5, 0.25, -1234567]),
        (",", ["$1,200", "$950", "$3.50"], [1200, 950, 3.5]),
        (",", ["1.200,50", "0,25", "3"], [1200.5, 0.25, 3]),
        (";", ["1.200,50", "0,25", "1.200"], [1200.5, 0.25, 1200]),
        (";", ["1.234.567", "1.200", "7"], [1234567, 1200, 7]),
        (";", ["1\u202f200,5", "1 200", "7"], [1200.5, 1200, 7]),
        (";", ["1'200.5", "1'200", "7"], [1200.5, 1200, 7]),
    ],
)
def test_thousands_may_be_separated_in_features_and_labels(separator, cells, values, tmp_path):
    rows = [f'"{cell}"{separator}"{cell.replace("$", "")}"' for cell in cells]
    (tmp_path / "pay.csv").write_text("\n".join([f"pay{separator}next", *rows]), encoding="utf-8")
    examples = data.read_table(tmp_path / "pay.csv", label="next").examples
    assert examples["x"][:, 0].tolist() == values == examples["y"].tolist()


def test_a_word_in_another_letter_case_is_the_same_word(tmp_path):
    rows = "ward,sex,state,town\nGeneral,M,ill,Rome\ngeneral,F,Ill,ROME\nGeneral,F,ill,Rome\nICU,M,well,Oslo\n"
    first = table(tmp_path, rows)
    assert first.names["x"] == ["ward=General", "ward=ICU", "sex=F", "sex=M"]
    assert (first.classes, first.clients, first.examples["y"].tolist()) == (
        ["ill", "well"],
        ["Oslo", "Rome"],
        [0, 0, 0, 1],
    )
    second = table(tmp_path, "ward,sex\nicu,f\nGENERAL,m\n", label=None, client=None, like=first)
    assert second.examples["x"].tolist() == [[0, 1, 1, 0], [1, 0, 0, 1]]


def test_the_index_that_pandas_stores_is_no_feature(tmp_path):
    assert table(tmp_path, "age,state,__index_level_0__\n3,ill,7\n4,well,2\n", client=None).names == {"x": ["age"]}
