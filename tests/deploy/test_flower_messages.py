"""Flower's messages and context without its processes, which `test_flower.py` starts."""

import copy
import functools
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from jfed import data, deploy

flwr = pytest.importorskip("flwr.app", reason='needs pip install "jfed[flower]"')
sys.path.insert(0, str(Path(__file__).parent))
import three_nodes as nodes  # noqa: E402

sys.path.pop(0)


@pytest.fixture(autouse=True)
def task(monkeypatch):
    """Tells Flower which task this process is, as its SuperLink would."""
    from flwr.supercore.task_identity import TaskIdentity

    for name in ("task_id", "run_id", "node_id"):
        monkeypatch.setattr(TaskIdentity, f"_{name}", 1)


def doubling(client):
    """A node that doubles what it is sent, without JAX."""
    return SimpleNamespace(client=client, rows=5, memory=[], answer=lambda request: [2 * x for x in request.arrays])


def counting(client):
    """A node that answers how often it has answered."""

    def answer(request):
        node.memory = [node.memory[0] + 1]
        return node.memory

    node = SimpleNamespace(client=client, rows=5, memory=[np.float32(0)], answer=answer)
    return node


class Loop:
    """Flower's grid, with every node in this process; `away` are the ids of those that are offline."""

    def __init__(self, node_of=doubling, clients=(0, 1, 2), **options):
        self.app = deploy.flower.client_app(lambda context: node_of(context.node_config["client"]), **options)
        self.contexts, self.away, self.sent = {}, set(), []
        for i, client in enumerate(clients):
            self.start(100 + i, client)

    def start(self, node, client):
        config = {"client": client}
        self.contexts[node] = flwr.Context(
            run_id=1, node_id=node, node_config=config, state=flwr.RecordDict(), run_config={}
        )

    def get_node_ids(self):
        return list(self.contexts.keys() - self.away)

    def push_messages(self, messages):
        self.sent, self.pushed = [(one.metadata.dst_node_id, one.metadata.message_type) for one in messages], {}
        for i, one in enumerate(messages):
            one.metadata.__dict__["_message_id"] = f"message {i}"
            self.pushed[f"message {i}"] = one
        return list(self.pushed)

    def pull_messages(self, names):
        """As in Flower 1.47, a node that is offline has no reply, and a second look would wait for it."""
        asked = [self.pushed.pop(name) for name in names]
        return [self.reply(one, node) for one in asked if (node := one.metadata.dst_node_id) not in self.away]

    def reply(self, message, node):
        try:
            return self.app(message, self.contexts[node])
        except ValueError as error:
            return flwr.Message(flwr.Error(2, str(error)), reply_to=message)


def answers(found, *clients):
    """Sends clients their numbers, and returns what comes back."""
    requests = {client: deploy.Request("work", [np.float32(client)], 1, 0) for client in clients}
    return {client: float(x) for client, (x,) in found.exchange(requests, 10.0).items()}


@pytest.mark.parametrize("kind", ["scaffold", pytest.param("compressed", marks=pytest.mark.slow)])
def test_messages_of_flower_carry_models_and_memory(kind):
    @functools.cache
    def compiled(client):
        rows = data.client(nodes.CLIENTS, client)
        return deploy.Node(functools.partial(nodes.make, kind), nodes.params(), rows, client=client)

    # Each message finds a node without memory, like a process that Flower has just started.
    grid = Loop(lambda client: copy.copy(compiled(client)))
    found, _ = nodes.trained(kind, deploy.over(deploy.flower.nodes(grid, wait_for=3)))
    expected, _ = nodes.trained(kind)
    nodes.check_same(found, expected)


def test_a_node_is_told_the_servers_frozen_model():
    node = SimpleNamespace(client=0, rows=5, memory=[], answer=lambda request: [np.float32(request.frozen)])
    found = deploy.flower.nodes(Loop(lambda client: node, clients=(0,)))
    assert found.exchange({0: deploy.Request("work", [], 1, 0, "7")}, 10.0) == {0: [7]}


def test_too_few_nodes_are_refused():
    with pytest.raises(ValueError, match=r"wait_for=4\): only 3 connected .* Start the other nodes"):
        deploy.flower.nodes(Loop(), wait_for=4, timeout=0.1)


def test_two_nodes_of_one_number_are_refused():
    with pytest.raises(ValueError, match=r"3 nodes have the clients \[0, 1\]"):
        deploy.flower.nodes(Loop(clients=(0, 1, 1)))


def test_nodes_that_are_offline_miss_their_rounds_and_come_back_under_any_id(capfd):
    found = deploy.flower.nodes(grid := Loop())
    assert answers(found, 1, 2) == {1: 2, 2: 4}
    grid.away |= {101, 102}
    assert answers(found, 1, 2) == {}
    assert answers(found, 0, 1) == {0: 0} and grid.sent == [(100, "train")]  # Flower would wait for the offline node
    grid.away.remove(101)
    grid.start(202, client=2)
    assert answers(found, 1, 2) == {1: 2}
    assert answers(found, 0, 1, 2) == {0: 0, 1: 2, 2: 4}
    assert answers(found, 0) == {0: 0} and grid.sent == [(100, "train")]
    assert "node 2 has started again" in capfd.readouterr().err


def test_a_second_start_of_a_node_does_not_displace_the_first():
    found = deploy.flower.nodes(grid := Loop(counting))
    grid.away.add(102)
    assert answers(found, 1, 2) == {1: 1}
    grid.start(201, client=1)
    assert [answers(found, 1, 2) for _ in range(2)] == [{1: 2}, {1: 3}]


def test_rounds_wait_while_no_node_is_online(monkeypatch):
    found = deploy.flower.nodes(grid := Loop())
    grid.away |= {100, 101, 102}
    assert answers(found, 0) == {}
    monkeypatch.setattr("time.sleep", lambda seconds: grid.away.clear())
    assert answers(found, 0) == {0: 0}


@pytest.mark.parametrize(("kept", "last"), [(False, 1), (True, 3)])
def test_a_node_that_starts_again_remembers_what_is_in_a_file(kept, last, tmp_path):
    found = deploy.flower.nodes(grid := Loop(counting, clients=(0, 1), **({"memory": tmp_path} if kept else {})))
    assert [answers(found, 0, 1) for _ in range(2)] == [{0: 1, 1: 1}, {0: 2, 1: 2}]
    grid.away.add(101)
    grid.start(201, client=1)
    assert [answers(found, 1) for _ in range(3)] == [{}, {}, {1: last}]


def test_an_app_that_fails_is_named_and_ends_the_run(capfd):
    def node_of(client):
        if client == 3:
            raise ValueError("no rows here")
        return doubling(client)

    def refuse(request):
        raise ValueError("build the same on both sides")

    one = doubling(1)
    one.answer = refuse
    found = deploy.flower.nodes(grid := Loop(lambda client: one if client == 1 else node_of(client), (0, 1, 3)))
    of_server = [line for line in capfd.readouterr().err.splitlines() if "a new node failed" in line]
    assert "its app has raised a ValueError" in of_server[0] and "no rows here" not in of_server[0]
    with pytest.raises(ValueError, match="node 1 failed, so the run stops: build the same on both sides"):
        answers(found, 0, 1)
    with pytest.raises(ValueError, match="build the same on both sides"):
        answers(deploy.flower.FlowerNodes(grid, {1: 101}, {1: 1}), 1)
    assert grid.sent == [(101, "train")]  # the node without rows is not asked again
