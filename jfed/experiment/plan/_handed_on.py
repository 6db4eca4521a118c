"""Finds the methods of a user that name an option such as `uplink`, and need its object in place of its text.

Such a method gets the text, which it may interpret itself. If it cannot be built with the text, it gets what a method
with `**options` gets. Only building it tells the two apart, since both may have the same signature.
"""

import itertools
from collections.abc import Iterator

from jfed import messages
from jfed.compress import words
from jfed.experiment import _by_name, _spelling, registry
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.choice import Workloads
from jfed.experiment.plan import _cells, _compressors, _routing
from jfed.experiment.plan._design import Design

_OPTIONS = (*_compressors.NAMES, "aggregator", "server")


def resolved(design: Design, workloads: Workloads) -> Design:
    """The design with the options that each method needs as objects."""
    as_objects = {}
    for label, setting in itertools.product(design.methods, design.settings):
        routed = _routing.routed(design._replace(as_objects={}), design.shared, label, setting)
        if routed is not None and (options := _with_known_texts(routed.values)):
            as_objects[label, setting] = _needed(design, workloads, (label, setting), options)
    return design._replace(as_objects=as_objects)


def _with_known_texts(values: Values) -> list[str]:
    """The options that a user's function names, and for whose text `compare` has an object."""
    named = _by_name.named_by_users(values)
    if _by_name.declaration(values["method"]).is_strategy:
        named -= {*_compressors.NAMES}  # which it always gets as objects
    return [name for name in _OPTIONS if name in named and any(_is_known(name, x) for x in _texts(values, name))]


def _texts(values: Values, name: str) -> list[str]:
    tried = (values["tune"] | values["grid"]).get(name, [values.get(name)])
    return [value for value in tried if isinstance(value, str)]


def _is_known(option: str, text: str) -> bool:
    if text.lower() == "none" or _spelling.has_own(text):
        return True
    first = text.partition("+")[0].partition(":")[0]
    if option in _compressors.NAMES:
        return words.is_name(first)
    try:
        registry.found(option, first)
    except ValueError:
        return False
    return True


def _needed(design: Design, workloads: Workloads, place: tuple[str, str], options: list[str]) -> frozenset[str]:
    """The fewest options with whose objects a method can be built; none if its mistake lies elsewhere."""
    failures = []
    for chosen in _subsets(options):
        try:
            _build(design._replace(as_objects={place: chosen}), workloads, place, options)
        except Warning:  # of strict mode, which raises it again later
            return chosen
        except Exception as error:  # the user's code may raise anything
            failures.append(str(error))
        else:
            return chosen
    if failures[-1] != failures[0]:
        messages.note(
            f"{place[0]} cannot be built with {', '.join(options)} as text, so jfed also tried passing the object that "
            f"the text names. That failed too: {failures[-1]}"
        )
    return frozenset()


def _subsets(options: list[str]) -> Iterator[frozenset[str]]:
    """From the empty one to the whole."""
    for size in range(len(options) + 1):
        yield from map(frozenset, itertools.combinations(options, size))


def _build(design: Design, workloads: Workloads, place: tuple[str, str], options: list[str]) -> None:
    """Calls the method of a label and a setting with each text of these options."""
    label, setting = place
    of_setting, read = _cells.with_data(design, workloads, setting)
    routed = _routing.routed(read, read.shared, label, setting)
    assert routed is not None
    cell = _cells._cell(label, setting, routed, of_setting)
    cell.first().made()
    for name in options:
        for value in {**cell.tune, **cell.grid}.get(name, [])[1:]:
            cell.first().with_values({name: value}).made()
