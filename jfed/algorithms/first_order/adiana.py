"""ADIANA (Li et al. 2020, arXiv:2002.11364), in the paper's letters."""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed.algorithms.builder import Client, Server, build
from jfed.algorithms.first_order import _theory
from jfed.algorithms.first_order._theory import Compressor, StepSize
from jfed.core import Algorithm, ClientWork, Tree
from jfed.problems import Constants


class Points(NamedTuple):
    """The server's state beside the model y."""

    z: Tree
    w: Tree  # the point whose gradients the shifts learn
    shift: Tree


class _Rates(NamedTuple):
    alpha: float
    p: float
    eta: Any
    theta: Any
    gamma: Any


@_theory.declared("ADIANA", "Li et al. 2020, arXiv:2002.11364")
def adiana(
    work: ClientWork,
    *,
    num_clients: int,
    uplink: Compressor = None,
    step_size: StepSize = "theory",
    step_multiple: float = 1.0,
    constants: Constants | None = None,
    **options: Any,
) -> Algorithm:
    """ADIANA: DIANA with Nesterov's acceleration, for strongly convex problems.

        x = theta z + w / 2 + (1/2 - theta) y
        y' = x - eta mean_i (h_i + C(grad f_i(x) - h_i)),    h_i <- h_i + alpha C(grad f_i(w) - h_i)
        z <- (1 - gamma mu) z + gamma mu x + gamma (y' - x) / eta,    w <- y with probability p

    Here alpha = 1 / (1 + omega), p = min(1, alpha max(1, sqrt(n / (32 omega)) - 1) / 2), theta = min(1/4, sqrt(eta mu /
    p)) and gamma = eta / (2 (theta + eta mu)). "theory" is eta = min(1/2, n / (64 omega (2 p / alpha + 1)^2)) / L_max.
    A client receives x and w, computes two gradients and sends two messages, and all of these are counted.

    Args:
      work: `local.gradient(loss)` or `local.stochastic_gradient`.
      num_clients: n.
      uplink: C, an unbiased compressor without state, or its name.
      step_size: eta, or "theory".
      step_multiple: multiplies it.
      constants: of the problem, with mu > 0; they are always needed.
      **options: those of `federated`.

    Returns:
      The method.
    """
    if constants is None:
        raise ValueError(
            "adiana needs the constants of a strongly convex problem, such as mu and L, but got none. Pass "
            "constants=problem.constants, or in compare give problem='logistic:0.001'."
        )
    if constants.mu == 0:
        raise ValueError(
            "adiana needs a strongly convex problem, but this one has mu = 0. Use a problem with an L2 penalty, such "
            "as problems.logistic(clients, 0.001), or problem='logistic:0.001' in compare."
        )
    link, mu = _theory.compressor("adiana", uplink, num_clients), constants.mu

    def probability(y: Tree) -> float:
        omega, of_mean = _theory.unbiased("adiana", link, y, num_clients)
        return min(1, max(1, math.sqrt(1 / (32 * of_mean)) - 1) / (2 * (1 + omega))) if of_mean else 1.0

    def theorem(known: Constants, y: Tree) -> float:
        omega, of_mean = _theory.unbiased("adiana", link, y, num_clients)
        return 1 / (known.L_max * max(2, 64 * of_mean * (2 * probability(y) * (1 + omega) + 1) ** 2))

    eta_of = _theory.step_size_of("adiana", step_size, step_multiple, constants, theorem)

    def rates(y: Tree) -> _Rates:
        p, eta = probability(y), eta_of(y)
        theta = jnp.minimum(0.25, jnp.sqrt(eta * mu / p))
        return _Rates(1 / (1 + _theory.unbiased("adiana", link, y)[0]), p, eta, theta, eta / (2 * (theta + eta * mu)))

    def first(y: Tree) -> Points:
        return Points(jax.tree.map(jnp.copy, y), jax.tree.map(jnp.copy, y), _theory.zeros(y))

    def down(y: Tree, points: Points, i: Any = None) -> tuple[Tree, Tree]:
        theta = rates(y).theta
        x = jax.tree.map(lambda y, z, w: theta * z + w / 2 + (0.5 - theta) * y, y, points.z, points.w)
        return tree.with_running(optax.tree.cast_like(x, y), y), points.w

    def up(x: Tree, gradient: Tree, w: Tree, client: Client) -> tuple[Tree, Tree]:
        at_x, _ = client.compress(link, optax.tree.sub(gradient, client.memory))
        at_w, difference = client.compress(link, optax.tree.sub(client.gradient(w), client.memory))
        return {"at_x": at_x, "at_w": at_w}, optax.tree.add_scale(client.memory, rates(x).alpha, difference)

    def update(mean: Tree, y: Tree, points: Points, server: Server) -> tuple[Tree, Tree, dict]:
        alpha, p, eta, _, gamma = rates(y)
        x, estimate = down(y, points)[0], optax.tree.add(points.shift, mean["at_x"])
        z = jax.tree.map(lambda z, x, g: z + gamma * (mu * (x - z) - g), points.z, x, estimate)
        w = tree.select(jax.random.uniform(server.key) < p, y, points.w)
        shift = _theory.tracked(points.shift, mean["at_w"], server, num_clients, alpha)
        return _theory.stepped(x, eta, estimate, Points(z, w, shift))

    options |= {"down": down, "begin": lambda got, client: got}
    options |= {"state": first, "memory": _theory.zeros, "up": up, "update": update}
    method = build(work, name="adiana", gradients=2, num_clients=num_clients, **_theory.TRACKING, **options)
    return _theory.for_all_clients(method, step_size, num_clients)
