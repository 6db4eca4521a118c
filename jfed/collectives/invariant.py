"""Tells `shard_map` that an all-reduce has the same result on all devices, which it cannot infer from permutes."""

import functools
from collections.abc import Callable
from typing import Any

from jax import lax

from jfed._distributed._varying import as_invariant
from jfed.collectives._call import Axis
from jfed.collectives.direct import dedicated_servers_all_reduce
from jfed.core import Tree


def replicated(all_reduce: Callable[..., Tree]) -> Callable[..., Tree]:
    """Gives an all-reduce the result type and the derivative of `lax.psum`, so that `out_specs=P()` accepts its sum.

    Nothing more is sent. The all-reduce must give all devices the same bits, as those of jfed do, also compressed.

    Without `check_vma`, a compressed ring beside a second axis sends each leaf by itself, since no type tells
    replicated arrays from split ones.

    >>> import jax, jax.numpy as jnp
    >>> from jfed import collectives, mesh
    >>> ring = replicated(collectives.ring_all_reduce)
    >>> specs = {"in_specs": jax.P("data"), "out_specs": jax.P()}
    >>> print(jax.shard_map(lambda x: ring(x, "data"), mesh=mesh.make(1, ["data"]), **specs)(jnp.ones(1)))
    [1.]
    """
    if getattr(all_reduce, "func", all_reduce) is dedicated_servers_all_reduce:
        raise ValueError(
            "replicated(dedicated_servers_all_reduce): this all-reduce returns zeros on its servers, so its result is "
            "not the same on all devices. Use replicated(sharded_servers_all_reduce) instead."
        )

    @functools.wraps(all_reduce)
    def summed(x: Tree, axis_name: Axis, **options: Any) -> Tree:
        return as_invariant(all_reduce(x, axis_name, **options), axis_name)

    return summed


def behind_replicated(all_reduce: Callable[..., Tree]) -> Callable[..., Tree]:
    """The all-reduce that `replicated` was given, and any other as it is."""
    is_replicated = getattr(all_reduce, "__code__", None) is replicated(lax.psum).__code__
    return all_reduce.__wrapped__ if is_replicated else all_reduce  # type: ignore[attr-defined]
