"""A run resumes with its own command line after the options of its script have changed."""

import dataclasses

import pytest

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
