"""Changes of the examples of all clients or of chosen ones: domain shift, corruptions, noisy labels and long tails.

    rotate  hue  saturation  brightness  contrast  blur  noise      of inputs, also of a client's test examples
    noisy_labels  long_tail                                         of training examples only

With a second number `to`, the amount rises evenly from the first chosen client to the last: `rotate(0, 75)` gives six
clients 0, 15, ..., 75 degrees. Images are bytes, or floats between 0 and 1. Unlike an augmentation, a change is made
once, before training.

>>> examples = {"x": np.array([[[1.0, 0.0], [0.0, 0.0]]]), "y": np.array([7])}
>>> print(apply(jax.random.key(0), rotate(90), examples)["x"][0].round())
[[0. 0.]
 [1. 0.]]
"""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import jax
import numpy as np

from jfed import messages
from jfed._base import _origins, _validate
from jfed.core import Tree
from jfed.data import _looks, _parts
from jfed.data._checks import leaf_named, numpy_generator

_CHUNK = 2**20  # numbers that become floats at once


class Change(NamedTuple):
    """A change of examples.

    Attributes:
      function: `(key, examples) -> examples` on the host, for the rows of all chosen clients together. They have two
        more leaves: "place", from 0 for the first chosen client to 1 for the last, and "row", which the function must
        keep if it leaves out rows.
      tested: whether `run.compare` also changes the test examples of these clients.
    """

    function: Callable[[jax.Array, dict[str, np.ndarray]], dict[str, np.ndarray]]
    tested: bool = True


@messages.passes_doubts_on
def apply(key: jax.Array, change: Change, part: Tree, clients: Sequence[int] | None = None) -> Tree:
    """Applies a change.

    Args:
      key: for its random numbers.
      change: such as `rotate(30)`.
      part: a `Population`, or examples, which count as one client.
      clients: the ids of the clients to change; by default all.

    Returns:
      The population or the examples, with the rows that remain in their old order.
    """
    rows = _parts.rows_of(part)
    everyone = range(rows.clients or 1)
    ids = list(everyone if clients is None else clients)
    if not all(_validate.is_whole(i) and i in everyone for i in ids):
        raise ValueError(
            f"apply(clients={_validate.shown(clients)}): clients must be client ids from 0 to {everyone[-1]}."
        )
    if not isinstance(rows.examples, Mapping):
        raise ValueError(
            f"changes.apply: the examples are of type {type(rows.examples).__name__}, not a dict. Give a dict such as "
            f"{{'x': x, 'y': y}}."
        )
    if reserved := rows.examples.keys() & {"row", "place"}:
        raise ValueError(
            f"changes.apply: the examples have the key {min(reserved)!r}, which changes use internally. Rename this "
            "key."
        )
    place = np.zeros(len(everyone))
    place[ids] = np.linspace(0, 1, len(ids))
    is_chosen = np.isin(rows.owner, ids)
    if not is_chosen.any():
        return part
    given = rows.with_leaves(row=np.arange(len(is_chosen)), place=place[rows.owner]).at(is_chosen).examples
    changed = given | change.function(key, dict(given))
    if len({len(x) for x in jax.tree.leaves(changed)}) > 1:
        raise ValueError(
            "The function of a Change returned arrays with different numbers of rows. If it drops rows, drop the same "
            "rows from every array of the examples, including 'row' and 'place'."
        )
    kept = np.asarray(changed["row"])
    new = _parts.Rows({name: changed[name] for name in rows.examples}, rows.owner[kept], rows.clients)
    order = np.argsort(np.append(kept, np.flatnonzero(~is_chosen)), kind="stable")
    return (new if is_chosen.all() else _parts.joined(new, rows.at(~is_chosen))).at(order).part()


@_origins.recorded
def rotate(degrees: float, to: float | None = None) -> Change:
    """Rotates images counter-clockwise, bilinearly and filled with 0; masks turn with them, filled with -1."""
    amounts = _amounts("rotate", degrees, to, low=-math.inf)
    of_images = _of_images("rotate", _looks.rotated, amounts)

    def changed(key: jax.Array, examples: dict) -> dict:
        y = examples.get("y", np.zeros(0))
        if y.ndim < 3 or y.shape[:3] != examples["x"].shape[:3]:
            return of_images.function(key, examples)
        masks = y.reshape(*y.shape[:3], -1).astype(np.promote_types(y.dtype, np.int8))
        masks = _in_chunks(functools.partial(_looks.rotated, order=0, fill=-1), masks, amounts(examples))
        return of_images.function(key, examples) | {"y": masks.reshape(y.shape)}

    return Change(changed)


@_origins.recorded
def hue(turns: float, to: float | None = None) -> Change:
    """Turns the hues of colour images; 0.5 gives the complementary colours."""
    return _of_images("hue", _looks.hue, _amounts("hue", turns, to, low=-1, high=1), channels=(3,))


@_origins.recorded
def saturation(factor: float, to: float | None = None) -> Change:
    """Multiplies the saturation of colour images; 0 makes them grey."""
    return _of_images("saturation", _looks.saturation, _amounts("saturation", factor, to), channels=(3,))


@_origins.recorded
def brightness(factor: float, to: float | None = None) -> Change:
    """Multiplies the brightness of images."""
    return _of_images("brightness", _looks.brightness, _amounts("brightness", factor, to), channels=(1, 3))


@_origins.recorded
def contrast(factor: float, to: float | None = None) -> Change:
    """Multiplies the contrast of images."""
    return _of_images("contrast", _looks.contrast, _amounts("contrast", factor, to), channels=(1, 3))


@_origins.recorded
def blur(pixels: float, to: float | None = None) -> Change:
    """Blurs images by a Gaussian of this standard deviation."""
    return _of_images("blur", _looks.blurred, _amounts("blur", pixels, to))


@_origins.recorded
def noise(deviation: float, to: float | None = None) -> Change:
    """Adds Gaussian noise to any inputs; bytes count as 0 to 1 and are clipped, floats are not."""
    amounts = _amounts("noise", deviation, to)

    def changed(key: jax.Array, examples: dict) -> dict:
        x = leaf_named("noise", examples, "x")
        _validate.one_input("noise", x)
        if x.dtype.kind in "iub" and x.dtype != np.uint8:
            raise ValueError(
                f"noise(x of {x.dtype}): noise can be added only to floats or to uint8 images. Convert the inputs, as "
                "in x.astype('float32')."
            )
        drawn = numpy_generator("noise", key).standard_normal(x.shape, np.float32)
        drawn *= np.expand_dims(amounts(examples), tuple(range(1, x.ndim)))
        noisy = np.round(x + 255 * drawn).clip(0, 255) if x.dtype == np.uint8 else x + drawn
        return {"x": noisy.astype(x.dtype)}

    return Change(changed)


@_origins.recorded
def noisy_labels(rate: float, to: float | None = None, *, num_classes: int, kind: str = "uniform") -> Change:
    """Replaces labels at random.

    Args:
      rate: the probability that a label is replaced.
      to: that of the last chosen client, if it differs.
      num_classes: K.
      kind: "uniform" draws among all classes, as FedCorr does, so that a share `rate (K - 1) / K` becomes wrong;
        "symmetric" draws among the other classes; "pair" takes the next class.

    Returns:
      The change.
    """
    amounts = _amounts("noisy_labels", rate, to, high=1)
    _validate.whole_number("noisy_labels", "num_classes", num_classes, "give the number of classes", low=2)
    steps = {"uniform": (0, num_classes), "symmetric": (1, num_classes), "pair": (1, 2)}
    if kind not in steps:
        raise ValueError(f"noisy_labels(kind={kind!r}): kind must be one of {', '.join(steps)}.")

    def changed(key: jax.Array, examples: dict) -> dict:
        y, rng = _classes("noisy_labels", examples, num_classes), numpy_generator("noisy_labels", key)
        is_replaced = (rng.random(len(y)) < amounts(examples)) & (y >= 0)
        return {"y": np.where(is_replaced, (y + rng.integers(*steps[kind], len(y))) % num_classes, y).astype(y.dtype)}

    return Change(changed, tested=False)


@_origins.recorded
def long_tail(factor: float, *, num_classes: int) -> Change:
    """Keeps `int(n factor^(c / (K - 1)))` of the n examples of class c, at least one; 0.01 is an imbalance of 100."""
    _amounts("long_tail", factor, None, high=1)
    _validate.whole_number("long_tail", "num_classes", num_classes, "give the number of classes", low=2)

    def changed(key: jax.Array, examples: dict) -> dict:
        y = _classes("long_tail", examples, num_classes)
        shares = factor ** (np.arange(num_classes) / (num_classes - 1))
        wanted = np.maximum(np.bincount(y[y >= 0], minlength=num_classes) * shares, 1).astype(int)
        place = _parts.ranks(y, numpy_generator("long_tail", key).random(len(y)))
        return jax.tree.map(lambda x: x[(y < 0) | (place < wanted[y.clip(0)])], examples)

    return Change(changed, tested=False)


def _amounts(where: str, first: float, to: float | None, low: float = 0, high: float = math.inf) -> Callable:
    """Checks the amounts of the first and the last client, and returns `examples -> the amount of each`."""
    last = first if to is None else to
    for amount in (first, last):
        if isinstance(amount, str) or not (math.isfinite(amount) and low <= amount <= high):
            raise ValueError(f"{where}({amount!r}): this amount is not valid. Give a finite number in [{low}, {high}].")

    def of_each(examples: dict) -> np.ndarray:
        if last != first and not examples["place"].any():
            messages.note(
                f"{where}({first}, {last}) varies its amount from client to client, but these examples belong to one "
                f"client or to a shared set, so all of them get the amount {first}."
            )
        return (first + (last - first) * examples["place"]).astype(np.float32)

    return of_each


def _of_images(where: str, function: Callable, amounts: Callable, channels: tuple[int, ...] = ()) -> Change:
    """A change by a function of `_looks`; one that names its `channels` changes colours."""

    def changed(key: jax.Array, examples: dict) -> dict:
        x = leaf_named(where, examples, "x")
        _validate.one_input(where, x)
        if channels and math.prod(x.shape[3:]) not in channels:
            images = (
                "grey or colour images, with 1 or 3 channels" if 1 in channels else "colour images, with 3 channels"
            )
            raise ValueError(
                f"{where}(x of shape {x.shape}): it needs {images} in the last axis. Convert x to the shape [examples, "
                "height, width, 3], or use another change, such as rotate or blur."
            )
        if channels and x.dtype != np.uint8 and not -1e-5 <= x.min() <= x.max() <= 1 + 1e-5:
            raise ValueError(
                f"{where}: it needs pixel values in [0, 1], but some lie outside. Apply this change to the images "
                "before you standardise them, or scale them to [0, 1]."
            )
        return {"x": _in_chunks(functools.partial(_on_pixels, where, function), x, amounts(examples))}

    return Change(changed)


@functools.partial(jax.jit, static_argnums=(0, 1))
def _on_pixels(where: str, function: Callable, x: jax.Array, amounts: jax.Array) -> jax.Array:
    return _looks.on_pixels(where, lambda images: function(images, amounts), x)


def _in_chunks(function: Callable, x: np.ndarray, amounts: np.ndarray) -> np.ndarray:
    """Calls `function(x, amounts)` on chunks of one size, so that it compiles once."""
    changed, size = np.empty_like(x), min(max(_CHUNK // x[0].size, 1), 256)
    for first in range(0, len(x), size):
        rows = np.arange(first, first + size).clip(max=len(x) - 1)
        changed[rows] = function(x[rows], amounts[rows])
    return changed


def _classes(where: str, examples: dict, num_classes: int) -> np.ndarray:
    y = leaf_named(where, examples, "y")
    if y.ndim != 1 or y.dtype.kind not in "iu":
        raise ValueError(
            f"{where}(y of {y.dtype}{list(y.shape)}): this change needs one integer class label for each example. "
            "Convert y to such labels, or leave out the change if the task is not classification."
        )
    if y.max() >= num_classes:
        raise ValueError(
            f"{where}(num_classes={num_classes}): y has the label {y.max()}, but labels must be below num_classes. "
            f"Raise num_classes to {int(y.max()) + 1}, or number the classes from 0."
        )
    return y
