"""Aggregators where they are used: in a federated method's round."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers import plain_defences as plain
from problem import PARAMS, POPULATION, cohort_of

from jfed import aggregate, local, mesh, run, sampling, tree
from jfed.aggregate import attacked, bucketing, centred_clipping, geometric_median, krum, mean, median, sign_flip
from jfed.algorithms import fedavg, federated
from jfed.clients import sharded, vectorised

pytestmark = pytest.mark.slow  # one version of JAX is enough for a paper's mathematics

WORK = local.sgd(problem.loss, optax.sgd(0.2), batch_size=4, epochs=2)
IDS = [3, 0, 12, 5, 1, 12, 7, 11, 2]  # 12 is an empty slot
KEY = jax.random.key(7)


def one_round(algorithm, ids=IDS):
    return jax.jit(algorithm.round)(algorithm.init(PARAMS), cohort_of(ids, WORK), KEY)


def alone(ids):
    """Each client's message, [C, ...]: what it moves the model by when alone."""
    algorithm = fedavg(WORK, client_map=vectorised())
    one = jax.jit(lambda cohort: algorithm.round(algorithm.init(PARAMS), cohort, KEY)[0].params)
    moves = [jax.tree.map(jnp.subtract, PARAMS, one(cohort_of([i], WORK))) for i in ids]
    return jax.tree.map(lambda *x: jnp.stack(x), *moves)


def test_a_round_with_the_mean_is_fedavg():
    with_stack, without = one_round(federated(WORK, aggregator=mean())), one_round(fedavg(WORK))
    problem.close(with_stack[0].params, without[0].params)
    problem.close(with_stack[1], without[1])


def test_a_round_with_the_median_moves_by_the_median_of_what_clients_would():
    state, _ = one_round(federated(WORK, aggregator=median()))
    here = [i for i in IDS if i != 12]
    middle = jax.tree.map(lambda x: jnp.asarray(np.median(x, axis=0)), alone(here))
    problem.close(state.params, jax.tree.map(jnp.subtract, PARAMS, middle))


def test_an_attacked_round_is_the_round_with_the_attackers_signs_flipped():
    state, _ = one_round(federated(WORK, aggregator=attacked(mean(), sign_flip(), lambda ids: ids < 2)))
    here = [i for i in IDS if i != 12]
    weights = np.asarray(POPULATION.size)[here].astype(np.float32)
    signed = jnp.asarray(np.where(np.asarray(here) < 2, -weights, weights) / weights.sum())
    flipped = jax.tree.map(lambda x: jnp.tensordot(signed, x, 1), alone(here))
    problem.close(state.params, jax.tree.map(jnp.subtract, PARAMS, flipped))


@pytest.mark.parametrize("aggregator", [median(), krum(2), geometric_median()], ids=["median", "krum", "geometric"])
def test_messages_from_several_devices_are_aggregated_alike(aggregator):
    spread = federated(WORK, aggregator=aggregator, client_map=sharded(mesh.make((2,)), vectorised()))
    state, _ = jax.jit(spread.round)(spread.init(PARAMS), cohort_of(IDS, WORK), KEY)
    problem.close(state.params, one_round(federated(WORK, aggregator=aggregator))[0].params)


@pytest.mark.slow
def test_seeds_run_side_by_side_as_they_run_alone():
    aggregator = attacked(bucketing(centred_clipping(0.5), size=2), sign_flip(3.0), lambda ids: ids < 2)
    algorithm = federated(WORK, aggregator=aggregator, client_map=vectorised())
    sampler = sampling.uniform(8, steps=WORK.steps)

    def whole_run(key):
        return run.scan_rounds(algorithm, sampler, POPULATION, algorithm.init(PARAMS), key, rounds=3)

    keys = jax.random.split(KEY, 2)
    together = jax.vmap(whole_run)(keys)
    for i in range(2):
        one = whole_run(keys[i])
        problem.close(tree.take(together, i), one)
        assert tree.all_finite(one[0].params)


HERE = sorted(i for i in IDS if i != 12)
ODD = 5  # the client whose update is spoilt
DEFENCES = {
    "bulyan": (aggregate.bulyan(1), lambda x, weights: plain.bulyan(x, 1)),
    "dnc": (aggregate.dnc(1, coordinates=1.0), lambda x, weights: plain.dnc(x, 1, [np.arange(15)])),
    "flame": (aggregate.flame(noise=0.0), lambda x, weights: plain.flame(x, plain.MODEL)),
    "fltrust": (plain.trusting(), lambda x, weights: plain.fltrust(x)),
    "foolsgold": (aggregate.foolsgold(12), lambda x, weights: plain.foolsgold(x)),
    "norm_clipping": (aggregate.norm_clipping(), lambda x, weights: plain.norm_clipping(x)),
    "rlr": (aggregate.rlr(3), lambda x, weights: plain.rlr(x, weights, 3)),
    "nnm": (aggregate.nnm(median(), 1), lambda x, weights: (np.median(plain.nearest_means(x, 1), axis=0), None)),
}


@functools.cache
def updates():
    return plain.as_rows(alone(HERE))


@functools.cache
def spoilt_round(name):
    """A round in which the update of client ODD is multiplied by a factor."""

    def one(factor, cohort):
        def finish(shared, client, carry):
            update, added = WORK.finish(shared, client, carry)
            return optax.tree.scale(jnp.where(client.ids == ODD, factor, 1.0), update), added

        algorithm = federated(WORK._replace(finish=finish), aggregator=DEFENCES[name][0], client_map=vectorised())
        return algorithm.round(algorithm.init(PARAMS), cohort, KEY)

    return jax.jit(one)


@pytest.mark.parametrize("name", DEFENCES)
@pytest.mark.parametrize("client", ["sound", "absent", "nan", "inf"])
def test_a_defence_sees_the_clients_that_report_finite_updates(name, client):
    cohort = cohort_of(IDS, WORK)
    if client == "absent":
        cohort = cohort._replace(weight=jnp.where(cohort.ids == ODD, 0.0, cohort.weight))
    state, metrics = spoilt_round(name)({"nan": np.nan, "inf": np.inf}.get(client, 1.0), cohort)
    counts = (np.array(HERE) != ODD) | (client == "sound")
    expected, _ = DEFENCES[name][1](updates()[counts], problem.SIZES[HERE][counts])
    np.testing.assert_allclose(plain.MODEL - plain.as_rows(state.params), expected, atol=1e-5)
    assert metrics["dropped"] == (client in ("nan", "inf"))
    assert tree.all_finite(state.aggregator)


@pytest.mark.parametrize("name", [name for name in DEFENCES if name != "rlr"])  # which bounds no update
@pytest.mark.parametrize("factor", [1e30, -1e30])
def test_an_update_whose_norm_overflows_moves_the_model_no_farther_than_an_honest_one(name, factor):
    state, metrics = spoilt_round(name)(factor, cohort_of(IDS, WORK))
    step = np.linalg.norm(plain.MODEL - plain.as_rows(state.params))
    assert 0.01 < step < np.linalg.norm(updates(), axis=1).max()
    assert metrics["dropped"] == 0
    assert tree.all_finite(state.aggregator)


def test_attackers_may_depend_on_the_round_and_are_counted_in_it():
    def is_malicious(ids, round):
        return (ids == ODD) & (round == 1)

    defended = attacked(aggregate.multi_krum(1, keep=6), sign_flip(1e3), is_malicious)
    algorithm = federated(WORK, aggregator=aggregate.counting(defended, is_malicious), client_map=vectorised())
    round_fn, state, found = jax.jit(algorithm.round), algorithm.init(PARAMS), []
    for _ in range(3):
        state, _ = round_fn(state, cohort_of(IDS, WORK), KEY)
        found.append([float(share) for share in aggregate.shares_left_out(state).values()])
    np.testing.assert_allclose(found, [[1 / 7, np.nan], [1 / 13, 1], [2 / 20, 1]], rtol=1e-6)
