"""Noise, batches and the sampling of clients come from secrets of the machines, and nodes keep their budgets."""

import functools

import jax
import numpy as np
import optax
import pytest
from deploy.linear import CLIENTS, KEY, PARAMS, ROWS, SAMPLER, SIZES, UPDATES, WORK, Watched, fedavg, trained
from helpers import study_rounds

from jfed import algorithms, compress, data, deploy, experiment, local, privacy, report, sampling
from jfed.deploy import _terms

slow = functools.partial(pytest.param, marks=pytest.mark.slow)
DP_SGD = privacy.private_examples(WORK, clip=1.0, noise=0.01, batch_size=2)
CENTRAL = privacy.gaussian(clip=1.0, noise=0.01, clients=8)
LOCAL = privacy.local_gaussian(clip=1.0, noise=0.01)
DISCRETE = privacy.discrete_gaussian(clip=1.0, noise=0.01, fewest=8, clients=8)
# Each with the deviation of the noise in the model, in hundredths.
NOISES = {
    "example": (lambda: fedavg(DP_SGD), 8**-0.5 / 2),
    "example, built": (lambda: functools.partial(algorithms.scaffold, DP_SGD, num_clients=8), 8**-0.5 / 2),
    "local": (lambda: fedavg(uplink=LOCAL), 8**-0.5),
    "distributed": (lambda: fedavg(summed_as=DISCRETE), 1 / 8),
    "central": (lambda: fedavg(summed_as=CENTRAL), 1 / 8),
    "central, masked": (lambda: fedavg(summed_as=privacy.chain(CENTRAL, privacy.secure_sum())), 1 / 8),
    "correlated": (
        lambda: fedavg(summed_as=privacy.correlated(clip=1.0, noise=0.01, clients=8, rounds=1, apart=1)),
        1 / 8,
    ),
}


@functools.cache
def deployed(kind):
    make = NOISES[kind][0]()
    nodes = Watched(deploy.here(make, PARAMS, CLIENTS))
    return nodes, make(client_map=deploy.over(nodes))


@pytest.mark.parametrize("kind", [kind if kind == "example" else slow(kind) for kind in NOISES])
def test_a_round_that_is_repeated_has_new_noise_of_the_right_size_and_no_loss(kind):
    (first, log), (second, _) = (trained(deployed(kind)[1]) for _ in range(2))
    noises = np.array([first, second]) - UPDATES.mean(0)
    np.testing.assert_allclose(noises.std(1), NOISES[kind][1] / 100, rtol=0.12)
    assert abs(np.corrcoef(noises)[0, 1]) < 0.15
    assert np.isnan(log["loss"]) and log["reports"] == 8


@pytest.mark.slow
def test_each_round_of_one_program_has_noise_of_its_own():
    model, _ = trained(deployed("central")[1], rounds=9)
    assert np.std(model - 9 * UPDATES.mean(0)) == pytest.approx(3 * 0.01 / 8, rel=0.12)


@pytest.mark.slow
def test_poisson_batches_are_secret():
    batches = local.poisson_batches(local.sgd(lambda w, x, key: -x @ w, optax.sgd(1.0), batch_size=2))
    make = fedavg(privacy.private_examples(batches, clip=1.0, noise=1e-6, batch_size=2))
    clients = data.population(np.eye(64, len(PARAMS), dtype=np.float32), [64])
    method = make(client_map=deploy.over(deploy.here(make, PARAMS, clients)))
    first, second = (np.round(2 * trained(method, clients=clients)[0]) for _ in range(2))  # how often each was drawn
    assert np.any(first != second)


@pytest.mark.slow
def test_draws_that_all_machines_share_stay_those_of_the_simulation():
    def up(first, params, got, client):
        return jax.random.normal(client.common_key, params.shape)

    make = functools.partial(algorithms.build, DP_SGD, up=up, uplink=compress.random_k(0.5))
    method = make(client_map=deploy.over(deploy.here(make, PARAMS, CLIENTS)))
    np.testing.assert_allclose(trained(method)[0], trained(make())[0], atol=1e-5)


@pytest.mark.slow
def test_the_key_of_a_compressor_is_not_that_of_the_noise_before_it():
    def of_key(updates, state, params=None, *, key, **extra):
        return jax.random.normal(key, updates.shape), state

    make = fedavg(uplink=optax.chain(LOCAL, optax.GradientTransformationExtraArgs(lambda params: (), of_key)))
    method = make(client_map=deploy.over(deploy.here(make, PARAMS, CLIENTS)))
    np.testing.assert_allclose(trained(method)[0], trained(make())[0], atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("simulated", [False, True])
def test_the_key_of_a_run_tells_who_is_sampled_only_if_that_is_asked_for(simulated):
    method = fedavg(summed_as=CENTRAL)(client_map=deploy.over(deployed("central")[0], simulated_noise=simulated))
    sampler = sampling.poisson(0.5, capacity=8, steps=WORK.steps)
    first, second = (trained(method, 8, sampler)[1]["traffic"].ids for _ in range(2))
    assert np.array_equal(first, second) == simulated and len(np.unique(first, axis=0)) > 2


@functools.cache
def with_budget():
    """A node that may answer twice, and a request for it."""
    nodes, method = deployed("example")
    trained(method)
    return deploy.Node(fedavg(DP_SGD), PARAMS, ROWS[0], client=0, budget=2), nodes.requests["train"][0]._replace(
        offer=""
    )


def test_a_budget_stays_spent_after_a_restart_a_late_answer_and_a_new_run(tmp_path):
    (first, request), file, updates = with_budget(), tmp_path / "memory", []

    def restarted():
        node = first.alike(ROWS[0], client=0)
        deploy.processes.remember(node, file)
        return node

    for _ in range(2):
        node = restarted()
        updates.append(node.answer(request)[0])
        node.forget(request.number)
        deploy.processes.save(node, file)
    assert abs(np.corrcoef(updates + UPDATES[0])[0, 1]) < 0.15
    with pytest.raises(ValueError, match="node 0: its privacy budget is spent"):
        restarted().answer(request)
    with pytest.raises(ValueError, match="a restart would renew the node's budget"):
        deploy.run_node(first, ("127.0.0.1", 0), authkey=bytes(16), timeout=0.1)


def test_noise_for_more_rounds_renews_no_budget_and_a_new_run_pays_for_the_rounds_without_the_node():
    def charged(terms, spent, t, used=0):
        return terms.charged("node 0", spent, deploy.Request("", [], 1 + t * deploy.node.PER_ROUND, used))

    two_of_three = _terms.Spent(2, 1, 3)
    assert charged(_terms.Terms(updates=9), two_of_three, 0).updates == 6 + 1
    with pytest.raises(ValueError, match="its privacy budget is spent"):
        charged(_terms.Terms(updates=100), charged(_terms.Terms(updates=3), two_of_three, 2), 0)
    sampled = _terms.Terms(updates=20, is_sampled=True)
    spent = charged(sampled, _terms.Spent(), 4)
    assert [x.updates for x in (spent, charged(sampled, spent, 6, used=257), charged(sampled, spent, 4))] == [5, 7, 10]


@pytest.mark.slow
def test_a_node_with_a_budget_refuses_other_noise_and_messages_beside_the_noise():
    private = privacy.mechanism(privacy.local_dp(8.0), WORK, SIZES, rounds=3)
    with pytest.raises(ValueError, match="messages that no noise covers"):
        deploy.Node(fedavg(summed_as=CENTRAL), PARAMS, ROWS[0], client=0, budget=private)
    scaffold = functools.partial(algorithms.scaffold, WORK, num_clients=8, uplink=private.uplink)
    with pytest.raises(ValueError, match="does not give its local DP guarantee"):
        deploy.Node(scaffold, PARAMS, ROWS[0], client=0, budget=private)


def test_a_node_reads_numbers_in_other_dtypes():
    first, request = with_budget()
    wide = [x.astype(np.float64 if x.dtype.kind == "f" else np.int64) for x in map(np.asarray, request.arrays)]
    update, *_ = first.alike(ROWS[0], client=0).answer(request._replace(arrays=wide))
    assert np.corrcoef(-update, UPDATES[0])[0, 1] > 0.3


@pytest.mark.slow
def test_one_dropped_node_is_not_taken_for_all_although_no_node_reports_its_loss(tmp_path, capfd):
    rows = np.where(np.arange(8)[:, None, None] == 0, np.nan, ROWS).reshape(16, -1)
    make = fedavg(summed_as=privacy.gaussian(clip=1.0, noise=2.0, clients=8))
    method = make(client_map=deploy.over(deploy.here(make, PARAMS, CLIENTS._replace(examples=rows))))
    with pytest.raises(ValueError, match="a client does not count"):
        list(experiment.record(report.open_run(tmp_path, {}), method, SAMPLER, CLIENTS, PARAMS, KEY, rounds=1))
    assert "A client was dropped" in capfd.readouterr().err


@pytest.mark.parametrize("kind", ["remade", slow("chained"), slow("in Python")])
def test_a_node_finds_its_budget_in_a_part_that_its_method_has_wrapped(kind):
    private = privacy.mechanism(
        (privacy.local_dp if kind == "chained" else privacy.example_dp)(8.0), WORK, SIZES, rounds=2
    )
    make = {
        "remade": functools.partial(algorithms.fedprox, private.work, mu=0.1),
        "chained": fedavg(uplink=optax.chain(private.uplink or optax.identity(), compress.top_k(0.5))),
        "in Python": functools.partial(study_rounds.averaging, private.work),
    }[kind]
    nodes = deploy.Here([deploy.Node(make, PARAMS, ROWS[0], client=0)])
    method, sizes = make(client_map=deploy.over(nodes)), deploy.population(nodes, ROWS[0])
    trained(method, 2, clients=sizes)
    with pytest.raises(ValueError, match="its privacy budget is spent"):
        trained(method, 2, clients=sizes)


def test_a_node_with_simulated_noise_refuses_a_server_that_relies_on_its_secret():
    _, request = with_budget()
    with pytest.raises(ValueError, match="the server knows its noise and no epsilon holds"):
        deploy.Node(fedavg(DP_SGD), PARAMS, ROWS[0], client=0, simulated_noise=True).answer(request)


@pytest.mark.parametrize(("place", "value"), [(-4, 1), (-3, 1), (-2, 2)], ids=["start", "size", "steps"])
def test_a_node_with_a_budget_refuses_other_rows_and_more_steps(place, value):
    node, request = with_budget()
    arrays = list(request.arrays)
    arrays[place] = np.int32(value)
    with pytest.raises(ValueError, match="rows, which its budget does not cover"):
        node.answer(request._replace(arrays=arrays))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["example", "local", "distributed", "central", "sampled"])
def test_a_node_finds_the_budget_of_its_mechanism_which_lasts_for_its_rounds_and_no_longer(kind):
    budget = getattr(privacy, f"{kind.replace('sampled', 'central')}_dp")(8.0)
    private = privacy.mechanism(budget, WORK, SIZES, rounds=6, cohort=4, has_state=kind != "sampled")
    make = fedavg(private.work, summed_as=private.summed_as, uplink=private.uplink)
    nodes = Watched(deploy.here(make, PARAMS, CLIENTS))
    trained(make(client_map=deploy.over(nodes, simulated_noise=True)), 6, private.sampler)
    assert nodes.requests["train"]
    for client, request in nodes.requests["train"].items():
        with pytest.raises(ValueError, match="its privacy budget is spent"):
            nodes.exchange({client: request._replace(offer="")}, 1)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        slow({"fewest": 3}, "sends messages outside a secure sum"),
        slow({"budget": 3}, "messages that no noise covers"),
        ({"fewest": 1}, "a sum of only one update would reveal"),
        ({"budget": 8.0}, "give a privacy.mechanism"),
        ({"budget": 3, "simulated_noise": True}, "the server knows that noise"),
    ],
)
def test_terms_that_cannot_hold_are_refused(options, words):
    with pytest.raises(ValueError, match=words):
        deploy.Node(fedavg(), PARAMS, ROWS[0], client=0, **options)
