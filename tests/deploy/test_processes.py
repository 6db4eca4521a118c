"""A server and its nodes over loopback: threads by default, and three processes."""

import contextlib
import os
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from jfed import core, data, deploy
from jfed._distributed import _transport
from jfed.deploy import _connections, _memory, _terms, _wire, _works

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE))
import three_nodes as nodes  # noqa: E402

sys.path.pop(0)


def beside(f, *args, **options):
    """Runs a function in a thread, and returns the thread."""
    thread = threading.Thread(target=f, args=args, kwargs=options, daemon=True)
    thread.start()
    return thread


def listening(count, port=0, timeout=300):
    return deploy.listen(("127.0.0.1", port), authkey=nodes.AUTHKEY, nodes=count, timeout=timeout)


class Fake:
    """A node that doubles what it is sent, without JAX."""

    def __init__(self, client, answer=lambda request: [2 * x for x in request.arrays]):
        self.client, self.rows, self.answer = client, 10 + client, answer


def asked(number, value):
    return deploy.Request("0123456789abcdef", [np.array([value])], number, 0)


@pytest.fixture
def door():
    """A server for nodes that join during the test."""
    (port,) = nodes.free_ports(1)
    there = []

    def server():
        with listening(1, port) as others:
            there.append(others)
            ended.wait(60)

    ended = threading.Event()
    thread = beside(server)
    yield ("127.0.0.1", port), there
    ended.set()
    thread.join(30)


def appeared(there):
    """The server, once a node has joined."""
    deadline = time.monotonic() + 60
    while not there and time.monotonic() < deadline:
        time.sleep(0.01)
    return there[0]


def test_a_node_is_told_the_servers_frozen_model_in_each_request(door):
    address, there = door
    node = Fake(0, lambda request: [*request.arrays, np.array(len(request.frozen))])
    beside(deploy.run_node, node, address, authkey=nodes.AUTHKEY)
    for number, frozen in enumerate(["abc", "abcde", ""], 1):
        assert appeared(there).exchange({0: asked(number, 7)._replace(frozen=frozen)}, 30) == {0: [7, len(frozen)]}


def test_a_late_answer_does_not_count_in_a_later_round_and_who_is_gone_does_not_answer(door):
    address, there = door
    waits, late = threading.Event(), threading.Event()

    def answer(request):
        if request.number == 1:
            late.set()
            waits.wait(30)
        if request.number == 4:
            raise SystemExit  # the node dies
        return [2 * x for x in request.arrays]

    def mortal():
        with contextlib.suppress(SystemExit):
            deploy.run_node(Fake(2, answer), address, authkey=nodes.AUTHKEY)

    beside(mortal)
    beside(deploy.run_node, Fake(0), address, authkey=nodes.AUTHKEY)
    others = appeared(there)
    others.wait_for(2, 30)
    assert others.rows() == {0: 10, 2: 12}

    def exchange(number, timeout):
        answers = others.exchange({client: asked(number, 10.0 * number + client) for client in (0, 1, 2)}, timeout)
        return {client: float(x[0]) for client, (x,) in answers.items()}

    assert exchange(1, 0.5) == {0: 20.0} and late.is_set()
    began = time.monotonic()
    assert exchange(2, 20) == {0: 40.0} and time.monotonic() < began + 10  # still at work, and not waited for
    waits.set()
    assert exchange(3, 30) == {0: 60.0, 2: 64.0}
    assert exchange(4, 30) == {0: 80.0}
    assert exchange(5, 30) == {0: 100.0}


class Counts(deploy.Node):
    """A node that remembers how many of its answers have counted, without a program."""

    def __init__(self, may_answer):
        self.client, self.rows, self._first, self._may_answer = 0, 1, [np.array(0)], may_answer
        self._memory, self._terms = _memory.Memory([(0, self._first)]), _terms.Terms()
        self._in_python, self._doubts, self._digest = None, [], 0

    def _work_for(self, request, offer, size):
        work, client = core.ClientWork(*[None] * 4), core.Cohort(*request.arrays[1:])
        one = _works.Asked(work, request.arrays[:1], client, (), request.work)
        return one

    def _computed(self, one, arrays, memory):
        self._may_answer.wait(30)
        return [memory[0] + 1], [memory[0] + 1]


@pytest.mark.parametrize("answered", [False, True])
def test_a_late_answer_is_forgotten_even_if_the_server_dies_before_its_next_request(answered, tmp_path):
    (port,), may_answer, file = nodes.free_ports(1), threading.Event(), tmp_path / "memory"
    node = beside(deploy.run_node, Counts(may_answer), ("127.0.0.1", port), authkey=nodes.AUTHKEY, memory=file)
    request = asked(1, 0)._replace(arrays=[np.int32(1)] * 6)
    with pytest.raises(SystemExit), listening(1, port) as others:
        assert others.exchange({0: request}, 0.01) == {}
        if answered:
            may_answer.set()
            assert others._members.lines[0].poll(30)
        raise SystemExit
    may_answer.set()
    with listening(1, port) as others:
        assert _transport.unpacked(file.read_bytes())[0].tolist() == [0]
        assert others.exchange({0: request._replace(number=65, used=-65)}, 30) == {0: [1]}
    node.join(30)


def refused(words, node, address, authkey=nodes.AUTHKEY):
    """Runs a node beside the test; returns what waits until it ends, and whether its error has these words."""
    errors = []

    def target():
        try:
            deploy.run_node(node, address, authkey=authkey, timeout=30)
        except ValueError as error:
            errors.append(str(error))

    thread = beside(target)

    def ended():
        thread.join(30)
        return len(errors) == 1 and words in errors[0]

    return ended


def test_a_node_of_another_method_ends_the_round_and_itself(door):
    address, there = door

    def refuse(request):
        raise ValueError("build the same on both sides")

    ended = refused("build the same on both sides", Fake(0, refuse), address)
    with pytest.raises(ValueError, match="build the same on both sides"):
        appeared(there).exchange({0: asked(1, 1.0)}, 30)
    assert ended()


def test_a_node_that_refuses_later_ends_the_run_although_others_answer(door):
    address, there = door

    def refuse(request):
        raise ValueError("its privacy budget is spent")

    ended = refused("budget is spent", Fake(1, refuse), address)
    beside(deploy.run_node, Fake(0), address, authkey=nodes.AUTHKEY)
    others = appeared(there)
    others.wait_for(2, 30)
    assert list(others.exchange({0: asked(1, 1.0)}, 30)) == [0]
    with pytest.raises(ValueError, match="its privacy budget is spent"):
        others.exchange(dict.fromkeys((0, 1), asked(2, 1.0)), 30)
    assert ended()


def test_an_interrupted_server_does_not_wait_for_a_slow_node(door, monkeypatch):
    (address, there), may_answer = door, threading.Event()
    beside(deploy.run_node, Fake(0, lambda request: may_answer.wait(60) and []), address, authkey=nodes.AUTHKEY)
    others = appeared(there)
    monkeypatch.setattr(_connections, "wait", mock.Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        others.exchange({0: asked(1, 1.0)}, 60)
    assert not others._members.lines
    may_answer.set()


def test_a_second_start_of_a_node_ends_itself_and_not_the_first(door, tmp_path):
    address, there = door
    first = Fake(0)
    first.memory = []
    beside(deploy.run_node, first, address, authkey=nodes.AUTHKEY, memory=tmp_path / "memory")
    others, second = appeared(there), Fake(0, lambda request: [3 * x for x in request.arrays])
    second.rows = 99
    for memory, words in ((tmp_path / "memory", "running with its state"), (None, "connected with the same number")):
        with pytest.raises(ValueError, match=f"node 0: another process is {words}"):
            deploy.run_node(second, address, authkey=nodes.AUTHKEY, timeout=1, memory=memory)
    assert others.exchange({0: asked(1, 1.0)}, 30)[0][0].tolist() == [2.0] and others.rows() == {0: 10}


def test_a_second_start_takes_the_place_of_a_node_that_has_died_with_unread_messages(door):
    address, there = door
    with _transport.join("a test", address, nodes.AUTHKEY, 30, (0, 10, _wire.PROTOCOL)) as line:
        others = appeared(there)
        line.post(_transport.COMPILES)
    with others._members.changed:
        dead = others._members.lines[0]
        beside(deploy.run_node, Fake(0), address, authkey=nodes.AUTHKEY)
        assert others._members.changed.wait_for(lambda: others._members.lines.get(0, dead) is not dead, 30)
    assert others.exchange({0: asked(1, 1.0)}, 30)[0][0].tolist() == [2.0]


def test_a_node_that_has_trained_does_not_come_back_with_other_rows(door):
    address, there = door
    with _transport.join("a test", address, nodes.AUTHKEY, 30, (0, 9, _wire.PROTOCOL)) as line:
        beside(lambda: line.post(_transport.ANSWER, line.receive().number, payload=_transport.packed([])))
        assert appeared(there).exchange({0: asked(1, 1.0)}, 30) == {0: []}
    assert refused("has 10 rows, and had 9", Fake(0), address)()


def test_a_wrong_key_is_refused_on_both_sides(capfd):
    (port,) = nodes.free_ports(1)
    ended = refused("the server there has another authkey", Fake(0), ("127.0.0.1", port), b"another key of the tests")
    with pytest.raises(ValueError, match="0 connected within 1 seconds. Start the other nodes"):
        with listening(1, port, timeout=1):
            pass
    assert ended() and "a process with another authkey was turned away" in capfd.readouterr().err


def test_a_node_that_compiles_is_not_late_and_one_that_sends_nonsense_comes_back(door, capfd, monkeypatch):
    address, there = door
    monkeypatch.setattr(_transport, "_BEAT", 0.05)

    def compiles(request):
        with node.compiling():
            time.sleep(0.5)
        return [2 * x for x in request.arrays]

    node = Fake(0, compiles)
    beside(deploy.run_node, node, address, authkey=nodes.AUTHKEY)
    others = appeared(there)
    assert others.exchange({0: asked(1, 1.0)}, 0.2)[0][0].tolist() == [2.0]

    def nonsense():
        with _transport.join("a test", address, nodes.AUTHKEY, 30, (1, 5, _wire.PROTOCOL)) as line:
            with contextlib.suppress(*_transport.LOST):
                line.answer_all(lambda message: (message.number, 0.0, b"12345678"))

    beside(nonsense)
    others.wait_for(2, 30)
    assert others.exchange({1: asked(2, 1.0)}, 30) == {}
    beside(deploy.run_node, Fake(1), address, authkey=nodes.AUTHKEY)
    others.wait_for(2, 30)
    assert others.exchange({1: asked(3, 1.0)}, 30)[1][0].tolist() == [2.0]
    said = capfd.readouterr().err
    assert "node 0 compiles" in said and "node 1 is back" in said
    assert "node 1 sent a message without arrays in jfed's format" in said


def test_a_node_that_dies_within_an_answer_is_not_said_to_run_another_version(door, capfd):
    address, there = door

    def dies():
        with _transport.join("a test", address, nodes.AUTHKEY, 30, (0, 5, _wire.PROTOCOL)) as line:
            line.receive()
            line._session.write(struct.pack("!i", 100) + b"cut short")

    beside(dies)
    assert appeared(there).exchange({0: asked(1, 1.0)}, 30) == {}
    assert "same version" not in capfd.readouterr().err


def check_run(kind, port):
    """Three processes train the model of the simulation, and send the bytes that it counts."""
    with listening(3, port) as others:
        population = deploy.population(others, data.client(nodes.CLIENTS, 0))
        counted = nodes.Counted(others)
        found, log = nodes.trained(kind, deploy.over(counted), population)
    expected, simulated = nodes.trained(kind)
    nodes.check_same(found, expected)
    np.testing.assert_allclose(log["loss"], simulated["loss"], rtol=1e-4)
    np.testing.assert_array_equal(log["traffic"].up, simulated["traffic"].up)
    assert abs(counted.bytes / sum(float(np.sum(way)) for way in log["traffic"][1:3]) - 1) < 0.05


@pytest.mark.slow
def test_processes_train_the_model_of_the_simulation():
    kinds = ["scaffold", "compressed"]
    ports = dict(zip(kinds, nodes.free_ports(2), strict=True))
    env = os.environ | {"PYTHONPATH": str(HERE.parents[1])}
    servers = [f"{port}:{kind}" for kind, port in ports.items()]  # the nodes look for one after another
    started = [subprocess.Popen([sys.executable, HERE / "three_nodes.py", str(i), *servers], env=env) for i in range(3)]
    try:
        for kind, port in ports.items():
            check_run(kind, port)
        assert [one.wait(30) for one in started] == [0, 0, 0]
    finally:
        for one in started:
            one.kill()
            one.wait()
