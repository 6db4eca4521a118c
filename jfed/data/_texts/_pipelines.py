"""Builds a tokenizer of the library tokenizers from a model's files, with the steps that transformers 5 gives it.

A class of transformers takes the vocabulary from the files, and sets the steps around it by tokenizer_config.json. Each
function below returns these steps, in the format of tokenizer.json. A stored tokenizer of another algorithm than its
class's stays as it is.
"""

import json
from pathlib import Path
from typing import Any

from jfed._base import _validate
from jfed._host import _hub, _machine

Json = dict[str, Any]

_BYTE_LEVEL = ("GPT2Tokenizer", "RobertaTokenizer", "Qwen2Tokenizer")
_QWEN_WORDS = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
_BLANK = "\u2581"  # as SentencePiece writes it


def build(where: str, folder: Path, vocabulary: _hub.Vocabulary) -> Any:
    """Returns the library's tokenizer, which neither pads nor cuts."""
    library = _machine.optional("tokenizers", _hub.EXTRA)
    if vocabulary.options.get("split_special_tokens"):
        raise ValueError(
            f"{where}: jfed does not support split_special_tokens. Remove this setting from tokenizer_config.json."
        )
    pipeline = vocabulary.stored or _from_vocabulary(where, folder, vocabulary)
    added = sorted(vocabulary.added.values(), key=lambda token: token["id"])
    try:
        changes = _steps(vocabulary, pipeline) | {"added_tokens": added, "padding": None, "truncation": None}
        inner = library.Tokenizer.from_str(json.dumps(pipeline | changes))
        return inner.compile() if hasattr(inner, "compile") else inner  # from tokenizers 1.0 on
    except Exception as error:  # the library raises nothing more specific
        raise ValueError(
            f"{folder}: tokenizers {library.__version__} cannot load this model's tokenizer "
            f"({_validate.shown(error, str)}). Download the files again or, if this version lacks a feature, run `pip "
            "install 'tokenizers<1'`."
        ) from error


def _from_vocabulary(where: str, folder: Path, vocabulary: _hub.Vocabulary) -> Json:
    """The start of a tokenizer.json, from vocab.txt, or from vocab.json and merges.txt."""
    name = vocabulary.tokenizer_class
    if name == "BertTokenizer":
        if "unk_token" not in vocabulary.special:
            fix = _hub.forced_download(folder / "vocab.txt") or "download the file again"
            raise ValueError(
                f"{folder / 'vocab.txt'}: this vocabulary has no [UNK] token, so the file is probably damaged; {fix}."
            )
        model: Json = {"type": "WordPiece", "vocab": vocabulary.plain, "unk_token": vocabulary.special["unk_token"]}
        return {"version": "1.0", "model": model | {"continuing_subword_prefix": "##", "max_input_chars_per_word": 100}}
    if name not in _BYTE_LEVEL:
        raise ValueError(f"{where}: jfed cannot build a {name} without tokenizer.json. Use a model that has this file.")
    lines = _hub.text(_hub.needed(where, folder / "merges.txt")).split("\n")
    merges = [line.split(" ", 2) for line in lines if line and not line.startswith("#version")]
    first, last = ([role] if vocabulary.options.get(f"add_{role}") else [] for role in ("bos_token", "eos_token"))
    return {
        "version": "1.0",
        "model": {"type": "BPE", "vocab": vocabulary.plain, "merges": merges},
        "post_processor": _around(vocabulary, [*first, "A", *last], [*first, "B", *last], second_type=0),
    }


def _steps(vocabulary: _hub.Vocabulary, pipeline: Json) -> Json:
    name, model = vocabulary.tokenizer_class, pipeline["model"]
    splitter = pipeline.get("pre_tokenizer") or {}
    on_bytes = any(step.get("type") == "ByteLevel" for step in splitter.get("pretokenizers", [splitter]))
    if name == "BertTokenizer" and "max_input_chars_per_word" in model:  # older files do not name the model's type
        return _word_pieces(vocabulary)
    if name in _BYTE_LEVEL and (on_bytes or not vocabulary.stored):
        return _byte_level(vocabulary)
    if name == "LlamaTokenizer" and "merges" in model and not on_bytes:
        return _llama(vocabulary.options)
    if name in ("XLMRobertaTokenizer", "CamembertTokenizer") and isinstance(model["vocab"], list):
        return _unigram(vocabulary.options, pipeline.get("normalizer") or {})
    return {}


def _word_pieces(vocabulary: _hub.Vocabulary) -> Json:
    options = vocabulary.options
    return {
        "normalizer": {
            "type": "BertNormalizer",
            "clean_text": True,
            "handle_chinese_chars": bool(options.get("tokenize_chinese_chars", True)),
            "strip_accents": options.get("strip_accents"),
            "lowercase": bool(options.get("do_lower_case", True)),
        },
        "pre_tokenizer": {"type": "BertPreTokenizer"},
        "post_processor": _around(vocabulary, ["cls_token", "A", "sep_token"], ["B", "sep_token"], second_type=1),
        "decoder": {"type": "WordPiece", "prefix": "##", "cleanup": True},
    }


def _byte_level(vocabulary: _hub.Vocabulary) -> Json:
    blank_first = bool(vocabulary.options.get("add_prefix_space"))
    to_bytes = {"type": "ByteLevel", "add_prefix_space": blank_first, "trim_offsets": True, "use_regex": True}
    steps: Json = {"normalizer": None, "pre_tokenizer": to_bytes, "decoder": to_bytes}
    if vocabulary.tokenizer_class == "Qwen2Tokenizer":
        words = {"type": "Split", "pattern": {"Regex": _QWEN_WORDS}, "behavior": "Isolated", "invert": False}
        steps["normalizer"] = {"type": "NFC"}
        steps["pre_tokenizer"] = {"type": "Sequence", "pretokenizers": [words, to_bytes | {"use_regex": False}]}
    if vocabulary.tokenizer_class == "RobertaTokenizer":
        first, second = ["cls_token", "A", "sep_token"], ["sep_token", "B", "sep_token"]
        steps["post_processor"] = _around(vocabulary, first, second, second_type=0)
    return steps


def _llama(options: Json) -> Json:
    decoders: list[Json] = [{"type": "Replace", "pattern": {"String": _BLANK}, "content": " "}]
    decoders += [{"type": "ByteFallback"}, {"type": "Fuse"}]
    scheme = "never"
    if options.get("add_prefix_space") is not False:
        scheme = "always" if options.get("legacy") else "first"  # "always" also puts a blank after each special token
        decoders.append({"type": "Strip", "content": " ", "start": 1, "stop": 0})
    return {
        "normalizer": None,
        "pre_tokenizer": {"type": "Metaspace", "replacement": _BLANK, "prepend_scheme": scheme, "split": False},
        "decoder": {"type": "Sequence", "decoders": decoders},
    }


def _unigram(options: Json, normalizer: Json) -> Json:
    scheme = "always" if options.get("add_prefix_space", True) else "never"
    blanks = {"type": "Metaspace", "replacement": _BLANK, "prepend_scheme": scheme, "split": True}
    tables = [step for step in normalizer.get("normalizers", [normalizer]) if step.get("type") == "Precompiled"]
    return {
        "normalizer": tables[0] if tables else None,
        "pre_tokenizer": {"type": "Sequence", "pretokenizers": [{"type": "WhitespaceSplit"}, blanks]},
        "decoder": blanks,
    }


def _around(vocabulary: _hub.Vocabulary, first: list[str], second: list[str], *, second_type: int) -> Json:
    """The step that puts special tokens, named by their roles, around a text "A" and a second text "B"."""
    special = {role: token for role, token in vocabulary.special.items() if role in first + second}

    def pieces(names: list[str], token_type: int) -> list[Json]:
        kinds = {"A": "Sequence", "B": "Sequence"} | dict.fromkeys(special, "SpecialToken")
        return [
            {kinds[name]: {"id": special.get(name, name), "type_id": token_type}} for name in names if name in kinds
        ]

    return {
        "type": "TemplateProcessing",
        "single": pieces(first, 0),
        "pair": pieces(first, 0) + pieces(second, second_type),
        "special_tokens": {
            x: {"id": x, "ids": [vocabulary.number(role)], "tokens": [x]} for role, x in special.items()
        },
    }
