"""Reads the corpus of a language model: texts with a tokenizer, a file of tokens, or the embedded Shakespeare."""

import os
from collections.abc import Sequence
from typing import Any

from jfed import _validate, data, messages
from jfed._storage import _files
from jfed.data import _corpus
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.data import libsvm, pretrained
from jfed.experiment._workloads.data.record import Data
from jfed.experiment._workloads.text.windows import Text, Windows
from jfed.experiment.options import OPTIONS, names, of_reader

EMBEDDED = "shakespeare"

_PLAIN = ("characters", "bytes")
_OF_TIME_SERIES = ("split", "time", "window", "horizon")
_LENGTH = 128
_HELD_OUT = 0.1  # at most, by default
_IN_MEMORY = 2**24  # tokens, which take eight bytes each as examples
_SAMPLE = 2  # windows of each client, by which the programs for a larger corpus are checked


def is_corpus(options: Values, models: Sequence[Any]) -> bool:
    """Whether the options of a call, or a language model among those of its cells, declare its data a corpus."""
    source = options["train"]
    if not isinstance(source, str | os.PathLike):
        return False
    if options.keys() & {"tokenizer", "token_dtype"} or any(map(pretrained.is_name, models)):
        return True
    if source == EMBEDDED:
        return "length" in options
    path = _files.located(source)
    if options.keys() & {*of_reader("table"), *_OF_TIME_SERIES} - {"length", "encoding"}:
        return False
    is_prose = path.suffix.lower() in (".txt", ".md") and path.is_file() and not libsvm.is_file(path, options)
    return is_prose or _corpus.holds_tokens(path)


def read(options: Values, models: Sequence[Any]) -> Data:
    """Reads the corpus that the options of a call name; `models` are those of its cells."""
    source, test = options["train"], options.get("test")
    unused = {*names("reader"), *_OF_TIME_SERIES, "protocol", "public_data"} - {*of_reader("corpus"), "download"}
    if odd := {name for name in unused if options.get(name) is not None}:
        raise ValueError(f"compare({min(odd)}=...): it is not for the corpus of a language model. Leave it out.")
    length, tokens = options.get("length", _LENGTH), options.get("test_tokens", OPTIONS["test_tokens"].default)
    _validate.at_least_one("compare", "length", length, f"{_LENGTH} tokens are usual")
    _validate.at_least_one("compare", "test_tokens", tokens, "an evaluation reads at most so many")
    name, tokenizer = _tokenizer(options.get("tokenizer"), models)
    given: Values = {key: str(options[key]) for key in ("text", "client", "token_dtype", "encoding") if key in options}
    if source == EMBEDDED:
        given.setdefault("client", "role")
        corpus = _corpus.read(data.speeches(), tokenizer=tokenizer, **given)
    else:
        corpus = _corpus.read(_files.located(source), tokenizer=tokenizer, **given)
        test = _corpus.validation_file(_files.located(source)) if test is None else test
    windows, tested = Windows.of(corpus.tokens, corpus.bounds, length), max(tokens // length, 1)
    clients = [client for client, size in zip(corpus.clients, windows.size, strict=False) if size]
    windows = _with_a_window(source, windows)
    if isinstance(test, str | os.PathLike):
        other = _corpus.read(_files.located(test), tokenizer=tokenizer, like=corpus, **given | {"client": None})
        train, held = windows, _with_a_window(test, Windows.of(other.tokens, other.bounds, length))
    else:
        other, (train, held) = corpus, _split(source, windows, test, tested)
    text = Text(
        train=train,
        has_clients=bool(clients),
        is_in_memory=len(train) * length <= _IN_MEMORY,
        tested=tested,
        vocabulary=max(corpus.vocabulary, other.vocabulary),
        largest=max(corpus.largest, other.largest),
        checksum=corpus.checksum,
        tokenizer=name or "characters" * bool(corpus.characters),
        characters=corpus.characters,
    )
    trained, evaluated = (train if text.is_in_memory else train.first(_SAMPLE)).population(), held.population(tested)
    return Data(
        train=trained if clients else trained.examples,
        test=evaluated if clients and other is corpus else evaluated.examples,
        name=options.get("data_name") or _files.located(source).absolute().name,
        kind="corpus",
        clients=clients,
        has_name_of_kit=source == EMBEDDED and "data_name" not in options,
        text=text,
    )


def _tokenizer(given: Any, models: Sequence[Any]) -> tuple[str, Any]:
    """The name of the tokenizer, and what the reader takes for it; by default that of the pretrained models."""
    of_models = sorted({pretrained.source_of(model) for model in models if pretrained.is_name(model)})
    if given is None and len(of_models) > 1:
        raise ValueError(f"compare(model): all models must read the same tokens. Give tokenizer={of_models[0]}.")
    given = next(iter(of_models), None) if given is None else given
    if given in _PLAIN and of_models:
        raise ValueError(f"compare(tokenizer={given}): {of_models[0]} was trained with its own. Leave it out.")
    if given is None:
        return "", None
    if not isinstance(given, str | os.PathLike):
        raise ValueError(
            f"compare(tokenizer={type(given).__name__}): give its name or its folder, which results record."
        )
    return str(given), str(given) if given in _PLAIN else data.tokenizer(str(given))


def _with_a_window(source: Any, windows: Windows) -> Windows:
    """Leaves out the clients whose text is shorter than one window."""
    if not len(windows):
        raise _too_short(source, windows, "an example")
    unused = 1 - len(windows) * windows.length / len(windows.tokens)
    if unused > _HELD_OUT and len(windows.size) > 1:
        messages.note(f"{unused:.0%} of the tokens fill no whole window of their client. A lower length uses more.")
    return windows.of_clients(windows.size > 0)


def _split(source: Any, windows: Windows, share: Any, tested: int) -> tuple[Windows, Windows]:
    if share is not None and not (isinstance(share, float) and 0 < share < 1):
        raise ValueError(f"compare(test={_validate.shown(share)}): for a corpus give a second file, or a share as 0.1.")
    count = min(_HELD_OUT * len(windows), tested) if share is None else share * len(windows)
    train, held = windows.split(max(int(count), 1))
    if not len(held):
        raise _too_short(source, windows, "one example to train on and one to test on")
    return train, held


def _too_short(source: Any, windows: Windows, needed: str) -> ValueError:
    whose = "no client's text is" if len(windows.size) > 1 else f"its {len(windows.tokens):,} tokens are not"
    return ValueError(
        f"{source}: {whose} enough for {needed}, of length={windows.length}. Give a lower length, or more text."
    )
