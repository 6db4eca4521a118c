"""Finds the last layer of any model that predicts tokens, so that a loss can go through the vocabulary in chunks.

That layer is a matrix product, which only a bias, reshapes and conversions follow in the model's program.

Notation: B examples of T tokens, H the width, V tokens in the vocabulary.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn, Literal

from jfed._base import _tracing
from jfed._distributed import _explicit
from jfed._jax import bodies, dataflow, operations, passes, programs
from jfed.core import Tree
from jfed.models import _vocabulary
from jfed.models._vocabulary import Logits

_CLOSED = (bodies.CustomDerivative, bodies.CustomRule, bodies.PlainForm, bodies.Checkpoint)


class _Layer(NamedTuple):
    """The product and the bias in a program."""

    product: JaxprEqn
    bias: Any  # a variable, or None


def unapplied(predict: Callable[[], tuple[Any, Tree]], params: Tree, y: Any) -> tuple[Any, Tree]:
    """Returns `predict()`, a pair whose first part are logits; these are `Logits` if they would take much memory."""
    longest = max((size for x in jax.tree.leaves(params) for size in jnp.shape(x)), default=0)
    if jnp.ndim(y) != 2 or not _vocabulary.is_large(jnp.size(y), longest) or _tracing.now().splits_vocabulary:
        return predict()
    if jax.sharding.get_abstract_mesh().explicit_axes or _explicit.mesh_of((params, y)) is not None:
        return predict()  # whose types the user has chosen
    program, shapes = jax.make_jaxpr(predict, return_shape=True)()
    flat, logits = passes.inline(program, _CLOSED).program, shapes[0]
    is_array = isinstance(logits, jax.ShapeDtypeStruct) and logits.shape[:-1] == jnp.shape(y)
    layer = _found_in(flat) if is_array and _vocabulary.is_large(jnp.size(y), logits.shape[-1]) else None
    if layer is None:
        return jax.tree.unflatten(jax.tree.structure(shapes), programs.run(program))
    others, bias = flat.jaxpr.outvars[1:], [] if layer.bias is None else [layer.bias]
    before = ClosedJaxpr(flat.jaxpr.replace(outvars=[*layer.product.invars, *bias, *others]), flat.consts)
    h, kernel, *rest = programs.run(dataflow.without_unused(before))
    (_, (summed,)), _ = operations.of(layer.product).params["dimension_numbers"]
    out: dict[str, Any] = {"embedding": kernel if summed == 1 else kernel.T}
    if bias:
        out["bias"] = rest.pop(0).reshape(-1)
    if (in_16_bits := layer.product.params.get("product")) is not None:
        out["precision"] = _vocabulary.Precision(in_16_bits.dtype)
    return Logits(h.reshape(*jnp.shape(y), -1), out), jax.tree.unflatten(jax.tree.structure(shapes[1]), rest)


def _found_in(program: ClosedJaxpr) -> _Layer | None:
    """Walks back from the first result of a program without calls."""
    maker_of = {v: eqn for eqn in program.eqns for v in eqn.outvars}
    logits: Any = program.jaxpr.outvars[0]
    bias: Any = None
    size = logits.aval.shape[-1]
    while not isinstance(logits, Literal) and (eqn := maker_of.get(logits)) and logits.aval.shape[-1:] == (size,):
        operation = operations.of(eqn)
        if operation.name == "dot_general":
            return _Layer(eqn, bias) if _is_dense(operation) else None
        if operation.name == "add" and bias is None:
            bias, logits = sorted(eqn.invars, key=lambda v: math.prod(getattr(v.aval, "shape", ())))
            if bias.aval.size != size or bias.aval.shape[-1] != size:
                return None
        elif _keeps_rows(eqn):
            (logits,) = eqn.invars
        else:
            return None
    return None


def _is_dense(product: operations.Operation) -> bool:
    """Whether a product multiplies rows [..., H] by a matrix, at the default precision."""
    (rows, matrix, _), ((of_rows, _), (batch, _)) = product.shapes, product.params["dimension_numbers"]
    return len(matrix) == 2 and tuple(of_rows) == (len(rows) - 1,) and not batch and not product.params["precision"]


def _keeps_rows(eqn: JaxprEqn) -> bool:
    if eqn.primitive.name == "convert_element_type":
        types: list[Any] = [v.aval for v in (*eqn.invars, *eqn.outvars)]
        return all(jnp.issubdtype(x.dtype, jnp.floating) for x in types)
    is_plain = eqn.primitive.name == "reshape" and eqn.params["dimensions"] is None
    return is_plain and len(eqn.invars) == 1
