"""A run resumes with its own command line after the options of its script have changed."""

import dataclasses
import json

import pytest
from test_experiments import options_of

from jfed import experiment, report
from jfed.experiment.folder import _changes, _user_code


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    rounds: int = 3
    cohort: int = 2
    mu: float = 0.1


STORED = {"smoke": False, "rounds": 3, "cohort": 2}


def resumed(folder, stored, **given):
    report.finish(report.open_run(folder, stored), {"accuracy": 0.5}, show=False)
    before = (folder / "config.json").read_text()
    _, summary = experiment.over_seeds("test", Config(folder, resume=True, **given), lambda run, key: {})
    assert (folder / "config.json").read_text() == before
    return summary


@pytest.mark.parametrize("more", [{}, {"gone": 1}, {"mu": 0.1, "gone": 1}])
def test_a_run_resumes_if_its_script_has_gained_or_lost_an_option(tmp_path, more):
    assert resumed(tmp_path, STORED | more) == {"accuracy": 0.5}


@pytest.mark.parametrize(
    ("stored", "given"), [(STORED, {"mu": 1.0}), (STORED, {"rounds": 4}), ({"smoke": False, "peers": 8}, {})]
)
def test_another_value_and_the_folder_of_another_script_are_refused(tmp_path, stored, given):
    with pytest.raises(ValueError, match="another config"):
        resumed(tmp_path, stored, **given)


@pytest.mark.parametrize(
    ("name", "flags", "stored"),
    [
        (
            "time_to_accuracy",
            [],
            {"ways": ["all of 100", "first 100 of 130", "tiers of speed", "highest loss", "Oort"]},
        ),
        ("without_labels", ["--smoke"], {"ways": ["pixels", "an untrained encoder", "SimCLR, FedAvg"]}),
        ("sync_vs_async", ["--smoke"], {"batch_size": 32, "learning_rates": [0.05, 0.1], "delays": [0, 2]}),
    ],
)
def test_a_run_keeps_the_defaults_that_a_released_script_had(tmp_path, name, flags, stored):
    report.open_run(tmp_path, stored)
    options = options_of(name, *flags, "--resume", "--out", str(tmp_path))
    assert json.loads(json.dumps(options.named(*stored))) == stored


@pytest.mark.parametrize(("stored", "flags"), [(64, []), (32, ["--batch-size", "64"])])
def test_a_former_default_replaces_neither_another_stored_value_nor_a_flag(tmp_path, stored, flags):
    report.open_run(tmp_path, {"batch_size": stored})
    options = options_of("sync_vs_async", "--smoke", "--resume", "--out", str(tmp_path), *flags)
    assert options.batch_size == (64 if flags else 128)


def test_a_new_option_changes_no_code_of_a_comparison_and_a_new_default_of_another_class_does():
    def source(base, scale):
        @dataclasses.dataclass(frozen=True)
        class Config(base):
            rate: float = 0.1

        class Other:
            def __init__(self, scale=scale):
                pass

        config = Config()
        return _user_code.reached([lambda: (print(config), Other())]).source

    before, changed = source(experiment.Options, 1.0), source(experiment.Options, 2.0)
    assert not _changes._in_common(before, source(experiment.DataOptions, 1.0)) and _changes._in_common(before, changed)
    name = "the defaults of __init__"
    released = before | {name: [before[name], "the checksum of the options"]}
    assert not _changes._in_common(released, before) and _changes._in_common(released, changed)
