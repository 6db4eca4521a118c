"""Counts the bytes and messages that a program sends between devices, before or after compilation.

    traced     reads the jaxpr: bytes, rounds and each message, on meshes of devices that need not exist
    lowered    reads StableHLO, the compiler's input: bytes, for devices that need not exist
    compiled   reads optimised HLO, the compiler's output: bytes, and the number of asynchronous permutes

Only bytes that go from one device to another count. A `ppermute` is counted pair by pair. XLA chooses the algorithm of
its own collectives, so they count with the fewest bytes that any algorithm sends, in equal shares (Patarasuk and Yuan
2009, J. Parallel Distrib. Comput. 69, pp. 117-124). If each device of a group of g has an operand of k bytes, it sends,
rounded up,

    psum, pmax, pmin   2 k (g - 1) / g
    psum_scatter       k (g - 1) / g
    all_to_all         k (g - 1) / g
    all_gather         k (g - 1)

An array counts with its bytes in JAX, where a number of fewer than 8 bits, such as an int4, takes a whole byte; a
compiler may pack several into one.

Notation: n devices, g devices in a group, k bytes.
"""

import itertools
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import AbstractMesh, AxisType, PartitionSpec

from jfed._base import _validate
from jfed.analysis import _hlo, _jaxpr, _rounds, _stablehlo
from jfed.analysis._jaxpr import Sent
from jfed.core import Tree


class Step(NamedTuple):
    """One or more consecutive rounds with the same messages."""

    pairs: np.ndarray  # [m, 2] int, source and destination of each message
    bytes: np.ndarray  # [m] int64, size of each message
    times: int  # number of rounds


class Counted(NamedTuple):
    """Bytes, rounds and messages of a program on n devices."""

    sent: np.ndarray  # [n] int64, bytes that each device sends to others
    received: np.ndarray  # [n] int64, bytes that each device receives from others
    rounds: int | None  # length of the longest chain of messages that depend on each other; None unless traced
    steps: tuple[Step, ...] | None  # messages by round, without those of XLA's own collectives; None unless traced
    opaque: int  # bytes sent by all devices in XLA's own collectives, which have no entry in `steps`
    permutes: int  # collective permutes executed; one in a loop counts once per iteration
    asynchronous: int | None  # permutes with separate start and done operations; None before compilation


def total(counted: Counted) -> int:
    """Returns the bytes sent by all devices together."""
    return int(counted.sent.sum())


def over(f: Callable, n: int, x: Tree) -> tuple[Callable, Tree]:
    """Wraps `f(x, "devices")` in a `shard_map` over n devices that need not exist.

    Args:
      f: `(x, axis_name) -> tree`, the function that each device runs.
      n: the number of devices.
      x: the operand of one device, a tree of arrays or of `jax.ShapeDtypeStruct`.

    Returns:
      `(program, shapes)`, where `shapes` describes the operands of all devices. Pass both to `traced`, `lowered`,
      `lint.check` or a compiler.
    """
    _validate.at_least_one("over", "n", n, "give the number of devices, such as 8")
    devices = AbstractMesh((int(n),), ("devices",), axis_types=(AxisType.Auto,))
    spec = PartitionSpec("devices")

    def local(rows: Tree) -> Tree:
        return jax.tree.map(lambda y: y[None], f(jax.tree.map(lambda y: y[0], rows), "devices"))

    program = jax.shard_map(local, mesh=devices, in_specs=spec, out_specs=spec, check_vma=False)
    return program, jax.tree.map(lambda y: jax.ShapeDtypeStruct((n, *jnp.shape(y)), jnp.result_type(y)), x)


def all_reduce(f: Callable, n: int, x: Tree) -> Counted:
    """Counts the bytes and rounds of an all-reduce, or of any function `f(x, axis_name)`, on n devices.

    Args:
      f: `(x, axis_name) -> tree`, the function that each device runs.
      n: the number of devices, which need not exist.
      x: the operand of one device, a tree of arrays or of `jax.ShapeDtypeStruct`.

    Returns:
      A `Counted` with the bytes, communication rounds and messages.

    >>> from jfed.collectives import ring_all_reduce
    >>> counted = all_reduce(ring_all_reduce, 4, jax.ShapeDtypeStruct((100,), jnp.float32))
    >>> print(counted.sent, counted.rounds)
    [600 600 600 600] 6
    """
    return traced(*over(f, n, x))


def traced(f: Callable, *args: Any, trips: int | None = None) -> Counted:
    """Counts bytes, rounds and messages from a program's jaxpr, through loops, calls and branches.

    Rounds follow from data dependence: a message is sent in the round after the last message that its data depends
    on, so independent messages share a round. Constants of a loop or call are ready when its earliest input is. A
    collective of XLA's own takes one round.

    All meshes must have equally many devices and all their axes must be mapped, and the branches of a `cond` must send
    the same. The jaxpr does not show collectives that the compiler adds for arrays sharded without `shard_map`;
    `compiled` counts them.

    Args:
      f: a function that calls `jax.shard_map` over a mesh or an `AbstractMesh`.
      *args: its arguments, as arrays or `jax.ShapeDtypeStruct`.
      trips: the number of iterations of each `while` loop that sends and does not count up to a constant.

    Returns:
      A `Counted` with the bytes, communication rounds and messages.

    >>> from jfed import mesh
    >>> @mesh.shard_map(mesh=mesh.make((1,)), in_specs=PartitionSpec("clients"), out_specs=PartitionSpec("clients"))
    ... def alone(x):
    ...     return jax.lax.psum(x, "clients")
    >>> traced(alone, jnp.ones(3)).sent
    array([0])
    """
    if trips is not None:
        _validate.at_least_one(
            "traced",
            "trips",
            trips,
            "give the number of iterations of while loops that communicate, or leave it out if there are none",
        )
    return _of_events(*_rounds.follow(_jaxpr.trace("traced", f, args), trips))


def _with_busiest_branches(jaxpr: Any) -> Counted:
    """`traced` for a program whose branches may send differently, as those for the pairs of `gossip_diloco` do."""
    return _of_events(*_rounds.follow(jaxpr, None, takes_busiest=True))


def _of_events(n: int, sends: list[Sent], events: list[tuple[int, int]]) -> Counted:
    by_round: dict[int, list[int]] = {}
    for when, place in events:
        by_round.setdefault(when, []).append(place)
    times = np.bincount([place for _, place in events], minlength=len(sends))
    counted = _added(n, zip(sends, times.tolist(), strict=True))
    return counted._replace(rounds=max(by_round, default=0), steps=_steps(sends, by_round))


def lowered(f: Callable, *args: Any, platform: str = "tpu", trips: int | None = None) -> Counted:
    """Counts the bytes of a program for devices that need not exist, and checks that JAX can lower it for them.

    Unlike `traced`, it does not count rounds or messages whose result is unused, and it takes a `shard_map` that maps
    only some axes of its mesh. Arrays count as whole along the others; `compiled` shows if the compiler splits them.

    Args:
      f: calls `jax.shard_map` over a mesh or an `AbstractMesh`.
      *args: arrays or `jax.ShapeDtypeStruct`s.
      platform: "tpu", "cuda" or "cpu".
      trips: the number of iterations of each `while` loop that sends and does not count up to a constant.

    Returns:
      The bytes and permutes, without rounds and steps.

    >>> from jfed.collectives import ring_all_reduce
    >>> print(lowered(*over(ring_all_reduce, 4, jax.ShapeDtypeStruct((100,), jnp.float32))).sent)
    [600 600 600 600]
    """
    n = _rounds.devices_of("lowered", _jaxpr.trace("lowered", f, args))
    module = jax.jit(f).trace(*args).lower(lowering_platforms=(platform,)).compiler_ir()
    try:
        return _added(n, _stablehlo.sends(n, module))
    except ValueError:  # the jaxpr shows more loops and groups of devices, and an error there names the user's line
        return traced(f, *args, trips=trips)._replace(rounds=None, steps=None)


def compiled(text: str, *, trips: int | None = None) -> Counted:
    """Counts bytes and asynchronous permutes from optimised HLO, the output of the CPU, GPU or TPU compiler.

    Rounds are not counted, since the compiler schedules messages.
    Numbers count with the width that the compiler gives them; XLA:CPU widens bfloat16.

    `text` is `jax.jit(f).lower(x).compile().as_text()`. `trips` is the number of iterations of each loop that sends and
    whose text does not contain that number.

    >>> from jfed import mesh
    >>> one = mesh.shard_map(mesh=mesh.make((1,)), in_specs=PartitionSpec("clients"), out_specs=PartitionSpec())
    >>> program = jax.jit(one(lambda x: jax.lax.psum(x, "clients")))
    >>> compiled(program.lower(jnp.ones(3)).compile().as_text()).sent
    array([0])
    """
    if trips is not None:
        _validate.at_least_one(
            "compiled",
            "trips",
            trips,
            "give the number of iterations of loops that communicate, or leave it out if the HLO text states them",
        )
    n, sends = _hlo.sends(text, trips)
    asynchronous = sum(times for send, times in sends if send.pairs is not None and not send.waits)
    return _added(n, sends)._replace(asynchronous=asynchronous)


def _added(n: int, sends: Iterable[tuple[Sent, int]]) -> Counted:
    """Adds up the bytes of operations, each executed the given number of times."""
    sent, received, opaque, permutes = np.zeros(n, np.int64), np.zeros(n, np.int64), 0, 0
    for send, times in sends:
        sent += send.sent * times
        received += send.received * times
        permutes += times * (send.pairs is not None)
        opaque += times * int(send.sent.sum()) * (send.pairs is None)
    return Counted(sent, received, None, None, opaque, permutes, None)


def _steps(sends: list[Sent], by_round: dict[int, list[int]]) -> tuple[Step, ...]:
    """Groups consecutive rounds with equal messages; XLA's own collectives are left out."""
    steps = []
    for _, equal in itertools.groupby(sorted(by_round), key=lambda when: sorted(by_round[when])):
        rounds = list(equal)
        messages: list = [sends[place] for place in by_round[rounds[0]] if sends[place].pairs is not None]
        if messages:
            pairs = np.concatenate([message.pairs for message in messages])
            sizes = np.repeat([message.size for message in messages], [len(message.pairs) for message in messages])
            steps.append(Step(pairs, sizes.astype(np.int64), len(rounds)))
    return tuple(steps)
