"""Runs every case of the tests, and continues where it was stopped.

    python tests/every_case.py                      # with a worker on each core
    python tests/every_case.py -n 2 tests/compress  # all arguments go to pytest

Each case that ends adds a line with its outcome, seconds and name to `.every_case/COMMIT.tsv`. Cases that have passed
on this commit do not run again; uncommitted changes have a list of their own. A case that fails or crashes its worker
runs again in a new process, since the cause may be the memory that earlier cases took.
"""

import collections
import hashlib
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[1]
ATTEMPTS = 2  # of a failing case, in one call of the command
EVERY_CASE = "-m", "slow or not slow"  # unlike --every-case, this also works with only paths in jfed/


class Result(NamedTuple):
    """One attempt at one case."""

    outcome: str  # passed, failed or skipped
    seconds: float
    case: str


def git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=ROOT)


def version_of_checkout() -> str:
    """The commit, with a checksum of the uncommitted changes and new Python files if there are any."""
    commit = git("rev-parse", "HEAD").decode().strip()
    changes = git("diff", "HEAD", "--binary")
    for name in git("ls-files", "-z", "--others", "--exclude-standard", "*.py").split(b"\0")[:-1]:
        changes += name + (ROOT / name.decode()).read_bytes()
    return f"{commit}-{hashlib.sha256(changes).hexdigest()[:12]}" if changes else commit


def read_results(path: Path) -> list[Result]:
    """The results in a list. A last line that a kill has cut short is removed from the file."""
    content = path.read_bytes()
    complete = content[: content.rfind(b"\n") + 1]
    if complete != content:
        with path.open("r+b") as file:
            file.truncate(len(complete))
    rows = (line.split("\t", 2) for line in complete.decode().splitlines())
    return [Result(outcome, float(seconds), case) for outcome, seconds, case in rows]


def last_outcomes(results: list[Result]) -> dict[str, str]:
    return {result.case: result.outcome for result in results}


def summary(results: list[Result]) -> str:
    """Counts each case once, and names those that have failed."""
    outcomes = last_outcomes(results)
    # A file that was skipped as a whole may since have run, with the package that it needs.
    files = {case.partition("::")[0] for case in outcomes if "::" in case}
    counts = collections.Counter(outcome for case, outcome in outcomes.items() if case not in files)
    failures = dict.fromkeys(result.case for result in results if result.outcome == "failed")
    lines = [f"{'FAILED' if outcomes[case] == 'failed' else 'failed at first'}: {case}" for case in failures]
    minutes = sum(result.seconds for result in results) / 60
    lines.append(
        f"{counts['passed']} passed, {len(failures)} failed at first, {counts['failed']} still fail, "
        f"{counts['skipped']} skipped; the cases took {minutes:.1f} minutes"
    )
    return "\n".join(lines)


class Recorder:
    """A plugin of pytest's main process that stores the results, and tells the workers which cases to leave out."""

    def __init__(self) -> None:
        self.version = version_of_checkout()
        self.path = ROOT / ".every_case" / f"{self.version}.tsv"
        self.path.parent.mkdir(exist_ok=True)
        self.path.touch()
        self.earlier = read_results(self.path)
        self.results: list[Result] = []  # of this call of the command
        self._reports: dict[str, list[pytest.TestReport]] = collections.defaultdict(list)
        self._files: set[str] = set()
        self._finished: set[str] = set()

    def finished_cases(self) -> set[str]:
        """The cases that have ever passed, and those that this call has skipped or tried often enough."""
        passed = {result.case for result in self.earlier if result.outcome == "passed"}
        failures = collections.Counter(result.case for result in self.results if result.outcome == "failed")
        given_up = {case for case, count in failures.items() if count >= ATTEMPTS}
        return passed | given_up | {result.case for result in self.results if result.outcome != "failed"}

    def add(self, result: Result) -> None:
        self.results.append(result)
        with self.path.open("a", encoding="utf-8") as file:
            file.write(f"{result.outcome}\t{result.seconds:.2f}\t{result.case}\n")

    def pytest_configure(self, config: pytest.Config) -> None:
        if not config.option.numprocesses:
            raise pytest.UsageError("With -n 0, a crash would end the run. Give -n 1 or more.")
        self._finished = self.finished_cases()  # a worker that replaces another must collect the same cases

    def pytest_configure_node(self, node) -> None:
        node.workerinput["finished_cases"] = self._finished

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.skipped and report.nodeid not in self._finished:
            self.add(Result("skipped", 0.0, report.nodeid))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports[report.nodeid].append(report)
        if report.when in ("setup", "call"):  # the last report is that of the teardown, or of a crash
            return
        if report.fspath not in self._files and version_of_checkout() != self.version:
            pytest.exit("The checkout has changed during the run. Start the command again.")
        self._files.add(report.fspath)
        phases = self._reports.pop(report.nodeid)
        outcomes = {phase.outcome for phase in phases}
        worst = next(outcome for outcome in ("failed", "skipped", "passed") if outcome in outcomes)
        self.add(Result(worst, sum(phase.duration for phase in phases), report.nodeid))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leaves out the finished cases in a worker, which loads this module as a plugin."""
    finished = getattr(config, "workerinput", {}).get("finished_cases", ())
    items[:] = [item for item in items if item.nodeid not in finished]


def main(arguments: list[str]) -> int:
    """Starts pytest until no case is left; returns 0 if every selected case has passed or was skipped."""
    recorder = Recorder()
    while True:
        count = len(recorder.results)
        code = pytest.main(["-p", "every_case", "-n", "auto", *EVERY_CASE, *arguments], plugins=[recorder])
        has_failed = code in (pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.INTERNAL_ERROR)
        if not has_failed or len(recorder.results) == count:
            break
    is_complete = code in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)
    if not is_complete:
        print(f"Not every case has run: pytest ended with {pytest.ExitCode(code).name}.")
    print(f"All runs in {recorder.path.relative_to(ROOT)}:")
    print(summary(recorder.earlier + recorder.results))
    return int(not is_complete or "failed" in last_outcomes(recorder.results).values())


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
