"""Fleets and habits have the percentiles and correlations that were measured."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed import systems

KEY = jax.random.key(0)


def test_speeds_and_rates_have_the_percentiles_of_measured_phones():
    fleet = systems.phones(KEY, 100_000)
    points = np.array([10, 50, 90])
    forward = np.percentile(np.asarray(fleet.seconds), points) * 1000 / 3
    rates = np.percentile(np.asarray(fleet.down), points) * 8 / 1e6
    np.testing.assert_allclose(forward, [21, 41, 175], rtol=0.03)
    np.testing.assert_allclose(rates, [1.8, 6.1, 32.5], rtol=0.03)
    np.testing.assert_array_equal(systems.phones(KEY, 10).seconds, fleet.seconds[:10])


def figures(available, phones=723, days=5):
    """Mean, correlation between phones, and that of a phone with itself after 30 minutes and on a grid of an hour."""
    times = jnp.arange(48 * days) * 1800.0
    there = np.asarray(available(jnp.arange(phones), times)).astype(float)
    moving = there[:, there.std(0) > 0]
    between = np.corrcoef(moving.T)

    def itself(table):
        pairs = np.stack([table[:-1], table[1:]])
        off = pairs - pairs.mean(1, keepdims=True)
        spread = np.sqrt(np.prod(np.sum(off**2, 1), 0))
        return np.mean((np.sum(off[0] * off[1], 0) / np.maximum(spread, 1e-9))[spread > 0])

    off = between[~np.eye(len(between), dtype=bool)]
    return there.mean(), off.mean(), itself(there), itself(there[::2])


def test_availability_has_the_memory_of_measured_phones():
    habits = jax.jit(lambda key, ids, times: jax.vmap(lambda t: systems.charging(key)(ids, t))(times))
    found = np.mean([figures(functools.partial(habits, jax.random.key(seed))) for seed in range(4)], axis=0)
    np.testing.assert_allclose(found, [0.081, 0.094, 0.577, 0.423], rtol=0.1)


def test_impossible_fleets_and_habits_are_refused():
    with pytest.raises(ValueError, match="devices.down.: its lowest value is 0"):
        systems.devices(down=[1.0, 0.0])
    with pytest.raises(ValueError, match="Use a share of at most 0.3"):
        systems.charging(KEY, share=0.5)


def test_an_unknown_country_is_refused():
    assert systems.carbon(3.6e6, "France") == pytest.approx(41)
    with pytest.raises(ValueError, match="choose from Norway"):
        systems.carbon(1.0, "Atlantis")
