"""The files of a pretrained model: where they are, and what they tell both the model and its tokenizer."""

from jfed._hub.download import folder
from jfed._hub.files import (
    ADAPTED_CONFIG,
    ADAPTER,
    EXTRA,
    SMALL_FILES,
    TOKENIZER_FILES,
    WEIGHTS,
    class_names,
    needed,
    settings,
    text,
)
from jfed._hub.vocabulary import Vocabulary, embedded, end_tokens, has_tokenizer, pad_token, read_vocabulary

__all__ = [
    "ADAPTED_CONFIG",
    "ADAPTER",
    "EXTRA",
    "SMALL_FILES",
    "TOKENIZER_FILES",
    "WEIGHTS",
    "Vocabulary",
    "class_names",
    "embedded",
    "end_tokens",
    "folder",
    "has_tokenizer",
    "needed",
    "pad_token",
    "read_vocabulary",
    "settings",
    "text",
]
