"""`python -m jfed` lists the experiments; `python -m jfed NAME ...` runs one with the options of its script.

`python -m jfed compare --methods ...` compares methods; `python -m jfed report RUN ...` makes a page of run folders.
"""

import argparse
import ast
import difflib
import os
import pkgutil
import runpy
import sys
from pathlib import Path

from jfed import experiments


def main(arguments: list[str]) -> int:
    """Lists the experiments, or runs the first argument with the rest; returns the exit code."""
    scripts = _scripts()
    if not arguments or arguments[0] in ("-h", "--help"):
        print("usage: python -m jfed NAME [--help] [options]")
        _list(scripts)
        print("\nEach takes --smoke, a short run on little data, and --help.")
        print("\npython -m jfed compare --methods NAME ... compares methods over seeds, with a figure and tables.")
        print("python -m jfed report [NAME=]RUN ... [--live] writes a page of one or more runs, by their folders.")
        return 0
    name, *options = arguments
    if name == "report":
        return _report(options)
    if name == "compare":
        from jfed.experiment import _command

        _command.main(options)
        return 0
    name = name.removesuffix(".py").replace("-", "_")
    if name not in scripts:
        close = difflib.get_close_matches(name, scripts, n=1)
        hint = f"do you mean {close[0]}?" if close else "python -m jfed lists them."
        print(f"error: there is no experiment {arguments[0]!r}; {hint}", file=sys.stderr)
        return 2
    sys.argv = [f"python -m jfed {name}", *options]  # which is what --help shows as its usage
    runpy.run_path(str(scripts[name]), run_name="__main__")
    return 0


def _report(arguments: list[str]) -> int:
    """Writes the page of some runs; returns the exit code."""
    parser = argparse.ArgumentParser(
        "python -m jfed report", description="Writes an HTML page of one or more runs, side by side."
    )
    parser.add_argument("runs", nargs="+", metavar="[NAME=]RUN", help="a run folder, and its name on the page")
    parser.add_argument("--out", metavar="FILE", help="the page; by default report.html in the first folder")
    parser.add_argument("--live", action="store_true", help="keeps the page up to date until the runs end, or Ctrl-C")
    options = parser.parse_intermixed_args(arguments)
    from jfed.report import page

    try:
        if options.live:
            page._watch(list(map(_named, options.runs)), options.out)
        else:
            print(page.write_page(list(map(_named, options.runs)), options.out))
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


def _named(word: str) -> str | tuple[str, str]:
    """A folder, or `NAME=FOLDER` as a pair; names and folders may have a "=" of their own."""
    pairs = [(word[:i], word[i + 1 :]) for i, letter in enumerate(word) if letter == "="]
    found = [(name, folder) for name, folder in [("", word), *pairs] if os.path.isdir(os.path.expanduser(folder))]
    return found[0] if found else word


def _scripts() -> dict[str, Path]:
    """Every experiment's name and file, in alphabetical order."""
    modules = sorted(pkgutil.iter_modules(experiments.__path__), key=lambda module: module.name)
    return {m.name: Path(m.module_finder.path, f"{m.name}.py") for m in modules}  # type: ignore[union-attr]


def _list(scripts: dict[str, Path]) -> None:
    """Prints the first line of each script's docstring, read without running it."""
    own, repeats, width = ["\nexperiments:"], ["\nexperiments that repeat a paper's table:"], max(map(len, scripts))
    for name, path in scripts.items():
        text = ast.get_docstring(ast.parse(path.read_text(encoding="utf-8"))) or ""
        first = text.partition("\n")[0]
        (repeats if "\nRepeats:" in text else own).append(f"  {name:{width}}  {first}")
    print("\n".join(own + (repeats if repeats[1:] else [])))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
