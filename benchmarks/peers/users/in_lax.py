"""A 3-D CNN for volumes as plain functions of `jax.lax`, with channels first."""

import itertools

import jax
import jax.numpy as jnp
from jax import lax

from jfed import models
from users.sizes import CLASSES, CNN3D_STAGES

SPACE = (2, 3, 4)


def init_layer(key: jax.Array, inputs: int, outputs: int) -> dict[str, jax.Array]:
    """The parameters of a convolution and its norm."""
    kernel = jax.random.normal(key, (outputs, inputs, 3, 3, 3)) * (2 / (27 * inputs)) ** 0.5
    return {"kernel": kernel, "scale": jnp.ones((outputs, 1, 1, 1)), "bias": jnp.zeros((outputs, 1, 1, 1))}


def init_cnn3d(key: jax.Array) -> dict:
    """The parameters of the 3-D CNN."""
    keys = (jax.random.fold_in(key, i) for i in itertools.count())
    stages = [[init_layer(next(keys), *pair) for pair in itertools.pairwise(widths)] for widths in CNN3D_STAGES]
    head = {"kernel": jax.random.normal(next(keys), (64, CLASSES)) / 8, "bias": jnp.zeros(CLASSES)}
    return {"stages": stages, "head": head}


def instance_norm(x: jax.Array) -> jax.Array:
    """Standardises each channel of each example."""
    mean = x.mean(SPACE, keepdims=True)
    variance = x.var(SPACE, keepdims=True)
    return (x - mean) / jnp.sqrt(variance + 1e-5)


def cnn3d(params: dict, x: jax.Array) -> jax.Array:
    """[B, 1, D, H, W] -> [B, classes]."""
    for stage in params["stages"]:
        for layer in stage:
            x = lax.conv_general_dilated(
                x, layer["kernel"], (1, 1, 1), "SAME", dimension_numbers=("NCDHW", "OIDHW", "NCDHW")
            )
            x = instance_norm(x) * layer["scale"] + layer["bias"]
            x = jax.nn.leaky_relu(x)
        x = lax.reduce_window(x, -jnp.inf, lax.max, (1, 1, 2, 2, 2), (1, 1, 2, 2, 2), "VALID")
    return x.mean(SPACE) @ params["head"]["kernel"] + params["head"]["bias"]


FUNCTIONS = {"cnn3d": (init_cnn3d, cnn3d)}


def model(name: str) -> models.Model:
    """An architecture as a jfed model."""
    return models.from_pair(*FUNCTIONS[name])
