"""Who trains on which examples in a scenario, and on which they are tested; nothing is trained here."""

import jax
import numpy as np
import pytest
from helpers.small_comparisons import TEST, TRAIN, Y, caption_of, cells_of

from jfed import data, messages, models
from jfed.experiment._workloads.clients import examples_of
from jfed.experiment._workloads.data import contents, reading

DOMAINS = data.population(TRAIN | {"id": np.arange(240)}, [60] * 4)  # domain i has the ids from 60 i


def cell_of(method="fedavg", **values):
    return cells_of([method], **{"train": DOMAINS, "test": 0.25, "num_clients": ..., "cohort": None} | values)[0]


def drawn(method="fedavg", **values):
    return jax.device_get(cell_of(method, **values).clients.of_seed(1))


def ids(part):
    return set(np.asarray(examples_of(part)["id"]).tolist())


def in_round(cell, t):
    """The ids of each client's examples in a round."""
    population, _ = cell.clients.of_seed(0)
    cohort = jax.device_get(cell.made().sampler(population, jax.random.key(0), t))
    return [cohort.examples["id"][first : first + n] for first, n in zip(cohort.start, cohort.size, strict=True)]


def test_a_held_out_domain_is_tested_whole_with_true_labels_and_reaches_no_training_or_statistic():
    values = {"hold_out": 1, "shift": "noisy_labels:1,kind=pair", "clients_per_domain": 2}
    population, tests = drawn(**values)
    assert ids(tests.main) == set(range(60, 120)) and np.array_equal(tests.main["y"], Y[tests.main["id"]])
    assert np.array_equal(population.examples["y"], (Y[population.examples["id"]] + 1) % 3)
    assert [set(data.client(population, i)["id"] // 60) for i in range(6)] == [{0}, {0}, {2}, {2}, {3}, {3}]
    assert ids(population) ^ ids(tests.beside["seen"].main) == set(range(240)) - ids(tests.main)
    mean, _ = cell_of(hold_out=0.5, test=None, standardise=True).blueprint.inputs
    np.testing.assert_allclose(mean, TRAIN["x"][:120].mean(0), atol=1e-6)


def test_a_shift_changes_training_and_test_inputs_of_the_chosen_clients_only():
    population, tests = drawn(shift="noise:1", shifted=[0, 2], tests="domains", clients_per_domain=2)
    for examples in (population.examples, tests.main.examples):
        assert np.array_equal(np.any(examples["x"] != TRAIN["x"][examples["id"]], 1), examples["id"] // 60 % 2 == 0)
    assert [set(part.examples["id"] // 60) for part in tests.named] == [{0}, {1}, {2}, {3}]
    assert "changed by Gaussian noise (σ = 1) at client 0, client 2" in caption_of(
        [cell_of(shift="noise:1", shifted=[0, 2])]
    )


def test_a_stage_has_its_classes_and_what_was_kept_of_earlier_ones():
    cell = cell_of(tasks=[[2], [0], [1]], rounds=6, stage_rounds=[1, 3, 2], every=..., replay=6)
    for first, second, third in zip(*(in_round(cell, t) for t in (0, 3, 4)), strict=True):
        assert set(Y[first]) == {2} and len({*first // 60, *third // 60}) == 1
        assert [np.sum(Y[second] == label) for label in (2, 1)] == [6, 0]
        assert [np.sum(Y[third] == label) for label in (2, 0)] == [3, 3]
        assert set(third[Y[third] != 1]) < set(second)
    population, validation = cell.clients.for_tuning()
    assert not ids(population) & ids(validation.main)
    (pooled,) = in_round(cell_of("centralised", tasks=3, rounds=6), 2)
    assert set(Y[pooled]) == {1} and set(pooled // 60) == {0, 1, 2, 3}


def test_stages_may_be_populations_with_more_clients_or_changes_of_one():
    two = data.population(jax.tree.map(lambda x: x[:40], DOMAINS.examples), [20, 20])
    cell = cell_of(train=data.in_stages([two, DOMAINS]), tasks="stage")
    assert [[len(own) > 0 for own in in_round(cell, t)] for t in (1, 2)] == [[True, True, False, False], [True] * 4]
    _, tests = drawn(tasks=["none", "noise:1"], test=TEST)
    assert [np.array_equal(part["x"], TEST["x"]) for part in tests.named] == [True, False]


def test_a_client_to_forget_helps_only_a_method_that_unlearns_and_is_not_in_the_main_test():
    for method, expected in {"fedavg": [45, 0, 0], "fedosd": [45, 45, 0]}.items():
        cell = cell_of(method, forget=2, rounds=10, attack="label_flip")
        assert [len(in_round(cell, t)[2]) for t in (5, 6, 8)] == expected and cell.values["attackers"] == [2]
    population, tests = drawn("centralised", forget=2, rounds=10)
    assert {i // 60 for i in ids(population) | ids(tests.main)} == {0, 1, 3}
    assert {i // 60 for i in ids(tests.beside["forgotten"].main)} == {2}


def test_the_loss_of_a_task_has_only_the_classes_so_far():
    cell = cell_of(tasks=[[2, 0], [1]], model=models.from_pair(lambda key: (), lambda params, x: x[:, :3]))
    batch = {"x": np.zeros((2, 4), np.float32), "y": np.array([0, 0]), "stage": np.array([0, 1])}
    np.testing.assert_allclose(jax.jit(cell.values["loss"])((), batch), np.log([2, 3]), rtol=1e-6)


def test_local_steps_are_the_same_for_clients_of_any_size():
    cell = cell_of(train=data.population(TRAIN, [5, 235]), local_steps=7)
    assert cell.made().sampler(cell.clients.of_seed(0)[0], jax.random.key(0), 0).steps.tolist() == [7, 7]
    assert "Local steps: 7." in caption_of([cell]) and "epochs" not in caption_of([cell])


def test_a_function_keeps_an_argument_with_the_name_of_an_option():
    cell = cell_of(lambda work, shift, tasks, clock: None, shift=0.5, tasks="a", clock=3)
    assert (cell.clients.have_test_sets, cell.clock, cell.values["shift"]) == (False, None, 0.5)
    _, baseline = cells_of([lambda work, replay=5: None, "fedreplay"], tasks=2)
    assert baseline.clients.scenario.replay == 300


def test_neither_tuning_nor_a_server_sees_what_any_seed_holds_out_or_forgets():
    cell = cell_of(train=DOMAINS.examples, num_clients=4, hold_out=0, aggregator="fltrust", attackers=[2])
    seen = ids(cell.threat.root.examples) | ids(cell.clients.for_tuning()[0])
    assert not seen & ids(cell.clients.of_seed(2)[1].main) and cell.values["attackers"] == [1]
    assert min(ids(cell_of(forget=0, rounds=10, aggregator="fltrust").threat.root.examples)) >= 60


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"hold_out": "photo"}, "no such client"),
        ({"hold_out": 1.0}, "4 of 4 clients"),
        ({"shifted": 0.5}, "Give shift too"),
        ({"shift": "rotat:3"}, "rotate:30"),
        ({"tasks": 3, "rounds": 10}, "Give rounds=9"),
        ({"tasks": 3, "rounds": 9}, "Give every=1"),
        ({"tasks": [[0, 1], [1, 2]]}, "each class to one stage"),
        ({"tests": "clients", "test": TEST}, "Give test=0.2"),
        ({"method": "fedlwf"}, "Give tasks=5"),
        ({"method": "fedrep", "model": "mlp:4", "local_steps": 3}, "counts epochs"),
        ({"tasks": [1, 2]}, "one number of tasks"),
        ({"metrics": lambda y_true, y_pred: 0}, "in a list"),
        ({"metrics": ["auk"]}, "among auc"),
    ],
)
def test_a_scenario_that_cannot_run_is_refused_with_a_fix(values, words):
    with pytest.raises(ValueError, match=words):
        cell_of(**values)


def series(tmp_path, days, form="2024-01-{:02}", **options):
    rows = [f"{form.format(day)},{site},{day + level}" for day in days for site, level in (("a", 0), ("b", 100))]
    (tmp_path / "load.csv").write_text("\n".join(["day,site,load", *rows]))
    given = {"label": "load", "client": "site", "time": "day", "window": 3, "horizon": 2} | options
    return reading.read(tmp_path / "load.csv", None, given)


@pytest.mark.parametrize("form", ["2024-01-{:02}", "{}", "{:02}.01.2024", "1/{}/2024", "2024-01-01T00:{:02}:00+01:00"])
def test_a_table_is_sorted_by_its_times_and_its_end_is_held_out(tmp_path, form):
    read = series(tmp_path, np.random.default_rng(0).permutation(14) + 1, form)
    assert read.test.examples["y"].tolist() == [[12, 13], [13, 14], [112, 113], [113, 114]]
    assert data.client(read.train, 0)["x"][-1].tolist() == [[7], [8], [9]]
    assert contents.contents(read)["clients"] == [{"name": name, "train": 7, "test": 2} for name in "ab"]


def test_times_that_are_missing_repeated_or_ambiguous_are_named(tmp_path):
    with pytest.warns(messages.DoubtfulData, match="2024-01-20.*missing time steps"):
        series(tmp_path, [*range(1, 12), 20])
    with pytest.raises(ValueError, match=r"twice.*--client"):
        series(tmp_path, range(1, 12), client=None)
    with pytest.raises(ValueError, match="as in 2024-12-31"):
        series(tmp_path, range(1, 12), "{}/01/2024")


def test_adam_with_a_kept_state_has_moments_for_each_client():
    cell = cell_of("fedavg:keep_optimizer=yes", client_optimizer="adam", local_steps=1)
    state = jax.eval_shape(lambda key: cell.made().algorithm.init(cell.model.init(key)), jax.random.key(0))
    assert [x.shape for x in jax.tree.leaves(state)].count((4, 4, 3)) == 2


@pytest.mark.parametrize("test", [{"x": TEST["x"]}, {"y": TEST["x"][:, 0]}, TEST["x"], ()])
def test_the_contents_are_listed_also_beside_test_examples_without_classes(test):
    read = reading.read(data.Images({"y": np.array([0, 1, 1])}, None, ["a", "b"], []), test, {})
    assert contents.contents(read)["classes"] == [{"name": "a", "train": 1}, {"name": "b", "train": 2}]
