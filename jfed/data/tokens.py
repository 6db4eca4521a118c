"""The tokenizer of a pretrained model, with its chat template."""

import dataclasses
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jfed._base import _validate
from jfed._host import _hub, _machine
from jfed.core import Tree
from jfed.data._texts import _answers, _pipelines
from jfed.data._texts._templates import ChatTemplate, FunctionTemplate, Messages, Tools, read_template

_ANY_ANSWER = "0"  # a digit shares no token with the punctuation before it


@dataclasses.dataclass(frozen=True, eq=False)
class Tokenizer:
    """Turns texts into tokens and back.

    Attributes:
      pad: the token that fills short texts, the same that the model takes for padding.
      end: the token that is learned as the end of a text or an answer, for `generate(end=)`. Where the chat template
        ends answers with another token than texts have, it is the answer's end, and `generate` stops at both.
        None if the model does not continue texts.
      template: `(messages, whether an answer is to follow, tools=None) -> text`; None without a chat template.
      inner: the object of the library tokenizers.
      classes: the names of classes 0, 1, ... of a published classifier of texts; empty if it names none.
      ends: all tokens at which generation stops: `end`, and those of generation_config.json and config.json.
      truncation_side: where `batch` cuts a long text, "right" or "left".
      embedded: the number of tokens that the model has embeddings for, if its config says so.
    """

    pad: int
    end: int | None
    template: Callable[..., str] | None = dataclasses.field(repr=False)
    inner: Any = dataclasses.field(repr=False)
    classes: tuple[str, ...] = ()
    ends: tuple[int, ...] = ()
    truncation_side: str = dataclasses.field(default="right", repr=False)
    embedded: int | None = dataclasses.field(default=None, repr=False)

    def with_variables(self, **variables: Any) -> "Tokenizer":
        """Returns a tokenizer whose chat template gets these variables, such as Qwen3's `enable_thinking=False`.

        They are the further keywords of transformers' `apply_chat_template`, and TRL's `chat_template_kwargs`.
        """
        return dataclasses.replace(self, template=template_of(self).with_variables(variables))

    def encode(self, text: str | Messages, tools: Tools = None) -> list[int]:
        """Returns the tokens of a text, with those that the model adds, such as BERT's [CLS] and [SEP].

        A conversation is written by the chat template, which also gets `tools`, a list of JSON schemas. Unless it ends
        with an answer, it asks for the next one.
        """
        if isinstance(text, str):
            if tools:
                raise ValueError(
                    "tools can be used only with a conversation, but the text is a plain string. Give a list of "
                    "messages, or leave out tools."
                )
            return self.inner.encode(text).ids
        messages = as_messages(text, "user")
        written = template_of(self)(messages, messages[-1]["role"] != "assistant", tools)
        return self.inner.encode(written, add_special_tokens=False).ids

    def prefix(self, text: str | Messages) -> list[int]:
        """Returns the tokens of a text to be continued: those of `encode`, without a second start token."""
        tokens = self.encode(text)
        is_doubled = isinstance(text, str) and tokens[:1] == tokens[1:2] and has_start(self, text)
        return tokens[1:] if is_doubled else tokens

    def prompt(self, question: str | Messages, tools: Tools = None) -> list[int]:
        """Returns the tokens that precede the answer to a question or a conversation in training, for `generate`.

        Where the template's generation prompt opens the reasoning, or differs under `with_variables`, that is returned.
        """
        if isinstance(question, str) and self.template is None and not tools:
            tokens, count = joined(self, question, _ANY_ANSWER)
        else:
            messages = [*as_messages(question, "user"), *as_messages(_ANY_ANSWER, "assistant")]
            template = template_of(self)
            text, answers = _answers.locate(template, messages, tools, ends=())
            start, _ = answers[-1]
            asking = template(messages[:-1], True, tools)
            may_reason = asking.startswith(text[:start]) and not text[start:].lstrip().startswith(_ANY_ANSWER)
            if may_reason or (template.variables and not text.startswith(asking)):
                return self.inner.encode(asking, add_special_tokens=False).ids
            tokens, count = _answers.split(self.inner, text[:start], text[start:], add_special_tokens=False)
        return tokens[:count]

    def batch(self, texts: Sequence[str | Sequence[str]], length: int) -> Tree:
        """Returns a model's input for B texts or pairs of texts: tokens [B, length], cut or padded at the end.

        Of a pair the longer text is cut, and the tokens that the model adds stay. If the tokenizer gives the second
        text another type, as BERT's does, the result is `{"tokens", "types"}`.
        """
        _validate.at_least_one("batch", "length", length, "128 is usual")
        if isinstance(texts, str):
            raise ValueError(
                f"batch({_validate.shown(texts)}): batch needs a list of texts, but this is a single text, so put it "
                "in a list."
            )
        tokens = np.full((len(texts), length), self.pad, np.int32)
        types = np.zeros_like(tokens)
        for i, text in enumerate(texts):
            parts = tuple(text) if isinstance(text, list | tuple | np.ndarray) else (text,)
            if len(parts) not in (1, 2) or not all(isinstance(part, str) for part in parts):
                raise ValueError(
                    f"text {i + 1} of the batch is {_validate.shown(text)}, not a string. Give each text as a string "
                    "or as a pair of strings."
                )
            found = self._cut(parts, length)
            tokens[i, : len(found)], types[i, : len(found)] = found.ids, found.type_ids
        check_embedded(self, tokens)
        return {"tokens": tokens, "types": types} if types.any() else tokens

    def decode(self, tokens: Sequence[int]) -> str:
        """Returns the text of tokens, without special ones."""
        return self.inner.decode([int(token) for token in tokens], skip_special_tokens=True)

    def _cut(self, parts: tuple[Any, ...], length: int) -> Any:
        """The library's encoding of a text or a pair, of at most `length` tokens."""
        library = _machine.optional("tokenizers", _hub.EXTRA)
        takes_tuples = hasattr(library, "Truncation")  # from tokenizers 1.0 on

        def encode(texts: tuple[str, ...], **options: Any) -> Any:
            return self.inner.encode(*([texts] if takes_tuples and texts[1:] else texts), **options)

        if length <= len(encode(("",) * len(parts))):
            raise ValueError(
                f"length={length} leaves no room for text beside the special tokens that the tokenizer adds. Raise "
                "length."
            )
        if takes_tuples:
            return encode(parts, truncation=library.Truncation(max_length=length, direction=self.truncation_side))
        self.inner.enable_truncation(length, direction=self.truncation_side)
        try:
            return encode(parts)
        finally:
            self.inner.no_truncation()


def tokenizer(name: str | os.PathLike, *, revision: str | None = None) -> Tokenizer:
    """Loads the tokenizer of a pretrained model; `name` and `revision` are those of `models.pretrained`.

    It needs `pip install "jfed[pretrained]"`, and the model's tokenizer.json, its vocab.txt, or its vocab.json with
    merges.txt. An adapter without these has the tokenizer of its base model.

    Added tokens and the settings of tokenizer_config.json are read too, and an adapter pads as its base model does.

    The chat template comes from chat_template.jinja, tokenizer_config.json or chat_template.json, in this order. Of
    several named templates, "default" is taken, or "tool_use" if there are tools. Templates see the fixed date 1
    January 2025. It is an error if a template omits tool calls, as SmolLM2's does, or the system message, as Mistral
    NeMo's does once the answer is there.

    A line break after the end-of-turn token is not learned. If a template writes no end token after the last answer,
    one is appended. If it has no end-of-turn token, like GLM's, the token that opens the next turn serves as one. The
    assistant mask of transformers is based on characters, and can differ by one token: it leaves out a lone "▁" that
    Mistral must write, and includes Phi's `<|assistant|>` if an answer starts with white space.

    Raises:
      ValueError: if the files cannot be downloaded or are damaged.
    """
    where, own = f"tokenizer({str(name)!r})", _hub.folder("tokenizer", name, _hub.SMALL_FILES, revision)
    base = _model_folder(where, own)
    folder = own if _hub.has_tokenizer(own) else base
    if not _hub.has_tokenizer(folder):
        _hub.needed(where, folder / "tokenizer.json")
    config = _hub.settings(base / "config.json")
    adapted = {} if _hub.has_config(own) else _hub.settings(own / _hub.ADAPTED_CONFIG)
    vocabulary = _hub.read_vocabulary(config, folder)
    inner = _pipelines.build(where, folder, vocabulary)
    template = read_template(own if (own / "chat_template.jinja").is_file() else folder, vocabulary)
    sizes = config if folder == base else config | {"vocab_size": None}  # an adapter may have added tokens
    generation = own if (own / "generation_config.json").is_file() else base
    stops = _hub.embedded(sizes, vocabulary.number("eos_token"), *_hub.end_tokens(sizes, generation))
    stops = tuple(token for token in stops if inner.id_to_token(token) is not None)
    learned = _learned_ends(vocabulary, inner, template, stops) if vocabulary.causal else ()
    side = vocabulary.options.get("truncation_side") or (vocabulary.stored.get("truncation") or {}).get("direction")
    return Tokenizer(
        pad=_hub.pad_token(config, base),  # the model masks this one, whatever an adapter's tokenizer pads with
        end=_hub.End.of(learned) if len(learned) > 1 else next(iter(learned), None),
        template=template,
        inner=inner,
        classes=_classes(config | adapted),
        ends=tuple(dict.fromkeys(learned + stops)) if learned else (),
        truncation_side="left" if side in ("left", "Left") else "right",
        embedded=sizes.get("vocab_size"),
    )


def _model_folder(where: str, folder: Path) -> Path:
    """The folder with the model's config: this one, or that of an adapter's base model."""
    if _hub.has_config(folder) or not (folder / "adapter_config.json").is_file():
        return folder
    adapter = _hub.settings(folder / "adapter_config.json")
    base = adapter.get("base_model_name_or_path")
    try:
        if not base or not isinstance(base, str):
            raise ValueError("the adapter names no base model")
        return _hub.folder("tokenizer", base, _hub.SMALL_FILES, adapter.get("revision"))
    except ValueError as error:
        raise ValueError(
            f"{where}: the adapter's base model {base!r} was not found. Correct base_model_name_or_path in "
            "adapter_config.json, or load the tokenizer of the base model directly."
        ) from error


def _learned_ends(
    vocabulary: _hub.Vocabulary, inner: Any, template: ChatTemplate | None, stops: tuple[int, ...]
) -> tuple[int, ...]:
    """The tokens with which the template ends answers, and last the end of a plain text, the first of `stops`."""
    special = [text for text, token in vocabulary.added.items() if token["special"]]
    special += [inner.id_to_token(token) for token in stops]
    of_turns = _answers.turn_ends(template, special, list(vocabulary.added)) if template else []
    return (*(token for token in map(inner.token_to_id, of_turns) if token not in stops[:1]), *stops[:1])


def _classes(config: dict[str, Any]) -> tuple[str, ...]:
    if not _hub.classifies_texts(config):
        return ()
    names = _hub.class_names(config)
    return () if names == _hub.class_names({"num_labels": len(names)}) else names


def check_embedded(tokenizer: Tokenizer, tokens: np.ndarray) -> None:
    """Refuses tokens that were added to the tokenizer and not to the model, whose outputs would be NaN."""
    largest = int(tokens.max(initial=0))
    if tokenizer.embedded and largest >= tokenizer.embedded:
        raise ValueError(
            f"the token {tokenizer.inner.id_to_token(largest)!r} has the id {largest}, but the model has "
            f"embeddings only for the ids 0 to {tokenizer.embedded - 1}. Remove this token from the texts and the "
            "chat template, or call resize_token_embeddings in transformers and save the model again."
        )


def as_messages(text: str | Messages, role: str) -> Messages:
    """A conversation as it is, or a text as one message of a role."""
    if isinstance(text, str):
        return [{"role": role, "content": text}]
    messages: list[Any] = list(text) if isinstance(text, Sequence | np.ndarray) else []
    if not messages or not all(isinstance(message, Mapping) and "role" in message for message in messages):
        raise ValueError(
            f"{_validate.shown(text)} is neither a text nor a conversation. Give a string, or a list of messages with "
            "the keys 'role' and 'content'."
        )
    return messages


def template_of(tokenizer: Tokenizer) -> ChatTemplate:
    """The chat template, which a conversation needs."""
    if tokenizer.template is None:
        raise ValueError(
            "this model has no chat template, which conversations and tools need. Give plain texts, use a chat model, "
            "or save a template as chat_template.jinja in the model's folder."
        )
    if isinstance(tokenizer.template, ChatTemplate):
        return tokenizer.template
    return FunctionTemplate({}, {}, tokenizer.template)


def joined(tokenizer: Tokenizer, question: str, answer: str) -> tuple[list[int], int]:
    """The tokens of a question and its answer without a chat template, and how many precede the answer.

    Args:
      tokenizer: of the model.
      question: a line break follows it, unless it ends in white space.
      answer: the text to learn.

    Returns:
      `(tokens, count)`.
    """
    prompt = question if question[-1:].isspace() else question + "\n"
    return _answers.split(tokenizer.inner, prompt, answer, add_special_tokens=not has_start(tokenizer, prompt))


def has_start(tokenizer: Tokenizer, text: str) -> bool:
    """Whether a text begins with the token that the tokenizer would put before it, as a rendered chat template may."""
    added = tokenizer.encode("")
    return bool(added) and text.startswith(tokenizer.inner.id_to_token(added[0]))
