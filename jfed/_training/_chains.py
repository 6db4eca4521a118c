"""What optax does not tell a link: its place in a chain, and which of optax's functions handles its result.

`optax.chain` and `optax.partition` give every link the same `key`, and optax's links map over all arrays of any pytree.
Neither has a hook, and a user's loop calls them without any code of jfed in between. So both facts are read from the
calls that are in progress while a step is traced.
"""

import functools
import inspect
import sys
import types
from collections.abc import Callable, Iterator
from typing import NamedTuple

import jax
import optax

from jfed._training import _keys, _optimizer
from jfed.core import Tree

_JAX = "jax", "jaxlib", "contextlib"  # the packages through which a call of JAX passes
_DRAWS = "draws of jfed"  # among the locals of the outermost chain, so that the record ends with its call


def earlier_draws(generator: str) -> int:
    """Counts the links before the calling one that have used a generator in this update, and notes that it does too.

    A link is known by its place, so the count is the same however often it is traced.
    """
    variables = _finished_links()
    chains = [frame for frame in _callers() if frame.f_code in variables]
    if not chains:
        return 0
    place = tuple(len(frame.f_locals[variables[frame.f_code]]) for frame in chains)
    places = chains[-1].f_locals.setdefault(_DRAWS, {}).setdefault(generator, [])
    if place not in places:
        places.append(place)
    return places.index(place)


def own_key(key: jax.Array, generator: str = "jax.random") -> jax.Array:
    """The key of the calling link. The first link that draws from a generator keeps the key of the chain."""
    earlier = earlier_draws(generator)
    return jax.random.fold_in(jax.random.fold_in(key, _keys.LINKS), earlier) if earlier else key


@functools.cache
def _finished_links() -> dict[types.CodeType, str]:
    """For each function of optax that calls several links, its variable with the states of those that have returned."""
    link = optax.identity()
    return {
        optax.chain(link).update.__code__: "new_state",
        optax.named_chain(("link", link)).update.__code__: "new_state",
        optax.partition({"all": link}, "all").update.__code__: "new_inner_state",
    }


def meets_a_mask(passing: tuple[str, ...]) -> bool:
    """Whether `optax.masked` gets the result of the calling link, and will look for the leaves of its mask there.

    The link may end the masked chain, or come before it. `passing` names the modules whose functions return what a
    link within them has returned.
    """
    masked = optax.masked(optax.identity(), True).update.__code__
    for frame in _callers():
        module = frame.f_globals.get("__name__", "")
        if frame.f_code is masked:
            return _is_tree(frame.f_locals["mask_tree"])
        if _finished_links().get(frame.f_code) == "new_state":
            if following := [link for link in _following_links(frame) if _code(link) not in _keeping_nodes()]:
                return _has_a_mask(following[0])
        elif module not in (__name__, *passing) and module.partition(".")[0] not in _JAX:
            return False
    return False


def meets_a_rate() -> bool:
    """Whether a later link of a chain multiplies the result of the calling link, as an optimizer does by its rate."""
    chains = (frame for frame in _callers() if _finished_links().get(frame.f_code) == "new_state")
    scales = [link for frame in chains for link in _following_links(frame) if _code(link) in _scaling()]
    factors = [inspect.getclosurevars(link).nonlocals.get("step_size") for link in scales]
    return not all(isinstance(factor, int | float) and factor == 1 for factor in factors)


@functools.cache
def _scaling() -> set[types.CodeType]:
    return {optax.scale(1.0).update.__code__, optax.scale_by_schedule(optax.constant_schedule(1.0)).update.__code__}


@functools.cache
def _keeping_nodes() -> set[types.CodeType]:
    """The code of the links that may return a message with its nodes."""
    return _scaling() | {optax.zero_nans().update.__code__, optax.set_to_zero().update.__code__}


def _code(link: Callable) -> types.CodeType | None:
    return getattr(link, "__code__", None)


def _following_links(chain: types.FrameType) -> list[Callable]:
    """The `update` of each link after the one that a call of `optax.chain` or `optax.named_chain` is running."""
    variables = chain.f_locals
    parts = variables["update_fns"] if "update_fns" in variables else [part for _, part in variables["transforms"]]
    return [link for part in parts[len(variables["new_state"]) + 1 :] for link in _optimizer.links(part)]


def _has_a_mask(link: Callable) -> bool:
    """Whether a link is `optax.masked` or `optax.partition` with a tree, and not with a function or a single label."""
    if not inspect.isfunction(link) or not link.__module__.startswith("optax."):
        return False
    variables = inspect.getclosurevars(link).nonlocals
    return _is_tree(variables.get("mask", variables.get("param_labels", True)))


def _is_tree(mask: Tree) -> bool:
    return not jax.tree_util.treedef_is_leaf(jax.tree.structure(mask))


def must_keep_dtypes() -> bool:
    """Whether `optax.apply_if_finite` is around the calling link, whose other branch returns zeros like its input."""
    around = optax.apply_if_finite(optax.identity(), 1).update.__code__
    return any(frame.f_code is around for frame in _callers())


class Handler(NamedTuple):
    """A function of optax that has passed a pytree to JAX."""

    name: str  # of the transform, or else of the function
    is_link: bool  # False for a helper that other code has called, such as `optax.apply_updates`
    only_reads: bool  # it lists the leaves or compares the structure, and builds no tree of other arrays
    is_identity: bool = False  # it is `optax.scale(1)`


def handler(below: str) -> Handler | None:
    """The function of optax whose call has reached the module `below`, with only JAX in between; None if none has."""
    entry, helper = None, None
    for frame in _callers():
        module, function = frame.f_globals.get("__name__", ""), frame.f_code.co_qualname
        package = module.partition(".")[0]
        if module in (__name__, below):
            continue
        if package in _JAX:
            entry = entry if helper else function
            continue
        if package != "optax":
            break
        owner, *inner = function.split(".")
        only_reads = entry in ("leaves", "tree_leaves", "structure", "tree_structure")
        if any("update" in name for name in inner):
            factor = frame.f_locals.get("step_size") if owner == "scale" else None
            is_identity = isinstance(factor, int | float) and factor == 1
            return Handler(owner, is_link=True, only_reads=only_reads, is_identity=is_identity)
        helper = Handler(owner, is_link=False, only_reads=only_reads)
    return helper


def _callers() -> Iterator[types.FrameType]:
    """The calls in progress, from the innermost."""
    frame: types.FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back
