"""Every warning of jfed stands beside a right result. `advice/` says why, so a new one needs its reason there."""

import ast
import collections
import runpy
from pathlib import Path

ROOT = Path(__file__).parents[1]


def warnings_in(node, function=""):
    """The name of the innermost function around each call of `messages.warn`."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Call) and ast.unparse(child.func) in ("messages.warn", "warn", "warnings.warn"):
            yield function
        yield from warnings_in(child, child.name if isinstance(child, ast.FunctionDef) else function)


def test_every_warning_has_a_reason_why_the_result_is_right():
    found = collections.Counter(
        f"{path.relative_to(ROOT).as_posix()}::{function}"
        for path in (ROOT / "jfed").rglob("*.py")
        if path != ROOT / "jfed" / "messages.py" and "warn(" in (text := path.read_text(encoding="utf-8"))
        for function in warnings_in(ast.parse(text))
    )
    listed = collections.Counter()
    for path in (ROOT / "tests" / "advice").glob("*.py"):
        for place, reasons in runpy.run_path(str(path))["REASONS"].items():
            listed[place] += len([reason for reason in reasons if reason.strip()])
    assert {"without a reason": found - listed, "no longer there": listed - found} == {
        "without a reason": {},
        "no longer there": {},
    }
