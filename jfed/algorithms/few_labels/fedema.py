"""FedU and FedEMA: clients that learn without labels keep part of their own model.

A client does not start from the global model W alone, but from a mix of W and the model W_k that it had after its last
round:

    fedema    mu W_k + (1 - mu) W, with mu = min(lambda |W - W_k|, 1)     Zhuang et al. 2022, arXiv:2204.04385
    fedu      W, but W_k's predictor if its encoder is far from W's       Zhuang et al. 2021, arXiv:2108.06492

The distance is that of the encoders, `params["encoder"]`, or of all leaves if the model has no such entry. The target
network of BYOL stays on the client; before a client's first round it is the global encoder.

Every client that returns begins at the mix. The authors' code can also begin at W if a client missed the last round.
Its distance is another one: the mean over the convolutions of how far the client's last local training moved each.
So its thresholds and values of lambda carry over only with `drift_in`. It moves the target network after each step,
and `unlabelled.byol` before it. In a client's first round, its target network is the online encoder itself.

Losses without labels are in `jfed.local.unlabelled`.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jfed import declare, tree
from jfed._base import _validate
from jfed._cpu import _cores
from jfed._training._declaration import wrapped
from jfed.algorithms._work import chosen, seen_as, specialised
from jfed.core import Algorithm, ClientWork, Cohort, Shared, Tree
from jfed.statistics import Running, is_running


@declare.method("FedEMA", paper="Zhuang et al. 2022, arXiv:2204.04385")
def fedema(
    work: ClientWork,
    *,
    num_clients: int,
    strength: float | None = None,
    first: float = 0.7,
    drift_in: Callable[[str], bool] | None = None,
    **options: Any,
) -> Algorithm:
    """FedEMA; with `strength=0` it is FedAvg.

    Args:
      work: the local training routine, usually `local.sgd(...)` with a self-supervised loss of `jfed.local.unlabelled`.
      num_clients: the number of clients in the population, N.
      strength: lambda. By default each client has its own, `first / |W - W_k|`, with the global model W after the
        client's first round. A client on a machine of its own (`jfed.deploy`) takes the W that it receives when it
        returns.
      first: tau, which sets the default `strength`; 0.7 in the paper.
      drift_in: `path -> bool` selects leaves, such as the encoder's convolution kernels. The distance is then that of
        the authors' code: the mean over these leaves of how far the client's last local training moved each.
      **options: `server`, and those of `fedavg`.

    Returns:
      The method, in which each client keeps its last model as client state.
    """
    if strength is not None:
        _validate.at_least_zero(
            "fedema", "strength", strength, "leave it out to adapt it to each client, or use 0 for FedAvg"
        )
    _validate.within("fedema", "first", first, 0.0, 1.0, "the paper uses 0.7")

    def own_strength(held: Tree, params: Tree, apart: jax.Array) -> jax.Array:
        if strength is not None:
            return jnp.asarray(strength, float)
        differs = apart > 1e-5 * _distance(params, jax.tree.map(jnp.zeros_like, params))  # by more than rounding
        unset = (held["rounds"] > 0) & (held["strength"] == 0) & differs
        return jnp.where(unset, first / jnp.maximum(apart, 1e-12), held["strength"])

    def mixed(held: Tree, params: Tree) -> tuple[Tree, Tree]:
        apart = _distance(params, held["model"]) if drift_in is None else held["drift"]
        by = own_strength(held, params, apart)
        mu = jnp.where(held["rounds"] > 0, jnp.minimum(by * apart, 1.0), 0.0)
        begins = jax.tree.map(lambda w, own: (w + mu * (own - w)).astype(w.dtype), params, held["model"])
        return begins, {"strength": by}

    return _keeping("fedema", work, mixed, {"strength": jnp.zeros(())}, num_clients, drift_in, options)


@declare.method("FedU", paper="Zhuang et al. 2021, arXiv:2108.06492")
def fedu(
    work: ClientWork,
    *,
    is_predictor: Callable[[str], bool],
    threshold: float,
    num_clients: int,
    drift_in: Callable[[str], bool] | None = None,
    **options: Any,
) -> Algorithm:
    """FedU; with an infinite `threshold` it is FedAvg.

    Args:
      work: the local training routine, usually `local.sgd(...)` with a self-supervised loss of `jfed.local.unlabelled`.
      is_predictor: `path -> bool`, whether a leaf such as `"predictor/kernel"` belongs to the predictor.
      threshold: a client keeps its own predictor if its encoder is farther than this from the global one.
      num_clients: the number of clients in the population, N.
      drift_in: `path -> bool` selects leaves, such as the encoder's convolution kernels. The distance is then that of
        the authors' code: the mean over these leaves of how far the client's last local training moved each.
      **options: `server`, and those of `fedavg`.

    Returns:
      The method, in which each client keeps its last model as client state.
    """
    _validate.within("fedu", "threshold", threshold, 0.0, jnp.inf, "float('inf') gives FedAvg")

    def mixed(held: Tree, params: Tree) -> tuple[Tree, Tree]:
        predictor = chosen(held["model"], is_predictor)
        if len(jax.tree.leaves(predictor)) in (0, len(jax.tree.leaves(params))):
            count = "all" if jax.tree.leaves(predictor) else "none"
            raise ValueError(
                f"fedu(is_predictor): it selects {count} of the parameters. Make it return True for the paths of the "
                "predictor, such as 'predictor/kernel', and False for all others."
            )
        kept = tree.merged(predictor, params)  # differs from the client's model in the other leaves alone
        has_trained = held["rounds"] > 0
        apart = _distance(kept, held["model"]) if drift_in is None else held["drift"]
        keeps = has_trained & (apart > threshold)
        return tree.select(keeps, kept, params), {}

    return _keeping("fedu", work, mixed, {}, num_clients, drift_in, options)


def _keeping(
    where: str,
    work: ClientWork,
    mixed: Callable[[Tree, Tree], tuple[Tree, Tree]],
    more: Tree,
    num_clients: int,
    drift_in: Callable[[str], bool] | None,
    options: dict[str, Any],
) -> Algorithm:
    """FedAvg whose clients begin at `mixed(memory, global model)`, and remember the model that they end with.

    `mixed` also returns the entries of the memory, like `more`, that follow from the global model. With `drift_in`,
    the memory also has the `"drift"` of the client's last local training.
    """

    def memory(params: Tree) -> Tree:
        drift = {} if drift_in is None else {"drift": jnp.zeros(())}
        return {"model": params, "rounds": jnp.zeros((), jnp.int32)} | more | drift

    def with_target(shared: Shared, client: Cohort) -> Shared:
        """The global model, beside the client's own target network."""
        rounds, model = client.state["rounds"], client.state["model"]
        if not _has_target(model):
            return shared
        own = tree.select(rounds > 0, model["target"].value, shared.params["encoder"])
        return shared._replace(params=shared.params | {"target": Running(own)})

    def start_fn(shared: Shared, client: Cohort) -> Tree:
        return work.start(shared._replace(params=mixed(client.state, shared.params)[0]), client)

    def finish_fn(shared: Shared, client: Cohort, carry: Tree) -> tuple[Tree, Tree]:
        update, added = work.finish(shared, client, carry)
        model = jax.tree.map(jnp.subtract, shared.params, update)
        after = {"model": model, "rounds": client.state["rounds"] + 1} | mixed(client.state, shared.params)[1]
        if drift_in is not None:
            after["drift"] = _drift(where, mixed(client.state, shared.params)[0], model, drift_in)
        return (_online(update) if _has_target(update) else update, after), added

    method = specialised(
        where,
        seen_as(work._replace(start=start_fn, finish=finish_fn), with_target),
        options,
        num_clients=num_clients,
        memory=memory,
    )

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        after, metrics = _without_target(method.round, state, cohort, key)
        found = jax.vmap(lambda own: mixed(own, after.params)[1])(tree.take(after.memory, cohort.ids))
        row = jnp.where(cohort.weight > 0, cohort.ids, jnp.iinfo(jnp.int32).max)  # nothing is written past the last
        known = tree.put({name: after.memory[name] for name in more}, row, found)
        return after._replace(memory=after.memory | known), metrics

    return wrapped(method, round=_cores.jit_round(round_fn))


def _has_target(params: Tree) -> bool:
    """Whether params are those of `unlabelled.byol`."""
    return isinstance(params, dict) and "encoder" in params and is_running(params.get("target"))


def _online(params: dict) -> dict:
    return {name: part for name, part in params.items() if name != "target"}


def _without_target(one_round: Callable, state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
    """A round that neither sends nor averages BYOL's target network; that of the global model is its encoder."""
    if not _has_target(state.params):
        return one_round(state, cohort, key)

    def like_params(node: Tree) -> bool:  # optimizers hold such trees, too
        return isinstance(node, dict) and node.keys() == state.params.keys()

    rest = state._replace(memory=())
    sent = jax.tree.map(lambda x: _online(x) if like_params(x) else x, rest, is_leaf=like_params)
    after, metrics = one_round(sent._replace(memory=state.memory), cohort, key)
    whole = jax.tree.map(
        lambda old, new: new | {"target": old["target"]} if like_params(old) else new,
        rest,
        after._replace(memory=()),
        is_leaf=like_params,
    )
    params = after.params | {"target": Running(after.params["encoder"])}
    return whole._replace(params=params, memory=after.memory), metrics


def _drift(where: str, before: Tree, after: Tree, drift_in: Callable[[str], bool]) -> jax.Array:
    """The mean Euclidean distance of the selected leaves, which are never those of the target network."""
    moved = jax.tree.map(jnp.subtract, tree.wide(after), tree.wide(before))
    leaves = jax.tree.leaves(chosen(_online(moved) if _has_target(moved) else moved, drift_in))
    if not leaves:
        raise ValueError(
            f"{where}(drift_in): it selects no parameter. Make it return True for the paths of the encoder's kernels."
        )
    return jnp.asarray(sum(jnp.linalg.norm(x.ravel()) for x in leaves), float) / len(leaves)


def _distance(a: Tree, b: Tree) -> jax.Array:
    """The Euclidean distance of the encoders, without running statistics."""
    a, b = (x["encoder"] if isinstance(x, dict) and "encoder" in x else x for x in (a, b))
    apart = tree.without_running(jax.tree.map(jnp.subtract, tree.wide(a), tree.wide(b)))
    return jnp.sqrt(sum(jnp.sum(jnp.square(x)) for x in jax.tree.leaves(apart)))
