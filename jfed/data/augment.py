"""Random augmentations of images and text, for `local.sgd(augment=...)` and for learning from few labels or none.

    shift  crop  flip  hole  brighten     images [B, H, W] or [B, H, W, channels], floats or bytes
    resized_crop  colour_jitter  grey     those of domain generalisation; floats must lie between 0 and 1
    crop_flip                             the usual one for CIFAR
    blank  replace                        text, as tokens [B, T]
    chain                                 one after another

Each factory returns a pure function `(key, x [B, ...]) -> x`, which draws for every example by itself.

>>> augment = chain(shift(2), hole(8))
>>> jax.jit(augment)(jax.random.key(0), jnp.ones((5, 28, 28, 1))).shape
(5, 28, 28, 1)
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._base import _origins, _validate
from jfed.data import _looks

Augment = Callable[[jax.Array, jax.Array], jax.Array]
"""`(key, x [B, ...]) -> x [B, ...]`."""


@_origins.recorded
def chain(*augments: Augment) -> Augment:
    """Applies augmentations one after another; without any, nothing changes."""

    def augmented(key: jax.Array, x: jax.Array) -> jax.Array:
        for i, augment in enumerate(augments):
            x = augment(jax.random.fold_in(key, i), x)
        return x

    return augmented


@_origins.recorded
def shift(pixels: int) -> Augment:
    """Moves each image by up to so many pixels in both directions; what comes in from outside is 0."""
    _validate.at_least_one("shift", "pixels", pixels, "2 to 4 are usual for images of 28 pixels")

    def augmented(key: jax.Array, x: jax.Array) -> jax.Array:
        _, high, wide = _sides("shift", x)
        room = [(0, 0), (pixels, pixels), (pixels, pixels)] + [(0, 0)] * (x.ndim - 3)
        corners = jax.random.randint(key, (x.shape[0], 2), 0, 2 * pixels + 1)

        def cut(image: jax.Array, corner: jax.Array) -> jax.Array:
            rest = (0,) * (image.ndim - 2)
            return jax.lax.dynamic_slice(image, (corner[0], corner[1], *rest), (high, wide, *image.shape[2:]))

        return jax.vmap(cut)(jnp.pad(x, room), corners)

    return augmented


@_origins.recorded
def crop(smallest: float = 0.5) -> Augment:
    """Cuts a square out of each image and enlarges it to the size of the image.

    The square's side is a share of the image's side, drawn uniformly between `smallest` and 1.
    """
    _validate.within(
        "crop",
        "smallest",
        smallest,
        0.0,
        1.0,
        "it is the smallest side of a crop as a fraction of the image's side, such as 0.5",
    )

    def augmented(key: jax.Array, x: jax.Array) -> jax.Array:
        rows, high, wide = _sides("crop", x)
        keys = jax.random.split(key)
        share = jax.random.uniform(keys[0], (rows, 1), minval=max(smallest, 1e-3))
        sides = jnp.array([high, wide], float)
        corner = jax.random.uniform(keys[1], (rows, 2)) * (1 - share) * sides[None]

        def cut(image: jax.Array, scale: jax.Array, start: jax.Array) -> jax.Array:
            larger = jnp.broadcast_to(1 / scale, (2,))
            moved = jax.image.scale_and_translate(
                image, image.shape, (0, 1), larger, -start * larger, "linear", antialias=False
            )
            return _as_pixels(moved, image.dtype)

        return jax.vmap(cut)(x, share[:, 0], corner)

    return augmented


@_origins.recorded
def resized_crop(smallest: float = 0.7, *, ratio: float = 4 / 3) -> Augment:
    """Cuts out a random area of each image, and enlarges it, as torchvision's `RandomResizedCrop` does.

    The share of the area is uniform between `smallest` and 1. The aspect ratio, relative to that of the image, is
    log-uniform between `1 / ratio` and `ratio`. The first of ten draws that fits counts, or else the whole image.
    torchvision rounds the area and its place to whole pixels, which moves small images a little further.
    """
    _validate.within("resized_crop", "smallest", smallest, 0.001, 1.0, "0.7 is usual for PACS, and 0.08 for ImageNet")
    _validate.positive("resized_crop", "ratio", ratio, "1.33 is usual")

    def cut(key: jax.Array, image: jax.Array) -> jax.Array:
        area_key, ratio_key, corner_key = jax.random.split(key, 3)
        area = jax.random.uniform(area_key, (10,), minval=smallest)
        aspect = ratio ** jax.random.uniform(ratio_key, (10,), minval=-1.0)
        shares = jnp.vstack([jnp.sqrt(jnp.stack([area / aspect, area * aspect], 1)), jnp.ones((1, 2))])
        share = shares[jnp.argmax(jnp.all(shares <= 1, 1))]
        corner = jax.random.uniform(corner_key, (2,)) * (1 - share) * jnp.array(image.shape[:2], float)
        moved = jax.image.scale_and_translate(image, image.shape, (0, 1), 1 / share, -corner / share, "linear", False)
        return _as_pixels(moved, image.dtype)

    return lambda key, x: jax.vmap(cut)(jax.random.split(key, _sides("resized_crop", x)[0]), x)


@_origins.recorded
def colour_jitter(strength: float = 0.4, *, hue: float | None = None) -> Augment:
    """Changes brightness, contrast, saturation and hue as torchvision's `ColorJitter`, but always in this order.

    The first three are multiplied by `1 ± strength`. The hue turns by `± hue`, by default `strength` up to 0.5.
    """
    _validate.within("colour_jitter", "strength", strength, 0.0, 1.0, "0.4 is usual")
    turns = min(strength, 0.5) if hue is None else hue
    _validate.within("colour_jitter", "hue", turns, 0.0, 0.5, "0.1 is usual")

    def augmented(key: jax.Array, x: jax.Array) -> jax.Array:
        *drawn, of_hue = jax.random.uniform(key, (4, _sides("colour_jitter", x)[0]), minval=-1.0)

        def jittered(images: jax.Array) -> jax.Array:
            for change, amount in zip((_looks.brightness, _looks.contrast, _looks.saturation), drawn, strict=True):
                images = change(images, 1 + strength * amount)
            return _looks.hue(images, turns * of_hue)

        return _looks.on_pixels("colour_jitter", jittered, x)

    return augmented


@_origins.recorded
def grey(probability: float = 0.1) -> Augment:
    """Makes a share of the images grey, with the channels that they had."""
    _validate.within("grey", "probability", probability, 0.0, 1.0, "0.1 is usual")

    def augmented(key: jax.Array, x: jax.Array) -> jax.Array:
        is_chosen = jax.random.bernoulli(key, probability, _sides("grey", x)[:1])
        return tree.select(is_chosen, _looks.on_pixels("grey", _looks.grey, x), x)

    return augmented


@_origins.recorded
def flip() -> Augment:
    """Turns half of the images left to right."""

    def augmented(key: jax.Array, x: jax.Array) -> jax.Array:
        _sides("flip", x)
        return tree.select(jax.random.bernoulli(key, 0.5, x.shape[:1]), x[:, :, ::-1], x)

    return augmented


@_origins.recorded
def crop_flip(padding: int = 4) -> Augment:
    """Pads each image with zeros, cuts out a random part of its old size, and flips half of the images.

    This is the usual augmentation of CIFAR, torchvision's `RandomCrop(32, padding=4)` and `RandomHorizontalFlip()`.
    """
    _validate.at_least_one("crop_flip", "padding", padding, "4 is usual for images of 32 pixels")
    return chain(shift(padding), flip())


@_origins.recorded
def hole(pixels: int) -> Augment:
    """Sets a square of `pixels` x `pixels` to 0, which may lie partly outside (Cutout, arXiv:1708.04552).

    Cutout's code rounds an odd side down to an even one, and centres the square on the top left corner of a pixel.
    Here the centre lies anywhere in the image.
    """
    _validate.at_least_one("hole", "pixels", pixels, "a third of the image's side is usual")

    def augmented(key: jax.Array, x: jax.Array) -> jax.Array:
        rows, *sides = _sides("hole", x)
        middle = jax.random.uniform(key, (rows, 2, 1)) * jnp.array(sides)[None, :, None]
        inside = [jnp.abs(jnp.arange(side)[None] + 0.5 - middle[:, i]) < pixels / 2 for i, side in enumerate(sides)]
        covered = inside[0][:, :, None] & inside[1][:, None, :]
        return jnp.where(covered.reshape(covered.shape + (1,) * (x.ndim - 3)), jnp.zeros((), x.dtype), x)

    return augmented


@_origins.recorded
def brighten(strength: float) -> Augment:
    """Multiplies each image by a number between `1 - strength` and `1 + strength`."""
    _validate.within("brighten", "strength", strength, 0.0, 1.0, "0.4 is usual")

    def augmented(key: jax.Array, x: jax.Array) -> jax.Array:
        factor = 1 + strength * jax.random.uniform(key, x.shape[:1], minval=-1.0)
        bright = x * jnp.expand_dims(factor, range(1, x.ndim))
        return _as_pixels(bright, x.dtype)

    return augmented


@_origins.recorded
def blank(rate: float, *, token: int) -> Augment:
    """Replaces a share of all tokens by one, such as that of an unknown word."""
    _validate.within("blank", "rate", rate, 0.0, 1.0, "0.15 is usual")
    return lambda key, x: jnp.where(jax.random.bernoulli(key, rate, x.shape), jnp.asarray(token, x.dtype), x)


@_origins.recorded
def replace(rate: float, *, num_tokens: int) -> Augment:
    """Replaces a share of all tokens by random ones below `num_tokens`."""
    _validate.within("replace", "rate", rate, 0.0, 1.0, "0.1 is usual")
    _validate.at_least_one("replace", "num_tokens", num_tokens, "it is the size of the vocabulary")

    def augmented(key: jax.Array, x: jax.Array) -> jax.Array:
        keys = jax.random.split(key)
        drawn = jax.random.randint(keys[0], x.shape, 0, num_tokens).astype(x.dtype)
        return jnp.where(jax.random.bernoulli(keys[1], rate, x.shape), drawn, x)

    return augmented


def _as_pixels(values: jax.Array, dtype: jnp.dtype) -> jax.Array:
    """Converts floats to the dtype of images; a plain cast would darken bytes by rounding down, or wrap around."""
    if jnp.issubdtype(dtype, jnp.integer):
        limits = jnp.iinfo(dtype)
        values = jnp.clip(jnp.round(values), float(limits.min), float(limits.max))
    return values.astype(dtype)


def _sides(where: str, x: jax.Array) -> tuple[int, int, int]:
    """The number of images, their height and their width."""
    if x.ndim not in (3, 4):
        raise ValueError(
            f"{where}(x of shape {x.shape}): this augmentation needs images of shape [batch, height, width] or [batch, "
            "height, width, channels]. Reshape x into images, or leave out the augmentation."
        )
    if x.ndim == 4 and x.shape[1] in (1, 3) and x.shape[2] == x.shape[3] > 4:
        raise ValueError(
            f"{where}: images of shape {x.shape[1:]} seem to have their channels first, but this augmentation "
            "expects channels last. Transpose the images, or give channels_last=True to data.from_torch and "
            "models.from_torch."
        )
    return x.shape[0], x.shape[1], x.shape[2]
