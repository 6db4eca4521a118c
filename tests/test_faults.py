"""The faults that are planted to try the tests stay those of today's code."""

import faults
import pytest


@pytest.mark.slow
def test_each_fault_changes_one_line_and_names_tests():
    def is_stale(fault):
        text = (faults.ROOT / fault.file).read_text(encoding="utf-8")
        has_tests = all(
            (faults.ROOT / path.partition("::")[0]).exists() for path in fault.tests.partition(" -k ")[0].split()
        )
        return text.count(fault.right) != 1 or fault.wrong == fault.right or not has_tests

    assert not [fault.name for fault in faults.FAULTS if is_stale(fault)]
