"""A corpus has the tokens of its file, or those that the library tokenizers gives for each whole document."""

import dataclasses
import gzip
import io
import json
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pandas as pd
import pytest
from helpers import tiny_models

from jfed import data, messages
from jfed.data._corpus import _documents, _encoders, _store, _token_files, holds_tokens, read, validation_file

TEXT = "to be, or not to be:\n\nthat is the café\n"
ROWS = [{"text": f"the café {i}\nis open", "who": "bca"[i % 3]} for i in range(40)]
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)
TOKENS = np.random.default_rng(0).integers(0, 50257, 2000)


@pytest.fixture(autouse=True)
def cache(tmp_path_factory, monkeypatch):
    folder = tmp_path_factory.mktemp("cache")
    monkeypatch.setenv("JFED_CACHE", str(folder))
    monkeypatch.setenv("JFED_CACHE_MB", "10")
    return folder


@pytest.fixture
def large(monkeypatch):
    monkeypatch.setattr(_token_files, "SMALL", 10)


@pytest.fixture
def save(tmp_path):
    def write(name, content):
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else bytes(content))
        return tmp_path / name

    return write


def npy(array):
    file = io.BytesIO()
    np.save(file, array)
    return file.getvalue()


def with_header(magic, version, dtype):
    return bytes(np.array([magic, version, len(TOKENS)] + [0] * 253, "<i4")) + bytes(TOKENS.astype(dtype))


def tokenizer_with_merges(folder, style):
    """The tiny tokenizer with merges, also across spaces; Llama's style adds a start token and a prefix space."""
    folder = tiny_models.copied(folder, "gpt2")
    stored = json.loads((folder / "tokenizer.json").read_text())
    blank, newline = "▁\n" if style == "llama" else "ĠĊ"
    merges = [["a", blank], [blank, "b"], ["a", "a"], ["a", "b"], [blank, blank], [newline, newline]]
    words = [token["content"] for token in stored["added_tokens"]] + [*"ab,", blank, newline, *map("".join, merges)]
    model = {"type": "BPE", "vocab": {word: i for i, word in enumerate(words)}, "merges": merges}
    steps = {"pre_tokenizer": {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True}}
    if style == "llama":
        single = [{"SpecialToken": {"id": "<s>", "type_id": 0}}, {"Sequence": {"id": "A", "type_id": 0}}]
        steps["pre_tokenizer"] = {"type": "Metaspace", "replacement": blank, "prepend_scheme": "first", "split": False}
        steps["post_processor"] = {
            "type": "TemplateProcessing",
            "single": single,
            "pair": [*single, {"Sequence": {"id": "B", "type_id": 0}}],
            "special_tokens": {"<s>": {"id": "<s>", "ids": [1], "tokens": ["<s>"]}},
        }
    else:
        for code in [*range(33, 127), *range(161, 173), *range(174, 324)]:  # the signs of all bytes
            model["vocab"].setdefault(chr(code), len(model["vocab"]))
    tiny_models.update(folder / "tokenizer.json", model=model, **steps)
    return dataclasses.replace(data.tokenizer(folder), embedded=None)


def test_all_formats_of_tokens_give_one_corpus(save):
    corpora = [
        read(save("train.bin", TOKENS.astype("<u2")).parent),
        read(save("a.bin", TOKENS.astype("<i4")), token_dtype="int32"),
        read(save("b.bin", with_header(20240520, 1, "<u2"))),
        read(save("c.bin", with_header(20240801, 7, "<u4"))),
        read(save("d.npy", npy(TOKENS.astype(">i8")))),
    ]
    for corpus in corpora:
        assert corpus.tokens.tolist() == TOKENS.tolist()
        assert corpus.tokens.dtype.isnative
        assert corpus.bounds.tolist() == [0, len(TOKENS)]
        assert corpus[2:7] == ((), TOKENS.max() + 1, TOKENS.max(), corpora[0].checksum, "")


def test_the_files_of_nanogpt_are_recognised(save, tmp_path):
    assert not holds_tokens(tmp_path)
    assert not holds_tokens(save("a.npy", npy(np.ones(3))))
    train = save("train.bin", b"")
    assert validation_file(train) is None
    val = save("val.bin", b"")
    assert [validation_file(path) for path in (tmp_path, train, val)] == [val, val, None]


@pytest.mark.parametrize(
    ("written", "declared", "size"),
    [
        ("uint32", None, 65),
        ("uint32", None, 128256),
        ("int64", None, 128256),
        ("uint8", None, 65),
        ("uint16", "uint32", 65),
        ("uint16", "int32", 50257),
        ("uint32", "int64", 50257),
    ],
)
def test_another_width_is_refused_with_a_fix_that_works(save, written, declared, size):
    tokens = (3 * TOKENS % size).astype(written)
    with pytest.raises(ValueError, match=f"; give token_dtype={written}"):
        read(save("a.bin", tokens), token_dtype=declared)
    assert read(save("a.bin", tokens), token_dtype=written).tokens.tolist() == tokens.tolist()


def test_a_declared_type_overrides_the_heuristic(save):
    assert len(read(save("a.bin", TOKENS.astype("<u4")), token_dtype="uint16").tokens) == 2 * len(TOKENS)


REFUSALS = {
    "no tokens": ("a.bin", b"", {}),
    "not a whole number": ("a.bin", b"\1\0\2", {}),
    "holds text": ("a.bin", TEXT * 10, {}),
    "torch.save": ("a.bin", b"PK\3\4\0\0", {}),
    "ZIP archive": ("a.bin", b"PK\3\4", {"token_dtype": "uint32"}),
    "announces 2000": ("a.bin", with_header(20240520, 1, "<u2")[:-2], {}),
    "negative token -100": ("a.npy", npy([1, -100]), {}),
    "one axis": ("a.npy", npy([[1]]), {}),
    "cut short": ("a.npy", npy(TOKENS)[:-8], {}),
    "vocabulary of 256": ("a.npy", npy([256]), {"tokenizer": "bytes"}),
    "git lfs pull": ("a.parquet", "version https://git-lfs.github.com/spec/v1\n", {}),
    "damaged": ("a.parquet", "PAR1 and no more", {}),
    "no text": ("a.txt", " \n", {}),
    "no column 'who'": ("a.txt", TEXT, {"client": "who"}),
    "line 3: byte 0xe9": ("a.txt", TEXT.encode("cp1252"), {}),
    "line 4: it has NUL": ("a.txt", TEXT + "\0", {}),
    "line 40: this is not JSON": ("a.jsonl", LINES[:-5], {}),
    "line 41: 'text' is 7": ("a.jsonl", LINES + '{"text": 7}', {}),
    "line 41: 'who' is None": ("a.jsonl", LINES + '{"text": "a"}', {"client": "who"}),
    "line 1: there is no column 'body'": ("a.jsonl", LINES, {"text": "body"}),
}


@pytest.mark.parametrize("cause", REFUSALS)
def test_a_refusal_names_file_cause_and_fix_in_one_line(save, cause):
    name, content, options = REFUSALS[cause]
    with pytest.raises(ValueError, match=rf"^.*{name}(?=.*[.;] \w).*{re.escape(cause)}.*\.$"):
        read(save(name, content), **options)


def test_a_scan_is_remembered_until_the_file_changes(save, large, monkeypatch):
    path = save("a.bin", TOKENS.astype("<u2"))
    checksum = read(path).checksum
    with monkeypatch.context() as patch:
        patch.delattr(_token_files, "scan")
        assert isinstance(read(path).tokens, np.memmap)
    os.utime(save("a.bin", TOKENS[::-1].astype("<u2")), (1, 1))
    assert read(path).checksum != checksum


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_characters_are_sorted_however_the_file_is_saved(save, monkeypatch, cache, encoding, line_end):
    monkeypatch.setattr(_documents, "BLOCK", 3)
    options = {"encoding": encoding} if encoding == "cp1252" else {}
    corpus = read(save("a.txt", TEXT.replace("\n", line_end).encode(encoding)), **options)
    assert list(corpus.characters) == sorted(set(TEXT))
    assert "".join(corpus.characters[token] for token in corpus.tokens) == TEXT
    lines = save("a.jsonl", LINES.replace("\n", 2 * line_end).encode(encoding))
    assert read(lines, **options).checksum == read(ROWS).checksum
    assert not list(cache.iterdir())


def test_like_gives_the_characters_of_the_training_set(save):
    train = read(["abc"])
    assert read(["cb"], like=train).tokens.tolist() == [3, 2, 0]
    with pytest.raises(ValueError, match="line 2: the character 'x'"):
        read(save("a.txt", "a\nx"), like=train)


@pytest.mark.parametrize("small", [10, 10_000])
def test_all_tables_group_clients_in_order_of_appearance(save, tmp_path, monkeypatch, small):
    monkeypatch.setattr(_token_files, "SMALL", small)
    frame = pd.DataFrame(ROWS)
    (tmp_path / "shards").mkdir()
    shards = [save("shards/0.parquet", frame[:7].to_parquet()), save("shards/1.parquet", frame[7:].to_parquet())]
    files = [save("a.json.gz", gzip.compress(LINES.encode())), save("a.csv", frame.to_csv(index=False))]
    wanted = ["".join(row["text"] + "\n" for row in ROWS if row["who"] == who) for who in "bca"]
    for source in (ROWS, shards, tmp_path / "shards", save("a.json", frame.to_json()), *files):
        corpus = read(source, tokenizer="bytes", client="who")
        assert (corpus.clients, corpus.vocabulary) == (("b", "c", "a"), 256)
        assert [bytes(own).decode() for own in np.split(corpus.tokens, corpus.bounds[1:-1])] == wanted


def test_the_checksum_covers_the_bounds():
    assert read(ROWS[:2]).checksum != read(ROWS[:2], client="who").checksum


def test_each_document_has_one_start_and_one_end(tmp_path):
    tokenizer = tokenizer_with_merges(tmp_path, "llama")
    wanted = [*tokenizer.inner.encode(" b").ids, tokenizer.end]
    assert wanted[0] == 1
    assert read([" b", "<s> b", " b</s>"], tokenizer=tokenizer).tokens.tolist() == 3 * wanted
    with pytest.raises(ValueError, match="outside the model's vocabulary of 4"):
        read([" b"], tokenizer=dataclasses.replace(tokenizer, embedded=4))


@pytest.mark.parametrize("style", ["gpt2", "llama"])
@pytest.mark.parametrize("words", [[*"aab,  \n", "</s>"], [*"aab,"], ["a"]])
def test_blocks_give_the_tokens_of_the_whole_text(save, tmp_path, monkeypatch, style, words):
    monkeypatch.setattr(_documents, "BLOCK", 601)
    monkeypatch.setattr(_encoders, "_BATCH", 3000)
    tokenizer = tokenizer_with_merges(tmp_path, style)
    text = "".join(np.random.default_rng(0).choice(words, 20_000)) + "a"
    corpus = read(save("a.txt", text), tokenizer=tokenizer)
    np.testing.assert_array_equal(corpus.tokens, [*tokenizer.inner.encode(text).ids, tokenizer.end])


def test_the_cache_is_keyed_by_content_and_tokenizer(save, tmp_path, large, cache):
    for style in ("gpt2", "llama"):
        tokenizer = tokenizer_with_merges(tmp_path / style, style)
        for name, text in {"a.txt": "ab " * 9, "copy.txt": "ab " * 9, "b.txt": "ba " * 9}.items():
            assert read(save(name, text), tokenizer=tokenizer).tokens[:-1].tolist() == tokenizer.inner.encode(text).ids
    assert len(list(cache.glob("corpora/*.bin"))) == 4


def test_a_cached_corpus_still_warns_of_missing_texts(save, large, monkeypatch):
    path, checksum = save("a.jsonl", LINES + '{"text": null}'), read(ROWS).checksum
    for _ in range(2):
        with pytest.warns(messages.DoubtfulData, match="line 41: 'text' is missing"):
            assert read(path).checksum == checksum
        monkeypatch.setattr(_store, "_build", None)


def test_concurrent_readers_repair_a_damaged_entry_and_remove_drafts(large, cache):
    checksum = read(ROWS).checksum
    [path] = cache.glob("corpora/*.bin")
    path.write_bytes(path.read_bytes()[:-2])
    path.with_name(_store._draft_prefix(path) + "killed").touch()
    with ThreadPoolExecutor(3) as pool:
        assert {corpus.checksum for corpus in pool.map(read, [ROWS] * 3)} == {checksum}
    assert not list(cache.glob("corpora/*draft*"))


def test_importing_needs_no_optional_library():
    code = "import sys, jfed.data._corpus; assert not {'pandas', 'pyarrow', 'tokenizers'} & {*sys.modules}"
    subprocess.run([sys.executable, "-c", code], check=True)
