"""One pass records what `torch.export` would export, and a resize costs a small multiple of what it must."""

import math

import jax
import numpy as np
import pytest
import torch
from helpers.steps import in_a_step
from pytorch.nets import Calling
from torch import nn

from jfed import models
from jfed._jax import bodies
from jfed.models._from_torch import exporting, recording
from jfed.models._from_torch.operations import TABLE

IMAGES = torch.linspace(-2, 3, 4 * 3 * 36).reshape(4, 3, 6, 6).sin()


def through_a_view(_, x):
    y = 2 * x
    first, flat = y[:, 0], y.view(4, -1)
    first.add_(1).relu_()
    flat[:, :5] *= 3
    return y + first[:, None] + flat.sum()


MODULES = {
    "norm": lambda: nn.Sequential(nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.ReLU(inplace=True), nn.MaxPool2d(2)),
    "views": lambda: Calling(through_a_view),
    "constant": lambda: Calling(lambda _, x: x - torch.tensor([0.1, 0.2, 0.3]).view(3, 1, 1)),
    "attention": lambda: nn.Sequential(nn.Flatten(2), nn.TransformerEncoderLayer(36, 2, 8, 0.0, batch_first=True)),
}


def computed(module):
    model, key = models.from_torch(module, IMAGES, pretrained=True), jax.random.key(0)
    training = jax.value_and_grad(lambda params: jax.numpy.sin(model.apply(params, IMAGES.numpy(), key)).sum())
    return jax.tree.leaves((in_a_step(training)(model.init(key)), model.apply(model.init(key), IMAGES.numpy())))


@pytest.mark.parametrize("name", MODULES)
def test_usual_modules_need_no_export_and_compute_what_it_gives(name, monkeypatch):
    module = nn.Sequential(nn.Conv2d(3, 3, 1), MODULES[name]())
    with monkeypatch.context() as patch:
        patch.setattr(exporting, "exported", lambda *_: pytest.fail("it has called torch.export"))
        recorded = computed(module)
    monkeypatch.setattr(recording, "recorded", lambda *_: None)
    for found, wanted in zip(recorded, computed(module), strict=True):
        np.testing.assert_allclose(found, wanted, rtol=1e-4, atol=1e-4)


def test_a_buffer_that_grows_or_shares_its_memory_is_left_to_the_export():
    def growing(self, x):
        self.kept = torch.arange(6.0).cos()
        return x + self.kept

    def doubling(self, x):
        self.kept.mul_(2)
        return x + self.first

    sharing = Calling(doubling)
    sharing.first = sharing.kept[:1]
    for module in (Calling(growing), sharing):
        caller = exporting.Caller(module, lambda module, x: [module(x)])
        assert recording.recorded(caller, [IMAGES], TABLE) is None


@pytest.mark.parametrize(
    ("dtype", "options", "tolerance"),
    [
        (torch.uint8, {"mode": "bilinear"}, 1),
        (torch.float32, {"mode": "bicubic", "antialias": True, "align_corners": True}, 1e-3),
    ],
)
def test_a_much_smaller_image_equals_pytorch(dtype, options, tolerance):
    x = torch.randint(256, (2, 3, 224, 16), generator=torch.Generator().manual_seed(0)).to(dtype)
    layer = Calling(lambda _, x: nn.functional.interpolate(x, (8, 4), **options).float())
    model = models.from_torch(layer, x)
    np.testing.assert_allclose(model.apply(model.init(jax.random.key(0)), x.numpy()), layer(x), atol=tolerance)


@pytest.mark.parametrize("layer", [nn.AdaptiveMaxPool2d((2, 3)), nn.AdaptiveMaxPool2d(1), nn.MaxPool2d(2, dilation=2)])
def test_a_max_pool_passes_on_numbers_that_are_not_finite(layer):
    x = torch.randn(3, 2, 7, 8, generator=torch.Generator().manual_seed(0))
    model = models.from_torch(layer, x)
    x[0, 0, 4, 2], x[1], x[2, 1, 2, 6] = math.nan, -math.inf, math.inf
    np.testing.assert_array_equal(model.apply({}, x.numpy()), layer(x))


@pytest.mark.parametrize("seed", [x if x < 12 else pytest.param(x, marks=pytest.mark.slow) for x in range(100)])
def test_a_resize_and_its_gradient_equal_pytorch_and_cost_a_small_multiple_of_what_they_must(seed):
    rng = np.random.default_rng(seed)
    rank = 1 + seed % 2
    old, new = ([int(math.exp(rng.uniform(0, math.log(5000) / rank))) for _ in range(rank)] for _ in range(2))
    mode, taps = [("nearest", 1), ("linear" if rank == 1 else "bilinear", 2), ("area", 0), ("max", 0)][seed // 2 % 4]
    layer = getattr(nn, f"AdaptiveMaxPool{rank}d")(new) if mode == "max" else nn.Upsample(new, mode=mode)
    x = torch.tensor(rng.integers(-3, 3, (2, 3, *old)), dtype=torch.float32, requires_grad=True)  # with ties
    model, dy = models.from_torch(layer, x.detach()), torch.tensor(rng.normal(size=(2, 3, *new)), dtype=torch.float32)

    def both(x, dy):
        y, pull = jax.vjp(lambda x: model.apply({}, x), x)
        return y, *pull(dy)

    given = x.detach().numpy(), dy.numpy()
    for found, wanted in zip(jax.jit(both)(*given), (layer(x), *torch.autograd.grad(layer(x), x, dy)), strict=True):
        np.testing.assert_allclose(found, wanted.detach(), atol=1e-3 * float(wanted.detach().abs().max()))
    necessary = 6 * max(taps, 2) * (math.prod(old) + math.prod(new))
    for eqn in bodies.equations(jax.make_jaxpr(both)(*given).jaxpr):
        summed = eqn.params["dimension_numbers"][0][0] if eqn.primitive.name == "dot_general" else ()
        depth = math.prod(eqn.invars[0].aval.shape[axis] for axis in summed)
        assert all(v.aval.size * depth <= 20 * necessary for v in eqn.outvars), eqn
