"""A derivative is true at running statistics, and only a declared step updates them."""

import types

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.steps import in_a_step
from jax.flatten_util import ravel_pytree

from jfed import (
    algorithms,
    collectives,
    compress,
    data,
    local,
    mesh,
    models,
    parallel,
    sampling,
    statistics,
    systems,
    tree,
)
from jfed.parallel import conjugate
from jfed.privacy import attacks

KEY, RATE = jax.random.key(0), 0.2
X = np.random.default_rng(0).normal(2, 1, (8, 3)).astype("f")


class Net(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        return jnp.sin(nn.BatchNorm(not train, momentum=0.5)(nn.Dense(2)(x))).sum(-1)


class Classifier(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        return nn.Dense(2)(nn.BatchNorm(not train)(nn.Dense(2)(x)))


MODEL = models.from_linen(Net(), X)
FIRST = MODEL.init(KEY)
OPTIMIZER = statistics.with_running_statistics(optax.sgd(RATE))
MEAN = nn.Dense(2).apply({"params": FIRST["params"]["Dense_0"]}, X).mean(0)


def mean_of(params):
    return params["batch_stats"].value["BatchNorm_0"]["mean"]


def loss(params, x, key=KEY):
    return MODEL.apply(params, x, key).mean()


def loss_of_rows(params, x, key, real=None):
    return MODEL.apply(params, x, key, real)


def in_flax(scale, train):
    """The loss after two steps on `scale * X`."""

    def plain(weights, stats, x, train):
        y, new = Net().apply({"params": weights, "batch_stats": stats}, x, train, mutable=["batch_stats"])
        return y.mean(), new["batch_stats"]

    weights, stats = FIRST["params"], FIRST["batch_stats"].value
    for _ in range(2):
        gradient, stats = jax.grad(plain, has_aux=True)(weights, stats, scale * X, True)
        weights = optax.tree.add_scale(weights, -RATE, gradient)
    return plain(weights, stats, X, train)[0]


def step(params, x):
    updates, _ = OPTIMIZER.update(jax.grad(loss)(params, x), OPTIMIZER.init(params))
    return optax.apply_updates(params, updates)


def test_the_derivative_after_a_compiled_training_is_true_on_every_call():
    work = local.sgd(loss_of_rows, optax.sgd(RATE), batch_size=8, epochs=2)
    method, clients = algorithms.fedavg(work), data.population(X, [8])

    @jax.jit
    def trained(scale):
        cohort = sampling.full(steps=work.steps)(clients._replace(examples=scale * X), KEY, 0)
        return method.params(method.round(method.init(FIRST), cohort, KEY)[0])

    def both(scale):
        params = trained(scale)
        return loss(params, X, None) + loss(tree.with_running(params, of=jax.lax.stop_gradient(params)), X)

    right = jax.jit(jax.grad(lambda scale: in_flax(scale, False) + in_flax(scale, True)))(1.0)
    np.testing.assert_allclose([jax.grad(both)(1.0) for _ in range(2)], right, rtol=1e-3)


@pytest.mark.parametrize("derivative", cases(jax.grad, further=[jax.jacfwd]))
def test_the_derivative_through_steps_of_ones_own_is_that_of_flax(derivative):
    declared = jax.jit(statistics.updating(step))

    def after(scale):
        return loss(declared(declared(FIRST, scale * X), scale * X), X, None)

    right = jax.jit(jax.value_and_grad(lambda scale: in_flax(scale, False)))(1.0)
    np.testing.assert_allclose([after(1.0), jax.jit(derivative(after))(1.0)], right, rtol=1e-3)


def on_a_mesh():
    method = parallel.on_mesh(MODEL, optax.sgd(RATE), mesh=mesh.make((1,), ("data",)), batch=X, loss=loss_of_rows)
    return method.params(method.round(method.init(FIRST), X, KEY)[0])


def by_a_gradient_of_ones_own(weighed=statistics.scale):
    def sums_of(shared, client, params, batch):
        value, gradient = jax.value_and_grad(lambda params: 8 * loss(params, batch(0).examples))(params)
        return local.Sums(weighed(gradient, 8), value, jnp.float32(8))

    work = local.sgd(loss_of_rows, optax.sgd(RATE), batch_size=8).remake(lambda _, optimizer: (sums_of, optimizer))
    method = algorithms.fedavg(work)
    cohort = sampling.full(steps=work.steps)(data.population(X, [8]), KEY, 0)
    return method.round(method.init(FIRST), cohort, KEY)[0].params


def by_a_server_of_ones_own():
    work, server = local.sgd(loss_of_rows, optax.sgd(RATE), batch_size=8), optax.sgd(1.0)
    method = algorithms.federated(
        work, message=lambda params: params, server=statistics.with_running_statistics(server)
    )
    cohort = sampling.full(steps=work.steps)(data.population(X, [8]), KEY, 0)
    return method.round(method.init(FIRST), cohort, KEY)[0].params


@pytest.mark.parametrize("trained", [on_a_mesh, by_a_gradient_of_ones_own, by_a_server_of_ones_own])
def test_a_step_that_jfed_takes_needs_no_declaration(trained):
    _, new = Net().apply(FIRST | {"batch_stats": FIRST["batch_stats"].value}, X, True, mutable=["batch_stats"])
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, 1e-4), trained()["batch_stats"].value, new["batch_stats"]
    )


def test_a_step_that_is_not_declared_is_refused():
    with pytest.raises(ValueError, match=r"with @jfed\.statistics\.updating"):
        jax.eval_shape(step, FIRST, X)


def plain_step(params, loss=loss):
    return optax.apply_updates(params, optax.tree.scale(-RATE, jax.grad(loss)(params, X)))


def scanned(params, x):
    return jax.lax.map(lambda x: loss(params, x), x.reshape(2, 4, 3)).sum()


def mapped(params, x):
    return jax.vmap(loss, (None, 0))(params, x.reshape(2, 4, 3)).sum()


@pytest.mark.parametrize("around", [lambda step: step, jax.jit], ids=["eager", "jit"])
@pytest.mark.parametrize("inner", cases(loss, further=[jax.jit(loss), jax.checkpoint(loss), scanned, mapped]))
def test_a_plain_loop_never_leaves_the_statistics_frozen(around, inner):
    with pytest.raises(ValueError, match=r"with @jfed\.statistics\.updating"):
        around(lambda params: plain_step(params, inner))(FIRST)


def test_the_gradient_of_the_weights_and_forward_mode_need_no_declaration():
    def plain(weights):
        variables = {"params": weights, "batch_stats": FIRST["batch_stats"].value}
        return Net().apply(variables, X, True, mutable=["batch_stats"])[0].mean()

    right = jax.jit(jax.grad(plain))(FIRST["params"])
    forward = jax.jit(jax.jacfwd(loss))(FIRST, X)
    for found in (forward["params"], jax.jit(lambda params: jax.grad(loss)(params, X)["params"])(FIRST)):
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5), found, right)
    assert not any(x.any() for x in jax.tree.leaves(forward["batch_stats"]))


def test_a_declared_loss_is_refused():
    with pytest.raises(ValueError, match="not the loss"):
        jax.eval_shape(jax.grad(statistics.updating(loss)), FIRST, X)


def twice(params, x):
    return loss(params, x[:4]) + loss(params, x[4:])


def gathered(params, x):
    copies = jax.tree.map(lambda leaf: leaf[None][np.zeros(2, int)], params)
    return jax.vmap(loss)(copies, x.reshape(2, 4, 3)).sum()


def with_penalty(params, x):
    return loss(params, x) + optax.tree.norm(params, squared=True)


@pytest.mark.parametrize(
    "inner", cases(twice, mapped, further=[jax.jit(twice), jax.checkpoint(twice), scanned, gathered, with_penalty])
)
def test_a_declared_gradient_that_would_add_to_an_update_is_refused_and_vjp_serves(inner):
    with pytest.raises(ValueError, match=r"by jfed\.statistics\.vjp"):
        statistics.updating(jax.grad(inner))(FIRST, X)
    (found,) = jax.jit(in_a_step(lambda: statistics.vjp(lambda params: inner(params, X), FIRST)[1](1.0)))()
    np.testing.assert_allclose(mean_of(found), -MEAN / 2, rtol=1e-4)


def test_a_declared_step_may_average_gradients_and_take_several_steps():
    def averaged(params, _):
        of_each = jax.vmap(jax.grad(loss), (None, 0))(params, X.reshape(2, 4, 3))
        updates, _ = OPTIMIZER.update(jax.tree.map(lambda x: x.mean(0), of_each), OPTIMIZER.init(params))
        return optax.apply_updates(params, updates), None

    last = jax.eval_shape(statistics.updating(lambda: jax.lax.scan(averaged, FIRST, length=2)[0]))
    assert jax.tree.structure(last) == jax.tree.structure(FIRST)


def after_a_hook(step):
    def up(first, last, context, client):  # sends the new running mean as the change of a bias
        trained = client.fold(lambda params, batch: step(params, batch["x"]), first, first, batch_size=8)
        message = optax.tree.zeros_like(first)
        message["params"]["Dense_0"]["bias"] = -mean_of(trained)
        return message

    work = local.sgd(
        lambda params, batch, key, real=None: MODEL.apply(params, batch["x"], key, real), optax.sgd(0.0), batch_size=8
    )
    method = algorithms.build(work, MODEL, up=up)
    cohort = sampling.full(steps=work.steps)(data.population({"x": X}, [8]), KEY, 0)
    return method.params(method.round(method.init(FIRST), cohort, KEY)[0])["params"]["Dense_0"]["bias"]


@pytest.mark.parametrize("declared", cases(lambda step: step, further=[statistics.updating]))
def test_a_step_within_a_round_updates_the_statistics_with_or_without_a_declaration(declared):
    np.testing.assert_allclose(after_a_hook(declared(step)), MEAN / 2, rtol=1e-4)


def stepping(gradient, optimizer=OPTIMIZER):
    def step(params, x):
        return optax.apply_updates(params, optimizer.update(gradient(params, x), optimizer.init(params), params)[0])

    return step


def by_vjp(params, x):
    return statistics.vjp(lambda params: twice(params, x), params)[1](1.0)[0]


def summed(params, x, parts=2):
    def add(total, x):
        return optax.tree.add(total, jax.grad(loss)(params, x)), None

    return jax.lax.scan(add, optax.tree.zeros_like(params), x.reshape(parts, -1, 3))[0]


def of_scaled_loss(params, x):
    return jax.grad(lambda params: 1024 * loss(params, x))(params)


def mean_of_two(params, x):
    return jax.tree.map(lambda x: x.mean(0), jax.vmap(jax.grad(loss), (None, 0))(params, x.reshape(2, 4, 3)))


def on_one_vector(params, x):
    flat, restore = ravel_pytree(params)
    return restore(flat - RATE * ravel_pytree(jax.grad(loss)(params, x))[0])


def sharpness_aware(params, x):
    first = jax.grad(loss)(params, x)
    second = jax.grad(loss)(optax.tree.add_scale(params, 0.05 / optax.tree.norm(first), first), x)
    return tree.with_running(second, of=first)


def clipped_by_hand(params, x):
    gradient = jax.grad(loss)(params, x)
    norm = jnp.sqrt(sum(jnp.square(leaf).sum() for leaf in jax.tree.leaves(gradient)))
    return jax.tree.map(lambda leaf: leaf / jnp.maximum(1, norm), gradient)


def of_dynamic_scale(params, x):
    scale = 1 + jnp.abs(x).max()
    gradient = statistics.scale(jax.grad(lambda params: scale * loss(params, x))(params), scale)
    return jax.tree.map(lambda leaf: leaf / scale, gradient)


def by_a_count(params, x):
    count = (x != 0).sum()
    return jax.tree.map(lambda leaf: leaf / count, statistics.scale(summed(params, x), count))


def by_their_counts(params, x):
    parts = [(jax.grad(loss)(params, rows), (rows != 0).sum()) for rows in x.reshape(2, 4, 3)]
    total = optax.tree.add(*(statistics.scale(*part) for part in parts))
    return jax.tree.map(lambda leaf: leaf / (x != 0).sum(), total)


def applied_twice(params, x):
    gradient = jax.grad(loss)(params, x)
    return stepping(lambda *_: gradient)(stepping(lambda *_: gradient)(params, x), x)


def at_perturbed_weights(params, x):
    direction = tree.without_running(jax.grad(loss)(params, x))
    return jax.grad(loss)(optax.tree.add_scale(params, 1e-6 / optax.tree.norm(direction), direction), x)


def by_signs(params, x):
    return jax.tree.map(jnp.sign, jax.grad(loss)(params, x))


def sparsified(keep):
    return stepping(lambda *a: jax.tree.map(keep, jax.grad(loss)(*a))), "let the update pass"


def rounded(params, x):
    return jax.tree.map(lambda leaf: jnp.round(2**20 * leaf) / 2**20, jax.grad(loss)(params, x))


def with_state(optimizer):
    """A step whose optimizer has a state that is not known."""

    def step(params, x):
        with jax.ensure_compile_time_eval():
            state = optimizer.init(FIRST)
        return optax.apply_updates(params, optimizer.update(jax.grad(loss)(params, x), state, params)[0])

    return step


def before_the_wrapper(link):
    return with_state(optax.chain(link, OPTIMIZER)), "Put all links"


def fed_back(feedback):
    return with_state(optax.chain(feedback(compress.top_k(1.0)), compress.decoded(), OPTIMIZER))


CLIP = optax.clip_by_global_norm(0.01)
WRONG_STEPS = {
    "sgd": (stepping(jax.grad(loss), optax.sgd(RATE)), "Wrap the whole optimizer"),
    "adamw": (stepping(jax.grad(loss), optax.adamw(RATE)), "Wrap the whole optimizer"),
    "by_hand": (lambda params, x: plain_step(params), "Wrap the whole optimizer"),
    "mean": (stepping(lambda *a: optax.tree.scale(0.5, summed(*a)), optax.sgd(RATE)), "Wrap the whole optimizer"),
    "sum": (stepping(summed), "Average the gradients"),
    "scaled_loss": (stepping(lambda *a: optax.tree.scale(1 / 1024, of_scaled_loss(*a))), "scaled with the gradient"),
    "clipped": (stepping(jax.grad(loss), optax.chain(CLIP, OPTIMIZER)), "also its clipping"),
    "twice": (stepping(jax.grad(twice)), r"by jfed\.statistics\.vjp"),
    "mean_clipped": (stepping(mean_of_two, optax.chain(CLIP, OPTIMIZER)), "also its clipping"),
    "clipped_by_hand": (stepping(clipped_by_hand), "also its clipping"),
    "rate_outside": (stepping(jax.grad(loss), optax.chain(OPTIMIZER, optax.scale(0.5))), "all links"),
    "flat": (on_one_vector, "Wrap the whole optimizer"),
    "vjp": (stepping(by_vjp, optax.sgd(RATE)), "Wrap the whole optimizer"),
    "adam_before": before_the_wrapper(optax.scale_by_adam()),
    "momentum_before": before_the_wrapper(optax.trace(0.9)),
    "decay_before": (with_state(optax.chain(optax.add_decayed_weights(1e-2), OPTIMIZER)), "the whole optimizer"),
    "noise_before": before_the_wrapper(optax.add_noise(0.01, 0.5, KEY)),
    "multi_steps": (with_state(optax.MultiSteps(OPTIMIZER, 2)), "optax.MultiSteps"),
    "signs": (stepping(by_signs), "Put all links"),
    "selected": sparsified(lambda leaf: jnp.where(jnp.abs(leaf) > 1, leaf, 0)),
    "multiplied": sparsified(lambda leaf: leaf * (leaf > 0)),
    "rounded": (stepping(rounded), "cannot count"),
    "by_examples": (stepping(lambda *a: optax.tree.scale(1 / 4, summed(*a, 8))), "Average the gradients"),
    "by_a_count": (stepping(lambda p, x: optax.tree.scale(1 / (x != 0).sum(), summed(p, x))), "scaled with the"),
    "weighed_after_the_sum": (stepping(by_a_count), "Average the gradients"),
    "ascent": (stepping(lambda *a: jax.tree.map(jnp.negative, jax.grad(loss)(*a))), "reverses their update"),
    "applied_twice": (applied_twice, "other values than it was taken at"),
    "weighed_and_clipped": (
        stepping(lambda *a: statistics.scale(summed(*a), 1 / 2), optax.chain(CLIP, OPTIMIZER)),
        "also its clipping",
    ),
}
RIGHT_STEPS = {
    "mean": stepping(lambda *a: optax.tree.scale(0.5, summed(*a))),
    "sum": stepping(lambda *a: statistics.scale(summed(*a), 1 / 2)),
    "scaled_loss": stepping(lambda *a: optax.tree.scale(1 / 1024, statistics.scale(of_scaled_loss(*a), 1024))),
    "clipped": stepping(jax.grad(loss), statistics.with_running_statistics(optax.chain(CLIP, optax.adamw(RATE)))),
    "vjp": stepping(by_vjp),
    "multi_steps": with_state(statistics.with_running_statistics(optax.MultiSteps(optax.sgd(RATE), 2))),
    "mean_of_eight": stepping(lambda *a: optax.tree.scale(1 / 8, summed(*a, 8))),
    "by_their_counts": stepping(by_their_counts),
    "perturbed_weights": stepping(at_perturbed_weights),
    "no_turn": lambda params, x: step(jax.lax.fori_loop(0, 0, lambda _, params: step(params, x), params), x),
    "passed_by": stepping(lambda *a: tree.with_running(by_signs(*a), of=jax.grad(loss)(*a))),
    "declared": stepping(lambda *a: statistics.scale(rounded(*a), 1)),
    "scaled_by_hand": lambda p, x: optax.tree.add_scale(p, -RATE, statistics.scale(jax.grad(loss)(p, x), 1 / RATE)),
    "subtracted": lambda params, x: optax.tree.sub(params, mean_of_two(params, x)),
    "dynamic_scale": stepping(of_dynamic_scale),
    "sam": stepping(sharpness_aware),
    "feedback": fed_back(compress.error_feedback),
    "ef21": fed_back(compress.ef21),
    "momentum_correction": fed_back(compress.momentum_correction),
    "masked": stepping(lambda *a: jax.tree.map(lambda x: x * jnp.isfinite(x).all(), jax.grad(loss)(*a))),
    "token": lambda params, x: (jax.lax.after_all(jax.lax.create_token()), step(params, x))[1],
}


def in_a_loop(step):
    return lambda _, x: jax.lax.fori_loop(0, 2, lambda _, params: jax.jit(step)(params, x), MODEL.init(KEY))


@pytest.mark.parametrize("around", cases(lambda step: step, further=[in_a_loop]))
@pytest.mark.parametrize(
    "name", cases("sgd", "sum", "clipped", further=sorted(WRONG_STEPS.keys() - {"sgd", "sum", "clipped"}))
)
def test_a_declared_step_that_changes_an_update_is_refused(name, around):
    step, fix = WRONG_STEPS[name]
    with pytest.raises(ValueError, match=fix):
        statistics.updating(around(step))(FIRST, X)


@pytest.mark.parametrize("name", cases("scaled_loss", further=[name for name in RIGHT_STEPS if name != "scaled_loss"]))
def test_the_fixes_of_those_refusals_move_the_statistics_by_their_update(name):
    np.testing.assert_allclose(mean_of(jax.jit(statistics.updating(RIGHT_STEPS[name]))(FIRST, X)), MEAN / 2, rtol=1e-4)


@pytest.mark.parametrize("name", cases("gradient", further=["rprop", "updates"]))
def test_a_step_that_leaves_its_update_to_the_caller_is_refused(name):
    steps = {
        "gradient": jax.grad(loss),
        "rprop": lambda params, x: optax.rprop(RATE).update(jax.grad(loss)(params, x), optax.rprop(RATE).init(params)),
        "updates": lambda params, x: OPTIMIZER.update(summed(params, x), OPTIMIZER.init(params)),
    }
    with pytest.raises(ValueError, match="Average the" if name == "updates" else "wrapped in with_running_statistics"):
        statistics.updating(steps[name])(FIRST, X)


def test_a_step_freezes_them_only_if_it_says_so():
    def of_weights(params, x):
        gradient = jax.grad(lambda weights: loss(params | {"params": weights}, x))(params["params"])
        return params | {"params": optax.tree.add_scale(params["params"], -RATE, gradient)}

    with pytest.raises(ValueError, match="never applies the update"):
        statistics.updating(of_weights)(FIRST, X)
    frozen = stepping(lambda *a: tree.without_running(jax.grad(loss)(*a)), optax.sgd(RATE))
    assert not mean_of(jax.jit(statistics.updating(frozen))(FIRST, X)).any()


def test_a_gradient_from_outside_the_step_must_be_declared():
    gradient = jax.jit(in_a_step(by_vjp))(FIRST, X)
    with pytest.raises(ValueError, match="comes from outside"):
        statistics.updating(stepping(lambda *_: gradient))(FIRST, X)
    moved = jax.jit(statistics.updating(stepping(lambda *_: statistics.scale(gradient, 1))))(FIRST, X)
    np.testing.assert_allclose(mean_of(moved), -mean_of(gradient))


@pytest.mark.slow
def test_a_step_of_two_models_must_apply_the_updates_of_both():
    def of_both(first, second):
        return step(first, X), jax.grad(loss)(second, X)

    with pytest.raises(ValueError, match="returns the update"):
        jax.eval_shape(statistics.updating(of_both), FIRST, FIRST)


def test_a_batch_that_the_optimizer_skips_does_not_spoil_them():
    guarded = statistics.with_running_statistics(optax.apply_if_finite(optax.sgd(RATE), 3))
    after = jax.jit(statistics.updating(stepping(jax.grad(loss), guarded)))(FIRST, X * np.nan)
    jax.tree.map(np.testing.assert_array_equal, after, FIRST)


@pytest.mark.slow
def test_lookahead_moves_those_of_both_its_copies():
    ahead = statistics.with_running_statistics(optax.lookahead(optax.sgd(RATE), 2, 0.5))
    ahead_step = stepping(lambda params, x: jax.grad(loss)(params.fast, x), ahead)
    for params in jax.jit(statistics.updating(ahead_step))(optax.LookaheadParams.init_synced(FIRST), X):
        np.testing.assert_allclose(mean_of(params), MEAN / 2, rtol=1e-4)


@pytest.mark.slow
def test_the_caller_may_add_what_the_wrapped_optimizer_returns():
    updates, _ = statistics.updating(lambda: OPTIMIZER.update(jax.grad(loss)(FIRST, X), OPTIMIZER.init(FIRST)))()
    np.testing.assert_allclose(mean_of(optax.apply_updates(FIRST, updates)), MEAN / 2, rtol=1e-4)


def by_an_uplink(gradient, axis_name):
    mean = collectives.all_reduced("top_k:0.5+error_feedback", axis_name, collectives.ring_all_reduce)
    return optax.tree.scale(2, mean.update(gradient, mean.init(gradient), key=KEY)[0])


@pytest.mark.parametrize(
    "total",
    cases(
        collectives.ring_all_reduce,
        further=[collectives.tree_all_reduce, collectives.compressed.ring(compress.top_k(1.0)), by_an_uplink],
    ),
)
def test_an_all_reduce_counts_an_update_once_for_each_device(total):
    def on_devices(factor):
        step = statistics.updating(stepping(lambda *a: optax.tree.scale(factor, total(jax.grad(loss)(*a), "data"))))
        specs = {"in_specs": (jax.P(), jax.P("data")), "out_specs": jax.P()}
        return jax.jit(mesh.shard_map(mesh=mesh.make((2,), ("data",)), **specs)(step))(FIRST, X)

    np.testing.assert_allclose(mean_of(on_devices(1 / 2)), MEAN / 2, rtol=1e-4)
    with pytest.raises(ValueError, match="Average the gradients"):
        on_devices(1)


@pytest.mark.slow
def test_a_sum_without_the_servers_counts_the_workers():
    def on_devices(count):
        def mean(params, x):
            total = collectives.dedicated_servers_all_reduce(jax.grad(loss)(params, x), "data")
            return optax.tree.scale(1 / count, total)

        step = statistics.updating(stepping(mean))
        return jax.jit(jax.vmap(step, (None, 0), axis_name="data"))(FIRST, X.reshape(2, 4, 3)[[0, 1, 0]])

    with pytest.raises(ValueError, match="scaled with the gradient"):
        on_devices(3)
    np.testing.assert_allclose(mean_of(on_devices(2))[0], MEAN / 2, rtol=1e-4)


@pytest.mark.parametrize("name", cases("twice", further=[name for name in WRONG_STEPS if name != "twice"]))
def test_a_step_within_a_round_that_changes_an_update_is_refused(name):
    step, fix = WRONG_STEPS[name]
    with pytest.raises(ValueError, match=fix):
        after_a_hook(step)


@pytest.mark.slow
@pytest.mark.parametrize("name", RIGHT_STEPS)
def test_a_right_step_within_a_round_is_not_refused(name):
    np.testing.assert_allclose(after_a_hook(RIGHT_STEPS[name]), MEAN / 2, rtol=1e-4)


@pytest.mark.slow
def test_a_hook_that_drops_the_updates_may_run_several_passes():
    def of_weights(params, x):
        return tree.with_running(plain_step(params, twice), of=params)

    assert not after_a_hook(of_weights).any()


@pytest.mark.slow
def test_sums_of_ones_own_that_do_not_weigh_the_update_are_refused():
    with pytest.raises(ValueError, match=r"first call jfed\.statistics\.scale"):
        by_a_gradient_of_ones_own(lambda gradient, count: gradient)


def test_within_an_untyped_map_a_declared_gradient_is_that_of_each_device():
    @mesh.shard_map(mesh=mesh.make((2,), ("data",)), in_specs=(jax.P(), jax.P("data")), out_specs=jax.P())
    @in_a_step
    def averaged(params, x):
        return jax.lax.pmean(jax.grad(loss)(params, x), "data")

    np.testing.assert_allclose(mean_of(jax.jit(averaged)(FIRST, X)), -MEAN / 2, rtol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("check_vma", [True, False])
def test_a_sum_over_devices_or_over_batches_before_their_mean_is_refused(check_vma):
    def on_devices(gradient):
        specs = {"in_specs": (jax.P("data"), jax.P()), "out_specs": jax.P("data"), "check_vma": check_vma}
        step = statistics.updating(lambda params, x: stepping(gradient)(jax.tree.map(lambda x: x[0], params), x))
        copies = jax.tree.map(lambda x: jnp.stack([x, x]), FIRST)
        return jax.eval_shape(jax.shard_map(step, mesh=mesh.make((2,), ("data",)), **specs), copies, X)

    on_devices(lambda *a: jax.lax.pmean(jax.grad(loss)(*a), "data"))
    for wrong in (lambda *a: jax.lax.psum(jax.grad(loss)(*a), "data"), lambda *a: jax.lax.pmean(summed(*a), "data")):
        with pytest.raises(ValueError, match="Average the gradients"):
            on_devices(wrong)


@pytest.mark.slow
def test_a_loss_may_perturb_all_parameters_along_their_gradient():
    def perturbed(params, x, key, real=None):
        gradient = jax.grad(lambda params: loss_of_rows(params, x, key, real).mean())(params)
        return loss_of_rows(optax.tree.add_scale(params, 1e-6, jax.lax.stop_gradient(gradient)), x, key, real)

    work = local.sgd(perturbed, optax.sgd(RATE), batch_size=8)
    method, cohort = algorithms.fedavg(work), sampling.full(steps=work.steps)(data.population(X, [8]), KEY, 0)
    np.testing.assert_allclose(mean_of(method.round(method.init(FIRST), cohort, KEY)[0].params), MEAN / 2, rtol=1e-4)


@pytest.mark.slow
def test_fedala_may_adapt_layers_with_running_statistics():
    model = models.from_linen(Classifier(), X)
    work = local.sgd(models.cross_entropy(model), optax.sgd(RATE), batch_size=8)
    method = algorithms.fedala(work, num_clients=1, is_adaptive=lambda path: True)
    cohort = sampling.full(steps=work.steps)(data.population({"x": X, "y": np.arange(8) % 2}, [8]), KEY, 0)
    state, _ = method.round(method.init(model.init(KEY)), cohort, KEY)
    assert mean_of(method.params(state)).any()


@pytest.mark.parametrize("check_vma", [True, False])
def test_the_updates_of_copies_on_devices_are_averaged_or_refused(check_vma):
    def shared(params, x):
        return jax.lax.pmean(loss(conjugate.copied(params, "data"), x), "data")

    def on_devices(step):
        specs = {"in_specs": (jax.P(), jax.P("data")), "out_specs": jax.P(), "check_vma": check_vma}
        return jax.jit(jax.shard_map(in_a_step(step), mesh=mesh.make((2,), ("data",)), **specs))(FIRST, X)

    (found,) = on_devices(lambda params, x: statistics.vjp(lambda params: shared(params, x), params)[1](1.0))
    np.testing.assert_allclose(mean_of(found), -MEAN / 2, rtol=1e-4)
    with pytest.raises(ValueError, match=r"by jfed\.statistics\.vjp"):
        on_devices(jax.grad(shared))


@pytest.mark.slow
@pytest.mark.parametrize("recompute", [False, True])
def test_a_pipeline_of_ones_own_moves_them_by_the_mean_update_of_its_microbatches(recompute):
    functions = parallel.Functions(lambda _, x: x, lambda params, h: h * loss(params, h), lambda _, h, x: h.sum(-1))
    schedule = parallel.schedules.one_f_one_b(1, 2)
    program = parallel.pipeline.run(
        functions, schedule, parallel.pipeline.accumulated(), axis_name="pipe", recompute=recompute
    )
    parts = parallel.Parts((), jax.tree.map(lambda x: x[None, None], FIRST), ())
    step = statistics.updating(stepping(lambda parts, x: program(parts, x, 1 / 8)[1]))
    on_stages = jax.vmap(lambda: step(parts, X.reshape(2, 4, 3)), axis_name="pipe", axis_size=1)
    np.testing.assert_allclose(mean_of(jax.jit(on_stages)().blocks).ravel(), MEAN / 2, rtol=1e-4)
    with pytest.raises(ValueError, match="pipeline.run: .* Decorate the step"):
        jax.eval_shape(jax.vmap(lambda: program(parts, X.reshape(2, 4, 3), 1 / 8), axis_name="pipe", axis_size=1))


def by_sum(params, x):
    (_, count), gradient = tree.sum_and_gradient(lambda params: (loss(params, x), jnp.sum(x[:, 0] < 9, dtype=float)))(
        params
    )
    return jax.tree.map(lambda g: g / count, gradient)


def by_a_part_of_a_round(params, x):
    rows = local.gradients.of_loss(lambda params, x, key, real=None: jnp.broadcast_to(loss(params, x), len(x)))
    sums = rows(None, None, params, lambda ahead: local.gradients.Batch(x, jnp.ones(len(x), bool), KEY))
    return jax.tree.map(lambda g: g / sums.examples, sums.gradient)


@pytest.mark.parametrize("gradient", [by_vjp, by_sum, by_a_part_of_a_round])
def test_no_update_is_handed_out_beside_a_step(gradient):
    with pytest.raises(ValueError, match="Decorate the step of gradient and optimizer"):
        jax.eval_shape(stepping(gradient, optax.sgd(RATE)), FIRST, X)
    with pytest.raises(ValueError, match="Wrap the whole optimizer"):
        jax.eval_shape(statistics.updating(stepping(gradient, optax.sgd(RATE))), FIRST, X)
    np.testing.assert_allclose(mean_of(statistics.updating(stepping(gradient))(FIRST, X)), MEAN / 2, rtol=1e-4)


def test_the_losses_of_clients_need_no_step():
    work = local.sgd(
        lambda params, x, key, real=None: jnp.broadcast_to(loss(params, x), len(x)), optax.sgd(RATE), batch_size=8
    )
    cohort = sampling.full(steps=work.steps)(data.population(X, [8]), KEY, 0)
    np.testing.assert_allclose(systems.losses_of(work)(FIRST, cohort, KEY), [loss(FIRST, X)], rtol=1e-5)


def test_a_step_is_checked_whatever_it_returns():
    with pytest.raises(ValueError, match=r"by jfed\.statistics\.vjp"):
        statistics.updating(lambda: types.SimpleNamespace(gradient=jax.grad(twice)(FIRST, X)))()


def test_without_jit_a_step_sees_its_values():
    with jax.disable_jit():
        assert statistics.updating(lambda: float(mean_of(step(FIRST, X))[0]))() == pytest.approx(MEAN[0] / 2, 1e-4)


@pytest.mark.slow
def test_an_attack_may_simulate_a_client_with_running_statistics():
    observed = in_a_step(jax.grad(loss))(FIRST, X)
    found = attacks.invert(observed, lambda x: jax.grad(loss)(FIRST, x.reshape(8, 3)), (2, 4, 3, 1), KEY, steps=2)
    assert all(np.isfinite(x).all() for x in jax.tree.leaves(found))


def test_around_an_untyped_map_they_move_by_their_mean_or_the_step_is_refused():
    @mesh.shard_map(mesh=mesh.make((2,), ("data",)), in_specs=(jax.P(), jax.P("data")), out_specs=jax.P())
    def split(params, x):
        return jax.lax.pmean(loss(params, x), "data")

    (found,) = jax.jit(in_a_step(lambda: statistics.vjp(lambda params: split(params, X), FIRST)[1](1.0)))()
    h = nn.Dense(2).apply({"params": FIRST["params"]["Dense_0"]}, X).reshape(2, 4, 2)
    change = found["batch_stats"].value["BatchNorm_0"]
    np.testing.assert_allclose(change["mean"], -h.mean((0, 1)) / 2, rtol=1e-4)
    np.testing.assert_allclose(change["var"], (1 - h.var(1).mean(0)) / 2, rtol=1e-4)
    with pytest.raises(ValueError, match="inside the map"):
        jax.eval_shape(statistics.updating(jax.grad(split)), FIRST, X)
