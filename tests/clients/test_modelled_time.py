"""The default client map of an accelerator follows from the clients' sizes, the model and the device."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jfed import algorithms, availability, data, local, run, sampling
from jfed._base import _sizes
from jfed._host import _machine
from jfed._programs import _launches
from jfed.clients import _modelled_time
from jfed.clients._choice import schedules
from jfed.clients.width import in_use

KEY, STEPS = jax.random.key(0), np.array([30, 19, 14, 11, 8, 7, 5, 3, 2, 1])
pytestmark = pytest.mark.usefixtures("pretended_gpu")


def loss(w, x, key):
    return jnp.tanh(jnp.broadcast_to(x, (len(x), 16, len(w))) @ w @ w).mean((1, 2))


def population_of(steps):
    return data.population(np.ones((32 * np.sum(steps), 1, 1), np.float32), list(32 * np.asarray(steps)))


def chosen(size, population, runner=run.scan_rounds, wrapper=lambda sampler: sampler):
    """The schedule of a run, for a model with a matrix of this size."""
    work, found = local.sgd(loss, optax.adam(0.1), batch_size=32), []

    def noting(*given):
        found.append(schedules(*given)[0])
        raise StopAsyncIteration  # before anything compiles

    method = algorithms.fedavg(work, client_map=noting)
    with pytest.raises(StopAsyncIteration):
        list(
            runner(
                method,
                wrapper(sampling.full(steps=work.steps)),
                population,
                method.init(jnp.zeros((size, size))),
                KEY,
                rounds=1,
            )
        )
    return found[0]


@pytest.mark.parametrize("runner", [run.scan_rounds, run.iterate, run.stream])
def test_unequal_clients_of_a_large_model_compute_few_steps_in_vain(runner):
    population = population_of(STEPS)
    schedule = chosen(
        512,
        data.on_host(np.asarray(population.examples), population.size) if runner is run.stream else population,
        runner,
    )
    assert schedule.in_lanes and in_use(STEPS, schedule.width) > 1 / 1.3


def test_a_sampler_with_a_note_of_its_own_keeps_what_is_known_of_the_sizes():
    late = functools.partial(availability.drop, fraction=0.1)
    assert chosen(512, population_of(STEPS), wrapper=late).in_lanes


def test_equal_clients_take_more_lanes_than_unequal_ones():
    assert chosen(512, population_of([10] * 10)).width > chosen(512, population_of(STEPS)).width


def test_a_model_that_launches_bound_takes_one_wave():
    assert str(chosen(8, population_of(STEPS))) == "waves(10)"


def test_a_faster_device_takes_more_clients_at_once(monkeypatch):
    on_t4 = chosen(128, population_of(STEPS))
    monkeypatch.setattr(_machine, "device_memory", lambda: 60e9)
    assert chosen(128, population_of(STEPS)).width > on_t4.width


def test_the_partitions_of_several_seeds_share_a_spread_and_other_partitions_do_not():
    def spread_of(seed, alpha):
        shares = np.random.default_rng(seed).dirichlet([alpha] * 301, 10).mean(0)
        sizes = np.maximum(np.round(30_000 * shares), 1).astype(int)
        return _sizes.of_run(data.population(np.zeros(sizes.sum(), np.int8), sizes))

    assert spread_of(0, 0.1) == spread_of(1, 0.1) != spread_of(0, 1.0) == spread_of(1, 1.0)


def test_many_clients_of_which_every_other_is_empty_have_a_spread(pretended_gpu):
    population = data.population(np.zeros(20_000), np.tile([0, 2], 10_000), allow_empty=True)
    assert np.isfinite(_sizes.of_run(population).relative).all()


def test_typical_cohorts_have_the_steps_of_the_population():
    sizes = np.random.default_rng(0).geometric(0.02, 2000)
    cohort = sampling.uniform(100, steps=lambda size: -(-size // 10))(
        data.population(np.zeros(sizes.sum()), sizes), KEY, 0
    )
    typical = _modelled_time.typical_cohorts(cohort, 100)
    drawn = np.random.default_rng(1).choice(-(-sizes // 10), (500, 100))
    np.testing.assert_allclose([typical.mean(), typical[:, 0].mean()], [drawn.mean(), drawn.max(1).mean()], rtol=0.12)


def test_kernels_count_the_steps_of_a_scan_and_shared_weights_once():
    def layers(w, x):
        return jax.lax.scan(lambda h, _: (jnp.tanh(h @ w) * 2, None), x, length=7)[0]

    program = jax.make_jaxpr(layers)(jnp.ones((5, 5)), jnp.ones((3, 5)))
    assert _launches.kernels(program, [False, True]) == [(7, 100, 120, 150, None), (7, 0, 120, 0, None)]
