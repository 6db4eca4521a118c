"""Identifies the runs of a cell by what the user gave.

    config                  the values, with a checksum of the data and the public call of each of jfed's objects
    source, read            the user's functions and the constants that they read
    revisions               of those functions of jfed whose results have changed
    clients, state          checksums of the examples that a user's function makes, and of the shapes of the state

Nothing in these depends on the machine, or on how jfed computes a result. The checksum of the traced program does, so
it only counts where `traced_with` is the same, and only for code that jfed cannot describe by name.

Source is compared without comments and layout, and code in installed packages is not followed. `remat` and the switches
for speed refuse no folder. The traced program shows what the source does not, such as a file that a method reads, and
it excuses an edit that computes the same. For a list of floats in `tune` or `grid`, only the program of the first value
is compared.
"""

import functools
import os
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Set
from importlib import metadata
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jfed._distributed import _processes
from jfed._host import _machine, _xla_cpu
from jfed._storage import _formats
from jfed._user_code import _variables
from jfed.experiment import _described, _own_objects, _spelling
from jfed.experiment._by_name import Values
from jfed.experiment._described import described
from jfed.experiment._workloads.blueprints import Blueprint
from jfed.experiment._workloads.data import pretrained
from jfed.experiment.cell import STRUCTURE, Cell
from jfed.experiment.folder import _logs, _revisions, _untraced, _user_code
from jfed.experiment.options import names
from jfed.models.pytorch import origin_of
from jfed.report import _config

NOT_TRACED = STRUCTURE - {"method", "model"}
"""The values that the program of a run does not show."""

CALLS_HOST = "+callback"
"""Ends the checksum of a program that calls Python functions, whose changes it cannot show."""

IN_PYTHON = f"+python{CALLS_HOST}"
"""Ends that of a method whose round is Python, which has `_untraced.checksum` in place of the round's program."""

_OF_DATA = ("train", "test", "validation", "partition", *names("scenario"))  # whose examples have checksums


class Fingerprint(NamedTuple):
    """What identifies the runs of a cell besides its config."""

    program: str  # "" if it is not known
    traced_with: str  # all that `program` depends on besides the cell: versions, machine, switches for speed
    clients: dict[str, str]  # a checksum of the examples of each seed, if a function of the user's makes them
    read: dict[str, Any]  # as `source`, for functions that are not traced, which may read what changes no result
    state: str = ""  # a checksum of the shapes and dtypes of its state
    source: dict[str, Any] | None = None  # as in `_user_code.Reached`; None if it is not known
    revisions: dict[str, list[int]] = {}  # as in `_revisions.of`
    saved: str = ""  # `state` as its checkpoints hold it, which differs if a mesh packs it
    weights: str = ""  # a checksum of the pretrained model in a folder that the cell names
    model: str = ""  # as in `_model.program`, if code of the user's may decide it
    model_source: dict[str, Any] = {}  # as in `_model.source`

    @property
    def is_of_this_python(self) -> bool:
        """Whether it is known to come from this version of Python; folders up to 0.6 do not name theirs."""
        return sys.implementation.cache_tag in self.traced_with


class Description(NamedTuple):
    """What the folder of a cell says about the runs in it."""

    config: dict[str, Any]
    fingerprint: Fingerprint
    format: int = _formats.COMPARISON  # of this description
    same_test: bool = False  # as in `Clients`
    blueprint: Blueprint | None = None
    key: tuple[str, str] | None = None
    accepted: tuple[str, ...] = ()  # changes with which the user has continued the runs
    former_classes: bool | None = None  # whether `partition.classes` draws as in 0.7; None in the folders of up to 0.7

    @property
    def may_have_former_classes(self) -> bool:
        """Whether its clients may be those of the `partition.classes` of 0.7, which a user's function may call too."""
        if self.former_classes is not None:
            return self.former_classes
        partition = str(self.config.get("partition", "")).lower()
        is_function = " " in partition or _spelling.has_own(partition)  # a function's name comes with a checksum
        return "classes" in partition or is_function or bool(self.fingerprint.clients)


def values_of(cell: Cell) -> Values:
    """The values of a cell as the user would write them."""
    return cell.first().by_name() | {"model": cell.workload.blueprint.name or cell.workload.model}


def config(cell: Cell, metric: str, last: float) -> dict[str, Any]:
    """The values that have an effect on the runs of a cell, as JSON."""
    read = cell.reads - {"target", "pick", *cell.tune, *cell.grid} - (set() if cell.grid else {"grid"})
    read |= {"target"} if cell.stop else set()
    chosen = {name: x for name, x in values_of(cell).items() if name in cell.given or _described.is_plain(x)}
    entries = {name: described(value) for name, value in chosen.items() if name in read}
    if "secret" in cell.probes:  # which a kept model may imply
        entries["secret"] = True
    if cell.following is not None:
        entries["protocol"] = cell.following.protocol.name
    entries |= cell.workload.description()
    if cell.workload.origin is not None:
        origin = cell.workload.origin
        entries["start_from"] = f"a model with the checksum {origin.checksum}" + " in seed 0" * origin.is_by_seed
    if cell.patience is not None:
        entries["stopped_by"] = metric
    return _config.plain(entries | ({"tuned_by": [metric, last]} if cell.tune else {}), "config", nonfinite=str)


def values_in_source(cell: Cell) -> Values:
    """The values of a cell whose code the `source` of its fingerprint describes."""
    return {name: x for name, x in values_of(cell).items() if name in cell.reads - {*_OF_DATA, "summarise", "pick"}}


def code_of(cell: Cell, contents: Callable = _logs.noted) -> _user_code.Reached:
    """The code that the rounds and the evaluation of a cell reach; call it before tracing, which may run a counter.

    `contents` replaces each object by what is to be compared of it.
    """
    values = values_in_source(cell)
    of_workload = *_metrics_of_host(cell), cell.workload.model, cell.workload.loss
    return _user_code.reached([values, *_in_files(values), *of_workload], contents=contents)


def source_files(cell: Cell) -> set[str]:
    """The files of the user's functions that a cell reaches, also of those that make its clients or summarise it."""
    reached = _variables.reached([values_of(cell), cell.summarise, cell.pick, *_metrics_of_host(cell)])
    return {value.__code__.co_filename for value, _ in reached if _user_code.is_users_function(value)}


def _of_seed(cell: Cell, seed: int) -> Any:
    """The clients of a seed, and the kept model that it starts from, if any."""
    workload = cell.workload
    if workload.origin is None:
        return workload.clients.of_seed(seed)
    return workload.clients.of_seed(seed), workload.origin.params(seed)


def fingerprint(
    cell: Cell,
    code: _user_code.Reached,
    called: Set[str],
    program: str,
    state: str,
    seeds: Iterable[int],
    made: tuple = (),
) -> Fingerprint:
    """Collects the fingerprint of a cell.

    Args:
      cell: the cell.
      code: its `code_of` before it was traced.
      called: the public names of the factories that were called when it was traced.
      program: the checksum of its program.
      state: that of the shapes of its state.
      seeds: those whose clients to describe.
      made: what its factory has made, if some of that runs on the host.

    Returns:
      The fingerprint.
    """
    workload = cell.workload
    _logs.release_unused()
    # Tracing has run the imports inside functions, and what it has changed is a counter or a log, and no constant.
    after_tracing = code_of(cell, _logs.without_entries).source
    source = {name: x for name, x in after_tracing.items() if code.source.get(name, x) == x}
    seeds = seeds if workload.clients.are_by_function or (workload.origin and workload.origin.is_by_seed) else ()
    clients = {str(seed): _described.checksum(described(_of_seed(cell, seed))) for seed in seeds}
    untraced = (
        [x for x in values_of(cell).values() if callable(x)] if program.endswith(CALLS_HOST) else [cell.summarise]
    )
    read = _user_code.reached(untraced, with_lists=False, contents=_logs.without_entries).source
    read |= _untraced.variables([*untraced, *_metrics_of_host(cell), *made])
    read |= _untraced.files([values_in_source(cell), *_in_files(values_in_source(cell)), cell.summarise, *made])
    switches = [described(cell.values.get(name)) for name in names(for_speed=True)]
    traced_with = f"{_installation()}, {_machine_and_switches()}, {switches}"
    if converted := origin_of(workload.model):
        read["the checksum of the initial weights"] = converted.checksum
        traced_with += f", torch {metadata.version('torch')}"
    return Fingerprint(
        program=program,
        traced_with=traced_with,
        clients=clients,
        read=_config.plain(read, "read", nonfinite=str),
        state=state,
        source=_config.plain(source, "source", nonfinite=str),
        revisions=_revisions.of(cell, code.public | called),
        weights=pretrained.checksum(workload.blueprint.name),
    )


def is_all_by_name(cell: Cell) -> bool:
    """Whether the config of a cell says all about its program: it has only numbers, words and jfed's public calls."""
    values = values_of(cell)
    if (
        origin_of(cell.workload.model) is not None
    ):  # the modules of other libraries, and their losses, have no such call
        return False
    return all(_described.is_by_name(values[name]) for name in (cell.given & values.keys()) - NOT_TRACED - {*_OF_DATA})


def _metrics_of_host(cell: Cell) -> list[Callable]:
    return [metric.function for metric in cell.workload.scored.metrics.values()]


def _in_files(value: Any) -> Iterator[Callable]:
    """The functions that texts such as "mine.py:attack" name among some values."""
    if isinstance(value, str):
        yield from _own_objects.in_files(value)
    elif isinstance(value, dict | list):
        for one in value.values() if isinstance(value, dict) else value:
            yield from _in_files(one)


@functools.cache
def _installation() -> str:
    source = 0
    for path in sorted(Path(__file__).parents[2].rglob("*.py")):
        source = zlib.crc32(path.read_bytes(), source)
    versions = ", ".join(f"{name} {metadata.version(name)}" for name in ("jax", "optax", "flax"))
    return f"jfed {source:08x}, {versions}, {sys.implementation.cache_tag}"


def _machine_and_switches() -> str:
    """What decides how jfed traces a program: default client maps follow the cores and the memory of a device."""
    devices = f"{_processes.device_count()} {_machine.device().device_kind} of {_machine.device_memory():.3g} bytes"
    switches = f"kernels {os.environ.get('JFED_KERNELS') != '0'}, workarounds {_xla_cpu.APPLIED}"
    precision = f"precision {jax.config.jax_default_matmul_precision}"
    return f"{devices}, {_machine.usable_cores()} cores, {switches}, {precision}"
