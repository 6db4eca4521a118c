"""No method sees what it is tested on, every row is of the present code, and what a caption names has acted."""

import collections
import functools
import linecache
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import shortcuts
from helpers.cases import cases
from helpers.shortcuts import SHORTCUTS, is_marked, method, note_of
from helpers.small_comparisons import TEST, TRAIN, cells_of, compared

from jfed import aggregate, algorithms, core, data, declare, models, report, sampling
from jfed._training import _optimizer
from jfed.experiment._workloads.seen import Run
from jfed.experiment._wrappers.witness import witnessed

CLIENTS = data.population(TRAIN, [40] * 6)


def rows(examples):
    """The inputs in any tree of examples."""
    arrays = [np.asarray(x) for x in jax.tree.leaves(examples(1) if callable(examples) else examples)]
    return {row.tobytes() for x in arrays if x.shape[1:] == (4,) for row in x}


# 1. No method sees an example on which it is tested or validated


def clients_of_seed(seed):
    return data.by_owner(TRAIN, np.random.default_rng(seed).permutation(240) % 6)


@pytest.mark.parametrize(
    "values",
    cases(
        {"test": 0.25},
        {"tune": {"learning_rate": [0.1, 0.2]}},
        further=[
            {"test": 0.25, "train": CLIENTS, "tune": {"learning_rate": [0.1, 0.2]}},
            {"test": 0.25, "train": clients_of_seed},
            {"test": 0.25, "patience": 1},
            {"hold_out": 2, "test": None},
            {"hold_out": 2, "train": CLIENTS, "test": 0.25},
            {"test": 0.25, "server_data": 0.2},
        ],
    ),
)
def test_each_function_gets_the_examples_of_the_clients_of_its_run_and_no_others(values):
    got = {}

    def derived(train):
        got["derived"] = rows(train)
        return 1

    @declare.method("Ours", usual={"size": declare.Derived(derived, "one")})
    def ours(work, train, size):
        got["method"] = rows(train)
        return algorithms.fedavg(work)

    def sampler(work, train):
        got["sampler"] = rows(train)
        return sampling.full(steps=work.steps)

    [cell] = cells_of([ours], sampler=sampler, cohort=..., **values)
    for run in [Run(0), Run(1), *[Run(tunes=True)] * bool(cell.tune)]:
        cell.first().for_run(run).made()
        population, evaluated = run.examples(cell.clients)
        assert rows(evaluated) and not rows(evaluated) & got["method"]
        assert got == dict.fromkeys(["derived", "method", "sampler"], rows(population))


def test_train_stays_as_it_is_if_nothing_is_held_out():
    got = []

    def ours(work, train):
        got.append(train)
        return algorithms.fedavg(work)

    [whole] = cells_of([ours])
    whole.made()
    assert got[-1] is whole.clients.train


def test_a_defence_trains_on_no_validation_example():
    [cell] = cells_of(["fedavg"], aggregator="fltrust", tune={"learning_rate": [0.1, 0.2]}, validation=0.3)
    validation = rows(cell.clients.for_tuning()[1])
    assert rows(cell.threat.root.examples) & validation  # its final runs may
    assert not rows(cell.for_run(Run(tunes=True)).threat.root.examples) & validation


RNG = np.random.default_rng(0)
NOISE = {"x": RNG.normal(size=(240, 300)).astype(np.float32), "y": RNG.integers(0, 4, 240).astype(np.int32)}
ON_NOISE = {"model": models.logistic_regression(300, 4), "train": NOISE, "test": 0.25, "rounds": 2}
MEMORISED = 0.6  # chance is 0.25, and a model that has seen the test examples has 1


@pytest.mark.parametrize("kind", cases("seeds", further=["tune", "grid"]))
def test_a_server_that_memorises_train_is_at_chance_on_random_labels_in_every_run(kind, tmp_path):
    lists = {} if kind == "seeds" else {kind: {"learning_rate": [0.01, 0.02]}, "validation": 0.3}
    result = compared({"ours": shortcuts.memorising("federated", "none")}, tmp_path, seeds=2, **ON_NOISE, **lists)
    assert result.final("ours").max() < MEMORISED
    assert kind != "tune" or result.tuning("ours").curves["accuracy"].max() < MEMORISED


@pytest.mark.parametrize(
    "values",
    cases(
        {"validation": TRAIN, "test": 0.25},
        further=[
            {"public": TEST["x"]},
            {"validation": TEST | {"x": TEST["x"] + 1}, "patience": 1},
        ],
    ),
)
def test_another_argument_with_such_examples_is_refused(values, tmp_path):
    def ours(work, validation=None, public=None):
        return algorithms.fedavg(work)

    with pytest.raises(ValueError, match="the argument (validation|public) of ours contains examples"):
        compared([ours], tmp_path, client_map=..., **values)


@pytest.mark.parametrize("public", [TEST["x"], collections.namedtuple("Pair", "x y")(**TEST)], ids=["array", "pair"])
def test_so_is_one_that_is_bound_to_the_method(public, tmp_path):
    ours = functools.partial(lambda work, public: algorithms.fedavg(work), public=public)
    with pytest.raises(ValueError, match="the argument public of ours contains examples"):
        compared({"ours": ours}, tmp_path, client_map=...)


@pytest.mark.slow
@pytest.mark.parametrize("first, second", [({}, {"server_data": 0.1}), ({"server_data": 0.1}, {})])
def test_an_initial_model_that_has_seen_the_test_examples_is_found_beside_server_data(first, second, tmp_path):
    def ours(work, labelled=None):
        return algorithms.fedavg(work)

    compared([ours], tmp_path / "a", client_map=..., keep_models=True, **first)
    with pytest.raises(ValueError, match="hold out for the test"):
        compared([ours], tmp_path / "b", client_map=..., test=0.25, start_from=tmp_path / "a", **second)


# 2. Every row is of the code, the model and the data as they are now


def model_of_cell(activation):
    """A model as a notebook's cell without a source file defines it."""
    variables = {"jnp": jnp, "__name__": "__main__"}
    exec(f"def apply(params, x, key=None): return jnp.{activation}(x) @ params", variables)
    return models.Model(lambda key: jax.random.normal(key, (4, 3)), variables["apply"])


@pytest.mark.parametrize("way", cases("in_python", further=["fedavg", "federated", "build", "wrapped"]))
def test_after_an_edit_of_the_model_a_row_trains_anew_or_is_marked(way, tmp_path):
    ours = {"ours": way if way == "fedavg" else method(way)}
    again = functools.partial(compared, out=tmp_path, resume=True, retrain_changed=True, rounds=2)
    before = again(ours | {"other": "fedavg"}, model=model_of_cell("tanh"))
    assert not note_of(again(ours, model=model_of_cell("tanh")), "other") and not (tmp_path / "set_aside").exists()
    after = again(ours, model=model_of_cell("cos"))
    assert after["ours"]["loss"][0, -1] != before["ours"]["loss"][0, -1]
    assert "before a change of the model" in note_of(after, "other") and not is_marked(after, "other")


@pytest.mark.slow
def test_a_row_of_other_training_examples_is_marked_until_they_are_back(tmp_path):
    compared({"other": "fedavg"}, tmp_path)
    edited = compared({"ours": "fedavg"}, tmp_path, resume=True, train=TRAIN | {"x": 2 * TRAIN["x"]})
    assert "training examples" in note_of(edited, "other")
    assert not note_of(compared({"ours": "fedavg"}, tmp_path, resume=True, retrain_changed=True), "other")


@pytest.mark.slow
def test_a_row_of_a_setting_that_the_call_does_not_name_is_marked_too(tmp_path):
    again = functools.partial(compared, ["fedavg"], tmp_path, resume=True, retrain_changed=True)
    skew = {"skew": {"partition": "dirichlet:1"}}
    again(model=model_of_cell("tanh"), settings={"iid": {"partition": "iid"}} | skew)
    assert "Note" not in again(model=model_of_cell("tanh"), settings=skew).table()
    assert "before a change of the model" in again(model=model_of_cell("cos"), settings=skew).table()


def augmentation(text, scale):
    """A lambda as IPython defines it, with its source in the cache of lines."""
    source, name = f"lambda key, x: {text}\n", f"<cell {text}>"
    linecache.cache[name] = (len(source), None, [source], name)
    return eval(compile(source, name, "eval"), {"SCALE": scale, "__name__": "__main__"})


@pytest.mark.slow
@pytest.mark.parametrize("text, scale", [("SCALE * x", 1.0), ("SCALE * x", 0.0), ("SCALE + x", 1.0)])
def test_a_row_is_marked_after_an_edit_of_a_shared_lambda_or_of_its_variables(text, scale, tmp_path):
    compared({"other": "fedavg"}, tmp_path, augment=augmentation("SCALE * x", 1.0))
    result = compared({"ours": "fedavg"}, tmp_path, resume=True, augment=augmentation(text, scale))
    assert ("change of the augment" in note_of(result, "other")) == ((text, scale) != ("SCALE * x", 1.0))


@pytest.mark.slow
def test_methods_with_their_own_variants_of_one_function_are_not_marked(tmp_path):
    for label, text in {"other": "x", "ours": "2 * x"}.items():
        result = compared({label: {"method": "fedavg", "augment": augmentation(text, 1.0)}}, tmp_path, resume=True)
    assert not note_of(result, "other")


# 3. Whatever the caption names has acted on every row


def test_a_row_without_the_uplink_is_refused_before_it_trains(tmp_path):
    methods = {"honest": method("federated"), "ours": method("federated", "drops options")}
    with pytest.raises(ValueError, match="ours is not what the caption would say, since the uplink has not acted"):
        compared(methods, tmp_path / "a", uplink="top_k:0.1")
    assert not (tmp_path / "a").exists()


def test_a_row_that_ignores_a_default_says_so_and_loses_its_mark(tmp_path):
    methods = {"honest": {"method": method("federated"), "learning_rate": 1e-4}}
    result = compared(methods | {"ours": method("federated", "own optimizer")}, tmp_path / "a")
    assert result.final("ours") > result.final("honest")
    result = report.read_comparison(tmp_path / "a")
    assert "the learning rate has not acted on it" in note_of(result) and not note_of(result, "honest")
    assert is_marked(result, "honest") and not is_marked(result)
    assert "has not acted" in result.table(style="csv")


@pytest.mark.slow
def test_a_sampler_that_ignores_the_cohort_is_refused_and_an_uplink_of_central_training_is_not(tmp_path):
    with pytest.raises(ValueError, match="the cohort has not acted on it"):
        compared({"ours": "fedavg"}, tmp_path / "a", sampler=lambda work, cohort: sampling.full(steps=work.steps))
    assert not note_of(compared({"ours": "centralised"}, tmp_path / "b", cohort=..., uplink="top_k:0.1"))


def test_a_witness_hides_no_link_of_a_chain():
    chain = optax.chain(aggregate.median(), optax.scale(2.0))
    assert _optimizer.links(witnessed("aggregator", witnessed("server", chain))) == _optimizer.links(chain)


@pytest.mark.slow
def test_a_round_in_python_keeps_its_caveat_in_a_copy(tmp_path):
    again = functools.partial(compared, [method("in_python", "uncompressed")], uplink="top_k:0.1")
    for options in ({"out": tmp_path / "a"}, {"out": tmp_path / "b", "reuse": tmp_path / "a"}):
        with pytest.raises(ValueError, match="the uplink has not acted on it"):
            again(**options)
    first, copy = (report.read_comparison(tmp_path / name) for name in "ab")
    assert copy.seconds == first.seconds and note_of(copy) == "the uplink has not acted on it."


@pytest.mark.slow
def test_an_option_that_acts_in_one_call_of_a_resumed_run_has_acted(tmp_path):
    def ours(work, **options):
        def round(params, state, server):
            return server.mean(server.train_clients(params, compressed=server.round == 2)), state

        return algorithms.in_python(round, work, **options)

    again = functools.partial(compared, [ours], tmp_path, uplink="top_k:0.1", resume=True)
    with pytest.raises(ValueError, match="the uplink has not acted on it"):
        again(rounds=2)
    assert [note_of(again(rounds=n)) for n in (4, 6)] == ["", ""]


@pytest.mark.slow
def test_a_value_that_a_method_names_counts_if_its_code_reads_it(tmp_path):
    def reads(work, learning_rate, loss):
        return shortcuts.written("federated", "own optimizer", work, loss, {} if learning_rate else None)

    def ours(work, learning_rate, loss):
        return shortcuts.written("federated", "own optimizer", work, loss, {})

    result = compared([reads, ours], tmp_path, client_map=...)
    assert not note_of(result, "reads") and note_of(result) == "the learning rate has not acted on it."


@pytest.mark.slow
def test_a_baseline_that_sends_nothing_has_no_downlink(tmp_path):
    result = compared({"ours": "local_only", "other": "fedavg"}, tmp_path, downlink="top_k:0.5", test=0.25)
    assert note_of(result) == "the downlink has not acted on it." and not note_of(result, "other")


@pytest.mark.parametrize("way", cases("federated", further=["in_python"]))
def test_bytes_that_were_not_counted_are_not_shown_as_zero(way, tmp_path):
    def ours(work):
        inner = method(way)(work, None)

        def round(state, cohort, key):
            return inner.round(state, cohort, key)[0], {}

        return inner._replace(round=round) if way == "in_python" else core.Algorithm(inner.init, round, inner.params)

    result = compared([ours], tmp_path, target=0.1, client_map=...)
    table = result.table(columns=["bytes_up", "bytes_up_to_target"], style="markdown")
    assert "| ours | not counted | not counted |" in table
    assert ("Run eagerly, in plain Python: the server of ours." in result.table(columns=["seconds"])) == (
        way == "in_python"
    )


# All three, at random

OPTIONS = {  # by the word for each, or by the name of an attack
    "uplink": {"uplink": "top_k:0.2+error_feedback"},
    "downlink": {"downlink": "quantize:4"},
    "aggregator": {"aggregator": "median"},
    "sign_flip": {"attack": "sign_flip", "attackers": 3},
    "label_flip": {"attack": "label_flip", "attackers": 3},
    "privacy": {"privacy": "local:8"},
    "clock": {"clock": "exponential:1"},
    "augmentation": {"augment": lambda key, x: x + 0.1 * jax.random.normal(key, x.shape)},
    "momentum": {"momentum": 0.5},
    "weight decay": {"weight_decay": 0.01},
    "two epochs": {"epochs": 2},
    "validation": {"result": "validation", "validation": 0.3},
    "tuning": {"tune": {"learning_rate": [0.01, 0.02]}, "validation": 0.3},
    "held out": {"hold_out": 5, "num_clients": 7},
    "seeds": {"seeds": 2},
}


def linear(scale):
    return models.Model(lambda key: jnp.zeros((300, 4)), lambda params, x, key=None: scale * x @ params)


@pytest.mark.parametrize("number", cases(0, 1, 2, further=range(3, 200)))
def test_no_table_of_a_method_that_takes_shortcuts_is_false_in_silence(number, tmp_path):
    rng = np.random.default_rng(number)
    shortcut = list(SHORTCUTS)[(number + 6) % len(SHORTCUTS)]
    ways, idle = SHORTCUTS[shortcut]
    way, chosen = str(rng.choice(ways)), {name for name in OPTIONS if rng.random() < 0.25}
    chosen -= {"sign_flip"} if "label_flip" in chosen else set()
    chosen -= {"privacy"} if rng.random() < 0.5 else set()
    values = ON_NOISE | {name: x for word in sorted(chosen) for name, x in OPTIONS[word].items()}
    given = chosen | {"cohort"} | {name.replace("_", " ") for name in {**values, **values.get("tune", {})}}
    memorises, edits = rng.random(2) < [0.5, 0.25]
    ours = {"ours": (shortcuts.memorising if memorises else method)(way, shortcut)}
    again = functools.partial(compared, out=tmp_path, resume=True, retrain_changed=True)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the table must speak for itself
        try:
            before = again(ours | {"other": "fedavg"}, **values | {"model": linear(2.0)}) if edits else None
            result = again(ours, **values | {"model": linear(1.0)})
        except ValueError as refusal:
            assert "privacy" in chosen or (idle & given), f"an honest method was refused: {refusal}"
            print(f"refused: {refusal}")
            return
    assert (
        max(x.max() for name, x in result["ours"].items() if name.endswith("accuracy") and "seen" not in name)
        < MEMORISED
    )
    assert "tuning" not in chosen or result.tuning("ours").curves["accuracy"].max() < MEMORISED
    if before is not None:
        assert (tmp_path / "set_aside").exists() and "model" in note_of(result, "other")
    named = chosen | {"learning rate", "batch size", "epochs", "cohort"}
    missed = {"attack" if word.endswith("_flip") else word for word in idle & named}
    assert {word for word in shortcuts.WORDS if word in note_of(result)} == missed
    assert not (missed and is_marked(result))
