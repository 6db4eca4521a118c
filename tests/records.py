"""Records what tiny comparisons of every kind, protocol and method give, to show that a change leaves all of it equal.

    python tests/records.py OUT.json [WORD ...]       records the comparisons whose names have a word, by default all
    python tests/records.py --against A.json B.json   prints each difference, and fails if there is one

It uses only public names, so it runs with a release on the path too. Records are exact: compare only those of one
machine and one version of JAX.
"""

import contextlib
import functools
import gc
import io
import json
import os
import sys
import tempfile
import traceback
import warnings
from pathlib import Path

import numpy as np

QUICK_TO_COMPILE = (
    "--xla_backend_optimization_level=0 --xla_llvm_disable_expensive_passes=true "
    "--xla_cpu_parallel_codegen_split_count=1"
)
ABSENT = "<absent>"

RNG = np.random.default_rng(0)
X = RNG.normal(size=(96, 4)).astype(np.float32)
Y = (X @ RNG.normal(size=(4, 4))).argmax(1).astype(np.int32)
PIXELS = RNG.integers(0, 256, (96, 6, 6, 3)).astype(np.uint8)
EDGES = RNG.integers(0, 96, (300, 2))
OWNER = np.arange(96) % 4
SMALL = {"rounds": 2, "seeds": 1, "every": 1, "keep_models": False}


def split(x, y):
    return {"train": {"x": x[:64], "y": y[:64]}, "test": {"x": x[64:], "y": y[64:]}, "num_clients": 4}


def arrays():
    return split(X, Y) | {"model": "mlp:4"}


def images():
    return split(PIXELS, Y) | {"model": "mlp:4"}


def regression():
    return split(X, X[:, 0] - 2 * X[:, 1]) | {"model": "mlp:4"}


def population():
    from jfed import data

    return {"train": data.by_owner({"x": X, "y": Y}, OWNER), "test": 0.25, "model": "mlp:4"}


def table():
    rows = [f"{i},{x[0]:.2f},{'ab'[int(x[1] > 0)]},site {OWNER[i]},{x[2]:.2f},{'wxyz'[Y[i]]}" for i, x in enumerate(X)]
    Path("table.csv").write_text("\n".join(["day,dose,town,site,load,outcome", *rows]))
    return {"train": "table.csv", "label": "outcome", "client": "site", "test": 0.25, "model": "mlp:4"}


def folder_of_images():
    from PIL import Image

    for i, pixels in enumerate(PIXELS):
        path = Path("images", f"site {OWNER[i]}", "wxyz"[Y[i]], f"{i}.png")
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(path)
    return {"train": "images", "layout": "client/class", "model": "mlp:4"}


def convex():
    return {"problem": "logistic:0.1", "train": {"x": X, "y": Y % 2}, "num_clients": 4}


def nodes():
    from jfed import graphs

    return {"train": graphs.from_arrays(X, Y, EDGES, owner=OWNER), "model": "gcn:4"}


def whole_graphs():
    from jfed import graphs

    pairs, graph_of = np.arange(96).reshape(48, 2), np.arange(96) // 2
    return {"train": graphs.from_arrays(X, Y[:48], pairs, graph_of=graph_of), "model": "gin:4", "num_clients": 4}


def with_units():
    return split(PIXELS.repeat(2, 1).repeat(2, 2), Y) | {"model": "heterofl_cnn:width=0.0625"}


def with_norms():
    import jax
    import jax.numpy as jnp

    from jfed import models

    def init(key):
        body, head = jax.random.normal(key, (2, 4, 4)) / 2
        return {"body": {"kernel": body}, "norm": {"scale": jnp.ones(4)}, "head": {"kernel": head}}

    def features_and_logits(params, x, key):
        features = jnp.tanh(x @ params["body"]["kernel"] * params["norm"]["scale"][None])
        return features, features @ params["head"]["kernel"]

    return split(X, Y) | {"model": models.classifier(init, features_and_logits, head="head")}


def with_lora():
    import jax

    from jfed import models

    base = models.mlp(4, 4, 4)
    return split(X, Y) | {"model": models.lora(base, base.init(jax.random.key(0)), rank=2), "ranks": [1, 2, 2, 1]}


def scaled(key, x):
    return 1.1 * x


def semifl(work, model, **options):
    from jfed import algorithms

    given = {"logits": model.apply, "augment": scaled, "labelled": {"x": X[:8], "y": Y[:8]}, "at_server": work}
    return algorithms.semifl(work, **given, threshold=0.3, **options)


def fedmatch(work, model, num_clients, **options):
    from jfed import algorithms

    return algorithms.fedmatch(
        work, logits=model.apply, augment=scaled, probes=X[:3], num_clients=num_clients, **options
    )


def with_one_kind(make, work, model, **options):
    from jfed import algorithms

    method = make([algorithms.Kind(model.apply, work)], kind_of=[0] * 4, public=X[:8], public_size=8, **options)
    return method._replace(init=lambda params: method.init((params,)))


def fedmd(work, model, **options):
    import optax

    from jfed import algorithms

    del options["num_clients"]  # which it counts in `kind_of`
    return with_one_kind(algorithms.fedmd, work, model, digest=optax.sgd(0.1), digest_batch=4, **options)


def feddf(work, model, **options):
    import optax

    from jfed import algorithms

    return with_one_kind(algorithms.feddf, work, model, distill=optax.sgd(0.1), distill_batch=4, **options)


def cut_in_two():
    import optax

    from jfed import models, vertical

    net = vertical.split({"x": models.mlp(4, 4)}, models.mlp(4, 4))
    model = models.from_pair(net.init, lambda params, x: net.apply(params, {"x": x}))
    return split(X, Y) | {"model": model, "net": net, "optimizer": optax.sgd(0.1)}


RATES = {"learning_rate": [0.03, 0.3]}
AND_ALONE = ["fedavg", "local_only"]

# A function that makes the data, and further arguments of `compare`; the method is FedAvg unless they name others.
KINDS = {
    "arrays": (arrays, {"partition": "dirichlet:1.0", "cohort": 2, "target": 0.3}),
    "population": (population, {"methods": AND_ALONE}),
    "table": (table, {"metric": "auc"}),
    "time series": (table, {"label": "load", "leave_out": ["outcome"], "time": "day", "window": 3, "metric": "mae"}),
    "images": (images, {"augment": "flip", "standardise": True}),
    "folder of images": (folder_of_images, {}),
    "regression": (regression, {}),
    "convex": (convex, {"methods": ["fedavg", "ef21:uplink=top_k:2"]}),
    "quadratics": (dict, {"problem": "quadratics", "num_clients": 4}),
    "nodes": (nodes, {"standardise": True}),
    "whole graphs": (whole_graphs, {}),
}
SCENARIOS = {
    "shift": (arrays, {"shift": "noisy_labels:0.4", "shifted": 0.5}),
    "tests": (population, {"tests": ["clients"]}),
    "hold_out": (population, {"hold_out": 0}),
    "clients_per_domain": (population, {"clients_per_domain": 2, "tests": ["domains"]}),
    "tasks": (arrays, {"tasks": 2, "replay": 4, "metrics": ["auc"]}),
    "forget": (arrays, {"forget": [0], "stage_rounds": [1, 1, 1], "rounds": 3, "standardise": True}),
    "hold_out of nodes": (nodes, {"hold_out": 0}),
}
OPTIONS = {
    "attack on examples": (images, {"attack": "backdoor:trigger=2", "attackers": 1, "attack_end": 1}),
    "attack on updates": (arrays, {"attack": "alie", "attackers": 1, "aggregator": "median"}),
    "tune": (arrays, {"tune": RATES}),
    "grid": (arrays, {"grid": RATES}),
    "settings": (arrays, {"settings": {"epochs": [1, 2]}}),
    "result": (arrays, {"result": "validation", "validation": 0.25}),
    "recipe": (arrays, {"momentum": 0.9, "weight_decay": 0.01, "clip": 1.0, "decay": 0.9, "precision": "bfloat16"}),
    "links": (arrays, {"methods": AND_ALONE, "downlink": "top_k:0.5", "test": 0.25}),
    "uplink": (arrays, {"uplink": "top_k:0.5+quantize:4+error_feedback"}),
    "clock": (arrays, {"methods": ["fedavg", "ditto"], "clock": "per_step:0.01", "test": 0.25}),
    "epsilon": (arrays, {"epsilon": 8.0}),
    "client_state": (arrays, {"methods": ["scaffold"], "client_state": "host"}),
}
REFUSALS = {
    "unknown option": (arrays, {"learning_rat": 0.1}),
    "problem with a model": (convex, {"model": "mlp:4"}),
    "problem with tasks": (convex, {"tasks": 2}),
    "protocol of graphs": (arrays, {"protocol": "fedgcn"}),
    "test set of a graph": (nodes, {"test": 3}),
    "result of stages": (arrays, {"tasks": 2, "result": "best"}),
    "too many attackers": (arrays, {"attack": "sign_flip", "attackers": 9}),
    "uplink of peers": (arrays, {"methods": ["dpsgd"], "uplink": "top_k:0.5"}),
}

ON_TASKS = arrays, {"tasks": 2}
UNLEARNING = arrays, {"forget": [0], "stage_rounds": [1, 1, 1], "rounds": 3}
# The methods that do not run on arrays with their usual values.
METHODS = {
    **dict.fromkeys(("task_finetune", "fedlwf", "fedewc", "fedreplay"), ON_TASKS),
    **dict.fromkeys(("retrain", "gradient_ascent", "fedosd"), UNLEARNING),
    **dict.fromkeys(("compressed_gd", "diana", "adiana", "marina", "dasha"), (convex, {"uplink": "rand_k:2"})),
    "ef21": (convex, {"uplink": "top_k:2"}),
    "ef21_p": (convex, {"uplink": "rand_k:2", "downlink": "top_k:2"}),
    "scaffnew": (convex, {}),
    "hierarchical": (arrays, {"edges": 2}),
    **dict.fromkeys(("fedpub", "fedgta", "fedgcn"), (nodes, {})),
    **dict.fromkeys(("heterofl", "fedrolex"), (with_units, {})),
    "fedbn": (with_norms, {"test": 0.25}),
    "fedu": (with_norms, {"is_predictor": lambda path: path.startswith("head"), "threshold": 0.01, "test": 0.25}),
    **dict.fromkeys(("hetlora", "flexlora"), (with_lora, {})),
    **dict.fromkeys(("splitfed_v1", "splitfed_v2"), (cut_in_two, {})),
    **{make.__name__: (arrays, {"methods": [make], "test": 0.25}) for make in (semifl, fedmatch, fedmd, feddf)},
}
PARTITIONS = {"pfllib": "iid", "moon": "iid", "fedproto": "classes:2", "fedgcn": "iid"}  # theirs need more examples


def comparisons():
    """The data and the arguments of each comparison, by its name."""
    from jfed import clients, declare
    from jfed.experiment import protocols, registry

    groups = {"kind": KINDS, "scenario": SCENARIOS, "option": OPTIONS, "refusal": REFUSALS}
    found = {f"{group}: {name}": one for group, rows in groups.items() for name, one in rows.items()}
    for name, protocol in protocols.PROTOCOLS.items():
        examples = nodes if getattr(protocol, "graph", None) else images
        partition = {"partition": PARTITIONS[name], "num_clients": 4} if name in PARTITIONS else {}
        found[f"protocol: {name}"] = examples, {"protocol": name} | partition
    for name, function in registry.functions("method").items():
        has_own_tests = declare.of(function).tested not in (None, "global", "peers")
        examples, given = METHODS.get(name, (arrays, {"test": 0.25} if has_own_tests else {}))
        found[f"method: {name}"] = examples, {"methods": [name]} | given
    for name, (examples, given) in found.items():
        if examples in (arrays, images, population, with_units) and not name.startswith("kind"):
            found[name] = examples, given | {"client_map": clients.lanes(1)}  # compiles in two thirds of the time
    return found


def plain(value):
    """A value as JSON holds it."""
    return json.loads(json.dumps(value, default=lambda x: np.asarray(x).tolist()))


def of_cell(comparison, cell):
    """What a cell has stored and computed, without wall time."""
    found = {
        "config": json.loads((cell.folder / "config.json").read_text())["config"],
        "tuned": cell.tuned,
        "curves": {name: curve for name, curve in cell.curves.items() if name != "seconds"},
        "by client": {path.name: path.read_text().splitlines() for path in sorted(cell.folder.glob("*_by_client.csv"))},
    }
    if found["config"].get("grid"):
        grid = comparison.grid(cell.method, cell.setting)
        found["grid"] = {"settings": grid.settings, "curves": grid.curves}
    return found


def record(examples, given):
    """Runs a comparison in a folder of its own, and returns its results and warnings, or its error."""
    from jfed import messages, run

    with contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.chdir(stack.enter_context(tempfile.TemporaryDirectory())))
        stack.enter_context(contextlib.redirect_stderr(io.StringIO()))
        caught = stack.enter_context(warnings.catch_warnings(record=True, action="always"))
        try:
            comparison = run.compare(**{"methods": ["fedavg"]} | SMALL | examples() | given, out="out")
            cells = {f"{cell.method}, {cell.setting}": of_cell(comparison, cell) for cell in comparison.cells}
            found = {"metric": comparison.metric, "caption": comparison.caption, "cells": cells}
        except Exception as error:
            found = {"error": "".join(traceback.format_exception_only(error)).strip()}
    of_jfed = [one for one in caught if issubclass(one.category, getattr(messages, "JfedWarning", UserWarning))]
    return plain(found | {"warnings": sorted({f"{one.category.__name__}: {one.message}" for one in of_jfed})})


def write(path, words):
    """Records the comparisons whose names have one of some words; the file is complete after each."""
    os.environ["XLA_FLAGS"] = f"{os.environ.get('XLA_FLAGS', '')} {QUICK_TO_COMPILE}"
    os.environ |= {"JAX_PLATFORMS": "cpu", "JAX_ENABLE_COMPILATION_CACHE": "false", "JFED_KERNELS": "0"}
    os.environ.pop("JFED_STRICT", None)
    import jax

    jax.config.update("jax_traceback_in_locations_limit", 0)
    gc.set_threshold(100_000, 20, 100)  # tracing makes many objects
    records = {}
    for name, (examples, given) in comparisons().items():
        if not words or any(word in name for word in words):
            records[name] = record(examples, given)
            print(name, records[name].get("error", ""), flush=True)
            Path(path).write_text(json.dumps(records, indent=1))
            if len(records) % 20 == 0:
                jax.clear_caches()  # Linux limits the memory mappings that compiled programs hold


def differences(before, after, place=()):
    """Yields a line for each value that differs; NaN equals NaN."""
    if isinstance(before, dict) and isinstance(after, dict):
        for name in before | after:
            yield from differences(before.get(name, ABSENT), after.get(name, ABSENT), (*place, name))
    elif json.dumps(before, sort_keys=True) != json.dumps(after, sort_keys=True):
        shown = functools.partial(json.dumps, ensure_ascii=False)
        yield f"{' / '.join(place)}\n  - {shown(before)}\n  + {shown(after)}"


def against(first, second):
    """Prints how the comparisons that two files share differ, and returns whether they do."""
    before, after = (json.loads(Path(path).read_text()) for path in (first, second))
    shared = [name for name in before if name in after]
    lines = [line for name in shared for line in differences(before[name], after[name], (name,))]
    alone = len(before.keys() ^ after.keys())
    print(*lines, f"{len(lines)} differences in {len(shared)} comparisons; {alone} are in one file only", sep="\n")
    return bool(lines) or not shared


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--against", first, second]:
            sys.exit(against(first, second))
        case [path, *words] if not path.startswith("-"):
            write(path, words)
        case _:
            sys.exit(__doc__)
