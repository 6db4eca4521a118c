"""Every stage of `.ci/run` has a name and gets its turn."""

import os
import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[1]
STAGES = set(re.findall(r"^stage_(\w+)\(\)", (ROOT / ".ci/run").read_text(encoding="utf-8"), re.MULTILINE))


def run(*arguments, share=1):
    env = os.environ | {"CI_SHARE": str(share)}
    return subprocess.run(["bash", ROOT / ".ci/run", *arguments], env=env, capture_output=True, text=True, timeout=60)


def stages_of(share):
    always, _, turns = (line.partition(": ")[2].split() for line in run("--list", share=share).stdout.splitlines())
    return {*always, *turns}


def test_seven_commits_in_a_row_take_every_stage_and_each_takes_the_five_of_every_run():
    runs = [stages_of(share) for share in range(100, 107)]
    assert set.union(*runs) == STAGES
    assert set.intersection(*runs) == {"readme", "lint", "types", "names", "change"}


def test_the_manual_names_every_stage():
    section = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8").partition("## What CI runs")[2]
    assert set(re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE)) == STAGES


def test_an_unknown_stage_is_refused_with_the_names_of_all():
    refused = run("lint", "lnit")
    assert refused.returncode == 2 and STAGES <= set(re.findall(r"\w+", refused.stderr))
