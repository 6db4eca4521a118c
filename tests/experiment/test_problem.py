"""Comparisons on optimisation problems, and compressors by name."""

import jax
import numpy as np
import pytest
from helpers.small_comparisons import X, Y, caption_of, cells_of, compared

from jfed import algorithms, declare, experiment, report, run
from jfed.experiment import command, registry
from jfed.experiment._workloads.data import reading
from jfed.experiment.folder import _repeat

SMALL = {"problem": "quadratics:10,dimension=4", "num_clients": 3, "seeds": 1}


@pytest.fixture
def file(tmp_path):
    rows = (f"{1 if y else -1} " + " ".join(f"{j + 1}:{v}" for j, v in enumerate(x)) for x, y in zip(X, Y, strict=True))
    (tmp_path / "rows").write_text("\n".join(rows) + "\n")
    return tmp_path / "rows"


def test_a_grid_ends_in_the_digits_of_float64_and_takes_the_step_size_that_gets_there_first(tmp_path):
    grid = {"step_multiple": [2, 4, 4096]}
    result = run.compare(["ef21"], uplink="top_k:2", grid=grid, rounds=1000, target=1e-6, out=tmp_path, **SMALL)
    ends = result.grid("ef21").curves["suboptimality"][:, 0, -1]
    assert ends[0] == ends[1] < 1e-14 and result.cell("ef21").tuned == {"step_multiple": 4.0}
    costs = [result["ef21"][name][0, -1] / 1000 for name in ("bits_up", "bits_down", "gradient_calls")]
    assert costs == [2 * (64 + 8), 4 * 64, 1]
    curve = -np.log(result["ef21"]["suboptimality"][0])
    assert result.to_target("ef21") == pytest.approx(np.interp(-np.log(1e-6), curve, result["ef21"]["round"][0]))
    assert "f(x) − f*" in result.table() and "μ = 0.1," in result.caption and "Uplink: top-2." in result.caption
    assert not jax.config.jax_enable_x64


@pytest.mark.slow
def test_a_command_goes_from_a_file_to_figures_and_resumes_to_the_same_bits(file, tmp_path):
    words = f"--data {file} --problem logistic:0.1 --partition dirichlet:1 --num-clients 3 --seeds 1 --every 50"
    words += " --methods fedavg D=diana:uplink=rand_k:k=2 --keep-models"
    command.compare(f"{words} --rounds 400 --out {tmp_path / 'whole'}".split())
    command.compare(f"{words} --rounds 50 --out {tmp_path / 'parts'}".split())
    command.compare(f"--resume --rounds 400 --out {tmp_path / 'parts'}".split())
    whole, parts = (report.read_comparison(tmp_path / name) for name in ("whole", "parts"))
    for name in ("squared_distance", "gradient_calls", "bits_up"):
        np.testing.assert_array_equal(whole["D"][name], parts["D"][name])
    assert whole.final("fedavg") < 1e-14 and "300 examples" in whole.caption  # so unequal clients count once each
    assert (tmp_path / "whole/suboptimality_over_bits_up.pdf").exists()
    model, x = experiment.load_model(tmp_path / "whole", "D")
    assert np.mean((model.apply(x, X) > 0) == (Y > 0)) > 0.7
    with pytest.raises(ValueError, match="problem"):
        run.compare(["fedavg"], train=file, **SMALL | {"problem": "logistic"}, resume=True, out=tmp_path / "whole")


@pytest.mark.slow
def test_a_model_takes_a_libsvm_file_as_a_table(file):
    read = reading.read(file, file, {})
    np.testing.assert_array_equal(read.train["x"], X)
    np.testing.assert_array_equal(read.test["y"], Y > 0)


@pytest.mark.slow
def test_compressors_are_settings_and_values_to_tune(tmp_path):
    settings, tune = {"downlink": ["none", "top_k:1"]}, {"uplink": ["top_k:1", "top_k:6+ef"]}
    result = compared(["fedavg"], tmp_path, settings=settings, tune=tune, cohort=None)
    assert result.cell("fedavg", "none").tuned == {"uplink": "top_k:6+ef"}
    assert result["fedavg", "none"]["bits_up"][0, -1] == 4 * (6 + 3) * 40
    assert [result["fedavg", name]["bits_down"][0, -1] for name in settings["downlink"]] == [4 * 480, 480 + 3 * 80]


@pytest.mark.slow
def test_gradient_calls_ignore_chunks_a_clock_counts_them_and_shared_draws_differ_by_seed(file, tmp_path):
    methods = {"sgd": "fedsgd", "skip": "scaffnew", "perm": "fedsgd:uplink=perm_k", "same": "fedsgd:uplink=random_k:1"}
    given = {"problem": "logistic", "num_clients": 2, "clock": "per_step:1", "rounds": 5, "seeds": 2}
    result = run.compare(methods, train=file, out=tmp_path / "run", **given)
    assert result.final("sgd", metric="gradient_calls").tolist() == [5, 5]
    np.testing.assert_allclose(result["skip"]["simulated_seconds"], result["skip"]["gradient_calls"])
    assert [np.ptp(result.final(name)) > 0 for name in ("sgd", "perm", "same")] == [False, True, True]


def test_a_method_on_gradients_may_take_the_problem(tmp_path):
    @declare.method("Ours", gradients=True)
    def ours(work, problem):
        raise LookupError(f"mu is {problem.constants.mu}")

    with pytest.raises(LookupError, match="mu is 0.1"):
        run.compare([ours], out=tmp_path, **SMALL)


def test_compressed_gossip_takes_the_same_words():
    (cell,) = cells_of(["choco"], compressor="rand_k:2", cohort=...)
    assert cell.made().algorithm and "Compressor: rand-2." in caption_of([cell])


def test_a_users_method_keeps_its_own_values_of_these_names():
    got = []

    def ours(work, uplink, downlink, problem):
        got.append((uplink, downlink, problem))
        return algorithms.fedavg(work)

    for cell in cells_of([{"method": ours, "uplink": "wifi"}], downlink="slow", problem="hard"):
        cell.made()
    assert set(got) == {("wifi", "slow", "hard")}


def test_words_with_a_comma_stand_in_quotes():
    assert registry.method("diana:uplink='qsgd:7,per=8',step_size=1")[1]["uplink"] == "qsgd:7,per=8"
    assert _repeat.arguments({"tune": ["uplink=top_k:1,'qsgd:7,per=8'"]})["tune"] == {
        "uplink": ["top_k:1", "qsgd:7,per=8"]
    }


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"model": "two_nn"}, "one fixed objective"),
        ({"result": "validation"}, "one fixed objective"),
        ({"partition": "iid"}, "Leave out partition"),
        ({"problem": "logistic"}, "needs data"),
        ({"cohort": 2}, "needs all clients"),
        ({"learning_rate": 0.1}, "give step_size"),
    ],
)
def test_what_does_not_apply_to_a_problem_is_refused(given, words, tmp_path):
    with pytest.raises(ValueError, match=words):
        run.compare(["marina"], out=tmp_path, **SMALL | given)
    assert not jax.config.jax_enable_x64
