"""One client trains as a plain loop over its batches does."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from problem import PARAMS, SIZES, close, examples_of, numpy_gradient, numpy_sgd_client, order_of, run_client

from jfed import core, local, tree

KEY = jax.random.key(11)
START = {k: np.asarray(v, np.float64) for k, v in PARAMS.items()}
SGD = local.sgd(problem.loss, optax.sgd(0.2, momentum=0.9), batch_size=4, epochs=3)
FULL = local.full_batch(problem.loss, optax.sgd(0.3), epochs=2, chunk_size=3)
GRADIENT = local.gradient(problem.loss, chunk_size=3)
STOCHASTIC = local.stochastic_gradient(problem.loss, batch_size=4)


def model_of(kept, params=PARAMS):
    return jax.tree.map(lambda p, k: p - k, params, kept)


def mean_loss(i):
    return problem.loss(PARAMS, examples_of(i), None).mean()


@pytest.mark.parametrize("i", [0, 1])
def test_sgd_follows_the_plain_loop(i):
    """Client 0 has 7 examples, so batches of 4 and 3; client 1 has a single one."""
    kept, added = run_client(SGD, i)
    expected = numpy_sgd_client(PARAMS, i, KEY, learning_rate=0.2, batch_size=4, epochs=3, momentum=0.9)
    close(model_of(kept), expected)
    assert float(added["examples"]) == 3 * SIZES[i]


def descended(steps):
    """Gradient descent on the examples of client 0."""
    w = START
    for _ in range(steps):
        g = numpy_gradient(w, *examples_of(0).values())
        w = {k: w[k] - 0.3 * g[k] for k in w}
    return w


@pytest.mark.parametrize(("steps", "passes"), [(6, 2), (5, 1), (3, 1)])
def test_full_batch_steps_are_gradient_descent_and_only_completed_passes_count(steps, passes):
    """Seven examples are three chunks of three."""
    close(model_of(run_client(FULL, steps=steps)[0]), descended(passes))


@pytest.mark.parametrize("steps", [3, 5])
def test_gradient_is_the_mean_over_the_clients_examples_even_if_asked_for_more_steps(steps):
    kept, added = run_client(GRADIENT, steps=steps)
    close(kept, numpy_gradient(START, *examples_of(0).values()))
    close(added, {"loss": 7 * mean_loss(0), "examples": jnp.float32(7)})


@pytest.mark.parametrize("steps", [1, 3])
def test_a_stochastic_gradient_is_the_mean_over_examples_drawn_without_replacement(steps):
    """Of 12 examples one step takes 4, and three take all."""
    kept, added = run_client(STOCHASTIC, 3, steps=steps)
    rows = order_of(KEY, 3)[: 4 * steps]
    close(kept, numpy_gradient(START, *(x[rows] for x in examples_of(3).values())))
    assert len(set(rows.tolist())) == 4 * steps == int(added["examples"])


def test_the_optimizer_is_told_the_anchor_the_round_and_the_loss():
    def update_fn(updates, state, params=None, *, anchor, round, value, **others):
        pull = jax.tree.map(lambda p, a: p - a, params, anchor)
        return jax.tree.map(lambda g, d: -0.1 * g - 0.5 * d + round + value, updates, pull), state

    told = optax.GradientTransformationExtraArgs(lambda params: optax.EmptyState(), update_fn)
    kept, _ = run_client(local.sgd(problem.loss, told, batch_size=64, epochs=3), round=3)
    data, w = examples_of(0), START
    for _ in range(3):
        g, value = numpy_gradient(w, *data.values()), float(problem.loss(w, data, None).mean())
        w = {k: w[k] - 0.1 * g[k] - 0.5 * (w[k] - START[k]) + 3 + value for k in w}
    close(model_of(kept), w)


@pytest.mark.parametrize(
    "make",
    [
        functools.partial(local.sgd, optimizer=optax.sgd(1.0)),
        pytest.param(local.stochastic_gradient, marks=pytest.mark.slow),
    ],
    ids=["sgd", "stochastic_gradient"],
)
def test_a_loss_draws_anew_in_every_step_and_client_and_alike_alone_and_among_others(make):
    """Also with keys that JAX draws from differently under `vmap`."""

    def noisy(params, batch, key):
        return params["b"][0] * jax.random.normal(key, (1,)).repeat(batch["y"].shape[0])

    work = make(noisy, batch_size=1)
    cohort = problem.cohort_of([0, 3], work)
    clients, key = cohort._replace(examples=()), jax.random.key(3, impl="rbg")

    @jax.jit
    def drawn(client, t):
        shared = core.Shared(PARAMS, cohort.examples, key, jnp.int32(0))
        return work.step(shared, client, work.start(shared, client), t).loss

    together = jax.jit(jax.vmap(jax.vmap(drawn, (None, 0)), (0, None)))(clients, jnp.arange(3))
    assert len(set(np.asarray(together).round(5).ravel().tolist())) == 6
    close(together[1, 2], drawn(tree.take(clients, 1), jnp.int32(2)))


def batches_of(optimizer, epochs):
    """The models after an optax optimizer trained on batches of 4 and 3 examples, in a loop of its own."""
    data, params, state = examples_of(0), PARAMS, optimizer.init(PARAMS)
    both = jax.jit(jax.value_and_grad(lambda params, batch: problem.loss(params, batch, None).mean()))
    for epoch in range(epochs):
        order = order_of(KEY, 0, epoch)
        for rows in (order[:4], order[4:]):
            value, gradient = both(params, {k: v[rows] for k, v in data.items()})
            updates, state = optimizer.update(gradient, state, params, value=value)
            params = optax.apply_updates(params, updates)
    is_free = isinstance(state, optax.contrib.ScheduleFreeState)
    return optax.contrib.schedule_free_eval_params(state, params) if is_free else params


OPTIMIZERS = {
    "clipping, a schedule and a plateau": optax.chain(
        optax.clip_by_global_norm(0.1),
        optax.adam(optax.cosine_decay_schedule(0.1, 4)),
        optax.contrib.reduce_on_plateau(patience=1, rtol=0.5),
    ),
    "apply_if_finite": optax.apply_if_finite(optax.sgd(0.3, momentum=0.9), 2),
    "inject_hyperparams": optax.inject_hyperparams(optax.adam)(learning_rate=optax.linear_schedule(0.1, 0.0, 4)),
    "schedule_free": optax.contrib.schedule_free_sgd(0.3, b1=0.5),
    "frozen parts": optax.multi_transform(
        {"train": optax.sgd(0.3), "keep": optax.set_to_zero()}, lambda params: {"w": "train", "b": "keep"}
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_any_optax_optimizer_trains_as_in_a_plain_loop(name):
    work = local.sgd(problem.loss, OPTIMIZERS[name], batch_size=4, epochs=2)
    expected = batches_of(optax.with_extra_args_support(OPTIMIZERS[name]), epochs=2)
    close(model_of(run_client(work)[0]), expected)


# Client 0 has two batches, which add up to one step of 0.5 along the mean of their gradients.
EVEN = local.sgd(problem.loss, optax.MultiSteps(optax.sgd(0.5), 2), batch_size=4)
LEFT_OVER = local.sgd(problem.loss, optax.MultiSteps(optax.sgd(0.5), 5).gradient_transformation(), batch_size=4)


@pytest.mark.parametrize(
    ("work", "steps"), [(LEFT_OVER, 2), (LEFT_OVER, 1), pytest.param(EVEN, 2, marks=pytest.mark.slow)]
)
def test_batches_that_add_up_to_a_step_count_once_and_none_is_left_over(work, steps):
    order = order_of(KEY, 0)
    met = [order[:4], order[4:]][:steps]
    gradients = [numpy_gradient(START, *(x[rows] for x in examples_of(0).values())) for rows in met]
    expected = {k: START[k] - 0.5 * np.mean([g[k] for g in gradients], 0) for k in START}
    close(model_of(run_client(work, steps=steps)[0]), expected)


@pytest.mark.slow
def test_passes_left_over_make_the_last_step_of_a_full_batch():
    many = local.full_batch(problem.loss, optax.MultiSteps(optax.sgd(0.3), 2), epochs=3, chunk_size=4)
    close(model_of(run_client(many)[0]), descended(2))


def one_of_many(dtype):
    """2000 examples of one client, whose gradients are all 1."""
    return core.Population(jnp.ones((2000, 1), dtype), jnp.zeros(1, jnp.int32), jnp.full(1, 2000, jnp.int32))


@pytest.mark.parametrize("count", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_gradients_of_a_large_batch_are_not_added_up_in_float16(count):
    """2000 gradients of 100 in a batch of 2048 are more than float16 has; a loss may also count tokens."""

    def loss(p, x, key):
        value = 100 * (p.astype(jnp.float16) * x[:, 0].astype(jnp.float16)).astype(jnp.float32)
        return value if count == 1 else (count * value, jnp.full(value.shape, count))

    work = local.stochastic_gradient(loss, batch_size=2048)
    kept, _ = run_client(work, params=jnp.zeros(()), population=one_of_many(jnp.float32))
    np.testing.assert_allclose(kept, 100, rtol=1e-2)


@pytest.mark.filterwarnings("ignore:training in half precision")
def test_long_sums_of_gradients_do_not_stall_in_half_precision():
    """Summed in bfloat16 they would stop at 256."""
    work = local.full_batch(lambda p, x, key: p * x[:, 0], optax.sgd(1.0), chunk_size=1)
    kept, _ = run_client(work, params=jnp.bfloat16(0.0), population=one_of_many(jnp.float32))
    assert kept.dtype == jnp.bfloat16 and float(kept) == 1.0
    population = one_of_many(jnp.bfloat16)
    client = tree.take(core.make_cohort(population, jnp.arange(1), steps=work.steps)._replace(examples=()), 0)
    shared = core.Shared(jnp.ones((), jnp.bfloat16), population.examples, KEY, jnp.int32(0))
    sums = jax.jit(work.whole)(shared, client, shared.params)
    assert float(sums.gradient) == 2000 and float(sums.examples) == 2000


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda loss: local.sgd(loss, optax.sgd(0.1), batch_size=8, epochs=2),
        lambda loss: local.full_batch(loss, optax.sgd(0.1), chunk_size=3, epochs=2),
    ],
    ids=["sgd", "full_batch"],
)
def test_with_64_bits_a_round_agrees_with_numpy_to_twelve_digits(make):
    rng = np.random.default_rng(0)
    x, y, w = rng.normal(size=(7, 4)), rng.normal(size=7), rng.normal(size=4)

    def squares(w, batch, key):
        return (batch["x"] @ w - batch["y"]) ** 2 / 6, jnp.full(batch["y"].shape, 1 / 3)

    with jax.enable_x64(True):
        population = core.Population({"x": jnp.asarray(x), "y": jnp.asarray(y)}, jnp.zeros(1, int), jnp.full(1, 7))
        kept, added = run_client(make(squares), params=jnp.asarray(w), population=population)
        before, after, losses = w, w, []
        for _ in range(2):
            off = x @ after - y
            after = after - 0.1 * off @ x / 7
            losses.append(np.mean(off**2 / 2))
        np.testing.assert_allclose(kept, before - after, rtol=1e-12)
        np.testing.assert_allclose(added["loss"] / added["examples"], np.mean(losses), rtol=1e-12)


def trained(loss=problem.loss, params=PARAMS, optimizer=None):
    return run_client(local.sgd(loss, optimizer or optax.sgd(0.1), batch_size=4), params=params)


INSIDE = optax.chain(optax.clip(1.0), optax.MultiSteps(optax.sgd(0.5), 2).gradient_transformation())


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: local.sgd(problem.loss, optax.sgd(0.1), batch_size=0), r"sgd\(batch_size=0\).*at least 1"),
        (lambda: local.sgd(problem.loss, optax.sgd(0.1), batch_size=10, epochs=0), r"sgd\(epochs=0\)"),
        (lambda: local.full_batch(problem.loss, optax.sgd(0.1), chunk_size=0), r"full_batch\(chunk_size=0\)"),
        (lambda: local.gradient(problem.loss, chunk_size=1.5), r"gradient\(chunk_size=1.5\)"),
        (lambda: trained(optimizer=optax.adam), "optimizer=<function adam>.*give an optax optimizer"),
        (lambda: trained(optimizer=INSIDE), "make MultiSteps the outermost"),
        (
            lambda: trained(optimizer=optax.lbfgs()),
            r"sgd\(optimizer\): its update function needs arguments.*value_fn.*only a gradient, anchor",
        ),
        (
            lambda: trained(optimizer=optax.MultiSteps(optax.lbfgs(), 2)),
            "needs arguments that jfed does not pass.*value_fn",
        ),
        (lambda: trained(optimizer=optax.contrib.sam(optax.sgd(0.1), optax.sgd(0.1))), "that needs nothing else"),
        (lambda: trained(optimizer=optax.lookahead(optax.sgd(0.1), 2, 0.5)), "that needs nothing else"),
        (lambda: trained(lambda *a: problem.loss(*a).mean()), "must return one value per example, shape .4,."),
        (lambda: trained(lambda *a: (problem.loss(*a), 1.0)), "must return one value per example, shape .4,."),
        (lambda: trained(lambda p, batch, key: batch["pixels"]), "examples with 'x', 'y'.*looks up 'pixels'"),
        (
            lambda: trained(lambda p, *rest: problem.loss(p["net"], *rest), {"net": PARAMS, "count": jnp.int32(0)}),
            "params.'count'. has dtype int32 and cannot be trained",
        ),
    ],
)
def test_settings_losses_and_params_that_cannot_be_trained_are_refused(make, message):
    with pytest.raises(ValueError, match=message):
        make()
