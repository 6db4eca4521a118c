"""The training recipe of a comparison: augmentation, standardisation, precision, weight and rate decay, clipping.

A local step with gradient g, which includes a method's terms, is that of PyTorch's `clip_grad_norm_` and `SGD`:

    g <- g min(1, clip / |g|) + weight_decay w
    m <- momentum m + g
    w <- w - learning_rate decay^round m

The recipe takes a value only if no function of the comparison has an argument of that name.
"""

import functools
from collections.abc import Callable, Set
from typing import Any

import jax.numpy as jnp
import optax

from jfed import _marks, _validate, local
from jfed.core import ClientWork
from jfed.experiment import options, registry
from jfed.experiment.plan import _by_name
from jfed.experiment.plan._by_name import Values
from jfed.local import regularisers
from jfed.models.precision import precision_name

_STANDARDISE = ("standardise", "standardize")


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
    local_steps: int | None = None,
    client_optimizer: str | None = None,
    keep_optimizer: bool | None = None,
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
    links.append(_optimizer(client_optimizer, learning_rate, momentum))
    if callable(decay):
        links.append(local.scale_by_round(decay))
    elif decay is not None:
        _check_number("decay", decay)
        if _validate.is_concrete(decay) and not 0 < decay <= 1:
            raise ValueError(f"compare(decay={decay}): it must lie in (0, 1]; 0.998 is usual, and 1 keeps the rate.")
        links.append(local.scale_by_round(lambda rounds: jnp.asarray(decay, float) ** rounds))
    work = local.sgd(
        loss,
        optax.chain(*links),
        batch_size=batch_size,
        epochs=epochs,
        augment=registry.augment(augment),
        keep_optimizer=keep_optimizer or False,
    )
    if local_steps is None:
        return work
    _validate.at_least_one("compare", "local_steps", local_steps, "leave it out to train whole epochs")
    return _with_steps(work, local_steps)


def _optimizer(name: str | None, learning_rate: Any, momentum: Any) -> optax.GradientTransformation:
    if name == "adam":
        return optax.adam(learning_rate, b1=0.9 if momentum is None else momentum)
    if name not in (None, "sgd"):
        raise ValueError(
            f"compare(client_optimizer={_validate.shown(name)}): choose sgd or adam, or give your own `work`."
        )
    return optax.sgd(learning_rate, momentum)


def _with_steps(work: Any, steps: int) -> ClientWork:
    """A work in which every client takes so many steps, through as many epochs as that needs."""
    return work._replace(
        steps=_marks.carry(work.steps, lambda size: jnp.full_like(jnp.asarray(size), steps), "batch_size", "gradients"),
        remake=lambda change: _with_steps(work.remake(change), steps),
    )


def _check_number(name: str, value: Any) -> None:
    if isinstance(value, str | bool) or callable(value):
        raise ValueError(f"compare({name}={_validate.shown(value)}): it must be a number; None leaves it out.")


def spellings(name: str) -> set[str]:
    """The names of a value."""
    return {*_STANDARDISE} if name in _STANDARDISE else {name}


def set_in(given: Values) -> set[str]:
    """Returns the names of the recipe's values that are not None, or have a list to try."""
    names = {name for name, value in given.items() if value is not None}
    return names.union(given.get("tune", {}), given.get("grid", {})) & {*options.names("recipe", "model")}


def makes_work(values: Values) -> bool:
    """Whether a cell with these values trains by the work that `compare` makes."""
    return "work" not in values and _by_name.takes_work(values["method"], values)


def check_has_default_work(label: str, names: Set[str], values: Values) -> None:
    """Refuses values of the recipe for a method that does not train by the work that `compare` makes."""
    if not makes_work(values):
        name = min(names & {*options.names("recipe")})
        raise ValueError(
            f"compare({name}=...): {label} has its own work, which does not take it; give the value to "
            f"single methods, as in fedavg:{name}=..., or build it into that work."
        )


def work(names: Set[str]) -> Callable[..., ClientWork]:
    """Returns `sgd` as a function that takes only these of the recipe's values."""
    left_out: Values = {name: None for name in options.names("recipe") if name not in names}
    return functools.partial(sgd, **left_out)


def standardises(given: Values, names: Set[str]) -> bool:
    """Whether a cell standardises its inputs, by either spelling; `names` are those that the recipe takes."""
    flags = {name: given[name] for name in _STANDARDISE if name in names and name in given}
    _validate.flags("compare", **flags)
    if any(flags.values()) and (_trains_own_model(given) or "metrics" in given):
        raise ValueError(
            "compare(standardise=True): it cannot be applied to a custom loss, metrics or work. Give "
            "standardise=False, and build them from models.standardised(model, mean, deviation)."
        )
    return any(flags.values())


def arithmetic(given: Values, names: Set[str]) -> tuple[str, bool]:
    """A cell's precision, and whether it recomputes activations; `names` are those that the recipe takes."""
    taken = {name: given[name] for name in names if name in given}
    precision = precision_name("compare", taken.get("precision", options.OPTIONS["precision"].default))
    remat = taken.get("remat", False)
    _validate.flags("compare", remat=remat)
    if (remat or precision != "float32") and _trains_own_model(given):
        value = "remat=True" if remat else f"precision={precision!r}"
        model = "rematerialised(model)" if remat else f"mixed_precision(model, {precision!r})"
        raise ValueError(
            f"compare({value}): it cannot be applied to a custom loss or work. Remove it, and build the loss from "
            f"models.{model}."
        )
    return precision, bool(remat)


def _trains_own_model(given: Values) -> bool:
    return "loss" in given or ("work" in given and not {"loss", "model"} & _by_name.takes(given["work"]))
