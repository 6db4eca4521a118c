"""`python -m jfed` knows the experiments of a checkout; tests/test_experiments.py runs them through it."""

import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from jfed.__main__ import _EXPERIMENTS, main

HOUSE = Path(__file__).parents[1]
INDEX = runpy.run_path(str(HOUSE / "docs" / "script_index.py"))


def test_every_script_is_listed_under_a_topic_with_the_first_line_of_its_docstring(capsys):
    assert main(["list", "experiments"]) == 0
    listed = capsys.readouterr().out
    assert listed.startswith("Start here\n  quickstart ") and "\nOthers\n" not in listed
    for script in (HOUSE / "experiments").glob("*.py"):
        first = script.read_text().splitlines()[0].strip('"')
        assert f"  {script.stem} " in listed and first in listed


def test_a_mistyped_name_is_one_line_with_the_nearest_one(capsys):
    assert main(["quick-strat"]) == 2
    assert capsys.readouterr().err == "error: there is no experiment 'quick-strat'; do you mean quickstart?\n"
    assert main(["nothing-like-it"]) == 2
    assert capsys.readouterr().err.endswith("`jfed list experiments` shows them.\n")


def test_scripts_without_a_topic_are_listed_and_say_if_they_repeat_a_table(tmp_path, monkeypatch, capsys):
    (tmp_path / "paper.py").write_text('"""A paper.\n\nRepeats: Table 1.\n"""')
    (tmp_path / "trial.py").write_text('"""A trial."""')
    monkeypatch.setattr("jfed.experiments.__path__", [str(tmp_path)])
    assert main(["list", "experiments"]) == 0
    assert "Others\n  paper  A paper. It repeats a paper's table.\n  trial  A trial.\n" in capsys.readouterr().out


@pytest.mark.parametrize(("folder", "topics"), [("experiments", _EXPERIMENTS), ("benchmarks", INDEX["BENCHMARKS"])])
def test_every_script_has_exactly_one_topic(folder, topics):
    assert sorted(" ".join(topics.values()).split()) == sorted(path.stem for path in (HOUSE / folder).glob("*.py"))


def test_the_indexes_of_the_scripts_are_current():
    for path, text in INDEX["pages"]().items():
        assert path.read_text(encoding="utf-8") == text, "python docs/script_index.py"


@pytest.mark.parametrize(
    ("comment", "shown"),
    [
        ("  # 70 minutes on two CPU cores; needs the MNIST files", "70 minutes"),
        ("  # needs torch, transformers and peft; half an hour on one CPU core", "half an hour on one CPU core"),
        ("  # needs `pip install torch`", ""),
        ("", ""),
    ],
)
def test_the_index_takes_the_time_from_the_comment_of_the_command(comment, shown):
    assert INDEX["duration"](f"A trial.\n\nCommand: python trial.py{comment}\n\nExpected: 3 seconds.") == shown


@pytest.mark.parametrize("line", ["--help", "compare --help", "compare --methods fedavg --help all"])
def test_help_imports_no_library(line):
    command = [sys.executable, "-X", "importtime", "-m", "jfed", *line.split()]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    modules = {row.rpartition("|")[2].strip() for row in done.stderr.splitlines()}
    assert "jfed compare" in done.stdout and "jfed" in modules
    assert not modules & {"jax", "numpy", "optax", "tyro", "rich"}


def test_the_function_of_the_command_compare_prints_the_same_help(capsys):
    from jfed.experiment import command

    with pytest.raises(SystemExit, match="^0$"):
        command.compare(["--help", "privacy"])
    assert capsys.readouterr().out.startswith("Differential privacy")
