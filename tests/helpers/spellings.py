"""Three models, and ten ways to write each that compute the same. A new way joins by one row of WRAPPERS."""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jfed import models
from jfed.models import dense

B, T, WORDS = 4, 6, 40
Y = np.arange(B, dtype=np.int32)


class Layers(NamedTuple):
    product: Callable
    convolution: Callable


OF_JAX = Layers(
    jnp.matmul, lambda x, k: lax.conv_general_dilated(x, k, (1, 1), "SAME", dimension_numbers=("NHWC", "HWIO", "NHWC"))
)
OF_JFED = Layers(dense.linear, models.conv2d)


def hidden(name, layers, params, x):
    return jnp.tanh(layers.product(x, params[f"{name}_kernel"]) + params[f"{name}_bias"][None])


def logits(layers, params, x):
    return layers.product(x, params["out_kernel"]) + params["out_bias"][None]


def convolved(name, layers, params, x):
    return jnp.tanh(layers.convolution(x, params[f"{name}_kernel"]))


def pooled(layers, params, x):
    return x.mean(range(1, x.ndim - 1))


def embedded(layers, params, x):
    return params["table"][x]


def attended(layers, params, x):
    q, k, v = ((x @ params[name]).reshape(len(x), T, 2, -1) for name in ("query", "key", "value"))
    weights = jax.nn.softmax(jnp.einsum("bshd,bthd->bhst", q, k))
    return x + jnp.einsum("bhst,bthd->bshd", weights, v).reshape(x.shape) @ params["mix"]


def widened(layers, params, x):
    return x + jax.nn.relu(x @ params["up"]) @ params["down"]


class Design(NamedTuple):
    blocks: list[Callable]  # each `(layers, params, x) -> x`
    shapes: dict[str, tuple[int, ...]]
    x: np.ndarray


def _normal(*shape):
    return np.float32(np.random.default_rng(len(shape) + sum(shape)).normal(size=shape))


def _dense(name, inputs, outputs):
    return {f"{name}_kernel": (inputs, outputs), f"{name}_bias": (outputs,)}


DESIGNS = {
    "mlp": Design(
        [*(functools.partial(hidden, name) for name in "abc"), logits],
        _dense("a", 32, 96) | _dense("b", 96, 24) | _dense("c", 24, 32) | _dense("out", 32, 6),
        _normal(B, 32),
    ),
    "cnn": Design(
        [*(functools.partial(convolved, name) for name in "ab"), pooled, functools.partial(hidden, "c"), logits],
        {"a_kernel": (3, 3, 16, 16), "b_kernel": (3, 3, 16, 24)} | _dense("c", 24, 32) | _dense("out", 32, 6),
        _normal(B, 3, 3, 16),
    ),
    "transformer": Design(
        [embedded, attended, widened, pooled, logits],
        {"table": (WORDS, 32), "up": (32, 80), "down": (80, 32)}
        | dict.fromkeys(("query", "key", "value", "mix"), (32, 32))
        | _dense("out", 32, 6),
        np.random.default_rng(0).integers(WORDS, size=(B, T), dtype=np.int32),
    ),
}


def with_custom_vjp(function):
    def forward(params, x):
        return function(params, x), (params, x)

    custom = jax.custom_vjp(lambda params, x: function(params, x))
    custom.defvjp(forward, lambda given, cotangent: jax.vjp(function, *given)[1](cotangent))
    return custom


def in_a_cond(function):
    def nothing(params, x):
        return jnp.zeros_like(jax.eval_shape(function, params, x))

    return lambda params, x: lax.cond(jnp.ones(()) > 0, function, nothing, params, x)


def in_a_scan(function):
    return lambda params, x: lax.scan(lambda _, step: (None, function(params, x)), None, length=1)[1][0]


def transformed_by(transform):
    return lambda function: transform(models.from_pair(lambda key: None, function)).apply


WRAPPERS = {  # each takes and returns `(params, x) -> x`
    "jax.jit": jax.jit,
    "jax.checkpoint": jax.checkpoint,
    "rematerialised": transformed_by(models.rematerialised),
    "jax.custom_vjp": with_custom_vjp,
    "lax.cond": in_a_cond,
    "lax.scan": in_a_scan,
    "mixed precision": transformed_by(lambda model: models.mixed_precision(model, "bfloat16")),
}


class Spelling(NamedTuple):
    """`wrap` joins blocks `(params, x) -> x` to one such function."""

    wrap: Callable[[list[Callable]], Callable]
    constructs: frozenset[str] = frozenset()  # the WRAPPERS that it uses
    layers: Layers = OF_JAX


def chained(blocks):
    return lambda params, x: functools.reduce(lambda x, block: block(params, x), blocks, x)


def _whole(name):
    return Spelling(lambda blocks: WRAPPERS[name](chained(blocks)), frozenset([name]))


SPELLINGS = {
    "plain": Spelling(chained),
    **{name: _whole(name) for name in WRAPPERS},
    "checkpoint by block": Spelling(
        lambda blocks: chained(list(map(jax.checkpoint, blocks))), frozenset(["jax.checkpoint"])
    ),
    "jfed's layers": Spelling(chained, layers=OF_JFED),
}


def nesting(seed):
    """Two to four wrappers, each around some neighbouring blocks or wrappers."""
    draw = np.random.default_rng(seed)
    names = [str(name) for name in draw.choice(list(WRAPPERS), draw.integers(2, 5))]
    ends = draw.uniform(size=(len(names), 2))

    def wrap(blocks):
        blocks = list(blocks)
        for name, places in zip(names, ends, strict=True):
            first, last = sorted(int(place * len(blocks)) for place in places)
            blocks[first : last + 1] = [WRAPPERS[name](chained(blocks[first : last + 1]))]
        return chained(blocks)

    return Spelling(wrap, frozenset(names), OF_JFED if draw.random() < 0.5 else OF_JAX)


def params_of(design):
    return {name: _normal(*shape) / np.float32(np.prod(shape[:-1]) ** 0.5) for name, shape in design.shapes.items()}


def model_of(design, spelling):
    apply = spelling.wrap([functools.partial(block, spelling.layers) for block in design.blocks])
    return models.from_pair(
        lambda key: jax.tree.map(jnp.asarray, params_of(design)), lambda params, x: apply(params, x)
    )
