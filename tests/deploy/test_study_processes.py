"""A study by its two commands, as five processes on 127.0.0.1 with a certificate for each; and the same on Flower."""

import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from helpers import manual, studies
from helpers.cluster_processes import ended, free_port, process, until

from jfed import report
from jfed.experiment import kept

pytestmark = pytest.mark.slow
PAGE = (manual.DOCS / "deployment.md").read_text()


def block_with(language, words):
    return next(text for text in re.findall(rf"```{language}\n(.*?)```", PAGE, re.DOTALL) if words in text)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Has the tables, the study and the credentials of the manual."""
    monkeypatch.chdir(tmp_path)
    studies.write_tables(tmp_path)
    (tmp_path / "study.yaml").write_text(block_with("yaml", "data:"))
    subprocess.run(["bash", "-e", "-c", block_with("bash", "openssl")], check=True, capture_output=True)
    return tmp_path


def server(address, *options):
    return process(
        "-m", "jfed", "compare", "--config", "study.yaml", "--listen", address, "--credentials", "keys", *options
    )


def site(name, address, credentials="keys"):
    return process(
        "-m",
        "jfed",
        "site",
        "--config",
        "study.yaml",
        "--name",
        name,
        "--server",
        address,
        "--credentials",
        credentials,
    )


def assert_models_of_the_simulation(folder):
    simulated = studies.simulated(folder / "study.yaml", "simulated")
    expected, deployed = kept.read_global(folder / "simulated/fedavg" / kept.FILE), report.read_comparison("runs/heart")
    for name in studies.SITES:
        found = kept.read_global(folder / f"runs/site_{name}" / kept.FILE)
        for path in expected:
            np.testing.assert_allclose(np.asarray(found[path]), np.asarray(expected[path]), atol=1e-5)
        np.testing.assert_allclose(deployed["fedavg"][f"auc/{name}"], simulated["fedavg"][f"auc/{name}"], atol=1e-5)


def test_the_study_of_the_manual_equals_its_simulation_although_its_server_is_killed(folder):
    address = f"127.0.0.1:{free_port()}"
    sites, first = [site(name, address) for name in studies.SITES], server(address)
    try:
        rows = folder / "runs/heart/fedavg/metrics.jsonl"

        def is_due():
            assert all(one.poll() is None for one in (first, *sites))
            return rows.exists() and rows.read_text().count("\n") > 3

        until(is_due, seconds=400)
        first.kill()
        ended(first, code=-9)
        (table, _), *of_sites = ended(server(address), *sites)
    finally:
        for one in (first, *sites):
            one.kill()
    assert all(name in table for name in studies.SITES) and "jfed predict runs/site_va" in of_sites[3][0]
    assert_models_of_the_simulation(folder)


def test_the_private_study_of_the_manual_has_its_epsilon(folder):
    with open("study.yaml", "a") as file:
        file.write(block_with("yaml", "privacy:"))
    address = f"127.0.0.1:{free_port()}"
    ended(server(address), *(site(name, address) for name in studies.SITES))
    result = report.read_comparison("runs/heart")
    assert 7.9 < result.final("fedavg", metric="epsilon")[0] <= 8 and result.final("fedavg")[0] > 0.7


def test_a_site_cannot_join_as_another(folder):
    (folder / "stolen").mkdir()
    for name, source in {"authority.pem": "authority.pem", "va.pem": "hungary.pem", "va.key": "hungary.key"}.items():
        (folder / "stolen" / name).write_bytes((folder / "keys" / source).read_bytes())
    address = f"127.0.0.1:{free_port()}"
    listening = server(address)
    try:
        ((_, said),) = ended(site("va", address, "stolen"), code=1)
    finally:
        listening.kill()
        listening.communicate()
    assert "common name 'hungary', and not 'va'" in said


def test_the_study_of_the_manual_runs_on_flower(folder):
    pytest.importorskip("flwr", reason='needs pip install "jfed[flower]"')
    sys.path.insert(0, str(Path(__file__).parent))
    from test_flower import Flower

    sys.path.pop(0)

    class OfSites(Flower):
        def start_node(self, node):
            config = f'config="{folder}/study.yaml" name="{studies.SITES[node]}"'
            self.start(
                "supernode",
                free_port(),
                "--superlink",
                f"127.0.0.1:{self.port}",
                "--node-config",
                config,
                name=f"node{node}",
            )

    study = folder / "study.yaml"
    study.write_text(re.sub(r"rounds: \d+", "rounds: 2", study.read_text()))  # Flower starts a process for each message
    (folder / "app").mkdir()
    (folder / "app/pyproject.toml").write_text(block_with("toml", "serverapp"))
    with OfSites(folder, 4) as grid:
        command = [grid.tools / "flwr", "run", "app", "loop", "--stream", "--run-config", f'config="{study}"']
        subprocess.run(command, env=grid.env, check=True, timeout=1500)
    assert_models_of_the_simulation(folder)
