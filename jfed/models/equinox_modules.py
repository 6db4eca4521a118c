"""The adapter that makes a `Model` (`jfed.models.interface`) of an Equinox module.

Such a module is written for one example, and its BatchNorm takes means over a named axis of `jax.vmap`.

Notation: B rows in the batch.
"""

import functools
import inspect
from collections.abc import Callable, Hashable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jfed import _reverse
from jfed._base import _origins
from jfed._distributed import _varying
from jfed._host import _machine
from jfed._jax import bodies, operations, programs
from jfed._jax.operations import Kind
from jfed.core import Tree
from jfed.models import _buffers
from jfed.models._attention import of_jax
from jfed.models._from_flax import _flax
from jfed.models._from_flax._initial import without_compiling
from jfed.models.interface import Model
from jfed.statistics import Running, measure
from jfed.tree import described

_SUMS = {"psum", "psum_invariant"}


@_origins.recorded
def from_equinox(make: Callable[[jax.Array], Any]) -> Model:
    """Makes a model of an Equinox module, which is written for one example.

    With a key the module trains, and its argument `key` gets another key for each example. Without one it runs in
    `eqx.nn.inference_mode`; an argument such as `inference` or `train` of its `__call__` is set too. Integer and bool
    arrays, such as an order or a mask, are constants: those that `make(jax.random.key(0))` has. As always in Equinox, a
    table of floats is trained unless the module reads it through `jax.lax.stop_gradient`.

    A module with stateful layers, such as BatchNorm, is called as `y, state = module(x, state)`. Clients average that
    state as running statistics (`jfed.statistics`), and the module gets its flags and counters rounded.

    Args:
      make: `key -> module`, or to the pair that `eqx.nn.make_with_state` returns. If the module's `__call__` needs
        several inputs, `x` is a tuple or dict of them.

    Returns:
      A `Model` whose params are `eqx.filter(module, eqx.is_inexact_array)`. If there is a state, they are
      `{"params": ..., "batch_stats": Running(state)}` with floats in the state, and `apply(params, x, key=None,
      real=None)` measures it over the rows that `real`, a [B] bool, marks.

    >>> import equinox as eqx
    >>> model = from_equinox(lambda key: eqx.nn.Linear(3, 2, key=key))
    >>> print(model.apply(model.init(jax.random.key(0)), jnp.ones((5, 3))).shape)
    (5, 2)
    """
    eqx = _machine.optional("equinox", "equinox")
    if not callable(make) or isinstance(make, eqx.Module):
        raise TypeError(
            f"from_equinox(make={type(make).__name__} object): make must be a function of a key that builds the "
            "module; write from_equinox(lambda key: MyModule(key=key))."
        )
    adapter = _Adapter(eqx, make)

    def init_fn(key: jax.Array) -> Tree:
        return adapter.init(key)

    def apply_fn(params: Tree, x: Tree, key: jax.Array | None = None) -> Tree:
        return of_jax.recognising(adapter.apply, params, x, key, None)

    def apply_and_measure_fn(
        params: Tree, x: Tree, key: jax.Array | None = None, real: jax.Array | None = None
    ) -> Tree:
        return of_jax.recognising(adapter.apply, params, x, key, real)

    return Model(without_compiling(init_fn), apply_and_measure_fn if adapter.has_state else apply_fn)


class _Adapter:
    """Takes a module apart into parameters, state, constants and the rest, and puts it together for a call."""

    def __init__(self, eqx: Any, make: Callable[[jax.Array], Any]):
        self._eqx, self._make = eqx, make
        self._module, self._state = eqx.filter_eval_shape(lambda: self._made(jax.random.key(0)))
        self._constants = _buffers.Constants("from_equinox", self._arrays_and_params, "an eqx.nn.StateIndex")
        self.has_state = bool(jax.tree.leaves(self._state))

    def init(self, key: jax.Array) -> Tree:
        """The first params. They have the structure of one module, whose static fields may be functions made anew."""
        module, state = self._made(key)
        leaves = [jnp.asarray(x) if self._eqx.is_inexact_array(x) else None for x in jax.tree.leaves(module)]
        params = jax.tree.unflatten(jax.tree.structure(self._module), leaves)
        if not self.has_state:
            return params
        state = jax.tree.unflatten(jax.tree.structure(self._state), jax.tree.leaves(state))
        return {"params": params, "batch_stats": Running(_buffers.as_floats(state))}

    def apply(self, params: Tree, x: Tree, key: jax.Array | None, real: jax.Array | None) -> Tree:
        """The predictions for a batch; in training their gradient updates the state."""
        module = self._whole(params["params"] if self.has_state else params)
        module = self._eqx.nn.inference_mode(module) if key is None else module
        rows = jax.tree.leaves(x)[0].shape[0]
        keys = None if key is None else jax.random.split(key, rows)
        if not self.has_state:
            return _without_state(module, x, keys)

        old, axis_name = params["batch_stats"].value, self._axis_name()
        real = None if real is None or key is None else real | ~jnp.any(real)
        weights = None if real is None else real * (rows / jnp.sum(real))

        def of_example(x: Tree, key: jax.Array | None, weight: jax.Array | None) -> tuple[Tree, Tree]:
            def forward() -> tuple[Tree, Tree]:
                values, keys = _buffers.rounded_like(_reverse.read_statistics(old), self._state).tree_flatten()
                out, state = _call(module, (_state_type(self._eqx).tree_unflatten(keys, values),), x, key)
                return out, jax.tree.unflatten(jax.tree.structure(old), jax.tree.leaves(state))

            if weight is None:
                return forward()
            rule = functools.partial(_with_weighted_sums, axis_name, weight)
            return programs.computed_by(functools.partial(programs.run, rule=rule), forward, always=True)

        # With varying types JAX cannot take a mean over an axis of `vmap`.
        of_batch = _varying.on_any_types(jax.vmap(of_example, out_axes=(0, None), axis_name=axis_name), "from_equinox")
        out, new = of_batch(x, keys, weights)
        return out if key is None else measure(out, old, _buffers.following(new, old))

    def _made(self, key: jax.Array) -> tuple[Any, Any]:
        made = self._make(key)
        if isinstance(made, tuple) and isinstance(made[-1], self._eqx.nn.State):
            return made
        return self._eqx.nn.make_with_state(lambda: made)()

    def _arrays_and_params(self, key: jax.Array) -> tuple[dict[tuple, Any], Tree]:
        params, others = self._eqx.partition(self._made(key)[0], self._eqx.is_inexact_array)
        return _buffers.by_names(self._eqx.filter(others, self._eqx.is_array)), params

    def _whole(self, params: Tree) -> Any:
        """The module with these parameters."""
        shapes = [x for x in jax.tree.leaves(self._module) if isinstance(x, jax.ShapeDtypeStruct)]
        has_fixed = not all(jnp.issubdtype(x.dtype, jnp.inexact) for x in shapes)
        constants = self._constants.values() if has_fixed else {}
        others = jax.tree.map_with_path(lambda path, x: constants.get(_buffers.names_in(path), x), self._module)
        return self._eqx.combine(params, others)

    def _axis_name(self) -> Hashable:
        """The name that the module's BatchNorm layers have for the batch."""

        def is_norm(node: Any) -> bool:
            return isinstance(node, self._eqx.nn.BatchNorm)

        given = [layer.axis_name for layer in jax.tree.leaves(self._module, is_leaf=is_norm) if is_norm(layer)]
        names = set(jax.tree.leaves(given)) or {"batch"}
        if len(names) > 1:
            raise ValueError(
                f"from_equinox: the BatchNorm layers use different axis names, {sorted(map(str, names))}. Give all of "
                "them the same single axis_name, for the batch. No device axis is needed, since jfed averages running "
                "statistics with the parameters."
            )
        return names.pop()


@functools.cache
def _state_type(eqx: Any) -> Any:
    """A `State` that can be set within `shard_map`, where Equinox's own finds that the two values differ in mesh."""

    @jax.tree_util.register_pytree_node_class
    class State(eqx.nn.State):
        def set(self, item: Any, value: Tree) -> Any:
            values, keys = self.tree_flatten()
            value = jax.tree.map(jnp.asarray, value)
            if described(value) != described(self.get(item)):
                return super().set(item, value)  # which raises its error
            replaced = [value if key == item.marker else old for key, old in zip(keys, values, strict=True)]
            return self.tree_unflatten(keys, replaced)

    return State


def _without_state(module: Any, x: Tree, keys: jax.Array | None) -> Tree:
    try:
        return jax.vmap(functools.partial(_call, module, ()))(x, keys)
    except NameError as error:
        if type(error) is not NameError or error.name is not None:  # Python's own, for a variable that is not defined
            raise
        raise ValueError(
            "from_equinox: this stateless module sums over a named axis, which would include the padding rows of a "
            "short batch. Use eqx.nn.BatchNorm or GroupNorm instead, or vmap the module yourself and wrap it with "
            "models.from_pair."
        ) from error


def _call(module: Any, state: tuple, x: Tree, key: jax.Array | None) -> Any:
    """Calls a module for one example; `state` is empty, or holds its state."""
    arguments = inspect.signature(module).parameters
    needed = [name for name, a in arguments.items() if a.default is a.empty and a.kind is not a.VAR_KEYWORD]
    named: dict[str, Any] = _flax.mode(module, training=key is not None)
    named |= {"inference": key is None} if "inference" in arguments else {}
    if "key" in arguments:  # a module may split it in inference too
        named["key"] = jax.random.key(0) if key is None and "key" in needed else key
    if state and "state" in arguments:
        named["state"], state = state[0], ()
    several = len([name for name in needed if name not in named]) > 1 + len(state)
    if several and isinstance(x, dict):
        return module(**x, **named)
    inputs = tuple(x) if several and isinstance(x, tuple | list) else (x,)
    return module(*inputs, *state, **named)


def _with_weighted_sums(axis_name: Hashable, weight: jax.Array, eqn: JaxprEqn, operands: list) -> list:
    """Computes an operation of one example, whose terms in sums over the batch are multiplied by its weight.

    The weights are 0 for padding rows and have the mean 1, so a mean over the batch becomes that of the real rows.
    """
    names = eqn.params.get("axes", eqn.params.get("axis_name"))
    if eqn.primitive.name in _SUMS and axis_name in eqn.params["axes"]:
        return programs.bound(eqn, [(x * weight).astype(jnp.result_type(x)) for x in operands])
    if operations.kind(eqn) & Kind.COLLECTIVE and axis_name in jax.tree.leaves(names):
        raise ValueError(
            f"from_equinox: {eqn.primitive.name} over the batch axis would include the padding rows of a short batch. "
            "Reduce over the batch only with means (lax.pmean), as BatchNorm does."
        )
    if not any(bodies.primitives(inner) & _SUMS for inner in bodies.inner(eqn)):
        return programs.bound(eqn, operands)
    holder = bodies.of(eqn)
    if not isinstance(holder, bodies.Call | bodies.Checkpoint):
        raise ValueError(
            f"from_equinox: a mean over the batch inside {eqn.primitive.name} would include the padding rows of a "
            f"short batch. Call BatchNorm outside {eqn.primitive.name}, for example in a Python loop."
        )
    rule = functools.partial(_with_weighted_sums, axis_name, weight)
    body = functools.partial(programs.run, holder.bodies[0], rule=rule)
    return (jax.checkpoint(body) if isinstance(holder, bodies.Checkpoint) else body)(*operands)
