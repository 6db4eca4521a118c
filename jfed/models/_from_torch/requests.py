"""The call of a module's method or submodule as a function of tensors, which can be exported as `forward` is."""

import operator
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import torch

from jfed._host import _torch
from jfed.models._from_torch import agreement, calling, probe
from jfed.models._inner import labels, methods


class Method(NamedTuple):
    """All that decides the graph of a call, besides the mode and the shapes."""

    name: str  # with "." between its parts
    structure: Any  # of the inputs of the model and the further arguments
    constants: tuple  # for each leaf None if it is an array, and else its value with its type
    dtypes: tuple  # of the arrays

    def results(self, module: torch.nn.Module, *tensors: torch.Tensor) -> Any:
        """Calls it, with tensors for the arrays."""
        given = (x.clone() for x in tensors)
        x, args = self.structure.unflatten(next(given) if one is None else one[0] for one in self.constants)
        function = operator.attrgetter(self.name)(module)
        first, named = ((), {}) if x is None else calling.arguments(getattr(function, "forward", function), x, args)
        return calling.plain(function(*first, *args, **named))

    def tensors(self, module: torch.nn.Module, *tensors: torch.Tensor) -> list[torch.Tensor]:
        """The leaves of its results."""
        return jax.tree.leaves(self.results(module, *tensors))


def method_of(module: torch.nn.Module, request: methods.Request) -> tuple[Method, list[jax.Array]]:
    """Returns the method that a request names, and the arrays among its arguments."""
    name = request.name.replace("/", ".")
    try:
        is_known = callable(operator.attrgetter(name)(module))
    except AttributeError:
        is_known = False
    if not is_known:
        own = [one for one in dir(type(module)) if not hasattr(torch.nn.Module, one)]
        raise methods.unknown(request, [*own, *(one for one, _ in module.named_modules() if one)])
    leaves, structure = jax.tree.flatten((request.x, request.args))
    arrays = [jnp.asarray(x) for x in leaves if labels.is_array(x)]
    constants = tuple(None if labels.is_array(x) else (x, type(x)) for x in leaves)
    return Method(name, structure, constants, tuple(x.dtype for x in arrays)), arrays


class Graphs:
    """The graphs of a module's methods."""

    def __init__(self, module: torch.nn.Module, export: Callable):
        """`export(function, training, tensors)` returns a record with the `graph` of a function of the module."""
        self._module, self._export = module, export
        self._exported: dict[tuple, Any] = {}
        self._doubts: dict[Method, agreement.Doubts] = {}

    def exported(self, method: Method, training: bool, shapes: agreement.Shapes) -> Any:
        """Exports a method once for each mode and shape.

        Args:
          method: of the module.
          training: the mode.
          shapes: of the arrays among its arguments.

        Returns:
          The result of `export`.
        """
        if (method, training, shapes) not in self._exported:
            found = self._export(method.results, training, self._example(method, shapes))
            self._exported.setdefault((method, training, shapes), found)
        return self._exported[method, training, shapes]

    def doubts(self, method: Method, shapes: agreement.Shapes) -> agreement.Doubts:
        """Checks a method once, as `forward` is checked."""
        if method not in self._doubts:
            if all(shape[:1] == (1,) for shape in shapes):  # BatchNorm needs two rows
                shapes = tuple((2, *shape[1:]) for shape in shapes)
            example = self._example(method, shapes)
            with _torch.seeded(0):
                probe.check_training(self._module, method.tensors, example)
                self._doubts[method] = agreement.check(
                    self._module, method.tensors, example, lambda *options: self.exported(method, *options).graph
                )
        return self._doubts[method]

    def _example(self, method: Method, shapes: agreement.Shapes) -> list[torch.Tensor]:
        """Arguments in PyTorch's usual dtypes: floats in [0, 1), and integers of 0."""
        rng = np.random.default_rng(0)
        floats = next((x.dtype for x in self._module.parameters() if x.is_floating_point()), torch.float32)

        def one(shape: tuple[int, ...], dtype: Any) -> torch.Tensor:
            if jnp.issubdtype(dtype, jnp.floating):
                return _torch.tensor(rng.random(shape), floats)
            return _torch.tensor(np.zeros(shape, dtype), torch.long if jnp.issubdtype(dtype, jnp.integer) else None)

        return list(map(one, shapes, method.dtypes))
