"""The arrays of an NNX module that are neither parameters, statistics nor random streams, such as a table or a flag.

They are constants of the model: each call gets those of the module that `nnx.Rngs(0)` makes.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr

from jfed import messages
from jfed._jax import dataflow, passes, programs
from jfed.models._from_flax import _flax


class FixedArrays:
    """Makes the fixed arrays of a module once, without its parameters."""

    def __init__(self, make: Callable[[Any], Any]):
        self._make = make

    def module(self, key: jax.Array | None = None) -> Any:
        """The module, whose state has all of its arrays; flax would take one that is traced for a static attribute."""
        nnx = _flax.package("nnx")
        module = self._make(nnx.Rngs(0 if key is None else key))
        in_state = {path for path, _ in nnx.to_flat_state(nnx.state(module))}
        for path, node, name, value in _attributes(module):
            if isinstance(value, jax.Array) and path not in in_state:
                setattr(node, name, nnx.data(value))
        return module

    def abstract_module(self) -> Any:
        """The module without any number; it allocates nothing and starts no backend."""
        module = _flax.package("nnx").eval_shape(self.module)
        for _, node, name, value in _attributes(module):
            if isinstance(value, jax.ShapeDtypeStruct):  # which older versions of flax leave out of the state
                vars(node)[name] = np.zeros(0)
        return module

    def values(self) -> dict[tuple, Any]:
        """Each array by its path; those of numpy stay so, since the module may need their values while it is traced."""
        of_numpy, of_jax = self._on_host
        return of_numpy | {path: jnp.asarray(x) for path, x in of_jax.items()}

    @functools.cached_property
    def _on_host(self) -> tuple[dict[tuple, np.ndarray], dict[tuple, Any]]:
        """The arrays that the module has of numpy, and the others; on the host they belong to no mesh."""
        nnx = _flax.package("nnx")
        of_numpy: dict[tuple, np.ndarray] = {}
        paths: list[tuple] = []

        def arrays_and_params(key: jax.Array) -> tuple[list[jax.Array], list[jax.Array]]:
            module = self.module(key)
            arrays = _of_module(module)
            of_numpy.update({path: x for path, x in arrays.items() if isinstance(x, np.ndarray)})
            paths[:] = [path for path in arrays if path not in of_numpy]
            return [arrays[path] for path in paths], jax.tree.leaves(nnx.state(module, nnx.Param))

        with jax.core.eval_context():
            key = jax.random.key(0)
            program = passes.flat(arrays_and_params, key)
            _check_draws(program.jaxpr, paths)
            arrays = jax.jit(lambda key: programs.run(program, key)[: len(paths)])(key)
        on_host = (x if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else np.asarray(x) for x in arrays)
        return of_numpy, dict(zip(paths, on_host, strict=True))


def _attributes(module: Any) -> list[tuple[tuple, Any, str, Any]]:
    """The path, owner, name and value of each attribute of a module and of its submodules."""
    nnx = _flax.package("nnx")
    owners = [(path, node) for path, node in nnx.iter_graph(module) if isinstance(node, nnx.Module)]
    return [((*path, name), node, name, value) for path, node in owners for name, value in vars(node).items()]


def _check_draws(program: Jaxpr, paths: list[tuple]) -> None:
    """Refuses a fixed array that shares random numbers with a parameter; the program returns the former first."""

    def draws_for(results: list) -> set[int]:
        return {id(eqn) for eqn in dataflow.used(program.eqns, results) if eqn.primitive.name == "random_bits"}

    of_params = draws_for(program.outvars[len(paths) :])
    for path, result in zip(paths, program.outvars, strict=False):
        if draws_for([result]) & of_params:
            raise ValueError(
                f"from_nnx: {_name(path)} is made of the first value of a parameter, but is not part of params and "
                "would not follow it; make it an nnx.BatchStat, or compute it in __call__."
            )
        if draws_for([result]):
            messages.note(f"{_name(path)} is no parameter, so it is drawn from nnx.Rngs(0), whatever the key.")


def warn_of_changes(module: Any, given: dict[tuple, Any], call: Callable[[Any], Any]) -> None:
    """Warns if a call changes one of the fixed arrays of a module.

    Args:
      module: after the call.
      given: its fixed arrays before.
      call: calls a module in the same way.

    Returns:
      Nothing.
    """
    nnx = _flax.package("nnx")
    replaced = [path for path, x in _of_module(module).items() if given.get(path, x) is not x]
    if not replaced:
        return

    def after_call(*arrays: jax.Array) -> list[jax.Array]:
        graphdef, state = nnx.split(module)
        flat = dict(nnx.to_flat_state(state)) | dict(zip(replaced, arrays, strict=True))
        copy = nnx.merge(graphdef, nnx.from_flat_state(flat), copy=True)
        call(copy)
        return [_of_module(copy)[path] for path in replaced]

    # `nnx.jit` and `nnx.remat` also replace the arrays that they only read.
    program = passes.flat(after_call, *(given[path] for path in replaced)).jaxpr
    for path, before, after in zip(replaced, program.invars, program.outvars, strict=True):
        if after is not before:
            messages.warn(
                messages.DoubtfulTraining,
                f"from_nnx: the module changes {_name(path)}, which is not part of params, so each call starts from "
                "its first value",
                "Make it an nnx.BatchStat of floats if the model depends on it, or sow an auxiliary loss and name it "
                "by losses=",
            )


def is_fixed(leaf: Any) -> bool:
    """Whether a leaf of a module's state is such an array."""
    nnx = _flax.package("nnx")
    return not isinstance(leaf, nnx.Param | nnx.BatchStat | nnx.RngKey | nnx.RngCount)


def _of_module(module: Any) -> dict[tuple, Any]:
    """The fixed arrays of a module, by their paths."""
    nnx = _flax.package("nnx")
    leaves = nnx.to_flat_state(nnx.state(module))
    return {path: value_of(leaf) if isinstance(leaf, nnx.Variable) else leaf for path, leaf in leaves if is_fixed(leaf)}


def value_of(variable: Any) -> Any:
    """The array of an `nnx.Variable`, in any version of flax."""
    return variable.get_value() if hasattr(variable, "get_value") else variable.value


def _name(path: tuple) -> str:
    return ".".join(map(str, path))
