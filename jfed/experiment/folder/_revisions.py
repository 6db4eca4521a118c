"""The revision of each public function of jfed whose results have changed since a release stored runs of it.

Add a row with the function's next number only if the same call now gives other numbers than by rounding. A faster way
to the same result needs none. A folder whose runs lack a revision that applies to them resumes only with
`accept_changes`, which its caption then says.
"""

from collections.abc import Callable, Set
from typing import NamedTuple

import jax

from jfed import declare
from jfed._distributed import _processes
from jfed._training import _declaration
from jfed.algorithms.partial import _beside_statistics, is_normalisation
from jfed.experiment import _by_name, _strategies
from jfed.experiment._attacks.factories import flips_from_one
from jfed.experiment._attacks.threat_model import is_none
from jfed.experiment._described import described
from jfed.experiment._dp_fedavg import dp_fedavg
from jfed.experiment._workloads.workload import extras_of
from jfed.experiment.cell import Cell, traffic_of_test
from jfed.models.inputs import scales_bytes
from jfed.models.pytorch import origin_of
from jfed.privacy.budgets import default_delta
from jfed.statistics import is_running


class Revision(NamedTuple):
    """A change of results. All functions begin with the number 1."""

    functions: str  # their public names
    number: int
    change: str  # follows the name of a function in a sentence
    applies: Callable[[Cell, Set[str]], bool] = lambda cell, used: True  # False for runs whose results are the same
    is_shared: bool = False  # whether it applies to all methods of a setting alike, and so to those of earlier calls
    voids_epsilon: bool = False  # whether stored runs would be shown with a guarantee that they lack, so none can go on


def _in_float64(cell: Cell, used: Set[str]) -> bool:
    return bool(jax.config.read("jax_enable_x64"))


def _forgets_with_moments(cell: Cell, used: Set[str]) -> bool:
    clients, blueprint = cell.workload.clients, cell.workload.blueprint
    return bool(clients.leaving) and bool(blueprint.inputs or blueprint.targets)


def _sends_after_training(cell: Cell, used: Set[str]) -> bool:
    first = cell.first()
    traffic = traffic_of_test(first, first.made(), cell.workload.clients.of_seed(0)[0])
    return traffic is not None and bool(traffic.up.any())


def _has_downlink(cell: Cell, used: Set[str]) -> bool:
    return "algorithms.compressed_downlink" in used or str(cell.values.get("downlink")).lower() != "none"


def _counts_work(cell: Cell, used: Set[str]) -> bool:
    has_clock = cell.clock is not None or "duration" in cell.reads or "systems.clocked" in used
    return has_clock or cell.workload.counts_bits


def _has_statistics(cell: Cell, used: Set[str]) -> bool:
    shapes = jax.eval_shape(cell.model.init, jax.random.key(0))
    return any(map(is_running, jax.tree.leaves(shapes, is_leaf=is_running)))


def _flips_from_one(cell: Cell, used: Set[str]) -> bool:
    if cell.threat is None or "attack" not in cell.threat.names:
        return False
    attacks = [cell.values.get("attack"), *cell.tune.get("attack", ()), *cell.grid.get("attack", ())]
    return any(isinstance(one, str) and not is_none(one) and flips_from_one(one, cell.threat) for one in attacks)


def _sums_casts(cell: Cell, used: Set[str]) -> bool:
    fewest = 2 if cell.method is _strategies.parameter_server else 3
    is_on_mesh = "mesh" in _by_name.takes(cell.method) and cell.method is not _strategies.all_to_all
    has_enough = is_on_mesh and getattr(cell.by_name().get("mesh"), "size", 1) >= fewest
    return has_enough and "float8" not in str(described(cell.values.get("uplink")))


def _takes_steps_at_once(cell: Cell, used: Set[str]) -> bool:
    if cell.declared.is_strategy or not cell.workload.fills_devices:
        return False
    with _processes.seen(cell.workload.spans_processes(cell.method)):
        return extras_of(cell.first().made()).steps_at_once > 1


def _leaves_out_frozen(cell: Cell, used: Set[str]) -> bool:
    if cell.declared.gradients or not _has_downlink(cell, used):
        return False
    return _declaration.of(cell.first().made().algorithm).changing is not None


def _has_newcomers(cell: Cell, used: Set[str]) -> bool:
    if not cell.workload.clients.have_newcomers or cell.evaluate is not None:
        return False
    return cell.first().made().evaluation.tested == "everyone"


def _moves_resting_moments(cell: Cell, used: Set[str]) -> bool:
    values = {**cell.values, **cell.tune, **cell.grid}
    if "work" in cell.given or any(values.get(name) not in (None, "sgd") for name in ("optimizer", "client_optimizer")):
        return True
    return bool(values.get("momentum") and (values.get("weight_decay") or values.get("keep_optimizer")))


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


def of_the_head(cell: Cell) -> dict[str, declare.Derived]:
    """The values of a cell that are computed from its model's head."""
    derived = {name: value for name, value in cell.values.items() if isinstance(value, declare.Derived)}
    return {name: value for name, value in derived.items() if "is_head" in _by_name.takes(value.function)}


def _of_algorithms(names: str) -> str:
    return " ".join(f"algorithms.{name}" for name in names.split())


_RANKING = "compress.top_k compress.threshold compress.ternary compress.nonzeros compress.prune compress.fetch_sgd"
_SEVERAL_GRADIENTS = (
    "ditto apfl fedmatch perfedavg perfedavg_fo perfedavg_hf mime mimelite pfedme fedewc fedpac fedala fedmd"
)

_OF_ALL = "run.compare"

HEAD = "declare.THE_HEAD"
"""Marks the runs whose head is a last layer. It has no row, since `_released/_heads` continues the others."""

STAGES = "declare.before_test"
"""Marks the runs that could tune the stage before a test. It has no row, since `_released/_stages` continues others."""

INHERITED = "declare.method"
"""Marks the runs whose results follow what their method inherits; `_released/_wrappers` continues the others."""

REVISIONS = (
    Revision(_OF_ALL, 7, "has a default delta of at most 1e-5", _has_smaller_delta, voids_epsilon=True),
    Revision(
        f"{_RANKING} algorithms.fetchsgd poisoning.neurotoxin",
        2,
        "ranks float64 values without rounding them to float32",
        _in_float64,
    ),
    Revision(
        _of_algorithms("retrain centralised"),
        2,
        "standardises with statistics that leave out the clients to forget",
        _forgets_with_moments,
    ),
    Revision(
        _of_algorithms("ccvr heterofl fedrolex"),
        2,
        "counts the bytes of the statistics that clients send after training",
        _sends_after_training,
    ),
    Revision(_of_algorithms("local_only centralised"), 3, "ignores downlink compression", _has_downlink),
    Revision(
        f"{_of_algorithms(_SEVERAL_GRADIENTS)} local.sam",
        2,
        "counts all its gradient evaluations in its costs",
        _counts_work,
    ),
    Revision(
        _of_algorithms("adiana scaffnew"),
        2,
        "counts all its gradient evaluations in its costs",
        lambda _, used: "systems.clocked" in used,
    ),
    Revision(
        "algorithms.build",
        2,
        "keeps penalties such as weight decay from changing BatchNorm's running statistics",
        _has_statistics,
    ),
    Revision("poisoning.label_flip", 2, "never flips a label to 0 if the labels start at 1", _flips_from_one),
    Revision(
        "compress.low_precision", 2, "is summed in 16 bits by an all-reduce, which sends fewer bytes", _sums_casts
    ),
    Revision(
        "algorithms.fedrep",
        2,
        "keeps the momentum of the head or the body fixed while the other one trains",
        _moves_resting_moments,
    ),
    Revision(_OF_ALL, 2, "counts the local steps of a strategy of your own", _takes_steps_at_once),
    Revision(_OF_ALL, 3, "tests held-out clients without using the personal models of other clients", _has_newcomers),
    Revision(_OF_ALL, 4, "leaves frozen arrays out of a compressed downlink", _leaves_out_frozen),
    Revision(_OF_ALL, 5, "trains, times and tests a wrapped method as that method", lambda cell, _: not cell.inherits),
    Revision(
        _OF_ALL,
        6,
        "never gives a method the examples that its run holds out for validation or testing",
        lambda cell, _: cell.differs_by_run,
    ),
    Revision(
        _OF_ALL,
        20,
        "fits scaling, missing values and categories without the test examples",
        lambda cell, _: cell.clients.are_fitted,
        is_shared=True,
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
)


def of(cell: Cell, used: Set[str]) -> dict[str, list[int]]:
    """For the functions that a cell uses, by their public names, the revisions that have changed its results."""
    numbers: dict[str, list[int]] = {HEAD: [2]} if of_the_head(cell) else {}
    numbers |= {STAGES: [2]} if cell.after_rounds else {}
    numbers |= {INHERITED: [2]} if cell.as_written is not None else {}
    for row in REVISIONS:
        names = sorted({*used, _OF_ALL} & {*row.functions.split()})
        for name in names if names and row.applies(cell, used) else ():
            numbers.setdefault(name, []).append(row.number)
    return numbers


def has_seen_held_out(stored: dict[str, list[int]], cell: Cell) -> bool:
    """Whether the stored runs of a cell precede revision 6, so that its functions got examples that they hold out."""
    return cell.differs_by_run and 6 not in stored.get(_OF_ALL, ())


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
