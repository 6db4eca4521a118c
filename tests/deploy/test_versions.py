"""Nodes and servers of releases 0.6 and 0.7, taken from the history of this checkout, work together with today's."""

import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

ROOT, SCRIPT = Path(__file__).parents[2], Path(__file__).with_name("either_version.py")


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["369394c", "522a9e8"])
def test_either_side_may_be_of_the_release_and_a_node_opens_its_memory(commit, tmp_path):
    archive, released = tmp_path / "released.zip", tmp_path / "released"
    if not shutil.which("git") or subprocess.call(["git", "archive", "-o", archive, commit, "jfed"], cwd=ROOT):
        pytest.skip("needs the history of jfed")
    shutil.unpack_archive(archive, released)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        arguments = str(probe.getsockname()[1]), tmp_path / "memory"

    def start(role, root):
        env = os.environ | {"PYTHONPATH": str(root)}
        return subprocess.Popen([sys.executable, SCRIPT, role, *arguments], cwd=root, env=env)

    for of_server, of_node in ((ROOT, released), (released, ROOT)):
        with start("server", of_server) as server, start("node", of_node) as node:
            try:
                assert node.wait(600) == 0 and server.wait(600) == 0
            finally:
                server.kill()
                node.kill()
