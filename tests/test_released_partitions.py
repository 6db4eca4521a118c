"""Comparisons that began with the `partition.classes` of 0.7 keep it, and no other comparison takes it from them."""

import json
import shutil
import warnings
from pathlib import Path

import jax
import numpy as np
import pytest
from released import partitions, partitions_of_scripts

from jfed import data, experiment, messages, report
from jfed.experiment.folder._target import Target

pytestmark = pytest.mark.slow

KEEPS = "began with the partition.classes of jfed 0.7"


@pytest.fixture
def stored(tmp_path):
    for name in ("partitions", "partitions_of_scripts"):
        shutil.unpack_archive(Path(__file__).parent / "released" / f"{name}_522a9e8.zip", tmp_path)
    return tmp_path


def later(stored, name):
    """How the release went on: with a further round, seed and method."""
    return np.array(json.loads((stored / "later.json").read_text())[name])


def ends_and_warnings(*arguments, **options):
    with warnings.catch_warnings(record=True, action="always") as caught:
        ends = partitions.ends(*arguments, **options)
    return np.array(ends), sum(KEEPS in str(one.message) for one in caught)


@pytest.mark.parametrize("name", ["by_name", "by_partition", "by_seed", "graph", "convex", "population", "iid"])
def test_further_rounds_seeds_and_methods_have_the_clients_of_the_release(name, stored):
    ends_and_warnings(
        partitions.comparisons()[name], stored / name, ["fedavg"], resume=True, seeds=1
    )  # which writes its cell anew
    ends, warned = ends_and_warnings(partitions.comparisons()[name], stored / name, resume=True)
    np.testing.assert_allclose(ends, later(stored, name), rtol=1e-4)
    assert warned == (name != "iid") == (KEEPS in str(report.warnings_of(stored / name)))


@pytest.mark.parametrize("name", ["recorded", "over_seeds", "drawn_before_over_seeds", "recorded_iid"])
def test_the_runs_of_a_script_go_on_with_the_clients_of_the_release(name, stored):
    with warnings.catch_warnings(record=True, action="always") as caught:
        ends = getattr(partitions_of_scripts, name)(stored / name, rounds=4)
    np.testing.assert_allclose(ends, json.loads((stored / "later_of_scripts.json").read_text())[name], rtol=1e-4)
    assert any(KEEPS in str(one.message) for one in caught) == (name != "recorded_iid")


def test_clients_that_cannot_be_made_again_are_refused_with_the_option_that_resumes_them(stored):
    with pytest.raises(ValueError, match="as_in_0_7=True"):
        partitions_of_scripts.halved(stored / "halved", rounds=4)
    ends = partitions_of_scripts.halved(stored / "halved", rounds=4, as_in_0_7=True)
    np.testing.assert_allclose(ends, json.loads((stored / "later_of_scripts.json").read_text())["halved"], rtol=1e-4)


def test_several_draws_that_fit_the_clients_are_refused(stored):
    rows = partitions_of_scripts.ROWS
    owners = [data.partition.classes(jax.random.key(i), rows["y"], num_clients=8, classes_per_client=1) for i in (0, 1)]
    with pytest.raises(ValueError, match="as_in_0_7=True"):
        partitions_of_scripts.recorded(stored / "recorded", 4, owners[0])


def test_a_script_that_resumes_draws_its_clients_as_the_release_did(stored, monkeypatch):
    def script(options):
        found.append(ends_and_warnings(partitions.comparisons()["population"], options.out, resume=True)[0])

    found = []
    monkeypatch.setattr(experiment.script, "as_script", lambda main: main())
    monkeypatch.setattr("sys.argv", ["script", "--out", str(stored / "population"), "--resume"])
    for _ in range(2):
        with pytest.warns(messages.DoubtfulComparison, match=KEEPS):
            experiment.cli(script, experiment.Options, smoke={})
    np.testing.assert_allclose(found, [later(stored, "population")] * 2, rtol=1e-4)


def test_a_new_comparison_takes_neither_the_runs_nor_the_partition_of_the_release(stored):
    options = {"methods": ["fedavg"], "rounds": 2, "seeds": 1}
    former = report.read_comparison(stored / "by_name").cells[0].curves["loss"][0, -1]
    for further in ({"reuse": stored / "by_name"}, {"resume": True}):
        ends, warned = ends_and_warnings(partitions.comparisons()["by_name"], stored / "new", **options, **further)
        assert not warned and abs(ends.item() - former) > 1e-3


def test_a_model_of_the_release_is_known_to_have_seen_the_test_examples_of_a_new_partition(stored):
    with pytest.raises(ValueError, match="partition.classes has changed since jfed 0.7"):
        partitions.ends(
            partitions.comparisons()["by_name"], stored / "new", ["fedavg"], seeds=1, start_from=stored / "by_name"
        )


def test_a_repetition_has_the_partition_of_the_folder_that_it_repeats(stored):
    out = Target(stored / "again", repeats=stored / "by_name")
    ends, warned = ends_and_warnings(partitions.comparisons()["by_name"], out, ["fedavg"], seeds=1)
    assert warned == 1 and ends.item() == pytest.approx(later(stored, "by_name")[0, 0], rel=1e-4)
