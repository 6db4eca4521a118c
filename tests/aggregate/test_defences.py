"""Each defence against a plain version in float64, also in rounds of few clients and of equal updates."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers import plain_defences as plain
from helpers.cases import cases
from helpers.plain_defences import CLIENTS, KEY, NUMBERS, SLOTS, as_rows, as_tree, first_round, make_rounds, slots_by_id

from jfed import aggregate, local
from jfed.aggregate.filters import _some_coordinates

ROUNDS = make_rounds()


@functools.partial(jax.jit, static_argnums=(1, 2))
def draw_coordinates(keys, sizes, share):
    """For each key the coordinates that DnC draws, counted from 1, among zeros; the leaves have these sizes."""
    leaves = jnp.split(jnp.arange(1, sum(sizes) + 1)[None], np.cumsum(sizes)[:-1], axis=1)
    return jax.vmap(lambda key: jnp.concatenate(_some_coordinates(key, leaves, share), axis=1)[0])(keys)


def dnc_on_its_coordinates(x, weights):
    drawn = np.asarray(draw_coordinates(jax.random.split(KEY, 3), (3, 12), 0.4))
    return plain.dnc(x, 2, [row[row > 0] - 1 for row in drawn])


def nnm_before_median(x, weights):
    return np.median(plain.nearest_means(x, 3), axis=0), plain.everybody(x)


DEFENCES = {
    "bulyan": (aggregate.bulyan(2), lambda x, weights: plain.bulyan(x, 2)),
    "dnc": (aggregate.dnc(2, coordinates=0.4, iterations=3), dnc_on_its_coordinates),
    "flame": (aggregate.flame(noise=0.0), lambda x, weights: plain.flame(x, plain.MODEL)),
    "fltrust": (plain.trusting(), lambda x, weights: plain.fltrust(x)),
    "norm_clipping": (aggregate.norm_clipping(), lambda x, weights: plain.norm_clipping(x)),
    "rlr": (aggregate.rlr(4), lambda x, weights: plain.rlr(x, weights, 4)),
    "nnm": (aggregate.nnm(aggregate.median(), 3), nnm_before_median),
    "f_of_1": (aggregate.bulyan(1), lambda x, weights: plain.bulyan(x, 1)),
    "all_coordinates": (aggregate.dnc(3, coordinates=1.0), lambda x, weights: plain.dnc(x, 3, [np.arange(NUMBERS)])),
    "clustered_updates": (aggregate.flame(noise=0.0, cluster="updates"), lambda x, weights: plain.flame(x)),
    "steps_of_the_work": (plain.trusting(steps=None), lambda x, weights: plain.fltrust(x, steps=1)),
    "no_history": (aggregate.foolsgold(history=False), lambda x, weights: plain.foolsgold(x)),
    "first_history": (aggregate.foolsgold(CLIENTS), lambda x, weights: plain.foolsgold(x)),
    "fixed_norm": (aggregate.norm_clipping(0.3), lambda x, weights: plain.norm_clipping(x, 0.3)),
}
USUAL = ["bulyan", "dnc", "flame", "fltrust", "norm_clipping", "rlr", "nnm"]
defences = pytest.mark.parametrize("name", cases(*USUAL, further=[name for name in DEFENCES if name not in USUAL]))


@functools.cache
def program(name):
    return jax.jit(functools.partial(first_round, DEFENCES[name][0]))


def assert_plain(name, rounds, tolerance=2e-6):
    for x, weights, ids in zip(*rounds, strict=True):
        found, left_out = program(name)(x, weights, ids)
        here = slots_by_id(weights, ids)
        expected, kept = DEFENCES[name][1](x[here].astype(float), weights[here].astype(float))
        np.testing.assert_allclose(as_rows(found), expected, atol=tolerance, rtol=0)
        np.testing.assert_array_equal(np.flatnonzero(left_out), np.sort(here[~kept]))


@defences
def test_a_defence_agrees_with_numpy(name):
    assert_plain(name, ROUNDS)


@pytest.mark.slow
@pytest.mark.parametrize("name", DEFENCES)
def test_in_double_precision_it_agrees_to_twelve_digits(name):
    x, weights, ids = (array[:2] for array in ROUNDS)
    with jax.enable_x64(True):
        run = jax.jit(functools.partial(first_round, DEFENCES[name][0], model=as_tree(plain.MODEL)))
        for rows, amounts, clients in zip(x.astype(float), weights.astype(float), ids, strict=True):
            here = slots_by_id(amounts, clients)
            expected, _ = DEFENCES[name][1](rows[here], amounts[here])
            np.testing.assert_allclose(as_rows(run(rows, amounts, clients)[0]), expected, atol=1e-12, rtol=0)
        single, _ = jax.jit(functools.partial(first_round, DEFENCES[name][0]))(x[0], weights[0], ids[0])
        assert single["w"].dtype == jnp.float32


@pytest.mark.parametrize(
    "name", cases("bulyan", "flame", "fltrust", "norm_clipping", "rlr", "nnm", further=["first_history"])
)
def test_rounds_of_one_to_three_clients_are_no_exception(name):
    assert_plain(name, make_rounds((1, 1, 2, 2, 2, 3, 3)))


def test_dnc_keeps_one_client_if_it_should_leave_out_all():
    for x, weights, ids in zip(*make_rounds((1, 2)), strict=True):
        found, left_out = program("dnc")(x, weights, ids)
        (kept,) = x[(weights > 0) & ~np.asarray(left_out)]
        np.testing.assert_allclose(as_rows(found), kept, rtol=1e-6)


@defences
def test_updates_of_zero_give_zero(name):
    x, weights, ids = (array[2] for array in ROUNDS)
    assert not as_rows(program(name)(np.zeros_like(x), weights, ids)[0]).any()


@defences
def test_equal_updates_are_treated_like_one(name):
    _, weights, ids = (array[2] for array in ROUNDS)
    for row in ROUNDS[0][0]:
        same = np.tile(row, (SLOTS, 1))
        if "history" in name:  # all are sybils
            expected = np.zeros(NUMBERS)
        elif name in ("fltrust", "steps_of_the_work", "fixed_norm"):  # these change its length
            expected, _ = DEFENCES[name][1](same[:1].astype(float), None)
        else:
            expected = row
        np.testing.assert_allclose(as_rows(program(name)(same, weights, ids)[0]), expected, atol=2e-6)


@pytest.mark.parametrize("max_norm", cases(0.35, further=[None]))
def test_foolsgold_follows_numpy_over_rounds_with_changing_cohorts(max_norm):
    aggregator = aggregate.foolsgold(CLIENTS, max_norm=max_norm)
    update, state = jax.jit(aggregator.update), aggregator.init(problem.PARAMS)
    sums, rates = np.zeros((CLIENTS, NUMBERS)), []
    for x, weights, ids in zip(*ROUNDS, strict=True):
        found, state = update(as_tree(x), state, weights=weights, ids=ids)
        here = slots_by_id(weights, ids)
        updates = plain.clipped(x[here].astype(float), max_norm or np.inf)
        sums[ids[here]] += updates
        np.testing.assert_allclose(as_rows(found), plain.foolsgold(updates, sums[ids[here]])[0], atol=2e-6)
        rates.extend(plain.foolsgold_rates(sums[ids[here]]))
    np.testing.assert_allclose(as_rows(state.history), sums, atol=2e-6)
    assert {0.0, 1.0} < set(rates)


@pytest.mark.slow
def test_foolsgold_takes_no_client_for_its_own_sybil_and_ignores_unknown_ids():
    aggregator, x = aggregate.foolsgold(3), jnp.array([[4.0, 0.0], [4.0, 0.0], [0.0, 3.0], [0.0, 5.0]])
    found, state = aggregator.update(x, aggregator.init(x[0]), weights=jnp.ones(4), ids=jnp.array([0, 0, 2, 3]))
    np.testing.assert_allclose(found, [8 / 3, 1], rtol=1e-6)
    np.testing.assert_array_equal(state.history, [[8, 0], [0, 0], [0, 3]])


@pytest.mark.parametrize("name", cases("norm_clipping", further=["flame"]))
def test_noise_is_gaussian_of_the_stated_deviation_and_new_for_each_leaf_and_key(name):
    size = 4000
    x = np.array([1.0, 2.0, 3.0, 4.0, 50.0, 9.0], np.float32)[:, None] * np.full(size, (2 * size) ** -0.5, np.float32)
    weights = np.array([1, 1, 1, 1, 1, 0], np.float32)  # the median norm is 3
    aggregator, deviation = {
        "norm_clipping": (lambda noise: aggregate.norm_clipping(2.0, noise=noise), 0.5),
        "flame": (lambda noise: aggregate.flame(noise=noise, cluster="updates"), 0.5 * 3),
    }[name]

    @jax.jit
    def run(x, noise, key):
        return aggregator(noise).update([x, x], optax.EmptyState(), weights=weights, key=key)[0]

    noise = np.concatenate([np.subtract(run(x, 0.5, key), run(x, 0.0, key)) for key in jax.random.split(KEY)])
    noise /= deviation
    assert abs(noise.mean()) < 4 / np.sqrt(noise.size)
    assert abs(noise.std() - 1) < 4 / np.sqrt(2 * noise.size)  # 2.2 %
    assert abs(np.mean(noise**4) - 3) < 4 * np.sqrt(96 / noise.size)
    assert np.abs(np.corrcoef(noise) - np.eye(4)).max() < 4 / np.sqrt(size)


@pytest.mark.slow
def test_flame_stays_finite_if_half_of_the_norms_overflow():
    x, weights, ids = (array[0] for array in make_rounds((2,)))
    x[np.argmax(weights)] = 1e30
    assert np.abs(as_rows(first_round(aggregate.flame(), x, weights, ids)[0])).max() < 10


@pytest.mark.parametrize(
    ("sizes", "share"),
    cases(((7, 1, 0, 11, 4), 0.3), further=[((7, 1, 13), 0.2), ((5, 3), 0.75), ((2, 1), 0.1), ((3, 4), 1.0)]),
)
def test_each_coordinate_is_drawn_equally_often_and_never_twice(sizes, share):
    draws, size = 4000, sum(sizes)
    drawn = np.asarray(draw_coordinates(jax.random.split(KEY, draws), sizes, share))
    times = np.sum(drawn[:, :, None] == np.arange(1, size + 1), axis=1)
    chance = max(share, 1 / size)
    assert times.max() == 1
    assert np.abs(times.mean(0) - chance).max() <= 4 * np.sqrt(chance * (1 - chance) / draws)
    if size > 20:  # far coordinates are drawn independently, not at a fixed stride
        assert np.abs(np.corrcoef(times.T)[0, 5:]).max() < 4 / np.sqrt(draws)


def trusting_at(rate):
    return aggregate.fltrust(local.full_batch(problem.loss, optax.sgd(rate)), plain.ROOT, steps=2)


TRACED = {
    "max_norm": (aggregate.norm_clipping, [0.2, 0.5]),
    "noise": (lambda noise: aggregate.norm_clipping(noise=noise), [0.0, 0.5]),
    "threshold": (aggregate.rlr, [2.0, 5.0]),
    "lambda": (lambda noise: aggregate.flame(noise=noise), [0.0, 0.5]),
    "clipped_history": (lambda bound: aggregate.foolsgold(CLIENTS, max_norm=bound), [0.2, 0.5]),
    "server_rate": (trusting_at, [0.1, 0.4]),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", TRACED)
def test_float_hyperparameters_run_side_by_side_as_they_run_alone(name):
    make, values = TRACED[name]

    def run(value):
        return first_round(make(value), *(jnp.asarray(array[2]) for array in ROUNDS))[0]

    together = as_rows(jax.jit(jax.vmap(run))(jnp.array(values)))
    alone = [as_rows(jax.jit(functools.partial(run, value))()) for value in values]
    np.testing.assert_allclose(together, alone, atol=2e-6)
    assert np.abs(alone[0] - alone[1]).max() > 1e-3


def traced(aggregator, params=None, **given):
    stack = as_tree(ROUNDS[0][0])
    return jax.eval_shape(lambda: aggregator.update(stack, optax.EmptyState(), params, weights=ROUNDS[1][0], **given))


WORK = local.gradient(problem.loss)
REFUSED = {
    r"bulyan\(byzantine=-1\)": lambda: aggregate.bulyan(-1),
    r"dnc\(byzantine=0.2\)": lambda: aggregate.dnc(0.2),
    r"dnc\(coordinates=0\)": lambda: aggregate.dnc(1, coordinates=0),
    r"dnc\(coordinates=1000\).*the fraction": lambda: aggregate.dnc(1, coordinates=1000),
    r"dnc\(iterations=0\)": lambda: aggregate.dnc(1, iterations=0),
    r"dnc\(key=None\)": lambda: traced(aggregate.dnc(1)),
    r"flame\(noise=-1\)": lambda: aggregate.flame(noise=-1),
    r"flame\(cluster='weights'\)": lambda: aggregate.flame(cluster="weights"),
    r"flame: .*no params": lambda: traced(aggregate.flame(), key=KEY),
    r"flame: .*different shapes": lambda: traced(aggregate.flame(), jnp.zeros(3), key=KEY),
    r"fltrust\(work=": lambda: aggregate.fltrust(problem.loss, plain.ROOT),
    r"fltrust\(examples\): all": lambda: aggregate.fltrust(WORK, {"x": np.ones((3, 4)), "y": np.ones(2)}),
    r"fltrust\(examples\).*at least one": lambda: aggregate.fltrust(WORK, np.ones((0, 4))),
    r"fltrust\(steps=0\)": lambda: plain.trusting(steps=0),
    r"fltrust: .*no params": lambda: traced(plain.trusting(), key=KEY),
    r"fltrust\(key=None\)": lambda: traced(plain.trusting(), problem.PARAMS),
    r"foolsgold\(num_clients=None\)": aggregate.foolsgold,
    r"foolsgold\(history=3\)": lambda: aggregate.foolsgold(4, history=3),
    r"foolsgold\(max_norm=0\)": lambda: aggregate.foolsgold(4, max_norm=0),
    r"norm_clipping\(max_norm=0\)": lambda: aggregate.norm_clipping(0),
    r"norm_clipping\(noise=nan\)": lambda: aggregate.norm_clipping(noise=np.nan),
    r"norm_clipping\(key=None\)": lambda: traced(aggregate.norm_clipping(noise=0.1)),
    r"rlr\(threshold=-1\)": lambda: aggregate.rlr(-1),
    r"nnm\(byzantine=-1\)": lambda: aggregate.nnm(aggregate.median(), -1),
    r"bucketing\(aggregator\).*history=False": lambda: aggregate.bucketing(aggregate.foolsgold(4), 2),
}


@pytest.mark.parametrize("said", REFUSED)
def test_bad_arguments_are_refused_in_one_line(said):
    with pytest.raises(ValueError, match=said) as error:
        REFUSED[said]()
    assert "\n" not in str(error.value)


def test_fltrust_says_that_it_cannot_train_a_model_whose_head_stays_at_the_clients():
    def traced(loss):
        rule, body = aggregate.fltrust(local.gradient(loss), np.ones(2, np.float32)), {"body": 1.0, "head": None}
        return jax.eval_shape(rule.update, body | {"body": np.ones(3)}, (), body, weights=np.ones(3), key=KEY)

    with pytest.raises(ValueError, match="as in fedper, use another aggregator"):
        traced(lambda w, x, key: x * w["body"] * w["head"])
    traced(lambda w, x, key: x * w["body"])


@pytest.mark.parametrize(
    ("rule", "words"),
    [(aggregate.rlr, "reverses every coordinate"), (functools.partial(aggregate.multi_krum, 1), "leaves out none")],
)
def test_a_rule_is_refused_if_it_counts_more_messages_than_it_gets(rule, words):
    def trace(aggregator, slots):
        stack, weights = jnp.ones((slots, 2)), jnp.ones(slots)
        jax.eval_shape(lambda: aggregator.update(stack, aggregator.init(stack[0]), weights=weights, key=KEY))

    trace(rule(4), slots=4)
    with pytest.raises(ValueError, match=f"at most 3 messages a round, so it {words}"):
        trace(rule(4), slots=3)
    with pytest.raises(ValueError, match="at most 3 messages"):
        trace(aggregate.bucketing(rule(4), 2), slots=6)
