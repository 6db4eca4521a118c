"""Refuses a method or an option that would void the guarantee of a cell, or bypass its secure sum."""

import contextlib
import dataclasses
from collections.abc import Iterator

import jax
import numpy as np

from jfed import clients, messages
from jfed._base._records import Record
from jfed._training import _declaration, _influence
from jfed._training._summands import protection_of
from jfed.core import Algorithm, Population, Tree
from jfed.experiment import _by_name
from jfed.experiment._dp_fedavg import dp_fedavg
from jfed.experiment._protections import cohorts, flows, own_code, unchecked
from jfed.experiment._protections.private import budget_of
from jfed.experiment._protections.system import System
from jfed.experiment.cell import Cell
from jfed.run import client_state

_KINDS = ("central", "local", "example")  # that a refusal may advise


class _Refused(ValueError):
    """A method cannot have its kind of privacy; the text is the reason."""


def has_client_state(cell: Cell) -> bool:
    """Whether the clients of a cell without a budget remember anything, with any of the values to try."""
    params = jax.eval_shape(cell.model.init, jax.random.key(0))
    variants = (cell.first().with_values(values) for values in cell.programs({**cell.tune, **cell.grid}))
    return any(_may_remember(one.made().algorithm, params) for one in variants)


def _may_remember(algorithm: Algorithm, params: Tree) -> bool:
    """A client in plain Python shows its state only as it runs."""
    return _declaration.of(algorithm).is_eager or bool(client_state.of_clients(jax.eval_shape(algorithm.init, params)))


def exchanges(cell: Cell) -> int:
    """The most that a client of a cell without a budget has in a round, with any of the values to try."""
    variants = (cell.first().with_values(values) for values in cell.programs({**cell.tune, **cell.grid}))
    return max(_declaration.of(one.made().algorithm).exchanges or 1 for one in variants)


def sends_nothing(cell: Cell) -> bool:
    """Whether the clients of a cell without a budget train alone."""
    return cell.declared.clients == "sampled" and not _declaration.of(cell.first().made().algorithm).has_server


def check_options(cell: Cell) -> None:
    """Refuses what needs no trace to be seen."""
    with _with_advice(cell):
        _check_options(cell)


def check_program(cell: Cell, population: Population) -> None:
    """Traces a cell with one value of each hyperparameter, and refuses it if its noise or secure sum would not hold."""
    with _with_advice(cell):
        _check_program(cell, population)


@contextlib.contextmanager
def _with_advice(cell: Cell) -> Iterator[None]:
    """Adds to a refusal the first other kind of privacy that passes the same checks, so that its fix works."""
    try:
        yield
    except _Refused as refusal:
        assert cell.private is not None
        budget = cell.private.budget
        others = (kind for kind in _KINDS if kind != budget.kind and _passes(cell, kind))
        advice = next((f"Try privacy={kind}:{budget.epsilon:g} for this method, or give" for kind in others), "Give")
        raise ValueError(
            f"compare(privacy={str(budget)!r}): {cell.label} cannot have this guarantee: {refusal} {advice} it "
            "privacy=none to run the method without DP."
        ) from None


def _passes(cell: Cell, kind: str) -> bool:
    assert cell.private is not None
    budget = budget_of(f"{kind}:{cell.private.budget.epsilon:g}")
    assert budget is not None
    other = dataclasses.replace(cell.first(), private=dataclasses.replace(cell.private, budget=budget))
    try:
        _check_options(other)
        _check_program(other, other.clients.of_seed(0)[0])
    except ValueError:
        return False
    return True


def _check_options(cell: Cell) -> None:
    takes, own = _by_name.takes(cell.method), cell.given & {*cell.values}
    if "secure_sum" in cell.system.values and "summed_as" not in takes:
        raise ValueError(
            f"compare(secure_sum=...): {cell.label} cannot use secure aggregation, since it takes no argument "
            "`summed_as`, through which it would get the secure sum. To run this method without secure aggregation, "
            "give it secure_sum=none."
        )
    if "secure_sum" in cell.system.values and cell.values.get("summed_as") is not None:
        raise ValueError(
            f"compare(secure_sum=..., summed_as=...): both options set how the server of {cell.label} sums the "
            "updates. Remove summed_as from this method, or keep summed_as and give the method secure_sum=none."
        )
    if "secure_sum" in cell.system.values and _is_in_python(cell):
        raise ValueError(
            f"compare(secure_sum=...): {cell.label} cannot use secure aggregation, since its round in Python sees each "
            "client's message. To run this method without secure aggregation, give it secure_sum=none."
        )
    if _by_name.rests_on(cell.declared, dp_fedavg) and (
        odd := cell.system.values.keys() & {"first", "train_when", "send_when"}
    ):
        raise ValueError(
            f"compare({min(odd)}=...): the epsilon of {cell.label} holds only if the server samples the clients at "
            "random, but this option also decides which clients take part. Give privacy=central:8 with the method "
            "fedavg instead."
        )
    if cell.clients.are_streams and (probes := cell.probes.keys() & {"audit", "invert"}):
        raise ValueError(
            f"compare({min(probes)}=...): this option needs clients with fixed examples, but in online learning the "
            f"examples change in each round. Leave out online, or leave out {min(probes)}."
        )
    if cell.private is None and "audit" in cell.probes:
        other = " with the method fedavg" * bool(_by_name.rests_on(cell.declared, dp_fedavg))
        raise ValueError(
            f"compare(audit=...): an audit tests the budget of the option `privacy`, but {cell.label} runs without "
            f"that option. Give a budget such as privacy=central:8{other}, or give this method audit=none."
        )
    if cell.private is None:
        return
    budget = cell.private.budget
    needs = {"local": "uplink", "example": "work"}.get(budget.kind, "summed_as")
    if _by_name.rests_on(cell.declared, dp_fedavg):
        raise ValueError(
            f"compare(privacy={str(budget)!r}): {cell.label} adds its own noise, by its argument `epsilon`. "
            f"Write dp_fedavg:epsilon={budget.epsilon:g},privacy=none, or give the budget to the method fedavg."
        )
    if exposed := cell.workload.exposes or (budget.kind != "example" and cell.workload.exposes_clients):
        raise ValueError(f"compare(privacy={str(budget)!r}): {exposed}")
    if cell.threat is not None and cell.threat.root is not None:
        fix = "Use another aggregator, such as median" if needs != "summed_as" else "Leave out the aggregator"
        raise ValueError(
            f"compare(privacy={str(budget)!r}): the aggregator trains on examples of the clients at the server, which "
            f"the DP noise does not protect. {fix}."
        )
    if cell.declared.clients == "all" and "duration" in takes:
        other = f" with privacy=example:{budget.epsilon:g}" * (budget.kind != "example")
        raise ValueError(
            f"compare(privacy={str(budget)!r}): {cell.label} is asynchronous, so a fast peer trains more often than "
            f"can be accounted for in the privacy budget. Use the synchronous method dpsgd{other}, or keep this method "
            "and give it privacy=none."
        )
    if cell.has_given_cohorts:
        raise ValueError(
            f"compare(privacy={str(budget)!r}): the DP noise is calibrated for randomly sampled clients, but `cohorts` "
            "fixes the clients of each round. Leave out `cohorts`."
        )
    if "sampler" in cell.given or ("summed_as" in own and cell.values["summed_as"] is not None):
        name = "sampler" if "sampler" in cell.given else "summed_as"
        raise ValueError(
            f"compare(privacy={str(budget)!r}): the DP mechanism is calibrated for its own {name}, so it cannot use "
            f"the one that you gave. Leave out the argument `{name}`."
        )
    if budget.apart is not None and not cell.system.invites and cell.declared.clients == "pooled":
        raise ValueError(
            "compare(privacy=...): `apart` limits how often a device is invited, but a centralised method invites no "
            f"devices. Give that method privacy=example:{budget.epsilon:g}, without `apart`, or privacy=none."
        )
    if budget.apart is not None and not cell.system.invites:
        fix = "Give train_when too" if cell.system.available is None else "Give a cohort below the number of clients"
        raise ValueError(
            "compare(privacy=...): `apart` limits how often a device is invited, which applies only if the server "
            f"samples a cohort among the devices that meet train_when. {fix}, or remove `apart` from the budget."
        )
    if budget.kind != "example" and cell.declared.clients == "pooled":
        raise _Refused("it pools the examples of all clients, so there are no client updates to protect.")
    if budget.kind == "example" and cell.workload.stages is not None:
        raise _Refused("example-level DP needs fixed examples, but the clients' examples change from stage to stage.")
    if budget.kind == "example" and cell.clients.are_streams:
        raise _Refused("example-level DP needs fixed examples, but the clients get new examples in each round.")
    if budget.kind == "example" and _share_rows(cell.clients.of_seed(0)[0]):
        raise _Refused("example-level DP needs each example at one client, but some clients have the same rows.")
    if needs == "summed_as" and _is_in_python(cell):
        raise _Refused(
            "the DP noise is added to the sum of the clients' messages, but the method's round in Python sees each "
            "message."
        )
    if needs not in takes and not (needs == "work" and _by_name.takes_work(cell.method, cell.values)):
        raise _Refused(
            f"it takes no `{needs}` argument, through which it would get the DP noise. A method of your own can pass "
            "**options on to algorithms.federated."
        )


def _share_rows(population: Population) -> bool:
    start, size = np.asarray(population.start), np.asarray(population.size)
    in_order = np.flatnonzero(size)[np.argsort(start[size > 0])]
    return bool(np.any((start + size)[in_order[:-1]] > start[in_order[1:]]))


def _is_in_python(cell: Cell) -> bool:
    """Whether the round of a method of the user's is Python, and sees each message."""
    if _by_name.is_of_jfed(cell.method) or "summed_as" in _by_name.required(cell.method):
        return False
    plain = dataclasses.replace(cell.first(), private=None, system=System())
    declaration = _declaration.of(plain.made().algorithm)
    return declaration.in_python and not any(message.summed for message in declaration.messages)


def _check_program(cell: Cell, population: Population) -> None:
    if cell.private is None:
        _check_without_budget(cell, population)
        return
    try:
        with messages.unheard():  # the trace that trains gives the warnings
            _check_guarantee(cell, population)
    except _Refused:
        raise
    except ValueError as error:
        _traced(dataclasses.replace(cell, private=None), population)  # raises an error that no budget has caused
        raise _Refused(str(error)) from None


def _check_guarantee(cell: Cell, population: Population) -> None:
    """`check_program` for a cell with a budget."""
    assert cell.private is not None
    parts = _on_one_lane(cell).made()
    declaration, params = _declaration.of(parts.algorithm), jax.eval_shape(cell.model.init, jax.random.key(0))
    own_functions = list(filter(_by_name.is_users, (cell.method, cell.work)))
    if reads := set().union(*map(_by_name.takes, own_functions)) & {"train", "validation"}:
        raise _Refused(f"it reads the clients' examples without noise, through the argument `{min(reads)}`.")
    work = declaration.parts.work
    if cell.private.budget.kind == "example" and own_functions and work is not None and own_code.has_own_step(work):
        raise _Refused(
            "its work has a `step` of your own, so jfed cannot count the steps of DP-SGD. Pass on the `work` that the "
            "method gets, and change it by `work.remake` or by the `after_step` of algorithms.build."
        )
    if declaration.in_python:
        if fault := _fault_in_python(cell, declaration, population):
            raise _Refused(f"{fault}.")
        return
    further = [one for one in declaration.messages if _influence.bypasses_uplink(one) and one.is_sent(params)]
    if further and cell.private.budget.kind != "example":
        raise _Refused(f"its clients also send {further[0].name}, which no noise covers.")
    has_global_model = cell.declared.global_model or parts.algorithm.personal is None
    published = parts.global_model if has_global_model else lambda state, population: ()
    traced = flows.traced(parts.algorithm, parts.sampler, population, params, published)
    hides_sizes = getattr(parts.sampler, "capacity", None) is not None
    option = {"local": "uplink", "example": "work"}.get(cell.private.budget.kind, "summed_as")
    if traced.reveal_examples(hides_sizes=hides_sizes, noise=_declaration.noise_of(declaration.guarantee)):
        has_no_noise = traced.reveal_examples(hides_sizes=hides_sizes)
        cause = flows.LEAK if has_no_noise else "it adds its own noise instead of that which is calibrated for it"
        raise _Refused(f"{cause}. A method of your own must pass on the `{option}` that it gets.")
    if _has_own_code(cell) and flows.holds_examples(traced, population):
        raise _Refused("one of its functions closes over the clients' examples, and reads them without noise.")
    if option == "work" and own_functions and traced.read_examples_outside_steps():
        raise _Refused(
            "its clients read their examples outside the steps of DP-SGD, in the `start` or `finish` of a work. Read "
            "examples only in the loss."
        )
    if declaration.round_by == "jfed":
        return
    if protection_of(declaration.parts.summed_as).fewest:
        _check_secure_sums(cell, traced)
    if fault := flows.fault_of_trainings(traced):
        raise _Refused(f"{fault}.")
    if declaration.round_by == "unknown" and not _influence.counts(traced.program).trainings:
        raise _Refused(
            "its round runs the clients itself, so jfed cannot count how often they train. Write it with "
            "algorithms.build or algorithms.in_python."
        )
    if fault := _fault_of_cohort(cell, population):
        raise _Refused(f"{fault}.")


def _has_own_code(cell: Cell) -> bool:
    given = [cell.method, cell.work, cell.model, *(cell.values[name] for name in cell.given & cell.values.keys())]
    functions = [part for value in given for part in (value if isinstance(value, tuple | Record) else [value])]
    return any(callable(function) and _by_name.is_users(function) for function in functions)


def _fault_in_python(cell: Cell, declaration: _declaration.Declaration, population: Population) -> str:
    """Why no epsilon holds for a round in Python, and after a full stop the fix; exchanges are checked as it runs."""
    if declaration.round_by != "jfed":
        return (
            "it wraps a round in Python in another function, which gets the examples and the loss without noise. Move "
            "the wrapper's code into the round that you give to in_python"
        )
    if name := own_code.variable_with_examples(declaration.untraced, [population, cell.clients.train]):
        return (
            f"one of its functions reads the clients' examples without noise, from `{name}`. Use only the examples "
            "that jfed gives to a client, and at the server only public ones"
        )
    return ""


def _fault_of_cohort(cell: Cell, population: Population) -> str:
    """The same for what a wrapper does to the sampled clients; those of the comparison are left out."""
    one = _on_one_lane(cell)
    params = jax.eval_shape(cell.model.init, jax.random.key(0))
    return cohorts.fault(one._bare_algorithm(), one.made().sampler, population, params)


def _check_without_budget(cell: Cell, population: Population) -> None:
    """`check_program` for a cell whose noise, if it has any, is the method's own."""
    exposed = cell.workload.exposes or cell.workload.exposes_clients
    may_have_noise = cell.values.get("summed_as") is not None or _by_name.rests_on(cell.declared, dp_fedavg)
    asks_for_secure_sum = "secure_sum" in cell.system.values
    if _by_name.is_as_it_comes(cell.method) and not (asks_for_secure_sum or may_have_noise):
        return
    declaration = _declaration.of(cell.made().algorithm)
    is_secure = bool(protection_of(declaration.parts.summed_as).fewest)
    if asks_for_secure_sum and declaration.in_python and declaration.round_by == "wrapper":
        raise ValueError(
            f"compare(secure_sum=...): {cell.label} wraps a round in Python in another function, and jfed cannot "
            "verify that this function sees only the sum. To run this method without secure aggregation, give it "
            "secure_sum=none."
        )
    if asks_for_secure_sum and declaration.round_by == "unknown":
        raise ValueError(
            f"compare(secure_sum=...): the round of {cell.label} was replaced by a function that does not declare "
            "whether it uses the secure sum. Make the method by algorithms.wrapped(method, round=...), or keep the "
            "method and give it secure_sum=none."
        )
    if asks_for_secure_sum and not is_secure:
        raise ValueError(
            f"compare(secure_sum=...): {cell.label} does not use the secure sum that it gets as `summed_as`. Pass "
            "`summed_as` on to the algorithm that the method builds, or keep the method and give it secure_sum=none."
        )
    has_noise = _influence.has_noise(declaration)
    if has_noise and exposed:
        raise ValueError(f"compare: no epsilon would hold for {cell.label}, since {exposed}")
    traced = _traced(cell, population) if declaration.round_by == "wrapper" and (is_secure or has_noise) else None
    if traced is not None and is_secure:
        _check_secure_sums(cell, traced)
    fault = flows.fault_of_wrapper(traced, declaration) if traced is not None and has_noise else ""
    if not fault and declaration.guarantee is not None:
        parts, params = _on_one_lane(cell).made(), jax.eval_shape(cell.model.init, jax.random.key(0))
        fault = unchecked.reason(parts.algorithm, parts.sampler, population, params)
    if fault:
        raise ValueError(f"compare: no epsilon would hold for {cell.label}, since {fault}.")


def _check_secure_sums(cell: Cell, traced: flows.Flows) -> None:
    """Refuses a wrapper that lets the server read messages beside the secure sum which it has inherited."""
    counts = _influence.counts(traced.program)
    if "secure_sum" in cell.system.values and counts.secure_sums < max(counts.trainings, 1):
        raise ValueError(
            f"compare(secure_sum=...): the round of {cell.label} also trains clients whose updates bypass the secure "
            "sum. Pass `summed_as` on to every method that the round calls, or keep the method and give it "
            "secure_sum=none."
        )


def _traced(cell: Cell, population: Population) -> flows.Flows | None:
    """The round of a cell with its labels, unless it is Python."""
    parts = _on_one_lane(cell).made()
    if _declaration.of(parts.algorithm).in_python:
        return None
    return flows.traced(parts.algorithm, parts.sampler, population, jax.eval_shape(cell.model.init, jax.random.key(0)))


def _on_one_lane(cell: Cell) -> Cell:
    """All client maps compute the same, and this one is traced quickly."""
    return cell.with_values({"client_map": clients.lanes(1)}) if "client_map" in _by_name.takes(cell.method) else cell
