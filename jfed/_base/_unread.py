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
from jax.extend.core import ClosedJaxpr, Jaxpr, Literal, Primitive, Var
from jax.interpreters import mlir

from jfed import tree
from jfed._jax import bodies, dataflow, programs
from jfed.core import Tree

MATRIX = 256  # numbers of a frozen matrix that is worth splitting
_SMALL = 2**26  # bytes of a model that one device draws sooner than a program for all would compile


@dataclasses.dataclass(frozen=True, eq=False)
class Unread:
    """An array in a file."""

    shape: tuple[int, ...]
    dtype: np.dtype
    read: Callable[[], np.ndarray] = dataclasses.field(repr=False)
    is_fully_addressable = False  # so that programs are compared without reading it

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return self.read().astype(dtype or self.dtype, copy=False)

    def __len__(self) -> int:
        return self.shape[0]

    @property
    def ndim(self) -> int:
        """The number of its axes."""
        return len(self.shape)

    @property
    def size(self) -> int:
        """The number of its entries."""
        return int(np.prod(self.shape))


def held(values: np.ndarray) -> Unread:
    """An array on the host, which so reaches its shards without passing through one device."""
    return Unread(values.shape, values.dtype, lambda: values)


def is_small(nbytes: int) -> bool:
    """Whether a model of this size is better held whole than placed or read an array at a time."""
    return nbytes < _SMALL


def array(source: Unread) -> jax.Array:
    """Reads an array onto the default device; under `jax.jit` it becomes a constant of the program."""
    return _primitive.bind(source=source)


def arrays(weights: Tree) -> Tree:
    """A tree with the `array` of each of its `Unread` leaves."""
    return jax.tree.map(lambda x: array(x) if isinstance(x, Unread) else x, weights)


def sources_in(program: ClosedJaxpr) -> dict[Var, Unread]:
    """The variables that a program reads from files, outside its calls and loops."""
    return {eqn.outvars[0]: eqn.params["source"] for eqn in program.eqns if eqn.primitive is _primitive}


def nbytes_within(jaxpr: Jaxpr) -> int:
    """The bytes that a program reads from files, and so holds as constants."""
    return tree.nbytes(list({eqn.params["source"] for eqn in bodies.equations(jaxpr) if eqn.primitive is _primitive}))


def matrices_of(init: Callable[[jax.Array], Tree]) -> Tree:
    """What `init` reads from files, with its matrices still `Unread`; None if it computes any array."""
    program, shapes = jax.make_jaxpr(init, return_shape=True)(jax.random.key(0))
    sources, results = sources_in(program), list[Any](program.jaxpr.outvars)
    if any(isinstance(v, Literal) or v not in sources for v in results):
        return None
    leaves = [sources[v] if sources[v].ndim > 1 and sources[v].size >= MATRIX else array(sources[v]) for v in results]
    return jax.tree.unflatten(jax.tree.structure(shapes), leaves)


def placed(init: Callable[[jax.Array], Tree], key: jax.Array, shardings: Tree) -> Tree:
    """Returns `init(key)` with these shardings, and holds no more than one of its arrays anywhere else.

    A small model, and one whose `init` holds its weights already, is returned as `init` returns it.
    """
    program, shapes = jax.make_jaxpr(init, return_shape=True)(key)
    sources = sources_in(program)
    if (is_small(tree.nbytes(shapes)) and not sources) or tree.nbytes(program.consts) > _SMALL:
        return init(key)
    results, places = program.jaxpr.outvars, jax.tree.leaves(shardings)
    stored = {i: sources[v] for i, v in enumerate(results) if not isinstance(v, Literal) and v in sources}
    made = {i: in_shards(source, places[i]) for i, source in stored.items()}
    if drawn := [i for i in range(len(results)) if i not in stored]:
        drawing = ClosedJaxpr(program.jaxpr.replace(outvars=[results[i] for i in drawn]), program.consts)
        drawing = dataflow.without_unused(drawing)
        draw = jax.jit(lambda key: programs.run(drawing, key), out_shardings=[places[i] for i in drawn])
        made |= zip(drawn, draw(key), strict=True)
    return jax.tree.unflatten(jax.tree.structure(shapes), [made[i] for i in range(len(results))])


def in_shards(source: Unread, sharding: jax.sharding.Sharding) -> jax.Array:
    """Reads an array onto its devices. Each part is a copy, since a CPU would keep the whole array for a view of it."""
    if programs.is_compiling():
        return array(source)
    whole = np.asarray(source)
    return jax.block_until_ready(jax.make_array_from_callback(whole.shape, sharding, lambda at: whole[at].copy()))


def _read(*, source: Unread) -> jax.Array:
    return jnp.asarray(np.asarray(source))


_primitive = Primitive("jfed_unread")
_primitive.def_impl(_read)
_primitive.def_abstract_eval(lambda *, source: jax.core.ShapedArray(source.shape, source.dtype))
mlir.register_lowering(_primitive, mlir.lower_fun(_read, multiple_results=False))
