"""MARINA (Gorbunov et al. 2021, arXiv:2102.07845), with the step size of Szlendak et al. 2022 (arXiv:2110.03300)."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import compress, tree
from jfed.algorithms._declaring import declared
from jfed.algorithms.builder import Client, Server, build
from jfed.algorithms.first_order import _theory
from jfed.algorithms.first_order._theory import Compressor, StepSize
from jfed.core import Algorithm, ClientWork, Tree
from jfed.problems import Constants


@_theory.declared("MARINA", "Gorbunov et al. 2021, arXiv:2102.07845")
def marina(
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
    """MARINA: clients send the compressed change of their gradient, and in rare rounds the whole gradient.

        g <- mean_i grad f_i(x)                                  in the first round, and with probability p
        g <- g + mean_i C(grad f_i(x) - grad f_i(x before))      otherwise
        x <- x - gamma g

    "theory" is 1 / (L + sqrt(V (1 - p) / p)), where V = L_rms^2 omega / n for independent senders, and L_pm^2 for
    `perm_k`. If mu > 0, it has 2 V for V and is at most p / (2 mu), which gives the rate 1 - gamma mu. All clients must
    take part in each round. Each keeps its last gradient, so with batches this is not VR-MARINA.

    Args:
      work: `local.gradient(loss)` or `local.stochastic_gradient`.
      num_clients: n.
      uplink: C, an unbiased compressor without state, or its name.
      step_size: gamma, or "theory".
      step_multiple: multiplies it.
      constants: of the problem, for the theorem.
      probability: p; by default 1 / (1 + omega), which is k / d for Rand-k.
      **options: those of `federated`.

    Returns:
      The method.
    """
    link = _theory.compressor("marina", uplink, num_clients)
    _theory.check_probability("marina", probability)

    def p(x: Tree) -> Any:
        return 1 / (1 + _theory.unbiased("marina", link, x)[0]) if probability is None else probability

    def theorem(known: Constants, x: Tree) -> Any:
        _, a = _theory.unbiased("marina", link, x, num_clients)
        _, b = compress.constants(link, x).of_mean(num_clients)
        variance = max(a - b, 0) * known.L_rms**2 + b * (known.L_rms if known.L_pm is None else known.L_pm) ** 2
        return _theory.of_estimator(known, (1 - p(x)) * variance, p(x))

    gamma = _theory.step_size_of("marina", step_size, step_multiple, constants, theorem)

    def sends_whole(x: Tree, t: jax.Array, common_key: jax.Array) -> jax.Array:
        return (t == 0) | (jax.random.uniform(common_key) < p(x))

    def up(x: Tree, gradient: Tree, context: Tree, client: Client) -> tuple[Tree, Tree]:
        _, change = client.compress(link, optax.tree.sub(gradient, client.memory))
        return tree.select(sends_whole(x, client.round, client.common_key), gradient, change), gradient

    def update(mean: Tree, x: Tree, estimate: Tree, server: Server) -> tuple[Tree, Tree, dict]:
        corrected = _theory.tracked(estimate, mean, server, num_clients)
        estimate = tree.select(sends_whole(x, server.round, server.key), mean, corrected)
        return _theory.stepped(x, gamma(x), estimate, estimate)

    def nbytes(x: Tree, i: jax.Array, t: jax.Array, common_key: jax.Array) -> tuple[Any, Any]:
        whole, short = map(tree.number_of_bytes, (tree.nbytes(x), compress.constants(link, tree.wide(x)).bits // 8))
        return whole, jnp.where(sends_whole(x, t, common_key), whole, short)

    options |= {"state": _theory.zeros, "memory": _theory.zeros, "up": up, "update": update, "nbytes": nbytes}
    method = build(work, name="marina", gradients=1, num_clients=num_clients, equal_weights=True, **options)
    # Its estimate is no mean of the clients' states, so a robust aggregator does not bias it.
    return _theory.for_all_clients(declared(method, needs_mean=True, needs_all=True), step_size, num_clients)
