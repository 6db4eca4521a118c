"""Reads a tokenizer's files as transformers 5 does: its tokens, their numbers, and those that pad and end a text."""

from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed._base import _validate
from jfed._host._hub.files import VOCABULARIES, settings, text

Json = dict[str, Any]

_END = "<|endoftext|>"
_LLAMA = {"bos": "<s>", "eos": "</s>", "unk": "<unk>"}
_ROBERTA = _LLAMA | {"sep": "</s>", "pad": "<pad>", "cls": "<s>", "mask": "<mask>"}
_DEFAULTS = {  # the special tokens of transformers' classes
    "BertTokenizer": {"unk": "[UNK]", "sep": "[SEP]", "pad": "[PAD]", "cls": "[CLS]", "mask": "[MASK]"},
    "GPT2Tokenizer": {"bos": _END, "eos": _END, "unk": _END},
    "RobertaTokenizer": _ROBERTA,
    "XLMRobertaTokenizer": _ROBERTA,
    "CamembertTokenizer": _ROBERTA,
    "LlamaTokenizer": _LLAMA,
    "Qwen2Tokenizer": {"eos": _END, "unk": _END, "pad": _END},
    "GemmaTokenizer": {"bos": "<bos>", "eos": "<eos>", "unk": "<unk>", "pad": "<pad>", "mask": "<mask>"},
}
_SAME_CLASS = {"DistilBertTokenizer": "BertTokenizer", "ElectraTokenizer": "BertTokenizer"}
_AS_STORED = "TokenizersBackend"  # the class that changes nothing of tokenizer.json
_ROLES = tuple(f"{role}_token" for role in _ROBERTA)  # in the order in which new ones are numbered


class _Family(NamedTuple):
    """What a model_type implies for its tokenizer."""

    tokenizer_class: str
    causal: bool
    fixed: bool = False  # whether transformers takes this class even if the files name another


_FAMILIES = {
    "bert": _Family("BertTokenizer", causal=False),
    "distilbert": _Family("BertTokenizer", causal=False),
    "roberta": _Family("RobertaTokenizer", causal=False),
    "xlm-roberta": _Family("XLMRobertaTokenizer", causal=False),
    "camembert": _Family("CamembertTokenizer", causal=False),
    "gpt2": _Family("GPT2Tokenizer", causal=True),
    "llama": _Family(_AS_STORED, causal=True),
    "mistral": _Family(_AS_STORED, causal=True, fixed=True),
    "phi3": _Family(_AS_STORED, causal=True, fixed=True),
    "qwen2": _Family("Qwen2Tokenizer", causal=True, fixed=True),
    "qwen3": _Family("Qwen2Tokenizer", causal=True),
    "gemma2": _Family("GemmaTokenizer", causal=True),
    "gemma3_text": _Family("GemmaTokenizer", causal=True),
}


class Vocabulary(NamedTuple):
    """What the files of a tokenizer say.

    Attributes:
      tokenizer_class: the class that transformers takes, without "Fast".
      causal: whether the model continues texts.
      options: tokenizer_config.json, with special_tokens_map.json where that counts.
      stored: tokenizer.json; empty without that file.
      plain: the number of each token, without those that were added to the vocabulary.
      added: the tokens that are never split, by their text, as entries of tokenizer.json.
      special: the text of "pad_token", "eos_token" and the like, if the tokenizer has them.
    """

    tokenizer_class: str
    causal: bool
    options: Json
    stored: Json
    plain: dict[str, int]
    added: dict[str, Json]
    special: dict[str, str]

    def number(self, role: str) -> int | None:
        """The number of the token that has a role such as "pad_token"."""
        return self.added[self.special[role]]["id"] if role in self.special else None


class End(int):
    """The token that ends an answer. `tokens` has all ends that are learned, and last that of a plain text."""

    tokens: tuple[int, ...]

    @classmethod
    def of(cls, tokens: tuple[int, ...]) -> "End":
        """The first of some tokens, which stands for all of them."""
        end = cls(tokens[0])
        end.tokens = tokens
        return end


def all_ends(end: Any) -> tuple[int, ...]:
    """The tokens that None, a token, an `End` or a collection of these stands for."""
    if isinstance(end, End):
        return end.tokens
    if isinstance(end, set | frozenset) or np.ndim(end):
        return tuple(token for one in end for token in all_ends(one))
    return () if end is None else (int(end),)


def has_tokenizer(folder: Path) -> bool:
    """Whether a folder has a vocabulary that jfed reads."""
    return any((folder / name).is_file() for name in VOCABULARIES)


def pad_token(config: Json, folder: Path | None = None) -> int:
    """The token that fills short texts, for model and tokenizer.

    It is the first candidate that the model has an embedding for. An encoder masks its tokenizer's padding, so that one
    comes first. A causal model never attends to padding, and its classifier finds the last token by the config's.
    """
    pad, end = config.get("pad_token_id"), config.get("eos_token_id")
    vocabulary = _if_readable(config, folder)
    if folder is None or vocabulary is None:
        return embedded(config, pad, end, 0)[0]
    own_pad, own_end = vocabulary.number("pad_token"), vocabulary.number("eos_token")
    if not vocabulary.causal:
        return embedded(config, own_pad, pad, end, own_end, 0)[0]
    of_classifier = own_pad if classifies_texts(config) else None  # which may read a text's end
    candidates = embedded(config, pad, of_classifier, end, own_pad, own_end, 0, 1)
    is_sentence_encoder = (folder / "modules.json").is_file()
    if is_sentence_encoder or (candidates[0] != pad and embedded(config, own_pad)):
        appended = _appended(vocabulary)  # its state stands for the text, so it must not look like padding
        return next((token for token in candidates if token not in appended), candidates[0])
    return candidates[0]


def classifies_texts(config: Json) -> bool:
    """Whether a config is that of a sequence classifier."""
    return any(str(name).endswith("ForSequenceClassification") for name in config.get("architectures") or ())


def tokenizer_end(config: Json, folder: Path) -> int | None:
    """The tokenizer's end of a text, if there is a tokenizer."""
    vocabulary = _if_readable(config, folder)
    return vocabulary.number("eos_token") if vocabulary else None


def token_text(config: Json, folder: Path, token: int) -> str | None:
    """The text of an added or special token; None for other tokens, and without a tokenizer."""
    vocabulary = _if_readable(config, folder)
    added = vocabulary.added if vocabulary else {}
    return next((content for content, entry in added.items() if entry["id"] == token), None)


def _if_readable(config: Json, folder: Path | None) -> Vocabulary | None:
    try:
        return read_vocabulary(config, folder) if folder is not None and has_tokenizer(folder) else None
    except ValueError:  # a model loads without its tokenizer, which names the damage when it is loaded
        return None


def _appended(vocabulary: Vocabulary) -> list[int]:
    """The tokens that tokenizer.json puts at the end of every text."""
    processor = vocabulary.stored.get("post_processor") or {}
    for step in processor.get("processors", [processor]):
        if step.get("single") and "SpecialToken" in step["single"][-1]:
            return step["special_tokens"][step["single"][-1]["SpecialToken"]["id"]]["ids"]
    return []


def end_tokens(config: Json, folder: Path) -> tuple[int, ...]:
    """The tokens at which generation stops, by generation_config.json and config.json."""
    generation = settings(folder / "generation_config.json")
    return embedded(config, generation.get("eos_token_id"), config.get("eos_token_id"))


def embedded(config: Json, *entries: Any) -> tuple[int, ...]:
    """Of tokens and lists of tokens, those that the model has an embedding for, each once."""
    tokens = [token for entry in entries for token in (entry if isinstance(entry, list) else [entry])]
    size = config["vocab_size"] if _validate.is_whole(config.get("vocab_size"), 1) else 2**31
    return tuple(dict.fromkeys(token for token in tokens if _validate.is_whole(token, 0) and token < size))


def read_vocabulary(config: Json, folder: Path) -> Vocabulary:
    """Reads the tokenizer in a folder, for the model that has this config."""
    options, stored = settings(folder / "tokenizer_config.json"), settings(folder / "tokenizer.json")
    if "added_tokens_decoder" not in options:
        options |= settings(folder / "special_tokens_map.json")
    family = _FAMILIES.get(str(config.get("model_type")))
    tokenizer_class = _class_of(family, options.get("tokenizer_class") or config.get("tokenizer_class"))
    try:
        plain = _plain(folder, stored, tokenizer_class)
        listed = _listed(folder, stored, options)
        defaults = {f"{role}_token": token for role, token in _DEFAULTS.get(tokenizer_class, {}).items()}
        if stored.get("padding"):
            defaults.setdefault("pad_token", stored["padding"]["pad_token"])
        defaults = {role: token for role, token in defaults.items() if token in plain or token in listed}
        roles, further = _special(defaults | options)
        added = _numbered(plain, listed, [*roles.values(), *further])
    except (AttributeError, KeyError, TypeError) as error:
        raise ValueError(
            f"{folder}: the tokenizer files in this folder are damaged ({error!r:.80}). Download them again."
        ) from error
    special = {role: token["content"] for role, token in roles.items()}
    causal = family.causal if family else "cls_token" not in special
    return Vocabulary(tokenizer_class, causal, options, stored, plain, added, special)


def _class_of(family: _Family | None, declared: str | None) -> str:
    if family and (family.fixed or not declared):
        return family.tokenizer_class
    name = str(declared or _AS_STORED).removesuffix("Fast")
    return _SAME_CLASS.get(name, name)


def _plain(folder: Path, stored: Json, tokenizer_class: str) -> dict[str, int]:
    if (folder / "tokenizer.json").is_file():
        tokens = stored["model"]["vocab"]
        return tokens if isinstance(tokens, dict) else {scored[0]: i for i, scored in enumerate(tokens)}
    if (folder / "vocab.txt").is_file() and (
        tokenizer_class == "BertTokenizer" or not (folder / "vocab.json").exists()
    ):
        lines = text(folder / "vocab.txt").removesuffix("\n").split("\n")  # splitlines would also split at U+2028
        return {line.rstrip(): i for i, line in enumerate(lines)}
    return settings(folder / "vocab.json")


def _listed(folder: Path, stored: Json, options: Json) -> dict[str, Json]:
    """The added tokens that the files give a number, by their text."""
    tokens = stored.get("added_tokens") or []
    if "added_tokens_decoder" in options:
        tokens = tokens + [token | {"id": int(i)} for i, token in options["added_tokens_decoder"].items()]
    else:
        tokens = [{"id": i, "content": token} for token, i in settings(folder / "added_tokens.json").items()] + tokens
    return {token["content"]: token for token in sorted(tokens, key=lambda token: token["id"])}


def _special(options: Json) -> tuple[dict[str, Json], list[Json]]:
    """The special tokens that have a role, and the further ones."""

    def entry(token: str | Json) -> Json:
        return token if isinstance(token, dict) else {"content": token}

    roles = dict.fromkeys(_ROLES) | {key: value for key, value in options.items() if key.endswith("_token")}
    further = options.get("extra_special_tokens") or options.get("additional_special_tokens") or []
    if isinstance(further, dict):
        roles, further = roles | further, []
    named = {role: entry(token) for role, token in roles.items() if isinstance(token, str | dict)}
    return {role: token for role, token in named.items() if token["content"]}, [entry(token) for token in further]


def _numbered(plain: dict[str, int], listed: dict[str, Json], special: list[Json]) -> dict[str, Json]:
    """Complete entries for all added tokens; one that is not in the vocabulary gets the next free number."""
    tokens = dict(listed)
    for token in special:
        tokens[token["content"]] = tokens.get(token["content"], token) | {"special": True}
    new = [content for content in tokens if content not in plain]
    numbers = plain | {content: len(plain) + i for i, content in enumerate(new)}
    entries = {}
    for content, token in tokens.items():
        flags = {flag: token.get(flag, False) for flag in ("single_word", "lstrip", "rstrip", "special")}
        normalized = token.get("normalized", not flags["special"])
        entries[content] = {"id": numbers[content], "content": content, "normalized": normalized} | flags
    return entries
