"""EF21-P (Gruntkowska et al. 2023, arXiv:2209.15218): error feedback on the model that the server sends."""

import math
from typing import Any

from jfed import compress
from jfed.algorithms.downlink import compressed_downlink
from jfed.algorithms.first_order import _theory
from jfed.algorithms.first_order._theory import Compressor, StepSize
from jfed.algorithms.first_order.diana import _shifted
from jfed.compress.words import link_of
from jfed.core import Algorithm, ClientWork, Tree
from jfed.problems import Constants


@_theory.declared("EF21-P", "Gruntkowska et al. 2023, arXiv:2209.15218", downlink="top_k:0.1")
def ef21_p(
    work: ClientWork,
    *,
    num_clients: int,
    uplink: Compressor = None,
    step_size: StepSize = "theory",
    step_multiple: float = 1.0,
    constants: Constants | None = None,
    downlink: Compressor,
    shift_rate: float | None = None,
    **options: Any,
) -> Algorithm:
    """EF21-P with DIANA: clients take gradients at a model w that follows the server's x by compressed changes.

        w <- w + D(x - w),    then a round of `diana` with the gradients at w,    from w = x

    "theory" is for convex problems: the least of n / (160 omega L_max), sqrt(n delta / omega) / (20 L_rms),
    delta / (100 L) and 1 / ((1 + omega) mu), with the rate 1 - gamma mu / 2. It is small, so tune its multiple.
    The shifts start from 0; in the authors' code they start from the gradients, which are sent uncompressed.

    Args:
      work: `local.gradient(loss)` or `local.stochastic_gradient`.
      num_clients: n.
      uplink: C, an unbiased compressor without state, or its name.
      step_size: gamma, or "theory".
      step_multiple: multiplies it.
      constants: of the problem, for the theorem.
      downlink: D, a contraction with delta, or its name.
      shift_rate: DIANA's alpha; by default 1 / (1 + omega). 0 gives EF21-P with compressed gradient descent.
      **options: those of `federated`.

    Returns:
      The method.
    """
    link = _theory.compressor("ef21_p", uplink, num_clients)
    down = None if downlink in (None, "none") else link_of("ef21_p", "downlink", downlink, contraction=True)

    def theorem(known: Constants, x: Tree) -> float:
        omega, of_mean = _theory.unbiased("ef21_p", link, x, num_clients)
        delta = compress.constants(down, x).delta
        if delta is None or not known.convex:
            why = "the downlink compressor has no known delta (contraction factor)"
            why = why if known.convex else "the problem is not convex"
            raise ValueError(
                f"ef21_p(step_size='theory'): there is no theoretical step size, because {why}. Give a number instead, "
                "such as ef21_p:step_size=0.1."
            )
        of_uplink = max(160 * of_mean * known.L_max, 20 * math.sqrt(of_mean / delta) * known.L_rms)
        return 1 / max(of_uplink, 100 * known.L / delta, (1 + omega) * known.mu)

    gamma = _theory.step_size_of("ef21_p", step_size, step_multiple, constants, theorem)
    method = _shifted("ef21_p", work, link, gamma, shift_rate, num_clients, options)
    method = _theory.for_all_clients(method, step_size, num_clients)
    return method if down is None else compressed_downlink(method, down, num_clients=num_clients)
