"""Prints the test files of what has changed since a commit, nearest first: python tests/changed.py [COMMIT].

Without a commit, the change is what the branch adds to main, or on main the commits of its last six hours.
"""

import collections
import importlib.util
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
RECENT = 6 * 3600  # seconds before the newest commit


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).strip()


def default_base() -> str:
    """The commit where the branch left main; on main, the last one that is not recent, or else the first."""
    for main in git("for-each-ref", "--format=%(refname)", "refs/heads/main", "refs/remotes/origin/main").split():
        fork = git("merge-base", main, "HEAD")
        if fork != git("rev-parse", "HEAD"):
            return fork
    newest = int(git("log", "-1", "--format=%ct"))
    older = git("rev-list", "-1", f"--min-age={newest - RECENT}", "HEAD")
    return older or git("rev-list", "-1", "--max-parents=0", "HEAD")


def changed_lines(base: str) -> dict[Path, int]:
    """The number of lines that each text file has gained or lost since a commit."""
    rows = (line.split("\t") for line in git("diff", "--numstat", "--no-renames", base).splitlines())
    return {Path(name): int(added) + int(removed) for added, removed, name in rows if added != "-"}


def files_for(changed: dict[Path, int]) -> list[Path]:
    """Changed tests and those that are named after a changed module, by the size of the change; then their packages."""
    tests = [path.relative_to(ROOT) for path in sorted(ROOT.glob("tests/**/test_*.py"))]
    tests = [path for path in tests if path.parts[1] != "pytorch" or importlib.util.find_spec("torch")]
    modules = [path for path in changed if path.parts[0] == "jfed"]
    lines_by_name: collections.Counter[str] = collections.Counter()
    for module in modules:
        for part in module.with_suffix("").parts:
            lines_by_name[f"test_{part.lstrip('_')}"] += changed[module]
    packages = {path.parts[1].lstrip("_").removesuffix(".py") for path in modules}
    lines = {path: changed.get(path, 0) + lines_by_name[path.stem] for path in tests}
    return sorted((path for path in tests if lines[path] or path.parts[1] in packages), key=lines.get, reverse=True)


if __name__ == "__main__":
    for path in files_for(changed_lines(sys.argv[1] if len(sys.argv) > 1 else default_base())):
        print(path)
