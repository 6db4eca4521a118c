"""Meshes, schedules and options under which `on_mesh` must train as one device does; two processes run them, too."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import PartitionSpec

from jfed.parallel import all_to_all_attention, conjugate, mixture_of_experts, on_mesh, schedules, transformer
from jfed.parallel.layers import layered
from jfed.parallel.layers.layered import Functions, Layered, Parts

V, T, B = 24, 8, 16
KEY = jax.random.key(0)
SIZES = {"width": 16, "layers": 4, "heads": 4, "context": T}
TOKENS = np.random.default_rng(0).integers(0, V, (B, T + 1))
BATCH = {"x": TOKENS[:, :-1].astype(np.int32), "y": TOKENS[:, 1:].astype(np.int32)}
BATCH["y"][3, 5:], BATCH["y"][7] = -1, -1  # padding, and an example of nothing else

DENSE = functools.partial(transformer, V, **SIZES)


def residual(tied=False, layers=4):
    """A small model of tokens [B, ...]: residual blocks, whose kernels are [8, 2, 8] and on one device [8, 16].

    The embedding may be the head.
    """
    width, names = 8, [f"block_{i}" for i in range(layers)]

    def init(key):
        draw = np.random.default_rng(0)
        block = {"kernel": (width, 2 * width), "bias": (2 * width,)}
        shapes = {"embed": (V, width), **dict.fromkeys(names, block)} | ({} if tied else {"out": (V, width)})
        return jax.tree.map(lambda x: jnp.float32(draw.normal(size=x) / 4), shapes, is_leaf=lambda x: type(x) is tuple)

    def split(params):
        blocks = jax.tree.map(lambda *x: jnp.stack(x), *(params[name] for name in names))
        blocks = jax.tree.map(lambda x: x.reshape(*x.shape[:-1], 2, width), blocks)
        return Parts({"embed": params["embed"]}, blocks, {"out": params["embed" if tied else "out"]})

    def join(parts):
        blocks = jax.tree.map(lambda x: x.reshape(*x.shape[:-2], 2 * width), parts.blocks)
        each = {name: jax.tree.map(lambda x, i=i: x[i], blocks) for i, name in enumerate(names)}
        return parts.enter | each | ({} if tied else parts.leave)

    def functions(axes):
        def block(params, h):
            wide = jnp.einsum("bti,ijo->btjo", conjugate.copied(h, axes.tensor), params["kernel"])
            wide = wide + params["bias"][None, None]
            return h + conjugate.assembled(jnp.tanh(wide[:, :, 0]) * wide[:, :, 1], axes.tensor, 2)

        def leave(params, h, batch):
            nll = optax.softmax_cross_entropy_with_integer_labels(h @ params["out"].T, abs(batch["y"]))
            return conjugate.summed(nll.sum(1), axes.sequence) / (nll.shape[1] * conjugate.size(axes.sequence))

        return Functions(lambda params, batch: params["embed"][batch["x"]], block, leave)

    last = PartitionSpec(None, None, "tensor")
    specs = Parts(
        {"embed": PartitionSpec()}, {"kernel": last, "bias": PartitionSpec(None, "tensor")}, {"out": PartitionSpec()}
    )
    return Layered(init, split, join, specs, functions, lambda sizes: None, layers, ("tensor", "sequence"))


MODELS = {
    "dense": DENSE(),
    "sequence_parallel": DENSE(sequence_parallel=True),
    "overlap": DENSE(sequence_parallel=True, overlap=True),
    "ulysses": DENSE(sequence_attention=all_to_all_attention),
    "residual": residual(),
    "experts": DENSE(feed_forward=mixture_of_experts(4, top=2, groups=2)),
}

SAME = ("dense", "sequence_parallel", "overlap", "ulysses")  # they differ in what they send alone
SGD = optax.sgd(1.0)
NAN = {"fill": float("nan")}
INTERLEAVED = functools.partial(schedules.interleaved, chunks=2)


def fused(schedule):
    return lambda p, m: schedules.fused(schedule(p, m))


# name: model, shape and axes of the mesh, options
CASES = {
    "one": ("dense", {"data": 1}, {}),
    "data": ("dense", {"data": 8}, {}),
    "data_microbatches": ("dense", {"data": 4}, {"microbatches": 4, "recompute": False}),
    "fsdp": ("dense", {"data": 8}, {"fully_sharded": True}),
    "fsdp_residual": ("residual", {"data": 4}, {"fully_sharded": True}),
    "fsdp_kept_microbatches": ("dense", {"data": 4}, {"fully_sharded": True, "recompute": False, "microbatches": 2}),
    "tensor": ("dense", {"tensor": 4}, {}),
    "sequence_parallel": ("sequence_parallel", {"tensor": 4}, {}),
    "collective_matmul": ("overlap", {"tensor": 4}, {"recompute": False}),
    "ring_attention": ("dense", {"sequence": 8}, {}),
    "ulysses": ("ulysses", {"sequence": 4}, {}),
    "experts": ("experts", {"expert": 4}, {}),
    "experts_tensor": ("experts", {"data": 2, "expert": 2, "tensor": 2}, {"fully_sharded": True}),
    "expert_sequence_tensor": ("residual", {"expert": 2, "sequence": 2, "tensor": 2}, {}),
    "naive": ("dense", {"pipe": 4}, {"microbatches": 4, "schedule": schedules.naive} | NAN),
    "gpipe": ("dense", {"pipe": 4}, {"microbatches": 8, "schedule": schedules.gpipe} | NAN),
    "gpipe_fused": ("dense", {"pipe": 4}, {"microbatches": 8, "schedule": fused(schedules.gpipe)} | NAN),
    "1f1b": ("dense", {"pipe": 4}, {"microbatches": 8} | NAN),
    "1f1b_kept": ("dense", {"pipe": 2}, {"microbatches": 8, "recompute": False} | NAN),
    "interleaved": ("dense", {"pipe": 2}, {"microbatches": 8, "schedule": INTERLEAVED} | NAN),
    "interleaved_fused_kept": (
        "dense",
        {"pipe": 2},
        {"microbatches": 4, "schedule": fused(INTERLEAVED), "recompute": False} | NAN,
    ),
    "zb_h1": ("dense", {"pipe": 4}, {"microbatches": 8, "schedule": schedules.zb_h1} | NAN),
    "zb_h1_kept": ("dense", {"pipe": 4}, {"microbatches": 8, "schedule": schedules.zb_h1, "recompute": False} | NAN),
    "pipe_data_tensor": (
        "residual",
        {"pipe": 2, "data": 2, "tensor": 2},
        {"microbatches": 4, "schedule": INTERLEAVED, "fully_sharded": True} | NAN,
    ),
    "data_tensor": ("dense", {"data": 4, "tensor": 2}, {}),
    "tensor_data": ("sequence_parallel", {"tensor": 2, "data": 4}, {"fully_sharded": True}),
    "data_sequence_tensor": ("dense", {"data": 2, "sequence": 2, "tensor": 2}, {"fully_sharded": True}),
    "pipe_tensor": ("sequence_parallel", {"pipe": 4, "tensor": 2}, {"microbatches": 4} | NAN),
    "pipe_sequence": ("ulysses", {"pipe": 2, "sequence": 4}, {"microbatches": 4} | NAN),
    "pipe_experts": ("experts", {"pipe": 2, "expert": 4}, {"microbatches": 2} | NAN),
    "3d": ("dense", {"data": 2, "pipe": 2, "tensor": 2}, {"microbatches": 4} | NAN),
    "3d_fsdp_zb_h1": (
        "sequence_parallel",
        {"data": 2, "pipe": 2, "tensor": 2},
        {"microbatches": 4, "schedule": schedules.zb_h1, "fully_sharded": True, "recompute": False} | NAN,
    ),
    "3d_fsdp_interleaved": (
        "sequence_parallel",
        {"data": 2, "pipe": 2, "tensor": 2},
        {"microbatches": 4, "schedule": INTERLEAVED, "fully_sharded": True} | NAN,
    ),
}


def over_all_processes(axes):
    """A mesh of as many devices as it takes, out of every process's alike."""
    needed = int(np.prod(list(axes.values())))
    devices = np.array(jax.devices()[:: jax.device_count() // needed][:needed])
    return jax.sharding.Mesh(devices.reshape(tuple(axes.values())), tuple(axes))


@functools.cache
def params(model):
    """Parameters drawn in numpy, which compiles nothing; no biases of 0."""
    draw = np.random.default_rng(0)

    def one(path, x):
        offset = float("scale" in jax.tree_util.keystr(path))
        return np.float32(offset + draw.normal(size=x.shape) * 0.5 / np.sqrt(x.shape[-2] if x.ndim > 1 else 25))

    return jax.tree_util.tree_map_with_path(one, jax.eval_shape(MODELS[model].init, KEY))


def begun(name, optimizer=SGD):
    """A case's method, and its state before the first step."""
    model, axes, options = CASES[name]
    method = on_mesh(MODELS[model], optimizer, mesh=over_all_processes(axes), **options)
    return method, jax.jit(method.init)(params(model))


def trained(name, optimizer=SGD, steps=1):
    """The params and loss that a case ends with, its state, and how many programs it took."""
    method, state = begun(name, optimizer)
    round_fn = jax.jit(method.round)
    for _ in range(steps):
        state, metrics = round_fn(state, BATCH, KEY)
    return jax.jit(method.params)(state), metrics["loss"], state, round_fn._cache_size()


@functools.cache
def _alone(kind, optimizer, steps):
    model = MODELS[kind]
    functions = model.functions(layered.Axes())

    def loss(params):
        parts = model.split(params)
        h = functions.enter(parts.enter, BATCH)
        h, _ = jax.lax.scan(lambda h, block: (functions.block(block, h), None), h, parts.blocks)
        return jnp.mean(functions.leave(parts.leave, h, BATCH))

    @jax.jit
    def step(params, state):
        value, gradient = jax.value_and_grad(loss)(params)
        updates, state = optimizer.update(gradient, state, params)
        return optax.apply_updates(params, updates), state, value

    now, state = params(kind), optimizer.init(params(kind))
    for _ in range(steps):
        now, state, value = step(now, state)
    return now, value


def alone(name, optimizer=SGD, steps=1):
    """What the same model becomes on one device, without axes or microbatches."""
    kind = CASES[name][0]
    return _alone("dense" if kind in SAME else kind, optimizer, steps)
