"""Published recipes for language models run as they stand, and train as a loop in PyTorch does."""

from pathlib import Path

import jax
import numpy as np
import pytest
import torch
from helpers.cases import cases
from torch.nn import functional

from jfed import data, experiment, models, parallel, run

WITH_A_CONFIG = """
import dataclasses
import torch

@dataclasses.dataclass
class NetConfig:
    vocab_size: int = 50304
    block_size: int = 1024
    n_embd: int = 768
    bias: bool = True

class Net(torch.nn.Module):
    def __init__(self, config):
        super().__init__()
        self.words = torch.nn.Embedding(config.vocab_size, config.n_embd)
        self.places = torch.nn.Embedding(config.block_size, config.n_embd)
        self.head = torch.nn.Linear(config.n_embd, config.vocab_size, bias=config.bias)

    def forward(self, tokens, targets=None):
        h = torch.tanh(self.words(tokens) + self.places(torch.arange(tokens.shape[1])))
        if targets is None:
            return self.head(h[:, [-1], :]), None
        logits = self.head(h)
        return logits, torch.nn.functional.cross_entropy(logits.flatten(0, 1), targets.reshape(-1), ignore_index=-1)
"""
TOKENS = (np.cumsum(np.random.default_rng(0).integers(1, 4, 2000)) % 23).astype(np.uint16)


@pytest.fixture(autouse=True)
def shards(tmp_path, monkeypatch):
    """As llm.c writes them: 1,601 tokens to train on, and the others to validate."""
    monkeypatch.chdir(tmp_path)
    Path("web").mkdir()
    for name, part in zip(("train_000001", "train_000002", "val_000000"), np.split(TOKENS, [700, 1601]), strict=True):
        header = np.zeros(256, np.int32)
        header[:3] = 20240520, 1, len(part)
        Path(f"web/web_{name}.bin").write_bytes(header.tobytes() + part.tobytes())


@pytest.mark.parametrize("vocabulary", cases(23, further=[32]))
def test_a_class_with_a_config_that_predicts_the_last_token_trains_without_a_wrapper(vocabulary):
    Path("net.py").write_text(WITH_A_CONFIG)
    options = {"length": 8, "batch_size": 8, "devices": 2, "rounds": 4, "seeds": 1, "learning_rate": 0.03}
    padded = f",vocab_size={vocabulary}" * (vocabulary > 23)
    result = run.compare(["ring"], f"net.py:Net:n_embd=16,bias=false{padded}", "web", out="run", **options)
    model, params = experiment.load_model("run", "ring")
    shapes = {name: tuple(x.shape) for name, x in models.to_state_dict(model, params).items()}
    assert shapes == {"words.weight": (vocabulary, 16), "places.weight": (8, 16), "head.weight": (vocabulary, 16)}
    assert result.final("ring")[0] < 0.6 * np.log(23)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_the_recipe_of_llm_c_has_the_curve_of_a_loop_in_pytorch():
    transformers = pytest.importorskip("transformers")
    recipe = {"optimizer": "adamw:b2=0.95", "learning_rate": 6e-4, "weight_decay": 0.1, "clip": 1.0, "warmup": 4}
    recipe |= {"lr_schedule": "cosine", "batch_size": 2, "gradient_accumulation_steps": 4, "length": 16}
    name, options = "gpt2:width=16,layers=2,heads=2", {"devices": 2, "rounds": 4, "local_steps": 5, "seeds": 1}
    run.compare(["fsdp"], name, "web", out="run", **recipe, **options)

    model = models.from_config("run/fsdp/model")
    models.save_pretrained("first", model, model.init(jax.random.split(jax.random.key(0))[0]))
    module = transformers.AutoModelForCausalLM.from_pretrained("first")  # in `eval()` mode, without dropout
    matrices, others = ([x for x in module.parameters() if (x.ndim > 1) == yes] for yes in (True, False))
    groups = [{"params": matrices, "weight_decay": 0.1}, {"params": others, "weight_decay": 0.0}]
    optimizer = torch.optim.AdamW(groups, 6e-4, betas=(0.9, 0.95))
    schedule = transformers.get_cosine_schedule_with_warmup(optimizer, 4, 20)
    x, y = (torch.tensor(TOKENS[first:][:1600].astype(int)).reshape(100, 16) for first in (0, 1))
    order, losses, norms = parallel.batches(8, key=jax.random.fold_in(jax.random.key(0), 6)), [], []
    for step in range(20):
        rows = np.array(order(data.population(np.arange(100), [100]), None, step))
        loss = functional.cross_entropy(module(x[rows]).logits.flatten(0, 1), y[rows].flatten())
        optimizer.zero_grad()
        loss.backward()
        norms.append(torch.cat([x.grad.double().flatten() for x in module.parameters()]).norm().item())
        torch.nn.utils.clip_grad_norm_(module.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        losses.append(loss.item())
    _, found, found_norms = np.loadtxt("run/fsdp/steps.csv", delimiter=",", skiprows=1).T
    np.testing.assert_allclose(found_norms, norms, rtol=2e-5)
    print(np.abs(found - losses).max(), losses[0] - losses[-1])
    assert np.abs(found - losses).max() < 1e-5 < 0.05 < losses[0] - losses[-1]
