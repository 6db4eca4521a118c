"""The wrappers that jfed has. Each changes nothing in a cell that lacks its options."""

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import jax

from jfed import aggregate, algorithms, availability, privacy, sampling
from jfed._training import _declaration, _exchanges
from jfed.algorithms._work import equally_weighted
from jfed.core import Algorithm, Cohort, Sampler, Tree
from jfed.experiment import _by_name
from jfed.experiment._attacks import factories
from jfed.experiment._by_name import Values
from jfed.experiment._protections import private, system
from jfed.experiment._workloads.evaluation import Evaluation
from jfed.experiment._wrappers import witness
from jfed.experiment._wrappers.wrapper import Changes, Wrapper
from jfed.experiment.options import names
from jfed.experiment.plan import _protocol
from jfed.poisoning import adaptive

if TYPE_CHECKING:
    from jfed.experiment.cell import Cell


def _in_protocol(cell: "Cell", values: Values) -> Changes:
    """Keeps the local models of clients, if the cell's protocol tests them."""
    if cell.following is None:
        return Changes()
    protocol = cell.following.protocol
    return Changes(algorithm=lambda algorithm, final: _protocol.method_in(protocol, algorithm, cell.method, final))


def _with_equal_weights(cell: "Cell", values: Values) -> Changes:
    """Lets all clients count the same, if the option or else the protocol says so."""
    of_protocol = cell.following is not None and cell.following.protocol.equal_weights
    if cell.equal_weights is False:
        return Changes(algorithm=lambda algorithm, _: _weighed_by_sizes(cell, algorithm))
    if not (cell.equal_weights or of_protocol):
        return Changes()
    return Changes(algorithm=lambda algorithm, _: equally_weighted(algorithm, once=False))


def _weighed_by_sizes(cell: "Cell", algorithm: Algorithm) -> Algorithm:
    """Refuses a method if the cell's clients count the same although the option says otherwise."""
    if _declaration.of(algorithm).weighs_equally:
        cause, fix = (
            f"{cell.label} never weighs its clients by their sizes, so the option has no effect on it",
            "Give equal_weights=False to the other methods only.",
        )
    elif cell.private is not None and cell.private.budget.kind != "example":
        cause, fix = (
            "user-level DP needs all clients to count the same, so the option has no effect under it",
            "Give equal_weights=False only to the methods that run without user-level DP.",
        )
    elif cell.workload.weighs_equally and "sampler" not in cell.given:
        cause, fix = (
            "all clients count the same in the objective of a problem, so the option has no effect",
            "Leave out equal_weights.",
        )
    else:
        return algorithm
    raise ValueError(f"compare(equal_weights=False): {cause}. {fix}")


def _with_downlink(cell: "Cell", values: Values) -> Changes:
    """Compresses what the server sends, unless the method takes the compressor itself."""
    if "downlink" not in cell.links - _by_name.takes(cell.method):
        return Changes()

    def compressed(algorithm: Algorithm, final: Values) -> Algorithm:
        if final["downlink"] is None:
            return algorithm
        return algorithms.compressed_downlink(algorithm, final["downlink"], num_clients=cell.workload.clients.number)

    return Changes(algorithm=compressed)


def _with_clock(cell: "Cell", values: Values) -> Changes:
    """Counts simulated time, unless the method takes the `duration` and counts it itself."""
    if cell.clock is None or "duration" in _by_name.takes(cell.method):
        return Changes()
    duration, by_traffic = cell.clock, cell.declared.clients == "sampled"
    return Changes(algorithm=lambda algorithm, _: availability.timed(algorithm, duration, by_traffic=by_traffic))


def _on_fleet(cell: "Cell", values: Values) -> Changes:
    """Runs the method on simulated devices. If the server invites those that may train, the sampler offers all."""
    devices, num_clients = cell.system, cell.workload.clients.number
    apart = None if cell.private is None else cell.private.apart(devices, values.get("cohort"))
    changes = Changes(algorithm=functools.partial(devices.around, num_clients=num_clients, apart=apart or 1))
    if not devices.invites:
        return changes
    return changes._replace(sampler=lambda _, final: _by_name.call(cell.sampler, final | {"cohort": None}))


def _with_secure_sum(cell: "Cell", values: Values) -> Changes:
    """Gives the method a sum that hides single updates."""
    secure = cell.system.secure()
    if secure is None:
        return Changes()
    return Changes(for_method={"summed_as": secure}, for_others={"summed_as": secure})


def _with_privacy(cell: "Cell", values: Values) -> Changes:
    """Gives the method the parts that are calibrated for the cell's budget, and declares its guarantee."""
    if cell.private is None:
        return Changes()
    mechanism = cell.mechanism(values)
    arguments = private.arguments(mechanism, values)

    def guaranteed(algorithm: Algorithm, _: Values) -> Algorithm:
        assert cell.private is not None
        limited = _limited(algorithm, cell.private.exchanges, _declaration.noise_of(mechanism.guarantee))
        return _declaration.with_guarantee(limited, mechanism.guarantee)

    return Changes(
        for_method=arguments,
        for_others=arguments,
        algorithm=guaranteed,
        sampler=lambda sampler, _: _private_sampler(sampler, mechanism, invites=cell.system.invites),
    )


def _limited(algorithm: Algorithm, exchanges: int, noise: str | None) -> Algorithm:
    """Holds a round in Python, which no trace shows, to what its noise is calibrated for."""
    if not _declaration.of(algorithm).in_python:
        return algorithm

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        with _exchanges.under(limits=_exchanges.Limits(exchanges, noise)):
            return algorithm.round(state, cohort, key)

    return _declaration.wrapped(algorithm, round=round_fn)


def _private_sampler(sampler: Sampler, mechanism: privacy.Mechanism, *, invites: bool) -> Sampler:
    """The sampler for which the noise is calibrated: the mechanism's own, or that of a fleet which invites clients."""
    if not invites:
        return mechanism.sampler
    return sampler if mechanism.work.by_example else sampling.equally_weighted(sampler)


def _under_attack(cell: "Cell", values: Values) -> Changes:
    """Adds attackers and a defence to the method, and what they achieve to the evaluation."""
    if cell.threat is None:
        return Changes()
    if cell.workload.clients.pooled and cell.workload.clients.leaving:  # it trains without the attackers
        return Changes(for_others=factories.success_metrics(values, factories.attack_of(cell.threat, values)))
    has_own_work = "work" in cell.given or "work" in cell.declared.usual
    witnessed = witness.witnessed if witness.is_watched(cell) else lambda name, part: part
    armed = factories.armed(cell.label, cell.threat, values, cell.method, has_own_work=has_own_work, seen=witnessed)

    def algorithm_of(algorithm: Algorithm, _: Values) -> Algorithm:
        return algorithm if armed.learning is None else armed.learning(algorithm)

    def evaluation_of(evaluation: Evaluation, _: Values) -> Evaluation:
        if armed.learning is not None:
            evaluation = evaluation.changed_by(adaptive.evaluated)
        return _with_counts(evaluation, armed.counts) if armed.counts else evaluation

    return Changes(armed.training, armed.testing, algorithm=algorithm_of, evaluation=evaluation_of)


def _with_counts(evaluation: Evaluation, shown: tuple[str, ...]) -> Evaluation:
    """Adds the shares of the clients that a filter has left out; NaN as long as it has received no such message."""

    def left_out(state: Tree) -> dict[str, Any]:
        shares = aggregate.shares_left_out(state)
        return {name: shares[name] for name in shown}

    def added(function: Callable, state: Tree, *others: Any) -> dict[str, Any]:
        return function(state, *others) | left_out(state)

    return evaluation.changed_by(added)._replace(of_state=left_out)


PROTOCOL = Wrapper(_in_protocol)  # an option of the whole call, which no cell has among its values
WEIGHTS = Wrapper(_with_equal_weights, reads=lambda cell: set() if cell.equal_weights is None else {"equal_weights"})
DOWNLINK = Wrapper(_with_downlink, reads=lambda cell: cell.links & {"downlink"}, is_tunable=True)
CLOCK = Wrapper(_with_clock, reads=lambda cell: {"clock"} if cell.clock else set())
FLEET = Wrapper(_on_fleet, reads=lambda cell: cell.protections & {*system.OF_DEVICES})
SECURE_SUM = Wrapper(_with_secure_sum, reads=lambda cell: cell.protections & {"secure_sum"})
PRIVACY = Wrapper(_with_privacy, reads=lambda cell: cell.protections & {*names("privacy")})
ATTACK = Wrapper(_under_attack, reads=lambda cell: set() if cell.threat is None else cell.threat.names)
