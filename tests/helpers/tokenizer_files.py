"""Writes the files of small tokenizers."""

import json

from jfed import data

_PRINTED = [*range(33, 127), *range(161, 173), *range(174, 256)]
BYTES = [
    chr(x) for x in (*_PRINTED, *range(256, 512 - len(_PRINTED)))
]  # GPT-2's alphabet: Ġ is a blank, Ċ a line break
MERGES = ["Ġ a", "Ġ b", "Ċ Ċ", "1 2"]
TOKENS = ["<s>", "<pad>", "</s>", "<|endoftext|>", *BYTES, *(merge.replace(" ", "") for merge in MERGES)]
BYTE_LEVEL = {
    "vocab.json": {token: i for i, token in enumerate(TOKENS)},
    "merges.txt": "\n".join(["#version: 0.2", *MERGES, ""]),
}
WORD_PIECES = {"vocab.txt": "\r\n".join("[UNK] [PAD] [CLS] [SEP] [MASK] x\u2028y a b ##s cafe Café".split(" "))}


def load(folder, model_type, files, config=None, **options):
    """The tokenizer of these files, with `options` as its tokenizer_config.json."""
    settings = {"config.json": {"model_type": model_type} | (config or {}), "tokenizer_config.json": options}
    for name, content in (settings | files).items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_bytes((content if isinstance(content, str) else json.dumps(content)).encode())
    return data.tokenizer(folder)


def pieces(tokenizer, tokens):
    return " ".join(tokenizer.inner.id_to_token(int(token)) for token in tokens)
