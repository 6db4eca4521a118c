"""Twelve architectures as users write them, with the plain layers of their library, each in JAX and in PyTorch.

`JAX[name]()` makes a jfed `Model`, `examples(name)` its random data, and `TASKS[name].batch_size` is its batch size.
A library is imported only when a model needs it, so this module needs only NumPy.
"""

import functools
import importlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Literal, NamedTuple

import numpy as np

from users.sizes import CLASSES, VOCABULARY

if TYPE_CHECKING:
    from jfed.models import Model

CLIENTS = 8
BATCHES = 2  # of each client
LEARNING_RATE = 0.01


class Task(NamedTuple):
    """The library in which an architecture is written, and the shapes of its data in JAX."""

    library: str  # nnx, linen, equinox or lax
    batch_size: int
    shape: tuple[int, ...]  # of one input
    labels: tuple[int, ...] = ()  # the shape of one input's labels
    layout: Literal["channels last", "channels first", "sequence", "tokens"] = "channels last"  # of the inputs


TASKS = {
    "mobilenet": Task("nnx", 16, (32, 32, 3)),
    "conv1d": Task("nnx", 64, (128, 9)),
    "unet": Task("nnx", 8, (64, 64, 1), labels=(64, 64)),
    "vit": Task("nnx", 32, (32, 32, 3)),
    "lstm": Task("nnx", 64, (96, 8), layout="sequence"),
    "efficientnet": Task("nnx", 16, (64, 64, 3)),
    "convnext": Task("linen", 16, (64, 64, 3)),
    "resnext": Task("linen", 16, (64, 64, 3)),
    "deeplab": Task("linen", 8, (64, 64, 3), labels=(64, 64)),
    "tcn": Task("equinox", 32, (8, 256), layout="channels first"),
    "cnn3d": Task("lax", 4, (1, 32, 32, 32), layout="channels first"),
    "gru": Task("linen", 32, (32,), labels=(32,), layout="tokens"),
}


def examples(name: str, count: int | None = None) -> dict[str, np.ndarray]:
    """`count` random inputs "x" and labels "y"; by default as many as all clients have together."""
    task = TASKS[name]
    count = count or CLIENTS * BATCHES * task.batch_size
    rng = np.random.default_rng(0)
    if task.layout == "tokens":
        text = rng.integers(0, VOCABULARY, (count, task.shape[0] + 1), np.int32)
        return {"x": text[:, :-1].copy(), "y": text[:, 1:].copy()}
    x = rng.standard_normal((count, *task.shape), np.float32)
    y = rng.integers(0, CLASSES, (count, *task.labels), np.int32)
    return {"x": x, "y": y}


def _model(name: str) -> "Model":
    return importlib.import_module(f"users.in_{TASKS[name].library}").model(name)


JAX: dict[str, Callable[[], "Model"]] = {name: functools.partial(_model, name) for name in TASKS}
