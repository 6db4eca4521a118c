"""Compares the graphs of a module with the module itself, and refuses a difference by the name of its tensor.

A false refusal is worse than a missed difference. So a difference counts only if it is much larger than the effect of
rounding on the module's own results, and shows again with other parameters. What PyTorch cannot run is not judged.

The check perturbs the parameters, replaces an example of zeros by random inputs, and cuts a large example to two rows.
Both sides get the same dropout masks; a mode whose draws PyTorch records as others is not compared. For a model as
large as ResNet-18, gradients in `eval()` mode are compared only if one differs in training, and those of its large
weights never. In half precision the check finds only large differences.

The recorded operations run in PyTorch, which needs no compilation. JAX computes those of `operations=`, and those of
complex numbers or of integers beyond 32 bits; jfed's tests cover the others.
"""

import contextlib
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import torch

from jfed import messages
from jfed._host import _torch
from jfed.models._from_torch import exporting, lines, trial
from jfed.models._from_torch.graph import Graph
from jfed.models._from_torch.replay import Replay
from jfed.models._from_torch.trial import Quantity, Trial

Shapes = tuple[tuple[int, ...], ...]
Doubts = dict[Quantity, str]  # gradients that are wrong, with the words of their refusal

_TOLERANCE = 1e-3  # of the norm of a tensor
_ROUNDING = 8  # units in the last place, by which parameters and inputs are changed to see its effect
_MARGIN = 10  # times that effect
_ROWS = 2
_SMALL_BATCH = 2**15  # entries of an example, up to which its passes cost less than a graph for fewer rows
_KEEP_WEIGHTS = (
    "Make train() and eval() leave the weights unchanged. If they merge an adapter, merge it after "
    "models.to_state_dict instead"
)


def check(
    module: torch.nn.Module,
    call: Callable,
    example: Sequence[torch.Tensor],
    graph_of: Callable[[bool, Shapes], Graph],
    *,
    whole: bool = False,
) -> Doubts:
    """Compares outputs, gradients and buffers in both modes.

    Args:
      module: it is left in training mode.
      call: `(module, *tensors) -> list of tensors`, which the graphs stand for.
      example: a batch that the module takes.
      graph_of: `(training, shapes) -> graph`.
      whole: whether the example must keep its size; else two rows of a large one are tried first.

    Returns:
      The wrong gradients that usual training does not take, for `guarded`.
    """
    doubts: Doubts = {}
    can_be_cut = not whole and len({len(x) for x in example}) == 1 and len(example[0]) > _ROWS
    is_large = can_be_cut and sum(x.numel() for x in example) > _SMALL_BATCH
    for batch in ([x[:_ROWS] for x in example], example) if is_large else (example,):
        graphs = _graphs(module, graph_of, tuple(tuple(x.shape) for x in batch))
        with _torch.seeded(0), exporting.quietly(), jax.core.eval_context(), jax.default_matmul_precision("highest"):
            found = _first_comparison(module, call, graphs, batch) if graphs else None
            if found is not None:
                doubts = found.doubts()
                break
        if graphs and batch is example:
            messages.note(
                f"from_torch could not check that the converted {type(module).__name__} agrees with PyTorch, because "
                "the module fails in PyTorch on the example input. To get the check, pass a batch of real inputs as "
                "the example."
            )
    for name, x in module.named_parameters():
        if x.is_complex() and x.requires_grad:
            what = f"JAX's gradient with respect to the complex parameter {name} is the conjugate of PyTorch's"
            words = f"{what}. Store the real and imaginary parts as two real parameters"
            doubts |= {Quantity(training, "parameter", name): words for training in (True, False)}
    return doubts


def guarded(doubts: Doubts, training: bool, arrays: Mapping[str, Any], inputs: Sequence[Any]) -> tuple[dict, list]:
    """Makes JAX refuse the wrong gradients when it takes them.

    Args:
      doubts: as `check` returns them.
      training: the mode.
      arrays: parameters and buffers by name.
      inputs: of the module.

    Returns:
      The same arrays and inputs.
    """

    def guard(kind: str, name: str, x: Any) -> Any:
        words = doubts.get(Quantity(training, kind, name))
        return x if words is None else _without_gradient(words, x)

    guarded_arrays = {name: guard("parameter", name, x) for name, x in arrays.items()}
    return guarded_arrays, [guard("input", str(place), x) for place, x in enumerate(inputs)]


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def _without_gradient(words: str, x: Any) -> Any:
    return x


@_without_gradient.defjvp
def _refuse_gradient(words: str, primals: tuple, tangents: tuple) -> tuple:
    raise lines.refusal(words)


class _Comparison:
    """The trials of a module on one batch."""

    def __init__(self, trial_of: Callable[..., Trial], graphs: Mapping[bool, Graph]):
        self._trial, self._graphs = trial_of, graphs
        self._replays = {training: Replay(graph, lambda name: True) for training, graph in graphs.items()}
        self._is_large = graphs[True].size > trial.LARGE_GRAPH
        self._first = self._trial(self._replays, seed=0, is_brief=self._is_large)

    def is_finite(self) -> bool:
        return all(x.isfinite().all() for quantity, x in self._first.of_module.items() if quantity.kind == "output")

    def doubts(self) -> Doubts:
        """Raises for the differences that matter to every user, and returns the others."""
        self._check_state()
        differing = self._beyond_rounding(_differing(self._first), self._first, seed=0, is_brief=self._is_large)
        # Training takes no gradient by the inputs, and a module may behave otherwise if they ask for one.
        if wrong := self._beyond_rounding(list(filter(_is_always_used, differing)), seed=1, by_inputs=False):
            raise lines.refusal(*self._explained(wrong[0]))
        others = [quantity for quantity in differing if not _is_always_used(quantity)]
        others += [quantity._replace(training=False) for quantity in others]  # which a brief trial has left out
        return {quantity: self._explained(quantity)[0] for quantity in self._beyond_rounding(others, seed=1)}

    def _check_state(self) -> None:
        """Refuses what one pass changes too little to show in its results."""
        read = {name for graph in self._graphs.values() for name in graph.reads}
        if moving := [name for name in self._first.moving if name in read]:
            what = f"the buffer {moving[0]} changes with each call in PyTorch, and would stay fixed in JAX"
            raise lines.refusal(
                f"{what}. Create the buffer with its final shape and a float dtype, and update it in place with copy_()"
            )
        if self._first.has_own_seed:
            raise lines.refusal(exporting.OWN_SEED)

    def _beyond_rounding(self, suspects: list[Quantity], found: Trial | None = None, **options: Any) -> list[Quantity]:
        """The suspects that differ by more than rounding explains, in a trial with these options."""
        if not suspects:
            return []
        dtypes = {dtype for graph in self._graphs.values() for dtype in graph.dtypes}
        unit = max(torch.finfo(dtype).eps for dtype in {torch.float32, *dtypes} if dtype.is_floating_point)
        try:
            found = found or self._trial(self._replays, **options)
            rounded = self._trial(self._replays, rounding=min(_ROUNDING * unit, 0.02), **options).of_module
        except Exception:
            return []
        return [
            quantity
            for quantity in _differing(found)
            if quantity in suspects
            and _gap(found.of_graphs[quantity], found.of_module[quantity])
            > _MARGIN * _gap(rounded.get(quantity, found.of_module[quantity]), found.of_module[quantity])
        ]

    @functools.cached_property
    def _by_operation(self) -> dict[str | None, list[Quantity]]:
        """What differs if JAX computes no operation, and if it computes one."""
        names = dict.fromkeys(name for replay in self._replays.values() for name in replay.in_jax)

        def differing(only: str | None) -> list[Quantity]:
            replays = {mode: Replay(graph, lambda name: name == only) for mode, graph in self._graphs.items()}
            return _differing(self._trial(replays, seed=0))

        return {name: differing(name) for name in (None, *names)} if names else {}

    def _explained(self, quantity: Quantity) -> tuple[str, list]:
        """The words of a refusal, and the calls that it points to."""
        training, kind, _ = quantity
        mode = "train()" if training else "eval()"
        what = f"in {mode} mode, {_named(quantity)} would differ from PyTorch's after conversion to JAX"
        if frames := self._graphs[training].gradient_call:
            return f"{what}, since {exporting.INNER_GRADIENT}", list(frames)
        if changed := self._first.changed_by_mode[training]:
            return f"{what}, since {mode} changes {changed[0]}. {_KEEP_WEIGHTS}", []
        in_jax = self._replays[training].in_jax
        if in_jax and quantity not in self._by_operation[None]:
            blamed = next((one for one in in_jax if quantity in self._by_operation[one]), next(iter(in_jax)))
            fix = "Avoid complex numbers in this operation, and keep integers below 2**31"
            if self._graphs[training].is_users(blamed):
                fix = "Correct your JAX function for this operation in operations=, also for any complex inputs"
            return f"{what}, since the operation {blamed} behaves differently in JAX. {fix}", lines.of_node(
                in_jax[blamed]
            )
        if kind in ("output", "buffer") and self._first.strayed:
            what = f"{what}, since {self._first.strayed[0]} changes in training and would stay fixed in JAX"
            return (
                f"{what}. Make it a float buffer of fixed shape that shares no storage with another tensor, and "
                "update it with copy_()",
                [],
            )
        if kind in ("input", "parameter"):
            fix = "To change a gradient, use only detach(), as in x + (f(x) - x).detach()"
            return (
                f"{what}. {fix}. jfed cannot convert gradient changes by detach_(), requires_grad_(), copies, hooks "
                "or an autograd.Function",
                [],
            )
        fix = (
            "Compute everything that depends on parameters inside forward, keep any state in float buffers of fixed "
            "shape"
        )
        return f"{what}. {fix}, and clone tensors that come from .data or from numpy", []


def _graphs(module: torch.nn.Module, graph_of: Callable[[bool, Shapes], Graph], shapes: Shapes) -> dict[bool, Graph]:
    """Those of both modes, as far as they exist: a module that is never evaluated needs none for that."""
    graphs, before = {}, trial.fingerprints(module)
    with contextlib.suppress(Exception):
        for training in (True, False):
            graphs[training] = graph_of(training, shapes)
    module.train()
    # A trial would start from the changed values, and the model has the old ones as its constants.
    constants = {name for graph in graphs.values() for name in graph.reads - graph.updates.keys()}
    constants -= {name for name, x in module.named_parameters() if x.requires_grad}
    for name, x in trial.fingerprints(module).items():
        if name in constants and x != before.get(name):
            raise lines.refusal(
                f"calling train() or eval() changes {name}, but this tensor would stay fixed in JAX. {_KEEP_WEIGHTS}"
            )
    return graphs


def _first_comparison(
    module: torch.nn.Module, call: Callable, graphs: Mapping[bool, Graph], example: Sequence[torch.Tensor]
) -> _Comparison | None:
    """On the first inputs for which the module gives finite results, or else on the last that it takes."""
    found = None
    for inputs in trial.batches(example):
        for by_inputs in (True, False):
            with contextlib.suppress(Exception):
                found = _Comparison(functools.partial(Trial, module, call, inputs=inputs, by_inputs=by_inputs), graphs)
                break
        if found is not None and found.is_finite():
            break
    return found


def _is_always_used(quantity: Quantity) -> bool:
    return quantity.kind in ("output", "buffer") or (quantity.kind == "parameter" and quantity.training)


def _named(quantity: Quantity) -> str:
    if quantity.kind == "output":
        return "the output" if quantity.name == "0" else f"output {quantity.name}"
    if quantity.kind == "buffer":
        return f"the buffer {quantity.name}"
    return f"the gradient with respect to {'input ' * (quantity.kind == 'input')}{quantity.name}"


def _differing(found: Trial) -> list[Quantity]:
    """Buffers come first and gradients last, since a wrong result makes the later ones wrong."""
    pairs = {quantity: (found.of_graphs.get(quantity), x) for quantity, x in found.of_module.items()}
    differing = [
        quantity
        for quantity, (x, wanted) in pairs.items()
        if x is not None and (gap := _gap(x, wanted)) and gap > _TOLERANCE * _gap(torch.zeros_like(wanted), wanted)
    ]
    return sorted(differing, key=lambda quantity: (not quantity.training, quantity.kind != "buffer"))


def _gap(found: torch.Tensor, wanted: torch.Tensor) -> float:
    """The norm of the difference over the entries of `wanted` that are finite."""
    if found.shape != wanted.shape:
        return float("inf")
    found, wanted = found.to_dense(), wanted.to_dense()
    if torch.equal(found, wanted):
        return 0.0
    dtype = torch.promote_types(wanted.dtype, torch.float64)
    return (found.to(dtype).nan_to_num(0, 0, 0) - wanted.to(dtype)).abs().nan_to_num(0, 0).norm().item()
