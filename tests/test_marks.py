"""What functions declare holds for them alone, and what jfed keeps about them ends with them."""

import dataclasses
import functools
import gc
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases

from jfed import algorithms, clients, data, local, models, run, sampling
from jfed._base import _tracing
from jfed._cpu import _kernels
from jfed._jax.equality.digest import digest
from jfed._training import _declaration

KEY, PLAIN = jax.random.key(0), models.mlp(4, 8, 3)
ROWS = {"x": np.ones((4, 4), np.float32), "y": np.arange(4) % 3}
HALVED = functools.wraps(PLAIN.apply)(lambda params, x, key=None: PLAIN.apply(params, x / 2, key))
AROUND = [lambda model: model, models.chain, models.rematerialised, lambda model: models.standardised(model, 0.0, 1.0)]


def traced(function, model):
    return digest(jax.make_jaxpr(function)(jax.eval_shape(model.init, KEY), ROWS["x"]))


@pytest.mark.parametrize("around", AROUND)
def test_features_never_bypass_a_wrapper_but_pass_through_jit(around):
    halved, jitted = (
        around(models.Model(PLAIN.init, apply)) for apply in (HALVED, jax.jit(jax.checkpoint(PLAIN.apply)))
    )
    with pytest.raises(ValueError, match="models.classifier"):
        traced(halved.features_and_logits, halved)
    assert traced(jitted.features_and_logits, jitted) == traced(around(PLAIN).features_and_logits, jitted)


def test_a_method_that_needs_only_logits_trains_the_wrapper():
    def program(apply):
        model = models.Model(PLAIN.init, apply)
        work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=2)
        method = algorithms.fedlc(work, model, client_map=clients.lanes(1))
        sample = functools.partial(sampling.full(steps=work.steps), data.population(ROWS, [2, 2]), KEY, 0)
        return traced(lambda params, x: method.round(method.init(params), sample(), KEY), model)

    assert program(HALVED) == program(lambda params, x, key=None: HALVED(params, x, key)) != program(PLAIN.apply)


def test_making_a_model_starts_no_compiler(monkeypatch):
    monkeypatch.setattr(_kernels, "prepare", lambda: pytest.fail("the compiler was started"))
    assert models.fedavg_cnn() and models.resnet20() and models.from_pair(None, None)


@pytest.mark.parametrize("how", cases("device", further=["host", "streamed", "on cores"]))
def test_programs_and_their_arrays_are_freed_with_their_method(how):
    def trained():
        frozen = jnp.ones((4, 1000))
        work = local.sgd(lambda w, b, key: jnp.mean((b["x"] @ frozen - w) ** 2, 1), optax.sgd(0.1), batch_size=2)
        client_map = clients.on_cores(clients.lanes(1), 2) if how == "on cores" else clients.lanes(1)
        method = algorithms.scaffold(work, num_clients=2, client_map=client_map)
        state = run.init(method, jnp.zeros(()), client_state="host" if how == "host" else "device")
        rounds, held = (run.stream, data.on_host) if how == "streamed" else (run.iterate, data.population)
        list(rounds(method, sampling.full(steps=work.steps), held(ROWS, [2, 2]), state, KEY, rounds=1))
        return weakref.ref(method.round), weakref.ref(frozen)

    method, frozen = trained()
    gc.collect()
    assert method() is None
    if how != "device":  # JAX has caches of its own, which other tests need
        jax.clear_caches()
        gc.collect()
        assert frozen() is None


def test_the_facts_of_a_model_follow_its_apply_and_a_wrapper_keeps_only_those_of_its_interface():
    model = models.mlp(3, 4, 2)
    assert (model.head_path, model.scales_bytes) == ("dense_1", True)
    for same in (model._replace(init=None), models.Model(None, model.apply)):
        assert same._facts() == model._facts()
    assert model._replace(apply=jax.jit(model.apply))._facts().keys() == {"head_path", "units"}
    assert not model._replace(apply=lambda params, x, key=None: x)._facts()


def test_the_declaration_of_a_method_says_who_has_written_its_round():
    method = algorithms.fedavg(local.full_batch(lambda w, x, key: (w - x) ** 2, optax.sgd(0.5)))
    wrapper = method._replace(round=lambda *given: method.round(*given))
    assert [one.declaration.round_by for one in (method._replace(init=None), wrapper)] == ["jfed", "wrapper"]
    assert wrapper.declaration.messages == method.declaration.messages


def test_the_settings_of_a_trace_nest_and_a_compiled_function_sees_them():
    seen = jax.jit(lambda: (_tracing.now().is_probe, _tracing.now().is_quiet))
    with _tracing.changed(is_probe=True):
        with _tracing.changed(is_quiet=True):
            assert seen() == (True, True)
        assert seen() == (True, False)
    assert seen() == (False, False)


def test_no_copy_of_a_record_keeps_what_was_known_of_a_replaced_function():
    model = models.mlp(4, 3, 2)
    wrapped = model._replace(apply=functools.wraps(model.apply)(lambda params, x, key=None: model.apply(params, 5 * x)))
    assert model.scales_bytes and not models.mixed_precision(wrapped).scales_bytes
    with pytest.raises(TypeError, match="model._replace"):
        dataclasses.replace(model, apply=wrapped.apply)
    method = algorithms.fedavg(local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=2))
    assert _declaration.of(dataclasses.replace(method, round=lambda *given: method.round(*given))).round_by == "wrapper"
