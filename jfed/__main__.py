"""The command `jfed`, or `python -m jfed`: it compares methods, lists names, writes pages and runs experiments."""

import ast
import atexit
import contextlib
import difflib
import gc
import pkgutil
import runpy
import sys
from pathlib import Path

import jfed
from jfed import _machine, _stopwatch, experiments

_COMMANDS = {
    "compare": "compare",
    "list": "list_names",
    "profile": "profile",
    "report": "write_report",
}  # their functions
_SOON = 0.5  # seconds until a comparison says that it starts; later the import of JAX keeps other threads waiting
_USAGE = """usage: jfed COMMAND [--help] [options], or python -m jfed COMMAND ...

commands:
  compare --methods NAME ...   compares methods over seeds, with a figure and tables
  list [methods ...]           lists methods, models, data sets, partitions and topologies, with their usual values
  profile --model NAME ...     shows where a round spends its time, by layer
  report [NAME=]RUN ...        writes a page of one or more runs, by their folders
  --version                    prints the version"""


def main(arguments: list[str] | None = None) -> int:
    """Runs the command or the experiment that the first argument names; returns the exit code."""
    arguments = sys.argv[1:] if arguments is None else arguments
    scripts = _scripts()
    if not arguments or arguments[0] in ("-h", "--help"):
        print(_USAGE)
        _list(scripts)
        print("\nEach takes --smoke, a short run on little data, --config FILE, --strict, --join-cluster and --help.")
        return 0
    name, *options = arguments
    if name in ("--version", "-V"):
        print(f"jfed {jfed.__version__}")
        return 0
    if name in _COMMANDS:
        is_long = name == "compare" and not {"-h", "--help"} & {*options}
        atexit.register(gc.freeze)  # else Python searches the objects of all libraries for garbage as it ends
        with _stopwatch.running(_SOON) if is_long else contextlib.nullcontext(), _machine.old_garbage_kept():
            from jfed.experiment import command

            return getattr(command, _COMMANDS[name])(options) or 0
    name = name.removesuffix(".py").replace("-", "_")
    if name not in scripts:
        close = difflib.get_close_matches(name, [*scripts, *_COMMANDS], n=1)
        hint = f"do you mean {close[0]}?" if close else "python -m jfed lists them."
        print(f"error: there is no experiment {arguments[0]!r}; {hint}", file=sys.stderr)
        return 2
    sys.argv = [f"python -m jfed {name}", *options]  # which is what --help shows as its usage
    runpy.run_path(str(scripts[name]), run_name="__main__")
    return 0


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
    sys.exit(main())
