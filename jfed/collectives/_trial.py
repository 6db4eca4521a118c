"""Tries a user's all-reduce on a tiny input, in this process alone, and refuses it if it does not sum.

One that takes a key may miss the sum, as compression does, but must give all workers the same result.

Notation: n workers, d numbers.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Iterator, Set
from concurrent.futures import ThreadPoolExecutor

import jax
import numpy as np
from jax.sharding import Mesh, PartitionSpec

from jfed import mesh
from jfed._base import _validate
from jfed._host import _machine
from jfed.collectives._call import Axis

_MOST_WORKERS = 128  # the trial takes n^3 numbers, and compiles every hop
_ROUNDING = 1e-5  # the relative error that the order of additions explains
_COMPRESSION = 0.1  # and that which passes as quantisation


def check(where: str, all_reduce: Callable, axis_name: Axis, sizes: tuple[int, ...], keywords: Set[str]) -> None:
    """Raises a `ValueError` if an all-reduce does not sum. One that cannot run here passes.

    Args:
      where: begins the message.
      all_reduce: takes trees.
      axis_name: as it will get it.
      sizes: the number of workers along each of these axes.
      keywords: those of `key` and `round` that it takes.
    """
    n = math.prod(sizes)
    if not 1 < n <= _MOST_WORKERS:
        return
    for length in (4 * n, 5 * n - 1):  # the second leaves a remainder when it is cut into chunks
        x = np.random.default_rng(0).uniform(1, 2, (n, length)).astype(np.float32)
        from_one_worker = np.eye(n, dtype=np.float32)[:, :, None] * np.ones_like(x)
        with ThreadPoolExecutor(1) as thread:  # a new thread is in no trace and on no mesh
            results = thread.submit(_results, all_reduce, axis_name, sizes, keywords, [x, *from_one_worker]).result()
        if results is None:
            return
        _check_sums(where, x, sums=results[0], weights=results[1:], draws=bool(keywords))


def _check_sums(where: str, x: np.ndarray, *, sums: np.ndarray, weights: np.ndarray, draws: bool) -> None:
    """Compares the `sums` of x, both [n, d]; `weights[i]` are the results if worker i has ones and the others zeros."""
    is_lossless = not draws and _error(sums, np.einsum("ijd,id->jd", weights, x)) <= _ROUNDING
    tolerance = _ROUNDING if is_lossless else _COMPRESSION
    differs, is_mean = _error(sums, sums[0]) > _ROUNDING, _error(sums, x.mean(0)) <= tolerance
    if is_mean:
        what, fix = (
            "this all-reduce returns the mean, not the sum",
            "Remove the division from your function, since jfed divides the sum itself",
        )
    elif is_lossless and _error(sums, x.sum(0)) > tolerance:
        sender, receiver, place = np.unravel_index(np.abs(weights - 1).argmax(), weights.shape)
        times = weights[sender, receiver, place]
        what = (
            f"this all-reduce does not sum correctly, since worker {receiver} gets {times:g} times the x of worker "
            f"{sender}"
        )
        fix = (
            "Check the communication in your function, since the x of every worker must reach every worker exactly once"
        )
    elif differs:
        what = "the workers' results differ, so their models would drift apart"
        fix = (
            "Make every worker add up the same values, including its own x in the form (for example rounded) in which "
            "the others receive it"
        )
    elif not draws and not _error(sums, x.sum(0)) <= tolerance:
        what = f"this all-reduce misses the sum by {100 * _error(sums, x.sum(0)):.0f} %"
        fix = (
            "Make it add the x of every worker exactly once, or give your function an argument `key=None` to mark it "
            "as lossy on purpose"
        )
    else:
        return
    n, length = x.shape
    what = f"{where}: in a test on {n} workers, {what}"
    if length % n:
        what = f"{what}, when x has {length} entries"
        fix = f"Pad x to a multiple of {n} inside your function, and cut the sum back to the original length"
    raise ValueError(f"{what}. {fix}.")


def _error(x: np.ndarray, right: np.ndarray) -> float:
    with np.errstate(invalid="ignore"):
        return float(np.abs(x - right).mean() / (np.abs(right).mean() or 1))


def _results(
    all_reduce: Callable, axis_name: Axis, sizes: tuple[int, ...], keywords: Set[str], inputs: list[np.ndarray]
) -> np.ndarray | None:
    """The workers' results for each input [n, d]; None if it fails on them or has side effects."""

    def on_worker(row: jax.Array) -> jax.Array:
        options = {"key": jax.random.key(0), "round": jax.numpy.int32(0)}
        (total,) = all_reduce((row.ravel(),), axis_name, **{name: options[name] for name in keywords})
        return total.reshape(row.shape)

    for spread in _maps(axis_name, sizes):
        # It may need the model's own tree or further axes. If it is wrong, the trace of the step says why.
        with contextlib.suppress(Exception), jax.default_device(_machine.cpu()):
            program = jax.jit(spread(on_worker))
            if program.trace(inputs[0]).jaxpr.effects:
                return None
            return np.stack([np.asarray(program(x), float) for x in inputs])
    return None


def _maps(axis_name: Axis, sizes: tuple[int, ...]) -> Iterator[Callable]:
    """Simulated workers, and then devices, since `vmap` takes only one axis and permutations of all workers."""
    if not isinstance(axis_name, tuple):
        yield functools.partial(jax.vmap, axis_name=axis_name)
    if jax.process_count() == 1 and jax.local_device_count() >= math.prod(sizes):
        devices = np.array(jax.local_devices()[: math.prod(sizes)]).reshape(sizes)
        rows = PartitionSpec(axis_name)
        yield mesh.shard_map(mesh=Mesh(devices, tuple(_validate.listed(axis_name))), in_specs=rows, out_specs=rows)
