"""Adaptive server optimizers: FedAdagrad, FedAdam and FedYogi.

The server descends the mean pseudo-gradient with a step size for each coordinate (Reddi et al. 2021,
arXiv:2003.00295, Algorithm 2). In round t = 1, 2, ...

    m <- b1 m + (1 - b1) Delta,   v <- one of three rules,   both from 0
    x <- x - eta sqrt(1 - b2^t) / (1 - b1^t) m / (sqrt(v) + tau)

The factor before m corrects both moments for their start at 0. The page of Algorithm 2 leaves it out and starts v at
tau^2 or more; the runs behind the paper's tables had it (google-research/federated, `utils/optimizers/yogi.py`, and
Keras's Adam), so learning rates from those tables hold here.

That code makes the optimizer's state by a step of zero, so its t starts at 2. With b1 = 0.9 and b2 = 0.99, its first
step is 26 % shorter than here, and its factor is within 1 % from round 10 on.

Notation: x the global model, Delta the mean pseudo-gradient, m and v its moments, eta, b1, b2, tau.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import declare
from jfed._base import _validate
from jfed._training import _optimizer
from jfed.algorithms._work import specialised
from jfed.core import Algorithm, ClientWork, Tree


@declare.method(
    "FedAdagrad", paper="Reddi et al. 2021, arXiv:2003.00295", usual={"server_rate": 0.03}, at_server=("learning_rate",)
)
def fedadagrad(work: ClientWork, *, learning_rate: optax.ScalarOrSchedule, tau: float = 1e-3, **options) -> Algorithm:
    """FedAdagrad: server Adagrad, `v <- v + Delta^2` (Reddi et al. 2021, Algorithm 2).

    It has no momentum, as in the paper's runs. Arguments are those of `fedadam`.
    """
    server = _adagrad("fedadagrad", learning_rate, tau)
    return specialised("fedadagrad", work, options, server=server)


@declare.method(
    "FedAdam", paper="Reddi et al. 2021, arXiv:2003.00295", usual={"server_rate": 0.01}, at_server=("learning_rate",)
)
def fedadam(
    work: ClientWork,
    *,
    learning_rate: optax.ScalarOrSchedule,
    b1: float = 0.9,
    b2: float = 0.99,
    tau: float = 1e-3,
    **options,
) -> Algorithm:
    """FedAdam: server Adam, `v <- b2 v + (1 - b2) Delta^2` (Reddi et al. 2021, Algorithm 2).

    `work` is usually `local.sgd(...)`. `learning_rate` is the server's eta, a number or a schedule of the round. `b1`
    and `b2`, in [0, 1], are the decays of the first and second moment. The smaller `tau`, the more adaptive the steps.
    Options are those of `fedavg`.
    """
    server = _adam("fedadam", learning_rate, b1, b2, tau)
    return specialised("fedadam", work, options, server=server)


@declare.method(
    "FedYogi", paper="Reddi et al. 2021, arXiv:2003.00295", usual={"server_rate": 0.01}, at_server=("learning_rate",)
)
def fedyogi(
    work: ClientWork,
    *,
    learning_rate: optax.ScalarOrSchedule,
    b1: float = 0.9,
    b2: float = 0.99,
    tau: float = 1e-3,
    **options,
) -> Algorithm:
    """FedYogi: server Yogi, `v <- v - (1 - b2) Delta^2 sign(v - Delta^2)` (Reddi et al. 2021, Algorithm 2).

    Arguments are those of `fedadam`.
    """
    server = _yogi("fedyogi", learning_rate, b1, b2, tau)
    return specialised("fedyogi", work, options, server=server)


def _adagrad(name: str, learning_rate: Any, tau: float) -> optax.GradientTransformation:
    return _server(name, lambda v, d2: v + d2, learning_rate, 0.0, 0.0, tau)


def _adam(name: str, learning_rate: Any, b1: float, b2: float, tau: float) -> optax.GradientTransformation:
    return _server(name, lambda v, d2: b2 * v + (1 - b2) * d2, learning_rate, b1, b2, tau)


def _yogi(name: str, learning_rate: Any, b1: float, b2: float, tau: float) -> optax.GradientTransformation:
    return _server(name, lambda v, d2: v - (1 - b2) * d2 * jnp.sign(v - d2), learning_rate, b1, b2, tau)


def _server(
    name: str, second_moment: Callable, learning_rate: optax.ScalarOrSchedule, b1: float, b2: float, tau: float
) -> optax.GradientTransformationExtraArgs:
    _optimizer.check_rate(name, learning_rate, "a good start is 0.01")
    _validate.positive(name, "tau", tau, "the paper's runs use 1e-5 to 1e-1")
    _validate.within(name, "b1", b1, 0.0, 1.0, "0.9 is usual")
    _validate.within(name, "b2", b2, 0.0, 1.0, "0.99 is usual")

    def init_fn(params: Tree) -> Tree:
        return {moment: jax.tree.map(jnp.zeros_like, params) for moment in ("m", "v")}

    def update_fn(delta: Tree, state: Tree, params: Tree = None, *, round: jax.Array, **extra_args: Any):
        # Rounds without reports count, too: another counter in the state would shut out checkpoints without one.
        t = round + 1
        # With a decay of 1 a moment stays 0, and has nothing to correct.
        of_m, of_v = (jnp.where(b**t < 1, 1 - b**t, 1) for b in (b1, b2))
        eta = learning_rate(round) if callable(learning_rate) else learning_rate
        eta = eta * jnp.sqrt(of_v) / of_m
        m = jax.tree.map(lambda m, d: (b1 * m + (1 - b1) * d).astype(m.dtype), state["m"], delta)
        v = jax.tree.map(lambda v, d: second_moment(v, d * d).astype(v.dtype), state["v"], delta)
        updates = jax.tree.map(lambda m, v: (-eta * m / (jnp.sqrt(v) + tau)).astype(m.dtype), m, v)
        return updates, {"m": m, "v": v}

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)
