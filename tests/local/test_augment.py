"""`local.sgd(augment=...)`: one view of each batch, which every term of a loss and every method sees."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jfed import algorithms, clients, data, local, privacy, sampling
from jfed.core import Cohort, Shared

KEY = jax.random.key(0)
X = np.random.default_rng(0).normal(size=(12, 2)).astype(np.float32)
LANES = {"client_map": clients.lanes(1)}


def loss(w, batch, key):
    return jnp.sum((w[None] - batch["x"]) ** 2 * (1 + batch["x"] ** 2), 1)


def client(i=0):
    return Cohort(jnp.int32(i), jnp.int32(0), jnp.int32(4), jnp.int32(4), jnp.ones(()))


def noise(key, x):
    return jax.random.uniform(key, x.shape)


@pytest.mark.parametrize(
    "method",
    [
        lambda work: algorithms.scaffold(work, num_clients=2, **LANES),
        *(
            pytest.param(method, marks=pytest.mark.slow)
            for method in (
                lambda work: algorithms.fedprox(work, mu=0.1, **LANES),
                lambda work: algorithms.ditto(work, strength=0.1, num_clients=2, **LANES),
                lambda work: algorithms.apfl(work, alpha=0.5, num_clients=2, **LANES),
                lambda work: algorithms.perfedavg(work, alpha=0.01, **LANES),
                lambda work: algorithms.pfedme(work, strength=1, personal_learning_rate=0.01, num_clients=2, **LANES),
                lambda work: algorithms.mime(work, **LANES),
                lambda work: algorithms.qfedavg(work, q=1.0, learning_rate=0.01, **LANES),
                lambda work: algorithms.fedkseed(work, seeds=8, epsilon=0.1, **LANES),
                lambda work: algorithms.fedavg(privacy.private_examples(work, clip=9, noise=1, batch_size=4), **LANES),
            )
        ),
    ],
)
def test_a_fixed_augmentation_equals_changed_data(method):
    def trained(x, **options):
        work = local.sgd(loss, optax.sgd(0.01), batch_size=4, **options)
        algorithm = method(work)
        cohort = sampling.full(steps=work.steps)(data.population({"x": x}, [7, 5]), KEY, 0)
        return jax.tree.leaves(algorithm.round(algorithm.init(jnp.ones(2)), cohort, KEY)[0])

    for found, expected in zip(trained(X, augment=lambda key, x: -x), trained(-X), strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-6)


def test_each_step_client_and_round_has_one_view_by_another_key_than_the_loss():
    seen = []

    def noting(gradient, optimizer):
        def gradient_fn(shared, client, params, batch):
            seen.append([batch(0).examples, batch(0).examples, batch(1).examples, noise(batch(0).key, X[:2])])
            return gradient(shared, client, params, batch)

        return gradient_fn, optimizer

    work = local.sgd(lambda w, x, key: w * x[:, 0], optax.sgd(0.1), batch_size=2, epochs=2, augment=noise)
    work = work.remake(noting).remake(lambda *same: same)

    @jax.jit
    def views(key, i, t):
        shared = Shared(jnp.ones(()), jnp.asarray(X), key, jnp.int32(0))
        work.step(shared, client(i), work.start(shared, client(i)), t)
        return jnp.array(seen.pop())

    found = np.array([views(key, i, t) for key in jax.random.split(KEY) for i in range(2) for t in range(4)])
    np.testing.assert_array_equal(found[:, 0], found[:, 1])
    assert len({view.tobytes() for step in found for view in step[1:]}) == 3 * 16


def test_the_loss_over_all_examples_is_augmented_once():
    work = local.sgd(lambda w, x, key: w * x, optax.sgd(0.1), batch_size=3, augment=lambda key, x: x + 1)
    shared = Shared(jnp.ones(()), jnp.zeros(4), KEY, jnp.int32(0))
    assert work.remake(lambda *same: same).whole(shared, client(), shared.params).loss == 4


@pytest.mark.parametrize(
    ("augment", "examples", "message"),
    [
        ("crop_flip", {"x": X}, "augment must be a function"),
        (noise, {"image": X}, 'have no "x"'),
        (lambda key, x: (x + jnp.roll(x, 1, 0)) / 2, {"x": X}, "mixes the examples"),
    ],
)
def test_an_augmentation_that_cannot_apply_is_refused(augment, examples, message):
    shared = Shared(jnp.ones(2), jax.tree.map(jnp.asarray, examples), KEY, jnp.int32(0))
    with pytest.raises(ValueError, match=message):
        local.sgd(loss, optax.sgd(0.1), batch_size=4, augment=augment).whole(shared, client(), shared.params)


def views_with_masks(augment):
    """What a loss sees of images of 4 x 4 blocks, whose brightness tells their class."""
    y = np.random.default_rng(0).integers(0, 5, (8, 4, 3), np.uint8).repeat(4, 1).repeat(4, 2)
    seen = []

    def loss(w, rows, key):
        jax.debug.callback(lambda rows: seen.append(jax.tree.map(np.asarray, rows)), rows)
        return w * rows["x"].sum((1, 2, 3))

    work = local.sgd(loss, optax.sgd(1), batch_size=8, augment=augment)
    local.train(work, 0.0, {"x": np.stack([40 * (y + 1)] * 3, -1), "y": y}, jax.random.key(0))
    jax.effects_barrier()
    return seen[-1]["x"][..., 0], seen[-1]["y"], y


@pytest.mark.parametrize("augment", [data.augment.crop_flip(3), lambda key, x: jnp.roll(x[:, ::-1], 5, 2)])
def test_masks_move_with_their_pixels_and_padding_has_no_label(augment):
    x, y, before = views_with_masks(augment)
    np.testing.assert_array_equal(y, np.where(x == 0, -100, x.astype(int) // 40 - 1))
    assert {one.tobytes() for one in y.astype(np.uint8)} != {one.tobytes() for one in before}


def test_masks_follow_an_interpolation_stay_under_colours_and_are_refused_under_both():
    x, y, _ = views_with_masks(data.augment.resized_crop(0.5))
    is_pure = x % 40 == 0
    assert is_pure.mean() > 0.4 and np.mean((y == x // 40 - 1)[is_pure]) > 0.98
    _, y, before = views_with_masks(data.augment.colour_jitter())
    assert {one.tobytes() for one in y} == {one.tobytes() for one in before}
    with pytest.raises(ValueError, match="masks cannot follow"):
        views_with_masks(data.augment.chain(data.augment.flip(), data.augment.colour_jitter()))
