"""The mechanisms of privacy budgets, against plain loops and against dp-accounting."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.small_comparisons import cells_of, model_for

from jfed import algorithms, clients, core, data, local, privacy, run
from jfed._training._summands import Parted, Protection
from jfed.privacy import _by_size, _norms, _whole, users

dp = pytest.importorskip("dp_accounting")

RATE = 0.1
WORK = local.sgd(lambda w, x, key: jnp.sum((w[None] - x) ** 2, 1) / 2, optax.sgd(RATE), batch_size=10)
ONE = {"client_map": clients.lanes(1)}


def pld(event, count, delta):
    return dp.pld.PLDAccountant().compose(dp.SelfComposedDpEvent(event, count)).get_epsilon(delta)


@pytest.fixture
def without_noise(monkeypatch):
    monkeypatch.setattr(users, "normal", lambda key, like, scale: optax.tree.zeros_like(like))


def test_stateless_clients_are_sampled_and_their_epsilon_is_that_of_dp_accounting():
    made = privacy.mechanism(privacy.central_dp(1.0), WORK, np.ones(400), rounds=30, cohort=20, has_state=False)
    event = dp.TruncatedSubsampledGaussianDpEvent(400, 0.05, made.sampler.capacity, made.noise)
    assert (made.sampler.rate, made.guarantee.delta) == (0.05, 1e-5)
    for rounds in (10, 30):
        np.testing.assert_allclose(made.guarantee.spent(rounds, None), pld(event, rounds, 1e-5), rtol=1e-3)
    assert 0.999 < made.guarantee.spent(30, None) <= 1


@pytest.mark.parametrize(
    "budget, factor",
    [(privacy.central_dp(1.0, bands=1), 1), (privacy.distributed_dp(1.0), 1), (privacy.local_dp(1.0), 2)],
    ids=str,
)
def test_clients_with_state_take_turns_without_amplification(budget, factor):
    made = privacy.mechanism(budget, WORK, np.ones(25), rounds=10, cohort=10)
    population = data.population(np.zeros((25, 1)), np.ones(25, int))
    drawn = np.concatenate([made.sampler(population, jax.random.key(t), t).ids for t in range(10)])
    assert np.bincount(drawn).tolist() == [4] * 25
    for rounds, turns in {2: 1, 3: 2, 10: 4}.items():
        expected = pld(dp.GaussianDpEvent(made.noise / factor), turns, 1e-5)
        np.testing.assert_allclose(made.guarantee.spent(rounds, None), expected, rtol=1e-3)
    assert 0.999 < made.guarantee.spent(10, None) <= 1


def test_dp_ftrl_adds_the_noise_that_its_matrix_needs_for_the_worst_client():
    """The covariance of the noise of all rounds gives the sensitivity, without jfed's coefficients."""
    budget, numbers = privacy.central_dp(2.0, clip=0.5, bands=3), 40_000
    made = privacy.mechanism(budget, WORK, np.ones(6), rounds=6, cohort=2)
    method = algorithms.fedavg(made.work, summed_as=made.summed_as, **ONE)
    nobody = core.make_cohort(
        data.population(np.zeros((6, numbers)), np.ones(6, int)), jnp.array([9, 9]), steps=WORK.steps
    )
    state, noise = method.init(jnp.zeros(numbers)), []
    for t in range(6):
        state, _ = method.round(state._replace(params=jnp.zeros(numbers)), nobody, jax.random.key(t))
        noise.append(2 * np.asarray(state.params, float) / 0.5)
    covariance = np.cov(noise)
    assert covariance[0, 1] < -0.1 * covariance[0, 0]
    for rounds in (3, 6):
        precision = np.linalg.inv(covariance[:rounds, :rounds])
        worst = max(np.abs(precision[first::3, first::3]).sum() for first in range(3))
        np.testing.assert_allclose(
            made.guarantee.spent(rounds, None), pld(dp.GaussianDpEvent(worst**-0.5), 1, 1e-5), rtol=0.02
        )


def test_each_client_spends_its_budget_with_the_noise_that_its_own_poisson_batches_get():
    size, still = np.array([95, 200, 201]), local.sgd(lambda w, x, key: 0 * w[0] * x, optax.sgd(1.0), batch_size=10)
    made = privacy.mechanism(privacy.example_dp(1.0, delta=1e-4), still, size, rounds=2)
    method, population = algorithms.fedavg(made.work, **ONE), data.population(np.ones(size.sum()), size)
    for client, batches in enumerate((10, 20, 21)):
        cohort = core.make_cohort(population, jnp.array([client]), steps=jnp.ones_like)
        noise = 10 * float(np.std(method.round(method.init(jnp.zeros(200_000)), cohort, jax.random.key(0))[0].params))
        event = dp.PoissonSampledDpEvent(1 / batches, dp.GaussianDpEvent(noise))
        np.testing.assert_allclose(pld(event, 2 * batches, 1e-4), 1, rtol=0.01)
    each = made.guarantee.of_clients(2, size)
    assert 0.999 < each.min() <= made.guarantee.spent(2, size) == each.max() <= 1
    assert made.guarantee.of_clients(2, np.array([7, 150, 999])).max() < 1  # as in another seed


@pytest.mark.slow
def test_clients_of_many_sizes_share_classes_whose_bound_holds_in_every_round(monkeypatch):
    monkeypatch.setattr(_by_size, "CLASSES", 3)
    size = np.array([5, 20, 100, 110, 130, 900, 1000, 0])
    guarantee = privacy.mechanism(privacy.example_dp(1.0), WORK, size, rounds=25).guarantee
    assert guarantee.of_clients.fewest_batches == (1, 10, 90)
    for rounds in (1, 8, 24, 25):
        exact = guarantee.of_clients(rounds, size).max()
        assert exact <= guarantee.spent(rounds, size) <= min(1.5 * exact, 1)


@pytest.mark.slow
def test_the_noise_suffices_where_a_larger_client_spends_more():
    size = np.arange(10, 110, 10)
    made = privacy.mechanism(privacy.example_dp(30.0), WORK, size, rounds=1)
    each = made.guarantee.of_clients(1, size)
    assert each[0] < 29.9 < each.max() <= 30


def test_shuffled_batches_claim_no_amplification():
    made = privacy.mechanism(privacy.example_dp(1.0, sampling=False), WORK, np.array([95, 200]), rounds=3)
    np.testing.assert_allclose(pld(dp.GaussianDpEvent(made.noise), 3, made.guarantee.delta), 1, rtol=1e-3)


@pytest.mark.parametrize("size, largest, rate", [(35, 1.0, 1 / 4), (35, 0.1, 0.1), (7, 1.0, 1.0)])
def test_a_poisson_batch_holds_each_example_independently(size, largest, rate):
    """The loss has a parameter for each example, so a step shows its batch."""
    work = local.poisson_batches(local.sgd(lambda w, x, key: w[x], optax.sgd(1.0), batch_size=10), largest_rate=largest)
    method = algorithms.fedavg(privacy.private_examples(work, clip=1.0, noise=0.0, batch_size=10), **ONE)
    population = data.population(np.arange(size + 3), [3, size])
    cohort = core.make_cohort(population, jnp.array([1]), steps=jnp.ones_like)

    def one(key):
        return method.round(method.init(jnp.zeros(size + 3)), cohort, key)[0].params

    is_in = np.round(-10 * np.asarray(jax.lax.map(one, jax.random.split(jax.random.key(0), 4000))))
    assert not is_in[:, :3].any() and {*np.unique(is_in)} <= {0, 1}
    np.testing.assert_allclose(is_in[:, 3:].mean(0), rate, atol=0.03)
    np.testing.assert_allclose(is_in.sum(1).var(), size * rate * (1 - rate), rtol=0.1)


def test_private_scaffold_equals_a_plain_loop(without_noise):
    targets = np.random.default_rng(0).normal(size=(6, 3)) * np.arange(1, 7)[:, None]
    population = data.population(targets.astype(np.float32), np.ones(6, int))
    made = privacy.mechanism(privacy.central_dp(8.0, bands=1), WORK, population.size, rounds=7, cohort=3)
    method = algorithms.scaffold(made.work, num_clients=6, summed_as=made.summed_as, **ONE)
    state = method.init(jnp.zeros(3))

    x, c, own, norms = np.zeros(3), np.zeros(3), np.zeros((6, 3)), np.full(2, 0.5)
    bearable = 0.1 * (25_000 / 3) ** 0.15 / (made.noise * np.sqrt(7) / 3) * np.sqrt(0.95 / 2)
    first, later = made.noise * np.sqrt(2) / 3 * np.array([6, 0.05**-0.5])  # the noise of the votes
    for t in range(7):
        variance = 1 / (1 / 4 + 1 / first**2 + max(t - 1, 0) / later**2) + 0.02 * later
        bounds = norms / max(np.sqrt((1.5 * np.exp(variance**0.5)) ** -2 + (norms[1] / bearable) ** 2), 1)
        rate = min(variance / (variance + later**2), 0.25) if t else 6 * 4 / (4 + first**2)
        cohort = made.sampler(population, jax.random.key(0), t)
        (state, metrics), clipped = method.round(state, cohort, jax.random.key(t)), 0
        change, control, votes, reach = np.zeros(3), np.zeros(3), np.zeros(2), 6 if t == 0 else 1
        for i in np.asarray(cohort.ids):
            gradient = x - targets[i]
            parts = gradient - own[i], RATE * (gradient - own[i] + c)  # the changes of c_i and of the model
            lengths = np.linalg.norm(parts, axis=1)
            factor = min(1, *(bounds / lengths)) if t else 0
            control, change = control + factor * parts[0], change + factor * parts[1]
            own[i] += factor * parts[0]
            clipped += factor < 1
            votes += np.clip(np.log(lengths / norms) / reach, -1, 1)
        np.testing.assert_allclose([metrics["clipping_norm"], metrics["clipped"]], [bounds[1], clipped / 3], rtol=1e-4)
        x, c, norms = x - change / 3, c + control / 6, norms * np.exp(rate * votes / 3)
    np.testing.assert_allclose(state.params, x, atol=1e-5)
    np.testing.assert_allclose(state.memory, own, atol=1e-4)
    np.testing.assert_allclose(state.server["c"], own.mean(0), atol=1e-4)


def test_with_a_norm_it_is_dp_fedavg_and_its_noise_has_that_size():
    population = data.population(np.zeros((50, 20_000), np.float32), np.ones(50, int))
    made = privacy.mechanism(
        privacy.central_dp(1.0, clip=0.3), WORK, population.size, rounds=2, cohort=5, has_state=False
    )
    method = algorithms.fedavg(made.work, summed_as=made.summed_as, **ONE)
    state, _ = run.scan_rounds(
        method, made.sampler, population, method.init(jnp.zeros(20_000)), jax.random.key(0), rounds=1
    )
    np.testing.assert_allclose(np.std(state.params), made.noise * 0.3 / 5, rtol=0.02)


@pytest.mark.parametrize(
    "method",
    cases(
        "heterofl:masked_loss=False,rates='1-0.5'",
        "fedproto",
        further="""
            scaffold feddyn fednova fedrolex:masked_loss=False,rates='1-0.5' fedit ffa_lora fedex_lora flora
            flexlora:ranks=2 hierarchical:edges=2 feddc fedvarp
        """.split(),
    ),
)
def test_without_noise_and_clipping_a_method_trains_as_without_a_budget(method, without_noise, monkeypatch):
    monkeypatch.setattr("jfed.privacy._whole._DEVIATIONS", 0.0)

    def trained(**values):
        (cell,) = cells_of([method], model=model_for(method, 8), test=0.2, cohort=None, **ONE, **values)
        parts, population = cell.made(), cell.clients.of_seed(0)[0]
        first = parts.algorithm.init(cell.model.init(jax.random.key(0)))
        last, _ = run.scan_rounds(parts.algorithm, parts.sampler, population, first, jax.random.key(0), rounds=3)
        return optax.tree.sub(parts.algorithm.params(last), parts.algorithm.params(first))

    plain, found = trained(), trained(privacy="central:8,clip=1000")
    assert optax.tree.norm(optax.tree.sub(found, plain)) < 1e-3 * optax.tree.norm(plain)


def test_parts_that_all_reach_their_norms_fill_the_unit_ball_and_no_more():
    """Else the noise's own clipping would shorten a message once more, and the client's state would not follow."""
    scaled = _whole.whole_messages(clip=_norms.ByNoise(1.0), noise=1.0, clients=10, protection=Protection())
    message = Parted([jnp.full(100, 0.3), jnp.full(4, 50.0)], (0, 1), frozenset())
    shared, client = core.Shared((), (), jax.random.key(0), jnp.int32(1)), core.Cohort(0, 0, 1, 1, jnp.ones(()))
    sent = scaled.encode(message, shared, client, jnp.array([1.0, 100 / 3]))
    np.testing.assert_allclose(optax.tree.norm(sent["arrays"]), 1, rtol=1e-5)


def test_a_class_that_no_client_has_gets_no_prototype_from_noise():
    x = np.random.default_rng(0).normal(size=(600, 4)).astype(np.float32)
    train, test = {"x": x, "y": 9 * (x[:, 0] > 0).astype(np.int32)}, 0.2
    (cell,) = cells_of(
        ["fedproto"],
        train=train,
        test=test,
        model="mlp:8",
        num_clients=60,
        cohort=None,
        rounds=2,
        privacy="central:8",
        **ONE,
    )
    parts = cell.made()
    state = parts.algorithm.init(cell.model.init(jax.random.key(0)))
    state, _ = run.scan_rounds(
        parts.algorithm, parts.sampler, cell.clients.of_seed(0)[0], state, jax.random.key(0), rounds=2
    )
    assert state.server.weight[0] and state.server.weight[9] and state.server.weight.sum() <= 3


@pytest.mark.parametrize(
    "make, message",
    [
        (lambda: privacy.central_dp(0), "epsilon"),
        (lambda: privacy.local_dp(1, delta=1.0), "delta"),
        (lambda: privacy.example_dp(1, clip=None), "clip"),
        (lambda: privacy.secure_aggregation(fewest=1), "fewest"),
        (lambda: local.poisson_batches(local.full_batch(lambda w, x, key: x, optax.sgd(1.0))), "local.sgd"),
        (
            lambda: privacy.chain(privacy.gaussian(clip=1, noise=1, clients=2), privacy.secure_aggregation()),
            "secure_sum",
        ),
    ],
)
def test_wrong_values_are_refused(make, message):
    with pytest.raises(ValueError, match=message):
        make()
