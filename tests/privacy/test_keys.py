"""A secret key draws the keystream of ChaCha20, and serves wherever a seeded one does."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20

from jfed import algorithms, clients, data, experiment, local, privacy, report, sampling
from jfed._training import _keys


def keystream(key, words, counter=0, nonce=0):
    position = np.array([counter, nonce, 0, 0], "<u4").tobytes()
    cipher = Cipher(ChaCha20(np.asarray(jax.random.key_data(key), "<u4").tobytes(), position), None)
    return np.frombuffer(cipher.encryptor().update(bytes(4 * words)), "<u4")


def test_draws_and_derived_keys_are_separate_streams_of_the_cipher():
    key = privacy.secret_key()
    np.testing.assert_array_equal(jax.random.bits(key, (3, 1667)).ravel(), keystream(key, 5001))
    np.testing.assert_array_equal(jax.random.key_data(jax.random.fold_in(key, 7)), keystream(key, 8, 7, nonce=1))
    halves = jax.random.key_data(jax.random.split(key))
    np.testing.assert_array_equal(halves, [keystream(key, 8, i, nonce=2) for i in range(2)])


def test_the_keys_of_rounds_keep_all_bits_of_a_secret():
    key = privacy.secret_key()
    assert jax.random.key_data(_keys.of_round(key, 3)).shape == (2, 8)
    assert key != privacy.secret_key()


def recorded(folder, key, rounds):
    work = local.sgd(lambda w, one, key: (w - one["x"]) ** 2, optax.sgd(0.1), batch_size=2)
    summed_as = privacy.gaussian(clip=1.0, noise=1.0, clients=3)
    method = algorithms.fedavg(work, summed_as=summed_as, client_map=clients.lanes(1))
    population = data.population({"x": np.arange(6.0, dtype=np.float32), "y": np.arange(6) % 2}, [2] * 3)
    opened, sampler = report.open_run(folder, {}, resume=True), sampling.full(steps=work.steps)
    return list(experiment.record(opened, method, sampler, population, jnp.zeros(()), key, rounds=rounds))[-1]


def test_a_recorded_run_goes_on_with_the_secret_of_its_checkpoint(tmp_path):
    key = privacy.secret_key()
    recorded(tmp_path / "resumed", key, 1)
    assert recorded(tmp_path / "resumed", privacy.secret_key(), 2)[1] == recorded(tmp_path / "whole", key, 2)[1]


@pytest.mark.parametrize("is_secret", [True, False])
def test_only_an_experiment_records_what_no_noise_covers(is_secret, tmp_path):
    row, _ = recorded(tmp_path, privacy.secret_key() if is_secret else jax.random.key(0), 1)
    assert ("train_loss" in row) == (tmp_path / "labels_by_client.csv").exists() != is_secret
    assert row["delta"] == 1e-5
    np.testing.assert_allclose(row["epsilon"], 4.377178, rtol=1e-3)  # of one Gaussian release
