"""Finds methods, models, partitions and data sets by their names, and calls functions with the values that they name.

A name is that of a function of the kit, or `file.py:function`. Arguments follow a colon: `dirichlet:0.1`,
`fedprox:mu=0.1`, `mlp:64,32`.
"""

import ast
import difflib
import functools
import inspect
import math
import re
import runpy
import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jfed import _files, algorithms, availability, data, gossip, local, models, tree
from jfed.core import Population, Tree
from jfed.models.images import conv_net

Values = dict[str, Any]

_OPTIONS = ("client_map", "uplink", "aggregator", "summed_as", "server", "num_clients")  # for a method's `**options`
_AT_SERVER = {"learning_rate": "server_rate", "momentum": "server_momentum"}  # the plain names are the clients'
_WITH_SERVER_RATE = ("fedavgm", "fedadagrad", "fedadam", "fedyogi", "afl", "fetchsgd", "quasi_global")
_HEAD = ("fedper", "fedrep", "partially_local", "personalised")
_USUAL: dict[str, Values] = {  # values of the papers for arguments that have no default
    "fedprox": {"mu": 0.01},
    "fedsgd": {"work": lambda loss: local.gradient(loss)},
    "fedadagrad": {"server_rate": 0.03},
    "fedadam": {"server_rate": 0.01},
    "fedyogi": {"server_rate": 0.01},
    "afl": {"server_rate": 0.1},
    "quasi_global": {"server_rate": 1.0},
    "qfedavg": {"q": 1.0},
    "feddyn": {"alpha": 0.01},
    "ditto": {"strength": 0.1},
    "apfl": {"alpha": 0.5},
    "pfedme": {"strength": 15.0, "personal_learning_rate": 0.01},
    "fedrep": {"head_epochs": 1},
    "fedbuff": {"concurrency": 10, "buffer": 10, "duration": availability.exponential(1.0)},
    "fedasync": {"concurrency": 10, "mixing": 0.6, "duration": availability.exponential(1.0)},
    "d2": {"topology": lambda num_clients: gossip.topology.lazy(gossip.topology.ring(num_clients))},
    "relay": {"topology": "binary_tree"},
    **{f"perfedavg{kind}": {"alpha": 0.01} for kind in ("", "_fo", "_hf")},
}
_PARTITIONS = (
    *("iid", "dirichlet", "dirichlet_capped", "dirichlet_equal", "classes", "shards", "similarity"),
    *("quantity_lognormal", "quantity_power_law"),
)
_AUGMENTS = ("crop_flip", "shift", "crop", "flip", "hole", "brighten", "blank", "replace")
_FOR_ALL_LABELS = (  # with a logit for the test labels too; other models keep the shapes that their folders have
    *("resnet10", "resnet18", "resnet20", "resnet32", "resnet34", "resnet50", "resnet56"),
    *("vgg11", "vgg16", "pfllib_cnn", "tff_cnn", "lenet5"),
)
_MODELS = (
    *("logistic_regression", "two_nn", "mlp", "fedavg_cnn", "lenet_gn", "char_lstm", "char_gru", "transformer"),
    *_FOR_ALL_LABELS,
)
_SETS = (
    *("fashion_small", "fashion_mnist", "mnist", "mnist_by_writer", "emnist", "cifar10", "cifar100"),
    *("shakespeare", "heart", "adult", "synthetic", "synthetic_iid"),
    *("tiny_imagenet", "svhn", "femnist"),
)


def method(given: Any) -> tuple[str, Values]:
    """The label of a method, and its values with the function under `"method"`.

    `given` is a name, `label=name`, a function, or values with either under `"method"`.
    """
    if isinstance(given, Mapping):
        if "method" not in given:
            raise ValueError(f"compare(methods): {dict(given)} names no method; add one, as in 'method': 'fedavg'.")
        label, values = method(given["method"])
        return label, values | {name: value for name, value in given.items() if name != "method"}
    if isinstance(given, str) and (labelled := re.fullmatch("([^:=]+)=(.+)", given)):
        return labelled[1], method(labelled[2])[1]
    if isinstance(given, str):
        function, unnamed, named = _found("method", given, _kit())
        free = [name for name in _required(function) if name not in ("work", "topology", "num_clients")]
        values = {_spelled(function, name): x for name, x in (_named(given, unnamed, free) | named).items()}
        return re.sub(r"^.*\.py:", "", given), values | {"method": function}
    if not callable(given):
        raise ValueError(
            f"compare(methods): a {type(given).__name__} is no way to make a method; give a name, such as 'fedavg', or "
            "a function, such as lambda work: algorithms.fedprox(work, mu=0.1)."
        )
    return getattr(getattr(given, "func", given), "__name__", "method"), {"method": given}


def usual(function: Callable, model: models.Model) -> Values:
    """The values that a method of the kit takes if none are given; its head is the model's last layer by name."""
    name = _kit_name(function)
    values = dict(_USUAL.get(name, {}))
    if name in (*_HEAD, "lg_fedavg"):
        paths = [tree.name_of(path) for path, _ in jax.tree.leaves_with_path(jax.eval_shape(model.init, _key()))]
        layers = sorted({path.rpartition("/")[0] for path in paths})
        head = [layer for layer in layers if re.search("dense|linear|out|head", layer, re.IGNORECASE)] or layers
        values["is_local"] = lambda path: (path.rpartition("/")[0] == head[-1]) == (name in _HEAD)
    if "topology" in takes(function):
        values.setdefault("topology", "ring")
    return values


def takes(function: Any) -> set[str]:
    """The names of the values that `call` gives to a function; none to a part that is made already."""
    if not callable(function):
        return set()
    parameters = inspect.signature(function).parameters
    names = {_spelled(function, name) for name, one in parameters.items() if one.kind != one.VAR_KEYWORD}
    if len(names) < len(parameters):
        names |= {"client_map"} if "topology" in names else set(_OPTIONS)
    if getattr(function, "func", function) is local.sgd:  # as the user's work; a shared `augment` is that of a method
        names.discard("augment")
    return names - {_spelled(function, name) for name in getattr(function, "keywords", ())}


def takes_work(function: Callable, values: Values) -> bool:
    """Whether `call` gives the work to a method."""
    return "work" in takes(function) or any(name not in values for name in _required(function)[:1])


def call(function: Callable, values: Values) -> Any:
    """Calls a function with those of the values that it names; a first argument of another name is the work."""
    own = {_spelled(function, name): name for name in inspect.signature(function).parameters}
    given = {own.get(name, name): values[name] for name in takes(function) if name in values}
    required = _required(function)
    if "work" in values and required and "work" not in own and required[0] not in given:
        given[required[0]] = values["work"]
    if missing := [_spelled(function, name) for name in required if name not in given]:
        raise ValueError(
            f"compare: {getattr(function, '__name__', 'a function')} needs {', '.join(missing)}; give each a value, "
            f"as in {missing[0]}=..., or write a function of the work that makes the method."
        )
    return function(**given)


def topology(given: Any, num_clients: int) -> Any:
    """A topology of so many peers, if `given` is the name of one or a function of their number."""
    if not isinstance(given, str):
        return given(num_clients) if inspect.isfunction(given) else given
    function, unnamed, named = _found("topology", given, _functions(gossip.topology, gossip.topology.__all__))
    return function(*([_key()] if "key" in takes(function) else []), num_clients, *unnamed, **named)


def owners(given: str | Callable, key: jax.Array, examples: Tree, num_clients: int) -> np.ndarray:
    """The client of each example, [E], by a partition."""
    known = {"key": key, "examples": examples, "num_clients": num_clients}
    known |= {"num_examples": len(jax.tree.leaves(examples)[0])}
    if isinstance(examples, Mapping) and "y" in examples:
        known["labels"] = examples["y"]
    return _made("partition", given, _functions(data.partition, _PARTITIONS), known)


def augment(given: Any) -> Callable | None:
    """An augmentation `(key, x) -> x`, if `given` is the name of one; a function of a file is one itself."""
    if given is not None and not isinstance(given, str) and not callable(given):
        raise ValueError(f"compare(augment={given!r}): give a name, such as 'crop_flip', or a function (key, x) -> x.")
    kit = _functions(data.augment, _AUGMENTS)
    if any(given is factory for factory in kit.values()):
        raise ValueError(f"compare(augment={given.__name__}): this makes an augmentation; call it, or give its name.")
    if not isinstance(given, str):
        return given
    if ".py:" not in given:
        return _made("augment", given, kit, {})
    function, unnamed, named = _found("augment", given, kit)
    try:
        inspect.signature(function).bind("key", "x", *unnamed, **named)
    except TypeError as error:
        raise ValueError(f"compare(augment={given!r}): {error}; write a function (key, x) -> x.") from None
    return lambda key, x: function(key, x, *unnamed, **named)


def model(given: Any, train: Tree, test: Any = None, *, of_images: bool = False) -> models.Model:
    """A model for the inputs and classes of these examples, if `given` is the name of one."""
    if not isinstance(given, str):
        return given
    examples = train.examples if isinstance(train, Population) else train
    shape, classes = examples["x"].shape[1:], int(np.max(examples["y"])) + 1
    function, unnamed, named = _found("model", given, _functions(models, _MODELS))
    tested = test.examples if isinstance(test, Population) else test
    if (of_images or function in _functions(models, _FOR_ALL_LABELS).values()) and isinstance(tested, Mapping):
        classes = max(classes, int(np.max(tested["y"])) + 1)
    known: Values = {"num_features": math.prod(shape), "num_classes": classes, "image_shape": shape}
    if of_images and function is models.fedavg_cnn and not unnamed and not named:
        return conv_net(shape, (32, 64), (512,), classes, groups=None)  # its layers, for images of any shape
    if function is models.mlp:
        if named:
            raise ValueError(f"compare(model={given!r}): give the hidden layers' sizes without names, as in mlp:64,32.")
        return models.mlp(known["num_features"], *(unnamed or [64]), classes)
    if np.issubdtype(examples["x"].dtype, np.integer):
        known |= {"vocabulary_size": max(classes, int(np.max(examples["x"])) + 1), "context": shape[0]}
    if function is models.transformer:
        known |= {"width": 64, "layers": 2, "heads": 4}
    return _made("model", given, _functions(models, _MODELS), known)


def data_set(given: str, *, download: bool) -> tuple[Tree, Tree]:
    """The examples to train on, or their clients where a data set has its own, and those to test on.

    Images that stay bytes come as a `data.Images`, with None for the second.
    """
    kit = _functions(data, _SETS)
    known: Values = {"key": _key(), "download": download}
    if ".py:" not in given:
        function, unnamed, named = _found("data", given, kit)
        if function is data.femnist and not unnamed and "writers" not in named:
            known["key"] = None  # it draws a number of writers, and all of them need no key
    found = _made("data", given, kit, known)
    if isinstance(found, data.Images):
        return found, None
    if given.startswith("mnist_by_writer"):
        return found[2], found[1]
    if given == "adult":
        found = [{"x": np.hstack([part["person"], part["work"]]), "y": part["y"]} for part in found[:2]]
    return found[0], found[1]


def is_path(given: str) -> bool:
    """Whether the data are meant to be a folder or a file; the name of a data set keeps its meaning."""
    name = given.partition(":")[0].lower().replace("-", "_")
    if name in _SETS or ".py:" in given or given.endswith(".py"):
        return False
    return _files.located(given).exists() or "/" in given or given.endswith(".parquet")


def literal(text: str) -> Any:
    """The number or constant that a text spells, or the text."""
    try:
        return ast.literal_eval(text)
    except (ValueError, SyntaxError):
        return text


def hint(name: str, known: Iterable[str]) -> str:
    """The cure for a name that is none of the known ones."""
    close = difflib.get_close_matches(name.lower(), sorted(known), n=1)
    return f"do you mean {close[0]}?" if close else f"choose among {', '.join(sorted(known))}."


def _made(kind: str, given: str | Callable, kit: dict[str, Callable], known: Values) -> Any:
    function, unnamed, named = _found(kind, given, kit) if isinstance(given, str) else (given, [], {})
    values = known | _named(given, unnamed, [n for n in inspect.signature(function).parameters if n not in known])
    if odd := named.keys() - takes(function):
        raise ValueError(f"compare({kind}={given!r}): it has no {min(odd)}; {hint(min(odd), takes(function))}")
    if missing := [name for name in _required(function) if name not in values | named]:
        raise ValueError(f"compare({kind}={given!r}): it needs {', '.join(missing)}; write {given}:{missing[0]}=...")
    return call(function, values | named)


def _found(kind: str, text: str, kit: dict[str, Callable]) -> tuple[Callable, list, Values]:
    """The function that a text names, and its arguments without and with names."""
    path, _, rest = text.rpartition(".py:")
    name, _, arguments = rest.partition(":")
    known = _defined(_files.located(f"{path}.py").absolute()) if path else kit
    if not path:
        name = name.lower().replace("-", "_")
    if name not in known:
        cure = f"name a function in it, as in {name}:my_{kind}." if name.endswith(".py") else hint(name, known)
        raise ValueError(f"compare: there is no {kind} {text!r}; {cure}")
    pairs = [word.strip().rpartition("=") for word in arguments.split(",") if word.strip()]
    return known[name], [literal(v) for n, _, v in pairs if not n], {n.strip(): literal(v) for n, _, v in pairs if n}


def _named(given: Any, unnamed: list, names: list[str]) -> Values:
    if len(unnamed) > len(names):
        raise ValueError(f"compare: {given!r} has {len(unnamed)} values without a name; write name=value for each.")
    return dict(zip(names, unnamed, strict=False))


def _defined(path: Path) -> dict[str, Callable]:
    """Runs a user's file, which may import its neighbours, and returns its functions."""
    if not path.is_file():
        raise ValueError(f"compare: there is no file {path}; give its path from the current folder.")
    if str(path.parent) not in sys.path:
        sys.path.append(str(path.parent))
    return {name: x for name, x in runpy.run_path(str(path)).items() if callable(x) and not name.startswith("__")}


@functools.cache
def _kit() -> dict[str, Callable]:
    """The methods of the kit that train a model."""
    functions = _functions(gossip, gossip.__all__) | _functions(algorithms, algorithms.__all__)
    made = {name: f for name, f in functions.items() if "Algorithm" in str(inspect.signature(f).return_annotation)}
    return {name: f for name, f in made.items() if {"work", "kinds", "net"} & set(_required(f))}


def _kit_name(function: Callable) -> str:
    function = getattr(function, "func", function)
    name = getattr(function, "__name__", "")
    return name if _kit().get(name) is function else ""


def _spelled(function: Callable, name: str) -> str:
    """The value for a function's argument; a rate for which a user's method has a default is not the clients'."""
    if name not in _AT_SERVER:
        return name
    if kit := _kit_name(function):
        return _AT_SERVER[name] if kit in _WITH_SERVER_RATE else name
    own = inspect.signature(function).parameters
    return _AT_SERVER[name] if "work" in own and name in own and name not in _required(function) else name


def _functions(module: Any, names: Iterable[str]) -> dict[str, Callable]:
    return {name: getattr(module, name) for name in names if inspect.isfunction(getattr(module, name))}


def _required(function: Callable) -> list[str]:
    parameters = inspect.signature(function).parameters.values()
    return [p.name for p in parameters if p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]


def _key() -> jax.Array:
    return jax.random.key(0)
