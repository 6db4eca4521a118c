"""The revision of each public function of jfed whose results have changed since 0.8 stored runs of it.

Add a row with the function's next number only if the same call now gives other numbers than by rounding. A faster way
to the same result needs none. A folder whose runs lack a revision that applies to them resumes only with
`accept_changes`, which its caption then says.
"""

from collections.abc import Callable, Set
from typing import NamedTuple

import jax

from jfed.algorithms.partial import _beside_statistics, is_normalisation
from jfed.experiment import _by_name
from jfed.experiment._described import described
from jfed.experiment._dp_fedavg import dp_fedavg
from jfed.experiment.cell import Cell
from jfed.models.inputs import scales_bytes
from jfed.models.pytorch import origin_of
from jfed.privacy.budgets import default_delta


class Revision(NamedTuple):
    """A change of results. All functions begin with the number 1."""

    functions: str  # their public names
    number: int
    change: str  # follows the name of a function in a sentence
    applies: Callable[[Cell, Set[str]], bool] = lambda cell, used: True  # False for runs whose results are the same
    is_shared: bool = False  # whether it applies to all methods of a setting alike, and so to those of earlier calls
    is_final: bool = False  # whether no run can go on, since its epsilon or the scale of its inputs would be wrong


def _has_smaller_delta(cell: Cell, used: Set[str]) -> bool:
    clients = cell.workload.clients.number
    if cell.private is not None or default_delta(clients) == clients**-1.1:
        return False
    if _by_name.rests_on(cell.declared, dp_fedavg):
        return cell.first().values.get("delta") is None
    has_noise = bool(used & {"privacy.gaussian", "privacy.discrete_gaussian"})
    return has_noise and getattr(cell.first().made().sampler, "rate", None) is not None


def _has_unnamed_norms(cell: Cell, used: Set[str]) -> bool:
    norms = _beside_statistics(jax.eval_shape(cell.model.init, jax.random.key(0)))
    return "is_local" not in cell.given and origin_of(cell.model) is None and not all(map(is_normalisation, norms))


def _gets_bytes(cell: Cell, used: Set[str]) -> bool:
    blueprint = cell.workload.blueprint
    if blueprint.inputs or blueprint.of_images or blueprint.of_corpus or not scales_bytes(cell.model):
        return False
    params = jax.eval_shape(cell.model.init, jax.random.key(0))
    if not isinstance(params, dict) or not params.keys() & {"dense_0", "mlp"}:  # those of `models.images`
        return False
    x = cell.workload.clients.first_examples().get("x")
    return getattr(x, "ndim", 0) > 2 and x.dtype == "uint8"


def _has_own_signs(cell: Cell, used: Set[str]) -> bool:
    return any("own" in str(described(cell.values.get(name))) for name in ("uplink", "downlink", "compressor"))


def _has_noise(cell: Cell, used: Set[str]) -> bool:
    return "aggregate.flame" in used or "noise" in str(described(cell.values.get("aggregator")))


def _has_16_bits(cell: Cell, used: Set[str]) -> bool:
    params = jax.tree.leaves(jax.eval_shape(cell.model.init, jax.random.key(0)))
    return any(x.dtype.name in ("float16", "bfloat16") for x in params)


_OF_ALL = "run.compare"

REVISIONS = (
    Revision(_OF_ALL, 7, "has a default delta of at most 1e-5", _has_smaller_delta, is_final=True),
    Revision(
        _OF_ALL,
        20,
        "fits scaling, missing values and categories without the test examples",
        lambda cell, _: cell.clients.are_fitted,
        is_shared=True,
        is_final=True,
    ),
    Revision(
        _OF_ALL,
        21,
        "pools AUC, F1 and such metrics over the periods of online learning",
        lambda cell, _: cell.clients.are_streams and bool(cell.scored.metrics),
        is_shared=True,
    ),
    Revision("algorithms.fedbn", 2, "keeps scale and bias of every BatchNorm at the clients", _has_unnamed_norms),
    Revision("systems.oort", 2, "scales, cuts off and explores as its authors' code does"),
    Revision(_OF_ALL, 30, "scales images of bytes to [0, 1] for its small models", _gets_bytes, True),
    Revision(
        "compress.rand_k compress.drive compress.eden",
        2,
        "sends seeds that give away no key, and so draws other numbers",
    ),
    Revision("compress.rotate", 2, "sends seeds that give away no key, and so draws other numbers", _has_own_signs),
    Revision("aggregate.flame aggregate.norm_clipping", 2, "draws noise that no other transform has", _has_noise),
    Revision("compress.error_feedback compress.ef21 compress.momentum_correction", 2, "sends 16 bits", _has_16_bits),
)


def of(cell: Cell, used: Set[str]) -> dict[str, list[int]]:
    """For the functions that a cell uses, by their public names, the revisions that have changed its results."""
    numbers: dict[str, list[int]] = {}
    for row in REVISIONS:
        names = sorted({*used, _OF_ALL} & {*row.functions.split()})
        for name in names if names and row.applies(cell, used) else ():
            numbers.setdefault(name, []).append(row.number)
    return numbers


def since(
    stored: dict[str, list[int]], current: dict[str, list[int]], counts: Callable[[Revision], bool] = lambda row: True
) -> list[str]:
    """Says what has changed between two results of `of`.

    Args:
      stored: that of the stored runs.
      current: that of today's.
      counts: whether to name a revision.

    Returns:
      A clause for each change.
    """
    return [
        f"{name} now {row.change}"
        for row in filter(counts, REVISIONS)
        for name in row.functions.split()
        if row.number in current.get(name, ()) and row.number not in stored.get(name, ())
    ]
