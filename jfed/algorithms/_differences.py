"""What methods need that take finite differences of a loss or its gradient: rounding must not hide them."""

import contextlib
from collections.abc import Callable

import jax

from jfed._host import _machine
from jfed._jax import bodies
from jfed._programs import _inventory
from jfed.core import Tree


def half_dtypes(function: Callable[[Tree], Tree], params: Tree) -> set[str]:
    """The names of the 16-bit floats in which a function computes, also under `models.mixed_precision`."""
    program = jax.make_jaxpr(lambda params: function(params))(params).jaxpr
    products = [eqn.params["product"] for eqn in bodies.equations(program) if eqn.primitive.name == "half_product"]
    return {dtype.name for dtype in _inventory.floats(program) if dtype.itemsize == 2} | {one.dtype for one in products}


def all_digits() -> contextlib.AbstractContextManager:
    """Within it, an accelerator multiplies float32 with all its digits, as a CPU always does."""
    return jax.default_matmul_precision("highest") if _machine.on_accelerator() else contextlib.nullcontext()
