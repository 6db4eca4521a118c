"""The facts of a cell: short texts by name, from which `_caption` writes its sentences.

The index of a comparison keeps them, so a caption also covers the cells of other calls.
"""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

from jfed import algorithms
from jfed._base import _marks
from jfed._training import _declaration
from jfed.experiment import _by_name, _dp_fedavg
from jfed.experiment._attacks import factories
from jfed.experiment._described import described
from jfed.experiment._workloads.evaluation import examples_by_client
from jfed.experiment._workloads.workload import Facts, Outline
from jfed.experiment._wrappers import witness
from jfed.experiment._wrappers.server import SERVER
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _user_code
from jfed.experiment.options import OPTIONS, STANDARDISE, names
from jfed.experiment.training._checks import Traced

_LONGEST_VALUE = 40  # characters of a user's text that is named as a hyperparameter
_OF_BATCHES = {"drop_last": ("kept", "dropped"), "shuffle": ("their stored", "a random"), "batches": ("", "given")}
_TESTED = {
    "global": "the global model",
    "personal": "each client's personal model",
    "adapted": "the global model after its adaptation on each client",
    "peers": "each peer's own model, as a mean over peers",
    "everyone": "each client's personal model, as a mean over clients",
}
_OF_GROUPS: dict[Callable, str] = dict.fromkeys((algorithms.ifca, algorithms.cfl), "the model of each client's cluster")
_OF_GROUPS |= {algorithms.feddf: "the server's model of each client's architecture"}


def facts(cell: Cell, traced: Traced) -> Facts:
    """The facts of a cell that are known before it trains: those of its method, completed by its workload."""
    tried, workload = {*cell.tune, *cell.grid}, cell.workload
    values = {name: x for name, x in cell.first().by_name().items() if name not in tried}
    own = {
        "protocol": _protocol(cell),
        "rounds": str(cell.rounds),
        "every": str(cell.every),
        "cohort": _cohort(cell, values, traced.protections),
        "hyperparameters": _hyperparameters(cell, values),
        "tested": _tested(cell, traced),
        "by_client": examples_by_client(traced.tested, cell.clients),
        "pooled": "yes" if cell.clients.pooled and not cell.clients.have_own_tests else "",
        "peers": "yes" if traced.tested == "peers" else "",
        "target": "" if cell.target is None else _word(cell.target),
        "stop": _stop(cell),
        "at_chance": cell.declared.at_chance,
        "paper": cell.declared.paper,
        "weights": "equal weights" if cell.equal_weights else "",
        "start_from": "" if workload.origin is None else workload.origin.name,
        "clock": "" if cell.clock is None else str(described(values["clock"])),
        "bits": "counted" if workload.counts_bits or cell.links & cell.reads else "",
        "privacy": _privacy(cell),
        "eager": traced.eager,
    }
    own |= _training(cell, values) | _choice(cell) | dict(traced.protections)
    own |= {name: str(described(values[name] or "none")) for name in cell.links & cell.reads & values.keys()}
    if cell.threat is not None:
        own |= factories.facts(cell.threat, values)
    chosen = {name for name in (*cell.given, *cell.declared.usual) if values.get(name) is not None} | tried
    outline = Outline(*traced.examples, traced.parameters, traced.tested, chosen, tried, values)
    return {name: text for name, text in workload.caption(own, outline).items() if text}


def tuned_with(cell: Cell, rounds: int) -> Facts:
    """The fact that says what a cell was tuned on, in runs of so many rounds."""
    return {"validation": cell.workload.tuning_text() + f", in runs of {rounds} rounds" * (rounds != cell.rounds)}


def _protocol(cell: Cell) -> str:
    if cell.following is None:
        return ""
    replaced = ", ".join(name.replace("_", " ") for name in cell.following.replaced)
    return cell.following.protocol.name + f", except for {replaced}" * bool(replaced)


def _stop(cell: Cell) -> str:
    rules = ["at the target"] * cell.stop
    if cell.patience is not None:
        evaluations = "an evaluation" if cell.patience == 1 else f"{cell.patience} evaluations"
        rules.append(f"after {evaluations} without a better result on validation data")
    return " or ".join(rules)


def _privacy(cell: Cell) -> str:
    if not _by_name.rests_on(cell.declared, _dp_fedavg.dp_fedavg):
        return ""
    guarantee = _declaration.of(cell.first().made().algorithm).guarantee
    if guarantee is None:
        return ""
    limit = ", which do not cover the choice of hyperparameters" if cell.tune or cell.grid else ""
    return f"ε = {guarantee.epsilon:g} and δ = {guarantee.delta:.2g}{limit}"


def _cohort(cell: Cell, values: Mapping[str, Any], protections: Mapping[str, str]) -> str:
    if cell.declared.clients == "all":
        return "all"
    taken = _by_name.takes(cell.sampler) | _by_name.takes(cell.method)
    if cell.declared.clients == "pooled" or "cohort" not in taken or "concurrency" in taken or "cohort" not in values:
        return ""
    is_sampled = values["cohort"] not in (None, cell.clients.number)
    is_poisson = _by_name.rests_on(cell.declared, _dp_fedavg.dp_fedavg) or "Poisson sampling" in protections.get(
        "mechanism", ""
    )
    words = f"{values['cohort']}{' on average' * is_poisson}" if is_sampled else "all"
    may_miss = protections.keys() & {"deadline", "first", "train_when", "send_when", "selection"}
    return words + " sampled" * (bool(may_miss) or cell.workload.sites is not None)


def _training(cell: Cell, values: Mapping[str, Any]) -> dict[str, str]:
    """The values of local training, if the kit makes it."""
    if "work" in cell.given or "work" in cell.declared.usual:
        return {}
    if not (cell.workload.fills_devices or _by_name.takes_work(cell.method, dict(values))):
        return {}
    taken = ("batch_size",) if cell.declared.gradients else (*names("sgd"), *cell.recipe.intersection(names("recipe")))
    if cell.workload.fills_devices:  # a strategy applies the options that it takes, and may make its own optimizer
        own = _by_name.takes(cell.method)
        of_work = taken if own & {"work", "optimizer"} else ("batch_size",)
        taken = (*of_work, *own.intersection(names("sgd", "recipe")))
    words = {name: _word(values[name]) for name in sorted({*taken} & cell.reads) if values.get(name) is not None}
    if "local_steps" in cell.recipe:
        words.pop("epochs", None)
    if "warmup" in words and not isinstance(values["warmup"], str):
        words["warmup"] += " of the run" if 0 < values["warmup"] < 1 else " steps"
    words |= {name: both[words[name] != "False"] for name, both in _OF_BATCHES.items() if name in words}
    if "decay" in words:
        words["decay"] += "(t) in round t" if callable(values["decay"]) else " a round"
    return words


def _hyperparameters(cell: Cell, values: Mapping[str, Any]) -> str:
    """The numbers and names that a method takes itself."""
    said = {"num_clients", "bytes_of_example", *cell.links, *STANDARDISE}
    said |= {"duration"} if cell.system.fleet is not None else set()
    said |= cell.workload.stated()
    said |= (
        {"epsilon", "delta", "rounds", "cohort"} if _by_name.rests_on(cell.declared, _dp_fedavg.dp_fedavg) else set()
    )
    stages = _by_name.takes(cell.declared.adapt) | _by_name.takes(cell.declared.before_test)
    taken = _by_name.named(cell.method).keys() | (stages & cell.declared.usual.keys())
    if of_server := SERVER.reads(cell):
        taken |= {"server", *of_server}
    own = {}
    if _by_name.is_declared(cell.method):
        own = {name: x for name, x in values.items() if name in taken - said}
        defaults = {name: parameter.default for name, parameter in _by_name.named(cell.method).items()}
        left_out = {*said, *values, *cell.tune, *cell.grid}
        own |= {name: x for name, x in defaults.items() if type(x) in (int, float) and name not in left_out}
    own |= {name: x for name, x in _of_users_function(cell, values).items() if name not in said}
    own |= {_by_name.spelled(cell.method, name): x for name, x in getattr(cell.method, "keywords", {}).items()}
    plain = {name: x for name, x in own.items() if isinstance(x, str | int | float)}
    return "; ".join(f"{name.replace('_', ' ')}={_word(x)}" for name, x in plain.items())


def _of_users_function(cell: Cell, values: Mapping[str, Any]) -> dict[str, Any]:
    """The values and the defaults that the code of a user's method reads, except the options of `compare`."""
    if not _user_code.is_users_function(_marks.behind_declaration(_marks.behind_partial(cell.method))):
        return {}
    left_out = {*OPTIONS, *cell.tune, *cell.grid, *cell.workload.by_name()}
    own = {name: values.get(name, parameter.default) for name, parameter in _by_name.named(cell.method).items()}
    own = {name: x for name, x in own.items() if name not in left_out and witness.reads(cell.method, name)}
    own = {name: x for name, x in own.items() if name in values or not isinstance(x, str)}  # a default may be a secret
    return {
        name: x for name, x in own.items() if not isinstance(x, str) or (0 < len(x) <= _LONGEST_VALUE and "; " not in x)
    }


def _tested(cell: Cell, traced: Traced) -> str:
    if traced.tested == "function":
        name = _by_name.name_of(cell.evaluate)
        return "the results of a custom evaluation" + f", {name}" * name.isidentifier()
    if traced.tested == "personal" and cell.following and cell.following.protocol.local_models:
        if dataclasses.replace(cell.first(), following=None).made().algorithm.personal is None:
            return "each client's model after its local training"
    if traced.tested == "personal":
        own = (text for method, text in _OF_GROUPS.items() if _by_name.rests_on(cell.declared, method))
        return next(own, _TESTED["personal"])
    if traced.tested == "global" and cell.blueprint.parties is not None:
        return "the party's own model" if cell.blueprint.parties[1] is None else "the split network"
    if traced.tested == "global" and cell.declared.clients == "all" and traced.has_personal:
        return "the average of the peers' models, which no peer holds"
    if traced.tested == "global" and cell.declared.before_test is not None:
        return f"{_TESTED['global']} after the method's post-training stage"
    if traced.tested == "global" and (cell.clients.have_own_tests or cell.declared.tested == "adapted"):
        return f"{_TESTED['global']} without adaptation"
    return _TESTED[traced.tested]


def _choice(cell: Cell) -> dict[str, str]:
    """What was tuned, and what was chosen without validation data."""
    tuned = [name.replace("_", " ") for name in cell.tune]
    grid = [name.replace("_", " ") for name, tried in cell.grid.items() if len(tried) > 1]
    how = "among all runs, without validation data" if cell.pick or cell.evaluate else "on the test data"
    choice = {"tuned": "; ".join(tuned), "grid": "; ".join(grid), "chosen": how if grid else ""}
    return choice | (tuned_with(cell, cell.rounds) if tuned else {})


def _word(value: Any) -> str:
    if callable(value):
        return _by_name.name_of(value)
    return f"{value:.7g}" if isinstance(value, float) else str(value)
