"""Reads the data of a comparison: a data set by name, images or a table in files, or arrays."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import jax
import numpy as np

from jfed import data, graphs, messages
from jfed._storage import _files
from jfed.core import Population
from jfed.data import _hugging_face
from jfed.experiment import _by_name, _own_objects, _spelling, registry
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.clients import examples_of
from jfed.experiment._workloads.data import (
    alignment,
    frames,
    held_out,
    hugging_face,
    images,
    labels,
    libsvm,
    partitions,
    public,
    pytorch,
    tables,
    timeline,
)
from jfed.experiment._workloads.data.encoding import Encoding, Prior
from jfed.experiment._workloads.data.record import Data
from jfed.experiment._workloads.text import reading as corpora
from jfed.experiment.options import OPTIONS, of_reader
from jfed.graphs.readers import is_graph

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data.words import Words

_TABLE_ENDINGS = (".csv", ".tsv", ".txt", ".xlsx", ".xlsm", ".xls", ".parquet", ".jsonl")
_OF_IMAGES_ONLY = tuple(name for name in of_reader("images") if name not in of_reader("table"))


def reader_options(*sources: Any) -> tuple[str, ...]:
    """The names of the values that go to the reader of any of some sources, which they may declare a corpus."""
    options: list[str] = []
    for source in sources:
        may_be_corpus = isinstance(source, str | os.PathLike) and (source == corpora.EMBEDDED or _is_path(source))
        options += _own_options(source)
        options += [name for name in of_reader("corpus") if OPTIONS[name].yields and may_be_corpus]
    return tuple(dict.fromkeys(options))


def needs_reading(source: Any) -> bool:
    """Whether a value of `train` is a name, a file or another library's data set, and not yet examples."""
    is_read_by_jfed = isinstance(source, str | os.PathLike | data.Images | data.Table | data.SparseTable | data.Words)
    is_read_by_jfed |= tables.are_several(source) or frames.needs_encoding(source)
    return is_read_by_jfed or frames.is_frame(source) or frames.are_sparse(source) or _is_data_set(source)


def is_unread(part: Any) -> bool:
    """Whether a part of the data is one that `examples` reads."""
    return _is_own(part) or pytorch.is_dataset(part) or _hugging_face.is_source(part) or frames.are_sparse(part)


def _is_data_set(source: Any) -> bool:
    return pytorch.is_dataset(source) or hugging_face.is_source(source)


def _own_options(source: Any) -> tuple[str, ...]:
    if _is_own(source) or _is_hugging_face(source):
        return (*of_reader("name"), *hugging_face.OPTIONS)
    if not isinstance(source, str | os.PathLike):
        if frames.is_frame(source):
            return ("edges", "node", "ends", "label", "client", "part", "task", "leave_out", "words", "missing")
        if tables.are_several(source):
            return of_reader("table")
        if is_graph(source):
            return ("label", "client")
        return ("task",) if isinstance(source, data.Table | data.SparseTable) else ()
    if not _is_path(source):
        return of_reader("name") + ("task",) * (_name_in(libsvm.spelled(str(source))) == "libsvm")
    if tables.are_several(source) and not is_graph(source):  # which may also name images in another folder
        return (*of_reader("table"), *_OF_IMAGES_ONLY)
    return of_reader("table" if is_graph(source) or _is_table(_files.located(source)) else "images")


def is_list(sources: Sequence[Any], name: str) -> bool:
    """Whether several values of an option are one list for the reader of some sources, and not settings."""
    return name in OPTIONS and OPTIONS[name].kind == "list" and name in reader_options(*sources)


def read(train: Any, test: Any, options: Values, name: str | None = None) -> Data:
    """Reads the data if `train` is a name or a path, and finds their test part.

    Args:
      train: as in `compare`.
      test: as in `compare`.
      options: has the values that `reader_options` names. With "for_problem" there is no test part, and under
        "prior" is what a kept model or earlier runs have decided.
      name: for the caption; by default the name of the data set or the file.

    Returns:
      The data, whose `test` is None only if `train` are arrays and `test` is None.
    """
    if odd := {name for name in reader_options(train) if options.get(name) is not None} - {*_own_options(train)}:
        raise ValueError(
            f"compare({min(odd)}=...): this option applies only to the corpus of a language model. Give a tokenizer "
            f"too, or leave out {min(odd)}."
        )
    prior = options.get("prior", Prior())
    return alignment.with_prior(_with_public(train, test, options, name), prior)


def _with_public(train: Any, test: Any, options: Values, name: str | None) -> Data:
    """`_read`, with the examples of `public_data`, from which the encoding then comes."""
    test = _own_part("test", test, options)
    source = _own_part("public_data", options.get("public_data"), options)
    if source is None:
        return _read(train, test, options, name)
    is_test, is_file = isinstance(source, str) and source == "test", isinstance(source, str | os.PathLike)
    whole = _read(train, test, options | {"like": test if is_test else source}, name)
    whole = whole._replace(shares_clients=is_test and test is None and not whole.data_set and whole.own_test is None)
    if whole.kind == "texts":
        if not is_file:
            raise ValueError(
                "compare(public_data=...): for next-word prediction, the public data must be a file of texts, on which "
                "the vocabulary is counted. Give the path of that file."
            )
        if whole.vocabulary_of == "train":
            raise ValueError(
                "compare(public_data=...): the vocabulary has been counted on the training texts already, not on the "
                "public ones. Give the training texts as a file path, or read them with data.read_words(..., "
                "vocabulary_of=FILE)."
            )
        return whole._replace(public=whole.test, shares_clients=whole.shares_clients and whole.vocabulary_of == "test")
    if is_test and (whole.test is None or isinstance(whole.test, float)):
        raise ValueError(
            "compare(public_data='test'): there is no fixed test set to treat as public, since each seed holds out "
            "other test examples. Give test examples as `test`, or give separate public examples as `public_data`."
        )
    if whole.rules is not None and whole.public is None:
        if not (frames.is_frame(options["public_data"]) or is_test or (is_file and not tables.are_several(source))):
            raise ValueError(
                "compare(public_data=...): the training data are a table, so the public data must be one table too. "
                "Give a single file or a DataFrame with the same columns."
            )
        if not is_test:
            raise ValueError(
                "compare(public_data=...): the columns of the training table have been encoded already, without the "
                "public data. Give the training table as a file path or a DataFrame, so that compare can encode it by "
                "the public table."
            )
        whole = whole if options.get("prior", Prior()).kept.rules else public.with_rules_of_test(whole)
    if is_test or whole.public is not None:
        return whole._replace(public=whole.test if is_test else whole.public)
    if is_file:
        raise ValueError(
            f"compare(public_data={source!r}): public_data can be a file only if the training data are a table or "
            "texts. Give public_data='test', or give the public examples as arrays."
        )
    return whole._replace(public=examples(source, whole.classes))


def examples(source: Any, classes: Sequence[str]) -> Any:
    """Reads further examples beside the training set: a data set of another library, or one in a user's file."""
    source = frames.dense(_own_part("examples", source, {}))
    return hugging_face.examples(source, classes) if _hugging_face.is_source(source) else pytorch.examples(source)


def _read(train: Any, test: Any, options: Values, name: str | None) -> Data:
    """`read`; under "like", the options may have the file from which rules or vocabulary come."""
    like, of_public, has_public = options.get("like"), None, options.get("public_data") is not None
    is_one_file = isinstance(like, str | os.PathLike) and not tables.are_several(like)
    like = like if is_one_file or frames.is_frame(options.get("public_data")) else None
    own_test, data_set, is_whole = None, "", options.get("for_problem", False) and test is None
    in_time = {name: options[name] for name in options.keys() & {"split", "window", "horizon"}}
    time, usual_task, has_name_of_kit = options.get("time"), None, False
    if time is not None:
        if not ({*of_reader("table")} <= {*_own_options(train)} or frames.is_frame(train)):
            raise ValueError(
                f"compare(time={time!r}): `time` names a column, but the training data are not a table's file or a "
                "DataFrame. Sort the examples by time yourself, and give split='time' instead."
            )
        in_time.setdefault("split", "time")
    prior = options.get("prior", Prior())
    kept, are_series, period = prior.kept, "window" in in_time, timeline.length_in(options)
    of_online = options | {"test": test, "prior": prior}
    of_tables: Values = {"kept": kept.rules, "are_series": are_series, "period": period}
    is_own, partition = _is_own(train), partitions.given(options.get("partition"))
    if is_own:
        name = name or _spelling.after_files(train)
        train, own_test = _own_data(train, options)
        test = own_test if test is None else test
    if options.get("edges") is not None or (is_graph(train) and (not isinstance(train, str) or _is_path(train))):
        name = name or (_files.located(train).absolute().name if isinstance(train, str | os.PathLike) else "")
        train = _graph(train, {name: options[name] for name in options.keys() & {*reader_options(train)}})
    if _is_hugging_face(train):
        name = name or (_files.located(train).absolute().name if isinstance(train, str | os.PathLike) else "")
        own = {name: options[name] for name in hugging_face.OPTIONS if options.get(name) is not None}
        is_of_flower = _hugging_face.is_partitioner(partition)
        train, test = hugging_face.read(train, test, own, partition if is_of_flower else None, kept.rules)
        partition = None if is_of_flower else partition
    train, test = pytorch.parts(frames.dense(train), frames.dense(test))
    if (joined := frames.as_table(train)) is not None:
        train, options = joined, options | {"label": frames.label_of(train)}
    if isinstance(train, data.Table):
        train = alignment.unless_alike(alignment.OF_START, train, kept.rules)
    if options.get("id") is not None:
        if time is not None or like is not None or is_whole:
            other = "time" if time is not None else "problem" if is_whole else "public_data"
            raise ValueError(
                f"compare(id=..., {other}=...): tables that are joined by `id` cannot be used with `{other}`. Join the "
                "parties' tables into one file first, and leave out id."
            )
        name = name or (_files.located(train).absolute().name if isinstance(train, str | os.PathLike) else "")
        own = {name: options[name] for name in options.keys() & {*of_reader("table")} - {"download"}}
        train, test = tables.of_parties(train, test, own, kept.rules, pools_test=prior.pools_test), None
    if frames.is_frame(train) or (isinstance(train, Mapping) and tables.are_several(train)):
        own = {name: options[name] for name in options.keys() & {*reader_options(train)} - {"download"}}
        train, test, of_public = tables.read(train, test, own, time, like, **of_tables)
    if isinstance(train, str | os.PathLike):
        options = {name: x for name, x in options.items() if name in (*reader_options(train), "validation")}
        download = options.pop("download", False)
        if _is_path(train):
            path = _files.located(train)
            name = name or path.absolute().name
            if options.get("text") is not None:
                train, test = _words(path, test, options, like or ("test" if has_public else "train"), kept), None
            elif libsvm.is_file(path, options):
                train = libsvm.read(path, options | {"time": time})
            elif _is_table(path) and all(options.get(name) is None for name in _OF_IMAGES_ONLY):
                train, test, of_public = tables.read(path, test, options, time, like, **of_tables)
            else:
                train, test = images.read(path, test, options)
        else:
            name = name or _spelling.after_files(os.fspath(train))
            has_name_of_kit = name == os.fspath(train)
            data_set, usual_task = _name_in(os.fspath(train)), libsvm.task_of(os.fspath(train))
            train, own_test = _data_set(
                libsvm.spelled(os.fspath(train)),
                download=download,
                words_of=like or ("test" if has_public else "train"),
                words=kept.words,
            )
            if isinstance(train, data.Table):
                train = alignment.recoded(alignment.OF_START, train, kept.rules)
            test = own_test if test is None else test
    if isinstance(train, graphs.Graph) and (in_time or is_whole):
        option = "time" if time is not None else min(in_time, default="problem")
        raise ValueError(f"compare({option}=...): this option does not apply to a graph. Leave out {option}.")
    if isinstance(train, data.SparseTable):
        if is_whole:
            rows = {"row": np.arange(len(train.y)), "y": train.y}
            return Data(rows, None, name or "", features=train.x, has_name_of_kit=has_name_of_kit)
        train, test = libsvm.tables(train, test)
    if isinstance(train, data.Words):
        if test is not None:
            raise ValueError("compare(test=...): these texts already come with a test set. Leave out `test`.")
        whole = Data(train.train, train.test, name or "", "texts", data_set=data_set, clients=train.clients)
        whole = whole._replace(words=train.vocabulary, vocabulary_of=train.vocabulary_of)
    elif isinstance(train, data.Images):
        whole = images.as_data(train, test)._replace(name=name or "", own_test=train.test, data_set=data_set)
        whole = whole._replace(parts=train.parts, validation=train.validation if "validation" in options else None)
    elif isinstance(train, data.Table):
        are_amounts = are_series or (is_whole and not train.classes)  # a problem takes labels as they are
        task = options.get("task", "regression" if are_amounts else usual_task)
        whole = tables.as_data(train, test, task, by_client=are_series, pools_test=prior.pools_test)._replace(
            name=name or "", public=of_public
        )
    elif isinstance(train, Data):
        whole = train._replace(name=name or "", test=train.test if test is None else test)
    else:
        whole = Data(train, test, name or "", own_test=pytorch.examples(own_test), data_set=data_set, are_read=is_own)
        whole = whole._replace(feature_names=frames.columns(train), declared_classes=labels.declared(train))
    has_reader = whole.kind != "arrays" or isinstance(train, Data)
    whole = whole._replace(has_name_of_kit=has_name_of_kit)
    whole = whole._replace(test=examples(whole.test, whole.classes)) if _hugging_face.is_source(whole.test) else whole
    if partition is not None and time is not None:
        raise ValueError(
            "compare(partition): the partition lists row numbers, but `time` sorts the rows, which changes their "
            "numbers. Name each row's client in a column, and give client=COLUMN instead of partition."
        )
    whole = whole if partition is None else partitions.applied(whole, partition)
    if (in_time or period is not None) and time is None:
        messages.note(
            "The rows are assumed to be in chronological order. For a table, give time=COLUMN to sort them by a column."
        )
    if period is not None:
        return timeline.online(whole, period, of_online)
    if is_whole:
        return whole._replace(test=None)
    whole = held_out.by_time(whole, **in_time)
    if whole.test is None and has_reader:
        whole = held_out.at_random(whole)
        messages.note(whole.note)
    return whole


def _is_own(source: Any) -> bool:
    return isinstance(source, str) and _spelling.is_own(source)


def _is_hugging_face(source: Any) -> bool:
    return (not isinstance(source, str) or _is_path(source)) and hugging_face.is_source(source)


def _own_part(kind: str, given: Any, options: Values) -> Any:
    """The object that a text such as "mine.py:examples" names or makes; any other value stays as it is."""
    if not _is_own(given):
        return given
    named = _own_objects.object_in(kind, given)
    if not callable(named):
        return frames.in_pandas(named)
    supplied = {"key": jax.random.key(0), "download": options.get("download", False)}
    if "seed" in _by_name.required(named) and "seed" not in dict(_spelling.name_of(given).arguments):
        return lambda seed: registry.made("data", given, supplied | {"seed": seed})
    return frames.in_pandas(registry.made("data", given, supplied))


def _own_data(text: str, options: Values) -> tuple[Any, Any]:
    """What a user's file has in place of `train`; and of `test`, if it has a pair."""
    loaded = _own_part("data", text, options)
    train, test = loaded[:2] if _is_pair(loaded) else (loaded, None)
    if odd := {name for name in hugging_face.OPTIONS if options.get(name) is not None} - {*_own_options(train)}:
        raise ValueError(
            f"compare({min(odd)}=...): this option does not apply to the {type(train).__name__} that {text} provides. "
            f"Leave out {min(odd)}."
        )
    return train, test


def _is_pair(loaded: Any) -> bool:
    """Whether a value begins with a training and a test set, and is neither one set nor a list of clients."""
    is_one_set = isinstance(loaded, Population | data.Images | data.Table | data.SparseTable | data.Words)
    if is_one_set or not isinstance(loaded, tuple | list) or len(loaded) < 2:
        return False
    if isinstance(loaded, tuple) or not _is_data_set(loaded):
        return True
    if len(loaded) == 2:
        messages.note(
            "The list of two data sets is read as a training set and a test set. If they are two clients, return "
            "(clients, None) instead."
        )
    return len(loaded) == 2


def _name_in(text: str) -> str:
    return text.partition(":")[0].lower().replace("-", "_")


def pooled_for_partition(values: Values) -> Values:
    """Returns the values of a cell; the examples of all clients are pooled if it asks for other clients."""
    train = values["train"]
    if not isinstance(train, Population):
        return values
    if "partition" not in values and values.get("num_clients", len(train.size)) == len(train.size):
        return values
    return values | {"train": train.examples, "test": examples_of(values["test"])}


def _is_path(source: str | os.PathLike) -> bool:
    """Whether the data are meant to be a folder or a file; the name of a data set keeps its meaning."""
    if not isinstance(source, str):
        return True
    if _name_in(source) in graphs.__all__ and _holds_data(_files.located(source)):  # such as one's own folder "pubmed"
        return True
    if _name_in(source) in registry.spellings("data") or _spelling.is_own(source) or source.endswith(".py"):
        return False
    return (
        _files.located(source).exists() or "/" in source or source.lower().endswith((*_TABLE_ENDINGS, *corpora.ENDINGS))
    )


def _holds_data(path: Path) -> bool:
    """Whether a path is a file, a graph, or a folder that is neither empty nor one of comparisons."""
    if not path.is_dir() or is_graph(path):
        return path.exists()
    return any(path.iterdir()) and not any(any(path.glob("*/" * depth + "cells.json")) for depth in range(3))


def _is_table(path: Path) -> bool:
    """Whether a path is that of tables; other folders, and Parquet files with a column of images, hold images."""
    if not path.is_file():
        return tables.are_several(path) if path.exists() else path.suffix.lower() in _TABLE_ENDINGS
    from jfed.data._images import _parquet

    with open(path, "rb") as file:
        is_parquet = file.read(4) == b"PAR1"
    return not (is_parquet and _parquet.holds_images(path))


def _data_set(text: str, *, download: bool, words_of: Any, words: Sequence[str]) -> tuple[Any, Any]:
    """The examples or clients to train on and those to test on; or a `data.Images` or `data.Table`, and None."""
    supplied: Values = {"key": jax.random.key(0), "download": download, "vocabulary_of": words_of}
    function, unnamed, named = registry.found("data", text)
    if function is data.femnist and not unnamed and "writers" not in named:
        supplied["key"] = None  # it draws a number of writers, and all of them need no key
    if function is data.shakespeare_words and words:
        supplied["vocabulary"] = words
    loaded = registry.made("data", text, supplied)
    if isinstance(loaded, data.Images | data.Table | data.Words):
        return loaded, None
    if is_graph(loaded):
        return graphs.read(loaded), None
    if function is data.libsvm:
        return loaded
    if function is data.mnist_by_writer:
        return loaded[2], loaded[1]
    if function is data.adult:
        loaded = [{"x": np.hstack([part["person"], part["work"]]), "y": part["y"]} for part in loaded[:2]]
    return loaded[0], loaded[1]


def _graph(source: Any, options: Values) -> graphs.Graph:
    return graphs.read(source, **tables.with_columns(options | {"download": None}))


def _words(path: Path, test: Any, options: Values, vocabulary_of: Any, kept: Encoding) -> "Words":
    own: Values = tables.with_columns(options) | {"text": str(options["text"])}
    if "characters" in own:
        own["characters"] = _by_name.meant("characters", own["characters"], False)
    of_texts = {"text", "client", "vocabulary", "length", "characters"}
    if odd := own.keys() - {*of_texts, *of_reader("second table"), "validation"}:
        raise ValueError(
            f"compare({min(odd)}=...): this option does not apply to next-word prediction on texts. Leave out "
            f"{min(odd)}."
        )
    own.pop("validation", None)
    if kept.words:
        cuts = kept.cuts_phrases
        own |= {"vocabulary": kept.words} | ({} if cuts is None else {"characters": _by_name.meant("", cuts, False)})
    if not (test is None or isinstance(test, str | os.PathLike | float)):
        raise ValueError(
            "compare(test=...): for next-word prediction, test must be a file or a share. Give the path of a second "
            "file, or the share of each author's texts to hold out, such as 0.2."
        )
    return data.read_words(path, test=test, vocabulary_of=vocabulary_of, **own)
