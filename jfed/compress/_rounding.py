"""Passes derivatives straight through the compressors that round: a message has the derivative of what it stands for.

Codes are integers and cannot carry a derivative. So a traced node that rounds *remembers* the array that it was made
of, and `decode` takes the derivative from there. The memory is no part of the pytree, and is lost if JAX takes the node
apart, as `jit`, `vmap`, `scan` and `tree.map` do. jfed's own code therefore passes messages through these *opened*,
with that array among the `rest` of each node, and between devices by `delivered`.

The derivative of a node that has lost its memory is refused. `decode` sees it arrive in the node's scale. A node
without any float gets an empty one for that, if it is made directly under a derivative. One that is made in a program
cannot know of a later derivative, so its codes refuse it themselves: if the function that made them was traced to its
end and left the memory unread, or if a differentiated program is compiled that uses them. Outside of rounds it suffices
that the node was taken apart. A round's own code looks into messages, so `_reverse.codes` reads its program instead.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Primitive
from jax.interpreters import batching, mlir

from jfed._base import _tangents, _tracing, _validate
from jfed._jax import compatibility
from jfed._reverse.codes import lost
from jfed.compress._encoded import IF_TAKEN_APART, Encoded, is_encoded, nodes
from jfed.core import Tree

_UNROUNDED = "unrounded array"  # the entry in the `rest` of an opened node
_EMPTY = "empty float"  # the entry in the `rest` of a node that has no other float, by which a derivative arrives
_MEMORY = "opened rest"


@dataclasses.dataclass
class _Reading:
    """What has happened to a node since it was made."""

    is_due: bool = False  # its memory has not been read
    has_left: bool = False  # JAX has taken it apart, outside of a round


class _Memory(NamedTuple):
    """What a node remembers."""

    rest: dict  # of its opened form
    leaves: list  # of its own `rest`, which a user may change in place
    reading: _Reading


def rounds(node: Encoded) -> bool:
    """Whether a node takes its derivative from the array that it was made of, and not from its decoder."""
    if node.rounds is not None:
        return bool(node.rounds)
    return not node.payload and any(not jnp.issubdtype(x.dtype, jnp.inexact) for x in jax.tree.leaves(node.rest))


def made_of(updates: Tree, message: Tree) -> Tree:
    """The opened form of the message that a link has made of an opened one, or of arrays."""

    def one(given: Any, node: Any) -> Any:
        if is_encoded(given):
            rest = given.rest if _is_open(given) else node.rest
            return dataclasses.replace(node, payload=made_of(given.payload, node.payload), rest=rest)
        return _with_rest(node, node.rest | {_UNROUNDED: given}) if is_encoded(node) and rounds(node) else node

    return jax.tree.map(one, updates, message, is_leaf=is_encoded)


def as_sent(message: Tree) -> Tree:
    """An opened message without its memories."""
    return _changed(message, _is_open, _as_sent)


def opened(message: Tree) -> Tree:
    """The message with its memories among its arrays."""

    def read(node: Encoded) -> Encoded:
        memory = vars(node)[_MEMORY]
        memory.reading.is_due = False
        if _tracing.is_in_round.get():
            vars(node).pop(IF_TAKEN_APART, None)
        return _with_rest(node, memory.rest)

    return _changed(message, _remembers, read)


def closed(message: Tree) -> Tree:
    """Undoes `opened`."""

    def close(node: Encoded) -> Encoded:
        sent, reading = _as_sent(node), _Reading()
        if _validate.is_concrete(node.rest):
            return sent
        if not _has_floats(sent) and compatibility.has_tangent(node.rest[_UNROUNDED]):
            sent = _with_rest(sent, sent.rest | {_EMPTY: jnp.broadcast_to(jnp.sum(node.rest[_UNROUNDED]), (0,))})
        elif not _has_floats(sent):
            sent = _with_rest(sent, _refusing_codes(sent.rest, node.rest[_UNROUNDED], node.decoder.name, reading))
        reading.is_due = True
        if not _tracing.is_in_round.get():
            vars(sent)[IF_TAKEN_APART] = functools.partial(setattr, reading, "has_left", True)
        vars(sent)[_MEMORY] = _Memory(node.rest, jax.tree.leaves(sent.rest), reading)
        return sent

    return _changed(message, _is_open, close)


def unread(message: Tree) -> Tree:
    """The message that a link has decoded for its own state, and whose memories are due again if it passes on."""
    for node in filter(_remembers, nodes(message)):
        vars(node).setdefault(IF_TAKEN_APART, functools.partial(setattr, vars(node)[_MEMORY].reading, "is_due", True))
    return message


def copied(message: Tree) -> Tree:
    """The message without memories, whose arrays can be looked at without taking the original apart."""
    return _changed(message, _remembers, dataclasses.replace)


def mapped(function: Callable, message: Tree, **options: Any) -> Tree:
    """`jax.tree.map` of a function that keeps the arrays of nodes as they are, which then keep their memories."""
    return closed(jax.tree.map(function, opened(message), **options))


def refusing_if_lost(message: Tree, updates: Tree) -> Tree:
    """Lets `decode` refuse the derivative by some updates, also for the nodes that have neither memory nor float."""

    def is_lost(node: Encoded) -> bool:
        return rounds(node) and not _remembers(node) and not _has_floats(node)

    def refusing(node: Encoded) -> Encoded:
        anew, source = _with_rest(node, node.rest), _tangents.refused(updates, lost(node.decoder.name))
        vars(anew)[_MEMORY] = _Memory(node.rest | {_UNROUNDED: source}, jax.tree.leaves(node.rest), _Reading())
        return anew

    return _changed(message, is_lost, refusing)


def restored(node: Encoded, restore: Callable[[Encoded], Tree]) -> Tree:
    """What `restore` decodes of a node that is opened or has no memory, with the derivative of the node."""
    if not _is_open(node):
        return restore(_as_sent(_tangents.refused(node, lost(node.decoder.name))) if rounds(node) else node)
    sent, unrounded, decoder = _as_sent(node), node.rest[_UNROUNDED], node.decoder
    if not callable(function := node.rounds):
        return _tangents.straight_through(restore(sent), unrounded)
    return _tangents.derived_from(
        restore(sent), lambda *given: function(*given, *decoder.settings), unrounded, sent.rest
    )


def delivered(deliver: Callable[..., Tree], decode: Callable[[Tree], Tree], message: Tree, *operands: Tree) -> Tree:
    """Sends a message to other devices or peers, and its derivative as if it were not compressed.

    Args:
      deliver: `(message, *operands) -> arrays`, which moves and decodes it. It also takes the decoded arrays in its
        place, and closes over no traced array.
      decode: makes these arrays.
      message: opened or closed.
      *operands: further arguments of `deliver`.

    Returns:
      The results of `deliver`.
    """
    message = opened(message)
    if not any(map(_is_open, nodes(message))):
        return deliver(message, *operands)
    arrived = deliver(_tangents.constant(as_sent(message)), *operands)
    return _tangents.derived_from(arrived, lambda sent, *given: deliver(decode(sent), *given), message, *operands)


def _remembers(node: Encoded) -> bool:
    memory = vars(node).get(_MEMORY)
    return memory is not None and list(map(id, memory.leaves)) == list(map(id, jax.tree.leaves(node.rest)))


def _has_floats(node: Encoded) -> bool:
    return any(map(_tangents.is_float, jax.tree.leaves(node)))


def _is_open(node: Encoded) -> bool:
    return _UNROUNDED in node.rest


def _as_sent(node: Encoded) -> Encoded:
    return _with_rest(node, {name: x for name, x in node.rest.items() if name not in (_UNROUNDED, _EMPTY)})


def _with_rest(node: Encoded, rest: dict) -> Encoded:
    return dataclasses.replace(node, rest=rest)


def _changed(message: Tree, is_chosen: Callable[[Encoded], bool], change: Callable[[Encoded], Encoded]) -> Tree:
    """Changes some nodes at any depth. Others stay the same objects, with all that they remember."""

    def one(node: Any) -> Any:
        if not any(map(is_chosen, nodes(node))):
            return node
        node = change(node) if is_chosen(node) else node
        payload = _changed(node.payload, is_chosen, change)
        if payload is node.payload:
            return node
        anew = dataclasses.replace(node, payload=payload)
        vars(anew).update({name: x for name, x in vars(node).items() if name in (_MEMORY, IF_TAKEN_APART)})
        return anew

    return jax.tree.map(one, message, is_leaf=is_encoded) if any(map(is_chosen, nodes(message))) else message


def _refusing_codes(codes: Tree, unrounded: jax.Array, name: str, reading: _Reading) -> Tree:
    """The same codes, which a program cannot use if it differentiates the array that they were made of."""

    def rule(primals: tuple[list, list], tangents: tuple[list, list]) -> tuple[list, list]:
        if reading.is_due or reading.has_left:  # so the rule runs later than the function, as for that of a `jit`
            raise ValueError(lost(name))
        return [_refusal.bind(x, name=name, is_used=False) for x in primals[0]], _tangents.no_tangents(primals[0])

    leaves, structure = jax.tree.flatten(codes)
    return jax.tree.unflatten(structure, _tangents.with_rule(rule)(leaves, [unrounded]))


def _if_used(used: list[bool], eqn: Any) -> tuple[list[bool], Any]:
    """JAX does not prune the bodies of all operations, so only one that has survived pruning is known to be used."""
    return used, eqn.replace(params=eqn.params | {"is_used": True}) if any(used) else None


def _lowered(context: Any, codes: Any, *, name: str, is_used: bool) -> list:
    if is_used:
        raise ValueError(lost(name))
    return [codes]


_refusal = Primitive("jfed_codes_without_derivative")
_refusal.def_impl(lambda codes, **_: codes)
_refusal.def_abstract_eval(lambda codes, **_: codes)
mlir.register_lowering(_refusal, _lowered)
batching.defvectorized(_refusal)
compatibility.prune_by(_refusal, _if_used)
