"""Frozen weights, such as those under a LoRA adapter, which a mesh splits like the parameters.

A loss closes over them, so they are constants of its program. They become further inputs, after the parameters, and lie
in the state. Checkpoints leave them out.
"""

import dataclasses
import functools
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, Var

from jfed import _marks, _validate, tree
from jfed._jax import dataflow, programs
from jfed._training import _keys
from jfed.core import Tree
from jfed.models.parts import AnyModel, Part
from jfed.parallel._traced.state import Layout, Shards

_SMALLEST = 256  # numbers of a constant matrix that is worth splitting


def declared(model: AnyModel) -> dict[str, Any]:
    """The frozen arrays that a model knows by their paths."""
    if isinstance(model, Part):
        return declared(model.model) | tree.by_path(model.frozen)
    converted = _marks.of(model.apply).torch
    return {} if converted is None else converted.frozen()


def found_in(program: ClosedJaxpr, known: Mapping[str, Any]) -> dict[str, Any]:
    """The matrices among the constants that a program reads, by their paths in `known` or else by numbers."""
    paths = {_address(x): path for path, x in known.items()}
    read = dataflow.last_uses(program.jaxpr.eqns, program.jaxpr.outvars)
    constants = zip(program.jaxpr.constvars, program.consts, strict=True)
    matrices = {_address(x): x for v, x in constants if v in read and _is_matrix(x)}
    return {paths.get(address, f"constant_{number}"): x for number, (address, x) in enumerate(matrices.items())}


def as_inputs(program: ClosedJaxpr, arrays: Sequence[Any], start: int) -> ClosedJaxpr:
    """The program with these constants as its inputs from `start` on; its other variables stay the same."""
    jaxpr, inputs = program.jaxpr, [Var(jax.core.ShapedArray(x.shape, jnp.result_type(x))) for x in arrays]
    input_at = dict(zip(map(_address, arrays), inputs, strict=True))
    constants = dict(zip(jaxpr.constvars, program.consts, strict=True))
    replaced = {v: input_at[_address(x)] for v, x in constants.items() if _is_matrix(x) and _address(x) in input_at}

    def read(atoms: Sequence[Any]) -> list:
        return [replaced.get(v, v) if isinstance(v, Var) else v for v in atoms]

    eqns = [eqn.replace(invars=read(eqn.invars)) for eqn in jaxpr.eqns]
    others = {v: x for v, x in constants.items() if v not in replaced}
    inputs = [*jaxpr.invars[:start], *inputs, *jaxpr.invars[start:]]
    return programs.built(inputs, eqns, read(jaxpr.outvars), jaxpr, others)


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Frozen:
    """The frozen weights of a model as it holds them, and their places."""

    arrays: list[Any]
    layout: Layout

    def is_like(self, other: "Frozen") -> bool:
        """Whether another has the same weights in the same places."""
        pairs = zip(self.arrays, other.arrays, strict=False)
        return self.layout == other.layout and all(_address(a) == _address(b) or np.array_equal(a, b) for a, b in pairs)

    def packed(self) -> "FrozenShards":
        """Gives each device its part."""
        return FrozenShards(self.layout.packed(self.layout.distributed(self.arrays)), self)


@functools.partial(jax.tree_util.register_dataclass, data_fields=["shards"], meta_fields=["source"])
@dataclasses.dataclass(frozen=True, repr=False)
class FrozenShards(tree.Packed):
    """The frozen weights in a state. They are the model's, so a checkpoint holds nothing of them."""

    shards: Shards
    source: Frozen

    def unpacked(self) -> Tree:
        """Nothing."""
        return None

    def shapes(self) -> Tree:
        """Nothing."""
        return None

    def with_values(self, tree: Tree) -> "FrozenShards":
        """These weights, which are placed anew if only their shapes are here."""
        has_values = all(isinstance(x, jax.Array) and not x.is_deleted() for x in jax.tree.leaves(self.shards))
        return self if has_values else self.source.packed()


def _is_matrix(x: Any) -> bool:
    return _validate.is_concrete(x) and np.ndim(x) > 1 and np.size(x) >= _SMALLEST and not _keys.is_key(x)


def _address(x: Any) -> Hashable:
    """Identifies an array; JAX wraps those of numpy when it traces."""
    if isinstance(x, jax.Array):
        return id(x)
    view = np.asarray(x)
    return view.ctypes.data, view.shape, view.strides, view.dtype
