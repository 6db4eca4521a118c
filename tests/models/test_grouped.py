"""The grouped product equals a product with each row's own matrix, under every transformation."""

import itertools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

from jfed import mesh
from jfed.models import _grouped

RNG = np.random.default_rng(0)
ROWS, MATRICES = (RNG.normal(size=shape).astype("float32") for shape in [(2, 6, 4), (2, 3, 4, 4)])
SIZES = np.array([[2, 0, 4], [1, 3, 2]], "int32")


def row_by_row(rows, matrices, sizes):
    return jnp.einsum("mk,mkn->mn", rows, jnp.repeat(matrices, sizes, 0, total_repeat_length=len(rows)))


def gradient(function):
    return jax.grad(lambda *operands: sum(jnp.sin(x).sum() for x in jax.tree.leaves(function(*operands))), (0, 1))


def assert_same(transform, *operands):
    ours, right = (jax.jit(transform(function))(*operands) for function in (_grouped.product, row_by_row))
    chex.assert_trees_all_close(ours, right, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("axes", list(itertools.product([1, None], repeat=3))[:-1], ids=str)
def test_any_operands_may_be_mapped(axes):
    operands = [x.swapaxes(0, 1) if axis else x[0] for x, axis in zip((ROWS, MATRICES, SIZES), axes, strict=True)]
    assert_same(lambda function: jax.vmap(gradient(function), axes), *operands)


def test_nested_maps_have_second_derivatives():
    def transform(function):
        return gradient(jax.vmap(jax.vmap(gradient(function), (0, None, 0)), (None, 0, None)))

    assert_same(transform, ROWS, MATRICES, SIZES)


def test_devices_that_share_the_matrices_sum_their_gradients():
    def transform(function):
        specs = {"in_specs": (P("data"), P(), P("data")), "out_specs": P("data")}
        return gradient(jax.shard_map(jax.vmap(function, (0, None, 0)), mesh=mesh.make((2,), ("data",)), **specs))

    assert_same(transform, ROWS, MATRICES[0], SIZES)


def test_a_tpu_gets_a_ragged_product():
    traced = jax.jit(_grouped.product).trace(ROWS[0], MATRICES[0], SIZES[0])
    assert "ragged_dot" in traced.lower(lowering_platforms=("tpu",)).as_text()
