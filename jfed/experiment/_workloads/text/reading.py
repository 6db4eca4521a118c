"""Reads the corpus of a language model: texts with a tokenizer, a file of tokens, or the embedded Shakespeare."""

import contextlib
import functools
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from jfed import data, messages
from jfed._base import _validate
from jfed._storage import _files
from jfed.data import _corpus, _splits
from jfed.experiment import _by_name
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.data import libsvm, pretrained
from jfed.experiment._workloads.data.encoding import Prior
from jfed.experiment._workloads.data.record import Data
from jfed.experiment._workloads.text.windows import Text, Windows
from jfed.experiment.options import OPTIONS, names, of_reader

EMBEDDED = "shakespeare"

_PLAIN = ("characters", "bytes")
_OF_TIME_SERIES = ("split", "time", "window", "horizon")
_OF_CORPORA = (".txt", ".md", ".bin", ".npy")
ENDINGS = (*_OF_CORPORA, ".json", ".jsonl", ".parquet", ".gz", ".zst")
"""Of the shards of a corpus; those of a table make one only with a tokenizer."""
_LENGTH = 128
_HELD_OUT = 0.1  # at most, by default
_IN_MEMORY = 2**24  # tokens, which take eight bytes each as examples
_SAMPLE = 2  # windows of each client, by which the programs for a larger corpus are checked


def is_corpus(options: Values, models: Sequence[Any]) -> bool:
    """Whether the options of a call, or a language model among those of its cells, declare its data a corpus."""
    source = options["train"]
    if not isinstance(source, str | os.PathLike):
        return False
    if options.keys() & {"tokenizer", "token_dtype"} or any(map(_is_language_model, models)):
        return True
    if source == EMBEDDED:
        return "length" in options
    if _splits.is_several(source):
        return os.fspath(source).lower().endswith(_OF_CORPORA)
    path = _files.located(source)
    if options.keys() & {*of_reader("table"), *_OF_TIME_SERIES} - {"length", "encoding"}:
        return False
    is_prose = path.suffix.lower() in (".txt", ".md") and path.is_file() and not libsvm.is_file(path, options)
    return is_prose or _corpus.holds_tokens(path) or (path.is_dir() and _corpus.has_token_shards(path))


def listed(source: Any) -> Any:
    """The text that stands for a list of files of a corpus; any other source as it is."""
    is_list = isinstance(source, list | tuple) and bool(source)
    are_files = is_list and all(isinstance(one, str | os.PathLike) for one in source)
    has_suffixes = are_files and all(os.fspath(one).lower().endswith(ENDINGS) for one in source)
    return _splits.as_text(source) if has_suffixes else source


def refuse_shards(sources: Sequence[Any]) -> None:
    """Refuses data of several settings that look like the shards of one corpus, as after a shell has expanded them."""
    paths = [Path(one) for one in sources if isinstance(one, str | os.PathLike)]
    for_training = [path for path in paths if _splits.split_of(Path(path.name)) in (None, "train")]
    if _splits.are_shards(for_training) and paths[0].name.lower().endswith(ENDINGS):
        start = os.path.commonprefix(list(map(str, for_training))).rstrip("0123456789")
        raise ValueError(
            f"compare: the {len(paths)} files look like the shards of one corpus, but each would train its own "
            f"model. Give their folder or the pattern '{start}*{paths[0].suffix}' in quotation marks, or compare "
            "each file in a call of its own."
        )


def _is_language_model(model: Any) -> bool:
    return pretrained.is_name(model) or pretrained.is_untrained(model)


def read(options: Values, models: Sequence[Any]) -> Data:
    """Reads the corpus that the options of a call name; `models` are those of its cells."""
    source, test = options["train"], options.get("test")
    unused = {*names("reader"), *_OF_TIME_SERIES, "protocol", "public_data"} - {*of_reader("corpus"), "download"}
    if odd := {name for name in unused if options.get(name) is not None}:
        raise ValueError(
            f"compare({min(odd)}=...): this option is not for the corpus of a language model. Leave out {min(odd)}."
        )
    length, tokens = options.get("length", _LENGTH), options.get("test_tokens", OPTIONS["test_tokens"].default)
    _validate.at_least_one("compare", "length", length, f"give the number of tokens in a sequence, such as {_LENGTH}")
    _validate.at_least_one(
        "compare", "test_tokens", tokens, "give the largest number of tokens that an evaluation reads"
    )
    prior = options.get("prior", Prior())
    name, tokenizer = _tokenizer(options.get("tokenizer"), models)
    given: Values = {key: str(options[key]) for key in ("text", "client", "token_dtype", "encoding") if key in options}
    given |= {"tokenizer": tokenizer, "separator": _separator(options.get("join_rows"))}
    splits, kept = _splits.Splits(()), prior.kept.characters
    if source == EMBEDDED:
        given.setdefault("client", "role")
        corpus = _with_characters(kept, functools.partial(_corpus.read, data.speeches(), **given), None)
    else:
        splits = _corpus.splits_of(source)
        read_train = functools.partial(_corpus.read, list(splits.train), **given)
        corpus = _with_characters(kept, read_train, _alphabet(splits, given))
        test = _corpus.validation_file(splits.train[0]) if test is None and len(splits.train) == 1 else test
    windows, tested = Windows.of(corpus.tokens, corpus.bounds, length), max(tokens // length, 1)
    clients = [client for client, size in zip(corpus.clients, windows.size, strict=False) if size]
    windows, corpora = _with_a_window(source, windows), [corpus]

    def held_out(shards: Sequence[Path]) -> Windows:
        corpora.append(_corpus.read(list(shards), like=corpus, **given | {"client": None}))
        return _with_a_window(shards[0], Windows.of(corpora[-1].tokens, corpora[-1].bounds, length))

    of_test = _shards_to_test(test, source, splits)
    train, held = (windows, held_out(of_test)) if of_test else _split(source, windows, test, tested)
    is_apart = splits.validation and not {path.resolve() for path in splits.validation} & {*map(Path.resolve, of_test)}
    validation = held_out(splits.validation) if is_apart else None
    text = Text(
        train=train,
        has_clients=bool(clients),
        is_in_memory=len(train) * length <= _IN_MEMORY,
        tested=tested,
        vocabulary=max(one.vocabulary for one in corpora),
        largest=max(one.largest for one in corpora),
        checksum=corpus.checksum,
        tokenizer=name or "characters" * bool(corpus.characters),
        characters=corpus.characters,
        stated=0 if name else corpus.stated,
        validation=validation,
        shards=len(splits.train) if splits.validation or splits.test else 0,
    )
    trained, evaluated = (train if text.is_in_memory else train.first(_SAMPLE)).population(), held.population(tested)
    return Data(
        train=trained if clients else trained.examples,
        test=evaluated if clients and not of_test else evaluated.examples,
        name=options.get("data_name") or _name_of(source, splits),
        kind="corpus",
        clients=clients,
        has_name_of_kit=source == EMBEDDED and "data_name" not in options,
        text=text,
    )


def _with_characters(kept: str, read: Callable[..., _corpus.Corpus], like: _corpus.Corpus | None) -> _corpus.Corpus:
    """Reads a corpus; if its tokens are characters, they get the numbers that a kept model has for them."""
    corpus = read(like=like)
    if not kept or corpus.characters in ("", kept):
        return corpus
    if new := sorted({*corpus.characters} - {*kept}):
        raise ValueError(
            f"compare(start_from): the text has the characters {_validate.shown(new)}, for which the saved model has "
            "no tokens. Remove these characters from the text, or train the saved model again with tokenizer=bytes and "
            "use that here too."
        )
    return read(like=corpus._replace(characters=kept))


def _alphabet(splits: _splits.Splits, given: Values) -> _corpus.Corpus | None:
    """The corpus of all splits of a folder, if its characters are the tokens."""
    held_out, has_characters = [*splits.validation, *splits.test], given["tokenizer"] in (None, "characters")
    if not held_out or not has_characters or _corpus.holds_tokens(held_out[0]):
        return None
    return _corpus.read([*splits.train, *held_out], **given | {"client": None})


def _shards_to_test(test: Any, source: Any, splits: _splits.Splits) -> Sequence[Path]:
    """All that the option `test` names; without it, or for the same folder, the test split or the validation split."""
    of_source = splits.test or splits.validation
    if not isinstance(test, str | os.PathLike):
        return of_source if test is None else ()
    if of_source and _files.located(test).resolve() == _files.located(source).resolve():
        return of_source
    own = _corpus.splits_of(test)
    return _splits.paths_of(test) if own.validation or own.test else own.train


def _name_of(source: Any, splits: _splits.Splits) -> str:
    if _splits.is_several(source) and "," in os.fspath(source):
        return f"{splits.train[0].name} and {len(splits.train) - 1} more"
    return _files.located(source).absolute().name


def _separator(join_rows: Any) -> str | None:
    """What stands between the rows that are joined; None if each is a document."""
    with contextlib.suppress(ValueError):  # any other word is the text
        join_rows = _by_name.meant("join_rows", join_rows, False)
    if join_rows is None or isinstance(join_rows, bool):
        return "" if join_rows else None
    return str(join_rows).replace("\\n", "\n")


def _tokenizer(given: Any, models: Sequence[Any]) -> tuple[str, Any]:
    """The name of the tokenizer, and what the reader takes for it; by default that of the pretrained models."""
    of_models = sorted(set(filter(None, map(pretrained.tokenizer_of, models))))
    if given is None and len(of_models) > 1:
        raise ValueError(
            "compare(model): the models have different tokenizers, but one comparison uses only one. Give "
            f"tokenizer={of_models[0]} if the models share their vocabulary, or run a comparison for each model."
        )
    given = next(iter(of_models), None) if given is None else given
    if given in _PLAIN and (trained := [pretrained.source_of(model) for model in models if pretrained.is_name(model)]):
        raise ValueError(
            f"compare(tokenizer={given}): the model {min(trained)} was trained with its own tokenizer, and needs that "
            "one. Leave out tokenizer."
        )
    if given is None:
        return "", None
    if not isinstance(given, str | os.PathLike):
        raise ValueError(
            f"compare(tokenizer={type(given).__name__}): a tokenizer object cannot be recorded with the results. Give "
            "the tokenizer's Hugging Face name or its folder."
        )
    if given in _PLAIN:
        return str(given), str(given)
    tokenizer = data.tokenizer(str(given))
    for source in sorted({pretrained.source_of(model) for model in models if pretrained.is_name(model)} - {str(given)}):
        _check_tokens(str(given), tokenizer, source)
    return str(given), tokenizer


def _check_tokens(name: str, tokenizer: Any, source: str) -> None:
    """Refuses a tokenizer that has other numbers for ordinary tokens of a pretrained model's own.

    Those of a base and a chat model often differ in a few special tokens, which get a warning.
    """
    try:
        inner = data.tokenizer(source).inner
    except ValueError:  # it has none, so that one must be given
        return
    own = inner.get_vocab()
    others = {number for _, number in own.items() - tokenizer.inner.get_vocab().items()}
    what = (
        f"compare(tokenizer={name}): {source} was trained with other token ids than this tokenizer's for "
        f"{len(others):,} of its {len(own):,} tokens"
    )
    fix = "Leave out the tokenizer, so that the model uses its own"
    if others - inner.get_added_tokens_decoder().keys():
        raise ValueError(f"{what}. {fix}.")
    if others:
        messages.warn(messages.DoubtfulModel, what, fix)


def _with_a_window(source: Any, windows: Windows) -> Windows:
    """Leaves out the clients whose text is shorter than one window."""
    if not len(windows):
        raise _too_short(source, windows, "an example")
    unused = 1 - len(windows) * windows.length / len(windows.tokens)
    if unused > _HELD_OUT and len(windows.size) > 1:
        messages.note(
            f"{unused:.0%} of the tokens are not used, since they do not fill a whole sequence at their client. Lower "
            "`length` to use more of them."
        )
    return windows.of_clients(windows.size > 0)


def _split(source: Any, windows: Windows, share: Any, tested: int) -> tuple[Windows, Windows]:
    if share is not None and not (isinstance(share, float) and 0 < share < 1):
        raise ValueError(
            f"compare(test={_validate.shown(share)}): for a corpus it must be a file or a share. Give the path of a "
            "second file, or a share to hold out, such as 0.1."
        )
    count = min(_HELD_OUT * len(windows), tested) if share is None else share * len(windows)
    train, held = windows.split(max(int(count), 1))
    if not len(held):
        raise _too_short(source, windows, "one example to train on and one to test on")
    return train, held


def _too_short(source: Any, windows: Windows, needed: str) -> ValueError:
    whose = "no client's text is long" if len(windows.size) > 1 else f"its {len(windows.tokens):,} tokens are not"
    return ValueError(
        f"{source}: {whose} enough for {needed} at length={windows.length}. Give a lower length, or more text."
    )
