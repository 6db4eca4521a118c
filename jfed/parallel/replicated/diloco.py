"""Local training with rare synchronisation: many local steps on each worker, then one average.

    local_sgd    workers average their models every H steps (Stich 2019, arXiv:1805.09767)
    diloco       an outer optimizer, usually Nesterov, steps by the mean change, and each worker keeps the state of its
                 inner optimizer, usually AdamW, over rounds (Douillard et al. 2023, arXiv:2311.08105)
    sparseloco   sends few changes coarsely, with error feedback that decays (Sarfi et al. 2025, arXiv:2508.15706)
    muloco       has Muon as its inner optimizer (Therien et al. 2025, arXiv:2505.23725)

Workers communicate H times less. With H = 1, inner SGD and an outer rate of 1, it is data-parallel SGD.

`diloco`, `sparseloco` and `muloco` send the 4 bytes of their loss with the outer gradient.

Notation: n workers, H local steps a round, b examples a worker and step.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import Mesh

from jfed import compress, tree
from jfed._base import _validate
from jfed._distributed import _explicit
from jfed._storage._checkpoints.workers import has_rows_for_workers
from jfed._training import _declaration, _optimizer
from jfed._user_code._values import has_value
from jfed.core import Algorithm, Tree
from jfed.parallel.replicated import _local, _workers
from jfed.parallel.replicated._rounds import LocalRound


@has_rows_for_workers("inner", "uplink")
class DiLoCoState(NamedTuple):
    """State of `diloco` and `local_sgd` between two rounds."""

    params: Tree  # the model at the start of a round, the same on all workers
    outer: Tree  # state of the outer optimizer
    inner: Tree  # leaves [n, ...], state of each worker's inner optimizer
    uplink: Tree  # leaves [n, ...]
    round: jax.Array  # [] int32, rounds completed


@_explicit.takes_mesh
def diloco(
    loss: Callable,
    *,
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation | None = None,
    workers: Mesh | int | _workers.Workers,
    steps: int,
    all_reduce: Callable | None = None,
    uplink: optax.GradientTransformation | None = None,
    completed: _local.Completed | None = None,
) -> Algorithm:
    """DiLoCo: H local steps on each worker, then an outer optimizer steps by the mean change.

    `round(state, batch, key)`: leaves of the batch are [n H b, ...], worker by worker and step by step. Metrics:
    `"loss"`, the mean over all steps.

    Args:
      loss: `(params, batch, key) -> [b]`, or their mean, or a pair `(total, count)` for a mean over tokens. Each step
        uses a batch of the worker's own, whose examples may influence each other; averages weight all steps and workers
        equally.
      inner: the optimizer of the local steps; AdamW in DiLoCo's paper.
      outer: the optimizer that steps by the mean pseudo-gradient, `params - new params`. The default is the paper's,
        SGD with learning rate 0.7 and Nesterov momentum 0.9.
      workers: a mesh, all of whose devices take part; a number of workers to simulate on one device; or `islands`, each
        a group of devices over which a worker's model is sharded.
      steps: the number of local steps in a round, H; 500 in the paper.
      all_reduce: `(x, axis_name) -> sum over workers`, which sums the pseudo-gradients; by default `jax.lax.psum`. Any
        of `jfed.collectives` fits, also a compressed one.
      uplink: compresses each worker's pseudo-gradient, such as `compress.error_feedback(compress.top_k(0.01))`.
      completed: `round -> [n]`, the steps that each worker completes, to simulate stragglers and failures. A worker
        with 0 is absent: it is left out of the mean, keeps its states, and returns to the global model. A round in
        which all are absent changes nothing, and its loss is NaN. An uplink that averages by itself, as
        `power_sgd(axis_name=)` does, counts absent workers as zeros.

    Returns:
      An `Algorithm` whose state is a `DiLoCoState`.

    >>> method = diloco(lambda w, x, key: (w - x) ** 2 / 2, inner=optax.sgd(0.5), workers=2, steps=2)
    >>> state, _ = jax.jit(method.round)(method.init(0.0), jnp.array([4.0, 4.0, 8.0, 8.0]), jax.random.key(0))
    >>> print(state.params.round(3))  # a change of 4.5, by the rate of 0.7 and Nesterov's 1.9
    5.985
    """
    return _seldom(_local.checked("diloco", loss, inner, outer, workers, steps, completed), all_reduce, uplink)


@_explicit.takes_mesh
def local_sgd(
    loss: Callable,
    optimizer: optax.GradientTransformation,
    *,
    workers: Mesh | int | _workers.Workers,
    steps: int,
    all_reduce: Callable | None = None,
    uplink: optax.GradientTransformation | None = None,
) -> Algorithm:
    """Local SGD: H local steps on each worker, then the mean of all models.

    Args:
      loss: `(params, batch, key) -> [b]`, or their mean, or a pair `(total, count)` for a mean over tokens. Each step
        uses a batch of the worker's own, whose examples may influence each other; averages weight all steps and workers
        equally.
      optimizer: the optimizer of the local steps; each worker keeps its state over rounds.
      workers: a mesh, all of whose devices take part, or a number of workers to simulate on one device.
      steps: the number of local steps in a round, H.
      all_reduce: `(x, axis_name) -> sum over workers`, which sums the pseudo-gradients; by default `jax.lax.psum`. Any
        of `jfed.collectives` fits, also a compressed one.
      uplink: compresses each worker's pseudo-gradient, such as `compress.error_feedback(compress.top_k(0.01))`.

    Returns:
      An `Algorithm` whose round takes a batch with leaves [n H b, ...], worker by worker and step by step.

    >>> method = local_sgd(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(0.5), workers=2, steps=2)
    >>> state, _ = jax.jit(method.round)(method.init(0.0), jnp.array([4.0, 4.0, 8.0, 8.0]), jax.random.key(0))
    >>> print(state.params)
    4.5
    """
    return _seldom(
        _local.checked("local_sgd", loss, optimizer, optax.sgd(1.0), workers, steps, None), all_reduce, uplink
    )


def sparseloco(
    loss: Callable, *, fraction: float = 1 / 32, decay: float = 0.95, outer_rate: float = 1.0, **options: Any
) -> Algorithm:
    """SparseLoCo: DiLoCo whose workers send the largest changes of each chunk in 2 bits, and remember the rest.

    A chunk is 64 x 64 numbers of a matrix, or 4096 of another array; a `fraction` of each is sent. The error that a
    worker remembers shrinks by `decay` in each round and stands in for momentum, so the outer optimizer is plain SGD of
    `outer_rate`.

    Differences from the authors' code:
      * The edges of the bins are -1, 0 and 1 times the root mean square; theirs are the mean plus -2.25, -0.75 and 0.75
        standard deviations.
      * Matrices are padded to whole tiles, where they take the largest divisor up to 64 as a tile's side. So of a
        [96, 96] matrix 1/18 is sent, and not 1/32.
      * Their chunks of a vector have 64 numbers.
      * As in the paper, `outer_rate` scales only the step; in their code it also scales what is added to the error.
        At 1 both agree.
      * As in the paper, the mean is over all workers; their code averages each number over those that sent it.

    Args:
      loss: as in `diloco`.
      fraction: the share of each chunk that is sent.
      decay: the factor of the remembered error in each round.
      outer_rate: of the outer SGD.
      **options: `inner`, `workers`, `steps` and `completed` of `diloco`.

    Returns:
      An `Algorithm` whose round takes H local steps on a batch, and one outer step.
    """
    has_value("sparseloco", "fraction", fraction, "Give a Python number, such as 1 / 32")
    sparse = optax.chain(compress.top_k(fraction, block=(64, 64)), compress.bin_means(2))
    return diloco(loss, outer=optax.sgd(outer_rate), uplink=compress.error_feedback(sparse, decay=decay), **options)


def muloco(
    loss: Callable,
    *,
    learning_rate: optax.ScalarOrSchedule,
    weight_decay: float = 0.0,
    is_hidden: Callable[[str], bool] = lambda path: "block" in path,
    **options: Any,
) -> Algorithm:
    """MuLoCo: DiLoCo whose workers step by Muon in the hidden matrices, and by AdamW in all other arrays.

    Muon's steps are scaled to the size of AdamW's (Liu et al. 2025, arXiv:2502.16982), so both share their
    hyperparameters.

    Args:
      loss: `(params, batch, key) -> [b]`, or their mean, or a pair `(total, count)` for a mean over tokens. Each step
        uses a batch of the worker's own, whose examples may influence each other; averages weight all steps and workers
        equally.
      learning_rate: the learning rate of both optimizers, a number or an optax schedule.
      weight_decay: the weight decay of both optimizers.
      is_hidden: `path -> bool`, which selects Muon's matrices among the arrays of two axes. By default it selects those
        of blocks, and not the embeddings or the head.
      **options: those of `diloco`, except `inner`; `workers` and `steps` are required.

    Returns:
      An `Algorithm` whose round takes a batch with leaves [n H b, ...], worker by worker and step by step.
    """

    def labels(params: Tree) -> Tree:
        found = jax.tree.map_with_path(
            lambda path, x: "muon" if x.ndim == 2 and is_hidden(tree.name_of(path)) else "adamw", params
        )
        if "muon" not in jax.tree.leaves(found):
            paths = [tree.name_of(path) for path, x in jax.tree.leaves_with_path(params) if x.ndim == 2]
            fix = "Use diloco for this model, which has no array with two axes"
            if paths:
                fix = f"Give is_hidden= a function that is True for the hidden ones among {_validate.shown(paths)}"
            raise ValueError(
                "muloco(is_hidden): it selects no matrix of the model (by default, it selects the paths that contain "
                f"'block'), so Muon would train nothing. {fix}."
            )
        return found

    muon = optax.contrib.muon(learning_rate, weight_decay=weight_decay, consistent_rms=0.2)
    adamw = optax.adamw(learning_rate, weight_decay=weight_decay)  # that of `muon` has Nesterov momentum
    return diloco(loss, inner=optax.partition({"muon": muon, "adamw": adamw}, labels), **options)


def _seldom(local: _local.Local, all_reduce: Callable | None, uplink: optax.GradientTransformation | None) -> Algorithm:
    team, mean = local.team, _workers.mean(local.where, local.team, all_reduce, uplink)

    def init_fn(params: Tree) -> DiLoCoState:
        params = _workers.placed(team, params)
        states, links = _workers.each(team, lambda p: (local.inner.init(p), mean.init(p)))(params)
        state = DiLoCoState(params, local.outer.init(params), states, links, jnp.zeros((), jnp.int32))
        return _workers.placed(team, state)

    def synchronise(now: _local.Midround, turn: _local.Turn) -> tuple[DiLoCoState, jax.Array]:
        before = now.rest
        change = jax.tree.map(jnp.subtract, before.params, now.model)
        change, value, link = local.averaged(
            turn, mean, change, local.share(turn, now.losses), before.uplink, before.params
        )
        params, outer = local.outer_step(turn, change, before.outer, before.params, value=value)
        return before._replace(params=params, outer=outer, uplink=link), value

    rounds = LocalRound(local, DiLoCoState, own=("inner", "uplink"), end=synchronise, averages_loss=True)
    return _declaration.explicit(
        Algorithm(init_fn, rounds.whole, lambda state: _optimizer.evaluated(state.params, state.outer))
    )
