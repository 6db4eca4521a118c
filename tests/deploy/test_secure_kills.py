"""A server and eight nodes as processes over loopback with TLS, which are killed in each phase of a secure sum."""

import multiprocessing
import multiprocessing.connection
import pickle
import runpy
import signal
import socket
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import pytest
from deploy import linear

from jfed import compress, privacy

pytest.importorskip("cryptography")
from deploy import certificates  # noqa: E402

pytestmark = pytest.mark.slow
HERE, ALL = Path(__file__).parent, set(range(8))


@pytest.fixture
def run_processes(tmp_path, monkeypatch):
    """Runs all processes to their end, and starts those again that are killed; returns who was."""
    monkeypatch.syspath_prepend(HERE)
    processes, tls, alive = multiprocessing.get_context("forkserver"), certificates.make(tmp_path), {}
    processes.set_forkserver_preload(["jfed.experiment", "jfed.deploy", "jfed.algorithms", "orbax.checkpoint.v1"])
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = probe.getsockname()

    def start(role, plan):
        names = {"arguments": (role, tmp_path, address, tls, *plan)}
        one = processes.Process(target=runpy.run_path, args=(str(HERE / "secure_run.py"), names, "__main__"))
        one.start()
        alive[one.sentinel] = role, one

    def run(*, rounds, runs, deaths, budget=None):
        plan, killed = (rounds, runs, deaths, budget), []
        for role in ("server", *ALL):
            start(role, plan)
        while alive:
            role, one = alive.pop(multiprocessing.connection.wait(alive, 900)[0])
            one.join()
            assert one.exitcode in (0, -signal.SIGKILL), (tmp_path / f"{role}.log").read_text()
            if one.exitcode:
                killed.append(role)
                start(role, plan)
        return killed

    yield run
    for _, one in alive.values():
        one.kill()
        one.join()


def notes(folder, role):
    with open(folder / f"{role}.pickle", "rb") as file:
        while file.peek():
            yield pickle.load(file)


def checked_sums(folder):
    """Holds each sum and each masked update against the nodes' own codes; returns who counted in each round."""
    by_key, counted_in = dict(note for role in ALL for note in notes(folder, role)), {}
    for t, counted, sums, answers, layout in notes(folder, "server"):
        codes = {i: by_key[public.tobytes()] for i, (_, public, *_) in answers["train"].items()}
        for place, (total, bits) in enumerate(zip(sums, layout._bits, strict=False)):
            if total.dtype == np.uint32:
                np.testing.assert_array_equal(total, sum(codes[i][place].astype(np.int64) for i in counted) % 2**bits)
        for i, masked in answers.get("mask", {}).items():
            for received, clear in zip(masked, layout.packed(layout.words(codes[i])), strict=True):
                assert np.mean(received == clear) < 0.03
        counted_in[t] = set(counted)
    return counted_in


def test_each_sum_is_exactly_that_of_the_nodes_that_count(run_processes, tmp_path):
    deaths = {(1, "train"): [0], (1, "share"): [1], (2, "mask"): [2], (2, "unmask"): [3], (3, "mask"): [4, 5, 6]}
    killed = run_processes(rounds=8, runs=["run"], deaths=deaths | {(6, "unmask"): ["server"]})
    assert set(killed) == {*range(7), "server"}
    counted = checked_sums(tmp_path)
    assert counted == dict.fromkeys(range(8), ALL) | {
        1: ALL - {0, 1},
        2: ALL - {2},
    }  # the sum of round 3 was tried again
    counts = jnp.array([[client in counted[t] for client in range(8)] for t in range(8)])

    def sampler(population, key, t):
        """All are invited, which decides the grid, and those that did not count are dropped for their NaNs."""
        examples = jnp.where(jnp.repeat(counts[t], 2)[:, None], population.examples, jnp.nan)
        return linear.SAMPLER(population._replace(examples=examples), key, t)

    simulated = linear.fedavg(uplink=compress.quantize(4), summed_as=privacy.secure_aggregation(fewest=6, masks=False))
    np.testing.assert_allclose(np.load(tmp_path / "run.npy"), linear.trained(simulated(), 8, sampler)[0], atol=1e-7)


def test_two_runs_with_one_seed_have_the_same_sums_and_different_noise(run_processes, tmp_path):
    run_processes(rounds=1, runs=["first", "second"], deaths={}, budget=privacy.central_dp(1.0, clip=0.2))
    assert checked_sums(tmp_path) == {0: ALL}
    np.testing.assert_equal(*(sums for _, _, sums, _, _ in notes(tmp_path, "server")))
    assert abs(np.corrcoef(np.load(tmp_path / "first.npy"), np.load(tmp_path / "second.npy"))[0, 1]) < 0.15
