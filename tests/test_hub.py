"""Files come from the cache or from the hub, which here is a server of the test."""

import hashlib
import http.server
import json
import os
import subprocess
import sys
import threading
import types

import huggingface_hub.constants
import pytest

from jfed._host import _hub
from jfed.models.published import _sentences, _weights

NAME, OLD, NEW = "someone/tiny", "a" * 40, "b" * 40
SHARDS = {"model-1.safetensors": "1", "model-2.safetensors": "2"}
INDEX = {"model.safetensors.index.json": json.dumps({"weight_map": dict(zip("xy", SHARDS, strict=True))})}
SMALL = {"config.json": "{}", "vocab.txt": "a", "1_Pooling/config.json": "{ }"}


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        hub, commit = self.server.hub, self.server.hub.main
        hub.requests.append(self.path)
        if hub.silent and hub.silent in self.path:
            hub.closing.wait(5)  # then it answers, so that a client without a time limit fails the test
        body = None
        if self.path.startswith(f"/api/models/{NAME}/tree/"):
            files = hub.commits[self.path.partition("?")[0].rpartition("/")[2]]
            body = json.dumps([{"type": "file", "path": x, "size": len(files[x]), "oid": "0" * 40} for x in files])
        elif self.path.startswith(f"/api/models/{NAME}"):
            commit = OLD if f"/revision/{OLD}" in self.path else commit
            body = json.dumps({"id": NAME, "sha": commit, "siblings": [{"rfilename": x} for x in hub.commits[commit]]})
        elif self.path.startswith(f"/{NAME}/resolve/"):
            revision, file = self.path.split("/", 5)[4:]
            commit = commit if revision == "main" else revision
            body = hub.commits[commit].get(file)
        if hub.closing.is_set():
            return
        content = (body or "").encode()
        status = 503 if hub.down else 200 if body else 404
        self.send_response(401 if "Authorization" in self.headers else status)
        self.send_header("X-Repo-Commit", commit)
        self.send_header("ETag", hashlib.sha256(content).hexdigest())
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content if self.command == "GET" else b"")

    do_HEAD = do_GET

    def log_message(self, *args):
        pass


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.hub = types.SimpleNamespace(main=OLD, requests=[], silent=None, down=False, closing=threading.Event())
        server.hub.commits = {OLD: SMALL | INDEX | SHARDS | {"README.md": "unread"}}
        address = f"http://127.0.0.1:{server.server_port}"
        constants = {
            "ENDPOINT": address,
            "HUGGINGFACE_CO_URL_TEMPLATE": address + "/{repo_id}/resolve/{revision}/{filename}",
            "HF_HUB_CACHE": str(tmp_path),
            "HF_HUB_OFFLINE": False,
            "HF_HUB_ETAG_TIMEOUT": 10**5,
            "HF_HUB_DISABLE_IMPLICIT_TOKEN": True,
            "HF_HUB_DISABLE_TELEMETRY": True,
        }
        for name, value in constants.items():
            monkeypatch.setattr(huggingface_hub.constants, name, value)
        monkeypatch.setattr(huggingface_hub, "model_info", huggingface_hub.HfApi(address).model_info)
        for name in _hub.download._TOKEN_VARIABLES:
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setattr("huggingface_hub.utils._http.time", types.SimpleNamespace(sleep=lambda seconds: None))
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        huggingface_hub.close_session()
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server.hub
        server.hub.closing.set()
        server.shutdown()
        huggingface_hub.close_session()


def fetched(files, name=NAME):
    folder = _hub.folder("pretrained", name, files, None)
    return {path.relative_to(folder).as_posix(): path.read_text() for path in folder.rglob("*") if path.is_file()}


def by_another_program(*files):
    for file in files:
        huggingface_hub.hf_hub_download(NAME, file)


def test_a_cached_model_needs_no_request(hub):
    assert fetched(_hub.SMALL_FILES) == SMALL
    assert fetched(_hub.WEIGHTS) == SMALL | INDEX | SHARDS
    hub.requests.clear()
    assert fetched(_hub.SMALL_FILES) == fetched(_hub.WEIGHTS) == SMALL | INDEX | SHARDS
    assert not hub.requests
    assert not huggingface_hub.scan_cache_dir().warnings


def test_a_partly_filled_cache_is_completed_and_never_passes_for_whole(hub):
    by_another_program("config.json", *INDEX, "model-1.safetensors")
    hub.down = True
    with pytest.warns(UserWarning, match="may be incomplete"):
        fetched(_hub.SMALL_FILES)
    hub.down = False
    assert "vocab.txt" in fetched(_hub.SMALL_FILES)
    hub.down = True
    with pytest.raises(ValueError, match="does not have all files.*check the network"):
        fetched(_hub.WEIGHTS)
    hub.down = False
    assert fetched(_hub.WEIGHTS) == SMALL | INDEX | SHARDS


def test_a_silent_hub_is_given_up(hub, monkeypatch):
    monkeypatch.setattr(_hub.download, "_PATIENCE", 0.05)
    hub.silent = "/api/models"
    with pytest.raises(ValueError, match="Timeout.*check the network, or give a folder"):
        fetched(_hub.SMALL_FILES)


def test_weights_come_from_the_commit_of_the_cached_config(hub):
    fetched(_hub.SMALL_FILES)
    hub.main, hub.commits[NEW] = NEW, {"config.json": "new", "model.safetensors": "new"}
    assert fetched(_hub.WEIGHTS) == SMALL | INDEX | SHARDS
    by_another_program("config.json")
    assert fetched(_hub.WEIGHTS) == hub.commits[NEW]


def test_a_cache_without_a_list_of_files_keeps_its_commit(hub):
    by_another_program("config.json")
    hub.main, hub.commits[NEW] = NEW, {"config.json": "new", "model.safetensors": "new"}
    assert fetched(_hub.SMALL_FILES) == SMALL
    assert fetched(_hub.WEIGHTS) == SMALL | INDEX | SHARDS


def test_an_adapter_needs_no_config_and_one_file_of_weights_no_shards(hub):
    adapter = {"adapter_config.json": "{}", "adapter_model.safetensors": "a"}
    hub.commits[OLD] = adapter | INDEX | SHARDS | {"model.safetensors": "m"}
    assert fetched((*_hub.SMALL_FILES, *_hub.ADAPTER)) == adapter
    assert fetched(_hub.WEIGHTS) == adapter | {"model.safetensors": "m"}


def test_errors_tell_a_wrong_name_from_offline_mode(hub, monkeypatch):
    with pytest.raises(ValueError, match="huggingface.co does not have this model.*hf auth login"):
        fetched(_hub.SMALL_FILES, "someone/other")
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ValueError, match="HF_HUB_OFFLINE"):
        fetched(_hub.SMALL_FILES)


def test_classes_are_named_by_number_and_num_labels_wins():
    config = {"id2label": {"1": "bad", "0": "good"}}
    assert _hub.class_names(config) == ("good", "bad")
    assert _hub.class_names(config | {"num_labels": 3}) == ("LABEL_0", "LABEL_1", "LABEL_2")
    with pytest.raises(ValueError, match="num_labels"):
        _hub.class_names({"num_labels": 10**7})


def test_a_cache_that_was_put_together_by_hand_serves(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    snapshot = tmp_path / "models--some--model" / "snapshots" / ("a" * 40)
    snapshot.mkdir(parents=True)
    (snapshot / "config.json").write_text("{}")
    (snapshot.parents[1] / "refs").mkdir()
    (snapshot.parents[1] / "refs" / "main").write_text(snapshot.name)
    with pytest.warns(UserWarning, match="may be incomplete"):
        assert _hub.folder("pretrained", "some/model", ["config.json"], None) == snapshot


def test_the_cache_is_searched_in_a_process_that_has_not_used_the_hub(tmp_path):
    code = "from jfed._host import _hub; _hub.folder('pretrained', 'some/model', ['config.json'], None)"
    env = os.environ | {"HF_HUB_CACHE": str(tmp_path), "HF_HUB_OFFLINE": "1"}
    ran = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True)
    assert f"the cache {tmp_path} does not have all files" in ran.stderr.splitlines()[-1]


def test_the_files_of_a_dense_module_are_downloaded_and_a_failure_only_warns(hub):
    modules = [{}, {"type": "Pooling", "path": "1_Pooling"}, {"type": "Dense", "path": "2_Dense"}]
    dense = {"2_Dense/config.json": "{}", "2_Dense/model.safetensors": "cut short"}
    hub.commits[OLD] |= dense | {"modules.json": json.dumps(modules)}
    folder = _hub.folder("pretrained", NAME, _hub.SMALL_FILES, None)
    for down, words in [(True, "Dense without 2_Dense/config.json"), (False, "Dense with damaged files")]:
        hub.down = down
        with pytest.warns(UserWarning, match=words):
            _sentences.steps_of("pretrained", folder, NAME, None)


@pytest.mark.parametrize(
    ("file", "read"),
    [("1_Pooling/config.json", _hub.settings), ("vocab.txt", _hub.text), ("model-1.safetensors", _weights.in_file)],
)
def test_the_download_that_is_named_replaces_a_damaged_file(hub, file, read):
    path = _hub.folder("pretrained", NAME, [file], None) / file
    path.write_bytes(b"\xff")
    with pytest.raises(ValueError, match=f"`hf download {NAME} {file} --revision {OLD} --force-download`"):
        read(path)
    huggingface_hub.hf_hub_download(NAME, file, revision=OLD, force_download=True)
    assert path.read_text() == hub.commits[OLD][file]


def test_an_expired_token_is_named_with_its_source(hub, monkeypatch, tmp_path):
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", False)
    monkeypatch.setattr(huggingface_hub.constants, "HF_TOKEN_PATH", str(tmp_path / "token"))
    monkeypatch.setenv("HF_TOKEN", "expired")
    with pytest.raises(ValueError, match="rejects your access token.*unset HF_TOKEN"):
        fetched(_hub.SMALL_FILES)
    monkeypatch.delenv("HF_TOKEN")
    assert fetched(_hub.SMALL_FILES) == SMALL
    (tmp_path / "token").write_text("expired")
    with pytest.raises(ValueError, match="rejects your access token.*hf auth logout"):
        fetched(_hub.WEIGHTS)
