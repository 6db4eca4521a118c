"""Shows where a round spends its time: in which layer of the model, or in which other part of the round."""

import collections
import dataclasses
import functools
import re
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import clients, models
from jfed._base import _marks
from jfed._host import _display
from jfed.core import ClientMap, ClientWork, Cohort, Tree
from jfed.experiment import _by_name
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.data import reading
from jfed.experiment._wrappers import chain
from jfed.experiment.cell import Cell, initial
from jfed.experiment.options import OPTIONS
from jfed.experiment.plan import _cells, _handed_on, _planning, _routing
from jfed.models._rewrites._scopes import Layers
from jfed.models.losses import criterion_of
from jfed.models.precision import _transformed
from jfed.run.rounds import sampled_round

_PARTS = {"jfed_batch": "batches", "jfed_step": "optimizer"}  # by their scopes, the inner one first
_SERVER, _UNNAMED = "aggregation and server", "copies and unnamed"
_HOLD_OTHERS = ("while", "call", "conditional")
_INSTRUCTION = re.compile(r"\s*(?:ROOT )?%?(\S+) = .*? ([a-z][\w-]*)\(")
_METADATA_IN_KEY = "jax_compilation_cache_include_metadata_in_key"


@_display.as_printed
class Profile(NamedTuple):
    """The seconds that one round spends in each of its parts; `print` shows them as a table.

    Attributes:
      layers: `(forward, backward)` by the path of each layer, the slowest first.
      rest: the seconds of the other parts of the round, by name.
      seconds: the wall-clock time of the round, without the profiler.
    """

    layers: dict[str, tuple[float, float]]
    rest: dict[str, float]
    seconds: float

    @property
    def total(self) -> float:
        """The seconds of all rows together."""
        return sum(map(sum, self.layers.values())) + sum(self.rest.values())

    def __str__(self) -> str:
        """The table, in milliseconds."""

        def row(name: str, seconds: float, passes: tuple[float, ...] = ()) -> tuple[str, ...]:
            forward, backward = [f"{1e3 * x:.2f}" for x in passes] or ["", ""]
            return name, forward, backward, f"{1e3 * seconds:.2f}", f"{seconds / self.total:.1%}"

        rows: list[tuple[str, ...]] = [("layer", "forward ms", "backward ms", "total ms", "share")]
        rows += [row(name, sum(passes), passes) for name, passes in self.layers.items()]
        rows += [row(name, seconds) for name, seconds in [*self.rest.items(), ("all operations", self.total)]]
        width = max(len(name) for name, *_ in rows)
        lines = [name.ljust(width) + "".join(x.rjust(13) for x in numbers) for name, *numbers in rows]
        return "\n".join([*lines, f"\nA round takes {1e3 * self.seconds:.2f} ms as one program."])


def profile(model: Any, train: Tree, *, method: Any = "fedavg", **values: Any) -> Profile:
    """Measures the time that a round spends in each layer of a model, forward and backward, and outside the model.

    The first round of seed 0 is compiled as one program that trains one client at a time, unless you give a
    `client_map`. So `compare`, which trains clients on all cores, may be faster. The round runs once to warm up, once
    for the wall-clock time, and once under `jax.profiler`, which times each instruction that XLA executes on a CPU.
    Instructions may overlap and loops cost time between them, so their sum differs from the wall-clock time.

    A layer is the path of a parameter without its last key, in any framework. An operation belongs to the layer whose
    parameter it reads, or else to the layer before it. So a layer's row includes the activation and pool after it, and
    the mean and variance of a following norm; the last layer's includes the loss. Layers that a `scan` stacks share a
    row. Operations that the compiler fuses count for one of them, as a gradient may with the optimizer's update.

    The row "batches" reads and augments examples, and "optimizer" is the rest of a local step. All else is "aggregation
    and server", also the optimizer of a method that takes no `client_map`.

    The row "copies and unnamed" has the instructions that the compiler adds.

    Args:
      model: a `models.Model`, its name such as `"resnet20"`, or `"file.py:function"`. None takes a small one.
      train: examples, a `Population`, the name of a data set, or the path of a table or of images.
      method: a name such as `"fedprox:mu=0.1"`, `"file.py:function"`, or a function that returns an `Algorithm`.
      **values: those of `compare` that decide a round, such as `batch_size`, `num_clients`, `cohort` or `precision`,
        with the same defaults. Those that only concern evaluation, tuning or the folder are refused.

    Returns:
      The seconds of each layer and of the rest; print it for a table.

    >>> from jfed import data
    >>> found = profile("logistic_regression", data.heart()[0])
    >>> len(found.layers), list(found.rest)
    (1, ['batches', 'optimizer', 'aggregation and server', 'copies and unnamed'])
    """
    layers = Layers()
    cell = _with_scopes(_cell(model, train, method, values), layers)
    made, (params, key) = cell.made(), initial(cell, 0)
    arguments = made.algorithm.init(params), cell.clients.of_seed(0)[0], key, np.int32(0)
    program = _compiled(functools.partial(sampled_round, made.algorithm, made.sampler), arguments)

    def one_round() -> float:
        began = time.perf_counter()
        jax.block_until_ready(program(*arguments))
        return time.perf_counter() - began

    one_round()
    seconds, spent = one_round(), _events(one_round)
    passes = {name: [0.0, 0.0] for name in layers.names}
    rest = dict.fromkeys([*_PARTS.values(), _SERVER, _UNNAMED], 0.0)
    for instruction, op_name in _instructions(program.as_text()):
        if (layer := layers.of(op_name)) is not None:
            passes[layer]["transpose(" in op_name] += spent[instruction]
        else:
            rest[_part(op_name)] += spent[instruction]
    slowest = sorted(passes.items(), key=lambda item: -sum(item[1]))
    found = Profile({name: (forward, backward) for name, (forward, backward) in slowest}, rest, seconds)
    if not found.total:
        raise ValueError(
            "profile: JAX's profiler recorded no times for the operations of the round on this "
            f"{jax.default_backend()}. Profile on a CPU with JAX_PLATFORMS=cpu, or record a trace with "
            "jax.profiler.trace and view it in XProf."
        )
    return found


def _cell(model: Any, train: Tree, method: Any, values: Values, where: str = "profile") -> Cell:
    """The cell that `compare` would train; values that do not change its round are refused."""
    values = dict(values)
    shared = {"model": model, "test": None, "rounds": OPTIONS["rounds"].default, "tune": {}, "grid": {}}
    protocol = values.pop("protocol", None)
    design, options = _planning.designed([method], None, shared | values, train, {})
    if _routing.shared_options(design)[""].get("problem") is not None:
        raise ValueError(
            f"{where}(problem=...): {where} works only with a model, not with an optimisation problem. Leave out "
            "`problem`, and give a model."
        )
    options |= {} if protocol is None else {"protocol": protocol}
    workloads = _planning.workloads_of(design, options, tests=False)
    with workloads.context():
        cell, *added = _cells.cells(_handed_on.resolved(design, workloads), workloads)
    if added:
        raise ValueError(
            f"{where}(epsilon=...): {cell.label} has no differential privacy. Leave out epsilon, or {where} the method "
            f"{added[0].label} instead."
        )
    of_round = (
        cell._of_rounds
        | cell.recipe
        | {*reading.reader_options(train), "partition", "num_clients", "test", "work", "sampler"}
    )
    of_round |= _by_name.takes(cell.method) | chain.reads(cell)
    if unused := sorted(values.keys() - of_round):
        raise ValueError(
            f"{where}({unused[0]}=...): this option does not change a round of {cell.label}, which is all that {where} "
            "measures. Leave it out."
        )
    return cell


def _with_scopes(cell: Cell, layers: Layers) -> Cell:
    """The same cell, whose layers, batches and local steps have a `jax.named_scope` each."""
    loss = cell.values["loss"]
    values: Values = {"loss": layers.scoped(loss)}
    _marks.carry(loss, values["loss"], "independent")
    if "client_map" in _by_name.takes(cell.method):
        values["client_map"] = _with_scoped_steps(cell.values.get("client_map") or clients.lanes(1))
    model, work = cell.model, cell.work
    if isinstance(model, models.Model):  # for methods that call it beside the loss
        model = _transformed("profile", model, layers.scoped)
    if criterion := criterion_of(loss, cell.model):  # or a method such as MOON would add a forward pass
        _marks.add(values["loss"], made_of=_marks.Loss(model.apply, criterion))
    cell = cell.with_workload(dataclasses.replace(cell.workload, model=model)).with_values(values)
    if isinstance(work, ClientWork):
        return dataclasses.replace(cell, work=_with_scoped_batches(work))

    @functools.wraps(work)
    def work_fn(*args: Any, **kwargs: Any) -> ClientWork:
        return _with_scoped_batches(work(*args, **kwargs))

    return dataclasses.replace(cell, work=work_fn)


def _with_scoped_steps(client_map: ClientMap) -> ClientMap:
    def map_fn(work: ClientWork, shared: Tree, clients: Cohort) -> tuple[Tree, Tree]:
        return client_map(work._replace(step=jax.named_scope("jfed_step")(work.step)), shared, clients)

    return map_fn


def _with_scoped_batches(work: ClientWork) -> ClientWork:
    def change(gradient_of: Callable, optimizer: Any) -> tuple[Callable, Any]:
        @functools.wraps(gradient_of)
        def sums_of(shared: Tree, client: Cohort, params: Tree, batch: Callable) -> Any:
            return gradient_of(shared, client, params, jax.named_scope("jfed_batch")(batch))

        return _marks.in_place_of(gradient_of, sums_of), optimizer

    return work if work.remake is None else work.remake(change)


def _compiled(function: Callable, arguments: tuple) -> Any:
    """Compiles a function; JAX's cache would otherwise return an equal program with other scopes, or with none."""
    before = jax.config.values[_METADATA_IN_KEY]
    jax.config.update(_METADATA_IN_KEY, True)
    try:
        return jax.jit(function).lower(*arguments).compile()
    finally:
        jax.config.update(_METADATA_IN_KEY, before)


def _events(function: Callable[[], Any]) -> dict[str, float]:
    """Calls a function under the profiler, and returns the seconds of its events by their name."""
    options = jax.profiler.ProfileOptions()
    options.python_tracer_level = 0
    spent: dict[str, float] = collections.defaultdict(float)
    with tempfile.TemporaryDirectory() as folder:
        with jax.profiler.trace(folder, profiler_options=options):
            function()
        for path in Path(folder).rglob("*.xplane.pb"):
            trace = jax.profiler.ProfileData.from_file(str(path))
            for event in (event for plane in trace.planes for line in plane.lines for event in line.events):
                spent[event.name] += event.duration_ns / 1e9
    return spent


def _instructions(hlo: str) -> Iterator[tuple[str, str]]:
    """The name and the `op_name` of each instruction, except those whose time includes that of others."""
    for line in hlo.splitlines():
        if (found := _INSTRUCTION.match(line)) and found[2] not in _HOLD_OTHERS:
            op_name = re.search(r'op_name="([^"]*)"', line)
            yield found[1], op_name[1] if op_name else ""


def _part(op_name: str) -> str:
    """The row of an instruction that belongs to no layer."""
    return next((row for scope, row in _PARTS.items() if scope in op_name), _SERVER if op_name else _UNNAMED)
