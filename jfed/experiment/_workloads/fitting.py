"""Splits first: scaling, the means that fill gaps, and categories come from the examples that seed 0 trains on.

A program holds these statistics as constants, and a folder has one encoding. So all seeds of such a workload hold out
the same examples. Validation examples that are a share of the training examples count as training examples.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from jfed import messages
from jfed._base import _validate
from jfed.core import Population, Tree
from jfed.data._parts import rows_of
from jfed.experiment import _by_name, _own_objects, _spelling
from jfed.experiment._workloads import server_data
from jfed.experiment._workloads.clients import SCENARIO, Clients, examples_of, key_of
from jfed.experiment._workloads.data import encoding, refitting
from jfed.experiment._workloads.data.record import Data
from jfed.experiment._workloads.request import Request
from jfed.experiment._workloads.scenario import drawing, reading

_HIDE_CLIENTS = ("hold_out", "forget")


def holds_out(clients: Clients, request: Request) -> bool:
    """Whether some examples of `clients.train` are tested on, or are to be forgotten."""
    return isinstance(clients.test, float) or _hides_clients(request)


def with_one_split(clients: Clients, request: Request) -> Clients:
    """The clients of a workload that is fitted to its training examples; no seed tests on one of these."""
    is_drawn = isinstance(clients.test, float) or (
        _hides_clients(request) and not isinstance(clients.train, Population)
    )
    return dataclasses.replace(clients, same_test=True, are_fitted=True) if is_drawn else clients


def trained_on(clients: Clients, request: Request) -> Tree:
    """The examples on which seed 0 trains, without those of clients that are held out or to be forgotten."""
    population = clients._domains(0)[0]
    if not _hides_clients(request):
        return rows_of(population).examples
    values, names = request.values, (*_HIDE_CLIENTS, "clients_per_domain")
    given = {name: values[name] for name in names if values.get(name) is not None}
    scenario = reading.scenario(
        given, clients.first_examples(), domains(clients, request.data), values["rounds"], validates=False
    )
    assert scenario is not None
    rows = rows_of(drawing.clients(scenario, key_of(0, SCENARIO), population, None)[0])
    return rows.at(~np.isin(rows.owner, scenario.leaving)).examples


def domains(clients: Clients, source: Data) -> list[str]:
    """The names of the clients of the data, or else their numbers."""
    if clients.train is source.train and source.clients:
        return list(source.clients)
    return list(map(str, range(clients.number)))


def with_rules_of_training(request: Request, clients_of: Any) -> Request:
    """The request with a table as if only its training rows had been read; `clients_of(request)` gives its clients."""
    source, options = request.data, request.options
    assert source.rules is not None
    at_clients, _ = server_data.held_out(request)
    clients = clients_of(at_clients)
    is_study = source.has_site_files and clients.train is source.train and isinstance(source.train, Population)
    is_study = is_study and not (source.is_split or _hides_clients(request)) and source.window is None
    if not (source.is_split or holds_out(clients, request) or is_study):
        return request
    x = np.asarray(trained_on(clients, at_clients)["x"])
    sites = rows_of(clients._domains(0)[0]).owner if is_study else None
    refit = refitting.of_rows(x, source.rules, keeps_features=_has_fixed_inputs(request), sites=sites)
    if is_study:
        _note_rare_words(request, x, refit)

    def changed(part: Any) -> Any:
        """Cells with the same rules share the result."""
        own = examples_of(part).get("x") if isinstance(examples_of(part), Mapping) else None
        if not isinstance(own, np.ndarray | jax.Array) or own.shape[1:] != x.shape[1:]:
            return part  # a file or a frame is read by the new rules
        inputs = "refit", id(part), repr(refit.rules)
        return request.memo.once(inputs, lambda: (part, refitting.applied(refit, part)))[1]

    parts: dict[str, Any] = {
        name: changed(options[name]) for name in ("train", "test", "validation") if name in options
    }
    if isinstance(options.get("tests"), Mapping):
        parts["tests"] = {name: changed(part) for name, part in options["tests"].items()}
    source = source._replace(train=changed(source.train), test=changed(source.test), rules=refit.rules)
    return request._replace(
        options=options | parts, data=source._replace(feature_names=encoding.features_of(refit.rules))
    )


def _note_rare_words(request: Request, x: np.ndarray, refit: refitting.Refit) -> None:
    """Names the columns of which training rows have words that count as missing."""
    assert request.data.rules is not None
    features = encoding.features_of(request.data.rules)
    if rare := dict.fromkeys(features[i].partition("=")[0] for i in refit.dropped if x[:, i].any()):
        text = (
            f"The rare words of the columns {_validate.shown(list(rare))} count as missing, since the sites of a "
            "deployed study would not share them. To declare all categories, give public_data=FILE."
        )
        request.memo.once(("rare words", text), lambda: messages.note(text))


def _hides_clients(request: Request) -> bool:
    return any(request.values.get(name) is not None for name in _HIDE_CLIENTS)


def _has_fixed_inputs(request: Request) -> bool:
    """Whether the user has built the model for all features of the table."""
    model = request.options.get("model")
    if isinstance(model, str) and _spelling.is_own(model):
        return "num_features" not in _by_name.takes(_own_objects.object_in("model", model))
    return not isinstance(model, str | None)
