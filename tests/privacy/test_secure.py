"""Secure aggregation that keeps the saving of an uplink, and that decrypts only a sum of enough updates."""

import itertools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.small_comparisons import cells_of, model_for

from jfed import (
    algorithms,
    availability,
    clients,
    compress,
    core,
    data,
    local,
    messages,
    privacy,
    statistics,
    systems,
    tree,
)
from jfed._training._summands import OnGrid, protection_of
from jfed.algorithms import _summing
from jfed.privacy import _grid
from jfed.run.rounds import sampled_round

WORK = local.gradient(lambda w, x, key: x @ w, chunk_size=1)  # a client's update is the mean of its rows
SGD = local.sgd(lambda w, x, key: jnp.sum((w[None] - x) ** 2, 1), optax.sgd(0.1), batch_size=1)
BESIDE = 4 * (16 + 2)  # bytes of one array's histogram, and of the counts of clipped numbers


def clients_with(updates, sizes=None):
    sizes = np.ones(len(updates), int) if sizes is None else np.asarray(sizes)
    population = data.population(np.repeat(np.asarray(updates, np.float32), sizes, 0), sizes)
    return core.make_cohort(population, jnp.arange(len(updates)), steps=WORK.steps)


def rounds_of(cohort, count, **options):
    """The mean update and the metrics of each round, and the last state."""
    method = algorithms.fedavg(WORK, client_map=clients.lanes(1), **options)
    state, steps, logs = method.init(jnp.zeros(cohort.examples.shape[1])), [], []
    for t in range(count):
        state, metrics = method.round(state._replace(params=jnp.zeros_like(state.params)), cohort, jax.random.key(t))
        steps.append(-np.asarray(state.params))
        logs.append(metrics)
    return np.array(steps), logs, state


def secure(fewest=2, masks=False):
    return privacy.secure_aggregation(fewest=fewest, masks=masks)


def normal(*shape):
    return np.random.default_rng(0).normal(size=shape).astype(np.float32)


@pytest.mark.parametrize("count, bits", cases((9, 7), further=[(1000, 14)]))
def test_masked_and_packed_codes_take_the_fewest_bits_and_give_the_same_model(count, bits):
    cohort, uplink = clients_with(0.01 * normal(count, 2048)), compress.quantize(4)
    masked, logs, _ = rounds_of(cohort, 2, uplink=uplink, summed_as=secure(count, masks=True))
    np.testing.assert_array_equal(masked, rounds_of(cohort, 2, uplink=uplink, summed_as=secure(count))[0])

    summation, shared = secure(count, masks=True), core.Shared((), (), jax.random.key(0), jnp.int32(0))
    message = OnGrid(jnp.zeros(2048), 4)
    rows = summation.prepare(summation.init(message), shared, cohort._replace(examples=()))
    client, row = tree.take((cohort._replace(examples=()), rows), jnp.int32(0))
    sent = protection_of(summation).packed(summation.encode(message, shared, client, row))
    wire = b"".join(np.asarray(x).tobytes() for x in jax.tree.leaves(sent))
    assert len(wire) == 2048 * bits // 8 + BESIDE == logs[0]["traffic"].up[0]
    assert abs(np.unpackbits(np.frombuffer(wire, np.uint8)).mean() - 0.5) < 0.02  # of a message of zeros


def test_the_grid_follows_the_updates_and_the_mean_is_unbiased_with_the_variance_of_its_step():
    updates, sizes = 3 * np.random.default_rng(0).uniform(-1, 1, (8, 400)), np.arange(8) % 2 + 1
    steps, _, state = rounds_of(clients_with(updates, sizes), 44, uplink=compress.quantize(4), summed_as=secure())
    assert np.abs(updates).max() <= state.aggregator.of_grid[0] <= np.sqrt(2) * np.abs(updates).max()
    errors = steps[4:] - np.average(updates, 0, sizes)
    deviation = 2 * state.aggregator.of_grid[0] / 9 * np.sqrt(8 / 6) / sizes.sum()  # the weight 2 has 1 + 8 levels
    assert 0.95 < errors.std() / deviation < 1.05
    assert 0.85 < errors.mean(0).std() * np.sqrt(40) / deviation < 1.15


@pytest.mark.parametrize("count", [9, 10])  # 2 * 7 * 9 + 1 = 127 codes
def test_a_sum_of_codes_at_the_ends_of_the_grid_does_not_overflow(count):
    steps, _, _ = rounds_of(
        clients_with(np.tile([[1e6, -1e6, 0]], (count, 1))), 1, uplink=compress.quantize(4), summed_as=secure()
    )
    np.testing.assert_allclose(steps[0], [2.0**-7, -(2.0**-7), 0], rtol=1e-6)


LOG_NORMAL = np.ceil(10 * np.random.default_rng(0).lognormal(0, 1.5, 100))


@pytest.mark.parametrize("present", [100, 10])
def test_large_clients_keep_their_long_updates_also_if_they_come_seldom(present):
    """An update grows with the local steps of its client, so a weighted one grows with the square of its size."""
    updates, random = 1e-3 * np.ceil(LOG_NORMAL / 10)[:, None] * normal(1, 200), np.random.default_rng(1)
    method = algorithms.fedavg(WORK, uplink=compress.quantize(8), summed_as=secure(), client_map=clients.lanes(1))
    state, steps, wanted = method.init(jnp.zeros(200)), [], []
    for t in range(120):
        ids = random.choice(100, present, replace=False)
        cohort = clients_with(updates[ids])._replace(weight=jnp.asarray(LOG_NORMAL[ids], float))
        state, _ = method.round(state._replace(params=jnp.zeros(200)), cohort, jax.random.key(t))
        steps.append(-state.params)
        wanted.append(np.average(updates[ids], 0, LOG_NORMAL[ids]))
    rounds = slice(19, 20) if present == 100 else slice(20, None)
    step, exact = np.sum(steps[rounds], 0), np.sum(wanted[rounds], 0)
    error = np.linalg.norm(step - exact) / np.linalg.norm(exact)
    print(f"{present} clients a round: {error:.2%}")
    assert error < 0.01


def test_no_weights_give_the_clients_of_a_sum_more_levels_than_it_holds():
    random, shares = np.random.default_rng(0), jax.jit(_grid.shares, static_argnums=1)
    nominal = 2 ** np.arange(1, 8) - 1
    for most, sigma in itertools.product((7, 3000), (0, 1e-6, 0.1, 1.5, 5)):
        weights = (random.lognormal(0, sigma, 3000) * (random.random(3000) > sigma / 10)).astype(np.float32)
        own = jax.device_get(shares(weights, most))
        assert np.all(np.sort(own.levels, 0)[-most:].sum(0) <= nominal * most)
        assert np.all(weights[:, None] / own.unit * nominal <= own.levels * (1 + 1e-6))


def test_the_histogram_of_magnitudes_does_not_tell_clients_of_usual_sizes_apart():
    weights = jnp.array([21.0, 30, 34, 38, 43, 0, 120, 11])
    np.testing.assert_array_equal(_grid.shares(weights, 8).votes, [1, 1, 1, 1, 1, 0, 3, 1])


def test_all_numbers_beyond_the_grid_are_counted_until_it_has_grown():
    updates = 0.01 * normal(4, 200)
    _, logs, _ = rounds_of(clients_with(updates, [1, 2, 3, 9]), 2, uplink=compress.quantize(8), summed_as=secure())
    assert logs[0]["saturated"] == logs[0]["beyond_grid"] == np.sum(np.abs(updates) > 2.0**-7) > 0
    assert logs[1]["saturated"] == 0


@pytest.mark.parametrize("masks", cases(False, further=[True]))
def test_the_range_of_plain_numbers_widens_after_a_round_that_exceeds_it(masks):
    updates, sizes = 100 * normal(4, 50), [1, 2, 3, 4]
    steps, logs, _ = rounds_of(clients_with(updates, sizes), 3, summed_as=secure(masks=masks))
    assert [(int(log["widened"]), bool(log["saturated"])) for log in logs] == [(1, True), (0, False), (0, False)]
    np.testing.assert_allclose(steps[1:], [np.average(updates, 0, sizes)] * 2, atol=1e-4)


def test_the_control_variates_of_scaffold_stay_those_of_its_server_beyond_the_range():
    method = algorithms.scaffold(SGD, num_clients=4, summed_as=secure(), client_map=clients.lanes(1))
    cohort, state = clients_with(1e3 * normal(4, 5)), method.init(jnp.zeros(5))
    one_round = jax.jit(method.round)
    for t in range(60):
        state, _ = one_round(state, cohort, jax.random.key(t))
    np.testing.assert_allclose(method.params(state), cohort.examples.mean(0), atol=0.1)


def test_by_default_the_sum_of_two_updates_is_refused():
    with pytest.raises(ValueError, match=r"fewest=3.*at most 2 updates"):
        rounds_of(clients_with(normal(2, 4)), 1, summed_as=privacy.secure_aggregation())


@pytest.mark.parametrize("words", cases("random_k:0.25", further=["rotate+random_k:0.5"]))
def test_shared_sparsity_keeps_its_saving_and_its_result(words):
    cohort = clients_with(0.1 * normal(5, 256), [1, 2, 1, 3, 1])
    plain, plain_logs, _ = rounds_of(cohort, 2, uplink=compress.named(words))
    found, logs, _ = rounds_of(cohort, 2, uplink=compress.named(words), summed_as=secure())
    np.testing.assert_allclose(found, plain, atol=1e-6)
    assert logs[0]["traffic"].up[0] <= plain_logs[0]["traffic"].up[0] < 600


def test_the_server_decodes_the_sum_of_sketches():
    updates, sketch = 0.1 * normal(5, 256), compress.count_sketch(3, 20)
    found, logs, _ = rounds_of(clients_with(updates), 1, uplink=sketch, summed_as=secure())
    np.testing.assert_allclose(found[0], compress.decode(sketch.update(jnp.asarray(updates.mean(0)), ())[0]), atol=1e-6)
    assert logs[0]["traffic"].up[0] == 4 * 60 + 4


def test_sparsity_and_quantisation_multiply_their_savings():
    _, logs, _ = rounds_of(
        clients_with(normal(9, 1024)), 1, uplink=compress.named("random_k:0.25+quantize:4"), summed_as=secure()
    )
    assert logs[0]["traffic"].up[0] == 256 * 7 // 8 + BESIDE


@pytest.mark.parametrize(
    "words", ["top_k:0.1", "rand_k:0.5", "qsgd:7", "quantize:1", "quantize:4+error_feedback", "power_sgd:1+sign"]
)
def test_an_uplink_that_cannot_be_added_under_masks_is_refused_before_training(words):
    method = algorithms.fedavg(WORK, uplink=compress.named(words), summed_as=secure(), num_clients=3)
    with pytest.raises(ValueError, match="cannot be added up under masks; use quantize"):
        method.init(jnp.zeros(64))


def test_hetlora_refuses_a_grid_for_its_whole_matrices():
    with pytest.raises(ValueError, match="not their changes"):
        algorithms.hetlora(SGD, ranks=2, uplink=compress.quantize(8), summed_as=secure())


def test_an_older_sum_says_that_it_undoes_the_uplink():
    with pytest.warns(messages.SlowOrLarge, match="saves no bytes. Use privacy.secure_aggregation"):
        rounds_of(clients_with(normal(3, 64)), 1, uplink=compress.quantize(4), summed_as=privacy.fixed_point())


@pytest.mark.parametrize("masks", cases(False, further=[True]))
def test_a_round_with_too_few_updates_changes_no_state_and_is_counted(masks):
    work = local.sgd(lambda w, x, key: (x @ w - 1) ** 2, optax.sgd(0.1), batch_size=1)
    options = {"uplink": compress.quantize(8), "summed_as": secure(3, masks), "server": optax.adam(0.1)}
    method = algorithms.scaffold(work, num_clients=4, client_map=clients.lanes(1), **options)
    cohort = clients_with(normal(4, 5))
    before, metrics = method.round(method.init(jnp.zeros(5)), cohort, jax.random.key(0))
    assert (metrics["too_few"], metrics["reports"]) == (0, 4) and np.all(before.memory != 0)
    for few in (
        cohort._replace(weight=jnp.array([1.0, 0, 1, 0])),
        cohort._replace(examples=cohort.examples.at[1:3].set(np.nan)),
    ):
        after, metrics = method.round(before, few, jax.random.key(1))
        assert (metrics["too_few"], metrics["reports"]) == (1, 0)
        jax.tree.map(np.testing.assert_array_equal, after._replace(round=0), before._replace(round=0))


def test_the_first_k_need_only_the_bits_of_k_clients_also_if_more_tie():
    inner = algorithms.fedavg(WORK, uplink=compress.quantize(4), summed_as=secure(), client_map=clients.lanes(1))
    method = systems.clocked(inner, systems.devices(seconds=1.0), batch_size=1, first=2)
    state, metrics = method.round(method.init(jnp.zeros(64)), clients_with(np.full((40, 64), 1e3)), jax.random.key(0))
    assert metrics["reports"] == 2 and metrics["traffic"].up.max() == 64 * 5 // 8 + BESIDE
    np.testing.assert_allclose(method.params(state), -(2.0**-7), rtol=1e-6)


def test_fedbuff_sums_each_buffer_securely_and_discards_one_that_is_too_small():
    cohort, given = (
        clients_with(0.1 * normal(6, 64), [1, 2, 1, 3, 1, 1]),
        {"concurrency": 5, "buffer": 3, "duration": availability.exponential(1.0)},
    )

    def run(cohort, **options):
        method = algorithms.fedbuff(WORK, client_map=clients.lanes(1), **given, **options)
        step, state, logs = jax.jit(method.round), method.init(jnp.zeros(64)), []
        for t in range(5):
            state, metrics = step(state, cohort, jax.random.key(t))
            logs.append(metrics)
        return method.params(state), jax.tree.map(lambda *x: np.stack(x), *logs)

    plain, plain_logs = run(cohort)
    assert plain_logs["staleness"].max() > 0
    np.testing.assert_allclose(run(cohort, summed_as=secure(3))[0], plain, atol=1e-6)
    found, logs = run(cohort, summed_as=secure(3), uplink=compress.quantize(8))
    assert logs["traffic"].up.max() == 64 * 10 // 8 + BESIDE and not logs["too_few"].any()
    assert logs["saturated"][0] > 150 and np.array_equal(logs["saturated"], logs["beyond_grid"])
    assert 0 < np.linalg.norm(found - plain) < 0.5 * np.linalg.norm(plain)
    found, logs = run(cohort._replace(examples=cohort.examples.at[3:].set(np.nan)), summed_as=secure(3))
    assert logs["too_few"].sum() >= 3


@pytest.mark.parametrize(
    "method, uplink",
    cases(
        ("fedproto", "quantize:8"),
        further=[
            (name, link)
            for name in ("scaffold", "fednova", "heterofl", "fedit", "flora", "flexlora:ranks=2")
            for link in (None, "quantize:8")
        ]
        + [("hetlora:ranks=2", None)],
    ),
)
def test_methods_with_other_messages_train_as_without_the_secure_sum(method, uplink):
    """The steps are short, so that those in which the grid still adapts change little."""

    def trained(**values):
        (cell,) = cells_of(
            [method], model=model_for(method, 32), test=0.2, client_map=clients.lanes(1), learning_rate=0.002, **values
        )
        parts, population = cell.made(), cell.clients.of_seed(0)[0]
        step = jax.jit(
            lambda state, t: sampled_round(parts.algorithm, parts.sampler, state, population, jax.random.key(0), t)
        )
        states = [parts.algorithm.init(cell.model.init(jax.random.key(0)))]
        for t in range(8):
            state, _ = step(states[-1], t)
            states.append(state)
        shown = [state.server.value if method == "fedproto" else parts.algorithm.params(state) for state in states]
        if method.startswith("flexlora"):  # singular vectors may turn at a small change of their product
            shown = [cell.model.apply(params, population.examples["x"]) for params in shown]
        return optax.tree.sub(shown[-1], shown[0 if method == "fedproto" else 4])

    plain, found = trained(), trained(secure_sum=3, uplink=uplink)
    assert optax.tree.norm(optax.tree.sub(found, plain)) < (0.15 if uplink else 2e-3) * optax.tree.norm(plain)


@pytest.mark.parametrize("masks", cases(False, further=[True]))
def test_statistics_counts_and_scalars_may_be_far_larger_than_an_update(masks):
    summed_as, cohort = secure(masks=masks), clients_with(normal(3, 2))._replace(examples=())
    shared = core.Shared(jnp.zeros(2), (), jax.random.key(0), jnp.int32(0))
    message = {
        "statistics": statistics.Running(jnp.array([900.0, 1e-3])),
        "scalar": jnp.array(-5e4),
        "share": algorithms.Share({"means": jnp.full((1, 2), 210.0)}, {"means": jnp.array([70.0])}),
        "update": jnp.array([0.5, -9.0]),
    }
    summand = _summing.summand(protection_of(summed_as), message, lambda x: x, shared.params)
    rows = summed_as.prepare(summed_as.init(summand), shared, cohort)
    codes = [summed_as.encode(summand, shared, *tree.take((cohort, rows), jnp.int32(i))) for i in range(3)]
    total, _, metrics = summed_as.decode(
        optax.tree.add(optax.tree.add(*codes[:2]), codes[2]), summed_as.init(summand), shared, cohort, rows
    )
    chex.assert_trees_all_close(total, optax.tree.scale(3, message), rtol=1e-5)
    assert metrics["saturated"] == 0


def test_a_client_that_is_drawn_twice_counts_once_towards_the_fewest():
    cohort = tree.take(clients_with(normal(2, 4))._replace(examples=()), jnp.array([1, 1]))
    assert rounds_of(cohort._replace(examples=normal(2, 4)), 1, summed_as=secure())[1][0]["too_few"] == 1


def test_the_server_of_scaffold_keeps_the_mean_of_control_variates_that_exceed_the_grid():
    options = {"uplink": compress.quantize(8), "summed_as": secure(), "client_map": clients.lanes(1)}
    method, cohort = algorithms.scaffold(SGD, num_clients=4, **options), clients_with(1 + normal(4, 50))
    state = method.init(jnp.zeros(50))
    for t in range(6):
        state, _ = method.round(state, cohort, jax.random.key(t))
    assert np.abs(state.memory).max() > 2
    np.testing.assert_allclose(state.server["c"], state.memory.mean(0), atol=0.1)  # rounding, at a step of 0.06
