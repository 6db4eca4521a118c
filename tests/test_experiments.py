"""Every script in experiments/ takes the options that it names, runs from any folder, and says what it found.

By default only the first one of README runs; test_calls.py compares the calls of all with the functions they call.
"""

import contextlib
import io
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

import jax
import pytest
from helpers import tiny_models

from jfed import __main__, data, experiment

HOUSE = Path(__file__).parents[1]
SCRIPTS = sorted(path.stem for path in (HOUSE / "experiments").glob("*.py"))
CURVES = {"quickstart", "fedavg_mnist", "fedavg_shakespeare", "imbalance", "train_lm"}  # others compare methods
PUBLISHED = {"fine_tune_lm": "gpt2", "fine_tune_classifier": "distilbert", "frozen_features": "dinov2"}
PAGES = [HOUSE / "README.md", *(HOUSE / "docs").rglob("*.md"), *(HOUSE / "experiments").glob("*.py")]
COMMANDS = sorted(
    {
        (name, options.strip())
        for page in PAGES
        for name, options in re.findall(r"python -m jfed (\w+)((?: +--?[a-z][^`#|\n]*)?)", page.read_text())
        if name in SCRIPTS
    }
)


PLACES = ("HOME", "JFED_DATA", "XDG_CACHE_HOME", "KERAS_HOME", "HF_HOME", "HF_DATASETS_CACHE")


def run_here(name, *arguments):
    """Runs a script in this process, where most of what it imports is at hand, and returns what it printed."""
    said = io.StringIO()
    jax.devices()  # if the script started JAX, it would add XLA flags
    with tempfile.TemporaryDirectory() as home, pytest.MonkeyPatch.context() as patch, contextlib.chdir(home):
        for variable in PLACES:
            patch.setenv(variable, home)
        patch.setenv("XLA_FLAGS", os.environ["XLA_FLAGS"])
        patch.setattr(sys, "argv", sys.argv)
        kept = jax.config.jax_compilation_cache_dir
        try:
            with jax.numpy_rank_promotion("allow"), contextlib.redirect_stdout(said):
                assert __main__.main([name, *arguments]) == 0
        finally:
            jax.config.update("jax_compilation_cache_dir", kept)
    return said.getvalue()


def options_of(name, *arguments):
    """The options with which a script would run."""
    found, cli = [], experiment.cli
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(experiment, "cli", lambda main, options, **named: cli(found.append, options, **named))
        run_here(name, *arguments)
    return found[0]


def fails_here(name, *arguments):
    """Runs a script in this process and returns the message that it ends with."""
    with pytest.raises(SystemExit) as ended:
        run_here(name, *arguments)
    assert ended.value.code.startswith("error: ")
    return ended.value.code


def run_script(name, *arguments):
    """Runs a script in a home of its own, where no data set lies about."""
    with tempfile.TemporaryDirectory() as home:
        env = os.environ | dict.fromkeys(PLACES, home) | {"PYTHONPATH": str(HOUSE)}
        command = [sys.executable, "-m", "jfed", name, *arguments]
        return subprocess.run(command, capture_output=True, text=True, env=env, timeout=300, cwd=home)


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_loads_and_knows_the_settings_of_its_smoke_run(name):
    plain, smoke = options_of(name), options_of(name, "--smoke")
    assert smoke.smoke and smoke != plain


@pytest.mark.parametrize("name", SCRIPTS)
def test_num_clients_sets_the_number_of_participants_by_whatever_name_a_script_has_it(name):
    usual = options_of(name, "--smoke")
    for field in vars(usual).keys() & {"num_clients", "clients", "devices", "workers", "peers"}:
        chosen = options_of(name, "--smoke", "--num-clients", "7")
        assert vars(chosen) | {field: getattr(usual, field)} == vars(usual) and getattr(chosen, field) in (7, (7,))


def test_a_file_may_give_num_clients_and_the_command_line_comes_first(tmp_path):
    (tmp_path / "c.yaml").write_text("num_clients: 6")
    assert options_of("choco", "--config", str(tmp_path / "c.yaml")).peers == 6
    assert options_of("choco", "--config", str(tmp_path / "c.yaml"), "--peers", "4").peers == 4
    assert options_of("ring_allreduce", "--num_clients=3", "--smoke").devices == (3,)


def test_scripts_take_the_options_of_documented_commands():
    assert {name for name, _ in COMMANDS} == set(SCRIPTS)
    for name, options in COMMANDS:
        if options:
            assert options_of(name, *shlex.split(options)) != options_of(name)


def make_small(monkeypatch):
    """Fewer images, and as on a machine with one core, for which programs compile sooner."""
    few = [{key: x[:500] for key, x in part.items()} for part in data.fashion_small()]
    monkeypatch.setattr(data, "fashion_small", lambda: few)
    monkeypatch.setattr(experiment, "over_devices", lambda client_map: (client_map, lambda tree: tree))


@pytest.mark.parametrize(
    "name", [name if name == "quickstart" else pytest.param(name, marks=pytest.mark.slow) for name in SCRIPTS]
)
def test_a_smoke_run_ends_with_its_summary(name, tmp_path, monkeypatch):
    out = tmp_path / "run"
    options = ["--smoke", "--seeds", "1", "--out", str(out)]
    if name == "quickstart":
        make_small(monkeypatch)
        options += "--num-clients 10 --cohort 4 --rounds 2".split()
    if name in PUBLISHED:
        options += ["--model", str(tiny_models.FOLDER / PUBLISHED[name])]
    if name == "pipeline_schedules":  # it sets XLA flags, which only count before JAX starts
        done = run_script(name, *options)
        assert done.returncode == 0, done.stderr
        said = done.stdout
    else:
        said = run_here(name, *options)
    summary = json.loads(said.splitlines()[-1])
    assert summary == json.loads((out / "summary.json").read_text())
    assert list(out.rglob("*.png"))
    own = [path for path in out.rglob("*") if "arrays" not in path.parts]  # Orbax marks its folder by an empty file
    assert all(any(path.iterdir()) if path.is_dir() else path.stat().st_size for path in own)
    if name in CURVES:
        assert {"accuracy", "rounds", "bytes_up", "bytes_down", "seconds"} <= set(summary)
        assert summary["bytes_up"] > 0 or name == "train_lm"  # which has no clients
        assert 0 < summary["accuracy"] < 1 and any(out.rglob("metrics.jsonl"))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["quickstart", "distributed_mean"])  # by seeds, and by cells
def test_a_run_that_was_killed_goes_on_and_only_if_told_to(name, tmp_path):
    out = tmp_path / "run"
    options = ["--smoke", "--seeds", "2", "--out", str(out)]
    first = run_here(name, *options)
    assert "(--resume on the command line), or choose another folder" in fails_here(name, *options)

    parts = sorted(out.glob("*/summary.json"))
    parts[-1].unlink()  # as if killed before the last was done
    held = [path.stat().st_mtime_ns for path in parts[:-1]]
    resumed = run_here(name, *options, "--resume")
    one, other = (json.loads(said.splitlines()[-1]) for said in (first, resumed))
    one.pop("seconds", None), other.pop("seconds", None)
    assert one == other
    assert len(parts) > 1 and [path.stat().st_mtime_ns for path in parts[:-1]] == held


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--cohort", "2000"], "uniform(cohort_size=2000): the population has 10 clients"),
        pytest.param(["--alpha", "0"], "dirichlet(alpha=0.0)", marks=pytest.mark.slow),
        pytest.param(["--batch-size", "0"], "sgd(batch_size=0)", marks=pytest.mark.slow),
        pytest.param(["--seeds", "0"], "quickstart(seeds=0)", marks=pytest.mark.slow),
    ],
)
def test_bad_settings_end_in_one_line_and_leave_no_folder(arguments, message, tmp_path, monkeypatch):
    make_small(monkeypatch)
    said = fails_here("quickstart", "--smoke", "--num-clients", "10", *arguments, "--out", str(tmp_path / "run"))
    assert message in said and len(said.splitlines()) == 1
    assert not (tmp_path / "run").exists()


def test_a_missing_data_set_ends_with_what_to_do():
    assert "JFED_DATA" in fails_here("fedavg_mnist")


@pytest.mark.slow
def test_a_script_in_a_process_of_its_own_ends_in_one_line(tmp_path):
    (tmp_path / "file").write_text("in the way")
    result = run_script("distributed_mean", "--out", str(tmp_path / "file" / "run"))
    assert result.returncode != 0 and "cannot be written" in result.stderr
    assert result.stderr.startswith("error: ") and len(result.stderr.strip().splitlines()) == 1


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("four_types --model lenet5 --hidden 50", "--hidden: this option has no effect when --model"),
        ("fedprox_stragglers --data heart --mnist-rounds 100", "--mnist-rounds: this option has no effect when --data"),
        ("niid_bench --data heart --side 14", "--side: this option has no effect when --data"),
        ("contributions --num-clients 5", "heart has 4 clients of its own"),
        ("personalisation --label outcome", "--label: this option names a column of a table"),
        ("diloco --length 32", "no use without --model"),
        ("diloco --model gpt2 --width 32", "no use with --model"),
        ("diloco --model gpt2 --mesh workers=2,model=4 --workers 4", "it counts the workers"),
        ("fine_tune_lm --corpus tokens --mesh clients=2,model=4 --num-clients 20", "omit --num-clients"),
    ],
)
def test_an_option_without_a_use_is_refused_also_with_its_default_value(command, words):
    assert words in fails_here(*command.split())


SOURCES = {name: (HOUSE / "experiments" / f"{name}.py").read_text() for name in SCRIPTS}
TAKE_DATA = [name for name, text in SOURCES.items() if "DataOptions" in text or "PartyOptions" in text]


@pytest.mark.parametrize("name", TAKE_DATA)
def test_a_script_reads_the_data_that_it_is_given(name):
    assert "there is no data 'fashon_small'" in fails_here(name, "--smoke", "--data", "fashon_small")


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in TAKE_DATA if name not in (*PUBLISHED, "split_costs")])
def test_a_script_builds_the_model_that_it_is_given(name):
    assert "there is no model 'lenet6'" in fails_here(name, "--smoke", "--model", "lenet6")
