"""Methods that take finite differences keep rounding out of them."""

import jax
import optax
import problem
import pytest

from jfed import algorithms, clients, local, models
from jfed._jax import bodies

MODEL = models.mlp(problem.FEATURES, 4, 3)


def traced(make, model, **options):
    work, key = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=4), jax.random.key(0)
    method, cohort = make(work, client_map=clients.vectorised(), **options), problem.cohort_of([0], work)
    return jax.make_jaxpr(lambda: method.round(method.init(model.init(key)), cohort, key))().jaxpr


def test_mixed_precision_is_noticed():
    with pytest.raises(ValueError, match="computes in 16 bits"):
        traced(algorithms.fedkseed, models.mixed_precision(MODEL, "float16"))
    with pytest.raises(ValueError, match="computes in bfloat16"):
        traced(algorithms.perfedavg_hf, models.mixed_precision(MODEL), alpha=0.1)


def test_an_accelerator_computes_the_losses_of_fedkseed_with_all_digits(monkeypatch):
    monkeypatch.setattr(jax, "default_backend", lambda: "tpu")
    operations = bodies.equations(traced(algorithms.fedkseed, MODEL))
    assert {eqn.params["precision"] for eqn in operations if "precision" in eqn.params} == {
        (jax.lax.Precision.HIGHEST,) * 2
    }
