"""An option means the same whatever stands beside it, and a method gets the values that it is given."""

import inspect
import re

import jax
import optax
import pytest
from helpers.small_comparisons import MODEL, TEST, TRAIN, cells_of, planned

from jfed import algorithms, clients, local, models, privacy, sampling
from jfed._training import _effects
from jfed.experiment import options
from jfed.experiment.folder import _identity

TABLE = "\n".join(["a,b,c,site,part,y", *(f"{i},{i % 7},{i % 3},s{i % 4},train,{'uv'[i % 2]}" for i in range(40))])
SHARED = {"model": MODEL, "test": TEST, "rounds": 10, "num_clients": 6}

# For each option that decides a run, a value, and what else it needs.
VALUES = {
    **{"tune": {"epochs": [1, 2]}, "grid": {"epochs": [1, 2]}, "protocol": "moon", "metrics": ["f1"], "split": "time"},
    **{"model": "mlp:3", "test": 0.25, "validation": 0.2, "partition": "dirichlet:5.0", "num_clients": 4, "cohort": 2},
    **{"rounds": 4, "every": 2, "target": 0.5, "stop": True, "clock": "exponential:1", "shift": "noise:0.1"},
    **{"shifted": 0.5, "tests": ["noise:0.1"], "hold_out": 1, "clients_per_domain": 2, "tasks": 2, "replay": 5},
    **{"forget": [0], "stage_rounds": [4, 6], "epochs": 2, "batch_size": 4, "learning_rate": 0.2, "momentum": 0.5},
    **{"local_steps": 3, "client_optimizer": "adam", "keep_optimizer": True, "weight_decay": 0.1, "clip": 1.0},
    **{"decay": 0.9, "augment": "blank:0.1,token=0", "standardise": True, "standardize": True, "remat": True},
    **{"precision": "bfloat16", "uplink": "top_k:0.5", "downlink": "top_k:0.5", "attack": "label_flip", "attackers": 2},
    **{"attack_start": 1, "attack_end": 5, "aggregator": "median", "byzantine": 1, "epsilon": 8.0, "window": 3},
    **{"horizon": 2, "problem": "least_squares", "result": "validation", "order": "min", "time": "a", "label": "y"},
    **{"client": "site", "task": "classification", "leave_out": ["a"], "words": ["c"], "missing": ["3"]},
    **{"fleet": "phones", "train_when": "charging", "send_when": "wifi", "deadline": 60.0, "first": 1},
    **{"unfinished": "sent", "secure_sum": 2, "privacy": "central:8", "public_data": "test", "audit": 20},
    "invert": True,
    "secret": True,
    "devices": 2,
    "summed_as": privacy.gaussian(clip=1.0, noise=1.0, clients=2),
    "server": optax.sgd(0.5),
    "client_map": clients.lanes(2),
    "loss": models.cross_entropy(MODEL),
    "work": lambda loss: local.sgd(loss, optax.sgd(0.1), batch_size=2),
    "sampler": lambda work: sampling.full(steps=work.steps),
    "evaluate": lambda state: {"accuracy": 0.0},
    "summarise": lambda state: {},
    **{"optimizer": "adamw", "warmup": 0.5, "lr_schedule": "cosine", "accumulate": 2, "lora": 2},
    **{"patience": 2, "start_from": MODEL.init(jax.random.key(1))},
    **{"drop_last": True, "shuffle": False, "cohorts": [[0, 1]] * 10, "equal_weights": True, "server_data": 0.1},
    **{"parties": ["a=0", "b"], "party": "a"},
}
SERIES = {"train": {"x": TRAIN["x"], "y": TRAIN["x"][:, 0]}, "test": 0.2, "model": "mlp:3"}
OF_TABLE = {"train": "table.csv", "label": "y", "test": None, "model": "mlp:3", "num_clients": ...}
NEEDS = {
    **{"stop": {"target": 0.5}, "shifted": {"shift": "noise:0.1"}, "replay": {"tasks": 2}, "window": SERIES},
    **{"stage_rounds": {"tasks": 2}, "byzantine": {"aggregator": "krum"}, "horizon": SERIES | {"window": 3}},
    **{"problem": {"model": None, "test": None}, "split": {"test": 0.2}},
    **dict.fromkeys(("train_when", "send_when", "deadline", "first"), {"fleet": "phones"}),
    **{"unfinished": {"fleet": "phones", "deadline": 60.0}, "audit": {"privacy": "central:8"}},
    **dict.fromkeys(("attackers", "attack_start", "attack_end"), {"attack": "label_flip"}),
    **dict.fromkeys(("time", "label", "client", "task", "leave_out", "words", "missing"), OF_TABLE),
    **{"parties": {"model": "mlp:3"}, "party": {"model": "mlp:3", "parties": ["a=0", "b"]}},
}


def with_argument(name, received=None):
    """FedAvg with one more argument."""

    def method(work, **options):
        if received is not None and name in options:
            received.append(options[name])
        return algorithms.fedavg(work)

    parameters = {key: one for key, one in inspect.signature(method).parameters.items() if key != name}
    own = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None)] * (name != "work")
    method.__signature__ = inspect.Signature(
        [inspect.signature(method).parameters["work"], *own, parameters["options"]]
    )
    return method


def fedavg_beside(neighbours, name):
    """All that decides the runs of FedAvg, and the options of the call that reach `compare`."""
    values = SHARED | {"train": TRAIN} | NEEDS.get(name, {}) | {name: VALUES[name]}
    values = {key: x for key, x in values.items() if x is not ...}
    design, (cell, *_) = planned(["fedavg", *neighbours], None, values.pop("train"), values)
    is_of_call = name in options.names("call", "reader") and name not in design.shared
    return _identity.config(cell, "accuracy", 1), cell.blueprint, is_of_call


def test_every_option_that_decides_a_run_has_a_value_here():
    without = {*options.OPTIONS} - VALUES.keys() - {*options.names("command", "reader"), *options.names(saved=False)}
    not_for_fedavg = {"server_rate", "server_momentum", "topology", "pick", "method", "train", "methods", "together"}
    not_for_fedavg |= {"merge_lora", "gradient_accumulation_steps"}  # of strategies on a corpus
    not_for_fedavg |= {"embedding", "holder", "batches"}  # the last needs given clients, and is routed as shuffle is
    not_for_fedavg |= {"online", "remember", "history"}  # need a table with times, as in test_online.py
    assert without - not_for_fedavg == {"seeds", "metric", "last", "keep_models", "data_name"}


def test_a_neighbours_argument_devices_is_no_collision_for_a_federated_method():
    assert "devices" not in cells_of(["fedavg", with_argument("devices")], devices=2)[0].reads


@pytest.mark.parametrize("name", [name for name in VALUES if name != "devices"])
def test_a_neighbours_argument_leaves_fedavg_as_it_is_or_is_refused(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "table.csv").write_text(TABLE)
    alone = fedavg_beside([], name)
    try:
        assert fedavg_beside([with_argument(name)], name) == alone
    except ValueError as refusal:
        collides = name in options.YIELDING and re.search(rf"compare\({name}=.*method, so fedavg", str(refusal))
        assert collides or (name == "problem" and "nothing to test on" in str(refusal))


@pytest.mark.parametrize(
    "name", sorted(VALUES.keys() & options.YIELDING - {*options.names("call"), "problem", "devices"})
)
def test_the_fix_of_a_collision_gives_fedavg_the_option(name):
    values = SHARED | NEEDS.get(name, {})
    values |= {name: VALUES[name]}
    alone = planned(["fedavg"], None, TRAIN, values)[1][0]
    beside = planned([{"method": "fedavg", name: VALUES[name]}, with_argument(name)], None, TRAIN, values)[1][0]
    assert _identity.config(alone, "accuracy", 1) == _identity.config(beside, "accuracy", 1)


def test_the_value_of_a_setting_is_an_option_if_no_method_in_that_setting_takes_it():
    methods = {"fedavg": "fedavg", "own": {"method": with_argument("attack"), "settings": {"attacked": None}}}
    *_, attacked = cells_of(methods, {"clean": {}, "attacked": {"attack": "label_flip"}})
    assert attacked.threat is not None


def test_a_collision_is_refused_and_a_value_for_one_method_reaches_its_argument():
    with pytest.raises(ValueError, match="of method, so fedavg would run without"):
        cells_of(["fedavg", with_argument("attack")], attack="label_flip")
    fedavg, own = cells_of(["fedavg", {"method": with_argument("attack"), "attack": "label_flip"}])
    assert fedavg.threat is None and own.threat is None and own.first().made() is not None


@pytest.mark.parametrize("values", [{"shift": 0.5}, {"attack": 3}, {"clock": True}, {"bits": 8}, {"tasks": None}])
def test_a_value_that_the_option_could_not_take_is_no_collision(values):
    (name,) = values
    assert name not in cells_of(["fedavg", with_argument(name)], **values)[0].reads


@pytest.mark.parametrize("name", sorted(VALUES.keys() - {"work", "tune", "grid", "model", "learning_rate", "momentum"}))
def test_a_value_that_one_method_is_given_reaches_it(name):
    received = []
    method = {"method": with_argument(name, received), name: VALUES[name]}
    needs = NEEDS.get(name, {}) if name in (*options.names("attack", "threat"), "stop") else {}
    planned([method], None, TRAIN, SHARED | needs)[1][0].made()
    if name == "server":  # which comes with a witness that it has acted
        received = [value._replace(update=_effects.behind_witness(value.update)) for value in received]
    assert received and all(value is VALUES[name] or value == VALUES[name] for value in received)


def test_the_rate_of_an_undeclared_method_is_its_servers_and_a_note_says_so(capsys):
    received = []
    cells_of([{"method": with_argument("learning_rate", received), "learning_rate": 0.2, "server_rate": 0.7}])[0].made()
    assert set(received) == {0.7} and "For its own argument, give server_rate" in capsys.readouterr().err


def test_an_every_that_cannot_be_the_interval_goes_to_the_method_alone():
    (cell,) = cells_of([{"method": with_argument("every"), "every": 0.5}], every=..., rounds=40)
    assert (cell.every, cell.method.keywords) == (2, {"every": 0.5})
    with pytest.raises(ValueError, match="or the argument of fedmatch"):
        cells_of(["fedmatch"], {"every": [1, 2]})


@pytest.mark.parametrize(
    ("method", "values"),
    [
        *(("fedavg", {name: None}) for name in ("learning_rate", "epochs", "batch_size", "partition", "num_clients")),
        *(("fedavg", {name: None}) for name in ("work", "sampler")),
        ("fedavg", {"learning_rate": None, "clip": 1.0}),
        ("fedavg", {"tune": {"learning_rate": [0.1, None]}}),
        ("fedadam", {"server_rate": None}),
        ("fedprox", {"mu": None}),
        ("dpsgd", {"topology": None, "cohort": ...}),
    ],
)
def test_an_empty_value_is_refused_by_its_name(method, values):
    name = next(iter(values.get("tune", values)))
    with pytest.raises(ValueError, match=f"{name}=None"):
        cells_of([method], **values)


def test_none_keeps_its_meaning_where_it_has_one():
    cells_of(["fedavg", "fedsr:cmi=None", "diana:batch_size=None"], cohort=None, momentum=None, clip=None, target=None)
    cells_of([lambda loss, learning_rate: None], learning_rate=None, cohort=...)


@pytest.mark.parametrize(
    ("method", "values", "words"),
    [
        ("fedavg", {"standardise": True, "standardize": False}, "disagree"),
        (with_argument("stages"), {"tasks": 2, "stages": 3}, "gets the stages of `tasks`"),
    ],
)
def test_conflicting_values_are_refused(method, values, words):
    with pytest.raises(ValueError, match=words):
        cells_of([method], **values)
