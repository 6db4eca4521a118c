"""The compressors that the values `uplink`, `downlink` and `compressor` of a cell name."""

from collections.abc import Set
from typing import Any

from jfed import algorithms, compress
from jfed.core import Algorithm
from jfed.experiment import registry
from jfed.experiment.plan._by_name import Values

NAMES = ("uplink", "downlink", "compressor")


def made(values: Values, links: Set[str], num_clients: int) -> Values:
    """The transform for each of the values `links` that is a text."""

    def one(name: str, text: str) -> Any:
        if ".py:" in text:
            return registry.made("compressor", text, {"num_clients": num_clients})
        if text.lower() == "none" and name != "compressor":
            return None
        return compress.named(text, num_clients=num_clients, contraction=name != "uplink")

    return {name: one(name, values[name]) for name in links if isinstance(values.get(name), str)}


def with_downlink(algorithm: Algorithm, downlink: Any, num_clients: int) -> Algorithm:
    """The method, whose server sends compressed changes of the model unless `downlink` is None."""
    if downlink is None:
        return algorithm
    return algorithms.compressed_downlink(algorithm, downlink, num_clients=num_clients)
