"""The inner layers of a model by name: their inputs, their outputs, and the gradients of a loss there.

They do what forward hooks and backward hooks do in PyTorch. Notation: B examples in a batch.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed._base import _validate
from jfed.core import Tree
from jfed.models._inner import methods
from jfed.models._inner.reading import Changes, Place, Program
from jfed.statistics import measure


class Layer(NamedTuple):
    """One call of a layer in a forward pass, or the gradients there.

    Attributes:
      input: its first argument, usually an array [B, ...].
      output: what it returns. Leaves that are no arrays are None. Gradients are also None at integers, and inside lists
        and dicts.
    """

    input: Tree
    output: Tree


class Layers(Mapping[str, Layer]):
    """The layers of one forward pass by name, in the order of their calls; `Model.layers` makes them.

    A name is the path of a submodule, with "/" or "." between its parts. In jfed's own models it is the path of the
    layer's parameters. It gives the layer's last call, and "NAME#0" its first. All values are differentiable, and a
    compiled program computes only those that it uses.

    >>> from jfed.models import mlp
    >>> model = mlp(4, 8, 3)
    >>> layers = model.layers(model.init(jax.random.key(0)), jnp.ones((5, 4)))
    >>> print(list(layers), layers["dense_0"].output.shape)
    ['dense_0', 'dense_1'] (5, 8)
    >>> print(layers.gradients(["dense_1"], lambda logits: 2 * logits[:, 0])["dense_1"].output[0])
    [2. 0. 0.]
    """

    def __init__(self, program: Program, changes: Changes):
        """Computes the program of a forward pass; `changes` are the zeros by which `gradients` differentiates."""
        self._program, self._changes = program, changes
        self._pass, self._values = program.computed(changes)

    def __getitem__(self, name: str) -> Layer:
        return self._layer(self._known(name), lambda side, place: self._values[place.number], measures=True)

    def __contains__(self, name: object) -> bool:
        return str(name).replace(".", "/") in list(self)

    def __iter__(self) -> Iterator[str]:
        return (name for name in self._program.calls if name and name not in self._program.refused)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __repr__(self) -> str:
        return f"Layers({', '.join(self)})"

    def get(self, name: str, default: Any = None) -> Any:
        """The layer of a name, or `default` if there is none."""
        return self[name] if name in self else default

    @property
    def outputs(self) -> Tree:
        """All that the module returns, of which `output=` of its adapter picks the prediction."""
        return self[""].output if "" in self._program.places else self._pass[1]

    def gradients(self, names: str | Sequence[str], loss: Callable[[Tree], jax.Array]) -> dict[str, Layer]:
        """Computes the gradients of a sum of losses at the inputs and outputs of some layers.

        Row i of a gradient is that of the loss of example i, unless examples influence each other, as under BatchNorm
        in training. The gradient at an input counts only what passes through the layer, and no shortcut around it.

        Gradients inside a list or dict are None.

        Args:
          names: of the layers.
          loss: `(predictions) -> [B]`.

        Returns:
          For each name, as it was given, a `Layer` of gradients in the shapes of its values.
        """
        return gradients(self, names, lambda changed: jnp.sum(loss(changed._pass[1])))

    def _known(self, name: str) -> str:
        path, program = str(name).replace(".", "/"), self._program
        if reason := program.refused.get(_layer_of(path)):
            raise ValueError(f"layers[{name!r}]: {reason}.")
        if not program.places:
            raise ValueError(
                f"layers[{name!r}]: this model names no layers, so jfed cannot look one up. Use a model from "
                "models.from_nnx, from_linen or from_torch, or one of jfed's image classifiers."
            )
        if path not in program.places:
            raise ValueError(
                f"layers[{name!r}]: the model calls no such layer in its forward pass. {methods.suggestion(path, self)}"
            )
        return path

    def _layer(self, path: str, array_at: Callable[[str, Place], Any], *, measures: bool = False) -> Layer:
        """Arranges some arrays as the input and the output of a layer."""
        old, new = ([self._values[number] for number in numbers] for numbers in self._program.statistics)

        def shown(side: str, place: Place) -> jax.Array | None:
            x = array_at(side, place)
            if x is None:
                return None
            x = measure(x, old, new) if measures and old and _is_float(place) else jnp.asarray(x)
            return place.tag.shown(x) if place.tag.shown else x

        def arranged(side: str) -> Tree:
            places = self._program.places[path][side]
            if not places:
                return None
            structure = next(iter(places.values())).tag.structure
            return structure.unflatten(
                shown(side, places[i]) if i in places else None for i in range(structure.num_leaves)
            )

        return Layer(arranged("input"), arranged("output"))


def layers_of(forward: Callable[[Tree], tuple], params: Tree) -> Layers:
    """Computes `forward(params) -> (features or None, predictions, ...)`, and returns its layers."""
    return Layers(Program(forward, params), {})


def pass_of(layers: Layers) -> tuple:
    """`(features or None, predictions, ...)` of the forward pass that some layers are of."""
    return layers._pass


def in_pass_of(layers: Layers, function: Callable[[Tree], Tree]) -> Tree:
    """Computes a function of the parameters that makes the forward pass itself, so that `gradients` sees that too."""
    program = Program(function, layers._program.params)
    for (name, side, index), change in layers._changes.items():
        layer = _layer_of(name)
        is_alike = layer not in program.refused and program.calls[layer] == layers._program.calls[layer]
        place = program.places[name][side].get(index) if is_alike else None
        if place is None or place.aval.shape != change.shape:
            raise ValueError(
                f"layer_gradients({name!r}): the training loss does not apply the model exactly once to the batch, so "
                "this gradient is ambiguous. Pass a loss that does, such as loss=lambda batch: "
                "models.cross_entropy_of(batch.logits, batch['y'])."
            )
    return program.computed(layers._changes)[0]


def gradients(layers: Layers, names: str | Sequence[str], total: Callable[[Layers], jax.Array]) -> dict[str, Layer]:
    """Differentiates a number by the inputs and outputs of layers.

    Args:
      layers: of a forward pass.
      names: of some of them.
      total: computes the number from the layers of the same pass.

    Returns:
      The gradients by name.
    """
    paths = {name: layers._known(name) for name in _validate.listed(names)}
    wanted = {
        (path, side, index): place
        for path in paths.values()
        for side, places in layers._program.places[path].items()
        for index, place in places.items()
        if place.tag.has_gradient and _is_float(place)
    }
    if doubts := [place.tag.doubt for place in wanted.values() if place.tag.doubt]:
        raise ValueError(f"The gradients at this model's layers may be wrong: {doubts[0]}.")
    zeros = {at: jnp.zeros(place.aval.shape, place.aval.dtype) for at, place in wanted.items()}

    def of_changes(changes: Changes) -> jax.Array:
        outer = layers._changes  # of a gradient that this one is a part of
        return total(Layers(layers._program, {**outer, **{at: outer.get(at, 0) + x for at, x in changes.items()}}))

    found = jax.grad(of_changes)(zeros)

    def at(path: str) -> Layer:
        return layers._layer(path, lambda side, place: found.get((path, side, place.tag.index)))

    return {name: at(path) for name, path in paths.items()}


def _layer_of(path: str) -> str:
    """The name of a layer without the number of a call."""
    return path.partition("#")[0]


def _is_float(place: Place) -> bool:
    return jnp.issubdtype(place.aval.dtype, jnp.floating)
