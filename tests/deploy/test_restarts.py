"""A recorded run and its nodes go on from the same round, or refuse."""

import functools
import itertools

import numpy as np
import pytest
from deploy.linear import KEY, PARAMS, ROWS, SAMPLER, UPDATES, WORK, Watched, fedavg

from jfed import checkpoint, deploy, experiment, messages, privacy, report
from jfed.deploy import _memory, _notes, _terms, processes
from jfed.deploy._request import PER_ROUND

FIRST = [np.zeros(1)]


def request(t, used):
    return deploy.Request("work", [], 1 + t * PER_ROUND, used)


def after(rounds, saved=0):
    """The memory of a node that has answered in so many rounds of the run 7."""
    memory = _memory.Memory([(0, FIRST)], run=7)
    for t in range(rounds):
        update = _memory.Update(t + 1, [np.arange(3.0)], [np.full(1, t + 1.0)])
        memory = memory.after(request(t, 0).number, update, _terms.Spent(t + 1, t, 20), saved)
    return memory


def test_a_node_keeps_the_state_of_the_servers_checkpoint_however_old_it_is():
    saved = request(1, 0).number
    assert after(9, saved).before(request(2, saved), _notes.Offer(), FIRST, has_budget=False).states[-1][1] == [2]
    with pytest.raises(LookupError):
        after(9).before(request(2, saved), _notes.Offer(), FIRST, has_budget=False)


@pytest.mark.parametrize(
    ("rounds", "run", "first", "has_budget"), [(0, 7, FIRST, False), (3, 8, FIRST, False), (2, 7, [], True)]
)
def test_a_memory_that_is_lost_or_older_or_of_another_run_is_noticed(rounds, run, first, has_budget):
    asked = request(3, used=request(2, 0).number)
    assert after(3).before(asked, _notes.Offer(run=7), first, has_budget=has_budget).spent.updates == 3
    with pytest.raises(LookupError, match="3"):
        after(rounds).before(asked, _notes.Offer(run=run), first, has_budget=has_budget)


def test_a_change_of_any_saved_array_is_noticed():
    arrays = after(2).as_arrays()
    np.testing.assert_equal(_memory.read(arrays, FIRST), after(2))
    for place in range(len(arrays)):
        with pytest.raises(ValueError, match="is damaged|is of another"):
            _memory.read([x - (i == place) for i, x in enumerate(arrays)], FIRST)


def test_only_an_equal_request_repeats_another():
    one, offer = request(1, 1)._replace(arrays=[np.zeros(2)]), _notes.Offer()
    others = [one._replace(**change) for change in ({}, {"arrays": [np.ones(2)]}, {"number": 66}, {"used": 0})]
    assert [_memory.digest(other, offer) == _memory.digest(one, offer) for other in others] == [True] + 3 * [False]


NOISY = fedavg(privacy.private_examples(WORK, clip=1.0, noise=0.01, batch_size=2))


@functools.cache
def with_budget():
    return deploy.Node(NOISY, PARAMS, ROWS[0], client=0, budget=3)


def recorded(folder, make, nodes, **options):
    method, sizes = make(client_map=deploy.over(nodes)), deploy.population(nodes, ROWS[0])
    return experiment.record(report.open_run(folder, {}, resume=True), method, SAMPLER, sizes, PARAMS, KEY, **options)


def test_a_node_that_restarts_with_other_rows_continues_a_run_only_if_that_is_accepted(tmp_path):
    first = deploy.Node(fedavg(), PARAMS, ROWS[0], client=0)
    list(recorded(tmp_path / "run", fedavg(), deploy.Here([first]), rounds=1))
    processes.save(first, tmp_path / "memory")

    def restarted(node, folder, rounds):
        processes.remember(node, tmp_path / "memory")
        *_, (row, _) = recorded(tmp_path / folder, fedavg(), deploy.Here([node]), rounds=rounds)
        return row["round"]

    with pytest.raises(ValueError, match=r"has trained on other examples.*Node\(accept_changes=True\)"):
        restarted(first.alike(ROWS[1], client=0), "run", rounds=2)
    assert restarted(first.alike(ROWS[1], client=0), "a new run", rounds=2) == 2
    assert restarted(first.alike(ROWS[0][::-1], client=0), "run", rounds=2) == 2
    accepting = deploy.Node(fedavg(), PARAMS, ROWS[1], client=0, accept_changes=True)
    assert restarted(accepting, "run", rounds=3) == 3
    processes.save(accepting, tmp_path / "memory")
    assert restarted(first.alike(ROWS[1], client=0), "run", rounds=4) == 4


def test_a_memory_without_a_checksum_of_rows_fits_any():
    memory = _memory.read(after(2).as_arrays(), FIRST)
    assert not memory.had_other_rows(5, request(2, 1), _notes.Offer()) and memory.with_rows(5).last is not None
    noted = _memory.read(memory.with_rows(5).as_arrays(), FIRST)
    assert noted.had_other_rows(6, request(2, 1), _notes.Offer()) and noted.with_rows(6).last is None


def test_a_round_that_a_restarted_server_repeats_gets_the_same_update_and_costs_nothing(tmp_path):
    nodes, updates = Watched(deploy.Here([with_budget().alike(ROWS[0], client=0)])), []

    def dies_in_round_two(phase, answers):
        updates.append(answers[0][0])
        if len(updates) == 2:
            raise SystemExit
        return answers

    nodes.reset(dies_in_round_two)
    with pytest.raises(SystemExit):
        list(recorded(tmp_path / "run", NOISY, nodes, rounds=3))
    again = with_budget().alike(ROWS[0], client=0)
    again.memory = nodes.nodes._nodes[0].memory
    nodes.nodes = deploy.Here([again])
    assert [row["round"] for row, _ in recorded(tmp_path / "run", NOISY, nodes, rounds=3)] == [1, 2, 3]
    assert [np.array_equal(*pair) for pair in itertools.pairwise(updates)] == [False, True, False]


@pytest.mark.slow
def test_a_file_that_is_lost_after_the_server_has_died_renews_no_budget(tmp_path):
    list(recorded(tmp_path / "run", NOISY, deploy.Here([with_budget().alike(ROWS[0], client=0)]), rounds=2))
    with pytest.raises(ValueError, match="after round 2, .* no record of what it has spent of its privacy budget"):
        list(recorded(tmp_path / "run", NOISY, deploy.Here([with_budget().alike(ROWS[0], client=0)]), rounds=4))


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"every": 2}, {"save_every": 10}])
def test_a_spent_budget_ends_with_a_saved_model(options, tmp_path):
    nodes = deploy.Here([with_budget().alike(ROWS[0], client=0)])
    with pytest.raises(ValueError, match="its privacy budget is spent"):
        list(recorded(tmp_path / "run", NOISY, nodes, rounds=6, **options))
    assert checkpoint.latest(tmp_path / "run" / "checkpoints") == 3
    assert sum(row["reports"] for row in report.rows(tmp_path / "run")) == 3


@pytest.mark.slow
def test_a_run_resumes_with_nodes_that_are_down_and_notices_other_rows(tmp_path):
    first = deploy.Node(fedavg(), PARAMS, ROWS[0], client=0)
    sites = [first.alike(ROWS[i], client=i) for i in range(4)]
    list(recorded(tmp_path / "run", fedavg(), deploy.Here(sites), rounds=1))
    nodes = deploy.Here(sites[::2])
    rows = recorded(tmp_path / "run", fedavg(), nodes, rounds=2)
    nodes.__init__(sites)
    *_, (_, model) = rows
    np.testing.assert_allclose(model, 2 * UPDATES[:4].mean(0), atol=1e-7)
    fewer = deploy.Here([first.alike(ROWS[0], client=0, rows=1), *sites[1:]])
    with pytest.raises(ValueError, match="node 0 has 1 rows, and had 2"):
        list(recorded(tmp_path / "run", fedavg(), fewer, rounds=3))
    nodes = deploy.Here(sites[2:])
    rows = recorded(tmp_path / "run", fedavg(), nodes, rounds=4)
    nodes.__init__([first.alike(ROWS[1], client=1, rows=1)])
    with pytest.raises(ValueError, match="node 1: it has 1 rows, but the run expects 2"):
        list(rows)
    nodes = deploy.Here(sites)
    rows = recorded(tmp_path / "lost", fedavg(), nodes, rounds=2)
    nodes.__init__(sites[:3])
    with pytest.raises(ValueError, match="node 3 answered in no round"):
        list(rows)
    nodes = deploy.Here(sites[:2])
    rows = recorded(tmp_path / "new", fedavg(), nodes, rounds=1)
    nodes.__init__(sites)
    with pytest.warns(messages.DoubtfulTraining, match="the run began without nodes 2, 3"):
        list(rows)
