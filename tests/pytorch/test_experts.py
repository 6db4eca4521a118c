"""The mixtures of experts of transformers compute and train as in PyTorch."""

import copy
import functools

import jax
import numpy as np
import optax
import pytest
import torch
from helpers import manual
from helpers.cases import cases
from helpers.own_models import MESHES, method_of, trained

from jfed import algorithms, clients, data, local, mesh, models, run, sampling
from jfed.models._from_torch import recording

transformers = pytest.importorskip("transformers")
KEY, RNG = jax.random.key(0), np.random.default_rng(0)
TOKENS = {"x": RNG.integers(0, 32, (8, 6)), "y": RNG.integers(0, 32, (8, 6))}
X, Y = map(torch.as_tensor, TOKENS.values())
RATE, BALANCE = 0.1, 0.5
KINDS = {
    "mixtral": {"num_local_experts": 4},
    "qwen2_moe": {"num_experts": 4, "moe_intermediate_size": 8, "shared_expert_intermediate_size": 8},
    "qwen3_moe": {"num_experts": 4, "moe_intermediate_size": 8},
    "olmoe": {"num_experts": 4, "eos_token_id": 0},
}


def module_of(kind, **options):
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_attention_heads": 4, "num_key_value_heads": 4}
    router = {"num_experts_per_tok": 2, "output_router_logits": True, "router_aux_loss_coef": BALANCE}
    config = transformers.AutoConfig.for_model(
        kind, vocab_size=32, num_hidden_layers=2, use_cache=False, initializer_range=0.2, **sizes | router | KINDS[kind]
    )
    return transformers.AutoModelForCausalLM.from_config(config, **options).train()


def assert_equals_pytorch(module, **others):
    inputs = {"input_ids": X, "labels": X, **others}
    model = models.from_torch(module, inputs, pretrained=True, output=lambda y: (y.loss, (y.logits, y.aux_loss)))
    arrays = {name: x.numpy() for name, x in inputs.items()}
    outputs, gradient = jax.jit(jax.value_and_grad(model.apply, has_aux=True))(model.init(KEY), arrays, KEY)
    right = module(**inputs)
    right.loss.backward()
    for ours, theirs in zip(jax.tree.leaves(outputs), (right.loss, right.logits, right.aux_loss), strict=True):
        np.testing.assert_allclose(ours, theirs.detach().numpy(), atol=1e-5)
    assert_weights(model, gradient, {name: x.grad for name, x in module.named_parameters()})


def assert_weights(model, params, expected):
    torch.testing.assert_close(dict(models.to_state_dict(model, params)), dict(expected), rtol=0, atol=1e-5)


@pytest.mark.parametrize("kind", cases("mixtral", further=list(KINDS)[1:]))
def test_logits_router_loss_and_gradients_are_those_of_pytorch(kind):
    assert_equals_pytorch(module_of(kind))


@pytest.mark.slow
def test_an_exported_module_with_padding_equals_pytorch(monkeypatch):
    monkeypatch.setattr(recording, "recorded", lambda *args, **kwargs: None)
    assert_equals_pytorch(module_of("mixtral"), attention_mask=torch.ones_like(X).tril(2))


@pytest.mark.slow
def test_a_loop_over_the_chosen_experts_is_refused():
    with pytest.raises(ValueError, match="depends on the values"):
        models.from_torch(module_of("mixtral", experts_implementation="eager"), X, pretrained=True, output="logits")


@functools.cache
def mixtral():
    """A module, with the model and the loss that the manual makes of it."""
    names = {"models": models, "mixtral": module_of("mixtral"), "tokens": X}
    exec(manual.blocks(manual.DOCS / "pytorch.md", "py")[3], names)
    return names["mixtral"], names["model"], names["loss"]


def after_two_steps(module, x, y):
    module = copy.deepcopy(module)
    optimizer = torch.optim.SGD(module.parameters(), RATE)
    for _ in range(2):
        optimizer.zero_grad()
        out = module(x)
        (torch.nn.functional.cross_entropy(out.logits.flatten(0, 1), y.flatten()) + BALANCE * out.aux_loss).backward()
        optimizer.step()
    return module.state_dict()


@pytest.mark.slow
@pytest.mark.parametrize("where", MESHES)
def test_a_mesh_trains_as_pytorch_does(where):
    (module, model, loss), (sizes, options) = mixtral(), MESHES[where]
    method = method_of(model, TOKENS, sizes, optax.sgd(RATE), loss=loss, microbatches=1, **options)
    state, _ = trained(method, method.init(model.init(KEY)), TOKENS, range(2))
    assert_weights(model, method.params(state), after_two_steps(module, X, Y))


@pytest.mark.slow
@pytest.mark.parametrize("is_sharded", [False, True])
def test_a_round_of_mapped_clients_is_that_of_a_pytorch_loop(is_sharded):
    module, model, loss = mixtral()
    work = local.sgd(loss, optax.sgd(RATE), batch_size=2, epochs=2)
    client_map = clients.sharded(mesh.make(2), clients.lanes(2)) if is_sharded else clients.lanes(2)
    method, population = algorithms.fedavg(work, client_map=client_map), data.population(TOKENS, [2] * 4)
    sampler = sampling.uniform(4, steps=work.steps)
    state, _ = run.scan_rounds(method, sampler, population, method.init(model.init(KEY)), KEY, rounds=1)
    each = [after_two_steps(module, x, y) for x, y in zip(X.split(2), Y.split(2), strict=True)]
    assert_weights(model, method.params(state), {name: sum(one[name] for one in each) / 4 for name in each[0]})
