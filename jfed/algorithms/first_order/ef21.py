"""EF21 (Richtarik et al. 2021, arXiv:2106.05203); `compress.ef21` is the same rule as an optax transform."""

import math
from typing import Any

import optax

from jfed import compress
from jfed.algorithms.builder import Client, Server, build
from jfed.algorithms.first_order import _theory
from jfed.algorithms.first_order._theory import Compressor, StepSize
from jfed.core import Algorithm, ClientWork, Tree
from jfed.problems import Constants


@_theory.declared("EF21", "Richtarik et al. 2021, arXiv:2106.05203")
def ef21(
    work: ClientWork,
    *,
    num_clients: int,
    uplink: Compressor = None,
    step_size: StepSize = "theory",
    step_multiple: float = 1.0,
    constants: Constants | None = None,
    **options: Any,
) -> Algorithm:
    """EF21: clients send compressed corrections to the server's estimates of their gradients.

        g_i <- g_i + C(grad f_i(x) - g_i),    x <- x - gamma mean_i g_i,    from g_i = 0

    With theta = 1 - sqrt(1 - delta) and beta = (1 - delta) / theta, "theory" is 1 / (L + L_rms sqrt(beta / theta)).
    If mu > 0, it has 2 beta for beta and is at most theta / (2 mu), which gives the rate 1 - gamma mu.
    The authors' code starts from g_i = grad f_i(x) instead, which takes one uncompressed message.

    Args:
      work: `local.gradient(loss)` or `local.stochastic_gradient`.
      num_clients: n.
      uplink: C, a contraction without state, or its name. An unbiased one is divided by 1 + omega.
      step_size: gamma, or "theory".
      step_multiple: multiplies it.
      constants: of the problem, for the theorem.
      **options: those of `federated`.

    Returns:
      The method.
    """
    link = _theory.compressor("ef21", uplink, num_clients)

    def theorem(known: Constants, x: Tree) -> float:
        return ef21_step_size(known, _theory.contraction("ef21", link, x))

    gamma = _theory.step_size_of("ef21", step_size, step_multiple, constants, theorem)

    def scale(x: Tree) -> float:
        return 1 / (1 + (compress.constants(link, x).omega or 0.0))

    def up(x: Tree, gradient: Tree, context: Tree, client: Client) -> tuple[Tree, Tree]:
        message, correction = client.compress(link, optax.tree.sub(gradient, client.memory))
        return message, optax.tree.add_scale(client.memory, scale(x), correction)

    def update(mean: Tree, x: Tree, estimate: Tree, server: Server) -> tuple[Tree, Tree, dict]:
        estimate = _theory.tracked(estimate, mean, server, num_clients, scale(x))
        return _theory.stepped(x, gamma(x), estimate, estimate)

    options |= {"state": _theory.zeros, "memory": _theory.zeros, "up": up, "update": update}
    method = build(work, name="ef21", gradients=1, num_clients=num_clients, **_theory.TRACKING, **options)
    return _theory.for_all_clients(method, step_size, num_clients)


def ef21_step_size(constants: Constants, delta: float) -> float:
    """The step size of the paper's Theorem 1, or of Theorem 2 if mu > 0."""
    theta = 1 - math.sqrt(1 - delta)
    return _theory.of_estimator(constants, (1 - delta) / theta * constants.L_rms**2, theta)
