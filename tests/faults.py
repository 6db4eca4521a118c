"""Plants faults in jfed, one at a time in a copy, and shows which of them the tests find.

    python tests/faults.py               # all, one on each core
    python tests/faults.py gossip mesh   # those whose name or file contains one of the words

The faults are listed in `tests/planted/`. A fault is found if a test fails with it and passes without it. Run this
before and after you make tests shorter: no fault that they found may be missed afterwards.
"""

import argparse
import collections
import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import planted
from planted import Fault

ROOT = Path(__file__).parents[1]
FILES = "README.md", "CHANGELOG.md", "CONTRIBUTING.md", "CITATION.cff", "pyproject.toml"  # which tests read
FAULTS = planted.all_faults()
# A plugin of pytest that notes each test before it runs, since a crash leaves no report.
LAST_TEST = """
import pathlib

def pytest_runtest_logstart(nodeid):
    pathlib.Path(__file__).with_suffix(".txt").write_text(nodeid, encoding="utf-8")
"""


class Run(NamedTuple):
    """What a call of pytest gave."""

    code: int
    last_test: str  # empty if none has begun
    output: str


def copy_project(folder: Path) -> None:
    # With its bytecode, which stays valid since a copy keeps the times of files. That of tests would hold their paths.
    shutil.copytree(ROOT / "jfed", folder / "jfed", ignore=shutil.ignore_patterns("*.pyc.*"))  # still being written
    for name in ("tests", "experiments", "benchmarks", "docs", "notebooks"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in FILES:
        shutil.copy(ROOT / name, folder)


def plant(fault: Fault, folder: Path) -> None:
    """Replaces the fault's line in a copy of the project."""
    text = (folder / fault.file).read_text(encoding="utf-8")
    assert text.count(fault.right) == 1, f"{fault.name}: not once in {fault.file}: {fault.right}"
    (folder / fault.file).write_text(text.replace(fault.right, fault.wrong), encoding="utf-8")


def run_tests(selection: list[str], *, fault: Fault | None) -> Run:
    """Runs tests in a new copy until one fails."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        folder = Path(name)
        copy_project(folder)
        if fault:
            plant(fault, folder)
        (folder / "last_test.py").write_text(LAST_TEST, encoding="utf-8")
        (folder / "last_test.txt").touch()
        # Nobody reads why a test failed, so pytest need not rewrite assertions or parse files for a traceback.
        options = "-x", "-q", "--assert=plain", "--tb=line", "-p", "last_test"
        ran = subprocess.run(
            [sys.executable, "-m", "pytest", *options, *selection],
            cwd=folder,
            env=os.environ | {"PYTHONPATH": name},
            capture_output=True,
            text=True,
        )
        last_test = (folder / "last_test.txt").read_text(encoding="utf-8")
    return Run(ran.returncode, last_test, ran.stdout[-2000:] + ran.stderr[-2000:])


def failing_tests(fault: Fault) -> list[str]:
    """Pytest's arguments for the first of the fault's tests that fails or crashes with it; empty if all pass."""
    for cases in ("not slow", "slow"):
        selection = [*fault.tests.split(), "-m", cases]
        run = run_tests(selection, fault=fault)
        if run.code == 1 or run.code < 0:
            return [run.last_test] if run.last_test else selection  # an import may fail before any test
        if run.code not in (0, 5):  # 5: there is no such case
            raise RuntimeError(f"{fault.name}: pytest did not run its tests:\n{run.output}")
    return []


def outcome(fault: Fault) -> str:
    """Returns "found", "MISSED", or "BROKEN" if the test also fails without the fault."""
    failing = failing_tests(fault)
    if not failing:
        return "MISSED"
    control = run_tests(failing, fault=None)
    if control.code == 0 or (control.code == 5 and len(failing) > 1):  # a selection may hold no case
        return "found"
    print(f"{' '.join(failing)} also fails without the fault {fault.name!r}:\n{control.output}", file=sys.stderr)
    return "BROKEN"


def chosen(words: list[str]) -> list[Fault]:
    """The faults whose name or file contains one of the words, if there are words."""
    return [fault for fault in FAULTS if not words or any(word in f"{fault.name} {fault.file}" for word in words)]


def main(arguments: list[str]) -> int:
    """Prints a line for each fault; returns the number of those that are missed or whose test is broken."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("words", nargs="*", help="only the faults whose name or file contains one of these")
    faults = chosen(parser.parse_args(arguments).words)
    of_pytorch = [fault for fault in faults if fault.tests.startswith("tests/pytorch")]
    if of_pytorch and not importlib.util.find_spec("torch"):
        faults = [fault for fault in faults if fault not in of_pytorch]
        print(f"PyTorch is not installed, so {len(of_pytorch)} faults of its models are left out")
    for program in sorted({fault.needs for fault in faults if fault.needs and not shutil.which(fault.needs)}):
        faults = [fault for fault in faults if fault.needs != program]
        print(f"{program} is not installed, so the faults that need it are left out")
    counts: collections.Counter[str] = collections.Counter()
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for fault, result in zip(faults, pool.map(outcome, faults), strict=True):
            print(f"{result:7} {fault.file}: {fault.name}", flush=True)
            counts[result] += 1
    print(f"{counts['found']} of {len(faults)} faults found")
    return counts["MISSED"] + counts["BROKEN"]


if __name__ == "__main__":
    sys.exit(min(main(sys.argv[1:]), 1))
