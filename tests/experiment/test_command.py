"""Words on the command line and in files mean what they say; each run saves the file that repeats it."""

import dataclasses
import json
import sys

import numpy as np
import pytest
from helpers.small_comparisons import X, Y, cells_of

from jfed import __version__, data, experiment, mesh, report
from jfed.__main__ import main
from jfed.experiment import command, registry
from jfed.experiment._workloads.data import reading
from jfed.experiment.folder import _config, _repeat

MINE = """
from jfed import algorithms
def ours(work, pull, nesterov=True, mode="none", limit=1.0, config=None, **options):
    return algorithms.fedprox(work, mu=pull, **options)
"""


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.setattr(experiment.script, "as_script", lambda main: main())
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text(MINE)


@pytest.fixture
def asked(monkeypatch):
    """Returns the arguments that a command line gives to `compare`."""

    def stop(**arguments):
        raise StopIteration(arguments)

    def arguments(line):
        with pytest.raises(StopIteration) as stopped:
            main(["compare", *line.split()])
        return stopped.value.value

    monkeypatch.setattr(command, "run_comparison", stop)
    return arguments


@pytest.mark.parametrize(
    ("words", "name", "value"),
    [
        ("--nesterov false", "nesterov", False),
        ("--nesterov=FALSE", "nesterov", False),
        ("--nesterov off", "nesterov", False),
        ("--nesterov", "nesterov", True),
        ("--mode none", "mode", "none"),
        ("--limit none", "limit", None),
        ("--limit inf", "limit", np.inf),
        ("--limit -1e-3", "limit", -0.001),
        ("--batch_size 1e2", "batch_size", 100),
        ("--momentum null", "momentum", None),
    ],
)
def test_a_word_means_what_it_says(words, name, value, asked):
    (cell,) = cells_of(["mine.py:ours"], **{name: asked(f"--methods x {words}")[name]})
    assert cell.values[name] == value and type(cell.values[name]) is type(value)


def test_a_repeated_option_adds_up_or_is_refused(asked):
    arguments = asked("--methods fedavg --tune epochs=1,2 --tune mu=0.1 --rounds 2 --rounds 2")
    assert ([*arguments["tune"]], arguments["rounds"]) == (["epochs", "mu"], 2)
    with pytest.raises(ValueError, match="--rounds is given twice"):
        asked("--methods fedavg --rounds 1 --rounds 2")


def test_methods_that_are_added_without_values_get_the_saved_ones(asked, tmp_path):
    (tmp_path / "config.yaml").write_text("methods: {P: fedprox, scaffold: scaffold}\ndata: heart\nmu: 0.5")
    for name, method, mu in (("fedavg", "fedavg", None), ("scaffold", "scaffold", None), ("P", "fedprox", 0.5)):
        arguments = asked(f"--out . --resume --methods {name} --job 0")
        assert (arguments["methods"], arguments["train"], arguments.get("mu")) == ({name: method}, "heart", mu)
    assert asked("--out . --resume --methods fedavg --epochs 2")["train"] == "heart"
    assert "mu" not in asked("--out . --resume --methods fedprox --data heart")
    (tmp_path / "config.yaml").write_text("methods: {scaffold: scaffold}\ndata: fashion_small\nepochs: 5")
    assert asked("--out . --resume --methods scaffold")["epochs"] == 5
    assert "epochs" not in asked("--out . --resume --methods fedavg")


def test_options_of_the_command_yield_to_the_arguments_of_methods(asked):
    arguments = asked("--methods fetchsgd mine.py:ours --columns 8 --seed 1 2 --label 0.5 --config a.yaml")
    assert (arguments["columns"], arguments["label"], arguments["config"]) == (8, 0.5, "a.yaml")
    assert arguments["settings"] == {"seed": [1, 2]}


def test_a_word_that_is_neither_true_nor_false_is_refused():
    with pytest.raises(ValueError, match="nesterov must be True or False"):
        cells_of(["mine.py:ours:nesterov=maybe"])


@pytest.mark.parametrize("words", ["--mu 0.1 --seeds 1 2", "--mu 0.1 --resume false", "stray"])
def test_a_stray_word_joins_no_other_option(words):
    with pytest.raises(SystemExit, match="2"):
        main(["compare", *words.split(), "--methods", "fedprox"])


FILES = {
    "a.toml": 'methods = ["fedavg", "P=fedprox"]\nlearning-rate=1e-3\nepochs=[1, 5]\nseeds=9\n[tune]\nmu=[0.1, 1]',
    "a.yaml": "methods: [fedavg, P=fedprox]\nlearning_rate: 1e-3\nepochs: [1, 5]\nseeds: 9\ntune:\n  mu: [0.1, 1]",
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("name", FILES)
def test_a_file_gives_the_options_of_a_command_line_which_comes_before_it(name, encoding, asked, tmp_path):
    (tmp_path / name).write_text(FILES[name], encoding=encoding, newline="\r\n")
    line = "--methods fedavg P=fedprox --learning-rate 1e-3 --epochs 1 5 --tune mu=0.1,1"
    assert asked(f"--config {name} --seeds 2") == asked(f"{line} --seeds 2")


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("a.yaml", "rounds: 1\nrounds: 2", "rounds is given twice"),
        ("a.yaml", "- fedavg", "options by name"),
        ("a.toml", "methods: [fedavg]", "is not valid TOML .*line 1"),
        ("a.ini", "", "must end in .toml"),
    ],
)
def test_a_file_that_holds_no_options_is_refused_in_one_line(name, text, message, tmp_path):
    (tmp_path / name).write_text(text)
    with pytest.raises(ValueError, match=f"^[^\n]*{message}[^\n]*$"):
        _config.read(name)


def test_the_saved_file_has_each_method_once_with_its_latest_values(tmp_path):
    def saved(methods, is_job=False, **given):
        call = {"train": "heart", "seeds": 2, "rounds": 5, "sizes": (1, 2), "cohort": None} | given
        _repeat.save(tmp_path, call, {name: name for name in methods}, set(), is_job=is_job)
        found = map(_repeat.arguments, _config.read(tmp_path / "config.yaml"))
        return [(list(one["methods"]), one["seeds"], one["rounds"], one["sizes"], one["cohort"]) for one in found]

    saved(["fedavg"], seeds=4)
    assert saved(["scaffold"], is_job=True) == [(["fedavg", "scaffold"], 4, 5, (1, 2), None)]
    assert [one[:3] for one in saved(["fedavg"], rounds=9)] == [(["scaffold"], 4, 5), (["fedavg"], 2, 9)]


def write_table(path, labels, rows=slice(120)):
    lines = [
        f"{1000 + 50 * x[0]};{x[1]};{x[2]};{x[3]};{'ab'[i % 2]};{y}"
        for i, (x, y) in enumerate(zip(X, labels, strict=True))
    ]
    path.write_text("\n".join(["income;p;q;r;site;target", *lines[rows]]))


def test_the_command_learns_a_table_ends_with_its_figure_and_is_repeated_by_its_file(tmp_path, capsys):
    write_table(tmp_path / "houses.csv", 3e5 + 4e4 * X[:, 0] - 2e4 * X[:, 1] + 0.5)
    line = "compare --methods mine.py:ours --pull 0.01 --data houses.csv --label target --client site --model mlp:8"
    assert main([*line.split(), *"--rounds 10 --every 10 --seeds 1 --keep-models --out out".split()]) == 0
    assert capsys.readouterr().out.splitlines()[-1] == str(tmp_path / "out/rmse.pdf")
    assert json.loads((tmp_path / "out/ours/config.json").read_text())["config"]["pull"] == 0.01
    result = report.read_comparison("out")
    assert result.final("ours") < 1e4 and "Data: houses.csv, 96 training examples." in result.caption
    model, params = experiment.load_model("out", "ours")
    assert model.apply(params, np.array([[1050.0, 0, 0, 0]])) == pytest.approx(3.4e5, rel=0.05)
    table = (tmp_path / "out/table.csv").read_text()
    assert main("compare --config out/config.yaml --out out --resume".split()) == 0  # which refuses any difference
    assert (tmp_path / "out/table.csv").read_text() == table


@pytest.mark.parametrize(
    ("labels", "task", "outputs"),
    [(np.array(["no", "yes", "maybe"])[Y], None, 3), (2 * (Y > 0) - 1, None, 2), (Y + 1, "regression", 1)],
)
def test_labels_of_a_table_are_classes_from_zero_or_numbers(labels, task, outputs, tmp_path):
    write_table(tmp_path / "a.csv", labels)
    write_table(tmp_path / "b.csv", labels, slice(120, 150))
    (cell,) = cells_of(["fedavg"], train="a.csv", test="b.csv", label="target", task=task, model="mlp:2")
    assert cell.blueprint.outputs == outputs and cell.regression == (outputs == 1) and cell.blueprint.inputs
    rules = reading.read("a.csv", None, {"label": "target", "task": task}).rules
    np.testing.assert_array_equal(data.read_table("b.csv", like=rules).examples["y"], cell.clients.test["y"])
    assert len(cell.clients.test["y"]) == 30 and cell.clients.train["y"].min() == (outputs == 1)


def test_many_whole_numbers_as_labels_need_a_task(tmp_path):
    write_table(tmp_path / "a.csv", np.arange(300) % 50)
    with pytest.raises(ValueError, match="give --task classification or --task regression"):
        cells_of(["fedavg"], train="a.csv", test=None, label="target")


def test_the_list_has_a_line_for_each_name_and_the_version_is_the_kits(capsys):
    assert main(["list", "all"]) == 0
    lines = {line.split()[0]: line for line in capsys.readouterr().out.splitlines() if line.strip()}
    for kind in ("method", "model", "data", "partition", "topology"):
        assert all(len(lines[name].split()) > 3 for name in registry.spellings(kind))
    assert "mu=0.01" in lines["fedprox"] and "needs server_data" in lines["fedmd"] and "alpha=0.5" in lines["dirichlet"]
    assert main(["--version"]) == 0 and capsys.readouterr().out == f"jfed {__version__}\n"


@dataclasses.dataclass(frozen=True)
class Trial(experiment.Options):
    rate: float = 0.1
    sizes: tuple[int, ...] = (1,)
    full: bool = True
    name: str | None = "a"


def test_an_experiment_saves_the_file_that_repeats_it(monkeypatch):
    found = []

    def script(options):
        found.append(dataclasses.replace(options, out=None))
        experiment.over_seeds("trial", options, lambda run, key: {})

    monkeypatch.setattr(mesh, "use_cores", lambda: None)
    for line in ("--rate 1e-5 --sizes 2 3 --no-full --name None --out a", "--config a/config.yaml --seeds 2 --out b"):
        monkeypatch.setattr(sys, "argv", ["trial.py", *line.split()])
        experiment.cli(script, Trial, smoke={})
    assert found[1] == dataclasses.replace(found[0], seeds=2) == Trial(None, False, 2, False, 1e-5, (2, 3), False, None)
