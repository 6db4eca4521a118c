"""Narrow sub-models as masks: a model declares which axes of its parameters are the units of which hidden layer.

A sub-model holds some units of each hidden layer. With zeros for all weights into and out of the others, the whole
model computes what the narrow one would, unless a layer such as GroupNorm mixes units.

Notation: U units of a layer, which are neurons or channels.
"""

import functools
import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._base import _marks, _origins, _validate
from jfed.core import Tree
from jfed.models.interface import Model, as_model

Layers = Mapping[str, tuple[str | None, str | None] | str | None]
"""The units of each layer by its path; see `with_units`."""

_COLLECTIONS = ("params/", "batch_stats/value/")  # in which `from_linen` keeps a module with running statistics
_TRIALS = 4  # random sub-models on which a declaration is tried


class _OutputsFirst(dict):
    """The layers of a PyTorch model, whose weights are [outputs, inputs, ...] and whose images have channels first."""


class _Axes(NamedTuple):
    """The units on the axes of an array."""

    inputs: str | None
    outputs: str | None
    is_linear: bool  # whether it is the kernel or bias of a dense layer or a convolution


@_origins.recorded
def with_units(model: Model, layers: Layers, sample: Tree) -> Model:
    """Declares the hidden units of a model, so that `heterofl`, `fedrolex` and `fedgh` can cut sub-models from it.

    Give each hidden layer's units a name of your choice; both sides of a residual sum have the same name. An axis that
    is a multiple of the units is read as a flattened image with channels last. jfed's classifiers declare their own.
    For a model of `from_torch`, weights and flattened images have PyTorch's layouts.

    Args:
      model: any `Model`.
      layers: an entry for each path below which there are parameters. A dense layer or convolution, whose kernel is
        [..., inputs, outputs] and whose bias is [outputs], has the pair `(inputs, outputs)`. A layer with one number
        for each unit, such as BatchNorm, has one name. None stands for what is never cut, such as pixels and classes.
      sample: inputs [B, ...], on which the declaration is tried.

    Returns:
      The same model with the declaration.

    Raises:
      ValueError: if units outside a sub-model change its output, as under GroupNorm and LayerNorm.

    >>> from jfed.models import from_pair
    >>> def init(key):
    ...     return {"first": jnp.ones((3, 8)), "second": jnp.ones((8, 2))}
    >>> model = from_pair(init, lambda params, x: jnp.tanh(x @ params["first"]) @ params["second"])
    >>> model = with_units(model, {"first": (None, "hidden"), "second": ("hidden", None)}, jnp.ones((1, 3)))
    """
    if not isinstance(model, Model):
        raise ValueError(
            f"with_units(model={type(model).__name__}): model must be a models.Model. Convert a module first, for "
            "example with models.from_nnx."
        )
    for path, entry in layers.items():
        names = entry if isinstance(entry, tuple) and len(entry) == 2 else (entry,)
        if not all(name is None or isinstance(name, str) for name in names):
            raise ValueError(
                f"with_units(layers={{{path!r}: {entry!r}}}): each entry must name a layer's units with strings. For "
                "a layer with weights give (inputs, outputs), for a norm layer give one name, and for a layer that is "
                "never cut give None."
            )
    layers = dict(layers) if as_model(model).converted is None else _OutputsFirst(layers)
    _try_out(model, layers, sample)

    @functools.wraps(model.apply)
    def apply_fn(*args: Any, **named: Any) -> Tree:
        return model.apply(*args, **named)

    facts: dict[str, Any] = model._facts() | {"units": layers}
    if model.head_path is not None:
        facts["with_features"] = model.features_and_logits
    return Model(model.init, _marks.carry(model.apply, apply_fn, "independent"), **facts)


def declared(model: Model, layers: Layers | str) -> Model:
    """Gives a model whose `apply` was just made its layers, or the reason why it has no sub-models."""
    return model._replace(units=layers)


def in_sequence(paths: list[str]) -> Layers:
    """Declares dense layers and convolutions of which each reads the units of the one before."""
    units = [None, *paths[:-1], None]
    return {path: (units[i], units[i + 1]) for i, path in enumerate(paths)}


def mixing(fix: str) -> str:
    """The reason why a model with GroupNorm has no sub-models."""
    return (
        "jfed cannot cut sub-models from this model, because GroupNorm mixes channels that a sub-model keeps with "
        f"those that it drops; {fix}."
    )


def layers_of(where: str, model: Any) -> Layers:
    """Returns the declaration of a model for the method `where`, or raises a `ValueError`."""
    _validate.parts(where, model=model)
    layers = as_model(model).units
    if layers is None:
        fix = "Declare them with models.with_units(model, layers, sample)"
        if not isinstance(model, Model):
            fix = "They can be declared only for a models.Model, so use one, such as two_nn"
        raise ValueError(f"{where} cuts sub-models, so it needs to know the model's hidden units. {fix}.")
    if isinstance(layers, str):
        raise ValueError(f"{where}(model): {layers}")
    if not names_of(layers):
        raise ValueError(
            f"{where}(model): the model has no hidden units, so no smaller sub-model can be cut from it. Use a model "
            "with a hidden layer, such as two_nn."
        )
    return layers


def names_of(layers: Layers) -> set[str]:
    """The names of all units."""
    return set(jax.tree.leaves(dict(layers)))


def widths(layers: Layers, params: Tree) -> dict[str, int]:
    """The number of units of each name, in the order of the names."""
    lengths: dict[str, dict[str, int]] = {}
    for path, x in tree.by_path(params).items():
        for axis, name in _named_axes(layers, path, x).items():
            lengths.setdefault(name, {})[f"axis {axis} of {path}"] = x.shape[axis]
    for name, found in lengths.items():
        shortest = min(found, key=found.__getitem__)
        if odd := [axis for axis, length in found.items() if length % found[shortest]]:
            raise ValueError(
                f"with_units(layers): the hidden layer that you named {name!r} has {found[shortest]} units on "
                f"{shortest}, and {found[odd[0]]} on {odd[0]}. These sizes do not match, so use a different name for "
                "each set of hidden units."
            )
    return {name: min(lengths[name].values()) for name in sorted(lengths)}


def masks(layers: Layers, params: Tree, held: Mapping[str, jax.Array], *, inputs_only: bool = False) -> Tree:
    """Marks the parameters of a sub-model.

    Args:
      layers: the model's declaration.
      params: its parameters.
      held: [U] bool for each name, the units of the sub-model; units of other names are all held.
      inputs_only: whether only the weights out of the other units are left out.

    Returns:
      Booleans with the axes of each array; an axis that is not cut has length 1.
    """

    def one(path: tuple, x: jax.Array) -> jax.Array:
        mask = jnp.ones((1,) * x.ndim, bool)
        for axis, name in _named_axes(layers, tree.name_of(path), x).items():
            if name in held and not (inputs_only and axis == places(layers, x)[1]):
                spread: Any = jnp.repeat if isinstance(layers, _OutputsFirst) else jnp.tile
                along = spread(held[name], x.shape[axis] // len(held[name]))
                mask &= jnp.expand_dims(along, [other for other in range(x.ndim) if other != axis])
        return mask

    return jax.tree.map_with_path(one, params)


def masked(params: Tree, masks: Tree) -> Tree:
    """Sets the weights outside a sub-model to 0; running statistics stay as they are."""
    return tree.with_running(jax.tree.map(lambda x, mask: jnp.where(mask, x, 0), params, masks), params)


def as_if_narrow(layers: Layers, params: Tree, counts: Mapping[str, int]) -> Tree:
    """Scales initial kernels, whose variance is proportional to 1 / inputs, for a model with fewer units.

    Args:
      layers: the model's declaration of its units.
      params: initial parameters of the whole model.
      counts: the number of units of each name in the narrow model.

    Returns:
      The parameters, with their shapes.
    """
    whole = widths(layers, params)

    def one(path: tuple, x: jax.Array) -> jax.Array:
        inputs = _named_axes(layers, tree.name_of(path), x).get(places(layers, x)[0])
        return x if inputs is None else x * math.sqrt(whole[inputs] / counts[inputs])

    return jax.tree.map_with_path(one, params)


def scaled(layers: Layers, params: Tree, factor: jax.Array) -> Tree:
    """Multiplies the output of each dense layer and convolution that makes hidden units.

    Args:
      layers: the model's declaration of its units.
      params: the model's parameters.
      factor: [], such as HeteroFL's 1 / rate.

    Returns:
      The parameters, with the kernels and biases of those layers multiplied.
    """

    def one(path: tuple, x: jax.Array) -> jax.Array:
        axes = _axes(layers, tree.name_of(path))
        return (x * factor).astype(x.dtype) if axes.is_linear and axes.outputs is not None else x

    return jax.tree.map_with_path(one, params)


def nbytes(layers: Layers, params: Tree, counts: Mapping[str, int]) -> int:
    """The bytes of a sub-model with so many units of each name.

    Args:
      layers: the model's declaration of its units.
      params: those of the whole model, or their shapes.
      counts: the number of units that the sub-model holds, by name.

    Returns:
      The bytes of its parameters.
    """
    whole, total = widths(layers, params), 0
    for path, x in tree.by_path(params).items():
        shape = list(x.shape)
        for axis, name in _named_axes(layers, path, x).items():
            shape[axis] = shape[axis] // whole[name] * counts[name]
        total += math.prod(shape) * x.dtype.itemsize
    return total


def features_of(layers: Layers, model: Model, params: Tree) -> set[str]:
    """The names of the units that the head of a classifier reads or makes.

    Args:
      layers: the model's declaration of its units.
      model: the classifier.
      params: its parameters, or their shapes.

    Returns:
      The names, as in `layers`.
    """
    head = {path: x for path, x in tree.by_path(params).items() if model.is_head(path)}
    return {name for path, x in head.items() for name in _named_axes(layers, path, x).values()}


def _layer_at(layers: Layers, path: str) -> str:
    """The innermost of the declared layers that holds an array."""
    spellings = [path, *(path.removeprefix(collection) for collection in _COLLECTIONS)]
    holding = [layer for layer in layers if any(f"{one}/".startswith(f"{layer}/") for one in spellings)]
    if not holding:
        raise ValueError(
            f"with_units(layers): no entry covers {path!r}. Add this parameter's layer to `layers`, with the value "
            "None if sub-models always keep the whole layer."
        )
    return max(holding, key=len)


def _axes(layers: Layers, path: str) -> _Axes:
    entry = layers[_layer_at(layers, path)]
    return _Axes(*entry, is_linear=True) if isinstance(entry, tuple) else _Axes(None, entry, is_linear=False)


def places(layers: Layers, x: jax.Array) -> tuple[int, int]:
    """The axes of an array's inputs and outputs; a bias has only the second."""
    return (1, 0) if isinstance(layers, _OutputsFirst) else (x.ndim - 2, x.ndim - 1)


def _named_axes(layers: Layers, path: str, x: jax.Array) -> dict[int, str]:
    axes = _axes(layers, path)
    named = dict(zip(places(layers, x), (axes.inputs, axes.outputs), strict=True))
    return {axis: name for axis, name in named.items() if 0 <= axis < x.ndim and name is not None}


def _try_out(model: Model, layers: Layers, sample: Tree) -> None:
    """Refuses a declaration under which units still act after the weights out of them were set to 0."""
    key, draw = jax.random.key(0), np.random.default_rng(0)
    first = jax.jit(model.init)(key)
    if unused := layers.keys() - {_layer_at(layers, path) for path in tree.by_path(first)}:
        paths = _validate.shown(list(tree.by_path(first)))
        raise ValueError(
            f"with_units(layers): the model has no parameters under the path {min(unused)!r}. Use the layers of these "
            f"parameter paths: {paths}."
        )

    def shaken(x: jax.Array) -> np.ndarray:  # a layer that starts at 0 would hide what comes before it
        return (np.asarray(x) + draw.normal(0, 0.3 / math.sqrt(math.prod(x.shape[:-1])), x.shape)).astype(x.dtype)

    @jax.jit
    def output(params: Tree, held: dict[str, jax.Array], inputs_only: jax.Array) -> list[jax.Array]:
        both = (masked(params, masks(layers, params, held, inputs_only=flag)) for flag in (True, False))
        return jax.tree.leaves(tree.wide(model.apply(tree.select(inputs_only, *both), sample, key)))

    params = tree.with_running(jax.tree.map(shaken, first), first)
    for _ in range(_TRIALS):
        held = {name: draw.permutation(width) < width / 2 for name, width in widths(layers, params).items()}
        for one, other in zip(output(params, held, True), output(params, held, False), strict=True):
            if np.max(np.abs(np.subtract(one, other))) > 1e-4 * np.max(np.abs(other)):
                raise ValueError(
                    "with_units(layers): in a test, units outside a sub-model change its output. Replace GroupNorm "
                    "and LayerNorm, which mix channels, with BatchNorm or no norm. Also name the inputs of every "
                    "layer that reads hidden units, and flatten images with channels last."
                )
