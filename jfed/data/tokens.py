"""The tokenizer of a published model, with its chat template."""

import dataclasses
import datetime
import functools
import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NoReturn

import numpy as np

from jfed import _files, _hub, _machine, _validate

Messages = Sequence[Mapping[str, Any]]
"""A conversation: `[{"role": "user", "content": "..."}, ...]`."""


@dataclasses.dataclass(frozen=True, eq=False)
class Tokenizer:
    """Turns texts into tokens and back.

    Attributes:
      pad: the token that fills short texts, the same that the model takes for padding.
      end: the token that ends a text or an answer; None if the model does not continue texts.
      template: `(messages, whether an answer is to follow) -> text`; None if the model has no chat template.
      inner: the object of the library tokenizers.
    """

    pad: int
    end: int | None
    template: Callable[..., str] | None = dataclasses.field(repr=False)
    inner: Any = dataclasses.field(repr=False)
    classes: tuple[str, ...] = ()
    ends: tuple[int, ...] = ()

    def encode(self, text: str | Messages, tools: Any = None) -> list[int]:
        """Returns the tokens of a text, with those that the model adds, such as BERT's [CLS] and [SEP].

        A conversation is written by the chat template; unless it ends with an answer, it asks for the next one.
        """
        if isinstance(text, str):
            return self.inner.encode(text).ids
        if self.template is None:
            raise ValueError("encode(messages): this model has no chat template; give a text, or take a chat model.")
        written = self.template(text, text[-1]["role"] != "assistant", tools)
        return self.inner.encode(written, add_special_tokens=False).ids

    def prompt(self, question: str | Messages, tools: Any = None) -> list[int]:
        """Returns the tokens that precede the answer in training."""
        if not isinstance(question, str):
            return self.encode(question, tools)
        if self.template is not None:
            return self.encode([{"role": "user", "content": question}], tools)
        return self.encode(question if question[-1:].isspace() else question + "\n")

    def batch(self, texts: Sequence[str | Sequence[str]], length: int) -> Any:
        """Returns the tokens of texts or pairs, cut or padded to `length`."""
        tokens, types = np.full((len(texts), length), self.pad, np.int32), np.zeros((len(texts), length), np.int32)
        library = _machine.optional("tokenizers", _hub.EXTRA)
        for i, text in enumerate(texts):
            parts = (text,) if isinstance(text, str) else tuple(text)
            if hasattr(library, "Truncation"):  # from tokenizers 1.0 on
                cut = library.Truncation(max_length=length)
                found = self.inner.encode(parts if parts[1:] else parts[0], truncation=cut)
            else:
                self.inner.enable_truncation(length)
                found = self.inner.encode(*parts)
                self.inner.no_truncation()
            tokens[i, : len(found.ids)], types[i, : len(found.ids)] = found.ids, found.type_ids
        return {"tokens": tokens, "types": types} if types.any() else tokens

    def decode(self, tokens: Sequence[int]) -> str:
        """Returns the text of tokens, without special ones."""
        return self.inner.decode([int(token) for token in tokens], skip_special_tokens=True)


def tokenizer(name: str | os.PathLike, *, revision: str | None = None) -> Tokenizer:
    """Loads the tokenizer of a published model; `name` and `revision` are those of `models.pretrained`.

    It needs the model's tokenizer.json, and `pip install "jfed[pretrained]"`.

    Raises:
      ValueError: if the files cannot be downloaded or are damaged.
    """
    where, folder = f"tokenizer({str(name)!r})", _hub.folder("tokenizer", name, _hub.SMALL_FILES, revision)
    base = folder
    if (folder / "adapter_config.json").is_file() and not (folder / "config.json").is_file():
        adapter = _hub.settings(folder / "adapter_config.json")
        base = _hub.folder("tokenizer", adapter["base_model_name_or_path"], _hub.SMALL_FILES, adapter.get("revision"))
        folder = folder if (folder / "tokenizer.json").is_file() else base
    library, path = _machine.optional("tokenizers", _hub.EXTRA), _hub.needed(where, folder / "tokenizer.json")
    written = _hub.settings(path) | {"padding": None, "truncation": None}  # `read_texts` pads and cuts
    try:
        inner = library.Tokenizer.from_str(json.dumps(written))
    except Exception as error:  # the library raises nothing more specific
        raise ValueError(f"{path}: is no tokenizer ({_validate.shown(error, str)}); fetch it again.") from error
    inner = inner.compile() if hasattr(inner, "compile") else inner  # from tokenizers 1.0 on
    config = _hub.settings(_hub.needed(where, base / "config.json"))
    settings = _hub.settings(folder / "special_tokens_map.json") | _hub.settings(folder / "tokenizer_config.json")
    special = {key: x["content"] if isinstance(x, dict) else x for key, x in settings.items() if key.endswith("_token")}
    end = inner.token_to_id(special["eos_token"]) if special.get("eos_token") else config.get("eos_token_id")
    end = None if "bert" in str(config.get("model_type")) else end  # RoBERTa names one, and sees the next token
    source = settings.get("chat_template")
    if (folder / "chat_template.jinja").is_file():
        source = _files.content(folder / "chat_template.jinja").decode("utf-8-sig")
    elif isinstance(source, list):
        source = next((one["template"] for one in source if one["name"] == "default"), None)
    template = _template(source, special) if source else None
    end = end[0] if isinstance(end, list) else end
    ends = () if end is None else tuple(dict.fromkeys([end, *_hub.end_tokens(config, base)]))
    classes = _hub.class_names(config)
    classifies = any(one.endswith("ForSequenceClassification") for one in config.get("architectures") or ())
    if not classifies or classes == _hub.class_names({"num_labels": len(classes)}):
        classes = ()
    return Tokenizer(_hub.pad_token(config, folder), end, template, inner, classes, ends)


def _template(source: str, special: dict[str, Any]) -> Callable[..., str]:
    """Compiles a chat template, which is a stranger's program, in Jinja's sandbox."""
    jinja, sandbox = (_machine.optional(module, _hub.EXTRA) for module in ("jinja2", "jinja2.sandbox"))
    options = {"trim_blocks": True, "lstrip_blocks": True, "extensions": ["jinja2.ext.loopcontrols"]}
    compiled = functools.cache(sandbox.ImmutableSandboxedEnvironment(**options).from_string)  # plain texts need none

    source = re.sub(r"(\{%-?\s*(?:end)?)generation(\s*-?%\})", r"\1with\2", source)  # transformers' mark of answers

    def refuse(message: str) -> NoReturn:
        raise jinja.TemplateError(message)

    # A fixed day, so that the tokens of a text do not depend on the day of the run.
    given = special | {"raise_exception": refuse, "strftime_now": datetime.date(2025, 1, 1).strftime}

    def written(messages: Messages, answer_follows: bool, tools: Any = None) -> str:
        try:
            return compiled(source).render(
                given, messages=list(messages), tools=tools, add_generation_prompt=answer_follows
            )
        except jinja.TemplateError as error:
            raise ValueError(f"the chat template failed ({_validate.shown(error, str)}); check the roles.") from error

    return written
