"""Clocks, privacy checks and refusals follow what a method declares, also through its wrappers."""

import functools

import jax
import jax.numpy as jnp
import methods
import numpy as np
import optax
import problem
import pytest
from helpers.cases import cases
from methods import KEY, METHODS
from problem import PARAMS, POPULATION, cohort_of

from jfed import (
    aggregate,
    algorithms,
    availability,
    core,
    data,
    gossip,
    incentives,
    local,
    mesh,
    messages,
    parallel,
    privacy,
    run,
    sampling,
    systems,
    tree,
)
from jfed._training import _declaration, _needs
from jfed.algorithms._work import equally_weighted
from jfed.clients import vectorised

SGD, ALL = methods.SGD, {"num_clients": 12}
ONE = cohort_of([3], SGD)  # 12 examples, in 2 epochs of 3 batches
NOISE = privacy.gaussian(clip=0.5, noise=0.5, clients=8)


def metrics_of(method, cohort=ONE, names=("seconds",)):
    """Only what these metrics depend on is compiled."""
    return jax.jit(lambda: [method.round(method.init(PARAMS), cohort, KEY)[1][name] for name in names])()


def seconds_of(method):
    return float(metrics_of(availability.timed(method, availability.per_step(1.0)))[0])


def one_by_one(work, shared, clients):
    """A client map that takes no step in vain."""

    def alone(client):
        first = work.start(shared, client)
        carry = jax.lax.fori_loop(0, client.steps, lambda t, c: work.step(shared, client, c, t), first)
        return work.finish(shared, client, carry)

    kept, added = jax.lax.map(alone, clients)
    return kept, tree.total(added)


COUNTED = ["ditto", "mime", "fedsam"], ["fedavg", "apfl", "mimelite", "fedspeed", "perfedavg_fo", "perfedavg_hf"]


@pytest.mark.parametrize("name", cases(*COUNTED[0], further=COUNTED[1]))
def test_a_clock_counts_the_gradients_that_a_client_takes(name):
    calls = []

    def counting(gradient):
        return lambda *given: jax.debug.callback(lambda: calls.append(1)) or gradient(*given)

    work = SGD.remake(lambda gradient, optimizer: (counting(gradient), optimizer))
    seconds = seconds_of(METHODS[name][1](work, client_map=one_by_one))
    jax.effects_barrier()
    assert seconds == len(calls) >= 6


@pytest.mark.parametrize(
    ("name", "steps"),
    cases(
        ("fedmd", 6 + 2),  # 8 public examples
        further=[
            ("pfedme", 6 * 3),
            ("perfedavg", 6 * 4),
            ("fedmatch", 6 * 2),
            ("fedewc", 9),
            ("fedpac", 9),
            ("fedala", 9),
        ],
    ),
)
def test_a_clock_counts_gradients_that_a_method_takes_without_its_work(name, steps):
    work, make = METHODS[name]
    assert seconds_of(make(work if work is methods.ON_NET else SGD, client_map=vectorised())) == steps


def test_the_gradients_of_a_work_multiply_those_of_a_method_and_reach_asynchronous_ones():
    sharp = local.sam(SGD, 0.1)
    assert seconds_of(algorithms.ditto(sharp, strength=0.1, **ALL)) == 6 * 2 * 2
    buffered = algorithms.fedbuff(sharp, concurrency=1, buffer=1, duration=availability.per_step(1.0))
    assert metrics_of(buffered) == [6 * 2]


def test_devices_compute_all_gradients_and_complete_fewer_steps_by_a_deadline():
    fleet = systems.devices(up=np.inf, down=np.inf, seconds=1.0)
    mime = algorithms.mime(SGD, client_map=vectorised())
    assert metrics_of(systems.clocked(mime, fleet, batch_size=4)) == [12 + 2 * 24]
    hurried = systems.clocked(mime, fleet, batch_size=4, deadline=12 + 2 * 9, unfinished="sent")
    assert metrics_of(hurried, names=["steps"]) == [2]


def test_a_users_own_algorithm_has_one_gradient_a_step_unless_its_metrics_count_them():
    def own(method):
        return core.Algorithm(method.init, lambda *given: method.round(*given), method.params)

    assert seconds_of(own(algorithms.fedavg(SGD, client_map=vectorised()))) == 6
    adiana = methods.make("adiana", vectorised())
    assert seconds_of(own(adiana)) == seconds_of(adiana) == 6 * 2


WRAPPERS = {
    "timed": lambda method: availability.timed(method, availability.per_step(1.0)),
    "clocked": lambda method: systems.clocked(method, systems.devices(up=1.0), batch_size=4),
    "paying": lambda method: incentives.paying(method, incentives.vcg(2), bids=np.ones(12)),
    "equally_weighted": equally_weighted,
    "compressed_downlink": lambda method: algorithms.compressed_downlink(method, "top_k:2", **ALL),
    "split_model": lambda method: parallel.split_model(method, mesh=mesh.make((1,)), specs=jax.P()),
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_a_wrapper_carries_the_declaration(wrapper):
    inner = algorithms.mime(SGD)
    before = _declaration.of(inner)
    outer = _declaration.of(WRAPPERS[wrapper](inner))
    assert (outer.name, outer.gradients, outer.messages[:3]) == ("mime", 2, before.messages)
    assert _declaration.of(inner) is before


def test_every_method_has_a_declaration():
    assert not [name for name in METHODS if _declaration.of(methods.make(name, None)).parts.work is None]


@pytest.mark.parametrize("name", cases("local_only", further=["centralised"]))
def test_a_method_without_a_server_has_no_downlink(name):
    alone = algorithms.local_only(SGD, **ALL) if name == "local_only" else algorithms.centralised(SGD)
    method, cohort = algorithms.compressed_downlink(alone, "top_k:2", **ALL), cohort_of([0], SGD)
    with pytest.warns(messages.Notice, match=f"{name}.*no server"):
        state = method.init(PARAMS)
    expected = alone.init(PARAMS)
    for _ in range(2):
        (state, metrics), (expected, _) = method.round(state, cohort, KEY), alone.round(expected, cohort, KEY)
        assert not metrics["traffic"].down.any()
    jax.tree.map(np.testing.assert_array_equal, method.params(state), alone.params(expected))


def needing_all(name):
    if name == "d2":
        return gossip.d2(SGD, gossip.topology.lazy(gossip.topology.ring(12)), optimizer=optax.sgd(0.1))
    return methods.make(name, vectorised())


FULL = sampling.full(steps=jnp.ones_like)
DROPOUT = availability.dropout(FULL, 0.3)


@pytest.mark.parametrize("name", ["marina", "scaffnew", "d2"])
def test_a_sampler_that_misses_clients_is_found_before_a_run_of_a_method_that_needs_all(name):
    check = functools.partial(_needs.check_sampler, population=POPULATION, rounds=3)
    check(needing_all(name), FULL, cohort=12)
    check(methods.make("diana", None), DROPOUT, cohort=3)
    with pytest.warns(messages.DoubtfulTraining, match=f"{name} needs all clients"):
        check(needing_all(name), DROPOUT)
    with pytest.raises(ValueError, match="needs all clients"):
        check(needing_all(name), FULL, cohort=3)


RUNS = {
    "scan_rounds": lambda method, sampler, *rest: run.scan_rounds(method, sampler, POPULATION, *rest, rounds=2),
    "iterate": lambda method, sampler, *rest: list(run.iterate(method, sampler, POPULATION, *rest, rounds=2)),
    "stream": lambda method, sampler, *rest: list(
        run.stream(method, sampler, data.on_host(jax.device_get(POPULATION.examples), problem.SIZES), *rest, rounds=2)
    ),
}


@pytest.mark.parametrize("how", cases("iterate", further=["scan_rounds", "stream"]))
def test_a_run_warns_if_a_client_misses_a_round_of_a_method_that_needs_all(how):
    marina = needing_all("marina")
    RUNS[how](marina, FULL, marina.init(PARAMS), KEY)
    with pytest.warns(messages.DoubtfulTraining, match="marina needs all clients"):
        RUNS[how](marina, DROPOUT, marina.init(PARAMS), KEY)


TRACKING = {"scaffold", "scaffold on LoRA", "feddyn", "feddc", "fedspeed", "fedvarp"}
TRACKING |= {"diana", "adiana", "dasha", "ef21", "ef21_p", "scaffnew"}


@pytest.mark.parametrize("name", sorted(TRACKING))
def test_a_server_that_tracks_the_clients_states_warns_of_any_rule_but_the_mean(name):
    work, make = METHODS[name]
    make(work, aggregator=aggregate.mean())
    with pytest.warns(messages.DoubtfulTraining, match="plain mean") as caught:
        make(work, aggregator=aggregate.median())
    assert len(caught) == 1


def test_no_other_server_tracks_the_clients_states():
    assert {name for name in METHODS if _declaration.of(methods.make(name, None)).tracks_clients} == TRACKING


@pytest.mark.parametrize("name", ["ccvr", "fedgcn", "splitfed_v1", "afl"])
def test_a_message_outside_a_secure_sum_is_refused(name):
    work, make = METHODS[name]
    with pytest.raises(ValueError, match=f"{name}.*outside the secure sum"):
        jax.eval_shape(make(work, summed_as=privacy.secure_sum()).init, PARAMS)


def test_a_message_that_the_model_does_not_need_is_not_reported():
    work, make = METHODS["heterofl"]
    assert jax.eval_shape(make(work, summed_as=privacy.secure_sum()).init, PARAMS)


@pytest.mark.parametrize("name", cases("splitfed_v1", further=["fedgcn"]))
def test_a_message_without_noise_is_refused(name):
    work, make = METHODS[name]
    with pytest.raises(ValueError, match=f"{name}.*which the DP noise does not cover"):
        make(work, summed_as=NOISE, client_map=vectorised())


def test_noise_for_clients_is_refused_if_the_tested_model_is_made_without_it():
    with pytest.raises(ValueError, match="features after training, which the DP noise does not cover"):
        algorithms.ccvr(SGD, summed_as=NOISE)
