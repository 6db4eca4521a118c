"""Finds the auxiliary losses that a flax module sows."""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import tree
from jfed.core import Tree
from jfed.models._from_flax import _flax, _flax_head
from jfed.models._inner import auxiliary

Losses = str | type | Sequence[str | type] | None


class Source(NamedTuple):
    """Where a module sows losses."""

    collection: Any  # its name, or in NNX also a type of variable
    name: str = ""  # under which they are sown; "" stands for all
    is_certain: bool = True  # whether every pass in training must sow some


DEFAULT = (Source("losses", is_certain=False),)


def sources_of(where: str, losses: Losses, *, takes_types: bool) -> tuple[Source, ...]:
    """Reads the argument `losses` of an adapter."""
    if losses is None:
        return DEFAULT
    sources = []
    for entry in losses if isinstance(losses, list | tuple) else [losses]:
        if isinstance(entry, str):
            collection, _, name = entry.partition("/")
            sources.append(Source(collection, name))
        elif takes_types and isinstance(entry, type):
            sources.append(Source(entry))
        else:
            raise ValueError(
                f"{where}(losses={losses!r}): it must say where the module sows its auxiliary losses. Pass a string "
                "'collection' or 'collection/name', or a list of such strings."
            )
    if any(source.collection in ("params", "batch_stats") for source in sources):
        raise ValueError(
            f"{where}(losses={losses!r}): 'params' and 'batch_stats' contain the model itself, not auxiliary losses. "
            "Sow the losses into another collection, such as 'losses', and name that collection here."
        )
    return tuple(sources)


def announce(sources: Sequence[Source]) -> None:
    """Declares before a pass in training that it will have a loss, if that is known."""
    if any(source.is_certain for source in sources):
        auxiliary.announce()


def report_linen(sources: Sequence[Source], collections: Mapping[str, Tree]) -> None:
    """Reports the losses among the collections that a Linen module has changed."""
    sown = {source: tree.by_path({source.collection: collections.get(source.collection)}) for source in sources}
    _report("from_linen", sown, " Under nn.scan or nn.vmap, list the collection in variable_axes.")


def call_nnx(sources: Sequence[Source], module: Any, forward: Callable[[], Tree], *, training: bool) -> Tree:
    """Computes the forward pass of an `nnx.Module`, and in training reports the losses that it sows."""
    nnx = _flax.package("nnx")
    if training:
        announce(sources)
    # A capture changes all submodules, so it is only for modules whose losses were named. Others sow into attributes.
    named = dict.fromkeys(_type_of(source) for source in sources if source.is_certain)
    if named and hasattr(nnx, "capture"):
        out, *captured = nnx.capture(lambda _: forward(), *named)(module)
    else:
        out, captured = forward(), []
    kinds = {source: kind for source in sources if (kind := _type_of(source)) is not None}  # `sow` may register one
    if training and kinds:
        states = [nnx.state(module), *captured]
        _report("from_nnx", {source: _of_type(states, kind) for source, kind in kinds.items()}, "")
    return out


def _type_of(source: Source) -> type | None:
    if isinstance(source.collection, type):
        return source.collection
    try:
        return _flax.package("nnx").variable_type_from_name(source.collection, allow_register=source.is_certain)
    except ValueError:  # no type of variable has this name
        return None


def _of_type(states: Sequence[Any], kind: type) -> dict[str, jax.Array]:
    variables = {
        "/".join(map(str, (place, *path))): jax.tree.leaves(variable)
        for place, state in enumerate(states)
        for path, variable in _flax.package("nnx").to_flat_state(state)
        if isinstance(variable, kind) and _flax_head.COLLECTION not in path
    }
    return tree.by_path(variables)


def _report(where: str, sown: Mapping[Source, Mapping[str, jax.Array]], advice: str) -> None:
    """`sown` has the arrays of each source's collection by their paths."""
    losses: dict[str, jax.Array] = {}  # by path, so that one which two sources name counts once
    for source, arrays in sown.items():
        named = {path: x for path, x in arrays.items() if not source.name or f"/{source.name}/" in f"{path}/"}
        if source.is_certain and not named:
            what = f"nothing named {source.name!r}" if source.name else "nothing"
            raise ValueError(
                f"{where}(losses=...): in training the module sows {what} into {source.collection!r}. Set losses to "
                f"the 'collection/name' that the module passes to `sow`.{advice}"
            )
        losses |= named
    if losses:
        sums = [jnp.sum(tree.wide(jnp.asarray(x))) for x in losses.values()]
        auxiliary.report(functools.reduce(jnp.add, sums))
