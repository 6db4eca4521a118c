"""Rounds whose messages are summed as masked integers."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers.message_sums import summed
from methods import METHODS, two_rounds
from problem import PARAMS, cohort_of

from jfed import algorithms, compress, core, local, privacy
from jfed.clients import lanes
from jfed.privacy import summing as summing_of_rounds

KEY = jax.random.key(3)
WORK = local.sgd(problem.loss, optax.sgd(0.2), batch_size=4, epochs=2)
MESSAGES = {"a": np.random.default_rng(0).standard_normal((6, 30), np.float32), "b": np.full(6, 0.7, np.float32)}
WEIGHT = np.array([3.0, 0.0, 1.0, 2.0, 5.0, 1.5], np.float32)
FIXED, MASKED = privacy.fixed_point(largest=2.0), privacy.secure_sum(largest=2.0)
NOBODY = np.zeros(6, bool)


def total_of(summation, weight=WEIGHT, lost=NOBODY):
    total, _, metrics = summed(summation, MESSAGES, weight, KEY, lost=lost)
    return total, metrics


@pytest.mark.parametrize("lost", [[], [4]])
def test_masks_leave_no_bit_in_the_sum_of_those_who_report(lost):
    gone = np.isin(np.arange(6), lost)
    (fixed, metrics), (masked, _) = (total_of(sums, lost=gone) for sums in (FIXED, MASKED))
    jax.tree.map(np.testing.assert_array_equal, masked, fixed)
    kept = np.where(gone, 0, WEIGHT)
    inside = np.clip(MESSAGES["a"], -10 / WEIGHT.clip(0.1)[:, None], 10 / WEIGHT.clip(0.1)[:, None])  # of 2 times 5
    np.testing.assert_allclose(fixed["a"], kept @ inside, atol=1e-6)
    np.testing.assert_allclose(fixed["b"], 0.7 * kept.sum(), atol=1e-6)
    assert metrics["saturated"] == np.sum(np.abs(kept[:, None] * MESSAGES["a"]) > 10)


def test_one_client_alone_and_too_few_survivors_are_not_summed():
    with pytest.raises(jax.errors.JaxRuntimeError, match="only one client"):
        jax.block_until_ready(total_of(MASKED, weight=jnp.array([0.0, 0, 0, 2, 0, 0])))
    with pytest.raises(jax.errors.JaxRuntimeError, match="too many clients dropped out"):
        jax.block_until_ready(total_of(MASKED, lost=np.arange(6) < 3))


def test_more_clients_than_masks_are_meant_for_are_refused_at_once():
    def prepare(count):
        shared = core.Shared(jnp.zeros(()), (), jax.random.key(0), jnp.int32(0))
        return jax.eval_shape(lambda ids: MASKED.prepare(((), ()), shared, cohort_of(ids, WORK)), np.arange(count))

    assert len(prepare(5000)[1]["key"].shape) == 3
    with pytest.raises(
        ValueError, match=r"has 100001 clients, .* up to 100000. Sample fewer clients, or .* fixed_point\(\)"
    ):
        prepare(100_001)


def test_a_client_drawn_twice_is_still_alone():
    with pytest.raises(ValueError, match="only one client"):
        summing_of_rounds._check_several(np.array([3, -1, 3]))


def test_numbers_out_of_range_are_sent_as_the_largest_and_counted():
    total, _, metrics = summed(privacy.fixed_point(largest=0.5), jnp.array([[0.2, 3.0], [0.1, -9.0]]), jnp.ones(2), KEY)
    np.testing.assert_allclose(total, [0.3, 0.0], atol=1e-6)
    assert metrics["saturated"] == 2


def test_sums_of_many_clients_do_not_overflow():
    total, _, _ = summed(privacy.fixed_point(), jnp.full((3000, 2), 10.0), jnp.full(3000, 100.0), KEY)
    np.testing.assert_allclose(total, 3e6, rtol=1e-6)


@pytest.mark.slow
def test_noise_at_the_clients_passes_through_masks():
    noisy = privacy.discrete_gaussian(clip=0.5, noise=0.1, fewest=4, clients=4)
    (masked, _), (plain, _) = (total_of(sums) for sums in (privacy.chain(noisy, privacy.masks()), noisy))
    jax.tree.map(np.testing.assert_array_equal, masked, plain)


@pytest.mark.slow
def test_noise_comes_before_masks():
    noisy = privacy.gaussian(clip=0.5, noise=1.0, clients=6)
    (masked, _), (plain, _) = (total_of(sums) for sums in (privacy.chain(noisy, privacy.secure_sum()), noisy))
    problem.close(masked, plain, tolerance=1e-4)


@pytest.mark.slow
def test_runs_side_by_side_have_keys_of_their_own():
    def run(key, summation):
        return summed(summation, MESSAGES, WEIGHT, key)[0]

    masked, plain = (jax.vmap(functools.partial(run, summation=s))(jax.random.split(KEY)) for s in (MASKED, FIXED))
    jax.tree.map(np.testing.assert_array_equal, masked, plain)


def test_summations_in_a_wrong_order_are_refused():
    with pytest.raises(ValueError, match="put gaussian and correlated first"):
        privacy.chain(privacy.secure_sum(), privacy.gaussian(clip=1.0, noise=1.0, clients=4))
    discrete = privacy.discrete_gaussian(clip=1.0, noise=1.0, fewest=2, clients=4)
    with pytest.raises(ValueError, match="contains integers already.*follow discrete_gaussian by masks"):
        total_of(privacy.chain(discrete, privacy.fixed_point()))


def options_of(make):
    """The options that a row of the common table sets."""
    return getattr(make, "keywords", {})


# They need single messages, or sum more than messages.
REFUSED = {"fedbuff", "fedasync", "fedmatch", "fedmd", "mime", "local_only", "aggregator of the stack"}
REFUSED |= {"fedgen", "fedgh", "fedpac", "fedamp", "cfl", "fed_ga", "fpl", "fedosd", "fedpub", "fedgta", "gcfl_plus"}
SUMMED = [name for name, (_, make) in METHODS.items() if name not in REFUSED and "summed_as" not in options_of(make)]


@pytest.mark.parametrize("method", sorted(REFUSED))
def test_methods_that_need_single_messages_refuse_to_sum_codes(method):
    work, make = METHODS[method]
    with pytest.raises(ValueError, match="summed_as"):
        make(work, summed_as=privacy.fixed_point())


@pytest.mark.slow
@pytest.mark.parametrize("method", [name for name in SUMMED if name not in ("afl", "ccvr", "fedgcn", "splitfed_v1")])
def test_all_other_methods_sum_codes_as_they_sum_floats(method):
    work, make = METHODS[method]

    def after(**options):
        algorithm = make(work, client_map=lanes(3), **options)
        return algorithm.params(two_rounds(jax.jit(algorithm.round), method, algorithm.init(PARAMS))[0])

    problem.close(after(summed_as=privacy.fixed_point(largest=1e3)), after(), tolerance=1e-3)


def after(ids=(1, 2, 3, 12, 5, 7, 9), work=WORK, **options):
    algorithm = algorithms.fedavg(work, client_map=lanes(1), **options)
    state, metrics = algorithm.round(algorithm.init(PARAMS), cohort_of(ids, work), KEY)
    return state.params, metrics


def failing(client):
    """The same work, of which one client's update is not finite: it drops out after it sent its keys."""

    def finish(shared, who, carry):
        kept, added = WORK.finish(shared, who, carry)
        return jax.tree.map(lambda k: jnp.where(who.ids == client, jnp.nan, k), kept), added

    return WORK._replace(finish=finish)


@pytest.mark.slow
def test_a_masked_round_is_fedavg_without_the_client_that_drops_out_in_training():
    masked, metrics = after(work=failing(5), summed_as=privacy.secure_sum(largest=10.0))
    problem.close(masked, after(ids=(1, 2, 3, 7, 9))[0], tolerance=1e-6)
    assert metrics["dropped"] == 1
    assert metrics["traffic"].up.tolist() == [4 * 16 * (i != 12) for i in (1, 2, 3, 12, 5, 7, 9)]


@pytest.mark.slow
def test_sketches_are_summed_under_masks_at_their_own_size():
    sketch = {"rows": 3, "columns": 4, "fraction": 0.5, "learning_rate": 0.1, "client_map": lanes(1)}

    def sketched(**options):
        algorithm = algorithms.fetchsgd(WORK, **sketch, **options)
        state, metrics = algorithm.round(algorithm.init(PARAMS), cohort_of([1, 2, 3], WORK), KEY)
        return state.params, metrics["traffic"].up

    (plain, up), (masked, masked_up) = sketched(), sketched(summed_as=privacy.secure_sum())
    problem.close(masked, plain, tolerance=1e-4)
    assert up.tolist() == [4 * 12] * 3 and masked_up.tolist() == [4 * 13] * 3  # and the count of saturated numbers


@pytest.mark.slow
def test_compressed_messages_that_do_not_add_up_are_masked_at_full_size():
    _, metrics = after(uplink=compress.top_k(0.2), summed_as=privacy.secure_sum())
    assert metrics["traffic"].up[0] == 4 * 16
