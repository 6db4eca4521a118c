"""Federated training of models that are split over devices: each client trains on several of them.

On a mesh `clients x model`, `jfed.clients.sharded` assigns clients to rows of devices, and the devices of a row share
one client's model and all other state of its shape: optimizers, control variates, memory of each client. The method
is written for one device. PartitionSpecs are given once, for the params, and the compiler adds communication (GSPMD: Xu
et al. 2021, arXiv:2105.04663), so norms, clipping and compressors see whole arrays. A loss can also communicate
explicitly, through the functions of `jfed.parallel.conjugate`: `on_parts`.
"""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jfed import _reverse
from jfed import mesh as meshes
from jfed._distributed import _explicit
from jfed._training._declaration import wrapped
from jfed.core import Algorithm, Cohort, Tree
from jfed.parallel._traced.specs import planned
from jfed.parallel.mesh._placement import axes_of, shardings_of, shortest, specs_like, started


@_explicit.takes_mesh
def split_model(
    algorithm: Algorithm,
    *,
    mesh: Mesh,
    specs: Tree = None,
    model: Any = None,
    batch: Tree = None,
    loss: Callable | None = None,
) -> Algorithm:
    """Shards the state of a federated method over the devices of a mesh.

    A leaf whose path and shape end in those of a parameter is split like it, whatever axes come before: momenta,
    control variates, and their rows for every client. All other leaves are replicated. `init` already returns the state
    in parts, so no device ever holds it whole, and every round keeps it so.

    The method's client map should be `clients.sharded(mesh, ...)`, which assigns clients along its own axis and leaves
    the others to the compiler; with any other map only models are split.

    Guarantees:
      * The result is that of the method on one device, up to the order of float additions.
      * A device holds only its part, between rounds and within them, unless an operation needs a whole leaf: sorting or
        factoring one, as `compress.top_k` and `power_sgd` do, gathers that leaf.

    Args:
      algorithm: the method. `algorithm.params(state)` must have the shapes of the params given to `init`.
      mesh: from `jfed.mesh.make`. It may span processes, which all call `init` with equal params.
      specs: a tree like params, of `PartitionSpec`s.
      model: in place of `specs`, any `Model`, which is split as `on_mesh` would along the axis "tensor" or "model".
      batch: with `model`, that of a client's step, or its shapes.
      loss: with `model`, the clients' loss; by default cross-entropy.

    Returns:
      The same method with a sharded state.

    >>> import optax
    >>> from jfed import algorithms, local
    >>> from jfed import mesh as meshes
    >>> work = local.full_batch(lambda w, x, key: (x @ w) ** 2, optax.sgd(0.1))
    >>> mesh = meshes.make((1, 1), ("clients", "model"))
    >>> fedavg = split_model(algorithms.fedavg(work), mesh=mesh, specs=P("model"))
    >>> print(*fedavg.init(jnp.zeros(4)).params.sharding.spec)
    model
    """
    if specs is None:
        _, specs = planned("split_model", mesh, model, batch, loss)
    elif any(x is not None for x in (model, batch, loss)):
        raise ValueError(
            "split_model: specs= cannot be combined with model=, batch= or loss=. Give only specs= to split the model "
            "by hand, or model= and batch= to split it automatically."
        )
    _known(specs, mesh, "split_model")

    def specs_of(state: Tree) -> Tree:
        return specs_like(jax.eval_shape(lambda s: s, state), jax.eval_shape(algorithm.params, state), specs)

    def init_fn(params: Tree) -> Tree:
        params = put(params, mesh=mesh, specs=specs)
        state = jax.eval_shape(algorithm.init, params)
        have, want = (
            [(jax.tree_util.keystr(path), x.shape) for path, x in jax.tree.leaves_with_path(tree)]
            for tree in (jax.eval_shape(algorithm.params, state), params)
        )
        if have != want:
            raise ValueError(
                "split_model(algorithm): the method's model has other arrays than the params given to init, so their "
                f"partition specs do not apply to it ({dict(have)} instead of {dict(want)}). Use a method that trains "
                "one model with the shapes of params, such as fedavg."
            )
        return started(algorithm.init, params, specs_of, mesh)

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        state, metrics = algorithm.round(state, cohort, key)
        specs = jax.tree.map_with_path(_open_along_clients, specs_of(state), state)
        return jax.lax.with_sharding_constraint(state, shardings_of(specs, mesh)), metrics

    return wrapped(algorithm, init=init_fn, round=round_fn)


def _open_along_clients(path: tuple, spec: P, x: jax.Array) -> P:
    """Leaves the first axis of the clients' states as it is, which `client_state="sharded"` splits too."""
    is_of_clients = x.ndim > 1 and any(getattr(key, "name", None) in ("uplink", "memory") for key in path)
    return P(P.UNCONSTRAINED, *spec[1:]) if is_of_clients and not any(spec[:1]) else spec


def put(params: Tree, *, mesh: Mesh, specs: Tree) -> Tree:
    """Puts params on a mesh as `specs` say, giving each device its part only.

    Params are the same in every process, or arrays that already span several processes.
    """
    _fits(params, specs, mesh)

    def one(spec, x):
        sharding = NamedSharding(_explicit.here(mesh), shortest(axes_of(spec)))
        if isinstance(x, jax.core.Tracer):
            return jax.lax.with_sharding_constraint(x, sharding)
        if isinstance(x, jax.Array) and (not x.is_fully_addressable or meshes.of(x) == mesh):
            return jax.jit(lambda x: x, out_shardings=sharding)(x)
        x = np.asarray(x)
        return jax.make_array_from_callback(x.shape, sharding, lambda index: x[index])

    return jax.tree.map(one, specs, params)


@_explicit.takes_mesh
def on_parts(loss: Callable, *, mesh: Mesh, specs: Tree) -> Callable:
    """Makes a loss of whole params from one that each device runs on its part of them.

    The inner loss communicates through `jfed.parallel.conjugate` over the axes that `specs` names, and returns the same
    losses on all devices. The result can be differentiated once, in reverse mode, inside and outside of client maps.
    A round that trains on it has all derivatives.

    Both losses are `(params, batch, key) -> [B]`; the inner one is given the device's part of params, and the whole
    batch and key. `specs` is a tree like params, of `PartitionSpec`s.

    >>> from jfed import mesh as meshes
    >>> from jfed.parallel import conjugate
    >>> def on_each_device(w, x, key):
    ...     x = conjugate.sliced(conjugate.copied(x, "model"), "model", 1)
    ...     return conjugate.summed(x @ w, "model")
    >>> loss = on_parts(on_each_device, mesh=meshes.make((1,), ("model",)), specs=P("model"))
    >>> print(loss(jnp.array([1.0, 2.0]), jnp.ones((3, 2)), None))
    [3. 3. 3.]
    """
    axes = _known(specs, mesh, "on_parts")
    if not axes:
        raise ValueError(
            f"on_parts(specs={specs}): these specs name no axis of the mesh {mesh.axis_names}, so no parameter is "
            "split. Name an axis in a PartitionSpec, or use the loss directly, without on_parts."
        )
    each = P(tuple(axes))  # residuals differ between devices, and are stacked

    def mapped(f, in_specs, out_specs):
        # `custom_vjp` would pass the defaults of `f` as further arrays, so it must have none.
        return _not_differentiated(
            meshes.shard_map(mesh=mesh, in_specs=in_specs, out_specs=out_specs, axis_names=axes)(f)
        )

    @jax.custom_vjp
    def loss_fn(params, batch, key):
        return mapped(lambda *given: loss(*given), (specs, P(), P()), P())(params, batch, key)

    def forward(params, batch, key):
        def on_each_device(params, batch, key):
            values, pull = jax.vjp(lambda params: loss(params, batch, key), params)
            return values, jax.tree.map(lambda x: x[None], pull)

        return mapped(on_each_device, (specs, P(), P()), (P(), each))(params, batch, key)

    def backward(pull, dvalues):
        def on_each_device(pull, dvalues):
            return jax.tree.map(lambda x: x[0], pull)(dvalues)[0]

        return mapped(on_each_device, (each, P()), specs)(pull, dvalues), None, None

    loss_fn.defvjp(forward, backward)

    compiled = jax.jit(lambda params, batch, key: loss_fn(params, _constant(batch), key))

    def checked(params: Tree, batch: Tree, key: jax.Array) -> jax.Array:
        _fits(params, specs, mesh)
        # Only under jit may axes be left to the compiler.
        return _reverse.in_both_modes(lambda: compiled(params, batch, key))

    return checked


def _not_differentiated(f: Callable) -> Callable:
    """`f` with an error if it is differentiated, since its gradients are taken inside the map."""

    def refuse(*_):
        raise ValueError(
            "on_parts(loss): this loss can only be differentiated once, in reverse mode and with respect to params. "
            "For other derivatives, use an ordinary loss of the full params, without on_parts."
        )

    guarded = jax.custom_vjp(f)
    guarded.defvjp(refuse, refuse)
    return guarded


def _constant(batch: Tree) -> Tree:
    """The same batch, with an error if a loss is differentiated with respect to it."""
    guarded = _not_differentiated(lambda x: x)
    return jax.tree.map(lambda x: guarded(x) if jnp.issubdtype(x.dtype, jnp.inexact) else x, batch)


def _known(specs: Tree, mesh: Mesh, where: str) -> list[str]:
    """The axes that `specs` names, in the mesh's order."""
    named = set()
    for spec in jax.tree.leaves(specs):
        if not isinstance(spec, P):
            raise ValueError(
                f"{where}(specs=...): specs contains {spec!r}, which is not a partition spec. Make every leaf a "
                "jax.sharding.PartitionSpec."
            )
        named |= {axis for axes in axes_of(spec) for axis in axes}
    for axis in sorted(named - set(mesh.axis_names)):
        raise ValueError(
            f"{where}(specs=...): a spec names the axis {axis!r}, but the mesh has only the axes {mesh.axis_names}. "
            "Use one of these names."
        )
    return [axis for axis in mesh.axis_names if axis in named]


def _fits(params: Tree, specs: Tree, mesh: Mesh) -> None:
    """Raises a `ValueError` if specs do not fit params."""
    ours, theirs = jax.tree.structure(specs), jax.tree.structure(params)
    if ours != theirs:
        raise ValueError(
            f"specs={ours}: specs must be a tree like params, whose structure is {theirs}. Give one PartitionSpec for "
            "each array of params."
        )
    leaves = jax.tree.leaves(specs)
    for (path, x), spec in zip(jax.tree.leaves_with_path(params), leaves, strict=True):
        name, shape = f"params{jax.tree_util.keystr(path)}", np.shape(x)
        if len(spec) > len(shape):
            raise ValueError(
                f"{name} of shape {shape}: its spec {spec} has {len(spec)} entries, but the array has only "
                f"{len(shape)} dimensions. Shorten the spec to one entry per dimension."
            )
        for i, axes in enumerate(axes_of(spec)):
            n = math.prod(mesh.shape[axis] for axis in axes)
            if shape[i] % n:
                raise ValueError(
                    f"{name} of shape {shape}: dimension {i} has size {shape[i]}, which cannot be split evenly over "
                    f"the {n} devices of the mesh axis {' x '.join(map(repr, axes))}. Change that size to "
                    f"{-(-shape[i] // n) * n}, or change the mesh."
                )
