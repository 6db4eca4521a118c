"""`on_mesh` splits a user's kernel by examples and heads where that is right, and warns elsewhere."""

import functools

import jax
import jax.numpy as jnp
import optax
import pytest
from helpers.own_models import TOKENS, assert_trains_as_one_device, method_of, on_one_device
from jax.experimental import pallas

from jfed import messages, models
from jfed._jax import bodies, kernels, operations

KEY = jax.random.key(0)


def plain(q):
    return jax.nn.softmax(q @ q.mT) @ q


def kernel_of(function=plain, reads=lambda i, j: (i, j, 0, 0), writes=lambda i, j: (i, j, 0, 0), **options):
    """A kernel with a program for each example and head of [examples, heads, tokens, size]."""

    def body(q, out, *scratch):
        out[...] = function(q[...])

    def call(q):
        read, written = (pallas.BlockSpec((None, 1, *q.shape[2:]), places) for places in (reads, writes))
        like, specs = jax.ShapeDtypeStruct(q.shape, q.dtype), {"in_specs": [read], "out_specs": written}
        return pallas.pallas_call(body, like, grid=q.shape[:2], interpret=True, **specs, **options)(q)

    return call


def with_derivative(kernel):
    attention = jax.custom_vjp(kernel)
    attention.defvjp(lambda q: (kernel(q), q), lambda q, dy: jax.vjp(plain, q)[1](dy))
    return attention


def model_with(attention):
    def apply(params, x):
        heads = jnp.einsum("btw,wnd->bntd", params["embed"][x], params["in"])
        return jnp.einsum("bntd,ndw->btw", attention(heads), params["out"]) @ params["embed"].T

    shapes = {"embed": (32, 5), "in": (5, 4, 8), "out": (4, 8, 5)}
    return models.from_pair(lambda key: {k: 0.5 * jax.random.normal(key, shape) for k, shape in shapes.items()}, apply)


def operands_of_kernels(method, state):
    eqns = bodies.equations(jax.make_jaxpr(method.round)(state, TOKENS, KEY).jaxpr)
    return {(eqn.primitive.name, eqn.invars[0].aval.shape) for eqn in eqns if eqn.primitive.name in kernels.NAMES}


def test_each_device_runs_a_pallas_kernel_on_its_examples_and_heads():
    model = model_with(with_derivative(kernel_of()))
    expected = on_one_device(model, TOKENS, optax.sgd(0.1), microbatches=2)  # first, since Pallas loads modules in it
    trained = assert_trains_as_one_device(model, TOKENS, {"data": 2, "tensor": 2}, optax.sgd(0.1), expected)
    assert operands_of_kernels(*trained) == {("pallas_call", (4, 2, 6, 8))}


NUMBERED = kernel_of(lambda q: q + pallas.program_id(0))


@pytest.mark.parametrize(
    ("kernel", "apart"),
    [
        (kernel_of(), [0, 1]),
        (NUMBERED, [None, 1]),
        (kernel_of(reads=lambda i, j: (i, j // 2, 0, 0)), [0, None]),
        (kernel_of(writes=lambda i, j: (0, j, 0, 0)), [None, 1]),
        (kernel_of(reads=lambda i, j: (i, i, 0, 0)), [None, None]),
        (kernel_of(scratch_shapes=[pallas.ANY((1,), jnp.float32)]), [None, None]),
        (lambda q: jax.vmap(NUMBERED)(q[:, None]), [0, None]),
    ],
)
def test_only_programs_that_work_for_themselves_are_apart(kernel, apart):
    eqns = bodies.equations(jax.make_jaxpr(kernel)(jnp.ones((4, 4, 6, 8))).jaxpr)
    (call,) = (eqn for eqn in eqns if eqn.primitive.name == kernels.PALLAS)
    assert operations.labels(operations.of(call))[0][:2] == apart


def test_a_kernel_that_cannot_be_split_warns():
    model = model_with(with_derivative(NUMBERED))
    expected = on_one_device(model, TOKENS, optax.sgd(0.1), microbatches=2)
    with pytest.warns(messages.SlowOrLarge, match="pallas_call along the axis 'data'"):
        assert_trains_as_one_device(model, TOKENS, {"data": 2}, optax.sgd(0.1), expected)


def by_cudnn(key_heads, q, **options):
    q = q.swapaxes(1, 2).astype(jnp.bfloat16)
    keys = q if key_heads == 4 else q.reshape(*q.shape[:2], key_heads, -1, 8).sum(3)
    return jax.nn.dot_product_attention(q, keys, keys, implementation="cudnn", **options).swapaxes(1, 2).astype("f")


@pytest.mark.parametrize("key_heads", [4, 2])
@pytest.mark.parametrize(
    "options", [{"is_causal": True}, {"query_seq_lengths": jnp.full(8, 5)}, {"mask": jnp.ones((8, 1, 6, 6), bool)}]
)
def test_each_device_calls_cudnn_for_its_examples_and_heads(key_heads, options, pretended_cudnn):
    model = model_with(functools.partial(by_cudnn, key_heads, **options))
    method = method_of(model, TOKENS, {"data": 2, "tensor": 2})
    found = operands_of_kernels(method, method.init(model.init(KEY)))
    assert found == {(kernels.CUDNN_FORWARD, (4, 6, 2, 8)), (kernels.CUDNN_BACKWARD, (4, 6, 2, 8))}
