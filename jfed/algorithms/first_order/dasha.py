"""DASHA (Tyurin and Richtarik 2023, arXiv:2202.01268)."""

import math
from typing import Any, NamedTuple

import jax
import optax

from jfed._base import _validate
from jfed.algorithms.builder import Client, Server, build
from jfed.algorithms.first_order import _theory
from jfed.algorithms.first_order._theory import Compressor, StepSize
from jfed.core import Algorithm, ClientWork, Tree
from jfed.problems import Constants


class Memory(NamedTuple):
    """The state of a client."""

    gradient: Tree  # h_i, of its last round
    estimate: Tree  # g_i, as the server has it


@_theory.declared("DASHA", "Tyurin and Richtarik 2023, arXiv:2202.01268")
def dasha(
    work: ClientWork,
    *,
    num_clients: int,
    uplink: Compressor = None,
    step_size: StepSize = "theory",
    step_multiple: float = 1.0,
    constants: Constants | None = None,
    correction_rate: float | None = None,
    **options: Any,
) -> Algorithm:
    """DASHA: like MARINA, but a momentum corrects the estimate, so clients never send a whole gradient.

        g_i <- g_i + C(grad f_i(x) - h_i - a (g_i - h_i)),    h_i <- grad f_i(x),    x <- x - gamma mean_i g_i

    Both g_i and h_i start at 0. "theory" is 1 / (L + L_rms sqrt(16 omega (2 omega + 1) / n)). If mu > 0, it has 40 for
    16 and is at most 1 / (2 (2 omega + 1) mu), which gives the rate 1 - gamma mu. The authors' code starts h_i from
    the gradient, and its step size has omega (4 omega + 1) / n under the root.

    Args:
      work: `local.gradient(loss)` or `local.stochastic_gradient`.
      num_clients: n.
      uplink: C, an unbiased compressor without state, or its name.
      step_size: gamma, or "theory".
      step_multiple: multiplies it.
      constants: of the problem, for the theorem.
      correction_rate: the momentum a; by default 1 / (2 omega + 1).
      **options: those of `federated`.

    Returns:
      The method.
    """
    link = _theory.compressor("dasha", uplink, num_clients)
    if correction_rate is not None:
        _validate.within(
            "dasha",
            "correction_rate",
            correction_rate,
            0,
            1,
            "leave it out to use the theoretical value, 1 / (2 omega + 1)",
        )

    def theorem(known: Constants, x: Tree) -> float:
        omega, of_mean = _theory.unbiased("dasha", link, x, num_clients)
        spread = math.sqrt((40 if known.mu > 0 else 16) * of_mean * (2 * omega + 1))
        return 1 / max(known.L + known.L_rms * spread, 2 * (2 * omega + 1) * known.mu)

    gamma = _theory.step_size_of("dasha", step_size, step_multiple, constants, theorem)

    def memory(x: Tree) -> Memory:
        return Memory(_theory.zeros(x), _theory.zeros(x))

    def up(x: Tree, gradient: Tree, context: Tree, client: Client) -> tuple[Tree, Memory]:
        a = 1 / (2 * _theory.unbiased("dasha", link, x)[0] + 1) if correction_rate is None else correction_rate
        change = jax.tree.map(lambda new, h, g: new - h - a * (g - h), gradient, *client.memory)
        message, sent = client.compress(link, change)
        return message, Memory(gradient, optax.tree.add(client.memory.estimate, sent))

    def update(mean: Tree, x: Tree, estimate: Tree, server: Server) -> tuple[Tree, Tree, dict]:
        estimate = _theory.tracked(estimate, mean, server, num_clients)
        return _theory.stepped(x, gamma(x), estimate, estimate)

    options |= {"state": _theory.zeros, "memory": memory, "up": up, "update": update}
    method = build(work, name="dasha", gradients=1, num_clients=num_clients, **_theory.TRACKING, **options)
    return _theory.for_all_clients(method, step_size, num_clients)
