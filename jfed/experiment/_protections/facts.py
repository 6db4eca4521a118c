"""The facts of a caption about devices, sums and privacy, whether options or functions have given them."""

import inspect
from typing import Any

import jax

from jfed._base import _origins
from jfed._training import _declaration, _optimizer
from jfed._training._influence import OwnNoise, has_noise
from jfed._training._summands import protection_of
from jfed.core import Tree
from jfed.experiment._protections import unchecked
from jfed.experiment._workloads.workload import Facts, Made
from jfed.experiment.cell import Cell
from jfed.privacy.budgets import default_delta

SEEDED = "seeded"
"""The fact that only a cell has whose noise anyone can repeat."""

_UNITS = {
    "central": "central user-level",
    "distributed": "distributed user-level",
    "local": "local user-level",
    "example": "example-level",
}


def facts(cell: Cell, parts: Made, state: Tree) -> Facts:
    """The facts of a cell with one value of each hyperparameter, from what it runs and the shapes of its state."""
    declaration = _declaration.of(parts.algorithm)
    own = _devices(cell, declaration) | ({} if cell.private is None else _budget(cell, declaration))
    if fewest := protection_of(declaration.parts.summed_as).fewest:
        own["secure_sum"] = f"{fewest:,} updates"
    if cell.has_given_cohorts:
        own["sampler"] = "a given list of cohorts"
    elif "sampler" in cell.given:
        own["sampler"] = _call(parts.sampler if _origins.of(parts.sampler) else cell.sampler)
    if cell.private is None and declaration.guarantee is not None:
        own |= {"budget": f"{declaration.guarantee.epsilon:g}", "unit": f"{_UNITS['central']} DP"}
    if declaration.guarantee is None:
        summed_as, work = declaration.parts.summed_as, declaration.parts.work
        if summed_as is not None and "secure_sum" not in cell.system.values:
            own["summed_as"] = _call(summed_as)
        noises = {"DP-SGD": work is not None and work.by_example, "local DP": bool(_optimizer.nodes(state, OwnNoise))}
        own["noise"] = " and ".join(name for name, is_added in noises.items() if is_added)
        if has_noise(declaration) and getattr(parts.sampler, "rate", None) and not _is_unchecked(cell, parts):
            own["delta"] = f"{default_delta(cell.clients.number):.2g}"
    own[SEEDED] = "anyone who knows the seed" * _has_seeded_noise(cell, declaration, state)
    return own | {
        "audit": f"{cell.probes['audit']:,} canaries" if "audit" in cell.probes else "",
        "inverted": "the initial model" * ("invert" in cell.probes),
    }


def _is_unchecked(cell: Cell, parts: Made) -> bool:
    """Whether the rows of a cell with its own noise have no epsilon."""
    params = jax.eval_shape(cell.model.init, jax.random.key(0))
    return bool(unchecked.reason(parts.algorithm, parts.sampler, cell.clients.of_seed(0)[0], params))


def _has_seeded_noise(cell: Cell, declaration: _declaration.Declaration, state: Tree) -> bool:
    """Whether a cell adds noise for DP that comes neither from a secret key nor from the secrets of real machines."""
    is_deployed = cell.workload.sites is not None or getattr(declaration.nodes, "secret", None) is not None
    work = declaration.parts.work
    at_clients = (work is not None and work.by_example) or bool(_optimizer.nodes(state, OwnNoise))
    is_noisy = cell.private is not None or has_noise(declaration) or at_clients
    return is_noisy and not is_deployed and "secret" not in cell.probes


def _devices(cell: Cell, declaration: _declaration.Declaration) -> Facts:
    rules, named = declaration.clock, cell.system.values
    if rules is None:
        return {}
    fleet = named.get("fleet", "phones" if cell.system.fleet is not None else None)
    conditions = {"train_when": rules["available"], "send_when": rules["sends"], "selection": rules["selection"]}
    own = {name: _call(named.get(name, x)) for name, x in conditions.items() if x is not None}
    units = {"deadline": "s", "first": "updates"}
    own |= {name: f"{rules[name]:,g} {unit}" for name, unit in units.items() if isinstance(rules[name], int | float)}
    if own.keys() & {"deadline", "train_when"}:
        own["unfinished"] = "sent as far as it is done" if rules["unfinished"] == "sent" else "lost"
    return own | {"fleet": fleet if isinstance(fleet, str) else "a given fleet"}


def _budget(cell: Cell, declaration: _declaration.Declaration) -> Facts:
    assert cell.private is not None and declaration.guarantee is not None
    budget, mechanism = cell.private.budget, cell.mechanism()
    if budget.clip is not None:
        clip = f"clipping norm {budget.clip:g}"
    elif budget.kind == "local":
        clip = "a clipping norm that suits the noise"
    else:
        clip = "adaptive clipping (its first round only measures norms)"
    uncovered = ["test and validation data", "losses, counts and other files beside the model"]
    uncovered += ["the names of columns and the set of classes, which count as public"]
    uncovered += ["the scores that sites report"] * (cell.workload.sites is not None)
    uncovered += ["the scores on arriving examples"] * cell.clients.are_streams
    uncovered += ["what the server sees"] * (budget.kind == "central")
    uncovered += ["attackers"] * (cell.threat is not None and "attack" in cell.threat.names)
    if getattr(mechanism.sampler, "capacity", None) is None:
        uncovered.append("the sizes of clients and when they take part")
    uncovered += ["personal models"] * (cell.made().algorithm.personal is not None)
    uncovered += ["the public examples"] * cell.workload.has_public_data
    uncovered += ["the model from which the runs start"] * (cell.workload.origin is not None)
    uncovered += ["the round in which a run ends"] * (cell.patience is not None)
    uncovered += ["the choice of hyperparameters", "the release of several runs"]
    return {
        "guarantee": f"{_UNITS[budget.kind]}, with ε = {budget.epsilon:g} and δ = {declaration.guarantee.delta:.2g}",
        "budget": f"{budget.epsilon:g}",
        "unit": f"{_UNITS[budget.kind]} DP",
        "mechanism": f"{mechanism.words}, {clip}",
        "uncovered": ", ".join(uncovered[:-1]) + f" or {uncovered[-1]}",
    }


def _call(value: Any) -> str:
    """The public call that has made a value, with its numbers, words and inner calls; else its name."""
    origin = _origins.of(value)
    if origin is None:
        return value if isinstance(value, str) else getattr(value, "__name__", "one that is given")
    arguments = inspect.signature(origin.factory).bind(*origin.args, **origin.kwargs).arguments
    words = []
    for name, argument in arguments.items():
        if isinstance(argument, str | int | float):
            words.append(f"{name}={argument:g}" if isinstance(argument, float) else f"{name}={argument}")
        elif name != "steps":
            parts = argument if type(argument) is tuple else (argument,)
            words += [_call(part) for part in parts if _origins.of(part)]
    return f"{_origins.public_name(origin.factory)}({', '.join(words)})"
