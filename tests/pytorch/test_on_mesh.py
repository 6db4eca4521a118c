"""Unedited PyTorch models train on any mesh as they do in one process of PyTorch."""

import copy
import functools
import warnings

import jax
import numpy as np
import optax
import pytest
from helpers.own_models import MESHES, method_of, trained

from jfed import models, parallel

torch = pytest.importorskip("torch")
nn = torch.nn
RNG = np.random.default_rng(0)
IMAGES = {"x": RNG.normal(size=(8, 3, 32, 32)).astype("float32"), "y": RNG.integers(0, 8, 8)}
TOKENS = {"x": RNG.integers(0, 32, (8, 6)), "y": RNG.integers(0, 32, (8, 6))}
RATE, EPS = 1e-4, 1e-3  # with the usual eps, a gradient that is 0 but for rounding gives a whole step


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(32, 8), nn.Linear(12, 32)
        self.lstm = nn.LSTM(8, 12, num_layers=2, batch_first=True)

    def forward(self, x):
        return self.head(self.lstm(self.embedding(x))[0])


def encoder():
    layer = nn.TransformerEncoderLayer(16, 4, 32, dropout=0, batch_first=True)
    return nn.Sequential(nn.Embedding(32, 16), nn.TransformerEncoder(layer, 2), nn.Linear(16, 32))


def resnet():
    resnets = pytest.importorskip("torchvision").models.resnet
    return resnets.ResNet(resnets.BasicBlock, [1, 1, 1, 1], 8)


def densenet():
    return pytest.importorskip("torchvision").models.DenseNet(4, (2, 2, 2), 8, num_classes=8)


def vit():
    options = {"img_size": 32, "patch_size": 8, "embed_dim": 32, "depth": 2, "num_heads": 4, "num_classes": 8}
    return pytest.importorskip("timm").create_model("vit_tiny_patch16_224", **options)


def gpt2():
    transformers = pytest.importorskip("transformers")
    options = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop", "bos_token_id", "eos_token_id"), 0)
    config = transformers.GPT2Config(
        vocab_size=32, n_positions=8, n_embd=16, n_layer=2, n_head=4, use_cache=False, **options
    )
    return transformers.GPT2LMHeadModel(config)


def llama():
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 32, "intermediate_size": 48, "num_attention_heads": 8, "num_key_value_heads": 4}
    return transformers.LlamaForCausalLM(
        transformers.LlamaConfig(vocab_size=32, num_hidden_layers=2, use_cache=False, **sizes)
    )


MODELS = {
    "LSTM": (Recurrent, TOKENS),
    "encoder": (encoder, TOKENS),
    "ResNet": (resnet, IMAGES),
    "DenseNet": (densenet, IMAGES),
    "ViT": (vit, IMAGES),
    "GPT-2": (gpt2, TOKENS),
    "Llama": (llama, TOKENS),
}


@functools.cache
def converted_and_trained(name):
    """The model, and the module after three steps of Adam on the whole batch."""
    make, batch = MODELS[name]
    torch.manual_seed(0)
    module, x, y = make(), *map(torch.as_tensor, batch.values())
    has_logits = name in ("GPT-2", "Llama")
    model = models.from_torch(copy.deepcopy(module), x[:2], pretrained=True, output="logits" if has_logits else None)
    adam = torch.optim.Adam(module.train().parameters(), RATE, eps=EPS)
    for _ in range(3):
        logits = module(x).logits if has_logits else module(x)
        adam.zero_grad()
        nn.functional.cross_entropy(logits.flatten(0, -2), y.flatten()).backward()
        adam.step()
    return model, module


@pytest.mark.parametrize("where", [pytest.param(x, marks=() if x == "2x2x2" else pytest.mark.slow) for x in MESHES])
@pytest.mark.parametrize("name", [pytest.param(x, marks=() if x == "encoder" else pytest.mark.slow) for x in MODELS])
def test_three_steps_of_adam_equal_those_of_pytorch(name, where):
    (model, module), batch, (sizes, options) = converted_and_trained(name), MODELS[name][1], MESHES[where]
    method = method_of(model, batch, sizes, optax.adam(RATE, eps=EPS), microbatches=1, **options)
    state, _ = trained(method, method.init(model.init(jax.random.key(0))), batch)
    ours, theirs = models.to_state_dict(model, method.params(state)), module.state_dict()
    floats = [name for name, x in theirs.items() if x.is_floating_point()]
    torch.testing.assert_close(*({name: x[name] for name in floats} for x in (ours, theirs)), rtol=1e-5, atol=1e-5)
    assert "computes them in full" not in str(parallel.explain(method))


def test_large_frozen_weights_are_warned_of_where_programs_copy_them(monkeypatch):
    monkeypatch.setattr("jfed._distributed._closures._LARGE", 100)
    module = nn.Sequential(nn.Linear(8, 8).requires_grad_(False), nn.Linear(8, 2))
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        models.from_torch(module, torch.zeros(2, 8), pretrained=True)
    is_copied = not getattr(jax.config, "jax_use_simplified_jaxpr_constants", True)
    assert any("copies the frozen model" in str(one.message) for one in said) == is_copied
