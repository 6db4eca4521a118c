"""Writes the reference, a line for each public name: `python docs/api.py > docs/api.md`."""

import ast
import importlib
import inspect
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

TOPICS = {
    "Running and comparing": (
        "run metrics experiment experiment.protocols report plot declare messages checkpoint ledger"
    ),
    "Federated learning": "algorithms local local.gradients local.unlabelled sampling clients core",
    "Data and models": ("data data.partition data.skew data.shift data.changes data.augment models models.submodels"),
    "Compression": "compress compress.lossless problems",
    "Graphs": "graphs graphs.layers",
    "Privacy": "privacy privacy.secagg privacy.attacks",
    "Attacks and defences": "poisoning aggregate",
    "Decentralised learning": "gossip gossip.topology gossip.conditions gossip.robust gossip.masks gossip.mix",
    "Systems and incentives": "availability systems systems.traces incentives",
    "Vertical federated learning": "vertical vertical.trees vertical.matching",
    "Distributed training": (
        "cluster mesh parallel parallel.replicated parallel.mesh parallel.schedules parallel.hybrid parallel.server "
        "parallel.layers parallel.layers.layered parallel.layers.networks parallel.layers.tensor "
        "parallel.layers.conjugate parallel.pipeline"
    ),
    "Collectives and their costs": (
        "collectives collectives.compressed collectives.cost analysis analysis.count analysis.network analysis.lint "
        "analysis.overlap"
    ),
    "Deployment": "deploy deploy.flower launch",
    "Utilities": "tree statistics shuffle",
}
"""The modules of each topic."""

ROOMS = tuple(room for rooms in TOPICS.values() for room in rooms.split())

FIRST = {
    "run": "compare scan_rounds iterate init stream evaluate evaluate_clients sweep",
    "experiment": "record load_model cli",
    "report": "Comparison read_comparison open_run write_page",
    "checkpoint": "save restore",
    "algorithms": "fedavg build federated fedprox scaffold",
    "local": "sgd full_batch gradient",
    "sampling": "uniform full poisson",
    "clients": "lanes waves sharded",
    "core": "Algorithm Population Cohort ClientWork",
    "data": "by_owner population read_table read_images read_texts fashion_small",
    "data.partition": "dirichlet iid",
    "models": "cross_entropy metrics mlp resnet from_nnx from_linen pretrained lora mixed_precision",
    "compress": "top_k quantize error_feedback decode nbytes",
    "privacy": "gaussian private_examples epsilon noise_for secure_sum",
    "poisoning": "malicious backdoor label_flip",
    "aggregate": "median trimmed_mean krum",
    "gossip": "dpsgd choco decentralised",
    "gossip.topology": "ring torus exponential",
    "systems": "clocked phones",
    "vertical": "split",
    "mesh": "make replicate",
    "parallel.replicated": "data_parallel",
    "collectives": "ring_all_reduce",
    "deploy": "listen over run_node",
}
"""The main names of a module, which stand before its other functions, and these before its types."""


def public(module: ModuleType) -> list[str]:
    """Names that a module offers: those of `__all__`, else what it defines itself."""
    if hasattr(module, "__all__"):
        return sorted(module.__all__, key=str.lower)
    own = [name for name, value in vars(module).items() if getattr(value, "__module__", None) == module.__name__]
    return sorted((name for name in own if not name.startswith("_")), key=str.lower)


def offered(room: str) -> dict[str, Any]:
    """The public functions, types and constants of a module, by name."""
    module = importlib.import_module(f"jfed.{room}")
    return {name: getattr(module, name) for name in public(module) if not inspect.ismodule(getattr(module, name))}


def entries(room: str) -> list[str]:
    """The names on the page of a module, in their order; aliases, and what a submodule lists, are left out."""
    values = offered(room)
    parts = [offered(part) for part in ROOMS if part.startswith(f"{room}.")]

    def is_listed(name: str) -> bool:
        value = values[name]
        own_name = getattr(value, "__name__", name)
        is_alias = own_name != name and values.get(own_name) is value
        is_repeated = name.isupper() and any(offered(other).get(name) is value for other in ROOMS[: ROOMS.index(room)])
        return not is_alias and not is_repeated and not any(part.get(name) is value for part in parts)

    first = FIRST.get(room, "").split()
    others = [name for name in values if name not in first and is_listed(name)]
    return first + sorted(others, key=lambda name: name[0].isupper())


def constants(module: ModuleType) -> dict[str, str]:
    """Documentation of constants and type aliases: the string below an assignment, in any file of a room."""
    path = Path(module.__file__)
    found = {}
    for file in sorted(path.parent.rglob("*.py")) if path.name == "__init__.py" else [path]:
        body = ast.parse(file.read_text(encoding="utf-8")).body
        for assigned, said in zip(body, body[1:], strict=False):
            if isinstance(assigned, ast.Assign) and isinstance(said, ast.Expr) and isinstance(said.value, ast.Constant):
                names = [node.id for left in assigned.targets for node in ast.walk(left) if isinstance(node, ast.Name)]
                found |= dict.fromkeys(names, str(said.value.value))
    return found


def first_line(said: str | None) -> str:
    """The first line of a docstring, as the cell of a table."""
    return inspect.cleandoc(said).split("\n\n")[0].replace("\n", " ").replace("|", r"\|") if said else ""


def section(room: str) -> str:
    """The table of one module."""
    module = importlib.import_module(f"jfed.{room}")
    known, rows = constants(module), []
    for name in entries(room):
        value = getattr(module, name)
        own = str(getattr(value, "__module__", "")).startswith("jfed")
        rows.append(f"| `{name}` | {first_line(value.__doc__ if own else known.get(name))} |")
    table = "\n".join(["| name | |", "|---|---|", *rows]) if rows else ""
    return f"### jfed.{room}\n\n{first_line(module.__doc__)}\n\n{table}".strip()


def page() -> str:
    """The whole page."""
    parts = [
        "# Reference",
        "Each public name has the first line of its docstring here; `help(name)` and the website show the rest.\n"
        "[Methods](methods.md) has the options that all methods share.\n"
        "`python docs/api.py > docs/api.md` writes this page.",
    ]
    for topic, rooms in TOPICS.items():
        parts += [f"## {topic}", *map(section, rooms.split())]
    return "\n\n".join(parts)


if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[1]))  # this checkout, whatever is installed
    print(page())
