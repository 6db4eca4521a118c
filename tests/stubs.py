"""Writes the stubs from which editors and type checkers learn lazy names and `**options`: `python tests/stubs.py`.

A public package gets an `__init__.pyi` if it has a `__getattr__`, or offers a function that passes keyword arguments
on. The stub imports each name from the module that defines it, and spells out the options of such functions.
The options are found by following them through the source to the functions that name them. They have the type `Any`,
so that a dict of mixed values may be unpacked into a call.
"""

import ast
import builtins
import functools
import importlib
import inspect
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

from released import surface

from jfed import algorithms, data, deploy, experiment, graphs, models, plot, report, run
from jfed.data._tables._cells import Format
from jfed.experiment import options
from jfed.graphs.readers import libraries, npz, planetoid, tables, text_folders
from jfed.report import _figures
from jfed.systems import traces

ROOT = Path(__file__).parents[1]
HEADER = "# Written by `python tests/stubs.py`; do not edit.\n"
ANY_NAME = "**"  # among the options of a function that takes further names too
TYPE_OF_KIND = {"whole": "int | Any", "number": "float | Any", "flag": "bool | Any", "text": "str | Any"}

# The functions whose keywords the caller chooses, or another package.
OPEN = {
    "jfed.data.tokens.Tokenizer.with_variables",
    "jfed.declare.metrics",
    "jfed.experiment.options.names",
    "jfed.metrics.named.of",
    "jfed.models.parts.together",
    "jfed.models.precision.MixedPretrained.features_and_logits",
    "jfed.models.pytorch.from_timm",
    "jfed.models.pytorch.from_torchvision",
    "jfed.parallel.layers.layered.divides",
    "jfed.report._folder.save",
    "jfed.systems.energy.measured",
}
# Helpers of modules that the reference does not list.
INTERNAL = {"jfed.compress.words.link_of", "jfed.gossip.decentralised.with_options", "jfed.models.layers.conv"}
# The functions that no package offers. Their source unpacks a `TypedDict` of a stub that is written here.
TYPED_DICTS = {
    "jfed/report/_keywords.pyi": ("Look", report.Comparison.figure),
    "jfed/systems/_keywords.pyi": ("DeviceOptions", traces.read_fedscale_devices),
}


def keywords(function: Callable, skipped: int = 0) -> list[str]:
    """The parameters of a function that may be given by name, after some that are given by position."""
    parameters = list(inspect.signature(function).parameters.values())
    by_position = [p.name for p in parameters[:skipped] if p.kind is p.POSITIONAL_OR_KEYWORD]
    by_name = [p.name for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]
    return [name for name in by_name if name not in by_position]


@functools.cache
def stated_options() -> dict[Callable, list[str]]:
    """The options of the functions that look them up in a table, or keep them for later, instead of passing them on."""
    of_compare = [row.name for row in options.of_topic(None) if row.owner != "command"]
    of_round = options.names("sgd", "recipe", "model", "method", "reader", "attack", "threat")
    of_round += ("partition", "num_clients", "cohort", "test", "loss", "work", "sampler", "protocol")
    of_replay = (*options.names("sgd", "recipe"), "cohorts", "batches", "test")
    of_graphs = [npz.read_npz, planetoid.read_planetoid, text_folders.read_tu, text_folders.read_ogb]
    of_graphs += [libraries.from_pyg, libraries.from_networkx, tables.read_tables]
    decentralised = importlib.import_module("jfed.gossip.decentralised")
    return {
        run.compare: [*of_compare, ANY_NAME],
        run.profile: [*(name for name in of_compare if name in of_round), ANY_NAME],
        experiment.replay: [*(name for name in of_compare if name in of_replay), ANY_NAME],
        algorithms.build: keywords(algorithms.federated, 1),
        algorithms.in_python: list(sys.modules["jfed.algorithms.in_python"]._OPTIONS),
        algorithms.eager: [*sys.modules["jfed.algorithms.in_python"]._OPTIONS, "summed_as", "normalise_by", "server"],
        decentralised.with_options: sorted(decentralised._OPTIONS),
        deploy.here: [name for name in keywords(deploy.Node, 3) if name != "client"],
        data.read_words: list(Format._fields),
        graphs.read: [*(name for reader in of_graphs for name in keywords(reader, 1)), *tables._OPTIONS],
        tables.read_tables: list(tables._OPTIONS),
        models.load_adapter: keywords(models.pretrained, 1),
        _figures.draw: keywords(plot.plot_bands, 2),
    }


@functools.cache
def syntax(module: str) -> ast.Module:
    """The parsed source of a loaded module."""
    return ast.parse(Path(sys.modules[module].__file__).read_text(encoding="utf-8"))


def definition(function: Callable) -> ast.FunctionDef:
    """The `def` of a function or method."""
    node: Any = syntax(function.__module__)
    for name in function.__qualname__.split("."):
        node = [child for child in node.body if getattr(child, "name", None) == name][-1]
    return node


def is_of_jfed(value: Any) -> bool:
    """Whether a value is a function that a module or class of jfed defines."""
    return inspect.isfunction(value) and value.__module__.startswith("jfed") and "<" not in value.__qualname__


def rest_of(function: Callable) -> str | None:
    """The name of the `**` parameter of a function."""
    parameters = inspect.signature(function).parameters.values()
    return next((p.name for p in parameters if p.kind is p.VAR_KEYWORD), None)


def reads(node: ast.AST, variables: set[str]) -> bool:
    """Whether an expression has the whole of one of some dicts, and not only an entry of it."""
    if isinstance(node, ast.Name):
        return node.id in variables
    if isinstance(node, ast.Subscript) or (isinstance(node, ast.Attribute) and node.attr in ("get", "pop")):
        return False
    return any(reads(child, variables) for child in ast.iter_child_nodes(node))


def called(call: ast.Call, caller: Callable) -> Any:
    """What a call names among the globals of its caller, or None."""
    first, *attributes = ast.unparse(call.func).split(".")
    value = vars(sys.modules[caller.__module__]).get(first)
    for attribute in attributes:
        value = getattr(value, attribute, None)
    return value


def passed_on(function: Callable, variable: str) -> list[str]:
    """The names that a dict of options may have, which is the parameter `variable` of a function."""
    if function in stated_options():
        return stated_options()[function]
    nodes, variables, names = list(ast.walk(definition(function))), {variable}, []
    for node in nodes:
        is_new_dict = isinstance(node, ast.Assign) and isinstance(node.value, ast.DictComp | ast.BinOp)
        if is_new_dict and reads(node.value, variables):
            variables.add(ast.unparse(node.targets[0]))
    for call in (node for node in nodes if isinstance(node, ast.Call)):
        if ast.unparse(call.func) in (f"{variable}.get", f"{variable}.pop"):
            names += [key.value for key in call.args[:1] if isinstance(key, ast.Constant)]
        elif is_of_jfed(callee := called(call, function)):
            names += taken_by(callee, call, variables)
    return names


def taken_by(callee: Callable, call: ast.Call, variables: set[str]) -> list[str]:
    """The options that one call takes from some dicts, without those that it sets itself."""
    names = []
    for parameter, argument in zip(inspect.signature(callee).parameters, call.args, strict=False):
        if reads(argument, variables):
            names += passed_on(callee, parameter)
    if any(keyword.arg is None and reads(keyword.value, variables) for keyword in call.keywords):
        names += keywords(callee, len(call.args))
        names += passed_on(callee, rest_of(callee)) if rest_of(callee) else []
    fixed = {keyword.arg for keyword in call.keywords}
    return [name for name in names if name not in fixed]


def options_of(function: Callable) -> list[str]:
    """The names that the `**` parameter of a function takes."""
    names = [name for name in dict.fromkeys(passed_on(function, rest_of(function))) if name not in keywords(function)]
    if not names:
        raise ValueError(f"The options of {path_of(function)} are unknown. Add it to stated_options, or to OPEN.")
    return names


def path_of(function: Callable) -> str:
    """The dotted name of a function's definition."""
    return f"{function.__module__}.{function.__qualname__}"


def has_options(value: Any) -> bool:
    """Whether a value is a function whose options a stub must spell out."""
    return is_of_jfed(value) and rest_of(value) is not None and path_of(value) not in OPEN | INTERNAL


def imports_of(module: str) -> dict[str, str]:
    """The statement that imports each name of a module that it imports, without an `as` that repeats the name."""
    statements = {}
    for node in ast.walk(syntax(module)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            start = f"from {node.module} " if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                statements.setdefault(alias.asname or alias.name, f"{start}import {ast.unparse(alias)}")
    return statements


def origin(module: str, name: str) -> str:
    """The statement that imports a name from where a module gets it."""
    if name in imports_of(module):
        return imports_of(module)[name]
    package = sys.modules[module]
    value = getattr(package, name)
    if isinstance(value, ModuleType):
        return "from {} import {}".format(*value.__name__.rsplit(".", 1))
    if name in getattr(package, "_LAZY", ()):
        return f"from {module}.{package._LAZY[name]} import {name}"
    groups = [group.__name__ for group in getattr(package, "_GROUPS", ()) if name in group.__all__]
    if groups:
        return f"from {groups[-1]} import {name}"
    is_lazy = name not in vars(package)
    return f"from {value.__module__ if is_lazy else module} import {name}"


def wrapped(start: str, items: list[str], end: str) -> str:
    """A list between brackets, in indented lines that break only between items."""
    unbroken = " ".join(item.replace(" ", "\0") + "," for item in items)
    lines = textwrap.wrap(unbroken, 116, break_long_words=False, break_on_hyphens=False)
    return "\n    ".join([start, *lines]).replace("\0", " ") + f"\n{end}"


def signature(name: str, function: Callable) -> str:
    """The `def` of a function for a stub, with its options as keyword-only parameters."""
    node, names = definition(function), options_of(function)
    is_open = ANY_NAME in names
    annotated = {one.arg: one.annotation for one in ast.walk(node.args) if isinstance(one, ast.arg)}
    items, has_star = [], False
    for p in inspect.signature(function).parameters.values():
        annotation = ast.unparse(annotated[p.name]) if annotated[p.name] else "Any"
        if p.kind is p.VAR_KEYWORD:
            break
        if p.kind is p.KEYWORD_ONLY and not has_star:
            items.append("*")
        has_star |= p.kind in (p.KEYWORD_ONLY, p.VAR_POSITIONAL)
        if is_open and p.kind is p.KEYWORD_ONLY and annotation != "Any":  # words and shared dicts are common here
            annotation += " | Any"
        star = "*" if p.kind is p.VAR_POSITIONAL else ""
        items.append(f"{star}{p.name}: {annotation}{default_of(p)}")
    if node.args.posonlyargs:
        items.insert(len(node.args.posonlyargs), "/")
    items += [] if has_star else ["*"]
    for option in (option for option in names if option != ANY_NAME):
        kind = options.OPTIONS[option].kind if is_open and option in options.OPTIONS else "any"
        items.append(f"{option}: {TYPE_OF_KIND.get(kind, 'Any')} = ...")
    items += [f"**{rest_of(function)}: Any"] if is_open else []
    return wrapped(f"def {name}(", items, f") -> {ast.unparse(node.returns) if node.returns else 'Any'}: ...")


def default_of(parameter: inspect.Parameter) -> str:
    """A parameter's default as a stub shows it."""
    if parameter.default is parameter.empty:
        return ""
    is_plain = type(parameter.default) in (type(None), bool, int, float, str)
    return f" = {parameter.default!r}" if is_plain else " = ..."


def names_in_annotations(function: Callable) -> Iterator[str]:
    """The global names that the annotations of a function read."""
    node = definition(function)
    annotations = [one.annotation for one in ast.walk(node.args) if isinstance(one, ast.arg)] + [node.returns]
    for annotation in filter(None, annotations):
        if isinstance(annotation, ast.Constant) and isinstance(annotation.value, str):
            annotation = ast.parse(annotation.value)
        for name in ast.walk(annotation):
            if isinstance(name, ast.Name) and not hasattr(builtins, name.id):
                yield name.id


def offered(package: ModuleType) -> list[str]:
    """The names of `__all__`, and the other names without an underscore that a package imports from jfed."""
    imported = [name for name, line in imports_of(package.__name__).items() if line.startswith("from jfed")]
    return sorted({*package.__all__, *(name for name in imported if name[0].isalpha() and name in vars(package))})


def stub_of(package: ModuleType) -> str:
    """The text of a package's stub."""
    values = {name: getattr(package, name) for name in offered(package)}
    functions = {name: value for name, value in values.items() if has_options(value)}
    imports = {name: f"{origin(package.__name__, name)} as {name}" for name in values.keys() - functions.keys()}
    imports["Any"], meanings = "from typing import Any", dict(values)
    for function in functions.values():
        for name in names_in_annotations(function):
            imports.setdefault(name, origin(function.__module__, name))
            meaning = getattr(sys.modules[function.__module__], name, meanings.get(name))
            if meanings.setdefault(name, meaning) != meaning:
                raise ValueError(f"{name} has two meanings in the stub of {package.__name__}. Rename one of them.")
    variables = ["__version__: str"] if hasattr(package, "__version__") else []
    variables.append(wrapped("__all__ = [", [f'"{name}"' for name in sorted({*package.__all__})], "]"))
    definitions = [signature(name, function) for name, function in functions.items()]
    return HEADER + "\n\n".join(["\n".join(sorted(imports.values())), "\n".join(variables), *definitions]) + "\n"


def typed_dict(name: str, function: Callable) -> str:
    """The text of a stub with the options of a function as a `TypedDict`."""
    fields = "".join(f"    {option}: Any\n" for option in options_of(function))
    return f"{HEADER}from typing import Any, TypedDict\n\nclass {name}(TypedDict, total=False):\n{fields}"


def public_modules() -> list[ModuleType]:
    """All public modules of jfed."""
    return [importlib.import_module(name) for name in surface.modules()]


@functools.cache
def stubs() -> dict[str, str]:
    """The text of each stub, by its path."""
    texts = {path: typed_dict(*row) for path, row in TYPED_DICTS.items()}
    for package in (module for module in public_modules() if hasattr(module, "__path__")):
        values = [getattr(package, name) for name in getattr(package, "__all__", ())]
        if "__getattr__" in vars(package) or any(map(has_options, values)):
            texts[f"{package.__name__.replace('.', '/')}/__init__.pyi"] = stub_of(package)
    return texts


if __name__ == "__main__":
    for path, text in stubs().items():
        (ROOT / path).write_text(text, encoding="utf-8")
