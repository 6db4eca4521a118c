"""Time, lateness and energy of a round."""

import jax
import jax.numpy as jnp
import methods
import numpy as np
import optax
import problem
import pytest

from jfed import algorithms, experiment, local, report, run, sampling, systems
from jfed.clients import vectorised
from jfed.core import Algorithm, Population, Traffic

KEY = jax.random.key(5)
WORK = local.sgd(problem.loss, optax.sgd(0.2), batch_size=4, epochs=2)
IDS = [3, 0, 5, 9]
NBYTES = 60
SAME = {"rtol": 1e-5}


def steps_of(cohort):
    """The local steps of each client that counts, [N]: all that a clock may change."""
    steps = jnp.where(cohort.weight > 0, cohort.steps, 0)
    return jnp.zeros(problem.CLIENTS, int).at[cohort.ids].add(steps, mode="drop")


def noted(state, cohort, key):
    """A round that notes who counts in place of training."""
    here, counts = cohort.size > 0, cohort.weight > 0
    traffic = Traffic(cohort.ids, *(jnp.where(flags, jnp.uint32(NBYTES), 0) for flags in (counts, here)))
    return (state[0], state[1] + steps_of(cohort)), {"traffic": traffic, "reports": jnp.sum(counts)}


METHOD = Algorithm(lambda params: (params, jnp.zeros(problem.CLIENTS, int)), noted, lambda state: state[0])


def stepwise(method, ids=IDS):
    """A first round without `jit`, so that clocks of all options share the programs of their operations."""
    return method.round.__wrapped__(method.init(problem.PARAMS), problem.cohort_of(ids, WORK), KEY)


def one_round(fleet, ids=IDS, begins=0.0, **options):
    """The steps of each client that counted, the metrics, and the clock."""
    method = systems.clocked(METHOD, fleet, batch_size=4, begins=begins, **options)
    state, metrics = stepwise(method, ids)
    return state.method[1], metrics, state.seconds


def test_if_nobody_is_late_nothing_changes():
    found, metrics, seconds = one_round(systems.devices(seconds=0.5, down=1e3, up=2e3))
    np.testing.assert_array_equal(found, steps_of(problem.cohort_of(IDS, WORK)))
    longest = 2 * problem.SIZES[IDS].max() * 0.5 + NBYTES / 1e3 + NBYTES / 2e3
    np.testing.assert_allclose(metrics["seconds"], longest, rtol=1e-5)
    assert metrics["late"] == metrics["interrupted"] == 0 and seconds == metrics["seconds"]


def test_a_late_client_is_sent_the_model_and_computes_in_vain():
    slow = jnp.ones(problem.CLIENTS).at[5].set(100.0)
    fleet = systems.devices(seconds=slow, watts=2.0, receiving=1.0, sending=3.0, down=10.0, up=10.0)
    found, metrics, _ = one_round(fleet, first=3)
    np.testing.assert_array_equal(found, steps_of(problem.cohort_of([3, 0, 9], WORK)))
    traffic, joules, late = metrics["traffic"], metrics["joules"], IDS.index(5)
    assert metrics["late"] == 1 and traffic.up[late] == 0 and traffic.down[late] > 0
    np.testing.assert_allclose(joules.computing, 2.0 * 2 * problem.SIZES[IDS] * slow[np.array(IDS)])
    np.testing.assert_allclose(joules.radio, traffic.down / 10 * 1.0 + traffic.up / 10 * 3.0)
    np.testing.assert_allclose(joules.network, systems.FIXED_LINE * (traffic.up + traffic.down).astype(float), **SAME)
    np.testing.assert_allclose(joules.server, 45 * metrics["seconds"], **SAME)


def test_a_deadline_ends_the_round():
    _, metrics, _ = one_round(systems.devices(seconds=1.0), deadline=13.0)
    assert float(metrics["seconds"]) == 13 and int(metrics["late"]) == np.sum(2 * problem.SIZES[IDS] > 13)


def test_devices_that_leave_before_the_end_are_lost():
    def until_noon(ids, seconds):
        return (ids != 5) | (seconds < 12 * 3600)

    fleet = systems.devices(seconds=60.0)
    for begins, absent, interrupted in ((0.0, 0, 0), (12 * 3600 - 60.0, 0, 1), (13 * 3600.0, 1, 0)):
        _, metrics, _ = one_round(fleet, available=until_noon, begins=begins)
        assert int(metrics["interrupted"]) == interrupted
        assert int(metrics["reports"]) == 4 - absent - interrupted
        assert (metrics["traffic"].down[IDS.index(5)] == 0) == bool(absent)


def test_clients_that_cannot_finish_send_the_batches_that_they_completed():
    """In batches of 4, for 2 epochs; a device takes a second an example, 2 to receive and 3 to send."""
    fleet = systems.devices(seconds=1.0, watts=1.0, down=NBYTES / 2, up=NBYTES / 3)
    full = np.asarray(problem.cohort_of(IDS, WORK).steps)
    sizes, batches = problem.SIZES[IDS], -(-problem.SIZES[IDS] // 4)
    done = np.minimum(full, 15 // sizes * batches + 15 % sizes // 4)
    found, metrics, _ = one_round(fleet, deadline=20.5, unfinished="sent")
    assert found[np.array(IDS)].tolist() == done.tolist()
    assert 0 < np.sum(done < full) == metrics["partial"] < 4 and metrics["late"] == 0 and metrics["seconds"] == 20.5
    np.testing.assert_allclose(metrics["joules"].computing, np.minimum(2 * sizes, 15.5))

    def gone_at_noon(ids, seconds):
        return (ids != 5) | (seconds < 12 * 3600)

    found, metrics, _ = one_round(fleet, available=gone_at_noon, begins=12 * 3600 - 17.5, unfinished="sent")
    assert found[np.array(IDS)].tolist() == np.where(np.array(IDS) == 5, done, full).tolist()
    assert metrics["partial"] == 1 and metrics["interrupted"] == 0


def test_each_client_sends_its_own_bytes_in_whatever_order_a_method_lists_them():
    """As methods without a server do, in the order of peers."""

    def by_id(state, cohort, key):
        state, metrics = noted(state, cohort, key)
        ids = jnp.arange(problem.CLIENTS)
        up = jnp.zeros_like(ids).at[cohort.ids].set(jnp.where(cohort.weight > 0, 10 * cohort.ids, 0))
        return state, metrics | {"traffic": Traffic(ids, up, 0 * ids)}

    fleet = systems.devices(up=10.0, sending=2.0)  # client i sends for i seconds
    method = systems.clocked(METHOD._replace(round=by_id), fleet, batch_size=4, first=3)
    _, metrics = stepwise(method)
    assert metrics["seconds"] == 5 and metrics["joules"].radio.tolist() == [6, 0, 10, 0]


def test_a_client_drawn_twice_is_back_once():
    fleet = systems.devices(seconds=jnp.arange(12) / (2 * problem.SIZES))  # client i computes for i seconds
    assert one_round(fleet, ids=[3, 3, 5, 9], first=2)[1]["seconds"] == pytest.approx(5)


def test_neither_draws_nor_ties_of_a_selection_depend_on_the_slots():
    clock = systems.clocked(METHOD, systems.devices(seconds=1.0), batch_size=4, selection=systems.tiers(2, speeds=2))
    cohorts = [problem.cohort_of(ids, WORK) for ids in (IDS, IDS[::-1])]
    one, other = (clock.round(clock.init(problem.PARAMS), cohort, KEY)[0].method[1] for cohort in cohorts)
    assert one.tolist() == other.tolist() and np.sum(one > 0) == 2


def test_a_device_that_leaves_has_computed_until_then():
    """All report their loss first, which takes client 3 the longest, 12 seconds; client 5 leaves 8 seconds later."""
    everyone = systems.Selection(lambda: (), lambda memory, offer: (offer.there, memory), polls=True, compares="")
    fleet = systems.devices(seconds=3.0, watts=1.0)
    _, metrics, _ = one_round(
        fleet, selection=everyone, available=lambda ids, t: (ids != 5) | (t < 12 * 3600), begins=12 * 3600 - 20.0
    )
    sizes = problem.SIZES[IDS]
    assert metrics["interrupted"] == 1
    np.testing.assert_allclose(metrics["joules"].computing, sizes + np.where(np.array(IDS) == 5, 8, 6 * sizes))


@pytest.mark.slow
def test_partial_updates_count_among_the_first_and_the_selected():
    fleet = systems.devices(seconds=1.0, down=NBYTES / 2, up=NBYTES / 3)
    _, metrics, _ = one_round(fleet, deadline=20.5, first=2, unfinished="sent")
    assert metrics["reports"] >= 2 and metrics["seconds"] <= 20.5
    polling = systems.power_of_choice(2, systems.losses_of(WORK))
    _, metrics, _ = one_round(fleet, deadline=16.0, selection=polling, unfinished="sent")
    assert metrics["reports"] == metrics["partial"] + (2 - metrics["partial"]) == 2


@pytest.mark.slow
@pytest.mark.parametrize(("clients", "first", "expected"), [(100, None, 5.187), (130, 100, 1.454)])
def test_the_first_of_many_are_back_much_sooner(clients, first, expected):
    """Exponential times of mean 1: sums of 1/i over 1 to 100, and over 31 to 130."""
    many = 200_000
    fleet = systems.devices(seconds=jax.random.exponential(KEY, (many,)))
    population = Population(jnp.zeros((1, 1)), jnp.zeros(many, jnp.int32), jnp.ones(many, jnp.int32))
    work = local.gradient(lambda w, x, key: (w - x[:, 0]) ** 2)
    method = systems.clocked(
        algorithms.fedsgd(work, learning_rate=0.1, client_map=vectorised()), fleet, batch_size=1, first=first
    )
    sampler = sampling.uniform(clients, steps=work.steps)
    state, log = run.scan_rounds(method, sampler, population, method.init(jnp.zeros(())), KEY, rounds=3000)
    np.testing.assert_allclose(np.mean(log["seconds"]), expected, rtol=0.01)
    np.testing.assert_allclose(state.seconds, np.sum(log["seconds"], dtype=float), rtol=1e-3)


SYNCHRONOUS = [name for name in methods.METHODS if name not in ("fedbuff", "fedasync")]


@pytest.mark.slow
@pytest.mark.parametrize("method", SYNCHRONOUS)
def test_every_method_runs_under_the_clock(method):
    plain = methods.make(method, vectorised())
    timed = systems.clocked(plain, systems.phones(KEY, problem.CLIENTS), batch_size=4)
    one, _ = methods.two_rounds(plain.round, method, plain.init(problem.PARAMS))
    other, metrics = methods.two_rounds(timed.round, method, timed.init(problem.PARAMS))
    problem.close(plain.params(one), timed.params(other))
    assert metrics["seconds"] > 0


def test_asynchronous_methods_read_the_same_fleet():
    fleet = systems.devices(seconds=0.5, down=100.0, up=50.0)
    takes = systems.duration(fleet, batch_size=4, down=200.0, up=100.0)
    cohort = problem.cohort_of(IDS, WORK)
    np.testing.assert_allclose(takes(KEY, cohort), 4 + problem.SIZES[IDS])
    for name, message in (
        ("seconds", "has a clock of its own"),
        ("late", "metric 'late', and clocked adds"),
        ("paid", "Put incentives.paying around clocked"),
    ):
        method = METHOD._replace(round=lambda *given, name=name: (given[0], noted(*given)[1] | {name: 1.0}))
        with pytest.raises(ValueError, match=message):
            clocked = systems.clocked(method, fleet, batch_size=4)
            jax.eval_shape(clocked.round, clocked.init(problem.PARAMS), cohort, KEY)


@pytest.mark.slow
def test_costs_add_up_over_rounds():
    fleet = systems.devices(seconds=0.1, watts=2.0)
    method = systems.clocked(METHOD, fleet, batch_size=4)
    sampler = sampling.uniform(5, steps=WORK.steps)
    _, log = run.scan_rounds(method, sampler, problem.POPULATION, method.init(problem.PARAMS), KEY, rounds=6)
    whole, examples = systems.total(log["joules"]), 2 * problem.SIZES[np.asarray(log["traffic"].ids)].sum()
    np.testing.assert_allclose(whole["computing"], 2.0 * 0.1 * examples, rtol=1e-5)
    np.testing.assert_allclose(whole["server"], 45 * np.sum(log["seconds"]), rtol=1e-5)


def test_a_selection_is_told_how_long_each_client_sends():
    fleet = systems.devices(up=float(NBYTES))  # a second
    assert one_round(fleet, selection=systems.fedcs(2.5))[1]["reports"] == 2  # in turns


def test_clients_that_report_their_loss_first_are_all_sent_the_model():
    fleet = systems.devices(seconds=0.3, watts=1.0, down=1e3, up=1e3)
    method = systems.clocked(METHOD, fleet, batch_size=4, selection=systems.power_of_choice(4, systems.losses_of(WORK)))
    _, metrics = method.round(method.init(problem.PARAMS), problem.cohort_of(range(12), WORK), KEY)
    assert np.sum(metrics["traffic"].down > 0) == 12 and np.sum(metrics["traffic"].up > 0) == 4
    asked = np.asarray(metrics["traffic"].up > 0)
    passes = 2 * 0.3 * problem.SIZES * asked + 0.1 * problem.SIZES
    np.testing.assert_allclose(metrics["joules"].computing, passes, rtol=1e-5)
    slowest = NBYTES / 1e3 + 0.1 * problem.SIZES.max()
    expected = slowest + (0.6 * problem.SIZES[asked]).max() + NBYTES / 1e3
    np.testing.assert_allclose(metrics["seconds"], expected, rtol=1e-5)


@pytest.mark.slow
def test_a_client_that_a_sampler_dropped_has_received_the_model():
    cohort = problem.cohort_of(IDS, WORK)
    dropped = cohort._replace(steps=cohort.steps.at[1].set(0), weight=cohort.weight.at[1].set(0.0))
    method = systems.clocked(METHOD, systems.devices(seconds=1.0, receiving=1.0, down=10.0), batch_size=4)
    _, metrics = method.round(method.init(problem.PARAMS), dropped, KEY)
    assert metrics["traffic"].down[1] > 0 and metrics["traffic"].up[1] == 0 and metrics["late"] == 0


def test_a_round_without_anyone_lasts_half_an_hour_and_one_of_late_clients_until_its_deadline():
    fleet = systems.devices(seconds=1e4)
    assert one_round(fleet, available=lambda ids, seconds: ids < 0, deadline=60.0)[1]["seconds"] == 1800
    assert one_round(fleet, deadline=7200.0)[1]["seconds"] == 7200


def test_a_clock_with_all_options_can_be_traced():
    options = {"first": 2, "deadline": 9.0, "available": lambda ids, seconds: ids < seconds, "unfinished": "sent"}
    method = systems.clocked(METHOD, systems.devices(), batch_size=4, selection=systems.fedcs(2.5), **options)
    _, metrics = jax.eval_shape(method.round, method.init(problem.PARAMS), problem.cohort_of(IDS, WORK), KEY)
    assert metrics["seconds"].shape == ()


def test_clients_train_once():
    """The round whose bytes the clock reads is left out."""
    calls = []

    def counting(state, cohort, key):
        (params, steps), metrics = noted(state, cohort, key)
        steps = jax.pure_callback(lambda x: calls.append(1) or x, jax.typeof(steps), steps)
        return (params, steps), metrics

    method = systems.clocked(METHOD._replace(round=counting), systems.devices(seconds=1.0), batch_size=4)
    jax.block_until_ready(method.round(method.init(problem.PARAMS), problem.cohort_of(IDS, WORK), KEY))
    assert len(calls) == 1


@pytest.mark.slow
def test_a_run_folder_has_time_and_energy_until_a_target(tmp_path):
    fleet = systems.devices(seconds=0.1, watts=2.0, down=1e3, up=1e3)
    method = systems.clocked(METHOD, fleet, batch_size=4)
    arguments = method, sampling.full(steps=WORK.steps), problem.POPULATION, problem.PARAMS, KEY
    state, log = run.scan_rounds(*arguments[:3], method.init(problem.PARAMS), KEY, rounds=4)
    for rounds in (2, 4):  # the second resumes the first
        folder = report.open_run(tmp_path / "run", {}, resume=True)
        list(experiment.record(folder, *arguments, rounds=rounds, evaluate=lambda params: {"score": 0.5}))
    rows = report.rows(tmp_path / "run")
    np.testing.assert_allclose([row["simulated_seconds"] for row in rows], np.cumsum(log["seconds"]), rtol=1e-5)
    every = [np.sum(x) for x in log["joules"][1:]]
    assert rows[-1]["joules"] == pytest.approx(sum(every), rel=1e-5)
    assert rows[-1]["joules_computing"] == pytest.approx(every[0], rel=1e-5)
    costs = report.costs_to(rows, "score", 0.5)
    assert costs["joules_to_target"] == rows[0]["joules"] and costs["rounds_to_target"] == 1
