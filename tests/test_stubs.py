"""Editors complete every public name and option, and type checkers find wrong ones but accept correct programs."""

import ast
import functools
import importlib.util
import inspect
import os
import re
import subprocess
import sys

import methods
import peer_methods
import pytest
import stubs
from helpers.manual import blocks
from released import surface
from stubs import ROOT

from jfed import algorithms, gossip
from jfed.experiment.options import OPTIONS

OF_COMPARE = {row.name for row in OPTIONS.values() if row.help and row.owner != "command"}

CORRECT = """
import optax
import jfed
from jfed import algorithms, compress, data, gossip, local, models, run, systems

model = models.mlp(4, 3)
work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=4)
shared, sizes = {"uplink": compress.sign(), "num_clients": 4}, {"rounds": 2, "seeds": 1}
algorithms.fedavg(work, **shared)
algorithms.fedprox(work, mu=0.1, server=optax.sgd(1.0), uplink=compress.sign())
algorithms.fedlc(work, model, trains=lambda path: "bias" in path)
gossip.dpsgd(work, gossip.topology.ring(4), by_edge=True)
train, test, _ = data.heart()
result = jfed.run.compare(["fedprox"], model, train, test, mu=0.1, order="max", epochs=2, **sizes)
result.figure("figure.png", log_x=True)
print(jfed.__version__, run.best_setting, data.sets.mnist)
"""
WRONG = {
    "jfed.algoritms": "attr-defined",
    "run.comapre": "attr-defined",
    "data.cifar11": "attr-defined",
    "algorithms.fedavg(work, uplnk=1)": "call-arg",
    "algorithms.fedavg(work, server=optax.sgd(1.0))": "call-arg",
    "algorithms.fedlc(work, model, uplnk=1)": "call-arg",
    "algorithms.diana(work, num_clients=4, stepsize=1)": "call-arg",
    "gossip.dpsgd(work, gossip.topology.ring(4), uplink=None)": "call-arg",
    "data.read_words('posts.csv', seperator=';')": "call-arg",
    "systems.traces.read_fedscale_devices('devices', wats=1)": "call-arg",
    "result.figure('figure.png', logx=True)": "call-arg",
}


def needs(package):
    return pytest.mark.skipif(importlib.util.find_spec(package) is None, reason=f"needs {package}")


@functools.cache
def stub_of(package):
    return ast.parse((ROOT / package.replace(".", "/") / "__init__.pyi").read_text(encoding="utf-8"))


def parameters(package, function):
    """The names that a function takes according to its stub."""
    (node,) = (node for node in stub_of(package).body if getattr(node, "name", None) == function)
    return {one.arg for one in (*node.args.args, *node.args.kwonlyargs)}


def public_names():
    """The public names of each module, by its dotted name."""
    return {module.__name__: surface.public(module) for module in stubs.public_modules()}


def test_the_stubs_are_up_to_date():
    stored = {path.relative_to(ROOT).as_posix(): path for path in (ROOT / "jfed").rglob("*.pyi")}
    assert stored.keys() == stubs.stubs().keys(), "run: python tests/stubs.py"
    stale = [name for name, text in stubs.stubs().items() if stored[name].read_text(encoding="utf-8") != text]
    assert not stale, "run: python tests/stubs.py"


def test_every_module_with_lazy_names_has_a_stub_that_binds_them():
    lazy = [module for module in stubs.public_modules() if "__getattr__" in vars(module)]
    lazy = [module for module in lazy if module.__name__ != "jfed.experiment.flower"]  # whose apps only Flower asks for
    assert len(lazy) >= 3
    for module in lazy:
        nodes = list(ast.walk(stub_of(module.__name__)))
        bound = {node.asname for node in nodes if isinstance(node, ast.alias)}
        bound |= {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
        assert {*module.__all__} <= bound and "__getattr__" not in bound


def test_every_public_function_with_options_has_them_spelled_out_or_is_known_to_take_any():
    values = [getattr(sys.modules[module], name) for module, names in public_names().items() for name in names]
    values += [x for kind in values if inspect.isclass(kind) for name, x in vars(kind).items() if name[0] != "_"]
    with_keywords = {stubs.path_of(x) for x in values if stubs.is_of_jfed(x) and stubs.rest_of(x)}
    packages = [sys.modules[path.rpartition("/")[0].replace("/", ".")] for path in stubs.stubs() if "__init__" in path]
    spelled_out = [getattr(package, name) for package in packages for name in package.__all__]
    spelled_out += [function for _, function in stubs.TYPED_DICTS.values()]
    assert (
        with_keywords - {stubs.path_of(x) for x in spelled_out if stubs.has_options(x)} == stubs.OPEN | stubs.INTERNAL
    )


def test_compare_names_every_option_of_its_table():
    assert OF_COMPARE <= parameters("jfed.run", "compare")
    assert OF_COMPARE - parameters("jfed.experiment", "compare") == {"seeds", "out"}


def methods_of_the_tests():
    """The public functions among the methods that all tests share, and a call of each that lacks only options."""
    calls = {}
    for work, make in methods.METHODS.values():
        calls[getattr(make, "func", make)] = functools.partial(make, work)
    for make in peer_methods.METHODS.values():
        calls[getattr(make, "func", make)] = make
    return {function: call for function, call in calls.items() if stubs.has_options(function)}


def test_a_method_refuses_each_option_that_its_stub_leaves_out():
    candidates = {*stubs.keywords(algorithms.build, 2), *stubs.keywords(algorithms.federated, 1)}
    candidates |= {*stubs.keywords(gossip.decentralised, 3)}
    calls = methods_of_the_tests()
    assert len(calls) > 30
    for function, call in calls.items():
        package = ".".join(function.__module__.split(".")[:2])
        for name in sorted(candidates - parameters(package, function.__name__)):
            with pytest.raises((TypeError, ValueError), match=f"argument '{name}'|\\({name}=\\.\\.\\.\\)"):
                call(**{name: object()})


def test_a_stub_has_the_options_that_a_method_takes_out_before_it_passes_on_the_others():
    assert "summed_as" in parameters("jfed.algorithms", "fedbuff")
    assert "server" in parameters("jfed.algorithms", "afl")


@pytest.fixture(scope="module")
def mypy_errors(tmp_path_factory):
    """The line and code of each error of mypy, by file, in some programs and in the stubs."""
    folder = tmp_path_factory.mktemp("programs")
    pairs = [(module, name) for module, names in public_names().items() for name in names]
    imports = [f"from {module} import {name} as name_{i}\n" for i, (module, name) in enumerate(pairs)]
    programs = {
        "wrong.py": "\n".join([CORRECT, *WRONG]),
        "readme.py": "\n".join(blocks(ROOT / "README.md")),
        "names.py": "".join(imports),
    }
    for name, text in programs.items():
        (folder / name).write_text(text, encoding="utf-8")
    flags = ["--config-file=", "--follow-imports=silent", "--ignore-missing-imports"]
    flags.append("--disable-error-code=call-overload")  # README unpacks a dict into an overloaded function of JAX
    command = [sys.executable, "-m", "mypy", *flags, *programs, *(str(ROOT / path) for path in stubs.stubs())]
    done = subprocess.run(command, cwd=folder, env=os.environ | {"MYPYPATH": str(ROOT)}, capture_output=True, text=True)
    assert done.returncode == 1, done.stdout + done.stderr
    errors = {}
    for file, line, code in re.findall(r"^(.*?):(\d+): error: .*\[([\w-]+)\]$", done.stdout, re.M):
        errors.setdefault(file, []).append(((folder / file).read_text("utf-8").splitlines()[int(line) - 1], code))
    return errors


@needs("mypy")
def test_mypy_finds_the_wrong_names_and_options_of_a_program_and_nothing_else(mypy_errors):
    assert mypy_errors["wrong.py"] == list(WRONG.items())


@needs("mypy")
def test_mypy_accepts_every_public_name_the_readme_and_the_stubs(mypy_errors):
    assert not {file: errors for file, errors in mypy_errors.items() if file != "wrong.py"}


def jedi_script(text):
    import jedi

    return jedi.Script(text, project=jedi.Project(ROOT), environment=jedi.InterpreterEnvironment())


def completed(text):
    return {completion.name for completion in jedi_script(text).complete()}


@needs("jedi")
def test_jedi_completes_every_name_of_a_package_with_a_stub():
    for package in (path.rpartition("/")[0].replace("/", ".") for path in stubs.stubs() if "__init__" in path):
        assert {*sys.modules[package].__all__} <= completed(f"import {package} as package\npackage."), package


@needs("jedi")
def test_jedi_completes_options_and_shows_the_docstring_and_the_source():
    assert {f"{name}=" for name in OF_COMPARE} <= completed("from jfed import run\nrun.compare(")
    assert "uplink=" in completed("from jfed import algorithms\nalgorithms.fedavg(work, ")
    for package, name in [("run", "compare"), ("data", "cifar10"), ("algorithms", "fedavg")]:
        function = getattr(sys.modules[f"jfed.{package}"], name)
        script = jedi_script(f"from jfed import {package}\n{package}.{name}")
        assert function.__doc__.splitlines()[0] in script.help()[0].docstring()
        assert [one.module_name for one in script.infer()] == [function.__module__]
