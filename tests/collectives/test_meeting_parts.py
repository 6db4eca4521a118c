"""Means, compressors and aggregators where they meet integers, thin matrices and optax's groups."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jfed import aggregate, algorithms, collectives, compress, core, local


@pytest.mark.parametrize("x", [np.int8([100] * 4), np.int32([1, 2, 2, 2]), np.bool([1, 1, 1, 0])], ids=str)
def test_the_mean_of_integers_over_devices_is_that_of_numpy(x):
    mean = collectives.all_reduced(optax.identity(), "devices", collectives.ring_all_reduce)
    found = jax.jit(jax.vmap(lambda x: mean.update(x, mean.init(x))[0], axis_name="devices"))(x[:, None])
    np.testing.assert_array_equal(found, np.full((4, 1), x.mean()))


@pytest.mark.parametrize(
    "link",
    [
        compress.error_feedback(compress.power_sgd(4)),
        optax.masked(compress.error_feedback(compress.top_k(0.1)), {"a": False, "b": False}),
    ],
    ids=["thin matrices", "empty group"],
)
def test_error_feedback_passes_what_its_compressor_passes(link):
    gradients, optimizer = {"a": jnp.ones((64, 4)), "b": jnp.ones((4, 64))}, optax.chain(link, compress.decoded())
    updates, _ = jax.jit(optimizer.update)(gradients, optimizer.init(gradients), gradients)
    jax.tree.map(np.testing.assert_array_equal, updates, gradients)


def test_labels_of_aggregators_that_read_the_number_of_axes_are_refused():
    params, x = {"kernel": jnp.zeros((2, 2)), "bias": jnp.zeros(2)}, jnp.array([0.0, 1.0, 8.0])
    work = local.full_batch(lambda p, x, key: -x * (p["kernel"].sum() + p["bias"].sum()), optax.sgd(1.0))
    cohort = core.make_cohort(core.Population(x, jnp.arange(3), jnp.ones(3, int)), jnp.arange(3), steps=work.steps)

    def labels(tree):
        return jax.tree.map(lambda leaf: "kernel" if leaf.ndim > 1 else "bias", tree)

    def after_a_round(labels):
        rules = optax.partition({"kernel": aggregate.median(), "bias": aggregate.mean()}, labels)
        method = algorithms.fedavg(work, aggregator=rules)
        return method.round(method.init(params), cohort, jax.random.key(0))[0].params

    with pytest.raises(ValueError, match=r"aggregator.*labels\(params\)"):
        after_a_round(labels)
    found = after_a_round(labels(params))
    assert found["bias"][0] == pytest.approx(3) and found["kernel"][0, 0] == pytest.approx(1)
