"""Plants faults in jfed, one at a time in a copy, and shows which of them the tests find.

    python tests/faults.py               # all, one on each core
    python tests/faults.py gossip mesh   # those whose name or file contains one of the words
    python tests/faults.py --share 7/20  # a twentieth, as in a run of CI

The faults are listed in `tests/planted/`. Run it before and after you make tests shorter: no fault that they
found may be missed afterwards.
"""

import argparse
import collections
import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import planted
from helpers import shares
from planted import Fault

ROOT = Path(__file__).parents[1]
FILES = "README.md", "CHANGELOG.md", "CONTRIBUTING.md", "CITATION.cff", "pyproject.toml"  # which tests read
FAULTS = planted.all_faults()


def plant(fault: Fault, folder: Path) -> None:
    """Copies the project to a folder, with the fault in it."""
    # With its bytecode, which stays valid since a copy keeps the times of files. That of tests would hold their paths.
    shutil.copytree(ROOT / "jfed", folder / "jfed", ignore=shutil.ignore_patterns("*.pyc.*"))  # still being written
    for name in ("tests", "experiments", "benchmarks", "docs", "notebooks"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in FILES:
        shutil.copy(ROOT / name, folder)
    text = (folder / fault.file).read_text(encoding="utf-8")
    assert text.count(fault.right) == 1, f"{fault.name}: not once in {fault.file}: {fault.right}"
    (folder / fault.file).write_text(text.replace(fault.right, fault.wrong), encoding="utf-8")


def is_found(fault: Fault, deadline: float | None = None) -> bool:
    """Whether one of the fault's tests fails or crashes. Raises `subprocess.TimeoutExpired` at the deadline."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        plant(fault, Path(name))
        # Nobody reads why a test failed, so pytest need not rewrite assertions or parse files for a traceback.
        command = [sys.executable, "-m", "pytest", "-x", "-q", "--assert=plain", "--tb=line", *fault.tests.split()]
        env = os.environ | {"PYTHONPATH": name}
        for cases in ("not slow", "slow"):
            left = None if deadline is None else deadline - time.monotonic()
            ran = subprocess.run(
                [*command, "-m", cases], cwd=name, env=env, capture_output=True, text=True, timeout=left
            )
            if ran.returncode == 1 or ran.returncode < 0:
                return True
            if ran.returncode not in (0, 5):  # 5: there is no such case
                output = ran.stdout[-2000:] + ran.stderr[-2000:]
                raise RuntimeError(f"{fault.name}: pytest did not run its tests:\n{output}")
    return False


def outcome(fault: Fault, deadline: float | None) -> str:
    """Returns "found" or "MISSED", or "skipped" if the deadline comes first."""
    if deadline is not None and time.monotonic() >= deadline:
        return "skipped"
    try:
        return "found" if is_found(fault, deadline) else "MISSED"
    except subprocess.TimeoutExpired:
        return "skipped"


def chosen(words: list[str], share: shares.Share) -> list[Fault]:
    """The faults of a share whose name or file contains one of the words, if there are words."""
    named = [fault for fault in FAULTS if not words or any(word in f"{fault.name} {fault.file}" for word in words)]
    return [fault for fault in named if share.holds(fault.name)]


def main(arguments: list[str]) -> int:
    """Prints a line for each fault; returns the number of those that no test finds."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("words", nargs="*", help="only the faults whose name or file contains one of these")
    parser.add_argument("--share", default="1/1", metavar="K/N", help="only share K of N")
    parser.add_argument("--seconds", type=float, help="skip the faults that are not decided after this time")
    parser.add_argument("--shuffle", metavar="SEED", help="shuffle the faults, so that --seconds skips other ones")
    options = parser.parse_args(arguments)
    try:
        faults = chosen(options.words, shares.parse(options.share))
    except ValueError as error:
        parser.error(str(error))
    if options.shuffle:
        faults.sort(key=lambda fault: shares.checksum(f"{options.shuffle} {fault.name}"))
    of_pytorch = [fault for fault in faults if fault.tests.startswith("tests/pytorch")]
    if of_pytorch and not importlib.util.find_spec("torch"):
        faults = [fault for fault in faults if fault not in of_pytorch]
        print(f"PyTorch is not installed, so {len(of_pytorch)} faults of its models are left out")
    for program in sorted({fault.needs for fault in faults if fault.needs and not shutil.which(fault.needs)}):
        faults = [fault for fault in faults if fault.needs != program]
        print(f"{program} is not installed, so the faults that need it are left out")
    deadline = None if options.seconds is None else time.monotonic() + options.seconds
    counts: collections.Counter[str] = collections.Counter()
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for fault, result in zip(faults, pool.map(lambda fault: outcome(fault, deadline), faults), strict=True):
            print(f"{result:7} {fault.file}: {fault.name}", flush=True)
            counts[result] += 1
    print(f"{counts['found']} of {len(faults)} faults found, {counts['skipped']} skipped for lack of time")
    return counts["MISSED"]


if __name__ == "__main__":
    sys.exit(min(main(sys.argv[1:]), 1))
