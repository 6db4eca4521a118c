"""Describes a program in full: two texts are equal only if a compiler gets the same from both programs.

Unlike `digest` it covers every parameter, type and order, and there is none for a program that holds anything which
cannot be described in full: a function of Python, a mesh, or a primitive that is neither JAX's nor jfed's.
"""

import enum
import functools
import hashlib
import sys
import weakref
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Literal, Primitive

from jfed._jax import bodies, compatibility
from jfed._jax.equality.arrays import is_array, pieces

_MOST_BYTES = 2**25  # of a constant within a program
_PLAIN = (type(None), bool, int, float, complex, str, bytes, range, enum.Enum, np.dtype, np.generic)

_known: "weakref.WeakKeyDictionary[Jaxpr, str]" = weakref.WeakKeyDictionary()
_trusted: set[Primitive] = set()


class Opaque(Exception):
    """A part of a program cannot be described."""


def hashed(*texts: str) -> str:
    """One checksum of some texts."""
    return hashlib.sha256("\n".join(texts).encode(errors="backslashreplace")).hexdigest()


def text(value: Any) -> str:
    """Describes a program, an array, a plain value, or containers of these; raises `Opaque` for anything else."""
    if isinstance(value, _PLAIN):
        return f"{type(value).__name__} {value!r}"
    if isinstance(value, tuple | list):
        return f"{type(value).__name__}({', '.join(map(text, value))})"
    if isinstance(value, ClosedJaxpr | Jaxpr):
        return f"{_of_jaxpr(getattr(value, 'jaxpr', value))} {text(list(getattr(value, 'consts', ())))}"
    if isinstance(value, Mapping | set | frozenset):
        return f"{{{', '.join(sorted(map(text, value.items() if isinstance(value, Mapping) else value)))}}}"
    if isinstance(value, Primitive):
        return _name(value)
    if isinstance(value, jax.core.ShapedArray):
        return _of_type(value)
    if isinstance(value, jax.sharding.Mesh) and value.empty:
        return "no mesh"
    if isinstance(value, jax.core.Tracer | jax.sharding.Mesh):
        raise Opaque
    if is_array(value):
        return _of_array(value)
    return _of_object(value)


def _of_array(x: Any) -> str:
    if x.size * x.dtype.itemsize > _MOST_BYTES or not getattr(x, "is_fully_addressable", True):
        raise Opaque
    with jax.ensure_compile_time_eval():
        numbers = jax.random.key_data(x) if jax.dtypes.issubdtype(x.dtype, jax.dtypes.extended) else x
    return f"{x.dtype}{x.shape} {hashlib.sha256(b''.join(pieces(numbers))).hexdigest()}"


def _of_object(value: Any) -> str:
    """JAX's own small objects, such as shardings, by their text or their fields; functions only of JAX and jfed."""
    is_named = isinstance(value, type) or type(value) is type(text)
    module = (value if is_named else type(value)).__module__ or ""
    if module.partition(".")[0] not in ("jax", "jaxlib", "numpy", "ml_dtypes", "jfed"):
        raise Opaque
    if is_named:
        name = getattr(value, "__qualname__", "")
        if getattr(sys.modules.get(module), name, None) is not value:  # a closure, or a wrapper
            raise Opaque
        return f"{module}.{name}"
    if module == compatibility.COMPOSITES:
        return f"{module}.{type(value).__qualname__} {text(value.params)}"
    shown = repr(value)
    is_partial = " at 0x" in shown or "array(" in shown.lower()  # the text of an array rounds, and leaves out entries
    if callable(value) or is_partial or module.startswith("jfed"):
        raise Opaque
    if isinstance(value, jax.sharding.Sharding) and not getattr(getattr(value, "mesh", None), "empty", False):
        raise Opaque
    return f"{module}.{type(value).__qualname__} {shown}"


@functools.lru_cache(4096)
def _of_type(aval: Any) -> str:
    if not isinstance(aval, jax.core.ShapedArray) or not aval.sharding.mesh.empty:
        raise Opaque
    return f"{aval.dtype}{aval.shape}{'~' * aval.weak_type}{getattr(aval, 'memory_space', '')}"


def _of_jaxpr(jaxpr: Jaxpr) -> str:
    if jaxpr.effects:
        raise Opaque
    if jaxpr in _known:
        return _known[jaxpr]
    numbers: dict[Any, int] = {}
    contexts: dict[int, str] = {}

    def defined(variables: Any) -> str:
        for v in variables:
            numbers[v] = len(numbers)
        return " ".join(f"{numbers[v]}:{_of_type(v.aval)}" for v in variables)

    def read(atoms: Any) -> str:
        return " ".join(_of_literal(v) if isinstance(v, Literal) else str(numbers[v]) for v in atoms)

    lines = [defined(jaxpr.constvars), defined(jaxpr.invars)]
    for eqn in jaxpr.eqns:
        context = contexts.get(id(eqn.ctx)) or contexts.setdefault(id(eqn.ctx), repr(eqn.ctx))
        lines += [_name(eqn.primitive), _parameters(eqn), context, read(eqn.invars), defined(eqn.outvars)]
    checksum = hashed(*lines, read(jaxpr.outvars))
    if not _may_change(jaxpr):
        _known[jaxpr] = checksum
    return checksum


@bodies.once_for_each
def _may_change(jaxpr: Jaxpr) -> bool:
    """Whether a program holds an array of numpy at any depth, which its owner may change in place."""
    held = [body for eqn in jaxpr.eqns for body in bodies.held(eqn)]
    atoms = [*(v for eqn in jaxpr.eqns for v in eqn.invars), *jaxpr.outvars]
    constants = [v.val for v in atoms if isinstance(v, Literal)] + [
        x for body in held for x in getattr(body, "consts", ())
    ]
    if any(np.ndim(x) and not isinstance(x, jax.Array) for x in constants):
        return True
    return any(_may_change(getattr(body, "jaxpr", body)) for body in held)


def _of_literal(v: Any) -> str:
    if np.ndim(v.val) or not isinstance(v.aval.dtype, np.dtype):
        return f"{_of_type(v.aval)}={_of_array(v.val)}"
    return f"{_of_type(v.aval)}={np.asarray(v.val).tobytes().hex()}"


def _parameters(eqn: JaxprEqn) -> str:
    holder = bodies.of(eqn)
    if isinstance(holder, bodies.CustomDerivative):  # whose rules are not compiled
        return text([holder.body, holder.constants])
    parameters = holder.deciding_parameters if isinstance(holder, bodies.Checkpoint) else eqn.params
    return ", ".join(f"{name}={text(x)}" for name, x in parameters.items())


def _name(primitive: Primitive) -> str:
    """The lowering of another library's primitive, or of a user's, may change unseen."""
    if primitive not in _trusted:
        modules = [
            x for name, x in list(sys.modules.items()) if name.startswith((compatibility.PRIVATE_MODULES, "jfed."))
        ]
        _trusted.update(x for module in modules for x in list(vars(module).values()) if isinstance(x, Primitive))
    if primitive not in _trusted:
        raise Opaque
    return primitive.name
