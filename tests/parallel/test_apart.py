"""A batch in parts, on workers or one after another, has the loss and gradient of the whole, or is refused."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec

from jfed import availability, mesh, parallel
from jfed.statistics import Running, measure

KEY = jax.random.key(0)
LENGTH = np.array([6, 1, 2, 6, 1, 1, 3, 6])
DRAW = np.random.default_rng(0)
BATCH = {
    "x": DRAW.normal(size=(8, 6, 3)).astype(np.float32),
    "y": DRAW.normal(size=(8, 6)).astype(np.float32),
    "real": (np.arange(6) < LENGTH[:, None]).astype(np.float32),
}
START, RATE = np.zeros(3, np.float32), 0.1


def errors(w, batch):
    return batch["real"] * (batch["x"] @ w - batch["y"]) ** 2


def over_tokens(w, batch, key=None):
    return jnp.sum(errors(w, batch)) / jnp.sum(batch["real"])


PAIRS = {
    "of the batch": lambda w, batch, key: (jnp.sum(errors(w, batch)), jnp.sum(batch["real"])),
    "of each example": lambda w, batch, key: (jnp.sum(errors(w, batch), 1), jnp.sum(batch["real"], 1)),
}


def slow(*names):
    return [pytest.param(name, marks=pytest.mark.slow) for name in names]


ALL = ["data_parallel", *slow("zero1", "zero2")]
METHODS = {
    "data_parallel": parallel.data_parallel,
    "zero1": parallel.zero1,
    "zero2": parallel.zero2,
}


def step(method, params=START, batch=BATCH):
    state, metrics = jax.jit(method.round)(method.init(params), batch, KEY)
    return method.params(state), metrics["loss"]


@pytest.mark.parametrize("pair", ["of each example", *slow("of the batch")])
@pytest.mark.parametrize("name", ALL)
def test_a_pair_of_total_and_count_weighs_each_part_by_its_count(name, pair):
    value, gradient = jax.jit(jax.value_and_grad(over_tokens))(START, BATCH)
    params, loss = step(METHODS[name](PAIRS[pair], optax.sgd(RATE), workers=2, accumulate=4))
    np.testing.assert_allclose(params, -RATE * gradient, rtol=1e-5)
    np.testing.assert_allclose(loss, value, rtol=1e-5)


@pytest.mark.slow
def test_where_nothing_is_counted_nothing_is_learned():
    nothing = BATCH | {"real": np.zeros((8, 6), np.float32)}
    params, loss = step(parallel.data_parallel(PAIRS["of the batch"], optax.sgd(RATE), workers=4), batch=nothing)
    assert loss == 0 and (params == START).all()


def centred(w, batch, key):
    """Examples are normalised by their batch."""
    h = jnp.einsum("btf,f->b", batch["x"], w + 1)
    return (h - jnp.mean(h)) ** 2


def normalised(w, batch, key, real):
    """Such losses are made for clients, whose batches may be padded with rows that are not real."""
    h = jnp.einsum("btf,f->b", batch["x"], w + 1)
    return (h - jnp.mean(h, where=real)) ** 2


REFUSED = {
    "a mean over tokens": (over_tokens, r"[Rr]eturn a pair \(total, count\)"),
    "a norm of the batch": (centred, "examples influence each other.*separate=True"),
    "a norm of the real rows": (normalised, "examples influence each other.*separate=True"),
    "a sum over examples": (lambda w, batch, key: jnp.sum(errors(w, batch)), "returns a sum over examples"),
}


@pytest.mark.parametrize("loss", REFUSED)
@pytest.mark.parametrize("name", ALL)
def test_a_loss_that_parts_do_not_add_up_to_is_refused(name, loss):
    f, message = REFUSED[loss]
    for settings in ({"workers": 2}, {"workers": 1, "accumulate": 2}):
        with pytest.raises(ValueError, match=message):
            jax.eval_shape(lambda settings=settings: step(METHODS[name](f, optax.sgd(RATE), **settings)))


@pytest.mark.slow
@pytest.mark.parametrize("loss", REFUSED)
@pytest.mark.parametrize("name", METHODS)
def test_one_part_takes_any_loss(name, loss):
    f = REFUSED[loss][0]
    params, _ = step(METHODS[name](f, optax.sgd(RATE), workers=1))
    gradient = jax.grad(lambda w: jnp.mean((centred if f is normalised else f)(w, BATCH, None)))(START)
    np.testing.assert_allclose(params, -RATE * gradient, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("name", ALL)
def test_each_part_may_be_a_batch_of_its_own_and_running_statistics_are_the_mean_of_theirs(name):
    """So it is in batch normalisation per worker; the optimizer does not change running statistics."""

    def loss(params, batch, key):
        x = batch["x"][:, 0]
        mean = jnp.mean(x, 0)
        old = params["mean"].value
        return measure((x - mean[None]) @ params["w"], old, old / 2 + mean / 2) ** 2

    params = {"w": jnp.ones(3), "mean": Running(jnp.full(3, 4.0))}
    method = METHODS[name](loss, optax.adam(RATE), workers=2, accumulate=2, separate=True)
    after, _ = step(method, params)
    np.testing.assert_allclose(after["mean"].value, 2 + BATCH["x"][:, 0].mean(0) / 2, rtol=1e-6)

    def apart(w):
        quarters = BATCH["x"][:, 0].reshape(4, 2, 3)
        return jnp.mean(((quarters - quarters.mean(1, keepdims=True)) @ w) ** 2)

    np.testing.assert_allclose(after["w"], 1 - RATE * np.sign(jax.jit(jax.grad(apart))(params["w"])), rtol=1e-4)


LOCAL = {
    "local_sgd": lambda loss: parallel.local_sgd(loss, optax.adam(RATE), workers=2, steps=1),
    "diloco": lambda loss: parallel.diloco(loss, inner=optax.adam(RATE), workers=2, steps=1),
    "asynchronous": lambda loss: parallel.asynchronous(
        loss,
        optax.adam(RATE),
        workers=1,
        arrivals=parallel.simulated(availability.lognormal(1.0, sigma=0.0)),
        batch=lambda examples, key, worker: examples,
    ),
}


@pytest.mark.parametrize("name", ["diloco", *slow("local_sgd", "asynchronous")])
def test_workers_that_learn_by_themselves_average_what_they_measured(name):
    """No optimizer, inner, outer or of a server, touches running statistics."""

    def loss(params, batch, key):
        x = batch["x"][:, 0]
        old, mean = params["mean"].value, jnp.mean(x, 0)
        return jnp.sum(measure((x - mean[None]) @ params["w"], old, old / 2 + mean / 2) ** 2), 8

    after, _ = step(LOCAL[name](loss), {"w": jnp.ones(3), "mean": Running(jnp.full(3, 4.0))})
    np.testing.assert_allclose(after["mean"].value, 2 + BATCH["x"][:, 0].mean(0) / 2, rtol=1e-6)


def toy(block=lambda params, h: h + params[None], leave=lambda params, h, batch: (h @ params) ** 2, **tied):
    """A model of a user, of four blocks that add a vector."""
    shapes = {"blocks": (4, 3), "out": (3,)}
    return parallel.Layered(
        init=lambda key: {name: jnp.ones(shape) for name, shape in shapes.items()},
        split=lambda params: parallel.Parts(tied.get("enter", lambda p: ())(params), params["blocks"], params["out"]),
        join=lambda parts: {"blocks": parts.blocks, "out": parts.leave},
        specs=parallel.Parts(PartitionSpec() if tied else (), PartitionSpec(), PartitionSpec()),
        functions=lambda axes: parallel.Functions(lambda params, batch: batch["x"][:, 0], block, leave),
        check=lambda sizes: None,
        layers=4,
    )


def test_a_layered_model_whose_examples_influence_each_other_is_refused():
    model = toy(lambda params, h: h - h.mean(0, keepdims=True) + params[None])
    method = parallel.on_mesh(model, optax.sgd(RATE), mesh=mesh.make((2,), ("data",)))
    with pytest.raises(ValueError, match="in the function `block`, the examples influence"):
        jax.eval_shape(lambda: step(method, model.init(KEY)))


@pytest.mark.parametrize("over_examples", [jnp.mean, pytest.param(jnp.sum, marks=pytest.mark.slow)])
def test_a_head_may_return_the_mean_or_the_sum_of_its_losses(over_examples):
    def trained(model):
        method = parallel.pipedream(model, optax.sgd(RATE), mesh=mesh.make((1,), ("pipe",)), microbatches=2)
        return step(method, model.init(KEY))

    found, expected = trained(toy(leave=lambda params, h, batch: over_examples((h @ params) ** 2))), trained(toy())
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-5), found, expected)


NORM = optax.chain(optax.clip_by_global_norm(1.0), optax.sgd(RATE))
PIPEDREAM = {
    "a norm": (toy(), NORM, "is not elementwise.*on_mesh, which accepts any"),
    "a parameter in two places": (toy(enter=lambda params: params["out"]), optax.adam(RATE), "used in two places"),
}


@pytest.mark.parametrize("name", PIPEDREAM)
def test_parts_that_learn_by_themselves_refuse_what_looks_at_the_whole(name):
    model, optimizer, message = PIPEDREAM[name]
    with pytest.raises(ValueError, match=message):
        parallel.pipedream(model, optimizer, mesh=mesh.make((2,), ("pipe",)), microbatches=2)


def test_masks_by_axes_are_refused_where_blocks_have_more_axes():
    def decay(mask):
        return optax.chain(optax.add_decayed_weights(0.1, mask=mask), optax.sgd(RATE))

    model = parallel.transformer(8, width=4, layers=2, heads=1, context=4)
    options = {"mesh": mesh.make((2,), ("pipe",)), "microbatches": 2}
    parallel.pipedream(model, decay(None), **options)
    parallel.pipedream(model, optax.chain(optax.zero_nans(), optax.adam(RATE)), **options)  # notes where NaNs were
    with pytest.raises(ValueError, match="by their names or axes"):
        parallel.pipedream(model, decay(lambda params: jax.tree.map(lambda x: x.ndim > 1, params)), **options)
