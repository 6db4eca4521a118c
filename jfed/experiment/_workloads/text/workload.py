"""Trains a language model on the windows of a corpus, by a strategy or by a federated method.

A strategy always reads its batches from the host. So does a federated method if the corpus is large: in each round a
client then gets the next of its windows, as many as its local steps read.

Notation: T tokens in a window, B windows in a batch, H steps in a round.
"""

import dataclasses
import functools
from collections.abc import Callable, Set
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import data, declare, parallel
from jfed._base import _marks, _validate
from jfed._distributed import _processes
from jfed._training import _declaration
from jfed.core import Algorithm, ClientWork, Cohort, Population, Sampler, Tree
from jfed.experiment import _by_name, _strategies
from jfed.experiment._by_name import Values
from jfed.experiment._described import described
from jfed.experiment._workloads import examples, objective
from jfed.experiment._workloads.clients import BATCHES, Clients, examples_of, key_of, length
from jfed.experiment._workloads.data import pretrained
from jfed.experiment._workloads.distributed import batches, costs, local_steps, memory
from jfed.experiment._workloads.evaluation import Evaluation, with_perplexity
from jfed.experiment._workloads.request import Request
from jfed.experiment._workloads.text import export
from jfed.experiment._workloads.text.windows import Text, Windows
from jfed.experiment._workloads.workload import Facts, Made, Outline, with_extras
from jfed.experiment.options import names
from jfed.experiment.plan import _recipe
from jfed.experiment.throughput import Throughput, _of_any_model
from jfed.experiment.training._stepwise import Stepwise

_LOGITS = 2**25  # that an evaluation computes at once
_TOKENS = 2**12  # likewise
_TRACED = 2  # windows of each client, with which the programs of a streamed run are checked
_RATE_AT = "learning rate at"  # a value that no function can name
_OF_A_ROW = ("round", "seconds", "train_loss", "gradient_norm", "learning_rate", "tokens_per_second", "mfu")
_TOTALS = ("trained_tokens", "bytes_up", "bytes_down", "bytes_sent")
_OF_A_STEP = ("steps_a_round", "step_bytes", "step_seconds", "device_bytes", "pipeline_bubble")
_BY_AXIS = ("step_bytes_data", "step_bytes_pipe", "step_bytes_tensor")
_IN_MEMORY_ONLY = "needs all examples in memory, but this corpus is streamed."


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class _Streamed(Clients):
    """Clients whose `train` has only their first windows."""

    windows: Windows
    for_tuning_on: tuple[Windows, Windows]  # to train and to validate
    validates: bool = False  # whether all runs train and validate so

    @property
    def validate(self) -> bool:
        return self.validates

    @functools.cached_property
    def validation_examples(self) -> Tree:
        return self.for_tuning_on[1].population(length(examples_of(self.test))).examples

    def for_tuning(self) -> tuple[Population, Tree]:
        return self.of_seed(0)[0], self.validation_examples

    def trained_windows(self, *, tunes: bool) -> Windows:
        return self.for_tuning_on[0] if tunes or self.validates else self.windows

    def source(self, *, tunes: bool) -> data.Source:
        return self.trained_windows(tunes=tunes).source()


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class _Language(examples.Examples):
    """What strategies and federated methods share."""

    text: Text
    merges_lora: bool = True

    def evaluation(self, algorithm: Algorithm, declared: declare.Method, values: Values) -> Evaluation:
        """Adds the perplexity, and the columns of a validation split that chooses the round."""
        evaluation, clients = with_perplexity(super().evaluation(algorithm, declared, values)), self.clients
        if not (isinstance(clients, _Streamed) and clients.validates):
            return evaluation

        def means(state: Tree, examples: Tree, population: Population) -> dict[str, jax.Array]:
            validated = evaluation.means(state, clients.validation_examples, population)
            return evaluation.means(state, examples, population) | {f"validation_{n}": x for n, x in validated.items()}

        return evaluation._replace(means=means)

    def export(self, folder: Path, params: Callable[[], Tree], *, is_asked: bool) -> bool:
        """Writes the model for transformers."""
        return export.write(folder, self.model, self.blueprint, self.text, params, merges=self.merges_lora)

    def description(self) -> Values:
        """Adds the whole corpus, of which `train` may be a part."""
        own: Values = {"train tokens": f"{len(self.text.train)} windows of {self.text.checksum}"}
        if isinstance(self.clients, _Streamed) and self.clients.validates:
            own["validated on"] = described(self.clients.validation_examples)
        return super().description() | own

    def caption(self, facts: Facts, outline: Outline) -> Facts:
        """Counts tokens in place of examples."""
        text, window = self.text, self.text.train.length
        facts = super().caption(facts, outline._replace(training_examples=len(text.train) * window))
        tokens = f"the tokenizer {text.tokenizer} and " * bool(text.tokenizer)
        if isinstance(self.clients, _Streamed) and self.clients.validates:
            count = length(self.clients.validation_examples) * window
            facts["validated"] = f"validation data, {count:,} further held-out tokens"
            facts["chosen"] = facts["chosen"] and "on validation data"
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
        available = len(self.clients.trained_windows(tunes=bool(values["tune"])))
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
        throughput = functools.partial(self._throughput, steps * size)
        counted = made._replace(algorithm=algorithm, summarise=summarise)
        return with_extras(counted, stream=stream, throughput=throughput)

    def for_method(self, values: Values) -> Values:
        """Notes the learning rate of each step, before the optimizer that is made of it replaces its name."""
        is_made = _by_name.declaration(values["method"]).is_strategy and "optimizer" in _by_name.takes(values["method"])
        return super().for_method(values) | {_RATE_AT: _recipe.rate_at(values) if is_made else None}

    def _stepwise(self, step: Algorithm, values: Values, at_once: int) -> Stepwise:
        tokens = at_once * values["batch_size"] * self.text.train.length
        rate_at = values.get(_RATE_AT)
        if (pieces := local_steps.local_round_of(step, at_once)) is not None:
            calls = values["local_steps"]
            return local_steps.LocalSteps(step, pieces, calls=calls, tokens=tokens // at_once, rate_at=rate_at)
        return Stepwise(step, calls=values["local_steps"] // at_once, steps=at_once, tokens=tokens, rate_at=rate_at)

    def columns(self, method: Callable) -> Set[str]:
        """Those of the rows, and the costs of a step; an asynchronous server has no gradient of a whole batch."""
        lacking = {"gradient_norm"} if method is _strategies.asynchronous else set()
        of_links = {f"{name}_{link}" for name in ("step_seconds", "seconds_on") for link in costs.LINKS}
        return {*_OF_A_ROW, *_TOTALS, *_OF_A_STEP, *_BY_AXIS * (method is _strategies.mesh), *of_links} - lacking

    def _throughput(self, examples: int) -> Throughput:
        with _processes.seen(self.is_together):
            devices = _processes.devices()[: self.devices]
        return _of_any_model(self.model, examples=examples, length=self.text.train.length, devices=devices)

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


def workload(request: Request, *, merges_lora: bool = True) -> _Language:
    """Makes the workload of a corpus: that of strategies if the request has devices."""
    text = request.data.text
    assert text is not None
    if request.options["train"] is not request.data.train and not text.is_in_memory:
        raise ValueError(
            f"compare: repartitioning the clients {_IN_MEMORY_ONLY} Leave out partition and num_clients, to keep the "
            "clients of the corpus."
        )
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
    elif text.validation is not None and "validation" not in request.options:
        clients = dataclasses.replace(clients, validation=text.validation.population(text.tested).examples)
    fields: dict[str, Any] = vars(plain) | {
        "clients": clients,
        "text": text,
        "merges_lora": merges_lora,
        "metric": "loss",
        "unit": "tokens",
    }
    fields |= {"has_own_batches": has_devices, "keeps_checkpoint": has_devices, "keeps_weights": True}
    fields["refuses"] = dict(plain.refuses) | {
        "augment": "augmentation does not apply to a language model. Leave out augment."
    }
    if text.tokenizer == "characters":
        fields["exposes"] = (
            "the vocabulary is built from the training data without noise. Give a tokenizer with a fixed vocabulary, "
            "such as tokenizer=bytes."
        )
    elif not text.tokenizer:
        fields["exposes"] = (
            "the size of the vocabulary is taken from the training data without noise. Give the name or the folder of "
            "the tokenizer that made the file's tokens as `tokenizer`."
        )
    return _OnDevices(**fields) if has_devices else _AtClients(**fields)


def _checked_logits(plain: examples.Examples, text: Text) -> int:
    """The number of the model's logits, which must have one for each token."""
    shape = objective.output_shape(plain.model, plain.clients.first_examples()["x"])
    if shape is not None and shape[:-1] != (text.train.length,) and "loss" not in plain.options:
        raise ValueError(
            f"compare(model): the model returns the shape {list(shape)} for a text, so it has no logits for each "
            "token. Use a language model such as transformer, or if the file is a table, name the column to predict "
            "with label=COLUMN."
        )
    if shape and shape[-1] <= text.largest:
        fix = "Let the model take an argument vocab_size, and return that many logits"
        if pretrained.is_name(plain.blueprint.name):
            fix = "Tokenise the text with the model's own tokenizer"
        elif pretrained.is_untrained(plain.blueprint.name):
            fix = f"Raise the size of the model's vocabulary to at least {text.largest + 1}"
        if not text.tokenizer:
            fix += ", or give the token_dtype with which the file was written"
        raise ValueError(
            f"compare(model): the text has the token id {text.largest:,}, but the model has only {shape[-1]:,} logits. "
            f"{fix}."
        )
    return shape[-1] if shape else text.vocabulary


def _streamed(request: Request, clients: Clients, windows: Windows) -> _Streamed:
    if asked := [name for name in (*names("scenario"), "partition") if request.values.get(name) is not None]:
        raise ValueError(f"compare({asked[0]}=...): this option {_IN_MEMORY_ONLY} Leave out {asked[0]}.")
    if not isinstance(clients.validation, float):
        raise ValueError(
            "compare(validation=...): this corpus is streamed, so validation must be a share of it. Give a share such "
            "as 0.1, or leave out validation."
        )
    if isinstance(clients.test, float):
        raise ValueError(
            f"compare(test={clients.test}): a test share for a single method or setting {_IN_MEMORY_ONLY} Give test "
            "once for the whole comparison."
        )
    held = min(int(clients.validation * len(windows)), length(examples_of(clients.test)))
    of_source = None if "validation" in request.options else request.data.text and request.data.text.validation
    for_tuning_on = windows.split(max(held, 1)) if of_source is None else (windows, of_source)
    fields: Any = vars(clients) | {"train": windows.first(_TRACED).population(), "partition": None}
    return _Streamed(**fields, windows=windows, for_tuning_on=for_tuning_on, validates=request.validates)


def _in_epochs(steps: int, size: int, key: jax.Array) -> Sampler:
    """The sampler of H batches of `parallel.batches` at once, [H B, T]."""
    of_step: Any = _marks.of(parallel.batches(size, key=key)).reads.rows

    def rows(count: int, t: jax.Array) -> jax.Array:
        return jax.vmap(lambda step: of_step(count, t * steps + step))(jnp.arange(steps)).reshape(-1)

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Tree:
        return jax.tree.map(lambda x: x[rows(len(x), t)], population.examples)

    return _marks.add(sample, reads=_marks.Reading(rows))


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
        raise ValueError(f"compare(methods): {method} {_IN_MEMORY_ONLY} Leave out this method.")
    if asked := [name for name in (*names("privacy"), "epsilon", "attack") if values.get(name)]:
        its_method = f" and the method {method}, which sets it by default" * (asked[0] in declared.usual)
        raise ValueError(f"compare({asked[0]}=...): this option {_IN_MEMORY_ONLY} Leave out {asked[0]}{its_method}.")


def _windows_of_a_round(values: Values) -> int:
    """How many of a client's windows are streamed."""
    check_streamed(values)
    if not _validate.is_whole(values.get("local_steps"), 1):
        raise ValueError(
            "compare: this corpus is too large for the clients to train a whole epoch in each round. Give a number of "
            "local steps, as in local_steps=10."
        )
    return values["local_steps"] * values["batch_size"]


def _with_next_windows(sampler: Sampler, count: int) -> Sampler:
    """Narrows each client of round t to part t of its windows, in parts of `count`; its weight stays."""

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        cohort = sampler(population, key, t)
        size, parts = jnp.minimum(cohort.size, count), jnp.maximum(-(-cohort.size // count), 1)
        return cohort._replace(start=cohort.start + jnp.minimum(t % parts * count, cohort.size - size), size=size)

    return _marks.add(sample, reads=_marks.Reading(most=count))
