"""A script's programs are loaded from the cache, which never gives a stale result."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases

from jfed import algorithms, clients, data, local, run, sampling
from jfed._programs import _executables, _key

X, KEY = np.arange(8, dtype="f") / 8, jax.random.key(0)


@pytest.fixture
def compiled(monkeypatch, tmp_path):
    """Keeps all programs in a new cache; returns the list of those that are compiled."""
    monkeypatch.setenv("JFED_CACHE", str(tmp_path))
    monkeypatch.setenv("JFED_CACHE_MB", "100")
    monkeypatch.setattr(_executables, "_WORTH_KEEPING", 0)
    monkeypatch.setattr(_executables, "_MANY_OPERATIONS", 0)
    found, compiler = [], _executables._compiler
    monkeypatch.setattr(_executables, "_compiler", lambda lowered: found.append(lowered) or compiler(lowered))
    return found


def trained(client_map, factor, targets):
    """One step from 0 on `factor * (w - x - targets) ** 2`, and the mean of `w * x` after it."""
    work = local.sgd(lambda w, x, key: factor * (w - x - targets.mean()) ** 2, optax.sgd(0.1), batch_size=4)
    method = algorithms.fedavg(work, client_map=client_map)
    cohort = sampling.full(steps=work.steps)(data.population(X, [4, 4]), KEY, 0)
    state, _ = method.round(method.init(jnp.zeros(())), cohort, KEY)
    return run.evaluate(lambda w, x: {"product": (w * x, jnp.ones_like(x))}, state.params, X)["product"]


@pytest.mark.parametrize("client_map", cases(clients.on_cores(clients.lanes(1), 2), further=[clients.lanes(2)]))
def test_an_equal_program_is_loaded_and_an_edited_or_damaged_one_is_built(client_map, compiled, tmp_path):
    def builds(factor, targets):
        compiled.clear()
        right = 0.2 * factor * (X.mean() + targets.mean()) * X.mean()
        np.testing.assert_allclose(trained(client_map, factor, targets), right, rtol=1e-5)
        return bool(compiled)

    assert builds(1.0, np.ones(2, "f"))
    assert not builds(1.0, np.ones(2, "f"))
    assert builds(2.0, np.ones(2, "f"))
    builds(1.0, jnp.ones(2))
    assert not builds(1.0, jnp.arange(2.0))  # an array of JAX is an argument
    for entry in (tmp_path / "programs").iterdir():
        entry.write_bytes(entry.read_bytes()[:-1])
    assert builds(1.0, np.ones(2, "f"))


def test_a_key_follows_an_array_of_numpy_that_is_changed_in_place_deep_in_a_program():
    factors = np.ones(8, "f")
    inner = jax.jit(lambda x: x * factors)
    middle = jax.jit(lambda x: inner(x) + 1)
    before = _key.key_of(jax.make_jaxpr(lambda x: middle(x))(X))
    factors[0] = 2
    assert _key.key_of(jax.make_jaxpr(lambda x: middle(x))(X)) != before
