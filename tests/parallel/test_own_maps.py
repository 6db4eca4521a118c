"""In any map of a user, each layer gives the values and gradients of one device, wherever the gradient is taken."""

import functools
import subprocess
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.mesh_axes import assert_close, mesh_of, put
from helpers.own_maps import MAPS
from jax import P, lax

from jfed import parallel
from jfed.parallel import Functions, Parts, conjugate, pipeline, schedules, tensor

pytestmark = pytest.mark.filterwarnings("ignore:The jitted function .* includes a pmap")

SIZES = {"model": 4, "data": 2}
B, T, H = 2, 8, 4
WHOLE, TOKENS, FEATURES = P("data"), P("data", "model"), P("data", None, "model")
ALL, ROWS, COLUMNS = P(), P("model"), P(None, "model")


def normal(*shape, seed=0):
    return np.float32(np.random.default_rng([seed, *shape]).normal(size=shape))


class Part(NamedTuple):
    split: Callable  # (params, x) -> y, on a device
    plain: Callable  # the same on one device, without the code of `split`
    params: Any
    specs: Any
    x_spec: P
    y_spec: P
    x: Any = normal(B, T, H)


def mlp(layout, spec):
    def split(w, x):
        x = tensor.layer_norm(x, w["norm"], "model", layout=layout)
        hidden = jnp.tanh(tensor.column_dense(x, w["in"], w["hidden"], "model", layout=layout))
        return tensor.row_dense(hidden, w["out"], w["bias"], "model", layout=layout)

    def plain(w, x):
        x = jax.nn.standardize(x, epsilon=1e-6) * w["norm"]["scale"][None, None] + w["norm"]["bias"][None, None]
        return jnp.tanh(x @ w["in"] + w["hidden"][None, None]) @ w["out"] + w["bias"][None, None]

    params = {"in": normal(H, 8), "hidden": normal(8), "out": normal(8, H), "bias": normal(H)}
    params["norm"] = {"scale": normal(H, seed=1), "bias": normal(H, seed=2)}
    specs = {"in": COLUMNS, "hidden": ROWS, "out": ROWS, "bias": ALL, "norm": ALL}
    return Part(split, plain, params, specs, spec, spec)


def attention(layer):
    def through(attend, w, x):
        return attend(x * w[0], x * w[1], x * w[2])

    split = functools.partial(layer, axis_name="model")
    plain = functools.partial(jax.nn.dot_product_attention, is_causal=True)
    return Part(
        lambda w, x: through(split, conjugate.copied(w, "model"), x),
        functools.partial(through, plain),
        normal(3),
        ALL,
        TOKENS,
        TOKENS,
        normal(B, T, 4, 2),
    )


def vocabulary():
    def split(w, tokens):
        logits = tensor.column_dense(tensor.embedding(tokens, w[0], "model"), w[1], None, "model")
        return tensor.cross_entropy(logits, 7 - tokens, "model")

    def plain(w, tokens):
        return optax.softmax_cross_entropy_with_integer_labels(jnp.asarray(w[0])[tokens] @ w[1], 7 - tokens)

    tokens = np.random.default_rng(0).integers(8, size=(B, T), dtype=np.int32)
    return Part(split, plain, [normal(8, H), normal(H, 8)], [ROWS, COLUMNS], WHOLE, WHOLE, tokens)


def dense_layers():
    def split(layers, x):
        return parallel.dense_layers(layers, conjugate.copied(x, "model"), jnp.tanh, "model")

    def plain(layers, x):
        return jnp.tanh(x @ layers[0].kernel + layers[0].bias[None]) @ layers[1].kernel + layers[1].bias[None]

    layers = [parallel.Dense(normal(H, 8), normal(8)), parallel.Dense(normal(8, H), normal(H))]
    return Part(split, plain, layers, [parallel.Dense(COLUMNS, ROWS)] * 2, WHOLE, WHOLE, normal(B, H))


def places():
    def split(w, x):
        return x @ whole_kernel(w) * conjugate.index("model") / conjugate.size("model")

    return Part(split, lambda w, x: x @ w * (np.arange(T) // 2 / 4)[None, :, None], normal(H, H), ALL, TOKENS, TOKENS)


def renamed(specs, axis):
    return jax.tree.map(lambda spec: P(*("model" if name == axis else None for name in spec)), specs)


def experts():
    """`test_experts.py` holds the layer on one device against a plain loop."""
    layer = parallel.mixture_of_experts(4, hidden=8)

    def through(axes, w, x):
        y, balance = layer.apply(w, x, axes)
        return y + balance[:, None, None]

    split, plain = (functools.partial(through, parallel.Axes(axis)) for axis in ("model", None))
    return Part(split, plain, layer.init(jax.random.key(0), H), renamed(layer.specs, "tensor"), WHOLE, WHOLE)


def transformer(**options):
    """`test_transformer.py` holds the model on one device against that of `jfed.models`."""
    model = parallel.transformer(8, width=8, layers=2, heads=4, context=T, **options)

    def through(axes, parts, tokens):
        f, batch = model.functions(axes), {"x": tokens, "y": 7 - tokens}
        h, _ = lax.scan(lambda h, block: (f.block(block, h), None), f.enter(parts.enter, batch), parts.blocks)
        return f.leave(parts.leave, h, batch)

    specs = renamed(model.specs, "tensor")
    specs = specs._replace(blocks=jax.tree.map(lambda spec: P(None, *spec), specs.blocks))
    split, plain = (functools.partial(through, parallel.Axes(axis)) for axis in ("model", None))
    return Part(split, plain, model.split(model.init(jax.random.key(0))), specs, WHOLE, WHOLE, vocabulary().x)


def dense(split, spec, x_spec, y_spec):
    return Part(split, lambda w, x: x @ w, normal(H, H), spec, x_spec, y_spec)


def whole_kernel(w):
    return conjugate.copied(w, "model")


PARTS = {
    "copied": lambda: dense(lambda w, x: conjugate.copied(x, "model") @ w, COLUMNS, WHOLE, FEATURES),
    "summed": lambda: dense(lambda w, x: conjugate.summed(x @ w, "model"), ROWS, FEATURES, WHOLE),
    "gathered": lambda: dense(lambda w, x: conjugate.gathered(x, "model", 1) @ w, COLUMNS, TOKENS, FEATURES),
    "scattered": lambda: dense(lambda w, x: conjugate.scattered(x @ w, "model", 1), ROWS, FEATURES, TOKENS),
    "sliced": lambda: dense(lambda w, x: conjugate.sliced(x @ w, "model", 1), ALL, WHOLE, TOKENS),
    "assembled": lambda: dense(lambda w, x: conjugate.assembled(x, "model", 1) @ w, ALL, TOKENS, WHOLE),
    "exchanged": lambda: dense(
        lambda w, x: conjugate.exchanged(x, "model", 1, 2) @ whole_kernel(w), ALL, FEATURES, TOKENS
    ),
    "product": lambda: dense(lambda w, x: tensor.product(x, whole_kernel(w)), ALL, TOKENS, TOKENS),
    "gather_matmul": lambda: dense(lambda w, x: tensor.gather_matmul(x, w, "model"), COLUMNS, TOKENS, FEATURES),
    "matmul_scatter": lambda: dense(lambda w, x: tensor.matmul_scatter(x, w, "model"), ROWS, FEATURES, TOKENS),
    "whole layers": lambda: mlp(tensor.WHOLE, WHOLE),
    "split layers": lambda: mlp(tensor.SPLIT, TOKENS),
    "overlapped layers": lambda: mlp(tensor.OVERLAPPED, TOKENS),
    "vocabulary": vocabulary,
    "dense layers": dense_layers,
    "index and size": places,
    "ring attention": lambda: attention(parallel.ring_attention),
    "zigzag attention": lambda: attention(parallel.zigzag_attention),
    "all-to-all attention": lambda: attention(parallel.all_to_all_attention),
    "experts": experts,
    "transformer": transformer,
    "transformer with split tokens": lambda: transformer(sequence_parallel=True, overlap=True),
}


def differentiated(loss, params, x):
    """The loss and its gradients; tokens have none."""
    return jax.value_and_grad(loss, (0, 1) if jnp.issubdtype(x.dtype, jnp.floating) else (0,))(params, x)


@functools.cache
def on_one_device(name):
    part = PARTS[name]()
    return jax.jit(functools.partial(differentiated, lambda w, x: jnp.sin(part.plain(w, x)).sum()))(part.params, part.x)


def around(part, mapped):
    split = mapped(part.split, SIZES, in_specs=(part.specs, part.x_spec), out_specs=part.y_spec)
    return functools.partial(differentiated, lambda w, x: jnp.sin(split(w, x)).sum())


def inside(part, mapped):
    def loss(w, x):
        total = jnp.sin(part.split(conjugate.copied(w, "data"), x)).sum()
        return conjugate.summed(conjugate.summed(total, "model") if "model" in part.y_spec else total, "data")

    specs = part.specs, part.x_spec
    of_gradients = specs if jnp.issubdtype(part.x.dtype, jnp.floating) else specs[:1]
    return mapped(functools.partial(differentiated, loss), SIZES, in_specs=specs, out_specs=(ALL, of_gradients))


GRADIENTS = {"around": around, "inside": inside}
TABLE = [(name, kind) for name in PARTS for kind in MAPS]
USUAL = [("split layers", kind) for kind in ("unchecked", "pmap", "vmap")]
USUAL += [(name, "shard_map") for name in ("whole layers", "assembled", "ring attention")]


@pytest.mark.parametrize("gradient", GRADIENTS)
@pytest.mark.parametrize(("name", "kind"), cases(*USUAL, further=[row for row in TABLE if row not in USUAL]))
def test_a_part_has_the_values_and_gradients_of_one_device(name, kind, gradient):
    part = PARTS[name]()
    found = jax.jit(GRADIENTS[gradient](part, MAPS[kind]))(part.params, part.x)
    assert_close(found, on_one_device(name), 2e-4)


@pytest.mark.parametrize("kind", cases("unchecked", further=["pmap", "vmap", "shard_map"]))
@pytest.mark.parametrize("order", [("inside", "around"), ("around", "inside")])
def test_a_compiled_layer_serves_gradients_inside_and_around_the_map(kind, order):
    part = PARTS["whole layers"]()
    part = part._replace(split=jax.jit(jax.checkpoint(part.split)))
    for gradient in order:
        found = jax.jit(GRADIENTS[gradient](part, MAPS[kind]))(part.params, part.x)
        assert_close(found, on_one_device("whole layers"), 2e-4)


@pytest.mark.parametrize("kind", cases("unchecked", further=["pmap", "vmap", "shard_map"]))
@pytest.mark.parametrize(
    "name", cases("copied", "summed", further=["sliced", "assembled", "whole layers", "split layers", "ring attention"])
)
def test_a_gradient_inside_the_map_can_be_differentiated_around_it(name, kind):
    part = PARTS[name]()
    plain = functools.partial(differentiated, lambda w, x: jnp.sin(part.plain(w, x)).sum())

    def penalty(step, w):
        return optax.tree.norm(step(w, part.x)[1], squared=True)

    for mode in jax.grad, jax.jacfwd:
        found = jax.jit(mode(functools.partial(penalty, inside(part, MAPS[kind]))))(part.params)
        assert_close(found, jax.jit(mode(functools.partial(penalty, plain)))(part.params), 1e-3)


@pytest.mark.parametrize("name", cases("whole layers", further=["sliced", "assembled"]))
@pytest.mark.parametrize("gradient", GRADIENTS)
def test_a_step_runs_without_jit(name, gradient):
    part = PARTS[name]()
    assert_close(GRADIENTS[gradient](part, MAPS["shard_map"])(part.params, part.x), on_one_device(name), 2e-4)


AFTER_ANOTHER_GRADIENT = """
import jax, jax.numpy as jnp
from jfed import mesh
from jfed.parallel import conjugate

mapped = mesh.shard_map(mesh=mesh.make(4, ["model"]), in_specs=(jax.P(), jax.P("model")), out_specs=jax.P("model"))
for product in jnp.multiply, lambda w, x: conjugate.copied(w, "model") * x:
    print(jax.jit(jax.grad(lambda w: mapped(product)(w, jnp.ones(4)).sum()))(1.0))
"""


def test_a_gradient_around_a_map_is_right_if_the_process_has_taken_one_without_layers_before():
    done = subprocess.run([sys.executable, "-c", AFTER_ANOTHER_GRADIENT], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["4.0", "4.0"]


def test_layers_without_an_axis_take_a_batch_that_is_split_over_an_explicit_axis():
    def loss(layer, w, x):
        return jnp.sin(layer(x, w)).sum()

    w, x, devices = normal(H, H), normal(B, T, H), mesh_of("explicit", data=2)
    expected = differentiated(functools.partial(loss, jnp.dot), w, x)
    with jax.set_mesh(devices):
        for layer in tensor.product, tensor.column_dense, tensor.row_dense:
            step = jax.jit(functools.partial(differentiated, functools.partial(loss, layer)))
            assert_close(step(put(w, devices), put(x, devices, "data")), expected)


STAGES = Functions(
    enter=lambda w, x: x @ w,
    block=lambda w, h: tensor.row_dense(jnp.tanh(tensor.column_dense(h, w[0], None, "model")), w[1], None, "model"),
    leave=lambda w, h, x: ((h @ w) ** 2).sum(-1),
)
WEIGHTS = Parts(normal(3, H), [normal(2, H, 6) / 2, normal(2, 6, H) / 2], normal(H, 2))
MICROBATCHES = normal(4, 2, 3)


def pipelined(mapped, schedule, recompute=False):
    """The loss and its gradients by a pipeline of two stages, beside tensor and data parallelism."""
    program = pipeline.run(STAGES, schedule, pipeline.accumulated(), axis_name="pipe", recompute=recompute)
    specs = Parts(ALL, [P("pipe", None, "model"), P("pipe", "model")], ALL)

    def step(parts, x):
        loss, total = program(parts._replace(blocks=[w[None] for w in parts.blocks]), x, 1 / 8)
        loss, total = lax.psum((loss, total), "data")
        loss, enter, leave = lax.psum((loss, total.enter, total.leave), "pipe")
        return loss, Parts(enter, [g[0] for g in total.blocks], leave)

    sizes = {"pipe": 2, "model": 2, "data": 2}
    return mapped(step, sizes, in_specs=(specs, P(None, "data")), out_specs=(ALL, specs))


PIPELINES = [(kind, name) for kind in MAPS for name in ("gpipe", "one_f_one_b", "zb_h1")]
PIPELINES.remove(("shard_map", "one_f_one_b"))


@pytest.mark.parametrize(("kind", "schedule"), cases(("shard_map", "one_f_one_b"), further=PIPELINES))
def test_a_pipeline_has_the_loss_and_gradients_of_one_device(kind, schedule):
    def plain(parts):
        h = MICROBATCHES @ parts.enter
        for first, second in zip(*parts.blocks, strict=True):
            h = jnp.tanh(h @ first) @ second
        return jnp.mean(((h @ parts.leave) ** 2).sum(-1))

    step = pipelined(MAPS[kind], getattr(schedules, schedule)(2, 4), recompute=schedule == "gpipe")
    assert_close(jax.jit(step)(WEIGHTS, MICROBATCHES), jax.value_and_grad(plain)(WEIGHTS), 1e-4)


@pytest.mark.parametrize(("schedule", "cause"), [((2, 5), "has 5 microbatches"), ((3, 4), "is for 3 devices")])
def test_a_schedule_for_another_batch_or_axis_is_refused(schedule, cause):
    with pytest.raises(ValueError, match=cause):
        jax.eval_shape(pipelined(MAPS["unchecked"], schedules.gpipe(*schedule)), WEIGHTS, MICROBATCHES)


def test_on_parts_takes_a_loss_with_a_default_argument():
    def loss(w, x, key, axis_name="model"):
        return conjugate.summed(conjugate.sliced(x, axis_name, 1) @ w, axis_name)

    on_parts = parallel.on_parts(loss, mesh=mesh_of("automatic", model=2), specs=ROWS)
    assert_close(on_parts(normal(H), normal(B, H), None), normal(B, H) @ normal(H))
