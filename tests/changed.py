"""Prints the test files of what has changed since a commit: python tests/changed.py COMMIT."""

import importlib.util
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]


def files_for(changed):
    """Changed tests and those that are named after a changed module; then the others of the modules' packages."""
    tests = [path.relative_to(ROOT) for path in sorted(ROOT.glob("tests/**/test_*.py"))]
    tests = [path for path in tests if path.parts[1] != "pytorch" or importlib.util.find_spec("torch")]
    changed = list(map(Path, changed))
    modules = [path for path in changed if path.parts[0] == "jfed"]
    names = {f"test_{part.lstrip('_')}" for path in modules for part in path.with_suffix("").parts}
    packages = {path.parts[1].lstrip("_").removesuffix(".py") for path in modules}
    near = [path for path in tests if path in changed or path.stem in names]
    return near + [path for path in tests if path.parts[1] in packages and path not in near]


if __name__ == "__main__":
    names = subprocess.check_output(["git", "diff", "--name-only", sys.argv[1]], cwd=ROOT, text=True)
    for path in files_for(names.splitlines()):
        print(path)
