"""Reads a model's chat templates, and renders conversations as transformers does."""

import dataclasses
import datetime
import functools
import json
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from jfed._base import _validate
from jfed._host import _hub, _machine

Messages = Sequence[Mapping[str, Any]]
"""A conversation: `[{"role": "user", "content": "..."}, ...]`."""

Tools = Sequence[Mapping[str, Any]] | None
"""The JSON schemas of the functions that the assistant may call."""

Span = tuple[int, int]
"""The start and the stop of a slice."""

_ASSISTANT, _OTHER = "\ufdd0", "\ufdd1"  # noncharacters, which Unicode keeps free for such marks
_DAY = datetime.date(2025, 1, 1)  # fixed, so that the tokens of a text do not depend on the day of the run


@dataclasses.dataclass(frozen=True, eq=False)
class ChatTemplate:
    """Writes a conversation as text.

    Attributes:
      sources: Jinja templates by name. "default" is used, or with tools "tool_use" if there is one.
      special: the text of "bos_token", "eos_token" and the like.
      variables: further values that the templates read, such as "enable_thinking".
    """

    sources: dict[str, str]
    special: dict[str, str]
    variables: dict[str, Any] = dataclasses.field(default_factory=dict, kw_only=True)

    def __call__(self, messages: Messages, answer_follows: bool, tools: Tools = None) -> str:
        """Returns the text of the messages; if an answer follows, with the generation prompt."""
        return self._render(messages, answer_follows, tools, marked=False)

    def with_variables(self, variables: dict[str, Any]) -> "ChatTemplate":
        """The same templates with further variables; it refuses one that none of them names."""
        for name in variables:
            if name in ("messages", "tools", "add_generation_prompt"):
                raise ValueError(
                    f"the chat template already gets {name!r} with each conversation, so it cannot be set as a "
                    "variable. Leave out this variable."
                )
            if name not in re.findall(r"\w+", " ".join(self.sources.values())):
                raise ValueError(
                    f"the chat template does not read {name!r}, so this variable would have no effect. Correct the "
                    "variable's name, or leave it out."
                )
        return dataclasses.replace(self, variables=self.variables | variables)

    def turns(self, messages: Messages, tools: Tools, text: str) -> list[Span]:
        """The parts of the messages' `text` that the template writes while its loop is at a message of the assistant.

        A template that does not write its text in a loop over the messages has none.
        """
        first, *rest = re.split(f"([{_ASSISTANT}{_OTHER}])", self._render(messages, False, tools, marked=True))
        marks, pieces = rest[::2], rest[1::2]
        if first + "".join(pieces) != text:
            return []
        spans, start = [], len(first)
        for mark, piece in zip(marks, pieces, strict=True):
            if mark == _ASSISTANT and piece.strip():  # a loop that only checks the roles writes nothing
                spans.append((start, start + len(piece)))
            start += len(piece)
        return spans

    def _render(self, messages: Messages, answer_follows: bool, tools: Tools, *, marked: bool) -> str:
        name = "tool_use" if tools is not None and "tool_use" in self.sources else "default"
        if name not in self.sources:
            raise ValueError(
                f"the model has the chat templates {sorted(self.sources)} and no default template. Save the one that "
                "you want as chat_template.jinja in the model's folder."
            )
        template = _compiled(self.sources[name], marked)
        given = {"messages": list(messages), "tools": tools, "documents": None, "add_generation_prompt": answer_follows}
        try:
            return template.render(self.special | given | self.variables)
        except Exception as error:  # a template is a program, and may raise anything
            cause = " ".join(str(error).split())
            raise ValueError(
                f"the chat template failed ({cause:.200}). Change the roles, order or contents of the messages to what "
                "the template accepts, or save another template as chat_template.jinja in the model's folder."
            ) from error


@dataclasses.dataclass(frozen=True, eq=False)
class FunctionTemplate(ChatTemplate):
    """A user's function that serves as a template. It is given tools only if there are any, and marks no turns."""

    function: Callable[..., str]

    def _render(self, messages: Messages, answer_follows: bool, tools: Tools, *, marked: bool) -> str:
        return self.function(messages, answer_follows, *([tools] if tools else []))


def read_template(folder: Path, vocabulary: _hub.Vocabulary) -> ChatTemplate | None:
    """The templates of the .jinja files, else of tokenizer_config.json, else of chat_template.json; or None."""
    paths = {path.stem: path for path in folder.glob("additional_chat_templates/*.jinja")}
    paths.setdefault("default", folder / "chat_template.jinja")
    sources: Any = {name: _hub.text(path) for name, path in paths.items() if path.is_file()}
    sources = sources or vocabulary.options.get("chat_template")
    sources = sources or _hub.settings(folder / "chat_template.json").get("chat_template")
    if not sources:
        return None
    if isinstance(sources, list) and all(isinstance(one, dict) for one in sources):
        sources = {str(one.get("name")): one.get("template") for one in sources}
    elif not isinstance(sources, dict):
        sources = {"default": sources}
    if not all(isinstance(source, str) for source in sources.values()):
        raise ValueError(
            f"{folder}: the model's chat_template is not a string. Save the template as chat_template.jinja in this "
            "folder."
        )
    return ChatTemplate(sources, vocabulary.special)


@functools.lru_cache(maxsize=32)
def _compiled(source: str, marked: bool) -> Any:
    """Compiles a chat template, which is a stranger's program, in Jinja's sandbox."""
    jinja, sandbox = (_machine.optional(module, _hub.EXTRA) for module in ("jinja2", "jinja2.sandbox"))
    options = {"trim_blocks": True, "lstrip_blocks": True, "extensions": ["jinja2.ext.loopcontrols"]}
    environment = sandbox.ImmutableSandboxedEnvironment(**options)
    environment.filters |= {"tojson": _to_json, "turn_mark": _turn_mark}
    environment.globals |= {"raise_exception": _refuse, "strftime_now": _DAY.strftime}
    source = re.sub(r"(\{%[-+]?\s*(?:end)?)generation(\s*[-+]?%\})", r"\1with\2", source)  # a tag of transformers
    try:
        program = environment.parse(source)
        if marked:
            _mark_loops(jinja.nodes, program)
        return environment.from_string(program.set_environment(environment))
    except (jinja.TemplateError, RecursionError) as error:
        raise ValueError(
            f"the chat template is not valid Jinja ({_validate.shown(error, str)}). Download the model's files again, "
            "or save a correct template as chat_template.jinja in the model's folder."
        ) from error


def _mark_loops(nodes: Any, parent: Any) -> None:
    """Makes each outermost loop write a mark before each item, and one when it ends."""
    for _, children in parent.iter_fields(only=("body", "elif_", "else_")):
        for i, node in reversed(list(enumerate(children))):
            if isinstance(node, nodes.For) and isinstance(node.target, nodes.Name):
                mark = nodes.Filter(nodes.Name(node.target.name, "load"), "turn_mark", [], [], None, None)
                node.body.insert(0, nodes.Output([mark]).set_lineno(node.lineno))
                children.insert(i + 1, nodes.Output([nodes.TemplateData(_OTHER)]).set_lineno(node.lineno))
            elif isinstance(node, nodes.If | nodes.With):
                _mark_loops(nodes, node)


def _turn_mark(item: Any) -> str:
    return _ASSISTANT if isinstance(item, Mapping) and item.get("role") == "assistant" else _OTHER


def _to_json(
    value: Any, ensure_ascii: bool = False, indent: Any = None, separators: Any = None, sort_keys: bool = False
) -> str:
    """Jinja's own filter would sort the keys, and escape for HTML."""
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)


def _refuse(message: str) -> NoReturn:
    raise ValueError(message)
