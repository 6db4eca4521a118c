"""The compressors that the values `uplink`, `downlink` and `compressor` of a cell name."""

from collections.abc import Set
from typing import Any

from jfed import compress
from jfed.experiment import _by_name, registry
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.workload import Workload

NAMES = ("uplink", "downlink", "compressor")


def names_in(values: Values, withheld: Set[str], workload: Workload) -> frozenset[str]:
    """The values of a cell that are compressors to make.

    Args:
      values: those that are no defaults.
      withheld: the names of those that are meant for other cells.
      workload: unless it counts bits, a user's function gets its words as they are.

    Returns:
      Their names.
    """
    named = {*values, *values["tune"], *values["grid"]} & {*NAMES}
    if workload.counts_bits:
        return frozenset(named | _by_name.declaration(values["method"]).usual.keys() & {"downlink"})
    tried = {name: [values.get(name), *values["tune"].get(name, ()), *values["grid"].get(name, ())] for name in named}
    named = {name for name in named if name == "downlink" or any(isinstance(x, str) for x in tried[name])}
    return frozenset(named - _by_name.named_by_users(values) - withheld)


def transforms(values: Values, links: Set[str], num_clients: int) -> Values:
    """The transform for each of the values `links` that is a text."""

    def one(name: str, text: str) -> Any:
        if ".py:" in text:
            return registry.made("compressor", text, {"num_clients": num_clients})
        if text.lower() == "none" and name != "compressor":
            return None
        return compress.named(text, num_clients=num_clients, contraction=name != "uplink")

    return {name: one(name, values[name]) for name in links if isinstance(values.get(name), str)}
