"""Asynchronous descent, against plain descent, plain-Python oracles and the stability limit of delayed descent."""

import functools
import heapq

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jfed import availability, core, run
from jfed._training import _keys
from jfed.parallel.server import _server
from jfed.parallel.server.arrivals import Arrivals, Event, Trace, recorded, simulated, trace
from jfed.parallel.server.asynchronous import (
    adaptive_delay_compensation,
    asynchronous,
    per_age,
    random_batch,
    scale_by_age,
)

KEY = jax.random.key(7)
N = 4
X = np.random.default_rng(1).normal(size=(40, 3)).astype(np.float32)
POPULATION = core.Population({"x": X, "y": X @ np.float32([1.0, -2.0, 0.5]) + 0.3}, np.int32([0]), np.int32([40]))
PARAMS = {"w": np.zeros(3, np.float32), "b": np.zeros((), np.float32)}
HEAVY = jax.jit(availability.lognormal(1.0, sigma=1.5))


def whole(population, key, t):
    return population.examples


def loss(params, batch, key):
    return (batch["x"] @ params["w"] + params["b"] - batch["y"]) ** 2 / 2


def make(optimizer, arrivals, workers=N, **options):
    return asynchronous(loss, optimizer, workers=workers, arrivals=arrivals, batch=random_batch(5), **options)


def train(algorithm, rounds, params=PARAMS, key=KEY):
    return run.scan_rounds(algorithm, whole, POPULATION, algorithm.init(params), key, rounds=rounds)


def trace_of(metrics):
    return Trace(*(metrics[name] for name in Trace._fields))


def seed_of(key):
    return _server.seed_of(run.rounds.keys_of_round(key, 0)[1])


def same(a, b, tolerance=0.0):
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=tolerance, atol=tolerance), a, b)


@jax.jit
def all_batches(key):
    """The first 70 batches of each worker, leaves [N, 70, 5, ...]."""

    def one(worker, iteration):
        own = jax.random.fold_in(jax.random.fold_in(jax.random.key(seed_of(key)), worker), iteration)
        return random_batch(5)(POPULATION.examples, jax.random.split(own)[0], worker)

    return jax.vmap(lambda worker: jax.vmap(lambda i: one(worker, i))(jnp.arange(70)))(jnp.arange(N))


def descend(optimizer, batches):
    """Plain descent, a loop in Python."""

    @jax.jit
    def step(params, state, batch):
        value, gradient = jax.value_and_grad(lambda p: jnp.mean(loss(p, batch, None)))(params)
        updates, state = optimizer.update(gradient, state, params)
        return optax.apply_updates(params, updates), state, value

    params, state, losses = PARAMS, optimizer.init(PARAMS), []
    for batch in batches:
        params, state, value = step(params, state, batch)
        losses.append(value)
    return params, np.array(losses)


@pytest.mark.slow
def test_one_worker_is_plain_descent():
    method = make(optax.adam(0.1), simulated(HEAVY), workers=1)
    state, metrics = train(method, 20)
    drawn = all_batches(KEY)
    params, losses = descend(optax.adam(0.1), [jax.tree.map(lambda x, i=i: x[0, i], drawn) for i in range(20)])
    same((method.params(state), metrics["loss"]), (params, losses), 1e-6)
    assert not metrics["staleness"].any()


@pytest.mark.slow
def test_lockstep_with_a_full_buffer_is_synchronous_data_parallel_descent():
    optimizer = optax.sgd(0.1, momentum=0.9)
    method = make(optimizer, simulated(HEAVY, bound=0), buffer=N)
    state, metrics = train(method, 6 * N)
    drawn = all_batches(KEY)
    together = [jax.tree.map(lambda x, i=i: x[:, i].reshape(5 * N, *x.shape[3:]), drawn) for i in range(6)]
    params, losses = descend(optimizer, together)
    same(method.params(state), params, 1e-6)
    same(metrics["loss"].reshape(6, N).mean(1), losses, 1e-6)
    assert not metrics["staleness"].any() and int(state.server.steps) == 6


def records_value():
    """An optimizer that changes nothing, and keeps the last loss that it was given."""

    def update_fn(updates, state, params, *, value, **extra):
        return updates, value

    return optax.GradientTransformationExtraArgs(lambda params: jnp.zeros(()), update_fn)


STALE = simulated(HEAVY, bound=2)
BY_HAND = {
    "optimizer": optax.chain(optax.sgd(0.05, momentum=0.9), records_value()),
    "correction": optax.chain(adaptive_delay_compensation(0.5, decay=0.9), scale_by_age(per_age)),
    "buffer": 3,
}


@functools.cache
def sixty():
    """A method with all its options, and its run of sixty gradients."""
    method = make(arrivals=STALE, **BY_HAND)
    return method, *train(method, 60)


def test_a_run_is_that_written_out_by_hand():
    """Batches by worker and count, adaptive delay compensation, `eta / age`, a buffer, then momentum at the server."""
    method, state, metrics = sixty()
    drawn = jax.tree.map(lambda x: np.asarray(x, float), all_batches(KEY))
    w, held, at, sent, steps, losses, ages = np.zeros(4), [np.zeros(4)] * N, [0] * N, [0] * N, 0, [], []
    m, v, total = np.zeros(4), np.zeros(4), np.zeros(4)
    for t, worker in enumerate(np.asarray(metrics["worker"])):
        x, y = (drawn[name][worker, sent[worker]] for name in "xy")
        x = np.concatenate([x, np.ones((5, 1))], 1)
        error = x @ held[worker] - y
        g = x.T @ error / 5
        v = 0.9 * v + 0.1 * g * g
        g = g + 0.5 / np.sqrt(v + 1e-7) * g * g * (w - held[worker])
        ages.append(steps - at[worker])
        total = total + g / max(ages[-1], 1)
        losses.append(np.mean(error**2) / 2)
        sent[worker] += 1
        if (t + 1) % 3 == 0:
            m = 0.9 * m + total / 3
            w, total, steps = w - 0.05 * m, np.zeros(4), steps + 1
        for other in np.flatnonzero(np.asarray(metrics["fetched"])[t]):
            held[other], at[other] = w, steps
    np.testing.assert_array_equal(metrics["staleness"], ages)
    assert max(ages) > 2
    same((method.params(state), metrics["loss"]), ({"w": w[:3], "b": w[3]}, np.array(losses)), 2e-4)
    np.testing.assert_allclose(state.server.optimizer[1], np.mean(losses[-3:]), rtol=1e-4)


def test_a_trace_simulated_alone_or_replayed_gives_the_same_bits():
    _, state, metrics = sixty()
    happened = trace_of(metrics)
    same(trace(STALE, workers=N, key=KEY, length=60), happened)
    again = train(make(arrivals=recorded(happened), **BY_HAND), 60)
    same((state.server, metrics), (again[0].server, again[1]))


@pytest.mark.slow
def test_a_run_cut_in_two_is_the_same_run_and_its_first_state_can_be_donated():
    method, state, metrics = sixty()
    half, first = run.scan_rounds(method, whole, POPULATION, method.init(PARAMS), KEY, rounds=30, donate=True)
    end, second = run.scan_rounds(method, whole, POPULATION, half, KEY, rounds=30, start=30, donate=True)
    same((end.server, jax.tree.map(lambda a, b: jnp.concatenate([a, b]), first, second)), (state.server, metrics))


def test_runs_of_other_keys_meet_other_speeds_and_batches():
    method, _, one = sixty()
    other = train(method, 60, key=jax.random.key(8))[1]
    assert np.all(one["seconds"] != other["seconds"]) and np.all(one["loss"] != other["loss"])


def test_a_round_returns_a_state_of_the_types_it_takes():
    """So nothing compiles after the first."""
    method = make(arrivals=STALE, **BY_HAND)
    state = method.init({"w": np.zeros(3, np.float32), "b": 0.0})  # weakly typed
    after, _ = jax.eval_shape(method.round, state, POPULATION.examples, KEY)
    types = [[(x.shape, x.dtype, x.weak_type) for x in map(jax.typeof, jax.tree.leaves(s))] for s in (state, after)]
    assert types[0] == types[1]


def test_where_time_is_not_finite_the_model_is_not_a_number():
    """Since no worker ever arrives, or a recorded trace has ended."""
    arrivals = Arrivals(
        lambda workers: jnp.ones(()),
        lambda seconds, sent, seed, t: (seconds, Event(jnp.int32(0), jnp.array([True]), seconds)),
    )
    method = make(optax.sgd(0.1), arrivals, workers=1)
    state, step = method.init(PARAMS), jax.jit(method.round)
    for seconds in (1.0, jnp.inf, jnp.nan):
        after, _ = step(state._replace(queue=np.float32(seconds)), POPULATION.examples, KEY)
        check = np.isfinite if seconds == 1 else np.isnan
        assert check(method.params(after)["w"]).all()
    short = recorded(Trace(np.array([0]), np.array([[True] * N]), np.array([1.0])))
    assert np.isnan(short.next((), None, None, jnp.int32(1))[1].seconds)


@pytest.mark.slow
@pytest.mark.parametrize("delay, limit", [(0, 2), (1, 1), (2, 0.618034), (4, 0.347296), (8, 0.184537), (16, 0.095164)])
def test_equal_workers_meet_the_stability_limit_of_delayed_descent(delay, limit):
    h, steps = 4.0, 3200
    assert limit == pytest.approx(2 * np.sin(np.pi / (4 * delay + 2)), rel=1e-5)
    rates = limit / h * np.linspace(0.99, 1.01, 41)

    @jax.jit
    @jax.vmap
    def path(rate):
        method = asynchronous(
            lambda w, x, key: h / 2 * w**2,
            optax.sgd(rate),
            workers=delay + 1,
            arrivals=simulated(availability.lognormal(0.3, sigma=0.0)),
            batch=lambda x, key, worker: x,
        )

        def one_round(state, _):
            state, metrics = method.round(state, (), KEY)
            return state, (method.params(state), metrics["staleness"])

        return jax.lax.scan(one_round, method.init(jnp.array(1.0)), length=steps)[1]

    w, age = (np.asarray(x, float) for x in path(jnp.asarray(rates, jnp.float32)))
    assert np.all(age[:, delay:] == delay)
    before, after = (np.sqrt(np.mean(w[:, a : a + 800] ** 2, 1)) for a in (1600, 2400))
    grows = after > before
    assert not grows[0] and grows[-1] and np.sum(grows[1:] != grows[:-1]) == 1
    first = np.argmax(grows)
    assert (rates[first - 1] + rates[first]) / 2 * h == pytest.approx(limit, rel=5e-4)


def oracle(durations, bound, length):
    """Workers one by one on an absolute clock; `durations[w][i]` of worker w's i-th gradient."""
    n, sent = len(durations), [0] * len(durations)
    heap, now, idle, events = [(durations[w][0], 0, w) for w in range(n)], 0.0, set(), []
    heapq.heapify(heap)
    for t in range(length):
        due, _, worker = heapq.heappop(heap)
        sent[worker] += 1
        idle.add(worker)
        free = {w for w in idle if bound is None or sent[w] - min(sent) <= bound}
        for w in free:
            heapq.heappush(heap, (due + durations[w][sent[w]], t + 1, w))
        idle -= free
        events.append((worker, [w in free for w in range(n)], due - now))
        now = due
    return Trace(*(np.array(column) for column in zip(*events, strict=True)))


@pytest.mark.parametrize("bound", [1, *(pytest.param(bound, marks=pytest.mark.slow) for bound in (None, 0, 3))])
def test_arrivals_are_those_of_a_plain_event_loop_and_keep_the_bound(bound):
    def whole_seconds(key, cohort):  # exact sums, many ties, and none at all now and then
        return jnp.float32(jax.random.key_data(key)[0] % (3 + 4 * cohort.ids.astype(jnp.uint32)))

    runs, length, workers = 12, 80, 5
    keys = jax.random.split(KEY, runs)
    arrivals = simulated(whole_seconds, bound)
    traces = jax.jit(jax.vmap(lambda key: trace(arrivals, workers=workers, key=key, length=length)))(keys)

    @jax.jit
    @jax.vmap
    def drawn(key):
        clock = jax.random.fold_in(jax.random.key(seed_of(key)), _keys.CLOCK)
        ones = jnp.ones(workers, jnp.int32)
        cohort = core.Cohort(jnp.arange(workers), ones, ones, ones, jnp.ones(workers))
        return jax.vmap(lambda i: whole_seconds(jax.random.fold_in(clock, i), cohort), out_axes=1)(
            jnp.arange(length + 1)
        )

    waited = 0
    for i, durations in enumerate(np.asarray(drawn(keys), float)):
        got = jax.tree.map(lambda x: np.asarray(x)[i], traces)  # noqa: B023
        same(got, oracle(durations.tolist(), bound, length))
        sent = np.cumsum(got.worker[:, None] == np.arange(workers), axis=0)
        ahead = sent - sent.min(1, keepdims=True)
        if bound is not None:
            assert ahead[got.fetched].max() <= bound and ahead.max() <= bound + 1
            waited += np.sum(got.fetched.sum(1) != 1)
    assert bound is None or waited  # else the bound was never felt


def after_the_first(*seconds):
    """Durations of each worker; a first gradient, recognised by its key, takes a second."""

    def data(seed):
        return jax.random.key_data(jax.random.fold_in(jax.random.fold_in(jax.random.key(seed), _keys.CLOCK), 0))

    firsts = np.stack([data(np.uint32(0)), data(seed_of(KEY))])  # of the check at construction, and of the run

    @jax.jit
    def duration(key, cohort):
        first = jnp.any(jnp.all(firsts == jax.random.key_data(key)[None], 1))
        return jnp.where(first, 1.0, jnp.array(seconds)[cohort.ids])

    return duration


@pytest.mark.parametrize(
    "seconds, worker, elapsed",
    [
        ((0.5, jnp.nan, -3.0), [0, 1, 2, 2, 2, 2], [1.0, 0, 0, 0, 0, 0]),
        pytest.param((0.5, jnp.nan, jnp.inf), [0, 1, 2, 0, 0, 0], [1.0, 0, 0, 0.5, 0.5, 0.5], marks=pytest.mark.slow),
        pytest.param((jnp.inf, jnp.nan), [0, 1, 0, 1, 0, 1], [1.0, 0] + [jnp.inf] * 4, marks=pytest.mark.slow),
    ],
)
def test_who_takes_no_number_of_seconds_never_arrives_and_who_takes_less_than_none_takes_none(seconds, worker, elapsed):
    happened = trace(simulated(after_the_first(*seconds)), workers=len(seconds), key=KEY, length=6)
    np.testing.assert_array_equal(happened.worker, worker)
    np.testing.assert_array_equal(happened.seconds, elapsed)


@pytest.mark.slow
@pytest.mark.parametrize("buffer", [1, 3])
def test_what_an_event_takes_does_not_grow_with_the_workers(buffer):
    params = jnp.zeros(10_000)

    def bytes_of(workers):
        method = asynchronous(
            lambda w, x, key: jnp.sum((w - x) ** 2),
            optax.sgd(0.1),
            workers=workers,
            arrivals=simulated(HEAVY),
            batch=lambda x, key, worker: x,
            buffer=buffer,
        )

        def scanned(state):
            return jax.lax.scan(lambda state, _: method.round(state, jnp.ones(1), KEY), state, length=5)

        compiled = jax.jit(scanned, donate_argnums=0).lower(method.init(params)).compile()
        return compiled.memory_analysis().temp_size_in_bytes

    few, many = bytes_of(2), bytes_of(32)
    assert few >= params.nbytes / 2 and many - few < params.nbytes  # of the 30 models more there are


def test_a_buffer_adds_gradients_in_single_precision_or_better():
    waiting = make(optax.sgd(1.0), simulated(HEAVY), buffer=2).init({"w": jnp.zeros(3, jnp.bfloat16)}).server.waiting
    assert waiting[0]["w"].dtype == jnp.float32


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:training in half precision")
def test_a_buffer_of_bfloat16_gradients_adds_them_all_up():
    gradients = 512
    method = asynchronous(
        lambda w, x, key: w,
        optax.sgd(1.0),
        workers=2,
        arrivals=simulated(HEAVY),
        batch=lambda x, key, worker: x,
        buffer=gradients,
    )
    state, _ = train(method, gradients, jnp.zeros((), jnp.bfloat16))
    assert method.params(state).dtype == jnp.bfloat16 and method.params(state) == -1


@pytest.mark.slow
def test_an_optimizer_may_keep_a_key():
    optimizer = optax.chain(optax.add_noise(0.1, 0.5, key=jax.random.key(0)), optax.sgd(0.1))
    state, _ = train(make(optimizer, simulated(HEAVY), buffer=2), 4)
    assert int(state.server.steps) == 2


@pytest.mark.slow
def test_models_without_numbers_are_trained():
    def nothing(params, batch, key):
        return batch["y"] ** 2

    for params in ({}, {"none": None}):
        method = asynchronous(
            nothing, optax.adam(0.1), workers=2, arrivals=simulated(HEAVY), batch=random_batch(5), buffer=2
        )
        state, metrics = train(method, 4, params)
        assert method.params(state) == params and np.all(metrics["loss"] > 0)


def test_a_loss_of_another_shape_is_an_error():
    method = asynchronous(
        lambda params, batch, key: batch["x"] * params["w"][None],
        optax.sgd(0.1),
        workers=N,
        arrivals=simulated(HEAVY),
        batch=random_batch(4),
    )
    with pytest.raises(ValueError, match=r"asynchronous: the loss returned shape \(4, 3\)"):
        train(method, 1)


@pytest.mark.slow
def test_rates_side_by_side_are_those_alone():
    rates = jnp.array([0.02, 0.1])

    def one(rate):
        method = make(optax.sgd(rate), simulated(HEAVY))
        state, metrics = train(method, 30)
        return method.params(state), metrics["loss"]

    together = jax.vmap(one)(rates)
    for i, rate in enumerate(rates):
        same(jax.tree.map(lambda x: x[i], together), one(rate), 1e-6)  # noqa: B023


TWICE = Trace(np.array([0, 1, 2, 0]), np.array([[0, 0, 0, 1], [0] * 4, [0] * 4, [1] * 4], bool), np.ones(4))
GOOD = Trace(np.zeros(3, int), np.ones((3, N), bool), np.ones(3))
CALLS = {
    "workers=0": lambda: make(optax.sgd(0.1), simulated(HEAVY), workers=0),
    "buffer=0": lambda: make(optax.sgd(0.1), simulated(HEAVY), buffer=0),
    "bound=-1": lambda: simulated(HEAVY, bound=-1),
    "bound=True": lambda: simulated(HEAVY, bound=True),
    "finite number": lambda: make(optax.sgd(0.1), simulated(availability.per_step([1.0, 2.0]))),
    "length=0": lambda: trace(simulated(HEAVY), workers=N, key=KEY, length=0),
    "size=0": lambda: random_batch(0),
    "only for the workers 0 to 3": lambda: recorded(GOOD._replace(worker=np.full(3, N))),
    "[T], [T, n]": lambda: recorded(GOOD._replace(seconds=np.ones(2))),
    "worker 0 sends at event 3 and has not fetched since it sent at 0": lambda: recorded(TWICE),
    "asynchronous(optimizer='sgd')": lambda: make("sgd", simulated(HEAVY)),
    "asynchronous(correction=3)": lambda: make(optax.sgd(0.1), simulated(HEAVY), correction=3),
    "simulated(duration=3)": lambda: simulated(3),
    "the recorded trace has 4 workers": lambda: make(optax.sgd(0.1), recorded(GOOD), workers=2),
}


@pytest.mark.parametrize("words", CALLS)
def test_bad_input_is_an_error_of_one_line(words):
    with pytest.raises(ValueError) as error:
        CALLS[words]()
    assert words in str(error.value) and "\n" not in str(error.value)


def test_a_round_takes_a_state_of_numpy_arrays():
    method = make(optax.sgd(0.1), simulated(HEAVY))
    like = jax.eval_shape(method.init, PARAMS)
    state = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), like)
    assert jax.eval_shape(lambda: method.round(state, POPULATION.examples, KEY)[0]) == like
