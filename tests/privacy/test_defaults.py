"""The default clipping norm of a budget, the noise that a model then gets, and the bits of distributed DP."""

import jax
import jax.numpy as jnp
import methods
import numpy as np
import optax
import pytest
from helpers.cases import cases

from jfed import algorithms, clients, compress, core, data, local, privacy, run, tree
from jfed._training import _declaration
from jfed._training._summands import packed, unpacked
from jfed.privacy import _norms

dp = pytest.importorskip("dp_accounting")

NUMBERS = 25_000
PUSHING = local.sgd(lambda w, x, key: x * w[0], optax.sgd(1.0), batch_size=1)  # an update has the norm of its example


def trained(budget, norm, *, rounds=12, cohort=4, numbers=NUMBERS, uplink=None, **given):
    """The mechanism, the steps [T, d - 1] of the parameters without a gradient, and the metric "clipping_norm"."""
    population = data.population(np.full(3 * cohort, norm, np.float32), np.ones(3 * cohort, int))
    made = privacy.mechanism(budget, PUSHING, np.ones(3 * cohort), rounds=rounds, cohort=cohort, **given)
    options = {"summed_as": made.summed_as, "uplink": uplink or made.uplink, "server": given.get("server")}
    method = algorithms.federated(made.work, client_map=clients.lanes(1), **options)
    state, path, norms = method.init(jnp.zeros(numbers)), [np.zeros(numbers)], []
    for moment in run.iterate(method, made.sampler, population, state, jax.random.key(0), rounds=rounds, every=1):
        path.append(np.asarray(moment.state.params, float))
        norms.extend(moment.metrics.get("clipping_norm", []))
    return made, np.diff(path, axis=0)[:, 1:], np.array(norms, float)


@pytest.mark.parametrize(
    "budget, given",
    cases(
        (privacy.central_dp(2, bands=1), {"server": optax.sgd(3.0, 0.5)}),
        further=[
            (privacy.central_dp(2), {"has_state": False}),
            (privacy.central_dp(2), {}),
            (privacy.distributed_dp(2), {}),
            (privacy.local_dp(2), {}),
        ],
    ),
)
def test_however_long_the_updates_are_a_run_leaves_the_noise_that_its_model_bears(budget, given):
    _, steps, _ = trained(budget, 100.0, rounds=48, **given)
    np.testing.assert_allclose(steps.sum(0).std(), 0.1, rtol=0.06)


def test_with_little_noise_the_norm_stays_a_little_above_the_updates():
    _, _, norms = trained(privacy.central_dp(8, bands=1), 0.003, cohort=300, numbers=2)
    assert np.all((norms[1:] > 0.004) & (norms[1:] < 0.0055))


@pytest.mark.parametrize("server", [optax.sgd(0.1), optax.sgd(2.0, 0.9), optax.sgd(1.0, 0.5, nesterov=True)])
def test_the_gain_of_a_server_is_its_step_for_a_constant_mean(server):
    state = server.init(1.0)
    for _ in range(100):
        step, state = server.update(1.0, state)
    np.testing.assert_allclose(_norms.gain(server, 100), -step, rtol=1e-3)


@pytest.mark.parametrize("name", ["fedprox", "scaffold", "fednova"])
def test_a_method_declares_the_optimizer_that_moves_its_model(name):
    work, make = methods.METHODS[name]
    method = make(work, server=optax.sgd(3.0, 0.9))
    np.testing.assert_allclose(_norms.gain(_declaration.of(method).parts.server, 100), 30, rtol=1e-3)


@pytest.mark.parametrize("rate", [0.01, 0.1])
def test_the_gain_of_fedadam_is_the_geometric_series_of_its_first_steps_and_two_thirds_of_its_path(rate):
    t, mean = np.arange(1, 101), 0.01
    first_moment, second_moment = 0.1 * mean * 0.9 ** (t - 1), 0.01 * mean**2 * 0.99 ** (t - 1)
    corrected = rate * np.sqrt(1 - 0.99**t) / (1 - 0.9**t)
    steps = corrected * first_moment / (np.sqrt(second_moment) + 1e-3) / mean
    server = _declaration.of(algorithms.fedadam(methods.METHODS["fedavg"][0], learning_rate=rate)).parts.server
    gain = _norms.gain(server, 100)
    assert gain == pytest.approx(steps[0] + steps[1] / (1 - steps[2] / steps[1]), rel=1e-3)
    assert 0.6 < gain / steps.sum() < 0.7  # the bias correction makes later steps longer than the series


_SECURE = {"secure": privacy.secure_aggregation(fewest=4, masks=False), "uplink": compress.quantize(4)}
MECHANISMS = {
    "sampled": (privacy.central_dp(2), {"has_state": False}),
    "in turns": (privacy.central_dp(2, bands=1), {}),
    "DP-FTRL": (privacy.central_dp(2), {}),
    "secure": (privacy.central_dp(2, bands=1), _SECURE),
    "distributed": (privacy.distributed_dp(2), {"secure": _SECURE["secure"]}),
    "local": (privacy.local_dp(2, clip=0.3), {}),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MECHANISMS)
def test_the_noise_in_the_steps_of_a_model_gives_the_claimed_epsilon(name):
    """With a given norm, since the default one spends the first round and a twentieth of the others on votes."""
    budget, given = MECHANISMS[name]
    made, steps, _ = trained(budget._replace(clip=0.3), 0.0, numbers=400_000, **given)
    noise = 4 * steps / 0.3 / (2 * np.sqrt(4) if name == "local" else 1)
    if name == "sampled":
        event = dp.SelfComposedDpEvent(dp.PoissonSampledDpEvent(1 / 3, dp.GaussianDpEvent(noise.std())), 12)
    else:
        precision = np.linalg.inv(np.cov(noise))
        event = dp.GaussianDpEvent(max(np.abs(precision[i::3, i::3]).sum() for i in range(3)) ** -0.5)
    epsilon = dp.pld.PLDAccountant().compose(event).get_epsilon(made.guarantee.delta)
    print(f"{name}: epsilon {epsilon:.3f}")
    assert 1.85 < epsilon < 2 * 1.02


@pytest.mark.slow
def test_the_noise_of_each_round_is_that_of_the_norm_which_it_shows():
    made, steps, norms = trained(privacy.central_dp(8, bands=1), 0.01, cohort=20)
    assert not steps[0].any() and norms[1:].std() > 0.05 * norms[1:].mean()
    np.testing.assert_allclose(20 * steps[1:].std(1) / norms[1:], made.noise / np.sqrt(0.95), rtol=0.02)


@pytest.mark.parametrize("count, is_rotated", cases((9, False), further=[(3000, True)]))
def test_distributed_dp_sends_20_bits_at_most_and_clients_that_agree_on_one_number_do_not_overflow(count, is_rotated):
    summation = privacy.discrete_gaussian(clip=1.0, noise=2.0, fewest=count, clients=count, packed=True)
    update, ids = {"a": jnp.zeros((100, 80)).at[3, 5].set(-1), "b": jnp.zeros(300)}, jnp.arange(count)
    shared = core.Shared((), (), jax.random.key(0), jnp.int32(5))
    cohort = core.Cohort(ids, ids, ids, ids, jnp.ones(count))
    rows = summation.prepare((), shared, cohort)

    def received(client):
        codes = summation.encode(update, shared, client, rows)
        assert 8 * tree.nbytes(packed(codes)) <= 20 * 8300 and codes["like"].value[-1] == is_rotated
        return unpacked(packed(codes), codes)

    codes = jax.tree.map(lambda x: x.sum(0), jax.lax.map(received, cohort))
    error = np.asarray(jax.jit(summation.decode)(codes, (), shared, cohort, rows)[0]["a"] - count * update["a"])
    assert 0.98 < error.std() / 2 < 1.06 and abs(error[3, 5]) < 7
