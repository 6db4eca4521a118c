"""Attention in blocks and by cuDNN equals attention at once, in memory that is linear in the length."""

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from helpers import own_models, tiny_models
from helpers.cases import cases
from helpers.mesh_axes import assert_close

from jfed import analysis, mesh, models
from jfed._jax import bodies
from jfed.models import layers
from jfed.models._attention import blocks, cudnn, of_jax
from jfed.models.published import _attention
from jfed.parallel.layers.attention import causal_attention

pytestmark = pytest.mark.usefixtures("pretended_gpu")
KEY, DRAW = jax.random.key(0), np.random.default_rng(0)
Q, K, V = (DRAW.normal(size=(2, 7, heads, 8)).astype("float32") for heads in (4, 2, 2))


@pytest.fixture
def small_blocks(monkeypatch):
    monkeypatch.setattr(blocks, "_QUERIES", 3)


def plain_kernel(q, k, v, *, standard):
    return jax.nn.dot_product_attention(*map(jnp.float32, (q, k, v)), scale=standard.scale, is_causal=standard.causal)


@pytest.fixture
def with_kernel(monkeypatch):
    """Returns a function that gives the probe another kernel; at first it has a right one."""

    def install(kernel):
        monkeypatch.setattr(cudnn, "_kernel", lambda q, *kv, **options: kernel(q, *kv, **options).astype(q.dtype))
        monkeypatch.setattr(cudnn, "_agrees", functools.cache(cudnn._agrees.__wrapped__))

    monkeypatch.setattr(cudnn, "_SHORTEST", 4)
    install(plain_kernel)
    return install


def with_gradient(function, *operands):
    return jax.jit(jax.value_and_grad(lambda x: jnp.sin(function(*x).astype("float32")).sum()))(operands)


def primitives(function, *operands):
    return bodies.primitives(jax.make_jaxpr(lambda *x: function(*x))(*operands).jaxpr)


OPTIONS = {
    "causal": {"is_causal": True, "scale": 0.7, "mask": DRAW.random((2, 1, 1, 7)) > 0.3},
    "window": {"local_window_size": (2, 1), "query_seq_lengths": np.int32([7, 4])},
    "rows without keys": {"mask": DRAW.random((2, 4, 7, 7)) > 0.8},
    "lengths": {"query_seq_lengths": np.int32([0, 5]), "key_value_seq_lengths": np.int32([3, 0])},
}


@pytest.mark.parametrize("name", cases("causal", "window", further=["rows without keys", "lengths"]))
def test_blocks_keep_the_options_of_jax(name, small_blocks):
    own, right = (functools.partial(home.dot_product_attention, **OPTIONS[name]) for home in (of_jax, jax.nn))
    operands = Q, K, V, np.random.default_rng(1).normal(size=(4, 7, 7)).astype("float32")
    assert "scan" in primitives(own, *operands) - primitives(right, *operands)
    assert_close(with_gradient(own, *operands), with_gradient(right, *operands))


def self_attention(weights, x, key=None):
    return jax.nn.dot_product_attention(*[(x @ weights)[:, :, None]] * 3)[:, :, 0]


def in_layers(weights, x):
    return causal_attention(*[(x @ weights)[:, :, None]] * 3)[:, :, 0]


MODELS = {
    "pair": lambda: models.from_pair(lambda key: jnp.eye(8), jax.jit(self_attention)),
    "functions": lambda: models.Model(lambda key: jnp.eye(8), self_attention),
    "layered": lambda: models.from_pair(lambda key: jnp.eye(8), in_layers),
    "nnx": lambda: models.from_nnx(lambda rngs: nnx.MultiHeadAttention(2, 8, decode=False, rngs=rngs)),
    "linen": lambda: models.from_linen(nn.MultiHeadAttention(2, attention_fn=jax.nn.dot_product_attention), Q[0]),
    "float16": lambda: models.mixed_precision(MODELS["pair"](), "float16"),
}


@pytest.mark.parametrize("name", MODELS)
def test_the_largest_array_of_a_gradient_is_linear_in_the_length(name):
    model = MODELS[name]()

    def largest(length):
        batch = {"x": np.zeros((2, length, 8), "float32"), "y": np.zeros((2, length), int)}
        gradient = jax.grad(lambda params: models.cross_entropy(model)(params, batch, KEY).sum())
        program = jax.make_jaxpr(gradient)(jax.eval_shape(model.init, KEY))
        return max(math.prod(v.aval.shape) for eqn in bodies.equations(program.jaxpr) for v in eqn.outvars)

    assert largest(4096) == 2 * largest(2048)


def test_a_block_drops_what_dropout_of_all_weights_drops():
    positions, weights = jnp.array([2, 3, 6]), Q.swapaxes(1, 2)
    found = blocks.dropout(KEY, 0.3, weights[:, :, positions], positions, 7)
    np.testing.assert_allclose(found, layers.dropout(KEY, 0.3, weights)[:, :, positions], rtol=1e-6)


@pytest.mark.parametrize("spec", [jax.P("x"), jax.P(None, "x"), jax.P(None, None, "x")])
def test_queries_may_be_split_over_an_explicit_axis(spec, small_blocks):
    q = np.concatenate([K, V], 1)
    attention = functools.partial(of_jax.dot_product_attention, is_causal=True)
    with jax.set_mesh(jax.make_mesh((2,), ("x",), axis_types=(jax.sharding.AxisType.Explicit,))):
        keys = jax.device_put(q, jax.P() if spec == jax.P(None, "x") else spec)
        found = jax.jit(attention)(jax.device_put(q, spec), keys, keys)
    assert_close(found, jax.nn.dot_product_attention(q, q, q, is_causal=True))


HALVES = [x.astype(jnp.bfloat16) for x in (Q, K, V)]
causal = functools.partial(of_jax.dot_product_attention, is_causal=True)
WRONG = {
    "mask": lambda *qkv, standard: plain_kernel(*qkv, standard=standard._replace(causal=False)),
    "gradient": lambda q, k, v, standard: plain_kernel(q, jax.lax.stop_gradient(k), v, standard=standard),
    "nan": lambda *qkv, standard: plain_kernel(*qkv, standard=standard) * jnp.nan,
    "absent": cudnn._kernel,
}


@pytest.mark.parametrize("name", WRONG)
def test_the_probe_rejects_a_wrong_kernel(name, with_kernel, capsys):
    with_kernel(WRONG[name])
    assert "jfed_attention" not in primitives(causal, *HALVES)
    assert ("is not available" if name == "absent" else "is off by") in capsys.readouterr().err


def test_the_kernel_takes_only_standard_attention_in_16_bits(with_kernel):
    def is_fused(function, *operands):
        return "jfed_attention" in primitives(function, *operands)

    assert is_fused(causal, *HALVES) and not is_fused(causal, Q, K, V)
    assert not any(is_fused(functools.partial(causal, **options), *HALVES) for options in OPTIONS.values())
    assert not is_fused(causal, HALVES[0][:, :5], *HALVES[1:])
    varying = jax.shard_map(causal, mesh=mesh.make((2,), ("x",)), in_specs=jax.P("x"), out_specs=jax.P("x"))
    assert not is_fused(varying, *HALVES)
    rounded = (models.mixed_precision(MODELS["pair"](), dtype) for dtype in ("bfloat16", "float16"))
    assert [is_fused(model.apply, jnp.eye(8), Q[0]) for model in rounded] == [True, False]


TRANSFORMS = {
    "gradient": lambda f: jax.grad(f, (0, 1, 2)),
    "vmap": lambda f: lambda q, k, v: jax.vmap(jax.grad(f, 1), (1, None, None))(jnp.stack([q, -q], 1), k, v),
    "forward": lambda f: lambda *qkv: jax.jvp(f, qkv, qkv),
    "second order": lambda f: jax.grad(lambda *qkv: jnp.square(jax.grad(f)(*qkv)).sum(), 1),
    "hessian times vector": lambda f: lambda *qkv: jax.jvp(jax.grad(jax.checkpoint(f)), qkv, qkv),
}


@pytest.mark.parametrize("name", cases("vmap", "second order", further=["gradient", "forward", "hessian times vector"]))
def test_fused_attention_has_all_derivatives(name, with_kernel):
    def transformed(attention, dtype):
        total = TRANSFORMS[name](lambda *x: jnp.sin(attention(*(y.astype(dtype) for y in x), is_causal=True)).sum())
        return jax.jit(total)(Q, K, V)

    found = transformed(of_jax.dot_product_attention, "float16")
    assert_close(found, transformed(jax.nn.dot_product_attention, "float32"), 0.02)


def test_a_gradient_for_a_gpu_calls_cudnn_and_has_no_loop(with_kernel, pretended_cudnn, monkeypatch):
    gradient = jax.jit(jax.vmap(jax.value_and_grad(lambda *qkv: causal(*qkv).astype("float32").sum())))
    operands = [x[None, :, :6] for x in HALVES]
    traced = gradient.trace(*operands)
    monkeypatch.setattr(cudnn, "_kernel", WRONG["absent"])
    assert "cudnn$" not in jax.export.export(gradient, platforms=["cuda"])(*operands).mlir_module()
    text = traced.lower(lowering_platforms=("cuda",)).as_text()
    assert "__cudnn$fmhaSoftmaxBackward" in text and "CAUSAL" in text and "stablehlo.while" not in text


@pytest.mark.parametrize(
    ("name", "is_fused"), [("llama", True), ("vit", True), ("gemma2", False), ("mistral", False), ("bert", False)]
)
def test_pretrained_models_declare_only_standard_attention(name, is_fused, with_kernel):
    architecture = tiny_models.load(name)[0].architecture
    shapes = [(2, 7, heads, architecture.head_size) for heads in (architecture.heads, *[architecture.key_heads] * 2)]
    qkv = [np.random.default_rng(i).normal(size=shape).astype("float16") for i, shape in enumerate(shapes)]
    given = _attention.Tokens(None, jnp.ones((2, 7), bool), jnp.tile(jnp.arange(7), (2, 1)))

    def attention(*qkv):
        return _attention.attend(architecture, 0, *qkv, given, None)[0]

    assert ("jfed_attention" in primitives(attention, *qkv)) == is_fused
    assert_close(jax.jit(attention)(*qkv), jax.jit(attention)(*map(np.float32, qkv)), 0.01)


def transformer():
    return models.transformer(32, width=16, layers=1, heads=2, context=6)


def traced_step(model, **sizes):
    method = own_models.method_of(model, own_models.TOKENS, sizes)
    arguments = jax.eval_shape(lambda: method.init(model.init(KEY))), own_models.TOKENS, KEY
    sent = analysis.count.traced(method.round, *arguments).sent.max()
    return bodies.equations(jax.make_jaxpr(method.round)(*arguments).jaxpr), sent


def test_a_mesh_sends_no_more_for_blocks(request):
    at_once, sent = traced_step(transformer(), data=2, tensor=2)
    request.getfixturevalue("small_blocks")
    in_blocks, sent_for_blocks = traced_step(transformer(), data=2, tensor=2)
    assert len(in_blocks) > len(at_once) and sent_for_blocks == sent


def test_a_mesh_splits_the_kernel_by_examples_and_heads(with_kernel):
    eqns, _ = traced_step(models.mixed_precision(transformer(), "bfloat16"), data=2, tensor=2)
    fused = {(eqn.primitive.name, eqn.invars[0].aval.shape) for eqn in eqns if "attention" in eqn.primitive.name}
    assert fused == {("jfed_attention", (4, 6, 1, 8)), ("jfed_attention_gradient", (4, 6, 1, 8))}


@pytest.mark.slow
@pytest.mark.parametrize("where", own_models.MESHES)
def test_blocks_train_on_any_mesh_as_on_one_device(where, request):
    model = models.transformer(32, width=16, layers=2, heads=4, context=6)
    (sizes, options), sgd = own_models.MESHES[where], optax.sgd(0.1)
    expected = own_models.on_one_device(model, own_models.TOKENS, sgd, microbatches=2)
    request.getfixturevalue("small_blocks")
    own_models.assert_trains_as_one_device(model, own_models.TOKENS, sizes, sgd, expected, **options)
