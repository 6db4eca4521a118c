"""The interface of layered models: equal blocks between an embedding and a head, written for one device of any mesh.

The trainer, such as `on_mesh`, decides which devices hold which blocks and when parameters are gathered; the model
decides how each array is split within a layer. The same code thus runs on one device, with layers split over devices,
with layers assigned to devices, and with all of these combined.

Notation: L blocks, B examples in a batch, b of them on a device, n devices along an axis.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from jfed.core import Tree

AXES = ("data", "pipe", "tensor", "sequence", "expert")
"""Names of a mesh's axes, and the parts that are assigned to devices along each; a mesh has some of them.

    data       examples
    pipe       blocks
    tensor     heads, channels and hidden units of every layer, and the vocabulary
    sequence   tokens of every example
    expert     experts of a mixture, and examples
"""


class Axes(NamedTuple):
    """Axes that a model communicates over, each by its name if the mesh has it, else None.

    Attributes:
      tensor: the axis of tensor parallelism.
      sequence: the axis of sequence parallelism.
      expert: the axis of expert parallelism.
    """

    tensor: str | None = None
    sequence: str | None = None
    expert: str | None = None


class Parts(NamedTuple):
    """A model's parameters by layer, or another tree of that structure, such as gradients.

    Attributes:
      enter: the embedding.
      blocks: leaves [L, ...].
      leave: the head.
    """

    enter: Tree
    blocks: Tree
    leave: Tree


class Functions(NamedTuple):
    """The forward pass of a model on one device; activations `h` are any tree of floating leaves [b, ...].

    Attributes:
      enter: the embedding: (params of enter, batch) -> h.
      block: (params of one block, h) -> h.
      leave: the head: (params of leave, h, batch) -> losses [b], the same on all devices of the model's axes.
    """

    enter: Callable
    block: Callable
    leave: Callable


class Layered(NamedTuple):
    """A model that can be trained over any mesh.

    Attributes:
      init: (key) -> params, in the structure that users see.
      split: params -> Parts.
      join: Parts -> params.
      specs: of PartitionSpecs by "tensor" and "expert", a leaf of `blocks` without its axis of L.
      functions: (Axes) -> Functions.
      check: (sizes) -> None; raises ValueError if an axis of the mesh does not divide a dimension.
      layers: L, the number of blocks.
      axes: those of "tensor", "sequence" and "expert" that its functions can use.
      predict: (Axes, params of leave, h) -> whole logits [b, ...]; only `predict_on_mesh` needs it.
    """

    init: Callable
    split: Callable
    join: Callable
    specs: Parts
    functions: Callable
    check: Callable
    layers: int
    axes: tuple[str, ...] = ()
    predict: Callable | None = None


def divides(where: str, sizes: Mapping[str, int], axis: str, **dimension: int) -> None:
    """Raises a `ValueError` for `where` if an axis of the mesh does not divide a dimension, given as `name=length`.

    Args:
      where: the name of the caller, for the error message.
      sizes: the number of devices along each axis of the mesh; a missing axis has 1.
      axis: the name of the mesh axis.
      **dimension: exactly one dimension, such as `heads=12`.

    >>> divides("transformer", {"tensor": 4}, "tensor", heads=8)
    """
    ((name, length),) = dimension.items()
    n = sizes.get(axis, 1)
    if length % n or not length:
        raise ValueError(
            f"{where}({name}={length}): the mesh's axis {axis!r} has {n} devices, and {length} cannot be split evenly "
            f"over them. Change {name} to a multiple of {n}, such as {name}={-(-max(length, 1) // n) * n}, or "
            "change the size of that axis."
        )
