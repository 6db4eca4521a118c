"""Cuts the traced program of any function into segments that the backward pass computes again, one at a time.

A gradient then holds the values that cross the cuts, and the activations of one segment (Chen et al. 2016,
arXiv:1604.06174). Segments compute about equally many bytes, and each cut lies where the fewest bytes are in use, such
as between residual blocks. The body of a `scan` is a segment of its own.
"""

import functools
import itertools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.export
import numpy as np
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, jaxpr_as_fun

from jfed._jax import bodies, dataflow, passes, programs
from jfed.core import Tree

_MOST = 64  # segments
_SYMBOLIC = 32  # the assumed length of a symbolic axis, such as the batch of an exported model
_STORED = 0.5  # the assumed share of a segment's results that take memory; the compiler fuses the others

# Only plain calls are opened to be cut, since the program is yet to be differentiated.
_KEPT = (bodies.Checkpoint, bodies.CustomDerivative, bodies.CustomRule, bodies.PlainForm)


def recomputed(function: Callable[..., Tree]) -> Callable[..., Tree]:
    """Returns the same function, whose gradient keeps few activations."""

    def recomputed_fn(*args: Any, **kwargs: Any) -> Tree:
        return programs.computed_by(_in_segments, functools.partial(function, *args, **kwargs), always=True)

    return recomputed_fn


def _in_segments(program: ClosedJaxpr) -> list[jax.Array]:
    opened = passes.inline(program, _KEPT).program
    program = jax.make_jaxpr(functools.partial(programs.run, opened, rule=_with_recomputed_steps))()
    jaxpr = program.jaxpr
    known = dict(zip(jaxpr.constvars, program.consts, strict=True))
    last_use = dataflow.last_uses(jaxpr.eqns, jaxpr.outvars)
    for start, end in itertools.pairwise(_cuts(jaxpr)):
        eqns = jaxpr.eqns[start:end]
        results = [v for eqn in eqns for v in eqn.outvars if last_use.get(v, 0) >= end]
        segment = functools.partial(dataflow.computed, eqns, known, results)
        is_last = end == len(jaxpr.eqns)  # the backward pass needs its activations at once
        known |= zip(results, segment() if is_last else jax.checkpoint(segment)(), strict=True)
    return dataflow.computed([], known, jaxpr.outvars)


def _with_recomputed_steps(eqn: JaxprEqn, operands: list) -> list:
    loop = bodies.of(eqn)
    if isinstance(loop, bodies.Scan):
        step = jax.checkpoint(jaxpr_as_fun(loop.body), prevent_cse=False)
        eqn = bodies.with_bodies(eqn, [jax.make_jaxpr(step)(*loop.body.in_avals)])
    return programs.bound(eqn, operands)


def _cuts(jaxpr: Jaxpr) -> list[int]:
    """The first operation of each segment, and the end of the last."""
    count, last_use = len(jaxpr.eqns), dataflow.last_uses(jaxpr.eqns, jaxpr.outvars)
    computed, in_use = np.zeros((2, count + 1))  # bytes before each operation
    for place, eqn in enumerate(jaxpr.eqns):
        for v in eqn.outvars:
            computed[place + 1 :] += _bytes(v.aval)
            in_use[place + 1 : last_use.get(v, place) + 1] += _bytes(v.aval)

    def cut_into(segments: int) -> list[int]:
        ideal = computed * segments / max(computed[-1], 1)
        windows = {i: np.flatnonzero(np.round(ideal) == i) for i in range(1, segments)}
        best = (near[np.lexsort((abs(ideal[near] - i), in_use[near]))[0]] for i, near in windows.items() if near.size)
        return sorted({0, *map(int, best), count})

    def peak(cuts: list[int]) -> float:
        return np.max(np.cumsum(in_use[cuts[:-1]]) + _STORED * np.diff(computed[cuts]), initial=0)

    return min(map(cut_into, range(1, _MOST + 1)), key=peak)


def _bytes(aval: Any) -> int:
    if not hasattr(aval, "dtype"):
        return 0
    sizes = [_SYMBOLIC if jax.export.is_symbolic_dim(size) else size for size in aval.shape]
    return math.prod(sizes) * aval.dtype.itemsize
