"""Turns a PyTorch loss, which reduces a batch, into one with a value for each example.

Notation: B examples, K classes.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import torch
from torch.nn import functional

from jfed._base import _validate
from jfed._host import _torch
from jfed._programs import _nan
from jfed._training import _labels
from jfed.models._from_torch import exporting, graph, initial, lines, probe
from jfed.models._from_torch.converted import Converted
from jfed.models._from_torch.operations import TABLE

_OF_CLASSES = {functional.cross_entropy: torch.nn.CrossEntropyLoss, functional.nll_loss: torch.nn.NLLLoss}
_TRIED_ROWS = 8


def per_example(given: Any, converted: Converted | None) -> Callable[[jax.Array, jax.Array], Any]:
    """Returns `(predictions, y) -> [B]`, or totals and counts, for a loss and the module that it follows, if any."""
    given = next((kind() for function, kind in _OF_CLASSES.items() if given is function), given)
    is_of_classes = type(given) in _OF_CLASSES.values()
    is_module = isinstance(given, torch.nn.Module)
    if isinstance(given, type) or not callable(given):
        raise ValueError(
            "torch_loss(criterion): the criterion must be an instance such as nn.CrossEntropyLoss(), or a function of "
            "predictions and labels."
        )
    if is_module and list(given.parameters()):
        raise ValueError(
            "torch_loss(criterion): the criterion has parameters, but jfed trains only those of the model. Move them "
            "into the model, or store them as buffers if they stay fixed."
        )
    criterion = _Criterion(initial.copied(given) if is_module else given)

    def per_example_fn(predictions: jax.Array, y: jax.Array) -> Any:
        if not hasattr(predictions, "shape"):
            raise ValueError(
                "torch_loss: the model returns several outputs, but the criterion needs a single prediction. Select "
                "one output with from_torch(output=...)."
            )
        y = jnp.asarray(y)
        if converted is not None and converted.has_channels_last(predictions):
            predictions, y = (jnp.moveaxis(x, -1, 1) if x.ndim == predictions.ndim else x for x in (predictions, y))
        elif is_of_classes and predictions.shape[:-1] == y.shape:  # its classes may come last
            fits_as_it_is = converted is not None and predictions.shape[2:] == y.shape[1:]
            predictions = predictions if fits_as_it_is else jnp.moveaxis(predictions, -1, 1)
        if getattr(given, "__module__", "").startswith("torch.") and y.squeeze().shape == predictions.squeeze().shape:
            y = y.reshape(predictions.shape)  # [B] would broadcast against [B, 1]
        if is_of_classes and given.reduction == "mean" and jnp.issubdtype(y.dtype, jnp.integer):
            return criterion.of_classes(predictions, y)
        return criterion.of_each(predictions, y)

    return per_example_fn


class _Exported(NamedTuple):
    graph: graph.Graph
    buffers: dict[str, np.ndarray]
    copies: int  # of the example in its batch; `squeeze` would remove the axis of a single one


class _Criterion:
    """A loss, and its graphs for batches of one example."""

    def __init__(self, function: Any):
        self._function = function
        self._graphs: dict[tuple, _Exported] = {}

    def of_classes(self, logits: jax.Array, y: jax.Array) -> Any:
        """PyTorch divides by the total weight of the labels of a batch, which a pair of totals and counts does too."""
        loss, classes = self._function, logits.shape[1]
        y = jnp.where(y.astype(int) == loss.ignore_index, _labels.NO_LABEL, y.astype(int))
        y, left_out, wrong = _labels.read("torch_loss", y, classes)
        y = jnp.where(left_out | wrong, loss.ignore_index, y)
        spoilt = _nan.where(wrong.reshape(len(y), -1).any(1), jnp.nan, 1.0)
        totals = spoilt * self.of_each(logits, y, summed=True)
        if loss.weight is None and y.ndim == 1 and loss.ignore_index == _labels.NO_LABEL:
            return totals
        weights = 1 if loss.weight is None else jnp.asarray(_torch.array(loss.weight))[y]
        return totals, jnp.where(left_out, 0, weights).reshape(len(y), -1).sum(1, dtype=totals.dtype)

    def of_each(self, predictions: jax.Array, y: jax.Array, *, summed: bool = False) -> jax.Array:
        kind = predictions.shape[1:], predictions.dtype, y.shape[1:], y.dtype
        if kind not in self._graphs:
            self._graphs[kind] = self._first_that_works(predictions, y, summed)
        exported = self._graphs[kind]

        def of_one(*pair: jax.Array) -> jax.Array:
            (loss,), _ = exported.graph(exported.buffers, [jnp.stack([x] * exported.copies) for x in pair], None, None)
            return loss

        return jax.vmap(of_one)(predictions, y)

    def _first_that_works(self, predictions: jax.Array, y: jax.Array, summed: bool) -> _Exported:
        errors = []
        for tensors in _trials(predictions, y):
            for copies in (1,) if summed else (1, 2):
                try:
                    return self._exported(tensors, copies, summed)
                except lines.NotConverted as error:
                    errors.append(error)
        problem = str(errors[0]).removeprefix("from_torch: ").replace("the module", "the criterion", 1)
        raise ValueError(f"torch_loss(criterion): {errors[0].for_criterion or problem}") from errors[0]

    def _exported(self, tensors: list[torch.Tensor], copies: int, summed: bool) -> _Exported:
        is_module = isinstance(self._function, torch.nn.Module)
        module = initial.copied(self._function).to(tensors[0].dtype) if is_module else torch.nn.Module()
        if summed:
            module.reduction = "sum"

        def call(module: Any, predictions: torch.Tensor, y: torch.Tensor) -> list[torch.Tensor]:
            return [(module if is_module else self._function)(predictions, y).mean()]

        probe.check_training(module, call, tensors)
        singles = [[x.detach()[[row] * copies] for x in tensors] for row in range(len(tensors[0]))]
        whole, *each = (probe.forward(module, call, batch)[0] for batch in (tensors, *singles))
        exported = graph.Graph(exporting.Caller(module, call), singles[0], TABLE)
        if exported.updates or exported.draws:
            effect = "changes a buffer" if exported.updates else "draws random numbers"
            raise ValueError(
                f"torch_loss: the criterion {effect}, which only the model may do. Move that code into the model's "
                "forward."
            )
        tolerance = max(1e-5, 4 * torch.finfo(whole.dtype).eps)
        if not summed and not torch.isclose(torch.stack(each).mean(), whole, rtol=tolerance):
            raise ValueError(
                "torch_loss: jfed minimises the mean of the per-example losses, but this criterion's loss of a batch "
                "is not the mean of those losses. Use reduction='mean', use nn.CrossEntropyLoss if you need class "
                "weights or ignored labels, or write the loss in JAX."
            )
        return _Exported(exported, {name: _torch.array(x) for name, x in exporting.tensors_of(module).items()}, copies)


def _trials(predictions: jax.Array, y: jax.Array) -> Iterator[list[torch.Tensor]]:
    """Batches that a criterion may take: predictions in (0, 1) with the run's labels, or else with random ones."""
    rng, shape = np.random.default_rng(0), (_TRIED_ROWS, *y.shape[1:])
    guesses = _torch.tensor(rng.uniform(0.05, 0.95, (_TRIED_ROWS, *predictions.shape[1:])).astype(predictions.dtype))
    classes = (*predictions.shape[1:2], 2) if y.size < predictions.size else (2,)
    candidates = [*_known_labels(y), *(rng.integers(0, count, shape) for count in classes)]
    for dtype in [guesses.dtype] if jnp.issubdtype(y.dtype, jnp.floating) else [torch.int64, guesses.dtype]:
        for labels in candidates:
            yield [guesses.requires_grad_(), _torch.tensor(labels, dtype)]


def _known_labels(y: jax.Array) -> Iterator[np.ndarray]:
    """Rows from the lowest labels to the highest, so that ignored ones are among them."""
    examples = _validate.EXAMPLES.get()
    known: Any = examples.get("y", y) if isinstance(examples, Mapping) else y
    is_readable = _validate.is_concrete(known) and getattr(known, "is_fully_addressable", True)
    if is_readable and np.shape(known)[1:] == y.shape[1:]:
        labels = np.asarray(known)
        order = np.argsort(labels.reshape(len(labels), -1).sum(1))
        yield labels[order[np.linspace(0, len(order) - 1, _TRIED_ROWS, dtype=int)]]
