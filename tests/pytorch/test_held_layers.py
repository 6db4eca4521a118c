"""A layer that a function holds trains as in PyTorch, or is refused."""

import functools

import jax
import numpy as np
import optax
import pytest
import torch
from torch import nn

from jfed import local, models

X, Y, KEY = torch.linspace(-2, 3, 32).reshape(8, 4).sin(), torch.arange(8) % 4, jax.random.key(0)


def hooked(net):
    net.b.register_forward_pre_hook(lambda layer, inputs: net.a(inputs[0]).tanh())
    return [nn.Identity()]


def nested(net):
    layers = [net.a, nn.Tanh()]

    def apply(x, depth=0):
        return x if depth == 2 else apply(layers[depth](x), depth + 1)

    return [apply]


HELD = {
    "self": lambda net: [lambda x: net.a(x).tanh()],
    "tuple": lambda net: (lambda x: net.a(x).tanh(),),
    "default": lambda net: [lambda x, layer=net.a: layer(x).tanh()],
    "weight": lambda net: [functools.partial(nn.functional.linear, weight=net.a.weight)],
    "hook": hooked,
    "nested": nested,
}


class Net(nn.Module):
    def __init__(self, held):
        super().__init__()
        self.a, self.b = nn.Linear(4, 4), nn.Linear(4, 4)
        self.blocks = held(self)

    def forward(self, x):
        return self.b(self.blocks[0](x))


@pytest.mark.parametrize("held", HELD)
def test_a_layer_that_a_function_holds_trains_as_in_pytorch(held):
    net = Net(HELD[held])
    model = models.from_torch(net, X, pretrained=True)
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.5), batch_size=8, epochs=3)
    found = model.apply(local.train(work, model.init(KEY), {"x": X.numpy(), "y": Y.numpy()}, KEY), X.numpy())
    optimizer = torch.optim.SGD(net.parameters(), 0.5)
    for _ in range(3):
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(X), Y).backward()
        optimizer.step()
    np.testing.assert_allclose(found, net(X).detach(), atol=1e-5)


def test_a_layer_that_is_reached_around_the_module_is_refused():
    elsewhere = {}
    net = elsewhere["net"] = Net(lambda net: [lambda x: elsewhere["net"].a(x)])
    with pytest.raises(ValueError, match="not a registered parameter"):
        models.from_torch(net, X, pretrained=True)
