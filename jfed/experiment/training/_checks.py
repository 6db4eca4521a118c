"""Traces a cell before anything is written or trained, so that mistakes show at once."""

import dataclasses
import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr

from jfed import clients, messages, metrics, tree
from jfed._base import _validate
from jfed._distributed import _closures, _processes
from jfed._jax import bodies, unread
from jfed._jax.equality.digest import digest
from jfed._programs import _inventory
from jfed._training import _declaration, _effects, _linked, _needs, _whole_batches
from jfed._user_code import _purity
from jfed.core import Population, Tree
from jfed.experiment import _by_name, _described, _spelling, registry
from jfed.experiment._attacks import checks
from jfed.experiment._described import described
from jfed.experiment._protections import checks as protections
from jfed.experiment._protections import facts, signal
from jfed.experiment._workloads.clients import checksums, examples_of, length
from jfed.experiment._workloads.evaluation import Tested
from jfed.experiment._wrappers import witness
from jfed.experiment.cell import Cell, Made, evaluates_on_host, initial
from jfed.experiment.folder import _model, _untraced
from jfed.experiment.folder._identity import CALLS_HOST, IN_PYTHON
from jfed.experiment.training import _floats, _leaks, _own_compressors, _padding, _sharing
from jfed.privacy.secure import _without_doublings
from jfed.report import _columns
from jfed.report._orders import base_of
from jfed.run import client_state
from jfed.run.rounds import sampled_round

_OF_A_RUN = ("algorithm", "state", "examples", "population")


@dataclasses.dataclass(frozen=True)
class Traced:
    """What tracing a cell shows."""

    program: str  # the checksum of all that its runs compute
    tested: Tested
    has_personal: bool
    parameters: int  # of the model
    examples: tuple[int, int]  # to train and to test on, in seed 0
    state: str = ""  # the checksum of the shapes of its state
    saved: str = ""  # the same as a checkpoint has them, whatever the mesh
    has_float_arguments: bool = False  # whether the method's own floats can be arguments too
    parts: Made | None = dataclasses.field(default=None, compare=False)  # those that were traced, if they can train
    protections: Mapping[str, str] = dataclasses.field(default_factory=dict)  # their facts for the caption
    untraced: tuple = dataclasses.field(default=(), compare=False)  # what it has made that may run on the host
    evaluated: tuple[str, ...] = dataclasses.field(default=(), compare=False)  # the names of its metrics
    model: str = ""  # as in `Fingerprint`
    eager: str = ""  # what of it runs in plain Python, in words for a table of times
    has_shards: bool = False  # whether it reads a frozen model that is split over devices


class _Run(NamedTuple):
    """The trace of the initial model, a round and an evaluation."""

    program: ClosedJaxpr
    state: Tree  # its shapes
    metrics: list[str]
    calls_host: bool
    events: list[_effects.Event]  # of the round


def traced(cell: Cell, metric: str, last: float) -> Traced:
    """Checks a cell, and traces the initial model, a round and an evaluation of each of its programs."""
    _check_values(cell, metric, last)
    _check_patience(cell)
    population, test = cell.clients.of_seed(0)
    _check_validation(cell, cell.clients.main_test(test))
    _leaks.check(cell)
    model = _model.program(cell, population.examples) if _model.is_users(cell) else ""
    first = cell.first()
    is_trained_so = not (cell.tune or cell.grid or is_spread(cell))
    if not is_trained_so and "client_map" in _by_name.takes(cell.method) - cell.values.keys():
        first = first.with_values({"client_map": clients.lanes(1)})  # which is traced quickly
    for name, tried in cell.fractions({**cell.tune, **cell.grid}).items():
        for value in tried[1:]:  # which share the program of the first, but may be out of bounds
            first.with_values({name: value}).made()
    digests, suffix, has_float_arguments = list[object](), "", True
    untraced: tuple = ()
    has_shards = False
    for values in cell.programs({**cell.tune, **cell.grid}):
        one = first.with_values(values)
        _check_augment(one, population)
        _own_compressors.check(one)
        protections.check_program(one, population)
        parts = one.made()
        declaration = _declaration.of(parts.algorithm)
        cohort = one.by_name().get("cohort") if "cohort" in one.reads else None
        _needs.check_sampler(parts.algorithm, parts.sampler, population, rounds=one.rounds, cohort=cohort)
        _check_declared(one)
        if one.threat is not None:
            checks.check(one.threat, one.by_name(), is_uniform="sampler" not in {*one.given, *one.declared.usual})
        before = _validate.EXAMPLES.set(population.examples)  # for the checks of labels, which a grid would not make
        try:
            with _whole_batches.of(functools.partial(getattr, population, "size")):
                floats, parts, run = _with_most_arguments(one, parts, population, test)
        finally:
            _validate.EXAMPLES.reset(before)
        program, state, means, calls_host, events = run
        if not declaration.in_python:
            _effects.report([*events, *witness.expected(one, parts.algorithm)])
        _effects.report(witness.of_own_tests(one, parts.algorithm, means))
        has_float_arguments &= bool(floats.for_method)
        has_shards |= _closures.are_in(program)
        _check_devices(program)
        parts.check()
        if cell.workload.has_own_batches and "sampler" in cell.given:
            raise ValueError(
                "compare(sampler=...): the parallel strategies read a text corpus in their own order, so they cannot "
                "use a sampler. Leave out `sampler`."
            )
        if metric not in means:
            takes_names = not cell.given & {"metrics", "evaluate"} and metric not in metrics.NAMED
            known = [*means, *(metrics.NAMED if takes_names else ())]
            raise ValueError(f"compare(metric={metric!r}): no such metric is evaluated; {_by_name.hint(metric, known)}")
        _check_validated(one, parts, metric, means)
        with unread.reading(
            "When you resume the comparison, jfed will detect only changes of options and source code, so make sure "
            "yourself that nothing else has changed"
        ):
            digests.append([digest(program), sorted(means)])
        if declaration.in_python:
            digests.append([_untraced.checksum(declaration.untraced), model, _model.source(cell)])
            suffix, untraced = IN_PYTHON, untraced + declaration.untraced
        elif calls_host:
            suffix, untraced = CALLS_HOST, (*untraced, parts.algorithm)
    test = cell.clients.main_test(test)
    parameters = sum(x.size for x in jax.tree.leaves(jax.eval_shape(cell.model.init, jax.random.key(0))))
    signal.check(one, parameters)
    tested = int(test.size.sum()) if isinstance(test, Population) else length(test) if jax.tree.leaves(test) else 0
    has_personal = parts.algorithm.personal is not None
    examples = int(population.size.sum()), tested
    return Traced(
        program=_described.checksum(digests) + suffix,
        tested=parts.evaluation.tested,
        has_personal=has_personal,
        parameters=parameters,
        examples=examples,
        state=_shapes(state),
        saved=_shapes(tree.map_packed(lambda packed: packed.shapes(), state)),
        has_float_arguments=has_float_arguments,
        protections=facts.facts(one, parts, state),
        untraced=untraced,
        evaluated=tuple(means),
        model=model,
        eager=("the server and the clients" if declaration.is_eager else "the server") * declaration.in_python,
        has_shards=has_shards,
        parts=parts if is_trained_so and not _sharing.own_functions(cell) else None,
    )


def check_columns(asked: Sequence[str], cells: Sequence[Cell], traces: Iterable[Traced]) -> None:
    """Refuses a column of the table that no run will have, if the workloads of all cells know their columns."""
    of_workloads = [None if cell.summarise else cell.workload.columns(cell.method) for cell in cells]
    if any(own is None for own in of_workloads):
        return
    measured = {name for own in (*of_workloads, *(trace.evaluated for trace in traces)) for name in own or ()}
    for name in asked:
        if not _columns.follows_from(name, measured):
            raise ValueError(
                f"compare(--columns {name}): no run will record a column of this name; "
                f"{_by_name.hint(name, sorted(measured))}"
            )


def _shapes(state: Tree) -> str:
    return _described.checksum([(x.shape, str(x.dtype)) for x in jax.tree.leaves(_without_doublings(state))])


def is_spread(cell: Cell) -> bool:
    """Whether the comparison assigns the clients of a cell to several devices."""
    is_chosen = {"client_map", "topology"} & cell.values.keys()
    return _processes.device_count() > 1 and not is_chosen and "client_map" in _by_name.takes(cell.method)


def _with_most_arguments(
    cell: Cell, plain: Made, population: Population, test: Tree
) -> tuple[_floats.Floats, Made, _Run]:
    """Traces a cell with its floats as arguments, or only those of its work if the round needs the others."""
    floats = _floats.of_cell(cell)
    if floats.for_method:
        try:
            parts = cell.made(*floats)
            return floats, parts, _run(cell, parts, population, test)
        except messages.ResultInDoubt:  # which may be raised only once
            raise
        except Exception:  # a mistake shows again below
            floats = _floats.of_work(cell)
    parts = cell.made(*floats) if floats.for_work else plain
    return floats, parts, _run(cell, parts, population, test)


def _run(cell: Cell, parts: Made, population: Population, test: Tree) -> _Run:
    on_host = evaluates_on_host(cell, parts, population, test)
    in_python = _declaration.of(parts.algorithm).in_python
    events: list[_effects.Event] = []

    def run(key: jax.Array, t: jax.Array, trained_on: Population, population: Population, test: Tree) -> Tree:
        state = parts.algorithm.init(cell.model.init(key))
        if in_python:  # whose mistakes show in its first round
            return state, parts.sampler(trained_on, key, t), {}
        with _effects.heard_by(events.append):
            state, log = sampled_round(parts.algorithm, parts.sampler, state, trained_on, key, t)
        events.extend(witness.of_metrics(log) if witness.is_watched(cell) else ())
        return state, log, {} if on_host else parts.evaluation.means(state, test, population)

    arguments = jax.random.key(0), jnp.int32(0), *_padding.Room(cell).padded(population, test)
    program, (state, _, means) = jax.make_jaxpr(run, return_shape=True)(*arguments)
    if on_host:
        first = client_state.init(parts.algorithm, initial(cell, 0)[0], client_state="auto")
        means = parts.evaluation.means(first, test, population)
    if on_host and not in_python and (cell.tune or cell.grid):
        messages.note(
            "JAX cannot compile your `evaluate` function, so the values of `tune` or `grid` run one after another, "
            "which is slower. To run them in parallel, write `evaluate` with jax.numpy only."
        )
    calls_host = on_host or _inventory.calls_host(program.jaxpr)
    return _Run(program, state, list(means), calls_host, events)


def _check_devices(program: ClosedJaxpr) -> None:
    """Refuses a program that would wait for processes which train other runs."""
    if not _processes.is_apart():
        return
    meshes = [mapped.mesh for mapped in bodies.find(program.jaxpr, bodies.ShardMap)]
    is_local = all(getattr(x, "is_fully_addressable", True) for x in program.consts)
    if not is_local or any(mesh.size > _processes.device_count() for mesh in meshes):
        raise ValueError(
            "compare: each process trains runs of its own, but a device mesh in this comparison spans processes. Leave "
            "out the mesh, or train on it with experiment.record instead of compare."
        )


def _check_values(cell: Cell, metric: str, last: float) -> None:
    if metric == "accuracy" and (cell.target or 0) > 1:
        raise ValueError(
            f"compare(target={cell.target}): accuracy is a share between 0 and 1, not a percentage. Write "
            f"{(cell.target or 0) / 100:g}."
        )
    _validate.at_least_one(
        "compare",
        "every",
        cell.every,
        "it is the number of rounds between evaluations, so leave it out to evaluate about twenty times",
    )
    if cell.grid and cell.rounds % cell.every:
        raise ValueError(
            f"compare(every={cell.every}): with a `grid`, the number of rounds between evaluations must divide the "
            f"{cell.rounds} rounds. Give a divisor of {cell.rounds} as `every`."
        )
    if cell.grid and cell.workload.spans_processes(cell.method):
        raise ValueError(
            "compare(grid=...): the runs of a grid cannot span processes, but this method trains on several processes "
            "at once. Give the values as `tune` or `settings` instead."
        )
    if cell.grid and cell.summarise:
        raise ValueError(
            "compare(summarise=...): the runs of a grid keep no state at their end, so `summarise` has nothing to "
            "read. Compute these results in `evaluate`, or use `tune` instead of `grid`."
        )
    for name, function in (("evaluate", cell.evaluate), ("summarise", cell.summarise)):
        known = {*cell.first().by_name(), *_OF_A_RUN} if function else set()
        if any(argument not in known for argument in _by_name.required(function)[1:]):  # the first may be the work
            unknown = [argument for argument in _by_name.required(function) if argument not in known]
            raise ValueError(
                f"compare({name}): compare passes the arguments of this function by name, and no value is called "
                f"{', '.join(unknown)}. Choose the names among {', '.join(_OF_A_RUN)} and the options of the "
                "comparison."
            )
    if cell.stop and (cell.grid or cell.target is None or last != 1):
        if cell.target is None:
            fault = "a run stops early when it reaches a target, but no target is given. Give `target`"
        elif cell.grid:
            fault = "the runs of a grid end together, so none of them can stop early. Use `tune` instead of `grid`"
        else:
            fault = "a run that stops at its target has no final evaluations to average. Give last=1"
        raise ValueError(f"compare(stop=True): {fault}, or leave out `stop`.")


def _check_patience(cell: Cell) -> None:
    if cell.patience is None:
        return
    _validate.at_least_one(
        "compare",
        "patience",
        cell.patience,
        "it is the number of evaluations without progress after which a run stops, and 3 to 10 are usual",
    )
    if cell.grid:
        raise ValueError(
            "compare(patience=...): the runs of a grid end together, so none of them can stop early. Use `tune` "
            "instead of `grid`, or leave out `patience`."
        )
    if cell.patience >= math.ceil(cell.rounds / cell.every):
        can_evaluate_more = cell.patience < cell.rounds
        fix = "give every=1 (--every 1) to evaluate after each round" if can_evaluate_more else "train more rounds"
        messages.note(
            f"patience={cell.patience} counts evaluations, of which {cell.label} has only "
            f"{math.ceil(cell.rounds / cell.every)}, so it never stops early. Lower the patience, or {fix}."
        )


def _check_validation(cell: Cell, test: Tree) -> None:
    validation, validates = cell.clients.validation, cell.tune or cell.clients.validate
    if validation is None and validates:
        raise ValueError(
            "compare(validation=None): this comparison needs validation data to choose hyperparameters or the best "
            "round. Give a share such as 0.1, or leave `validation` out to use the default."
        )
    if isinstance(validation, float):
        return
    if described(validation) == described(cell.clients.test):
        raise ValueError(
            "compare(validation=test): tuning on the test examples flatters the methods, whose results would be too "
            "optimistic. Leave out `validation` to tune on a share of the training examples."
        )
    if validates and test is not None:
        shared = np.isin(checksums(examples_of(validation)), checksums(examples_of(test)))
        if shared.any():  # examples of a few categories recur in any part, also among the training examples
            shared &= ~np.isin(checksums(examples_of(validation)), checksums(cell.clients.first_examples()))
        if shared.any():
            raise ValueError(
                f"compare(validation): {shared.sum()} of its {shared.size} examples are also test examples, so tuning "
                "would see the test. Remove these examples, or leave out `validation` to tune on a share of the "
                "training examples."
            )


def _check_validated(cell: Cell, parts: Made, metric: str, evaluated: list[str]) -> None:
    """Refuses to choose by a metric of a test set for which validation data have no counterpart."""
    plain = base_of(metric)
    if not cell.clients.have_test_sets or plain == metric or plain not in evaluated:
        return
    is_missing = cell.clients.validate and f"validation_{metric}" not in evaluated
    if cell.tune and not is_missing:
        is_missing = metric not in _run(cell, parts, *cell.clients.for_tuning()).metrics
    if is_missing:
        raise ValueError(
            f"compare(metric={metric!r}): this metric exists only for a test set, so it cannot be used to choose "
            f"hyperparameters or the best round on validation data. Give metric={plain!r}."
        )


def _check_declared(cell: Cell) -> None:
    """Calls the method's own check, if the cell reads all values that it names."""
    is_bound = cell.declared.check is not None and not _by_name.is_as_it_comes(cell.method)
    declared = cell._declared_for(cell._bare_algorithm()) if is_bound else cell.declared
    check, values = declared.check, cell.by_name()
    if check is not None and _by_name.takes(check) <= cell.reads & values.keys():
        _by_name.call(check, values)


def _check_augment(cell: Cell, population: Population) -> None:
    """Traces the augmentation alone, whose errors are clearer there."""
    augment = registry.augment(cell.values.get("augment")) if "augment" in cell.recipe else None
    if augment is not None and isinstance(population.examples, Mapping) and "x" in population.examples:
        _linked.check_changeable("compare(augment)", population.examples)
        text = cell.values["augment"]
        if isinstance(text, str) and not _spelling.has_own(text):
            _validate.one_input(
                f"compare(augment={text!r})",
                population.examples["x"],
                "Give a function (key, x) -> x of your own as `augment`",
            )
        with _purity.tracing({"augment": augment}):
            jax.eval_shape(augment, jax.random.key(0), jax.tree.map(lambda x: x[:2], population.examples["x"]))
        x, is_jitter = population.examples["x"], "colour_jitter(" in str(described(augment))
        if (
            is_jitter
            and isinstance(x, jax.Array)
            and x.dtype != np.uint8
            and not -1e-5 <= x.min() <= x.max() <= 1 + 1e-5
        ):
            raise ValueError(
                "compare(augment): colour_jitter clips floats to [0, 1], but these images have values outside that "
                "range. Give the images as uint8 or as floats in [0, 1], and use standardise=True to standardise them "
                "inside the model."
            )
