"""Forward mode is right or refused where a backward pass is written by hand, and where JAX cuts a tangent."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from jax import P, lax

from jfed import local, mesh
from jfed.parallel.layers import attention, tensor

X, W = np.random.default_rng(0).normal(size=(2, 4, 4)).astype("f")


def attended(function, x, w):
    return function(*(a.reshape(1, -1, 2, 2) for a in (x, x * w, w))).reshape(x.shape)


ROWS, COLUMNS = P("i"), P(None, "i")
LAYERS = {  # the layer, the specs of its arguments and its result, and the same on one device
    "product": (tensor.product, (ROWS, P()), ROWS, jnp.matmul),
    "gather_matmul": (lambda x, w: tensor.gather_matmul(x, w, "i"), (ROWS, COLUMNS), COLUMNS, jnp.matmul),
    "matmul_scatter": (lambda x, w: tensor.matmul_scatter(x, w, "i"), (COLUMNS, ROWS), ROWS, jnp.matmul),
    "ring attention": (
        lambda x, w: attended(lambda *qkv: attention.ring_attention(*qkv, "i"), x, w),
        (ROWS, ROWS),
        ROWS,
        lambda x, w: attended(lambda *qkv: jax.nn.dot_product_attention(*qkv, is_causal=True), x, w),
    ),
}


@pytest.mark.parametrize("check_vma", cases(True, further=[False]))
@pytest.mark.parametrize("name", cases("product", further=list(LAYERS)[1:]))
def test_both_modes_of_a_layer_are_those_of_one_device(name, check_vma):
    layer, in_specs, out_specs, plain = LAYERS[name]
    specs = {"in_specs": in_specs, "out_specs": out_specs, "check_vma": check_vma}
    mapped = jax.jit(jax.shard_map(layer, mesh=mesh.make((2,), ("i",)), **specs))

    def derivatives(function):
        def total(shift):
            return jnp.sin(function(X + shift[0] * W, W + shift[1] * X)).sum()

        return jax.jit(lambda x: (jax.grad(total)(x), jax.jacfwd(total)(x), jax.hessian(total)(x)))(jnp.zeros(2))

    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, 1e-3, 1e-4), derivatives(mapped), derivatives(plain))


def test_a_layer_keeps_the_axis_of_a_vmap_within_a_derivative():
    each = jax.jit(lambda x, w: tensor.gather_matmul(x, w, "i").sum())
    total = jax.jit(lambda x: jax.vmap(each, axis_name="i")(x, np.stack(np.split(W, 2, 1))).sum())
    x = X.reshape(2, 2, 4)
    np.testing.assert_allclose(jax.grad(total)(x), np.broadcast_to(W.sum(1), x.shape), rtol=1e-5)
    np.testing.assert_allclose(jax.jvp(total, (x,), (x,))[1], (X @ W).sum(), rtol=1e-5)


def test_a_tangent_that_stop_gradient_takes_from_a_closure_is_not_dropped():
    def trained(target):
        work = local.sgd(lambda w, x, key: x * (w - lax.stop_gradient(target)) ** 2, optax.sgd(0.1), batch_size=2)
        return local.train(work, jnp.zeros(()), jnp.ones(2), jax.random.key(0))

    with pytest.raises(ValueError, match=r"jax\.jvp\(jax\.jit\(f\)"):
        jax.jvp(trained, (1.0,), (1.0,))
    np.testing.assert_allclose(jax.jvp(jax.jit(trained), (1.0,), (1.0,)), (0.2, 0.2), rtol=1e-6)
