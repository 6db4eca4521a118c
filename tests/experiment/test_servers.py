"""Server optimizers by name, and whom a server's rate reaches."""

import numpy as np
import optax
import pytest
from helpers.small_comparisons import cells_of, compared

from jfed import algorithms
from jfed.experiment import command

FEDBUFF = "fedbuff:concurrency=3,buffer=2"


def two_steps(cell):
    """Of the server that a method gets, along the pseudo-gradients 2 and 1; None if it gets none."""
    server = cell.first().protected_arguments().get("server")
    if server is None:
        return None
    first, state = server.update(np.float32(2), server.init(np.float32(0)), round=0)
    return pytest.approx([-float(first), -float(server.update(np.float32(1), state, round=1)[0])], rel=1e-4)


@pytest.mark.parametrize("method", [FEDBUFF + ",", "scaffold:", "fednova:", "fedprox:", "moon:"])
def test_a_methods_own_rate_and_momentum_make_its_server(method):
    (cell,) = cells_of([f"{method}server_rate=3,server_momentum=0.5"], model="mlp:4")
    assert two_steps(cell) == [6, 6]


def test_a_shared_rate_stays_with_the_method_that_has_one_unless_a_server_is_named(capsys):
    cells = cells_of(["fedadam", FEDBUFF, "fedprox", "scaffold:server=sgd"], server_rate=0.5)
    assert list(map(two_steps, cells)) == [None, None, None, [1, 0.5]]
    assert "server_rate does not reach fedbuff" in capsys.readouterr().err
    cells = cells_of(["fedavg", FEDBUFF], tune={"server_rate": [0.5, 2.0]})
    assert list(map(two_steps, cells)) == [None, [1, 0.5]]


def test_a_method_that_has_its_own_server_names_a_fix_that_works():
    cells = cells_of(["fedavg:server=none", "fedprox", "federated:server_rate=3"], server="sgd:momentum=0.5")
    assert list(map(two_steps, cells)) == [None, [2, 2], [6, 6]] and all(cell.made() for cell in cells)
    with pytest.raises(ValueError, match="along with server_rate and server_momentum, or use the method federated"):
        cells_of(["fedavg:server_rate=3"])[0].made()


def test_a_learning_rate_beside_a_server_rate_is_that_of_the_clients():
    cells = cells_of(["fedadam:server_rate=0.1,learning_rate=2", "fedadam:learning_rate=2"])
    assert [(cell.values["server_rate"], cell.values["learning_rate"]) for cell in cells] == [(0.1, 2), (2, 0.05)]


def test_a_function_keeps_the_values_that_it_names():
    received = []

    def mine(work, server="", server_rate=1.0):
        received.append((server, server_rate))
        return algorithms.fedavg(work)

    cells_of([mine], server="north", server_rate=3.0)[0].made()
    assert set(received) == {("north", 3.0)}
    assert two_steps(cells_of(["afl:server=sgd:2,server_rate=0.3"])[0]) == [4, 2]


def test_a_server_may_come_from_a_file(tmp_path):
    (tmp_path / "mine.py").write_text("import optax\ndef ours(learning_rate): return optax.sign_sgd(learning_rate)")
    assert two_steps(cells_of([FEDBUFF], server=f"{tmp_path}/mine.py:ours", server_rate=3)[0]) == [3, 3]


@pytest.mark.parametrize(
    "values, message",
    [
        ({"server": "adagrad", "server_momentum": 0.5}, "since it has no momentum"),
        ({"server": "sgd:2", "server_rate": 3}, "learning_rate is already set"),
        ({"server": optax.sgd(1.0), "server_rate": 3}, "not used by any method"),
        ({"server": "adan"}, "do you mean adam"),
        ({"server": 3}, "or server_rate"),
        ({"server_rate": -1}, "set it with server_rate"),
    ],
)
def test_a_value_that_would_not_count_is_refused(values, message):
    with pytest.raises(ValueError, match=message):
        cells_of([FEDBUFF], **values)[0].made()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["adam", "yogi", "adagrad"])
def test_an_adaptive_server_is_that_of_its_method(name, tmp_path):
    result = compared({"named": f"fedprox:mu=0,server={name}", "own": f"fed{name}"}, tmp_path)
    np.testing.assert_allclose(result["named"]["loss"], result["own"]["loss"], rtol=1e-6)


@pytest.mark.slow
def test_the_command_tunes_the_server_of_fedbuff_and_resumes_only_with_it(tmp_path, capsys):
    line = f"--methods {FEDBUFF} --model logistic_regression --rounds 4 --seeds 1 --out {tmp_path}"
    line += " --tune server_rate=0.000001,0.01 --server"
    command.compare([*line.split(), "adam"])
    printed = capsys.readouterr().out
    assert "server rate 0.01" in printed and "server adam" in printed
    with pytest.raises((ValueError, SystemExit), match="server was 'adam'"):
        command.compare([*line.split(), "yogi", "--resume"])
