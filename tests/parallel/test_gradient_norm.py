"""Every way to split a step reports the norm of the whole gradient."""

import jax
import jax.numpy as jnp
import optax
import pytest
from flax import linen as nn
from helpers.cases import cases

from jfed import mesh, models, parallel, tree

KEY = jax.random.key(0)
CONFIG = {"model_type": "gpt2", "n_embd": 8, "n_layer": 2, "n_head": 2, "vocab_size": 11, "n_positions": 4}
MODEL = models.from_config(CONFIG)
BATCH = dict(zip("xy", jax.random.randint(KEY, (2, 8, 4), 0, 11), strict=True))
LOSS, SGD = models.cross_entropy(MODEL), optax.sgd(0.1)


def on_mesh(fully_sharded=False, gather_once=False, **sizes):
    options = {"fully_sharded": fully_sharded, "gather_once": gather_once, "microbatches": 2, "batch": BATCH}
    devices = mesh.make(tuple(sizes.values()), tuple(sizes))
    return parallel.on_mesh(MODEL, SGD, mesh=devices, gradient_norm=True, **options)


WAYS = {
    "data_parallel": lambda: parallel.data_parallel(LOSS, SGD, workers=2, accumulate=2, gradient_norm=True),
    "zero1": lambda: parallel.zero1(LOSS, SGD, workers=4, clip_norm=0.01, gradient_norm=True),
    "zero2": lambda: parallel.zero2(LOSS, SGD, workers=2, accumulate=2, gradient_norm=True),
    "fsdp": lambda: on_mesh(True, data=4),
    "tensor": lambda: on_mesh(data=2, tensor=2),
    "pipeline": lambda: on_mesh(data=2, pipe=2),
    "all axes": lambda: on_mesh(True, True, data=2, pipe=2, tensor=2),
}


@pytest.mark.filterwarnings("ignore::jfed.messages.SlowOrLarge")
@pytest.mark.parametrize("way", cases("zero1", "all axes", further=sorted(WAYS.keys() - {"zero1", "all axes"})))
def test_it_is_the_norm_of_the_gradient_of_one_device(way):
    params, method = MODEL.init(KEY), WAYS[way]()
    gradient = jax.jit(jax.grad(lambda params: LOSS(params, BATCH).mean()))(params)
    expected = jnp.linalg.norm(jnp.concatenate([x.ravel() for x in jax.tree.leaves(gradient)]))
    _, metrics = jax.jit(method.round)(method.init(params), BATCH, KEY)
    assert metrics["gradient_norm"] == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize("is_split", cases(False, further=[True]))
def test_running_statistics_do_not_count(is_split):
    class Net(nn.Module):
        @nn.compact
        def __call__(self, x, train):
            return nn.Dense(2)(nn.BatchNorm(use_running_average=not train)(x))

    batch = {"x": 9 + jax.random.normal(KEY, (4, 3)), "y": jnp.arange(4) % 2}
    model = models.from_linen(Net(), batch["x"][0])
    method = parallel.data_parallel(models.cross_entropy(model), SGD, workers=1, gradient_norm=True)
    if is_split:
        method = parallel.on_mesh(model, SGD, mesh=mesh.make((2,), ("data",)), gradient_norm=True)
    params = model.init(KEY)
    state, metrics = jax.jit(method.round)(method.init(params), batch, KEY)
    change = jax.tree.map(jnp.subtract, *map(tree.trained, (method.params(state), params)))
    assert metrics["gradient_norm"] == pytest.approx(optax.tree.norm(change) / 0.1, rel=1e-4)
