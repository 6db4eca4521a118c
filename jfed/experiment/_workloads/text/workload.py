"""Trains a language model on the windows of a corpus, by a strategy or by a federated method.

A strategy always reads its batches from the host. So does a federated method if the corpus is large: in each round a
client then gets the next of its windows, as many as its local steps read.

Notation: T tokens in a window, B windows in a batch, H steps in a round.
"""

import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import _marks, _validate, data, declare, parallel
from jfed._training import _declaration
from jfed.core import Algorithm, ClientWork, Cohort, Population, Sampler, Tree
from jfed.experiment import _by_name
from jfed.experiment._by_name import Values
from jfed.experiment._workloads import examples, objective
from jfed.experiment._workloads.clients import BATCHES, Clients, examples_of, key_of, length
from jfed.experiment._workloads.distributed import batches, memory
from jfed.experiment._workloads.evaluation import Evaluation, with_perplexity
from jfed.experiment._workloads.request import Request
from jfed.experiment._workloads.text import export
from jfed.experiment._workloads.text.windows import Text, Windows
from jfed.experiment._workloads.workload import Facts, Made, Outline, with_extras
from jfed.experiment.options import names

_LOGITS = 2**25  # that an evaluation computes at once
_TOKENS = 2**12  # likewise
_TRACED = 2  # windows of each client, with which the programs of a streamed run are checked
_IN_MEMORY_ONLY = "needs all examples in memory, and this corpus is streamed. Leave it out."


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class _Streamed(Clients):
    """Clients whose `train` has only their first windows."""

    windows: Windows
    for_tuning_on: tuple[Windows, Windows]  # to train and to validate

    def for_tuning(self) -> tuple[Population, Tree]:
        return self.of_seed(0)[0], self.for_tuning_on[1].population(length(examples_of(self.test))).examples

    def source(self, *, tunes: bool) -> data.Source:
        return (self.for_tuning_on[0] if tunes else self.windows).source()


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class _Language(examples.Examples):
    """What strategies and federated methods share."""

    text: Text

    def evaluation(self, algorithm: Algorithm, declared: declare.Method, values: Values) -> Evaluation:
        """Adds the perplexity."""
        return with_perplexity(super().evaluation(algorithm, declared, values))

    def export(self, folder: Path, params: Callable[[], Tree], *, is_asked: bool) -> None:
        """Writes the model for transformers."""
        export.write(folder, self.model, self.blueprint, self.text, params, is_asked=is_asked)

    def description(self) -> Values:
        """Adds the whole corpus, of which `train` may be a part."""
        return super().description() | {"train tokens": f"{len(self.text.train)} windows of {self.text.checksum}"}

    def caption(self, facts: Facts, outline: Outline) -> Facts:
        """Counts tokens in place of examples."""
        text, window = self.text, self.text.train.length
        facts = super().caption(facts, outline._replace(training_examples=len(text.train) * window))
        tokens = f"the tokenizer {text.tokenizer} and " * bool(text.tokenizer)
        return facts | {
            "tokens": f"Next-token prediction with {tokens}a vocabulary of {text.vocabulary:,}. Length: {window}.",
            "test": f"{outline.test_examples * window:,} held-out tokens",
        }


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class _OnDevices(_Language, batches.Distributed):
    """All strategies of a seed read the same windows in the same order, without replacement in an epoch."""

    clients: _Streamed

    def around(self, parts: Made, values: Values, order_of: Callable[[str], Callable]) -> Made:
        """Makes rounds whose batches are streamed."""
        steps, size, window = values["local_steps"], values["batch_size"], self.text.train.length
        available = len(self.clients.for_tuning_on[0] if values["tune"] else self.clients.windows)
        if available < size:
            raise ValueError(
                f"compare(batch_size={size}): the text has {available} windows of {window} tokens to train on, fewer "
                "than a batch. Give a lower batch_size or length, or more text."
            )
        made = super().around(parts, values, order_of)

        def round_fn(state: Tree, batch: Tree, key: jax.Array) -> tuple[Tree, dict]:
            of_steps = jax.tree.map(lambda x: x.astype(jnp.int32).reshape(steps, size, window), batch)
            state, metrics = made.algorithm.round(state, of_steps, key)
            return state, metrics | {"trained_tokens": jnp.float32(steps * size * window)}

        def stream(seed: int, tunes: bool) -> tuple[Sampler, data.Source]:
            return _in_epochs(steps, size, key_of(seed, BATCHES)), self.clients.source(tunes=tunes)

        def summarise(state: Tree, test: Tree, population: Population) -> Values:
            return made.summarise(state, test, population) | {"steps_a_round": steps}

        algorithm = _declaration.wrapped(made.algorithm, round=round_fn)
        return with_extras(made._replace(algorithm=algorithm, summarise=summarise), stream=stream)

    def caption(self, facts: Facts, outline: Outline) -> Facts:
        """Its batches are drawn without replacement."""
        facts = super().caption(facts, outline)
        return facts | {"steps": "", "steps_in_epochs": facts["steps"]}


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class _AtClients(_Language):
    """Federated and decentralised methods."""

    def around(self, parts: Made, values: Values, order_of: Callable[[str], Callable]) -> Made:
        """Counts the tokens of a round, and streams a large corpus."""
        algorithm, clients, work = parts.algorithm, self.clients, values["work"]

        def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
            cohort = cohort._replace(examples=jax.tree.map(jnp.int32, cohort.examples))
            state, metrics = algorithm.round(state, cohort, key)
            return state, metrics | {"trained_tokens": _windows_read(work, cohort) * self.text.train.length}

        parts = parts._replace(algorithm=_declaration.wrapped(algorithm, round=round_fn))
        parts = with_extras(parts, check_memory=functools.partial(memory.check_one_device, self.model))
        if not isinstance(clients, _Streamed):
            return parts
        sampler = _with_next_windows(parts.sampler, _windows_of_a_round(values))
        parts = parts._replace(sampler=sampler)
        return with_extras(parts, stream=lambda seed, tunes: (sampler, clients.source(tunes=tunes)))

    def caption(self, facts: Facts, outline: Outline) -> Facts:
        """Says how a large corpus without clients is divided."""
        is_divided = isinstance(self.clients, _Streamed) and not self.text.has_clients
        return super().caption(facts, outline) | ({"partition": "into consecutive parts"} if is_divided else {})


def workload(request: Request) -> _Language:
    """Makes the workload of a corpus: that of strategies if the request has devices."""
    text = request.data.text
    assert text is not None
    if request.options["train"] is not request.data.train and not text.is_in_memory:
        raise ValueError(f"compare: another partition {_IN_MEMORY_ONLY}")
    has_devices = request.values.get("devices") is not None
    plain = batches.workload(request) if has_devices else examples.workload(request)
    logits = _checked_logits(plain, text)
    at_once = max(min(_TOKENS, _LOGITS // logits) // text.train.length, 1)
    clients = dataclasses.replace(plain.clients, test_batch=at_once)
    if has_devices:
        clients = dataclasses.replace(clients, test=examples_of(clients.test))
    elif not isinstance(clients.test, Population | float):  # for personal models
        owner = np.arange(length(clients.test)) % clients.number
        clients = dataclasses.replace(
            clients, test=data.by_owner(clients.test, owner, num_clients=clients.number, allow_empty=True)
        )
    if has_devices or not text.is_in_memory:
        clients = _streamed(request, clients, text.train if text.has_clients else text.train.divided(clients.number))
    fields = vars(plain) | {"clients": clients, "text": text, "metric": "loss", "unit": "tokens"}
    fields["has_own_batches"] = has_devices
    fields["refuses"] = dict(plain.refuses) | {"augment": "it is not for a language model. Leave it out."}
    if text.tokenizer in ("", "characters"):
        fields["exposes"] = (
            "the vocabulary comes from the training data without noise. Give a fixed one, as tokenizer=bytes."
        )
    return _OnDevices(**fields) if has_devices else _AtClients(**fields)


def _checked_logits(plain: examples.Examples, text: Text) -> int:
    """The number of the model's logits, which must have one for each token."""
    shape = objective.output_shape(plain.model, plain.clients.first_examples()["x"])
    if shape is not None and shape[:-1] != (text.train.length,) and "loss" not in plain.options:
        raise ValueError(
            f"compare(model): it returns {list(shape)} for a text, and no logits for each token. Name a language model "
            "such as transformer; or if the file is a table, the column to predict as label."
        )
    if shape and shape[-1] <= text.largest:
        fix = "Let the model take an argument vocab_size"
        if not text.tokenizer:
            fix += ", or give the token_dtype with which the file was written"
        raise ValueError(
            f"compare(model): the text has the token {text.largest:,}, and the model {shape[-1]:,} logits. {fix}."
        )
    return shape[-1] if shape else text.vocabulary


def _streamed(request: Request, clients: Clients, windows: Windows) -> _Streamed:
    if asked := [name for name in (*names("scenario"), "partition") if request.values.get(name) is not None]:
        raise ValueError(f"compare({asked[0]}=...): it {_IN_MEMORY_ONLY}")
    if request.validates or not isinstance(clients.validation, float) or isinstance(clients.test, float):
        raise ValueError(f"compare: a choice of further test or validation data {_IN_MEMORY_ONLY}")
    held = min(int(clients.validation * len(windows)), length(examples_of(clients.test)))
    fields: Any = vars(clients) | {"train": windows.first(_TRACED).population(), "partition": None}
    return _Streamed(**fields, windows=windows, for_tuning_on=windows.split(max(held, 1)))


def _in_epochs(steps: int, size: int, key: jax.Array) -> Sampler:
    """The sampler of H batches of `parallel.batches` at once, [H B, T]."""
    of_step: Any = _marks.of(parallel.batches(size, key=key)).rows

    def rows(count: int, t: jax.Array) -> jax.Array:
        return jax.vmap(lambda step: of_step(count, t * steps + step))(jnp.arange(steps)).reshape(-1)

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Tree:
        return jax.tree.map(lambda x: x[rows(len(x), t)], population.examples)

    return _marks.add(sample, rows=rows)


def _windows_read(work: ClientWork, cohort: Cohort) -> jax.Array:
    """By the local steps of a cohort; the last batch of an epoch may be short."""
    batch_size = _marks.of(work.steps).local_steps.batch_size or jnp.maximum(cohort.size, 1)
    batching = _marks.of(work.steps).local_steps.batching
    size = cohort.size if batching is None else batching.visits(cohort.size)
    epochs, rest = jnp.divmod(cohort.steps, jnp.maximum(-(-size // batch_size), 1))
    return jnp.sum(epochs * size + rest * batch_size, dtype=jnp.float32)


def check_streamed(values: Values) -> None:
    """Refuses the methods and options that read more of a client's examples than its round gets."""
    method, declared = _by_name.name_of(values["method"]), _by_name.declaration(values["method"])
    if declared.before_test or declared.adapt or declared.gradients or declared.clients == "pooled":
        raise ValueError(f"compare(methods): {method} {_IN_MEMORY_ONLY}")
    if asked := [name for name in (*names("privacy"), "epsilon", "attack") if values.get(name)]:
        raise ValueError(f"compare({asked[0]}=...): it {_IN_MEMORY_ONLY}")


def _windows_of_a_round(values: Values) -> int:
    """How many of a client's windows are streamed."""
    check_streamed(values)
    if not _validate.is_whole(values.get("local_steps"), 1):
        raise ValueError("compare: this corpus is too large for a whole epoch in each round. Give local_steps=10.")
    return values["local_steps"] * values["batch_size"]


def _with_next_windows(sampler: Sampler, count: int) -> Sampler:
    """Narrows each client of round t to part t of its windows, in parts of `count`; its weight stays."""

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        cohort = sampler(population, key, t)
        size, parts = jnp.minimum(cohort.size, count), jnp.maximum(-(-cohort.size // count), 1)
        return cohort._replace(start=cohort.start + jnp.minimum(t % parts * count, cohort.size - size), size=size)

    return _marks.add(sample, most_rows=count)
