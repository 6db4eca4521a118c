"""The metrics that `metric=` adds to loss and accuracy by their name, one row each.

Notation: K classes.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import declare
from jfed.core import Tree
from jfed.experiment.cell import Cell


class Metric(NamedTuple):
    """A metric of a classifier that is a mean over labels."""

    of_each: Callable[[jax.Array, jax.Array], jax.Array]  # (logits [..., K], labels [...]) -> [...]
    order: Callable  # `min` if less is better, `max` if more is


def _in_top_five(logits: jax.Array, y: jax.Array) -> jax.Array:
    _, best = jax.lax.top_k(logits, min(5, logits.shape[-1]))
    return jnp.any(best == y[..., None], -1)


METRICS = {
    "top5_accuracy": Metric(_in_top_five, max),
}


def added(cell: Cell, name: str | None) -> Cell:
    """Lets a cell with the default metrics of a classifier also compute the one of this name, if there is one."""
    if name not in METRICS or cell.regression or cell.given & {"metrics", "evaluate"}:
        return cell
    metric, usual = METRICS[name], cell.values["metrics"]

    @declare.metrics(**{name: metric.order})
    def metrics_fn(params: Tree, batch: Tree) -> dict[str, Any]:
        y = batch["y"]
        each = metric.of_each(cell.model.apply(params, batch["x"]).astype(float), jnp.maximum(y, 0))
        total, count = (jnp.reshape(x, (len(y), -1)).sum(1, dtype=float) for x in (jnp.where(y >= 0, each, 0), y >= 0))
        return usual(params, batch) | {name: (total, count)}

    return cell.with_values({"metrics": metrics_fn})
