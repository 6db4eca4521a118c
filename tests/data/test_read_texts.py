"""Texts become tokens and labels. The tiny tokenizers have one token a letter."""

import functools
import gzip
import json

import numpy as np
import pandas as pd
import problem
import pytest
from helpers import tiny_models

from jfed import data
from jfed.data._tables import _limits

ROWS = [{"who": "ann", "text": "to be,\nor"}, {"who": "bob", "text": "not"}, {"who": "ann", "text": "12"}]


@functools.cache
def tokenizer(name="gpt2"):
    return data.tokenizer(tiny_models.FOLDER / name)


def shown(rows, name="gpt2"):
    """Tokens as letters; ^ starts a text, $ ends one, and _ is no label."""
    special = {-100: "_", 0: "~", 1: "^", 2: "$"}
    return ["".join(special.get(token) or tokenizer(name).decode([token]) for token in row) for row in rows.tolist()]


def test_a_long_text_becomes_several_examples_that_learn_every_token_once():
    texts = data.read_texts(ROWS, tokenizer(), length=5, client="who")
    assert shown(texts.examples["x"]) == ["to be", ",\nor$", "not$$", "12$$$"]
    assert shown(texts.examples["y"]) == ["o be,", "\nor$_", "ot$__", "2$___"]
    assert texts.owner.tolist() == [0, 0, 1, 0] and texts.clients == ["ann", "bob"]


def test_packing_joins_the_texts_of_each_client():
    texts = data.read_texts(ROWS, tokenizer(), length=6, client="who", pack=True)
    assert shown(texts.examples["y"]) == ["o be,\n", "or$12$", "ot$___"]
    assert texts.owner.tolist() == [0, 0, 1]


@pytest.mark.filterwarnings("ignore:.*is 4, which is not text")
def test_only_answers_are_learned():
    rows = [{"text": "2?", "answer": 4}]
    assert shown(data.read_texts(rows, tokenizer(), length=5, answer="answer").examples["y"]) == ["__4$_"]
    chat = data.read_texts(rows, tokenizer("llama"), length=24, answer="answer").examples
    assert shown(chat["x"]) == ["^user\n2?$\n^assistant\n4$$"]
    assert shown(chat["y"]) == ["_" * 20 + "4$__"]


def test_each_message_of_the_assistant_is_learned_also_from_parquet(tmp_path):
    messages = [{"role": role, "content": str(i)} for i, role in enumerate(["user", "assistant"] * 2)]
    pd.DataFrame({"text": [messages]}).to_parquet(tmp_path / "chat.parquet")
    (y,) = shown(data.read_texts(tmp_path / "chat.parquet", tokenizer("llama"), length=50).examples["y"])
    assert y.replace("_", "") == "1$3$"
    assert shown(np.array([tokenizer("llama").encode(messages[:1])])) == ["^user\n0$\n^assistant\n"]


def test_an_answer_past_the_length_is_left_out_with_a_warning():
    rows = [{"text": "a long question", "answer": "a"}, {"text": "q", "answer": "a"}]
    with pytest.warns(UserWarning, match="1 of 2 texts have nothing to learn"):
        assert len(data.read_texts(rows, tokenizer(), length=4, answer="answer").examples["x"]) == 1


def test_texts_with_a_class_are_cut_before_their_last_special_token():
    rows = [{"text": "abcdefgh", "second": "xy", "label": 10}, {"text": "a", "second": "b", "label": 9.0}]
    texts = data.read_texts(rows, tokenizer("bert"), length=5, label="label")
    assert shown(texts.examples["x"]) == ["^abc$", "^a$~~"]
    assert texts.examples["y"].tolist() == [1, 0] and texts.classes == ["9", "10"]
    pairs = data.read_texts(rows[:1], tokenizer("bert"), length=8, text=["text", "second"], label="label", like=texts)
    assert shown(pairs.examples["x"]["tokens"]) == ["^abc$xy$"] and pairs.examples["y"].tolist() == [1]
    assert pairs.examples["x"]["types"].tolist() == [[0] * 5 + [1] * 3]


def in_a_folder(path):
    for i, row in enumerate(ROWS):
        (path / row["who"]).mkdir(parents=True, exist_ok=True)
        encoding = ["utf-8-sig", "utf-16", "utf-8"][i]
        (path / row["who"] / f"{i}.txt").write_text(row["text"], encoding=encoding, newline="\r\n")
    (path / "README.md").write_text("of two people")
    (path / "ann" / "._0.txt").write_bytes(b"\0\5")


LINES = "".join(json.dumps(row) + "\r\n" for row in ROWS) + "\r\n"
FILES = {
    "texts.parquet": pd.DataFrame(ROWS).to_parquet,
    "texts.csv": lambda path: pd.DataFrame(ROWS).to_csv(path, sep=";", encoding="utf-8-sig"),
    "texts.xlsx": pd.DataFrame(ROWS).to_excel,
    "texts.json": lambda path: path.write_text(json.dumps(ROWS), encoding="utf-16"),
    "texts.jsonl.gz": lambda path: path.write_bytes(gzip.compress(LINES.encode("utf-8-sig"))),
    "folder": in_a_folder,
}


@pytest.mark.parametrize("name", FILES)
def test_files_as_people_save_them_give_the_same_examples(name, tmp_path):
    FILES[name](tmp_path / name)
    found, wanted = (
        data.read_texts(source, tokenizer(), length=6, client="who", pack=True)
        for source in (tmp_path / name, pd.DataFrame(ROWS))
    )
    problem.close(found.examples, wanted.examples, 0)
    assert found.owner.tolist() == wanted.owner.tolist() and found.clients == wanted.clients


@pytest.mark.parametrize(
    ("rows", "name", "options", "words"),
    [
        (ROWS, "gpt2", {"text": "body"}, r"row 1: there is no column 'body' in \['who', 'text'\]"),
        ([*ROWS, {"text": "a"}], "gpt2", {"client": "who"}, "row 4: 'who' is missing"),
        ([], "gpt2", {}, "there are no texts"),
        (ROWS, "roberta", {}, "give label="),
        ([str([{"role": "user", "content": "a"}])], "llama", {}, "a conversation as text"),
        ("one.txt", "gpt2", {}, "name its folder"),
        (ROWS, "bert", {"label": "who", "pack": True}, "pack= applies only to next-token prediction"),
        ([{"text": [{"from": "human"}]}], "llama", {}, "each message needs role and content"),
        ([{"text": [{"role": "user", "content": "a"}]}], "gpt2", {}, "no chat template"),
        ([{"text": [{"role": "user", "content": "a"}]}], "llama", {}, "have an assistant"),
    ],
)
def test_mistakes_name_their_cure(rows, name, options, words):
    with pytest.raises(ValueError, match=words):
        data.read_texts(rows, tokenizer(name), length=8, **options)


def with_template(folder, template):
    for name in ("config.json", "tokenizer.json"):
        (folder / name).write_bytes((tiny_models.FOLDER / "gpt2" / name).read_bytes())
    (folder / "chat_template.jinja").write_text(template)
    return data.tokenizer(folder)


def test_no_question_is_learned_if_a_template_writes_the_last_one_otherwise(tmp_path):
    template = "{% for m in messages %}{{ '!' * (loop.revindex < 3) }}:"
    template += "{% generation %}{{ m.content }}{% endgeneration %}</s>{% endfor %}"
    rows = [{"text": [{"role": role, "content": str(i)} for i, role in enumerate(["user", "assistant"] * 2)]}]
    (y,) = shown(data.read_texts(rows, with_template(tmp_path, template), length=20).examples["y"])
    assert y.replace("_", "") == "1$3$"


def test_minus_a_hundred_is_no_class():
    texts = data.read_texts([{"text": "a", "y": y} for y in (1, -100, 0)], tokenizer("bert"), length=4, label="y")
    assert texts.examples["y"].tolist() == [1, -100, 0] and texts.classes == ["0", "1"]


def test_a_chat_template_cannot_reach_python(tmp_path):
    with pytest.raises(ValueError, match="the chat template failed.*unsafe"):
        with_template(tmp_path, "{{ messages.__class__.__mro__ }}").encode([{"role": "user", "content": "a"}])


@pytest.mark.parametrize("lost", ["cy/1.json", "ann/2.text", "cy.txt.gz", "broken", "ann/loop"])
def test_linked_clients_are_read_and_what_is_left_out_is_named(tmp_path, lost):
    links = {"bob": "../elsewhere", "broken": "nowhere", "ann/loop": ".."}
    for name in ("ann/1.txt", "../elsewhere/1.txt", "bob", lost):
        path = tmp_path / "texts" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if name in links:
            path.symlink_to(links[name])
        else:
            path.write_text("to")
    with pytest.warns(UserWarning, match=f"1 files or links are left out.*{lost}"):
        texts = data.read_texts(tmp_path / "texts", tokenizer(), length=4)
    assert texts.clients == ["ann", "bob"] and texts.owner.tolist() == [0, 1]


def test_whole_labels_that_a_file_writes_with_a_point_are_sorted_as_numbers(tmp_path):
    (tmp_path / "a.csv").write_text("text,y\na,1.0\nb,10.0\nc,2.0\nd,-100.0\n")
    texts = data.read_texts(tmp_path / "a.csv", tokenizer(), length=4, label="y")
    assert texts.examples["y"].tolist() == [0, 2, 1, -100]


def test_splits_that_would_become_clients_are_refused(tmp_path):
    for name in ("trainset.txt", "TestSet.txt"):
        (tmp_path / name).write_text("to")
    with pytest.raises(ValueError, match="'TestSet' would be a client"):
        data.read_texts(tmp_path, tokenizer(), length=4)


def test_a_text_file_past_the_limit_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(_limits._machine, "host_memory", lambda: 64)
    (tmp_path / "ann.txt").write_text("to be")
    with pytest.raises(ValueError, match="ann.txt: it has more than 4 bytes"):
        data.read_texts(tmp_path, tokenizer(), length=4)


@pytest.mark.parametrize("form", ["rows", "jsonl", "columns", "parquet"])
@pytest.mark.parametrize(
    ("asked", "unread"), [("y", "y "), ("y", "\ufeffy"), ("y ", "y"), ("\u00e9", "e\u0301"), ("y", "text\u00a0")]
)
def test_the_column_that_is_asked_for_is_read_beside_one_that_looks_like_it(asked, unread, form, tmp_path):
    rows = [{unread: "a note", "text": "to", asked: y} for y in "uv"]
    source = {"rows": rows, "columns": pd.DataFrame(rows).to_dict("list")}.get(form, tmp_path / f"rows.{form}")
    if form == "jsonl":
        source.write_text("\n".join(map(json.dumps, rows)))
    elif form == "parquet":
        pd.DataFrame(rows).to_parquet(source)
    texts = data.read_texts(source, tokenizer(), length=2, label=asked)
    assert (texts.classes, shown(texts.examples["x"])) == (["u", "v"], ["to", "to"])


def test_two_keys_that_both_only_look_like_the_column_are_refused():
    with pytest.raises(ValueError, match="'y' names two columns"):
        data.read_texts([{"text": "to", "y ": "u", " y": "v"}], tokenizer(), length=2, label="y")
