"""Identifies the model and the loss of a cell, whatever its method.

The program of a compiled round shows both. That of a round in Python does not, and a cell that a later call does not
name is not traced at all.
"""

from collections.abc import Iterable
from typing import Any

import jax

from jfed import messages
from jfed._base._running import as_step
from jfed._host import _torch
from jfed._jax import unread
from jfed._jax.equality.digest import digest
from jfed._programs import _fixed
from jfed.core import Tree
from jfed.experiment import _described
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _user_code
from jfed.models.members import members_of
from jfed.models.pytorch import origin_of


def is_users(cell: Cell) -> bool:
    """Whether code of the user's or of PyTorch may decide the model or the loss."""
    workload = cell.workload
    parts = [workload.blueprint.name or workload.model, *(workload.options.get(name) for name in ("loss", "metrics"))]
    return origin_of(workload.model) is not None or not _described.is_by_name(parts) or "loss" in cell.given


def program(cell: Cell, examples: Tree) -> str:
    """A checksum of the initial model, the gradient of the loss, and the metrics; "" if these cannot be traced."""
    question = "program", id(cell.workload.loss), id(cell.values["metrics"]), _fixed.kinds(examples)
    return _fixed.once(cell.model, question, lambda: _program(cell, examples))


def _program(cell: Cell, examples: Tree) -> str:
    @as_step
    def computed(key: jax.Array, batch: Tree) -> Tree:
        params = cell.model.init(key)
        losses, backward = jax.vjp(lambda params: jax.tree.leaves(cell.workload.loss(params, batch, key))[0], params)
        return params, losses, backward(losses), cell.values["metrics"](params, batch)

    batch = jax.tree.map(lambda x: jax.ShapeDtypeStruct((2, *x.shape[1:]), x.dtype), examples)
    try:
        with messages.unheard():
            traced = jax.make_jaxpr(computed)(jax.random.key(0), batch)
    except Exception:  # a method may use neither; the mistakes of one that does show where it is traced or trains
        return ""
    with unread.reading(
        "When you resume the comparison, jfed will detect only changes of options and source code, so make sure "
        "yourself that nothing else has changed"
    ):
        return _described.checksum(digest(traced))


def modules_of(model: Any) -> list[Any]:
    """The PyTorch modules within a model, which the search for the user's code does not enter."""
    members = members_of(model) or [model]
    return [converted.module for converted in map(origin_of, members) if converted is not None]


def classes_in(values: Iterable[Any]) -> list[type]:
    """The classes of the PyTorch modules among some values, and of their submodules."""
    return [type(layer) for value in values if _torch.is_a(value, "nn.Module") for layer in value.modules()]


def settings_in(values: Iterable[Any]) -> list[str]:
    """The numbers and texts that those modules hold, such as the rate of a dropout."""
    layers = [layer for value in values if _torch.is_a(value, "nn.Module") for layer in value.modules()]

    def settings(layer: Any) -> list:
        own = {name: x for name, x in vars(layer).items() if not name.startswith("_") and name != "training"}
        return [type(layer).__name__, sorted((name, repr(x)) for name, x in own.items() if _described.is_plain(x))]

    return sorted({repr(settings(layer)) for layer in layers})


def source(cell: Cell) -> dict[str, Any]:
    """Checksums of the user's functions in the model and the loss, and of the settings of PyTorch's layers."""
    workload, modules = cell.workload, modules_of(cell.workload.model)
    reached = _user_code.reached([workload.model, workload.loss, *classes_in(modules)], with_lists=False).source
    entries = {name: x for name, x in reached.items() if name.startswith(_user_code.SOURCE_OF)}
    return entries | ({"the layers of the model": _described.checksum(settings_in(modules))} if modules else {})
