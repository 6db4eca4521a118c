"""FedAvg, FedSGD and FedAvgM (McMahan et al. 2017; Hsu et al. 2019)."""

import optax

from jfed import declare, local
from jfed._base import _validate
from jfed._training import _optimizer
from jfed.algorithms._work import specialised
from jfed.core import Algorithm, ClientWork


@declare.method("FedAvg", paper="McMahan et al. 2017, arXiv:1602.05629")
def fedavg(work: ClientWork, **options) -> Algorithm:
    """FedAvg: the new model is the mean of the clients' models, weighted by n_k (McMahan et al. 2017).

    `work` is usually `local.sgd(...)`. Options are `uplink`, `aggregator`, `client_map`, `num_clients`, `summed_as` and
    `normalise_by` of `federated`.
    """
    return specialised("fedavg", work, options, server=optax.sgd(1.0))


@declare.method(
    "FedSGD", paper="McMahan et al. 2017, arXiv:1602.05629", usual={"work": lambda loss: local.gradient(loss)}
)
def fedsgd(work: ClientWork, *, learning_rate: optax.ScalarOrSchedule, **options) -> Algorithm:
    """FedSGD: one step along the mean gradient of the cohort's examples (McMahan et al. 2017, section 2).

    `work` is `local.gradient(loss)`. `learning_rate` is the server's eta, a number or a schedule of the round. Options
    are those of `fedavg`.
    """
    _optimizer.check_rate("fedsgd", learning_rate, "a good start is 0.1")
    return specialised("fedsgd", work, options, server=optax.sgd(learning_rate))


@declare.method("FedAvgM", paper="Hsu et al. 2019, arXiv:1909.06335", at_server=("learning_rate", "momentum"))
def fedavgm(
    work: ClientWork, *, learning_rate: optax.ScalarOrSchedule = 1.0, momentum: float = 0.9, **options
) -> Algorithm:
    """FedAvgM: momentum on the server, `v <- beta v + Delta`, `w <- w - eta v` (Hsu et al. 2019, arXiv:1909.06335).

    `learning_rate` is the server's eta, a number or a schedule of the round, and `momentum` is beta, in [0, 1]. Other
    arguments are those of `fedavg`.
    """
    _optimizer.check_rate("fedavgm", learning_rate, "it is the server's learning rate, and FedAvg uses 1.0")
    _validate.within("fedavgm", "momentum", momentum, 0.0, 1.0, "0.9 is usual")
    return specialised("fedavgm", work, options, server=optax.sgd(learning_rate, momentum=momentum))
