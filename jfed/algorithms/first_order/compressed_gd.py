"""Distributed compressed gradient descent (Khirirat et al. 2018, arXiv:1806.06573)."""

from typing import Any

from jfed import compress
from jfed.algorithms.builder import Server, build
from jfed.algorithms.first_order import _theory
from jfed.algorithms.first_order._theory import Compressor, StepSize
from jfed.algorithms.first_order.ef21 import ef21_step_size
from jfed.core import Algorithm, ClientWork, Tree
from jfed.problems import Constants


@_theory.declared("Compressed GD", "Khirirat et al. 2018, arXiv:1806.06573")
def compressed_gd(
    work: ClientWork,
    *,
    num_clients: int,
    uplink: Compressor = None,
    step_size: StepSize = "theory",
    step_multiple: float = 1.0,
    constants: Constants | None = None,
    **options: Any,
) -> Algorithm:
    """Compressed gradient descent, x <- x - gamma mean_i C(grad f_i(x)); without a compressor, gradient descent.

    For an unbiased C, "theory" is 1 / (L + 2 L_max omega / n), and a strongly convex problem is solved up to a
    neighbourhood. A biased C, also under error feedback, gets the step size of `ef21`, as in that paper's figures,
    without a guarantee.

    Args:
      work: `local.gradient(loss)` or `local.stochastic_gradient`.
      num_clients: n.
      uplink: C, any uplink or its name.
      step_size: gamma, or "theory".
      step_multiple: multiplies it.
      constants: of the problem, for the theorem.
      **options: those of `federated`.

    Returns:
      The method.
    """
    link = _theory.compressor("compressed_gd", uplink, num_clients)

    def theorem(known: Constants, x: Tree) -> float:
        if compress.constants(link, x).omega is None:
            return ef21_step_size(known, _theory.contraction("compressed_gd", link, x))
        _, of_mean = _theory.unbiased("compressed_gd", link, x, num_clients)
        return 1 / (known.L + 2 * known.L_max * of_mean)

    gamma = _theory.step_size_of("compressed_gd", step_size, step_multiple, constants, theorem)

    def update(mean: Tree, x: Tree, state: Tree, server: Server) -> tuple[Tree, Tree, dict]:
        return _theory.stepped(x, gamma(x), mean, state)

    options |= {"num_clients": num_clients, "uplink": None if uplink is None else link}
    method = build(work, name="compressed_gd", gradients=1, update=update, equal_weights=True, **options)
    return _theory.for_all_clients(method, step_size, num_clients)
