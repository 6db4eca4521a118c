"""The arguments of `on_mesh` for a model, their checks, and the fixes that its messages name."""

import fnmatch
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import optax
from jax.sharding import Mesh

from jfed import tree
from jfed._base import _validate
from jfed.core import Tree
from jfed.parallel.pipeline._links import Links
from jfed.parallel.replicated import _workers
from jfed.parallel.schedules import Schedule

AXES = ("data", "pipe", "tensor")


class Request(NamedTuple):
    """The arguments of `on_mesh`, checked."""

    params: Tree  # their shapes
    frozen: Mapping[str, Any]  # the arrays that the model declares as such, by path
    loss: Callable
    optimizer: optax.GradientTransformationExtraArgs
    mesh: Mesh
    microbatches: int
    schedule: Schedule | None  # None without a pipeline
    fully_sharded: bool
    recompute: bool | None  # None if the memory of an accelerator decides
    all_reduce: Callable
    fill: float
    batch: Tree | None  # its shapes
    cuts: Sequence[str] | None
    splits: Mapping[str, int | None]
    memory: float | None
    gather_once: bool = False
    chooses_schedule: bool = False  # whether `schedule` is only the default
    gradient_norm: bool = False  # whether a round reports it
    compression: Any = None  # of the gradients that cross the axis "data": an `averaging.Compression`
    links: Links = Links()  # between stages

    def size(self, axis: str) -> int:
        """The number of devices along an axis."""
        return self.mesh.shape.get(axis, 1)

    def names(self) -> list[str]:
        """The path of each parameter, such as "block_0/query/kernel"."""
        return [tree.name_of(path) for path, _ in jax.tree.leaves_with_path(self.params)]


def check_batch(request: Request, batch: Tree, axes: Sequence[str]) -> None:
    """Raises a `ValueError` unless microbatches and axes divide a batch."""
    holders = math.prod(map(request.size, axes))
    why = _workers.why_divided(holders, request.microbatches)
    _workers.check_length("on_mesh", batch, holders * request.microbatches, why)


def check_mesh(request: Request) -> None:
    """Raises a `ValueError` unless the mesh has known axes, and those that the other arguments need."""
    if not isinstance(request.mesh, Mesh):
        raise ValueError(
            f"on_mesh(mesh={request.mesh!r}): this is not a mesh. Make one with jfed.mesh.make(shape, names), with "
            f"axis names among {AXES}."
        )
    if others := [name for name in request.mesh.axis_names if name not in AXES]:
        raise ValueError(
            f"on_mesh(mesh with an axis {others[0]!r}): a Model can use the axes {', '.join(AXES)}, and no others. "
            f"Rename the axis, as in mesh.make(({request.mesh.size},), ('data',)). The axes 'sequence' and 'expert' "
            "work only with a parallel.Layered model."
        )
    if request.batch is None and (request.size("tensor") > 1 or request.schedule is not None):
        raise ValueError(
            "on_mesh(batch=None): to split the model along the axis 'pipe' or 'tensor', on_mesh has to trace a "
            "training step. Give a batch like those used in training, or its shapes, as batch=."
        )
    uses = {
        "cuts": (request.cuts, "pipe"),
        "memory": (request.memory, "pipe"),
        "splits": (request.splits or None, "tensor"),
    }
    for name, (value, axis) in uses.items():
        if value is not None and axis not in request.mesh.axis_names:
            raise ValueError(
                f"on_mesh({name}=...): this argument needs a mesh with an axis {axis!r}, but the mesh has no axis "
                f"{axis!r}. Leave out {name}=, or add that axis to the mesh."
            )
    if request.gather_once and not request.fully_sharded:
        raise ValueError(
            "on_mesh(gather_once=True): this option applies only to FSDP, which gathers sharded weights. Give "
            "fully_sharded=True too, or leave out gather_once."
        )
    if request.memory is not None:
        _validate.positive("on_mesh", "memory", request.memory, "give the bytes that each device may use, such as 8e9")


def another_mesh(request: Request, axis: str, size: int) -> str:
    """The call for a mesh in which an axis has fewer devices, and the axis "data" gets the others."""
    sizes = {"data": 1} | dict(request.mesh.shape) | {axis: size}
    sizes["data"] *= request.size(axis) // size
    used = {name: length for name, length in sizes.items() if length > 1}
    return f"mesh.make({tuple(used.values())}, {tuple(used)})"


def divisors(n: int) -> list[int]:
    """Those below n, the largest first."""
    return [size for size in range(n - 1, 0, -1) if n % size == 0]


def matching(where: str, pattern: str, names: Sequence[str]) -> set[int]:
    """The parameters of the layers that a pattern names, from the top or else further in; "." and "/" are the same."""
    dotted = [f".{name}.".replace("/", ".") for name in names]
    for start in ("", "*"):
        wanted = f"{start}.{pattern}.*".replace("/", ".")
        if places := {i for i, name in enumerate(dotted) if fnmatch.fnmatchcase(name, wanted)}:
            return places
    raise ValueError(
        f"on_mesh({where}=...): no parameter has the name {pattern!r}. Give a parameter's path, such as "
        f"{names[len(names) // 2]!r}, or a part of a path. You can use * as a wildcard."
    )
