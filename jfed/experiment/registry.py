"""The methods, models, data sets, partitions, topologies, attacks and aggregators that have names, and what they take.

A name is that of a function of the kit, or `file.py:function`. Arguments follow a colon: `dirichlet:0.1`,
`fedprox:mu=0.1`, `mlp:64,32`. `_spelling` splits such texts.
"""

import functools
import inspect
import math
import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import (
    aggregate,
    algorithms,
    availability,
    collectives,
    compress,
    data,
    declare,
    gossip,
    graphs,
    models,
    parallel,
    poisoning,
    privacy,
    problems,
)
from jfed.core import Tree
from jfed.data import _index_lists
from jfed.experiment import (
    _bigram,
    _by_name,
    _configured,
    _dp_fedavg,
    _online_baselines,
    _optimizers,
    _own_objects,
    _servers,
    _spelling,
    _strategies,
    _vertical,
)
from jfed.experiment._by_name import Values
from jfed.experiment._protections import fleets

_ONE_VALUE = (
    "Give each argument one value. To try several values, repeat the whole name for each, as in fedprox:mu=0.1 "
    "fedprox:mu=1, or list them in `tune`."
)


class Kind(NamedTuple):
    """Functions of the kit that have names."""

    modules: tuple[Any, ...]
    names: str  # each as it can be written, with a usual value where one is needed
    supplied: str  # the arguments that a comparison gives
    aliases: Mapping[str, str] = {}


def _declared(*modules: Any) -> str:
    return " ".join(name for module in modules for name in module.__all__ if declare.of(getattr(module, name)))


_ALL_REDUCES = {
    name: f"{name}_all_reduce"
    for name in "ring bidirectional_ring doubling halving_doubling tree one_shot two_shot parameter_server "
    "sharded_servers".split()
}

KINDS = {
    "method": Kind(
        (algorithms, _dp_fedavg, gossip),
        _declared(algorithms, _dp_fedavg, gossip),
        "work num_clients",
        {"proxskip": "scaffnew", "dcgd": "compressed_gd", "gcfl+": "gcfl_plus", "fed_pub": "fedpub"},
    ),
    "baseline": Kind(
        (_bigram, _online_baselines, _vertical),
        "bigram frozen offloading vertical",
        "vocabulary_size work bytes_of_example timeline",
    ),
    "strategy": Kind((_strategies,), _declared(_strategies), "optimizer model loss workers mesh batch"),
    "all_reduce": Kind(
        (collectives, jax.lax),
        " ".join(["psum", *_ALL_REDUCES.values()]),
        "x axis_name",
        _ALL_REDUCES,
    ),
    "schedule": Kind(
        (parallel.schedules,),
        "naive gpipe one_f_one_b one_f_one_b_lockstep interleaved:2 zb_h1",
        "devices microbatches",
        {"1f1b": "one_f_one_b"},
    ),
    "optimizer": Kind(
        (_optimizers,), "sgd adam adamw muon", "learning_rate momentum weight_decay hidden stacked_vectors"
    ),
    "server": Kind((_servers,), "sgd adam yogi adagrad", "learning_rate momentum"),
    "lr_schedule": Kind((_optimizers,), "constant linear cosine wsd", "progress"),
    "model": Kind(
        (models, graphs),
        "logistic_regression two_nn mlp:64 fedavg_cnn lenet_gn pfllib_cnn tff_cnn lenet5 fedproto_cnn heterofl_cnn "
        "resnet10 resnet18 resnet20 resnet32 resnet34 resnet50 resnet56 vgg11 vgg16 mobilenet_v2 vit "
        "char_lstm char_gru word_lstm transformer gcn graphsage gat gin from_timm:resnet18 from_torchvision:resnet18",
        "num_features num_classes image_shape vocabulary_size context",
        {"sage": "graphsage", "timm": "from_timm", "torchvision": "from_torchvision"},
    ),
    "data": Kind(
        (data, graphs),
        "fashion_small fashion_mnist mnist mnist_by_writer emnist femnist cifar10 cifar100 svhn tiny_imagenet "
        "rotated_mnist shakespeare shakespeare_words heart adult libsvm:a9a synthetic:alpha=1,beta=1 synthetic_iid "
        "cora citeseer pubmed ogbn_arxiv mutag tu:PROTEINS",
        "key download vocabulary_of",
    ),
    "partition": Kind(
        (data.partition, data, graphs),
        "iid dirichlet:alpha=0.5 dirichlet_capped:alpha=0.5 dirichlet_equal:alpha=0.3 classes:classes_per_client=2 "
        "shards similarity:similarity=0.1 quantity_lognormal:sigma=1 quantity_power_law:exponent=1.5 ways_and_shots "
        "metis louvain",
        "key labels num_examples num_clients graph",
    ),
    "topology": Kind(
        (gossip.topology,),
        "ring directed_ring chain star binary_tree complete torus grid hypercube exponential one_peer_exponential "
        "base_graph:degree=2 erdos_renyi:probability=0.5 random_regular:degree=4 random_matchings:rounds=10 "
        "geometric:radius=0.5 small_world:neighbours=4,rewire=0.1",
        "n weights rows columns seed",
        {"fully_connected": "complete", "full": "complete", "line": "chain"},
    ),
    "augment": Kind(
        (data.augment,),
        "crop_flip shift:2 crop flip hole:8 brighten:0.4 blank:0.1,token=0 replace:0.1,num_tokens=2 "
        "resized_crop colour_jitter grey",
        "",
        {"color_jitter": "colour_jitter", "gray": "grey"},
    ),
    "shift": Kind(
        (data.changes,),
        "rotate:30 hue:0.5 saturation:0 brightness:0.5 contrast:0.4 blur:1 noise:0.2 noisy_labels:0.4 long_tail:0.01",
        "num_classes",
    ),
    "problem": Kind(
        (problems,), "logistic nonconvex_logistic least_squares quadratics", "clients features num_clients"
    ),
    "compressor": Kind((compress,), " ".join(row.example for row in compress.words.LINKS.values()), "num_clients"),
    "clock": Kind((availability,), "exponential:1 half_normal:1 lognormal:1,1 per_step:0.01", ""),
    "fleet": Kind((fleets,), "phones servers fedscale_devices:path=FILE", "num_clients count_flops"),
    "condition": Kind((fleets,), "charging wifi flash:path=FILE fedscale:path=FILE", ""),
    "privacy": Kind(
        (privacy,),
        "central_dp:8 distributed_dp:8 local_dp:8 example_dp:8",
        "",
        {"user": "central_dp", "client": "central_dp", "dp_sgd": "example_dp"}
        | {kind: f"{kind}_dp" for kind in ("central", "distributed", "local", "example")},
    ),
    "attack": Kind(
        (poisoning, aggregate),
        "label_flip backdoor model_replacement dba neurotoxin sign_flip ipm alie mimic min_max min_sum "
        "fang_trimmed_mean fang_krum",
        "",
        {"fang": "fang_trimmed_mean", "badnets": "backdoor", "minmax": "min_max", "minsum": "min_sum"},
    ),
    "aggregator": Kind(
        (aggregate,),
        "mean median trimmed_mean geometric_median centred_clipping norm_clipping rlr krum multi_krum bulyan dnc flame "
        "fltrust foolsgold nnm bucketing",
        "aggregator work examples num_clients",
        {"rfa": "geometric_median", "centered_clipping": "centred_clipping", "multikrum": "multi_krum"},
    ),
}
"""What has names, by the value of a comparison that takes them."""


class Found(NamedTuple):
    """The function that a text names, and the arguments after its colon."""

    function: Callable
    unnamed: list[Any]
    named: Values


def functions(kind: str) -> dict[str, Callable]:
    """The kit's functions of a kind, by name."""
    return {name: _function(kind, name) for name in spellings(kind)}


def spellings(kind: str) -> dict[str, str]:
    """For each name of a kind, a text that works: the name, with usual values for arguments that need one."""
    return {text.partition(":")[0]: text for text in KINDS[kind].names.split()}


def found(kind: str, text: str) -> Found:
    """Looks a text such as `"dirichlet:0.1"` or `"mine.py:ours"` up."""
    spelled = _spelling.name_of(text)
    name, pairs = spelled.function, spelled.arguments
    if spelled.file:
        defined = _own_objects.defined(_spelling.located(spelled.file))
        if name not in defined:
            own = [one for one, x in defined.items() if getattr(x, "__module__", None) == _USERS_MODULE]
            raise ValueError(f"compare: there is no {kind} {text!r}; {_by_name.hint(name, own or defined)}")
        function = defined[name]
    else:
        function = _function(kind, _known_name(kind, name, text))
    unnamed = [_by_name.literal(value) for name, value in pairs if not name]
    named = {name: _by_name.literal(value) for name, value in pairs if name}
    if len(unnamed) + len(named) < len(pairs):
        raise ValueError(f"compare: {text!r} names the same argument twice. {_ONE_VALUE}")
    if unnamed and any(name for name, _ in pairs[: len(unnamed)]):
        raise ValueError(
            f"compare: in {text!r}, a value without a name follows a named one, so it is unclear which argument it "
            f"is for. {_ONE_VALUE}"
        )
    return Found(function, unnamed, named)


def made(kind: str, given: str | Callable, supplied: Values, read: Callable[[Values], Values] = dict) -> Any:
    """Calls the function that `given` is or names, with the `supplied` values that it takes and its own arguments.

    Args:
      kind: a key of `KINDS`, such as "partition".
      given: a function, or a text such as "dirichlet:0.1".
      supplied: the values that the comparison knows, by name.
      read: turns the arguments of a text into those that the function gets.

    Returns:
      What the function returns.
    """
    return maker(kind, given, supplied, read)()


def maker(
    kind: str, given: str | Callable, supplied: Values, read: Callable[[Values], Values] = dict
) -> Callable[[], Any]:
    """Checks the call that `made` makes.

    Args:
      kind: a key of `KINDS`.
      given: a function, or a text that names one.
      supplied: the values that the comparison knows, by name.
      read: as in `made`.

    Returns:
      A function that makes that call, without running a user's file again.
    """
    function, unnamed, named = found(kind, given) if isinstance(given, str) else Found(given, [], {})
    if kind == "model" and not unnamed and "config" not in named:
        function = _configured.by_fields(function)
    parameters = _by_name.named(function)
    own = _with_names(given, unnamed, [name for name in parameters if name not in supplied], named)
    passes_on = kind == "model" and _by_name.takes(function) != parameters.keys()  # it has **options
    further = {name: x for name, x in named.items() if passes_on and name not in parameters}
    if odd := named.keys() - _by_name.takes(function) - further.keys():
        free = parameters.keys() - set(KINDS[kind].supplied.split())
        cure = _by_name.hint(min(odd), free) if free else "leave it out."
        raise ValueError(f"compare({kind}={given!r}): it has no argument {min(odd)}; {cure}")
    if missing := [name for name in _by_name.required(function) if name not in supplied | own]:
        usual = spellings(kind).get(_by_name.name_of(function), "")
        if kind == "partition" and "labels" in missing:
            cure = "Store the labels of the examples under the key 'y', or use the partition iid."
        elif not isinstance(given, str):
            cure = f"Bind the value with functools.partial(function, {missing[0]}=...)."
        else:
            sign = "," if unnamed or named else ":"
            cure = "Write it as in " + (usual if ":" in usual else f"{given}{sign}{missing[0]}=...")
        raise ValueError(f"compare({kind}={given!r}): it needs {', '.join(missing)}, which you have not given. {cure}")
    for name in own.keys() & parameters.keys():
        own[name] = _by_name.meant(name, own[name], _by_name.default_of(parameters[name]))
    own = read(own)

    def make() -> Any:
        try:
            return _by_name.call(functools.partial(function, **further) if further else function, supplied | own)
        except TypeError as error:
            if _is_nnx_class(function):
                raise ValueError(
                    f"compare({kind}): the NNX class {function.__name__} needs arguments ({error}). Give a function "
                    f"that returns models.from_nnx(lambda rngs: {function.__name__}(..., rngs=rngs))."
                ) from error
            if not isinstance(given, str) or _spelling.is_own(given) or not own:
                raise
            usual = spellings(kind).get(_by_name.name_of(function), given.partition(":")[0])
            raise ValueError(
                f"compare({kind}={given!r}): one of the values has the wrong type or form ({error}). For example, "
                f"{usual} works."
            ) from error

    return make


def _is_nnx_class(value: Any) -> bool:
    return isinstance(value, type) and issubclass(value, getattr(sys.modules.get("flax.nnx"), "Module", ()))


def method(given: Any) -> tuple[str, Values]:
    """The label of a method, and its values with the function under `"method"`.

    `given` is a name, `label=name`, a function, or values with either under `"method"`.
    """
    if isinstance(given, Mapping):
        if "method" not in given:
            raise ValueError(
                f"compare(methods): the entry {dict(given)} names no method. Add the key 'method' to it, as in "
                "'method': 'fedavg'."
            )
        label, values = method(given["method"])
        return label, values | {name: value for name, value in given.items() if name != "method"}
    if isinstance(given, str) and (labelled := re.fullmatch("([^:=]+)=(.+)", given)):
        return labelled[1], method(labelled[2])[1]
    if isinstance(given, str):
        word = given.partition(":")[0].lower().replace("-", "_")
        kind = "strategy" if word in _strategies.__all__ else "baseline" if word in spellings("baseline") else "method"
        function, unnamed, named = found(kind, given)
        free = [name for name in _by_name.required(function) if name not in ("work", "topology", "num_clients")]
        values = {}
        for name, value in _with_names(given, unnamed, free, named).items():
            of_argument = _by_name.spelled(function, name)
            is_of_clients = {name, of_argument} <= named.keys()  # as a learning_rate beside a server_rate
            values[name if is_of_clients else of_argument] = value
        return _spelling.name_of(given).label, values | {"method": function}
    if not callable(given):
        raise ValueError(
            "compare(methods): each method must be a name or a function that builds it, not an object of type "
            f"{type(given).__name__}. Instead, give a name, such as 'fedavg', or a function, such as lambda work: "
            "algorithms.fedprox(work, mu=0.1)."
        )
    return _by_name.name_of(given), {"method": given}


def with_arguments(kind: str, given: Any) -> Any:
    """The function that a text names, of a kind that is called with values in their order, as an all-reduce is.

    The values of the text follow those of a call. Anything but a text is returned as it is.
    """
    if not isinstance(given, str):
        return given
    function, unnamed, named = found(kind, given)
    if not (unnamed or named or _spelling.is_own(given)):
        function, unnamed, named = found(kind, spellings(kind)[function.__name__])  # with its usual values
    supplied = KINDS[kind].supplied.split()
    named = _with_names(given, unnamed, list(_by_name.named(function))[len(supplied) :], named)
    later = dict.fromkeys({"key", "round"} & {*_by_name.required(function)} if kind == "all_reduce" else ())
    _bound(kind, given, function, *supplied, **named | later)
    return functools.partial(function, **named) if named else function


def topology(given: Any, num_clients: int) -> Any:
    """A topology of so many peers, if `given` is the name of one or a function of their number.

    Random graphs have the seed 0, and a torus or grid is as nearly square as the number of peers allows.
    """
    if not isinstance(given, str):
        return given(num_clients) if inspect.isfunction(given) else given
    function, unnamed, named = found("topology", given)
    if _spelling.is_own(given):
        first = [jax.random.key(0), num_clients] if "key" in _by_name.takes(function) else [num_clients]
        return _bound("topology", given, function, *first, *unnamed, **named)()
    supplied: Values = {"n": num_clients, "seed": 0}
    if "rows" in _by_name.takes(function):
        supplied = _sides(given, unnamed, named, num_clients)
        given = _by_name.name_of(function)
    return made("topology", given, supplied)


def owners(given: str | Callable, key: jax.Array, examples: Tree, num_clients: int, graph: Any = None) -> np.ndarray:
    """Partitions examples among clients.

    Args:
      given: a partition, or a text such as "dirichlet:0.1".
      key: draws the partition.
      examples: leaves [E, ...]; label skew needs labels under "y".
      num_clients: the number of clients.
      graph: the `graphs.Graph` whose nodes the examples are, if any.

    Returns:
      The client of each example, [E].
    """
    supplied = {"key": key, "examples": examples, "num_clients": num_clients}
    supplied |= {"num_examples": len(jax.tree.leaves(examples)[0])}
    if isinstance(examples, Mapping) and "y" in examples:
        supplied["labels"] = examples["y"]
    if graph is not None or (isinstance(given, str) and given.partition(":")[0] in graphs.__all__):
        supplied["graph"] = graph
    if not (isinstance(given, str) or callable(given)):
        raise ValueError(
            "compare(partition): an explicit assignment of examples to clients applies to all methods, so a single "
            "method cannot have its own. Give `partition` at the top level of the call."
        )
    partition, count = made("partition", given, supplied), supplied["num_examples"]
    if not _index_lists.are_lists(partition):
        return partition
    lists = _index_lists.by_client("compare(partition)", partition, count)
    if len(lists) != num_clients:
        raise ValueError(
            f"compare(partition): it makes {len(lists)} clients, but num_clients is {num_clients}. Give "
            f"num_clients={len(lists)}."
        )
    return _index_lists.owners("compare(partition)", list(lists.values()), count)


def augment(given: Any) -> Callable | None:
    """An augmentation `(key, x) -> x`, if `given` is the name of one; a function of a file is one itself."""
    if given is not None and not isinstance(given, str) and not callable(given):
        raise ValueError(
            f"compare(augment={given!r}): it must be a name or a function. Give a name, such as 'crop_flip', or a "
            "function (key, x) -> x."
        )
    _refuse_torchvision(given)
    if any(given is factory for factory in functions("augment").values()):
        usual = spellings("augment").get(given.__name__, given.__name__)
        raise ValueError(
            f"compare(augment={given.__name__}): this function creates an augmentation, and is not one itself. Either "
            f"call it, or give its name as a string, as in augment={usual!r}."
        )
    if not isinstance(given, str):
        return given
    parts = _spelling.parts_of(given, lambda name: _usual_name("augment", name) in spellings("augment"))
    chained = [_own_augment(part) if _spelling.is_own(part) else made("augment", part, {}) for part in parts]
    return chained[0] if len(chained) == 1 else data.augment.chain(*chained)


def _own_augment(given: str) -> Callable:
    function, unnamed, named = found("augment", given)
    _refuse_torchvision(function)
    _bound("augment", given, function, "key", "x", *unnamed, **named)
    return lambda key, x: function(key, x, *unnamed, **named)


def _refuse_torchvision(augment: Any) -> None:
    if type(augment).__module__.partition(".")[0] == "torchvision":
        from jfed.data.pytorch import replacements

        raise ValueError(
            f"compare(augment={type(augment).__name__}): augmentations run inside the round that JAX compiles, where "
            f"torchvision transforms cannot run. Give {replacements([augment])} instead."
        )


_USERS_MODULE = "<run_path>"  # what `runpy` calls the module of a file
_SIGNATURES = {
    "augment": "(key, x) -> x",
    "topology": "(num_clients) -> Topology",
    "all_reduce": "(x, axis_name) -> sum",
    "schedule": "(devices, microbatches) -> Schedule",
    "lr_schedule": "(progress) -> factor",
}


def _bound(kind: str, given: str, function: Callable, /, *unnamed: Any, **named: Any) -> Callable[[], Any]:
    """Returns the call of a user's function with these arguments, or refuses them if they do not fit."""
    try:
        inspect.signature(function).bind(*unnamed, **named)
    except TypeError as error:
        cure = "Correct the arguments after its name"
        cure += f", or write a function {_SIGNATURES[kind]}" if _spelling.is_own(given) else ""
        raise ValueError(
            f"compare({kind}={given!r}): the function cannot be called with the arguments that it gets ({error}). "
            f"{cure}."
        ) from None
    return lambda: function(*unnamed, **named)


def _sides(given: str, unnamed: list, named: Values, peers: int) -> Values:
    """The rows and columns of a torus or grid."""
    sides = _with_names(given, unnamed, ["rows", "columns"], named)
    square = max(rows for rows in range(1, math.isqrt(peers) + 1) if peers % rows == 0)
    if sides.keys() <= {"rows", "columns"} and all(isinstance(x, int) and x > 0 for x in sides.values()):
        rows = sides.get("rows", peers // sides["columns"] if "columns" in sides else square)
        columns = sides.get("columns", peers // max(rows, 1))
        if rows * columns == peers:
            return {"rows": rows, "columns": columns}
    example = f"{given.partition(':')[0]}:{square},{peers // square}"
    raise ValueError(
        f"compare(topology={given!r}): it takes only rows and columns, two whole numbers whose product must be the "
        f"number of clients, which is {peers}. For example, write {example}."
    )


def _usual_name(kind: str, name: str) -> str:
    name = name.lower().replace("-", "_")
    return KINDS[kind].aliases.get(name, name)


def _known_name(kind: str, name: str, text: str) -> str:
    texts, aliases = spellings(kind), KINDS[kind].aliases
    name = _usual_name(kind, name)
    if name in texts:
        return name
    if "," in name:
        raise ValueError(
            f"compare: there is no {kind} {text!r}, since a name cannot contain a comma. Separate several names with "
            "spaces (a list in Python), and write arguments after a colon, as in name:value."
        )
    if kind == "model" and Path(text, "config.json").exists() and any(Path(text).glob("**/metrics.jsonl")):
        raise ValueError(
            f"compare: {text} is a folder of runs, not a model. To start from its saved weights, give it as "
            "start_from, and give the model that those runs trained as `model`."
        )
    if kind == "model" and not name.endswith(".py"):
        hint = _by_name.hint(name, texts | dict(aliases))
        hint += " For a Hugging Face model, include its owner, as in openai-community/gpt2." * hint.endswith(".")
        raise ValueError(f"compare: there is no model {text!r}; {hint}")
    if kind == "data" and not name.endswith(".py"):
        hint = _by_name.hint(name, texts | dict(aliases))
        raise ValueError(f"compare: there is no data {text!r}; {hint} The current folder has no such file or folder.")
    if name.endswith(".py"):
        raise ValueError(
            f"compare: there is no {kind} {text!r}, because a Python file alone is not enough. Add the name of a "
            f"function in the file, as in {text}:my_{kind}."
        )
    raise ValueError(f"compare: there is no {kind} {text!r}; {_by_name.hint(name, texts | dict(aliases))}")


def _function(kind: str, name: str) -> Callable:
    return next(getattr(module, name) for module in KINDS[kind].modules if hasattr(module, name))


def _with_names(given: Any, unnamed: list, names: list[str], named: Values) -> Values:
    if len(unnamed) > len(names):
        if names:
            fault = f"has {len(unnamed)} values without a name, but accepts at most {len(names)} ({', '.join(names)})"
        else:
            fault = "has a value without a name, but accepts no such value"
        raise ValueError(
            f"compare: {given!r} {fault}. Remove the extra value; if it is meant for an option, write it as name=value."
        )
    if twice := named.keys() & names[: len(unnamed)]:
        raise ValueError(f"compare: {given!r} has two values for {min(twice)}. {_ONE_VALUE}")
    return dict(zip(names, unnamed, strict=False)) | named
