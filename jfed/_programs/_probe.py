"""Finds out whether the examples of a batch influence each other in a user's function.

Examples influence each other in normalisation by the batch, contrastive losses, means over all tokens and rankings
within a batch. Mostly the traced program proves that they do not; see `_rows`. Otherwise a probe runs the function on
made-up numbers: does the result of an example change with the others? A model that is too large for that is only
read; see `_mixing`.

Notation: B examples in the batch.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, jaxpr_as_fun

from jfed import messages
from jfed._base import _marks, _tracing
from jfed._host import _machine
from jfed._jax import bodies, compatibility, unread
from jfed._jax.equality.content import content
from jfed._programs import _fixed, _rows
from jfed._programs._key import key_of
from jfed._storage import _cache
from jfed.core import Tree

_FEW = 8  # examples that the function is run on, if it takes so few
_LARGE = 10**8  # numbers in `params`, above which it is not run
_FROZEN = 10**7  # likewise in the arrays that it closes over, such as a frozen model
_NOISE = 1e-8  # of the largest result, below which no difference counts
_SOON = {"xla_backend_optimization_level": 0, "xla_llvm_disable_expensive_passes": True}  # compiles twice as fast
_known: dict[int, bool] = {}  # answers, by the hash of the question


def influence_each_other(function: Callable[..., Tree], params: Tree, batch: Tree, *rest: Tree) -> bool:
    """Whether examples of the batch influence each other in `function(params, batch, *rest)`.

    `function` returns a tree of arrays. Row i of an array [B, ...] may depend on example i alone; any other array must
    be a sum or mean over examples, plus terms that do not depend on the batch. `batch` has leaves [B, ...], and `rest`
    may hold a key. Only shapes and dtypes are used, so arguments may be tracers or `jax.ShapeDtypeStruct`s.

    The result is True only if numbers showed an influence; or the program did, if the function has more than 10^8
    parameters or closes over more than 10^7. It is False too if the function returns no finite numbers or has side
    effects; and with a warning if it fails on made-up numbers.

    >>> influence_each_other(lambda w, x: x * w, 1.0, jnp.ones(4))
    False
    >>> influence_each_other(lambda w, x: x - jnp.mean(x), 1.0, jnp.ones(4))
    True
    """
    if _marks.of(function).independent:  # which saves a second for a deep model
        return False
    with compatibility.without_types():  # the probe runs outside a `shard_map` around this call
        shapes = jax.eval_shape(lambda *given: given, params, batch, rest)
        return _fixed.once(function, ("influence", _fixed.kinds(shapes)), lambda: _influence(function, *shapes))


def _influence(function: Callable[..., Tree], params: Tree, batch: Tree, rest: tuple) -> bool:
    sizes = {leaf.shape[:1] for leaf in jax.tree.leaves(batch)}
    if len(sizes) != 1 or sizes <= {(), (0,), (1,)}:
        return False
    first = len(jax.tree.leaves(params))
    which, x64 = range(first, first + len(jax.tree.leaves(batch))), jax.config.jax_enable_x64
    is_large = sum(x.size for x in jax.tree.leaves(params)) > _LARGE
    read = _by_program(function, (params, batch, *rest), which, is_large)
    if read is not None or is_large:
        return bool(read)
    program = _traced(function, params, batch, rest)  # in each call, since a variable that it reads may have changed
    try:
        if program is not None and _is_frozen_large(program):
            return _are_mixed(program, which)
        question = hash((content(program), which, x64))
        if question not in _known:
            _known[question] = _answer(program, which, x64)
    except Exception as error:  # what does not run here cannot be shown to depend
        if program is not None and bodies.find(program.jaxpr, bodies.ShardMap):  # it needs its mesh, as is known
            return False
        unread.warn(
            error,
            "So jfed assumes that the examples of a batch do not influence each other. If they do, give the loss or "
            "the metrics an argument `real`, and ignore the padding rows, where `real` is False",
        )
        return False
    return _known[question]


def _are_mixed(program: ClosedJaxpr, which: range) -> bool:
    from jfed._programs import _mixing  # which only large models need

    return _mixing.are_mixed(program, which)


def _is_frozen_large(program: ClosedJaxpr) -> bool:
    return sum(getattr(x, "size", 1) for x in program.consts) > _FROZEN


def _by_program(function: Callable[..., Tree], shapes: tuple, which: range, is_large: bool) -> bool | None:
    """Reads the program for the whole batch, which the caller has traced too; None leaves the answer to numbers."""
    try:
        program = jax.make_jaxpr(lambda *args: _fixed.traced_once(function)(*args))(*shapes)
        if is_large or _is_frozen_large(program):
            return _are_mixed(program, which)
        return False if _rows.are_apart(program, which) else None
    except messages.ResultInDoubt:  # which may be raised only once
        raise
    except Exception:  # the probe decides
        return None


def _answer(program: ClosedJaxpr | None, which: range, x64: bool) -> bool:
    """The result of the probe, which is kept for later processes."""
    key = key_of("influence", program, which) if _cache.limit() else None
    stored = None if key is None else _cache.read(key)
    if stored is not None:
        return stored == b"True"
    with ThreadPoolExecutor(1) as thread:  # a new thread is in no trace and on no mesh
        answer = thread.submit(_probe, program, which, x64).result()
    if key is not None:
        _cache.write(key, str(answer).encode())
    return answer


def _traced(function: Callable[..., Tree], params: Tree, batch: Tree, rest: tuple) -> ClosedJaxpr | None:
    """The program for a few examples, or for all if the function takes no fewer; None if it fails."""
    size = jax.tree.leaves(batch)[0].shape[0]
    for rows in (min(_FEW, size), size):
        some = jax.tree.map(lambda x, rows=rows: jax.ShapeDtypeStruct((rows, *x.shape[1:]), x.dtype), batch)
        try:
            # A function of its own, since JAX would keep the trace, with values of a surrounding one.
            with _tracing.changed(is_probe=True):
                return jax.make_jaxpr(lambda *args: function(*args))(params, some, *rest)
        except messages.ResultInDoubt:  # which may be raised only once
            raise
        except Exception:  # the caller's own trace fails too, and says so in its own place
            pass
    return None


def _probe(program: ClosedJaxpr | None, which: range, x64: bool) -> bool:
    """Mixes the examples of two batches: a row's result must be that of its own example, and sums must add up.

    `which` of the program's inputs are the batch.
    """
    if program is None or program.effects:
        return False
    draw, shapes = np.random.default_rng(0), program.in_avals
    rows = shapes[which[0]].shape[0]
    which_batch = np.array([i.bit_count() % 2 for i in range(rows)])  # parts neighbours, and the halves of a batch
    floats = [v.aval.dtype for eqn in program.eqns for v in eqn.outvars if hasattr(v.aval, "dtype")]
    floats = [dtype for dtype in floats if jnp.issubdtype(dtype, jnp.floating)]
    tolerance = max([1e-4, *(8 * float(jnp.finfo(dtype).eps) for dtype in floats)])  # above rounding
    with jax.enable_x64(x64), jax.default_device(_machine.cpu()), np.errstate(all="ignore"), jax.debug_nans(False):
        consts = [_fill(draw, jax.typeof(c)) if isinstance(c, jax.core.Tracer) else _copy(c) for c in program.consts]
        run = jax.jit(jaxpr_as_fun(ClosedJaxpr(program.jaxpr, consts)), compiler_options=_SOON)
        others = [None if i in which else _fill(draw, shape) for i, shape in enumerate(shapes)]

        def mixed(a: np.ndarray, b: np.ndarray) -> np.ndarray:
            return np.stack([a, b])[which_batch, np.arange(rows)]

        def results(batch: list) -> list[np.ndarray]:
            with _tracing.changed(is_probe=True):
                found = run(*others[: which.start], *batch, *others[which.stop :])
            return [np.asarray(x, float) for x in found]

        for lowest in (-1, 0):  # -1 often marks padding, and may be out of range elsewhere
            # Unlike in size and in padding, so that a mean over what is valid is none over rows.
            a = [_fill(draw, shapes[i], scale=1.0, ones=0.75) for i in which]
            b = [_fill(draw, shapes[i], scale=3.0, ones=0.5, lowest=lowest) for i in which]
            ab, ba = (list(map(mixed, *pair)) for pair in ((a, b), (b, a)))
            found = list(map(results, (a, b, ab, ba)))
            # A result may be nothing but rounding, as the gradient of a key's bias in attention is.
            noise = _NOISE * max((np.abs(z).max(initial=0, where=np.isfinite(z)) for z in found[0]), default=0)
            for x, y, xy, yx in zip(*found, strict=True):
                off = xy - mixed(x, y) if x.shape[:1] == (rows,) else xy + yx - x - y
                if np.any(np.abs(off) > noise + tolerance * max(np.abs(z).max(initial=0) for z in (x, y, xy, yx))):
                    return True
    return False


def _copy(constant: Any) -> Any:
    """Compiling fetches a constant from its device, and JAX would keep what it has fetched with the original."""
    return constant.copy() if isinstance(constant, jax.Array) else constant


def _fill(draw: np.random.Generator, like: Any, *, scale: float = 0.1, ones: float = 0.5, lowest: int = 0) -> Any:
    """Normals, repeated in large arrays; `lowest` and the integer after it; or a key."""
    if jnp.issubdtype(like.dtype, jax.dtypes.extended):
        return jax.lax.full(like.shape, 0, like.dtype)
    if jnp.issubdtype(like.dtype, jnp.inexact):
        return np.resize(scale * draw.normal(size=min(like.size, 9973)), like.shape).astype(like.dtype)
    signed = jnp.issubdtype(like.dtype, jnp.signedinteger)
    return ((draw.uniform(size=like.shape) < ones) + (lowest if signed else 0)).astype(like.dtype)
