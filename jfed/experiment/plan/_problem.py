"""A comparison on an optimisation problem, which gives its cells their model, clients, loss and evaluation."""

import contextlib
import json
import math
from collections.abc import Iterator, Mapping, Set
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import declare, models, sampling
from jfed._training import _declaration
from jfed.clients import vectorised
from jfed.core import Algorithm, ClientWork, Cohort, Population, Sampler, Tree
from jfed.experiment import registry
from jfed.experiment.options import OPTIONS, names
from jfed.experiment.plan import _by_name, _data, _population
from jfed.experiment.plan._by_name import Values
from jfed.experiment.plan._data import Data
from jfed.problems import Problem

DECIDE_RATE = {"epochs", "batch_size", "local_steps"}
"""The values on which the default learning rate depends."""

_AT_ONCE = 2**21  # examples, and parameters, of all clients that compute side by side
_FIXED = "a problem is one fixed objective, without a test set. Leave it out."
_DECIDED = ("model", "loss", "test", "validation", "metrics", "precision", "remat", "augment", "weight_decay")
_OF_DATA = ("problem", "partition", "num_clients", "standardise", "standardize")


@contextlib.contextmanager
def in_float64() -> Iterator[None]:
    """Lets JAX compute in float64, also in the threads that train and save."""
    before = jax.config.read("jax_enable_x64")
    jax.config.update("jax_enable_x64", True)
    try:
        yield
    finally:
        jax.config.update("jax_enable_x64", before)


def check_call(options: Values) -> None:
    """Refuses the options of a call that are about test data."""
    for name in ("protocol", "result", "split", "time", "window", "horizon"):
        if options.get(name, "last") != "last":
            raise ValueError(f"compare({name}=...): {_FIXED}")


def posed(given: Values, read: Data, claimed: Set[str], solved: dict[Any, Problem]) -> tuple[Values, Problem]:
    """Makes the problem of a cell.

    Args:
      given: its values that are not defaults.
      read: the shared data.
      claimed: the names that functions of the comparison take themselves.
      solved: keeps problems for the other cells.

    Returns:
      The values with what the problem decides, and the problem.
    """
    for name in (*_DECIDED, *({*names("scenario")} - claimed)):
        if given.get(name) is not None:
            raise ValueError(f"compare({name}=...): {_FIXED}")
    key = id(given["train"]), *(x if isinstance(x, str | int) else id(x) for x in map(given.get, _OF_DATA))
    if key not in solved:
        solved[key] = _made(given, read)
    problem = solved[key]
    measured = jax.jit(problem.evaluate)

    @declare.metrics(suboptimality=min, squared_gradient_norm=min, squared_distance=min)
    def evaluate(algorithm: Algorithm, state: Tree, population: Population) -> dict[str, jax.Array]:
        return measured(algorithm.params(state), population)

    own = {name: x for name, x in given.items() if name not in _OF_DATA}
    own |= {"model": model_of(len(problem.optimum)), "train": problem.population, "loss": problem.loss}
    return {"evaluate": evaluate, "validation": ()} | own, problem


def model_of(dimension: int) -> models.Model:
    """The linear model of a problem."""

    def apply(params: jax.Array, x: jax.Array, key: jax.Array | None = None) -> jax.Array:
        return jnp.matmul(x, params, precision="highest")

    return models.Model(lambda key: jnp.zeros(dimension), apply)


def usual(problem: Problem, given: Values) -> Values:
    """The defaults on a problem: all clients take part, count once, and take full gradients."""
    largest, declared = int(np.max(problem.population.size)), _by_name.declaration(given["method"])
    if declared.clients == "pooled":
        raise ValueError(
            "compare(problem=...): pooled examples make another objective. Take compressed_gd, which is GD."
        )

    def rate(epochs: int, batch_size: int | None, local_steps: int | None = None) -> float:
        return 1 / (
            problem.constants.L_max * (local_steps or epochs * math.ceil(largest / (batch_size or largest)) or 1)
        )

    found: Values = {
        "problem": problem,
        "constants": problem.constants,
        "cohort": None,
        "sampler": _equally,
        "chunk_size": largest,
    }
    if max(largest, len(problem.optimum)) * len(problem.population.size) <= _AT_ONCE:
        found["client_map"] = vectorised()
    found["every"] = max(1, given["rounds"] // 100)
    if not declared.gradients:
        found |= {"batch_size": largest, "learning_rate": declare.Derived(rate, "")}
    return found


def counting(algorithm: Algorithm, work: ClientWork, num_clients: int) -> Algorithm:
    """Adds a client's mean `gradient_calls` to the metrics of a round: each gradient of a step is one call.

    It leaves out the training loss, which is then not computed; the evaluation has f(x).
    """

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        state, metrics = algorithm.round(state, cohort, key)
        kept = {name: x for name, x in metrics.items() if name != "loss"}
        steps = metrics.get("steps", jnp.sum(cohort.steps))
        if work.remake is None:  # its steps are the chunks of one gradient
            steps = steps * jnp.sum(cohort.steps > 0) / jnp.maximum(jnp.sum(cohort.steps), 1)
        else:
            gradients = _declaration.of(algorithm).gradient_steps(cohort, key)
            steps = steps * (jnp.sum(gradients) / jnp.maximum(jnp.sum(cohort.steps), 1))
        return state, {"gradient_calls": jnp.asarray(steps, float) / num_clients} | kept

    return _declaration.wrapped(algorithm, round=round_fn)


def solved_at(problem: Problem) -> float:
    """Runs that reach this value all end in rounding errors, so tuning takes the one that reaches it first."""
    return 1e-12 * max(1.0, abs(problem.minimum))


def metric_of(problem: Problem) -> str:
    """The usual one."""
    return "suboptimality" if problem.constants.convex else "squared_gradient_norm"


def text(problem: Problem) -> str:
    """The problem with its constants, for a caption."""
    known = problem.constants
    return (
        f"{problem.name}; d = {len(problem.optimum):,}, L = {known.L:.4g}, largest L of a client {known.L_max:.4g}, "
        f"μ = {known.mu:.4g}, {'' if known.convex else 'local '}f* = {problem.minimum:.12g}"
    )


def at_start(problem: Problem) -> str:
    """The metrics before the first round, as JSON."""
    return json.dumps(jax.tree.map(float, jax.jit(problem.evaluate)(problem.init(), problem.population)))


def _equally(work: ClientWork, cohort: int | None, num_clients: int) -> Sampler:
    is_full = cohort in (None, num_clients)
    sampler = sampling.full(steps=work.steps) if is_full else sampling.uniform(cohort or 0, steps=work.steps)

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        drawn = sampler(population, key, t)
        return drawn._replace(weight=jnp.sign(drawn.weight))

    return sample


def _made(given: Values, read: Data) -> Problem:
    """The problem on the clients of seed 0."""
    asked, train = given.get("problem"), given["train"]
    if not (isinstance(asked, str | Problem) or callable(asked)):
        raise ValueError(f"compare(problem={asked!r:.40}): all settings need one. Give a name, such as logistic.")
    function = registry.found("problem", asked).function if isinstance(asked, str) else asked
    takes_data = "clients" in _by_name.takes(function)
    unused = [*_OF_DATA[1:], "train"] if isinstance(asked, Problem) else ["train", "partition", *_OF_DATA[3:]]
    if not takes_data and (odd := [name for name in unused if given.get(name) is not None]):
        raise ValueError(
            f"compare(problem=...): it has its own clients. Leave out {odd[0].replace('train', 'the data')}."
        )
    if isinstance(asked, Problem):
        return asked
    if not takes_data:
        return registry.made(
            "problem", asked, {"num_clients": given.get("num_clients", OPTIONS["num_clients"].default)}
        )
    if train is None:
        raise ValueError(f"compare(problem={asked!r}): it needs data. Give a LIBSVM file, or a name such as adult.")
    given = read.usual | (given if read.kind == "arrays" else _data.pooled_for_partition(given))
    train = given["train"]
    clients = _clients(given)
    standardises = _by_name.meant("standardise", given.get("standardize", given.get("standardise", False)), False)
    if standardises:
        clients = clients._replace(examples=_standardised(clients.examples))
    found = registry.made("problem", asked, {"clients": clients, "features": read.features})
    name, partition = found.name + ", standardised features" * bool(standardises), given.get("partition", "iid")
    if isinstance(train, Mapping) and isinstance(partition, str):
        name += f", on one partition ({partition})"
    return found._replace(name=name)


def _clients(given: Values) -> Population:
    """Those of seed 0; a partition sees labels such as -1 and 1 as classes."""
    train = _population.first_examples(given["train"])
    plain = _population.clients(given, train)
    if not isinstance(train, Mapping) or "y" not in train:
        return jax.device_get(plain.of_seed(0)[0])
    labels, classes = np.unique(train["y"], return_inverse=True)
    found = jax.device_get(plain._replace(train={**train, "y": classes}).of_seed(0)[0])
    return found._replace(examples=found.examples | {"y": labels[found.examples["y"]]})


def _standardised(examples: Mapping[str, Any]) -> dict[str, Any]:
    if "x" not in examples:
        raise ValueError("compare(standardise=True): sparse rows would become dense. Leave it out.")
    x = np.asarray(examples["x"], np.float64)
    return {**examples, "x": np.divide(x - x.mean(0), x.std(0), out=x.copy(), where=np.ptp(x, 0) > 0)}
