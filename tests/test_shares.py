"""`--share K/N` divides the tests among runs, and `--seconds` says how many it has skipped."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from helpers import shares

HERE = Path(__file__).parent
FILES = "docstrings", "golden", "resume", "launch"  # README's command runs all but the last
TESTS = """
import pytest

def test_one(): pass

def test_other(): pass

@pytest.mark.slow
@pytest.mark.parametrize("law", [1, 2])
@pytest.mark.parametrize("method", [pytest.param(m, marks=pytest.mark.xdist_group(m)) for m in "xyz"])
def test_grouped(method, law): pass

@pytest.mark.slow
@pytest.mark.parametrize("case", range(12))
class TestLaws:
    def test_first(self, case): pass
    def test_second(self, case): pass
"""
# All runs share a process, since each would import JAX. Between them it adds a test in front of the others.
RUNS = """
import contextlib, io, json, pathlib, sys, pytest

def printed(*arguments):
    with contextlib.redirect_stdout(io.StringIO()) as out:
        pytest.main(["-q", "--import-mode=importlib", "-W", "ignore", *arguments])
    return out.getvalue().splitlines()

def listed(*arguments):
    return [line for line in printed("--collect-only", "--every-case", *arguments) if "::" in line]

runs = {"all": listed(), "shares": [listed("--share", f"{k}/3") for k in (1, 2, 3)]}
runs["shuffled"] = [listed("--shuffle", seed) for seed in "123"]
runs["late"] = printed("--every-case", "--seconds", "1e-9")
runs["readme"] = [line for line in printed("--collect-only") if line.endswith("::test_one")]
pathlib.Path("test_0.py").write_text("def test_new(): pass")
runs["later"] = [listed("--share", f"{k}/3") for k in (1, 2, 3)]
print(json.dumps(runs))
"""


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """What pytest lists or prints in a folder of four files of tests, under this folder's conftest.py."""
    folder = tmp_path_factory.mktemp("shares") / "tests"
    folder.mkdir()
    for name in ("conftest.py", "essentials.py"):
        shutil.copy(HERE / name, folder)
    (folder / "helpers").mkdir()
    shutil.copy(shares.__file__, folder / "helpers")
    for name in FILES:
        (folder / f"test_{name}.py").write_text(TESTS)
    env = os.environ | {"PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return json.loads(subprocess.check_output([sys.executable, "-c", RUNS], cwd=folder, env=env))


def test_each_test_lies_in_exactly_one_share(runs):
    assert all(runs["shares"]) and sorted(sum(runs["shares"], [])) == sorted(runs["all"])


def test_the_command_of_readme_begins_with_the_core(runs):
    assert runs["readme"] == [f"test_{name}.py::test_one" for name in ("golden", "docstrings", "resume")]


def test_a_new_test_moves_no_other(runs):
    new = "test_0.py::test_new"
    assert sum(new in share for share in runs["later"]) == 1
    assert [[test for test in share if test != new] for share in runs["later"]] == runs["shares"]


def test_tests_that_share_programs_stay_together_and_other_slow_cases_are_divided(runs):
    share_of = {test: number for number, share in enumerate(runs["shares"]) for test in share}
    pairs = [("test_one", "test_other")]
    pairs += [(f"test_grouped[{method}-1]", f"test_grouped[{method}-2]") for method in "xyz"]
    pairs += [(f"TestLaws::test_first[{case}]", f"TestLaws::test_second[{case}]") for case in range(12)]
    for file in (f"test_{name}.py" for name in FILES):
        assert all(share_of[f"{file}::{one}"] == share_of[f"{file}::{other}"] for one, other in pairs)
        assert len({share_of[f"{file}::TestLaws::test_first[{case}]"] for case in range(12)}) > 1


def test_a_seed_changes_the_order_of_files_and_nothing_else(runs):
    assert len({tuple(order) for order in runs["shuffled"]}) > 1
    for order in runs["shuffled"]:
        assert sorted(order, key=lambda test: test.partition("::")[0]) == runs["all"]


def test_a_time_limit_says_how_many_tests_it_has_skipped(runs):
    assert f"{len(runs['all'])} tests skipped for lack of time" in runs["late"]


def test_the_share_of_a_name_is_the_same_in_every_process():
    assert shares.Share(1 + 0xAD, 256).holds("abc")  # the last byte of the example in the standard of SHA-256


@pytest.mark.parametrize("text", ["0/20", "21/20", "7", "1/0", "-1/2", ""])
def test_a_share_that_does_not_exist_is_refused(text):
    with pytest.raises(ValueError, match="K from 1 to N"):
        shares.parse(text)
