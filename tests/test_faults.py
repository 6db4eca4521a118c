"""The faults that are planted to try the tests stay those of today's code, and their runner tells the truth."""

import faults
import pytest


def test_each_fault_changes_one_line_and_names_tests():
    def is_stale(fault):
        text = (faults.ROOT / fault.file).read_text(encoding="utf-8")
        has_tests = all(
            (faults.ROOT / path.partition("::")[0]).exists() for path in fault.tests.partition(" -k ")[0].split()
        )
        return text.count(fault.right) != 1 or fault.wrong == fault.right or not has_tests

    assert not [fault.name for fault in faults.FAULTS if is_stale(fault)]


def test_the_word_that_selects_the_tests_of_a_fault_still_occurs_in_them_or_in_a_table_of_cases():
    helpers = [path for path in (faults.ROOT / "tests").glob("*.py") if not path.name.startswith(("test_", "faults"))]
    helpers += (faults.ROOT / "tests/helpers").glob("*.py")
    helpers += (faults.ROOT / "tests/authors/rows").glob("*.py")
    tables = "".join(path.read_text(encoding="utf-8") for path in helpers)

    def is_stale(fault):
        files, _, selection = fault.tests.replace("::", " -k ").partition(" -k ")
        if not selection:
            return False
        texts = [(faults.ROOT / file).read_text(encoding="utf-8") for file in files.split()]
        return not any(selection.partition("[")[0] in text for text in (*texts, tables))

    assert not [fault.name for fault in faults.FAULTS if is_stale(fault)]


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Makes a function of one line the whole project, and returns a function that lists faults of that line."""
    for name in ("jfed", "tests", "experiments", "benchmarks", "docs", "notebooks"):
        (tmp_path / name).mkdir()
    for name in (*faults.FILES, "jfed/__init__.py"):
        (tmp_path / name).touch()
    (tmp_path / "jfed/twice.py").write_text("import os, time\ndef twice(x): return 2 * x\n")
    (tmp_path / "tests/test_it.py").write_text("from jfed.twice import twice\ndef test_it(): assert twice(2) == 4\n")
    monkeypatch.setattr(faults, "ROOT", tmp_path)
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")

    def plant(*wrong):
        listed = [faults.Fault(line, "jfed/twice.py", "2 * x", line, "tests/test_it.py") for line in wrong]
        monkeypatch.setattr(faults, "FAULTS", listed)

    return plant


def test_a_fault_is_found_if_a_test_fails_or_crashes_and_else_missed(project, capsys):
    project("3 * x", "os.kill(os.getpid(), 9)", "2 + x")
    assert faults.main([]) == 1
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()[:-1]] == ["found", "found", "MISSED"]


@pytest.mark.parametrize(
    "test", ["def test_it(): assert twice(2) == 5", "def test_it(): os.kill(os.getpid(), 9)", "os.kill(os.getpid(), 9)"]
)
def test_a_fault_is_not_found_by_a_test_that_also_fails_without_it(project, tmp_path, capsys, test):
    (tmp_path / "tests/test_it.py").write_text(f"from jfed.twice import os, twice\n{test}\n")
    project("3 * x")
    assert faults.main([]) == 1
    assert capsys.readouterr().out.startswith("BROKEN  jfed/twice.py: 3 * x\n0 of 1 faults found")


def test_only_the_test_that_failed_runs_without_the_fault(project, tmp_path):
    log = tmp_path / "log"
    (tmp_path / "tests/test_it.py").write_text(
        "import pytest\n"
        "from jfed.twice import twice\n"
        "@pytest.mark.parametrize('x', [0, 1, 2], ids='x is {}'.format)\n"
        "def test_it(x):\n"
        f"    with open({str(log)!r}, 'a') as file: print(x, twice(x), file=file)\n"
        "    assert twice(x) == x + x\n"
    )
    project("3 * x")
    assert faults.main([]) == 0
    assert log.read_text().splitlines() == ["0 0", "1 3", "1 2"]
