"""The workload of a language model whose examples, batches and mesh a program has made itself."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

from jfed import clients, declare, models, report, tree
from jfed import mesh as meshes
from jfed._base import _validate
from jfed._training import _declaration
from jfed.core import Algorithm, Population, Sampler, Tree
from jfed.data.source import Source
from jfed.experiment import _by_name, _described
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.clients import Clients, with_one_example
from jfed.experiment._workloads.evaluation import Evaluation, with_perplexity
from jfed.experiment._workloads.request import Request
from jfed.experiment._workloads.text.workload import check_streamed
from jfed.experiment._workloads.workload import Facts, Made, Outline, Workload, with_extras
from jfed.experiment.options import names
from jfed.experiment.throughput import Throughput


def language_task(
    model: Any,
    train: Population | Source,
    test: Tree,
    *,
    test_batch: int = 32,
    mesh: Mesh | None = None,
    batches: Callable[..., Sampler] | None = None,
    start: Callable[[int], tuple[Tree, jax.Array]] | None = None,
    throughput: Callable[..., Throughput] | None = None,
    at_end: Callable[[report.Run, Tree], dict[str, Any] | None] | None = None,
) -> Workload:
    """A language model with examples that you have tokenised, which `compare` takes as its argument `train`.

    Its runs report loss, perplexity and accuracy, and keep their last checkpoint. They have no scenarios and no
    validation data, so try values by `settings`. `batches` and `throughput` name the values that they need. A resumed
    run notices an edit of `batches` or `start`, but no change of the variables that these read. Rounds reuse the
    memory of a state of 64 MB or more, so `evaluate` must not keep it.

    Args:
      model: from tokens to logits; it may be split over the mesh, as by `models.pretrained(mesh=)`.
      train: clients with tokens "x" and labels "y". A `Source` is streamed, and `evaluate`, `summarise` and `debug`
        get only its first example. A resumed run checks only that example and the sizes of its clients.
      test: held-out examples with "x" and "y".
      test_batch: how many of them an evaluation takes at once.
      mesh: the devices that train each run, also those of several processes. Federated methods assign their clients
        along its axis "clients".
      batches: returns a sampler of `batch_size` examples, and may name `seed`. The methods are then your functions
        that return an algorithm of `jfed.parallel`.
      start: `seed -> (params, key)`, the initial model and the key of the rounds; by default those of `compare`.
      throughput: returns the work of a round, for tokens a second and MFU.
      at_end: `(run, params)`, which all processes call when a run ends. It may return further results.

    Returns:
      The task.

    >>> import tempfile
    >>> from jfed import data, run
    >>> tokens = np.arange(40, dtype=np.int32).reshape(8, 5) % 7
    >>> examples = {"x": tokens[:, :-1], "y": tokens[:, 1:]}
    >>> model = models.transformer(7, width=8, layers=1, heads=1, context=4)
    >>> task = language_task(model, data.population(examples, [4, 4]), examples)
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     run.compare(["fedavg"], train=task, rounds=2, seeds=1, out=folder)["fedavg"]["perplexity"].shape
    (1, 2)
    """
    if not isinstance(train, Population | Source):
        raise ValueError(
            "language_task(train): these examples are not divided into clients. Give data.population(examples, sizes), "
            "or a data.Source."
        )
    _validate.at_least_one(
        "language_task", "test_batch", test_batch, "give the number of test examples to evaluate at once, such as 32"
    )
    in_memory = train if isinstance(train, Population) else with_one_example(train)
    return LanguageTask(
        clients=Clients(in_memory, test, len(train.size), None, test_batch=test_batch),
        model=model,
        loss=models.cross_entropy(model),
        metrics=models.metrics(model),
        metric="loss",
        reads=frozenset(_by_name.takes(batches) - {"seed"}),
        fills_devices=mesh is not None,
        has_own_batches=batches is not None,
        keeps_checkpoint=True,
        holds_state_once=True,
        start=start or functools.partial(_start_on, mesh, model),
        at_end=at_end,
        train=train,
        mesh=mesh,
        batches=batches,
        throughput=throughput,
    )


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class LanguageTask(Workload):
    """Its further fields are the arguments of `language_task`."""

    train: Population | Source
    mesh: Mesh | None
    batches: Callable | None
    throughput: Callable | None

    def defaults(self, declared: declare.Method) -> Values:
        """The sampler with which programs are checked, or else the client map for the mesh."""
        if self.batches is not None:
            return {"sampler": _repeating_first_example}
        if self.mesh is None:
            return {}
        has_axis = "clients" in self.mesh.shape
        return {"client_map": clients.sharded(self.mesh, clients.waves(1)) if has_axis else clients.waves(1)}

    def spans_processes(self, method: Callable) -> bool:
        """If it has a mesh."""
        return self.mesh is not None

    def evaluation(self, algorithm: Algorithm, declared: declare.Method, values: Values) -> Evaluation:
        """Adds the perplexity, and leaves single clients out."""
        return with_perplexity(super().evaluation(algorithm, declared, values))._replace(by_client=None)

    def around(self, parts: Made, values: Values, order_of: Callable[[str], Callable]) -> Made:
        """Gives the runs of each seed their sampler, and their examples on the mesh."""
        if values["tune"] or (values["grid"] and (self.mesh, self.at_end, self.throughput) != (None, None, None)):
            raise ValueError(
                f"compare({'tune' if values['tune'] else 'grid'}=...): this language_task does not support such a "
                "hyperparameter search. Give the values to try as `settings`."
            )
        if self.batches is not None and "work" in _by_name.takes(values["method"]):
            raise ValueError(
                "language_task(batches=...): `batches` is for distributed training strategies, but a federated method "
                "draws its own batches. Leave out batches."
            )
        if isinstance(self.train, Source):
            check_streamed(values)

        def sampler_of(seed: int) -> Sampler:
            return parts.sampler if self.batches is None else _by_name.call(self.batches, values | {"seed": seed})

        def stream(seed: int, tunes: bool) -> tuple[Sampler, Population | Source]:
            if isinstance(self.train, Source):
                return sampler_of(seed), self.train
            return sampler_of(seed), meshes.onto(self.clients.of_seed(seed)[0], self.mesh)

        throughput = None if self.throughput is None else functools.partial(_by_name.call, self.throughput, values)
        checked = parts.sampler if isinstance(self.train, Source) else sampler_of(0)
        algorithm = parts.algorithm if self.batches is None else _counting_tokens(parts.algorithm)
        return with_extras(parts._replace(algorithm=algorithm, sampler=checked), stream=stream, throughput=throughput)

    def description(self) -> Values:
        """Adds the sizes of all clients, and the source of the functions that no traced program shows."""
        before = _described.WITH_VARIABLES.set(False)
        try:
            parts = {"train sizes": np.asarray(self.train.size), "batches": self.batches, "start": self.start}
            return super().description() | _described.described(parts)
        finally:
            _described.WITH_VARIABLES.reset(before)

    def caption(self, facts: Facts, outline: Outline) -> Facts:
        """Counts all examples of a source; with `batches` there are no clients."""
        facts = super().caption(facts, outline._replace(training_examples=int(np.sum(self.train.size))))
        return facts if self.batches is None else facts | dict.fromkeys(("clients", "cohort", "partition"), "")


def check_request(request: Request) -> None:
    """Refuses the options that would change the clients or the examples of a task."""
    asked = [name for name in names("scenario") if request.values.get(name) is not None]
    if asked or request.validates:
        option, fix = (asked[0], asked[0]) if asked else ("result", "`result` and `patience`")
        raise ValueError(
            f"compare({option}=...): this option would change or split the examples, but a language_task has fixed "
            f"training and test examples. Leave out {fix}."
        )


def _repeating_first_example(batch_size: int) -> Sampler:
    return lambda population, key, t: tree.take(population.examples, jnp.zeros(batch_size, jnp.int32))


def _start_on(mesh: Mesh | None, model: Any, seed: int) -> tuple[Tree, jax.Array]:
    init_key, run_key = jax.random.split(jax.random.key(seed))
    return meshes.onto((model.init(init_key), run_key), mesh)


def _counting_tokens(algorithm: Algorithm) -> Algorithm:
    def round_fn(state: Tree, batch: Tree, key: jax.Array) -> tuple[Tree, dict]:
        state, metrics = algorithm.round(state, batch, key)
        return state, metrics | {"trained_tokens": jnp.float32(batch["y"].size)}

    return _declaration.wrapped(algorithm, round=round_fn)
