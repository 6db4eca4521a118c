"""Alterations of images and text."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed.data import augment

KEY = jax.random.key(0)
IMAGES = jnp.asarray(np.random.default_rng(0).uniform(0.5, 1, (300, 12, 12, 1)), jnp.float32)
TOKENS = jnp.full((500, 20), 7, jnp.int32)


def augmented(function, x):
    return np.asarray(jax.jit(function)(KEY, x))


def test_half_of_the_images_are_flipped():
    found, x = augmented(augment.flip(), IMAGES), np.asarray(IMAGES)
    flipped, same = (np.all(found == other, (1, 2, 3)) for other in (x[:, :, ::-1], x))
    assert np.all(flipped ^ same) and abs(flipped.mean() - 0.5) < 4 * np.sqrt(0.25 / 300)


def test_each_image_has_a_brightness_of_its_own():
    factor = augmented(augment.brighten(0.3), IMAGES) / np.asarray(IMAGES)
    assert np.ptp(factor, (1, 2, 3)).max() < 1e-6
    assert 0.7 <= factor.min() < 0.75 and 1.25 < factor.max() <= 1.3
    assert augmented(augment.brighten(1.0), np.full((3, 2, 2), 255, np.uint8)).dtype == jnp.uint8


def test_a_chain_applies_each_with_a_key_of_its_own():
    def noted(key, x):
        return jnp.concatenate([x, jax.random.key_data(key)])

    found = augment.chain(noted, noted)(KEY, jnp.zeros(0, jnp.uint32))
    expected = [jax.random.key_data(jax.random.fold_in(KEY, i)) for i in range(2)]
    np.testing.assert_array_equal(found, np.concatenate(expected))


def test_a_shifted_image_is_the_image_moved():
    found = augmented(augment.shift(1), IMAGES)
    padded = np.pad(np.asarray(IMAGES), [(0, 0), (1, 1), (1, 1), (0, 0)])
    moves = [padded[:, i : i + 12, j : j + 12] for i in range(3) for j in range(3)]
    which = np.array([[np.array_equal(found[k], move[k]) for move in moves] for k in range(300)])
    assert which.any(1).all() and which.any(0).all()


def test_a_hole_covers_its_square():
    share = np.mean(augmented(augment.hole(4), IMAGES) == 0, (1, 2, 3))
    assert share.max() == pytest.approx(16 / 144, abs=0.04) and 0 < share.min()


def test_a_crop_of_a_slope_is_a_gentler_slope():
    slope = np.broadcast_to(np.arange(12, dtype=np.float32)[None, :, None], (300, 12, 12))
    found = augmented(augment.crop(0.5), slope)
    steps = np.diff(found, axis=1)[:, 1:-1]  # the outermost rows may end at the image's side
    assert np.ptp(steps, (1, 2)).max() < 1e-4 and abs(found.mean() - 5.5) < 0.3
    assert 0.5 <= steps.min() < 0.55 and 0.95 < steps.max() <= 1 + 1e-5


def test_a_share_of_the_tokens_changes():
    blanked, replaced = (
        augmented(augment.blank(0.2, token=0), TOKENS),
        augmented(augment.replace(0.2, num_tokens=10), TOKENS),
    )
    assert np.mean(blanked == 0) == pytest.approx(0.2, abs=0.01)
    assert np.mean(replaced != 7) == pytest.approx(0.18, abs=0.01) and int(replaced.max()) == 9


def test_flat_images_are_refused():
    with pytest.raises(ValueError, match="needs images of shape"):
        augment.shift(1)(KEY, jnp.ones((3, 784)))


def test_crop_flip_cuts_each_of_the_162_views_out_of_the_padded_image():
    image = np.arange(1, 145, dtype=np.uint8).reshape(12, 12, 1)
    padded = np.pad(image, [(4, 4), (4, 4), (0, 0)])
    views = {padded[i : i + 12, j : j + 12][:, ::way].tobytes() for i in range(9) for j in range(9) for way in (1, -1)}
    assert {view.tobytes() for view in augmented(augment.crop_flip(), np.tile(image, (2000, 1, 1, 1)))} == views


@pytest.mark.parametrize("function", [augment.crop(), augment.brighten(0.9), augment.hole(4)])
def test_bytes_are_the_rounded_result_of_floats(function):
    x = np.random.default_rng(0).choice(np.array([0, 7, 200, 255], np.uint8), IMAGES.shape)
    found, exact = augmented(function, x), augmented(function, x.astype(np.float32))
    assert found.dtype == np.uint8 and np.abs(found - np.minimum(exact, 255)).max() <= 0.501
