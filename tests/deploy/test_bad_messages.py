"""Messages that are malformed or too long are refused by name, over loopback with TLS."""

import contextlib
import functools
import socket
import struct
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from deploy import linear

from jfed import data, deploy
from jfed._distributed import _tls, _transport
from jfed.deploy import _wire

pytest.importorskip("cryptography")
from deploy import certificates  # noqa: E402

KEY = b"a key of the tests"


@functools.cache
def node():
    return deploy.Node(linear.fedavg(), linear.PARAMS, linear.ROWS[0], client=0)


@contextlib.contextmanager
def serving(files):
    """Yields a server, the future of its node 0, and more threads."""
    door = socket.create_server(("127.0.0.1", 0))
    nodes = deploy.processes.Processes(door, KEY, tls=_tls.of_server("a test", files))
    with ThreadPoolExecutor() as threads, contextlib.closing(nodes):
        first = threads.submit(deploy.run_node, node(), nodes.address, authkey=KEY, timeout=10, tls=files[0])
        nodes.wait_for(1, 30)
        yield nodes, first, threads


@pytest.mark.slow
def test_a_run_goes_on_without_the_nodes_that_send_them(tmp_path, capfd):
    files, clients = certificates.make(tmp_path), data.population(linear.ROWS[:6].reshape(12, -1), [2] * 6)
    flaws = {
        "a message of 1000016 bytes, where at most": lambda line: line.post(_transport.ANSWER, payload=bytes(10**6)),
        f"a message of {2**60} bytes": lambda line: line._session.write(struct.pack("!iQ", -1, 2**60)),
        "a message of negative length": lambda line: line._session.write(struct.pack("!i", -5)),
        "a message without a header": lambda line: line.send_bytes(b"short"),
        "a message without arrays": lambda line: line.post(_transport.ANSWER, payload=b"no arrays"),
    }

    def misbehave(client, flaw):
        with _transport.join(
            "", nodes.address, KEY, 300, (client, 2, _wire.PROTOCOL), _tls.of_member("", files[0])
        ) as line:
            line.receive()
            flaw(line)

    with serving(files) as (nodes, _, threads):
        for client, flaw in enumerate(flaws.values(), 1):
            threads.submit(misbehave, client, flaw)
        nodes.wait_for(6, 30)
        model, _ = linear.trained(linear.fedavg()(client_map=deploy.over(nodes)), 2, clients=clients)
    np.testing.assert_allclose(model, 2 * linear.UPDATES[0])
    said = capfd.readouterr().err
    assert all(f"node {client} sent {words}" in said for client, words in enumerate(flaws, 1))


@pytest.mark.slow
@pytest.mark.parametrize(("size", "words"), [(2**25, "bytes, where at most"), (3, "an array of shape .3,.")])
def test_a_node_returns_after_nonsense_and_refuses_a_request_of_another_size(size, words, tmp_path, capfd):
    with serving(certificates.make(tmp_path)) as (nodes, first, _):
        with nodes._members.changed:
            nodes._members.lines[0].post(_transport.REQUEST, 1, payload=b"short")
            assert nodes._members.changed.wait(30)
        assert "node 0: the server sent a message without arrays" in capfd.readouterr().err
        with pytest.raises(ValueError, match=words):
            nodes.exchange({0: deploy.Request(*node()._works, [np.zeros(size, np.uint8)], 1, 0)}, 30)
        with pytest.raises(ValueError, match=words):
            first.result(30)
