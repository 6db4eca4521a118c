"""Every summation under the transforms of JAX, in a round.

A sum of integers has the derivative of its stand-in, which does not round; that is held against a finite difference.
"""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.float64 import enable_x64
from helpers.transforms import assert_transforms, difference

from jfed import algorithms, compress, data, local, privacy, sampling
from jfed.core import Cohort, Shared, Summation

KEY = jax.random.key(0)
SIZES, D = [1, 2, 3, 2], 40
EXAMPLES = np.random.default_rng(0).normal(size=(sum(SIZES), D))
POPULATION = data.population({"x": np.float32(EXAMPLES)}, SIZES)
# The clients' rate, a factor of all their examples, a float of the summation, and a factor of each client's weight.
# The direction keeps the sum of the weights, whose derivative would multiply the error of a coarse grid.
FLOATS, DIRECTION = np.array([0.001, 1.0, 1.0, 1.0, 1.2, 0.9, 1.1]), np.array([0.001, 0.5, 0.7, 1.0, -2.0, 1.0, 0.0])


@pytest.fixture(autouse=True)
def in_float64():
    with enable_x64(True):
        yield


def slope(w, batch, key):
    """Linear, so that the rounding of one round does not move the next one's update."""
    return batch["x"] @ w


def change(options, *, rounds=1, method=algorithms.fedavg, examples=EXAMPLES):
    """A thousand times the change of the model, as a function of the floats."""

    def run(floats):
        work = local.full_batch(slope, optax.sgd(floats[0]))
        made = method(work, **options(floats[2]))
        state = made.init(jnp.zeros(D))
        for t in range(rounds):
            cohort = sampling.full(steps=work.steps)(POPULATION, KEY, t)
            cohort = cohort._replace(
                examples={"x": floats[1] * jnp.asarray(examples)}, weight=cohort.weight * floats[3:]
            )
            state, _ = made.round(state, cohort, jax.random.fold_in(KEY, t))
        return 1000 * made.params(state)

    return run


def gaussian(x, noise=0.5):
    return privacy.gaussian(clip=0.004 * x, noise=noise * x, clients=4 * x)


def budget(**options):
    work = local.full_batch(slope, optax.sgd(0.1))
    return privacy.mechanism(privacy.central_dp(50.0, bands=1, **options), work, np.array(SIZES), rounds=2).summed_as


def own_clipping(largest):
    """The plain sum of updates whose weighted entries are at most `largest` times the largest weight."""
    return Summation(
        lambda message: (),
        lambda state, shared, cohort: jnp.broadcast_to(largest * jnp.max(cohort.weight), len(SIZES)),
        lambda message, shared, client, most: jnp.clip(message, -most, most),
        lambda total, state, *_: (total, state, {}),
    )


def plain(x):
    return {}


def summed(make):
    return lambda x: {"summed_as": make(x)}


def secure(uplink=None, **options):
    return lambda x: {"summed_as": privacy.secure_aggregation(largest=10 * x, **options), "uplink": uplink}


# The options of a method, and those of its stand-in if it rounds.
SUMMATIONS = {
    "fixed_point": (
        summed(lambda x: privacy.fixed_point(largest=0.001 * x)),
        summed(lambda x: own_clipping(0.001 * x)),
    ),
    "secure_sum": (summed(lambda x: privacy.secure_sum(largest=x)), plain),
    "secure_aggregation": (secure(), plain),
    "secure_aggregation of codes": (secure(compress.quantize(4), masks=False), plain),
    "secure_aggregation of sparse codes": (
        secure(optax.chain(compress.random_k(0.5, scale="none"), compress.quantize(4)), masks=False),
        lambda x: {"uplink": compress.random_k(0.5, scale="none")},
    ),
    "gaussian": (summed(gaussian), None),
    "gaussian with an adaptive norm": (
        summed(
            lambda x: privacy.gaussian(
                clip=privacy.AdaptiveClip(0.004 * x, 0.5 * x, 0.2 * x, 2 * x), noise=0.5 * x, clients=4 * x
            )
        ),
        None,
    ),
    "chain of gaussian and masks": (
        summed(lambda x: privacy.chain(gaussian(x), privacy.fixed_point(largest=0.01), privacy.masks())),
        summed(gaussian),
    ),
    "correlated": (
        summed(lambda x: privacy.correlated(clip=0.004 * x, noise=x, clients=4 * x, rounds=2, apart=1, bands=1)),
        None,
    ),
    "local_gaussian": (lambda x: {"uplink": privacy.local_gaussian(clip=0.004 * x, noise=0.5 * x)}, None),
    "mechanism": (summed(lambda x: budget(clip=0.004)), None),
    "mechanism that finds its norm": (summed(lambda x: budget()), None),
}
WITH_STATE = "gaussian with an adaptive norm", "correlated", "mechanism that finds its norm"
QUICK = "fixed_point", "gaussian"
summations = pytest.mark.parametrize("name", cases(*QUICK, further=[name for name in SUMMATIONS if name not in QUICK]))


def test_every_summation_has_a_row():
    makers = [name for name in privacy.__all__ if inspect.isfunction(getattr(privacy, name))]
    names = [name for name in makers if inspect.signature(getattr(privacy, name)).return_annotation is Summation]
    assert [name for name in names if not any(name in row for row in SUMMATIONS)] == ["discrete_gaussian"]


@summations
def test_a_summation_has_the_derivative_of_its_stand_in_under_each_transform(name):
    options, stand_in = SUMMATIONS[name]
    rounds = 2 if name in WITH_STATE else 1
    expected = difference(change(stand_in or options, rounds=rounds), FLOATS, DIRECTION)
    assert_transforms(change(options, rounds=rounds), FLOATS, DIRECTION, expected, tolerance=1e-6)


@summations
def test_an_update_of_zeros_has_a_finite_derivative(name):
    run = change(SUMMATIONS[name][0], examples=EXAMPLES * (np.arange(len(EXAMPLES)) > 0)[:, None])
    with enable_x64(False):
        assert np.isfinite(jax.jit(jax.grad(lambda x: jnp.sum(run(x))))(FLOATS)).all()


def discrete(x, packed=False, fewest=4):
    return privacy.discrete_gaussian(clip=0.004 * x, noise=0.5, fewest=fewest, clients=4.0, packed=packed)


@pytest.mark.parametrize("packed", cases(False, further=[True]))
def test_discrete_noise_leaves_the_derivative_of_the_clipped_sum_and_grows_with_the_norm(packed):
    noisy = change(summed(lambda x: discrete(x, packed)))
    clipped = change(summed(lambda x: privacy.gaussian(clip=0.004 * x, noise=0.0, clients=4.0)))
    noise = jax.jit(noisy)(FLOATS) - jax.jit(clipped)(FLOATS)
    expected = difference(clipped, FLOATS, DIRECTION) + noise * DIRECTION[2] / FLOATS[2]
    assert_transforms(noisy, FLOATS, DIRECTION, expected, tolerance=1e-6)


def tangent(run, floats=FLOATS):
    return jax.jit(lambda x: jax.jvp(run, (x,), (DIRECTION,))[1])(floats)


def test_a_discarded_sum_has_no_derivative():
    assert not tangent(change(summed(discrete)), np.append(FLOATS[:-1], [0.0])).any()


def test_numbers_beyond_the_grid_have_the_derivative_of_its_end():
    floats = FLOATS * np.array([10, *[1] * 6])
    means = np.stack([part.mean(0) for part in np.split(EXAMPLES, np.cumsum(SIZES)[:-1])])

    def by_hand(x):
        weights = x[3:] * np.array(SIZES)
        return -1000 * weights @ jnp.clip(x[0] * x[1] * means, -(2.0**-7), 2.0**-7) / weights.sum()

    found = tangent(change(secure(compress.quantize(4), masks=False)), floats)
    np.testing.assert_allclose(found, difference(by_hand, floats, DIRECTION), atol=1e-5)


@pytest.mark.slow
def test_the_grid_of_a_private_message_only_shortens_its_derivative():
    def options(uplink):
        work, secure = local.full_batch(slope, optax.sgd(0.1)), privacy.secure_aggregation(masks=False)
        private = privacy.mechanism(
            privacy.central_dp(50.0, clip=0.004), work, np.array(SIZES), rounds=1, secure=secure
        )
        return lambda x: {"summed_as": private.summed_as, "uplink": uplink}

    found, unrounded = (tangent(change(options(uplink))) for uplink in (compress.quantize(8), None))
    factors = found / unrounded
    assert 0.99 < factors.min() <= factors.max() < 1 and np.ptp(factors) < 1e-3


def test_codes_that_leave_a_round_refuse_their_derivative():
    def codes(summation, x):
        cohort = Cohort(*[jnp.arange(4)] * 4, jnp.ones(4))
        shared, state = Shared(x, (), KEY, jnp.int32(0)), summation.init(x)
        client, row = jax.tree.map(lambda x: x[0], (cohort, summation.prepare(state, shared, cohort)))
        return summation.encode(x, shared, client, row)

    made = {"fixed_point": privacy.fixed_point(), "discrete_gaussian": discrete(1.0)}
    for name, summation in (made | {"secure_aggregation": privacy.secure_aggregation(masks=False)}).items():
        with pytest.raises(ValueError, match=rf"{name}\(...\).encode: its codes are integers"):
            jax.eval_shape(lambda x, summation=summation: jax.jvp(lambda x: codes(summation, x), (x,), (x,)), EXAMPLES)


def test_a_users_sum_of_integers_refuses_its_derivative():
    own = own_clipping(1.0)._replace(encode=lambda message, *_: (1e6 * message).astype(jnp.int32))
    with pytest.raises(ValueError, match=r"federated\(summed_as=...\): its clients send integers"):
        tangent(change(summed(lambda x: own)))


@pytest.mark.parametrize(
    "make",
    [
        lambda x: privacy.discrete_gaussian(clip=1.0, noise=x, fewest=2, clients=2),
        lambda x: privacy.masks(corrupt=x),
        lambda x: privacy.masks(dropout=x),
        privacy.central_dp,
        lambda x: privacy.local_dp(1.0, delta=x),
    ],
)
def test_a_traced_float_whose_value_is_needed_is_refused(make):
    with pytest.raises(ValueError, match=r"=<traced>\): .* Pass a Python float"):
        jax.eval_shape(make, 0.1)
