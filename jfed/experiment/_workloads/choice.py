"""Chooses the kind of workload for the options of a cell, and makes each workload once for a call of `compare`."""

import contextlib
import copy
import dataclasses
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from jfed import graphs, messages
from jfed._base import _marks, _validate
from jfed.experiment import _by_name, _vertical, protocols
from jfed.experiment._by_name import Values
from jfed.experiment._workloads import (
    blueprints,
    convex,
    examples,
    fitting,
    graph,
    graph_features,
    online,
    parties,
    protocol,
    server_data,
    sites,
    words,
)
from jfed.experiment._workloads.blueprints import Blueprint
from jfed.experiment._workloads.clients import Clients, examples_of
from jfed.experiment._workloads.data import (
    alignment,
    contents,
    encoding,
    frames,
    further,
    labels,
    partitions,
    pretrained,
    reading,
    tables,
    timeline,
)
from jfed.experiment._workloads.data.encoding import Prior
from jfed.experiment._workloads.data.record import Data
from jfed.experiment._workloads.distributed import batches
from jfed.experiment._workloads.request import Memo, Request
from jfed.experiment._workloads.scenario import staging, wrapping
from jfed.experiment._workloads.scenario.facts import label_of
from jfed.experiment._workloads.text import reading as corpora
from jfed.experiment._workloads.text import task
from jfed.experiment._workloads.text import workload as text
from jfed.experiment._workloads.workload import Workload
from jfed.experiment.options import OPTIMIZER, names

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data.table import Rules

_OF_DATA_AND_MODEL = ("train", "test", "validation", "partition", "num_clients", "model", "problem", *names("model"))

OPTIONS = (*_OF_DATA_AND_MODEL, *names("scenario"), "loss", "metrics", "evaluate", "work", "rounds", *batches.OPTIONS)
reserve_devices = batches.reserve_devices  # for callers outside this package, which know no kind of workload
OPTIONS += (*parties.OPTIONS, "server_data")
"""The options that may decide a workload."""

OF_READING = ("split", "time", "window", "horizon", "online", "history", "public_data", "data_name")
"""The options of a call that a setting may have for its own data, besides those of the reader."""


class Workloads:
    """One data set of a call of `compare`, and the workloads of the cells that train on it.

    Attributes:
      protocol: the one that the call names, if any.
      prior: what a kept model or earlier runs have decided about its data.
      sites: those of a deployed study, or None.
    """

    def __init__(
        self,
        call: Values,
        settings: Sequence[Values],
        levels: Sequence[Values] = (),
        *,
        prior_of: Callable[[str | None], Prior] = lambda setting: Prior(),
        validates: bool = False,
        tests: bool = True,
        is_dry: bool = False,
        sites: Any = None,
    ):
        """Reads nothing yet.

        Args:
          call: the options that are the same for all cells: `train`, `test`, `metric`, `protocol`, those of the reader.
          settings: the options that all methods have in each setting.
          levels: all values that are given, also to single methods.
          prior_of: what is decided about the data of a setting, by its label; None stands for the shared data.
          validates: whether validation data choose the round.
          tests: False if nothing is evaluated, so that the data need no test part.
          is_dry: whether nothing is run.
          sites: as in `Workload`; they give the data.
        """
        self.protocol = protocols.named(call["protocol"]) if "protocol" in call else None
        self._call, self._validates, self._tests = call, validates, tests
        self._is_convex = any(options.get("problem") is not None for options in settings)
        self._memo, self._models = Memo(), [level.get("model") for level in levels]
        self._arguments = set().union(*map(_by_name.taken_by, levels))
        self._is_mixed = len({batches.is_strategy(level["method"]) for level in levels if "method" in level}) > 1
        self._is_dry, self._prior_of, self.prior = is_dry, prior_of, prior_of(None)
        self.sites = sites
        self._rules: list[Rules] = []  # of the workloads so far that train on its table
        self._is_split = all(batches.splits_model(level["method"]) for level in levels if "method" in level)
        self._on_enough_devices = functools.partial(batches.on_enough_devices, settings, levels)
        reserve_devices(settings)

    @contextlib.contextmanager
    def context(self) -> Iterator[None]:
        """The devices and the precision with which the data are read, and the workloads are made and trained."""
        with self._on_enough_devices(), convex.in_float64() if self._is_convex else contextlib.nullcontext():
            yield

    @functools.cached_property
    def data(self) -> Data:
        """What the shared `train` and `test` stand for."""
        call = self._call | {"prior": self.prior}
        if self._is_convex:
            convex.check_call(call)
            call = call | {"for_problem": True}
        given = {name: x for name, x in call.items() if x is not None or name == "train"}
        if self.sites is not None:
            data = self.sites.data(call)
        elif not self._is_convex and corpora.is_corpus(given, self._models):
            data = corpora.read(given, self._models)
        else:
            data = protocol.read(self.protocol, call["train"], call.get("test"), call)
        if data.kind != "arrays" and self._tests:
            messages.note(contents.text(data))
        if data.test is None and not self._tests and not isinstance(data.train, graphs.Graph):
            return data._replace(test=data.train)
        return data

    def of_setting(self, label: str, values: Values) -> tuple["Workloads", Values]:
        """The workloads of a setting, which are others if it has data to read, and its remaining values."""
        train = values.get("train", self._call["train"])
        of_reader = reading.reader_options(train)
        own = {name: x for name, x in values.items() if name in {*of_reader, *OF_READING} - self._arguments}
        if "layout" in of_reader and isinstance(values.get("validation"), str):  # a part of a folder
            own["validation"] = values["validation"]
        if "partition" not in self._arguments and partitions.given(values.get("partition")) is not None:
            own["partition"] = values["partition"]
        names_test = "test" in values and reading.needs_reading(values["test"])
        prior = self._prior_of(label)
        is_unread = bool(own) or names_test or reading.needs_reading(values.get("train"))
        only_declares = not is_unread and bool(labels.declared(values.get("train")))
        if is_unread or only_declares:
            own |= {name: values[name] for name in ("train", "test") if name in values}
        elif prior.kept == self.prior.kept:
            return self, values
        call = dict(self._call)
        if only_declares:
            call["test"] = self.data.test
        elif "train" in own and call["train"] is not None:
            keeps_test = isinstance(call.get("test"), float) or frames.are_sparse(train)  # as it does with arrays
            call["data_name"] = None
            call["test"] = call.get("test") if keeps_test else None
        others = {name: x for name, x in values.items() if name not in own}
        return self.once(("setting", own, repr(prior)), lambda: self._for_call(call | own, prior)), others

    def _for_call(self, call: Values, prior: Prior) -> "Workloads":
        """These workloads with other data, which are yet to be read."""
        other = copy.copy(self)
        vars(other).pop("data", None)
        other._call, other._memo, other.prior, other._rules = call, Memo(), prior, []
        return other

    def shared(self, values: Values) -> Values:
        """The shared values of the call, with the examples that its `train` and `test` stand for."""
        validation = {} if self.data.validation is None else {"validation": self.data.validation}
        return validation | values | {"train": self.data.train, "test": self.data.test}

    def once(self, inputs: Sequence[Any], make: Callable[[], Any]) -> Any:
        """The result of `make`, which all cells with equal inputs share."""
        return self._memo.once(inputs, make)

    def files(self) -> Values:
        """What the folder keeps about the data, by the names of its files; rules only if they suit all its models."""
        first = self._rules[0] if self._rules else self.data.rules
        is_shared = first is not None and all(encoding.have_same_inputs(first, one) for one in self._rules[1:])
        rules: Values = {"rules": first} if is_shared else {}
        if self.data.words:
            rules |= {"words": {"characters": self._call.get("characters")}, "vocabulary": list(self.data.words)}
        if self.data.kind == "arrays" and self.data.declared_classes:
            rules["classes"] = list(self.data.declared_classes)
        return rules | ({} if self.data.kind == "arrays" else {"data": contents.contents(self.data)})

    def variants(self, options: Values) -> dict[str, Values]:
        """The settings that one setting stands for, by the end of their labels: each client for `hold_out="each"`."""
        if str(options.get("hold_out")) != "each":
            return {"": {}}
        if isinstance(options["train"], graphs.Graph) and "num_clients" not in options:
            raise ValueError(
                "compare(hold_out='each'): holding out each client in turn needs the number of clients, which is not "
                "known before the graph is partitioned. Give num_clients."
            )
        clients = examples.clients_of(self.with_partition(options))
        return {label_of(name): {"hold_out": name} for name in fitting.domains(clients, self.data)}

    def with_partition(self, values: Values) -> Values:
        """Reads any validation set, and pools the examples of a file's clients if the values ask for other clients."""
        if "partition" in self._call and "partition" not in values:
            partitions.check_number(self.data, values.get("num_clients"))
        is_table = self.data.rules is not None and alignment.is_table(values.get("validation"))
        if reading.is_unread(values.get("validation")) and not is_table:
            part = values["validation"]
            read = self.once(("validation", part), lambda: reading.examples(part, self.data.classes))
            values = values | {"validation": read}
        if self.data.has_test_sites and values.get("test") is self.data.test and needs_one_test_set(values):
            values = values | {"test": examples_of(self.data.test)}  # as if it had begun the comparison
        return values if self.data.are_as_given else reading.pooled_for_partition(values)

    def suggested(self, values: Values, is_option: Callable[[str], bool]) -> Values:
        """The values that suit the data of a cell better than the defaults, such as the standardisation of a table."""
        usual = self.data.usual if values["train"] is self.data.train else {}
        devices = values.get("devices") or _by_name.declaration(values["method"]).usual.get("devices")
        usual = usual | self._for_optimizer(values, is_option)
        return {name: x for name, x in usual.items() if name != "num_clients" or devices is None}

    def options_for(self, method: Callable, options: Values) -> Values:
        """Leaves to other methods what is theirs: a split network, and on a corpus the clients or the devices."""
        if _marks.behind_partial(method) is _vertical.vertical:
            return {"embedding": parties.EMBEDDING} | options
        options = {name: x for name, x in options.items() if name not in parties.OF_SPLIT}
        if self.data.text is None or not self._is_mixed:
            return options
        of_others = ("num_clients", "partition") if batches.is_strategy(method) else batches.OPTIONS
        return {name: x for name, x in options.items() if name not in of_others}

    def _for_optimizer(self, values: Values, is_option: Callable[[str], bool]) -> Values:
        """AdamW for the strategies on a corpus, and for any adaptive optimizer a rate at which it trains."""
        declared, usual = _by_name.declaration(values["method"]), dict[str, Any]()
        named = {*values, *values["tune"], *values["grid"], *declared.usual}
        takes_optimizer = declared.is_strategy and "optimizer" in _by_name.takes(values["method"])
        if self.data.text is not None and takes_optimizer and not named & {*OPTIMIZER}:
            usual["optimizer"] = "adamw"
        chosen, lists = dict(declared.usual) | usual | values, values["tune"] | values["grid"]
        optimizers = [(name, x) for name in OPTIMIZER for x in lists.get(name, [chosen.get(name)]) if is_option(name)]
        if any(map(_is_adaptive, optimizers)) and "learning_rate" not in named:
            fine_tunes_all = pretrained.is_name(values["model"]) and not values.get("lora")
            usual["learning_rate"] = 5e-5 if fine_tunes_all else 1e-3
        return usual

    def offer(self, values: Values) -> protocol.Offer | None:
        """What the protocol has for the data of a cell; graphs have one by default."""
        if self._is_convex or isinstance(values["train"], Workload):
            return None
        data_set = self.data.data_set if values["train"] is self.data.train else ""
        return protocol.offer(self.protocol, values, data_set)

    def of(
        self, options: Values, usual: Values, named_metrics: Any, followed: Any, *, pooled: bool, tunes: bool = False
    ) -> Workload:
        """Makes the workload of a cell, unless a cell with equal options has it already.

        Args:
          options: those of the cell among `OPTIONS`.
          usual: the method's usual values of the others.
          named_metrics: the option `metrics` if it names some.
          followed: what the cell has taken from its protocol, if it has one.
          pooled: whether one client trains on the examples of all.
          tunes: whether the cell tunes hyperparameters.

        Returns:
          The workload.
        """
        request = Request(
            options=options,
            usual=usual,
            named_metrics=named_metrics,
            protocol=followed and followed.protocol,
            symmetric_pixels=followed is not None and followed.symmetric_pixels,
            data=self.data,
            metric=self._call.get("metric"),
            validates=self._validates,
            memo=self._memo,
            tunes_on_given=tunes and labels.leaf(options.get("validation")) is not None,
            is_split=self._is_split,
            is_dry=self._is_dry,
        )
        workload = self._memo.once(("workload", *request), lambda: self._new(request))
        return self._memo.once(("pooled", workload), workload.pooled) if pooled else workload

    def _merges_lora(self) -> bool:
        merges = _by_name.meant("merge_lora", self._call.get("merge_lora", True), True)
        _validate.flags("compare", merge_lora=merges)
        return merges

    def _encoded(self, request: Request) -> tuple[Request, encoding.Encoding]:
        """The request with one meaning of the inputs and labels in all its examples, and that meaning."""
        meaning = encoding.of(request.data, self._call.get("characters"))
        if self._is_convex or self.data.text is not None:
            return request, meaning
        if labels.leaf(request.options["train"]) is not labels.leaf(self.data.train):  # of a setting or a method
            meaning, declared = encoding.Encoding(), self.prior.kept.classes
            if labels.declared(request.options["train"]) == self.data.declared_classes != []:  # which the folder keeps
                declared = self.data.declared_classes
            request = request._replace(data=self.data._replace(declared_classes=declared))
        request, rules = further.aligned(request, self.prior.kept.rules, tables.form_in(self._call))
        request = labels.numbered(request)
        classes = list(request.data.classes or meaning.classes)
        return request, meaning._replace(classes=classes, rules=rules and rules._replace(classes=classes))

    def _fitted(self, request: Request) -> Request:
        """The request whose table has the encoding of its training rows, unless other data have decided that."""
        source = request.data
        if source.rules is None or labels.leaf(request.options["train"]) is not labels.leaf(source.train):
            return request
        is_decided = source.public is not None or source.timeline is not None or self.prior.kept.rules is not None
        if not (is_decided or self._is_convex or source.sites is not None):
            request = fitting.with_rules_of_training(request, _clients_of)
        assert request.data.rules is not None
        self._rules.append(request.data.rules)
        return request

    def _new(self, request: Request) -> Workload:
        has_test_sites = self.data.has_test_sites and request.options["test"] is self.data.test
        request, meaning = self._encoded(self._fitted(request))
        whole = request.options["train"]
        request, at_server = server_data.held_out(request)
        if isinstance(request.options["train"], Workload):
            workload = _ready_made(request)
        elif request.data.sites is not None:
            workload = sites.workload(request)
        elif request.data.text is not None:
            workload = text.workload(request, merges_lora=self._merges_lora())
        elif request.values.get("devices") is not None:
            workload = batches.workload(request)
        elif self._is_convex:
            workload = convex.workload(request)
        elif request.protocol is not None and request.protocol.graph is not None:
            workload = graph.workload(request, request.protocol.graph)
        elif request.data.words:
            workload = words.workload(request)
        else:
            workload = examples.workload(request)
        if odd := {name for name in parties.OPTIONS if request.options.get(name) is not None} - workload.reads:
            name = "vertical" if "embedding" in odd else f"{min(odd)}=..."
            raise ValueError(
                f"compare({name}): vertical federated learning needs a table whose columns are divided among parties. "
                "Use the data set 'adult', or give a table's file together with `parties`."
            )
        if at_server is not None:
            fields: Values = {"exposes": server_data.EXPOSES, "reads": workload.reads | {"server_data"}}
            workload = dataclasses.replace(workload, at_server=at_server, with_server_data=whole, **fields)
        if not isinstance(request.options["train"], Workload):
            workload = dataclasses.replace(workload, encoding=meaning, has_test_sites=has_test_sites)
        if request.data.timeline is not None:
            return online.workload(workload, request)
        if timeline.length_in(self._call) is not None:
            raise ValueError(
                "compare(online=...): online learning does not apply to the corpus of a language model or to a "
                "deployed study. Leave out online."
            )
        if request.values.get("remember") is not None:
            raise ValueError(
                "compare(remember=...): this option says how many periods of examples a client keeps in online "
                "learning, and has no effect without it. Give online too, or leave out remember."
            )
        workload = wrapping.in_scenario(workload, request)
        if not workload.clients.have_tests and (request.usual | dict(workload.options)).get("evaluate") is None:
            raise ValueError(wrapping.NO_TEST)
        return workload


def _clients_of(request: Request) -> Clients:
    """Those of a workload of examples; devices share one client's."""
    is_one = request.values.get("devices") is not None and isinstance(request.options["train"], Mapping)
    share = request.options["test"] if isinstance(request.options["test"], float) else None
    unread: Values = {"test": share, "validation": None}  # further sets are not encoded yet
    return examples.clients_of(request.options | unread | ({"num_clients": 1} if is_one else {}))


def needs_one_test_set(values: Mapping[str, Any]) -> bool:
    """A user's `evaluate` takes a test table as plain examples, and held-out clients are tested on training rows."""
    usual = _by_name.declaration(values["method"]).usual if "method" in values else {}
    return any(level.get(name) is not None for level in (values, usual) for name in ("evaluate", "hold_out"))


def _is_adaptive(option: tuple[str, Any]) -> bool:
    """Whether the name and the value of an option ask for another optimizer than SGD, which takes a learning rate."""
    name, value = option
    if not isinstance(value, str):
        return callable(value)
    has_released_rate = name == "client_optimizer" and value == "adam"
    return not has_released_rate and value.partition(":")[0].lower() != "sgd"


def _ready_made(request: Request) -> Workload:
    """A workload that is given as `train` has decided its data and its model."""
    workload, options = request.options["train"], request.options
    if isinstance(workload, task.LanguageTask):
        task.check_request(request)
    decided = [name for name in (*_OF_DATA_AND_MODEL[1:], "loss", "metrics") if options.get(name) is not None]
    if decided or request.named_metrics or request.protocol:
        name = decided[0] if decided else "metrics" if request.named_metrics else "protocol"
        raise ValueError(
            f"compare({name}=...): the task that you gave as `train` has decided the data, model, loss and metrics "
            f"already. Leave out {name}."
        )
    return dataclasses.replace(workload, options=options | dict(workload.options))


def kept_model(blueprint: Blueprint, model: Any) -> Any:
    """Rebuilds the model of a workload, so that it takes the inputs as the user gave them.

    Args:
      blueprint: from the folder of a cell.
      model: the user's, if the comparison was given one; else None.

    Returns:
      The model that predicts as the comparison has.
    """
    if model is None and blueprint.dimension is not None:
        model = convex.linear_model(blueprint.dimension)
    if model is None and blueprint.name is None:
        raise ValueError(
            "load_model(model=None): the comparison got its model as an object, not by name, so the folder cannot "
            "rebuild it. Pass the same model as load_model(..., model=model)."
        )
    model = blueprints.built(blueprint, model)
    if blueprint.features is not None:
        model = graph_features.with_preparation(model, graph_features.Preparation(**blueprint.features))
    return model if blueprint.classes is None else staging.among_classes(model, blueprint.classes)
