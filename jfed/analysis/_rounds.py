"""Assigns each message of a jaxpr to a round, by data dependence.

Every variable has a depth, the number of rounds after which its value is known. The result of a collective is one
round deeper than its operand; the result of any other equation is as deep as its deepest operand. If all inputs of a
body are deeper by the same number of rounds, so is everything in it. Each body is therefore analysed once for each
pattern of depths.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal

from jfed._jax import bodies
from jfed._jax.programs import evaluate
from jfed.analysis import _jaxpr
from jfed.analysis._jaxpr import COLLECTIVES, Sent, groups, least, permuted, unknown
from jfed.tree import nbytes


class Followed(NamedTuple):
    """Depths of a program's results, and the rounds of its collectives."""

    depths: list[int]  # of its results
    events: list[tuple[int, int]]  # round, and index in the list of operations that send


class _Analysis(NamedTuple):
    """Settings of an analysis, and its results so far."""

    trips: int | None  # iterations of each while loop that sends
    devices: int
    sends: list[Sent]  # different operations that send
    places: dict[Any, int]  # their indices in `sends`
    followed: dict[Any, Followed]  # by body and depths of its inputs
    takes_busiest: bool = False  # whether branches may send differently; that with the busiest device then counts


def follow(
    jaxpr: Jaxpr, trips: int | None, *, takes_busiest: bool = False
) -> tuple[int, list[Sent], list[tuple[int, int]]]:
    """Returns the number of devices, the operations that send, and `Followed.events`, whose indices refer to them."""
    analysis = _Analysis(trips, devices_of("traced", jaxpr), [], {}, {}, takes_busiest)
    return analysis.devices, analysis.sends, _program(analysis, jaxpr, (None, ()), [0] * len(jaxpr.invars)).events


def devices_of(where: str, jaxpr: Jaxpr) -> int:
    """Returns the number of devices, which must be the same in all meshes of a program."""
    sizes = {mapped.mesh.size for mapped in bodies.find(jaxpr, bodies.ShardMap)}
    if len(sizes) > 1:
        raise ValueError(
            f"{where}(f): f uses meshes of {sorted(sizes)} devices, but all meshes must have the same size to be "
            "counted together. Split f into one function per mesh, and count these one by one."
        )
    return sizes.pop()


def mapped_in(eqn: JaxprEqn, mapped: tuple) -> tuple:
    """Returns the mesh and its mapped axes inside an equation, from those outside."""
    holder = bodies.of(eqn)
    return (holder.mesh, (*mapped[1], *holder.axes)) if isinstance(holder, bodies.ShardMap) else mapped


def sent_by(eqn: JaxprEqn, mapped: tuple, devices: int) -> np.ndarray:
    """Returns the bytes that each device sends in one equation, with all that it holds; [n] int64."""
    analysis, sent = _Analysis(None, devices, [], {}, {}), np.zeros(devices, np.int64)
    if isinstance(cond := bodies.of(eqn), bodies.Cond):  # its branches may send to different devices
        each = [[sent_by(one, mapped, devices) for one in branch.jaxpr.eqns] for branch in cond.bodies]
        return np.max([sum(branch, sent) for branch in each], 0)
    if not (_jaxpr.is_collective(eqn) or _communicates(eqn)):
        return sent
    events = _equation(analysis, eqn, mapped, [0] * len(eqn.invars), 0).events
    return sum((analysis.sends[place].sent for _, place in events), sent)


def _program(analysis: _Analysis, jaxpr: Jaxpr, mapped: tuple, depths: Sequence[int]) -> Followed:
    latest = max(depths, default=0)
    key = id(jaxpr), mapped, tuple(depth - latest for depth in depths)
    if key not in analysis.followed:
        analysis.followed[key] = _anew(analysis, jaxpr, mapped, key[2])
    found = analysis.followed[key]
    return Followed(
        [depth + latest for depth in found.depths], [(when + latest, place) for when, place in found.events]
    )


def _anew(analysis: _Analysis, jaxpr: Jaxpr, mapped: tuple, depths: Sequence[int]) -> Followed:
    earliest = min(depths, default=0)
    events: list[tuple[int, int]] = []

    def rule(eqn: JaxprEqn, operands: list[int]) -> list[int]:
        came = _equation(analysis, eqn, mapped, operands, earliest)
        events.extend(came.events)
        return came.depths

    return Followed(evaluate(jaxpr, [earliest] * len(jaxpr.constvars) + list(depths), rule, lambda _: earliest), events)


def _equation(analysis: _Analysis, eqn: JaxprEqn, mapped: tuple, depths: list[int], earliest: int) -> Followed:
    latest = max(depths, default=earliest)
    if _jaxpr.is_collective(eqn):
        place = _sent(analysis, eqn, mapped)
        if not analysis.sends[place].sent.any():
            return Followed([latest] * len(eqn.outvars), [])
        return Followed([latest + 1] * len(eqn.outvars), [(latest + 1, place)])
    match holder := bodies.of(eqn):
        case bodies.Scan():
            return _scan(analysis, holder, mapped, depths)
        case bodies.While():
            return _while(analysis, eqn, holder, mapped, depths)
        case bodies.Cond():
            return _cond(analysis, eqn, holder, mapped, depths)
    body = _jaxpr.called(eqn)
    if body is not None:
        return _program(analysis, body, mapped_in(eqn, mapped), depths)
    if _communicates(eqn):
        raise ValueError(
            f"traced(f): f communicates inside the operation {eqn.primitive.name!r}, which jfed cannot look into. Move "
            "the collective out of that operation."
        )
    return Followed([latest] * len(eqn.outvars), [])


def _scan(analysis: _Analysis, loop: bodies.Scan, mapped: tuple, depths: list[int]) -> Followed:
    consts, carry, rows = loop.parts(depths)
    return _again(
        lambda carry: _program(analysis, loop.body.jaxpr, mapped, [*consts, *carry, *rows]),
        loop.length,
        carry,
        [max(depths, default=0)] * (len(loop.body.out_avals) - len(carry)),
    )


def _again(once: Callable, times: Any, carry: Sequence[int], collected: list[int]) -> Followed:
    """Runs a body `times` times; arrays collected over iterations are complete when their last row is."""
    events: list[tuple[int, int]] = []
    for turn in range(times):
        came = once(carry)
        after, rows = came.depths[: len(carry)], came.depths[len(carry) :]
        collected = rows if turn == 0 else [max(pair) for pair in zip(collected, rows, strict=True)]
        events += came.events
        if not came.events and after == carry:
            break
        carry = after
    return Followed([*carry, *collected], events)


def _while(analysis: _Analysis, eqn: JaxprEqn, loop: bodies.While, mapped: tuple, depths: list[int]) -> Followed:
    test, body = loop.test.jaxpr, loop.body.jaxpr
    test_consts, consts, carry = loop.parts(depths)
    sends, trips = _communicates(eqn), _counted(eqn, loop)
    trips = analysis.trips if trips is None else trips
    if sends and trips is None:
        raise ValueError(
            f"traced(trips=None): a while loop communicates ({_jaxpr.source(eqn) or 'unknown line'}), but its number "
            "of iterations is not known. Give that number as trips=, or use fori_loop with Python integers as bounds."
        )

    def once(carry: Sequence[int]) -> Followed:
        tested = _program(analysis, test, mapped, [*test_consts, *carry])
        go = tested.depths[0]
        came = _program(analysis, body, mapped, [max(depth, go) for depth in (*consts, *carry)])
        return Followed(came.depths, tested.events + came.events)

    # Without messages, depths are final after as many iterations as there are variables.
    came = _again(once, trips if sends else len(carry) + 1, carry, [])
    last = _program(analysis, test, mapped, [*test_consts, *came.depths])
    return Followed([max(depth, last.depths[0]) for depth in came.depths], came.events + last.events)


def _counted(eqn: JaxprEqn, loop: bodies.While) -> int | None:
    """Returns the number of iterations of `while i < end: i += step`, or `<=`, with constant numbers, else None."""
    test, body = loop.test.jaxpr, loop.body.jaxpr
    test_consts, consts, carry = loop.parts(eqn.invars)
    if len(test.eqns) != 1 or test.eqns[0].primitive.name not in ("lt", "le"):
        return None
    counter, end = test.eqns[0].invars
    place = next((i for i, atom in enumerate(test.invars[len(test_consts) :]) if atom is counter), None)
    if place is None:
        return None
    begin, after = carry[place], body.outvars[place]
    add = next((one for one in body.eqns if one.primitive.name == "add" and one.outvars[0] is after), None)
    terms = [] if add is None else [atom for atom in add.invars if atom is not body.invars[len(consts) + place]]
    literals = [atom for atom in (begin, end, *terms) if isinstance(atom, Literal)]
    if len(terms) != 1 or len(literals) != 3:
        return None
    first, last, step = (int(atom.val) for atom in literals)
    last += test.eqns[0].primitive.name == "le"
    return max(-(-(last - first) // step), 0) if step > 0 else None


def _cond(analysis: _Analysis, eqn: JaxprEqn, cond: bodies.Cond, mapped: tuple, depths: list[int]) -> Followed:
    go, *operands = depths
    branches = [
        _program(analysis, branch.jaxpr, mapped, [max(depth, go) for depth in operands]) for branch in cond.bodies
    ]
    if analysis.takes_busiest:
        branches = [max(branches, key=lambda one: np.max(sum(analysis.sends[place].sent for _, place in one.events)))]
    if any(Counter(one.events) != Counter(branches[0].events) for one in branches):
        raise ValueError(
            "traced(f): the branches of a cond or switch send different messages "
            f"({_jaxpr.source(eqn) or 'unknown line'}), so there is no single count. Count each branch as a separate "
            "program."
        )
    return Followed(
        [max(go, *depth) for depth in zip(*(one.depths for one in branches), strict=True)], branches[0].events
    )


def _sent(analysis: _Analysis, eqn: JaxprEqn, mapped: tuple) -> int:
    """Returns the index in `analysis.sends` of a collective."""
    mesh, manual = mapped
    kind, axes, among = _jaxpr.name(eqn), _jaxpr.axes(eqn), eqn.params.get("axis_index_groups")
    if mesh is None or not set(axes) <= set(manual):
        raise ValueError(
            f"traced(f): f calls {kind} over the axes {axes} outside a shard_map over these axes. Move that call into "
            "such a shard_map."
        )
    if any(size > 1 for axis, size in dict(mesh.shape).items() if axis not in manual):
        raise ValueError(
            f"traced(f): the shard_map maps only {sorted(manual)} of the mesh's axes {tuple(mesh.shape)}, and the "
            "sharding along the others is not known before compilation. Let it map all axes, or use count.lowered."
        )
    k = nbytes([atom.aval for atom in eqn.invars])
    key = kind, axes, tuple(mesh.shape.items()), k, str(among), eqn.params.get("perm")
    if key not in analysis.places:
        if kind in _jaxpr.SENDS:  # devices are numbered in the mesh's order of axes; jax 0.12 refuses any other
            rows = groups(dict(mesh.shape), sorted(axes, key=tuple(mesh.shape).index))
            pairs = np.asarray(eqn.params["perm"], np.int64).reshape(-1, 2)
            if pairs.size and not 0 <= pairs.min() <= pairs.max() < rows.shape[1]:
                raise ValueError(
                    f"traced(f): a ppermute over {axes} names a device that does not exist on these axes. Run "
                    "analysis.lint.check on f to find the line, and correct its perm."
                )
            came = permuted(analysis.devices, rows[:, pairs], k)
        elif (collective := "all_reduce" if kind in _jaxpr.REDUCES else kind.removesuffix("_invariant")) in COLLECTIVES:
            rows = groups(dict(mesh.shape), axes)
            parts = rows if among is None else [row[list(part)] for row in rows for part in among]
            came = least(collective, analysis.devices, parts, k)
        else:
            raise unknown("traced(f)", kind)
        analysis.places[key] = len(analysis.sends)
        analysis.sends.append(came)
    return analysis.places[key]


def _communicates(eqn: JaxprEqn) -> bool:
    """Returns whether the bodies of an equation contain a collective."""
    return any(_jaxpr.is_collective(one) for body in bodies.inner(eqn) for one in bodies.equations(body))
