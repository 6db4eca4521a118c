"""A module whose graph would compute something else is refused by the name of the tensor, and no other module is."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import torch
from pytorch.nets import Calling
from pytorch.test_modules import KEY, ROWS, Reversal, check_training_step, close
from torch import nn
from torch.nn import functional as F

from jfed import models
from jfed.models._from_torch import trial

ZEROS = torch.zeros(2, 3)


def detached_in_place(m, x):
    return m.fc(x).detach_() + m.fc.bias


def reading_old_data(m, x):
    old = m.kept.data
    m.kept.data = m.kept + 1
    return m.fc(x) * old


def changing_an_array(m, x):
    scale = np.ones(3, np.float32)
    y = x * torch.from_numpy(scale)  # an example of zeros would hide it
    scale *= 2
    return y


def growing(m, x):
    m.kept = m.kept.expand(1, 3) + 1e-5
    return m.fc(x) + m.kept


def caching(m, x):
    m.twice = getattr(m, "twice", 2 * m.fc.bias.detach())
    return m.fc(x) + m.twice


def seeding(m, x):
    torch.manual_seed(0)
    return m.fc(x) * torch.randn(3)


def decaying_an_array():
    def forward(m, x):
        m.array *= 0.9999
        return m.fc(x) * m.kept

    array = np.ones(3, np.float32)
    return Calling(forward, array=array, kept=torch.from_numpy(array))


def sharing(is_trained):
    module = Calling(lambda m, x: m.fc(x) @ m.back)
    module.back = nn.Parameter(module.fc.weight.detach().T, is_trained)
    return module


class Switching(Calling):
    """Calls `on_switch(self, training)` when its mode changes."""

    def train(self, mode=True):
        if mode != self.training:
            self.on_switch(self, mode)
        return super().train(mode)


def merged_adapter():
    def merge(m, training):
        m.fc.weight.data += (-1 if training else 1) * m.delta.data

    return Switching(
        lambda m, x: m.fc(x) + m.training * x @ m.delta.T, delta=nn.Parameter(torch.zeros(3, 3)), on_switch=merge
    )


def rounded_by_eval():
    return Switching(lambda m, x: m.fc(x), on_switch=lambda m, _: m.fc.weight.sign_()).requires_grad_(False)


DIFFERING = {
    "detach_": (lambda: Calling(detached_in_place), "gradient with respect to fc.weight would differ"),
    "dropout": (
        lambda: Calling(lambda m, x: F.dropout(detached_in_place(m, x).T, 0.2).T),
        "gradient with respect to fc.weight",
    ),
    "old data": (lambda: Calling(reading_old_data), r"train\(\) mode, the output would differ"),
    "array": (lambda: Calling(changing_an_array), "the output would differ"),
    "array of a buffer": (decaying_an_array, "buffer kept changes with each call"),
    "growing": (lambda: Calling(growing), "buffer kept changes with each call"),
    "cache": (lambda: Calling(caching), "the output would differ"),
    "shared": (lambda: sharing(True), "back and fc.weight share their memory"),
    "shared and frozen": (lambda: sharing(False), "since back changes in training"),
    "merged": (merged_adapter, r"since eval\(\) changes fc.weight"),
    "rounded": (rounded_by_eval, r"eval\(\) changes fc.weight"),
    "seed": (lambda: Calling(seeding), "seeds its own draws"),
    "generator": (lambda: Calling(lambda m, x: x * torch.rand(3, generator=torch.Generator())), "seeds its own draws"),
    "hash": (lambda: Calling(lambda m, x: x * (torch.arange(3) * 2_000_000_011 % 7)), r"mul.Tensor .* below 2\*\*31"),
    "inner gradient": (
        lambda: Calling(lambda m, x: torch.autograd.grad((y := m.fc(x)).sin().sum(), y)[0]),
        "forward calls torch.autograd.grad.* See .*test_agreement.py",
    ),
}


@pytest.mark.parametrize("name", DIFFERING)
def test_a_difference_is_refused_in_one_line_also_for_an_example_of_zeros(name):
    make, words = DIFFERING[name]
    with pytest.raises(ValueError, match=rf"\Afrom_torch: .*{words}.*\Z"):
        models.from_torch(make(), ZEROS, pretrained=True)


def test_a_large_example_is_compared_by_two_rows():
    def of_few_rows(m, x):
        return detached_in_place(m, x) if len(x) == 2 else m.fc(x)

    with pytest.raises(ValueError, match="gradient with respect to fc.weight"):
        models.from_torch(Calling(of_few_rows), torch.zeros(20_000, 3))


@pytest.mark.parametrize("large", [0, trial.LARGE_GRAPH])
def test_a_wrong_gradient_by_the_input_is_refused_only_when_it_is_taken(large, monkeypatch):
    monkeypatch.setattr(trial, "LARGE_GRAPH", large)
    model, params = check_training_step(Calling(lambda m, x: m.fc(Reversal.apply(x))), ROWS)
    for key in (KEY, None):
        with pytest.raises(ValueError, match="gradient with respect to input 0 would differ"):
            jax.grad(jax.jit(lambda x, key: model.apply(params, x, key).sum()))(ROWS.numpy(), key)


def test_a_wrong_gradient_in_evaluation_is_refused_only_when_it_is_taken():
    module = Calling(lambda m, x: m.fc(x) if m.training else Reversal.apply(m.fc(x)))
    model, params = check_training_step(module, ROWS)
    np.testing.assert_array_equal(model.apply(params, ROWS), model.apply(params, ROWS, KEY))
    with pytest.raises(ValueError, match=r"eval\(\) mode, the gradient with respect to fc"):
        jax.grad(lambda params: model.apply(params, ROWS).sum())(params)


def test_the_gradient_by_a_complex_parameter_is_refused():
    module = Calling(lambda m, x: (x * m.z).abs(), z=nn.Parameter(torch.randn(3, dtype=torch.complex64)))
    model = models.from_torch(module, ROWS, pretrained=True)
    close(model.apply(model.init(KEY), ROWS), module(ROWS))
    with pytest.raises(ValueError, match="complex parameter z"):
        jax.grad(lambda params: model.apply(params, ROWS, KEY).sum())(model.init(KEY))


@pytest.mark.parametrize(
    ("function", "words"),
    [
        (jax.lax.erf, "the output"),
        (lambda x: jnp.nan * x, "the output"),
        (lambda x: jax.lax.stop_gradient(jax.lax.erf_inv(x)), "the gradient with respect to fc.weight"),
    ],
)
def test_a_users_operation_is_compared_in_value_and_gradient(function, words):
    with pytest.raises(ValueError, match=f"{words} would differ .* operation erfinv"):
        models.from_torch(Calling(lambda m, x: (m.fc(x).sin() / 2).erfinv()), ROWS, operations={"erfinv": function})


def test_a_users_operation_may_choose_other_signs_if_the_module_does_not_depend_on_them():
    def other_signs(x, *_):
        values, vectors = jnp.linalg.eigh(x)
        return values, -vectors

    module = Calling(lambda m, x: x @ torch.linalg.eigh(m.fc.weight + m.fc.weight.T)[1] ** 2)
    model = models.from_torch(module, ROWS, pretrained=True, operations={"_linalg_eigh": other_signs})
    close(model.apply(model.init(KEY), ROWS), module(ROWS))


def of_complex_numbers(m, x):
    z = m.fc(x) * (1 + 2j) + 1j
    return (z**0.5j).abs() + torch.linalg.vector_norm(z) + torch.linalg.vector_norm(z, torch.inf) + z.std()


def annealing(m, x):
    m.kept = 0.8 * m.kept + 1
    return m.fc(x) / m.kept


def caching_in_a_buffer(m, x):
    if m.table is None:
        m.table = torch.arange(3.0)
    return m.fc(x) + m.table


def with_an_empty_buffer():
    module = Calling(caching_in_a_buffer)
    module.register_buffer("table", None, persistent=False)
    return module


def of_one_vector():
    module = Calling(lambda m, x: m.fc(x))
    matrix = torch.randn(3, 4)
    module.fc.weight.data, module.fc.bias.data = matrix[:, :3], matrix[:, 3]
    return module


RIGHT = {
    "complex numbers": lambda: Calling(of_complex_numbers),
    "an assigned buffer": lambda: Calling(annealing),
    "a cache": with_an_empty_buffer,
    "parts of one matrix": of_one_vector,
    "a branch on requires_grad": lambda: Calling(lambda m, x: m.fc(x) * (2 if x.requires_grad else 1)),
}


@pytest.mark.parametrize("name", RIGHT)
def test_an_unusual_module_that_agrees_takes_pytorchs_step(name):
    check_training_step(RIGHT[name](), ROWS)


def drawing(m, x):
    torch.rand(5)  # a graph leaves it out
    y = F.dropout(m.fc(x).T, 0.3, m.training).T
    return F.gumbel_softmax(y, hard=True) + torch.randn_like(y.T).T + y[torch.randperm(len(y))]


def test_draws_are_no_difference():
    models.from_torch(Calling(drawing), ROWS)


def test_activation_checkpointing_with_dropout_is_no_difference():
    def recomputed(m, x):
        def block(x):
            return F.dropout(m.fc(F.dropout(m.fc(x), 0.5, m.training)), 0.5, m.training).sin()

        return torch.utils.checkpoint.checkpoint(block, x, use_reentrant=False)

    models.from_torch(Calling(recomputed), ROWS)


def test_amplified_rounding_is_no_difference():
    module = Calling(lambda m, x: (1e5 * (m.fc(x).sin() / 2).erfinv()).sin())
    models.from_torch(module, ROWS, operations={"erfinv": lambda x: jax.lax.erf_inv(x) * (1 + 3e-7)})
