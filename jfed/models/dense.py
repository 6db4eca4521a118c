"""A dense layer's product whose kernel gradient is cheap for small batches.

The gradient of a K x N kernel for a batch of B rows is a product of K x B by B x N. With ten rows that is few
multiplications for each number written to memory. As a sum of B outer products it is elementwise, and XLA:CPU fuses it
into the update that uses it, which reads and writes the kernel anyway (benchmarks/dense.py). On other devices, where
it was not measured, it stays a product.

Two bilinear maps, whose gradients are again these (' transposes):

    product  y = P(x, k)      for dy: P(dy, k') and O(x, dy)
    outer    dk = O(x, dy)    for g:  P(dy, g') and P(x, g)

Notation: B rows, kernels of K x N; an axis before them is clients.
"""

from collections.abc import Callable

import jax
import jax.export
import jax.numpy as jnp
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from jfed._host._xla_cpu import APPLIED, computed_once, placed_alike
from jfed._jax import operations
from jfed._jax.axes import by_letters

FEW = 16  # rows; with more, registers cannot hold one number per row and the product is faster


def linear(x: jax.Array, kernel: jax.Array) -> jax.Array:
    """Computes `x @ kernel` with a kernel gradient that is cheap for small batches.

    Values and derivatives of every order and mode equal those of `x @ kernel` up to rounding, except under
    `jax.experimental.jet`. Checkpoint policies that save dots do not recognise it. With more than 16 rows, with more
    axes, or in half precision, it is `x @ kernel`. `from_nnx` makes dense layers use it.

    `x` [B, K] and `kernel` [K, N] give [B, N]; `x` [..., K] gives [..., N].

    >>> print(linear(jnp.ones((2, 3)), jnp.ones((3, 1))))
    [[3.]
     [3.]]
    """
    # In half precision a sum of outer products stagnates: small terms vanish, which a product avoids.
    single_or_double = jnp.result_type(x) == jnp.result_type(kernel) and jnp.result_type(x) in (
        jnp.float32,
        jnp.float64,
    )
    fits = x.ndim == kernel.ndim == 2 and x.shape[1] == kernel.shape[0]
    fits = fits and not jax.export.is_symbolic_dim(x.shape[0]) and 0 < x.shape[0] <= FEW
    if single_or_double and fits and placed_alike(x, kernel) and jax.config.jax_default_matmul_precision is None:
        return _product.bind(x, kernel)
    return x @ kernel


def _outer_product(x: jax.Array, dy: jax.Array) -> jax.Array:
    return jnp.einsum("...bk,...bn->...kn", x, dy)


def _outer_sum(x: jax.Array, dy: jax.Array) -> jax.Array:
    if not APPLIED:
        return _outer_product(x, dy)
    x, dy = computed_once(x), computed_once(dy)
    return sum(x[..., b, :, None] * dy[..., b, None, :] for b in range(x.shape[-2]))


def _bilinear(name: str, letters: str, shape: Callable, plain: Callable, on_cpu: Callable) -> Primitive:
    primitive = Primitive(name)
    primitive.def_impl(plain)
    row = operations.Row(operations.Kind.MATRIX_PRODUCT, by_letters(letters), plain, on_accelerators=plain)
    operations.declare(primitive, row)
    primitive.def_abstract_eval(
        lambda a, b: a.update(shape=(*a.shape[:-2], *shape(a.shape, b.shape)), weak_type=a.weak_type and b.weak_type)
    )
    mlir.register_lowering(primitive, mlir.lower_fun(plain, multiple_results=False))
    mlir.register_lowering(primitive, mlir.lower_fun(on_cpu, multiple_results=False), platform="cpu")

    def batch(args: tuple, axes: tuple) -> tuple[jax.Array, int]:
        a, b = (x if axis is None else jnp.moveaxis(x, axis, 0) for x, axis in zip(args, axes, strict=True))
        # If clients share an argument, one product serves all, and the argument is not copied for each. A second axis
        # before the matrix comes from a sweep, where sums of outer products were slower than products.
        return (primitive.bind(a, b) if a.ndim == b.ndim == 3 else plain(a, b)), 0

    batching.primitive_batchers[primitive] = batch
    return primitive


_product = _bilinear("linear", "bi io bo", lambda x, k: (x[-2], k[-1]), jnp.matmul, jnp.matmul)
_outer = _bilinear("outer", "bi bo io", lambda x, dy: (x[-1], dy[-1]), _outer_product, _outer_sum)
PRIMITIVES = (_product, _outer)
ad.defbilinear(
    _product,
    lambda dy, x, kernel: _product.bind(dy, jnp.swapaxes(kernel, -1, -2)),
    lambda dy, x, kernel: _outer.bind(x, dy),
)
ad.defbilinear(
    _outer,
    lambda dk, x, dy: _product.bind(dy, jnp.swapaxes(dk, -1, -2)),
    lambda dk, x, dy: _product.bind(x, dk),
)
