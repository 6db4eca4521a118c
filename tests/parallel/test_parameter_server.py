"""A parameter server and its workers: they train what the simulation does, and none waits for the dead.

By default workers are threads, and those that need no model answer without JAX.
"""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import optax.contrib
import pytest

from jfed import run
from jfed._distributed import _transport
from jfed.core import Population
from jfed.parallel.server.arrivals import recorded
from jfed.parallel.server.asynchronous import asynchronous, delay_compensation
from jfed.parallel.server.parameter_server import run_server, run_worker

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE))
import served  # noqa: E402

sys.path.pop(0)


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


@contextlib.contextmanager
def process(role, port, argument):
    env = os.environ | {"PYTHONPATH": str(HERE.parents[1])}
    command = [sys.executable, str(HERE / "served.py"), role, str(port), str(argument)]
    one = subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        yield one
    finally:
        one.kill()
        one.communicate()


def serve_here(port, *, params=None, optimizer=None, **options):
    settings = {"workers": 2, "rounds": 200, "key": served.KEY, "authkey": served.AUTHKEY, "timeout": 60.0} | options
    start = served.params() if params is None else params
    return run_server(optimizer or optax.sgd(0.1), start, address=("127.0.0.1", port), **settings)


def work_here(port, *, params=None, **options):
    settings = {"batch": served.BATCH, "worker": 0, "authkey": served.AUTHKEY, "timeout": 60.0} | options
    start = served.params() if params is None else params
    return run_worker(served.loss, start, served.examples(), address=("127.0.0.1", port), **settings)


def beside(function, *arguments, **options):
    """Runs a function in a thread; returns what waits for its result or its exception."""
    results = []

    def target():
        try:
            results.append(function(*arguments, **options))
        except Exception as error:
            results.append(error)

    thread = threading.Thread(target=target, daemon=True)
    thread.start()

    def result():
        thread.join(60)
        assert not thread.is_alive(), "it hangs"
        return results[0]

    return result


def check_replay(result, rounds, optimizer, **engine):
    """The simulation of a real run's trace has its losses and model."""
    method = asynchronous(
        served.loss, optimizer, workers=2, arrivals=recorded(result.trace), batch=served.BATCH, **engine
    )
    population = Population(served.examples(), jnp.array([0]), jnp.array([200]))
    state, metrics = run.scan_rounds(
        method, lambda p, key, t: p.examples, population, method.init(served.params()), served.KEY, rounds=rounds
    )
    np.testing.assert_allclose(result.losses, metrics["loss"], rtol=1e-5)
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-6), result.params, method.params(state)
    )
    return state, metrics


def test_the_simulation_replays_what_workers_did_and_the_bound_holds():
    engine, port, rows = {"correction": delay_compensation(0.5), "buffer": 2}, free_port(), []
    workers = [beside(work_here, port), beside(work_here, port, worker=1, batch=served.slowly(0.01))]
    result = serve_here(port, rounds=60, bound=1, report=lambda t, row, params: rows.append((t, row)), **engine)
    assert [worker() for worker in workers] == np.bincount(result.trace.worker).tolist()
    assert result.lost == () and [t for t, _ in rows] == list(range(1, 61))
    _, metrics = check_replay(result, 60, optax.sgd(0.1), **engine)
    np.testing.assert_array_equal([row["staleness"] for _, row in rows], metrics["staleness"])
    sent = np.cumsum(result.trace.worker[:, None] == np.arange(2), axis=0)
    ahead = sent - sent.min(1, keepdims=True)
    assert ahead[result.trace.fetched].max() <= 1 and (~result.trace.fetched.any(1)).any()


@pytest.mark.slow
def test_the_simulation_replays_what_real_processes_did():
    port = free_port()
    optimizer = optax.chain(optax.sgd(0.01, momentum=0.9), optax.contrib.reduce_on_plateau(factor=0.9, patience=10))
    with process("worker", port, 0) as one, process("slow", port, 1) as two:
        result = serve_here(port, optimizer=optimizer)
        counts = [int(worker.communicate(timeout=60)[0]) for worker in (one, two)]
    assert sum(counts) == 200 and np.array_equal(np.bincount(result.trace.worker), counts) and min(counts) > 0
    state, _ = check_replay(result, 200, optimizer)
    assert optax.tree.get(state.server.optimizer, "scale") < 1  # so it received the losses


PULL = np.ones(3, np.float32)


def pulls(port, number, *, until=None, timeout=60.0, described=None):
    """A worker without JAX, whose gradient is that of w^2 / 2; it leaves before its `until`-th answer."""

    def answer(message):
        if message.number == until:
            line.close()
        (w,) = _transport.unpacked(message.payload)
        return message.number, float(np.sum(w**2) / 2), _transport.packed([w])

    hello = described or f"{sys.byteorder}-endian\n float32[3]".encode()
    with _transport.join("a test", ("127.0.0.1", port), served.AUTHKEY, timeout, (number, 0.0, hello)) as line:
        end = line.answer_all(answer)
    return end.number if end.kind == _transport.DONE else end.text()


def test_the_others_go_on_without_a_lost_worker_in_lockstep_too():
    port = free_port()
    stays, goes = beside(pulls, port, 0), beside(pulls, port, 1, until=3)
    with pytest.warns(
        UserWarning, match=r"worker 1 was lost after \d+ of 20 gradients. The server is going on with 1 of 2"
    ):
        result = beside(serve_here, port, params=PULL, rounds=20, bound=0)()
    assert isinstance(goes(), _transport.LOST)
    assert result.lost == (1,) and np.bincount(result.trace.worker).tolist() == [17, 3] and stays() == 17
    np.testing.assert_allclose(result.params, 0.9 ** len(result.losses), rtol=0.1)


def test_a_schedule_free_server_returns_the_params_to_evaluate():
    port, optimizer = free_port(), optax.contrib.schedule_free(optax.sgd(0.5), 0.5, b1=0.5)
    beside(pulls, port, 0)
    result = serve_here(port, params=PULL, optimizer=optimizer, workers=1, rounds=2)
    np.testing.assert_allclose(result.params, (0.5 + 0.25) / 2, rtol=1e-6)  # the mean of the iterates


def test_a_worker_that_announces_more_bytes_than_a_gradient_has_is_lost_at_once():
    port, hello = free_port(), f"{sys.byteorder}-endian\n float32[3]".encode()
    server = beside(serve_here, port, params=PULL, workers=1, rounds=9, timeout=600)
    with _transport.join("a test", ("127.0.0.1", port), served.AUTHKEY, 60, (0, 0.0, hello)) as line:
        line.receive()
        line._session.write((2**20).to_bytes(4))
        assert "worker 0 was lost after 0 of 9" in str(server())


def test_without_its_last_worker_the_server_says_so():
    port = free_port()
    beside(pulls, port, 0, until=2)
    with pytest.raises(ConnectionError, match="worker 0 was lost after 2 of 9 gradients, and was the last"):
        serve_here(port, params=PULL, workers=1, rounds=9)


def test_the_wrong_are_turned_away_with_reasons_and_the_right_worker_joins():
    port = free_port()
    with pytest.warns(UserWarning, match="turned away") as warned:
        server = beside(serve_here, port, params=PULL, workers=1, rounds=3)
        assert "float32[3] and not  float32[4]" in pulls(
            port, 0, described=f"{sys.byteorder}-endian\n float32[4]".encode()
        )
        assert "the server has workers 0 to 0" in pulls(port, 1)
        assert pulls(port, 0) == 3
        assert server().losses.shape == (3,)
    messages = [str(one.message) for one in warned]
    assert len(messages) == 2 and all("\n" not in message for message in messages)


def test_no_process_waits_for_ever_to_connect():
    port = free_port()
    with pytest.raises(ConnectionError, match=r"workers \[0, 1\] did not join within 0.3 s"):
        serve_here(port, params=PULL, timeout=0.3)
    with socket.create_server(("127.0.0.1", port)):
        with pytest.raises(ConnectionError, match="cannot listen there"):
            serve_here(port, params=PULL, timeout=0.3)


@pytest.mark.slow
def test_a_killed_worker_is_noticed_in_seconds():
    port, killed = free_port(), []
    with process("worker", port, 0) as one:

        def report(t, row, params):
            if t == 10:
                one.kill()
                killed.append(time.monotonic())

        with pytest.raises(
            ConnectionError, match=r"worker 0 was lost after \d+ of 1000000 gradients, and was the last"
        ):
            serve_here(port, workers=1, rounds=10**6, report=report)
        assert time.monotonic() - killed[0] < 5


@pytest.mark.slow
def test_a_worker_says_in_seconds_that_the_server_is_gone():
    port = free_port()
    with process("server", port, 10**7) as server:
        result = beside(work_here, port)
        assert server.stdout.readline() == "busy\n"
        server.kill()
        killed = time.monotonic()
        error = result()
        assert time.monotonic() - killed < 5
    assert isinstance(error, ConnectionError) and "the server was lost after" in str(error)


@pytest.mark.slow
def test_a_silent_worker_is_given_up():
    port = free_port()
    with process("worker", port, 0) as one:

        def report(t, row, params):
            if t == 10:
                one.send_signal(signal.SIGSTOP)  # neither dead nor working

        with pytest.raises(ConnectionError, match="worker 0 has been silent for 40 s after"):
            serve_here(port, workers=1, rounds=10**6, report=report, timeout=40.0)  # the worker must start in it, too


def test_a_long_report_costs_no_worker_and_is_given_the_model():
    port, seen = free_port(), []

    def report(t, row, params):
        seen.append(params())
        if t == 5:
            time.sleep(2)  # longer than both timeouts

    workers = [beside(pulls, port, worker, timeout=1.5) for worker in range(2)]
    result = serve_here(port, params=PULL, rounds=20, timeout=1.5, report=report)
    assert result.lost == () and sum(worker() for worker in workers) == 20
    np.testing.assert_array_equal(seen[-1], result.params)
    assert len({float(params[0]) for params in seen}) == 20


@pytest.mark.slow
def test_a_worker_that_still_computes_at_the_end_learns_of_it(monkeypatch):
    port, wide = free_port(), served.params(2**18)  # more than the kernel takes off a sender's hands
    monkeypatch.setattr(_transport, "GOODBYE", 0.1)
    fast = beside(work_here, port, params=wide)
    slow = beside(work_here, port, params=wide, worker=1, batch=served.slowly(10.0))
    result = serve_here(port, params=wide, rounds=5)
    assert result.lost == () and fast() == 5 and slow() == 0


MODELS = {
    "nothing": ({}, lambda p, x, key: x),
    "bfloat16, and a part without numbers": (
        {"w": jnp.ones(3, jnp.bfloat16), "none": None, "empty": jnp.zeros((0, 2))},
        lambda p, x, key: jnp.mean(p["w"]) * x,
    ),
}


@pytest.mark.parametrize(
    "name", [pytest.param("nothing", marks=pytest.mark.slow), "bfloat16, and a part without numbers"]
)
@pytest.mark.filterwarnings("ignore:training in half precision")
def test_models_of_any_leaves_are_served(name):
    (params, loss), port = MODELS[name], free_port()
    place = {"address": ("127.0.0.1", port), "authkey": b"x"}
    options = place | {"batch": lambda x, key, worker: x, "worker": 0}
    worker = beside(run_worker, loss, params, jnp.ones(2), **options)
    result = run_server(optax.sgd(0.75), params, workers=1, rounds=2, buffer=2, key=served.KEY, **place)
    assert worker() == 2
    np.testing.assert_array_equal(result.losses, [1, 1])
    assert jax.tree.structure(result.params) == jax.tree.structure(params)
    if params:
        assert result.params["w"].dtype == jnp.bfloat16
        np.testing.assert_array_equal(result.params["w"].astype(float), 0.75)


CALLS = {
    "workers=0": lambda: serve_here(5005, workers=0),
    "rounds=0": lambda: serve_here(5005, rounds=0),
    "buffer=0": lambda: serve_here(5005, buffer=0),
    "run_server(rounds=200, buffer=3): rounds must be a multiple of buffer, "
    "or the last 2 gradients would never be applied. Use rounds=201": lambda: serve_here(5005, buffer=3),
    "run_server(optimizer='sgd')": lambda: serve_here(5005, optimizer="sgd"),
    "bound=-1": lambda: serve_here(5005, bound=-1),
    "run_server(timeout=0": lambda: serve_here(5005, timeout=0),
    "run_server(address=('127.0.0.1', 0)": lambda: serve_here(0),
    "run_server(authkey of type str)": lambda: serve_here(5005, authkey=""),
    "run_worker(address=('127.0.0.1', 99999)": lambda: work_here(99999),
    "worker=-1)": lambda: work_here(5005, worker=-1),
    "run_worker(timeout=-1": lambda: work_here(5005, timeout=-1),
}


@pytest.mark.parametrize("words", CALLS)
def test_bad_input_is_an_error_of_one_line(words):
    with pytest.raises(ValueError) as error:
        CALLS[words]()
    assert words in str(error.value) and "\n" not in str(error.value)
