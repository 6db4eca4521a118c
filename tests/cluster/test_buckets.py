"""Run folders and checkpoints in buckets: in memory, and on the servers of MinIO and Google if they are installed."""

import collections
import contextlib
import http.server
import itertools
import json
import os
import shutil
import socket
import subprocess
import threading
import types
import urllib.request
from pathlib import Path

import chex
import jax
import jax.numpy as jnp
import killed
import numpy as np
import pytest
import tensorstore
from helpers import cluster_processes
from helpers.cluster_processes import ended, process, results, tasks

from jfed import checkpoint, data, experiment, mesh, report, run
from jfed._storage import _buckets, _files, _offload
from jfed._storage._checkpoints import shards

URL = "gs://bucket/a run"
FOLDER = _files.stored(URL)


@pytest.fixture(autouse=True)
def bucket(monkeypatch, tmp_path):
    store = tensorstore.KvStore.open("memory://").result()
    monkeypatch.setattr(_buckets, "_store", lambda path: store)
    monkeypatch.setattr(_buckets, "_appended", _buckets._Appended())
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    yield store
    assert not os.listdir()


@pytest.mark.parametrize("pattern", ["*", "*/b.json", "**/b.json", "a*", "a/*"])
def test_a_folder_is_listed_as_on_a_disk(pattern, tmp_path, bucket):
    bucket["a run/empty/"] = bucket["a run2/b.json"] = bucket["a run.b"] = b""
    roots = FOLDER, tmp_path / "disk"
    for root, name in itertools.product(roots, ("a/b.json", "a/c/b.json", "a.txt", "b.json")):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(name)
    found, wanted = (
        {str(p.relative_to(root)): (p.is_file(), p.is_dir()) for p in root.glob(pattern)} for root in roots
    )
    assert found == wanted


@pytest.mark.parametrize("url", ["hdfs://host/run", "https://host/run", "file:///run", "gs://", Path("az://box/run")])
def test_other_urls_are_refused(url):
    with pytest.raises(ValueError, match="give a local folder, gs://"):
        report.open_run(url, {})


def test_what_needs_a_disk_is_refused_before_anything_is_written(bucket):
    given = ["fedavg"], "logistic_regression", *data.heart()[:2]
    for options in ({"job": 0}, {"client_state": "disk"}):
        with pytest.raises(ValueError, match="needs a file system"):
            run.compare(*given, out=URL, **options)
    with pytest.raises(ValueError, match="needs a file system"):
        report.open_run(URL, {}, track="tensorboard")
    with pytest.raises(ValueError, match="needs a local disk"):
        data.save_memory_mapped(URL, [np.ones(2)])
    assert not bucket.list().result()


def test_arrays_come_back_from_pieces_in_any_other_sharding(monkeypatch):
    monkeypatch.setattr(shards, "_FILE", 20)
    devices, x = mesh.make((2, 4), "ab"), np.arange(4 * 24, dtype=np.float32).reshape(4, 24)
    others = {"half": x.astype(jnp.bfloat16).T, "flag": True, "none": x[:0], "key": jax.random.key(3)}
    checkpoint.save(Path(URL), 1, others | {"x": jax.device_put(x, jax.NamedSharding(devices, jax.P("a")))})
    sizes = [path.stat().st_size for path in FOLDER.glob("*/arrays/*")]
    assert max(sizes) <= 20 and sum(sizes) == 6 * x.size + 9  # of four replicas one is written
    like = jax.device_put(0 * x, jax.NamedSharding(devices, jax.P("b", "a")))
    _, found = checkpoint.restore(URL, others | {"x": like})
    chex.assert_trees_all_equal(found, others | {"x": x})
    assert found["x"].sharding == like.sharding
    next(FOLDER.glob("*/arrays/*")).write_bytes(b"other")
    with pytest.raises(ValueError, match="has a damaged file"):
        checkpoint.restore(URL, found)


@pytest.mark.parametrize("uploaded", [False, True])
def test_client_states_on_disk_come_back_also_from_an_uploaded_checkpoint(uploaded, tmp_path, monkeypatch):
    monkeypatch.setattr("jfed._storage._offload.saving.CHUNK", 24)
    rows = np.arange(15, dtype=np.float32).reshape(5, 3)
    state, like = (_offload.offloaded([x], 5, _offload.Folder(tmp_path)).leaves() for x in (rows, rows[:1]))
    checkpoint.save(tmp_path / "local" if uploaded else URL, 1, (state, 2.0))
    _files.copy_files(tmp_path / "local", FOLDER)
    chex.assert_trees_all_equal(jax.tree.map(np.asarray, checkpoint.restore(URL, (like, 0.0))[1]), ([rows], 2.0))


def test_sums_of_16_bits_are_widened():
    state = collections.namedtuple("State", "server other")
    checkpoint.save(URL, 1, state(np.arange(4).astype(jnp.bfloat16), np.ones(4)))
    assert checkpoint.restore(URL, state(np.zeros(4, np.float32), np.ones(4)))[1].server.tolist() == [0, 1, 2, 3]


def test_a_kill_at_any_request_leaves_whole_steps(monkeypatch):
    asked = _buckets.BucketPath._asked
    for survived in itertools.count():
        folder, requests = FOLDER / str(survived), itertools.count()
        checkpoint.save(folder, 1, 1.0)

        def dying(*args, left=requests, survived=survived, **kwargs):
            if next(left) >= survived:
                raise KeyboardInterrupt
            return asked(*args, **kwargs)

        with monkeypatch.context() as patch, contextlib.suppress(KeyboardInterrupt):
            patch.setattr(_buckets.BucketPath, "_asked", dying)
            checkpoint.save(folder, 2, 2.0, keep=1)
            break
        step, value = checkpoint.restore(folder, 0.0)
        checkpoint.save(folder, 3, 3.0, keep=1)
        assert step == value and [path.name for path in folder.iterdir()] == ["step_00000003"]
    assert survived > 8


def test_rows_wait_in_memory_until_a_checkpoint(bucket):
    opened = report.open_run(URL, {})
    folder = opened.checkpoints
    for t in range(1, 4):
        report.log(opened, {"round": t})
    assert bucket["a run/metrics.jsonl"].count(b"\n") == 1
    checkpoint.save(folder, 3, 0.0)
    assert bucket["a run/metrics.jsonl"].count(b"\n") == 3


def test_a_single_seed_gains_another():
    def one_seed(own, key):
        report.log(own, {"round": 1})
        checkpoint.save(own.checkpoints, 1, 1.0)
        return {"value": own.config["seed"]}

    for seeds in (1, 2):
        whole, summary = experiment.over_seeds("it", experiment.Options(Path(URL), True, seeds), one_seed)
        report.finish(whole, summary | {"value": "of all"})
    assert summary["value"] == 0.5 and checkpoint.restore(f"{URL}/seed_0/checkpoints", 0.0) == (1, 1.0)
    assert "<h1>a run" in report.write_page(URL).read_text()


@pytest.mark.slow
def test_a_run_resumes_to_the_rows_of_one_on_a_disk(tmp_path):
    with contextlib.closing(killed.record(URL, 9)) as rows:
        list(itertools.islice(rows, 5))
    assert next(iter(list(killed.record(URL, 9))))["round"] == 5
    list(killed.record(tmp_path / "disk", 9))
    assert results(FOLDER) == results(tmp_path / "disk")


@pytest.fixture
def google():
    """A local server that answers like Google's, with the codes that a test sets, and the variables that name it."""
    codes = {}

    class Answers(http.server.BaseHTTPRequestHandler):
        def answer(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            kind = "write" if self.command == "POST" else "list" if "/o?" in self.path else "read"
            body = b'{"name": "run/config.json", "generation": "1", "size": "2"}' if codes[kind] == 200 else b"{}"
            self.send_response(codes[kind])
            self.send_header("Content-Length", str(len(body)))
            self.send_header("x-goog-generation", "1")
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_POST = answer  # noqa: N815

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Answers) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"127.0.0.1:{server.server_port}"
        variables = {"TENSORSTORE_GCS_HTTP_URL": f"http://{address}", "GCE_METADATA_ROOT": address}
        yield codes, variables | {"GOOGLE_AUTH_TOKEN_FOR_TESTING": "anonymous"}
        server.shutdown()


@pytest.mark.parametrize(
    ("read", "write", "action", "words"),
    [
        (403, 403, "exists()", "cannot be read (PERMISSION_DENIED"),
        (200, 200, "exists()", "storage.objects.list"),  # a run that could be read and overwritten
        (404, 200, "with_name('a').write_text('{}')", "storage.objects.list"),  # a new one
    ],
)
def test_a_listing_that_google_refuses_is_not_taken_for_an_empty_folder(read, write, action, words, google):
    codes, variables = google
    codes |= {"list": 403, "read": read, "write": write}
    program = f"from jfed._storage import _files; _files.stored('gs://bucket/run').{action}"
    ((_, error),) = ended(process("-c", program, **variables), code=1)
    assert words in error.splitlines()[-1]


def test_rows_are_appended_though_a_listing_fails_later(bucket, monkeypatch):
    path = FOLDER / "metrics.jsonl"
    path.write_text("first\n")
    monkeypatch.setattr(_buckets.BucketPath, "_listed", lambda *_: [])
    path.append(b"second\n")
    assert path.read_text() == "first\nsecond\n"


def answers(port):
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True


@pytest.fixture(params=["s3", "gs"])
def served(request, tmp_path):
    """The URL of a bucket on a local server, and the variables with which clients ask no other address."""
    port, program = cluster_processes.free_port(), {"s3": "minio", "gs": "storage-testbench"}[request.param]
    if not shutil.which(program):
        pytest.skip(f"needs {program}")
    address = f"http://127.0.0.1:{port}"
    variables = {"TENSORSTORE_GCS_HTTP_URL": address, "GOOGLE_AUTH_TOKEN_FOR_TESTING": "anonymous"}
    variables |= {"GCE_METADATA_ROOT": f"127.0.0.1:{port}", "AWS_EC2_METADATA_DISABLED": "true"}
    variables |= dict.fromkeys(("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"), address)
    names = "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"
    variables |= dict.fromkeys(names, "anonymous") | {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
    (tmp_path / "minio" / "bucket").mkdir(parents=True)
    words = (
        ["server", "--address", f"127.0.0.1:{port}", tmp_path / "minio"] if program == "minio" else [f"--port={port}"]
    )
    silent = dict.fromkeys(("stdout", "stderr"), subprocess.DEVNULL)
    with subprocess.Popen([program, *words], env=os.environ | variables, start_new_session=True, **silent) as server:
        try:
            cluster_processes.until(lambda: answers(port))
            if request.param == "gs":
                making = (
                    f"{address}/storage/v1/b?project=test",
                    b'{"name": "bucket"}',
                    {"Content-Type": "application/json"},
                )
                urllib.request.urlopen(urllib.request.Request(*making)).close()
            yield f"{request.param}://bucket/run", variables
        finally:
            os.killpg(server.pid, 9)


KILLED = f"""
import os, runpy
from jfed._storage._checkpoints import steps
commit = steps.commit
steps.commit = lambda folder, step, body: os.kill(os.getpid(), 9) if step == 50 else commit(folder, step, body)
runpy.run_path({cluster_processes.__file__!r}, run_name="__main__")
"""
FETCHED = "import sys; from jfed._storage import _files; _files.copy_files(*map(_files.stored, sys.argv[1:]))"


@pytest.mark.slow
def test_a_run_on_a_server_that_is_killed_while_it_saves_resumes_to_the_same_bits(served, tmp_path):
    url, variables = served
    ended(process("-c", KILLED, url, **variables), code=-9)
    (resumed, progress), (whole, _) = ended(
        *(process(cluster_processes.__file__, to, **variables) for to in (url, tmp_path / "a"))
    )
    assert json.loads(resumed) == json.loads(whole) and "26/60" in progress
    ended(process("-c", FETCHED, url, tmp_path / "b", **variables))
    assert results(tmp_path / "a") == results(tmp_path / "b")
    assert "61/62" in ended(*tasks(cluster_processes.__file__, url, 62, **variables))[0][1]


@pytest.mark.slow
def test_two_processes_write_a_comparison_to_a_server(served, tmp_path):
    url, variables = served
    command = *cluster_processes.COMPARE, "--keep-models", "--out"
    ended(*tasks(*command, url, **variables), process(*command, tmp_path / "a"))
    ended(process("-c", FETCHED, url, tmp_path / "b", **variables), process("-m", "jfed", "report", url, **variables))
    assert results(tmp_path / "a") == results(tmp_path / "b") and (tmp_path / "b" / "accuracy.pdf").exists()
    chex.assert_trees_all_equal(*(experiment.load_model(tmp_path / name, "scaffold")[1] for name in "ab"))
    ((_, error),) = ended(process(*command, url.replace("bucket", "missing"), **variables), code=1)
    assert error.splitlines()[-1].startswith("error: ") and "missing" in error


def test_a_bucket_that_falls_silent_is_named_and_then_given_up(monkeypatch, caplog):
    promise, request = tensorstore.Promise.new()
    monkeypatch.setattr(_buckets, "_store", lambda path: types.SimpleNamespace(write=lambda *given: request))
    monkeypatch.setattr(_buckets, "_SILENT", 0.01)
    monkeypatch.setattr(_buckets, "_LAST_ANSWER", 0.01)
    with caplog.at_level("INFO", "jfed"), pytest.raises(OSError, match="does not answer.*gs://bucket/a run/rows"):
        (FOLDER / "rows").write_bytes(b"1")
    assert "gs://bucket/a run/rows has not answered" in caplog.text and promise is not None
