"""No new comparison takes runs or test examples from one that had the `partition.classes` of 0.7."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from released import partitions

from jfed import report

pytestmark = pytest.mark.slow


@pytest.fixture
def stored(tmp_path):
    for name in ("partitions", "partitions_of_scripts"):
        shutil.unpack_archive(Path(__file__).parent / "released" / f"{name}_522a9e8.zip", tmp_path)
    return tmp_path


def test_a_new_comparison_takes_neither_the_runs_nor_the_partition_of_the_release(stored):
    options = {"methods": ["fedavg"], "rounds": 2, "seeds": 1}
    former = report.read_comparison(stored / "by_name").cells[0].curves["loss"][0, -1]
    for further in ({"reuse": stored / "by_name"}, {"resume": True}):
        ends = partitions.ends(partitions.comparisons()["by_name"], stored / "new", **options, **further)
        assert abs(np.array(ends).item() - former) > 1e-3


def test_a_model_of_the_release_is_known_to_have_seen_the_test_examples_of_a_new_partition(stored):
    with pytest.raises(ValueError, match="partition.classes has changed since jfed 0.7"):
        partitions.ends(
            partitions.comparisons()["by_name"], stored / "new", ["fedavg"], seeds=1, start_from=stored / "by_name"
        )
