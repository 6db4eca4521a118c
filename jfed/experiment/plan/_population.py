"""Checks the values that decide the clients of a cell, and makes its `Clients` with their scenario."""

from collections.abc import Sequence, Set
from typing import Any

from jfed import _validate, data
from jfed.core import Population
from jfed.experiment.options import OPTIONS, names
from jfed.experiment.plan import _by_name
from jfed.experiment.plan._by_name import Values
from jfed.experiment.plan._clients import Clients, examples_of
from jfed.experiment.plan._data import Data
from jfed.experiment.plan.scenario import reading
from jfed.experiment.plan.scenario.records import Changes


def first_examples(train: Any) -> Any:
    """The examples or the population of seed 0."""
    if isinstance(train, data.Images | data.Table | str):
        raise ValueError(
            "compare(settings): only the shared `train` may be a name, a file, images or a table; give its examples, "
            "or call compare once for each data set."
        )
    if train is None:
        raise ValueError("compare(train=None): there is nothing to train on; give examples, or a name such as 'mnist'.")
    if not callable(train):
        return train
    population = train(0)
    if not isinstance(population, Population):
        raise ValueError(f"compare(train): its function returned a {type(population).__name__}; return a Population.")
    return population


def clients(given: Values, train: Any) -> Clients:
    """The clients of a cell before its scenario; `train` is the result of `first_examples`."""
    test = given["test"]
    number, partition, validation = (
        given.get(name, OPTIONS[name].default) for name in ("num_clients", "partition", "validation")
    )
    if isinstance(train, Population):
        if given.get("num_clients", len(train.size)) != len(train.size) or "partition" in given:
            raise ValueError(
                f"compare(train): it has its {len(train.size)} clients already; leave out partition and num_clients, "
                "or give plain examples."
            )
        number, partition = len(train.size), None
    _validate.at_least_one("compare", "num_clients", number, "100 is usual")
    for name, share in (("test", test), ("validation", given.get("validation"))):
        if isinstance(share, str | int | float) and not (isinstance(share, float) and 0 < share < 1):
            raise ValueError(
                f"compare({name}={share}): a share of each client's examples lies in (0, 1); 0.2 is usual."
            )
    pooled = _by_name.declaration(given["method"]).clients == "pooled"
    return Clients(given["train"], test, number, partition, validation, pooled)


def domains(plain: Clients, read: Data) -> Sequence[str]:
    """The names of the clients of the data, or else their numbers."""
    return read.clients if plain.train is read.train and read.clients else list(map(str, range(plain.number)))


def in_scenario(plain: Clients, values: Values, train: Any, read: Data, claimed: Set[str], validates: bool) -> Clients:
    """Adds the scenario of a cell to its clients, and checks that they have what it tests on.

    Args:
      plain: the result of `clients`.
      values: of the cell.
      train: the result of `first_examples`.
      read: the shared data.
      claimed: the names that functions of the comparison take themselves.
      validates: whether validation data choose the round.

    Returns:
      The clients.
    """
    own = {name: values[name] for name in names("scenario") if name not in claimed and values.get(name) is not None}
    if "stages" in _by_name.required(values["method"]) and not (
        "stages" in {*values, *values["tune"], *values["grid"]} or own.keys() & {"tasks", "forget"}
    ):
        raise ValueError(
            f"compare: {_by_name.name_of(values['method'])} needs stages. Give tasks=5 for continual learning, or "
            "forget=0 for unlearning."
        )
    scenario = reading.scenario(own, examples_of(train), domains(plain, read), values["rounds"], validates=validates)
    found = plain._replace(gap=read.gap, scenario=scenario, number=len(scenario.clients) if scenario else plain.number)
    has_others = scenario and (scenario.held_out or any(not isinstance(x, Changes) for x in scenario.sets.values()))
    if plain.test is None and not has_others and (values.get("evaluate") is None or own.keys() & {"tests", "tasks"}):
        raise ValueError("compare(test=None): there is nothing to test on; give examples, or a share such as 0.2.")
    if scenario and scenario.columns in ("clients", "domains") and not found.have_own_tests:
        fix = "Leave out hold_out" if scenario.held_out else "Give test=0.2"
        raise ValueError(f"compare(tests={scenario.columns!r}): they have no test examples of their own. {fix}.")
    if scenario and scenario.columns == "clients" and values.get("evaluate") is not None:
        raise ValueError("compare(tests='clients'): your evaluation takes all clients at once. Give tests='domains'.")
    if scenario and scenario.columns == "domains" and scenario.per_domain == 1 and values.get("evaluate") is None:
        return found._replace(scenario=scenario._replace(columns="clients"))  # which one program evaluates
    return found
