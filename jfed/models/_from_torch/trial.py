"""Runs a copy of a module and its graphs side by side, as they would run later in training.

The copy has taken a pass, and its parameters have moved, since zeros and symmetric values hide differences.
"""

import contextlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import torch

from jfed._host import _torch
from jfed.models._from_torch import exporting, initial
from jfed.models._from_torch.replay import Replay, SameDraws

_LARGE_TENSOR = 2**16  # entries; a wrong gradient of a larger weight shows in its bias and in the layers before it too
LARGE_GRAPH = 2**22  # entries; all gradients of a larger one would take seconds, and twice its memory
_STEP = 0.2  # by which a parameter moves at most, relative to its size


class Quantity(NamedTuple):
    """Something that a module and its graph both compute."""

    training: bool
    kind: str  # "output", "buffer", or the gradient by a "parameter" or an "input"
    name: str  # for inputs and outputs their place


Values = dict[Quantity, torch.Tensor]
Results = tuple[Sequence[torch.Tensor], Mapping[str, torch.Tensor]]  # outputs and new buffers


class Trial:
    """The results of a module and of its graphs, in training mode and then in evaluation mode.

    Attributes:
      of_module: PyTorch's results.
      of_graphs: those of the graphs, as far as they can be compared.
      changed_by_mode: for each mode, the tensors that `train()` or `eval()` has changed.
      strayed: the tensors that the graphs hold constant, and that an earlier pass or step has changed.
      moving: the buffers that a second pass has changed again, and that the graphs hold constant.
      has_own_seed: whether training draws from a seed of the module's.
    """

    def __init__(
        self,
        module: torch.nn.Module,
        call: Callable,
        replays: Mapping[bool, Replay],
        inputs: Sequence[torch.Tensor],
        *,
        seed: int,
        by_inputs: bool,
        is_brief: bool = False,
        rounding: float = 0.0,
    ):
        """Runs the passes.

        Args:
          module: in training mode; it stays as it is.
          call: `(module, *tensors) -> list of tensors`, which the graphs stand for.
          replays: the graphs, by whether they are for training.
          inputs: a batch of their shape.
          seed: of the parameters' step.
          by_inputs: whether to take the gradients by the inputs too.
          is_brief: whether to leave out the gradients in evaluation mode.
          rounding: a further relative change of parameters and inputs, which shows how the module amplifies errors.
        """
        self.of_module: Values = {}
        self.of_graphs: Values = {}
        self.changed_by_mode: dict[bool, list[str]] = {}
        self.strayed: list[str] = []
        self.moving: list[str] = []
        self.has_own_seed = False
        self._call, self._copy, self._first = call, initial.copied(module), exporting.tensors_of(module)
        self._trained = [name for name, x in module.named_parameters() if x.requires_grad]
        self._updated = list(replays[True].graph.updates)
        self._by_inputs, self._is_brief = by_inputs, is_brief
        self._start = fingerprints(module)
        with _torch.seeded(seed):
            with exporting.OnTheCpu():
                self._output_count = len(call(self._copy, *(x.clone() for x in inputs)))
            parameters = [x for x in self._copy.parameters() if x.requires_grad]
            for x in parameters:
                move(x.detach())
            self._inputs = [x.clone() for x in inputs]
            for x in filter(torch.is_floating_point, (*parameters, *self._inputs) if rounding else ()):
                x.detach().mul_(1 + rounding * _noise(x))
            for training, replay in replays.items():
                self._run(training, replay)
        del self._copy  # several trials may be kept at once

    def _run(self, training: bool, replay: Replay) -> None:
        now = exporting.tensors_of(self._copy)
        tensors = {name: x.detach() for name, x in self._first.items()}
        tensors |= {name: now[name].detach() for name in self._updated if now[name].shape == tensors[name].shape}
        tensors |= {name: now[name].detach().requires_grad_() for name in self._trained}

        def replayed(inputs: Sequence[torch.Tensor]) -> Results:
            outputs, buffers = replay(tensors, inputs)
            return outputs[len(outputs) - self._output_count :], buffers  # the features of a head come before

        of_graph, drawn_by_graph = self._pass(training, replay, tensors, replayed)

        before = fingerprints(self._copy)
        self._copy.train(training)
        now = exporting.tensors_of(self._copy)
        self.changed_by_mode[training] = [name for name, x in fingerprints(self._copy).items() if before.get(name) != x]

        def in_pytorch(inputs: Sequence[torch.Tensor]) -> Results:
            with exporting.OnTheCpu():
                outputs = self._call(self._copy, *(x.clone() for x in inputs))
            return outputs, exporting.tensors_of(self._copy)

        constant = {name: x.detach().clone() for name, x in self._copy.named_buffers() if name not in self._updated}
        of_module, drawn = self._pass(training, replay, now, in_pytorch)
        if training:
            new = dict(self._copy.named_buffers())
            self.moving = [name for name, x in constant.items() if _has_moved(x, new.get(name, x))]
            own = {id(now[name]) for name in (*self._trained, *self._updated)}
            self.strayed = [
                name for name, x in before.items() if x != self._start.get(name) and id(now[name]) not in own
            ]
            self.has_own_seed = drawn.has_own_seed
        self.of_module |= of_module
        if drawn_by_graph.checksums <= drawn.checksums:  # else PyTorch has decomposed a draw into others
            self.of_graphs |= of_graph

    def _pass(
        self, training: bool, replay: Replay, tensors: Mapping[str, torch.Tensor], function: Callable[..., Results]
    ) -> tuple[Values, SameDraws]:
        inputs = [x.clone().requires_grad_(self._by_inputs and x.is_floating_point()) for x in self._inputs]
        draws = SameDraws()
        takes_gradients = training or not self._is_brief
        drawing = draws if replay.graph.draws else contextlib.nullcontext()
        with drawing, torch.set_grad_enabled(takes_gradients):
            outputs, buffers = function(inputs)
        values = {Quantity(training, "output", str(place)): x.detach().clone() for place, x in enumerate(outputs)}
        if training:
            values |= {Quantity(True, "buffer", name): buffers[name].detach().clone() for name in self._updated}
        if takes_gradients:
            is_small = replay.graph.size <= LARGE_GRAPH
            names = [name for name in self._trained if tensors[name].numel() <= _LARGE_TENSOR or is_small]
            sources = {Quantity(training, "parameter", name): tensors[name] for name in names}
            of_inputs = {Quantity(training, "input", str(place)): x for place, x in enumerate(inputs)}
            # Where PyTorch has no gradient, such as by the inputs of a Function without backward, none is wrong.
            with drawing:  # activation checkpointing draws again
                values |= _gradients(outputs, sources | of_inputs) or _gradients(outputs, sources)
        return values, draws


def batches(example: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Inputs that a module may take, from the most telling ones to the example itself."""

    def is_blank(x: torch.Tensor) -> bool:
        if len(example) > 1:  # masks and lengths have their meaning
            return x.is_floating_point() and not x.any()
        return bool((x == x.flatten()[:1]).all())

    def drawn(x: torch.Tensor, draw: Callable) -> torch.Tensor:
        return draw(x.shape).to(x.dtype) if x.is_floating_point() else torch.randint(2, x.shape).to(x.dtype)

    for draw in (torch.randn, torch.rand) if any(map(is_blank, example)) else ():
        yield [drawn(x, draw) if is_blank(x) else x.detach() for x in example]
    yield [x.detach() for x in example]


def fingerprints(module: torch.nn.Module) -> dict[str, str]:
    """The sums of its tensors. They show a change through `.data`, which PyTorch does not count, and need no copy."""
    tensors = exporting.tensors_of(module).items()
    return {name: repr((x if x.is_complex() else x.float()).sum().item()) for name, x in tensors}


def _gradients(outputs: Sequence[torch.Tensor], sources: Values) -> Values:
    """Of a random sum of the outputs; empty if PyTorch cannot take them."""
    sources = {quantity: x for quantity, x in sources.items() if x.requires_grad}
    total = torch.zeros((), requires_grad=True)
    for place, y in enumerate(outputs):
        weights = torch.randn(y.shape, generator=torch.Generator().manual_seed(place))
        total = total + (weights * y).sum().real
    try:
        gradients = torch.autograd.grad(total, list(sources.values()), retain_graph=True, materialize_grads=True)
    except Exception:
        return {}
    return dict(zip(sources, gradients, strict=True))


def _noise(x: torch.Tensor) -> torch.Tensor:
    """Uniform in (-1, 1). The rows of a large tensor share it, since drawing would take longer than a pass."""
    is_shared = x.numel() > _LARGE_TENSOR and x.ndim > 1
    return (2 * torch.rand(x.shape[1:] if is_shared else x.shape) - 1).to(x.dtype)


def move(x: torch.Tensor) -> None:
    """Changes a parameter at random, in place. Entries keep their signs, which a logarithm or a root may need."""
    usual_size = max(1, math.prod(x.shape[1:])) ** -0.5
    if x.numel() > _LARGE_TENSOR and x[0].any():
        x.mul_(1 + _STEP * _noise(x))
    else:
        x.add_(_STEP * _noise(x) * torch.where(x == 0, usual_size, x))


def _has_moved(old: torch.Tensor, new: torch.Tensor) -> bool:
    return old.shape != new.shape or not torch.allclose(old.to_dense(), new.to_dense().to(old.dtype), 1e-6, 0, True)
