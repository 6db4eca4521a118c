"""The key of a program: a checksum that is equal for two programs only if a compiler gets the same from both.

Unlike `_jaxpr.digest` it covers every parameter, type and order, and there is none for a program that holds anything
which cannot be described in full: a function of Python, a mesh, or a primitive that is neither JAX's nor jfed's.
"""

import enum
import functools
import hashlib
import os
import sys
import weakref
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path
from typing import Any

import jax
import numpy as np
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Literal, Primitive

from jfed import _machine
from jfed._programs import _jaxpr

_MOST_BYTES = 2**25  # of a constant within a program
_PLAIN = (type(None), bool, int, float, complex, str, bytes, range, enum.Enum, np.dtype, np.generic)
_OF_DERIVATIVES = ("custom_jvp_call", "custom_vjp_call", "custom_vjp_call_jaxpr")  # whose rules are not compiled
_COMPOSITES = "jax._src.numpy.hijax"  # has operations such as `nonzero` as objects, since jax 0.12
_VARIABLES = ("XLA_FLAGS", "NPROC", "CC", "JFED_KERNELS", "JFED_XLA_WORKAROUNDS")

_known: "weakref.WeakKeyDictionary[Jaxpr, str]" = weakref.WeakKeyDictionary()
_trusted: set[Primitive] = set()


class _Opaque(Exception):
    """A part of a program cannot be described."""


def key_of(*parts: Any) -> str | None:
    """The key of some programs, arrays and plain values, for this machine, these libraries and JAX's settings.

    >>> half, third = (key_of(jax.make_jaxpr(lambda x: x / n)(1.0)) for n in (2, 3))
    >>> half == key_of(jax.make_jaxpr(lambda y: y / 2)(1.0)) != third
    True
    """
    settings = sorted((name, repr(value)) for name, value in jax.config.values.items())
    variables = [os.environ.get(name) for name in _VARIABLES]
    try:
        return _hashed(_text(parts), repr((settings, variables, _machine.usable_cores())), _installation())
    except _Opaque:
        return None


@functools.cache
def _installation() -> str:
    kit = Path(__file__).parents[1]
    files = sorted(path for path in kit.rglob("*") if path.suffix in (".py", ".c", ".h"))
    source = hashlib.sha256(b"".join(path.read_bytes() for path in files)).hexdigest()
    versions = [jax.__version__, *map(metadata.version, ("jax", "jaxlib", "numpy"))]
    return _hashed(source, sys.version, *versions, *_machine.processor())


def _hashed(*texts: str) -> str:
    return hashlib.sha256("\n".join(texts).encode(errors="backslashreplace")).hexdigest()


def _text(value: Any) -> str:
    if isinstance(value, _PLAIN):
        return f"{type(value).__name__} {value!r}"
    if isinstance(value, tuple | list):
        return f"{type(value).__name__}({', '.join(map(_text, value))})"
    if isinstance(value, ClosedJaxpr | Jaxpr):
        return f"{_of_jaxpr(getattr(value, 'jaxpr', value))} {_text(list(getattr(value, 'consts', ())))}"
    if isinstance(value, Mapping | set | frozenset):
        return f"{{{', '.join(sorted(map(_text, value.items() if isinstance(value, Mapping) else value)))}}}"
    if isinstance(value, Primitive):
        return _name(value)
    if isinstance(value, jax.core.ShapedArray):
        return _of_type(value)
    if isinstance(value, jax.sharding.Mesh) and value.empty:
        return "no mesh"
    if isinstance(value, jax.core.Tracer | jax.sharding.Mesh):
        raise _Opaque
    if _jaxpr.is_array(value):
        return _of_array(value)
    return _of_object(value)


def _of_array(x: Any) -> str:
    if x.size * x.dtype.itemsize > _MOST_BYTES or not getattr(x, "is_fully_addressable", True):
        raise _Opaque
    with jax.ensure_compile_time_eval():
        numbers = jax.random.key_data(x) if jax.dtypes.issubdtype(x.dtype, jax.dtypes.extended) else x
    return f"{x.dtype}{x.shape} {hashlib.sha256(b''.join(_jaxpr.pieces(numbers))).hexdigest()}"


def _of_object(value: Any) -> str:
    """JAX's own small objects, such as shardings, by their text or their fields; functions only of JAX and jfed."""
    is_named = isinstance(value, type) or type(value) is type(_text)
    module = (value if is_named else type(value)).__module__ or ""
    if module.partition(".")[0] not in ("jax", "jaxlib", "numpy", "ml_dtypes", "jfed"):
        raise _Opaque
    if is_named:
        name = getattr(value, "__qualname__", "")
        if getattr(sys.modules.get(module), name, None) is not value:  # a closure, or a wrapper
            raise _Opaque
        return f"{module}.{name}"
    if module == _COMPOSITES:
        return f"{module}.{type(value).__qualname__} {_text(value.params)}"
    text = repr(value)
    is_partial = " at 0x" in text or "array(" in text.lower()  # the text of an array rounds, and leaves out entries
    if callable(value) or is_partial or module.startswith("jfed"):
        raise _Opaque
    if isinstance(value, jax.sharding.Sharding) and not getattr(getattr(value, "mesh", None), "empty", False):
        raise _Opaque
    return f"{module}.{type(value).__qualname__} {text}"


@functools.lru_cache(4096)
def _of_type(aval: Any) -> str:
    if not isinstance(aval, jax.core.ShapedArray) or not aval.sharding.mesh.empty:
        raise _Opaque
    return f"{aval.dtype}{aval.shape}{'~' * aval.weak_type}{getattr(aval, 'memory_space', '')}"


def _of_jaxpr(jaxpr: Jaxpr) -> str:
    if jaxpr.effects:
        raise _Opaque
    if jaxpr not in _known:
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
        _known[jaxpr] = _hashed(*lines, read(jaxpr.outvars))
    return _known[jaxpr]


def _of_literal(v: Any) -> str:
    if np.ndim(v.val) or not isinstance(v.aval.dtype, np.dtype):
        return f"{_of_type(v.aval)}={_of_array(v.val)}"
    return f"{_of_type(v.aval)}={np.asarray(v.val).tobytes().hex()}"


def _parameters(eqn: JaxprEqn) -> str:
    if eqn.primitive.name in _OF_DERIVATIVES:
        return _text([_jaxpr.callee(eqn), eqn.params.get("num_consts")])
    unused = ("policy",) if eqn.primitive.name.startswith(("remat", "checkpoint")) else ()  # it decides derivatives
    return ", ".join(f"{name}={_text(x)}" for name, x in eqn.params.items() if name not in unused)


def _name(primitive: Primitive) -> str:
    """The lowering of another library's primitive, or of a user's, may change unseen."""
    if primitive not in _trusted:
        modules = [x for name, x in list(sys.modules.items()) if name.startswith(("jax._src.", "jfed."))]
        _trusted.update(x for module in modules for x in list(vars(module).values()) if isinstance(x, Primitive))
    if primitive not in _trusted:
        raise _Opaque
    return primitive.name
