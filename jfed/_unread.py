"""Weights that stay in their files until they are needed, and first models that go straight to their devices.

In a traced program such a weight is one operation without operands. So a model's `init` can be traced for its shapes
without reading anything, and `placed` finds the weights in it, through whatever wraps the model.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, Literal, Primitive
from jax.interpreters import mlir

from jfed import tree
from jfed._jax import dataflow, programs
from jfed.core import Tree

_SMALL = 2**26  # bytes of a model that one device draws sooner than a program for all would compile


@dataclasses.dataclass(frozen=True, eq=False)
class Unread:
    """An array in a file."""

    shape: tuple[int, ...]
    dtype: np.dtype
    read: Callable[[], np.ndarray] = dataclasses.field(repr=False)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return self.read().astype(dtype or self.dtype, copy=False)

    @property
    def size(self) -> int:
        """The number of its entries."""
        return int(np.prod(self.shape))


def array(source: Unread) -> jax.Array:
    """Reads an array onto the default device; under `jax.jit` it becomes a constant of the program."""
    return _primitive.bind(source=source)


def placed(init: Callable[[jax.Array], Tree], key: jax.Array, shardings: Tree) -> Tree:
    """Returns `init(key)` with these shardings, and holds no more than one of its arrays anywhere else.

    A small model, and one whose `init` holds its weights already, is returned as `init` returns it.
    """
    program, shapes = jax.make_jaxpr(init, return_shape=True)(key)
    sources = {eqn.outvars[0]: eqn.params["source"] for eqn in program.eqns if eqn.primitive is _primitive}
    if (tree.nbytes(shapes) < _SMALL and not sources) or tree.nbytes(program.consts) > _SMALL:
        return init(key)
    results, places = program.jaxpr.outvars, jax.tree.leaves(shardings)
    stored = {i: sources[v] for i, v in enumerate(results) if not isinstance(v, Literal) and v in sources}
    arrays = {i: _in_shards(source, places[i]) for i, source in stored.items()}
    if drawn := [i for i in range(len(results)) if i not in stored]:
        drawing = ClosedJaxpr(program.jaxpr.replace(outvars=[results[i] for i in drawn]), program.consts)
        drawing = dataflow.without_unused(drawing)
        draw = jax.jit(lambda key: programs.run(drawing, key), out_shardings=[places[i] for i in drawn])
        arrays |= zip(drawn, draw(key), strict=True)
    return jax.tree.unflatten(jax.tree.structure(shapes), [arrays[i] for i in range(len(results))])


def _in_shards(source: Unread, sharding: jax.sharding.Sharding) -> jax.Array:
    """Each part is a copy, since a CPU would keep the whole array for a view of it."""
    whole = np.asarray(source)
    return jax.block_until_ready(jax.make_array_from_callback(whole.shape, sharding, lambda at: whole[at].copy()))


def _read(*, source: Unread) -> jax.Array:
    return jnp.asarray(np.asarray(source))


_primitive = Primitive("jfed_unread")
_primitive.def_impl(_read)
_primitive.def_abstract_eval(lambda *, source: jax.core.ShapedArray(source.shape, source.dtype))
mlir.register_lowering(_primitive, mlir.lower_fun(_read, multiple_results=False))
