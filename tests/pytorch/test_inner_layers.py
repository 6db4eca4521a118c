"""Inner layers, the gradients there, further outputs and methods are those of PyTorch and its hooks."""

import jax
import numpy as np
import pytest
import torch
from helpers.steps import in_a_step
from torch import nn

from jfed import models, statistics, tree

KEY = jax.random.key(0)
IMAGES = torch.linspace(-9, 9, 3 * 2 * 4 * 5).reshape(3, 2, 4, 5).sin()
ROWS = IMAGES[:, 0, 0]


def close(found, wanted):
    np.testing.assert_allclose(np.asarray(found), wanted.detach().numpy(), rtol=1e-4, atol=1e-5, strict=True)


def converted(module, x, **options):
    model = models.from_torch(module, x, pretrained=True, **options)
    return model, model.init(KEY)


class Residual(nn.Module):
    def __init__(self, inplace):
        super().__init__()
        self.stem, self.fc = nn.Conv2d(2, 3, 1), nn.Linear(3, 2)
        self.block = nn.Sequential(nn.Conv2d(3, 3, 3, padding=1), nn.BatchNorm2d(3), nn.ReLU(inplace))
        self.inplace = inplace

    def forward(self, x):
        x = self.stem(x)
        x = x.add_(self.block(x)) if self.inplace else x + self.block(x)
        return self.fc(x.mean((2, 3)))


def by_hooks(module, x):
    """Values and gradients by name. Backward hooks refuse operations in place."""
    values, gradients = {}, {}
    for name, layer in list(module.named_modules())[1:]:
        layer.register_forward_hook(lambda _, args, y, name=name: values.update({name: (args[0], y)}))
        layer.register_full_backward_hook(lambda _, dx, dy, name=name: gradients.update({name: (dx[0], dy[0])}))
    module(x.clone().requires_grad_()).square().sum().backward()
    return values, gradients


@pytest.mark.parametrize(("inplace", "channels_last", "rows"), [(True, True, 3), (False, False, 1)])
def test_values_and_gradients_are_those_of_hooks(inplace, channels_last, rows):
    module, plain = Residual(inplace), Residual(False)
    plain.load_state_dict(module.state_dict())
    model, params = converted(module, IMAGES, channels_last=channels_last)
    wanted = by_hooks(plain, IMAGES[:rows])

    def shown(x):
        return x.movedim(1, -1) if channels_last and x.ndim == 4 else x

    def both(params):
        layers = models.rematerialised(model).layers(params, shown(IMAGES[:rows]).numpy(), KEY)
        return {name: layers[name] for name in wanted[0]}, layers.gradients(list(wanted[0]), lambda y: (y**2).sum(1))

    for found, of_hooks in zip(jax.jit(both)(params), wanted, strict=True):
        for name, pair in of_hooks.items():
            close(found[name].input, shown(pair[0]))
            close(found[name].output, shown(pair[1]))


class Aliasing(nn.Module):
    def __init__(self):
        super().__init__()
        self.fc, self.same, self.relu = nn.Linear(5, 5), nn.Identity(), nn.ReLU(inplace=True)

    def forward(self, x):
        x = self.fc(x)
        self.relu(self.same(x))
        return x.squeeze()


@pytest.mark.parametrize("rows", [3, 1])
def test_a_change_in_place_still_reaches_the_tensors_that_share_its_memory(rows):
    module = Aliasing()
    model, params = converted(module, ROWS)
    layers = model.layers(params, ROWS[:rows].numpy())
    close(layers.outputs, module(ROWS)[:rows])
    close(layers["relu"].input, module.fc(ROWS)[:rows])


class Vae(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(5, 4), nn.BatchNorm1d(4))
        self.decoder = nn.Sequential(nn.Dropout(), nn.Linear(4, 5))
        self.head = nn.Sequential(nn.Dropout(), nn.Linear(4, 3))
        self.spare = nn.BatchNorm1d(5)

    def encode(self, x):
        return self.encoder(x).tanh()

    def decode(self, z, scale=1):
        return scale * self.decoder(z)

    def forward(self, x):
        z = self.encode(x)
        return {"image": self.decode(z), "logits": self.head(z)}


@pytest.fixture(scope="module")
def vae():
    module = Vae()
    return module, *converted(module, ROWS, output="logits")


def test_outputs_methods_and_submodules_are_those_of_the_module(vae):
    module, model, params = vae
    model, x = models.standardised(model, 1.0, 2.0), ROWS.numpy() * 2 + 1
    z = model.call(params, "encode", x=x)
    close(z, module.eval().encode(ROWS))
    close(model.call(params, "decode", z, 2), 2 * module(ROWS)["image"])
    close(model.call(params, "head.1", z[:1]), module(ROWS)["logits"][:1])
    close(model.layers(params, x).outputs["image"], module(ROWS)["image"])


def test_dropout_in_a_further_output_does_not_change_that_of_the_prediction(vae):
    _, model, params = vae
    x = ROWS.numpy()
    found, wanted = jax.jit(lambda: (model.layers(params, x, KEY).outputs["logits"], model.apply(params, x, KEY)))()
    np.testing.assert_allclose(found, wanted, atol=1e-6)


@pytest.mark.parametrize("by_call", [False, True])
def test_a_loss_without_the_logits_moves_running_statistics_by_the_real_rows(vae, by_call):
    module, model, params = vae
    given = {"x": ROWS.numpy(), "key": KEY, "real": np.array([True, True, False])}

    def loss(params):
        z = model.call(params, "encode", **given) if by_call else model.layers(params, **given)["encoder"].output
        return z.sum()

    gradient = jax.jit(in_a_step(lambda params: statistics.vjp(loss, params)[1](1.0)[0]))(params)
    close(tree.by_path(gradient)["encoder/1/running_mean/value"], -0.1 * module.encoder[0](ROWS[:2]).mean(0))


@pytest.mark.parametrize(("name", "words"), [("encod", "no such method.*encode"), ("spare", "forward does not")])
def test_a_call_that_cannot_be_computed_is_refused(vae, name, words):
    _, model, params = vae
    with pytest.raises(ValueError, match=words):
        model.call(params, name, x=ROWS.numpy(), key=KEY)
