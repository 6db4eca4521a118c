"""Prepares the features of a graph, and lets a kept model prepare those of any graph in the same way.

Notation: V nodes, F features.
"""

import dataclasses
import functools
import weakref
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import numpy as np

from jfed import models
from jfed._jax.equality import arrays
from jfed._training._linked import InGraph, is_in_graph
from jfed.core import Tree
from jfed.graphs import preparing
from jfed.graphs._store import Store
from jfed.models.interface import as_model, head_path, with_head


class Preparation(NamedTuple):
    """What was done to the features of a graph, as JSON can hold it."""

    smallest: float | None  # the feature that was subtracted from all, if rows were normalised
    moments: Sequence[Sequence[float]] | None  # mean and deviation, [2, F], if features were then standardised
    checksum: str  # of the prepared features, which must not be prepared again


def prepared(
    x: np.ndarray, nodes: np.ndarray | slice, *, normalise: bool, standardise: bool
) -> tuple[np.ndarray, Preparation]:
    """Does what `graphs.normalised` and `graphs.standardised` do, with the statistics of some nodes.

    Args:
      x: the features of all nodes as they were read, [V, F].
      nodes: the rows from which the statistics come.
      normalise: whether to apply the first.
      standardise: whether to apply the second.

    Returns:
      The features, and what was done to them.
    """
    preparation = Preparation(float(x[nodes].min()) if normalise else None, None, "")
    if standardise:
        moments = preparing._moments(_applied(preparation, x[nodes]))
        preparation = preparation._replace(moments=[one.tolist() for one in moments])
    x = _applied(preparation, x)
    return x, preparation._replace(checksum=arrays.checksum(x))


def with_preparation(model: models.Model, preparation: Preparation) -> models.Model:
    """The model for graphs whose features are not prepared yet."""
    stores: weakref.WeakKeyDictionary[Store, Store] = weakref.WeakKeyDictionary()  # each needs programs of its own

    def of_prepared(function: Callable, params: Tree, x: InGraph, key: jax.Array | None = None) -> Tree:
        if is_in_graph(x):
            if x.store not in stores:
                stores[x.store] = x.store.with_features(_applied(preparation, x.store.graph.x))
            x = dataclasses.replace(x, store=stores[x.store])
        return function(params, x, key)

    def apply(params: Tree, x: InGraph, key: jax.Array | None = None) -> Tree:
        return of_prepared(model.apply, params, x, key)

    inner = as_model(model)
    preparing_model = models.Model(model.init, apply, graph_parts=inner.graph_parts, members=inner.members)
    if as_model(model).head_path is None:
        return preparing_model
    return with_head(preparing_model, functools.partial(of_prepared, model.features_and_logits), head_path(model))


def _applied(preparation: Preparation, x: np.ndarray) -> np.ndarray:
    if preparation.checksum and arrays.checksum(x) == preparation.checksum:
        return x
    if preparation.smallest is not None:
        x = preparing._with_normalised_rows(x, preparation.smallest)
    if preparation.moments is not None:
        mean, deviation = np.asarray(preparation.moments, np.float32)
        x = (x - mean) / deviation
    return x
