"""Privacy budgets: the unit that is protected, who adds the noise, epsilon and delta. `mechanism` calibrates the noise.

By default delta is 1e-5, or n^-1.1 for n clients or examples if that is less.

Calibration, and the column and caption of a comparison, share dp-accounting's accountant of privacy loss distributions.
"""

from typing import Any, Literal, NamedTuple

from jfed._base import _validate
from jfed._user_code._values import has_value

_LOCAL_NORM = 0.3
_DELTA = 1e-5


class _DefaultNorm(float):
    """The bound of a clipping norm that `mechanism` chooses. Programs read it as a number, and jfed as None."""


class Budget(NamedTuple):
    """A guarantee of differential privacy (DP) that is asked for; the functions below describe its fields."""

    kind: Literal["central", "distributed", "local", "example"]
    epsilon: float
    delta: float | None
    clip: float | None
    apart: int | None
    sampling: bool = False
    bands: int = 1

    def __str__(self) -> str:
        return f"{self.kind}:{self.epsilon:g}"


def central_dp(
    epsilon: float,
    *,
    delta: float | None = None,
    clip: float | None = None,
    sampling: bool = True,
    bands: int = 16,
    apart: int | None = None,
) -> Budget:
    """User-level DP with a trusted server, which adds Gaussian noise to the sum of clipped messages.

    The default clipping norm is near the clients' median norm, but so low that the noise of the whole run adds about
    0.1 to each parameter of a model of 25,000, and less in a larger one. That bound follows from epsilon, the cohort,
    the rounds, and the server's optimizer, as in FedAvgM, FedAdam or `--server`; a server of another form counts as SGD
    with rate 1. The median is learned privately, with the first round and a twentieth of each later one.

    Here and under `distributed_dp`, the curves `clipping_norm` and `clipped` show the norm and the share of clipped
    clients. In a comparison, a budget that leaves hardly any signal warns before training, and names the cohort that
    would do.

    Args:
      epsilon: of the whole run.
      delta: of the guarantee.
      clip: the norm of a client's whole message, at most. By default it follows the clients' norms privately, up to the
        bound above. The first round then trains no model.
      sampling: whether to claim amplification by Poisson sampling where it is proven: for clients without state that
        the server samples. Otherwise each client takes part only every so many rounds, and the noise is DP-FTRL's.
      bands: the rounds whose noise DP-FTRL correlates; 1 makes it independent.
      apart: a device is invited at most once in so many rounds, if devices have a condition for training. By default
        it is a quarter of clients / cohort.

    Returns:
      The budget, for the option `privacy` of a comparison, or for `mechanism`.
    """
    _validate.flags("central_dp", sampling=sampling)
    _validate.at_least_one("central_dp", "bands", bands, "16 is usual, and 1 makes the noise independent")
    return _checked(Budget("central", epsilon, delta, clip, apart, sampling, bands))


def distributed_dp(
    epsilon: float, *, delta: float | None = None, clip: float | None = None, apart: int | None = None
) -> Budget:
    """User-level DP without a trusted server: clients add discrete Gaussian noise under secure aggregation.

    The server knows who takes part, so no amplification by sampling is claimed. A number of the secure sum takes at
    most 20 bits, except in the large runs that `discrete_gaussian` describes.

    Args:
      epsilon: of the whole run.
      delta: of the guarantee.
      clip: the norm of a client's whole message, at most; by default it adapts, as in `central_dp`.
      apart: a device is invited at most once in so many rounds, if devices have a condition for training.

    Returns:
      The budget.
    """
    return _checked(Budget("distributed", epsilon, delta, clip, apart))


def local_dp(
    epsilon: float, *, delta: float | None = None, clip: float | None = None, apart: int | None = None
) -> Budget:
    """User-level local DP: each client adds the whole noise to its update, which the server may then read singly.

    Args:
      epsilon: of the whole run.
      delta: of the guarantee.
      clip: the norm of an update, at most. By default it is 0.3, or the bound of `central_dp` if that is lower.
      apart: a device is invited at most once in so many rounds, if devices have a condition for training.

    Returns:
      The budget. Without a given norm, its `clip` is the bound 0.3.
    """
    return _checked(Budget("local", epsilon, delta, _DefaultNorm(_LOCAL_NORM) if clip is None else clip, apart))


def example_dp(
    epsilon: float, *, delta: float | None = None, clip: float = 1.0, sampling: bool = True, apart: int | None = None
) -> Budget:
    """Example-level DP by DP-SGD at the clients, with Poisson batches; the server need not be trusted.

    Clients are grouped into up to twelve classes of sizes, each with its own noise. A class takes a second or two to
    calibrate.

    Args:
      epsilon: of each client in the whole run, whose noise suits its size.
      delta: of the guarantee.
      clip: the norm of an example's gradient, at most.
      sampling: False keeps the shuffled batches of the work, and claims no amplification.
      apart: a device is invited at most once in so many rounds, if devices have a condition for training.

    Returns:
      The budget.
    """
    _validate.flags("example_dp", sampling=sampling)
    return _checked(Budget("example", epsilon, delta, clip, apart, sampling))


def default_delta(units: int) -> float:
    """The delta for so many clients or examples; n^-1.1 is that of McMahan et al. 2018."""
    return min(_DELTA, units**-1.1)


def _without_default_norm(value: Any) -> Any:
    """A user-level budget with None for a default clipping norm, which would equal a given one; else the value."""
    if not isinstance(value, Budget) or not isinstance(value.clip, _DefaultNorm):
        return value
    return value._replace(clip=float(value.clip) if value.kind == "example" else None)


def _checked(budget: Budget) -> Budget:
    where = f"{budget.kind}_dp"
    for name in ("epsilon", "delta", "clip"):
        if isinstance(getattr(budget, name), str | bool):
            example = {"epsilon": "8", "delta": "1e-5", "clip": "1.0"}[name]
            raise ValueError(
                f"{where}({name}={getattr(budget, name)!r}): it must be a number. Write, for example, "
                f"{name}={example}, without quotes."
            )
    for name in ("epsilon", "delta"):
        cure = "Pass a Python float, or use privacy.gaussian, whose `noise` may be traced"
        has_value(where, name, getattr(budget, name), cure, decides="the noise, which is calibrated before compilation")
    _validate.positive(where, "epsilon", budget.epsilon, "1 to 10 is usual")
    if budget.delta is not None:
        _validate.within(
            where,
            "delta",
            budget.delta,
            1e-14,
            0.5,
            "choose a delta below 1 / (number of clients), or 1 / (number of examples) for example-level DP",
        )
    if budget.clip is None and budget.kind == "example":
        raise ValueError(
            f"{where}(clip=None): None asks for adaptive clipping, which example-level DP does not support. Give a "
            "number as clip, or leave it out."
        )
    if budget.clip is not None:
        _validate.positive(where, "clip", budget.clip, "leave it out for the default")
    if budget.apart is not None:
        _validate.at_least_one(where, "apart", budget.apart, "leave it out for the default")
    if isinstance(budget.clip, _DefaultNorm) and budget.kind != "local":  # which was read from a local budget
        budget = budget._replace(clip=float(budget.clip))
    return budget._replace(epsilon=float(budget.epsilon))
