"""`changed.py` finds the commit where a change began, and the tests that are nearest to it."""

import os
import subprocess
from pathlib import Path

import changed
import pytest


@pytest.fixture
def commit(tmp_path, monkeypatch):
    """Makes an empty repository the project, and returns a function that commits files of so many lines at an hour."""
    monkeypatch.setattr(changed, "ROOT", tmp_path)
    changed.git("init", "--initial-branch=main")

    def commit(hour, files=()):
        for name, lines in dict(files).items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text("pass\n" * lines)
        changed.git("add", ".")
        command = "git -c user.name=Test -c user.email=test@example.com commit --allow-empty -m Test".split()
        subprocess.check_call(
            command, cwd=tmp_path, env=os.environ | {"GIT_COMMITTER_DATE": f"2020-01-01T{hour}:00:00Z"}
        )
        return changed.git("rev-parse", "HEAD")

    return commit


def test_on_main_the_change_is_the_commits_of_its_last_six_hours(commit):
    first, second = commit(10), commit(11)
    assert changed.default_base() == first
    commit(13)
    commit(18)
    assert changed.default_base() == second


def test_on_a_branch_the_change_is_all_that_main_lacks(commit):
    fork = commit(10)
    changed.git("switch", "-c", "branch")
    commit(11)
    commit(20)
    assert changed.default_base() == fork


def test_the_tests_of_the_largest_changes_come_first_and_those_of_their_packages_last(commit):
    others, edited, named = "tests/compress/test_feedback.py", "tests/data/test_table.py", "tests/compress/test_sign.py"
    base = commit(10, dict.fromkeys([others, edited, named, "tests/data/test_sets.py"], 1))
    commit(11, {"jfed/compress/_sign.py": 9, edited: 3})
    assert changed.files_for(changed.changed_lines(base)) == [Path(named), Path(edited), Path(others)]
