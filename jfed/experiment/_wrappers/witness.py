"""Finds the options of a cell that do not act on its method, by the events of `_training/_effects`.

A method of the user's gets parts that report their use. One trace shows which of them a compiled round uses; a round in
Python shows it while it trains. A number or a text that the method names counts as used if its code reads it.
"""

import dis
import inspect
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any

import jax
import numpy as np
import optax

from jfed._base import _marks
from jfed._training import _declaration, _effects
from jfed._training._effects import Event
from jfed.core import Algorithm, ClientWork, Cohort, Tree
from jfed.experiment import _by_name
from jfed.experiment._attacks import factories
from jfed.experiment._attacks.threat_model import is_none
from jfed.experiment._by_name import Values
from jfed.experiment._wrappers.wrapper import Changes, Wrapper
from jfed.experiment.options import names

if TYPE_CHECKING:
    from jfed.experiment.cell import Cell

_TRANSFORMS = ("uplink", "downlink", "compressor", "aggregator", "server")
_OF_STEPS = ("batch_size", "epochs", "local_steps", "augment", "accumulate", "drop_last", "shuffle", "batches")
_WORDS = {"server": "server optimizer", "augment": "augmentation", "summed_as": "summation", "clip": "clipping"}
_WORDS |= {"epochs": "number of epochs", "local_steps": "number of local steps"}


def is_watched(cell: "Cell") -> bool:
    """Whether the method is the user's, and trains simulated clients."""
    is_of_clients = not (cell.declared.is_strategy or cell.workload.fills_devices) and cell.workload.sites is None
    return is_of_clients and _by_name.is_users(cell.method)


def witnessed(name: str, part: Any) -> Any:
    """A transform, a function or a work that reports its use under a name; any other value as it is."""
    if isinstance(part, optax.GradientTransformation):
        return part._replace(update=_effects.witnessed(part.update, name))
    if isinstance(part, ClientWork):
        return _with_remakes(part, lambda work: _with_witnesses(work, step=name, whole=name))
    return _effects.witnessed(part, name) if inspect.isfunction(part) else part


def _with_witnesses(work: ClientWork, **of_fields: str) -> ClientWork:
    functions = {field: getattr(work, field) for field in of_fields if getattr(work, field) is not None}
    witnesses: Values = {field: _effects.witnessed(one, of_fields[field]) for field, one in functions.items()}
    return work._replace(**witnesses)


def _with_remakes(work: ClientWork, changed: Callable[[ClientWork], ClientWork]) -> ClientWork:
    """Changes a work, and each work that is remade from it."""
    remake = work.remake
    if remake is None:
        return changed(work)
    return changed(work)._replace(remake=lambda change: _with_remakes(remake(change), changed))


def _parts(cell: "Cell", values: Values) -> Changes:
    """Witnesses the parts as the options have made them, before privacy and attacks build on them."""
    if not is_watched(cell):
        return Changes()
    parts = {name: values.get(name) for name in _TRANSFORMS}
    parts = {name: witnessed(name, x) for name, x in parts.items() if isinstance(x, optax.GradientTransformation)}
    if cell.clock is not None:
        parts["duration"] = witnessed("clock", values["duration"])
    if _of_training(cell):
        work = values["work"]
        if work.remake is not None:
            work = work.remake(lambda gradient, optimizer: (gradient, witnessed("optimizer", optimizer)))
        parts["work"] = _with_remakes(work, lambda one: _with_witnesses(one, step="steps", steps="length asked"))
    return Changes(for_method=parts, algorithm=lambda algorithm, _: _watched_in_python(cell, algorithm))


def _has(cell: "Cell", name: str) -> bool:
    """Whether an option is on, with each of its values to try."""
    tried = {**cell.tune, **cell.grid}.get(name, [cell.values.get(name)])
    return name in cell.reads and all(x is not None and not is_none(x) for x in tried)


def _of_training(cell: "Cell") -> list[str]:
    """The options of the work that `compare` makes, unless the method reads them itself."""
    if "work" in cell.given or "work" in cell.declared.usual or not _by_name.takes_work(cell.method, cell.values):
        return []
    options = [name for name in names("sgd", "recipe") if name in _by_name.takes(cell.work) and _has(cell, name)]
    options = [name for name in options if name != "epochs" or "local_steps" not in options]
    return [name for name in options if not reads(cell.method, name)]


def reads(method: Callable, name: str) -> bool:
    """Whether a method has an argument for a value, which its code may read."""
    parameter, function = _by_name.named(method).get(name), _marks.behind_declaration(_marks.behind_partial(method))
    if parameter is None or not inspect.isfunction(function):
        return parameter is not None
    code = function.__code__
    loaded = [step.argval for step in dis.get_instructions(code) if step.opname.count("LOAD_FAST")]
    read = {*code.co_cellvars, *jax.tree.leaves(loaded)}  # newer versions of Python load two variables at once
    return parameter.name in read or parameter.name not in code.co_varnames or "locals" in code.co_names


def _missed(options: Iterable[str]) -> str:
    words = [f"the {_WORDS.get(name, name.replace('_', ' '))}" for name in options]
    listed = f"{', '.join(words[:-1])} and {words[-1]} have" if len(words) > 1 else f"{words[0]} has"
    return f"{listed} not acted on it"


def expected(cell: "Cell", algorithm: Algorithm) -> list[Event]:
    """What must act on the method of a cell for its caption to be true."""
    declaration = _declaration.of(algorithm)
    takes_cohort = "cohort" in cell.given and "cohort" in _by_name.takes(cell.sampler)
    reads_cohort = reads(cell.sampler, "cohort") or reads(cell.method, "cohort")
    idle = _expecting(cell, "cohort", ["cohort"]) if takes_cohort and not reads_cohort else []
    if not is_watched(cell):
        sends_nothing = not declaration.has_server and cell.declared.clients != "all"
        is_baseline = sends_nothing and _has(cell, "downlink")
        return idle + [Event("caveat", "", _missed(["downlink"]))] * is_baseline
    training = _of_training(cell)
    parts = {"optimizer": [name for name in training if name not in _OF_STEPS]}
    parts["steps"] = [name for name in training if name in _OF_STEPS]
    as_texts = _by_name.named_by_users({**cell.values, "method": cell.method})
    for name in (name for name in _TRANSFORMS if _has(cell, name)):
        if not (name in as_texts and isinstance(cell.values.get(name), str) and reads(cell.method, name)):
            parts[name] = [name]
    if cell.threat is not None and "attack" in cell.threat.names and _has(cell, "attack"):
        parts["attack"] = ["attack"]
    if inspect.isfunction(cell.clock) and "duration" in _by_name.takes(cell.method):
        parts["clock"] = ["clock"]
    if _has(cell, "summed_as") and declaration.round_by == "jfed" and declaration.parts.summed_as is None:
        parts["summed_as"] = ["summed_as"]
    return idle + [event for part, options in parts.items() for event in _expecting(cell, part, options)]


def _expecting(cell: "Cell", part: str, options: list[str]) -> list[Event]:
    """That a part acts, by which some options do: those that the user gave must, and defaults should."""
    given = [name for name in options if name in {*cell.given, *cell.tune, *cell.grid}]
    defaults = [name for name in options if name not in given]
    required = [Event("required", part, _missed(given))] if given else []
    return required + ([Event("expected", part, _missed(defaults))] if defaults else [])


def of_metrics(metrics: Mapping[str, Any]) -> list[Event]:
    """What the metrics of a round, or their shapes, leave out."""
    return [] if "traffic" in metrics else [Event("uncounted", "bytes")]


def of_own_tests(cell: "Cell", algorithm: Algorithm, evaluated: Collection[str]) -> list[Event]:
    """What the comparison measures for other rows, and not for one whose clients test themselves."""
    if _declaration.of(algorithm).tests_itself is None or cell.evaluate is not None:
        return []
    scored, values = cell.workload.scored, cell.by_name()
    missing = [name for name in dict.fromkeys([*scored.shown, *scored.metrics]) if name not in evaluated]
    if values["metrics"] is not cell.workload.metrics:
        missing.append("the function `metrics`")
    if cell.threat is not None and factories.success_metrics(values, factories.attack_of(cell.threat, values)):
        missing.append("the success rate of the attack")
    return [Event("caveat", "", f"its clients test themselves, without {name}") for name in missing]


def _watched_in_python(cell: "Cell", algorithm: Algorithm) -> Algorithm:
    if not _declaration.of(algorithm).in_python:
        return algorithm
    always = [*expected(cell, algorithm), Event("expected", "clients", "no client has replied to it")]
    length = [name for name in _of_training(cell) if name in ("epochs", "local_steps")]
    has_cohort = "cohort" in cell.reads and cell.values.get("cohort") is not None

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        events: list[Event] = []
        with _effects.heard_by(events.append):
            state, metrics = algorithm.round(state, cohort, key)
        events += of_metrics(metrics)
        if metrics.get("reports", 1) or metrics.get("dropped"):
            events.append(Event("acted", "clients"))
        if "traffic" in metrics and has_cohort and np.sum(metrics["traffic"].ids >= 0) > len(cohort.ids):
            events.append(Event("caveat", "", "it asks more clients in a round than the cohort has"))
        if "traffic" in metrics and length and metrics.get("steps"):
            events += _of_length(
                cohort, metrics, _expecting(cell, "length", length), is_asked=Event("acted", "length asked") in events
            )
        _effects.report([*events, *always])
        return state, metrics

    return _declaration.wrapped(algorithm, round=round_fn)


def _of_length(cohort: Cohort, metrics: Mapping[str, Any], expecting: list[Event], *, is_asked: bool) -> list[Event]:
    """Whether clients have taken the sampler's steps. To give them others, a round asks the work for its own."""
    ids, up = metrics["traffic"][:2]
    replied = ids[up > 0]
    drawn = np.asarray(cohort.steps)[np.isin(cohort.ids, replied)].sum()
    if metrics["steps"] == drawn:
        return [Event("acted", "length")]
    is_cut = np.any(up == 0) or not np.isin(replied, cohort.ids).all()  # as by a deadline; nothing follows then
    return expecting if is_asked and not is_cut else []


WITNESS = Wrapper(_parts)
