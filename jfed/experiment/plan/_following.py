"""Follows a protocol in a comparison: its test examples, the values that it adds to a cell, and its mean over clients.

The order of precedence is: the defaults of `compare`, the protocol, the usual values of a method, the given values.
"""

import os
from collections.abc import Callable, Collection, Mapping, Set
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import graphs, messages
from jfed.algorithms._kept_optimizer import with_local_models
from jfed.algorithms._work import equally_weighted
from jfed.core import Algorithm, Population, Tree
from jfed.experiment.options import names
from jfed.experiment.plan import _by_name, _data, _graphs, _recipe
from jfed.experiment.plan._by_name import Values
from jfed.experiment.plan._clients import examples_of
from jfed.experiment.plan._evaluation import Evaluation, Means
from jfed.experiment.protocols import FOR_GRAPHS, Protocol
from jfed.local._keeping import KeepingWork, keeping_model
from jfed.models.inputs import normalises_itself


class Followed(NamedTuple):
    """What a protocol gives to one cell."""

    protocol: Protocol
    values: Values  # those that nothing replaces
    replaced: tuple[str, ...]  # the names of those in which the cell differs
    symmetric_pixels: bool  # whether `standardise` among the values scales to [-1, 1]
    test_shots: int | None


def read(protocol: Protocol | None, train: Any, test: Any, options: Values) -> _data.Data:
    """Reads the data as `_data.read` does, and pools their parts if the protocol does.

    Args:
      protocol: the one to follow, if any.
      train: as in `compare`.
      test: as in `compare`; a share replaces that of the protocol.
      options: those of `compare` and of its reader.

    Returns:
      The data. Clients that come with the data stay as they are, with their own test examples.
    """
    if protocol is None or protocol.pooled_test is None:
        return _data.read(train, test, options, options.get("data_name"))
    found = _data.read(train, protocol.pooled_test if test is None else test, options, options.get("data_name"))
    has_share = isinstance(found.test, float)
    test_part = found.own_test if has_share else found.test
    if isinstance(found.train, Population) or callable(found.train):
        return found._replace(test=test_part) if test is None and isinstance(test_part, Population) else found
    if test_part is None or isinstance(test_part, str | os.PathLike | int):  # `_cells` refuses the last two
        return found
    pooled = jax.tree.map(lambda *parts: np.concatenate(parts), found.train, examples_of(test_part))
    share = found.test if has_share else protocol.pooled_test
    return found._replace(train=pooled, test=share, note="The training and test sets are pooled.")


def for_data(protocol: Protocol | None, train: Any) -> Protocol | None:
    """The protocol of a cell with these training data; graphs have one by default."""
    kind = _graphs.kind_of(train)
    if protocol is None:
        return FOR_GRAPHS.get(kind)
    if kind != (protocol.graph.examples if protocol.graph else ""):
        what = f"the {protocol.graph.examples} of a graph" if protocol.graph else "data without edges"
        raise ValueError(f"compare(protocol={protocol.name!r}): it is for {what}. Leave it out.")
    return protocol


def followed(protocol: Protocol, label: str, given: Values, train: Tree, data_set: str, own: Set[str]) -> Followed:
    """Finds the values that a protocol adds to a cell.

    Args:
      protocol: the one to follow.
      label: of the method.
      given: the values of the cell.
      train: its examples, or its clients in seed 0.
      data_set: the name of the kit's data set that they come from, or "".
      own: the names of those values of the recipe that are given for this cell, and not for other functions.

    Returns:
      The values, with what the caption says about them.
    """
    wanted = _for_data(protocol, train, data_set)
    usual = _by_name.declaration(given["method"]).usual
    chosen = _chosen(given, own)
    set_otherwise = {name: x for name, x in {**usual, **chosen}.items() if name in wanted}
    if isinstance(train, Population):
        set_otherwise |= {"partition": None, "num_clients": len(train.size)}
    if isinstance(train, graphs.Graph) and train.owner is not None and "partition" not in chosen:
        if chosen.get("num_clients", train.owner.max() + 1) == train.owner.max() + 1:
            set_otherwise |= {"partition": None, "num_clients": int(train.owner.max()) + 1}
    if unusable := sorted(_unusable(given, usual) & wanted.keys() - set_otherwise.keys()):
        messages.note(f"{label} trains without the protocol's {', '.join(unusable)}")
        set_otherwise |= dict.fromkeys(unusable)

    values = {name: x for name, x in wanted.items() if name not in set_otherwise}
    if values.get("cohort") is not None:
        number = (set_otherwise | values).get("num_clients")
        values["cohort"] = min(values["cohort"], number) if isinstance(number, int) else values["cohort"]
    replaced = [name for name, x in set_otherwise.items() if not _is_same(x, wanted[name])]
    if protocol.symmetric_pixels and "standardise" in set_otherwise:  # True means by mean and deviation
        replaced.append("standardise")
    has_test_set = isinstance(given["test"], Mapping)
    if protocol.test_shots is not None and not has_test_set:
        replaced.append("test")
    if protocol.pooled_test is not None and not _is_same(given["test"], protocol.pooled_test):
        replaced.append("test")
    if protocol.graph is not None:
        replaced += [name for name in ("test", "validation") if given.get(name) is not None]
        replaced += [] if isinstance(train, graphs.Graph) else ["the preparation of the graph"]
    if protocol.local_models and "keep_optimizer" in replaced:
        messages.warn(
            messages.DoubtfulComparison,
            f"compare: without keep_optimizer, {label} is not tested with local models, as {protocol.name} asks",
            "Compare its global model with the global_accuracy of other rows",
        )
    return Followed(
        protocol,
        values,
        tuple(dict.fromkeys(replaced)),
        symmetric_pixels=protocol.symmetric_pixels and "standardise" in values,
        test_shots=protocol.test_shots if has_test_set else None,
    )


def _for_data(protocol: Protocol, train: Tree, data_set: str) -> Values:
    """All values that a protocol has for these examples."""
    examples = examples_of(train)
    x: Any = examples.get("x") if isinstance(examples, Mapping) else None
    values = dict(protocol.values)
    if getattr(x, "ndim", 0) == 4:
        values |= protocol.for_images
        if protocol.symmetric_pixels and x.min() >= 0:  # the floats of `data.read_pfllib` are scaled already
            values["standardise"] = True
    return values | dict(protocol.by_data.get(data_set, {}))


def _chosen(given: Values, own: Set[str]) -> Values:
    """The values and lists that the user has chosen for a cell; None turns a part of the recipe off."""
    chosen = given | given["tune"] | given["grid"]
    of_recipe = names("recipe", "model")
    chosen = {name: x for name, x in chosen.items() if name not in of_recipe or name in own or x is None}
    if "standardize" in chosen:
        chosen["standardise"] = chosen.pop("standardize")
    if chosen["model"] is None:
        del chosen["model"]
    return chosen


def _unusable(given: Values, usual: Mapping[str, Any]) -> set[str]:
    """The values of the recipe that cannot reach a cell's training."""
    found = _by_name.named(given["method"]).keys() & {*names("recipe"), "standardise"}  # with the method's meaning
    values = {**usual, **given}
    if not _recipe.makes_work(values):
        found |= {*names("recipe")} - _by_name.takes(values.get("work"))
    if hasattr(given["model"], "apply") and normalises_itself(given["model"]):
        found.add("standardise")
    return found


def _is_same(given: Any, wanted: Any) -> bool:
    return given is wanted or (isinstance(given, str | int | float) and given == wanted)


def method_in(protocol: Protocol, algorithm: Algorithm, method: Callable, values: Values) -> Algorithm:
    """Lets a method weigh clients, and keep their local models, as a protocol does.

    Args:
      protocol: the one to follow.
      algorithm: what the method has made.
      method: its function.
      values: those by which it was called.

    Returns:
      The algorithm, whose personal models may be the local ones.
    """
    declared = _by_name.declaration(method)
    has_only_global = algorithm.personal is None and declared.tested is None and declared.before_test is None
    if (
        protocol.local_models
        and has_only_global
        and declared.clients == "sampled"
        and isinstance(values["work"], KeepingWork)
    ):
        keeping = _by_name.call(method, values | {"work": keeping_model(values["work"])})
        algorithm = with_local_models(keeping, jax.eval_shape(values["model"].init, jax.random.key(0)))
    return equally_weighted(algorithm, once=False) if protocol.equal_weights else algorithm


def with_mean_over_clients(
    evaluation: Evaluation, following: Followed | None, scored: Collection[str] = ()
) -> Evaluation:
    """Lets each client with test examples of its own count the same, if the protocol does."""
    by_client = evaluation.by_client
    if following is None or not following.protocol.mean_over_clients or by_client is None:
        return evaluation

    def means(state: Tree, examples: Tree, population: Population) -> Means:
        pooled = evaluation.means(state, examples, population)
        if not isinstance(examples, Population):
            return pooled
        each = by_client(state, examples, population)
        return pooled | {name: jnp.mean(x, where=_counts(name, x, examples, scored)) for name, x in each.items()}

    return evaluation._replace(means=means)


def _counts(name: str, by_client: jax.Array, examples: Population, scored: Collection[str]) -> jax.Array:
    """The clients that have a metric; one of the host, such as AUC, may not be defined for all that have examples."""
    return ~jnp.isnan(by_client) if name in scored else examples.size > 0
