"""Fleets, secure sums and privacy budgets as options of a comparison."""

import csv
import json

import jax
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.small_comparisons import TRAIN, cells_of, compared, planned

from jfed import algorithms, availability, data, graphs, local, messages, privacy, report, sampling, systems
from jfed.experiment import command
from jfed.experiment._protections import audit, inversion
from jfed.experiment.folder import _caption, _facts
from jfed.experiment.training import _checks
from jfed.privacy import by_example, users
from jfed.report._cells import Plan


def checked(methods, **values):
    """The caption of cells that have passed all checks."""
    plans = [
        Plan(one.label, "", "", 1, facts=_facts.facts(one, _checks.traced(one, "accuracy", 1)))
        for one in cells_of(methods, **values)
    ]
    return _caption.caption(plans, 1)


def test_one_comparison_has_phones_a_deadline_a_secure_sum_and_a_guarantee(tmp_path):
    system = {"train_when": "charging", "send_when": "wifi:0.8", "deadline": 2.0, "unfinished": "sent", "secure_sum": 4}
    given = {"num_clients": 60, "cohort": 8, "uplink": "quantize:4", "privacy": "central:8,bands=1,apart=2"} | system
    result = compared(["scaffold"], tmp_path, **given)
    curves, table = result["scaffold"], result.table(tmp_path / "table.csv")
    assert curves["sampled"].sum() == 32 and 0 < curves["late"].sum() < 32
    assert 0 < curves["reports"].sum() <= 32 - curves["late"].sum()
    np.testing.assert_allclose(curves["epsilon"][0, -1], 8, rtol=1e-3)
    assert curves["epsilon"][0, 0] < 6
    for words in ("simulated time", "energy", "sampled", "late", "counted", "discarded rounds", "ε"):
        assert words in table
    for words in (
        "8 sampled",
        "phones",
        "training: charging",
        "sending: WiFi (80 % of the time)",
        "deadline is 2 s",
        "sent as far",
        "at least 4 updates",
        "ε = 8 and δ = 1e-05",
        "at most 2 rounds",
        "when they take part",
    ):
        assert words in result.caption
    with pytest.raises(ValueError, match="deadline"):
        compared(["scaffold"], tmp_path, resume=True, accept_changes=True, **given | {"deadline": 3.0})
    with pytest.raises(ValueError, match="rounds"):  # for which the noise was calibrated
        compared(["scaffold"], tmp_path, resume=True, **given | {"rounds": 6})


def test_compression_saves_simulated_time(tmp_path):
    fleet = systems.devices(up=1.0)
    result = compared({"plain": "fedavg", "signs": "fedavg:uplink=sign"}, tmp_path, fleet=fleet, rounds=2)
    for method in ("plain", "signs"):
        np.testing.assert_allclose(result[method]["simulated_seconds"], result[method]["bytes_up"] / 3)
    assert result["signs"]["simulated_seconds"][0, -1] == 22 and "a given fleet" in result.caption


@pytest.mark.parametrize(
    "values, message",
    cases(
        ({"learning_rate": 1000.0}, "clipped the update of the last round"),
        further=[({"deadline": 1e-3}, "discarded all rounds")],
    ),
)
def test_a_secure_sum_that_loses_the_updates_is_an_error(values, message, tmp_path):
    with pytest.warns(messages.Diverged), pytest.raises(ValueError, match=message):
        compared(["fedavg"], tmp_path, secure_sum=2, rounds=2, **values)


def test_a_secure_sum_widens_its_range_for_large_updates(tmp_path):
    curves = compared(["fedavg"], tmp_path, secure_sum=2, rounds=3, every=1, learning_rate=100.0)["fedavg"]
    assert curves["widened"][0].tolist() == [1, 0, 0] and not curves["saturated"][0, 1:].any()


def test_the_caption_names_what_functions_have_added():
    def timed(work, **options):
        return systems.clocked(
            algorithms.fedavg(work, **options),
            systems.devices(),
            batch_size=10,
            deadline=1.5,
            available=systems.charging(jax.random.key(0)),
        )

    def work(loss):
        return privacy.private_examples(
            local.sgd(loss, optax.sgd(0.01), batch_size=10), clip=1.0, noise=1.0, batch_size=10
        )

    def sampler(work):
        return availability.dropout(sampling.full(steps=work.steps), 0.3)

    caption = checked([timed], work=work, sampler=sampler, summed_as=privacy.fixed_point(largest=100.0), cohort=...)
    for words in (
        "DP-SGD",
        "summed by privacy.fixed_point(largest=100)",
        "availability.dropout(sampling.full(), rate=0.3)",
        "deadline is 1.5 s",
        "training: charging",
    ):
        assert words in caption


@pytest.mark.slow
def test_the_column_of_dp_fedavg_has_the_delta_and_the_accountant_of_its_noise(tmp_path):
    result = compared(["dp_fedavg:epsilon=1,delta=1e-3"], tmp_path, cohort=None, rounds=2)
    np.testing.assert_allclose(result.cells[0].curves["epsilon"][0, -1], 1, rtol=1e-3)


@pytest.mark.parametrize(
    "method, values, message",
    [
        ("fedamp", {"privacy": "central:8", "test": 0.2}, "needs each client's message.* Try privacy=local"),
        ("scaffold", {"privacy": "local:8"}, "send more than an update"),
        ("fedlc", {"privacy": "example:8"}, "all examples of a client at once"),
        ("fedbuff:concurrency=4,buffer=2", {"privacy": "central:8"}, "order of their arrival"),
        ("ccvr", {"privacy": "central:8"}, "statistics of their features"),
        ("dpsgd", {"privacy": "central:8", "cohort": ...}, "takes no `summed_as`"),
        ("centralised", {"privacy": "central:8", "cohort": ...}, "pools the examples"),
        ("fedavg", {"privacy": "central:8", "aggregator": "median"}, "sees every client's message"),
        ("fedavg", {"privacy": "central:8", "standardise": True}, "moments for standardising.* public_data=.'x'"),
        (
            "fedavg",
            {"privacy": "central:8", "sampler": lambda work: sampling.by_size(2, steps=work.steps)},
            "its own sampler",
        ),
        ("fedavg", {"privacy": "distributed:8", "uplink": "quantize:4"}, "finer grid"),
        ("fedavg", {"privacy": 8}, "needs a unit"),
        ("fedavg", {"privacy": "central:8,apart=2"}, "Give train_when"),
        ("centralised", {"privacy": "example:8,apart=2"}, "invites no devices"),
        ("fedavg", {"tune": {"privacy": ["central:2", "central:8"]}}, "as `settings`"),
        ("dp_fedavg", {"grid": {"epsilon": [2.0, 8.0]}}, "epsilon.* as `settings`"),
        ("fedavg", {"privacy": "local:8", "aggregator": "fltrust"}, "trains on examples of the clients"),
        ("ad_psgd", {"privacy": "example:8", "cohort": ...}, "more often than can be accounted"),
        ("dp_fedavg:delta=1e-5", {"first": 2}, "Give privacy=central:8"),
        ("dp_fedavg:delta=1e-5", {"privacy": "central:8"}, "adds its own noise"),
        ("fedbuff:concurrency=4,buffer=2", {"secure_sum": 3}, "buffer=3"),
        ("fedbuff:concurrency=4,buffer=2", {"deadline": 1, "duration": availability.exponential(1.0)}, "duration"),
        ("fedavg", {"audit": 100}, "runs without that option"),
        ("fedavg", {"secure_sum": 2, "uplink": "top_k:0.1"}, "top_k cannot be added up"),
        ("fedavg", {"secure_sum": 4}, "at most 3 updates"),
        ("fedavg", {"secure_sum": 3, "first": 2}, "would end before"),
        ("fedavg", {"unfinished": "sent"}, "every client finishes"),
        ("fedavg", {"deadline": 1, "clock": "exponential:1"}, "Leave one of them out"),
        ("fedavg", {"train_when": "chargin"}, "do you mean charging"),
        ("fedavg", {"fleet": systems.servers(5)}, "Fleet of 6 devices"),
        (lambda work, **options: algorithms.fedavg(work), {"secure_sum": 2}, "does not use the secure sum"),
        (lambda work, **options: algorithms.fedavg(work), {"privacy": "central:8"}, "data without the DP noise"),
        (lambda work, **options: algorithms.fedavg(work), {"privacy": "local:8"}, "data without the DP noise"),
        (
            lambda work, loss: algorithms.fedavg(local.gradient(loss)),
            {"privacy": "example:8,sampling=false"},
            "a `step` of your own",
        ),
    ],
)
def test_what_would_void_a_guarantee_or_a_saving_is_refused_with_its_reason(method, values, message):
    with pytest.raises(ValueError, match=message):
        checked(
            [method],
            **{"cohort": 3}
            | values
            | ({"privacy": f"{values['privacy']},sampling=false"} if values.get("privacy") == "central:8" else {}),
        )


def test_a_method_may_go_without_a_budget_and_one_that_sends_nothing_needs_none():
    with pytest.warns(messages.DoubtfulTraining, match="leaves fedavg hardly any signal"):
        caption = checked(["fedavg", "fedprox:privacy=none", "local_only"], privacy="local:8", test=0.2)
    assert "local user-level, with ε = 8 and δ = 1e-05 (only fedavg)" in caption


def write_table(path, rows):
    with open(path, "w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([["site", "age", "kind", "ill"], *rows])
    return path


ROWS = [["ab"[i % 2], 20 + i, "xy"[i % 3 == 0], i % 5 // 3] for i in range(60)]
SECRET = [["c", 1e6, "secret", 1], ["c", "", "x", 0]]


def test_nothing_of_a_client_reaches_the_saved_model_through_the_preparation_of_a_table(tmp_path):
    def prepared(rows, **values):
        given = {"model": "logistic_regression", "label": "ill", "client": "site", "privacy": "local:8"} | values
        (cell,) = planned(["fedavg"], None, write_table(tmp_path / "clients.csv", rows), given)[1]
        return cell.blueprint, cell.workload.request.data.rules._replace(client=None), cell

    with pytest.raises(
        ValueError, match="the categories and the moments for standardising, computed on .* all clients without noise"
    ):
        prepared(ROWS)
    public = write_table(tmp_path / "public.csv", ROWS[:9])
    for values in ({"public_data": public}, {"public_data": "test", "test": public}):
        blueprint, rules, _ = prepared(ROWS + SECRET, **values)
        assert (blueprint, rules) == prepared(ROWS, **values)[:2] and rules.columns == {"age": 24, "kind": ["x", "y"]}
        assert blueprint.inputs[0][0] == 24

    with pytest.raises(ValueError, match="held out from the clients"):
        prepared(ROWS, public_data="test")
    rows = ROWS + [[site, *row[1:]] for site, row in zip("cd", SECRET, strict=True)]
    blueprint, rules, cell = prepared(rows, public_data="test", privacy="example:8,sampling=false")
    age = cell.clients.test.examples["x"][
        :, 0
    ].mean()  # of the rows that are held out, which are never a client's only one
    assert rules.columns == {"age": pytest.approx(age), "kind": ["x", "y"]} and not rules.gaps
    assert (
        blueprint.shape == (3,)
        and blueprint.inputs[0][0] == pytest.approx(age) == cell.clients.train.examples["x"][-1, 0]
    )


def test_a_vocabulary_or_the_features_of_a_graph_that_were_counted_on_the_clients_are_refused():
    words = data.read_words([{"who": i % 2, "text": "a b"} for i in range(9)], client="who")
    for values, message in (({}, "would contain the vocabulary"), ({"public_data": "test"}, "has been counted")):
        with pytest.raises(ValueError, match=message):
            planned(["fedavg"], None, words, {"privacy": "local:8"} | values)
    graph = graphs.from_arrays(TRAIN["x"], TRAIN["y"], np.arange(240).reshape(-1, 2))
    with pytest.raises(ValueError, match="features of the training nodes"):
        planned(["fedavg"], None, graph, {"privacy": "local:8", "standardise": True, "partition": "iid"})


def test_dp_fedavg_is_refused_for_a_model_with_the_moments_of_its_clients(tmp_path):
    with pytest.raises(ValueError, match="no epsilon would hold.*moments for standardising.*public_data="):
        compared(["dp_fedavg:epsilon=0.3,delta=1e-3"], tmp_path, standardise=True, cohort=None, rounds=1)


@pytest.mark.parametrize(
    "privacy, module",
    cases(
        ("central:1,clip=1,sampling=false,bands=1", users), further=[("central:1", users), ("example:1", by_example)]
    ),
)
def test_an_audit_stays_below_the_claim_and_exceeds_it_with_a_tenth_of_the_noise(privacy, module, monkeypatch):
    wide = {
        "x": np.random.default_rng(0).normal(size=(1200, 400)).astype(np.float32),
        "y": np.arange(1200, dtype=np.int32) % 3,
    }
    clients = (
        {"num_clients": 2, "cohort": None, "batch_size": 100}
        if module is by_example
        else {"num_clients": 20, "cohort": 10}
    )
    (cell,) = cells_of(
        ["fedavg"], train=wide, test=wide, model="logistic_regression", privacy=privacy, audit=600, **clients
    )
    population, honest = cell.clients.of_seed(0)[0], module.normal
    assert audit.lower_bound(cell, population, 0) < 1
    monkeypatch.setattr(module, "normal", lambda key, like, scale: honest(key, like, scale / 10))
    assert audit.lower_bound(cell, population, 0) > 1


@pytest.mark.parametrize(
    "values, is_recovered",
    cases(
        ({"privacy": "central:1,sampling=false,bands=1"}, True),
        ({"secure_sum": 30}, False),
        further=[
            ({}, True),
            ({"privacy": "local:8"}, False),
            ({"privacy": "example:2"}, False),
            ({"privacy": "distributed:2"}, False),
        ],
    ),
)
def test_the_server_recovers_an_example_unless_a_protection_precedes_it(values, is_recovered, tmp_path):
    images = {"x": np.random.default_rng(0).random((240, 6, 6, 1), np.float32), "y": TRAIN["y"]}
    (cell,) = cells_of(
        ["fedavg"], train=images, test=images, model="mlp:16", num_clients=30, cohort=None, invert=True, **values
    )
    psnr = inversion.recovered(cell, cell.clients.of_seed(0)[0], 0, tmp_path)["inversion_psnr"]
    assert (psnr > 25 if is_recovered else psnr < 12) and (tmp_path / "inversion.png").exists()


def test_the_command_predicts_the_words_of_authors_at_two_budgets(tmp_path, capsys):
    texts = ["the cat sat down", "a dog ran off", "the dog sat up"]
    rows = [{"author": f"u{i % 12}", "post": texts[i % 3]} for i in range(60)]
    (tmp_path / "posts.jsonl").write_text("\n".join(map(json.dumps, rows)), encoding="utf-8")
    options = """
        --text post --client author --length 4 --model word_lstm:embedding=4,hidden=4 --methods fedavg
        --privacy example:2,sampling=false example:8,sampling=false --invert --rounds 1 --seeds 1 --public-data test
    """
    command.compare(["--data", str(tmp_path / "posts.jsonl"), "--out", str(tmp_path / "out"), *options.split()])
    result, printed = report.read_comparison(tmp_path / "out"), capsys.readouterr().out
    assert [round(cell.curves["epsilon"][0, -1], 2) for cell in result.cells] == [2, 8]
    np.testing.assert_allclose(result.cells[0].curves["perplexity"], np.exp(result.cells[0].curves["loss"]), rtol=1e-5)
    assert all(
        words in printed for words in ("top-3 accuracy", "perplexity", "tokens recovered", "accuracy_over_epsilon.pdf")
    )
    assert len(json.loads((tmp_path / "out/vocabulary.json").read_text(encoding="utf-8"))) == 11
    assert len((result.cells[0].folder / "epsilon_by_client.csv").read_text(encoding="utf-8").split()) == 13
