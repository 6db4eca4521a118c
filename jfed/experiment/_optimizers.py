"""The optimizers and the schedules of the learning rate that a comparison can name.

An optimizer is a function that names values, among `learning_rate`, `momentum` and `weight_decay`. A schedule is a
function from the share of the steps after the warm-up that are done to a factor of the learning rate.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _validate
from jfed.core import Tree


def sgd(learning_rate: Any, momentum: Any = None, nesterov: bool = False) -> optax.GradientTransformation:
    """Stochastic gradient descent."""
    return optax.sgd(learning_rate, momentum, nesterov)


def adam(
    learning_rate: Any, momentum: Any = None, b2: float = 0.999, eps: float = 1e-8
) -> optax.GradientTransformation:
    """Adam, whose weight decay is added to the gradient."""
    return optax.adam(learning_rate, b1=0.9 if momentum is None else momentum, b2=b2, eps=eps)


def adamw(
    learning_rate: Any,
    momentum: Any = None,
    weight_decay: Any = 0.0,
    b2: float = 0.999,
    eps: float = 1e-8,
    stacked_vectors: Callable[[], Sequence[str]] = tuple,
) -> optax.GradientTransformation:
    """Adam with decoupled weight decay of the arrays that have two or more axes in one layer."""
    b1 = 0.9 if momentum is None else momentum
    mask = functools.partial(_are_matrices, stacked_vectors())
    return optax.adamw(learning_rate, b1, b2, eps, weight_decay=weight_decay, mask=mask)


def muon(
    learning_rate: Any,
    hidden: Callable[[], Mapping[str, Any]],
    momentum: Any = None,
    weight_decay: Any = 0.0,
    stacked_vectors: Callable[[], Sequence[str]] = tuple,
) -> optax.GradientTransformation:
    """Muon for the hidden matrices, with steps of AdamW's size, and AdamW for embeddings, head and vectors."""
    sides = hidden()
    if not sides:
        raise ValueError(
            "compare(optimizer='muon'): Muon updates the weight matrices of hidden layers, and this model has none. "
            "Use optimizer='adamw'."
        )

    def labels(params: Tree) -> Tree:
        named = jax.tree.map_with_path(lambda path, _: "muon" if tree.name_of(path) in sides else "adamw", params)
        if "muon" not in jax.tree.leaves(named):
            raise ValueError(
                "compare(optimizer='muon'): Muon updates the model's hidden weight matrices, but one of the methods "
                "trains other parameters instead. Use optimizer='adamw'."
            )
        return named

    def numbers(params: Tree) -> Tree:
        return jax.tree.map_with_path(
            lambda path, _: optax.contrib.MuonDimensionNumbers(*sides[tree.name_of(path)]), params
        )

    orthogonalised = optax.contrib.muon(
        learning_rate,
        beta=0.95 if momentum is None else momentum,
        weight_decay=weight_decay,
        consistent_rms=0.2,
        muon_weight_dimension_numbers=numbers,
    )
    others = adamw(learning_rate, None, weight_decay, stacked_vectors=stacked_vectors)
    return optax.partition({"muon": orthogonalised, "adamw": others}, labels)


def constant(progress: jax.Array) -> jax.Array:
    """The rate stays."""
    return jnp.ones_like(progress)


def linear(progress: jax.Array, final: float = 0.0) -> jax.Array:
    """The rate falls along a line, to the share `final` of it."""
    return 1 - (1 - _checked("final", final)) * progress


def cosine(progress: jax.Array, final: float = 0.0) -> jax.Array:
    """The rate falls along half a cosine, to the share `final` of it."""
    return linear((1 - jnp.cos(jnp.pi * progress)) / 2, final)


def wsd(progress: jax.Array, final: float = 0.0, cooldown: float = 0.2) -> jax.Array:
    """Warm-up, stable, decay: the rate falls along a line only in the last share `cooldown` of the steps."""
    _validate.positive("lr_schedule", "cooldown", cooldown, "0.2 is usual")
    return linear(jnp.maximum(1 - (1 - progress) / _checked("cooldown", cooldown), 0), final)


def _checked(name: str, share: float) -> float:
    _validate.within("lr_schedule", name, share, 0.0, 1.0, "it is a share, so give 0.1 for 10 %")
    return share


def _are_matrices(stacked_vectors: Sequence[str], params: Tree) -> Tree:
    return jax.tree.map_with_path(lambda path, x: jnp.ndim(x) > 1 and tree.name_of(path) not in stacked_vectors, params)
