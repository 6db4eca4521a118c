"""FedDyn with the options of `federated`; test_papers has it against its algorithm."""

import jax
import jax.numpy as jnp
import optax
import pytest

from jfed import algorithms, clients, core, local


def test_broadcast_reads_h_and_its_result_is_counted_and_reaches_the_client_optimizer():
    def at_sent_rate(gradient, state, params=None, *, extra, **others):
        return -extra * gradient, state

    optimizer = optax.GradientTransformationExtraArgs(lambda params: (), at_sent_rate)
    work = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optimizer)
    options = {"broadcast": lambda h, shared, cohort: h + 0.25, "client_map": clients.lanes(1)}
    method = algorithms.feddyn(work, alpha=0.5, num_clients=1, **options)
    population = core.Population(jnp.array([4.0]), jnp.array([0]), jnp.array([1]))
    cohort = core.make_cohort(population, jnp.arange(1), steps=work.steps)
    state, metrics = method.round(method.init(jnp.zeros(())), cohort, jax.random.key(0))
    assert state.params == pytest.approx(2.0)  # the client reaches 1, and h doubles that step
    assert metrics["traffic"].down[0] == 8
