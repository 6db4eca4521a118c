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
from helpers import fused_kernels, own_models, tiny_models
from helpers.cases import cases
from helpers.mesh_axes import assert_close

from jfed import analysis, mesh, messages, models, parallel
from jfed._base import _tracing
from jfed._host import _hardware
from jfed._jax import bodies, programs
from jfed.models import layers
from jfed.models._attention import blocks, of_jax
from jfed.models.published import _attention
from jfed.parallel.layers.attention import all_to_all_attention, causal_attention, ring_attention
from jfed.privacy import _clipping

pytestmark = pytest.mark.usefixtures("pretended_gpu")
KEY, DRAW = jax.random.key(0), np.random.default_rng(0)
Q, K, V = (DRAW.normal(size=(2, 7, heads, 8)).astype("float32") for heads in (4, 2, 2))


@pytest.fixture
def small_blocks(monkeypatch):
    monkeypatch.setattr(blocks, "_QUERIES", 3)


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
    "linen": lambda: models.from_linen(nn.MultiHeadAttention(2, attention_fn=nnx.dot_product_attention), Q[0]),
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


EVEN = [x[:, :6] for x in (Q, K, V)]  # JAX gives cuDNN no odd lengths
HALVES = [x.astype(jnp.bfloat16) for x in EVEN]
causal = functools.partial(of_jax.dot_product_attention, is_causal=True)


def absent(*operands, **options):
    raise NotImplementedError("no kernel for this GPU")


def changed(kernel, place, factor):
    return lambda *x, **options: [factor * y if i == place else y for i, y in enumerate(kernel(*x, **options))]


WRONG = {
    "window": {"forward": lambda *x, **options: fused_kernels.forward(*x, **options | {"sliding_window_length": 2})},
    "gradient": {"backward": changed(fused_kernels.backward, 1, 0)},
    "nan": {"forward": changed(fused_kernels.forward, 0, math.nan)},
    "absent": {"forward": absent},
}


@pytest.mark.parametrize("name", WRONG)
def test_the_probe_rejects_a_wrong_kernel(name, with_kernel, small_blocks, capsys):
    with_kernel(**WRONG[name])
    assert "jfed_attention" not in primitives(causal, *HALVES)
    (note,) = capsys.readouterr().err.splitlines()
    assert ("is not available: no kernel" if name == "absent" else "is off by") in note


DECLINED = {
    "takes 16 bits, not float32": lambda *qkv: causal(*map(jnp.float32, qkv)),
    "a bias": functools.partial(causal, bias=np.ones((6, 6), "float32")),
    "an entry for each query and key": functools.partial(causal, mask=np.ones((2, 1, 1, 6), bool)),
    "a window over later tokens": functools.partial(of_jax.dot_product_attention, local_window_size=(2, 1)),
    "as many keys as queries": lambda q, k, v: causal(q[:, :5], k, v),
}


@pytest.mark.parametrize("reason", DECLINED)
def test_blocks_on_a_gpu_are_noted_once_with_their_reason(reason, with_kernel, request, capsys, monkeypatch):
    assert not {"scan", "jfed_attention"} & primitives(DECLINED[reason], *HALVES)
    request.getfixturevalue("small_blocks")
    with monkeypatch.context() as on_tpu:
        on_tpu.setattr(jax, "default_backend", lambda: "tpu")
        assert "scan" in primitives(DECLINED[reason], *HALVES) and not capsys.readouterr().err
    assert all("scan" in primitives(DECLINED[reason], *HALVES) for _ in range(2))
    (note,) = capsys.readouterr().err.splitlines()
    assert reason in note


def test_queries_that_are_split_over_an_explicit_axis_are_noted(with_kernel, small_blocks, capsys):
    with jax.set_mesh(jax.make_mesh((2,), ("x",), axis_types=(jax.sharding.AxisType.Explicit,))):
        q = jax.device_put(HALVES[0], jax.P(None, "x"))
        assert "jfed_attention" not in primitives(causal, q, *HALVES[1:])
    assert "only by examples and heads" in capsys.readouterr().err


@pytest.mark.parametrize(("attention", "is_fused"), [(ring_attention, False), (all_to_all_attention, True)])
def test_a_ring_is_noted_and_its_alternative_takes_the_kernel(attention, is_fused, with_kernel, small_blocks, capsys):
    on_devices = jax.vmap(lambda q: attention(q, q, q, "sequence"), axis_name="sequence")
    assert ("jfed_attention" in primitives(on_devices, HALVES[0][:, None])) == is_fused
    assert ("12 tokens" in capsys.readouterr().err) != is_fused


def test_a_dry_run_takes_blocks_without_a_probe_or_a_note(with_kernel, small_blocks, capsys):
    with_kernel(forward=absent)  # which a probe would note
    ring = jax.vmap(lambda q: ring_attention(q, q, q, "sequence"), axis_name="sequence")
    with _tracing.changed(absent=_hardware.KNOWN["a100"]):
        assert all("scan" in primitives(causal, *operands) for operands in (HALVES, EVEN))
        primitives(ring, HALVES[0][:, None])
    assert not capsys.readouterr().err


def test_dp_sgd_notes_that_it_has_no_kernel(with_kernel, monkeypatch, capsys):
    monkeypatch.setattr(_clipping, "_note_once", functools.cache(messages.note))

    def one(x, place):
        return jax.grad(lambda scale: causal(scale * x, x, x).astype("float32").sum())(jnp.bfloat16(1)), ()

    def clipped(examples):
        return _clipping.clipped_sum(one, examples, jnp.ones(2, bool), 1.0, batch_size=2)

    assert "jfed_attention" not in primitives(clipped, HALVES[0])
    (note,) = capsys.readouterr().err.splitlines()
    assert "DP-SGD uses plain JAX in place of cuDNN's kernel" in note


MASKS = DRAW.random((2, 4, 6, 6)) > 0.7  # in which some queries see no key
LENGTHS = {"query_seq_lengths": np.int32([6, 5]), "key_value_seq_lengths": np.int32([9, 2])}
FUSED = {
    "all keys": {"scale": 0.7},
    "causal": {"is_causal": True},
    "window": {"is_causal": True, "local_window_size": (2, 0)},
    "padding": {"key_value_seq_lengths": np.int32([3, 0])},
    "padded window": {"is_causal": True, "local_window_size": 1, **LENGTHS},
    "padded queries": {"is_causal": True, "query_seq_lengths": np.int32([0, 5])},
    "mask": {"mask": MASKS},
    "shared mask": {"mask": MASKS[0, 0], "is_causal": True},
    "mask and all else": {"mask": MASKS[:1, :1], "local_window_size": (3, 0), **LENGTHS},
}


def of_two_clients(home, options, dtype):
    """The output and gradients under `vmap`."""

    def one(*qkv):
        output, pull = jax.vjp(lambda *x: home.dot_product_attention(*x, **options), *(x.astype(dtype) for x in qkv))
        return [x.astype("float32") for x in (output, *pull(jnp.cos(output)))]

    return lambda q, k, v: jax.vmap(one, (0, None, None))(jnp.stack([q, -q]), k, v)


@pytest.mark.parametrize(
    "name", cases("padded window", "mask", further=sorted(FUSED.keys() - {"padded window", "mask"}))
)
def test_one_forward_and_one_backward_kernel_compute_what_jax_does(name, with_kernel):
    fused, plain = of_two_clients(of_jax, FUSED[name], "float16"), of_two_clients(jax.nn, FUSED[name], "float32")
    assert fused_kernels.counted(fused, *EVEN) == (1, 1)
    assert_close(jax.jit(fused)(*EVEN), jax.jit(plain)(*EVEN), 0.01)


@pytest.mark.slow
def test_the_backward_kernel_may_follow_a_plain_forward_pass(with_kernel):
    halves = [x.astype("float16") for x in EVEN]
    program = jax.make_jaxpr(lambda *qkv: jax.vjp(causal, *qkv))(*halves)
    structure = jax.tree.structure(jax.eval_shape(lambda *qkv: jax.vjp(causal, *qkv), *halves))
    output, pull = jax.tree.unflatten(structure, programs.run(program, *halves))  # outside a compiled program
    expected = jax.vjp(functools.partial(jax.nn.dot_product_attention, is_causal=True), *EVEN)[1](jnp.float32(output))
    assert fused_kernels.counted(pull, output) == (0, 1)
    assert_close(list(map(jnp.float32, jax.jit(pull)(output))), list(expected), 0.02)


class WithLinen(nn.Module):
    @nn.compact
    def __call__(self, x):
        attention = nn.MultiHeadAttention(2, attention_fn=nnx.dot_product_attention)
        return attention(nn.Embed(32, 16)(x), mask=nn.make_causal_mask(x)) @ jnp.ones((16, 32))


class WithNnx(nnx.Module):
    def __init__(self, rngs):
        self.embed = nnx.Embed(32, 16, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(2, 16, decode=False, rngs=rngs)

    def __call__(self, x):
        return self.embed.attend(self.attention(self.embed(x), mask=nnx.make_causal_mask(x)))


def transformer():
    return models.transformer(32, width=16, layers=1, heads=2, context=6)


IN_16_BITS = {
    "transformer": lambda: models.mixed_precision(transformer(), "bfloat16"),
    "float16": lambda: models.mixed_precision(transformer(), "float16"),
    "linen": lambda: models.mixed_precision(models.from_linen(WithLinen(), own_models.TOKENS["x"]), "bfloat16"),
    "nnx": lambda: models.mixed_precision(models.from_nnx(WithNnx), "bfloat16"),
    "llama": lambda: tiny_models.load("llama", dtype="bfloat16")[0],
}


@pytest.mark.parametrize("name", cases("llama", further=["transformer", "float16", "linen", "nnx"]))
def test_the_gradient_of_a_model_runs_each_kernel_once_in_a_layer(name, with_kernel, small_blocks, capsys):
    model, layers = IN_16_BITS[name](), 2 if name == "llama" else 1
    gradient = jax.value_and_grad(lambda params: models.cross_entropy(model)(params, own_models.TOKENS, KEY).sum())
    assert fused_kernels.counted(gradient, jax.eval_shape(model.init, KEY)) == (layers, layers)
    assert "cuDNN" not in capsys.readouterr().err


@pytest.mark.slow
def test_small_gradients_survive_mixed_precision_in_float16(with_kernel):
    def gradient(model):
        x = EVEN[0][0].swapaxes(0, 1)
        return jax.jit(jax.grad(lambda weights: 1e-9 * jnp.sin(model.apply(weights, x)).sum()))(jnp.eye(8))

    found, expected = gradient(MODELS["float16"]()), gradient(MODELS["pair"]())
    assert jnp.linalg.norm(1e9 * (found - expected)) < 0.03 * jnp.linalg.norm(1e9 * expected)


TRANSFORMS = {
    "gradient": lambda f: jax.grad(f, (0, 1, 2)),
    "vmap": lambda f: lambda q, k, v: jax.vmap(jax.grad(f, 1), (1, None, None))(jnp.stack([q, -q], 1), k, v),
    "forward": lambda f: lambda *qkv: jax.jvp(f, qkv, qkv),
    "second order": lambda f: jax.grad(lambda *qkv: jnp.square(jax.grad(f)(*qkv)).sum(), 1),
    "hessian times vector": lambda f: lambda *qkv: jax.jvp(jax.grad(jax.checkpoint(f)), qkv, qkv),
}


@pytest.mark.parametrize("hidden", cases("causal", further=["padded window", "mask"]))
@pytest.mark.parametrize("name", cases("vmap", "second order", further=["gradient", "forward", "hessian times vector"]))
def test_fused_attention_has_all_derivatives(name, hidden, with_kernel):
    def transformed(attention, dtype):
        total = TRANSFORMS[name](lambda *x: jnp.sin(attention(*(y.astype(dtype) for y in x), **FUSED[hidden])).sum())
        return jax.jit(total)(*EVEN)

    found = transformed(of_jax.dot_product_attention, "float16")
    assert_close(found, transformed(jax.nn.dot_product_attention, "float32"), 0.02)


@pytest.mark.parametrize(("name", "reason"), [("forward", "forward mode"), ("second order", "higher order")])
def test_derivatives_that_the_kernel_lacks_are_noted(name, reason, with_kernel, capsys):
    fused_kernels.counted(TRANSFORMS[name](lambda *qkv: causal(*qkv).astype("float32").sum()), *HALVES)
    assert reason in capsys.readouterr().err


def test_a_gradient_for_a_gpu_calls_cudnn_with_grouped_keys_and_has_no_loop(with_kernel):
    gradient = jax.jit(jax.vmap(jax.value_and_grad(lambda *qkv: causal(*qkv).astype("float32").sum())))
    operands = [x[None] for x in HALVES]
    assert "cudnn$" not in jax.export.export(gradient, platforms=["cuda"])(*operands).mlir_module()
    text = gradient.trace(*operands).lower(lowering_platforms=("cuda",)).as_text()
    calls = [line for line in text.splitlines() if "cudnn$" in line]
    assert len(calls) == 2 and "stablehlo.while" not in text
    assert all("CAUSAL" in call and "(tensor<2x6x4x8xbf16>, tensor<2x6x2x8xbf16>," in call for call in calls)


@pytest.mark.parametrize(
    ("name", "is_fused"),
    [("llama", True), ("vit", True), ("gemma2", False), ("mistral", True), ("gemma3", False), ("bert", False)],
)
def test_pretrained_models_declare_only_standard_attention(name, is_fused, with_kernel):
    architecture = tiny_models.load(name)[0].architecture
    shapes = [(2, 6, heads, 8) for heads in (architecture.heads, *[architecture.key_heads] * 2)]
    qkv = [np.random.default_rng(i).normal(size=shape).astype("float16") for i, shape in enumerate(shapes)]
    given = _attention.Tokens(None, jnp.ones((2, 6), bool), jnp.tile(jnp.arange(6), (2, 1)))

    def attention(*qkv):
        return _attention.attend(architecture, 0, *qkv, given, None)[0]

    assert ("jfed_attention" in primitives(attention, *qkv)) == is_fused
    assert_close(jax.jit(attention)(*qkv), jax.jit(attention)(*map(np.float32, qkv)), 0.01)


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


ON_MESHES = [(name, where) for name in ("linen", "transformer", "nnx", "llama") for where in own_models.MESHES]


@pytest.mark.parametrize(("name", "where"), cases(ON_MESHES[1], further=ON_MESHES[:1] + ON_MESHES[2:]))
def test_a_step_on_any_mesh_runs_each_kernel_once_in_a_layer(name, where, with_kernel):
    model = models.mixed_precision(tiny_models.load(name)[0], "bfloat16") if name == "llama" else IN_16_BITS[name]()
    layers, (sizes, options) = 2 if name == "llama" else 1, own_models.MESHES[where]
    sizes = {axis: min(size, 2) for axis, size in sizes.items()}
    method = own_models.method_of(model, own_models.TOKENS, sizes, recompute=False, **options)
    state = jax.eval_shape(lambda: method.init(model.init(KEY)))
    assert fused_kernels.counted(method.round, state, own_models.TOKENS, KEY) == (layers, layers)


@pytest.mark.parametrize("where", cases("tensor", further=sorted(own_models.MESHES.keys() - {"tensor"})))
def test_a_layered_transformer_has_one_forward_kernel_for_each_backward_one(where, with_kernel):
    sizes, options = own_models.MESHES[where]
    devices = mesh.make(tuple(sizes.values()), tuple(sizes))
    model = parallel.transformer(32, width=32, layers=4, heads=4, context=6, compute_dtype=jnp.bfloat16)
    method = parallel.on_mesh(model, optax.sgd(0.1), mesh=devices, microbatches=2, recompute=False, **options)
    state = jax.eval_shape(lambda: method.init(model.init(KEY)))
    forward, backward = fused_kernels.counted(method.round, state, own_models.TOKENS, KEY)
    assert forward == backward > 0  # blocks may share a loop, and a pipeline's program repeats its stage


@pytest.mark.slow
@pytest.mark.parametrize("where", own_models.MESHES)
def test_blocks_train_on_any_mesh_as_on_one_device(where, request):
    model = models.transformer(32, width=16, layers=2, heads=4, context=6)
    (sizes, options), sgd = own_models.MESHES[where], optax.sgd(0.1)
    expected = own_models.on_one_device(model, own_models.TOKENS, sgd, microbatches=2)
    request.getfixturevalue("small_blocks")
    own_models.assert_trains_as_one_device(model, own_models.TOKENS, sizes, sgd, expected, **options)
