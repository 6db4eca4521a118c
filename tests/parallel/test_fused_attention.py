"""On any mesh, each device runs cuDNN's kernels once on its own examples and heads, with the results of one device."""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import fused_kernels, tiny_models
from helpers.cases import cases
from helpers.mesh_axes import assert_close
from helpers.own_models import TOKENS, method_of
from jax import P
from jax.sharding import AxisType, NamedSharding

from jfed import mesh, models, parallel
from jfed.models._attention import of_jax

KEY, DRAW = jax.random.key(0), np.random.default_rng(0)
QKV = [DRAW.normal(size=(4, 6, heads, 8)).astype("float32") for heads in (4, 2, 2)]
HIDDEN = {
    "causal": {"is_causal": True},
    "mask": {"mask": DRAW.random((4, 1, 6, 6)) > 0.5},
    "shared mask": {"mask": DRAW.random((1, 4, 6, 6)) > 0.5},
    "padding": {"key_value_seq_lengths": np.int32([6, 2, 5, 3])},
}


@pytest.fixture
def kernels(with_kernel):
    """The kernels that are lowered, each with the shapes of its queries and keys."""
    lowered = []

    def recording(kernel, q, k, *others, **options):
        lowered.append((kernel.__name__, q.shape, k.shape))
        return kernel(q, k, *others, **options)

    with_kernel(
        **{x.__name__: functools.partial(recording, x) for x in (fused_kernels.forward, fused_kernels.backward)}
    )
    return lowered


def run(kernels, function, *operands):
    """The results of a function, and the kernels that it has on a device."""
    traced = jax.jit(function).trace(*operands)
    kernels.clear()  # those of the probe
    results = traced.lower().compile()(*operands)
    return results, sorted(kernels)


def once(queries, keys):
    return [("backward", queries, keys), ("forward", queries, keys)]


def with_gradients(home, dtype, options, *qkv):
    output, pull = jax.vjp(lambda *x: home.dot_product_attention(*x, **options), *(x.astype(dtype) for x in qkv))
    return [x.astype("float32") for x in (output, *pull(jnp.cos(output)))]


def fused(name):
    return functools.partial(with_gradients, of_jax, "float16", HIDDEN[name])


@functools.cache
def expected(name):
    return jax.device_get(jax.jit(functools.partial(with_gradients, jax.nn, "float32", HIDDEN[name]))(*QKV))


SPLITS = {  # of the queries, and of keys and values; then the examples and the heads of keys on a device
    "examples and heads": (P("x", None, "y"), P("x", None, "y"), 2, 1),
    "more devices than heads of keys": (P(None, None, ("x", "y")), P(), 4, 1),
    "examples": (P(("x", "y")), P(("x", "y")), 1, 2),
    "keys otherwise": (P("x"), P(None, "y"), 2, 2),
    "tokens": (P("y", "x"), P("y", "x"), 2, 2),
    "nothing": (P(), P(), 4, 2),
}


@pytest.mark.parametrize("hidden", cases("causal", further=list(HIDDEN)[1:]))
@pytest.mark.parametrize("name", cases(*list(SPLITS)[:2], further=list(SPLITS)[2:]))
def test_the_compiler_splits_the_kernels_as_it_splits_the_queries(name, hidden, kernels):
    (of_queries, of_keys, examples, heads), devices = SPLITS[name], mesh.make((2, 2), ("x", "y"))
    placed = jax.device_put(QKV, [NamedSharding(devices, spec) for spec in (of_queries, of_keys, of_keys)])
    found, on_a_device = run(kernels, fused(hidden), *placed)
    assert on_a_device == once((examples, 6, 2 * heads, 8), (examples, 6, heads, 8))
    assert_close(found, expected(hidden), 0.01)


@pytest.mark.parametrize("hidden", cases("causal", further=list(HIDDEN)[1:]))
def test_the_kernels_keep_the_types_of_explicit_axes(hidden, kernels):
    right, spec = expected(hidden), P("x", None, "y", None)
    with jax.set_mesh(jax.make_mesh((2, 2), ("x", "y"), axis_types=(AxisType.Explicit,) * 2)):
        found, on_a_device = run(kernels, fused(hidden), *jax.device_put(QKV, spec))
    assert on_a_device == once((2, 6, 2, 8), (2, 6, 1, 8)) and all(jax.typeof(x).sharding.spec == spec for x in found)
    assert_close(jax.device_get(found), right, 0.01)


@pytest.mark.parametrize("manual", cases("x", further=["xy"]))
def test_the_kernels_run_within_a_shard_map(manual, kernels):
    devices, spec = mesh.make((2, 2), ("x", "y")), P("x", None, "y") if manual == "xy" else P("x")
    mapped = jax.shard_map(fused("causal"), mesh=devices, in_specs=spec, out_specs=spec, axis_names=set(manual))
    found, on_a_device = run(kernels, mapped, *jax.device_put(QKV, NamedSharding(devices, P("x", None, "y"))))
    assert on_a_device == once((2, 6, 2, 8), (2, 6, 1, 8))
    assert_close(found, expected("causal"), 0.01)


@pytest.mark.slow
def test_clients_on_devices_keep_their_kernels(kernels):
    clients = NamedSharding(mesh.make((2, 2), ("x", "y")), P("x", "y"))
    placed = jax.device_put([x.reshape(2, 2, *x.shape[1:]) for x in QKV], clients)
    found, on_a_device = run(kernels, jax.vmap(fused("causal")), *placed)
    assert on_a_device == once((1, 6, 4, 8), (1, 6, 2, 8))
    assert_close([x.reshape(4, *x.shape[2:]) for x in found], expected("causal"), 0.01)


def test_programs_with_other_windows_differ_for_the_compilation_cache(with_kernel):
    placed = jax.device_put(QKV, NamedSharding(mesh.make((2,), ("x",)), P("x")))

    def text(window):
        function = functools.partial(with_gradients, of_jax, "float16", {"local_window_size": (window, 0)})
        return re.sub(r'backend_config = "\d+"', "", jax.jit(function).lower(*placed).as_text())  # an address

    assert text(1) == text(1) != text(2)


def grouped_model(key_heads=2):
    """Has four heads of queries, and a mask for each example."""

    def apply(params, x):
        q, k, v = (jnp.einsum("btw,wnd->btnd", params["embed"][x], params[name]) for name in "qkv")
        attended = jax.nn.dot_product_attention(q, k, v, mask=x[:, None, :, None] > x[:, None, None])
        return jnp.einsum("btnd,ndw->btw", attended, params["out"]) @ params["embed"].T

    def init(key):
        shapes = {"embed": (32, 5), "q": (5, 4, 8), "k": (5, key_heads, 8), "v": (5, key_heads, 8), "out": (4, 8, 5)}
        return {name: 0.5 * jax.random.normal(key, shape) for name, shape in shapes.items()}

    return models.from_pair(init, apply)


def assert_same_step(start, found, right):
    for old, new, other in zip(*map(jax.tree.leaves, jax.device_get((start, found, right))), strict=True):
        assert np.linalg.norm(new - other) < 0.05 * np.linalg.norm(other - old)


def after_a_step(model):
    params = model.init(KEY)
    gradient = jax.jit(jax.grad(lambda params: models.cross_entropy(model)(params, TOKENS, KEY).mean()))(params)
    return jax.tree.map(lambda x, dx: x - 0.1 * dx, params, gradient)


@pytest.mark.slow
@pytest.mark.parametrize("fully_sharded", [True, False])
def test_on_mesh_splits_grouped_heads_and_masks(fully_sharded, kernels):
    model, options = grouped_model(), {"microbatches": 1, "recompute": False, "fully_sharded": fully_sharded}
    rounded = models.mixed_precision(model, "bfloat16")
    method = method_of(rounded, TOKENS, {"data": 2, "tensor": 2}, optax.sgd(0.1), **options)
    (state, _), on_a_device = run(kernels, method.round, method.init(model.init(KEY)), TOKENS, KEY)
    assert on_a_device == once((8, 6, 2, 8), (8, 6, 1, 8))
    assert_same_step(model.init(KEY), method.params(state), after_a_step(model))


@pytest.mark.slow
def test_a_layered_transformer_takes_the_same_step_with_the_kernels(request):
    def stepped(dtype):
        model = parallel.transformer(32, width=16, layers=2, heads=2, context=6, compute_dtype=dtype)
        method = parallel.on_mesh(model, optax.sgd(0.1), mesh=mesh.make((2, 2, 2), ("data", "pipe", "tensor")))
        state, _ = jax.jit(method.round)(method.init(model.init(KEY)), TOKENS, KEY)
        return model.init(KEY), method.params(state)

    start, right = stepped(jnp.float32)
    kernels = request.getfixturevalue("kernels")
    _, found = stepped(jnp.bfloat16)
    assert {name for name, q, _ in kernels if q[2] == 1} == {"forward", "backward"}
    assert_same_step(start, found, right)


@pytest.mark.slow
def test_islands_split_the_kernels_by_heads(kernels):
    model, devices = grouped_model(), mesh.make((2, 2), ("workers", "tensor"))
    rounded = models.mixed_precision(model, "bfloat16")
    workers = parallel.islands(devices, model=rounded, batch={name: x[:8] for name, x in TOKENS.items()})
    loss = models.cross_entropy(rounded)
    method = parallel.diloco(loss, inner=optax.sgd(0.1), outer=optax.sgd(1.0), workers=workers, steps=1)
    (state, _), on_a_device = run(kernels, method.round, method.init(model.init(KEY)), TOKENS, KEY)
    assert on_a_device == once((8, 6, 2, 8), (8, 6, 1, 8))
    assert_same_step(model.init(KEY), method.params(state), after_a_step(model))


@pytest.mark.slow
def test_a_pretrained_model_on_a_mesh_splits_the_kernels_by_heads(kernels):
    def logits(**options):
        model, _ = tiny_models.load("llama", dtype="bfloat16", **options)
        return run(kernels, model.apply, model.init(KEY), TOKENS["x"])

    (found, on_a_device), (right, whole) = logits(mesh=mesh.make((2,), ("model",))), logits()
    assert {(q[2], k[2]) for _, q, k in on_a_device} == {(q[2] // 2, k[2] // 2) for _, q, k in whole} != set()
    assert_close(jnp.float32(found), jnp.float32(right), 0.1)
