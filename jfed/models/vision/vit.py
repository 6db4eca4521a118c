"""A Vision Transformer (ViT; Dosovitskiy et al. 2021, arXiv:2010.11929) for training from scratch on small images.

The layers are torchvision's: a class token, learned position embeddings, pre-norm blocks with the exact GELU, and
LayerNorm with an epsilon of 1e-6. Kernels start from LeCun's normal values.

Notation: B images, T tokens (the class token and one for each patch), D the width.
"""

import jax
import jax.numpy as jnp

from jfed import _cpu
from jfed._base import _origins, _validate
from jfed.core import Tree
from jfed.models import layers, submodels
from jfed.models._attention import of_jax
from jfed.models.interface import Model
from jfed.models.vision import _units
from jfed.models.vision._units import ImageShape, Initial

_NO_SUB_MODELS = (
    "jfed cannot cut sub-models from a ViT, because LayerNorm mixes units that a sub-model keeps with those that it "
    "drops. Use mobilenet_v2 or resnet18 with norm='batch'."
)


@_origins.recorded
def vit(
    image_shape: ImageShape = (32, 32, 3),
    num_classes: int = 10,
    *,
    patch: int = 4,
    width: int = 192,
    depth: int = 6,
    heads: int = 3,
    mlp_ratio: int = 4,
    dropout: float = 0.0,
) -> Model:
    """Builds a small Vision Transformer (Dosovitskiy et al. 2021, arXiv:2010.11929).

    The features are the class token after the last LayerNorm. `depth=12` gives the blocks of ViT-Tiny.

    Args:
      image_shape: (height, width, channels). Images are floats, or bytes, which the model divides by 255.
      num_classes: the number of logits.
      patch: the side of a patch in pixels, which divides both sides of an image.
      width: the embedding dimension, a multiple of `heads`.
      depth: the number of blocks.
      heads: the number of attention heads in a block.
      mlp_ratio: the hidden units of a block's MLP, as a multiple of `width`.
      dropout: the rate at which training drops entries of the embeddings and of each branch's output.

    Returns:
      A classifier whose head is the last dense layer, `params["head"]`.

    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(vit().init, jax.random.key(0))))
    2693578
    """
    image_shape = _units.checked_sizes("vit", image_shape, num_classes)
    sizes = {"patch": patch, "width": width, "depth": depth, "heads": heads, "mlp_ratio": mlp_ratio}
    for name, size in sizes.items():
        _validate.at_least_one("vit", name, size, "omit the argument to use its default")
    _validate.within("vit", "dropout", dropout, 0.0, 1.0, "use 0.0 for no dropout, or a typical value such as 0.1")
    if image_shape[0] % patch or image_shape[1] % patch:
        raise ValueError(
            f"vit(patch={patch}): the patch size must divide the height and width of the images, whose shape is "
            f"{image_shape}. Choose another patch size, or resize the images."
        )
    if width % heads:
        raise ValueError(
            f"vit(width={width}): it must be a multiple of heads={heads}; use width={heads * (width // heads + 1)}."
        )
    patches = (image_shape[0] // patch) * (image_shape[1] // patch)
    layout = {f"block_{i}": _block_layout(width, mlp_ratio * width) for i in range(depth)} | {
        "patches": _units.with_bias(patch * patch * image_shape[2], width),
        "class_token": Initial((width,)),
        "positions": Initial((1 + patches, width), 0.02),
        "norm": _norm_layout(width),
        "head": _units.with_bias(width, num_classes),
    }

    def forward(params: Tree, x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        keys = [None if key is None or not dropout else jax.random.fold_in(key, i) for i in range(1 + 2 * depth)]
        x = _units.pixels("vit", x, image_shape, params["patches"]["kernel"].dtype, any_side=False)
        x = layers.dropout(keys[0], dropout, _tokens(params, x, patch))
        for i in range(depth):
            block = params[f"block_{i}"]
            x = x + layers.dropout(keys[1 + 2 * i], dropout, _attention(block, x, heads))
            x = x + layers.dropout(keys[2 + 2 * i], dropout, _mlp(block, x))
        features = layers.layer_norm(params["norm"], x[:, 0])
        return features, layers.dense(params["head"], features)

    return submodels.declared(_units.model(layout, _cpu.without_slow_ways(forward)), _NO_SUB_MODELS)


def _norm_layout(width: int) -> Tree:
    return {"bias": Initial((width,)), "scale": Initial((width,), constant=1.0)}


def _block_layout(width: int, hidden: int) -> Tree:
    return {
        "norm_attention": _norm_layout(width),
        "qkv": _units.with_bias(width, 3 * width),
        "attention_out": _units.with_bias(width, width),
        "norm_mlp": _norm_layout(width),
        "mlp_in": _units.with_bias(width, hidden),
        "mlp_out": _units.with_bias(hidden, width),
    }


def _tokens(params: Tree, x: jax.Array, patch: int) -> jax.Array:
    """Embeds the patches of images row by row, after the class token: [B, T, D]."""
    images, height, width, channels = x.shape
    rows, columns = height // patch, width // patch
    grid = x.reshape(images, rows, patch, columns, patch, channels).swapaxes(2, 3)
    embedded = layers.dense(params["patches"], grid.reshape(images, rows * columns, patch * patch * channels))
    class_token = jnp.broadcast_to(params["class_token"], (images, 1, embedded.shape[2]))
    return jnp.concatenate([class_token, embedded], 1) + params["positions"][None]


def _attention(block: Tree, x: jax.Array, heads: int) -> jax.Array:
    """The first branch of a block, in which every token attends to all: [B, T, D] -> [B, T, D]."""
    images, tokens, width = x.shape
    qkv = layers.dense(block["qkv"], layers.layer_norm(block["norm_attention"], x))
    queries, keys, values = jnp.split(qkv.reshape(images, tokens, 3 * heads, width // heads), 3, axis=2)
    attended = of_jax.dot_product_attention(queries, keys, values)
    return layers.dense(block["attention_out"], attended.reshape(x.shape))


def _mlp(block: Tree, x: jax.Array) -> jax.Array:
    """The second branch of a block: [B, T, D] -> [B, T, D]."""
    hidden = layers.dense(block["mlp_in"], layers.layer_norm(block["norm_mlp"], x))
    return layers.dense(block["mlp_out"], jax.nn.gelu(hidden, approximate=False))
