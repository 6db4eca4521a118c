"""Faults in `jfed.problems`."""

from planted import Fault

FAULTS = [
    Fault(
        "convex: L_i lack the penalty",
        "jfed/problems/linear.py",
        "of_clients + factor * penalty.most",
        "of_clients",
        "tests/test_problems.py -k scipy",
    ),
    Fault(
        "convex: Newton's method stops early",
        "jfed/problems/_solve.py",
        "if decrement <= rounding and",
        "if decrement <= 1e-12 or",
        "tests/test_problems.py -k scipy",
    ),
]
