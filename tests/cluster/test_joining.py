"""Processes find each other, share out devices, and deal the cells of an experiment."""

import json
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import jax
import numpy as np
import pytest
from helpers import tiny_models
from helpers.cluster_processes import COMPARE, HOUSE, ended, free_port, process, results, tasks

from jfed import cluster, data, experiment, mesh, models
from jfed._distributed import _processes, _roll_call
from jfed._jax import compatibility
from jfed.experiment import _joining

slow = pytest.mark.slow
BATCH = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "4", "SLURM_PROCID": "1"}
STEP = BATCH | {"SLURM_STEP_NODELIST": "gpu[01-02]", "SLURM_STEP_NUM_TASKS": "4", "SLURM_STEP_ID": "0"}
MPI = {"OMPI_COMM_WORLD_SIZE": "8", "OMPI_COMM_WORLD_RANK": "5"}


@pytest.fixture
def initialize(monkeypatch):
    """Stands in for JAX's detection, which might ask a metadata server."""
    kept = {name: x for name, x in os.environ.items() if not name.startswith(("SLURM", "OMPI", "PMI", "JFED_CLUSTER"))}
    monkeypatch.setattr(os, "environ", kept)
    monkeypatch.setattr(compatibility, "has_started", lambda: False)
    monkeypatch.setattr(_processes, "_own", _processes._Own())
    monkeypatch.setattr(jax.distributed, "initialize", mock.Mock())
    monkeypatch.setattr(cluster, "_roll_call", mock.Mock(PATIENCE=1))
    return jax.distributed.initialize


@pytest.mark.parametrize(
    "variables",
    [
        BATCH,
        STEP | {"SLURM_STEP_NUM_TASKS": "1", "SLURM_ARRAY_TASK_ID": "3"},
        STEP | {"SLURM_PTY_PORT": "1"},
        STEP | {"JFED_CLUSTER": "0"},
        {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "TPU_WORKER_ID": "0"},
    ],
)
def test_a_process_that_was_not_started_with_others_stays_alone(variables, initialize, monkeypatch):
    monkeypatch.setattr(cluster, "_has_terminal", lambda: True)
    os.environ.update(variables)
    with _joining.joined(False, None):
        assert cluster.join() == 1 and not initialize.called


@pytest.mark.parametrize(
    ("variables", "wanted"),
    [
        (STEP, ("gpu01", 4, 1)),
        (STEP | {"SLURM_STEP_NODELIST": "rack[2,4]-n[07-09].ib,big"}, ("rack2-n07.ib", 4, 1)),
        (MPI | {"OMPI_MCA_orte_hnp_uri": "7.0;tcp://127.0.0.2,127.0.0.3:9"}, ("127.0.0.2", 8, 5)),
        (STEP | MPI, ("mpi4py", 8, 5)),
        ({"PMI_SIZE": "4", "PMI_RANK": "2", "MPI_LOCALNRANKS": "2"}, ("mpi4py", 4, 2)),
        ({"JFED_PROCESSES": "3", "JFED_PROCESS": "2", "JAX_COORDINATOR_ADDRESS": "127.0.0.1:9"}, ("127.0.0.1", 3, 2)),
    ],
)
def test_the_tasks_of_a_launcher_join_with_its_numbers(variables, wanted, initialize):
    os.environ.update(variables)
    cluster.join()
    given = initialize.call_args.kwargs
    first = given.get("coordinator_address", given["cluster_detection_method"]).partition(":")[0]
    assert (first, given["num_processes"], given["process_id"]) == wanted
    assert given["local_device_ids"] == [] and os.environ["JFED_CLUSTER"] == "0"


def test_tasks_of_one_node_listen_only_there_on_a_port_of_their_step(initialize):
    addresses = set()
    for step in "01":
        with mock.patch.dict(os.environ, STEP | {"SLURM_STEP_NODELIST": "gpu01", "SLURM_STEP_ID": step}):
            cluster.join()
        addresses.add(initialize.call_args.kwargs["coordinator_bind_address"])
    assert len(addresses) == 2 and all(address.startswith("127.0.0.1:") for address in addresses)


def test_a_port_that_is_taken_is_named_before_jax_tries_it(initialize):
    with socket.create_server(("127.0.0.1", 0)) as other, pytest.raises(ConnectionError, match="JAX_COORDINATOR_PORT"):
        os.environ.update(STEP, SLURM_PROCID="0", JAX_COORDINATOR_ADDRESS=f"127.0.0.1:{other.getsockname()[1]}")
        cluster.join()
    assert not initialize.called


def test_the_flag_lets_jax_look_for_a_pod_and_names_a_fix_if_there_is_none(initialize):
    initialize.side_effect = ValueError("coordinator_address should be defined.")
    with pytest.raises(ValueError, match="no cluster was found.*JFED_PROCESSES"), _joining.joined(True, None):
        pass
    initialize.assert_called_once_with(local_device_ids=[])


@pytest.mark.parametrize(("join", "flags"), [(False, []), (True, []), (False, ["--join-cluster"])])
def test_a_script_joins_if_it_or_its_user_says_so(join, flags, initialize, capsys, monkeypatch):
    os.environ.update(STEP | {"SLURM_PROCID": "0"})
    monkeypatch.setattr("sys.argv", ["script.py", *flags])
    monkeypatch.setattr("jfed.experiment.script.as_script", lambda script: script())
    experiment.cli(lambda options: None, experiment.Options, smoke={}, join=join)
    assert initialize.called == bool(join or flags) != ("--join-cluster joins them" in capsys.readouterr().err)


@pytest.mark.parametrize("commands", ["aaa", "aab", "baa", "aa-", "-aa", "a--"])
def test_tasks_agree_only_if_all_come_with_one_command(commands, monkeypatch):
    monkeypatch.setattr(_roll_call, "PATIENCE", 0.3 if "-" in commands else 30)
    address, present = f"127.0.0.1:{free_port()}", [rank for rank in (2, 1, 0) if commands[rank] != "-"]
    with ThreadPoolExecutor(3) as pool:
        answers = set(
            pool.map(lambda rank: _roll_call.all_agree(address, [commands[rank]], rank=rank, size=3), present)
        )
    assert answers == {commands == "aaa"}


@pytest.mark.parametrize("variables", [STEP, MPI | {"OMPI_COMM_WORLD_RANK": "0"}])
def test_a_command_whose_peers_cannot_be_found_runs_alone_and_says_so(variables, initialize, capsys):
    os.environ.update(variables)
    cluster._roll_call.all_agree.return_value = False
    with _joining.joined(False, None):
        assert not initialize.called and "--join-cluster joins them" in capsys.readouterr().err


def test_every_experiment_of_jfed_joins():
    assert all("join=True" in path.read_text() for path in (HOUSE / "experiments").glob("*.py"))


@pytest.mark.parametrize(
    ("hosts", "gpus", "wanted"),
    [("ab", "0,1,2,3", None), ("aabb", "4,5,6,7", range(2, 4)), ("abab", None, range(1, 2)), ("aa", "0", None)],
)
def test_the_last_task_gets_its_share_of_the_gpus_of_its_node(hosts, gpus, wanted, initialize):
    assert cluster._own_gpus([cluster._Seat(host, [0], gpus) for host in hosts], len(hosts) - 1) == wanted


@pytest.mark.parametrize(
    ("resources", "wanted"),
    [("gres/gpu:4", None), ("cpu=8,gres/gpu=4", None), ("gres:gpu:a100:4", None), ("cpu=8,gres/gpumem=4", range(2, 4))],
)
def test_a_task_with_gpus_of_its_own_keeps_all(resources, wanted, monkeypatch):
    monkeypatch.setenv("SLURM_TRES_PER_TASK", resources)
    assert cluster._own_gpus([cluster._Seat("a", [task], "0,1,2,3") for task in range(2)], 1) == wanted


@slow
def test_a_plain_script_gets_the_cpu_devices_that_its_mesh_names():
    ended(process("-c", "import jfed; assert jfed.mesh.from_text('model=2', ['model']).size == 2"))


class InSlice:
    def __init__(self, device, slice_index):
        self.device, self.slice_index = device, slice_index

    def __getattr__(self, name):
        return getattr(self.device, name)


@pytest.mark.parametrize("shape", [(8,), (2, 4), (4, 2), (1, 2, 2, 2), (3, 2)])
@pytest.mark.parametrize("slices", [2, 4])
def test_a_slice_fills_the_last_axes_of_a_mesh(shape, slices, monkeypatch):
    devices = [InSlice(device, device.id % slices) for device in jax.devices()]
    monkeypatch.setattr(jax, "devices", lambda: devices)
    found = list(mesh.make(shape, "abcd"[: len(shape)]).devices.flat)
    assert [device.slice_index for device in found] == [i * slices // 8 for i in range(np.prod(shape))]
    assert len(set(found)) == len(found)


@slow
@pytest.mark.parametrize("more", [[], ["--tune", "learning_rate=0.01,0.1", "--client-state", "disk", "--keep-models"]])
def test_a_comparison_deals_its_runs_and_continues_in_any_number_of_processes(more, tmp_path):
    (first, progress), (second, other) = ended(*tasks(*COMPARE, *more, cwd=tmp_path))
    assert "table.tex" in first and not second
    assert (progress + other).count("4/4 rounds") == 4 and "4/4 rounds" in progress and "4/4 rounds" in other
    (dealt,) = (tmp_path / "runs").iterdir()
    longer = "-m", "jfed", "compare", "--resume", "--rounds", 6, "--out"
    ended(process(*COMPARE, *more, "--out", tmp_path / "one"), process(*longer, dealt))
    ended(*tasks(*longer, tmp_path / "one"))
    assert results(dealt) == results(tmp_path / "one")
    for _, error in ended(*tasks(*COMPARE, "--out", dealt), code=1):
        assert "holds a run already" in error


@slow
def test_tasks_with_different_options_stay_separate(tmp_path):
    for said, _ in ended(*tasks(*COMPARE, "--out", tmp_path / "RANK")):
        assert "table.tex" in said
    assert results(tmp_path / "0") == results(tmp_path / "1")


@slow
def test_an_experiment_deals_its_cells(tmp_path):
    command = "-m", "jfed", "distributed_mean", "--smoke", "--out"
    (dealt, _), _, (alone, _) = ended(*tasks(*command, tmp_path / "two"), process(*command, tmp_path / "one"))
    assert dealt.splitlines()[-1] == alone.splitlines()[-1]


@slow
@pytest.mark.parametrize(
    ("name", "one", "two"),
    [("fine_tune_lm", "--mesh model=1", "--mesh model=2"), ("diloco", "", "--mesh workers=2,model=2")],
)
def test_a_model_in_two_processes_trains_on_a_corpus_as_on_one_device(name, one, two, tmp_path):
    tokens = np.random.default_rng(0).integers(3, 20, (3, 16, 9), np.int32)
    data.save_memory_mapped(tmp_path / "corpus", ({"x": x[:, :-1], "y": x[:, 1:]} for x in tokens))
    command = [
        "-m",
        "jfed",
        name,
        *"--smoke --seeds 1 --length 8 --corpus corpus --model".split(),
        tiny_models.FOLDER / "llama",
    ]
    alone = process(*command, *one.split(), "--out", "one", cwd=tmp_path)
    said = ended(alone, *tasks(*command, *two.split(), "--out", "two", cwd=tmp_path))
    wanted, found = ({k: x for k, x in json.loads(out.splitlines()[-1]).items() if "perpl" in k} for out, _ in said[:2])
    assert found == pytest.approx(wanted, rel=1e-5) and len(set(found.values())) == 2
    assert "tokens/s" in said[1][1] and "MFU" in said[1][1]
    if name == "fine_tune_lm":
        adapters = [models.load_adapter(tmp_path / run / "fedavg" / "adapter")[1] for run in ("one", "two")]
        jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-5), *adapters)


LOCKS = """
from jfed._distributed import _processes
from jfed import cluster
cluster.join()
with _processes.apart(), _processes.locked("run", wait=False) as is_mine:
    with _processes.locked("", wait=True):
        pass
    assert sorted(_processes.exchanged("test", is_mine)) == [False, True]
    assert not any(_processes.exchanged("test", _processes.claims("run")))
"""


@slow
def test_one_process_holds_a_lock_whatever_other_locks_are_released():
    ended(*tasks("-c", LOCKS))


EXPORT = """
import sys, jax, jfed
jfed.cluster.join()
model = jfed.models.lora(*jfed.models.pretrained(sys.argv[1], mesh=jfed.mesh.make(names=["model"])))
params = jax.tree.map(lambda x: x + 0.125, model.init(jax.random.key(0)))
assert (jfed.models.save_pretrained(sys.argv[2], model, params) / "model.safetensors").exists()
"""


@slow
def test_processes_that_share_a_model_write_the_file_of_one(tmp_path):
    command = "-c", EXPORT, tiny_models.FOLDER / "gpt2"
    ended(*tasks(*command, tmp_path / "two"), process(*command, tmp_path / "one"))
    assert len({(tmp_path / run / "model.safetensors").read_bytes() for run in ("one", "two")}) == 1
