"""What opens a checkpoint computes the same, and still computes activations again."""

import functools
import logging

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import analyses
from helpers.spellings import DESIGNS, SPELLINGS, Spelling, Y, chained, model_of

from jfed import data, experiment, mesh, models, parallel, run
from jfed._programs import _inventory, _memory
from jfed.privacy import _clipping

KEY, MLP = jax.random.key(0), DESIGNS["mlp"]
BATCH = {"x": MLP.x, "y": Y}
KEEPING_PRODUCTS = functools.partial(jax.checkpoint, policy=jax.checkpoint_policies.dots_saveable)
CHECKPOINTED = {
    "whole": SPELLINGS["jax.checkpoint"],
    "with a policy": Spelling(lambda blocks: KEEPING_PRODUCTS(chained(blocks))),
    "nested": Spelling(lambda blocks: jax.checkpoint(SPELLINGS["checkpoint by block"].wrap(blocks))),
}


def multiplications(function, *args):
    return sum(map(_inventory.multiplications_within, jax.make_jaxpr(function)(*args).eqns))


def mean_loss(model):
    return lambda params: models.cross_entropy(model)(params, BATCH).mean()


@pytest.mark.parametrize("name", CHECKPOINTED)
def test_a_mesh_computes_as_much_again_as_the_models_checkpoints_ask_for(name):
    def on_mesh(model):
        method = parallel.on_mesh(model, optax.sgd(0.1), mesh=mesh.make((1,), ("data",)), batch=BATCH, recompute=False)
        return multiplications(method.round, jax.eval_shape(method.init, model.init(KEY)), BATCH, KEY)

    model = model_of(MLP, CHECKPOINTED[name])
    assert on_mesh(model) == multiplications(jax.grad(mean_loss(model)), model.init(KEY))


def test_a_pipeline_on_a_mesh_cuts_through_nested_checkpoints_and_takes_the_plain_step():
    model, plain = model_of(MLP, CHECKPOINTED["nested"]), model_of(MLP, SPELLINGS["plain"])
    pipe, params = mesh.make((2,), ("pipe",)), model.init(KEY)
    method = parallel.on_mesh(model, optax.sgd(1.0), mesh=pipe, batch=BATCH, microbatches=2, recompute=False)
    state, _ = jax.jit(method.round)(method.init(params), BATCH, KEY)
    for name, gradient in jax.jit(jax.grad(mean_loss(plain)))(params).items():
        np.testing.assert_allclose(method.params(state)[name], params[name] - gradient, atol=1e-5)


def test_a_mesh_takes_a_ref_only_within_a_checkpoint_and_no_weights_that_the_loss_does_not_read():
    unused, used = jnp.ones((32, 20)), jnp.ones((32, 32))

    def through_a_ref(x):
        ref = jax.new_ref(jnp.zeros_like(x))
        ref[...] += x
        return ref[...]

    def names(around):
        def first(layers, params, x):
            return [x @ unused, around(through_a_ref)(x) @ used][1]

        return analyses.places_on("pipe", analyses.with_block(MLP, 0, first), SPELLINGS["plain"])[1]

    assert [place.shape for name, place in names(jax.checkpoint).items() if name not in MLP.shapes] == [used.shape]
    with pytest.raises(ValueError, match="changes a jax.Ref"):
        names(jax.jit)


def gradient_of_one(loss, params):
    return lambda example, place: (jax.grad(loss)(params, example), ())


@pytest.mark.parametrize("spelling", ["rematerialised", "checkpoint by block", "jax.custom_vjp"])
def test_dp_sgd_clips_by_the_norms_of_the_plain_gradients(spelling):
    def loss_of(name):
        loss = models.cross_entropy(model_of(MLP, SPELLINGS[name]))
        return lambda params, example: loss(params, jax.tree.map(lambda x: x[None], example))[0]

    params = model_of(MLP, SPELLINGS["plain"]).init(KEY)
    expected = jax.jit(jax.vmap(lambda x: optax.tree.norm(jax.grad(loss_of("plain"))(params, x))))(BATCH)
    found = jax.jit(lambda batch: _clipping.norms_of(gradient_of_one(loss_of(spelling), params), batch)[0])(BATCH)
    np.testing.assert_allclose(found, expected, rtol=1e-5)


def test_dp_sgd_keeps_a_rounding_of_gradients_that_is_coarser_than_a_cast():
    def loss(kernel, x):
        return jnp.sum(jnp.tanh(x[None] @ jax.lax.reduce_precision(kernel, 4, 1)))

    one = gradient_of_one(loss, jnp.eye(32))
    found, _ = jax.jit(lambda x: _clipping.clipped_sum(one, x, jnp.ones(4, bool), 1e6, batch_size=4))(MLP.x)
    np.testing.assert_allclose(found, jax.vmap(one)(MLP.x, Y)[0].sum(0), atol=1e-6)


def test_dp_sgd_leaves_to_a_checkpoint_the_activations_that_are_larger_than_their_gradients():
    def loss(around, kernels, x):
        for kernel in kernels:
            x = around(lambda kernel, x: jnp.sin(jnp.tanh(jnp.tanh(x @ kernel) @ kernel)))(kernel, x)
        return jnp.sum(x)

    def program(around):
        one = gradient_of_one(functools.partial(loss, around), [jnp.eye(4)] * 8)
        return jax.make_jaxpr(lambda x: _clipping.norms_of(one, x)[0])(jnp.ones((2, 500, 4))).jaxpr

    plain, checkpointed = program(lambda block: block), program(jax.checkpoint)
    assert _memory.live_bytes(checkpointed) < _memory.live_bytes(plain) / 2
    assert sum(eqn.primitive.name == "optimization_barrier" for eqn in checkpointed.eqns) == 8


def test_dp_sgd_says_when_a_loop_hides_the_factors_of_many_parameters(caplog):
    def loss(kernel, x):
        return jnp.sum(jax.lax.scan(lambda h, _: (jnp.tanh(h @ kernel), None), x, length=2)[0])

    one, x = gradient_of_one(loss, jnp.eye(301)), jnp.ones((2, 301))
    with caplog.at_level(logging.INFO, "jfed"):
        jax.eval_shape(lambda: _clipping.clipped_sum(one, x, jnp.ones(2, bool), 1.0, batch_size=2))
    assert "90,601 parameters that the model uses within lax.scan" in caplog.text


def test_new_runs_keep_only_the_last_layer_of_a_checkpoint_as_their_head_when_they_resume(tmp_path):
    model = model_of(MLP, Spelling(lambda blocks: chained([*blocks[:2], jax.checkpoint(chained(blocks[2:]))])))
    clients = data.from_clients([BATCH, BATCH | {"y": Y[::-1]}])
    for _ in range(2):
        run.compare(
            ["fedper"], model, clients, test=0.25, rounds=1, seeds=1, out=tmp_path, keep_models=True, resume=True
        )
    first, second = (experiment.load_model(tmp_path, "fedper", client=i, model=model)[1] for i in (0, 1))
    assert [name for name in first if not np.array_equal(first[name], second[name])] == ["out_bias", "out_kernel"]
