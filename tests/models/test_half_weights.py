"""On an accelerator, frozen weights in bfloat16 enter no float32 product, forward or backward."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from helpers import tiny_models
from helpers.cases import cases

from jfed import models, tree
from jfed._base import _tracing
from jfed._host import _hardware
from jfed.models.published import forward

KEY, GPU = jax.random.key(0), _hardware.KNOWN["h200"]
PARTS = {
    "lora": lambda *whole: models.lora(*whole, rank=3),
    "adapters": lambda *whole: models.adapters(*whole, size=3),
    "soft_prompt": lambda *whole: models.soft_prompt(*whole, length=2),
    "norms": lambda *whole: models.only(*whole, "norm_mlp"),
}
FIRST = [("llama", "lora"), ("gpt2", "adapters"), ("bert_classes", "soft_prompt"), ("vit", "norms")]

pytestmark = pytest.mark.filterwarnings("ignore::jfed.messages.SlowOrLarge")


def gradient_of(name, part, **options):
    """The gradient of a PEFT module of a model in bfloat16, a point for it, and the frozen weights."""
    model, frozen = tiny_models.load(name, dtype=jnp.bfloat16, **options)
    if "head" in frozen:  # one for classes is loaded in float32
        frozen = frozen | {"head": jax.tree.map(lambda x: x.astype(jnp.bfloat16), frozen["head"])}
    module = PARTS[part](model, frozen)
    x = jax.tree.map(lambda x: np.repeat(x[:1], 7, 0), tiny_models.expected(name)[0])

    def loss(params):
        outputs = module.apply(params, x)
        if model.architecture.head != "tokens":
            return jnp.square(tree.wide(outputs)).mean()
        labels = jax.tree.leaves(x)[0]
        return jnp.square(outputs).mean() + models.cross_entropy(module)(params, {"x": x, "y": labels}).mean()

    return jax.grad(loss), tiny_models.trained(module), frozen


def dtypes_of_products(function, params, frozen):
    """The dtypes of the operands of a GPU's products that read an array with the sizes of a frozen bfloat16 matrix."""
    matrices = {tuple(sorted(x.shape)) for x in jax.tree.leaves(frozen) if x.ndim > 1 and x.dtype == jnp.bfloat16}
    with _tracing.changed(absent=GPU):
        text = jax.jit(function).trace(params).lower(lowering_platforms=("cuda",)).as_text()
    products = re.findall(r"stablehlo\.(?:dot_general|convolution).*: \(tensor<(\w+)>, tensor<(\w+)>\)", text)
    dtypes = set()
    for pair in products:
        operands = [operand.split("x") for operand in pair]
        if any(tuple(sorted(map(int, operand[:-1]))) in matrices for operand in operands):
            dtypes |= {operand[-1] for operand in operands}
    return dtypes


ALL = [(name, part) for name in tiny_models.NAMES for part in PARTS]


@pytest.mark.parametrize(("name", "part"), cases(*FIRST, further=[case for case in ALL if case not in FIRST]))
def test_a_transformer_multiplies_its_frozen_weights_in_bfloat16(name, part):
    assert dtypes_of_products(*gradient_of(name, part)) == {"bf16"}


@pytest.mark.parametrize("name", cases("basic", further=["bottleneck"]))
def test_a_resnet_multiplies_its_frozen_weights_in_bfloat16(name):
    model, frozen = tiny_models.load(f"resnets/{name}", dtype=jnp.bfloat16, side=9)
    gradient = jax.grad(lambda x: model.apply(frozen, x).sum())
    assert dtypes_of_products(gradient, np.ones((7, 9, 9, 3), np.float32), frozen) == {"bf16"}


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"bits": 8}, {"bits": 4}, {"recompute": True}, {"recompute": False}], ids=str)
def test_so_does_one_that_is_quantised_or_recomputes(options):
    if "bits" in options:
        pytest.importorskip("qwix")
    gradient, params, _ = gradient_of("llama", "lora", **options)
    assert dtypes_of_products(gradient, params, tiny_models.load("llama", dtype=jnp.bfloat16)[1]) == {"bf16"}


def test_the_gradient_is_that_of_a_cpu():
    gradient, params, _ = gradient_of("qwen2", "lora")
    with _tracing.changed(absent=GPU):
        found = jax.jit(gradient)(params)
    found, wanted = (np.concatenate(jax.tree.leaves(x), None) for x in (found, jax.jit(gradient)(params)))
    assert np.linalg.norm(found - wanted) < 0.02 * np.linalg.norm(wanted)


def test_a_lora_update_below_the_rounding_of_a_layer_still_moves_its_mean():
    """The layer's own product is not rounded before the update is added."""
    x = jax.random.normal(KEY, (4096, 8), jnp.bfloat16).at[:, 0].set(1)
    kernel = jax.random.uniform(KEY, (8, 2), jnp.bfloat16, 0, 0.1).at[0].set(3)
    factors = forward.Factors(jnp.eye(8, 2), jnp.eye(2) / 512, None, scale=1.0, dropout=0.0)
    with _tracing.changed(absent=GPU):
        old, new = (jax.jit(forward.dense)({"kernel": kernel} | more, x) for more in ({}, {"factors": (factors,)}))
    assert np.mean(np.float32(new - old)[:, 0]) == pytest.approx(1 / 512, rel=0.2)
