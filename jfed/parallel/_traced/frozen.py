"""Frozen weights, such as those under a LoRA adapter, which a mesh splits like the parameters.

A loss closes over them, so they are constants of its program, or it reads them from files. They become further inputs,
after the parameters, and lie in the state. Checkpoints leave them out.
"""

import dataclasses
import functools
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, Var

from jfed import tree
from jfed._base import _unread, _validate
from jfed._jax import dataflow, programs
from jfed._training import _keys
from jfed.core import Tree
from jfed.models.interface import as_model
from jfed.models.parts import AnyModel, Part
from jfed.parallel._traced.state import Layout, Shards


def declared(model: AnyModel) -> dict[str, Any]:
    """The frozen arrays that a model knows by their paths."""
    if isinstance(model, Part):
        return declared(model.model) | tree.by_path(model.frozen)
    converted = as_model(model).converted
    return {} if converted is None else converted.frozen()


def found_in(program: ClosedJaxpr, known: Mapping[str, Any], *, is_split: bool) -> dict[str, Any]:
    """The frozen matrices that a program reads, by their paths in `known` or else by numbers.

    Constants count only if the model `is_split`.
    """
    paths = {_address(x): path for path, x in known.items()}
    read = dataflow.last_uses(program.jaxpr.eqns, program.jaxpr.outvars)
    constants = dict(zip(program.jaxpr.constvars, program.consts, strict=True)) if is_split else {}
    constants |= _unread.sources_in(program)
    matrices = {_address(x): x for v, x in constants.items() if v in read and _is_matrix(x)}
    return {paths.get(address, f"constant_{number}"): x for number, (address, x) in enumerate(matrices.items())}


def as_inputs(program: ClosedJaxpr, arrays: Sequence[Any], start: int) -> ClosedJaxpr:
    """The program with these constants as its inputs from `start` on; its other variables stay the same."""
    jaxpr, inputs = program.jaxpr, [Var(jax.core.ShapedArray(x.shape, jnp.result_type(x))) for x in arrays]
    input_at = dict(zip(map(_address, arrays), inputs, strict=True))
    constants = dict(zip(jaxpr.constvars, program.consts, strict=True))
    weights = constants | _unread.sources_in(program)
    replaced = {v: input_at[_address(x)] for v, x in weights.items() if _is_matrix(x) and _address(x) in input_at}

    def read(atoms: Sequence[Any]) -> list:
        return [replaced.get(v, v) if isinstance(v, Var) else v for v in atoms]

    eqns = [eqn.replace(invars=read(eqn.invars)) for eqn in jaxpr.eqns if replaced.keys().isdisjoint(eqn.outvars)]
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
        pairs = zip(self.arrays, self.layout.spread(), strict=True)
        arrays = [_unread.in_shards(x, like.sharding) if isinstance(x, _unread.Unread) else x for x, like in pairs]
        return FrozenShards(self.layout.packed(self.layout.distributed(arrays)), self)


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
    return _validate.is_concrete(x) and np.ndim(x) > 1 and np.size(x) >= _unread.MATRIX and not _keys.is_key(x)


def _address(x: Any) -> Hashable:
    """Identifies an array; JAX wraps those of numpy when it traces."""
    if isinstance(x, jax.Array | _unread.Unread):
        return id(x)
    view = np.asarray(x)
    return view.ctypes.data, view.shape, view.strides, view.dtype
