"""Changes of examples and the augmentations of domain generalisation, beside SciPy, Pillow and colorsys."""

import colorsys
import functools

import jax
import numpy as np
import pytest
from PIL import Image, ImageEnhance
from scipy import ndimage

from jfed import data
from jfed.data import augment, changes

KEY = jax.random.key(0)
BYTES = np.random.default_rng(0).integers(0, 256, (4, 13, 16, 3), np.uint8)
FLOATS = (BYTES / 255).astype(np.float32)
close = np.testing.assert_allclose


def changed(change, x):
    return changes.apply(KEY, change, {"x": x})["x"]


def test_chosen_clients_get_evenly_rising_angles_and_their_masks_turn_too():
    masks = (BYTES[..., 0] > 99).astype(np.int32)
    found = changes.apply(KEY, changes.rotate(20, 70), data.population({"x": FLOATS, "y": masks}, [1] * 4), [3, 0, 2])
    for i, degrees in enumerate([45, 0, 70, 20]):
        rotate = functools.partial(ndimage.rotate, angle=degrees, reshape=False, mode="grid-constant")
        close(found.examples["x"][i], rotate(FLOATS[i], order=1), atol=1e-5)
        assert np.mean(found.examples["y"][i] == rotate(masks[i], order=0, cval=-1)) > 0.99


@pytest.mark.parametrize(
    ("name", "pillow"), [("brightness", "Brightness"), ("contrast", "Contrast"), ("saturation", "Color")]
)
def test_a_change_of_colours_is_pillows(name, pillow):
    expected = [getattr(ImageEnhance, pillow)(Image.fromarray(x)).enhance(1.4) for x in BYTES]
    close(changed(getattr(changes, name)(1.4), BYTES).astype(int), np.array(expected, int), atol=1)


def test_hues_turn_as_in_hsv_and_a_blur_is_gaussian():
    pixels = [colorsys.rgb_to_hsv(*one) for one in FLOATS.reshape(-1, 3).tolist()]
    expected = [colorsys.hsv_to_rgb((h - 0.2) % 1, s, v) for h, s, v in pixels]
    close(changed(changes.hue(-0.2), FLOATS).reshape(-1, 3), expected, atol=1e-5)
    inside = np.s_[:, 5:-5, 5:-5]
    close(
        changed(changes.blur(1.2), FLOATS)[inside], ndimage.gaussian_filter(FLOATS, 1.2, axes=(1, 2))[inside], atol=1e-4
    )


def test_noise_has_its_deviation_on_the_scale_of_the_pixels():
    close(changed(changes.noise(0.1), np.zeros((9000, 2), np.float32)).std(), 0.1, rtol=0.03)
    close(changed(changes.noise(0.1), np.full((9000, 2), 128, np.uint8)).std(), 25.5, rtol=0.03)


@pytest.mark.parametrize(
    ("kind", "shares"), [("uniform", [0.6, 0.2, 0.2]), ("symmetric", [0.4, 0.3, 0.3]), ("pair", [0.4, 0.6, 0])]
)
def test_noisy_labels_move_with_their_rate_and_missing_ones_stay(kind, shares):
    y = np.arange(20000) % 4 - 1
    noisy = changes.apply(KEY, changes.noisy_labels(0.6, num_classes=3, kind=kind), {"y": y})["y"]
    close(np.bincount((noisy - y)[y >= 0] % 3, minlength=3) / 15000, shares, atol=0.015)
    assert np.all(noisy[y < 0] == -1)


def test_a_long_tail_has_the_counts_of_cifar10_lt_and_rows_stay_with_their_clients():
    whole = data.population({"id": np.arange(50000), "y": np.arange(50000) % 10}, [20000, 30000])
    tail = changes.apply(KEY, changes.long_tail(0.01, num_classes=10), whole)
    assert np.bincount(tail.examples["y"]).tolist() == [5000, 2997, 1796, 1077, 645, 387, 232, 139, 83, 50]
    assert np.array_equal(data.owner(tail), np.asarray(tail.examples["id"]) >= 20000)


@pytest.mark.parametrize(
    ("change", "x", "words"),
    [(changes.hue(0.5), FLOATS[..., :1], "colour images"), (changes.contrast(2), FLOATS - 1, "before you standardise")],
)
def test_a_change_that_would_not_do_what_it_says_is_refused(change, x, words):
    with pytest.raises(ValueError, match=words):
        changed(change, x)


def test_crops_have_areas_and_ratios_within_their_bounds():
    ramps = np.broadcast_to(np.indices((12, 12), np.float32).transpose(1, 2, 0), (500, 12, 12, 2))
    cut = np.asarray(jax.jit(augment.resized_crop(0.3))(KEY, ramps))
    high, wide = (cut[:, 6, 6] - cut[:, 5, 5]).T
    close([(high * wide).min(), (high * wide).max()], [0.3, 1], atol=0.04)
    close([(high / wide).min(), (high / wide).max()], [3 / 4, 4 / 3], atol=0.02)
    close(cut.mean(), 5.5, atol=0.1)


def test_jitter_and_grey_draw_for_each_image():
    x = np.broadcast_to(np.float32([0.3, 0.45, 0.45]), (600, 1, 1, 3))
    jittered, grey = jax.device_get(jax.jit(lambda: (augment.colour_jitter(0.2)(KEY, x), augment.grey(0.3)(KEY, x)))())
    hue, _, value = np.transpose([colorsys.rgb_to_hsv(*one) for one in jittered.reshape(-1, 3)])
    close([hue.min(), hue.max(), value.min(), value.max()], [0.3, 0.7, 0.35, 0.55], atol=0.015)
    close(np.mean(np.ptp(grey, -1) == 0), 0.3, atol=0.05)


def test_windows_stay_within_a_client_and_no_forecast_value_of_the_test_is_trained_on():
    y = np.concatenate([np.arange(30.0), [70.0, 71.0], np.arange(100.0, 120.0)])
    cut = data.windows(data.population({"x": -y[:, None], "y": y}, [30, 2, 20]), past=4, horizon=3)
    x, ahead = (np.asarray(cut.examples[name]) for name in "xy")
    assert cut.size.tolist() == [24, 0, 14] and np.array_equal(x[..., 0], -x[..., 1])
    assert np.all(np.diff(np.hstack([x[..., 1], ahead])) == 1)
    train, test = data.split_by_time(cut, 0.75, gap=2)
    assert test.size.tolist() == [6, 0, 4]
    assert all(data.client(train, i)["y"].max() + 1 == data.client(test, i)["y"].min() for i in (0, 2))
    assert data.windows({"y": y[:9]}, past=2, stride=3)["y"].ravel().tolist() == [2, 5, 8]
