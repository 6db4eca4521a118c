"""The option `server_data`: a share of the training examples that the server holds, and that no client has.

All seeds and all methods with this option leave out the same examples, since they are constants of a method's program.
"""

import math
from collections.abc import Mapping

import jax
import numpy as np
import optax

from jfed import algorithms, data
from jfed._base import _validate
from jfed.core import Population, Tree
from jfed.experiment import _by_name, registry
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.clients import length
from jfed.experiment._workloads.request import Request
from jfed.experiment._workloads.workload import Workload

EXPOSES = "the server holds examples that were taken from the clients, which no noise covers. Leave out server_data."

_HIDE_EXAMPLES = ("hold_out", "forget", "tasks", "shift")
_MOST_IN_ROUND = 1024  # of the server's examples on which a round distils
_BATCH, _PROBES = 64, 16
_DISTILLATION_RATE = 1e-3  # of Adam, as in FedDF's paper


def held_out(request: Request) -> tuple[Request, Tree]:
    """The request without the server's examples, and these; None without the option."""
    share, train = request.options.get("server_data"), request.options["train"]
    if share is None:
        return request, None
    if not (isinstance(share, float) and 0 < share < 1):
        raise ValueError(
            f"compare(server_data={_validate.shown(share)}): it must be the share of the training examples that the "
            "server holds. Give a float between 0 and 1, such as 0.1."
        )
    if isinstance(train, Mapping) and "x" not in train:
        raise ValueError(
            "compare(server_data=...): this option needs examples whose inputs are named 'x'. Rename the inputs, or "
            "leave out server_data."
        )
    if not _can_share(train) or request.data.text is not None or request.options.get("problem") is not None:
        raise ValueError(
            "compare(server_data=...): this option needs fixed training examples, not a function of the seed, a graph, "
            "a corpus or a problem. Leave out server_data, and pass the server's examples to the method yourself, as "
            "in FedDF's public=inputs."
        )
    hidden = [name for name in _HIDE_EXAMPLES if request.values.get(name) is not None]
    if hidden or request.data.gap is not None:
        why = "this option cannot be combined with a split of the data by time"
        if hidden:
            why = f"the server would keep examples that the option {hidden[0]} should hide or change"
        raise ValueError(
            f"compare(server_data=...): {why}. Leave out server_data, and pass the server's examples to the method "
            "yourself, as in FedDF's public=inputs."
        )
    rest, examples = request.memo.once(("server data", train, share), lambda: _split(train, share))
    source = request.data._replace(train=rest) if request.data.train is train else request.data
    return request._replace(options=request.options | {"train": rest}, data=source), examples


def with_share(workload: Workload, share: float | None) -> Tree:
    """The clients' examples that a workload would have with another `server_data`, or with none."""
    whole = workload.clients.train if workload.at_server is None else workload.with_server_data
    return _split(whole, share)[0] if share is not None and _can_share(whole) else whole


def _can_share(train: Tree) -> bool:
    return isinstance(train, Population) or (isinstance(train, Mapping) and "x" in train)


def _split(train: Tree, share: float) -> tuple[Tree, Tree]:
    """Given clients each give up the share of their own examples."""
    clients = train if isinstance(train, Population) else data.population(train, [length(train)])
    rest, at_server = data.split(clients, 1 - share, key=jax.random.key(0))
    if not np.sum(at_server.size):
        raise ValueError(
            f"compare(server_data={share}): each client has only one example, so none can go to the server. Give the "
            "examples without clients, so that the server's share is taken before the partition."
        )
    return rest if isinstance(train, Population) else rest.examples, at_server.examples


def arguments(examples: Tree, values: Values) -> Values:
    """Those arguments that a method needs and the user has not given, if they follow from the server's examples.

    Args:
      examples: of the server.
      values: what the method gets by name, with its work made.

    Returns:
      The values by name. All clients have the comparison's model.
    """
    x, model, work = examples["x"], values["model"], values["work"]
    needed = _by_name.required(values["method"])
    batch = min(_BATCH, length(examples))
    batch = values.get("distill_batch") or values.get("digest_batch") or batch
    known = {
        "labelled": examples,
        "at_server": work,
        "public": x,
        "public_size": math.floor(min(length(examples), max(_MOST_IN_ROUND, batch)) / batch) * batch,
        "probes": jax.tree.map(lambda leaf: leaf[:_PROBES], x),
        "logits": model.apply,
        "kinds": [algorithms.Kind(model.apply, work)],
        "kind_of": np.zeros(values.get("num_clients", 1), np.int32),
        "distill": optax.adam(_DISTILLATION_RATE),
        "digest": optax.adam(_DISTILLATION_RATE),
    }
    own = {name: known[name] for name in needed if name in known and name not in values}
    own |= dict.fromkeys(("distill_batch", "digest_batch"), batch) if "public_size" in own else {}
    if "augment" in needed:
        usual = "shift:2" if getattr(x, "ndim", 0) == 4 else None
        own |= {"augment": registry.augment(given)} if (given := values.get("augment") or usual) else {}
    return own
