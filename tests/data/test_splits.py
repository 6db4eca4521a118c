"""A corpus in shards, with splits that their names tell, reads as the one file that they make together."""

import dataclasses
import json
import pickle
from pathlib import Path

import numpy as np
import pytest
from helpers import tiny_models
from helpers.cases import cases

from jfed import data, messages, run
from jfed.__main__ import main
from jfed.data import _corpus, _splits
from jfed.data._corpus import _token_shards
from jfed.experiment._workloads.text import reading

TOKENS = np.random.default_rng(0).integers(0, 300, 400).astype(np.uint16)
OPTIONS = {"length": 6, "rounds": 2, "seeds": 1, "local_steps": 2, "batch_size": 4, "model": "char_gru:4,8"}


def write(path, tokens):
    """As llm.c writes the tokens of GPT-2."""
    header = np.zeros(256, np.int32)
    header[:3] = 20240520, 1, len(tokens)
    Path(path).write_bytes(header.tobytes() + np.asarray(tokens, np.uint16).tobytes())


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("web").mkdir()
    for number, part in enumerate(np.split(TOKENS[:330], [100, 103, 250]), 1):
        write(f"web/web_train_{number:06d}.bin", part)
    write("web/web_val_000000.bin", TOKENS[330:])
    write("whole.bin", TOKENS[:330])


@pytest.fixture
def large(monkeypatch):
    monkeypatch.setattr(_token_shards, "_IN_MEMORY", 0)
    monkeypatch.setattr(reading, "_IN_MEMORY", 0)


def losses(method, train, test=None, out="run", **values):
    own = {"num_clients": 3} if method == "fedavg" else {"devices": 2}
    curves = run.compare([method], train=train, test=test, out=out, **OPTIONS | own | values)[method]
    return curves["train_loss"].tolist(), curves["loss"].tolist()


SOURCES = {
    "folder": ("web", None),
    "pattern": ("web/*_train_*.bin", "web/*val*.bin"),
    "list": ([f"web/web_train_{number:06d}.bin" for number in range(1, 5)], [Path("web/web_val_000000.bin")]),
}


@pytest.mark.parametrize(
    ("method", "source"),
    cases(("ring", "folder"), further=[("ring", "pattern"), ("ring", "list"), ("fedavg", "folder")]),
)
def test_shards_train_as_the_file_that_they_make_together(method, source, large):
    assert losses(method, *SOURCES[source]) == losses(method, "whole.bin", "web/web_val_000000.bin", "whole")


def test_a_window_runs_on_over_the_ends_of_shards(large):
    corpus, starts = _corpus.read(list(_corpus.splits_of("web").train)), np.arange(324)
    assert corpus.tokens.windows(starts, 7).tolist() == [TOKENS[start : start + 7].tolist() for start in starts]


@pytest.mark.parametrize(
    ("names", "splits"),
    [
        ("c4-train.00000 c4-train.00001 c4-validation.00000", ([0, 1], [2], [], [])),
        ("train/0 test/0 dev/0 notes", ([0], [2], [1], [3])),
        ("test/wiki_train test/wiki_valid", ([0], [1], [], [])),
        ("the_train the_test emma ulysses", ([0, 1, 2, 3], (), (), ())),
        ("contest trainers test_pilot", ([0, 1, 2], (), (), ())),
    ],
)
def test_the_words_of_paths_tell_the_splits_of_a_folder(names, splits):
    files = [Path("val", f"{name}.txt") for name in names.split()]
    found = _splits.by_names(Path("val"), files)
    assert [[files.index(file) for file in own] for own in found] == list(map(list, splits))


def test_a_pattern_counts_in_the_order_of_numbers_and_a_list_may_have_any_names():
    names = ["part_2.txt", "part_10.txt", "a,b [1].txt"]
    for name in names:
        Path(name).write_text("x")
    assert list(map(str, _splits.paths_of("part_*.txt"))) == names[:2]
    assert list(map(str, _splits.paths_of(_splits.as_text(names[::-1])))) == names[::-1]


@pytest.mark.parametrize(
    ("names", "absent"),
    [
        ("a_001 a_003", "a_002"),
        ("a-00000-of-00003 a-00001-of-00003", "a-00002-of-00003"),
        ("a-00001-of-00003 a-00003-of-00003", "a-00002-of-00003"),
        ("a-00001-of-00002 a-00002-of-00002", None),
        ("val_000 train_001 train_002", None),
        ("news_2019 news_2021", None),
    ],
)
def test_a_gap_in_the_numbers_of_shards_is_found(names, absent):
    assert _splits.missing(list(map(Path, names.split()))) == absent


FAULTS = {
    "missing": (Path.unlink, "this shard is missing"),
    "empty": (lambda path: path.write_bytes(b""), "it has no tokens"),
    "cut short": (lambda path: path.write_bytes(path.read_bytes()[:-2]), "its header announces"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_shard_that_cannot_be_read_is_named(fault):
    FAULTS[fault][0](Path("web/web_train_000003.bin"))
    with pytest.raises(ValueError, match=f"web_train_000003.bin: {FAULTS[fault][1]}"):
        losses("ring", "web")


def test_a_large_corpus_is_checked_at_the_ends_of_its_shards_and_then_as_it_is_read(large, monkeypatch):
    monkeypatch.setattr(_token_shards, "_SCANNED", 0)
    monkeypatch.setattr(_token_shards, "_END", 5)
    shards = list(_corpus.splits_of("web").train)
    before = _corpus.read(shards)
    write(shards[2], np.where(np.arange(147) == 70, 60_000, TOKENS[103:250]))
    corpus = _corpus.read(shards)
    assert corpus.vocabulary == 50257 and corpus.checksum == before.checksum
    with pytest.raises(ValueError, match="web_train_000003.bin: .* outside the vocabulary of 50257"):
        corpus.tokens.windows(np.array([170]), 7)
    write(shards[2], TOKENS[104:251])
    assert _corpus.read(shards).checksum != before.checksum


def test_shards_are_not_taken_for_settings_or_splits_for_one_corpus_in_silence():
    with pytest.raises(ValueError, match=r"'web/web_train_\*.bin' in quotation marks"):
        reading.refuse_shards(sorted(Path("web").iterdir()))
    with pytest.raises(ValueError, match="would be mixed in one corpus"):
        _corpus.splits_of("web/*.bin")
    with messages.collected() as doubts:
        reading.refuse_shards(["plays.txt", "novels.txt"])
    assert not doubts


@pytest.mark.parametrize("told_by", ["header", "meta.pkl"])
def test_tokens_of_another_vocabulary_are_refused_where_a_file_tells(told_by):
    tokenizer = data.tokenizer(tiny_models.FOLDER / "gpt2")
    if told_by == "header":
        write("train.bin", [5, 50256, 7])
        tokenizer = dataclasses.replace(tokenizer, embedded=128_256)
    else:
        np.arange(9, dtype=np.uint16).tofile("train.bin")
        Path("meta.pkl").write_bytes(pickle.dumps({"vocab_size": 9, "itos": dict(enumerate("abcdefghi"))}))
    with pytest.raises(ValueError, match=f"its tokens have a vocabulary of (50,257|9) .*{told_by}"):
        _corpus.read(Path("train.bin"), tokenizer=tokenizer)


def test_a_family_has_the_vocabulary_that_the_header_names():
    result = run.compare(
        ["single"], train="web", out="run", devices=1, **OPTIONS | {"model": "gpt2:width=4,layers=1,heads=1"}
    )
    assert json.loads(Path("run/single/model/config.json").read_text())["vocab_size"] == 50257 and result.finished


@pytest.mark.parametrize(("separator", "text"), [(None, "a b\nc\n"), ("", "a bc\n"), ("|", "a b||c\n")])
def test_rows_are_documents_or_joined_to_one_text(separator, text):
    corpus = _corpus.read([{"text": row} for row in ("a b", "", "c\n")], tokenizer="bytes", separator=separator)
    assert bytes(corpus.tokens.tolist()).decode() == text


def test_a_text_between_rows_is_given_on_the_command_line_and_characters_come_from_all_splits():
    Path("lines").mkdir()
    for split, row in (("train", "a b"), ("test", "a c")):
        Path(f"lines/{split}.jsonl").write_text(f'{{"text": "{row}"}}\n' * 40)
    words = "--methods single --devices 1 --data lines --tokenizer characters --length 6 --rounds 1 --seeds 1 --out run"
    assert not main(["compare", *words.split(), "--join-rows", "|\\n", "--model", "char_gru:4,8", "--batch-size", "4"])
    assert json.loads(Path("run/data.json").read_text())["tokens"]["characters"] == "\n abc|"
