"""FedAsync: the server mixes in every model as it arrives (Xie et al. 2019, arXiv:1903.03934, Algorithm 1)."""

from collections.abc import Callable

import jax
import optax

from jfed import declare
from jfed._base import _validate
from jfed.algorithms.fedbuff import EXPONENTIAL, asynchronous
from jfed.availability import Duration
from jfed.core import Algorithm, ClientWork


@declare.method(
    "FedAsync",
    paper="Xie et al. 2019, arXiv:1903.03934",
    usual={"concurrency": 10, "mixing": 0.6, "duration": EXPONENTIAL},
)
def fedasync(
    work: ClientWork,
    *,
    concurrency: int,
    mixing: float,
    duration: Duration,
    staleness: Callable[[jax.Array], jax.Array] = lambda age: (1.0 + age) ** -0.5,
    **options,
) -> Algorithm:
    """FedAsync: mixes in every model as it arrives, `x <- (1 - alpha_t) x + alpha_t x_new`, `alpha_t = alpha s(age)`.

    The paper's clients train with a proximal term: `optax.chain(local.proximal(rho), optax.sgd(...))`.
    `mixing` is alpha, in (0, 1], and `staleness` is s, by default the paper's polynomial with a = 0.5. Other arguments,
    metrics and the meaning of a cohort are as in `fedbuff`.
    """
    _validate.positive("fedasync", "mixing", mixing, "0.6 is usual")
    _validate.within("fedasync", "mixing", mixing, 0.0, 1.0, "0.6 is usual")

    def share(age):  # rather than a rate of the server, which running statistics would not see
        return mixing * staleness(age)

    minus = optax.tree.sub  # a change is kept as the model it leads to
    return asynchronous("fedasync", work, concurrency, 1, duration, optax.sgd(1.0), share, options, minus, minus)
