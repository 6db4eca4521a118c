"""jfed and its experiments import only what `pyproject.toml` declares, also within functions and by name."""

import ast
import functools
import importlib
import re
import sys
import tomllib
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
EXTRAS = {name: lines for name, lines in PROJECT["optional-dependencies"].items() if name not in ("test", "docs")}

# The modules whose distribution has another name.
DISTRIBUTIONS = {
    "PIL": "pillow",
    "google.protobuf": "protobuf",
    "orbax.checkpoint": "orbax-checkpoint",
    "sklearn": "scikit-learn",
    "yaml": "pyyaml",
}
# The packages that are imported only to work with a user's own installation of them.
OF_THE_USER = {
    "jfed/data/_images/_caches.py": {"datasets"},
    "jfed/report/_trackers.py": {"wandb", "mlflow"},
}
# The functions that import their argument, and its position. Their calls count as imports.
IMPORTERS = {"import_module": 0, "__import__": 0, "optional": 0, "_library": 1}
# The functions that compute the name of a module, and the names that may result.
COMPUTED = {
    ("jfed/run/__init__.py", "__getattr__"): ["jfed"],
    ("jfed/_storage/_files.py", "opened"): ["bz2", "gzip", "lzma"],
    ("jfed/experiment/__init__.py", "__getattr__"): ["jfed"],
    ("jfed/report/_trackers.py", "package"): ["wandb", "mlflow"],
}
# Only what needs the extra imports these packages, so they may import it in their first lines.
BEHIND_AN_EXTRA = {"jfed/models/_from_torch/": "torch"}


class Import(NamedTuple):
    file: str
    module: str
    is_at_start: bool  # it runs when its file is imported
    extra: str | None = None  # that its error tells the user to install


def normalised(name):
    return re.sub(r"[-_.]+", "-", name).lower()


def installed_by(requirements):
    """The distributions of some requirements, with those of jfed's extras among them."""
    names = set()
    for line in requirements:
        name, extras = re.match(r"([\w.-]+)(?:\[(.*?)\])?", line).groups()
        if name == "jfed":
            names |= installed_by(line for extra in extras.split(",") for line in EXTRAS[extra])
        else:
            names.add(normalised(name))
    return names


def distribution(module):
    renamed = [name for start, name in DISTRIBUTIONS.items() if f"{module}.".startswith(f"{start}.")]
    return normalised(renamed[0] if renamed else module.partition(".")[0])


class Imports(ast.NodeVisitor):
    """Collects the imports of one file."""

    def __init__(self, file, text):
        self.file, self.imports = file, []
        self.function = None
        self.loops = {}  # the values of the variables of comprehensions
        self.visit(ast.parse(text))

    def add(self, modules, extra=None):
        self.imports += [Import(self.file, module, self.function is None, extra) for module in modules]

    def visit_FunctionDef(self, node):
        outer, self.function = self.function, node.name
        self.generic_visit(node)
        self.function = outer

    def visit_GeneratorExp(self, node):
        outer = self.loops
        self.loops = outer | {ast.unparse(loop.target): loop.iter for loop in node.generators}
        self.generic_visit(node)
        self.loops = outer

    def visit_Import(self, node):
        self.add(alias.name for alias in node.names)

    def visit_ImportFrom(self, node):
        self.add(f"{node.module}.{alias.name}" for alias in node.names)

    def visit_Call(self, node):
        self.generic_visit(node)
        called = getattr(node.func, "attr", getattr(node.func, "id", None))
        if called not in IMPORTERS or self.function in IMPORTERS:
            return
        arguments = [*node.args, *(keyword.value for keyword in node.keywords)]
        modules = COMPUTED.get((self.file, self.function), [])
        try:
            modules = self.values(arguments[IMPORTERS[called]])
        except NameError:
            assert modules, f"{self.file}, line {node.lineno}: add the modules that this may import to COMPUTED"
        self.add(modules, self.values(arguments[1])[0] if called == "optional" else None)

    def values(self, node):
        """The texts that an expression may give; a `NameError` if these depend on a local variable."""
        if isinstance(node, ast.Constant):
            return [node.value]
        if isinstance(node, ast.JoinedStr):  # its start names the package
            return self.values(node.values[0])
        if isinstance(node, ast.FormattedValue):
            return self.values(node.value)
        if ast.unparse(node) in self.loops:
            return ast.literal_eval(self.loops[ast.unparse(node)])
        module = importlib.import_module(self.file.removesuffix(".py").removesuffix("/__init__").replace("/", "."))
        return [eval(ast.unparse(node), vars(module))]


@functools.cache
def all_imports():
    paths = sorted([*(ROOT / "jfed").rglob("*.py"), *(ROOT / "experiments").rglob("*.py")])
    files = [Imports(path.relative_to(ROOT).as_posix(), path.read_text(encoding="utf-8")) for path in paths]
    return [one for file in files for one in file.imports]


def fault_of(one):
    """Why an import may fail, or give wrong advice, after an installation that the manual describes; else None."""
    if one.module.partition(".")[0] in {"jfed", *sys.stdlib_module_names}:
        return None
    needed = distribution(one.module)
    if needed in installed_by(PROJECT["dependencies"]):
        return None
    if one.extra is not None and needed not in installed_by(EXTRAS.get(one.extra, [])):
        return f"the extra {one.extra} does not install {needed}"
    if one.is_at_start:
        extras = [extra for folder, extra in BEHIND_AN_EXTRA.items() if one.file.startswith(folder)]
    else:
        extras = list(EXTRAS)
    if needed in installed_by(line for extra in extras for line in EXTRAS[extra]):
        return None
    if needed in OF_THE_USER.get(one.file, ()) and not one.is_at_start:
        return None
    return f"{needed} is not required"


def test_every_import_is_a_dependency_or_waits_for_its_extra():
    assert not {(one.file, fault_of(one)) for one in all_imports() if fault_of(one)}


def test_every_dependency_is_imported():
    imported = {distribution(one.module) for one in all_imports()}
    declared = installed_by([*PROJECT["dependencies"], *(line for lines in EXTRAS.values() for line in lines)])
    assert declared - imported == {"jaxlib"}  # which is listed to exclude versions


def test_the_manual_lists_what_each_extra_installs():
    page = (ROOT / "docs" / "support.md").read_text(encoding="utf-8")
    rows = dict(re.findall(r"^\| `(\w+)` \|.*\|(.*)\|$", page, re.M))
    for extra, lines in EXTRAS.items():
        own = installed_by(line for line in lines if not line.startswith("jfed["))
        assert not [name for name in own if name not in normalised(rows[extra])], extra


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("from PIL import Image", None),
        ("def f():\n import h5py", None),
        ("def f():\n _machine.optional('safetensors.numpy', 'quantised')", None),
        ("import h5py", "h5py is not required"),
        ("def f():\n import chex", "chex is not required"),
        ("def f():\n import wandb", "wandb is not required"),
        ("def f():\n from google.cloud import storage", "google is not required"),
        ("def f(name):\n importlib.import_module(f'etils.{name}')", "etils is not required"),
        ("def f():\n _library('metis', 'metis')", "metis is not required"),
        ("def f():\n _machine.optional('h5py', 'tables')", "the extra tables does not install h5py"),
        ("def f():\n a, b = (optional(x, 'h5') for x in ('h5py', 'qwix'))", "the extra h5 does not install qwix"),
    ],
)
def test_each_way_to_import_an_undeclared_package_is_noticed(text, fault):
    assert fault_of(Imports("jfed/tree.py", text).imports[-1]) == fault


def test_an_import_by_an_unknown_name_is_noticed():
    with pytest.raises(AssertionError, match="COMPUTED"):
        Imports("jfed/tree.py", "def f(name):\n importlib.import_module(name)")
