"""A converted module computes what it does in PyTorch, or is refused with its line."""

import copy
import random
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import problem
import pytest
import torch
from helpers.steps import in_a_step
from pytorch.nets import Calling, Net, X
from torch import nn

from jfed import models, statistics, tree
from jfed.models._from_torch import recording

KEY = jax.random.key(0)
ROWS = torch.linspace(-2, 3, 12).reshape(4, 3).sin()


def close(found, wanted):
    np.testing.assert_allclose(np.asarray(found), wanted.detach().numpy(), rtol=1e-4, atol=1e-5, strict=True)


def check_training_step(module, x, padding=0):
    """Outputs, gradients and new buffers are PyTorch's, whatever the padding rows hold."""
    model = models.from_torch(module, x, pretrained=True)
    padded = np.concatenate([x.numpy(), 99 + x.numpy()[:padding]])
    real = {"real": np.arange(len(padded)) < len(x)} if padding else {}

    def loss(params):
        y = model.apply(params, padded, KEY, **real)[: len(x)]
        return jnp.sin(y).sum(), y

    params = model.init(KEY)
    gradients, y = jax.jit(in_a_step(jax.grad(loss, has_aux=True)))(params)
    close(y, wanted := module.train()(x))
    wanted.sin().sum().backward()
    torch.optim.SGD(module.parameters(), 1).step()
    for name, found in models.to_state_dict(model, jax.tree.map(np.subtract, params, gradients)).items():
        if found.is_floating_point():
            close(found, module.state_dict()[name])
    return model, params


def test_parameters_have_pytorchs_names_and_shapes_and_padding_has_no_influence():
    _, params = check_training_step(module := Net(), torch.tensor(X[:5]), padding=3)
    assert all(tree.by_path(params)[name.replace(".", "/")].shape == x.shape for name, x in module.named_parameters())
    assert statistics.is_running(params["bn"]["running_var"]) and "num_batches_tracked" not in params["bn"]


def without_gradient(m, x):
    with torch.no_grad():
        target = m.fc(x).add_(m.fc.bias)
    return m.fc(x) * target + m.fc(x).data


def counting(m, x):
    m.kept.data = m.kept.data + 1
    return m.fc(x.mul(2).cpu()) * m.kept


MODULES = {
    "no_grad and data": lambda: Calling(without_gradient),
    "parameters in a list": lambda: Calling(lambda m, x: x @ m.ws[0], fc=(fc := nn.Linear(3, 3)), ws=[fc.weight]),
    "a distribution": lambda: Calling(lambda m, x: torch.distributions.Normal(m.fc(x), 2).log_prob(x)),
    "a float count": lambda: Calling(counting),
    "a norm twice": lambda: Calling(lambda m, x: m.bn(m.fc(m.bn(x + 30))), bn=nn.BatchNorm1d(3)),
    "spectral norm": lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(3, 3)),
    "old spectral norm": lambda: nn.utils.spectral_norm(nn.Linear(3, 3)),
    "encoder": lambda: nn.Sequential(nn.Unflatten(1, (1, 3)), nn.TransformerEncoderLayer(3, 1, 4, 0.0)),
    "cells": lambda: Calling(lambda m, x: m.a(x, m.b(x)[0]), a=nn.GRUCell(3, 2), b=nn.LSTMCell(3, 2)),
}


@pytest.mark.parametrize("name", MODULES)
def test_a_training_step_is_pytorchs(name):
    check_training_step(MODULES[name](), ROWS)


@pytest.mark.parametrize("name", MODULES)
def test_a_training_step_is_pytorchs_also_through_torch_export(name, monkeypatch):
    monkeypatch.setattr(recording, "recorded", lambda *_: None)
    check_training_step(MODULES[name](), ROWS)


def test_tied_parameters_are_one_and_frozen_ones_are_constants():
    module = Calling(lambda m, x: m.other(m.fc(x).tanh()), other=nn.Linear(3, 3))
    module.other.weight = module.fc.weight
    module.other.bias.requires_grad_(False)
    model, params = check_training_step(module, ROWS)
    assert list(tree.by_path(params)) == ["fc/bias", "fc/weight"]
    module.load_state_dict(models.to_state_dict(model, params), strict=True)
    problem.close(models.from_state_dict(model, module.state_dict()), params, 0)
    with pytest.raises(ValueError, match="other.bias is frozen"):
        models.from_state_dict(model, module.state_dict() | {"other.bias": torch.ones(3)})


def test_any_batch_size_computes_as_in_pytorch_and_one_row_keeps_its_axis():
    module = Calling(lambda m, x: m.bn(x).squeeze() * (2 if len(x) == 3 else 1), bn=nn.BatchNorm1d(3)).eval()
    model = models.from_torch(module, ROWS[:1], pretrained=True)
    for rows in (1, 3, 4):
        close(model.apply(model.init(KEY), ROWS[:rows]), module(ROWS[:rows]).reshape(rows, 3))
    gradients = jax.jit(in_a_step(jax.grad(lambda params: model.apply(params, ROWS[:1], KEY).sum())))(model.init(KEY))
    assert not gradients["bn"]["running_var"].value.any() and gradients["bn"]["running_mean"].value.all()


def test_several_inputs_and_outputs_go_by_place_or_by_name():
    class Two(nn.Module):
        def forward(self, b, a=None, scale=2):
            return {"sum": (b + scale * a, None), "first": b.cuda() + torch.zeros(3, device="cuda")}

    for x in ((ROWS, ROWS.cos()), {"b": ROWS, "a": ROWS.cos()}):
        close(models.from_torch(Two, x).apply({}, x)["sum"][0], ROWS + 2 * ROWS.cos())
    close(models.from_torch(Two, x, output="first").apply({}, x), ROWS)
    with pytest.raises(ValueError, match="gets the inputs"):
        models.from_torch(Two, x).apply({}, (ROWS, ROWS))


def test_the_head_gives_the_features_and_a_dense_head():
    model = models.from_torch(lambda: Net(8), X[:2])  # a square matrix, whose shape does not show its layout
    params = model.init(KEY)
    features, logits = jax.jit(model.features_and_logits)(params, X[:2])
    problem.close(models.dense_head(model, params)(features), logits)
    problem.close(models.with_dense_head(model, params, models.dense_head(model, params)), params, 0)
    named = models.from_torch(lambda: Net(8), X[:2], head="hidden")
    assert jax.eval_shape(named.features_and_logits, params, X[:2], KEY)[0].shape == (2, 16)


def test_images_with_channels_last_may_be_bytes():
    module, images = nn.Conv2d(2, 3, 3), np.uint8(abs(X[:2]) * 50).transpose(0, 2, 3, 1)
    model = models.from_torch(module, X[:2], channels_last=True, pretrained=True)
    close(model.apply(model.init(KEY), images), module(torch.tensor(images).movedim(3, 1) / 255).movedim(1, 3))
    with pytest.raises(ValueError, match="channels_last=True"):
        models.from_torch(module, X[:2]).apply(model.init(KEY), images)


def test_dropout_follows_the_key_and_is_off_without_one():
    model, ones = models.from_torch(nn.Dropout, ROWS), np.ones((9, 3))
    same, again, other = (model.apply({}, ones, jax.random.key(seed)) for seed in (0, 0, 1))
    assert (same == again).all() and (same != other).any() and (model.apply({}, ones) == 1).all()


@pytest.mark.parametrize("given", [lambda: Net, Net, lambda: nn.LazyLinear(5)], ids=["class", "module", "lazy"])
def test_a_seed_has_its_own_weights_also_if_traced_and_the_global_generators_stay(given):
    modules = given(), given()
    before = torch.get_rng_state(), random.getstate()
    model, again = (models.from_torch(module, X[:2]) for module in modules)
    keys = jax.random.split(KEY)
    both = jax.jit(jax.vmap(model.init))(keys)
    problem.close(tree.take(both, 1), again.init(keys[1]), 0)
    assert np.not_equal(*jax.tree.leaves(both)[-1]).all()
    assert torch.equal(before[0], torch.get_rng_state()) and before[1] == random.getstate()


CHANGES = {
    "loaded": lambda m: m.load_state_dict(copy.deepcopy(m.state_dict())),
    "scaled": lambda m: m.weight.data.mul_(0.5),
    "trained": lambda m: m.weight.data.add_(torch.randn_like(m.weight) / 50),
    "zeros": lambda m: m.bias.data.zero_(),
}


@pytest.mark.parametrize("name", CHANGES)
def test_weights_that_were_set_are_kept_and_a_note_says_so(name, capsys):
    CHANGES[name](module := nn.Linear(3, 4000))
    close(models.from_torch(module, ROWS).init(KEY)["weight"], module.weight)
    assert "Every seed starts from the weights" in capsys.readouterr().err


def test_a_copy_keeps_its_weights_and_a_frozen_copy_of_drawn_ones_is_refused():
    def with_teacher():
        return nn.Sequential(student := nn.Linear(3, 3), copy.deepcopy(student).requires_grad_(False))

    module = copy.deepcopy(nn.Linear(3, 3))
    close(models.from_torch(module, ROWS).init(KEY)["weight"], module.weight)
    with pytest.raises(ValueError, match="1.weight is a frozen copy of 0.weight"):
        models.from_torch(with_teacher, ROWS)


def test_a_module_that_takes_bytes_gets_them():
    images = torch.arange(12, dtype=torch.uint8).reshape(2, 2, 3)
    check_training_step(Calling(lambda m, x: m.fc(x / 255)), images)


class Reversal(torch.autograd.Function):
    forward = staticmethod(lambda context, x: x * 1)
    backward = staticmethod(lambda context, gradient: -gradient)


REFUSED = {
    "fft_r2c is not known": lambda m, x: torch.fft.rfft(x).abs(),
    "a branch": lambda m, x: x if x.sum() > 0 else -x,
    "index.Tensor, a branch": lambda m, x: x * x[x > 0].mean(),
    "depends on the values": lambda m, x: x * x.sum().item(),
    "Reversal has its own gradient": lambda m, x: Reversal.apply(m.fc(x)),
    "Python's or numpy's generator": lambda m, x: x * np.random.rand(),
    "hook": lambda m, x: m.fc(x).register_hook(torch.neg),
    "autograd's back": lambda m, x: m.fc(x).data.clamp_(0),
    "packed sequence": lambda m, x: nn.utils.rnn.pack_padded_sequence(x, [1, 1, 1]),
    "fails in PyTorch": lambda m, x: m.fc(x.T),
    "buffer kept is computed from the batch": lambda m, x: x - m.kept.add_(x.mean(0)),
    "first axis has 3 rows": lambda m, x: nn.functional.batch_norm(x.T, None, None, training=True),
}


@pytest.mark.parametrize("words", REFUSED)
def test_what_would_be_wrong_is_refused_in_one_line_with_the_line_of_the_module(words, capfd):
    with pytest.raises(
        ValueError, match=rf"{words}.* See .*(test_modules.py:\d+: .*lambda|nets.py:\d+: return self).*\Z"
    ):
        model = models.from_torch(lambda: Calling(REFUSED[words]), ROWS)
        model.apply(model.init(KEY), ROWS, KEY, real=np.ones(4, bool))
    assert not capfd.readouterr().err


def test_a_state_in_attributes_and_a_hook_on_a_parameter_are_noticed():
    def remembering(m, x):
        m.last = x + getattr(m, "last", 0)
        return m.last

    with pytest.raises(ValueError, match="keeps a state"):
        models.from_torch(Calling(remembering), ROWS)
    with pytest.raises(ValueError, match="attribute steps"):
        models.from_torch(Calling(lambda m, x: setattr(m, "steps", m.steps + 1) or x, steps=0), ROWS)
    with pytest.raises(ValueError, match="momentum"):
        models.from_torch(nn.BatchNorm1d(3, momentum=None), ROWS)
    (module := nn.Linear(3, 3)).weight.register_hook(torch.neg)
    with pytest.raises(ValueError, match="weight has a hook"):
        models.from_torch(module, ROWS)


def test_a_tensor_that_was_computed_before_and_a_state_in_evaluation_are_refused():
    module = Calling(lambda m, x: x + m.twice)
    module.twice = 2 * module.fc.bias
    with pytest.raises(ValueError, match="not a registered parameter of the module"):
        models.from_torch(module, ROWS)
    with torch.inference_mode():
        model = models.from_torch(Calling(lambda m, x: x + m.kept.copy_(x[0])), ROWS)
    with pytest.raises(ValueError, match="evaluation has no state"):
        model.apply(model.init(KEY), ROWS)


def test_a_user_gives_an_operation_whose_shape_is_checked():
    module = Calling(lambda m, x: x.erfinv())
    model = models.from_torch(module, ROWS, operations={"erfinv": jax.lax.erf_inv})
    close(model.apply(model.init(KEY), ROWS), module(ROWS))
    with pytest.raises(ValueError, match=r"erfinv .* shape \(12,\)"):
        models.from_torch(module, ROWS, operations={"erfinv": jnp.ravel}).apply(model.init(KEY), ROWS)


def test_nothing_imports_pytorch_unasked():
    code = "import sys, jfed.experiment.command, jfed.data.pytorch; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0
