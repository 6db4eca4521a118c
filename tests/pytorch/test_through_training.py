"""A gradient through rounds of PyTorch modules is their finite difference, and that of a plain loop in PyTorch."""

import functools

import jax
import numpy as np
import pytest
import torch
from helpers import through_training as job
from helpers.cases import cases
from helpers.derivatives import check_forward, check_reverse
from torch import nn
from torch.func import functional_call

from jfed import clients, mesh, models

pytestmark = pytest.mark.usefixtures("float64")
IMAGES, TOKENS = job.examples_of((2, 4, 4)), job.examples_of((4,), (4,))


def normalised():
    return nn.Sequential(nn.Conv2d(2, 3, 3), nn.BatchNorm2d(3, momentum=0.5), nn.Tanh(), nn.Flatten(), nn.Linear(12, 3))


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.lstm, self.head = nn.Embedding(3, 4), nn.LSTM(4, 4, batch_first=True), nn.Linear(4, 3)

    def forward(self, x):
        return self.head(self.lstm(self.embedding(x))[0])


MODULES = {"BatchNorm": (normalised, IMAGES), "LSTM": (Recurrent, TOKENS)}
MAPS = {
    "on_cores": lambda: clients.on_cores(clients.lanes(1), 2),
    "sharded": lambda: clients.sharded(mesh.make((2,)), clients.lanes(1)),
    "a GPU's default": lambda: None,
}


def function_of(name, client_map, **options):
    make, examples = MODULES[name]
    module = make().double()
    model = models.from_torch(module, examples["x"][:2])
    first = models.from_state_dict(model, module.state_dict())
    return module, functools.partial(job.after_training, model, first, examples, MAPS[client_map](), **options)


@pytest.mark.parametrize("client_map", cases("on_cores", further=list(MAPS)[1:]))
@pytest.mark.parametrize("name", MODULES)
def test_the_gradient_through_training_is_the_finite_difference(name, client_map, request):
    if client_map == "a GPU's default":
        request.getfixturevalue("pretended_gpu")
    check_reverse(function_of(name, client_map)[1], np.zeros(3))


@pytest.mark.slow
@pytest.mark.parametrize("name", MODULES)
def test_forward_mode_is_the_finite_difference(name):
    check_forward(function_of(name, "on_cores")[1], np.zeros(3))


@pytest.mark.parametrize("name", MODULES)
def test_the_derivative_by_the_rate_is_that_of_a_loop_in_pytorch(name):
    module, function = function_of(name, "on_cores", objective=job.in_training)
    x, y = (torch.as_tensor(MODULES[name][1][part]) for part in "xy")
    rate = torch.tensor(job.RATE, dtype=torch.float64, requires_grad=True)

    def loss(params, rows):
        logits = functional_call(module, params | {name: b.clone() for name, b in module.named_buffers()}, x[rows])
        return nn.functional.cross_entropy(logits.reshape(-1, 3), y[rows].reshape(-1))

    def trained(params, first, size):
        for start in range(first, first + size, job.BATCH):
            slopes = torch.autograd.grad(
                loss(params, slice(start, start + job.BATCH)), params.values(), create_graph=True
            )
            params = {name: w - rate * g for (name, w), g in zip(params.items(), slopes, strict=True)}
        return params

    params, shares = dict(module.named_parameters()), np.divide(job.SIZES, sum(job.SIZES))
    for _ in range(2):
        each = [trained(params, sum(job.SIZES[:i]), size) for i, size in enumerate(job.SIZES)]
        params = {name: sum(share * one[name] for share, one in zip(shares, each, strict=True)) for name in params}
    (expected,) = torch.autograd.grad(loss(params, slice(None)), rate)
    np.testing.assert_allclose(jax.jit(jax.grad(function))(np.zeros(3))[0], expected, rtol=1e-6)
