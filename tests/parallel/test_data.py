"""Data-parallel training on n workers equals one worker, with any all-reduce."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from reduces import ALL

from jfed import collectives, compress, core, local, mesh, parallel, run, sampling
from jfed.algorithms import fedavg
from jfed.collectives import compressed

KEY, STEPS, B = jax.random.key(0), 5, 24


def data(rows, seed=0):
    draw = np.random.default_rng(seed)
    x = draw.normal(size=(rows, 6)).astype(np.float32)
    return {"x": x, "y": np.sin(x.sum(1)).astype(np.float32)}


PARAMS = {
    "w": np.float32(np.random.default_rng(1).normal(size=(6, 5))) / 2,
    "v": np.float32(np.random.default_rng(2).normal(size=(5,))) / 2,
    "b": np.zeros((), np.float32),
}
EXAMPLES = data(STEPS * B)


def loss(params, batch, key=None):
    hidden = jnp.tanh(batch["x"] @ params["w"])
    return (hidden @ params["v"] + params["b"] - batch["y"]) ** 2


def part(t, size=B):
    return jax.tree.map(lambda x: x[t * size : (t + 1) * size], EXAMPLES)


@functools.partial(jax.jit, static_argnums=0)
def plain_step(optimizer, params, state, batch):
    value, gradient = jax.value_and_grad(lambda p: jnp.mean(loss(p, batch)))(params)
    updates, state = optimizer.update(gradient, state, params)
    return optax.apply_updates(params, updates), state, value


@functools.cache
def alone():
    """The models and losses of one worker on the whole batches."""
    optimizer, params, seen = optax.adam(0.05), PARAMS, []
    state = optimizer.init(params)
    for t in range(STEPS):
        params, state, value = plain_step(optimizer, params, state, part(t))
        seen.append((params, value))
    return seen


def assert_trains_as_alone(method, atol=1e-6):
    round_fn, state = jax.jit(method.round), method.init(PARAMS)
    for t, (params, value) in enumerate(alone()):
        state, metrics = round_fn(state, part(t), KEY)
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=atol), method.params(state), params)
        np.testing.assert_allclose(metrics["loss"], value, rtol=1e-5)
    assert round_fn._cache_size() == 1


def devices(n):
    return mesh.make((n,), ("data",))


@pytest.mark.parametrize("name", cases("ring", further=[name for name in ALL if name != "ring"]))
def test_devices_train_as_one_does_on_the_whole_batch(name):
    method = parallel.data_parallel(loss, optax.adam(0.05), workers=devices(6), all_reduce=ALL[name])
    assert_trains_as_alone(method)


@pytest.mark.slow
@pytest.mark.parametrize("n, accumulate", [(1, 1), (1, 4), (4, 3), (8, 1)])
def test_simulated_workers_and_microbatches_do_so_too(n, accumulate):
    assert_trains_as_alone(parallel.data_parallel(loss, optax.adam(0.05), workers=n, accumulate=accumulate))


def test_gradients_of_a_plain_loss_are_accumulated_to_their_mean():
    one = jax.value_and_grad(lambda w, x, key: jnp.mean((w - x) ** 2) / 2)
    mean = jax.jit(parallel.replicated.data.accumulated(one, np.float32(0)))
    assert mean(0.0, np.float32([[1, 3], [5, 7]]), KEY) == (10.5, -4.0)


def test_a_mesh_of_two_axes_is_one_team():
    two = mesh.make((2, 3), ("hosts", "chips"))
    reduce = collectives.hierarchical_all_reduce
    assert_trains_as_alone(parallel.data_parallel(loss, optax.adam(0.05), workers=two, all_reduce=reduce, accumulate=2))


HALVES = {
    "lax": {},
    "ring": {"reduce_scatter": collectives.ring_reduce_scatter, "all_gather": collectives.ring_all_gather},
}


@pytest.mark.slow
@pytest.mark.parametrize("halves", HALVES)
@pytest.mark.parametrize("zero", [parallel.zero1, parallel.zero2])
@pytest.mark.parametrize("workers, accumulate", [(6, 1), (6, 2), (4, 1)])
def test_a_sharded_optimizer_trains_as_a_whole_one(zero, halves, workers, accumulate):
    workers = devices(workers) if workers == 6 else workers
    method = zero(loss, optax.adam(0.05), workers=workers, accumulate=accumulate, **HALVES[halves])
    assert_trains_as_alone(method, atol=3e-6)  # adam divides by the root of a square of nearly 0


def test_a_worker_keeps_its_share_of_the_optimizer_only():
    state = parallel.zero1(loss, optax.adam(0.05), workers=devices(6)).init(PARAMS)
    mu = state.optimizer[0].mu
    assert {name: x.shape for name, x in mu.items()} == {"w": (6, 5, 1), "v": (6, 1), "b": (6, 1)}
    assert all(shard.data.shape[0] == 1 for x in jax.tree.leaves(mu) for shard in x.addressable_shards)


def by_axes(params):
    return jax.tree.map(lambda p: p.ndim > 1, params)


OPTIMIZERS = {
    "one leaf by name": (optax.masked(optax.adam(0.05), {"w": True, "v": False, "b": False}), {}, optax.sgd(0.1)),
    "decay of matrices only": (optax.adamw(0.05, weight_decay=3.0, mask=by_axes), {}, None),
    "clipped": (optax.sgd(0.5, momentum=0.9), {"clip_norm": 0.1}, None),  # adam's first step has no length of its own
    "clipped by itself": (optax.chain(optax.clip_by_global_norm(0.1), optax.sgd(0.5)), {}, None),
    "lamb if finite": (optax.apply_if_finite(optax.lamb(0.05, mask=by_axes), 3), {}, None),
    "factored": (optax.adafactor(0.05, min_dim_size_to_factor=4), {}, None),
    "muon": (optax.contrib.muon(0.05), {}, None),
}


DEFAULT = {("clipped", parallel.zero1), ("factored", parallel.zero2)}  # on shares, and on whole arrays


@pytest.mark.parametrize(
    ("name", "zero"),
    [
        pytest.param(name, zero, marks=() if (name, zero) in DEFAULT else pytest.mark.slow)
        for name in OPTIMIZERS
        for zero in (parallel.zero1, parallel.zero2)
    ],
)
def test_optimizers_of_parts_of_the_model_and_clipped_gradients_do_not_see_shares(name, zero):
    optimizer, options, then = OPTIMIZERS[name]
    chained = optimizer if then is None else optax.chain(optimizer, then)
    whole = optax.chain(optax.clip_by_global_norm(0.1), chained) if options else chained
    want = one_step_each(parallel.data_parallel(loss, whole, workers=4))
    found = one_step_each(zero(loss, chained, workers=4, **options))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=2e-6), found, want)
    moved = np.sqrt(sum(np.sum((found[name] - PARAMS[name]) ** 2) for name in PARAMS))
    assert moved > 1e-3 if name != "clipped" else abs(moved - 0.5 * 0.1) < 1e-6


SGD = optax.sgd(0.1)
METHODS = {
    "data_parallel": lambda workers: parallel.data_parallel(loss, SGD, workers=workers, accumulate=2),
    "data_parallel, uplink": lambda workers: parallel.data_parallel(
        loss, SGD, workers=workers, uplink=compress.error_feedback(compress.top_k(0.3))
    ),
    "data_parallel, compressed": lambda workers: parallel.data_parallel(
        loss, SGD, workers=workers, all_reduce=compressed.ring(compress.quantize(8, rounding="nearest"))
    ),
    "zero1": lambda workers: parallel.zero1(loss, optax.adam(0.05), workers=workers, clip_norm=1.0),
    "zero2": lambda workers: parallel.zero2(loss, optax.adam(0.05), workers=workers, accumulate=2),
    "local_sgd": lambda workers: parallel.local_sgd(loss, SGD, workers=workers, steps=2),
    "diloco": lambda workers: parallel.diloco(loss, inner=optax.adamw(0.05), workers=workers, steps=2),
    "streaming_diloco": lambda workers: parallel.streaming_diloco(
        loss, inner=SGD, workers=workers, steps=2, fragments=2, fragment_of="w".count, delay=1
    ),
    "eager_diloco": lambda workers: parallel.eager_diloco(loss, inner=SGD, workers=workers, steps=2),
    "gossip_diloco": lambda workers: parallel.gossip_diloco(loss, inner=SGD, workers=workers, steps=2),
    "sparseloco": lambda workers: parallel.sparseloco(loss, inner=SGD, workers=workers, steps=2, fraction=0.3),
    "muloco": lambda workers: parallel.muloco(loss, learning_rate=0.01, is_hidden=bool, workers=workers, steps=2),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_a_method_trains_the_same_on_devices_and_with_simulated_workers(name):
    ends = []
    for workers in (4, devices(4)):
        method = METHODS[name](workers)
        round_fn, state = jax.jit(method.round), method.init(PARAMS)
        for t in range(3):
            state, _ = round_fn(state, part(t), KEY)
        assert round_fn._cache_size() == 1
        ends.append(method.params(state))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=2e-6), *ends)
    assert abs(ends[0]["w"] - PARAMS["w"]).max() > 1e-3


@pytest.mark.slow
def test_keys_made_for_accelerators_draw_the_same_on_devices_and_with_simulated_workers():
    def noisy(params, batch, key):
        return loss(params, batch) + params["b"] * jax.random.normal(key, ())

    key = jax.random.key(0, impl="rbg")
    methods = [parallel.data_parallel(noisy, SGD, workers=workers) for workers in (4, devices(4))]
    one, other = (m.params(jax.jit(m.round)(m.init(PARAMS), part(0), key)[0]) for m in methods)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=2e-6), one, other)


def test_every_synchronous_method_is_in_the_table():
    offered = {*parallel.replicated.__all__, "diloco"} - {"batches", "partners"}
    assert offered == {name.split(",")[0] for name in METHODS}


@pytest.mark.parametrize("make", [parallel.data_parallel, pytest.param(parallel.diloco, marks=pytest.mark.slow)])
def test_what_a_loss_and_what_a_message_draw_from_are_different_keys(make):
    found = {"loss": set(), "wire": set()}
    options = {"optimizer": SGD, "accumulate": 2} if make is parallel.data_parallel else {"inner": SGD, "steps": 2}

    def note(kind, keys):
        words = jax.tree.leaves(jax.tree.map(jax.random.key_data, keys))
        jax.debug.callback(
            lambda *w: found[kind].update(tuple(r) for x in w for r in np.reshape(x, (-1, 2)).tolist()), *words
        )

    def reduce(tree, axis_name, *, key, round):
        del round
        four = jax.vmap(jax.random.fold_in, (None, 0))
        keys = four(key, jnp.arange(4))
        note("wire", [keys, jax.vmap(four, (0, None))(keys, jnp.arange(4))])
        return jax.lax.psum(tree, axis_name)

    def drawing(params, batch, key):
        note("loss", key)
        return loss(params, batch)

    one_step_each(make(drawing, workers=4, all_reduce=reduce, **options))
    jax.effects_barrier()
    # Each worker has a key for each microbatch or step.
    assert len(found["loss"]) == 4 * 2 and len(found["wire"]) == 20 and not found["loss"] & found["wire"]


@pytest.mark.parametrize(
    ("make", "dtype"), [(parallel.data_parallel, jnp.bfloat16), (parallel.zero2, jnp.float8_e4m3fn)]
)
@pytest.mark.filterwarnings("ignore:training in half precision")
def test_small_floats_are_added_up_in_single(make, dtype):
    """A thousand parts with a gradient of 1, and at the end the mean."""
    method = make(lambda w, x, key: w.astype(jnp.float32) * x, optax.sgd(1.0), workers=1, accumulate=1000)
    state, _ = jax.jit(method.round)(method.init(jnp.zeros((), dtype)), jnp.ones(1000), KEY)
    assert state.params.dtype == dtype and float(state.params) == -1.0


@pytest.mark.parametrize("make", [parallel.data_parallel, parallel.zero2])
@pytest.mark.filterwarnings("ignore:training in half precision")
def test_sums_over_examples_and_workers_may_be_more_than_float16_has(make):
    """Both are above 65504, and the mean is 40000."""

    def counted(w, x, key):
        return 4e4 * w.astype(jnp.float32) * x, jnp.ones_like(x)

    method = make(counted, optax.sgd(2.0**-10), workers=2, accumulate=2)
    state, _ = jax.jit(method.round)(method.init(jnp.zeros((), jnp.float16)), jnp.ones(8), KEY)
    np.testing.assert_allclose(state.params, -4e4 / 1024, rtol=1e-3)


# By how much the mean of the last 20 of 300 losses may exceed that without compression.
COMPRESSED = {
    "ring, 8 bits": ({"all_reduce": compressed.ring(compress.quantize(8))}, 0.02),
    "two shots, 4 bits": ({"all_reduce": compressed.two_shot(compress.quantize(4))}, 0.1),
    "top 10 %, error feedback": ({"uplink": compress.error_feedback(compress.top_k(0.1))}, 0.1),
    "signs, error feedback": ({"uplink": compress.error_feedback(compress.scaled_sign())}, 0.1),
}


@functools.cache
def last_loss(name):
    population = core.Population(data(480), jnp.array([0]), jnp.array([480]))
    options = COMPRESSED[name][0] if name else {}
    method = parallel.data_parallel(loss, optax.sgd(0.1), workers=4, **options)
    sampler = parallel.batches(B, key=KEY)
    _, metrics = run.scan_rounds(method, sampler, population, method.init(PARAMS), KEY, rounds=300)
    return float(jnp.mean(metrics["loss"][-20:])), float(metrics["loss"][0])


@pytest.mark.slow
@pytest.mark.parametrize("name", COMPRESSED)
def test_compressed_gradients_train_nearly_as_well(name):
    whole, first = last_loss("")
    assert whole < first / 3
    reached, _ = last_loss(name)
    assert reached != whole and reached < whole * (1 + COMPRESSED[name][1])


def test_batches_are_epochs_without_replacement_and_runs_resume_in_them():
    population = core.Population(jnp.arange(50), jnp.array([0]), jnp.array([50]))
    sample = jax.jit(parallel.batches(20, key=KEY))
    drawn = np.concatenate([sample(population, KEY, t) for t in range(5)]).reshape(2, 50)
    assert all(sorted(epoch) == list(range(50)) for epoch in drawn.tolist()) and (drawn[0] != drawn[1]).any()
    assert (jax.jit(parallel.batches(20, key=jax.random.key(1)))(population, KEY, 0) != drawn[0, :20]).any()


def one_step_each(method):
    step = jax.jit(lambda params, batch, key: method.params(method.round(method.init(params), batch, key)[0]))
    return jax.device_get(step(PARAMS, part(0), KEY))


def test_local_sgd_of_one_step_is_data_parallel():
    a = one_step_each(parallel.local_sgd(loss, optax.sgd(0.1), workers=devices(4), steps=1))
    b = one_step_each(parallel.data_parallel(loss, optax.sgd(0.1), workers=4))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=1e-6), a, b)


@pytest.mark.slow
def test_diloco_with_rate_one_outside_is_fedavg():
    """Workers are clients that all take part; each sees its own examples at every step."""
    n, h, b = 4, 3, 6
    population = core.Population(part(0), jnp.arange(n) * b, jnp.full(n, b))
    work = local.full_batch(loss, optax.sgd(0.2, momentum=0.9), epochs=h)
    federated = fedavg(work)
    cohort = sampling.full(steps=work.steps)(population, KEY, 0)
    expected = federated.params(jax.jit(federated.round)(federated.init(PARAMS), cohort, KEY)[0])
    batch = jax.tree.map(
        lambda x: jnp.repeat(x.reshape(n, 1, b, *x.shape[1:]), h, 1).reshape(-1, *x.shape[1:]), part(0)
    )
    inner = optax.sgd(0.2, momentum=0.9)
    for workers in (n, devices(n)):
        method = parallel.diloco(loss, inner=inner, outer=optax.sgd(1.0), workers=workers, steps=h)
        found = method.params(jax.jit(method.round)(method.init(PARAMS), batch, KEY)[0])
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=1e-6), found, expected)


def test_diloco_is_the_papers_algorithm():
    """Against plain Python: workers keep their AdamW, the outer optimizer is Nesterov momentum."""
    n, h, b, rounds = 2, 3, 4, 2
    method = parallel.diloco(loss, inner=optax.adamw(0.01), workers=n, steps=h)
    state, round_fn = method.init(PARAMS), jax.jit(method.round)
    inner, theta = optax.adamw(0.01), PARAMS
    states, velocity = [inner.init(theta)] * n, jax.tree.map(np.zeros_like, theta)
    for t in range(rounds):
        batch = part(t, n * h * b)
        state, _ = round_fn(state, batch, KEY)
        changes = []
        for i in range(n):
            local_model = theta
            for step in range(h):
                first = (i * h + step) * b
                rows = jax.tree.map(lambda x, f=first: x[f : f + b], batch)
                local_model, states[i], _ = plain_step(inner, local_model, states[i], rows)
            changes.append(jax.tree.map(np.subtract, theta, local_model))
        delta = jax.tree.map(lambda *d: sum(d) / n, *changes)
        velocity = jax.tree.map(lambda v, d: 0.9 * v + d, velocity, delta)
        theta = jax.tree.map(lambda p, v, d: p - 0.7 * (d + 0.9 * v), theta, velocity, delta)
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=2e-6), method.params(state), theta)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: parallel.data_parallel(loss, SGD, workers=0), r"data_parallel\(workers=0\).*or give a mesh"),
        (lambda: parallel.data_parallel(loss, SGD, workers=2, accumulate=0), "accumulate=0"),
        (lambda: parallel.data_parallel(loss, SGD, workers=2, all_reduce="ring"), "must be a function"),
        (
            lambda: parallel.data_parallel(
                loss, SGD, workers=4, all_reduce=functools.partial(collectives.dedicated_servers_all_reduce, servers=2)
            ),
            "here every device trains on data. Use sharded",
        ),
        (lambda: parallel.zero1(loss, SGD, workers=2, reduce_scatter="ring"), "must be a function"),
        (lambda: parallel.zero2(loss, SGD, workers=2, clip_norm=0.0), "clip_norm=0.0"),
        (lambda: parallel.data_parallel(loss, "sgd", workers=2), "give an optax optimizer"),
        (lambda: parallel.diloco(loss, inner="adam", workers=2, steps=2), "give an optax optimizer"),
        (
            lambda: parallel.data_parallel(loss, SGD, workers=2, uplink=compress.top_k),
            "Give a compressor of jfed.compress",
        ),
        (
            lambda: parallel.data_parallel(loss, SGD, workers=2, all_reduce="ring", uplink=compress.top_k(0.1)),
            "must be a function",
        ),
        (lambda: one_step_each(parallel.data_parallel(loss, SGD, workers=5)), "batch of 24.*a multiple of 5"),
        (lambda: one_step_each(parallel.zero2(loss, SGD, workers=2, accumulate=5)), "a multiple of 10"),
        (lambda: one_step_each(parallel.local_sgd(loss, SGD, workers=4, steps=5)), "4 workers.*into 5 steps"),
        (lambda: parallel.diloco(loss, inner=SGD, workers=4, steps=0), "steps=0"),
        (
            lambda: one_step_each(parallel.data_parallel(lambda p, b, k: b["x"], SGD, workers=4)),
            "one value per example",
        ),
        (lambda: parallel.batches(0, key=KEY), "batch_size=0"),
        (
            lambda: parallel.batches(9, key=KEY)(core.Population(jnp.ones(3), jnp.array([0]), jnp.array([3])), KEY, 0),
            "there are 3 examples",
        ),
    ],
)
def test_what_does_not_fit_is_said_before_anything_compiles(call, message):
    with pytest.raises(ValueError, match=message):
        call()
