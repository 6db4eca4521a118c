"""The training recipe of a comparison: augmentation, standardisation, weight decay, rate decay and gradient clipping.

A local step with gradient g, which includes a method's terms, is that of PyTorch's `clip_grad_norm_` and `SGD`:

    g <- g min(1, clip / |g|) + weight_decay w
    m <- momentum m + g
    w <- w - learning_rate decay^round m

The recipe takes a value only if no function of the comparison has an argument of that name. A cell without such values
keeps the plain work, and with it the checksum by which its folder resumes.
"""

import functools
from collections.abc import Callable, Mapping, Sequence, Set
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import _validate, local, models
from jfed.core import ClientWork, Population, Tree
from jfed.data._checks import owned_rows
from jfed.experiment import _by_name
from jfed.experiment._by_name import Values
from jfed.local import regularisers

OF_WORK = ("augment", "weight_decay", "decay", "clip")
OF_MODEL = ("standardise", "standardize")
TAKEN = "of the recipe"  # the key of a cell's values that holds the names that the recipe takes; no argument has it
_FUNCTIONS = ("method", "work", "sampler", "evaluate", "summarise")
_CHUNK = 2**22  # numbers that become floats at once
_IN_CAPTION = {
    "augment": "augmentation {}",
    "momentum": "momentum {}",
    "weight_decay": "weight decay {}",
    "decay": "a learning rate that decays by a factor of {} a round",
    "clip": "gradients clipped to norm {}",
}


def sgd(
    loss: Callable,
    learning_rate: Any,
    batch_size: int,
    epochs: int,
    momentum: Any = None,
    *,
    augment: str | Callable | None = None,
    weight_decay: Any = None,
    decay: Any = None,
    clip: Any = None,
) -> ClientWork:
    """Makes the work of a cell with a recipe; its arguments are the values of `compare`, and floats may be traced."""
    links = []
    if clip is not None:
        _check_number("clip", clip)
        _validate.positive("compare", "clip", clip, "10 is usual, and None does not clip")
        links.append(regularisers.clip_gradient(clip))
    if weight_decay is not None:
        _check_number("weight_decay", weight_decay)
        _validate.at_least_zero("compare", "weight_decay", weight_decay, "0.001 is usual")
        links.append(regularisers.decay_weights(weight_decay))
    links.append(optax.sgd(learning_rate, momentum))
    if decay is not None:
        _check_number("decay", decay)
        if _validate.is_concrete(decay) and not 0 < decay <= 1:
            raise ValueError(f"compare(decay={decay}): it must lie in (0, 1]; 0.998 is usual, and 1 keeps the rate.")
        links.append(local.scale_by_round(lambda rounds: jnp.asarray(decay, float) ** rounds))
    return local.sgd(loss, optax.chain(*links), batch_size=batch_size, epochs=epochs, augment=_by_name.augment(augment))


def _check_number(name: str, value: Any) -> None:
    if isinstance(value, str | bool) or callable(value):
        raise ValueError(f"compare({name}={_validate.shown(value)}): it must be a number; None leaves it out.")


def named_by(given: Values) -> set[str]:
    """Returns the names of the values that the functions of a cell take themselves."""
    return set().union(*(_by_name.takes(given.get(name)) for name in _FUNCTIONS))


def set_in(given: Values) -> set[str]:
    """Returns the names of the recipe's values that are not None, or have a list to try."""
    names = {name for name, value in given.items() if value is not None}
    return names.union(given.get("tune", {}), given.get("grid", {})) & {*OF_WORK, *OF_MODEL}


def has_default_work(values: Values) -> bool:
    """Whether a method trains by the work that `compare` makes, given its values without the defaults."""
    return "work" not in values and _by_name.takes_work(values["method"], values)


def work(names: Set[str]) -> Callable[..., ClientWork]:
    """Returns `sgd` as a function that takes only these of the recipe's values."""
    left_out: Values = {name: None for name in OF_WORK if name not in names}
    return functools.partial(sgd, **left_out)


def standardises(values: Values) -> bool:
    """Whether a cell standardises its inputs, by either spelling."""
    flags = {name: values[name] for name in OF_MODEL if name in values[TAKEN] and name in values}
    _validate.flags("compare", **flags)
    return any(flags.values())


def standardised(model: Any, train: Tree, given: Values) -> models.Model | models.Part:
    """Wraps the model of a cell, with the mean and the deviation of its training examples."""
    own_work = "work" in given and not {"loss", "model"} & _by_name.takes(given["work"])
    if own_work or "loss" in given or "metrics" in given:
        raise ValueError(
            "compare(standardise=True): your loss, metrics or work hold the model as it was; leave it out, and make "
            "them of models.standardised(model, mean, deviation)."
        )
    return models.standardised(model, *moments(train))


def moments(train: Tree) -> tuple[np.ndarray, np.ndarray]:
    """Computes the mean and the standard deviation of each channel, of bytes on the scale [0, 1].

    The channels of images [E, H, W, C] and of features [E, C] are the last axis; grey images [E, H, W] have one. A
    constant channel gets the deviation 1.
    """
    x = _inputs(train)
    rows = owned_rows("compare", train)[1] if isinstance(train, Population) else np.arange(len(x))
    channels = 1 if x.ndim in (1, 3) else x.shape[-1]
    origin = x[rows[0]].reshape(-1, channels).mean(0, dtype=float)  # squares far from the mean would cancel
    origins = np.resize(origin, x[0].size)
    sums = np.zeros((2, origins.size))
    step = max(1, _CHUNK // origins.size)
    for first in range(0, len(rows), step):
        centred = x[rows[first : first + step]].reshape(-1, origins.size) - origins
        sums += centred.sum(0), np.square(centred).sum(0)
    offset, square = sums.reshape(2, -1, channels).mean(1) / len(rows)
    if not np.isfinite(square).all():
        raise ValueError("compare(standardise=True): the inputs hold NaN or infinity; replace these values first.")
    scale = 255 if x.dtype == np.uint8 else 1
    deviation = np.sqrt(np.maximum(square - offset**2, 0))
    is_constant = deviation <= 1e-7 * np.abs(origin)
    mean, deviation = (origin + offset) / scale, np.where(is_constant, 1, deviation / scale)
    return mean.astype(np.float32), deviation.astype(np.float32)


def _inputs(train: Tree) -> np.ndarray:
    examples = train.examples if isinstance(train, Population) else train
    x: Any = examples.get("x") if isinstance(examples, Mapping) else None
    if hasattr(x, "dtype") and (jnp.issubdtype(x.dtype, jnp.floating) or (x.dtype == np.uint8 and x.ndim > 2)):
        return np.asarray(x)
    raise ValueError('compare(standardise=True): it needs an array "x" of floats, or of images as bytes; leave it out.')


def check_augment(values: Values, population: Population) -> None:
    """Traces each augmentation of a cell, so that one that does not fit the examples shows before anything trains."""
    if "augment" not in values[TAKEN] or not isinstance(population.examples, Mapping) or "x" not in population.examples:
        return
    batch = jax.tree.map(lambda x: x[:2], population.examples["x"])
    for given in (values["tune"] | values["grid"]).get("augment") or [values["augment"]]:
        augment = _by_name.augment(given)
        if augment is not None:
            jax.eval_shape(augment, jax.random.key(0), batch)


def caption(methods: Sequence[str], cells: Sequence[Values]) -> str:
    """Says what the recipe of these cells is, and of which methods where they differ; "" if they have none."""

    def whose(has: list[bool]) -> str:
        some = dict.fromkeys(method for method, one in zip(methods, has, strict=True) if one)
        if len(some) < len(set(methods)):
            return f" (only {', '.join(some)})"
        return "" if all(has) else " (in some runs)"

    def applied(values: Values, name: str) -> Any:
        of_recipe = values[TAKEN] | ({"momentum"} & _by_name.takes(values["work"]))
        return values.get(name) if name in of_recipe else None

    text, parts = "", []
    for name, words in _IN_CAPTION.items():
        used = [applied(values, name) for values in cells]
        shown = dict.fromkeys(getattr(one, "__name__", str(one)) for one in used if one is not None)
        if shown:
            parts.append(words.format(" or ".join(shown)) + whose([one is not None for one in used]))
    if parts and any(values[TAKEN] for values in cells):
        text += f" Local training has {', '.join(parts)}."
    has = [standardises(values) for values in cells]
    if any(has):
        text += f" Inputs are standardised by channel{whose(has)}."
    return text
