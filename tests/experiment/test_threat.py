"""Attacks and defences by name in comparisons, and their tables and plots."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.small_comparisons import cells_of, compared

from jfed import aggregate, algorithms, clients, local, models, poisoning, report, run, sampling
from jfed.experiment import command, registry
from jfed.experiment._attacks import checks, threat_model
from jfed.experiment.cell import initial
from jfed.experiment.training import _checks
from jfed.report import _cells, _columns
from jfed.report._orders import order_of

RNG = np.random.default_rng(0)
X = RNG.random((300, 6, 10, 1)).astype(np.float32)
Y = X[:, :3].mean((2, 3)).argmax(1).astype(np.int32)
MODEL = models.from_pair(lambda key: jnp.zeros((60, 3)), lambda w, x: (x.reshape(len(x), -1) - 0.5) @ w)
IMAGES = {"train": {"x": X[:240], "y": Y[:240]}, "test": {"x": X[240:], "y": Y[240:]}, "model": MODEL}
VALUES = {"attack": "backdoor:target=2,boost=4,share=1", "attackers": 2, "attack_end": 4, "learning_rate": 0.5}
SETTINGS = {"attack": ["none", VALUES["attack"]], "aggregator": ["mean", "multi_krum"]}


@pytest.fixture(scope="module")
def result(tmp_path_factory):
    values = {name: x for name, x in VALUES.items() if name != "attack"}
    out = tmp_path_factory.mktemp("attacks")
    return compared(["fedavg"], out, **IMAGES, **values, settings=SETTINGS, rounds=12, cohort=6)


@pytest.mark.slow
def test_a_cell_is_the_run_that_one_would_write_by_hand(result):
    [cell] = cells_of(["fedavg"], **IMAGES)
    honest = local.sgd(models.cross_entropy(MODEL), optax.sgd(0.5), batch_size=10)
    work = poisoning.malicious(honest, poisoning.attackers(2, end=4), poisoning.backdoor(target=2, boost=4, share=1))
    method = algorithms.fedavg(work, aggregator=aggregate.multi_krum(2, 4), client_map=clients.lanes(1))
    population, (params, key) = cell.clients.of_seed(0)[0], initial(cell, 0)
    moments = run.iterate(
        method, sampling.full(steps=work.steps), population, method.init(params), key, rounds=12, every=2
    )
    stamped = X[240:].copy()
    stamped[:, 1:5, 5:9] = 1
    success = [np.mean(MODEL.apply(m.state.params, stamped).argmax(1)[Y[240:] != 2] == 2) for m in moments]
    np.testing.assert_allclose(result["fedavg", f"{VALUES['attack']}, multi_krum"]["attack_success"][0], success, 1e-6)


@pytest.mark.slow
def test_a_filter_reports_whom_it_left_out(result):
    attacked, clean = result["fedavg", f"{VALUES['attack']}, multi_krum"], result["fedavg", "none, multi_krum"]
    assert attacked["malicious_left_out"][0, -1] == 1
    assert attacked["honest_left_out"][0, -1] == pytest.approx(2 * 8 / (4 * 4 + 6 * 8))  # none until round 4
    assert clean["honest_left_out"][0, -1] == pytest.approx(2 / 6)
    assert not {"attack_success", "malicious_left_out"} & clean.keys()
    assert "honest_left_out" not in result["fedavg", "none, mean"]


@pytest.mark.slow
def test_tables_have_attacks_by_defences(result):
    lines = report.attack_table(result, style="markdown", columns=["accuracy", "attack_success"]).splitlines()
    rows = [[field.strip(" *") for field in line.strip("|").split("|")] for line in lines if line.startswith("|")]
    assert [row[0] for row in rows] == ["method", "---", "mean", "Multi-Krum"] * 2
    backdoor = "backdoor (target = 2, boost = 4, share = 1)"
    assert rows[0][1:] == ["no attack", backdoor] and rows[4][1:] == [backdoor]
    success = 100 * result.final("fedavg", f"{VALUES['attack']}, mean", metric="attack_success")[0]
    assert float(rows[6][1]) == pytest.approx(success, abs=0.06)
    assert "by 2 of 6 clients, until round 4" in "".join(lines[-3:])
    assert result.order("attack_success") is min


@pytest.mark.slow
def test_the_lifespan_of_a_backdoor_counts_from_the_end_of_the_attack(result):
    shown = report.by_defence(result)
    cell = shown.cell("mean", VALUES["attack"])
    cell = cell._replace(curves=cell.curves | {"attack_success": np.array([[0.1, 1.0, 0.9, 0.7, 0.3, 0.6]])})
    shown = type(shown)(**vars(shown) | {"cells": [cell if one.folder == cell.folder else one for one in shown.cells]})
    rows = shown.table(style="csv", columns=["success_at_attack_end", "lifespan"]).splitlines()
    assert f'mean,"{VALUES["attack"]}",100,,5,' in rows  # round 9, between those of 0.7 and 0.3


@pytest.mark.slow
def test_the_page_shows_stamped_examples_and_the_durability(result):
    report.plot_durability(result, result.folder / "durability.png")
    page = report.write_page([result.folder]).read_text()
    assert all(words in page for words in ("stamped.png", "durability.png", "attack success", "malicious left out"))


def test_an_attack_beside_a_filter_measures_its_success_and_whom_it_left_out():
    [cell] = cells_of(["fedavg"], **IMAGES, attack="backdoor", aggregator="krum")
    made, (population, test) = cell.made(), cell.clients.of_seed(0)
    means = jax.eval_shape(made.evaluation.means, made.algorithm.init(initial(cell, 0)[0]), test, population)
    assert means.keys() == {"accuracy", "loss", "attack_success", "honest_left_out", "malicious_left_out"}


def traced(*methods, **values):
    return [_checks.traced(cell, "accuracy", 1) for cell in cells_of(list(methods or ["fedavg"]), **IMAGES | values)]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*the attackers stamp 1 of", "ignore:.*the paper's z is")
@pytest.mark.parametrize("kind", ["attack", "aggregator"])
def test_every_name_works_as_it_is_and_makes_another_program(kind):
    names = [name + "+median" * (name in ("nnm", "bucketing")) for name in registry.functions(kind)]
    programs = {traced(**{kind: name}, cohort=6)[0].program for name in names}
    assert len(programs) == len(names)


@pytest.mark.slow
def test_personal_models_and_peers_are_attacked_and_tested(tmp_path):
    given = IMAGES | {"test": 0.25, "attack": "backdoor:share=1", "attackers": 6}
    result = compared(["ditto", "dpsgd", "fedsgd"], tmp_path, **given, learning_rate=0.5)
    assert all(cell.curves["attack_success"][0, -1] == 1 for cell in result.cells)


@pytest.mark.slow
def test_a_killed_run_keeps_its_counts_and_history(tmp_path):
    given = IMAGES | VALUES | {"aggregator": "foolsgold"}
    whole = compared(["fedavg"], tmp_path / "whole", **given, rounds=8)["fedavg"]
    compared(["fedavg"], tmp_path / "parts", **given, rounds=2)
    parts = compared(["fedavg"], tmp_path / "parts", **given, rounds=8, resume=True)["fedavg"]
    for name in whole.keys() - {"seconds"}:
        np.testing.assert_array_equal(parts[name], whole[name])
    with pytest.raises(ValueError, match="attackers was 2, is 3"):
        compared(["fedavg"], tmp_path / "parts", **given | {"attackers": 3}, rounds=8, resume=True)


def without_times(printed):
    return [line for line in printed.splitlines() if not line.startswith("time: ")]


@pytest.mark.slow
def test_the_command_writes_all_tables_and_repeats_from_its_file(tmp_path, capsys):
    words = "--methods fedavg --model logistic_regression --rounds 4 --every 2 --seeds 1 --attack-end 2 --attackers 20"
    words += " --attack backdoor min_max --aggregator nnm+krum fltrust"
    command.compare([*words.split(), "--out", str(tmp_path)])
    first = without_times(capsys.readouterr().out)
    assert {"attacks.tex", "attacks.md", "durability.pdf", "stamped.png"} <= {path.name for path in tmp_path.iterdir()}
    command.compare(["--resume", "--out", str(tmp_path)])
    assert without_times(capsys.readouterr().out) == first


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"cohort": 20}, (10, 5)),  # 2 on average, with a deviation of 1.2
        ({"cohort": None, "attackers": 0.29}, (29, 29)),
        ({"cohort": 10, "attackers": 40}, (40, 4)),  # no rule tolerates half
        ({"cohort": 20, "attackers": [7, 3, 7], "byzantine": 1}, (2, 1)),
    ],
)
def test_a_defence_is_set_for_the_attackers_of_most_rounds(values, expected):
    [cell] = cells_of(["fedavg"], num_clients=100, aggregator="krum", **values)
    numbers = threat_model.numbers_of(cell.threat, cell.by_name())
    assert (numbers.malicious, numbers.tolerated) == expected


def test_a_function_that_has_an_argument_of_the_name_gets_the_value_as_it_is():
    seen = []

    def own(work, attack, aggregator):
        seen.append((attack, aggregator))
        return algorithms.fedavg(work)

    [cell] = cells_of([own], attack="mine", aggregator="mine too")
    cell.made()
    assert set(seen) == {("mine", "mine too")} and cell.threat is None


def test_the_root_examples_of_fltrust_are_tested_in_no_seed():
    [cell] = cells_of(["fedavg"], **IMAGES | {"test": 0.5}, aggregator="fltrust")
    root = {x.tobytes() for x in cell.threat.root.examples["x"]}
    assert len(root) == 100
    assert not any(x.tobytes() in root for x in np.asarray(cell.clients.of_seed(1)[1].examples["x"]))


def without_work(loss):
    return algorithms.fedavg(local.sgd(loss, optax.sgd(0.1), batch_size=10))


@pytest.mark.parametrize(
    ("method", "values", "words"),
    [
        ("fedavg", {"attack": "backdor"}, "do you mean backdoor"),
        ("fedavg", {"attack": "backdoor:target=3"}, "classes 0 to 2"),
        ("fedavg", {"attack": "backdoor", "attackers": 7}, "at most the 6 clients"),
        ("fedavg", {"attack": "backdoor", "attackers": 1.0}, "a share below 1"),
        ("fedavg", {"attack": "backdoor", "attack_start": 4}, "start earlier"),
        ("fedavg", {"attack": poisoning.backdoor}, "call it"),
        ("fedavg", {"attackers": 2}, "Give an attack"),
        ("fedavg", {"attack": "dba", "byzantine": 2}, "an aggregator by name"),
        ("fedavg", {"defense": "krum"}, "do you mean aggregator"),
        ("fedavg", {"aggregator": "nnm"}, r"write nnm\+median"),
        ("fedavg", {"aggregator": "krum+median"}, "only nnm and bucketing"),
        ("fedavg", {"aggregator": "bucketing+foolsgold"}, "history=False"),
        ("dpsgd", {"attack": "min_max", "cohort": ...}, "takes no aggregator"),
        ("centralised", {"attack": "backdoor", "cohort": ...}, "has no clients"),
        (without_work, {"attack": "backdoor"}, "does not take the work"),
    ],
)
def test_what_cannot_work_is_refused_with_a_fix(method, values, words):
    with pytest.raises(ValueError, match=words):
        traced(method, **values)


def test_a_trigger_that_is_faint_beside_the_pixels_warns():
    [cell] = cells_of(["fedavg"], **IMAGES | {"train": {"x": 255 * X, "y": Y}}, attack="backdoor")
    with pytest.warns(UserWarning, match="the trigger is faint"):
        checks.check(cell.threat, cell.by_name())


def test_a_backdoor_of_one_round_is_measured_from_the_first_evaluation_after_it():
    curves = {"round": np.array([[2, 4, 6]]), "attack_success": np.array([[0, 0.1, 1]])}
    cell = _cells.Cell("fedavg", "", curves, None, {}, [], None)
    assert [x.tolist() for x in _columns.after_attack(cell, 5)] == [[1], [[1]]]


def test_an_attack_on_messages_meets_the_defence_that_a_method_has_by_default():
    seen = []

    def defended(work, aggregator=aggregate.median()):  # noqa: B008
        seen.append(aggregator)
        return algorithms.fedavg(work, aggregator=aggregator)

    cells_of([defended], attack="sign_flip", attackers=1)[0].made()
    assert seen[-1].update(jnp.array([90.0, 1.0, 2.0]), seen[-1].init(0.0), weights=jnp.ones(3), round=0)[0] == 1


def test_values_that_follow_from_the_cohort_are_not_guessed_for_a_sampler_of_ones_own():
    given = {"sampler": lambda work: sampling.full(steps=work.steps), "cohort": ...}
    with pytest.raises(ValueError, match="it needs byzantine, keep"):
        cells_of(["fedavg"], **given, aggregator="multi_krum")[0].made()
    assert cells_of(["fedavg"], **given, aggregator="multi_krum:keep=4", byzantine=2)[0].made()


def test_the_attackers_are_the_same_for_all_methods_also_if_one_reads_their_number():
    cells = cells_of({"own": lambda work, attackers: algorithms.fedavg(work), "b": "fedavg"}, attack="ipm", attackers=3)
    assert [threat_model.numbers_of(cell.threat, cell.by_name()).malicious for cell in cells] == [3, 3]


def test_a_users_own_metric_called_attack_success_still_rises():
    assert order_of("report", "attack_success") is max
