"""Meshes with each type of axes, as users make them, and what a program sends on them."""

import re

import jax
import numpy as np
from jax.sharding import AxisType, NamedSharding

KINDS = {"explicit": AxisType.Explicit, "automatic": AxisType.Auto}


def mesh_of(kind, **sizes):
    return jax.make_mesh(tuple(sizes.values()), tuple(sizes), axis_types=(KINDS[kind],) * len(sizes))


def put(tree, mesh, *spec):
    return jax.device_put(tree, NamedSharding(mesh, jax.P(*spec)))


def moves(compiled):
    """The collectives of a compiled program other than all-reduces."""
    return re.findall(r"(\S+ (?:all-gather|all-to-all|collective-permute))(?:-start)?\(", compiled.as_text())


def assert_close(found, expected, tolerance=1e-5):
    def one(x, y):
        np.testing.assert_allclose(np.asarray(x, float), np.asarray(y, float), rtol=tolerance, atol=tolerance)

    jax.tree.map(one, found, expected)
