"""The round that most methods share."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
import quadratic
from methods import as_masked_integers
from problem import PARAMS, POPULATION, SIZES, cohort_of

from jfed import aggregate, algorithms, compress, local, run, sampling
from jfed.algorithms import compressed_downlink, fedadam, fedavg, federated, fedsgd
from jfed.clients import vectorised
from jfed.core import Population, make_cohort

KEY = jax.random.key(3)
WORK = local.sgd(problem.loss, optax.sgd(0.2), batch_size=4, epochs=2)


def test_fedavg_equals_a_plain_loop_over_clients():
    ids = [3, 0, 5, 1, 7]
    total = SIZES[ids].sum()
    expected = {k: np.zeros(v.shape) for k, v in PARAMS.items()}
    for i in ids:  # line by line: w <- sum n_k / n w_k
        w = problem.numpy_sgd_client(PARAMS, i, KEY, learning_rate=0.2, batch_size=4, epochs=2)
        expected = {k: expected[k] + SIZES[i] / total * w[k] for k in expected}
    algorithm = fedavg(WORK, client_map=vectorised())
    state, _ = jax.jit(algorithm.round)(algorithm.init(PARAMS), cohort_of(ids, WORK), KEY)
    problem.close(algorithm.params(state), expected)


QUADRATICS, SMALL = quadratic.population(), local.full_batch(quadratic.loss, optax.sgd(0.2), chunk_size=1)
REMEMBERS = federated(
    SMALL,
    server=optax.sgd(1.0, momentum=0.9),
    uplink=optax.trace(decay=0.9),
    num_clients=7,  # of eight
    client_map=vectorised(),
)
small_round = jax.jit(REMEMBERS.round)


def after(ids, weight=(1.0, 2.0, 3.0), sick=None, state=None):
    """State and metrics after a round of three clients on quadratics, of which one may have a NaN for an example."""
    examples = QUADRATICS.examples
    if sick is not None:
        examples = examples | {"b": examples["b"].at[sick].set(jnp.nan)}
    population = QUADRATICS._replace(examples=examples)
    cohort = make_cohort(population, jnp.array(ids), steps=SMALL.steps)
    cohort = cohort._replace(weight=jnp.array(weight, float))  # unchecked, as in a compiled program
    return small_round(REMEMBERS.init(jnp.zeros(3)) if state is None else state, cohort, KEY)


@pytest.mark.parametrize(
    ("ids", "given"),
    [
        ([3, 5, 2], {"sick": 5}),
        ([3, 5, 2], {"weight": [1.0, np.nan, 3.0]}),
        ([3, 5, 2], {"weight": [1.0, np.inf, 3.0]}),
        ([3, 5, 2], {"weight": [1.0, -1.0, 3.0]}),
        ([3, 7, 2], {}),
    ],
    ids=["NaN in its examples", "weight NaN", "infinite weight", "negative weight", "past num_clients"],
)
def test_a_client_that_cannot_count_is_dropped_whole_and_counted(ids, given):
    """It is then as if absent: nobody else notices, and it keeps its memory."""
    start, _ = after([5, 3, 1])
    state, metrics = after(ids, state=start, **given)
    expected, without = after([3, 5, 2], weight=[1.0, 0.0, 3.0], state=start)
    problem.close(state, expected)
    np.testing.assert_array_equal(state.uplink.trace[5], start.uplink.trace[5])
    assert np.any(state.uplink.trace[3] != start.uplink.trace[3]) and not np.any(state.uplink.trace[4])
    assert (int(metrics["dropped"]), int(metrics["reports"])) == (1, 2)
    assert (int(without["dropped"]), int(without["reports"])) == (0, 2)
    np.testing.assert_allclose(metrics["loss"], without["loss"], rtol=1e-6)


@pytest.mark.parametrize(
    "given",
    [{"ids": [8, 8, 8]}, {"ids": [3, 5, 2], "weight": [0.0, 0.0, 0.0]}, {"ids": [5, 5, 5], "sick": 5}],
    ids=["no client", "all weights 0", "all dropped"],
)
def test_a_round_without_reports_changes_neither_model_nor_server(given):
    state, _ = after([3, 5, 1])
    ended, metrics = after(state=state, **given)
    problem.close(ended._replace(round=state.round), state, tolerance=0)
    assert int(metrics["reports"]) == 0 and np.isnan(metrics["loss"]) and int(ended.round) == 2


def test_a_client_drawn_twice_counts_twice_and_remembers_once():
    problem.close(after([3, 5, 3], weight=[1.0, 2.0, 1.0])[0], after([3, 5, 8], weight=[2.0, 2.0, 0.0])[0])


@functools.cache
def compiled(method, work, **options):
    algorithm = method(work, client_map=vectorised(), **options)
    return algorithm, jax.jit(algorithm.round)


def moved(ids=(3, 5, 2), weight=(1.0, 2.0, 3.0), method=fedavg, work=SMALL, **options):
    """How far a round moves a model, from 0, and its metrics."""
    algorithm, one_round = compiled(method, work, **options)
    cohort = make_cohort(QUADRATICS, jnp.array(ids), steps=work.steps, weight=jnp.array(weight))
    state, metrics = one_round(algorithm.init(jnp.zeros(3)), cohort, KEY)
    return algorithm.params(state), metrics


def test_integers_under_masks_add_up_to_fedavg():
    encoding, sent = as_masked_integers(), []

    def spied_encode(weighted, shared, client, row):
        assert client.state == ()  # the method's own memory, which FedAvg has not
        sent.append(encoding.encode(weighted, shared, client, row))
        return sent[-1]

    weight = (2.0, 0.0, 3.0)
    found, _ = moved(weight=weight, summed_as=encoding._replace(encode=spied_encode))
    problem.close(found, moved(weight=weight)[0], 1e-4)
    assert {x.dtype for x in jax.tree.leaves(sent)} == {jnp.dtype("uint32")}


def test_divided_by_a_fixed_weight_a_client_counts_the_same_whoever_else_reports():
    def part(weight):
        return moved(weight=weight, normalise_by=6.0)[0]

    whole = moved()[0]
    problem.close(part((1.0, 2.0, 3.0)), whole)
    problem.close(part((1.0, 0.0, 0.0)) + part((0.0, 2.0, 0.0)) + part((0.0, 0.0, 3.0)), whole)


def test_messages_and_bytes_are_counted_truthfully():
    in_halves = optax.stateless(lambda updates, params: updates.astype(jnp.bfloat16))
    _, metrics = moved(ids=(3, 8, 7), weight=(0.0, 1.0, 1.0), uplink=in_halves)
    ids, up, down, _ = metrics["traffic"]
    assert ids.tolist() == [3, 8, 7]
    assert up.tolist() == [0, 0, 2 * 3]  # the first weighs nothing, the second is an empty slot
    assert down.tolist() == [4 * 3, 0, 4 * 3]
    assert int(metrics["steps"]) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "uplink",
    [None, compress.natural(), compress.low_precision("bfloat16"), compress.quantize(8)],
    ids=["none", "natural", "bfloat16", "quantize"],
)
def test_an_update_that_overflows_once_weighted_is_dropped(uplink):
    def finish(shared, who, carry):
        kept, added = SMALL.finish(shared, who, carry)
        return jnp.where(who.ids == 5, 2e38, kept), added

    found, metrics = moved(work=SMALL._replace(finish=finish), uplink=uplink)
    problem.close(found, moved(weight=(1.0, 0.0, 3.0), uplink=uplink)[0])
    assert int(metrics["dropped"]) == 1


@pytest.mark.slow
def test_a_loss_that_is_not_finite_does_not_spoil_the_rounds_loss():
    def finish(shared, who, carry):
        kept, added = SMALL.finish(shared, who, carry)
        return kept, added | {"loss": jnp.where(who.ids == 5, jnp.nan, added["loss"])}

    _, metrics = moved(work=SMALL._replace(finish=finish))
    np.testing.assert_allclose(metrics["loss"], moved(weight=(1.0, 0.0, 3.0))[1]["loss"], rtol=1e-6)
    assert int(metrics["reports"]) == 3


@pytest.mark.slow
def test_uplink_and_server_are_given_keys_and_the_uplinks_differ_by_client():
    def noisy(updates, state, params=None, *, key, round, **extra_args):
        return jax.random.normal(key) + 0.0 * updates + round, state

    noise = optax.GradientTransformationExtraArgs(lambda params: optax.EmptyState(), noisy)
    one, other = (moved(weight=w, uplink=noise)[0] for w in ((1.0, 0.0, 0.0), (0.0, 1.0, 0.0)))
    by_server, _ = moved(method=federated, server=noise)
    assert len({float(x[0]) for x in (one, other, -by_server, by_server)}) == 4


@pytest.mark.filterwarnings("ignore:training in half precision")
def test_messages_more_precise_than_the_model_leave_its_state_as_precise_as_it_was():
    params = jax.tree.map(lambda p: p.astype(jnp.bfloat16), PARAMS)
    robust = {"aggregator": aggregate.centred_clipping(1.0), "server": optax.sgd(1.0, momentum=0.9)}
    method = federated(WORK, uplink=compress.error_feedback(compress.top_k(0.5)), num_clients=12, **robust)
    state = jax.eval_shape(method.init, params)
    after, _ = jax.eval_shape(method.round, state, cohort_of([3, 0], WORK), KEY)
    assert after == state


@pytest.mark.parametrize(
    "make",
    [
        functools.partial(fedadam, learning_rate=1e-3, tau=1e-5),
        pytest.param(functools.partial(federated, server=optax.adam(1e-3)), marks=pytest.mark.slow),
        pytest.param(
            functools.partial(algorithms.scaffold, server=optax.adam(1e-3), num_clients=1), marks=pytest.mark.slow
        ),
    ],
    ids=["fedadam", "adam", "scaffold"],
)
@pytest.mark.filterwarnings("ignore:training in half precision")
def test_a_server_steps_a_model_in_float16_as_one_in_float32(make):
    work = local.full_batch(lambda w, x, key: x * w.astype(float), optax.sgd(1.0), chunk_size=1)
    cohort = make_cohort(Population(np.float32([1e-3]), np.int32([0]), np.int32([1])), np.arange(1), steps=work.steps)
    method = make(work, client_map=vectorised())  # the square of a change of 1e-3, times 1 - b2, is 0 in float16
    state, _ = method.round(method.init(jnp.zeros((), jnp.float16)), cohort, KEY)
    assert state.params.dtype == jnp.float16
    np.testing.assert_allclose(state.params, -1e-3, rtol=0.1)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:training in half precision")
def test_half_precision_and_traced_hyperparameters_pass_through_a_compiled_run():
    params = jax.tree.map(lambda p: p.astype(jnp.bfloat16), PARAMS)

    def whole_run(b1):
        algorithm = fedadam(WORK, learning_rate=0.05, b1=b1)
        sampler = sampling.uniform(3, steps=WORK.steps)
        return run.scan_rounds(algorithm, sampler, POPULATION, algorithm.init(params), KEY, rounds=2)[0].params

    for result in (whole_run(0.9), jax.tree.map(lambda x: x[0], jax.vmap(whole_run)(jnp.array([0.9])))):
        assert all(leaf.dtype == jnp.bfloat16 and np.isfinite(leaf.astype(float)).all() for leaf in result.values())


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda loss: local.sgd(loss, optax.sgd(0.2), batch_size=4),
        lambda loss: local.full_batch(loss, optax.sgd(0.2), chunk_size=4),
    ],
    ids=["sgd", "full_batch"],
)
def test_a_round_can_be_differentiated_and_an_empty_slot_does_not_spoil_it(make):
    def bias_after(scale, ids):
        work = make(lambda *batch: scale * problem.loss(*batch))
        algorithm = fedavg(work, client_map=vectorised(max_steps=3))
        return algorithm.round(algorithm.init(PARAMS), cohort_of(ids, work), KEY)[0].params["b"][0]

    both = jax.jit(jax.value_and_grad(bias_after))
    ids = jnp.array([3, 5, 5])
    _, slope = both(1.0, ids)
    (above, _), (below, _) = both(1.05, ids), both(0.95, ids)
    np.testing.assert_allclose(slope, (above - below) / 0.1, rtol=2e-2)
    pair, with_empty_slot = (both(1.0, jnp.array(i))[1] for i in ([3, 5, 3], [3, 5, 12]))
    assert np.isfinite(with_empty_slot) and not np.isclose(with_empty_slot, pair)
    np.testing.assert_allclose(with_empty_slot, jax.jit(jax.grad(bias_after))(1.0, jnp.array([3, 5])), rtol=1e-5)


def test_messages_of_four_gigabytes_are_counted():
    huge = {"w": jax.ShapeDtypeStruct((2**30 + 1,), jnp.float32)}
    work = local.gradient(lambda w, batch, key: batch["x"][:, 0] * w["w"][0], chunk_size=4)
    plain = fedsgd(work, learning_rate=0.1, client_map=vectorised())
    for algorithm in (plain, compressed_downlink(plain, compress.low_precision("bfloat16"), num_clients=12)):
        state = jax.eval_shape(algorithm.init, huge)
        _, metrics = jax.eval_shape(algorithm.round, state, cohort_of([1], work), KEY)
        assert metrics["traffic"].up.dtype == metrics["traffic"].down.dtype == jnp.float32


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "options"),
    [
        pytest.param(name, options, marks=() if name == "scaffold" else pytest.mark.slow)
        for name, options in {
            "fednova": {},
            "qfedavg": {"q": 1.0, "learning_rate": 0.2},
            "afl": {"learning_rate": 0.1, "num_clients": 8},
            "mimelite": {},
            "scaffold": {"num_clients": 8},
        }.items()
    ],
)
def test_an_uplink_sees_the_update_and_not_the_numbers_sent_beside_it(method, options):
    """Halved on the way, the model moves half as far; were those numbers halved too, it would move as far as ever."""
    make = getattr(algorithms, method)
    found, _ = moved(method=make, uplink=optax.scale(0.5), **options)
    problem.close(found, 0.5 * moved(method=make, **options)[0])


@pytest.mark.slow
def test_an_uplink_that_looks_at_params_finds_them_in_the_shape_of_the_message():
    cohort, decays = cohort_of([3, 5, 7], WORK), optax.add_decayed_weights(0.5)
    found, plain = (
        jax.jit(method.round)(method.init(PARAMS), cohort, KEY)[0].params
        for method in (algorithms.scaffold(WORK, num_clients=12, uplink=uplink) for uplink in (decays, None))
    )
    problem.close(found, jax.tree.map(lambda w, w_0: w - 0.5 * w_0, plain, PARAMS))


def trace_with_uplink(change, **options):
    method = federated(WORK, uplink=optax.stateless(lambda update, params: change(update)), **options)
    jax.eval_shape(lambda: method.round(method.init(PARAMS), cohort_of([0, 1], WORK), KEY))


def test_a_message_that_does_not_decode_to_the_shapes_of_the_model_is_named():
    with pytest.raises(ValueError, match=r"uplink.*shape \(.*\) decodes to shape .*compress.operator"):
        trace_with_uplink(functools.partial(jax.tree.map, jnp.ravel))
    with pytest.raises(ValueError, match=r"uplink.*2 arrays decodes to 1"):
        trace_with_uplink(lambda update: update["b"])


def test_a_message_that_is_broadcast_into_the_model_is_refused_unless_the_server_decodes_it():
    means = functools.partial(jax.tree.map, jnp.mean)
    trace_with_uplink(means, server=optax.stateless(lambda mean, params: jax.tree.map(jnp.full_like, params, mean)))
    with pytest.raises(ValueError, match=r"decodes to shape \(\), and would be broadcast"):
        trace_with_uplink(means)
