"""An `io_callback` around which `jax.checkpoint` can differentiate: it runs once, and its results are kept.

JAX refuses its own there. This is the same operation with an effect of jfed's, so JAX's rules stay as they are.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
from jax.experimental import io_callback
from jax.extend.core import Primitive
from jax.interpreters import batching, mlir

from jfed._jax import compatibility

type Tree = Any


def once(callback: Callable[..., Tree], shapes: Tree, *arguments: Tree) -> Tree:
    """Calls `callback(*arguments)` on the host; `shapes` are those of its results. No argument may have a tangent."""
    program, results = jax.make_jaxpr(functools.partial(io_callback, callback, shapes), return_shape=True)(*arguments)
    (eqn,) = program.eqns
    found = _primitive.bind(*jax.tree.leaves(arguments), plain=eqn.primitive, **eqn.params)
    return jax.tree.unflatten(jax.tree.structure(results), found)


def _plain(*operands: jax.Array, plain: Primitive, **parameters: Any) -> list:
    return plain.bind(*operands, **parameters)


def _types(*operands: Any, plain: Primitive, **parameters: Any) -> tuple:
    return plain.abstract_eval(*operands, **parameters)[0], {_EFFECT}


def _in_turn(operands: list, axes: list[int | None], **parameters: Any) -> tuple[list, list[int]]:
    mapped = {i: jax.numpy.moveaxis(operands[i], axis, 0) for i, axis in enumerate(axes) if axis is not None}
    results = jax.lax.map(
        lambda row: _primitive.bind(*(dict(enumerate(operands)) | row).values(), **parameters), mapped
    )
    return results, [0] * len(results)


_EFFECT = compatibility.effect_allowed_everywhere()
_primitive = Primitive("io_callback")  # by which analyses know it
_primitive.multiple_results = True
_primitive.def_impl(_plain)
_primitive.def_effectful_abstract_eval(_types)
mlir.register_lowering(_primitive, mlir.lower_fun(_plain), cacheable=False)
batching.primitive_batchers[_primitive] = _in_turn
