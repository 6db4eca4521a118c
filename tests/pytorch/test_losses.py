"""The mean of a converted loss is PyTorch's loss of the batch."""

import jax
import numpy as np
import pytest
import torch
from pytorch.nets import X, Y
from torch import nn
from torch.nn import functional as F

from jfed import models

IDENTITY = models.from_pair(lambda key: (), lambda params, x: x)
LOGITS, MASKS = X[:8, 0, 0, :3], np.int64(X[8:16, 0] > 0) + 254 * (X[8:16, 0] > 1)
CASES = {
    "smoothing": (nn.CrossEntropyLoss(label_smoothing=0.1), LOGITS, np.int64(Y[:8])),
    "ignored": (nn.NLLLoss(ignore_index=0), LOGITS, np.int64(Y[:8])),
    "pixels": (nn.CrossEntropyLoss(torch.tensor([1.0, 3]), ignore_index=255), X[:8], MASKS),
    "minus one": (nn.CrossEntropyLoss(ignore_index=-1), LOGITS, np.int64(Y[:8]) - 1),
    "padded": (F.cross_entropy, X[:8], np.where(MASKS > 1, -100, MASKS)),
    "flattened": (lambda z, y: F.cross_entropy(z.reshape(-1, 6), y.ravel()), X[:8], np.int64(X[:8, :, 0] > 0)),
    "squeezed": (lambda z, y: F.binary_cross_entropy_with_logits(z.squeeze(), y), LOGITS[:, :1], LOGITS[:, 1] ** 2),
    "a column": (lambda z, y: F.cross_entropy(z, y.squeeze(1)), LOGITS, np.int64(Y[:8, None])),
    "soft labels": (nn.CrossEntropyLoss(), LOGITS, abs(LOGITS)),
    "several labels": (nn.BCEWithLogitsLoss(pos_weight=torch.tensor([1.0, 2, 3])), LOGITS, np.float32(LOGITS > -1)),
    "function": (
        lambda z, y: F.cross_entropy(z, y, reduction="none").square().mean(),
        LOGITS,
        Y[:8] * np.int64(1),
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_value_and_gradient_are_pytorchs(name):
    criterion, x, y = CASES[name]

    def mean(x, y):
        each = models.torch_loss(IDENTITY, criterion)((), {"x": x, "y": y})
        return each[0].sum() / each[1].sum() if isinstance(each, tuple) else each.mean()

    value, gradient = jax.jit(jax.value_and_grad(mean))(x, y)
    (wanted := criterion(x := torch.tensor(x, requires_grad=True), torch.tensor(y))).backward()
    np.testing.assert_allclose(value, wanted.item(), rtol=1e-5)
    np.testing.assert_allclose(gradient, x.grad.numpy(), atol=1e-6)


def test_classes_may_come_last_and_a_label_that_is_no_class_gives_nan():
    batch = {"x": X[:2, 0], "y": np.array([[0, 1, 2, 3, -1, -100], [6] * 6])}
    totals, counts = jax.jit(models.torch_loss(IDENTITY, nn.CrossEntropyLoss()))((), batch)
    np.testing.assert_allclose(totals / counts, jax.jit(models.cross_entropy(IDENTITY))((), batch), rtol=1e-5)


def test_a_loss_that_is_no_mean_over_examples_is_refused():
    with pytest.raises(ValueError, match="not the mean"):
        jax.eval_shape(models.torch_loss(IDENTITY, nn.MSELoss(reduction="sum")), (), {"x": LOGITS, "y": LOGITS})
    with pytest.raises(ValueError, match="ignored labels"):
        models.torch_loss(IDENTITY, lambda z, y: F.cross_entropy(z, y, ignore_index=255))((), {"x": X[:8], "y": MASKS})


def test_labels_may_lack_an_axis_of_one_but_are_never_rearranged():
    loss = models.torch_loss(IDENTITY, nn.BCEWithLogitsLoss())
    np.testing.assert_allclose(loss((), {"x": LOGITS[:, :1], "y": np.zeros(8)}), np.logaddexp(0, LOGITS[:, 0]), 1e-5)
    with pytest.raises(ValueError, match="torch_loss"):
        loss((), {"x": X[:2], "y": X[:2].swapaxes(1, 3)})


def test_the_refusal_of_a_criterion_names_no_argument_of_from_torch():
    loss = models.torch_loss(IDENTITY, lambda z, y: F.mse_loss(z.tanh().erfinv(), y))
    with pytest.raises(ValueError, match="erfinv is not known to jfed.* Write the criterion without"):
        loss((), {"x": LOGITS, "y": LOGITS})
