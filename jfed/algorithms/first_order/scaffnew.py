"""Scaffnew, which is ProxSkip for federated learning (Mishchenko et al. 2022, arXiv:2202.09357)."""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._training._declaration import needing_all
from jfed.algorithms.builder import Client, Server, build
from jfed.algorithms.first_order import _theory
from jfed.algorithms.first_order._theory import Compressor, StepSize
from jfed.core import Algorithm, ClientWork, Tree
from jfed.problems import Constants


class Memory(NamedTuple):
    """The state of a client."""

    control: Tree  # h_i, during its last local steps
    model: Tree  # x_i, after them


@_theory.declared("Scaffnew", "Mishchenko et al. 2022, arXiv:2202.09357")
def scaffnew(
    work: ClientWork,
    *,
    num_clients: int,
    uplink: Compressor = None,
    step_size: StepSize = "theory",
    step_multiple: float = 1.0,
    constants: Constants | None = None,
    probability: float | None = None,
    **options: Any,
) -> Algorithm:
    """Scaffnew (ProxSkip): local steps with control variates, after each of which all communicate with probability p.

        x_i <- x_i - gamma (grad f_i(x_i) - h_i)                                        in each local step
        x = mean_i (x_i - gamma h_i / p),    h_i <- h_i + p (x - x_i) / gamma,    x_i <- x      in a communication

    A round ends with a communication, so its local steps are geometric with the mean 1 / p. "theory" is 1 / L_max, with
    the rate 1 - min(gamma mu, p^2) for each step if all f_i are mu-strongly convex. All clients must take part.

    Args:
      work: `local.gradient(loss)` or `local.stochastic_gradient`.
      num_clients: n.
      uplink: compresses the change of the model, which the theorem does not cover.
      step_size: gamma, or "theory".
      step_multiple: multiplies it.
      constants: of the problem, for the theorem.
      probability: p; by default sqrt(mu / L_max), whatever the step size.
      **options: those of `federated`.

    Returns:
      The method.
    """
    gamma = _theory.step_size_of("scaffnew", step_size, step_multiple, constants, lambda known, x: 1 / known.L_max)
    if probability is None:
        if constants is None or constants.mu == 0:
            raise ValueError(
                "scaffnew(probability=None): the default probability of communication needs mu > 0, from the constants "
                "of a strongly convex problem. Give a number, as in scaffnew:probability=0.1."
            )
        probability = min(math.sqrt(constants.mu / constants.L_max), 1.0)
    _theory.check_probability("scaffnew", probability)

    def local_steps(common_key: jax.Array) -> jax.Array:
        return 1 + (jax.random.exponential(common_key) / -jnp.log1p(-probability)).astype(jnp.int32)

    def memory(x: Tree) -> Memory:
        return Memory(_theory.zeros(x), x)

    def up(x: Tree, gradient: Tree, context: Tree, client: Client) -> tuple[Tree, Memory]:
        step = gamma(x)
        control = jax.tree.map(lambda x, h, own: h + probability / step * (x - own), x, *client.memory)

        def descended(own: Tree, gradient: Tree) -> Tree:
            return tree.with_running(optax.tree.add_scale(own, -step, optax.tree.sub(gradient, control)), x)

        def local_step(t: jax.Array, own: Tree) -> Tree:
            return descended(own, client.gradient(own, draw=t))

        own = jax.lax.fori_loop(1, local_steps(client.common_key), local_step, descended(x, gradient))
        return jax.tree.map(lambda x, own, h: (x - own) / step + h / probability, x, own, control), Memory(control, own)

    def update(mean: Tree, x: Tree, state: Tree, server: Server) -> tuple[Tree, Tree, dict]:
        return _theory.stepped(x, gamma(x), mean, state)

    options |= {"memory": memory, "up": up, "update": update}
    options["uplink"] = None if uplink is None else _theory.compressor("scaffnew", uplink, num_clients)
    method = build(work, name="scaffnew", gradients=local_steps, num_clients=num_clients, **_theory.TRACKING, **options)
    return _theory.for_all_clients(needing_all(method), step_size, num_clients)
