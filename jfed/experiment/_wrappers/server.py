"""Makes the server optimizer of a method from the options `server`, `server_rate` and `server_momentum`."""

from typing import TYPE_CHECKING

import optax

from jfed.experiment import _by_name, registry
from jfed.experiment._by_name import Values
from jfed.experiment._wrappers.wrapper import Changes, Wrapper
from jfed.experiment.options import names

if TYPE_CHECKING:
    from jfed.experiment.cell import Cell


def _is_named(cell: "Cell") -> bool:
    """Whether `server` names an optimizer. A user's function that can be built with the word gets that."""
    tried = {**cell.tune, **cell.grid}.get("server", [cell.values.get("server")])
    if not any(isinstance(one, str) for one in tried):
        return False
    functions = {name: getattr(cell, name) for name in names(kind="function")}
    as_words = _by_name.named_by_users(functions | {"tune": {"server": tried}})
    return "server" in _by_name.takes(cell.method) - as_words


def _reads(cell: "Cell") -> set[str]:
    """A rate that the method takes itself, as AFL does for its weights, is not the optimizer's."""
    if not _is_named(cell) or str(cell.values.get("server")).lower() == "none":
        return set()
    return {*_by_name.AT_SERVER.values()} - _by_name.takes(cell.method)


def _with_server(cell: "Cell", values: Values) -> Changes:
    text = values.get("server")
    if not (isinstance(text, str) and _is_named(cell)):
        return Changes()
    if text.lower() == "none":
        return Changes(for_method={"server": None})
    function, unnamed, named = registry.found("server", text)
    arguments = list(_by_name.named(function))
    supplied = {}
    for argument, option in _by_name.AT_SERVER.items():
        if option not in _reads(cell) or values.get(option) is None:
            continue
        if argument not in arguments[len(unnamed) :] or argument in named:
            why = f"its {argument} is already set after the colon" if argument in arguments else f"it has no {argument}"
            raise ValueError(
                f"compare({option}=...): this option has no effect on the optimizer server={text}, since {why}. Leave "
                f"out {option}, or give {option}=none to {cell.label} alone."
            )
        supplied[argument] = values[option]
    server = registry.made("server", text, supplied)
    if not isinstance(server, optax.GradientTransformation):
        raise ValueError(
            f"compare(server={text!r}): this function does not return an optax optimizer. Give a name such as 'adam', "
            "or a function that takes learning_rate and returns an optax optimizer."
        )
    return Changes(for_method={"server": server})


SERVER = Wrapper(_with_server, reads=_reads, is_tunable=True)
