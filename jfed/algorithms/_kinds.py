"""Clients whose models differ in structure, and training on public examples, for FedMD and FedDF.

Notation: N clients, K kinds of model, P public examples, S of them used in a round.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import tree
from jfed._base import _running, _validate
from jfed._programs import _nan
from jfed._training import _keys
from jfed.availability.stragglers import only
from jfed.core import Algorithm, ClientWork, Cohort, Traffic, Tree


class Kind(NamedTuple):
    """One kind of model, and how a client trains it.

    Attributes:
      apply: (params, x [B, ...]) -> scores [B, classes], or [B, T, classes] of sequences.
      work: training on the client's own examples.
    """

    apply: Callable
    work: ClientWork


class ByKind(NamedTuple):
    """State of a method whose clients have models of several kinds."""

    kinds: tuple  # a FederatedState for each


def init_of(inner: list[Algorithm]) -> Callable:
    """`(a tuple of params, one for each kind) -> ByKind`; a single kind needs no tuple."""

    def init_fn(params: Tree) -> ByKind:
        is_bare = len(inner) == 1 and not (type(params) in (tuple, list) and len(params) == 1)
        each = [params] if is_bare else params
        return ByKind(tuple(algorithm.init(p) for algorithm, p in zip(inner, each, strict=True)))

    return init_fn


def by_kind(cohort: Cohort, kind_of: np.ndarray) -> list[Cohort]:
    """A cohort for each kind, in which clients of the others are empty slots."""
    kind = jnp.take(jnp.asarray(kind_of), cohort.ids, mode="fill", fill_value=-1)
    masks = [kind == k for k in range(kind_of.max() + 1)]
    return [only(cohort, mask)._replace(size=jnp.where(mask, cohort.size, 0)) for mask in masks]


def kind_of_client(where: str, kind_of: np.ndarray, i: int | jax.Array) -> int:
    """The kind of client `i`, which may be traced only if all clients are of one kind."""
    if _validate.is_concrete(i):
        return kind_of[i]
    if kind_of.any():
        raise ValueError(
            f"{where}.personal(i traced): clients have several architectures, so i must be a Python int, outside jit "
            "and vmap. Loop over the clients, and call run.evaluate(metrics, method.personal(state, i), "
            "data.client(population, i)) with each one's metrics."
        )
    return 0


def public_rows(key: jax.Array, public: jax.Array, count: int) -> jax.Array:
    """The round's public examples: [S] int32."""
    key = jax.random.fold_in(_keys.portable(key), _keys.PUBLIC)
    return jax.random.choice(key, public.shape[0], (count,), replace=False).astype(jnp.int32)


def train(loss: Callable, optimizer, params: Tree, key, x, target, epochs: int, batch: int) -> Tree:
    """Epochs of an optimizer over `(x, target)`, in a new order each; running statistics do not change."""
    if target.ndim < 2:
        raise ValueError(
            f"Kind(apply): it returns scores of shape {target.shape}, but distillation needs a last axis of classes. "
            "Make it return scores of shape [batch, classes]."
        )
    optimizer = _running.beside_statistics(optimizer)
    steps = x.shape[0] // batch

    def step(key, carry, rows):
        params, state = carry
        value, gradient = jax.value_and_grad(loss)(params, x[rows], target[rows])
        own_key = _keys.for_seeded(state, lambda: jax.random.fold_in(key, rows[0]))  # no other step has this row
        updates, state = optimizer.update(tree.without_running(gradient), state, params, value=value, **own_key)
        return (optax.apply_updates(params, updates), state), None

    def epoch(carry, key):
        order = jax.random.permutation(key, x.shape[0]).reshape(steps, batch)
        return jax.lax.scan(lambda carry, rows: step(key, carry, rows), carry, order)

    state = _keys.with_own_keys(optimizer.init(params), key)
    (params, _), _ = jax.lax.scan(epoch, (params, state), jax.random.split(key, epochs))
    return params


def together(metrics: list[dict]) -> dict:
    """A round's metrics over all kinds: the loss is the mean by reports."""
    total = {name: sum(m[name] for m in metrics) for name in ("reports", "dropped", "steps")}
    if "answered" in metrics[0]:
        total["answered"] = jnp.any(jnp.stack([m["answered"] for m in metrics]), 0)
    reports, losses = (jnp.stack([m[name] for m in metrics]) for name in ("reports", "loss"))
    present = (reports > 0) & jnp.isfinite(losses)
    loss = tree.ratio(jnp.sum(reports * losses, where=present), jnp.sum(reports, where=present))
    kinds = [m["traffic"] for m in metrics]  # a client is of one kind, and 0 in the others
    traffic = Traffic(kinds[0].ids, up=sum(t.up for t in kinds), down=sum(t.down for t in kinds))
    return {"loss": _nan.where(jnp.any(present), loss, jnp.nan), **total, "traffic": traffic}


def check(
    where: str, kinds: Sequence[Kind], kind_of, public: jax.Array, size: int, epochs: int, batch: int, *, phase: str
) -> np.ndarray:
    """The kinds [N] of the clients, as numpy; a `ValueError` if a setting of `where` cannot be.

    `where` calls `epochs` and `batch` "<phase>_epochs" and "<phase>_batch".
    """
    kind_of, count = np.asarray(kind_of), len(kinds)
    if kind_of.ndim != 1 or not np.issubdtype(kind_of.dtype, np.integer) or set(kind_of.tolist()) != set(range(count)):
        raise ValueError(
            f"{where}(kind_of={_validate.shown(kind_of, str)}): it must give each client the index of its "
            f"architecture, an integer from 0 to {count - 1}. Use each index for at least one client."
        )
    _validate.at_least_one(where, "public_size", size, "5000 is usual")
    _validate.at_least_one(where, f"{phase}_batch", batch, "64 is usual")
    _validate.whole_number(where, f"{phase}_epochs", epochs, "it counts passes over the public examples")
    if size > public.shape[0]:
        raise ValueError(
            f"{where}(public_size={size}): it must be at most the {public.shape[0]} public examples. Lower "
            "public_size, or pass more public examples."
        )
    if size % batch:
        raise ValueError(
            f"{where}(public_size={size}): it must be a multiple of the batch size, {batch}. Change public_size or "
            f"{phase}_batch."
        )
    return kind_of
