"""PyTorch's attention keeps its results and its linear memory."""

import jax
import numpy as np
import pytest
import torch
from helpers.mesh_axes import assert_close

from jfed import models, tree
from jfed._jax import bodies
from jfed.models._attention import blocks

KEY, X = jax.random.key(0), np.random.default_rng(0).normal(size=(2, 7, 8)).astype("float32")
SCORES = torch.randn(2, 7, 7, generator=torch.Generator().manual_seed(0))
pytestmark = pytest.mark.usefixtures("pretended_gpu")


class Net(torch.nn.Module):
    def __init__(self, dropout=0.0, **options):
        super().__init__()
        self.qkv, self.dropout, self.options = torch.nn.Linear(8, 48), dropout, options

    def forward(self, x):
        heads = self.qkv(x).unflatten(-1, (6, 8)).transpose(1, 2).chunk(3, 1)
        rate = self.dropout * self.training
        return (
            torch.nn.functional.scaled_dot_product_attention(*heads, dropout_p=rate, **self.options).sin().sum((1, 2))
        )


@pytest.mark.parametrize(
    "options",
    [{"is_causal": True}, {"attn_mask": SCORES > 1}, {"attn_mask": SCORES[0, :1], "scale": 2.0}, {"dropout": 0.3}],
    ids=["causal", "rows without keys", "bias", "dropout"],
)
def test_blocks_give_the_value_and_gradient_of_attention_at_once(options, monkeypatch):
    def result():
        model = models.from_torch(lambda: Net(**options), X)
        function = jax.jit(jax.value_and_grad(lambda params: model.apply(params, X, KEY).sum()))
        return function(model.init(KEY)), str(function.trace(model.init(KEY)).jaxpr)

    at_once, _ = result()
    monkeypatch.setattr(blocks, "_QUERIES", 3)
    found, program = result()
    assert "scan" in program
    assert_close(found, at_once, 1e-4)


@pytest.mark.parametrize("dropout", [0.0, 0.1])
def test_4096_tokens_keep_at_most_twice_what_pytorch_keeps_without_dropout(dropout):
    x, saved = np.zeros((2, 4096, 8), "float32"), []
    with torch.autograd.graph.saved_tensors_hooks(lambda t: saved.append(t.nbytes) or t, lambda t: t):
        Net(is_causal=True)(torch.from_numpy(x))
    model = models.from_torch(lambda: Net(dropout, is_causal=True), X)
    kept = jax.eval_shape(lambda params: jax.vjp(lambda p: model.apply(p, x, KEY), params)[1], model.init(KEY))
    assert tree.nbytes(kept) <= 2 * sum(saved)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_scores_of_16_bits_have_their_softmax_in_32(dtype):
    class Sharp(torch.nn.Linear):
        def forward(self, x):
            heads = (x + 100).to(dtype)[:, None]  # whose scores are beyond float16, and close to each other
            attended = torch.nn.functional.scaled_dot_product_attention(heads, heads, x.to(dtype)[:, None], scale=1.0)
            return super().forward(attended.float())

    module = Sharp(8, 2)
    model = models.from_torch(module, X, pretrained=True)
    assert_close(jax.jit(model.apply)(model.init(KEY), X), module(torch.from_numpy(X)).detach().numpy(), 0.02)


def test_the_kernel_gets_grouped_keys_without_copies(with_kernel):
    class Grouped(torch.nn.Linear):
        def forward(self, x):
            heads = super().forward(x).half().unflatten(-1, (8, 8)).transpose(1, 2).split([4, 2, 2], 1)
            return torch.nn.functional.scaled_dot_product_attention(*heads, is_causal=True, enable_gqa=True).float()

    module, x = Grouped(8, 64), X[:, :6]
    model = models.from_torch(module, x, pretrained=True)
    traced = jax.jit(model.apply).trace(model.init(KEY), x)
    (call,) = (eqn for eqn in bodies.equations(traced.jaxpr.jaxpr) if eqn.primitive.name == "jfed_attention")
    assert [v.aval.shape[2] for v in call.invars] == [4, 2, 2]
    assert_close(jax.jit(model.apply)(model.init(KEY), x), module(torch.from_numpy(x)).detach().numpy(), 0.01)
