"""FedSAM: clients train by sharpness-aware minimisation (Qu et al. 2022, arXiv:2206.02618)."""

from typing import Any

from jfed import declare, local
from jfed.algorithms.builder import build
from jfed.core import Algorithm, ClientWork


@declare.method("FedSAM", paper="Qu et al. 2022, arXiv:2206.02618")
def fedsam(work: ClientWork, *, rho: float = 0.1, **options: Any) -> Algorithm:
    """FedSAM: FedAvg whose local steps descend the gradient at `w + rho g / |g|`; see `local.sam`.

    The steps and the default radius are those of FL-Simulator, which also clips the gradient to norm 10. Its mean over
    clients is plain, as with `sampling.equally_weighted`; here it is by the cohort's weights.

    Args:
      work: the local training; a step takes two gradients.
      rho: the radius of the perturbation; 0 is FedAvg.
      **options: those of `federated`.

    Returns:
      The method.
    """
    return build(local.sam(work, rho), name="fedsam", **options)
