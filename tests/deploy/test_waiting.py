"""A round without enough answers does not count, and a silent node does not cost the timeout in every round."""

import collections
import functools
import shutil
import types

import numpy as np
import pytest
from deploy.linear import CLIENTS, KEY, PARAMS, SAMPLER, UPDATES, Watched, fedavg, trained

from jfed import deploy, experiment, messages, privacy, report
from jfed.deploy import _asking, _secure_sum

TIMEOUT = 100.0


class Simulated:
    """Nodes that answer without arrays, and a clock on which a silent one costs the timeout."""

    def __init__(self, monkeypatch, is_silent=lambda client, now: False, is_gone=lambda client, now: False):
        self.now, self.is_silent, self.is_gone, self.asked = 0.0, is_silent, is_gone, collections.Counter()
        monkeypatch.setattr(_asking, "time", types.SimpleNamespace(monotonic=lambda: self.now, sleep=self.sleep))
        self.asker = _asking.Asker(self, TIMEOUT)

    def sleep(self, seconds):
        self.now += seconds

    def rows(self):
        return dict.fromkeys(range(3), 1)

    def exchange(self, requests, timeout):
        self.asked.update(requests.keys())
        silent = {client for client in requests if self.is_silent(client, self.now)}
        self.now += timeout if silent else 1.0
        return {client: [] for client in requests.keys() - silent if not self.is_gone(client, self.now)}

    def round(self, needed, clients=(0, 1, 2)):
        requests = dict.fromkeys(clients, deploy.Request("work", [], 1, 0))
        return sorted(self.asker.until(requests, [], lambda answers: needed))


def test_only_the_missing_nodes_are_asked_again_until_enough_have_answered(monkeypatch):
    nodes = Simulated(monkeypatch, is_gone=lambda client, now: client == 2 and now < 10)
    assert nodes.round(needed=2) == [0, 1] and nodes.now == 1
    assert nodes.round(needed=3) == [0, 1, 2] and 10 <= nodes.now < 13 and nodes.asked[0] == 2


def test_a_round_that_lacks_a_node_for_the_timeout_ends_the_run(monkeypatch):
    nodes = Simulated(monkeypatch, is_gone=lambda client, now: client == 2)
    with pytest.raises(ValueError, match="round 1 could not train, .* node 2 did not answer within 100 seconds"):
        nodes.round(needed=3)
    assert TIMEOUT <= nodes.now < 1.1 * TIMEOUT


def test_a_round_is_left_out_after_one_wait_if_other_nodes_may_train(monkeypatch):
    nodes = Simulated(monkeypatch, is_gone=lambda client, now: client == 2)
    with pytest.warns(messages.DoubtfulTraining, match="a round was left out"):
        assert [nodes.round(1, [client]) for client in (2, 0, 2, 2)] == [[], [0], [], []]
    assert nodes.now < 1.1 * TIMEOUT


def test_a_silent_node_costs_few_timeouts_and_takes_part_again(monkeypatch):
    nodes = Simulated(monkeypatch, is_silent=lambda client, now: client == 2)
    assert [nodes.round(needed=1) for _ in range(100)] == 100 * [[0, 1]]
    assert nodes.asked[2] <= 7
    nodes.is_silent = lambda client, now: False
    assert [nodes.round(needed=1) for _ in range(34)][-2:] == 2 * [[0, 1, 2]]


@functools.cache
def secure():
    pytest.importorskip("cryptography")
    make = fedavg(summed_as=privacy.secure_aggregation(fewest=3))
    nodes = Watched(deploy.here(make, PARAMS, CLIENTS))
    return nodes, make(client_map=deploy.over(nodes, timeout=0.1))


def losing(*attempts):
    """Lets the nodes of `{phase: nodes}` miss a phase, for each attempt at a sum."""
    (nodes, method), left = secure(), list(attempts)

    def change(phase, answers):
        if phase == "train" and left:
            nodes.lost = left.pop(0)
        return answers

    nodes.reset(change)
    return method


@pytest.mark.parametrize("phase", ["share", "mask", "unmask"])
def test_a_discarded_sum_is_tried_again(phase):
    model, log = trained(losing({phase: range(4)}, {}))
    np.testing.assert_allclose(model, UPDATES.mean(0), rtol=1e-6)
    assert (log["reports"], log["too_few"]) == (8, 0)


def test_a_sum_whose_masks_the_server_began_to_remove_is_repeated_only_with_the_same_nodes():
    model, _ = trained(losing({"mask": [7], "unmask": range(4)}, {}))
    np.testing.assert_allclose(model, UPDATES[:7].mean(0), rtol=1e-6)
    with pytest.raises(ValueError, match="it needs 8 nodes to stay until its end, and has lost node 7"):
        trained(losing({"unmask": range(4)}, {"mask": [7]}))
    assert list(secure()[0].requests["unmask"]) == [4, 5, 6, 7]  # of the first attempt


@pytest.mark.parametrize(("first", "again"), [([], [7]), ([7], [])])
def test_a_server_that_restarts_repeats_a_sum_only_with_the_same_nodes(first, again, tmp_path):
    def recorded():
        run = report.open_run(tmp_path / "run", {}, resume=True)
        return list(experiment.record(run, method, SAMPLER, CLIENTS, PARAMS, KEY, rounds=1))

    def dies(phase, answers):
        if phase == "unmask":
            raise SystemExit
        return answers

    nodes, method = secure()
    nodes.reset(dies, train=first)
    with pytest.raises(SystemExit):
        recorded()
    for node in nodes.nodes._nodes.values():  # which restart too
        node.memory = node.memory
    nodes.reset(train=again)
    if again:
        with pytest.raises(ValueError, match="it needs answers from 8 of its nodes, and node 7 did not answer"):
            recorded()
        nodes.reset()
    ((_, model),) = recorded()
    np.testing.assert_allclose(model, UPDATES[: 8 - len(first)].mean(0), rtol=1e-6)


def test_nodes_do_not_help_a_server_that_repeats_a_sum_with_others(monkeypatch, tmp_path):
    def recorded():
        return list(
            experiment.record(report.open_run(tmp_path / "run", {}), method, SAMPLER, CLIENTS, PARAMS, KEY, rounds=1)
        )

    nodes, method = secure()
    nodes.reset()
    recorded()
    shutil.rmtree(tmp_path / "run")
    nodes.reset(train=[7])
    monkeypatch.setattr(_secure_sum, "_summed_before", lambda *_: [])
    with pytest.raises(ValueError, match="its secure sum was discarded"):
        recorded()
    assert nodes.answers["unmask"] == dict.fromkeys(range(7), [])


def test_a_sum_that_declares_no_fewest_needs_three_nodes():
    pytest.importorskip("cryptography")
    make = fedavg(summed_as=privacy.fixed_point())
    nodes = Watched(deploy.here(make, PARAMS, CLIENTS))
    nodes.reset(train=range(2, 8))
    with pytest.raises(ValueError, match="it needs answers from 3 of its nodes"):
        trained(make(client_map=deploy.over(nodes, timeout=0.1)))


@pytest.mark.slow
def test_a_recorded_run_whose_cohorts_are_all_too_small_ends_with_an_error(tmp_path):
    def two(*given):
        cohort = SAMPLER(*given)
        return cohort._replace(steps=cohort.steps * (cohort.ids < 2), weight=cohort.weight * (cohort.ids < 2))

    with pytest.raises(ValueError, match="no round could train"):
        list(experiment.record(report.open_run(tmp_path / "run", {}), losing(), two, CLIENTS, PARAMS, KEY, rounds=2))
