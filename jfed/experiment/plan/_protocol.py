"""Follows a protocol in a cell: the values that it adds, and how it tests the clients of a method.

The order of precedence is: the defaults of `compare`, the protocol, the usual values of a method, the user's values.
"""

from collections.abc import Callable, Mapping, Set
from typing import Any, NamedTuple

import jax

from jfed import messages
from jfed.algorithms._kept_optimizer import with_local_models
from jfed.core import Algorithm
from jfed.experiment import _by_name
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.protocol import Offer
from jfed.experiment.options import names
from jfed.experiment.plan import _recipe
from jfed.experiment.protocols import Protocol
from jfed.local._keeping import keeping_model
from jfed.models.inputs import normalises_itself


class Followed(NamedTuple):
    """What a protocol gives to one cell."""

    protocol: Protocol
    values: Values  # those that nothing replaces
    replaced: tuple[str, ...]  # the names of those in which the cell differs
    symmetric_pixels: bool  # whether `standardise` among the values scales to [-1, 1]


def followed(offer: Offer, label: str, values: Values, withheld: Set[str]) -> Followed:
    """Finds the values that a protocol adds to a cell.

    Args:
      offer: what the protocol has for the cell's data.
      label: of the method.
      values: those that the user has given to the cell.
      withheld: the names of those among them that are meant for other cells.

    Returns:
      The values, with what the caption says about them.
    """
    protocol, wanted = offer.protocol, offer.values
    usual = _by_name.declaration(values["method"]).usual
    set_otherwise = {name: x for name, x in {**usual, **_chosen(values, withheld)}.items() if name in wanted}
    set_otherwise |= offer.of_data
    if unusable := sorted(_unusable(values, usual) & wanted.keys() - set_otherwise.keys()):
        messages.note(
            f"Some options of the protocol do not apply to this method or model, so {label} trains without the "
            f"protocol's {', '.join(unusable)}"
        )
        set_otherwise |= dict.fromkeys(unusable)

    added = {name: x for name, x in wanted.items() if name not in set_otherwise}
    if added.get("cohort") is not None:
        number = (set_otherwise | added).get("num_clients")
        added["cohort"] = min(added["cohort"], number) if isinstance(number, int) else added["cohort"]
    replaced = [name for name, x in set_otherwise.items() if not _is_same(x, wanted.get(name))]
    if protocol.equal_weights and not values.get("equal_weights", True):
        replaced.append("equal_weights")
    if protocol.symmetric_pixels and "standardise" in set_otherwise:  # True means by mean and deviation
        replaced.append("standardise")
    if protocol.local_models and "keep_optimizer" in replaced:
        messages.warn(
            messages.DoubtfulComparison,
            f"compare: without keep_optimizer, {label} is not tested with local models, although the protocol "
            f"{protocol.name} asks for that",
            "Its row shows the global model, so compare it with the column global_accuracy of the other methods",
        )
    symmetric_pixels = protocol.symmetric_pixels and "standardise" in added
    return Followed(protocol, added, tuple(dict.fromkeys(replaced + offer.departures)), symmetric_pixels)


def _chosen(values: Values, withheld: Set[str]) -> Values:
    """The values and lists that the user has chosen for a cell; None turns a part of the recipe off."""
    chosen = values | values["tune"] | values["grid"]
    chosen = {name: x for name, x in chosen.items() if name not in withheld & {*names("recipe", "model")}}
    if "standardize" in chosen:
        chosen["standardise"] = chosen.pop("standardize")
    if chosen["model"] is None:
        del chosen["model"]
    return chosen


def _unusable(values: Values, usual: Mapping[str, Any]) -> set[str]:
    """The values of the recipe that cannot reach a cell's training."""
    unusable = _by_name.named(values["method"]).keys() & {*names("recipe"), "standardise"}  # with the method's meaning
    with_usual = {**usual, **values}
    if not _recipe.makes_work(with_usual):
        unusable |= {*names("recipe")} - _by_name.takes(with_usual.get("work"))
    if hasattr(values["model"], "apply") and normalises_itself(values["model"]):
        unusable.add("standardise")
    return unusable


def _is_same(value: Any, wanted: Any) -> bool:
    return value is wanted or (isinstance(value, str | int | float) and value == wanted)


def method_in(protocol: Protocol, algorithm: Algorithm, method: Callable, values: Values) -> Algorithm:
    """Lets a method keep the local models of its clients, as a protocol does.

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
        and getattr(values["work"], "keeps_optimizer", False)
    ):
        keeping = _by_name.call(method, values | {"work": keeping_model(values["work"])})
        algorithm = with_local_models(keeping, jax.eval_shape(values["model"].init, jax.random.key(0)))
    return algorithm
