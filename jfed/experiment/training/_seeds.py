"""Lets the seeds of a small federated run train side by side: each on an accelerator of its own, or in one program.

With several devices, small means a state below 64 MB, and on average fewer than 5e8 multiplications in a matrix product
or convolution for the whole cohort; this limit is an estimate. A job with one of several seeds then takes one device,
by the seed's number. On one device, up to eight seeds share a `vmap` if that has a clearly shorter modelled time.
Grids, and methods whose round is Python, train their seeds one after another.
"""

import collections
import contextlib
import contextvars
import functools
import statistics
import threading
from collections.abc import Callable, Generator, Sequence
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh

from jfed import clients, messages, tree
from jfed._distributed import _processes, _sigterm
from jfed._host import _machine
from jfed._jax import bodies
from jfed._programs._inventory import multiplications
from jfed._training import _choices
from jfed.clients import _accelerators
from jfed.clients._choice import wave_for_runs
from jfed.core import ClientMap, ClientWork, Cohort, Tree
from jfed.experiment import _by_name
from jfed.experiment.cell import Cell
from jfed.experiment.folder._identity import CALLS_HOST, IN_PYTHON
from jfed.experiment.training._beginning import is_large
from jfed.experiment.training._checks import Traced, is_spread
from jfed.report._cells import last_round, seed_folder
from jfed.run.client_state import parsed
from jfed.run.rounds import sampled_round

_SMALL = 5e8  # multiplications of a product for all clients, which take a T4 about 0.1 ms at its peak


def own_devices(cell: Cell, traced: Traced, seeds: int, client_state: str) -> list[Mesh]:
    """A mesh for each device, if each of a comparison's seeds should have its own; else none.

    It does not depend on the seeds that are left, so that a resumed run has the same program.
    """
    has_choice = _machine.on_accelerator() and _processes.count() == 1 and seeds > 1 and is_spread(cell)
    if not has_choice or _needs_more(traced, client_state) or not _is_small(cell):
        return []
    messages.note(
        f"{cell.title} is too small to fill a device, so each seed takes one device and the seeds train in parallel"
    )
    return [Mesh([device], ("clients",)) for device in _processes.devices()]


class Batch(NamedTuple):
    """The seeds in one program."""

    seeds: int
    width: int  # of the waves of each

    def client_map(self) -> ClientMap:
        """Of each seed."""
        return _accelerators.for_runs(clients.waves(self.width), self.seeds)


def in_one_program(cell: Cell, traced: Traced, seeds: int, client_state: str) -> Batch | None:
    """How a comparison's seeds share a `vmap` on the only accelerator, if they should."""
    is_free = "client_map" in _by_name.takes(cell.method) and not {"client_map", "topology"} & cell.values.keys()
    has_choice = _machine.on_accelerator() and _processes.device_count() == 1 and seeds > 1 and is_free
    if not has_choice or _needs_more(traced, client_state) or traced.program.endswith(IN_PYTHON) or cell.differs_by_run:
        return None
    runs, widths = -(-seeds // -(-seeds // _choices.MOST_SEEDS)), []

    def noting(work: ClientWork, shared: Tree, cohort: Cohort) -> tuple[Tree, Tree]:
        widths.append(wave_for_runs(work, shared, cohort, runs))
        return clients.waves(1)(work, shared, cohort)

    parts, population = cell.with_values({"client_map": noting}).made(), cell.clients.of_seed(0)[0]
    state = jax.eval_shape(lambda: parts.algorithm.init(cell.model.init(jax.random.key(0))))
    has_room = 2 * runs * tree.nbytes(population) < _machine.device_memory() / 4  # the program stacks them
    if parts.stream is not None or is_large(state) or not has_room:
        return None
    of_seed = jax.eval_shape(lambda *given: given, state, population, jax.random.key(0), jnp.int32(0))
    of_all = jax.tree.map(lambda x: jax.ShapeDtypeStruct((runs, *x.shape), x.dtype), of_seed)
    try:
        program = jax.make_jaxpr(jax.vmap(functools.partial(sampled_round, *parts[:2])))(*of_all)
    except Exception:  # an operation without a rule for `vmap`; the round itself has passed its checks
        return None
    if program.effects:  # in a `vmap`, a branch that is not taken would print too
        return None
    return Batch(runs, min(filter(None, widths))) if widths and all(widths) else None


def by_program(folder: Path, seeds: Sequence[int], all_seeds: int) -> dict[int, list[int]]:
    """Groups seeds by the number that decides their program: `all_seeds`, or the one with which they have begun."""
    if not _machine.on_accelerator() or _processes.count() > 1:
        return {all_seeds: list(seeds)}
    unnoted = 1 if _processes.device_count() == 1 else all_seeds  # version 0.7 had no program of several seeds
    groups: dict[int, list[int]] = {}
    for seed in seeds:
        own = seed_folder(folder, seed)
        has_begun = (own / "metrics.jsonl").exists() and last_round(own) > 0
        if not has_begun:
            number = all_seeds
        elif _choices.has_own_device(own):
            number = max(all_seeds, 2)  # `own_devices` gives a single seed none
        else:
            number = _choices.seeds_of_folder(own) or unnoted
        groups.setdefault(number, []).append(seed)
    return groups


def on_free_devices(runs: list[Callable[[Mesh], Generator]], devices: Sequence[Mesh]) -> None:
    """Starts each run on the next device that is free, and advances them in turns."""
    waiting = collections.deque(runs)

    def of_device(device: Mesh) -> Generator:
        while waiting:
            yield from waiting.popleft()(device)

    in_turns(list(map(of_device, devices)))


def in_turns(runs: Sequence[Generator]) -> None:
    """Advances each run by a row in its turn, until all have ended. At an error or SIGTERM, all are saved."""
    contexts, is_terminated = {run: contextvars.copy_context() for run in runs}, threading.Event()
    with contextlib.ExitStack() as stack:
        if len(runs) > 1:  # the handler of the first would end with it
            stack.enter_context(_sigterm.handled(is_terminated.set))
        for run, context in contexts.items():
            stack.callback(context.run, run.close)
        while contexts:
            for run, context in list(contexts.items()):
                if context.run(next, run, StopIteration) is StopIteration:
                    del contexts[run]
            if is_terminated.is_set():
                messages.note("SIGTERM received; saving the seeds that are still training, which --resume continues")
                raise _sigterm.Stopped


def _needs_more(traced: Traced, client_state: str) -> bool:
    """Whether a run needs the host or a mesh of its own."""
    place, _ = parsed("compare", client_state)
    return place not in ("auto", "device") or traced.has_shards or traced.program.endswith(CALLS_HOST)


def _is_small(cell: Cell) -> bool:
    """Whether the mean product or convolution of a round is so short that starting it takes much of its time."""
    parts, (population, _) = cell.with_values({"client_map": clients.lanes(1)}).made(), cell.clients.of_seed(0)
    key, t = jax.random.key(0), jnp.int32(0)
    state = jax.eval_shape(lambda: parts.algorithm.init(cell.model.init(key)))
    program = jax.make_jaxpr(sampled_round, static_argnums=(0, 1))(*parts[:2], state, population, key, t)
    of_a_client = [count for count in map(multiplications, bodies.equations(program.jaxpr)) if count] or [0]
    cohort = jax.eval_shape(parts.sampler, population, key, t).ids.size
    return not is_large(state) and cohort * statistics.mean(of_a_client) < _SMALL
