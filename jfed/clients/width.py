"""Shows what each number of lanes costs.

Notation: C clients in the cohort, L lanes.
"""

import time
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import _cpu
from jfed._base import _validate
from jfed._gpu import compiler
from jfed._host import _display, _machine
from jfed.clients._choice import WIDTHS, suitable
from jfed.clients._modelled_time import ends_in_lanes
from jfed.clients.lanes import lanes, over_lanes
from jfed.core import ClientWork, Cohort, Shared, Tree

__all__ = ["WIDTHS", "Explanation", "choose", "explain", "in_use", "over_lanes"]


def choose(work: ClientWork, shared: Tree, clients: Cohort) -> int:
    """The width that `lanes("auto")` takes for a cohort, of which only shapes matter."""
    return min(suitable(work, shared, clients, 1)[1], clients.ids.shape[0])


def in_use(steps: np.ndarray, width: int) -> float:
    """Useful lane-steps over executed ones when clients of `steps` [C] run on `width` lanes, longest first.

    >>> in_use(np.array([4, 2, 2]), 2)
    1.0
    """
    width = min(width, len(steps))
    return float(steps.sum() / max(max(ends_in_lanes(np.asarray(steps), width)) * width, 1))


@_display.as_printed
class Explanation(NamedTuple):
    """The table that `explain` measures; printing it shows its rows."""

    rows: list[dict[str, Any]]  # one a width: seconds, memory and use of the lanes
    auto: int  # the width that `lanes(width="auto")` takes

    def __str__(self) -> str:
        head = ["width", "round, ms", "a step, us", "lanes in use", "predicted, MB", "peak grew, MB"]
        cells = [
            [
                f"{row['width']}{' auto' if row['width'] == self.auto else ''}",
                f"{1e3 * row['seconds']:.1f}",
                f"{1e6 * row['seconds_per_step']:.1f}",
                f"{row['in_use']:.3f}",
                f"{row['predicted_bytes'] / 1e6:.1f}",
                f"{row['peak_growth_bytes'] / 1e6:.1f}",
            ]
            for row in self.rows
        ]
        across = [max(map(len, column)) for column in zip(head, *cells, strict=True)]
        return "\n".join(
            "  ".join(cell.rjust(n) for cell, n in zip(line, across, strict=True)) for line in [head, *cells]
        )


def explain(
    work: ClientWork,
    params: Tree,
    cohort: Cohort,
    *,
    widths: tuple[int, ...] = (1, 2, 4, 8, 16, 32, 64),
    repeats: int = 3,
) -> Explanation:
    """Measures time, memory and lane use of a cohort at several lane widths.

    A row holds `width`; `seconds` of all clients' work, the best of the repeats; `seconds_per_step`,
    that over local steps; `in_use`, the share of executed lane-steps that some client needed;
    `predicted_bytes`, temporaries and results of the compiled program; and `peak_growth_bytes`, by how
    much running it raised the highest memory seen: of the device if it reports memory, else of the process.

    It tries the automatic width and those of `widths` that are not above the number of clients. Each is timed `repeats`
    times, after one run that compiles. `cohort`, from a sampler or `core.make_cohort`, must not be traced.

    >>> from jfed import core, local
    >>> work = local.gradient(lambda w, x, key: (w - x) ** 2, chunk_size=1)
    >>> population = core.Population(jnp.arange(6.0), jnp.array([0, 1, 2]), jnp.array([1, 1, 4]))
    >>> cohort = core.make_cohort(population, jnp.arange(3), steps=work.steps)
    >>> print([row["in_use"] for row in explain(work, jnp.array(0.0), cohort, widths=(1,), repeats=1).rows])
    [1.0, 0.5]
    """
    _validate.at_least_one("explain", "repeats", repeats, "3 is usual")
    for width in widths:
        _validate.at_least_one("explain", "width", width, "give `widths` as powers of two, such as (1, 4, 16)")
    shared = Shared(params, cohort.examples, jax.random.key(0), jnp.zeros((), jnp.int32))
    clients = cohort._replace(examples=())
    steps = np.asarray(clients.steps)
    rows, auto = [], choose(work, shared, clients)
    for width in sorted({auto, *(w for w in widths if w <= len(steps))}):
        program = jax.jit(lambda shared, clients, w=width: _cpu.with_kernels(lanes(w))(work, shared, clients))
        compiled = program.lower(shared, clients).compile(compiler.options())
        before, seconds = _machine.peak_memory(), []
        for _ in range(repeats + 1):
            began = time.perf_counter()
            jax.block_until_ready(compiled(shared, clients))
            seconds.append(time.perf_counter() - began)
        needed = compiled.memory_analysis()
        rows.append(
            {
                "width": width,
                "seconds": min(seconds[1:]),
                "seconds_per_step": min(seconds[1:]) / max(int(steps.sum()), 1),
                "in_use": in_use(steps, width),
                "predicted_bytes": needed.temp_size_in_bytes + needed.output_size_in_bytes,
                "peak_growth_bytes": _machine.peak_memory() - before,
            }
        )
    return Explanation(rows, auto)
