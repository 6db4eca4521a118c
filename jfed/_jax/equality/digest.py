"""A checksum of what a program computes, which folders store."""

import enum
import functools
import hashlib
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn

from jfed._jax import bodies
from jfed._jax.bodies import Checkpoint, CustomRule, PlainForm
from jfed._jax.equality.arrays import checksum, is_array
from jfed._jax.programs import evaluate

_PLAIN = (bool, int, float, complex, str, enum.Enum, np.dtype)


def digest(closed: ClosedJaxpr, *, up_to_rounding: bool = False) -> str:
    """A checksum of what a program computes, with all its constants, which is the same in every process.

    It does not depend on names, on the order of operations, on calls, or on operations whose results are not used.
    With `up_to_rounding`, neither does it depend on `jax.checkpoint` or on the precision of products.

    >>> half, third = (digest(jax.make_jaxpr(lambda x: x / n)(1.0)) for n in (2, 3))
    >>> half == digest(jax.make_jaxpr(jax.jit(lambda y: y / 2))(1.0)) != third
    True
    """
    known: dict[Any, Any] = {}  # of jaxprs, parameters and arrays, by their ids; each is alive as long as `closed` is
    ignored = ("name", "precision") if up_to_rounding else ("name",)
    keep = (CustomRule, PlainForm) if up_to_rounding else (CustomRule, PlainForm, Checkpoint)

    def hashed(*parts: Any) -> str:
        return hashlib.blake2b(repr(parts).encode(), digest_size=8).hexdigest()

    of_texts = functools.cache(hashed)  # shapes and axes repeat

    def of_results(body: ClosedJaxpr | Jaxpr, operands: Sequence[str]) -> list[str]:
        jaxpr: Any = getattr(body, "jaxpr", body)
        key = id(jaxpr), *map(id, getattr(body, "consts", ())), *operands
        if key not in known:
            constants = map(described, getattr(body, "consts", ()))
            known[key] = evaluate(jaxpr, [*constants, *operands], of_operation, lambda atom: described(atom.val))
        return known[key]

    def of_operation(eqn: JaxprEqn, operands: list[str]) -> list[str]:
        if (body := bodies.opened(eqn, keep)) is not None:
            return of_results(body, operands)
        if id(eqn.params) not in known:  # which the copies of an inlined operation share
            known[id(eqn.params)] = sorted(
                (name, described(x)) for name, x in eqn.params.items() if name not in ignored
            )
        whole = hashed(eqn.primitive.name, known[id(eqn.params)], operands)
        return [f"{whole}{place}" for place in range(len(eqn.outvars))]

    def described(value: Any) -> str:
        if value is None or isinstance(value, _PLAIN):
            return str(value)
        if isinstance(value, ClosedJaxpr | Jaxpr):
            jaxpr = getattr(value, "jaxpr", value)
            inputs = [*jaxpr.constvars[len(getattr(value, "consts", ())) :], *jaxpr.invars]
            return hashed(of_results(value, [hashed(i, _kind(v.aval)) for i, v in enumerate(inputs)]))
        if isinstance(value, tuple | list):
            return of_texts(*map(described, value))
        if is_array(value):
            if id(value) not in known:
                known[id(value)] = checksum(value), value
            return known[id(value)][0]
        return type(value).__name__  # of a function, a mesh or a sharding

    return described(closed)


def compute_the_same(functions: Sequence[Callable], *args: Any) -> bool:
    """Whether functions have one program for these arguments; False if one of them cannot take them."""
    try:
        return len({digest(jax.make_jaxpr(function)(*args), up_to_rounding=True) for function in functions}) == 1
    except (TypeError, ValueError, LookupError):
        return False


def _kind(aval: Any) -> str:
    return f"{getattr(aval, 'dtype', '')}{getattr(aval, 'shape', '')}"
