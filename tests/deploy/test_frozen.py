"""A node refuses a server with another frozen model, also where their settings cannot be compared."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers import tiny_models
from problem import PARAMS, POPULATION

from jfed import algorithms, data, deploy, local, models
from jfed._programs import _frozen

KEY, TABLE = jax.random.key(0), np.float32(np.random.default_rng(0).normal(size=(40, 40)))


def linear(scale=1.0, **options):
    return models.lora(models.from_pair(None, problem.logits), optax.tree.scale(scale, PARAMS), rank=2, **options)


def text_of(part, x=POPULATION.examples["x"]):
    gradient = jax.grad(lambda params, x: jax.jit(part.apply)(params, x).sum())
    program = jax.make_jaxpr(gradient)(jax.eval_shape(part.init, KEY), x)
    return _frozen.of(program, [False] * (len(program.in_avals) - 1) + [True], models.parts.frozen_paths()).text


def reports(at_server, at_node, **options):
    works = [local.sgd(models.cross_entropy(part), optax.sgd(0.1), batch_size=4) for part in (at_server, at_node)]
    make, params = functools.partial(algorithms.fedavg, works[1]), at_server.init(KEY)
    node = deploy.Node(make, params, data.client(POPULATION, 0), client=0, **options)
    method = algorithms.fedavg(works[0], client_map=deploy.over(deploy.server.Here([node])))
    return int(method.round(method.init(params), problem.cohort_of([0], works[0]), KEY)[1]["reports"])


def test_a_node_with_other_weights_is_refused():
    with pytest.raises(ValueError, match="another frozen model"):
        reports(linear(), linear(1.001))


@pytest.mark.slow
def test_a_node_with_equal_weights_or_without_the_check_trains():
    assert reports(linear(), linear()) == reports(linear(), linear(2.0), check_frozen=False) == 1


def test_matrices_outside_a_peft_module_may_be_a_nodes_own():
    def model(first, second):
        width = POPULATION.examples["x"].shape[1]
        up, down = (np.resize(TABLE, shape) / 30 for shape in ((width, 1024), (1024, width)))
        return models.from_pair(lambda key: PARAMS, lambda p, x: problem.logits(p, x @ (first * up) @ (second * down)))

    with pytest.raises(ValueError, match="if it is this node's own"):
        reports(model(1, 1), model(2, 2))
    assert reports(model(1, 1), model(2, 2), check_frozen=False) == 1


def test_alpha_counts_and_rounding_does_not():
    assert "8 there and 2 here" in _frozen.difference(text_of(linear()), text_of(linear(alpha=4)))
    assert not _frozen.difference(text_of(linear()), text_of(linear(1 + 3e-7)))


WEIGHTS = {
    "beside LoRA": lambda c, w, x: x @ (c.T + w @ w),
    "embedding": lambda c, w, x: jnp.take(c, x.argmax(-1), axis=0) @ w,
    "convolution": lambda c, w, x: jax.lax.conv(x, c[..., None], (1,), "SAME") @ w,
    "scanned": lambda c, w, x: jax.lax.scan(jax.checkpoint(lambda h, m: (h @ m, None)), x @ w, c[None])[0],
}
OWN = {
    "mean image": lambda c, w, x: (x - c[None]) @ w,
    "class weights": lambda c, w, x: (x @ w) * jnp.asarray(c.ravel())[x.argmax(-1)][..., None],
    "mask": lambda c, w, x: x @ (w * c),
    "anchor": lambda c, w, x: x @ w + jnp.vdot(w - c, w - c),
}


@pytest.mark.parametrize(
    "name",
    [
        "beside LoRA",
        "mean image",
        "mask",
        *tiny_models.slow("embedding", "convolution", "scanned", "class weights", "anchor"),
    ],
)
def test_of_other_constants_only_weights_count(name):
    def text(constant):
        apply = jax.jit(functools.partial((WEIGHTS | OWN)[name], constant))
        work = local.sgd(lambda w, x, key: jnp.sum(apply(w, x) ** 2, (1, 2)), optax.sgd(0.1), batch_size=1)
        node = deploy.Node(functools.partial(algorithms.fedavg, work), TABLE, TABLE[None], client=0)
        return next(iter(node._works.values())).frozen.text

    assert bool(_frozen.difference(text(TABLE), text(TABLE + 1))) == (name in WEIGHTS)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"dtype": "bfloat16"}, {"bits": 8}, {"bits": 4}])
def test_dtype_and_bits_of_a_pretrained_model_count(options):
    if "bits" in options:
        pytest.importorskip("qwix")
    loaded = [tiny_models.load("llama", **given) for given in ({}, options, options | {"recompute": True})]
    plain, other, again = (text_of(models.lora(*one), np.ones((1, 4), np.int32)) for one in loaded)
    assert _frozen.difference(plain, other)
    assert not _frozen.difference(other, again)
