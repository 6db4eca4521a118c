"""Connections with TLS over loopback, and those that are refused while the run goes on."""

import contextlib
import socket
import ssl
import types
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from jfed import deploy
from jfed._distributed import _frames, _members, _tls, _transport

pytest.importorskip("cryptography")
from deploy import certificates  # noqa: E402

KEY = b"a key of the tests"


def echo(client):
    return types.SimpleNamespace(client=client, rows=1, answer=lambda request: request.arrays)


@contextlib.contextmanager
def serving(files, trusted=None):
    """A server with one node that sends back what it gets."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = probe.getsockname()
    with ThreadPoolExecutor() as threads:
        trusted = trusted or (files and files[0])
        node = threads.submit(deploy.run_node, echo(0), address, authkey=KEY, timeout=10, tls=trusted)
        with deploy.listen(address, authkey=KEY, nodes=1, timeout=10, tls=files) as nodes:
            yield nodes
            sent = np.frombuffer(b"a private update" * 2**17, np.uint8)
            answers = nodes.exchange({0: deploy.Request("0123456789abcdef", [sent], 1, 0)}, 10)
            np.testing.assert_array_equal(answers[0][0], sent)
        node.result()


@pytest.mark.parametrize("with_tls", [False, True])
def test_no_message_can_be_read_on_the_wire(with_tls, tmp_path, monkeypatch):
    wire, write = [], _frames.Frames._write_socket
    monkeypatch.setattr(
        _frames.Frames, "_write_socket", lambda self, data: wire.append(bytes(data)) or write(self, data)
    )
    with serving(certificates.make(tmp_path) if with_tls else None):
        pass
    assert sum(map(len, wire)) > 2**22 and b"a private update" not in b"".join(wire)


@pytest.mark.parametrize("has_certificate", [False, True])
def test_a_node_with_only_a_key_encrypts_to_no_server_without_that_key(has_certificate, tmp_path, monkeypatch):
    """Such a server may have passed the challenges on to the real one."""
    of_key = _tls.of_key
    context = _tls.of_server("", certificates.make(tmp_path)) if has_certificate else of_key(b"other", is_server=True)
    monkeypatch.setattr(_tls, "of_key", lambda key, is_server: context if is_server else of_key(key, is_server=False))
    door = socket.create_server(("127.0.0.1", 0))
    members = _members.Members(door, KEY, admit=lambda *_: "it has got in", tell=print)
    with contextlib.closing(members), pytest.raises(ValueError, match="certificate is refused|TLS has failed"):
        deploy.run_node(echo(0), door.getsockname(), authkey=KEY, timeout=10)


@pytest.mark.parametrize("has_credential", [False, True])
def test_the_certificate_of_a_node_does_not_pass_as_the_servers(has_credential, tmp_path):
    authority = certificates.make(tmp_path, "authority")
    bern, oslo = (certificates.make(tmp_path, name, authority=authority) for name in ("bern", "oslo"))
    door = socket.create_server(("127.0.0.1", 0))  # whose address all three have
    members = _members.Members(door, KEY, admit=lambda *_: "it has got in", tell=print, tls=_tls.of_server("", oslo))
    options = {"authkey": KEY, "tls": authority[0], "credential": bern if has_credential else None}
    with contextlib.closing(members):
        for declared, words in ((None, "common name 'oslo', and not 'server'"), ("oslo", "it has got in")):
            with pytest.raises(ValueError, match=words):
                deploy.run_node(echo(0), door.getsockname(), server_name=declared, **options)


def test_a_wrong_certificate_or_key_is_refused_and_the_run_goes_on(tmp_path, capfd, monkeypatch):
    files, other = certificates.make(tmp_path), certificates.make(tmp_path, "other")
    with serving(files) as nodes:
        with pytest.raises(ValueError, match="the server's certificate is refused .self.signed"):
            deploy.run_node(echo(1), nodes.address, authkey=KEY, tls=other[0])
        with pytest.raises(ValueError, match="has another authkey"):
            deploy.run_node(echo(1), nodes.address, authkey=b"another key of the tests", tls=files[0])
        monkeypatch.setattr(_transport, "HANDSHAKE", 0.1)
        with pytest.raises(ValueError, match="has a certificate. Give tls= the PEM file"):
            deploy.run_node(echo(1), nodes.address, authkey=KEY)
        assert list(nodes.rows()) == [0]
    said = capfd.readouterr().err
    assert "since TLS has failed" in said and "a process without tls= was turned away" in said


@pytest.mark.parametrize(("flaw", "words"), [({"host": "127.0.0.2"}, "mismatch"), ({"days": -1}, "has expired")])
def test_a_trusted_certificate_of_another_host_or_time_is_refused(flaw, words, tmp_path):
    files, context = certificates.make(tmp_path, **flaw), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*files)
    door = socket.create_server(("127.0.0.1", 0))
    members = _members.Members(door, KEY, admit=lambda *_: "it has got in", tell=print, tls=context)
    with contextlib.closing(members), pytest.raises(ValueError, match=words):
        deploy.run_node(echo(0), door.getsockname(), authkey=KEY, tls=files[0])


@pytest.mark.parametrize("trusted", ["authority.pem", "server.pem"])
def test_a_node_may_trust_the_authority_or_only_the_certificate_that_it_has_signed(trusted, tmp_path):
    files = certificates.make(tmp_path, authority=certificates.make(tmp_path, "authority"))
    with serving(files, tmp_path / trusted) as nodes:
        assert list(nodes.rows()) == [0]


def test_a_node_with_tls_does_not_join_a_server_without(tmp_path):
    with serving(None) as nodes, pytest.raises(ValueError, match="TLS has failed .* Give tls= on both sides"):
        deploy.run_node(echo(1), nodes.address, authkey=KEY, tls=certificates.make(tmp_path)[0])


@pytest.mark.parametrize("names", [None, ["bern", "oslo"]])
def test_a_node_joins_only_as_the_client_of_its_certificate(names, tmp_path, capfd):
    authority, own = certificates.make(tmp_path, "authority"), names or ["0", "1"]
    server, *credentials = (certificates.make(tmp_path, name, authority=authority) for name in ("server", *own))
    (tmp_path / "other").mkdir()
    unsigned = certificates.make(tmp_path / "other", own[0])
    expired = certificates.make(tmp_path / "other", own[1], days=-1, authority=authority)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = probe.getsockname()

    def join(client, credential):
        deploy.run_node(echo(client), address, authkey=KEY, timeout=10, tls=authority[0], credential=credential)

    with ThreadPoolExecutor() as threads:
        first = threads.submit(join, 0, credentials[0])
        options = {"tls": server, "authority": authority[0], "names": names}
        with deploy.listen(address, authkey=KEY, nodes=1, timeout=10, **options) as nodes:
            with pytest.raises(ValueError, match=f"has the common name '{own[1]}', and not '{own[0]}'"):
                threads.submit(join, 0, credentials[1]).result(10)
            for client, credential in ((0, None), (0, unsigned), (1, expired)):
                with pytest.raises(ValueError, match="needs a node's credential= to be a valid certificate"):
                    threads.submit(join, client, credential).result(10)
            assert list(nodes.rows()) == [0]
            second = threads.submit(join, 1, credentials[1])
            nodes.wait_for(2, 10)
            assert list(nodes.exchange(dict.fromkeys((0, 1), deploy.Request(16 * "a", [], 1, 0)), 10)) == [0, 1]
        first.result(), second.result()
    assert "certificate has expired" in capfd.readouterr().err


def test_names_say_who_is_missing_and_admit_no_further_client(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as probe, ThreadPoolExecutor() as threads:
        address = probe.getsockname()
        probe.close()
        third = threads.submit(deploy.run_node, echo(2), address, authkey=KEY, timeout=10)
        with pytest.raises(ValueError, match="Start nodes bern, oslo"):
            with deploy.listen(address, authkey=KEY, nodes=1, timeout=1, names=["bern", "oslo"]):
                pass
        with pytest.raises(ValueError, match="only the clients 0 to 1"):
            third.result()
    for options, words in (({"names": ["a", "a"]}, "a different name"), ({"authority": tmp_path}, "need TLS")):
        with pytest.raises(ValueError, match=words), deploy.listen(address, authkey=KEY, nodes=1, **options):
            pass


def test_files_and_contexts_that_cannot_serve_are_refused_at_once(tmp_path):
    files, other = certificates.make(tmp_path), certificates.make(tmp_path, "other")
    of_server = {(files[0], other[1]): "its own private key", files[0]: "give two PEM files"}
    of_server[certificates.make(tmp_path, "locked", password=b"a password")] = "the key has a password"
    for tls, words in of_server.items():
        with pytest.raises(ValueError, match=words), deploy.listen(("127.0.0.1", 0), authkey=KEY, nodes=1, tls=tls):
            pass
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname = False
    for tls, words in ((trusting, "does not check"), (files[1], "cannot be loaded"), (True, "Give the PEM file")):
        with pytest.raises(ValueError, match=words):
            deploy.run_node(echo(0), ("127.0.0.1", 0), authkey=KEY, tls=tls, timeout=0.1)
