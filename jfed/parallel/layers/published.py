"""A transformer of `jfed.models.pretrained`, as a layered model for any mesh of data, pipe and tensor.

A tensor axis splits heads, hidden units and the vocabulary. A vocabulary of an odd size, such as GPT-2's 50257, cannot
be stored in equal parts: every device then holds its table whole, and computes with its own part of the padded table.

Notation: V tokens in the vocabulary, b examples of T tokens on a device, t devices along tensor.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

from jfed import tree
from jfed._training import _labels
from jfed.core import Tree
from jfed.models.losses import cross_entropy_of
from jfed.models.precision import MixedPretrained, mixed_precision
from jfed.models.published import forward
from jfed.models.published._sharding import BY_INPUTS, BY_OUTPUTS
from jfed.models.published.loading import Pretrained
from jfed.parallel.layers import conjugate, tensor
from jfed.parallel.layers._sizes import check_split
from jfed.parallel.layers.layered import Axes, Functions, Layered, Parts

_EVEN = 8  # a vocabulary whose size is a multiple is stored in parts


def published(model: Pretrained) -> Layered:
    """Makes a model of `models.pretrained` trainable by `on_mesh`, with all its parameters.

    `init`, the parameters, batches and the loss are those of the model and its `models.cross_entropy`. A tied head
    stays tied. The tensor axis must divide the heads of keys and the hidden units; sequence and expert are not offered.
    """
    if not isinstance(model, Pretrained):
        raise ValueError(
            f"published(model={type(model).__name__}): it needs a complete pretrained model, without adapters or "
            "wrappers. Load it with model, params = models.pretrained(name), and pass only that model."
        )
    architecture, shapes = model.architecture, jax.eval_shape(model.init, jax.random.key(0))
    if architecture.head == "none":
        raise ValueError(
            f"published({model}): the model has no output head, so it has no loss to train on. Load it with "
            "models.pretrained(name, classes=...) to add a classification head."
        )
    if architecture.dropout:
        raise ValueError(
            f"published({model}): the model has dropout, which parallel.published does not support. Load it with "
            "models.pretrained(name), without dropout=."
        )
    names = forward.block_names(architecture)
    size = 0 if architecture.side else shapes["embed"]["tokens"]["embedding"].shape[0]
    tied = architecture.head == "tokens" and "embedding" not in shapes.get("head", {}).get("out", {})

    def split_fn(params: Tree) -> Parts:
        leave = {name: params[name] for name in ("norm", "head") if name in params}
        leave |= {"embed": {"tokens": params["embed"]["tokens"] if tied else {}}}
        return Parts(params["embed"], jax.tree.map(lambda *x: jnp.stack(x), *(params[name] for name in names)), leave)

    def join_fn(parts: Parts) -> Tree:
        blocks = {name: jax.tree.map(lambda x, i=i: x[i], parts.blocks) for i, name in enumerate(names)}
        return blocks | parts.leave | {"embed": parts.enter}

    def spec(path: tuple, x: Any) -> PartitionSpec:
        *_, layer, leaf = "", *tree.name_of(path).split("/")
        if layer in BY_OUTPUTS:
            return PartitionSpec(None, "tensor") if leaf == "kernel" else PartitionSpec("tensor")
        of_vocabulary = layer == "tokens" or (layer == "out" and architecture.head == "tokens")
        split = (layer in BY_INPUTS and leaf == "kernel") or (of_vocabulary and size % _EVEN == 0)
        return PartitionSpec("tensor") if split else PartitionSpec()

    def check_fn(sizes: dict[str, int]) -> None:
        lengths = {
            "key-value heads of the model": architecture.key_heads,
            "hidden units of each MLP": shapes["block_0"]["mlp_out"]["kernel"].shape[0],
        }
        if size and size % _EVEN == 0:
            lengths["tokens of the vocabulary"] = size
        for what, length in lengths.items():
            fix = f"Give that axis a size that divides {length}"
            check_split("published(model)", length, what, axis="tensor", devices=sizes.get("tensor", 1), fix=fix)

    specs = jax.tree.map_with_path(spec, jax.eval_shape(split_fn, shapes))
    layered = Layered(
        model.init,
        split_fn,
        join_fn,
        specs,
        lambda axes: _functions(architecture, size, axes)[0],
        check_fn,
        len(names),
        axes=("tensor",),
        predict=lambda axes, params, h: _functions(architecture, size, axes)[1](params, h),
    )
    return mixed_precision(layered, model.precision) if isinstance(model, MixedPretrained) else layered


def _functions(architecture: forward.Architecture, size: int, axes: Axes) -> tuple[Functions, Callable]:
    """The forward pass on a device, and its head for logits; `h` is `forward.Tokens` in floats, for pipelines.

    If blocks differ in their windows, `h` also counts the blocks that it has passed.
    """
    axis = axes.tensor

    def own(x: jax.Array) -> jax.Array:
        """This device's rows of an array over the vocabulary."""
        if size % _EVEN == 0:
            return x
        return conjugate.sliced(jnp.pad(x, [(0, -size % conjugate.size(axis))] + [(0, 0)] * (x.ndim - 1)), axis, 0)

    def rows(table: jax.Array, tokens: jax.Array) -> jax.Array:
        return tensor.embedding(jnp.where(tokens < size, tokens, -1), own(table), axis)

    split = forward.Split(lambda x: conjugate.copied(x, axis), lambda x: conjugate.summed(x, axis), rows)

    def sent(state: forward.Tokens) -> Tree:
        return state.h, state.present.astype(jnp.float32), state.positions.astype(jnp.float32)

    def received(h: Tree) -> forward.Tokens:
        return forward.Tokens(h[0], h[1] > 0, h[2].astype(jnp.int32))

    def enter(params: Tree, batch: Tree) -> Tree:
        h = sent(forward.embed(architecture, params, batch["x"], split))
        return (*h, jnp.zeros_like(h[1])) if architecture.full_blocks else h

    def block(params: Tree, h: Tree) -> Tree:
        if not architecture.full_blocks:
            return sent(forward.block(architecture, params, received(h), split=split)[0])
        passed = h[3]
        state, _ = forward.block(architecture, params, received(h), split=split, index=passed[0, 0].astype(jnp.int32))
        return *sent(state), passed + 1

    def own_logits(params: Tree, h: Tree) -> jax.Array:
        """[b, T, V / t], rounded up; tokens that pad the vocabulary are impossible."""
        x, out = forward.before_logits(architecture, params, h[0])
        logits = forward.token_logits(split.copied(x), jax.tree.map(own, out))
        tokens = conjugate.index(axis) * logits.shape[-1] + jnp.arange(logits.shape[-1])
        return jnp.where(tokens[None, None] < size, logits, -jnp.inf)

    def predict(params: Tree, h: Tree) -> jax.Array:
        if architecture.head != "tokens":
            return forward.class_logits(architecture, params, received(h))
        return conjugate.assembled(own_logits(params, h), axis, 2)[..., :size]

    def leave(params: Tree, h: Tree, batch: Tree) -> jax.Array:
        if architecture.head == "classes":
            return tensor.cross_entropy(predict(params, h), batch["y"])
        if architecture.head != "tokens":
            return cross_entropy_of(predict(params, h), batch["y"])
        y, left_out, wrong = _labels.read("published", batch["y"], size)
        nll = tensor.cross_entropy(own_logits(params, h), jnp.where(wrong, -2, y), axis)  # -2 is no class either
        return nll.sum(1) / jnp.maximum(jnp.sum(~left_out, 1), 1)

    return Functions(enter=enter, block=block, leave=leave), predict
