"""Methods that divide by the length of a client's path, SCAFFOLD and FedNova, and others at their edges."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from problem import PARAMS, cohort_of

from jfed import local
from jfed.algorithms import afl, fedavg, fednova, mime, qfedavg, scaffold
from jfed.algorithms._work import measured
from jfed.algorithms.afl import project
from jfed.core import Shared

pytestmark = pytest.mark.slow  # further cases; test_papers has each method against its algorithm
KEY, IDS = jax.random.key(3), [3, 0, 5]
WORK = local.sgd(problem.loss, optax.sgd(0.2), batch_size=4, epochs=2)


@pytest.mark.parametrize(
    ("optimizer", "length"),
    [
        (optax.sgd(0.1), lambda tau: 0.1 * tau),
        # Wang et al. 2020, section 3: [1 - rho^tau, ..., 1 - rho] / (1 - rho), and [(1 - eta mu)^(tau-1), ..., 1].
        (optax.sgd(0.1, momentum=0.9), lambda tau: 0.1 * sum((1 - 0.9**j) / (1 - 0.9) for j in range(1, tau + 1))),
        (optax.chain(local.proximal(2.0), optax.sgd(0.1)), lambda tau: 0.1 * sum(0.8**j for j in range(tau))),
    ],
    ids=["sgd", "momentum", "proximal"],
)
@pytest.mark.parametrize("tau", [1, 5])
def test_the_length_measured_is_the_papers_norm_of_a_i(optimizer, length, tau):
    work, _ = measured("test", local.sgd(problem.loss, optimizer, batch_size=3, epochs=2))
    cohort = cohort_of([3], work)
    client = jax.tree.map(lambda x: x[0], cohort._replace(examples=()))
    shared = Shared(PARAMS, cohort.examples, KEY, jnp.int32(0))
    carry = work.start(shared, client)
    for t in range(tau):
        carry = work.step(shared, client, carry, jnp.int32(t))
    (_, found), _ = work.finish(shared, client, carry)
    np.testing.assert_allclose(found, length(tau), rtol=1e-5)


def test_adam_is_measured_by_its_steps_whatever_the_size_of_gradients():
    work, _ = measured("test", local.sgd(problem.loss, optax.adam(0.1), batch_size=3, epochs=2))
    cohort = cohort_of([3], work)
    client = jax.tree.map(lambda x: x[0], cohort._replace(examples=()))
    shared = Shared(PARAMS, cohort.examples, KEY, jnp.int32(0))
    carry = work.step(shared, client, work.start(shared, client), jnp.int32(0))
    np.testing.assert_allclose(work.finish(shared, client, carry)[0][1], 0.1, rtol=1e-4)


def test_a_client_that_took_no_step_has_no_say_in_the_direction():
    work = local.sgd(problem.loss, optax.sgd(0.1), batch_size=4, epochs=2)
    cohort = cohort_of([3, 0, 5], work)
    idle = cohort._replace(steps=cohort.steps.at[1].set(0))
    algorithm, advance = fednova(work), jax.jit(fednova(work).round)
    found, _ = advance(algorithm.init(PARAMS), idle, KEY)
    without, _ = advance(algorithm.init(PARAMS), idle._replace(weight=idle.weight.at[1].set(0.0)), KEY)
    problem.close(found.params, without.params)


def test_c_stays_the_mean_of_all_variates_whoever_takes_part_and_whatever_it_weighs():
    algorithm = scaffold(WORK, num_clients=12)
    state, advance = algorithm.init(PARAMS), jax.jit(algorithm.round)
    for t, ids in enumerate(([3, 0], [3, 7], [1, 3], [0, 11])):
        state, metrics = advance(state, cohort_of(ids, WORK), jax.random.fold_in(KEY, t))
    problem.close(state.server["c"], jax.tree.map(lambda m: m.mean(0), state.memory))
    numbers = 4 * 3 + 3
    assert int(metrics["traffic"].up[0]) == int(metrics["traffic"].down[0]) == 2 * 4 * numbers


def test_links_that_look_at_the_whole_gradient_do_not_see_the_measuring():
    clipped = optax.chain(optax.clip_by_global_norm(0.05), optax.sgd(0.2))
    work = local.sgd(problem.loss, clipped, batch_size=4, epochs=2)
    cohort = cohort_of([3, 0, 5], work)._replace(weight=jnp.ones(3))
    a, b = scaffold(work, num_clients=12), fedavg(work)
    found, plain = (jax.jit(m.round)(m.init(PARAMS), cohort, KEY)[0].params for m in (a, b))
    problem.close(found, plain)


def test_a_client_that_does_no_step_keeps_its_variate():
    algorithm = scaffold(WORK, num_clients=12)
    cohort = cohort_of([3, 0], WORK)
    state, _ = algorithm.round(algorithm.init(PARAMS), cohort, KEY)
    idle = cohort._replace(steps=cohort.steps.at[0].set(0))
    after, _ = algorithm.round(state, idle, jax.random.fold_in(KEY, 1))
    problem.close(jax.tree.map(lambda m: m[3], after.memory), jax.tree.map(lambda m: m[3], state.memory), tolerance=0)


def test_a_client_whose_gradient_is_not_finite_spoils_nothing():
    work = local.sgd(problem.loss, optax.sgd(0.2), batch_size=4)
    cohort = cohort_of(IDS, work)
    sick = cohort.examples | {"x": cohort.examples["x"].at[int(problem.POPULATION.start[5])].set(jnp.nan)}
    algorithm = mime(work)
    state, metrics = algorithm.round(algorithm.init(PARAMS), cohort._replace(examples=sick), KEY)
    without, _ = algorithm.round(algorithm.init(PARAMS), cohort_of([3, 0], work), KEY)
    problem.close(state.params, without.params)
    assert int(metrics["dropped"]) == 1


def test_a_client_whose_share_fell_to_nothing_comes_back():
    work = local.gradient(problem.loss, chunk_size=4)
    algorithm = afl(work, learning_rate=1.0, num_clients=12)
    state = algorithm.init(PARAMS)._replace(memory=jnp.zeros(12).at[0].set(1.0))
    state, _ = algorithm.round(state, cohort_of(list(range(12)), work), KEY)
    losses = [float(np.mean(problem.loss(PARAMS, problem.examples_of(i), None))) for i in range(12)]
    assert np.argmax(losses) != 0 and state.memory[np.argmax(losses)] > 0


def test_projection_is_the_nearest_point_of_the_simplex():
    rng = np.random.default_rng(0)
    for _ in range(20):
        v = rng.normal(size=5)
        p = np.asarray(project(jnp.asarray(v, jnp.float32)), np.float64)
        assert abs(p.sum() - 1) < 1e-6 and p.min() >= 0
        others = rng.dirichlet(np.ones(5) * rng.uniform(0.2, 2), size=500)
        assert np.all(((others - v) ** 2).sum(1) >= ((p - v) ** 2).sum() - 1e-6)


def one_round(algorithm, cohort):
    return jax.jit(algorithm.round)(algorithm.init(PARAMS), cohort, KEY)[0].params


def test_losses_of_nothing_move_nothing():
    work = local.sgd(lambda params, batch, key: 0.0 * problem.loss(params, batch, key), optax.sgd(0.2), batch_size=4)
    problem.close(one_round(qfedavg(work, q=5.0, learning_rate=0.2), cohort_of([3, 0], work)), PARAMS)
