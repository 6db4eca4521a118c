"""`.ci/run` takes the same stages on every commit, and the manual names them."""

import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[1]
SCRIPT = (ROOT / ".ci/run").read_text(encoding="utf-8")
STAGES = set(re.findall(r"^stage_(\w+)\(\)", SCRIPT, re.MULTILINE))


def test_the_manual_names_every_stage():
    section = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8").partition("## What CI runs")[2]
    assert set(re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE)) == STAGES


def test_an_unknown_stage_is_refused_with_the_names_of_all():
    refused = subprocess.run(["bash", ROOT / ".ci/run", "lint", "lnit"], capture_output=True, text=True, timeout=60)
    assert refused.returncode == 2 and STAGES <= set(re.findall(r"\w+", refused.stderr))


def test_every_test_that_ci_leaves_out_exists():
    for file, *names in map(str.split, (ROOT / "tests/left_out.txt").read_text(encoding="utf-8").splitlines()):
        assert {*names} <= {*re.findall(r"def (test_\w+)", (ROOT / "tests" / file).read_text(encoding="utf-8"))}, file
