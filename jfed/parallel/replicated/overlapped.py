"""DiLoCo whose workers go on training while their changes are in flight.

    streaming_diloco   averages fragments of the model in turn (Douillard et al. 2025, arXiv:2501.18512, Algorithm 2)
    eager_diloco       steps at once by its own change, and by the others' a round later (Kale et al. 2025,
                       arXiv:2502.12996)

In the program of a round no step depends on a message in flight, so a compiler may run both at once;
`analysis.overlap.transfers` shows between which steps each message travels.

Notation: n workers, H local steps a round, P fragments, tau steps of delay, alpha the mixing factor.
"""

import functools
import re
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import Mesh

from jfed import tree
from jfed._base import _validate
from jfed._distributed import _explicit
from jfed._storage._checkpoints.workers import has_rows_for_workers
from jfed._training import _declaration, _optimizer
from jfed.core import Algorithm, Tree
from jfed.parallel.replicated import _local, _workers
from jfed.parallel.replicated._rounds import Exchange, LocalRound


@has_rows_for_workers("local")
class StreamingState(NamedTuple):
    """State of `streaming_diloco` between two rounds."""

    params: Tree  # each fragment after its last outer step, the same on all workers
    outer: tuple  # the outer optimizer's state for each fragment
    local: Tree  # leaves [n, ...], each worker's model
    inner: Tree  # leaves [n, ...]
    uplink: tuple  # for each fragment, leaves [n, ...]
    round: jax.Array  # [] int32, rounds completed


@_explicit.takes_mesh
def streaming_diloco(
    loss: Callable,
    *,
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation | None = None,
    workers: Mesh | int | _workers.Workers,
    steps: int,
    fragments: int,
    fragment_of: Callable[[str], int] | None = None,
    delay: int = 0,
    mixing: float | None = None,
    all_reduce: Callable | None = None,
    uplink: optax.GradientTransformation | None = None,
    completed: _local.Completed | None = None,
) -> Algorithm:
    """Streaming DiLoCo: each of P fragments is averaged once in H steps, one after another, while training goes on.

    Fragment p = 0, 1, ... arrives after step (p + 1) H / P, rounded down, and was sent tau steps before. The outer
    optimizer then steps by its mean change, and each worker mixes the result into its own fragment. One fragment
    without delay is `diloco`. The paper sends `uplink=compress.e3m0()`. As in MaxText, a change is measured from
    the last common fragment, and not from the worker's mixed one.

    Differences from the paper: it first sends a fragment after H steps plus the fragment's offset, and here all are
    sent within the first H steps. The paper and MaxText take an outer rate of 0.4, and the default here is DiLoCo's
    0.7; to follow them, give `outer=optax.sgd(0.4, momentum=0.9, nesterov=True)`.

    Args:
      loss: as in `diloco`.
      inner: as in `diloco`.
      outer: as in `diloco`; it has a state for each fragment, and is not given the loss.
      workers: as in `diloco`.
      steps: H.
      fragments: P, at most H.
      fragment_of: `path -> fragment` of each array. By default the paper's strided pattern: the first number in a path,
        as in "block_5/qkv/kernel", modulo P; arrays without one are in the last fragment.
      delay: tau, at most H / P.
      mixing: alpha, the share of its own fragment that a worker keeps; by default 0.5, and 0 without delay.
      all_reduce: as in `diloco`.
      uplink: as in `diloco`; it has a state for each fragment.
      completed: as in `diloco`; an absent worker takes each result unmixed, and loses what it has not sent.

    Returns:
      An `Algorithm` whose round takes H local steps on a batch, and one outer step for each fragment.
    """
    where = "streaming_diloco"
    local = _local.checked(where, loss, inner, outer, workers, steps, completed)
    _validate.at_least_one(
        where, "fragments", fragments, "the paper uses one fragment for every three transformer blocks"
    )
    _validate.whole_number(where, "delay", delay, "the paper uses a delay of 1 or 5 steps")
    if fragments * max(delay, 1) > steps:
        raise ValueError(
            f"{where}(fragments={fragments}, delay={delay}): the {steps} steps of a round are too few to send the "
            f"fragments one after another, which takes {fragments * max(delay, 1)} steps. Raise steps, or lower "
            "fragments or delay."
        )
    alpha = 0.5 * (delay > 0) if mixing is None else mixing
    _validate.within(where, "mixing", alpha, 0.0, 1.0, "the paper uses 0.5")
    mean = _workers.mean(where, local.team, all_reduce, uplink)

    def number_of(path: tuple) -> int:
        if fragment_of is not None:
            return fragment_of(tree.name_of(path))
        return int(found[0]) % fragments if (found := re.search(r"\d+", tree.name_of(path))) else fragments - 1

    def part(params: Tree, p: int) -> Tree:
        return jax.tree.map_with_path(lambda path, x: x if number_of(path) == p else None, params)

    def init_fn(params: Tree) -> StreamingState:
        if (used := {number_of(path) for path, _ in jax.tree.leaves_with_path(params)}) != set(range(fragments)):
            fix = "Use fewer fragments, or give fragment_of=, a function from a parameter's path to its fragment"
            if fragment_of is not None:
                fix = f"Let fragment_of return each number from 0 to {fragments - 1} and no other, or change fragments"
            raise ValueError(
                f"{where}(fragments={fragments}): each fragment from 0 to {fragments - 1} needs some parameters, but "
                f"the parameters were assigned to the fragments {sorted(used)}. {fix}."
            )
        params = _workers.placed(local.team, params)
        models, states, links = _workers.each(
            local.team, lambda x: (x, local.inner.init(x), tuple(mean.init(part(x, p)) for p in range(fragments)))
        )(params)
        outers = tuple(local.outer.init(part(params, p)) for p in range(fragments))
        return _workers.placed(local.team, StreamingState(params, outers, models, states, links, jnp.int32(0)))

    def send(p: int, now: _local.Midround, turn: _local.Turn) -> _local.Midround:
        old, links = part(now.rest.params, p), list(now.rest.uplink)
        change = jax.tree.map(jnp.subtract, old, part(now.model, p))
        sent = turn._replace(wire_key=jax.random.fold_in(turn.wire_key, p) if p else turn.wire_key)
        change, _, links[p] = local.averaged(sent, mean, change, (), links[p], old)
        in_flight = _with(now.in_flight, change) if delay else change
        return now._replace(rest=now.rest._replace(uplink=tuple(links)), in_flight=in_flight)

    def arrive(p: int, now: _local.Midround, turn: _local.Turn) -> _local.Midround:
        kept = alpha if turn.completed is None else alpha * (local.own(turn.completed) > 0)
        params, outers = now.rest.params, list(now.rest.outer)
        new, outers[p] = local.outer_step(turn, part(now.in_flight, p), outers[p], part(params, p))
        mixed = jax.tree.map(lambda own, x: (kept * own + (1 - kept) * x).astype(x.dtype), part(now.model, p), new)
        rest = now.rest._replace(params=_with(params, new), outer=tuple(outers))
        return now._replace(rest=rest, model=_with(now.model, mixed), in_flight=now.in_flight if delay else None)

    exchanges = [
        Exchange((p + 1) * steps // fragments - early, functools.partial(action, p))
        for p in range(fragments)
        for action, early in ((send, delay), (arrive, 0))
    ]

    def params_fn(state: StreamingState) -> Tree:
        params = state.params
        for p, held in enumerate(state.outer):
            params = _with(params, _optimizer.evaluated(part(state.params, p), held))
        return params

    rounds = LocalRound(
        local,
        StreamingState,
        own=("local", "inner", "uplink"),
        end=lambda now, turn: (now.rest, local.share(turn, now.losses)),
        exchanges=exchanges,
        kept_model="local",
        has_delay=delay > 0,
    )
    return _declaration.explicit(Algorithm(init_fn, rounds.whole, params_fn))


def _with(params: Tree, fragment: Tree) -> Tree:
    """`params` with the arrays of a fragment, which has None for all others."""
    return jax.tree.map(lambda old, new: old if new is None else new, params, fragment)


@has_rows_for_workers("change")
class EagerState(NamedTuple):
    """State of `eager_diloco` between two rounds; all but the round has leaves [n, ...]."""

    params: Tree  # each worker's model
    outer: Tree
    inner: Tree
    uplink: Tree
    change: Tree  # of the last round, which the next one sends
    round: jax.Array  # [] int32, rounds completed


@_explicit.takes_mesh
def eager_diloco(
    loss: Callable,
    *,
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation | None = None,
    workers: Mesh | int | _workers.Workers,
    steps: int,
    all_reduce: Callable | None = None,
    uplink: optax.GradientTransformation | None = None,
) -> Algorithm:
    """DiLoCo with eager updates: the changes of a round travel during all H steps of the next.

    A worker's outer step follows the mean change of the round before, in which it replaces its own by its new one:
    `mean + (own new - own old) / n`. So each worker has its own model and outer state; `params` returns the mean model.
    One worker is `diloco`. The first round sends zeros, and `outer` is not given the loss.
    Running statistics stay a worker's own, since late changes would make them swing.

    Late changes need a smaller outer step: with three workers or more, DiLoCo's rate of 0.7 and momentum of 0.9 diverge
    even on a parabola. For them the default `outer` is `optax.sgd(0.4, momentum=0.5, nesterov=True)`, and for one or
    two workers it is DiLoCo's. Summaries of the paper report two workers and a rate of 0.4; the update rule follows
    these summaries, and was not checked against the paper's algorithm.

    Args:
      loss: as in `diloco`.
      inner: the optimizer of each worker.
      outer: the optimizer of each worker's outer step.
      workers: a mesh, or a number of workers that one device simulates.
      steps: H.
      all_reduce: sums the changes, as in `diloco`.
      uplink: compresses the changes, as in `diloco`.

    Returns:
      An `Algorithm` whose round takes H local steps on a batch, and one outer step.
    """
    if outer is None and _workers.of("eager_diloco", workers).count > 2:
        outer = optax.sgd(0.4, momentum=0.5, nesterov=True)
    local = _local.checked("eager_diloco", loss, inner, outer, workers, steps, None)
    mean = _workers.mean("eager_diloco", local.team, all_reduce, uplink)

    def init_fn(params: Tree) -> EagerState:
        def one(x: Tree) -> tuple:
            return x, local.outer.init(x), local.inner.init(x), mean.init(x), optax.tree.zeros_like(x)

        own = _workers.each(local.team, one)(_workers.placed(local.team, params))
        return _workers.placed(local.team, EagerState._make([*own, jnp.int32(0)]))

    def synchronise(now: _local.Midround, turn: _local.Turn) -> tuple[EagerState, jax.Array]:
        before = now.rest
        late, _, link = local.averaged(turn, mean, before.change, (), before.uplink, before.params)
        change = jax.tree.map(jnp.subtract, before.params, now.model)
        eager = jax.tree.map(lambda x, new, old: x + (new - old) / local.team.count, late, change, before.change)
        params, held = local.outer_step(turn, tree.with_running(eager, change), before.outer, before.params)
        return before._replace(params=params, outer=held, uplink=link, change=change), local.share(turn, now.losses)

    return _declaration.explicit(
        Algorithm(
            init_fn,
            LocalRound(local, EagerState, own=EagerState._fields[:-1], end=synchronise).whole,
            lambda state: jax.tree.map(
                lambda x: jnp.mean(x, 0), jax.vmap(_optimizer.evaluated)(state.params, state.outer)
            ),
        )
    )
