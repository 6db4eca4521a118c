"""Pipeline schedules as tables of ticks and devices: made from orders of ops, checked, and their cost predicted.

Notation: p devices, m microbatches, v chunks of the model on a device, T ticks; F, B, W seconds of a stage's forward
pass and of its gradients of input and weights.
"""

import itertools
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np

from jfed._base import _validate

IDLE, FORWARD, BACKWARD, INPUT_GRADIENT, WEIGHT_GRADIENT = range(5)
"""An operation of a pipeline schedule, as its tables number them."""

NAMES = ("idle", "forward", "backward", "input gradient", "weight gradient")
"""The operations by name, in the order of their numbers."""

# The results of each op: BACKWARD computes both gradients.
DOES = {
    FORWARD: (FORWARD,),
    BACKWARD: (INPUT_GRADIENT, WEIGHT_GRADIENT),
    INPUT_GRADIENT: (INPUT_GRADIENT,),
    WEIGHT_GRADIENT: (WEIGHT_GRADIENT,),
}


class Schedule(NamedTuple):
    """The ops of p devices in T ticks; chunk c on device r is stage c p + r of the model's v p.

    Attributes:
      op: [T, p] int32, IDLE .. WEIGHT_GRADIENT.
      chunk: [T, p] int32, which of the device's v chunks; 0 where idle.
      microbatch: [T, p] int32; 0 where idle.
      chunks: v, chunks on each device.
      microbatches: m, their number.
    """

    op: np.ndarray
    chunk: np.ndarray
    microbatch: np.ndarray
    chunks: int
    microbatches: int


def from_orders(orders: Iterable[Iterable[tuple]], *, chunks: int, microbatches: int) -> Schedule:
    """Makes a schedule from the order of each device's ops, each in the earliest possible tick.

    `orders` are p lists of (op, chunk, microbatch). An error names devices that would wait for each other for ever.

    >>> order = [(FORWARD, 0, 0), (BACKWARD, 0, 0)]
    >>> print(from_orders([order, order, order], chunks=1, microbatches=1).op.T)
    [[1 0 0 0 0 2]
     [0 1 0 0 2 0]
     [0 0 1 2 0 0]]
    """
    _validate.at_least_one("from_orders", "chunks", chunks, "use 1 for one pipeline stage per device")
    _validate.at_least_one("from_orders", "microbatches", microbatches, "a good start is 4 microbatches per device")
    listed = [[tuple(entry) for entry in order] for order in orders]
    for r, order in enumerate(listed):
        for k, entry in enumerate(order):
            whole = len(entry) == 3 and all(isinstance(number, int | np.integer) for number in entry)
            if not (whole and entry[0] in DOES and 0 <= entry[1] < chunks and 0 <= entry[2] < microbatches):
                raise ValueError(
                    f"from_orders(orders[{r}][{k}]={entry}): each entry must be (op, chunk, microbatch) with op 1 to "
                    f"4, chunk below {chunks} and microbatch below {microbatches}. For op, use FORWARD, BACKWARD, "
                    "INPUT_GRADIENT or WEIGHT_GRADIENT of parallel.schedules."
                )
    starts, _ = _timed(listed, chunks, [1] * len(NAMES), 0)
    ticks = 1 + max((start for of_device in starts for start in of_device), default=-1)
    tables = np.zeros((3, ticks, len(listed)), np.int32)
    for r, order in enumerate(listed):
        for start, entry in zip(starts[r], order, strict=True):
            tables[:, start, r] = entry
    return from_table(*tables, chunks=chunks, microbatches=microbatches)


def to_orders(schedule: Schedule) -> list[list[tuple[int, int, int]]]:
    """The ops of each device in order, as (op, chunk, microbatch).

    >>> from jfed.parallel.schedules import gpipe
    >>> to_orders(gpipe(1, 1))
    [[(1, 0, 0), (3, 0, 0), (4, 0, 0)]]
    """
    rows = np.stack(schedule[:3], axis=-1)  # [T, p, 3]
    return [[tuple(entry) for entry in rows[rows[:, r, 0] != IDLE, r].tolist()] for r in range(rows.shape[1])]


def from_table(op: Sequence, chunk: Sequence, microbatch: Sequence, *, chunks: int, microbatches: int) -> Schedule:
    """Makes a schedule from tables of whole numbers [T, p] as in `Schedule`, and checks it.

    Chunks and microbatches are ignored where op is IDLE.

    >>> one = from_table([[FORWARD], [BACKWARD]], [[0], [0]], [[0], [0]], chunks=1, microbatches=1)
    """
    tables = dict(zip(Schedule._fields, map(np.asarray, (op, chunk, microbatch)), strict=False))
    for name, table in tables.items():
        if not np.issubdtype(table.dtype, np.integer):
            raise ValueError(
                f"from_table({name}: {table.dtype}): this table must contain integers. Give an integer array of shape "
                "[ticks, devices]."
            )
    if len({table.shape for table in tables.values()}) == 1:
        tables = {name: np.where(tables["op"] == IDLE, 0, table) for name, table in tables.items()}
    schedule = Schedule._make([*(table.astype(np.int32) for table in tables.values()), chunks, microbatches])
    check(schedule)
    return schedule


def check(schedule: Schedule) -> None:
    """Checks that a table is a valid schedule.

    Each stage must run each microbatch forward once, and backward once, by BACKWARD or by INPUT_GRADIENT and a later
    WEIGHT_GRADIENT. Each op must come in a later tick than the ops it depends on: the forward pass of the stage before,
    the gradient of the stage after, the stage's own forward pass. The error names tick, device and op of the first
    fault.

    >>> from jfed.parallel.schedules import gpipe
    >>> check(gpipe(2, 2)._replace(microbatches=3))
    Traceback (most recent call last):
    ...
    ValueError: schedule(microbatch=2): device 0 never does forward of chunk 0, microbatch 2, so the schedule is ...
    """
    _check_table(schedule)
    p, stages = schedule.op.shape[1], schedule.chunks * schedule.op.shape[1]
    cells = np.argwhere(schedule.op).tolist()
    ops = [tuple(int(table[t, r]) for table in schedule[:3]) for t, r in cells]
    at: dict[tuple[int, int, int], int] = {}  # the tick of each result
    for (t, r), (op, chunk, i) in zip(cells, ops, strict=True):
        for result in DOES[op]:
            before = at.setdefault((result, chunk * p + r, i), t)
            if before != t:
                raise ValueError(
                    f"{_at(schedule, t, r)}: this operation is already done at tick {before}. Remove one of the two "
                    "entries from the schedule."
                )
    results = DOES[FORWARD] + DOES[BACKWARD]
    for result, stage, i in itertools.product(results, range(stages), range(schedule.microbatches)):
        if (result, stage, i) not in at:
            what = f"{NAMES[result]} of chunk {stage // p}, microbatch {i}"
            raise ValueError(
                f"schedule(microbatch={i}): device {stage % p} never does {what}, so the schedule is incomplete. Add "
                "that operation to the schedule."
            )
    for (t, r), (op, chunk, i) in zip(cells, ops, strict=True):
        for need in _needs(op, chunk * p + r, i, stages):
            if at[need] >= t:
                chunk, device = divmod(need[1], p)
                raise ValueError(
                    f"{_at(schedule, t, r)}: this operation needs {NAMES[need[0]]} of chunk {chunk} on device {device} "
                    f"to be finished, but that runs only at tick {at[need]}. Move this operation to a tick after "
                    f"{at[need]}."
                )


def _check_table(schedule: Schedule) -> None:
    """Checks types, shapes and ranges of a table."""
    _validate.at_least_one("schedule", "chunks", schedule.chunks, "use 1 for one pipeline stage per device")
    _validate.at_least_one(
        "schedule", "microbatches", schedule.microbatches, "a good start is 4 microbatches per device"
    )
    limits = (len(NAMES), schedule.chunks, schedule.microbatches)
    for name, table, limit in zip(Schedule._fields, schedule, limits, strict=False):
        what = f"{table.dtype} {list(table.shape)}" if isinstance(table, np.ndarray) else type(table).__name__
        if not isinstance(table, np.ndarray) or table.dtype != np.int32 or table.ndim != 2 or not table.size:
            raise ValueError(
                f"schedule({name}: {what}): {name} must be a numpy array of int32 with shape [ticks, devices], and not "
                "be empty. Make the schedule with schedules.from_table, which converts lists and other integer types."
            )
        if table.shape != schedule.op.shape:
            raise ValueError(
                f"schedule({name}: {what}): this table differs in shape from the table op, which has shape "
                f"{list(schedule.op.shape)}. Give op, chunk and microbatch equal shapes."
            )
        wrong = np.argwhere((table < 0) | (table >= limit))
        if not wrong.size and name != "op":
            wrong, limit = np.argwhere((schedule.op == IDLE) & (table != 0)), 1
        if wrong.size:
            t, r = wrong[0]
            where = f"schedule({name}[{t}, {r}]={table[t, r]})"
            allowed = "0" if limit == 1 else f"a number from 0 to {limit - 1}"
            raise ValueError(
                f"{where}: the entry for tick {t} of device {r} ({_named(schedule, t, r)}) is out of range. Set {name} "
                f"there to {allowed}."
            )


def _at(schedule: Schedule, tick: int, device: int) -> str:
    return f"schedule(tick={tick}, device={device}, {_named(schedule, tick, device)})"


def _named(schedule: Schedule, tick: int, device: int) -> str:
    op, chunk, microbatch = (int(table[tick, device]) for table in schedule[:3])
    if not 0 < op < len(NAMES):
        return NAMES[IDLE] if op == IDLE else f"op {op}"
    return f"{NAMES[op]} of chunk {chunk}, microbatch {microbatch}"


class Prediction(NamedTuple):
    """Predicted cost of a schedule."""

    seconds: float  # if an op starts as soon as its device is free and its inputs have arrived
    bubble: float  # share of p * seconds in which devices are idle
    lockstep: float  # seconds if a tick lasts as long as its slowest op
    lockstep_bubble: float  # its bubble then
    activations: np.ndarray  # [p] int32, most inputs of (chunk, microbatch) kept at once, until the weights' gradient
    waiting: np.ndarray  # [p] int32, most that have the input's gradient and not yet the weights', at once


def predict(
    schedule: Schedule,
    *,
    forward: float = 1.0,
    input_gradient: float = 1.0,
    weight_gradient: float = 1.0,
    recompute: float = 0.0,
    message: float = 0.0,
    slowness: Sequence[float] | None = None,
) -> Prediction:
    """Predicts time, bubble and memory of a schedule.

    Args:
      schedule: the schedule, which is checked first.
      forward: F, seconds of a stage's forward pass over a microbatch; a stage is one of a device's v chunks.
      input_gradient: B, seconds.
      weight_gradient: W, seconds.
      recompute: seconds by which BACKWARD, B + W, and INPUT_GRADIENT last longer, 0 if activations are kept.
      message: seconds of a message between devices, in which both may compute; in lockstep all wait for it in each
        tick.
      slowness: [p] how many times as long each device takes for an op; by default 1. For simulated devices it is
        `fleet.seconds`; then F, B and W are m / (3 p v) each, for microbatches of m examples.

    >>> from jfed.parallel.schedules import fused, one_f_one_b
    >>> cost = predict(fused(one_f_one_b(4, 8)))
    >>> cost.seconds, round(cost.bubble, 3), cost.lockstep, cost.waiting.tolist()
    (33.0, 0.273, 40.0, [0, 0, 0, 0])
    """
    passes = {"forward": forward, "input_gradient": input_gradient, "weight_gradient": weight_gradient}
    for name, value in passes.items():
        _validate.positive("predict", name, value, "give a duration in seconds")
    for name, value in {"recompute": recompute, "message": message}.items():
        _validate.at_least_zero("predict", name, value, "give a duration in seconds")
    check(schedule)
    op, p = schedule.op, schedule.op.shape[1]
    slow = np.ones(p) if slowness is None else np.asarray(slowness, float)
    if slow.shape != (p,) or not np.all(np.isfinite(slow) & (slow > 0)):
        raise ValueError(
            f"predict(slowness={_validate.shown(slowness, str)}): it needs one finite factor above 0 for each device "
            f"of the schedule. Give a list of {p} such numbers."
        )
    backward = input_gradient + weight_gradient
    lasts = np.array([0.0, forward, backward + recompute, input_gradient + recompute, weight_gradient])
    _, ends = _timed(to_orders(schedule), schedule.chunks, lasts.tolist(), float(message), slow.tolist())
    seconds, work = float(max(ends.values())), float((lasts[op] * slow).sum())
    lockstep = float((lasts[op] * slow).max(axis=1).sum() + (p > 1) * len(op) * message)
    done = (op == BACKWARD) | (op == WEIGHT_GRADIENT)
    return Prediction(
        seconds=seconds,
        bubble=1 - work / (p * seconds),
        lockstep=lockstep,
        lockstep_bubble=1 - work / (p * lockstep),
        activations=_peak(op == FORWARD, done),
        waiting=_peak(op == INPUT_GRADIENT, op == WEIGHT_GRADIENT),
    )


def _peak(begins: np.ndarray, ends: np.ndarray) -> np.ndarray:
    return (begins.astype(np.int32) - ends).cumsum(axis=0).max(axis=0).astype(np.int32)


def _timed(
    orders: list[list[tuple]], chunks: int, lasts: Sequence, message: float, slowness: Sequence[float] | None = None
) -> tuple[list[list], dict]:
    """Start times of each device's ops, and end times of their results, if each op starts as early as possible."""
    p = len(orders)
    slowness = [1] * p if slowness is None else slowness
    starts: list[list] = [[] for _ in orders]
    free, moved = [0] * p, True  # whole numbers stay whole
    ends: dict[tuple, Any] = {}
    while moved:
        moved = False
        for r, order in enumerate(orders):
            while len(starts[r]) < len(order):
                op, c, i = order[len(starts[r])]
                stage = c * p + r
                before = _needs(op, stage, i, chunks * p)
                if any(need not in ends for need in before):
                    break
                came = [ends[need] + (message if need[1] % p != r else 0) for need in before]
                starts[r].append(max([free[r], *came]))
                free[r] = starts[r][-1] + lasts[op] * slowness[r]
                ends |= {(done, stage, i): free[r] for done in DOES[op]}
                moved = True
    for r, order in enumerate(orders):
        if len(starts[r]) < len(order):
            op, c, i = order[len(starts[r])]
            done, stage, _ = next(need for need in _needs(op, c * p + r, i, chunks * p) if need not in ends)
            there = any(done in DOES[other] and (d, j) == (stage // p, i) for other, d, j in orders[stage % p])
            raise ValueError(
                f"from_orders(orders[{r}]): device {r} waits for ever to do {NAMES[op]} of chunk {c}, microbatch {i}, "
                f"because it needs {NAMES[done]} of chunk {stage // p} on device {stage % p} first. "
                f"{'Move the needed operation earlier in' if there else 'Add the needed operation to'} "
                f"orders[{stage % p}]."
            )
    return starts, ends


def _needs(op: int, stage: int, microbatch: int, stages: int) -> list[tuple[int, int, int]]:
    """Results that an op needs."""
    if op == FORWARD:
        return [(FORWARD, stage - 1, microbatch)] if stage else []
    if op == WEIGHT_GRADIENT:
        return [(INPUT_GRADIENT, stage, microbatch)]
    after = [(INPUT_GRADIENT, stage + 1, microbatch)] if stage + 1 < stages else []
    return [(FORWARD, stage, microbatch), *after]
