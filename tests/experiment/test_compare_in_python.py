"""A method whose round is Python is compared, tuned, attacked, kept and resumed like any other."""

import os
import signal
import subprocess
import sys

import jax
import numpy as np
import pytest
from helpers import eager_methods, python_rounds
from helpers.python_rounds import fedavg
from helpers.small_comparisons import MODEL, TEST, compared
from problem import close

from jfed import algorithms, checkpoint, clients, experiment, mesh, models


def check_same(result, *names):
    for name in names:
        np.testing.assert_allclose(result["ours"][name], result["theirs"][name], rtol=1e-5)


BOTH = {"ours": fedavg, "theirs": algorithms.fedavg}


def test_seeds_uplink_clock_and_attack_give_the_curves_of_the_built_in_method(tmp_path):
    options = {"uplink": "top_k:0.5", "clock": "lognormal:1,0.5", "attack": "sign_flip", "aggregator": "median"}
    result = compared(BOTH, tmp_path, seeds=2, attackers=2, **options)
    check_same(result, "loss", "train_loss", "bytes_up", "bytes_down", "simulated_seconds")
    assert len(np.unique(result["ours"]["loss"])) == 4


def test_tuning_chooses_among_the_values_of_work_and_round(tmp_path):
    def ours(work, step=1.0, **options):
        def round(params, state, server):
            mean = server.mean(server.train_clients(params))
            return jax.tree.map(lambda w, new: w + step * (new - w), params, mean), state

        return algorithms.in_python(round, work, **options)

    result = compared([ours], tmp_path, tune={"step": [-1.0, 1.0], "learning_rate": [1e-4, 0.5]})
    assert result.cell("ours").tuned == {"step": 1.0, "learning_rate": 0.5}


def test_a_number_of_the_server_has_no_best_value(tmp_path):
    def ours(work, kept, **options):
        return algorithms.in_python(lambda params, state, server: (params, state, {"kept": kept}), work, **options)

    result = compared({name: {"method": ours, "kept": len(name)} for name in ("a", "bb")}, tmp_path)
    assert "2" in result.table(columns=["server_kept"])
    assert "*" not in result.table(columns=["server_kept"])


def test_it_goes_through_the_stages_of_a_scenario(tmp_path):
    check_same(compared(BOTH, tmp_path, tasks=[[0, 1], [2]]), "accuracy", "bytes_up")


def alone(work, model, **options):
    """Clients of two architectures, which only train their own models."""

    def round(params, state, server):
        own = {"begin": lambda got, client: (client.memory, ()), "up": lambda first, last, *_: ((), last)}
        logged = {"late": server.round} if server.round > 1 else {}
        server.train_clients(None, clients=range(6), **own)
        return params, state, logged

    def memory(params, id, key):
        return model.init(key, id % 2)

    return algorithms.in_python(round, work, memory=memory, personal=lambda params, state, own, id: own, **options)


def test_personal_models_of_different_architectures_are_tested_scored_and_kept(tmp_path):
    model = models.one_of(models.mlp(4, 3), models.mlp(4, 8, 3))
    values = {"test": 0.25, "learning_rate": 0.5, "metrics": ["accuracy", "auc"], "keep_models": True}
    curves = compared([alone], tmp_path, model=model, **values)["alone"]
    assert curves["accuracy"][0, -1] > 0.6 and curves["auc"][0, -1] > 0.75
    assert not curves["bytes_up"].any() and not curves["bytes_down"].any()
    np.testing.assert_array_equal(curves["server_late"], [[np.nan, 3]])
    for client in (2, 5):
        loaded, params = experiment.load_model(tmp_path, "alone", client=client, model=model)
        assert list(params) == [str(client % 2)]
        assert np.mean(loaded.apply(params, TEST["x"]).argmax(1) == TEST["y"]) > 0.5


def test_more_rounds_continue_a_finished_comparison(tmp_path):
    whole = compared([python_rounds.scaffold], tmp_path / "whole")["scaffold"]
    compared([python_rounds.scaffold], tmp_path / "parts", rounds=2)
    np.testing.assert_array_equal(
        compared([python_rounds.scaffold], tmp_path / "parts", resume=True)["scaffold"]["loss"], whole["loss"]
    )


@pytest.mark.parametrize(
    "name", ["growing", *(pytest.param(x, marks=pytest.mark.slow) for x in ("fedavg", "scaffold"))]
)
def test_a_killed_run_resumes_to_the_same_bits(name, tmp_path):
    command = [sys.executable, python_rounds.__file__, name, tmp_path / "killed"]
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=env) as process:
        assert "7\n" in process.stdout
        process.send_signal(signal.SIGKILL)
    resumed, whole = (list(python_rounds.record(name, tmp_path / folder)) for folder in ("killed", "whole"))
    assert 0 < resumed[0][0]["round"] < python_rounds.ROUNDS
    close(resumed[-1][1], whole[-1][1], 0)
    assert resumed[-1][0] | {"seconds": 0} == whole[-1][0] | {"seconds": 0}


@pytest.mark.slow
def test_a_killed_comparison_of_clients_in_python_resumes_to_the_same_bits(tmp_path):
    killed, whole = tmp_path / "killed", tmp_path / "whole"
    command = [sys.executable, "-c", "from helpers import eager_methods; eager_methods.to_be_killed()", killed]
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=env) as process:
        assert "now\n" in process.stdout
        process.send_signal(signal.SIGKILL)
    assert process.returncode == -signal.SIGKILL
    (rows,) = [path for path in killed.rglob("metrics.jsonl") if checkpoint.latest(path.parent / "checkpoints") == 4]
    before = rows.read_text().splitlines()
    resumed, expected = (dict(eager_methods.comparison(folder)["drawing"]) for folder in (killed, whole))
    assert len(before) == 6 and rows.read_text().splitlines()[:4] == before[:4]  # with their seconds: not trained again
    np.testing.assert_equal(resumed | {"seconds": 0}, expected | {"seconds": 0})
    for seed in range(2):
        close(*(experiment.load_model(x, "drawing", seed=seed, model=MODEL)[1] for x in (killed, whole)), 0)


@pytest.mark.slow
def test_clients_in_python_give_the_same_curves_on_any_devices(request):
    def curves(**values):
        return dict(compared([eager_methods.drawing], None, uplink="top_k:0.5+error_feedback", **values)["drawing"])

    expected = curves()
    found = [curves(client_map=...), curves(client_map=clients.sharded(mesh.make(), clients.lanes(1)))]
    request.getfixturevalue("pretended_gpu")
    for one in (*found, curves(client_map=...)):
        close(one | {"seconds": 0}, expected | {"seconds": 0})
