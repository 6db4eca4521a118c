"""A tokenizer follows all of its files, as in transformers."""

import json

import pytest
from helpers.tokenizer_files import BYTE_LEVEL, WORD_PIECES, load, pieces

from jfed import data
from jfed._host import _hub

BPE = {
    "type": "BPE",
    "vocab": {x: i for i, x in enumerate(["<unk>", "<s>", "</s>", "▁", "a", "▁a"])},
    "merges": ["▁ a"],
}
BLANKS = {"type": "Metaspace", "replacement": "▁", "prepend_scheme": "always", "split": False}
LLAMA = {"tokenizer.json": {"version": "1.0", "added_tokens": [], "model": BPE, "pre_tokenizer": BLANKS}}
AS_LLAMA = {"tokenizer_class": "LlamaTokenizerFast", "eos_token": "</s>", "add_bos_token": True}
SPLITS = [
    ("bert", WORD_PIECES, {}, "Cafés [MASK] z", "[CLS] cafe ##s [MASK] [UNK] [SEP]"),
    ("distilbert", WORD_PIECES, {"do_lower_case": False}, "Café A", "[CLS] Café [UNK] [SEP]"),
    ("bert", WORD_PIECES | {"added_tokens.json": {"covid": 11}}, {}, "a COVID", "[CLS] a covid [SEP]"),
    ("gpt2", BYTE_LEVEL, {}, "a b12<|endoftext|>", "a Ġb 12 <|endoftext|>"),
    ("gpt2", BYTE_LEVEL, {"add_prefix_space": True, "add_bos_token": True}, "a", "<|endoftext|> Ġa"),
    ("roberta", BYTE_LEVEL, {}, "a b", "<s> a Ġb </s>"),
    ("qwen3", BYTE_LEVEL, {"added_tokens_decoder": {"264": {"content": "<t>"}}}, "12<t>", "1 2 <t>"),
    ("llama", LLAMA, AS_LLAMA, "a</s>a", "▁a </s> a"),
    ("llama", LLAMA, AS_LLAMA | {"add_prefix_space": False}, "a a", "a ▁a"),
    ("phi3", LLAMA, AS_LLAMA, "a</s>a", "▁a </s> ▁a"),
]
QUESTION = [{"role": "user", "content": "it's <5 °C"}]


@pytest.mark.parametrize(("model_type", "files", "options", "text", "wanted"), SPLITS)
def test_a_text_is_split_as_the_files_say(model_type, files, options, text, wanted, tmp_path):
    tokenizer = load(tmp_path, model_type, files, **options)
    assert pieces(tokenizer, tokenizer.encode(text)) == wanted


@pytest.mark.slow
@pytest.mark.parametrize("case", SPLITS)
def test_transformers_gives_the_same_tokens(case, tmp_path):
    model_type, files, options, text, _ = case
    found = load(tmp_path, model_type, files, **options).encode(text)
    assert found == pytest.importorskip("transformers").AutoTokenizer.from_pretrained(tmp_path)(text).input_ids


def test_a_batch_is_cut_within_the_special_tokens(tmp_path):
    tokenizer = load(tmp_path, "bert", WORD_PIECES)
    assert tokenizer.batch(["a a b", "b"], 4).tolist() == [[2, 6, 6, 3], [2, 7, 3, 1]]
    pair = tokenizer.batch([("a a a", "b")], 6)
    assert pair["tokens"].tolist() == [[2, 6, 6, 3, 7, 3]] and pair["types"].tolist() == [[0, 0, 0, 0, 1, 1]]
    assert load(tmp_path, "bert", {}, truncation_side="left").batch(["a a b"], 4).tolist() == [[2, 6, 7, 3]]
    for texts, words in (("a", "put it in a list"), ([None], "text 1 of the batch is None"), ([("a", "b")], "no room")):
        with pytest.raises(ValueError, match=words):
            tokenizer.batch(texts, 3)


@pytest.mark.parametrize(
    ("config", "options", "wanted"),
    [
        ({"pad_token_id": 0, "model_type": "roberta"}, {"pad_token": "<pad>"}, 1),
        ({"pad_token_id": 0}, {"pad_token": "<pad>"}, 0),
        ({"eos_token_id": 2}, {"pad_token": "<pad>"}, 2),
        ({"pad_token_id": 7}, {"pad_token": "<new>"}, 7),
        ({"pad_token_id": -1, "eos_token_id": [2, 3]}, {}, 2),
        ({"eos_token_id": 50256}, {}, 3),
        ({}, {"eos_token": None}, 0),
    ],
)
def test_padding_is_the_first_candidate_with_an_embedding(config, options, wanted, tmp_path):
    config = {"model_type": "gpt2", "vocab_size": 264} | config
    assert load(tmp_path, "gpt2", BYTE_LEVEL, config, **options).pad == _hub.pad_token(config, tmp_path) == wanted


def test_the_map_of_special_tokens_counts_only_in_older_files(tmp_path):
    files = BYTE_LEVEL | {"special_tokens_map.json": {"eos_token": {"content": "</s>"}}}
    assert load(tmp_path, "gpt2", files, eos_token="<s>").end == 2
    assert load(tmp_path, "gpt2", files, eos_token="<s>", added_tokens_decoder={}).end == 0


def test_only_a_causal_model_has_ends_whatever_its_name(tmp_path):
    files = BYTE_LEVEL | {"generation_config.json": {"eos_token_id": [2, 3]}}
    causal = load(tmp_path, "herbert_lm", files, {"eos_token_id": 50256}, tokenizer_class="GPT2Tokenizer")
    assert (causal.end, causal.ends) == (3, (3, 2))
    encoder = load(tmp_path, "roberta", files)
    assert (encoder.end, encoder.ends) == (None, ())


@pytest.mark.parametrize(
    ("head", "names", "named"), [("Sequence", "ba", True), ("Token", "ba", False), ("Sequence", ["LABEL_0"], False)]
)
def test_classes_are_those_that_a_classifier_of_texts_names(head, names, named, tmp_path):
    config = {"architectures": [f"BertFor{head}Classification"], "id2label": dict(enumerate(names))}
    assert load(tmp_path, "bert", WORD_PIECES, config).classes == (tuple(names) if named else ())


def test_an_adapter_has_its_own_tokenizer_or_that_of_its_base(tmp_path):
    (tmp_path / "adapter_config.json").write_text(json.dumps({"base_model_name_or_path": str(tmp_path / "base")}))
    with pytest.raises(ValueError, match="base_model_name_or_path"):
        data.tokenizer(tmp_path)
    load(tmp_path / "base", "bert", WORD_PIECES)
    assert data.tokenizer(tmp_path).encode("a") == [2, 6, 3]
    (tmp_path / "vocab.txt").write_text("a\n[UNK]\n[CLS]\n[SEP]\n")
    head = {"architectures": ["BertForSequenceClassification"], "id2label": {0: "good", 1: "bad"}}
    (tmp_path / _hub.ADAPTED_CONFIG).write_text(json.dumps(head))
    own = data.tokenizer(tmp_path)
    assert (own.encode("a"), own.pad, own.classes) == ([2, 0, 3], 1, ("good", "bad"))


@pytest.mark.parametrize(
    ("files", "setting", "wanted"),
    [
        ({}, {"default": "a", "tool_use": "b"}, "ab"),
        ({}, [{"name": "rag", "template": "b"}, {"name": "default", "template": "a"}], "aa"),
        ({"chat_template.json": {"chat_template": "a"}}, None, "aa"),
        ({"chat_template.jinja": "a", "additional_chat_templates/tool_use.jinja": "b"}, "c", "ab"),
    ],
)
def test_templates_are_found_in_each_place(files, setting, wanted, tmp_path):
    template = load(tmp_path, "gpt2", BYTE_LEVEL | files, chat_template=setting).template
    assert template(QUESTION, False) + template(QUESTION, False, [{}]) == wanted


def test_a_template_sees_what_it_sees_in_transformers(tmp_path):
    source = "{{ bos_token }}{{ '<' + messages[0] | tojson }} {{ tools }} {{ documents }} {{ eos_token }}"
    template = load(tmp_path, "gpt2", BYTE_LEVEL, chat_template=source, bos_token=None).template
    assert template(QUESTION, False) == """<{"role": "user", "content": "it's <5 °C"} None None <|endoftext|>"""


@pytest.mark.parametrize(
    ("source", "words"),
    [({"a": "", "b": ""}, "no default"), ("{% if", "not valid Jinja"), ("{{ 1 + 'a' }}", "template failed")],
)
def test_a_broken_template_stops_only_conversations(source, words, tmp_path):
    tokenizer = load(tmp_path, "gpt2", BYTE_LEVEL, chat_template=source)
    assert tokenizer.decode(tokenizer.encode("a")) == "a"
    with pytest.raises(ValueError, match=words):
        tokenizer.encode(QUESTION)


@pytest.mark.parametrize(
    ("files", "options", "words"),
    [
        ({"tokenizer.model": "x"}, {}, "there is no tokenizer.json"),
        ({"tokenizer.json": {}}, {}, "damaged"),
        ({"vocab.txt": "version https://git-lfs"}, {}, r"no \[UNK\]"),
        ({"vocab.json": {"a": 0}}, {"tokenizer_class": "GPT2Tokenizer"}, "there is no merges.txt"),
        (WORD_PIECES, {"tokenizer_class": "BertJapaneseTokenizer"}, "cannot build a BertJapaneseTokenizer"),
        (WORD_PIECES, {"split_special_tokens": True}, "does not support split_special_tokens"),
    ],
)
def test_files_that_would_be_misread_are_refused(files, options, words, tmp_path):
    with pytest.raises(ValueError, match=words):
        load(tmp_path, "bert", files, **options)
