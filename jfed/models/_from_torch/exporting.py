"""Exports a function of a module to a graph that has no mutation, and only operations of a table."""

import contextlib
import functools
import io
import logging
import traceback
import warnings
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch._subclasses.fake_tensor import is_fake
from torch.export.graph_signature import InputKind, OutputKind
from torch.fx import Node
from torch.fx.experimental.symbolic_shapes import GuardOnDataDependentSymNode
from torch.nn import functional
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

from jfed._host import _machine, _torch
from jfed.models._from_torch import lines

DEPENDS_ON_DATA = (
    "a branch, a Python number or a shape depends on the values of a tensor, which JAX cannot compile. Use "
    "torch.where(condition, a, b) instead of a branch, and pad to a fixed shape with a mask"
)
FINDS_INDICES = (
    "the code uses nonzero, torch.where with one argument, or indexing by a boolean mask. JAX cannot compile these, "
    "since the size of their result depends on the data. Multiply by the mask, or use torch.where with three arguments"
)
OWN_SEED = (
    "the module seeds its own draws of random numbers, but JAX would ignore that seed and draw new numbers at each "
    "step. Draw the numbers once in __init__ and store them in a buffer, or remove the seed and the generator"
)
INNER_GRADIENT = (
    "forward calls torch.autograd.grad, which jfed cannot convert to JAX. Write that derivative as a formula, or "
    "return the undifferentiated value and apply jax.grad to model.apply in your loss"
)
_MUTATIONS = (OutputKind.BUFFER_MUTATION, OutputKind.PARAMETER_MUTATION)


class Program(NamedTuple):
    """The operations of a call, without mutation. Names are those of the caller's parameters and buffers."""

    nodes: list[Node]  # in their order; each has an example of its result under `meta["val"]`
    inputs: list[Node]
    outputs: list[Node]
    names: dict[Node, str]
    constants: dict[Node, torch.Tensor]  # the other tensors that it reads
    changed: dict[str, Node]  # the new values of parameters and buffers


def tensors_of(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Parameters and buffers under each of their names."""
    return dict(module.named_parameters(remove_duplicate=False)) | dict(module.named_buffers(remove_duplicate=False))


def held_by(module: torch.nn.Module) -> list[torch.Tensor]:
    """The tensors in any attributes of a module's layers, also in lists and dicts."""
    attributes = torch.utils._pytree.tree_leaves([vars(layer) for layer in module.modules()])
    return list(filter(torch.is_tensor, attributes))


class Caller(torch.nn.Module):
    """Computes `function(module, *tensors)`, which returns a list of tensors."""

    def __init__(self, module: Any, function: Callable):
        super().__init__()
        self.module, self.function = module, function
        self.explicit, self.is_exported = _Explicit(), False

    def forward(self, *tensors: torch.Tensor) -> list[torch.Tensor]:
        """Calls the function."""
        buffers = [(layer, dict(layer._buffers)) for layer in self.modules()] if self.is_exported else []
        with self.explicit:
            results = self.function(self.module, *tensors)
        for layer, before in buffers:  # the exporter misses an assignment to the buffer of an inner layer
            for name, old in before.items():
                new = layer._buffers.get(name)
                if old is not None and new is not None and new is not old and new.shape == old.shape:
                    old.copy_(new.detach())
        return results


class OnTheCpu(torch.overrides.TorchFunctionMode):
    """Keeps tensors on the CPU, also if the user's code names a GPU."""

    def __torch_function__(self, function: Any, types: Any, args: tuple = (), kwargs: dict | None = None) -> Any:
        if function is torch.Tensor.cuda:
            return args[0]
        kwargs = {name: _on_cpu(x) if name == "device" else x for name, x in (kwargs or {}).items()}
        return self.call(function, tuple(map(_on_cpu, args)) if function is torch.Tensor.to else args, kwargs)

    def call(self, function: Any, args: tuple, kwargs: dict) -> Any:
        """Calls a function of PyTorch; subclasses change it.

        Args:
          function: what the user's code has called.
          args: its arguments.
          kwargs: those with names.

        Returns:
          Its result.
        """
        return function(*args, **kwargs)


def _on_cpu(value: Any) -> Any:
    return "cpu" if isinstance(value, str | torch.device) and str(value) != "meta" else value


class _Passed:
    """The result of a check of values, on which a distribution branches, or which it asserts as a tensor."""

    def __bool__(self) -> bool:
        return True

    def cpu(self) -> torch.Tensor:
        return torch.ones((), dtype=torch.bool)


class _Explicit(OnTheCpu):
    """Writes `.data` and `no_grad` as `detach`, since an exported graph forgets that they stop gradients."""

    gradient_call: Sequence[traceback.FrameSummary] = ()  # of `torch.autograd.grad`, which few exports survive
    sized_by_data: Sequence[traceback.FrameSummary] = ()  # the first call whose result has a shape that data decide
    trained: tuple[torch.Tensor, ...] = ()  # that need a gradient, but are no inputs of the export

    def call(self, function: Any, args: tuple, kwargs: dict) -> Any:
        if function is torch._is_all_true:  # by which torch.distributions checks values, which are not known here
            return _Passed()
        if function is torch.autograd.grad:
            self.gradient_call = list(traceback.extract_stack())
        if kwargs.get("generator") not in (None, torch.default_generator):
            raise lines.refusal(OWN_SEED, traceback.extract_stack())
        if function == torch.Tensor.data.__get__:
            return args[0].detach()
        if function == torch.Tensor.data.__set__:
            return args[0].copy_(args[1].detach())
        if function is functional.instance_norm and kwargs["running_mean"] is None:  # else it becomes a BatchNorm
            function, args = torch.group_norm, (args[0], args[0].shape[1], *map(kwargs.get, ("weight", "bias", "eps")))
            kwargs = {}
        if torch.is_grad_enabled():
            given = filter(torch.is_tensor, tree_leaves((args, kwargs)))
            self.trained += tuple(x for x in given if x.requires_grad and not is_fake(x))
            return self._noted(function(*args, **kwargs))
        args, kwargs = tree_map(lambda x: x.detach() if getattr(x, "requires_grad", False) else x, (args, kwargs))
        result = self._noted(function(*args, **kwargs))
        is_in_place = args and result is args[0]
        return result if is_in_place else tree_map_only(torch.Tensor, torch.Tensor.detach, result)

    def _noted(self, result: Any) -> Any:
        if not self.sized_by_data and _is_sized_by_data(result):
            self.sized_by_data = list(traceback.extract_stack())
        return result


def _is_sized_by_data(result: Any) -> bool:
    results = result if isinstance(result, tuple) else (result,)
    return any(torch.is_tensor(x) and any(type(n) is not int for n in x.shape) for x in results)


@functools.cache
def name_of(target: Any) -> str:
    """The name of an operation in a table, such as "add.Tensor", "relu" or "torchvision.roi_align"."""
    return str(target).removeprefix("aten.").removesuffix(".default")


def exported(caller: Caller, tensors: Sequence[torch.Tensor], known: Collection[str]) -> Program:
    """Exports a call.

    Args:
      caller: in training or evaluation mode.
      tensors: its inputs; only their shapes and dtypes matter.
      known: the operations that PyTorch must not decompose.

    Returns:
      The program.
    """
    decompositions = torch.export.default_decompositions()
    for target in [target for target in decompositions if name_of(target) in known]:
        del decompositions[target]
    try:
        with quietly(), _machine.garbage_kept(), _torch.seeded(0), _restored(caller):
            caller.is_exported = True
            program = torch.export.export(caller, tuple(tensors), strict=False).run_decompositions(decompositions)
    except lines.NotConverted:
        raise
    except GuardOnDataDependentSymNode as error:
        raise lines.refusal(DEPENDS_ON_DATA, lines.of_error(error)) from None
    except Exception as error:
        if caller.explicit.gradient_call:
            raise lines.refusal(INNER_GRADIENT, caller.explicit.gradient_call) from None
        shapes = " and ".join(str(list(x.shape)) for x in tensors)
        what = (
            f"torch.export cannot trace the module for inputs of shape {shapes} ({lines.first_line(error)}). jfed "
            "converts the module with torch.export, so rewrite the code that fails"
        )
        raise lines.refusal(what, lines.of_error(error)) from error
    signature, nodes = program.graph_signature, {node.name: node for node in program.graph.nodes}
    for node in nodes.values() if caller.explicit.sized_by_data else ():  # an export has only the lines of a `forward`
        if _is_sized_by_data(node.meta.get("val")):
            node.meta["frames"] = [(one.filename, one.lineno, one.name) for one in caller.explicit.sized_by_data]
    held = {nodes[spec.arg.name]: spec.target for spec in signature.input_specs if spec.kind != InputKind.USER_INPUT}
    names = tensors_of(caller).keys()

    def constant(x: torch.Tensor) -> torch.Tensor:
        """The exporter may have detached it."""
        return next((own for own in caller.explicit.trained if own.data_ptr() == x.data_ptr()), x)

    return Program(
        nodes=list(nodes.values()),
        inputs=[nodes[name] for name in signature.user_inputs],
        outputs=[nodes[name] for name in signature.user_outputs],
        names={node: target for node, target in held.items() if target in names},
        constants={node: constant(program.constants[target]) for node, target in held.items() if target not in names},
        changed={spec.target: nodes[spec.arg.name] for spec in signature.output_specs if spec.kind in _MUTATIONS},
    )


@contextlib.contextmanager
def _restored(module: torch.nn.Module) -> Iterator[None]:
    """The exporter leaves tensors without values in new buffers and attributes, and really changes numpy's arrays."""
    before = [(held, dict(held)) for layer in module.modules() for held in (layer._buffers, vars(layer))]
    arrays = [(x, x.copy()) for _, held in before for x in held.values() if _is_writable_array(x)]
    try:
        yield
    finally:
        for held, values in before:
            held.clear()
            held.update(values)
        for x, values in arrays:
            x[...] = values


def _is_writable_array(x: Any) -> bool:
    return isinstance(x, np.ndarray) and x.flags.writeable


@contextlib.contextmanager
def quietly() -> Iterator[None]:
    """The exporter warns about PyTorch's own layers, and prints pages of a graph before it raises."""
    before = logging.root.manager.disable
    logging.disable(logging.ERROR)
    try:
        with warnings.catch_warnings(action="ignore"), contextlib.redirect_stderr(io.StringIO()):
            yield
    finally:
        logging.disable(before)
