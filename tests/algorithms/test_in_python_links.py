"""A round in Python under a compressed downlink, a clock with late replies, and a limit on its exchanges."""

import jax
import numpy as np
import optax
import pytest
from helpers.plain_net import PARAMS, WORK
from helpers.python_rounds import fedavg
from helpers.small_comparisons import cells_of, compared
from problem import CLIENTS, POPULATION, close

from jfed import algorithms, availability, clients, core, data, local, run, sampling

KEY, ONE = jax.random.key(1), {"client_map": clients.lanes(1)}
TOWARDS = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(1.0))
THREE = data.population(np.float32([1, 2, 3]), [1, 1, 1])


def test_a_downlink_gives_the_model_and_the_bytes_of_a_compiled_round():
    def trained(make):
        method = algorithms.compressed_downlink(make(WORK, **ONE), "top_k:0.3", num_clients=CLIENTS)
        state, log = run.scan_rounds(
            method, sampling.uniform(4, steps=WORK.steps), POPULATION, method.init(PARAMS), KEY, rounds=5
        )
        return method.params(state), np.sum(log["traffic"].down, 1)

    (params, sent), (wanted, wanted_sent) = trained(fedavg), trained(algorithms.fedavg)
    close(params, wanted)
    np.testing.assert_array_equal(sent, wanted_sent)


def rounds_of(round, count):
    """The state of a round whose three clients take 1, 2.5 and 7 seconds."""
    method = algorithms.in_python(round, TOWARDS, state=lambda params: [], **ONE)
    method = availability.timed(method, availability.per_step([1.0, 2.5, 7.0]))
    state, cohort = method.init(np.float32(0)), core.make_cohort(THREE, np.arange(3), steps=TOWARDS.steps)
    seconds = []
    for _ in range(count):
        state, metrics = method.round(state, cohort, KEY)
        seconds.append(float(metrics["seconds"]))
    return state.server, seconds


def test_a_late_reply_arrives_in_a_later_round_and_its_client_is_busy_until_then():
    def round(params, seen, server):
        replies = server.train_clients(params, deadline=2.0, keep_late=True) + server.late_replies()
        seen.append((server.seconds, [(reply.id, reply.round, reply.seconds) for reply in replies], server.busy))
        return params, seen

    seen, seconds = rounds_of(round, 2)
    assert seen[0] == (2.0, [(0, 0, 1.0)], [1, 2])
    assert seen[1] == (3.0, [(0, 1, 1.0), (1, 0, 2.5)], [2]) and seconds == [2.0, 1.0]


def test_a_server_can_wait_for_late_replies():
    def round(params, seen, server):
        server.train_clients(params, deadline=0, keep_late=True)
        return params, [*seen, ([float(reply.message) for reply in server.late_replies(wait_for=2)], server.seconds)]

    assert rounds_of(round, 2) == ([([1, 2], 2.5), ([1, 2], 5.0)], [2.5, 2.5])


def test_a_server_waits_until_an_arrival_or_its_deadline():
    def round(params, seen, server):
        server.train_clients(params, deadline=0, keep_late=True)
        waits = [{"wait_for": 1, "deadline": 0.5}, {"wait_for": 1, "deadline": 9}, {"deadline": 2}]
        return params, [(len(server.late_replies(**wait)), server.seconds) for wait in waits]

    assert rounds_of(round, 1) == ([(0, 0.5), (1, 1.0), (1, 3.0)], [3.0])


def test_a_reply_that_misses_the_deadline_is_lost_unless_it_is_kept():
    def round(params, seen, server):
        return params, [*seen, [reply.id for reply in server.train_clients(params, deadline=3) + server.late_replies()]]

    assert rounds_of(round, 2) == ([[0, 1], [0, 1]], [3.0, 3.0])


BUDGETS = {"local": "local:1000", "example": "example:8,sampling=false"}


def training(times, **declared):
    def method(work, **options):
        def round(params, state, server):
            for _ in range(times):
                params = server.mean(server.train_clients(params))
            return params, state

        return algorithms.in_python(round, work, **declared, **options)

    return method


@pytest.mark.parametrize("kind", ["local", pytest.param("example", marks=pytest.mark.slow)])
def test_a_private_round_equals_the_compiled_one(kind, tmp_path):
    methods = {"python": training(1), "compiled": "fedavg"}
    result = compared(methods, tmp_path, privacy=BUDGETS[kind], rounds=2, metric="loss")
    for metric in ("loss", "epsilon"):
        np.testing.assert_allclose(*(result[label][metric] for label in methods), rtol=1e-4)


@pytest.mark.parametrize("kind", ["local", pytest.param("example", marks=pytest.mark.slow)])
def test_further_exchanges_must_be_declared_and_get_the_noise_of_further_rounds(kind, tmp_path):
    values = {"privacy": BUDGETS[kind], "cohort": 6, "every": 1}
    with pytest.raises(ValueError, match="has 2 exchanges in a round.*Pass exchanges=2 to in_python"):
        compared([training(2)], tmp_path / "undeclared", rounds=2, **values)
    assert compared([training(2, exchanges=2)], tmp_path / "declared", rounds=2, **values).finished
    [twice] = cells_of([training(2, exchanges=2)], rounds=2, **values)
    [longer] = cells_of(["fedavg"], rounds=4, **values)
    np.testing.assert_allclose(twice.mechanism().noise, longer.mechanism().noise, rtol=1e-3)


def test_a_question_about_examples_is_refused_under_local_dp(tmp_path):
    def asking(work, model, **options):
        def round(params, state, server):
            server.ask_clients(lambda params, client: client.label_counts(params), params)
            return params, state

        return algorithms.in_python(round, work, model, **options)

    with pytest.raises(ValueError, match="that no noise covers"):
        compared([asking], tmp_path, privacy=BUDGETS["local"])


def test_a_number_that_only_some_rounds_log_is_a_curve(tmp_path):
    def ours(work, **options):
        return algorithms.in_python(
            lambda params, state, server: (params, state, {"score": 7.0} if server.round % 2 else {}), work, **options
        )

    curves = compared([ours], tmp_path, rounds=3, every=1)["ours"]
    np.testing.assert_array_equal(curves["server_score"], [[np.nan, 7, np.nan]])


def test_a_downlink_leaves_out_a_frozen_model(tmp_path):
    result = compared(["fedit"], tmp_path, model="mlp:64", downlink="top_k:0.1", rank=1, rounds=3, cohort=6)
    uncompressed = 3 * 6 * 4 * ((4 + 64) + (64 + 3))  # rounds, clients, bytes of a number, and A and B of two layers
    assert 0 < result["fedit"]["bytes_down"][0, -1] < uncompressed


def test_a_state_that_a_compiled_server_grows_in_place_is_refused_by_its_name():
    def update(mean, params, history, server):
        history.append(optax.tree.norm(mean))
        return params, history

    method = algorithms.build(TOWARDS, state=lambda params: [], update=update, **ONE)
    with pytest.raises(ValueError, match=r"build\(update\).*state"):
        run.scan_rounds(method, sampling.uniform(3, steps=TOWARDS.steps), THREE, method.init(0.0), KEY, rounds=2)


def test_a_client_cannot_send_two_messages_with_the_same_noise(tmp_path):
    def twice(work, **options):
        def round(params, state, server):
            return server.mean(server.train_clients(params, clients=2 * server.sampled)), state

        return algorithms.in_python(round, work, exchanges=2, **options)

    with pytest.raises(ValueError, match="names a client twice"):
        compared([twice], tmp_path, privacy=BUDGETS["local"])
