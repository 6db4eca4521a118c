"""The state of a PyTorch client, as a release has stored it, trains on."""

import json
import shutil
from pathlib import Path

import numpy as np
from released import eager


def test_a_module_and_its_optimizer_go_on_as_in_the_release(tmp_path):
    shutil.unpack_archive(Path(eager.__file__).with_name("eager_e13ee5fa.zip"), tmp_path)
    expected = json.loads((tmp_path / "ends.json").read_text())
    np.testing.assert_allclose(eager.losses(tmp_path / "begun", 4), expected, rtol=1e-5)
