"""Jobs for the kernels, as `jfed/_cpu/_kernels/job.h` reads them, and the operation of a program that runs some."""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import JaxprEqn, Primitive
from jax.interpreters import mlir

from jfed._cpu import _kernels
from jfed._cpu._rewriting.views import Buffer, View, merged

KINDS = ("map", "contract", "winograd", "winograd_weights", "pool_gradient", "take", "thin")
OPERATIONS = (
    *("load", "neg", "abs", "sqrt", "exp", "tanh", "logistic", "erf", "erfc"),
    *("add", "sub", "mul", "div", "max", "min", "and", "or", "eq", "ne", "lt", "le", "where"),
    *("muladd", "mulmul", "addmul", "submul", "addadd", "only", "only_lt", "at_least", "at_most"),
    *("store", "sum_to", "max_to", "min_to", "end"),
)


class Job(NamedTuple):
    """One of `KINDS`, with the numbers that its kernel reads; a view stands for the address of its first entry."""

    kind: str
    settings: Sequence[int | View]
    in_place: Sequence[tuple[Buffer, Buffer]] = ()  # an operand, and a result that may take its memory

    @property
    def buffers(self) -> list[Buffer]:
        """Those that it reads or writes."""
        return [item.buffer for item in self.settings if isinstance(item, View)]


def axes(each: Iterable[Sequence[int]]) -> list[int]:
    """The settings for axes `(size, stride in a, stride in b, stride in c)` that a kernel takes as one."""
    joined = merged(each) or [(1, 0, 0, 0)]
    return [len(joined), *(number for axis in joined for number in axis)]


def as_operation(jobs: Sequence[Job], results: Sequence[Buffer], dtype: np.dtype, source: JaxprEqn) -> JaxprEqn:
    """The operation that runs jobs, which fill `results`; profiles show it under the name of `source`.

    Its parameter "may_overwrite" has the pairs (operand, result) that may share memory, and "overwrites" those that do.
    """
    operands = list(dict.fromkeys(buffer for job in jobs for buffer in job.buffers if buffer not in results))
    numbers = {buffer: number for number, buffer in enumerate((*operands, *results))}
    settings = []
    for job in jobs:
        settings.append(KINDS.index(job.kind))
        for item in job.settings:
            if isinstance(item, View):
                settings += [numbers[item.buffer], item.offset * item.buffer.dtype.itemsize]
            else:
                settings.append(item)
    inputs, outputs = ([buffer.atom for buffer in buffers] for buffers in (operands, results))
    parameters = {
        "settings": np.array(settings, np.int64).tobytes(),
        "dtype": dtype.name,
        "results": tuple(v.aval for v in outputs),  # JAX reuses a lowering for equal operands and parameters
        "may_overwrite": tuple((numbers[a], results.index(b)) for job in jobs for a, b in job.in_place),
        "overwrites": (),
    }
    return source.replace(inputs, outputs, _PRIMITIVES[jobs[-1].kind], parameters, set())


def is_job(eqn: JaxprEqn) -> bool:
    """Whether an operation runs jobs."""
    return eqn.primitive in _PRIMITIVES.values()


def _lowering(context: Any, *operands: Any, settings: bytes, dtype: str, overwrites: tuple, **_: Any) -> Any:
    rule = jax.ffi.ffi_lowering(_kernels.target("jobs", dtype), operand_output_aliases=dict(overwrites))
    return rule(context, *operands, jobs=np.frombuffer(settings, np.int64))


def _primitive(kind: str) -> Primitive:
    primitive = Primitive(f"jfed_{kind}")
    primitive.multiple_results = True
    mlir.register_lowering(primitive, _lowering)
    return primitive


# They are only lowered, never traced. One for each kind, so that profiles name it.
_PRIMITIVES = {kind: _primitive(kind) for kind in KINDS}

reshape = Primitive("jfed_reshape")
"""Gives a buffer the `shape` in which XLA reads it."""
mlir.register_lowering(reshape, mlir.lower_fun(lambda x, shape: x.reshape(shape), multiple_results=False))
