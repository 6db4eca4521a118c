"""Finds between which local steps each message of a round travels, and the bandwidth that this needs.

A message can leave once the steps that it depends on are done, and must have arrived before the first step that depends
on it. The steps in between may run while it is in flight. Both follow from the data dependence of the traced program.

Notation: H local steps a round.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn

from jfed._jax import bodies
from jfed._jax.programs import evaluate
from jfed.analysis import _jaxpr, _rounds

LOCAL_STEPS = "local_steps"
"""The `jax.named_scope` of the scans whose iterations are local steps; a program without one is a single step."""


class Transfer(NamedTuple):
    """Messages that travel between the same steps of a round."""

    bytes: int  # sent by a device, the most of any
    sent_after: int  # local steps
    needed_after: int  # local steps; the same if training waits for it at once, and H if the round's result needs it


def transfers(f: Callable, *args: Any) -> list[Transfer]:
    """Lists the transfers of a round such as that of `parallel.diloco`, in order; bytes are those of `count.traced`.

    `f` calls `jax.shard_map` over a mesh, whose devices need not exist; `args` are arrays or their shapes.
    """
    program = _jaxpr.trace("transfers", f, args)
    devices = bodies.find(program, bodies.ShardMap)[0].mesh.size
    events: list[tuple[JaxprEqn, Any, frozenset[int]]] = []  # steps or messages, their bytes, the events before them

    def followed(jaxpr: Jaxpr, given: Sequence[frozenset[int]], mapped: tuple) -> list[frozenset[int]]:
        def rule(eqn: JaxprEqn, operands: list[frozenset[int]]) -> list[frozenset[int]]:
            if (body := _jaxpr.called(eqn)) is not None:
                return followed(body, operands, _rounds.mapped_in(eqn, mapped))
            before, sent = frozenset().union(*operands), _rounds.sent_by(eqn, mapped, devices)
            if _steps(eqn) or sent.any():
                events.append((eqn, sent, before))
                before |= {len(events) - 1}
            return [before] * len(eqn.outvars)

        return evaluate(jaxpr, [frozenset()] * len(jaxpr.constvars) + list(given), rule, lambda _: frozenset())

    followed(program, [frozenset()] * len(program.invars), (None, ()))
    lengths = [_steps(eqn) for eqn, _, _ in events]
    windows: dict[tuple[int, int], Any] = {}
    for i, (_, sent, before) in enumerate(events):
        if lengths[i] and sent.any():
            raise ValueError(
                "transfers(f): the local steps of f communicate too, but this function only lists transfers between "
                "local steps. Use count.traced to count all communication of f."
            )
        if sent.any():
            later = sum(length for length, event in zip(lengths, events, strict=True) if i in event[2])
            window = (sum(lengths[j] for j in before), sum(lengths) - later) if any(lengths) else (1, 1)
            windows[window] = windows.get(window, 0) + sent
    return [Transfer(int(sent.max()), *window) for window, sent in sorted(windows.items())]


def peak(found: Sequence[Transfer]) -> float:
    """The peak bandwidth, in bytes in the time of one local step, at which each transfer arrives when it is needed.

    A transfer for which training waits is given one step's time.

    >>> peak([Transfer(600, 3, 5), Transfer(100, 10, 10)])
    300.0
    """
    rates = np.zeros(max((one.needed_after for one in found), default=0) + 1)
    for size, first, last in found:
        rates[first : max(last, first + 1)] += size / max(last - first, 1)
    return float(rates.max())


def _steps(eqn: JaxprEqn) -> int:
    loop = bodies.of(eqn)
    return loop.length if isinstance(loop, bodies.Scan) and LOCAL_STEPS in str(eqn.source_info.name_stack) else 0
