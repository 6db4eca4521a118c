"""The local training and the sampler that a comparison makes, and its recipe: augmentation, decays and clipping.

A local step with gradient g, which includes a method's terms, is that of PyTorch's `clip_grad_norm_` and `SGD`:

    g <- g min(1, clip / |g|) + weight_decay w
    m <- momentum m + g
    w <- w - learning_rate decay^round m
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import local, sampling
from jfed._base import _marks, _validate
from jfed.core import ClientWork, Sampler, Tree
from jfed.experiment import _by_name, _optimizers, options, registry
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.clients import examples_of
from jfed.local import _accumulation, regularisers
from jfed.parallel._traced import specs


def plain_sgd(
    loss: Callable, learning_rate: optax.ScalarOrSchedule, batch_size: int, epochs: int, momentum: Any = None
) -> ClientWork:
    """Makes the work of a cell without a recipe."""
    return local.sgd(loss, optax.sgd(learning_rate, momentum), batch_size=batch_size, epochs=epochs)


def gradient(loss: Callable, batch_size: int | None, chunk_size: int = 64) -> ClientWork:
    """Makes the work of a method whose clients only compute a gradient; None takes all of a client's examples."""
    if batch_size is None:
        return local.gradient(loss, chunk_size=chunk_size)
    return local.stochastic_gradient(loss, batch_size=batch_size)


def uniform(work: ClientWork, cohort: int | None, num_clients: int = 1) -> Sampler:
    """Makes the default sampler."""
    if cohort is None or cohort == num_clients:
        return sampling.full(steps=work.steps)
    return sampling.uniform(cohort, steps=work.steps)


def sgd(
    loss: Callable,
    learning_rate: optax.ScalarOrSchedule,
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
    optimizer: Any = None,
    warmup: Any = None,
    lr_schedule: Any = None,
    accumulate: int | None = None,
    drop_last: bool | None = None,
    shuffle: bool | None = None,
    batches: Any = None,
    rounds: int = 1,
    model: Any = None,
    train: Any = None,
    counts_steps: bool = False,
) -> ClientWork:
    """Makes the work of a cell with a recipe; its arguments are the values of `compare`, and floats may be traced.

    With `counts_steps` the optimizer continues over the rounds, so that a schedule can follow its steps.
    """
    links = []
    if clip is not None:
        _check_number("clip", clip)
        _validate.positive("compare", "clip", clip, "10 is a usual gradient norm, and None turns clipping off")
        links.append(regularisers.clip_gradient(clip))
    if weight_decay is not None:
        _check_number("weight_decay", weight_decay)
        _validate.at_least_zero("compare", "weight_decay", weight_decay, "0.001 is usual")
    supplied = {"learning_rate": learning_rate, "momentum": momentum, "weight_decay": weight_decay}
    supplied["hidden"] = functools.partial(_hidden_matrices, loss, model, train)
    supplied["stacked_vectors"] = tuple if weight_decay is None else lambda: _stacked_vectors(loss, model, train)
    links += _optimizer(_validate.one_of("compare", optimizer=optimizer, client_optimizer=client_optimizer), supplied)
    if warmup is not None or lr_schedule is not None:
        steps = local_steps or 1
        factor = _schedule(warmup, lr_schedule, rounds * steps)
        by_round = local.scale_by_round(lambda t: factor((t + 0.5) * steps))
        links.append(optax.scale_by_schedule(factor) if counts_steps else by_round)
    if callable(decay):
        links.append(local.scale_by_round(decay))
    elif decay is not None:
        _check_number("decay", decay)
        if _validate.is_concrete(decay) and not 0 < decay <= 1:
            raise ValueError(
                f"compare(decay={decay}): it must lie in (0, 1], since it multiplies the learning rate after each "
                "round. A usual value is 0.998, and 1 keeps the learning rate constant."
            )
        links.append(local.scale_by_round(lambda rounds: jnp.asarray(decay, float) ** rounds))
    work = local.sgd(
        accumulating(loss, accumulate),
        optax.chain(*links),
        batch_size=batch_size,
        epochs=epochs,
        augment=registry.augment(augment),
        keep_optimizer=keep_optimizer or False,
        drop_last=drop_last or False,
        shuffle=True if shuffle is None else shuffle,
        batches=batches,
    )
    if local_steps is None:
        return work
    _validate.at_least_one("compare", "local_steps", local_steps, "leave it out to train whole epochs")
    return _with_steps(work, local_steps)


def accumulating(loss: Callable, accumulate: int | None) -> Callable:
    """The loss for the option `accumulate`."""
    if accumulate is None:
        return loss
    _validate.at_least_one(
        "compare", "accumulate", accumulate, "it is the number of microbatches into which each batch is split"
    )
    return _accumulation.in_microbatches(loss, accumulate)


def _optimizer(given: Any, supplied: Values) -> list[optax.GradientTransformation]:
    """The optimizer that a name or a function makes, and before SGD and Adam their weight decay."""
    given = "sgd" if given is None else given
    function, _, named = registry.found("optimizer", given) if isinstance(given, str) else (given, [], {})
    if twice := named.keys() & {*supplied, "b1"} - (_by_name.takes(function) & {"b1"}):
        option = min(twice).replace("b1", "momentum")
        raise ValueError(
            f"compare(optimizer={given!r}): {min(twice)} cannot be set inside the optimizer's name, because tables "
            f"would not show it. Give the option {option} separately instead."
        )
    supplied = {name: x for name, x in supplied.items() if x is not None}
    made = registry.made("optimizer", given, supplied) if callable(function) else given
    if not isinstance(made, optax.GradientTransformation):
        raise ValueError(
            f"compare(optimizer={_validate.shown(given)}): this does not give an optax optimizer. Give a name such as "
            "adamw, or a function that takes learning_rate and returns an optax optimizer."
        )
    is_coupled = function in (_optimizers.sgd, _optimizers.adam)
    optional = {"hidden", "stacked_vectors", *["weight_decay"] * is_coupled}
    if unused := supplied.keys() - optional - _by_name.takes(function):
        name = "learning_rate" if "learning_rate" in unused else min(unused)
        example = "such as lambda learning_rate: optax.adam(learning_rate)"
        ending = example if name == "learning_rate" else f"or leave {name} out"
        raise ValueError(
            f"compare(optimizer=...): this optimizer would ignore {name}, because it has no argument of that name. "
            f"Give a function that takes {name} and returns the optimizer, {ending}."
        )
    decays = is_coupled and "weight_decay" in supplied
    return [regularisers.decay_weights(supplied["weight_decay"]), made] if decays else [made]


def _hidden_matrices(loss: Callable, model: Any, train: Any) -> Values:
    return specs.hidden_matrices(loss, *_params_and_batch(model, train))


def _stacked_vectors(loss: Callable, model: Any, train: Any) -> list[str]:
    try:
        return specs.stacked_vectors(loss, *_params_and_batch(model, train))
    except Exception:  # AdamW also trains losses that need more than two examples; a wrong one fails in its step
        return []


def _params_and_batch(model: Any, train: Any) -> tuple[Tree, Tree]:
    with jax.ensure_compile_time_eval():
        examples = examples_of(train(0) if callable(train) else train)
    batch = jax.tree.map(lambda x: jax.ShapeDtypeStruct((2, *x.shape[1:]), x.dtype), examples)
    return jax.eval_shape(model.init, jax.random.key(0)), batch


def _schedule(warmup: Any, decay: Any, steps: int) -> Callable[[Any], Any]:
    """The factor of the learning rate after some of so many steps, as in optax and transformers."""
    warmup = 0 if warmup is None else warmup
    _check_number("warmup", warmup)
    _validate.at_least_zero("compare", "warmup", warmup, "give a number of steps, or a share of the run such as 0.05")
    rising, falling = jnp.where(warmup < 1, warmup * steps, warmup), registry.with_arguments("lr_schedule", decay)
    if not (falling is None or callable(falling)):
        raise ValueError(
            f"compare(lr_schedule={_validate.shown(decay)}): it must be a name or a function. Give a name such as "
            "cosine, or a function from the progress of the run (0 to 1) to a factor of the learning rate."
        )
    with jax.ensure_compile_time_eval():
        first = 1.0 if falling is None else float(falling(jnp.zeros(())))
    if abs(first - 1) > 1e-3:
        raise ValueError(
            "compare(lr_schedule=...): this function maps the progress of the run to a factor of the learning rate, "
            f"so it must begin at 1, not {first:g}. To use a schedule of optax, give it as learning_rate instead."
        )

    def factor(done: Any) -> Any:
        after = 1.0 if falling is None else falling(jnp.clip((done - rising) / jnp.maximum(steps - rising, 1), 0, 1))
        return jnp.where(done < rising, done / jnp.where(rising > 0, rising, 1), after)

    return factor


def rate_at(values: Values) -> Callable[[int], float] | None:
    """`steps completed -> learning rate` of a strategy with these values; None if its optimizer is given whole."""
    rate, warmup, decay = values.get("learning_rate"), values.get("warmup"), values.get("lr_schedule")
    if rate is None or any(isinstance(values.get(name), optax.GradientTransformation) for name in options.OPTIMIZER):
        return None

    def rate_fn(done: int) -> float:
        factor = _schedule(warmup, decay, values["rounds"] * values["local_steps"])
        return float((rate(done) if callable(rate) else rate) * factor(done))

    return rate_fn


def _with_steps(work: Any, steps: int) -> ClientWork:
    """A work in which every client takes so many steps, through as many epochs as that needs."""
    return work._replace(
        steps=_marks.carry(work.steps, lambda size: jnp.full_like(jnp.asarray(size), steps), "local_steps"),
        remake=lambda change: _with_steps(work.remake(change), steps),
    )


def _check_number(name: str, value: Any) -> None:
    if isinstance(value, str | bool) or callable(value):
        raise ValueError(
            f"compare({name}={_validate.shown(value)}): it must be a number. Give a number, or None to train without "
            f"{name}."
        )


def makes_work(values: Values) -> bool:
    """Whether a cell with these values trains by the work that `compare` makes."""
    return "work" not in values and _by_name.takes_work(values["method"], values)


def work(values: Values, *, counts_steps: bool) -> Callable[..., ClientWork]:
    """Returns `sgd` as a function that takes only these of the recipe's values, and what they need besides."""
    left_out: Values = {name: None for name in options.names("recipe") if name not in values}
    optimizers = [values[name] for name in options.OPTIMIZER if name in values]
    if not values.keys() & {"warmup", "lr_schedule"}:
        left_out["rounds"] = 1
    elif counts_steps:  # the length of a schedule also needs the default steps of a round
        left_out.pop("local_steps", None)
    if not optimizers:
        left_out |= {"model": None, "train": None}
    if any(isinstance(x, optax.GradientTransformation) for x in optimizers):
        left_out |= {"learning_rate": None, "momentum": None}
    return functools.partial(sgd, **left_out, counts_steps=counts_steps)
