"""The transport of servers and other processes, with threads on loopback that need no JAX."""

import errno
import socket
import struct
import threading
import time
from multiprocessing.connection import answer_challenge, deliver_challenge

import jax.numpy as jnp
import numpy as np
import pytest

from jfed._distributed import _members, _transport

KEY = b"a key of the tests"


class Server:
    """Members on a free port, and what the server was told."""

    def __init__(self, admit=lambda hello, lines: "", **options):
        door, self.told = socket.create_server(("127.0.0.1", 0)), []
        self.address = door.getsockname()
        self.members = _members.Members(door, KEY, admit=admit, tell=self.told.append, **options)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.members.close()

    def join(self, number=0, key=KEY, timeout=10.0):
        return _transport.join("here", self.address, key, timeout, (number, 0.0, b""))

    def line_of(self, number):
        assert self.members.wait_for(1, 10)
        return self.members.lines[number]


def beside(f, *args):
    """Runs a function in a thread; returns what waits for its result."""
    results = []
    thread = threading.Thread(target=lambda: results.append(f(*args)), daemon=True)
    thread.start()

    def result():
        thread.join(30)
        return results[0]

    return result


def work(line, answer):
    """Answers requests and then leaves, which a server that ends waits for."""
    with line:
        return line.answer_all(answer)


def doubled(message):
    time.sleep(0.02)  # for signs of life that come before the answer
    return message.number, 2 * message.value, bytes(message.payload) * 2


def test_a_member_joins_answers_every_request_and_leaves_with_its_number():
    with Server(beat=0.01) as server, server.join(7) as end:
        worker = beside(work, end, doubled)
        line = server.line_of(7)
        for number in range(3):
            line.post(_transport.REQUEST, number, 1e300, b"ab")
            answer = line.receive()
            assert (answer.kind, answer.number, answer.value) == (_transport.ANSWER, number, 2e300)
            assert bytes(answer.payload) == b"abab"
        server.members.dismiss({7: 3})
        assert worker().kind == _transport.DONE and worker().number == 3


def test_an_answer_that_the_end_overtakes_is_not_sent(monkeypatch):
    monkeypatch.setattr(_transport, "GOODBYE", 0.05)  # the member is still at work, and cannot leave
    calls = []
    with Server() as server, server.join() as end:

        def slowly(message):
            calls.append(message.number)
            server.members.dismiss({0: 5})
            return doubled(message)

        worker = beside(end.answer_all, slowly)
        server.line_of(0).post(_transport.REQUEST, 1)
        assert worker().number == 5 and calls == [1]


def test_who_has_another_key_a_reason_against_it_or_no_manners_is_turned_away():
    with Server(lambda hello, lines: "it is odd." if hello.number % 2 else "") as server:
        with pytest.raises(
            ConnectionError,
            match="here: the server there has another authkey. Give the server and this process the same",
        ):
            server.join(key=b"another key")
        with server.join(1) as odd:
            refused = odd.receive()
            assert refused.kind == _transport.REFUSED and refused.text() == "it is odd."
        with socket.create_connection(server.address) as stranger:
            stranger.sendall(b"GET / HTTP/1.1\r\n\r\n")
            deadline = time.monotonic() + 10
            while len(server.told) < 3 and time.monotonic() < deadline:
                time.sleep(0.01)
        server.join(2).close()
        assert server.line_of(2) and list(server.members.lines) == [2]
        told = "\n".join(server.told)
    assert all(words in told for words in ("another authkey", "process 1 was turned away: it is odd", "ignored"))


def test_a_member_keeps_its_number_while_it_lives_and_no_longer():
    with Server() as server:
        with server.join() as old:
            first = server.line_of(0)
            with server.join() as new:
                assert new.receive().kind == _transport.TAKEN
            first.post(_transport.REQUEST, 4)
            assert old.receive().number == 4
        with server.members.changed, server.join() as new:
            assert server.members.changed.wait_for(lambda: server.members.lines.get(0, first) is not first, 10)
            server.members.drop(0, first)  # too late: this is not its connection any more
            server.line_of(0).post(_transport.REQUEST, 5)
            assert new.receive().number == 5


def test_a_process_that_would_not_encrypt_is_turned_away():
    with Server() as server, _transport.Line(socket.create_connection(server.address), 10) as line:
        answer_challenge(line, KEY)
        deliver_challenge(line, KEY)
        line.post(_transport.HELLO)
        assert "without encryption" in line.receive().text() and not server.members.lines


def test_neither_side_reads_a_long_message_unless_it_expects_one():
    with Server() as server, server.join() as end:
        for sender, receiver in ((end, server.line_of(0)), (server.line_of(0), end)):
            sender._session.write(struct.pack("!i", 2**30))
            with pytest.raises(OSError, match=f"a message of {2**30} bytes"):
                receiver.receive()


def test_an_answer_to_no_request_is_an_error_of_the_other_side():
    with Server() as server, server.join() as end:
        end.post(_transport.ANSWER)
        with pytest.raises(OSError, match="an answer to no request"):
            server.line_of(0).receive()


def test_every_wait_ends():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = silent.getsockname()
        with pytest.raises(ConnectionError, match="here: no server answers there .* Start the server first"):
            _transport.join("here", address, KEY, 0.3, (0, 0.0, b""))
    with pytest.raises(ConnectionError, match="no server answers there .*refused"):
        _transport.join("here", address, KEY, 0.1, (0, 0.0, b""))
    with Server() as server, server.join(timeout=0.3) as end:
        with pytest.raises(_transport.LOST):
            end.receive()  # without signs of life
        assert not server.members.wait_for(2, 0.1)


def test_a_member_waits_for_a_machine_that_does_not_answer_yet(monkeypatch):
    connect, failures = socket.create_connection, [TimeoutError(errno.ETIMEDOUT, "Connection timed out")]

    def first_fails(*given):
        if failures:
            raise failures.pop()
        return connect(*given)

    monkeypatch.setattr(socket, "create_connection", first_fails)
    with Server() as server, server.join(3):
        assert server.line_of(3) and not failures


def test_arrays_of_any_type_come_back_and_other_bytes_are_an_error():
    arrays = [np.arange(6).reshape(2, 3), np.zeros((0, 2)), np.array(True), np.asarray(jnp.ones(3, jnp.bfloat16))]
    data = _transport.packed(arrays)
    for given, found in zip(arrays, _transport.unpacked(data), strict=True):
        assert found.dtype == given.dtype
        np.testing.assert_array_equal(found, given)
    odd = (b"{}", b'[["(", []]]', b"[" * 10**5)  # descriptions of which JSON and numpy make errors of their own
    for wrong in (b"", data[:-1], data + b"x", *(struct.pack("<I", len(text)) + text + b"x" for text in odd)):
        with pytest.raises(OSError, match="a message without arrays in jfed's format"):
            _transport.unpacked(wrong)


def test_keys_that_are_short_or_no_bytes_are_refused():
    for key, message in ((b"short", r"f\(authkey of 5 bytes\): .* length at least 16"), ("text", "of type str")):
        with pytest.raises(ValueError, match=message):
            _transport.check_key("f", key, 16)
