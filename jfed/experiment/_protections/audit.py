"""Audits the guarantee of a cell in one further run (Steinke et al. 2023, arXiv:2305.08846).

A canary is a client, or for DP-SGD an example, whose loss pushes one parameter of its own upwards. A coin decides
whether it does so, or has no gradient. The canaries pass through the cell's own sampler, training, clipping and noise,
and the coins are guessed from the global model of each round.

Notation: m canaries, N clients, E examples, T rounds.
"""

import dataclasses
from collections.abc import Callable, Mapping

import jax
import jax.numpy as jnp
import numpy as np

from jfed import data, tree
from jfed._base import _validate
from jfed._gpu import compiler
from jfed._host import _machine
from jfed.core import Population, Tree
from jfed.experiment.cell import Cell, initial
from jfed.local.gradients import without_terms
from jfed.run import iterate

_SIGNIFICANCE = 0.05
_STRENGTH = 10.0  # of a canary's gradient, where the clipping norm adapts to it
_CLIPPED = 1e4  # the same in clipping norms, where these are fixed


def check(cell: Cell) -> None:
    """Refuses an audit that could show nothing."""
    _validate.whole_number(
        "compare", "audit", cell.probes["audit"], "give the number of canaries, such as 1000", low=20
    )
    if not cell.declared.global_model:
        raise ValueError(
            f"compare(audit=...): a privacy audit watches the global model, but {cell.label} has none. To run this "
            "method without the audit, give it audit=none."
        )
    if not isinstance(cell.clients.first_examples(), Mapping):
        raise ValueError(
            "compare(audit=...): a privacy audit can add its canaries only to examples that are a dict of arrays. Give "
            "the examples as a dict such as {'x': inputs, 'y': labels}, or leave out audit."
        )


def lower_bound(cell: Cell, population: Population, seed: int) -> float:
    """An epsilon that the mechanism of a cell has at least, with a confidence of 95 %."""
    assert cell.private is not None
    budget, (params, key) = cell.private.budget, initial(cell, seed)
    sizes = [x.size for x in jax.tree.leaves(params)]
    leaf, random = int(np.argmax(sizes)), np.random.default_rng(seed)
    most = int(np.sum(population.size)) if budget.kind == "example" else sizes[leaf]
    places = random.choice(sizes[leaf], min(cell.probes["audit"], sizes[leaf], most), replace=False)
    is_in = random.random(len(places)) < 0.5
    strengths = is_in * (_STRENGTH if budget.clip is None else _CLIPPED * budget.clip)
    population = (_as_examples if budget.kind == "example" else _as_clients)(population, places, strengths, random)
    parts = _with_canaries(cell, population, leaf).made()

    @compiler.jit
    def watched(state: Tree) -> jax.Array:
        return jax.tree.leaves(parts.algorithm.params(state))[leaf].reshape(-1)[places]

    state = parts.algorithm.init(params)
    path = [np.asarray(watched(state), float)]
    for moment in iterate(parts.algorithm, parts.sampler, population, state, key, rounds=cell.rounds, every=1):
        path.append(np.asarray(watched(moment.state), float))
    return _from_steps(np.nan_to_num(np.diff(path, axis=0)), is_in, cell.mechanism().guarantee.delta)


def _from_steps(steps: np.ndarray, is_in: np.ndarray, delta: float) -> float:
    """Guesses the coins from the steps [T, m] of the canaries' parameters: by their sum, and by the largest."""
    spread = np.maximum(np.median(np.abs(steps), 1, keepdims=True), np.finfo(float).tiny ** 0.5)
    auditing = _machine.optional("jax_privacy.auditing", "privacy")
    scores = steps.sum(0), (steps / spread).sum(0), (steps / spread).max(0)
    auditors = [auditing.CanaryScoreAuditor(score[is_in], score[~is_in]) for score in scores]
    return max(float(one.epsilon_one_run(_SIGNIFICANCE / len(scores), delta)) for one in auditors)


def _marked(examples: Tree, rows: np.ndarray, places: np.ndarray, strengths: np.ndarray) -> Tree:
    count = len(jax.tree.leaves(examples)[0])
    canary, strength = np.full(count, -1, np.int32), np.zeros(count, np.float32)
    canary[rows], strength[rows] = places, strengths
    return jax.tree.map(jnp.asarray, {**examples, "canary": canary, "canary_strength": strength})


def _as_examples(
    population: Population, places: np.ndarray, strengths: np.ndarray, random: np.random.Generator
) -> Population:
    rows = random.choice(np.flatnonzero(data.owner(population) >= 0), len(places), replace=False)
    return population._replace(examples=_marked(population.examples, rows, places, strengths))


def _as_clients(
    population: Population, places: np.ndarray, strengths: np.ndarray, random: np.random.Generator
) -> Population:
    """Adds a multiple of N clients of one example each, so that a client takes part as often as before."""
    clients, count = len(population.size), len(jax.tree.leaves(population.examples)[0])
    added = -(-len(places) // clients) * clients
    examples = tree.take(population.examples, jnp.concatenate([np.arange(count), random.choice(count, len(places))]))
    start = jnp.concatenate([population.start, count + jnp.arange(added, dtype=jnp.int32) % len(places)])
    size = jnp.concatenate([population.size, (jnp.arange(added) < len(places)).astype(jnp.int32)])
    return Population(_marked(examples, count + np.arange(len(places)), places, strengths), start, size)


def _with_canaries(cell: Cell, population: Population, leaf: int) -> Cell:
    """The cell on a population with canaries, with the same budget and the same share of clients in a round."""
    assert cell.private is not None
    number = len(population.size)
    times = number // len(cell.private.size)
    workload = cell.workload.with_clients(train=population, number=number, partition=None)
    workload = dataclasses.replace(workload, loss=_canary_loss(workload.loss, leaf))
    budget = cell.private.budget._replace(delta=cell.mechanism().guarantee.delta)
    private = dataclasses.replace(cell.private, budget=budget, size=np.tile(cell.private.size, times))
    fleet = jax.tree.map(lambda x: jnp.tile(x, times) if x.ndim else x, cell.system.fleet)
    scaled = {name: times * x for name, x in cell.system.values.items() if name in ("first", "secure_sum")}
    system = dataclasses.replace(cell.system, fleet=fleet, values=cell.system.values | scaled)
    cohort = cell.values.get("cohort")
    cell = dataclasses.replace(cell.with_workload(workload), private=private, system=system)
    return cell.with_values({"cohort": cohort and cohort * times})


def _canary_loss(loss: Callable, leaf: int) -> Callable:
    plain = without_terms(loss)

    def loss_fn(params: Tree, batch: Tree, key: jax.Array | None, real: jax.Array) -> Tree:
        examples = {name: x for name, x in batch.items() if name not in ("canary", "canary_strength")}
        values = plain(params, examples, key, **({"real": real} if _validate.takes(loss, "real") else {}))
        total, *count = values if isinstance(values, tuple) else (values,)
        pushed = -batch["canary_strength"] * jax.tree.leaves(params)[leaf].reshape(-1)[batch["canary"]]
        total = jnp.where(batch["canary"] >= 0, pushed, total)
        return (total, *count) if count else total

    return loss_fn
