"""The programs of `budgets.py` that span several GPUs: steps of a transformer of 218 M parameters in bfloat16."""

import functools
import math
from collections.abc import Callable, Iterator
from typing import Any

import gpus
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn
from launches import Counts, Figure, counted

from jfed import collectives, compress, core, models, parallel

KEY, WIDTH, VOCABULARY = jax.random.key(0), 2048, 4096


class Block(nn.Module):
    """Causal attention with heads of 128, and an MLP."""

    dtype: Any

    @nn.compact
    def __call__(self, h: jax.Array) -> jax.Array:
        """Maps [examples, tokens, WIDTH] to the same."""
        dense = functools.partial(nn.Dense, use_bias=False, dtype=self.dtype)
        normed = nn.RMSNorm(dtype=self.dtype)(h)
        qkv = [dense(WIDTH)(normed).reshape(*h.shape[:2], -1, 128) for _ in range(3)]
        h += dense(WIDTH)(jax.nn.dot_product_attention(*qkv, is_causal=True).reshape(h.shape))
        hidden = nn.gelu(dense(4 * WIDTH)(nn.RMSNorm(dtype=self.dtype)(h)))
        return h + dense(WIDTH)(hidden)


def transformer(dtype: Any = jnp.bfloat16, block: Callable = Block, blocks: int = 4) -> models.Model:
    """Some blocks, whose layers compute in `dtype`."""
    embedding, head = nn.Embed(VOCABULARY, WIDTH, dtype=dtype), nn.Dense(VOCABULARY, use_bias=False, dtype=dtype)
    module = nn.Sequential([embedding, *(block(dtype) for _ in range(blocks)), head, jnp.float32])
    return models.from_pair(lambda key: module.init(key, jnp.zeros((1, 8), int)), module.apply)


def tokens(examples: int, length: int) -> core.Tree:
    """A batch, of which only the shapes are read."""
    return dict.fromkeys("xy", np.zeros((examples, length), np.int32))


def mesh_of(**sizes: int) -> jax.sharding.Mesh:
    """A100s along named axes."""
    devices = gpus.devices("a100", math.prod(sizes.values()))
    return jax.sharding.Mesh(np.reshape(devices, tuple(sizes.values())), tuple(sizes))


def of_step(make: Callable[[], core.Algorithm], model: models.Model, mesh: Any, batch: core.Tree) -> Counts:
    """A step of the method that `make` returns, with its state where its `init` puts it."""
    with gpus.tracing_for("a100"):
        method, everywhere = make(), jax.NamedSharding(mesh, jax.P())
    params = jax.tree.map(lambda x: x.update(sharding=everywhere), jax.eval_shape(model.init, KEY))
    init = gpus.compiled(method.init, params, target="a100", quickly=True)
    state = jax.tree.map(
        lambda x, at: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=at), init.out_info, init.output_shardings
    )
    step = gpus.compiled(method.round, state, batch, KEY, target="a100", donate=[0], quickly=True, overlap=True)
    return counted(step, group=mesh.size)


def on_mesh(model: models.Model, mesh: Any, batch: core.Tree, **options: Any) -> Counts:
    """A step of Adam."""
    options = {"mesh": mesh, "batch": batch, "microbatches": 1} | options
    return of_step(functools.partial(parallel.on_mesh, model, optax.adam(1e-3), **options), model, mesh, batch)


@functools.cache
def data_parallel(all_reduce: Callable, uplink: Any = None) -> Counts:
    """A step of SGD on 8 devices, with 4 x 512 tokens on each."""
    model, mesh = transformer(), mesh_of(data=8)
    loss = models.cross_entropy(model)
    make = functools.partial(
        parallel.data_parallel, loss, optax.sgd(0.1), workers=mesh, all_reduce=all_reduce, uplink=uplink
    )
    return of_step(make, model, mesh, tokens(32, 512))


def ring(bits: int | None, budget: float) -> Iterator[Figure]:
    """The exact ring, or one that quantizes each hop."""
    all_reduce: Any = collectives.compressed.ring(compress.quantize(bits)) if bits else collectives.ring_all_reduce
    own, plain = data_parallel(all_reduce), data_parallel(jax.lax.psum)
    yield Figure("modelled time over an overlapped psum's", own.modelled_seconds / plain.modelled_seconds, budget)


def by_partitioner(mesh: Any, batch: core.Tree) -> Counts:
    """A step of FSDP in plain JAX: weights, activations and gradients are split by rows, and blocks are recomputed."""
    model, adam, by_rows = transformer(block=nn.remat(Block)), optax.adam(1e-3), jax.NamedSharding(mesh, jax.P("data"))

    def with_split_output(layer: Callable, args: tuple, kwargs: dict, context: Any) -> Any:
        output = layer(*args, **kwargs)
        return jax.lax.with_sharding_constraint(output, by_rows) if context.method_name == "__call__" else output

    def step(params: core.Tree, moments: core.Tree, batch: core.Tree) -> tuple:
        with nn.intercept_methods(with_split_output):
            gradient = jax.grad(lambda params: models.cross_entropy(model)(params, batch).mean())(params)
        updates, moments = adam.update(jax.lax.with_sharding_constraint(gradient, by_rows), moments)
        return optax.apply_updates(params, updates), moments

    params = jax.eval_shape(model.init, KEY)
    shapes = params, *jax.eval_shape(lambda params: (adam.init(params), batch), params)
    given = jax.tree.map(lambda x: x.update(sharding=by_rows if x.ndim else None), shapes)
    return counted(gpus.compiled(step, *given, target="a100", quickly=True, overlap=True), group=mesh.size)


def fsdp() -> Iterator[Figure]:
    """On 8 devices, with 2 x 1024 tokens on each."""
    mesh, batch = mesh_of(data=8), tokens(16, 1024)
    own = on_mesh(transformer(), mesh, batch, fully_sharded=True, recompute=True)
    yield Figure("bytes sent over those of XLA's partitioner", own.sent / by_partitioner(mesh, batch).sent, 1.05)


def tensor() -> Iterator[Figure]:
    """Tensor parallelism on 4 devices."""
    variants = transformer(None), transformer(), models.mixed_precision(transformer(None), "bfloat16")
    wide, own, mixed = (on_mesh(model, mesh_of(tensor=4), tokens(4, 512)).sent for model in variants)
    yield Figure("bytes sent over float32's", own / wide, 0.55)
    yield Figure("the same under mixed_precision", mixed / wide, 0.55)


def pipeline() -> Iterator[Figure]:
    """Four stages and 16 microbatches."""
    stages, microbatches = 4, 16
    ticks = 3 * microbatches + 2 * (stages - 1)
    step = on_mesh(transformer(), mesh_of(pipe=stages), tokens(16, 512), microbatches=microbatches)
    yield Figure("waits", step.waits, 2 * ticks + 1)  # the optimizer has one
    yield Figure("share of copies among the bytes moved", step.copied / step.bytes, 0.05)


class Scanned(nn.Module):
    """Four blocks under `scan`."""

    @nn.compact
    def __call__(self, h: jax.Array) -> jax.Array:
        """Maps [examples, tokens, WIDTH] to the same."""
        axes: dict[str, Any] = {"variable_axes": {"params": 0}, "split_rngs": {"params": True}, "length": 4}
        return nn.scan(lambda block, h, _: (block(h), None), **axes)(Block(jnp.bfloat16), h, None)[0]


def scanned() -> Iterator[Figure]:
    """That pipeline for layers under `scan`, beside the same layers written out."""
    variants = transformer(block=lambda dtype: Scanned(), blocks=1), transformer()
    own, plain = (on_mesh(model, mesh_of(pipe=4), tokens(16, 512), microbatches=16) for model in variants)
    yield Figure("waits over those of separate layers", own.waits / plain.waits, 1.0)
    yield Figure("bytes moved over theirs", own.bytes / plain.bytes, 1.15)


def cast() -> Iterator[Figure]:
    """The ring with gradients in 16 bits."""
    own = data_parallel(collectives.ring_all_reduce, compress.low_precision("bfloat16"))
    yield Figure("bytes sent over float32's", own.sent / data_parallel(collectives.ring_all_reduce).sent, 0.51)
    yield Figure("waits", own.waits, 0)
