"""The server optimizers that a comparison can name, for any method that takes a `server`.

The adaptive ones are those of FedAdam, FedYogi and FedAdagrad (Reddi et al. 2021, arXiv:2003.00295).
"""

from typing import Any

import optax

from jfed._base import _validate
from jfed._training import _optimizer
from jfed.algorithms import adaptive


def sgd(learning_rate: Any = 1.0, momentum: Any = None, nesterov: bool = False) -> optax.GradientTransformation:
    """The server of FedAvg, and with momentum that of FedAvgM."""
    _optimizer.check_rate("server", learning_rate, "set it with server_rate, for which 1 gives plain FedAvg")
    if momentum is not None:
        _validate.within("server", "momentum", momentum, 0.0, 1.0, "server_momentum=0.9 is usual")
    elif nesterov:
        raise ValueError(
            "server(nesterov=True): Nesterov's method needs momentum, but the server optimizer has none. Give "
            "server_momentum=0.9 too."
        )
    return optax.sgd(learning_rate, momentum, nesterov)


def adam(
    learning_rate: Any = 0.01, momentum: Any = 0.9, b2: float = 0.99, tau: float = 1e-3
) -> optax.GradientTransformation:
    """The server of FedAdam."""
    return adaptive._adam("server", learning_rate, momentum, b2, tau)


def yogi(
    learning_rate: Any = 0.01, momentum: Any = 0.9, b2: float = 0.99, tau: float = 1e-3
) -> optax.GradientTransformation:
    """The server of FedYogi."""
    return adaptive._yogi("server", learning_rate, momentum, b2, tau)


def adagrad(learning_rate: Any = 0.03, tau: float = 1e-3) -> optax.GradientTransformation:
    """The server of FedAdagrad."""
    return adaptive._adagrad("server", learning_rate, tau)
