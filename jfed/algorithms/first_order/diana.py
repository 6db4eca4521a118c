"""DIANA (Mishchenko et al. 2019, arXiv:1901.09269; Horvath et al. 2019, arXiv:1904.05115)."""

import math
from collections.abc import Callable
from typing import Any

import optax

from jfed._base import _validate
from jfed.algorithms.builder import Client, Server, build
from jfed.algorithms.first_order import _theory
from jfed.algorithms.first_order._theory import Compressor, StepSize
from jfed.core import Algorithm, ClientWork, Tree
from jfed.problems import Constants


@_theory.declared("DIANA", "Mishchenko et al. 2019, arXiv:1901.09269")
def diana(
    work: ClientWork,
    *,
    num_clients: int,
    uplink: Compressor = None,
    step_size: StepSize = "theory",
    step_multiple: float = 1.0,
    constants: Constants | None = None,
    shift_rate: float | None = None,
    **options: Any,
) -> Algorithm:
    """DIANA: clients compress the difference of their gradient from a shift, which learns the gradient at the optimum.

        m_i = C(grad f_i(x) - h_i),    x <- x - gamma mean_i (h_i + m_i),    h_i <- h_i + alpha m_i,    from h_i = 0

    "theory" is 1 / (L_max (1 + 6 omega / n)), with the rate 1 - min(gamma mu, alpha / 2) (Gorbunov et al. 2020,
    arXiv:1905.11261). For a non-convex problem it is 1 / (10 L_max sqrt(1 + omega / n) (2 + omega)).

    Args:
      work: `local.gradient(loss)` or `local.stochastic_gradient`.
      num_clients: n.
      uplink: C, an unbiased compressor without state, or its name.
      step_size: gamma, or "theory".
      step_multiple: multiplies it.
      constants: of the problem, for the theorem.
      shift_rate: alpha; by default 1 / (1 + omega).
      **options: those of `federated`.

    Returns:
      The method.
    """
    link = _theory.compressor("diana", uplink, num_clients)

    def theorem(known: Constants, x: Tree) -> float:
        omega, of_mean = _theory.unbiased("diana", link, x, num_clients)
        if known.convex:
            return 1 / (known.L_max * (1 + 6 * of_mean))
        return 1 / (10 * known.L_max * math.sqrt(1 + of_mean) * (2 + omega))

    gamma = _theory.step_size_of("diana", step_size, step_multiple, constants, theorem)
    method = _shifted("diana", work, link, gamma, shift_rate, num_clients, options)
    return _theory.for_all_clients(method, step_size, num_clients)


def _shifted(
    where: str, work: ClientWork, link: Any, gamma: Callable, shift_rate: float | None, num_clients: int, options: dict
) -> Algorithm:
    if shift_rate is not None:
        _validate.within(
            where, "shift_rate", shift_rate, 0, 1, "leave it out to use the theoretical value, 1 / (1 + omega)"
        )

    def alpha(x: Tree) -> Any:
        return 1 / (1 + _theory.unbiased(where, link, x)[0]) if shift_rate is None else shift_rate

    def up(x: Tree, gradient: Tree, context: Tree, client: Client) -> tuple[Tree, Tree]:
        message, difference = client.compress(link, optax.tree.sub(gradient, client.memory))
        return message, optax.tree.add_scale(client.memory, alpha(x), difference)

    def update(mean: Tree, x: Tree, shift: Tree, server: Server) -> tuple[Tree, Tree, dict]:
        moved = _theory.tracked(shift, mean, server, num_clients, alpha(x))
        return _theory.stepped(x, gamma(x), optax.tree.add(shift, mean), moved)

    options |= {"state": _theory.zeros, "memory": _theory.zeros, "up": up, "update": update}
    return build(work, name=where, gradients=1, num_clients=num_clients, **_theory.TRACKING, **options)
