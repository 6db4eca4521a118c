"""The shapes and labels of well-known data sets give the examples of their plain equivalents."""

import dataclasses
import datetime
import functools
import json

import numpy as np
import pandas as pd
import pytest
from helpers import tiny_models

from jfed import data

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

ASK, SAY = {"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}
SYSTEM = {"role": "system", "content": "s"}


@functools.cache
def tokenizer(name):
    return data.tokenizer(tiny_models.FOLDER / name)


def tokens(source, name="llama", **options):
    examples = data.read_texts(source, tokenizer(name), length=64, **options).examples
    return examples["x"].tolist(), examples["y"].tolist()


def labelled(labels, of_model=(), **options):
    source = [{"text": "a", "y": y} for y in labels] if isinstance(labels, list) else labels
    bert = dataclasses.replace(tokenizer("bert"), classes=of_model)
    return data.read_texts(source, bert, length=4, label="y", **options)


@pytest.mark.parametrize("suffix", ["jsonl", "json", "parquet"])
@pytest.mark.parametrize(
    ("row", "options"),
    [
        ({"text": [{"from": "human", "value": "a"}, {"from": "gpt", "value": "b"}]}, {}),
        ({"text": [one | {"content": [{"type": "text", "text": one["content"]}]} for one in (ASK, SAY)]}, {}),
        ({"text": [ASK], "completion": [SAY]}, {"answer": "completion"}),
        ({"text": "a", "completion": "b"}, {"answer": "completion"}),
        ({"text": "a", "chosen": [ASK, SAY]}, {"answer": "chosen"}),
    ],
)
def test_each_way_to_write_a_conversation_gives_the_same_tokens(row, options, suffix, tmp_path):
    path = tmp_path / f"a.{suffix}"
    if suffix == "parquet":
        pd.DataFrame([row]).to_parquet(path)
    else:
        path.write_text(json.dumps(row))
    assert tokens(path, **options) == tokens([[ASK, SAY]])


def test_a_context_joins_the_instruction_and_is_not_lost_in_silence():
    rows = [{"instruction": "a", "input": context, "output": "b"} for context in ("", None, "c")]
    wanted = tokens([[ASK, SAY], [ASK, SAY], [ASK | {"content": "a\n\nc"}, SAY]])
    assert tokens(rows, text=("instruction", "input"), answer="output") == wanted
    with pytest.warns(UserWarning, match="'input' is not included in the prompts"):
        without = tokens(rows, text="instruction", answer="output")
    assert without == tokens(rows, text=["instruction"], answer="output") != wanted


def test_a_system_prompt_comes_first():
    rows = [{"text": "a", "out": "b", "system": "s"}]
    assert tokens(rows, answer="out", system="system") == tokens([[SYSTEM, ASK, SAY]])
    joined = tokens([{"text": "s\n\na", "out": "b"}], "gpt2", answer="out")
    assert tokens(rows, "gpt2", answer="out", system="system") == joined


def test_tools_and_their_calls_reach_the_template_in_one_form(tmp_path, monkeypatch):
    def passed(source):
        seen = []

        def record(tokenizer, text, answer, *, tools, limit):
            seen.append(json.dumps([text, tools], sort_keys=True))
            return np.ones((2, 2), np.int32)

        monkeypatch.setattr("jfed.data.texts.learned_tokens", record)
        tokens(source)
        return seen[0]

    def row(arguments, content):
        call = {"type": "function", "function": {"name": "f", "arguments": arguments}}
        messages = [ASK, SAY | {"content": content, "tool_calls": [call]}, {"role": "tool", "content": "4"}]
        return {"text": messages, "tools": [{"type": "function", "function": {"name": "f"}}]}

    wanted = json.dumps(list(row({"n": 3}, "").values()), sort_keys=True)
    assert passed([row('{"n": 3}', None)]) == wanted
    pd.DataFrame([row({"n": 3}, None), row({"m": 1}, None)]).to_parquet(tmp_path / "a.parquet")
    assert passed(tmp_path / "a.parquet") == wanted
    turns = {"human": "a", "function_call": '{"name": "f", "arguments": {"n": 3}}', "observation": "4"}
    messages = [{"from": speaker, "value": value} for speaker, value in turns.items()]
    assert passed([{"text": messages, "tools": '[{"name": "f"}]'}]) == wanted


def test_a_row_is_cut_or_divided_whatever_the_first_row_is():
    rows = ["a" * 100, [ASK, SAY | {"content": "b" * 200}]]
    assert len(tokens(rows)[0]) == len(tokens(rows[::-1])[0]) == 3


@pytest.mark.parametrize(
    ("cell", "message"),
    [
        ({"en": "a"}, r"is not text, but an object with the keys \['en'\]"),
        (["a", "b"], "is neither text nor a conversation"),
        (datetime.datetime(2024, 3, 1), "is not text, but the datetime 2024-03-01"),
        (b"\xff", "has bytes that are not UTF-8"),
        ([ASK | {"content": [{"type": "image_url"}]}], "has content of the type 'image_url'"),
        ([SAY | {"function_call": "{"}], "has tool calls in broken JSON"),
        (json.dumps([{"value": "a", "from": "gpt"}], indent=1), "is a conversation as text"),
        (json.loads("[" * 102 + "]" * 102), "is nested more than 100 levels"),
    ],
)
@pytest.mark.parametrize("column", ["text", "out"])
def test_a_cell_that_is_no_text_is_refused_with_its_row(cell, message, column):
    row = {"text": "a", "out": "b"}
    with pytest.raises(ValueError, match=f"row 2: '{column}' {message}"):
        tokens([row, row | {column: cell}], answer="out")


def test_bytes_and_half_characters_are_decoded_and_a_number_gets_a_warning():
    assert tokens([b"ab", "a\ud83d"]) == tokens(["ab", "a\ufffd"])
    with pytest.warns(UserWarning, match="row 2: 'text' is 0.5, which is not text"):
        tokens(["a", 0.5])


@pytest.mark.parametrize(("cell", "text"), [(4, "4"), (True, "True"), (datetime.date(2024, 3, 1), "2024-03-01")])
def test_an_answer_that_is_no_text_gets_a_warning(cell, text):
    with pytest.warns(UserWarning, match="row 1: 'out' is .*, which is not text"):
        assert tokens([{"text": "a", "out": cell}], answer="out") == tokens([[ASK, SAY | {"content": text}]])


def test_rows_with_empty_answers_are_counted_and_left_out_with_their_clients():
    rows = [{"text": "a", "out": out, "who": i} for i, out in enumerate(["b", "", None, "c"])]
    with pytest.warns(UserWarning, match=r"row 2: 'out' is missing \(the first of 2 such rows"):
        texts = data.read_texts(rows, tokenizer("gpt2"), length=8, answer="out", client="who")
    assert (texts.owner.tolist(), texts.clients) == ([0, 1], ["0", "3"])


def test_a_file_may_have_one_text_a_line(tmp_path):
    (tmp_path / "a.txt").write_text('"a, b"\n\nc\td\n"e\n')
    assert tokens(tmp_path / "a.txt", column_names=["text"]) == tokens(['"a, b"', "c\td", '"e'])


@pytest.mark.parametrize(
    ("labels", "options", "y", "classes"),
    [
        (["b ", "a", " b"], {}, [1, 0, 1], ["a", "b"]),
        (["10.0", 9, 10], {}, [1, 0, 1], ["9", "10"]),
        ([-1, 0, 1], {}, [0, 1, 2], ["-1", "0", "1"]),
        ([-1, 0, 1], {"missing": -1}, [-100, 0, 1], ["0", "1"]),
        (["n/a", "a", None], {"missing": ["N/A", ""]}, [-100, 0, -100], ["a"]),
        (["a", "A", "c"], {"classes": ["c", "b", "a"]}, [2, 2, 0], ["c", "b", "a"]),
        ([2, 0], {"classes": ["c", "b", "a"]}, [2, 0], ["c", "b", "a"]),
        ([0.5, 1.0], {"classes": [1, 0.5]}, [1, 0], ["1", "0.5"]),
        (["neg"], {"of_model": ("POS", "NEG")}, [1], ["POS", "NEG"]),
        ([0, 2], {"of_model": ("c", "b", "a")}, [0, 2], ["0", "1", "2"]),
        ([*range(150), "0.25"], {}, [[i] for i in range(150)] + [[0.25]], []),
        ([3, "?", 5], {"classes": 1, "missing": "?"}, [[3], [5]], []),
        (["0,5", 1.5], {"decimal": ","}, [[0.5], [1.5]], []),
    ],
)
def test_labels_become_classes_or_scores(labels, options, y, classes):
    texts = labelled(labels, **options)
    assert (texts.examples["y"].tolist(), texts.classes, len(texts.examples["x"])) == (y, classes, len(y))
    assert texts.examples["y"].dtype == (np.int32 if classes else np.float32)


@pytest.mark.parametrize(
    ("labels", "for_scores"),
    [(["1.5", "2.5"] * 10, {"classes": 1}), (["1,5", "2,5"], {"decimal": ","})],
)
def test_a_few_repeated_fractions_and_numbers_with_commas_need_a_declaration(labels, for_scores):
    with pytest.raises(ValueError, match=f"may be classes or .* Give {min(for_scores)}="):
        labelled(labels)
    assert labelled(labels, **for_scores).examples["y"][:2].tolist() == [[1.5], [2.5]]


@pytest.mark.parametrize("names", [[f"{250 + i}.{i % 9 + 1}" for i in range(13)], ["1.1", "1.2", "2.1", "other"]])
def test_decimal_codes_that_recur_need_a_declaration_and_a_scale_does_not(names):
    with pytest.raises(ValueError, match="classes="):
        labelled(names * 10)
    assert labelled(names * 10, classes=names).classes == names
    assert labelled([str(150 + i / 2) for i in range(20)] * 10).classes == []


def test_a_file_beside_the_folders_of_classes_is_refused(tmp_path):
    (tmp_path / "ham").mkdir()
    for name in ("ham/1.txt", "eggs.txt"):
        (tmp_path / name).write_text("a")
    with pytest.raises(ValueError, match="may be a class or a stray file"):
        labelled(tmp_path)


def test_a_test_part_has_the_kind_of_labels_of_the_first():
    assert labelled([2, 3], like=labelled([0.5])).examples["y"].tolist() == [[2], [3]]
    with pytest.warns(UserWarning, match="counts as no label"):
        assert labelled(["B", -1], like=labelled(["a", "b"])).examples["y"].tolist() == [1, -100]
    with pytest.raises(ValueError, match="row 1: 'y' is 0, but the training texts have no class"):
        labelled([0], like=labelled(["a", "b"]))


@pytest.mark.parametrize(
    ("labels", "of_model", "message"),
    [
        (["aa", "Aa"], (), "both 'Aa' and 'aa'"),
        (["85%", "20%"], (), "like '20%', which look like amounts or dates but are not plain numbers"),
        (["a", "b", "-"], (), "has '-'"),
        ([0, 1, 2, -1], (), "has '-1'"),
        ([0, 1, "one"], (), "row 3: 'y' is 'one', although the other labels are mostly numbers"),
        (["pos", "neg"], ("good", "bad"), "the model's classes .* lack 'neg'"),
    ],
)
def test_a_doubtful_class_is_refused_until_the_classes_are_listed(labels, of_model, message):
    with pytest.raises(ValueError, match=message):
        labelled(labels, of_model)
    assert labelled(labels, of_model, classes=labels).examples["y"].tolist() == list(range(len(labels)))


@pytest.mark.parametrize("label", [None, [1, 2], (1, 2), {"a": 1}, "high", float("inf")])
def test_a_label_that_is_no_single_value_or_no_score_is_refused(label):
    with pytest.raises(ValueError, match="row 3: 'y' is"):
        labelled([0.5, 1.5, label])


def test_an_error_names_the_line_of_the_file(tmp_path):
    (tmp_path / "a.txt").write_text('Survey\n\ntext\ty\n"a\nb"\t1\n\nc\t\n', encoding="utf-16")
    with pytest.raises(ValueError, match="line 7: 'y' is missing"):
        labelled(tmp_path / "a.txt")


def test_the_classes_of_a_data_set_get_the_numbers_of_the_model(tmp_path):
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    info = {"info": {"features": {"y": {"_type": "ClassLabel", "names": ["yes", "maybe", "no"]}}}}
    path = tmp_path / "a.parquet"
    table = arrow.table({"text": ["a"] * 3, "y": [0, 2, -1]}, metadata={"huggingface": json.dumps(info)})
    parquet.write_table(table, path)
    assert labelled(path).examples["y"].tolist() == [0, 2, -100]
    assert labelled(path, ("NO", "MAYBE", "YES")).examples["y"].tolist() == [2, 0, -100]


def test_the_folders_of_imdb_have_two_classes(tmp_path):
    for name in ("train/pos/1", "train/neg/1", "train/unsup/1", "train/urls_pos", "test/pos/1"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / f"{name}.txt").write_text("a")
    with pytest.warns(UserWarning, match=r"\['unsup', 'urls_pos.txt'\]"):
        assert labelled(tmp_path / "train").classes == ["neg", "pos"]
    assert labelled(tmp_path / "train", classes=["pos", "neg"]).examples["y"].tolist() == [1, 0]
    with pytest.raises(ValueError, match="are splits, not classes"):
        labelled(tmp_path)


@pytest.mark.parametrize("names", [["1.0", "10.0", "2.0"], ["2E1", "3A1", "4B2"], ["250.0", "401.9", "V45.8"]])
def test_classes_that_look_like_numbers_keep_their_spelling(names):
    train = labelled(names)
    assert (train.classes, train.examples["y"].tolist()) == (names, [0, 1, 2])
    assert labelled(names[::-1], like=train).examples["y"].tolist() == [2, 1, 0]


def test_the_entries_of_a_folder_are_classes_though_they_have_fractions(tmp_path):
    for name in ("1.1", "1.2"):
        (tmp_path / f"{name}.txt").write_text("a")
    assert labelled(tmp_path).classes == ["1.1", "1.2"]


def test_json_with_a_role_but_no_content_is_a_text():
    answer = '[{"name": "Al", "role": "user"}]'
    assert tokens([{"text": "a", "json": answer}], answer="json") == tokens([[ASK, SAY | {"content": answer}]])


def test_a_column_with_only_the_names_of_tools_is_not_read():
    assert tokens([{"text": [ASK, SAY], "tools": ["search"]}]) == tokens([[ASK, SAY]])


def test_sections_that_are_the_same_score_are_refused():
    with pytest.raises(ValueError, match="both 1.1 and 1.10"):
        labelled(["1.1", "1.2", "1.10"])


def test_messages_of_the_type_json_in_parquet_are_decoded(tmp_path):
    arrow, parquet = pytest.importorskip("pyarrow", "19"), pytest.importorskip("pyarrow.parquet")
    messages = [{"role": "user", "content": "who"}, {"role": "assistant", "content": "me"}]
    column = arrow.ListArray.from_arrays([0, 2], arrow.array(map(json.dumps, messages), arrow.json_()))
    parquet.write_table(arrow.table({"text": column}), tmp_path / "a.parquet")
    tokenizer, sources = data.tokenizer(tiny_models.FOLDER / "llama"), (tmp_path / "a.parquet", [{"text": messages}])
    found, wanted = (data.read_texts(source, tokenizer, length=32).examples["y"].tolist() for source in sources)
    assert found == wanted


def test_classes_in_another_order_than_the_pretrained_heads_are_refused():
    tokenizer = dataclasses.replace(data.tokenizer(tiny_models.FOLDER / "bert"), classes=("B", "A"))
    with pytest.raises(ValueError, match="the pretrained head has the order"):
        data.read_texts([{"text": "a", "y": "a"}], tokenizer, length=4, label="y", classes=["a", "b"])


def test_a_file_called_license_may_be_a_class(tmp_path):
    for name in ("billing", "license"):
        (tmp_path / f"{name}.txt").write_text("a")
    with pytest.raises(ValueError, match="license.txt: it may be a text"):
        labelled(tmp_path)
    assert labelled(tmp_path, classes=["license", "billing"]).examples["y"].tolist() == [1, 0]


def test_broken_tools_are_refused():
    rows = [{"text": [ASK, SAY], "tools": "{broken"}]
    with pytest.raises(ValueError, match="row 1: the column 'tools' of tools"):
        tokens(rows)
    with pytest.raises(ValueError, match="broken JSON"):
        tokens(rows, tools="tools")


def test_labels_in_another_letter_case_are_one_class():
    train = labelled(["good", "Good", "bad", "good"])
    assert (train.classes, train.examples["y"].tolist()) == (["bad", "good"], [1, 1, 0, 1])
