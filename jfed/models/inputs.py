"""Models that prepare their inputs inside the batch, so that a data set can stay bytes in memory."""

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _marks, _origins, _validate
from jfed.core import Tree
from jfed.models._inner import methods
from jfed.models.interface import Model, as_model, head_path, with_head
from jfed.models.parts import Part
from jfed.models.published.loading import Pretrained

ByChannel = float | Sequence[float] | np.ndarray | jax.Array


@_origins.recorded
def standardised(model: Model | Part, mean: ByChannel, deviation: ByChannel) -> Model | Part:
    """Makes a model that standardises its inputs by channel: it applies `model` to `(x - mean) / deviation`.

    Bytes are divided by 255 first, so `standardised(model, 0.0, 1.0)` lets any model read them. This happens in
    training and evaluation alike, and after the `augment` of `local.sgd`, so padded pixels are black as in torchvision.

    Args:
      model: any model of one array. Those of `pretrained` normalise their inputs themselves, and need no wrapper.
      mean: one number, or one for each channel, which is the last axis. For bytes it lies in [0, 1].
      deviation: the standard deviation, in the same form.

    Returns:
      A model with the same parameters. It has the argument `real`, a head and units exactly if `model` has them.

    >>> identity = Model(lambda key: (), lambda params, x, key=None: x)
    >>> print(standardised(identity, [0.5, 0.0], [0.25, 2.0]).apply((), jnp.array([[0, 255]], jnp.uint8)))
    [[-2.   0.5]]
    """
    _validate.parts("standardised", model=model)
    if normalises_itself(model):
        raise ValueError(
            "standardised(model): a pretrained model normalises its inputs itself. Use the model directly, without "
            "standardised."
        )
    if isinstance(model, Part):
        return dataclasses.replace(model, model=standardised(model.model, mean, deviation))  # type: ignore[arg-type]
    means, deviations = _by_channel("mean", mean), _by_channel("deviation", deviation)
    if np.any(deviations <= 0):
        raise ValueError(
            f"standardised(deviation={deviations.tolist()}): each standard deviation must be above 0. Use deviation=1 "
            "to leave the scale unchanged."
        )

    def apply_fn(params: Tree, x: jax.Array, key: jax.Array | None = None) -> Tree:
        return model.apply(params, _standardise(x, means, deviations), key)

    def apply_to_real_fn(
        params: Tree, x: jax.Array, key: jax.Array | None = None, real: jax.Array | None = None
    ) -> Tree:
        return model.apply(params, _standardise(x, means, deviations), key, real=real)

    inner = as_model(model)
    wrapped = Model(
        model.init,
        _marks.carry(
            model.apply, apply_to_real_fn if _validate.takes(model.apply, "real") else apply_fn, "independent"
        ),
        methods=methods.passed_on(inner, lambda x: _standardise(x, means, deviations)),
        units=inner.units,
        scales_bytes=True,
        converted=inner.converted,
        members=inner.members,
    )
    if as_model(model).head_path is None:
        return wrapped

    def features_and_logits(
        params: Tree, x: jax.Array, key: jax.Array | None, real: jax.Array | None = None
    ) -> tuple[jax.Array, jax.Array]:
        return model.features_and_logits(params, _standardise(x, means, deviations), key, real)

    return with_head(wrapped, features_and_logits, head_path(model))


def normalises_itself(model: Any) -> bool:
    """Whether a model is one of `pretrained`, or a part of one."""
    whole = model.model if isinstance(model, Part) else model
    return isinstance(whole, Pretrained) or as_model(whole).normalises_images


def scales_bytes(model: Any) -> bool:
    """Whether a model, or the model of a part, is known to divide bytes by 255."""
    whole = model.model if isinstance(model, Part) else model
    return normalises_itself(whole) or as_model(whole).scales_bytes


def _by_channel(name: str, given: ByChannel) -> np.ndarray:
    numbers = np.atleast_1d(np.asarray(given, float))
    if numbers.ndim > 1 or not numbers.size or not np.isfinite(numbers).all():
        raise ValueError(
            f"standardised({name}={_validate.shown(given)}): {name} must be one finite number, or a list with one "
            "finite number for each channel."
        )
    return numbers


def _standardise(x: jax.Array, mean: np.ndarray, deviation: np.ndarray) -> jax.Array:
    for name, numbers in (("mean", mean), ("deviation", deviation)):
        if numbers.size not in (1, x.shape[-1]):
            raise ValueError(
                f"standardised({name} of {numbers.size} channels): x of shape {x.shape} has {x.shape[-1]} in its last "
                f"axis, which must be the channel axis. Give {name} one value per channel, or transpose x so that the "
                "channels come last."
            )
    x = jnp.asarray(x)
    if x.dtype == jnp.uint8:
        if np.any(mean > 1):
            raise ValueError(
                f"standardised(mean={mean.tolist()}): uint8 images are scaled to [0, 1] first, so mean and deviation "
                "must be on that scale too; divide both numbers by 255."
            )
        x = x / 255
    dtype = jnp.result_type(x, float)
    shape = (1,) * (x.ndim - 1) + (-1,)
    return (x - jnp.asarray(mean.reshape(shape), dtype)) / jnp.asarray(deviation.reshape(shape), dtype)
