"""Sparsity that is traced or follows a schedule, below a fixed bound."""

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases

from jfed import algorithms, collectives, compress, data, local, sampling, vertical

KEY = jax.random.key(0)
D = 200
X = np.random.default_rng(0).normal(size=(20, 10)).astype(np.float32)
WARM_UP = [0.25, 0.0625, 0.015625, 0.01, 0.01]  # a quarter of the one before, down to a floor
schedule = optax.exponential_decay(0.25, transition_steps=1, decay_rate=0.25, end_value=0.01)


def plain_top_k(x, fraction):
    largest = np.argsort(-np.abs(x), axis=None, kind="stable")[: math.ceil(fraction * x.size - 1e-9)]
    return np.where(np.isin(np.arange(x.size), largest).reshape(x.shape), x, 0)


def plain_nbytes(fraction):
    """Values, and a bitmap or indices of 8 bits."""
    k = math.ceil(fraction * D - 1e-9)
    return 4 * k + min(D // 8, k)


def sent(link, x=X):
    return link.update(x, link.init(x), key=KEY, round=3)[0]


def then(first, second):
    return lambda *args, **options: optax.chain(first(*args, **options), second)


KINDS = {
    "top_k": compress.top_k,
    "rand_k": compress.rand_k,
    "random_k": compress.random_k,
    "random_k, unscaled": functools.partial(compress.random_k, scale="none"),
    "top_k of blocks": functools.partial(compress.top_k, block=64),
    "top_k of tiles": functools.partial(compress.top_k, block=(8, 8)),
    "top_k, quantized": then(compress.top_k, compress.quantize(3, rounding="nearest")),
    "top_k in bfloat16": then(compress.top_k, compress.low_precision("bfloat16")),
    "over_tree": lambda *args, **options: compress.over_tree(compress.top_k(*args, **options)),
}


@pytest.mark.parametrize("name", cases("top_k", "random_k", further=sorted(KINDS.keys() - {"top_k", "random_k"})))
def test_a_traced_fraction_has_the_values_and_bytes_of_the_fixed_one(name):
    fractions = [0.045, 0.075, 0.3]  # in float32, the second times 200 lies above a whole number

    def results(link):
        return compress.decode(sent(link)), compress.sent_nbytes(sent(link))

    values, nbytes = jax.jit(jax.vmap(lambda x: results(KINDS[name](x, max_fraction=0.3))))(np.float32(fractions))
    for i, fraction in enumerate(fractions):
        fixed = sent(KINDS[name](fraction))
        np.testing.assert_allclose(values[i], compress.decode(fixed), rtol=1e-6)
        assert nbytes[i] == compress.nbytes(fixed)


def test_empty_slots_stay_zero_after_stochastic_rounding():
    link = optax.chain(compress.random_k(0.05, max_fraction=0.5), compress.quantize(2))
    assert np.count_nonzero(compress.decode(sent(link))) == 10


def test_the_lossless_code_leaves_out_empty_slots():
    message, fixed = sent(compress.top_k(0.05, max_fraction=0.5)), sent(compress.top_k(0.05))
    code = compress.lossless.encode(message)
    assert len(code) <= len(compress.lossless.encode(fixed)) + 10  # for k, and marks of the slots in use
    np.testing.assert_array_equal(compress.decode(compress.lossless.decode(code, message)), plain_top_k(X, 0.05))


COUNTING = {
    "seeded": lambda: compress.seeded(compress.top_k(schedule, max_fraction=0.25)),
    "inject_hyperparams": lambda: optax.inject_hyperparams(compress.top_k, static_args="max_fraction")(
        schedule, max_fraction=0.25
    ),
}


@pytest.mark.parametrize("counting", COUNTING)
def test_the_warm_up_of_deep_gradient_compression_is_that_of_a_plain_loop(counting):
    optimizer = optax.chain(compress.momentum_correction(COUNTING[counting]()), compress.decoded(), optax.sgd(0.1))
    update, w, state = jax.jit(optimizer.update), jnp.asarray(X), optimizer.init(X)
    plain, u, v = X, 0 * X, 0 * X
    for fraction in WARM_UP:
        step, state = update(w**3, state)
        w += step
        u = 0.9 * u + plain**3
        v = v + u
        largest = plain_top_k(v, fraction)
        plain, u, v = plain - 0.1 * largest, u * (largest == 0), v - largest
    np.testing.assert_allclose(w, plain, atol=1e-5)


def rounds(method, targets):
    """The state after the warm-up and the traffic of each round, for clients with one example each."""
    population, state, traffic = data.population({"x": targets}, [1] * len(targets)), method.init(0 * X), []
    for t in range(len(WARM_UP)):
        state, metrics = method.round(state, sampling.full(steps=WORK.steps)(population, KEY, t), KEY)
        traffic.append(metrics["traffic"])
    return state, traffic


WORK = local.full_batch(lambda w, batch, key: jnp.sum((w[None] - batch["x"]) ** 2, (1, 2)) / 2, optax.sgd(0.5))
TARGETS = np.random.default_rng(1).normal(size=(3, *X.shape)).astype(np.float32)


def test_an_uplink_with_error_feedback_follows_the_round_and_counts_what_it_sends():
    uplink = compress.error_feedback(compress.top_k(schedule, max_fraction=0.25))
    state, traffic = rounds(algorithms.fedavg(WORK, uplink=uplink, num_clients=3), TARGETS)
    w, residuals = 0 * X, 0 * TARGETS
    for fraction in WARM_UP:
        whole = residuals + 0.5 * (w - TARGETS)
        messages = np.stack([plain_top_k(x, fraction) for x in whole])
        w, residuals = w - messages.mean(0), whole - messages
    np.testing.assert_allclose(state.params, w, atol=1e-6)
    assert [one.up.tolist() for one in traffic] == [3 * [plain_nbytes(fraction)] for fraction in WARM_UP]


def test_a_downlink_counts_what_it_sends():
    link = compress.top_k(schedule, max_fraction=0.25)
    _, traffic = rounds(algorithms.compressed_downlink(algorithms.fedavg(WORK), link, num_clients=3), TARGETS)
    assert [int(one.down[0]) for one in traffic] == [4 * D, *map(plain_nbytes, WARM_UP[1:])]


def test_an_all_reduce_sums_what_a_schedule_keeps():
    total = collectives.compressed.gathered(compress.top_k(schedule, max_fraction=0.25))
    found = jax.jit(jax.vmap(lambda x: total(x, "devices", round=1), axis_name="devices"))(TARGETS)
    np.testing.assert_allclose(found[0], sum(plain_top_k(x, WARM_UP[1]) for x in TARGETS), atol=1e-6)


def test_a_traced_fraction_beyond_its_bounds_gives_nan():
    decoded = jax.jit(jax.vmap(lambda x: compress.decode(sent(compress.top_k(x, max_fraction=0.1)))))
    assert np.isnan(decoded(np.float32([0.1, 0.1001, 0.0, np.nan]))).any((1, 2)).tolist() == [False, True, True, True]


def scheduled():
    return compress.top_k(schedule, max_fraction=0.25)


def on_a_ring():
    ring = collectives.compressed.ring(scheduled())
    return jax.vmap(lambda x: ring(x, "devices", round=1), axis_name="devices")(TARGETS)


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: compress.top_k(0.5, max_fraction=0.25), r"fraction=0.5, max_fraction=0.25\).*raise max_fraction"),
        (lambda: sent(compress.top_k(lambda t: 0.1 * t, max_fraction=0.25)), "fraction=0.3, max_fraction=0.25"),
        (lambda: compress.top_k(schedule), r"top_k\(fraction=<schedule>\).*max_fraction"),
        (lambda: compress.top_k(k=3, max_fraction=0.25), "without k"),
        (lambda: scheduled().update(X, scheduled().init(X)), r"round=None.*compress.seeded"),
        (on_a_ring, "does not pass the round number to its compressor"),
        (lambda: vertical.coded(scheduled())(X, KEY), "does not pass the round number to its compressor"),
        (
            lambda: compress.one_bit_adam(0.1, warmup=1, compressor=scheduled()).init(X),
            "does not pass the round number",
        ),
    ],
)
def test_a_fraction_that_cannot_be_followed_is_refused(call, words):
    with pytest.raises(ValueError, match=words):
        call()
