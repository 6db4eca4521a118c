"""What gradients say about labels."""

import jax
import numpy as np
import pytest

from jfed import vertical
from jfed.vertical.labels import _best_noise

KEY = jax.random.key(0)
Y = (np.arange(4000) % 4 == 0).astype(np.int32)
REAL = np.ones(4000, bool)
DEFENCES = {"max_norm": vertical.max_norm(), "isotropic": vertical.isotropic(4.0), "marvell": vertical.marvell(4.0)}
DEFENCES = {name: jax.jit(defence) for name, defence in DEFENCES.items()}


@jax.jit
def gradients():
    """Of a logistic loss behind one linear output: class 1 points one way, class 0 the other, and is shorter."""
    slope = jax.nn.sigmoid(jax.random.normal(KEY, (4000,)) - 1.5 + Y) - Y
    return slope[:, None] * jax.random.normal(jax.random.key(1), (16,))[None]


@jax.jit
def leaks(sent):
    """How well norm and cosine tell the labels: .5 is chance."""
    both = vertical.by_norm(sent), vertical.by_cosine(sent, sent[0])
    return [abs(vertical.auc(score, Y) - 0.5) + 0.5 for score in both]


def test_plain_gradients_give_the_labels_away():
    norm, cosine = map(float, leaks(gradients()))
    assert norm > 0.8 and cosine == 1.0


@pytest.mark.parametrize(
    ("name", "most"), {"max_norm": (0.55, 0.8), "isotropic": (0.6, 0.7), "marvell": (0.6, 0.7)}.items()
)
def test_defences_hide_them(name, most):
    norm, cosine = map(float, leaks(DEFENCES[name](gradients(), Y, REAL, KEY)))
    assert norm < most[0] and cosine < most[1]


def test_marvells_noise_has_its_power_and_keeps_the_mean():
    plain, found = np.asarray(gradients()), np.asarray(DEFENCES["marvell"](gradients(), Y, REAL, KEY))
    apart = np.mean(plain[Y == 1], 0) - np.mean(plain[Y == 0], 0)
    power = np.mean(np.sum((found - plain) ** 2, 1)) / np.sum(apart**2)
    np.testing.assert_allclose(power, 4.0, rtol=0.1)
    assert np.linalg.norm(np.mean(found - plain, 0)) < 0.1 * np.linalg.norm(apart)


def divergence(noise, v, u):
    """Equation 5 of Li et al. 2022 without its constant, in units of the squared distance."""
    a, b, c, e = noise[..., 0] + v, noise[..., 1] + u, noise[..., 2] + v, noise[..., 3] + u
    return (127 * (c / e + e / c) + a / b + b / a + 1 / a + 1 / b) / 2 - 128


def test_no_noise_of_the_same_power_hides_the_classes_better_than_marvells():
    # power, spreads of class 1 and class 0, share of class 1
    cases = np.array([[10, 0.066, 0.00058, 0.25], [1, 1e-4, 0.3, 0.02], [4, 0.02, 0.02, 0.5], [0.1, 0.0, 2.0, 0.7]])
    found = jax.jit(jax.vmap(lambda power, v, u, p: _best_noise(power, v, u, p, 128, 10)))(*cases.T)
    rng = np.random.default_rng(0)
    for (power, v, u, p), noise in zip(cases, np.asarray(found, float), strict=True):
        costs = np.array([p, 1 - p, 127 * p, 127 * (1 - p)])
        np.testing.assert_allclose(costs @ noise, power, rtol=1e-4)
        other = power * rng.dirichlet([0.3] * 4, 20000) / costs
        other = noise + 10 ** rng.uniform(-4, 0, (20000, 1)) * (other - noise)
        assert divergence(noise, v, u) <= 1.0001 * np.min(divergence(other, v, u)) + 1e-4
    assert divergence(np.asarray(found[0]), *cases[0, 1:3]) < 3.7285


def test_rows_that_fill_a_batch_are_sent_nothing_and_change_nothing():
    real = np.arange(4000) < 3999
    filled = np.where(real[:, None], gradients(), np.float32(100))
    for defence in DEFENCES.values():
        one, other = defence(gradients(), Y, real, KEY), defence(filled, Y, real, KEY)
        np.testing.assert_allclose(one, other, rtol=1e-5)
        assert not np.any(one[3999])
