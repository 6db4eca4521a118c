"""Prepares the features of a graph, and lets a kept model prepare those of any graph in the same way.

Notation: F features.
"""

import dataclasses
import functools
import weakref
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import numpy as np

from jfed import _marks, graphs, models
from jfed._jax.equality import arrays
from jfed._training._linked import InGraph, is_in_graph
from jfed.core import Tree
from jfed.graphs import preparing
from jfed.graphs._store import Store
from jfed.models.interface import head_path, with_head


class Preparation(NamedTuple):
    """What was done to the features of a graph, as JSON can hold it."""

    smallest: float | None  # the feature that was subtracted from all, if rows were normalised
    moments: Sequence[Sequence[float]] | None  # mean and deviation, [2, F], if features were then standardised
    checksum: str  # of the prepared features, which must not be prepared again


def prepared(graph: graphs.Graph, *, normalise: bool, standardise: bool) -> tuple[graphs.Graph, Preparation | None]:
    """Applies `graphs.normalised` and `graphs.standardised`.

    Args:
      graph: as it was read.
      normalise: whether to apply the first.
      standardise: whether to apply the second.

    Returns:
      The graph, and what was done to it; None if nothing was.
    """
    if not normalise and not standardise:
        return graph, None
    smallest, moments = None, None
    if normalise:
        smallest, graph = float(graph.x.min()), graphs.normalised(graph)
    if standardise:
        moments, graph = [x.tolist() for x in preparing._moments(graph.x)], graphs.standardised(graph)
    return graph, Preparation(smallest, moments, arrays.checksum(graph.x))


def with_preparation(model: models.Model, preparation: Preparation) -> models.Model:
    """The model for graphs whose features are not prepared yet."""
    stores: weakref.WeakKeyDictionary[Store, Store] = weakref.WeakKeyDictionary()  # each needs programs of its own

    def of_prepared(function: Callable, params: Tree, x: InGraph, key: jax.Array | None = None) -> Tree:
        if is_in_graph(x):
            if x.store not in stores:
                stores[x.store] = Store(_applied(preparation, x.store.graph), x.store.part, x.store.hops)
            x = dataclasses.replace(x, store=stores[x.store])
        return function(params, x, key)

    def apply(params: Tree, x: InGraph, key: jax.Array | None = None) -> Tree:
        return of_prepared(model.apply, params, x, key)

    preparing_model = models.Model(model.init, _marks.carry(model.apply, apply, "graph", "members"))
    if _marks.of(model.apply).head is None:
        return preparing_model
    return with_head(preparing_model, functools.partial(of_prepared, model.features_and_logits), head_path(model))


def _applied(preparation: Preparation, graph: graphs.Graph) -> graphs.Graph:
    x = graph.x
    if arrays.checksum(x) == preparation.checksum:
        return graph
    if preparation.smallest is not None:
        x = preparing._with_normalised_rows(x, preparation.smallest)
    if preparation.moments is not None:
        mean, deviation = np.asarray(preparation.moments, np.float32)
        x = (x - mean) / deviation
    return dataclasses.replace(graph, x=x)
