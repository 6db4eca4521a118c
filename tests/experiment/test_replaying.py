"""A comparison follows the draws of another program, and a replay finds where the two part."""

import functools
import json
import warnings

import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from authors import checks, network
from helpers import small_comparisons

from jfed import algorithms, data, experiment, local, messages, models
from jfed._host import _torch
from jfed.experiment import command, protocols

MODEL = models.from_pair(lambda key: {"w": jnp.zeros((4, 3)), "b": jnp.zeros(3)}, problem.logits)
RATE, COHORTS = 0.2, [[0, 3, 5], [11, 3], [5, 9, 7, 0], [3, 11], [2, 8]]
RECIPE = {"learning_rate": RATE, "batch_size": 4, "epochs": 2, "drop_last": True, "equal_weights": True}


def their_run(slip=None):
    """FedAvg with equal weights and drop_last as a plain loop; `slip` is a round in which its bias is wrong."""
    rng, weights, batches = np.random.default_rng(0), [{name: np.float64(x) for name, x in problem.PARAMS.items()}], []
    for round, cohort in enumerate(COHORTS, 1):
        batches.append({})
        trained = []
        for client in cohort:
            w, examples, size = weights[-1], problem.examples_of(client), problem.SIZES[client]
            orders = [rng.permutation(size)[: size // 4 * 4].reshape(-1, 4) for _ in range(2)]
            batches[-1][client] = np.concatenate(orders).tolist()
            for rows in batches[-1][client]:
                gradient = problem.numpy_gradient(w, examples["x"][rows], examples["y"][rows])
                w = {name: w[name] - RATE * gradient[name] for name in w}
            trained.append(w)
        weights.append({name: np.mean([w[name] for w in trained], 0) for name in trained[0]})
        weights[-1]["b"] += 1e-3 * (round == slip)
    return weights, batches


def replayed(weights, batches, **options):
    options = RECIPE | {"cohorts": COHORTS, "batches": batches} | options
    with pytest.warns(messages.Diverged, match="4 of 12 clients have less than a batch"):
        return experiment.replay("fedavg", MODEL, problem.POPULATION, weights, **options)


def test_a_replay_agrees_with_a_plain_loop_and_finds_a_slip_in_its_round_and_tensor():
    weights, batches = their_run(slip=3)
    replay = replayed(weights, batches)
    assert replay.first[:3] == (3, "b", None) and replay.first.gap == pytest.approx(1e-3, rel=1e-3)
    assert max(one.gap for one in replay.differences if one.round < 3) < 1e-6
    assert "after round 3, by 1.0e-03 in b; 1 of its 2 tensors differs." in str(replay)


@pytest.mark.parametrize("prefix", ["module.", "_orig_mod.module."])
def test_the_prefix_of_a_wrapped_module_is_dropped_unless_the_model_has_it(prefix):
    state = {f"{prefix}w": 1, f"{prefix}b": 2}
    assert _torch.unwrapped(state, {"w", "b"}) == {"w": 1, "b": 2}
    assert _torch.unwrapped(state, state.keys()) == state


@pytest.mark.slow
def test_a_run_of_data_parallel_is_replayed():
    weights, batches = their_run()
    assert replayed([{f"module.{name}": x for name, x in one.items()} for one in weights], batches).first is None


def test_a_method_that_always_weighs_equally_says_so_if_it_is_told_not_to():
    fedavg, feddyn = small_comparisons.cells_of(["fedavg", "feddyn"], equal_weights=False)
    with warnings.catch_warnings(action="error"):
        fedavg.made()
    with pytest.raises(ValueError, match="feddyn never weighs its clients by their sizes"):
        feddyn.made()


def test_user_level_privacy_and_a_problem_say_that_they_weigh_equally_if_they_are_told_not_to():
    by_examples, by_users = (
        small_comparisons.cells_of(["fedavg"], equal_weights=False, privacy=budget)[0]
        for budget in ("dp_sgd:8", "central_dp:8")
    )
    with warnings.catch_warnings(action="error"):
        by_examples.made()
    with pytest.raises(ValueError, match="user-level DP needs all clients to count the same"):
        by_users.made()
    convex = {"problem": "logistic:0.1", "rounds": 2, "equal_weights": False}
    with pytest.raises(ValueError, match="in the objective of a problem"):
        small_comparisons.planned(["fedavg"], None, "heart", convex)[1][0].made()


@pytest.mark.slow
def test_another_weighting_shows_in_the_first_round_with_its_usual_causes():
    replay = replayed(*their_run(), equal_weights=False)
    assert replay.first.round == 1 and "equal_weights" in str(replay)


def test_a_real_run_of_pfllib_with_shuffled_minibatches_is_replayed_and_a_planted_difference_is_found():
    stored = checks.stored("pfllib.minibatches")
    weights = [checks.part(stored, owner) for owner in ("init", *(f"round{t}" for t in range(1, 6)))]
    weights[4] = weights[4] | {"base.3.bias": weights[4]["base.3.bias"] + 1e-3}
    options = {name: x for name, x in json.loads(str(stored["recipe"])).items() if x is not None}
    options |= {"cohorts": stored["cohorts"], "batches": json.loads(str(stored["batches"]))}
    clients = data.by_owner({"x": stored["x"], "y": stored["y"]}, stored["owner"])
    replay = experiment.replay("fedavg", network.model_of(weights[0]), clients, weights, **options)
    assert replay.first[:2] == (4, "base.3.bias")
    assert sorted(one.gap for one in replay.differences)[-2] < 1e-5


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*less than a batch")
@pytest.mark.parametrize("by", ["options", "files", "protocol"])
def test_a_comparison_follows_the_same_draws_and_says_so(tmp_path, by):
    weights, batches = their_run()
    draws = {"cohorts": COHORTS, "batches": batches}
    if by == "files":
        for name, value in draws.items():
            (tmp_path / f"{name}.json").write_text(json.dumps(value))
        draws = {name: str(tmp_path / f"{name}.json") for name in draws}
    options = (
        {"protocol": protocols.Protocol(name="theirs", values=RECIPE | draws)} if by == "protocol" else RECIPE | draws
    )
    options |= {"num_clients": ..., "cohort": ..., "rounds": 5, "keep_models": True, "start_from": problem.PARAMS}
    options |= {"may_diverge": True}  # some clients have less than a batch
    examples = {"model": MODEL, "train": problem.POPULATION, "test": problem.POPULATION.examples}
    result = small_comparisons.compared(["fedavg"], tmp_path / "out", **examples, **options)
    problem.close(experiment.load_model(tmp_path / "out", "fedavg", model=MODEL)[1], weights[-1])
    assert all(
        words in result.caption
        for words in ("equal weights", "Batches are given", "last batch of an epoch is dropped.")
    )
    assert small_comparisons.compared(["fedavg"], tmp_path / "out", resume=True, **examples, **options).finished


@pytest.mark.slow
def test_the_command_takes_them_and_its_folder_repeats_them(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cohorts.json").write_text("[[0, 1], [2]]")
    words = "--methods fedavg centralised --data heart --model logistic_regression --rounds 2 --seeds 1 --out run"
    command.compare(
        [*words.split(), "--cohorts", "cohorts.json", "--drop-last", "--equal-weights", "--shuffle", "false"]
    )
    first = (tmp_path / "run/table.csv").read_text()
    command.compare(["--config", "run/config.yaml", "--out", "again"])
    assert (tmp_path / "again/table.csv").read_text() == first
    assert "Examples are read in their stored order." in (tmp_path / "again/caption.txt").read_text()


ALL = [{client: [list(range(10))] * 4 for client in range(6)}] * 4


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"cohorts": [[0, 1]]}, "Give rounds=1"),
        ({"cohorts": [[0, 6]] * 4}, "names client 6"),
        ({"cohorts": 3}, "is `cohort`"),
        ({"cohorts": "none.json"}, "Give a JSON file"),
        ({"cohorts": [[0]] * 4, "sampler": lambda work: None}, "both say who takes part"),
        ({"cohorts": [[0]] * 4, "privacy": "central:8"}, "Leave out `cohorts`"),
        ({"batches": ALL}, "Give cohorts too"),
        ({"batches": ALL, "cohort": None, "train": small_comparisons.TRAIN}, "Give the Population of the run"),
        ({"batches": ALL, "cohort": None, "tune": {"learning_rate": [0.1, 0.2]}}, "separate examples as `validation`"),
        ({"batches": ALL[:3], "cohort": None}, "in round 4, client 0 has 0 batches"),
        ({"batches": ALL, "cohort": None, "epochs": 2}, "has 4 batches, and takes 8 steps"),
        ({"batches": [{0: [[40]] * 4}] * 4, "cohorts": [[0]] * 4}, "reads example 40 of its 40"),
        ({"drop_last": True, "privacy": "example:8"}, "Leave out drop_last"),
        ({"equal_weights": 2}, "equal_weights"),
    ],
)
def test_draws_that_do_not_fit_are_refused_with_the_fix(tmp_path, options, words):
    with pytest.raises(ValueError, match=words):
        small_comparisons.compared(
            ["fedavg"], tmp_path, **{"train": data.population(small_comparisons.TRAIN, [40] * 6)} | options
        )


@pytest.mark.parametrize("option", [{"shuffle": False}, {"drop_last": True}, {"equal_weights": True}])
def test_a_strategy_refuses_them(option):
    with pytest.raises(ValueError, match=f"compare.{min(option)}=..."):
        small_comparisons.cells_of(["ring"], devices=2, num_clients=..., cohort=..., **option)


def test_a_method_keeps_its_own_arguments_of_these_names():
    def ours(work, cohorts=3, batches=1, **options):
        return algorithms.fedavg(work, **options)

    work = functools.partial(local.sgd, optimizer=optax.sgd(0.1))
    cells = small_comparisons.cells_of([ours], cohorts=4, batches=2, work=work, privacy="central:8")
    assert cells[0].made().algorithm and not cells[0].has_given_cohorts


FIRST = {name: np.asarray(x) for name, x in problem.PARAMS.items()}


@pytest.mark.parametrize(
    ("weights", "options", "words"),
    [
        (FIRST, {}, "give a list"),
        ([FIRST], {}, "give a list"),
        ([FIRST, FIRST], {}, "deepcopy"),
        ([{"w": FIRST["w"]}, FIRST], {}, "lack b"),
        ([FIRST | {"w": FIRST["w"].T}, FIRST], {}, r"w has the shape \(3, 4\)"),
        ([FIRST, {"v": FIRST["w"]}], {}, "has no v"),
        ([FIRST, FIRST], {"personal": {1: {0: FIRST}}}, "only a global model"),
        ([FIRST, FIRST], {"rounds": 3}, "Leave it out"),
    ],
)
def test_weights_that_cannot_be_compared_are_refused_with_the_fix(weights, options, words):
    with pytest.raises(ValueError, match=words):
        experiment.replay("fedavg", MODEL, problem.POPULATION, weights, **options)
