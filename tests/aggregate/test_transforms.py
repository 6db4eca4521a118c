"""Every aggregator under `jit`, `vmap`, `grad`, `jvp` and `checkpoint`, by each float that goes in."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.derivatives import as_float64, check_forward, check_reverse, moved, one_number
from helpers.float64 import enable_x64
from helpers.transforms import common_tests

from jfed import aggregate, local
from jfed.aggregate import _columns

COMMON = common_tests("aggregate")
IDS, WEIGHTS, KEY = COMMON.IDS, COMMON.WEIGHTS, COMMON.KEY


def against_mean(attack):
    return aggregate.attacked(aggregate.mean(), attack, lambda ids: ids < 2)


def fltrust(rate):
    work = local.full_batch(COMMON.distance_to_examples, optax.sgd(rate), epochs=2)
    return aggregate.fltrust(work, rate * jnp.arange(4.0))


BY_A_FLOAT = {  # an aggregator as a function of a number near 1
    "smoothing": lambda x: aggregate.geometric_median(smoothing=3.6 * x),
    "radius": lambda x: aggregate.centred_clipping(4 * x, iterations=2),
    "norm and noise": lambda x: aggregate.norm_clipping(4 * x, noise=0.1 * x),
    "noise of flame": lambda x: aggregate.flame(noise=0.1 * x, cluster="updates"),
    "norm of foolsgold": lambda x: aggregate.foolsgold(12, max_norm=4 * x),
    "rate of fltrust": lambda x: fltrust(0.2 * x),
    "sign flip": lambda x: against_mean(aggregate.sign_flip(x)),
    "ipm": lambda x: against_mean(aggregate.ipm(x)),
    "alie": lambda x: against_mean(aggregate.alie(x)),
}
ATTACKS = {  # which a robust rule would hide
    "min-max": aggregate.min_max,
    "min-max by signs": lambda: aggregate.min_max("sign"),
    "min-sum along the mean": lambda: aggregate.min_sum("unit"),
    "fang": aggregate.fang_trimmed_mean,
    "fang for krum": aggregate.fang_krum,
}
AGGREGATORS = (
    {name: lambda x, make=make: make() for name, make in COMMON.AGGREGATORS.items()}
    | {f"mean under {name}": lambda x, make=make: against_mean(make()) for name, make in ATTACKS.items()}
    | {f"by {name}": make for name, make in BY_A_FLOAT.items()}
)


def over(*default):
    return pytest.mark.parametrize("name", cases(*default, further=[x for x in AGGREGATORS if x not in default]))


@pytest.fixture(autouse=True)
def float64():
    with enable_x64(True):
        yield


def two_rounds(name, stack, weights, params, x, ids=IDS):
    """One number of the aggregates and of the state."""
    aggregator = AGGREGATORS[name](x)

    def one_round(state, t):
        given = {"weights": weights, "ids": ids, "key": jax.random.fold_in(KEY, t), "round": t}
        return aggregator.update(stack, state, params, **given)[::-1]

    return one_number(jax.lax.scan(one_round, aggregator.init(params), jnp.arange(2)))


def by_changes(name, stack, changes):
    """The same by changes of the messages, the weights, the global model and a hyperparameter."""
    of_stack, of_weights, of_model, of_float = changes
    stack = moved(stack, of_stack, seed=3)
    weights = WEIGHTS * moved(jnp.ones(len(WEIGHTS)), of_weights)
    return two_rounds(name, stack, weights, moved(COMMON.shape_of(stack), 0.3 + of_model), 1 + of_float)


@pytest.mark.parametrize("check", cases(check_reverse, further=[check_forward]))
@over("geometric median", "by radius", "mean under min-max")
def test_the_derivatives_of_an_aggregator_are_its_finite_differences(name, check):
    check(functools.partial(by_changes, name, COMMON.make_stack()), np.zeros(4))


@over("mean under fang for krum")
def test_a_slot_without_a_message_changes_no_derivative(name):
    def gradient(in_empty_slots):
        stack = jax.tree.map(lambda x: x.at[WEIGHTS == 0].set(in_empty_slots), as_float64(COMMON.make_stack()))
        return jax.grad(lambda stack: by_changes(name, stack, np.zeros(4)))(stack)

    with_zeros, with_others = jax.jit(jax.vmap(gradient, out_axes=-1))(jnp.array([0.0, 7.0]))["w"].T
    np.testing.assert_allclose(with_zeros, with_others, atol=1e-9, equal_nan=False)
    assert not with_zeros.T[WEIGHTS == 0].any()


def at_kinks():
    """Stacks and weights with norms, distances or sums of 0."""
    stack = as_float64(COMMON.make_stack())
    changes = (
        jnp.zeros_like,
        lambda x: 0 * x + 1,
        lambda x: x.at[:4].set(x[0]),
        lambda x: x.at[0].set(0),
        lambda x: jnp.concatenate([x[:4], -x[:4], 0 * x[:1]]),
        lambda x: 1e3 + x,  # so that distances are computed again
    )
    found = [(jax.tree.map(change, stack), WEIGHTS) for change in changes]
    found += [(found[4][0], np.ones(9)), (stack, np.eye(9)[1]), (stack, np.eye(9)[3]), (stack, np.zeros(9))]
    return jax.tree.map(lambda *each: jnp.stack(each).astype(float), *found)


@over("foolsgold", "by radius")
def test_no_derivative_is_nan_for_equal_rows_rows_of_zeros_or_a_row_at_the_centre(name):
    def both_modes(stack, weights):
        given, function = (stack, weights, COMMON.shape_of(stack), 1.0), functools.partial(two_rounds, name)
        directions = jax.tree.map(lambda x: jnp.cos(jnp.arange(jnp.size(x))).reshape(jnp.shape(x)), given)
        return jax.grad(function, (0, 1, 2, 3))(*given), jax.jvp(function, given, directions)

    found = jax.jit(jax.vmap(both_modes))(*at_kinks())
    are_finite = np.all([np.isfinite(x).reshape(len(x), -1).all(1) for x in jax.tree.leaves(found)], axis=0)
    assert are_finite.all(), np.flatnonzero(~are_finite)


def test_a_row_at_the_centre_counts_in_full():
    def clipped(stack):
        aggregator = aggregate.centred_clipping(0.5)
        return aggregator.update(stack, aggregator.init(0.0), weights=jnp.ones(2))[0]

    np.testing.assert_allclose(jax.grad(clipped)(jnp.array([0.0, 3.0])), [0.5, 0.0], atol=1e-12)


@pytest.mark.parametrize("check", cases(check_reverse, further=[check_forward]))
def test_distances_that_are_computed_again_around_a_client_have_their_derivative(check):
    far_from_0 = jax.tree.map(lambda x: 30 + x, as_float64(COMMON.make_stack()))

    def attack(changes):
        stack = moved(far_from_0, changes[0])
        sent = aggregate.min_max()(stack, IDS < 2, IDS >= 2, IDS, None)
        return one_number(jax.tree.map(lambda x: x - 30, sent))

    check(attack, np.zeros(1))


WITH_KERNELS = "bulyan", "centred clipping", "fltrust", "geometric median", "rlr", "mean under min-max"


@pytest.mark.parametrize("check", cases(check_reverse, further=[check_forward]))
@pytest.mark.parametrize("name", cases("median", further=WITH_KERNELS))
def test_the_kernels_for_large_stacks_have_the_same_derivatives(name, check, monkeypatch):
    monkeypatch.setattr(_columns, "LARGE", 1)
    check(functools.partial(by_changes, name, COMMON.make_stack()), np.zeros(4))
