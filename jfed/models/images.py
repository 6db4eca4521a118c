"""Image classifiers of the federated learning literature.

Every function returns a `Model` that maps images [B, height, width, channels], floats or bytes, to logits [B, classes].
`num_features` is the number of inputs per example, the product of its shape.
Kernels start LeCun normal, biases at zero. No example of a batch influences another.
The head of each is its last dense layer.
"""

import math

import jax
import jax.numpy as jnp

from jfed._base import _origins, _validate
from jfed.core import Tree
from jfed.models import layers, submodels
from jfed.models.interface import Model, from_pair, with_head


@_origins.recorded
def mlp(*sizes: int) -> Model:
    """Builds a multilayer perceptron: dense layers with ReLU between them, on the flattened input.

    `sizes` are the inputs per example, the units of each hidden layer, and the outputs. The model maps [B, ...] to
    [B, outputs].

    >>> params = jax.eval_shape(mlp(784, 50, 10).init, jax.random.key(0))
    >>> print(jax.tree.map(lambda leaf: leaf.shape, params)["dense_1"])
    {'bias': (10,), 'kernel': (50, 10)}
    """
    if len(sizes) < 2:
        raise ValueError(
            f"mlp(*sizes={sizes}): it needs at least two sizes, the numbers of inputs and outputs. For example, write "
            "mlp(784, 10)."
        )
    for size in sizes:
        _validate.at_least_one(
            "mlp", "*sizes", size, "each size is the number of inputs, hidden units or outputs of a layer"
        )

    def apply(params: Tree, x: jax.Array) -> jax.Array:
        return _checked_mlp(sizes, params, x)[1]

    model = from_pair(layers.initialiser(lambda keys: _new_mlp(keys, *sizes)), apply)
    model = model._replace(methods=layers.call_dense, scales_bytes=True)
    model = submodels.declared(model, submodels.in_sequence([f"dense_{i}" for i in range(len(sizes) - 1)]))
    return with_head(model, lambda params, x, key: _checked_mlp(sizes, params, x), f"dense_{len(sizes) - 2}")


def _checked_mlp(sizes: tuple[int, ...], params: Tree, x: jax.Array) -> tuple[jax.Array, jax.Array]:
    found = [params[name]["kernel"].shape for name in sorted(params)] if isinstance(params, dict) else []
    if sorted(found) != sorted(zip(sizes[:-1], sizes[1:], strict=True)):
        raise ValueError(
            f"mlp{sizes}: the params contain kernels of shapes {found}, which do not match these layer sizes. To get "
            "matching params, make them with this model's init."
        )
    if (inputs := math.prod(x.shape[1:])) != sizes[0]:
        raise ValueError(
            f"mlp{sizes}: x of shape {x.shape} has {inputs} inputs per example, but the model expects {sizes[0]}. "
            f"Check that the first axis of x is the batch, or build the model with {inputs} as its first size (or "
            "num_features)."
        )
    return _mlp(params, x)


@_origins.recorded
def logistic_regression(num_features: int, num_classes: int) -> Model:
    """Builds a multinomial logistic regression: one dense layer on the flattened input.

    >>> model = logistic_regression(60, 10)
    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(model.init, jax.random.key(0))))
    610
    """
    _check("logistic_regression", num_features, num_classes)
    return mlp(num_features, num_classes)


@_origins.recorded
def two_nn(num_features: int = 784, num_classes: int = 10) -> Model:
    """Builds the 2NN of McMahan et al. 2017 (arXiv:1602.05629): two hidden ReLU layers of 200 units.

    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(two_nn().init, jax.random.key(0))))
    199210
    """
    _check("two_nn", num_features, num_classes)
    return mlp(num_features, 200, 200, num_classes)


@_origins.recorded
def fedavg_cnn(num_classes: int = 10) -> Model:
    """Builds the CNN of McMahan et al. 2017 (arXiv:1602.05629) for 28 x 28 x 1 images.

    Its layers are a 5x5 convolution to 32 channels, a 2x2 max pool, a 5x5 convolution to 64 channels, a
    pool, and 512 ReLU units. Both convolutions are padded to keep the size, which the paper's parameter
    count implies.

    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(fedavg_cnn().init, jax.random.key(0))))
    1663370
    """
    _validate.at_least_one("fedavg_cnn", "num_classes", num_classes, "set it to the number of classes in your data")
    return conv_net((28, 28, 1), (32, 64), (512,), num_classes, groups=None)


@_origins.recorded
def lenet_gn(image_shape: tuple[int, int, int] = (28, 28, 1), num_classes: int = 10) -> Model:
    """Builds a small CNN with GroupNorm, for sweeps over many clients.

    Its layers are a 5x5 convolution to 16 channels, GroupNorm (8 groups), a 2x2 max pool, the same again
    with 32 channels, and 64 ReLU units. GroupNorm's statistics are of single examples, so that examples
    of a batch do not influence each other. `image_shape` is (height, width, channels), with sides of at least 4.

    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(lenet_gn().init, jax.random.key(0))))
    114410
    """
    if len(image_shape) != 3 or min(image_shape[:2]) < 4:
        raise ValueError(
            f"lenet_gn(image_shape={image_shape}): image_shape must be (height, width, channels), and its two pooling "
            "layers need a height and width of at least 4. For smaller inputs, use two_nn."
        )
    _validate.at_least_one("lenet_gn", "num_classes", num_classes, "set it to the number of classes in your data")
    return conv_net(image_shape, (16, 32), (64,), num_classes, groups=8)


def _check(where: str, num_features: int, num_classes: int) -> None:
    _validate.at_least_one(
        where,
        "num_features",
        num_features,
        "set it to the product of an example's shape, such as 784 for 28 x 28 images",
    )
    _validate.at_least_one(where, "num_classes", num_classes, "set it to the number of classes in your data")


def _new_mlp(keys: layers.Keys, *sizes: int) -> Tree:
    return {f"dense_{i}": layers.new_dense(keys, sizes[i], sizes[i + 1]) for i in range(len(sizes) - 1)}


def _scaled(x: jax.Array) -> jax.Array:
    """Images of bytes in [0, 1]; anything else as it is."""
    return x / 255 if x.dtype == jnp.uint8 and x.ndim > 2 else x


def _check_images(shape: tuple[int, ...], image_shape: tuple[int, int, int], pools: int) -> None:
    """Raises a `ValueError` unless a batch has the model's channels, and as many pixels after its pools."""
    pixels = [math.prod(side >> pools for side in sides) for sides in (shape[1:3], image_shape[:2])]
    if not pools or (shape[3:] == (image_shape[2],) and pixels[0] == pixels[1]):
        return
    if shape[1:] == (image_shape[2], *image_shape[:2]):
        cure = "put channels last with x.transpose(0, 2, 3, 1)"
    elif math.prod(shape[1:]) == math.prod(image_shape):
        cure = f"write x.reshape{(-1, *image_shape)}"
    else:
        cure = "build a model for your image size, such as lenet_gn(image_shape=(height, width, channels))"
    raise ValueError(f"x of shape {shape}: this CNN takes images of shape {tuple(image_shape)}; {cure}.")


def _mlp(params: Tree, x: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns the input of the last dense layer, and its output."""
    x = _scaled(x)
    x = x.reshape(x.shape[0], -1)
    for i in range(len(params) - 1):
        x = jax.nn.relu(layers.dense(params[f"dense_{i}"], x))
    return x, layers.dense(params[f"dense_{len(params) - 1}"], x)


def conv_net(
    image_shape: tuple[int, int, int],
    channels: tuple[int, ...],
    hidden: tuple[int, ...],
    num_classes: int,
    *,
    groups: int | None,
) -> Model:
    """Builds blocks of 5x5 convolution, optional GroupNorm, ReLU and 2x2 max pool, followed by dense layers.

    `channels` has a number for each block, `hidden` one for each hidden dense layer. Without `groups` there is no norm.
    """

    def init(keys: layers.Keys) -> Tree:
        params = {}
        height, width, features = image_shape
        for i, out in enumerate(channels):
            params[f"conv_{i}"] = layers.new_conv(keys, 5, features, out)
            if groups is not None:
                params[f"norm_{i}"] = layers.new_norm(keys, out)
            height, width, features = height // 2, width // 2, out
        return params | {"mlp": _new_mlp(keys, height * width * features, *hidden, num_classes)}

    def apply(params: Tree, x: jax.Array) -> jax.Array:
        return _conv_net(image_shape, len(channels), groups, params, x)[1]

    def features_and_logits(params: Tree, x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        return _conv_net(image_shape, len(channels), groups, params, x)

    model = from_pair(layers.initialiser(init), apply)
    model = model._replace(methods=layers.call_dense, scales_bytes=True)
    paths = [f"conv_{i}" for i in range(len(channels))] + [f"mlp/dense_{i}" for i in range(len(hidden) + 1)]
    refusal = submodels.mixing("use a model without GroupNorm, such as heterofl_cnn or pfllib_cnn")
    model = submodels.declared(model, submodels.in_sequence(paths) if groups is None else refusal)
    return with_head(model, features_and_logits, f"mlp/dense_{len(hidden)}")


def _conv_net(
    image_shape: tuple[int, int, int], blocks: int, groups: int | None, params: Tree, x: jax.Array
) -> tuple[jax.Array, jax.Array]:
    x = _scaled(x)
    _check_images(x.shape, image_shape, blocks)
    for i in range(blocks):
        x = layers.conv(params[f"conv_{i}"], x)
        if groups is not None:
            x = layers.group_norm(params[f"norm_{i}"], x, groups)
        # max and relu commute: pooling first leaves relu a quarter of the values.
        x = jax.nn.relu(layers.max_pool(x))
    return _mlp(params["mlp"], x)
