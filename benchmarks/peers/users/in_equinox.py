"""A temporal convolutional network (TCN) in Equinox, with channels first and written for one example."""

import equinox as eqx
import jax

from jfed import models
from users.sizes import CLASSES, TCN_DILATIONS


class TemporalBlock(eqx.Module):
    """Two dilated causal convolutions and a shortcut."""

    first: eqx.nn.Conv1d
    second: eqx.nn.Conv1d

    def __init__(self, dilation: int, key: jax.Array):
        first_key, second_key = jax.random.split(key)
        causal = [(2 * dilation, 0)]
        self.first = eqx.nn.Conv1d(64, 64, 3, padding=causal, dilation=dilation, key=first_key)
        self.second = eqx.nn.Conv1d(64, 64, 3, padding=causal, dilation=dilation, key=second_key)

    def __call__(self, x: jax.Array) -> jax.Array:
        """[64, T] -> [64, T]."""
        y = jax.nn.relu(self.first(x))
        y = jax.nn.relu(self.second(y))
        return jax.nn.relu(x + y)


class Tcn(eqx.Module):
    """A TCN that classifies a sequence by its last step."""

    stem: eqx.nn.Conv1d
    blocks: list[TemporalBlock]
    head: eqx.nn.Linear

    def __init__(self, key: jax.Array):
        stem_key, head_key, *keys = jax.random.split(key, 2 + len(TCN_DILATIONS))
        self.stem = eqx.nn.Conv1d(8, 64, 1, key=stem_key)
        self.blocks = [TemporalBlock(dilation, key) for dilation, key in zip(TCN_DILATIONS, keys, strict=True)]
        self.head = eqx.nn.Linear(64, CLASSES, key=head_key)

    def __call__(self, x: jax.Array) -> jax.Array:
        """[8, T] -> [classes]."""
        x = self.stem(x)
        for block in self.blocks:
            x = block(x)
        return self.head(x[:, -1])


MODULES = {"tcn": Tcn}


def model(name: str) -> models.Model:
    """An architecture as a jfed model."""
    make = MODULES[name]
    _, static = eqx.partition(make(jax.random.key(0)), eqx.is_array)

    def init(key: jax.Array) -> eqx.Module:
        return eqx.filter(make(key), eqx.is_array)

    def apply(params: eqx.Module, x: jax.Array) -> jax.Array:
        return jax.vmap(eqx.combine(params, static))(x)

    return models.from_pair(init, apply)
