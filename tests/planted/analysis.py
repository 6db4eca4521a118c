"""Faults in `jfed.analysis`."""

from planted import Fault

FAULTS = [
    Fault(
        "released: lowered counts only what traced counts",
        "jfed/analysis/count.py",
        "return _added(n, _stablehlo.sends(n, module))",
        "raise ValueError",
        "tests/analysis/test_count.py",
    ),
    Fault(
        "the last test of a compiled loop's condition is not counted",
        "jfed/analysis/_hlo.py",
        "(send, times * (turns + 1)) for send, times in body(test)",
        "(send, times * turns) for send, times in body(test)",
        "tests/analysis/test_count.py",
    ),
]
