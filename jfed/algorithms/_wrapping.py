"""Builds on a method without losing what it declares."""

from collections.abc import Callable
from typing import Any

from jfed._base import _validate
from jfed._training import _declaration
from jfed.core import Algorithm


def wrapped(
    method: Algorithm,
    *,
    init: Callable | None = None,
    round: Callable | None = None,
    params: Callable | None = None,
    personal: Callable | None = None,
) -> Algorithm:
    """Replaces functions of a method by your own around them, for example to give it a further state.

    The result keeps what the method declares: how it is tested, the work that a clock counts, its bytes and its
    restrictions. Its epsilon and its secure sum are checked anew, since your round may call the method's twice.
    `method._replace` does the same, whereas a new `core.Algorithm` counts as FedAvg.

    Args:
      method: the one to build on.
      init: `params -> state`; by default, like the others, the method's own.
      round: `(state, cohort, key) -> (state, metrics)`.
      params: `state -> params`, the global model. A new `init` and a new `round` need it.
      personal: `(state, id) -> params`. With a new state, a method that has personal models needs it.

    Returns:
      The method with these functions.

    >>> import jax, jax.numpy as jnp, optax
    >>> from jfed import algorithms, core, local
    >>> work = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(0.5))
    >>> fedavg = algorithms.fedavg(work)
    >>> def round_fn(state, cohort, key):  # tests a moving average of the global model
    ...     inner, metrics = fedavg.round(state[0], cohort, key)
    ...     return (inner, (state[1] + fedavg.params(inner)) / 2), metrics
    >>> mine = wrapped(fedavg, init=lambda w: (fedavg.init(w), w), round=round_fn, params=lambda state: state[1])
    >>> population = core.Population(jnp.array([4.0]), jnp.array([0]), jnp.array([1]))
    >>> cohort = core.make_cohort(population, jnp.arange(1), steps=work.steps)
    >>> print(mine.params(mine.round(mine.init(jnp.array(0.0)), cohort, jax.random.key(0))[0]))
    1.0
    """
    _validate.parts("wrapped", algorithm=method)
    given: dict[str, Any] = {"init": init, "round": round, "params": params, "personal": personal}
    functions = {name: function for name, function in given.items() if function is not None}
    for name, function in functions.items():
        if not callable(function):
            raise ValueError(
                f"wrapped({name}={_validate.shown(function)}): it must be a function. Pass a function, or leave out "
                f"`{name}` to keep that of the wrapped method."
            )
    if init is not None and round is not None and params is None:
        raise ValueError(
            "wrapped(params=None): your `init` and `round` define a new state, and jfed cannot find the global model "
            "in it. Pass params=lambda state: method.params(inner), where inner is the wrapped method's state within "
            "yours."
        )
    if functions.keys() >= {"init", "round", "params"} and personal is None and method.personal is not None:
        raise ValueError(
            "wrapped(personal=None): the method has personal models, and jfed cannot find them in your new state. Pass "
            "personal=lambda state, i: method.personal(inner, i), where inner is the method's state within yours, or "
            "wrap method._replace(personal=None)."
        )
    return _declaration.explicit(method)._replace(**functions)
