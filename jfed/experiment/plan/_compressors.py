"""The compressors that the values `uplink`, `downlink` and `compressor` of a cell name."""

from collections.abc import Set
from typing import Any

import optax

from jfed import compress
from jfed.compress import words
from jfed.experiment import _by_name, _spelling, registry
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.workload import Workload

NAMES = ("uplink", "downlink", "compressor")


def names_in(values: Values, withheld: Set[str], workload: Workload) -> frozenset[str]:
    """The values of a cell that are compressors to make.

    Args:
      values: those that are no defaults.
      withheld: the names of those that are meant for other cells.
      workload: unless it counts bits, a user's function gets its words as they are, except a declared strategy.

    Returns:
      Their names.
    """
    named = {*values, *values["tune"], *values["grid"]} & {*NAMES}
    if workload.counts_bits:
        return frozenset(named | _by_name.declaration(values["method"]).usual.keys() & {"downlink"})
    tried = {name: [values.get(name), *values["tune"].get(name, ()), *values["grid"].get(name, ())] for name in named}
    named = {name for name in named if name == "downlink" or any(isinstance(x, str) for x in tried[name])}
    as_words = set() if _by_name.declaration(values["method"]).is_strategy else _by_name.named_by_users(values)
    return frozenset(named - as_words - withheld)


def transforms(values: Values, links: Set[str], num_clients: int) -> Values:
    """The transform for each of the values `links` that is a text."""

    def one(name: str, text: str) -> Any:
        if _spelling.has_own(text):
            own = own_links(text, num_clients)
            if text in own and (own[text] is None or name in _by_name.named_by_users(values)):
                return own[text]  # no compression, or whatever the user's own method takes
            parts = [_link(name, part, own[part]) if part in own else part for part in _parts_of(text)]
            return words.chained(text, parts, num_clients=num_clients, contraction=name != "uplink")
        if text.lower() == "none" and name != "compressor":
            return None
        return compress.named(text, num_clients=num_clients, contraction=name != "uplink")

    return {name: one(name, values[name]) for name in links if isinstance(values.get(name), str)}


def own_links(text: str, num_clients: int) -> Values:
    """What each of the user's functions in a chain returns, by its text."""
    own = filter(_spelling.is_own, _parts_of(text))
    return {part: registry.made("compressor", part, {"num_clients": num_clients}) for part in own}


def _parts_of(text: str) -> list[str]:
    return _spelling.parts_of(text, words.is_name)


def _link(name: str, text: str, made: Any) -> optax.GradientTransformation | str:
    if not isinstance(made, str) and not (hasattr(made, "init") and hasattr(made, "update")):
        raise ValueError(
            f"compare({name}={text!r}): it returns a {type(made).__name__}, not a compressor. Make the function return "
            "an optax transform, such as compress.operator(name, encode)."
        )
    return made
