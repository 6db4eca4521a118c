"""What the first-order methods share: their declaration, their step size, and the constants of their compressors."""

from collections.abc import Callable
from typing import Any, Literal, TypeAlias

import jax
import jax.numpy as jnp
import optax

from jfed import compress, declare, messages, tree
from jfed._base import _validate
from jfed._training import _declaration, _needs
from jfed.algorithms.builder import Server
from jfed.compress.words import link_of
from jfed.core import Algorithm, Cohort, Tree
from jfed.problems import Constants

StepSize = float | jax.Array | Literal["theory"]
Compressor: TypeAlias = optax.GradientTransformation | str | None

TRACKING: dict[str, Any] = {"equal_weights": True, "needs_mean": True}
"""Arguments of `build` for a method that relies on the plain mean of the clients' states."""


def declared(name: str, paper: str, **usual: Any) -> Callable:
    """Declares a method on gradients whose theorem takes all clients."""
    usual = {"step_size": "theory"} | usual
    return declare.method(name, paper=paper, usual=usual, gradients=True)


def for_all_clients(method: Algorithm, step_size: StepSize, num_clients: int) -> Algorithm:
    """The same method, whose round warns of a cohort below `num_clients` if it or its step size needs all clients."""
    declaration = _declaration.of(method)
    if not (declaration.needs_all or isinstance(step_size, str)):
        return method

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        slots = len(cohort.ids)
        if slots < num_clients and declaration.needs_all:
            _needs.warn_that_some_are_absent(declaration)
        elif slots < num_clients:
            messages.warn(
                messages.Notice,
                f"{declaration.name}(step_size='theory'): the convergence theorem is for all {num_clients} clients in "
                f"every round, but a round has at most {slots}, so the step size may be too large",
                "Tune step_multiple, and include values below 1",
            )
        return method.round(state, cohort, key)

    return _declaration.wrapped(method, round=round_fn)


def step_size_of(
    where: str, given: StepSize, multiple: Any, constants: Constants | None, theorem: Callable[[Constants, Tree], float]
) -> Callable[[Tree], Any]:
    """Checks a step size, and returns it as a function of the model, whose shapes decide a compressor's constants."""
    _validate.positive(
        where, "step_multiple", multiple, "it multiplies the step size, and papers try 1, 2, 4 and so on"
    )
    if not isinstance(given, str):
        _validate.positive(where, "step_size", given, "0.1 is a good start")
        return lambda params: multiple * given
    if given != "theory":
        raise ValueError(
            f"{where}(step_size={given!r}): it must be a number or 'theory'. For twice the theoretical step size, give "
            "step_size='theory' and step_multiple=2."
        )
    if constants is None:
        raise ValueError(
            f"{where}(step_size='theory'): it needs the constants of the problem, such as its smoothness L. Give a "
            "number, such as step_size=0.1, or pass constants=problem.constants (in compare, give problem='logistic')."
        )
    return lambda params: multiple * theorem(constants, params)


def check_probability(where: str, probability: Any) -> None:
    """Raises a `ValueError` unless it is None or lies in (0, 1]."""
    if probability is not None:
        _validate.within(where, "probability", probability, 1e-6, 1, "0.1 is a good start")


def compressor(where: str, given: Compressor, num_clients: int | None) -> optax.GradientTransformation:
    """The transform that `uplink` is or names."""
    return link_of(where, "uplink", "none" if given is None else given, num_clients=num_clients)


def unbiased(where: str, uplink: Compressor, params: Tree, senders: int = 1) -> tuple[float, float]:
    """Omega, and the same factor for the mean of all senders, which is omega / n if they draw independently."""
    known = compress.constants(uplink, params)
    if known.omega is None:
        raise ValueError(
            f"{where}(uplink=...): this method needs an unbiased compressor with a known variance bound omega. Choose "
            f"such a compressor, as in {where}:uplink=rand_k:0.1, or use ef21, which accepts biased compressors."
        )
    return known.omega, known.of_mean(senders)[0]


def contraction(where: str, link: Compressor, params: Tree) -> float:
    """The delta of a compressor, which is first divided by 1 + omega if it is unbiased."""
    known = compress.constants(link, params)
    if known.omega is not None:
        return 1 / (1 + known.omega)
    if known.delta is None:
        raise ValueError(
            f"{where}(step_size='theory'): the compressor has no known delta (contraction factor), from which the step "
            "size is computed. Give a number, such as step_size=0.1."
        )
    return known.delta


def of_estimator(constants: Constants, variance: Any, rate: Any) -> Any:
    """The step size for a gradient estimate whose squared error G obeys G' <= (1 - rate) G + variance |step|^2.

    EF21 and MARINA are such (Richtarik et al. 2022, arXiv:2202.00998). With mu > 0 it gives the rate 1 - step mu.
    """
    if constants.mu == 0:
        return 1 / (constants.L + (variance / rate) ** 0.5)
    return jnp.minimum(1 / (constants.L + (2 * variance / rate) ** 0.5), rate / (2 * constants.mu))


def zeros(params: Tree) -> Tree:
    """The first shift or estimate, in float32 or better."""
    return tree.zeros(tree.wide(params))


def tracked(total: Tree, mean: Tree, server: Server, num_clients: int, rate: Any = 1.0) -> Tree:
    """The mean of all clients' states after those that report have added `rate` times their messages."""
    return optax.tree.add_scale(total, rate * server.reports.astype(float) / num_clients, mean)


def stepped(params: Tree, step_size: Any, direction: Tree, state: Tree) -> tuple[Tree, Tree, dict]:
    """The result of an `update` that descends a direction, and shows its step size."""
    return optax.tree.add_scale(params, -step_size, direction), state, {"step_size": step_size}
