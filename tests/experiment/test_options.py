"""One table of options, and the function that resolves their values."""

import inspect
import runpy

import pytest
from helpers.cluster_processes import HOUSE
from helpers.small_comparisons import cells_of

from jfed import algorithms, declare, run
from jfed.experiment import command, options, registry
from jfed.experiment.plan import _ambiguities, _recipe
from jfed.experiment.plan._sources import resolve


def checked(cells, shared):
    for cell in cells:
        _ambiguities.check(cell, shared)


def test_the_manual_has_the_rows_of_the_table():
    assert runpy.run_path(HOUSE / "docs" / "option_table.py")["PAGE"] == (HOUSE / "docs" / "options.md").read_text()


def test_each_row_has_its_use():
    others = "loss", "rounds", "model", "train", "counts_steps"
    assert {*options.names("sgd", "recipe"), *others} == inspect.signature(_recipe.sgd).parameters.keys()
    assert {*options.names("call")} - inspect.signature(run.compare).parameters.keys() == {
        "online",
        "history",
        "seed",
        "strict",
        "may_diverge",
        "merge_lora",
        "accept_changes",
        "retrain_changed",
        "reuse",
        "debug",
        "dry_run",
        "listen",
        "credentials",
        "timeout",
        "public_data",
        *("split", "time", "window", "horizon"),
    }


def test_each_value_has_its_source_and_its_receiver():
    given = {"method": algorithms.heterofl, "tune": {"decay": [0.9]}, "grid": {}, "epochs": 3, "remat": True}
    found = resolve(
        given, withheld={"remat"}, of_protocol={"batch_size": 7}, of_data={"standardise": True, "epochs": 2}
    )
    assert {name: found[name] for name in found.keys() - {"method", "tune", "grid"}} == {
        "learning_rate": (0.05, "default", "by name"),
        "clip": (1.0, "declared", "recipe"),
        "standardise": (True, "data", "recipe"),
        "epochs": (3, "given", "by name"),
        "remat": (True, "given", "unused"),
        "decay": (None, "tried", "recipe"),
        "batch_size": (7, "protocol", "by name"),
    }


def test_a_repeated_list_to_tune_adds_its_values(monkeypatch):
    def stop(**arguments):
        raise ValueError(arguments["tune"])

    monkeypatch.setattr(command, "run_comparison", stop)
    with pytest.raises(SystemExit, match=r"'mu': \[1, 2, 3\], 'epochs': \[4\]"):
        command.compare("--methods fedprox --tune mu=1,2 --tune epochs=4 mu=2,3".split())


def test_a_declaration_that_gives_the_servers_rate_to_the_clients_is_refused():
    def check(**declared):
        checked(cells_of([declare.method("Mine", **declared)(lambda work, learning_rate=1.0: None)]), {})

    with pytest.raises(ValueError, match="at_server"):
        check()
    check(at_server=())
    check(at_server=("learning_rate",))
    checked(cells_of(list(registry.spellings("method")), momentum=0.9, tasks=2), {})


def test_an_epsilon_that_is_not_that_of_privacy_is_refused():
    with pytest.raises(ValueError, match="fedkseed:epsilon"):
        checked(cells_of(["fedavg", "fedkseed"], epsilon=8.0), {"epsilon": 8.0})
    checked(cells_of(["fedavg"], epsilon=8.0), {"epsilon": 8.0})
