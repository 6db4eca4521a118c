"""Classifies, embeds and completes plain strings with a pretrained model, or with a PEFT module of one.

Notation: E texts of at most T tokens, C classes, H the width.
"""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import messages, tree
from jfed._base import _validate
from jfed._distributed import _explicit
from jfed._gpu import compiler
from jfed._host import _hub, _terminal
from jfed.core import Tree
from jfed.models.parts import Part, published
from jfed.models.published import _sentences, _sharding, forward
from jfed.models.published.generation import generate
from jfed.models.published.loading import Pretrained

Tokenizer = Any
"""A result of `data.tokenizer`."""

_SHORTEST = 32  # tokens; batches are padded to a power of two, so that few programs serve all lengths
_NEW_TOKENS = 32
_AS_TRANSFORMERS: dict[str, Any] = {"top_k": 50}
_FEW = 8  # batches, which need no display of progress
# The settings of generation_config.json that jfed does not compute, and the values that have no effect.
_NEUTRAL: dict[str, Any] = {
    "bad_words_ids": [],
    "begin_suppress_tokens": [],
    "encoder_no_repeat_ngram_size": 0,
    "encoder_repetition_penalty": 1,
    "epsilon_cutoff": 0,
    "eta_cutoff": 0,
    "exponential_decay_length_penalty": None,
    "forced_bos_token_id": None,
    "forced_eos_token_id": None,
    "guidance_scale": 1,
    "min_length": 0,
    "min_new_tokens": 0,
    "min_p": 0,
    "no_repeat_ngram_size": 0,
    "num_beams": 1,
    "penalty_alpha": 0,
    "sequence_bias": [],
    "stop_strings": [],
    "suppress_tokens": [],
    "typical_p": 1,
}


class Classified(NamedTuple):
    """The result of `classify`.

    Attributes:
      labels: for each text the name of its most likely class. A multi-label classifier gives a list of the names whose
        probability is over a half, and a regression its score.
      scores: [E, C], the probabilities of the classes; for a regression [E, 1], its outputs.
      classes: the names of the C columns.
    """

    labels: list[Any]
    scores: np.ndarray
    classes: tuple[str, ...]


def classify(
    model: Pretrained | Part,
    params: Tree,
    tokenizer: Tokenizer,
    texts: str | Sequence[Any],
    *,
    length: int | None = None,
    batch_size: int = 16,
) -> Classified:
    """Predicts the class of each text, by name.

    Args:
      model: a classifier of texts from `pretrained` or `load_adapter`, or a PEFT module of one.
      params: those of `model`.
      tokenizer: from `data.tokenizer`.
      texts: a list of strings, or of pairs of them; one string counts as a list of one.
      length: the tokens to which longer texts are cut; by default as many as the model takes.
      batch_size: texts that are computed at once.

    Returns:
      The labels and the probabilities.
    """
    base, whole = published("classify", model)
    if base.architecture.head != "classes":
        raise ValueError(
            f"classify({base}): this model has no head that classifies whole texts. To add one, load it with classes= "
            "and train it. For the outputs of its current head, call model.apply(params, tokenizer.batch(texts, "
            "length))."
        )
    logits = _outputs("classify", forward.class_logits, base, whole(params), tokenizer, texts, length, batch_size)
    problem = base.config.get("problem_type")
    if problem == "multi_label_classification":
        labels = [[base.classes[i] for i in np.flatnonzero(row > 0)] for row in logits]
        return Classified(labels, np.asarray(jax.nn.sigmoid(logits)), base.classes)
    if len(base.classes) == 1:
        return Classified(logits[:, 0].tolist(), logits, base.classes)
    if problem == "regression":
        return Classified(logits.tolist(), logits, base.classes)
    return Classified([base.classes[i] for i in logits.argmax(1)], np.asarray(jax.nn.softmax(logits)), base.classes)


def embed(
    model: Pretrained | Part,
    params: Tree,
    tokenizer: Tokenizer,
    texts: str | Sequence[str],
    *,
    length: int | None = None,
    batch_size: int = 16,
) -> np.ndarray:
    """Computes a vector for each text: a sentence encoder's embedding, or else the features that a classifier reads.

    Args:
      model: a model of texts from `pretrained` or `load_adapter`, or a PEFT module of one.
      params: those of `model`.
      tokenizer: from `data.tokenizer`.
      texts: a list of strings; one string counts as a list of one. A sentence encoder's default prompt precedes each.
      length: the tokens to which longer texts are cut; by default a sentence encoder's own limit, or the model's.
      batch_size: texts that are computed at once.

    Returns:
      An array [E, H] of float32.
    """
    base, whole = published("embed", model)
    texts = _listed("embed", tokenizer, texts)
    folder, columns = base.folder_with("modules.json"), slice(None)
    if base.architecture.sentence:
        texts, limit = _sentences.inputs(folder, texts)
        length = min(limit, _room(base, whole(params))) if length is None else length
        columns = _sentences.kept_columns(folder)
    return _outputs("embed", forward.features, base, whole(params), tokenizer, texts, length, batch_size)[:, columns]


def complete(
    model: Pretrained | Part,
    params: Tree,
    tokenizer: Tokenizer,
    texts: str | Sequence[Any],
    *,
    answer: bool | None = None,
    tools: Sequence[Mapping[str, Any]] | None = None,
    chat_template_kwargs: Mapping[str, Any] | None = None,
    key: jax.Array | None = None,
    batch_size: int = 16,
    **options: Any,
) -> list[str]:
    """Continues texts or answers questions, until the model ends its text or its turn.

    Args:
      model: a language model from `pretrained` or `load_adapter`, or a PEFT module of one.
      params: those of `model`.
      tokenizer: from `data.tokenizer`.
      texts: a list of strings or of conversations; one of them counts as a list of one.
      answer: whether a string is a question, which is written as `data.read_texts(answer=)` writes it in training, or
        the start of a text. By default it is a question if the model has a chat template.
      tools: the functions that the chat template offers to the model, as JSON schemas.
      chat_template_kwargs: variables of the chat template, such as `{"enable_thinking": False}` for Qwen3, besides
        those of `tokenizer.with_variables`.
      key: draws the tokens; without one, each is the most likely.
      batch_size: texts that are computed at once.
      **options: those of `generate`, such as `tokens=200`. The defaults of `tokens`, `end`, `repetition_penalty`, and
        with a key of `temperature`, `top_k` and `top_p` come from the model's generation_config.json.

    Returns:
      The new text after each given one.
    """
    base, whole = published("complete", model)
    texts = _listed("complete", tokenizer, texts)
    texts = [texts] if isinstance(texts[0], Mapping) else texts
    answer = tokenizer.template is not None if answer is None else answer
    if (tools or chat_template_kwargs) and not (answer and tokenizer.template):
        name = "tools" if tools else "chat_template_kwargs"
        problem = "this tokenizer has none. Use a chat model and its tokenizer"
        if tokenizer.template:
            problem = "answer=False turns the template off. Pass answer=True"
        raise ValueError(f"complete({name}=...): this argument needs a chat template, but {problem}, or remove {name}.")
    if chat_template_kwargs:
        tokenizer = tokenizer.with_variables(**chat_template_kwargs)
    prompts = [tokenizer.prompt(text, tools) if answer else tokenizer.prefix(text) for text in texts]
    if not all(prompts):
        raise ValueError(
            f"complete(texts): text {prompts.index([])} is empty (counting from 0), so there is nothing to continue. "
            "Remove that text, or give it at least one token."
        )
    room = _room(base, whole(params)) - max(map(len, prompts)) + 1
    options = (
        {"end": sorted({*_hub.all_ends(tokenizer.end), *tokenizer.ends})}
        | _generation_settings(base, room, draws=key is not None)
        | options
    )
    found = [""] * len(prompts)
    for number, rows in enumerate(_batches("complete", list(map(len, prompts)), batch_size)):
        own_key = None if key is None else jax.random.fold_in(key, number)
        continued = generate(model, params, [prompts[row] for row in rows], key=own_key, **options)
        for row, new in zip(rows, continued, strict=True):
            found[row] = tokenizer.decode(new) if answer else _after(tokenizer, prompts[row], new)
    return found


def _after(tokenizer: Tokenizer, prompt: list[int], new: list[int]) -> str:
    """The text of new tokens with the space before them, which some tokenizers drop at the start of a text."""
    start, whole = tokenizer.decode(prompt), tokenizer.decode([*prompt, *new])
    return whole[len(start) :] if whole.startswith(start) else tokenizer.decode(new)


def _generation_settings(model: Pretrained, room: int, *, draws: bool) -> dict[str, Any]:
    """The arguments of `generate` that generation_config.json sets, or in older models config.json."""
    file = "generation_config.json"
    settings = _AS_TRANSFORMERS | (_hub.settings(model.folder_with(file) / file) or model.config)
    if ignored := [name for name, value in _NEUTRAL.items() if settings.get(name) not in (None, value)]:
        messages.warn(
            messages.DoubtfulModel,
            f"complete: jfed ignores {', '.join(ignored)} in generation_config.json, so the generated text may differ "
            "from that of the transformers library",
            "To use these settings, export the model with models.save_pretrained and generate with transformers",
        )
    names = ("repetition_penalty", "temperature", "top_k", "top_p") if draws else ("repetition_penalty",)
    found = {name: settings[name] for name in names if settings.get(name)}
    return found | {"tokens": min(settings.get("max_new_tokens") or _NEW_TOKENS, max(room, 1))}


def _listed(where: str, tokenizer: Tokenizer, texts: Any) -> list[Any]:
    if not hasattr(tokenizer, "batch"):
        raise ValueError(
            f"{where}(tokenizer={_validate.shown(tokenizer)}): this is not a jfed tokenizer. Load the tokenizer with "
            "data.tokenizer(name)."
        )
    if isinstance(texts, Mapping) or hasattr(texts, "columns"):
        raise ValueError(
            f"{where}(texts={type(texts).__name__}): texts must be a list of texts, not a table or dict; give one "
            "column, such as texts['text']."
        )
    texts = [texts] if isinstance(texts, str) else list(texts)
    if not texts:
        raise ValueError(f"{where}(texts=[]): the list is empty. Pass at least one text.")
    for number, text in enumerate(texts):
        if not isinstance(text, str | list | tuple | np.ndarray | Mapping):
            raise ValueError(
                f"{where}(texts): text {number} is {_validate.shown(text)}, not a string. Replace texts[{number}] "
                "with a string, or remove it from the list."
            )
    return texts


def _room(model: Pretrained, params: Tree) -> int:
    """The most tokens of a text, after a soft prompt."""
    return model.architecture.context - len(params["embed"].get("prompt", ()))


def _outputs(
    where: str,
    last: Callable,
    model: Pretrained,
    params: Tree,
    tokenizer: Tokenizer,
    texts: Any,
    length: int | None,
    batch_size: int,
) -> np.ndarray:
    """Applies the blocks and a last function to all texts, in batches of similar lengths."""
    if model.architecture.side:
        raise ValueError(
            f"{where}({model}): this model reads images, but {where} works only on texts. Call model.apply or "
            "model.features on the images instead."
        )
    texts, length = _listed(where, tokenizer, texts), _room(model, params) if length is None else length
    _validate.whole_number(where, "length", length, "128 is usual", low=2)
    lengths = [_most_tokens(where, tokenizer, text) for text in texts]
    found: dict[int, np.ndarray] = {}
    for rows in _batches(where, lengths, batch_size):
        padded = max(1 << (max(lengths[row] for row in rows) - 1).bit_length(), _SHORTEST)
        x = tokenizer.batch([texts[row] for row in rows], min(padded, length))
        found |= zip(
            rows, _sharding.on_host(_explicit.on_given_mesh(_applied)(last, model.architecture, params, x)), strict=True
        )
    return np.stack([found[row] for row in range(len(texts))])


def _most_tokens(where: str, tokenizer: Tokenizer, text: Any) -> int:
    """The tokens of a text, or those of both texts of a pair, each with its special tokens."""
    parts = [text] if isinstance(text, str) else text
    if isinstance(parts, Mapping) or len(parts) not in (1, 2) or not all(isinstance(part, str) for part in parts):
        raise ValueError(
            f"{where}(texts): {_validate.shown(text)} is not a text. Each entry must be a string, or a pair of strings."
        )
    return sum(len(tokenizer.encode(part)) for part in parts)


@functools.partial(compiler.jit, static_argnums=(0, 1))
def _applied(last: Callable, architecture: forward.Architecture, params: Tree, x: Tree) -> jax.Array:
    return tree.wide(last(architecture, params, forward.blocks(architecture, params, x, None, False)))


def _batches(where: str, lengths: list[int], batch_size: int) -> Iterator[list[int]]:
    """The rows of each batch, by length; the last batch repeats rows to have the same size."""
    _validate.at_least_one(where, "batch_size", batch_size, "16 is usual")
    order, size = np.argsort(lengths, kind="stable"), min(batch_size, len(lengths))
    with _terminal.progress(len(order), where, unit="texts", writer=len(order) > _FEW * size) as advance:
        for start in range(0, len(order), size):
            rows = order[start : start + size]
            yield np.resize(rows, size).tolist()
            advance(len(rows))
