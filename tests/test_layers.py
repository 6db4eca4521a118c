"""Who may import whom. A room not named here fails the first test: give it a floor."""

import ast
import dataclasses
import functools
import graphlib
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from jfed._base import _marks

HOUSE = Path(__file__).parents[1] / "jfed"
STORAGE = {"_storage", "_host"}  # which import their libraries when they need them
GROUND = STORAGE | {"cluster", "core", "declare", "tree", "mesh", "messages", "metrics", "shuffle", "statistics"}
GROUND |= {"_base", "_cpu", "_distributed", "_gpu", "_jax", "_programs", "_reverse", "_training", "_user_code"}
FIRST = {"aggregate", "availability", "clients", "compress", "local", "problems", "sampling"}
TOP = {"run", "experiment", "checkpoint", "report", "ledger", "plot", "launch", "deploy"}
DOORS = {"__main__", "experiments"}  # what a shell enters by
MAY_IMPORT = (
    {room: GROUND | {room} for room in GROUND | FIRST}
    | {"aggregate": GROUND | {"aggregate", "local"}, "poisoning": GROUND | {"aggregate", "local", "poisoning"}}
    | {"analysis": GROUND | {"analysis"}, "collectives": GROUND | {"analysis", "compress", "collectives"}}
    | {"gossip": GROUND | FIRST | {"analysis", "collectives", "gossip"}}
    | {"parallel": GROUND | FIRST | {"analysis", "collectives", "models", "parallel"}}
    | {"data": GROUND | {"data"}, "models": GROUND | {"models"}}
    | {
        "privacy": GROUND | {"compress", "local", "privacy", "sampling"},
        "vertical": GROUND | {"compress", "vertical"},
    }
    | {"systems": GROUND | {"analysis", "availability", "systems"}}
    | {"incentives": GROUND | FIRST | {"incentives"}}
    | {"algorithms": GROUND | FIRST | {"algorithms", "graphs", "models", "vertical"}}
    | {"graphs": GROUND | {"data", "graphs", "models"}}
    | {
        room: GROUND
        | FIRST
        | TOP
        | {
            "algorithms",
            "analysis",
            "collectives",
            "gossip",
            "parallel",
            "poisoning",
            "privacy",
            "systems",
            "vertical",
            "data",
            "graphs",
            "models",
        }
        for room in TOP
    }
    | {room: DOORS | {"experiment", "report", "_distributed", "_host"} for room in DOORS}
)
FILES = sorted(path for path in HOUSE.rglob("*.py") if path != HOUSE / "__init__.py")


def room_of(path):
    return path.relative_to(HOUSE).with_suffix("").parts[0]


@functools.cache
def syntax(path):
    return ast.parse(path.read_text())


@functools.cache
def imported(path):
    """Dotted names of all modules a file imports, wherever in it."""
    names = set()
    for node in ast.walk(syntax(path)):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path.name} line {node.lineno}: import from jfed, not relatively"
            names |= {f"{node.module}.{alias.name}" for alias in node.names}
    return names


def test_a_room_imports_only_rooms_below_it():
    upward = {}
    for path in FILES:
        rooms = {name.split(".")[1] for name in imported(path) if name.startswith("jfed.")}
        if above := rooms - MAY_IMPORT[room_of(path)]:
            upward[str(path.relative_to(HOUSE))] = above
    assert not upward


def executed_imports(node):
    """The statements that import from a module, also within functions, but not those for the type checker."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.ImportFrom):
            yield child
        elif not (isinstance(child, ast.If) and ast.unparse(child.test) == "TYPE_CHECKING"):
            yield from executed_imports(child)


def test_no_imports_form_a_circle():
    files = {".".join(x.relative_to(HOUSE.parent).with_suffix("").parts).removesuffix(".__init__"): x for x in FILES}
    graph = {}
    for module, path in files.items():
        pairs = [(one.module, f"{one.module}.{x.name}") for one in executed_imports(syntax(path)) for x in one.names]
        graph[module] = {name if name in files else package for package, name in pairs} - {module}
    assert len(list(graphlib.TopologicalSorter(graph).static_order())) > len(FILES)  # it raises an error for a circle


def test_few_private_entries_are_at_the_top():
    assert len({room for room in map(room_of, FILES) if re.match("_[a-z]", room)}) <= 12


WORKLOADS = HOUSE / "experiment" / "_workloads"
OUTSIDE = [path for path in FILES if WORKLOADS not in path.parents]


def test_no_kind_of_workload_is_imported_outside_its_package():
    kinds = tuple(
        f"jfed.experiment._workloads.{kind}." for kind in ("examples", "convex", "distributed", "graph", "scenario")
    )
    assert not [(path.name, name) for path in OUTSIDE for name in imported(path) if f"{name}.".startswith(kinds)]


def test_no_comparison_asks_for_the_kind_of_its_workload():
    def asked(path):
        nodes = [node for node in ast.walk(syntax(path)) if isinstance(node, ast.Attribute)]
        names = {node.attr for node in nodes if ast.unparse(node.value).endswith(("cell", "clients", "workload", "]"))}
        return names & {"problem", "graph", "scenario", "regression", "request", "plain", "task"}

    assert not {path.name: asked(path) for path in OUTSIDE if room_of(path) == "experiment" and asked(path)}


def test_the_round_knows_no_protection():
    forbidden = {"_summands", "_secrets", "_influence", "_marks", "_summing", "encoded", "stacked", "buffered"}
    names = imported(HOUSE / "algorithms" / "_round" / "round.py")
    assert names and not [name for name in names if forbidden & {*name.split(".")}]


# State that travels beside a function's arguments is lost in a wrapper. Pass a value, or add to `Declaration`.
MARKS = set(
    "method orders traits view nodes facts find_head independent made_of reads private under_dp for_single_examples "
    "local_steps compresses rounds protects mechanism origin computes_as".split()
)
CONTEXTS = {
    "_base/_origins.py": 1,
    "_base/_tracing.py": 2,
    "_base/_validate.py": 2,
    "_cpu/_rewriting/call.py": 1,
    "_host/_stopwatch.py": 1,
    "_programs/_executables.py": 1,
    "_programs/_fixed.py": 1,
    "_training/_effects.py": 1,  # a listener, which no computation reads
    "_training/_exchanges.py": 1,
    "_training/_stepping.py": 1,
    "_training/_whole_batches.py": 1,  # which decides only a refusal
    "algorithms/_builder/_indices.py": 1,
    "experiment/_described.py": 1,
    "experiment/_spelling.py": 1,
    "experiment/script.py": 1,
    "local/_terms.py": 1,
    "models/_from_flax/_flax.py": 1,
    "report/_figures.py": 1,
}


def test_there_is_no_new_mark():
    assert {field.name for field in dataclasses.fields(_marks.Marks)} == MARKS


def test_there_is_no_new_context_variable():
    def count(path):
        calls = [ast.unparse(node.func) for node in ast.walk(syntax(path)) if isinstance(node, ast.Call)]
        return sum(bool(re.search(r"\b(ContextVar|make_user_context|threading\.local)\b", call)) for call in calls)

    assert {path.relative_to(HOUSE).as_posix(): count(path) for path in FILES if count(path)} == CONTEXTS


def test_only_messages_and_errors_read_the_frames_of_callers():
    reads_frames = re.compile(r"_getframe|_current_frames|f_locals|inspect\.(stack|currentframe)")
    found = {path.relative_to(HOUSE).as_posix() for path in FILES if reads_frames.search(path.read_text())}
    assert found == {
        *("messages.py", "models/_from_torch/recording.py"),  # to name the user's line
        *("_host/_status_line.py", "run/_quiet.py", "run/debugging.py"),  # for a debugger
        *("_training/_callers.py", "_user_code/_purity/_snapshot.py"),  # only to raise errors
    }


def test_the_lower_floors_need_only_jax_optax_numpy_and_scipy():
    known = {"jfed", "jax", "optax", "numpy", "scipy", *sys.stdlib_module_names}
    lower = GROUND - STORAGE | FIRST | {"algorithms", "analysis", "collectives", "gossip", "parallel"}
    outside = {
        path: {name.split(".")[0] for name in imported(path)} - known for path in FILES if room_of(path) in lower
    }
    assert not {path: names for path, names in outside.items() if names}


OUTSIDE_JAX = [path for path in FILES if room_of(path) != "_jax"]
# What JAX calls its operations with bodies, and their parameters. The last words also have other meanings.
OF_BODIES = set(
    "jit pjit closed_call core_call eval_jaxpr remat remat2 custom_jvp custom_jvp_call custom_vjp custom_vjp_call "
    "custom_vjp_call_jaxpr custom_vmap_call cond shard_map jaxpr call_jaxpr fun_jaxpr body_jaxpr cond_jaxpr branches "
    "branches_platforms num_consts num_carry ft_in cond_nconsts body_nconsts prevent_cse differentiated manual_axes "
    "newly_manual_axes in_shardings out_shardings "
    "checkpoint scan while policy length reverse unroll in_specs mesh".split()
)


def strings_near(path, attributes):
    """The strings in a file's constants, and in its expressions that read one of these attributes."""
    module = syntax(path)
    parts = [node for node in module.body if isinstance(node, ast.Assign | ast.AnnAssign)]
    for node in ast.walk(module):
        if isinstance(node, ast.Compare | ast.Subscript | ast.Call):
            if any(isinstance(one, ast.Attribute) and one.attr in attributes for one in ast.walk(node)):
                parts.append(node)
    texts = [one.value for part in parts for one in ast.walk(part) if isinstance(one, ast.Constant)]
    return {text for text in texts if isinstance(text, str)}


def test_only_one_package_knows_what_jax_calls_its_calls_checkpoints_and_loops():
    readers = [
        path
        for path in OUTSIDE_JAX
        if any(name.startswith(("jax.extend.core", "jfed._jax.bodies")) for name in imported(path))
        or ".primitive" in path.read_text()
    ]
    known = {path: OF_BODIES & strings_near(path, {"params", "primitive"}) for path in readers}
    assert len(readers) > 40 and not {name: words for name, words in known.items() if words}


def test_only_one_file_knows_the_private_modules_and_the_versions_of_jax():
    marks = re.compile(r"jax\._src|__version_info__|(hasattr|getattr|setattr|vars)\((jax|lax)\b(?!\.core\.Tracer)")
    assert [path.name for path in FILES if marks.search(path.read_text())] == ["compatibility.py"]


def test_the_reader_of_programs_needs_only_the_messages_of_jfed():
    names = {name for path in FILES if room_of(path) == "_jax" for name in imported(path)}
    assert {name.split(".")[1] for name in names if name.startswith("jfed.")} == {"_jax", "messages"}


def test_plots_leave_the_global_state_of_matplotlib_alone():
    assert not [path for path in FILES if any(name.startswith("matplotlib.pyplot") for name in imported(path))]


@pytest.mark.parametrize("folder", ["experiments", "benchmarks"])
def test_scripts_use_public_names_only(folder):
    for path in (HOUSE.parent / folder).glob("*.py"):
        parts = {part for name in imported(path) if name.startswith("jfed") for part in name.split(".")}
        assert not [part for part in parts if part.startswith("_")], path.name


MODULES = "jfed, jfed.run, jfed.algorithms, jfed.models, jfed.data, jfed.sampling, jfed.plot, jfed.report"
FRESH = f"""
import json, sys
import {MODULES}
from jax._src import xla_bridge
print(json.dumps([list(xla_bridge._backends), list(sys.modules)]))
"""


def test_importing_jfed_loads_few_modules_starts_no_backend_and_leaves_heavy_packages_alone():
    """These modules take about 0.45 of the time of importing jax and optax."""
    done = subprocess.run([sys.executable, "-c", FRESH], capture_output=True, text=True, check=True)
    backends, modules = json.loads(done.stdout)
    heavy = {"orbax", "matplotlib", "h5py", "rich", "tyro", "flax", "jfed.data.sets", "jfed.data.readers"}
    assert backends == [] and not heavy & set(modules)
    assert sum(name.startswith("jfed.") for name in modules) <= 670
