"""The key of a program: a checksum of its full description, and of all else that decides what it compiles to."""

import functools
import hashlib
import os
import sys
from importlib import metadata
from pathlib import Path
from typing import Any

import jax

from jfed._host import _machine
from jfed._jax.equality.description import Opaque, hashed, text

_VARIABLES = ("XLA_FLAGS", "NPROC", "CC", "JFED_KERNELS", "JFED_XLA_WORKAROUNDS")


def key_of(*parts: Any) -> str | None:
    """The key of some programs, arrays and plain values, for this machine, these libraries and JAX's settings.

    >>> half, third = (key_of(jax.make_jaxpr(lambda x: x / n)(1.0)) for n in (2, 3))
    >>> half == key_of(jax.make_jaxpr(lambda y: y / 2)(1.0)) != third
    True
    """
    settings = sorted((name, repr(value)) for name, value in jax.config.values.items())
    variables = [os.environ.get(name) for name in _VARIABLES]
    try:
        return hashed(text(parts), repr((settings, variables, _machine.usable_cores())), _installation())
    except Opaque:
        return None


@functools.cache
def _installation() -> str:
    kit = Path(__file__).parents[1]
    files = sorted(path for path in kit.rglob("*") if path.suffix in (".py", ".c", ".h"))
    source = hashlib.sha256(b"".join(path.read_bytes() for path in files)).hexdigest()
    versions = [jax.__version__, *map(metadata.version, ("jax", "jaxlib", "numpy"))]
    return hashed(source, sys.version, *versions, *_machine.processor())
