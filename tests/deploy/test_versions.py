"""Nodes of releases 0.6 and 0.7, taken from the history of this checkout, would not encrypt, and are told so."""

import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from jfed import deploy

ROOT, KEY = Path(__file__).parents[2], b"a key of the tests"
NODE = """
import sys, types
from jfed import deploy
deploy.serve(types.SimpleNamespace(client=0, rows=1), ("127.0.0.1", int(sys.argv[1])), authkey={!r})
"""


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["369394c", "522a9e8"])
def test_a_node_of_the_release_exits_with_the_reason(commit, tmp_path):
    archive, released = tmp_path / "released.zip", tmp_path / "released"
    if not shutil.which("git") or subprocess.call(["git", "archive", "-o", archive, commit, "jfed"], cwd=ROOT):
        pytest.skip("needs the history of jfed")
    shutil.unpack_archive(archive, released)
    nodes = deploy.processes.Processes(socket.create_server(("127.0.0.1", 0)), KEY)
    command = [sys.executable, "-c", NODE.format(KEY), str(nodes.address[1])]
    try:
        env = os.environ | {"PYTHONPATH": str(released)}
        node = subprocess.run(command, cwd=released, env=env, capture_output=True, text=True, timeout=600, check=False)
    finally:
        nodes.close()
    assert "sends messages without encryption" in node.stderr and not nodes.rows()
