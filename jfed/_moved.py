"""Old module paths of files that moved or were merged, so that programs which import from them keep working."""

import importlib
import sys
import types
from typing import Any

MOVED = (
    # the package, or module that was a package; names of modules that it had; their path today, "*" being the name
    ("jfed.aggregate", "krum mean", "jfed.aggregate.distances"),
    (
        "jfed.algorithms",
        "ccvr fedacg fedcm feddc feddecorr fedexp fedgen fedlc fedntd fedrs fedsam fedspeed fedvarp moon",
        "jfed.algorithms.non_iid.*",
    ),
    ("jfed.algorithms", "cfl fedala fedamp fedbabu fedgh fedpac fedproto fedrod", "jfed.algorithms.personal.*"),
    ("jfed.algorithms", "fine_tune lora ranks fedkseed", "jfed.algorithms.fine_tuning.*"),
    ("jfed.algorithms", "fedema fedmatch semifl kfed", "jfed.algorithms.few_labels.*"),
    ("jfed.algorithms", "heterofl static_norm splitfed", "jfed.algorithms.sub_models.*"),
    ("jfed.algorithms", "_stages", "jfed.algorithms._round.round"),  # which pickled states name
    ("jfed.availability", "durations", "jfed.availability.stragglers"),
    ("jfed.clients", "by_default", "jfed.clients.cores"),
    ("jfed.clients", "dealt stationary", "jfed.clients.sharded"),
    ("jfed.clients", "vectorised", "jfed.clients.lanes"),
    ("jfed.collectives", "count lint network", "jfed.analysis.*"),
    ("jfed.collectives", "grid", "jfed.collectives.ring"),
    ("jfed.collectives", "servers", "jfed.collectives.direct"),
    ("jfed.collectives", "tree", "jfed.collectives.butterfly"),
    ("jfed.data", "few parts", "jfed.data.population"),
    ("jfed.deploy", "messages", "jfed.deploy.node"),
    ("jfed.gossip", "averaging", "jfed.gossip.dpsgd"),
    ("jfed.gossip.mix", "mixer", "jfed.gossip.mix.weights"),
    ("jfed.gossip.mix", "one_device", "jfed.gossip.mix.devices"),
    ("jfed.gossip.robust", "attacks mixing received rules", "jfed.gossip.robust"),
    ("jfed.gossip.topology", "random_graphs", "jfed.gossip.topology.kinds"),
    ("jfed.gossip.topology", "weights", "jfed.gossip.topology.graph"),
    ("jfed.incentives", "market", "jfed.incentives.auctions"),
    ("jfed.incentives", "sampled", "jfed.incentives.shapley"),
    ("jfed.local", "accumulated", "jfed.local.links"),
    ("jfed.models", "chain", "jfed.models.model"),
    ("jfed.models", "convnets resnets mobilenet vit", "jfed.models.vision.*"),
    ("jfed.models", "pool", "jfed.models.layers"),
    ("jfed.models", "winograd", "jfed._cpu.*"),
    ("jfed.parallel", "arrivals asynchronous parameter_server", "jfed.parallel.server.*"),
    ("jfed.parallel", "attention conjugate experts layered networks tensor transformer", "jfed.parallel.layers.*"),
    ("jfed.parallel", "cohort pipedream", "jfed.parallel.mesh.*"),
    ("jfed.parallel", "corrections", "jfed.parallel.server.asynchronous"),
    ("jfed.parallel", "data diloco zero", "jfed.parallel.replicated.*"),
    ("jfed.parallel", "products", "jfed.parallel.layers.tensor"),
    ("jfed.parallel", "sharded", "jfed.parallel.mesh.on_mesh"),
    ("jfed.parallel.hybrid", "alexnet schemes", "jfed.parallel.hybrid.models"),
    ("jfed.parallel.layers", "products", "jfed.parallel.layers.tensor"),
    ("jfed.parallel.pipeline", "pipedream", "jfed.parallel.mesh.*"),
    ("jfed.parallel.schedules", "checks orders prediction", "jfed.parallel.schedules.table"),
    ("jfed.parallel.server", "corrections", "jfed.parallel.server.asynchronous"),
    ("jfed.plot", "bars", "jfed.plot.curves"),
    ("jfed.plot", "chunks graphs images schedules", "jfed.plot.diagrams"),
    ("jfed.privacy", "correlated", "jfed.privacy.users"),
    ("jfed.privacy.attacks", "gradients inversion membership quality", "jfed.privacy.attacks"),
    ("jfed.privacy.secagg", "ciphers shamir", "jfed.privacy.secagg.secrets"),
    ("jfed.privacy.secagg", "client neighbours server", "jfed.privacy.secagg.protocol"),
    ("jfed.systems", "charging", "jfed.systems.fleet"),
    ("jfed.systems", "measured workers", "jfed.systems.energy"),
    ("jfed.vertical", "alike crossing", "jfed.vertical.split"),
)

_SWEEPS = "Quickest Sweep at_an_end at_grid_edge best_setting quickest_setting sweep sweep_table"
_SCENARIO = "drawing facts reading records staging testing"
ABOVE = (
    # the package; names of modules that it had; names that it still offers; their module, which imports the package
    ("jfed.run", "choose sweep", _SWEEPS, "jfed.experiment.sweeps"),
    ("jfed.run", "comparing", "compare", "jfed.experiment.comparing"),
    ("jfed.experiment.plan", "scenario", "", "jfed.experiment._workloads.*"),
    ("jfed.experiment.plan.scenario", _SCENARIO, "", "jfed.experiment._workloads.scenario.*"),
)


def old_paths(package: str) -> None:
    """Makes the modules that `package` once had importable as `package.name`.

    Call it at the end of the package. If the package has an attribute of that name, such as a function, the attribute
    does not change.
    """
    for _, names, today in (row for row in MOVED if row[0] == package):
        for name in names.split():
            module = importlib.import_module(today.replace("*", name))
            sys.modules[f"{package}.{name}"] = module
            if not hasattr(sys.modules[package], name):
                setattr(sys.modules[package], name, module)
    for _, names, offered, today in (row for row in ABOVE if row[0] == package):
        for name in names.split():
            sys.modules[f"{package}.{name}"] = module = _loaded_on_use(f"{package}.{name}", today.replace("*", name))
            if name not in offered.split():
                setattr(sys.modules[package], name, module)
            old_paths(f"{package}.{name}")


def name_above(package: str, name: str) -> Any:
    """Loads a name that `package` offers and a module in a higher layer defines; for the package's `__getattr__`."""
    for owner, _, offered, today in ABOVE:
        if owner == package and name in offered.split():
            return getattr(importlib.import_module(today), name)
    raise AttributeError(f"module {package!r} has no attribute {name!r}")


def _loaded_on_use(path: str, today: str) -> types.ModuleType:
    """A module whose names are those of the module `today`, which is imported when one of them is asked for."""

    def attribute(name: str) -> Any:
        if name == "__all__":
            return [one for one in vars(importlib.import_module(today)) if not one.startswith("_")]
        if name.startswith("_"):  # tools ask all loaded modules for such names
            raise AttributeError(f"module {path!r} has no attribute {name!r}")
        return getattr(importlib.import_module(today), name)

    module = types.ModuleType(path)
    module.__getattr__ = attribute  # type: ignore[method-assign]
    return module
