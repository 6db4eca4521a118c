"""The arrays of a module that no gradient trains, for the adapters of flax and Equinox.

Fixed arrays, such as a table or an order, are constants of the model and not part of `params`. Flags and counters among
running statistics are stored as floats, since clients average them, and the module gets them rounded. In
float32 they are exact up to 2^24.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr

from jfed import messages
from jfed._jax import bodies, dataflow, passes, programs
from jfed.core import Tree


class Constants:
    """Makes the fixed arrays of a module once, from `jax.random.key(0)` and without its parameters.

    Args:
      where: the adapter, for messages.
      make: `key -> (fixed arrays by their paths, parameters)`.
      place: where the module should keep an array that has to follow its parameters.
    """

    def __init__(self, where: str, make: Callable[[jax.Array], tuple[dict[tuple, Any], Tree]], place: str):
        self._where, self._make, self._place = where, make, place

    def values(self) -> dict[tuple, Any]:
        """Each array by its path; those of numpy stay so, since the module may need their values while it is traced."""
        of_numpy, of_jax = self._on_host
        return of_numpy | {path: jnp.asarray(x) for path, x in of_jax.items()}

    def check_unchanged(self, given: Mapping[tuple, Any], after_call: Callable[..., list], advice: str) -> None:
        """Refuses a call that changes one of the fixed arrays of a module.

        Args:
          given: the arrays that a call has replaced; transformations also replace those that they only read.
          after_call: from these arrays to those that the module has after a call.
          advice: a further fix.
        """
        program = passes.flat(after_call, *given.values()).jaxpr
        for path, before, after in zip(given, program.invars, program.outvars, strict=True):
            if _origin(program, after) is not before:
                raise ValueError(
                    f"{self._where}: the module changes {_name(path)}, which is not part of params, so the change "
                    f"would be lost after each call. If the model needs the new value, store {_name(path)} in "
                    f"{self._place}. To add a term to the loss, {advice}."
                )

    @functools.cached_property
    def _on_host(self) -> tuple[dict[tuple, np.ndarray], dict[tuple, Any]]:
        """The arrays that the module has of numpy, and the others; on the host they belong to no mesh."""
        of_numpy: dict[tuple, np.ndarray] = {}
        paths: list[tuple] = []

        def arrays_and_params(key: jax.Array) -> tuple[list[jax.Array], list[jax.Array]]:
            arrays, params = self._make(key)
            of_numpy.update({path: x for path, x in arrays.items() if isinstance(x, np.ndarray)})
            paths[:] = [path for path in arrays if path not in of_numpy]
            return [arrays[path] for path in paths], jax.tree.leaves(params)

        with jax.core.eval_context():
            key = jax.random.key(0)
            program = passes.flat(arrays_and_params, key)
            self._check_draws(program.jaxpr, paths)
            arrays = jax.jit(lambda key: programs.run(program, key)[: len(paths)])(key)
        on_host = (x if _is_key(x) else np.asarray(x) for x in arrays)
        return of_numpy, dict(zip(paths, on_host, strict=True))

    def _check_draws(self, program: Jaxpr, paths: list[tuple]) -> None:
        """Refuses a fixed array that shares random numbers with a parameter; the program returns the former first."""

        def draws_for(results: list) -> set[int]:
            return {id(eqn) for eqn in dataflow.used(program.eqns, results) if eqn.primitive.name == "random_bits"}

        of_params = draws_for(program.outvars[len(paths) :])
        for path, result in zip(paths, program.outvars, strict=False):
            if draws_for([result]) & of_params:
                raise ValueError(
                    f"{self._where}: {_name(path)} is computed from the initial value of a parameter, and would not be "
                    f"updated when that parameter is trained. Compute {_name(path)} in __call__, or store it in "
                    f"{self._place}."
                )
            if draws_for([result]):
                messages.note(
                    f"{_name(path)} is a random array but not a parameter, so it is always drawn with seed 0, "
                    "whatever key you pass to init."
                )


def _origin(program: Jaxpr, array: Any) -> Any:
    """The earliest array of a program from which scans have only passed on this one."""
    eqn = next((eqn for eqn in program.eqns if any(v is array for v in eqn.outvars)), None)
    loop = None if eqn is None else bodies.of(eqn)
    if eqn is None or not isinstance(loop, bodies.Scan):
        return array
    body = passes.inline(loop.body).program.jaxpr
    place = next(i for i, v in enumerate(eqn.outvars) if v is array)
    within = _origin(body, body.outvars[place])
    operand = next((x for x, v in zip(eqn.invars, body.invars, strict=True) if v is within), None)
    return array if operand is None or operand.aval != array.aval else _origin(program, operand)


def as_floats(statistics: Tree) -> Tree:
    """Running statistics with floats in place of their flags and counters."""
    return jax.tree.map(lambda x: jnp.asarray(x, float) if _is_discrete(x) else x, statistics)


def following(new: Tree, old: Tree) -> Tree:
    """`as_floats` after a call. A counter keeps the fraction that rounding has hidden, or averaging would bias it."""

    def one(new: Any, old: jax.Array) -> Any:
        if not _is_discrete(new) or _is_discrete(old):
            return new
        is_flag = jnp.result_type(new) == jnp.bool_
        return jnp.asarray(new, old.dtype) + (0 if is_flag else jax.lax.stop_gradient(old - jnp.round(old)))

    return jax.tree.map(one, new, old)


def rounded_like(statistics: Tree, shapes: Tree) -> Tree:
    """Undoes `as_floats`, given the module's own statistics or their shapes."""

    def one(x: jax.Array, like: Any) -> jax.Array:
        return jnp.round(x).astype(jnp.result_type(like)) if _is_discrete(like) and not _is_discrete(x) else x

    if not any(map(_is_discrete, jax.tree.leaves(shapes))):
        return statistics
    return jax.tree.map(one, statistics, shapes)


def names_in(path: tuple) -> tuple[str, ...]:
    """The path of a leaf, as `jax.tree.leaves_with_path` gives it, as names."""
    return tuple(jax.tree_util.keystr((entry,), simple=True) for entry in path)


def by_names(tree: Tree) -> dict[tuple, Any]:
    """The leaves of a tree by the names in their paths."""
    return {names_in(path): x for path, x in jax.tree.leaves_with_path(tree)}


def _is_discrete(x: Any) -> bool:
    if isinstance(x, int):
        return True
    return hasattr(x, "dtype") and not _is_key(x) and not jnp.issubdtype(x.dtype, jnp.inexact)


def _is_key(x: Any) -> bool:
    return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def _name(path: tuple) -> str:
    return ".".join(map(str, path))
