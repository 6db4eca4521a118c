"""`every_case.py` runs each case of a commit until it has passed, whatever stops it or its workers."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from helpers.cluster_processes import until

ROOT = Path(__file__).parents[1]
# Each test notes that it has begun, so that a test can also behave differently at its first attempt.
HEAD = """
import os, pathlib, time, pytest

def attempt(name):
    with open("attempts", "a") as file:
        print(name, file=file)
    return pathlib.Path("attempts").read_text().split().count(name)
"""
PASSES = "def test_passes(): attempt('passes')"


class Project:
    """A repository with the command and a few tests."""

    def __init__(self, folder, **files):
        self.folder = folder
        (folder / "tests").mkdir()
        shutil.copy(ROOT / "tests/every_case.py", folder / "tests")
        shutil.copy(ROOT / ".gitignore", folder)
        (folder / "pytest.ini").write_text("[pytest]\naddopts = -p xdist.plugin --dist=loadfile\nmarkers = slow")
        for name, tests in files.items():
            (folder / f"tests/test_{name}.py").write_text("\n".join([HEAD, *tests, ""]))
        self.git("init")
        self.commit()

    def git(self, *arguments):
        author = "-c", "user.name=Test", "-c", "user.email=test@example.com"
        return subprocess.check_output(["git", *author, *arguments], cwd=self.folder, text=True)

    def commit(self):
        self.git("add", "tests", ".gitignore", "pytest.ini")
        self.git("commit", "--allow-empty", "-m", "Test")

    def start(self, *arguments):
        env = os.environ | {"PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        command = [sys.executable, "tests/every_case.py", "-n", "1", *arguments]
        return subprocess.Popen(command, cwd=self.folder, env=env, stdout=subprocess.PIPE, text=True, process_group=0)

    def run(self, *arguments):
        """The exit code, and the counts in the last line."""
        process = self.start(*arguments)
        output, _ = process.communicate(timeout=120)
        return process.returncode, output.splitlines()[-1].partition(";")[0]

    def attempts(self):
        path = self.folder / "attempts"
        return sorted(path.read_text().split()) if path.exists() else []

    def stored(self):
        (path,) = self.folder.glob(".every_case/*.tsv")
        return path


def test_it_continues_after_a_kill_and_keeps_the_durations(tmp_path):
    first = "@pytest.mark.slow\ndef test_first(): attempt('first'); time.sleep(0.2)"
    hangs_once = "def test_second(): time.sleep(100 * (attempt('second') == 1))"
    project = Project(tmp_path, one=[first, hangs_once])
    with project.start() as process:
        until(lambda: "second" in project.attempts() and "test_first" in project.stored().read_text())
        os.killpg(process.pid, signal.SIGKILL)
    with project.stored().open("a") as file:
        file.write("passed\t0.")  # as if the kill had come within a line

    assert project.run() == (0, "2 passed, 0 failed at first, 0 still fail, 0 skipped")
    assert project.attempts() == ["first", "second", "second"]
    outcome, seconds, case = project.stored().read_text().splitlines()[0].split("\t")
    assert (outcome, case) == ("passed", "tests/test_one.py::test_first") and float(seconds) >= 0.2
    assert project.git("status", "--porcelain") == "?? attempts\n"


@pytest.mark.parametrize("options", [["-n", "2"], ["--max-worker-restart", "0"]])
def test_crashes_and_failures_are_tried_again_and_do_not_end_it(tmp_path, options):
    crashes = [
        "def test_crashes_once(): attempt('once') > 1 or os.kill(os.getpid(), 9)",
        "def test_always_crashes(): os.kill(os.getpid(), 9)",
        PASSES,
    ]
    others = [
        "def test_fails_once():\n    if attempt('memory') == 1: raise MemoryError",
        "@pytest.fixture\ndef broken():\n    yield\n    raise OSError",
        "def test_fails_in_teardown(broken): attempt('teardown')",
        "def test_skips(): attempt('skips'); pytest.skip()",
    ]
    project = Project(tmp_path, crashes=crashes, others=others, needs=["pytest.importorskip('no_such_package')"])
    assert project.run(*options) == (1, "3 passed, 4 failed at first, 2 still fail, 2 skipped")
    assert project.attempts() == ["memory", "memory", "once", "once", "passes", "skips", "teardown", "teardown"]


def test_paths_add_to_the_list_of_their_commit(tmp_path):
    project = Project(tmp_path, one=[PASSES], other=["def test_other(): attempt('other')"])
    assert project.run("tests/test_one.py") == (0, "1 passed, 0 failed at first, 0 still fail, 0 skipped")
    assert project.run() == (0, "2 passed, 0 failed at first, 0 still fail, 0 skipped")
    assert project.attempts() == ["other", "passes"]


def test_an_edit_a_new_file_and_a_commit_each_begin_a_new_list(tmp_path):
    project = Project(tmp_path, one=[PASSES])
    project.run()
    (tmp_path / "tests/test_one.py").write_text(f"{HEAD}\n{PASSES}  # edited\n")
    project.run()
    project.git("checkout", ".")
    (tmp_path / "new.py").touch()
    project.run()
    (tmp_path / "new.py").unlink()
    project.run()  # the first list holds again
    assert project.attempts() == ["passes"] * 3
    project.commit()
    project.run()
    assert project.attempts() == ["passes"] * 4


def test_an_edit_during_the_run_stops_it(tmp_path):
    project = Project(tmp_path, one=["def test_edits(): pathlib.Path('new.py').touch()"])
    assert project.run() == (1, "0 passed, 0 failed at first, 0 still fail, 0 skipped")


def test_a_file_that_cannot_be_imported_fails_it_and_the_others_run(tmp_path):
    project = Project(tmp_path, broken=["import no_such_package"], one=[PASSES])
    assert project.run() == (1, "1 passed, 0 failed at first, 0 still fail, 0 skipped")
