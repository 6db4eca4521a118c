"""Evaluates an encoder by a linear classifier on its codes."""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed._base import _validate
from jfed._gpu import compiler
from jfed._training import _labels
from jfed.core import Tree

_STEPS = 200


def linear_probe(
    encode: Callable[[jax.Array], jax.Array], examples: Tree, unseen: Tree, *, num_classes: int, penalty: float = 1e-3
) -> float:
    """The accuracy of logistic regression on the codes of an encoder that does not change.

    Compare it with the accuracy on the inputs themselves, `encode=lambda x: x`: an encoder that does worse has learnt
    nothing that a linear classifier can use. Examples without a label, -100, are left out.

    Args:
      encode: the frozen encoder, which maps `x` [E, ...] to representations [E, ...].
      examples: `{"x", "y"}`, a few hundred or thousand training examples. Features are standardised over them.
      unseen: `{"x", "y"}`, the test examples.
      num_classes: the number of classes.
      penalty: the L2 regularisation, which adds `penalty / 2` times the squared norm of the weights to the mean loss.

    Returns:
      The accuracy on `unseen`, between 0 and 1.

    >>> blobs = {"x": jnp.array([[0.0], [0.1], [1.0], [0.9], [0.8]]), "y": jnp.array([0, 0, 1, 1, -100])}
    >>> linear_probe(lambda x: x, blobs, blobs, num_classes=2)
    1.0
    """
    _validate.at_least_one("linear_probe", "num_classes", num_classes, "give the number of classes in your data")
    _validate.at_least_zero("linear_probe", "penalty", penalty, "1e-3 is usual")
    (codes, y), (others, truth) = (_labelled(encode, part, num_classes) for part in (examples, unseen))
    mean, spread = jnp.mean(codes, 0, keepdims=True), jnp.std(codes, 0, keepdims=True)
    codes, others = ((x - mean) / jnp.where(spread > 1e-6, spread, 1.0) for x in (codes, others))
    fitted = _fit(codes, y, jnp.float32(penalty), num_classes)
    return float(jnp.mean(jnp.argmax(_scores(fitted, others), 1) == truth))


def _labelled(encode: Callable, part: Tree, num_classes: int) -> tuple[jax.Array, jax.Array]:
    """The codes and labels of the examples that have a label."""
    y, missing, _ = _labels.read("linear_probe", np.asarray(part["y"]), num_classes)
    codes = encode(part["x"])
    return codes.reshape(codes.shape[0], -1).astype(float)[~missing], jnp.asarray(y[~missing])


def _scores(params: dict, codes: jax.Array) -> jax.Array:
    return jnp.matmul(codes, params["w"], precision="highest") + params["b"][None]


@functools.partial(compiler.jit, static_argnames="num_classes")
def _fit(codes: jax.Array, y: jax.Array, penalty: jax.Array, num_classes: int) -> dict:
    def objective(params: dict) -> jax.Array:
        losses = optax.softmax_cross_entropy_with_integer_labels(_scores(params, codes), y)
        return jnp.mean(losses) + penalty / 2 * jnp.sum(jnp.square(params["w"]))

    solver = optax.lbfgs()
    both = optax.value_and_grad_from_state(objective)

    def step(carry: tuple, _: None) -> tuple[tuple, None]:
        params, state = carry
        value, gradient = both(params, state=state)
        updates, state = solver.update(gradient, state, params, value=value, grad=gradient, value_fn=objective)
        return (optax.apply_updates(params, updates), state), None

    params = {"w": jnp.zeros((codes.shape[1], num_classes)), "b": jnp.zeros(num_classes)}
    (params, _), _ = jax.lax.scan(step, (params, solver.init(params)), length=_STEPS)
    return params
