"""Losses and metrics are exact for each example, padding and wrong labels included."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed._base._validate import takes
from jfed.models import Model, cross_entropy, from_pair, metrics, squared_error

IDENTITY = from_pair(lambda key: (), lambda params, x: x)  # logits are the input
SCALED = from_pair(lambda key: 1.0, lambda params, x: params * x)
LOSS, METRICS = jax.jit(cross_entropy(SCALED)), jax.jit(metrics(SCALED))
GRADIENT = jax.jit(jax.grad(lambda p, batch: cross_entropy(SCALED)(p, batch).sum()))
LOGITS = np.random.default_rng(0).normal(size=(4, 5, 6)).astype(np.float32)  # B = 4, T = 5, V = 6
LABELS = np.array([[0, 1, 2, 3, 4], [5, -1, 0, -1, 2], [-1, -1, 3, -1, -1], [-1] * 5])
NLL = np.log(np.exp(LOGITS).sum(2))[:, :, None] - LOGITS  # of each label


def nll(t, y):
    """Of labels [B] at position t."""
    return np.take_along_axis(NLL[:, t], y[:, None], 1)[:, 0]


def test_cross_entropy_is_the_negative_logarithm_of_the_softmax():
    y = np.array([0, 5, 2, 3])
    np.testing.assert_allclose(LOSS(1.0, {"x": LOGITS[:, 0], "y": y}), nll(0, y), rtol=1e-5)


def test_a_sequence_has_the_mean_over_its_valid_positions_and_none_gives_zero():
    loss = LOSS(1.0, {"x": LOGITS, "y": LABELS})
    for b in range(4):
        valid = [NLL[b, t, y] for t, y in enumerate(LABELS[b].tolist()) if y >= 0]
        np.testing.assert_allclose(loss[b], np.mean(valid) if valid else 0.0, rtol=1e-5)


def test_padding_has_no_gradient():
    grad = jax.jit(jax.grad(lambda x: cross_entropy(IDENTITY)((), {"x": x, "y": LABELS}).sum()))(LOGITS)
    np.testing.assert_array_equal(np.abs(grad).sum(axis=2) > 0, LABELS >= 0)


def test_minus_one_is_no_label_of_an_example_also_with_two_classes():
    y = jnp.array([0, -1, 1])
    assert LOSS(1.0, {"x": LOGITS[:3, 0], "y": y})[1] == 0
    assert LOSS(1.0, {"x": LOGITS[:3, 0, :2], "y": y})[1] == 0


@pytest.mark.parametrize("wrong", [6, 600, -2])
def test_a_label_that_is_no_class_is_nan_in_its_example_alone_and_in_the_gradient(wrong):
    batch = {"x": LOGITS[:, 0], "y": jnp.array([0, wrong, 2, 3])}
    assert np.isnan(LOSS(1.0, batch)).tolist() == [False, True, False, False]
    assert np.isnan(GRADIENT(1.0, batch))
    for total, count in METRICS(1.0, batch).values():  # accuracy also where the model guesses wrong: not 0
        assert np.isnan(total).tolist() == [False, True, False, False]
        assert count.tolist() == [1.0] * 4


@pytest.mark.parametrize("shape", [(4,), (2, 2)])
def test_a_label_of_minus_100_is_left_out_of_examples_and_of_sequences(shape):
    x, y = LOGITS[:, 0].reshape(*shape, 6), np.array([0, -100, 2, 3])
    expected = nll(0, np.abs(y) % 100) * (y >= 0)
    total, count = METRICS(1.0, {"x": x, "y": y.reshape(shape)})["loss"]
    np.testing.assert_allclose(total, expected.reshape(shape[0], -1).sum(1), rtol=1e-5)
    np.testing.assert_array_equal(count, (y >= 0).reshape(shape[0], -1).sum(1))


def test_a_wide_label_is_not_wrapped_into_a_class_or_padding():
    y = np.array([[2**32 - 1, 0], [2**32 - 100, 1]], np.uint32)
    assert np.isnan(LOSS(1.0, {"x": LOGITS[:2, :2], "y": y})).all()


@pytest.mark.parametrize("make", [cross_entropy, squared_error])
def test_a_loss_takes_real_exactly_if_its_model_does_and_hands_it_on(make):
    asked = Model(lambda key: (), lambda params, x, key=None, real=None: x if real is None else x * real[:, None])
    batch = {"x": LOGITS[:, 0], "y": jnp.arange(4) if make is cross_entropy else LOGITS[:, 1]}
    real = jnp.array([True, False, True, True])
    plain, told = jax.jit(make(IDENTITY)), jax.jit(make(asked))
    np.testing.assert_array_equal(told((), batch, None, real), plain((), {**batch, "x": batch["x"] * real[:, None]}))
    np.testing.assert_array_equal(told((), batch), plain((), batch))
    assert takes(make(asked), "real") and not takes(make(IDENTITY), "real")


def test_totals_over_counts_are_the_mean_over_all_predictions_of_any_split():
    whole = METRICS(1.0, {"x": LOGITS, "y": LABELS})
    parts = [METRICS(1.0, {"x": LOGITS[i : i + 2], "y": LABELS[i : i + 2]}) for i in (0, 2)]
    valid = LABELS >= 0
    hits = (np.argmax(LOGITS, axis=2) == LABELS)[valid]
    losses = np.take_along_axis(NLL, np.maximum(LABELS, 0)[..., None], 2)[..., 0][valid]
    for name, expected in (("accuracy", hits.mean()), ("loss", losses.mean())):
        total, count = whole[name]
        assert total.shape == count.shape == (4,) and count.tolist() == [5.0, 3.0, 1.0, 0.0]
        np.testing.assert_allclose(total.sum() / count.sum(), expected, rtol=1e-5)
        totals, counts = (sum(part[name][i].sum() for part in parts) for i in (0, 1))
        np.testing.assert_allclose(totals / counts, expected, rtol=1e-5)


def test_loss_hands_its_key_to_the_model_and_metrics_never_do():
    noisy = Model(lambda key: (), lambda params, x, key=None: x if key is None else x + jax.random.normal(key, x.shape))
    batch = {"x": LOGITS[:, 0], "y": jnp.array([0, 5, 2, 3])}
    loss = jax.jit(cross_entropy(noisy))
    a, b = (loss((), batch, jax.random.key(seed)) for seed in (1, 2))
    assert not np.allclose(a, b)
    np.testing.assert_allclose(loss((), batch), jax.jit(metrics(noisy))((), batch)["loss"][0], rtol=1e-6)


def test_losses_are_float32_whatever_the_model_computes_in():
    batch = {"x": LOGITS[:, 0].astype(jnp.bfloat16), "y": jnp.array([0, 5, 2, 3], jnp.int8)}
    assert jax.eval_shape(cross_entropy(IDENTITY), (), batch).dtype == jnp.float32
    assert jax.eval_shape(squared_error(IDENTITY), (), {**batch, "y": batch["x"]}).dtype == jnp.float32


def test_squared_error_is_the_mean_over_an_examples_outputs():
    y = np.random.default_rng(1).normal(size=LOGITS.shape).astype(np.float32)
    expected = np.mean((np.asarray(LOGITS) - np.asarray(y)) ** 2, axis=(1, 2))
    np.testing.assert_allclose(jax.jit(squared_error(IDENTITY))((), {"x": LOGITS, "y": y}), expected, rtol=1e-5)


@pytest.mark.parametrize(
    ("loss", "y", "message"),
    [
        (cross_entropy, jnp.zeros((4, 6)), r"cross_entropy\(y of shape \(4, 6\)\).*one integer label per prediction"),
        (
            cross_entropy,
            jnp.zeros((4, 1), int),
            r"cross_entropy\(y of shape \(4, 1\)\).*y\[..., 0\] for a single column",
        ),
        (metrics, jnp.zeros(4), r"metrics\(y of dtype float32\).*y.astype\('int32'\).*use squared_error"),
        (squared_error, jnp.zeros(4), r"squared_error\(y of shape \(4,\)\).*reshape y"),
    ],
)
def test_labels_that_do_not_fit_are_refused_with_the_cure(loss, y, message):
    with pytest.raises(ValueError, match=message):
        loss(IDENTITY)((), {"x": LOGITS[:, 0], "y": y})
