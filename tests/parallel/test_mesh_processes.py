"""Two real processes of four devices train over a mesh as one device does, and read each other's checkpoints."""

import numpy as np
import pytest
import together
import two_meshes
from jax.sharding import PartitionSpec as P
from two_meshes import LARGE, large, placed, same_parts, shapes

from jfed import checkpoint, mesh

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("mesh processes")]  # a default case: ../test_processes.py
CASES = ["fsdp", "3d_fsdp_interleaved", "data", "pipe_tensor", "sequence_parallel", "ring_attention", "experts", "1f1b"]


@pytest.fixture(scope="module")
def folder(request, tmp_path_factory):
    """What both processes wrote for all cases; they start once, since that takes longer than a case."""
    folder = tmp_path_factory.mktemp("two")
    cases = together.chosen(request, "name")
    together.two_processes(two_meshes.__file__, folder, *cases, devices_per_process=4, timeout=1200)
    return folder


@pytest.mark.parametrize("name", ["pipe_data_tensor", *CASES])
def test_a_step_in_two_processes_is_one_devices(name, folder):
    two_meshes.check_trained(folder, name)


def test_two_processes_restore_what_one_saved_each_its_half_and_one_what_two_saved(tmp_path):
    devices = mesh.make((4, 2), ("x", "y"))
    checkpoint.save(tmp_path / "small", 4, placed(devices))
    checkpoint.save(tmp_path / "large", 0, large(devices, P("x", "y")))
    together.two_processes(two_meshes.__file__, tmp_path, "small", "large", devices_per_process=4)
    whole = int(np.prod(LARGE)) * 4
    for i in range(2):  # a half, twice on its way from the disk to devices; a whole would be there twice too
        assert 0.1 * whole < int((tmp_path / f"grew_{i}").read_text()) < 1.5 * whole

    devices = mesh.make((8, 1), ("x", "y"))
    step, restored = checkpoint.restore(tmp_path / "small", shapes(devices))
    assert step == 5 and same_parts(restored, devices)
