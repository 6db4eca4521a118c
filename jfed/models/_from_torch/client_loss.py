"""A client's loss in PyTorch, `function(model, global_model, batch, context)`, as a function of JAX arrays.

Each tree among the arguments that has the form of the model's parameters becomes a copy of the module. The copies are
exported together, and checked against PyTorch as the module itself is.

Notation: B rows of a batch.
"""

import dataclasses
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import torch

from jfed._host import _stopwatch, _torch
from jfed._training import _whole_batches
from jfed._user_code import _python_state, _variables
from jfed.core import Tree
from jfed.models._from_torch import agreement, exporting, graph, initial, lines, padding, probe, trial
from jfed.models._inner import labels, methods
from jfed.statistics import measure

if TYPE_CHECKING:
    from jfed.models._from_torch.converted import Converted

_TOLERANCE, _TOLERANCE_OF_FLOAT32 = 8, 3e-5  # of the loss of a short batch; in 16 bits, in units of the last place


class TorchBatch:
    """The batch of a loss in PyTorch. It unpacks as `x, y`, and has all its tensors by name, as in `batch["y"]`."""

    def __init__(self, examples: Mapping[str, Any], extras: Mapping[str, torch.Tensor]):
        self._examples, self._extras = examples, extras

    def __getitem__(self, name: Any) -> Any:
        return self._examples["xy"[name] if isinstance(name, int) else name]

    def __iter__(self) -> Iterator[Any]:
        return iter((self["x"], self["y"]))

    @property
    def indices(self) -> torch.Tensor:
        """[B], the places of its examples among those of the client."""
        return self._extra("indices")

    @property
    def step(self) -> torch.Tensor:
        """[], the local steps that the client has completed in this round."""
        return self._extra("step")

    def _extra(self, name: str) -> torch.Tensor:
        if name not in self._extras:
            raise methods.Missing(name)
        return self._extras[name]


class _Copy(NamedTuple):
    """Stands for a model among the arguments."""

    place: int
    is_trained: bool


class _Tensor(NamedTuple):
    """Stands for an array among the arguments."""

    shape: tuple[int, ...]  # without the rows, if it has them
    dtype: Any
    has_rows: bool


class _Signature(NamedTuple):
    """All that decides the graph of a loss, besides the mode and the number of rows."""

    function: Callable
    variables: _python_state.Values  # that it reads
    structure: Any  # of (model, global model, context, examples, extras)
    leaves: tuple[Any, ...]  # each a `_Copy`, a `_Tensor`, or a constant


class _Copies(torch.nn.Module):
    """The modules of a loss. Those that are not trained stay in evaluation mode."""

    def __init__(self, module: torch.nn.Module, are_trained: Sequence[bool]):
        super().__init__()
        self.copies = torch.nn.ModuleList(initial.copied(module) for _ in are_trained)
        self._are_trained = are_trained
        for one, is_trained in zip(self.copies, are_trained, strict=True):
            if not is_trained:
                one.requires_grad_(False)

    def train(self, mode: bool = True) -> "_Copies":
        self.training = mode
        for one, is_trained in zip(self.copies, self._are_trained, strict=True):
            one.train(mode and is_trained)
        return self


class _Loss:
    """The graphs of a loss for one signature."""

    def __init__(self, converted: "Converted", signature: _Signature, rows: int):
        self._converted, self._signature = converted, signature
        copies = sorted({one for one in signature.leaves if isinstance(one, _Copy)})
        self._module = _Copies(converted.module, [one.is_trained for one in copies])
        self._floats = next(x.dtype for x in converted.module.parameters() if x.is_floating_point())
        self.terms: list[str] = []
        self.graph = functools.cache(self._graph)
        self.padded = functools.cache(self._padded)
        example = self._example(max(rows, 2))
        with _stopwatch.doing("converting"), _torch.seeded(0):
            probe.check_training(self._module, self._results, example)
            self.doubts = agreement.check(
                self._module, self._results, example, lambda training, _: self.graph(training, max(rows, 2)), whole=True
            )

    def _results(self, module: _Copies, *tensors: torch.Tensor) -> list[torch.Tensor]:
        """The loss and then its terms."""
        given = (x.clone() for x in tensors)
        leaves = [
            module.copies[one.place] if isinstance(one, _Copy) else next(given) if isinstance(one, _Tensor) else one
            for one in self._signature.leaves
        ]
        model, global_model, context, examples, extras = self._signature.structure.unflatten(leaves)
        returned = self._signature.function(model, global_model, TorchBatch(examples, extras), context)
        loss, terms = returned if isinstance(returned, tuple) and len(returned) == 2 else (returned, {})
        values: list[Any] = [loss, *terms.values()] if isinstance(terms, Mapping) else [None]
        if not all(torch.is_tensor(x) and (x.numel() == 1 or x.shape == _rows_of(examples)) for x in values):
            raise lines.refusal(
                "the loss function must return a tensor with a single value, or with one value per example. To log "
                "further terms, return (loss, {'name': tensor})"
            )
        self.terms = list(terms)
        return [x.mean() for x in values]

    def _example(self, rows: int) -> list[torch.Tensor]:
        """Arguments in PyTorch's usual dtypes: floats in [0, 1), and integers of 0, or in rows of 0 and 1."""
        rng = np.random.default_rng(0)

        def one(like: _Tensor) -> torch.Tensor:
            shape = (rows, *like.shape) if like.has_rows else like.shape
            if jnp.issubdtype(like.dtype, jnp.floating):
                return _torch.tensor(rng.random(shape), self._floats)
            values = rng.integers(2 if like.has_rows else 1, size=shape)
            return _torch.tensor(values, torch.bool if like.dtype == bool else torch.long)

        return [one(like) for like in self._signature.leaves if isinstance(like, _Tensor)]

    def _graph(self, training: bool, rows: int) -> graph.Graph:
        with _stopwatch.doing("converting"), _torch.seeded(0):
            self._module.train(training)
            caller = exporting.Caller(self._module, self._results)
            return graph.Graph(caller, self._example(rows), self._converted.table)

    def _padded(self, training: bool, rows: int) -> tuple[Callable, str]:
        """The graph that leaves out padding rows; or the plain one, with the refusal of a short batch."""
        plain = self.graph(training, rows)
        if rows == 1:
            return plain, ""
        try:
            padded = padding.Padded(functools.partial(self.graph, training), rows)
            if not plain.draws:
                self._check_short_batch(padded, training, rows)
            elif training and not self.graph(False, rows).draws:  # it has dropout
                self._check_short_batch(padding.Padded(functools.partial(self.graph, False), rows), False, rows)
        except (padding.Unmasked, lines.NotConverted) as error:
            return plain, (
                "torch_loss: a short batch is padded with copies of one example, which would count in this loss. jfed "
                f"cannot exclude them, since {str(error).removeprefix('from_torch: ').partition('. ')[0]}. Reduce over "
                "the batch only with sum, mean or a matrix product, or give drop_last=True."
            )
        return padded, ""

    def _check_short_batch(self, padded: padding.Padded, training: bool, rows: int) -> None:
        """Compares the loss of a padded batch with PyTorch's for its real rows."""
        count, example = max(2, rows - rows // 2), self._example(rows)
        have_rows = [like.has_rows for like in self._signature.leaves if isinstance(like, _Tensor)]
        module = initial.copied(self._module).train(training)
        with _torch.seeded(0):  # between equal models, a proximal or distilling term would be 0
            for x in filter(torch.is_floating_point, module.parameters()):
                trial.move(x.detach())
        arrays = {name: _torch.array(x) for name, x in exporting.tensors_of(module).items()}
        short = [x[:count] if has_rows else x for x, has_rows in zip(example, have_rows, strict=True)]
        wanted = _torch.array(probe.forward(module, self._results, short)[0])
        with jax.core.eval_context(), jax.default_matmul_precision("highest"):
            inputs = [_torch.array(x).astype(graph.dtype_of(x)) for x in example]
            found = jax.jit(lambda *given: padded(*given)[0][0])(arrays, inputs, None, np.arange(rows) < count)
        tolerance = _TOLERANCE * torch.finfo(self._floats).eps if self._floats.itemsize < 4 else _TOLERANCE_OF_FLOAT32
        if np.isfinite(wanted) and not np.isclose(found, wanted, rtol=tolerance, atol=1e-6):
            gap = abs(float(found) - float(wanted))
            raise padding.Unmasked(
                f"the loss of a padded test batch differs by {gap:.2g} from PyTorch's value of {float(wanted):.4g}"
            )


def _rows_of(examples: Tree) -> tuple[int, ...]:
    """(B,)."""
    return tuple(jax.tree.leaves(examples)[0].shape[:1])


@dataclasses.dataclass
class Losses:
    """The losses that have been converted for a module."""

    converted: "Converted"
    _losses: dict[_Signature, _Loss] = dataclasses.field(default_factory=dict)

    def __call__(self, request: methods.Request, key: jax.Array | None, real: jax.Array) -> tuple[jax.Array, dict]:
        """Computes the loss of a batch, and its terms.

        Args:
          request: its arguments are the trained parameters, the trees that may be the global model, the context, the
            batch's leaves besides "x", and what `TorchBatch` has besides its examples.
          key: None in evaluation mode.
          real: [B] bool.

        Returns:
          The loss, and the terms by name; its gradient updates the running statistics of the trained models.
        """
        signature, models, inputs = self._signature(request)
        training, rows = key is not None, len(real)
        if signature not in self._losses:
            self._losses[signature] = _Loss(self.converted, signature, rows)
        loss, arrays, old = self._losses[signature], dict[str, Any](), dict[str, Any]()
        updates = loss.graph(training, rows).updates
        for copy, params in models.items():
            named = {f"copies.{copy.place}.{name}": x for name, x in self.converted.all_arrays(params).items()}
            old |= {name: x for name, x in named.items() if name in updates and copy.is_trained}
            arrays |= named if copy.is_trained else jax.lax.stop_gradient(named)
        arrays, inputs = agreement.guarded(loss.doubts, training, arrays | jax.lax.stop_gradient(old), inputs)
        program, refusal = loss.padded(training, rows)
        (value, *terms), new = program(arrays, inputs, key, real | ~jnp.any(real))
        if refusal:
            value *= _whole_batches.required(real, refusal).astype(value.dtype)
        if old:
            value = measure(value, old, {name: new[name] for name in old})
        return value, dict(zip(loss.terms, terms, strict=True))

    def _signature(self, request: methods.Request) -> tuple[_Signature, dict[_Copy, Tree], list[jax.Array]]:
        """Also returns the parameters of each copy of the module, and the other arrays in their order."""
        trained, sent, context, _, extras = request.args
        is_model = self.converted.is_params
        if not any(map(is_model, jax.tree.leaves(trained, is_model))):
            raise ValueError(
                "torch_loss: the trained parameters do not contain all parameters of the PyTorch module. Train a tree "
                "with the whole model, such as {'model': params, 'own': extra}, and select the parameters to update "
                "with `trains`."
            )
        examples = self.converted.examples_in(request)
        parts = trained, next(filter(is_model, sent), None), context, examples, extras
        with_paths, structure = jax.tree.flatten_with_path(parts, is_model)
        models: dict[_Copy, Tree] = {}
        leaves, inputs = list[Any](), []
        for (part, *path), leaf in with_paths:
            if is_model(leaf):
                leaves.append(_copy_for(leaf, models, is_trained=part.idx == 0))
            elif labels.is_array(leaf):
                has_rows = part.idx == 3 or (part.idx == 4 and path[0].key == "indices")
                leaves.append(_Tensor(leaf.shape[has_rows:], leaf.dtype, has_rows))
                inputs.append(leaf)
            else:
                leaves.append(leaf)
        assert request.function is not None
        _refuse_tracers(request.function)
        variables = _python_state.values(request.function)
        return _Signature(request.function, variables, structure, tuple(leaves)), models, inputs


def _refuse_tracers(function: Callable) -> None:
    for _, variables in _variables.reached([function]):
        for name, value in variables:
            if isinstance(value, jax.core.Tracer):
                raise methods.TracedVariable(
                    f"torch_loss: the function reads the variable `{name}` from an enclosing scope, but JAX is tracing "
                    "its value, so PyTorch cannot use it. Read the value from the function's fourth argument, and "
                    f"supply it by server.train_clients(params, context={name}), or return it from `begin` in "
                    "algorithms.build."
                )


def _copy_for(params: Tree, models: dict[_Copy, Tree], *, is_trained: bool) -> _Copy:
    """Adds parameters to `models`, unless a frozen copy has the same arrays already."""
    arrays = [*map(id, jax.tree.leaves(params))]
    for copy, known in models.items():
        if not (is_trained or copy.is_trained) and [*map(id, jax.tree.leaves(known))] == arrays:
            return copy
    copy = _Copy(len(models), is_trained)
    models[copy] = params
    return copy
