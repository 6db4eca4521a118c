"""Records the operations of a call in one pass, on tensors that have shapes and no values.

`torch.export` passes over a module three times, and takes ten times as long as this. It still decides about every
module that this pass declines, such as one that reads a value or fails. The pass costs no more than a search for edits
of the module would, so no graph is kept from one command for the next.
"""

import copy
import functools
import operator
import sys
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import torch
from torch._export.utils import _compiling_state_context
from torch.fx import Node
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from jfed._host import _machine, _torch
from jfed.models._from_torch import exporting
from jfed.models._from_torch.exporting import Caller, Program

_ATEN = torch.ops.aten
_RESHAPES = ("alias", "squeeze.dims", "unsqueeze", "view")
_SCATTERS = {"select.int": _ATEN.select_scatter.default, "slice.Tensor": _ATEN.slice_scatter.default}
_BATCH_NORMS = ("_native_batch_norm_legit_functional", "_native_batch_norm_legit_no_training")


class _Declined(Exception):
    """The call needs `torch.export`."""


def recorded(caller: Caller, tensors: Sequence[torch.Tensor], known: Collection[str]) -> Program | None:
    """Records a call.

    Args:
      caller: in training or evaluation mode; it stays as it is.
      tensors: its inputs; only their shapes and dtypes matter.
      known: the operations that need not be decomposed.

    Returns:
      The program, or None for any error, also that of another version of PyTorch.
    """
    try:
        with exporting.quietly(), _machine.garbage_kept(), _torch.seeded(0):
            return _recorded(caller, tensors, known)
    except Exception:
        return None


def _recorded(caller: Caller, tensors: Sequence[torch.Tensor], known: Collection[str]) -> Program:
    recorder = _Recorder(known)
    held = exporting.tensors_of(caller)
    stand_ins = {id(x): recorder.stand_in(x) for x in held.values()}
    constants = {id(x): x for x in exporting.held_by(caller)}
    copied = copy.deepcopy(caller, constants | stand_ins)
    given = [recorder.stand_in(x) for x in tensors]
    inputs = list(map(recorder.node_of, given))
    before = {name: recorder.node_of(stand_ins[id(x)]) for name, x in held.items()}
    # Libraries such as transformers skip their checks of values if `torch.compiler.is_exporting()`.
    with _compiling_state_context(), recorder.shapes_only, torch._C._AutoDispatchBelowADInplaceOrView(), recorder:
        results = copied(*given)
    after = {name: recorder.node_of(x) for name, x in exporting.tensors_of(copied).items()}
    if recorder.has_declined or after.keys() != before.keys():  # the module may have caught the exception
        raise _Declined
    changed = {name: node for name, node in after.items() if node is not before[name]}
    _check_changes({name: node.meta["val"] for name, node in changed.items()}, held, [*constants.values()])
    outputs = list(map(recorder.node_of, results))
    return Program(
        nodes=list(recorder.graph.nodes),
        inputs=inputs,
        outputs=outputs,
        names={node: name for name, node in before.items()},
        constants=recorder.unchanged_constants(),
        changed=changed,
    )


def _check_changes(new: dict[str, torch.Tensor], old: dict[str, torch.Tensor], all_held: list[torch.Tensor]) -> None:
    """Declines a buffer that changes its type, as a cache does, or whose memory another tensor shares."""
    owners = Counter(_memory(x) for x in all_held if x.layout == torch.strided)
    for name, x in new.items():
        if (x.shape, x.dtype) != (old[name].shape, old[name].dtype) or owners[_memory(old[name])] > 1:
            raise _Declined


class _Recorder(TorchDispatchMode):
    """Turns the operations that PyTorch dispatches into nodes. One that works in place gives its tensor a new node."""

    def __init__(self, known: Collection[str]):
        super().__init__()
        self.graph = torch.fx.Graph()
        self.shapes_only = torch._subclasses.FakeTensorMode(allow_non_fake_inputs=True)
        self.has_declined = False
        self._known = known
        self._nodes: dict[int, Node | None] = {}  # by the id of a tensor; None once another view of it has changed
        self._views: defaultdict[int, list[torch.Tensor]] = defaultdict(list)  # by their memory
        self._origins: dict[int, tuple[Any, tuple]] = {}  # of views: the operation, and its arguments
        self._constants: dict[int, tuple[torch.Tensor, torch.Tensor, Node]] = {}  # each with its stand-in

    def stand_in(self, x: torch.Tensor) -> torch.Tensor:
        """A tensor without values for an input of the graph."""
        if x.layout != torch.strided or type(x) not in (torch.Tensor, torch.nn.Parameter):
            raise _Declined
        fake = self._like(x).requires_grad_(x.requires_grad)
        fake._is_param = isinstance(x, torch.nn.Parameter)
        self._keep(fake, self.graph.create_node("placeholder", "given"))
        return fake

    def node_of(self, x: torch.Tensor) -> Node:
        """The node that holds the current value of a tensor."""
        x = self._faked(x)
        node = self._nodes[id(x)]
        if node is not None:
            return node
        if id(x) not in self._origins:
            raise _Declined
        function, (whole, *options) = self._origins[id(x)]
        node = self._nodes[id(x)] = self._node(function, (self.node_of(whole), *options), {}, x)
        return node

    def unchanged_constants(self) -> dict[Node, torch.Tensor]:
        """The tensors that the call has read besides its inputs, parameters and buffers."""
        if any(self.node_of(fake) is not node for _, fake, node in self._constants.values()):
            raise _Declined
        return {node: x for x, _, node in self._constants.values()}

    def __torch_dispatch__(self, function: Any, types: Any, args: tuple = (), kwargs: dict | None = None) -> Any:
        if function.namespace == "prim":  # such as `x.device`
            return function(*args, **kwargs or {})
        try:
            return self._dispatched(function, args, kwargs or {})
        except Exception:
            self.has_declined = True
            raise

    def _dispatched(self, function: Any, args: tuple, kwargs: dict) -> Any:
        if not function._schema.returns and not function._schema.is_mutable:  # an assertion
            return None
        if function is _ATEN.lift_fresh.default:  # of `torch.tensor`
            return self._added(_ATEN.clone.default, args, {})
        if function is _ATEN.detach_.default and not args[0].requires_grad:  # of the same
            return args[0]
        if function._schema.is_mutable:
            return self._in_place(function, args, kwargs)
        if exporting.name_of(function) in self._known:
            return self._added(function, args, kwargs)
        with self:
            result = function.decompose(*args, **kwargs)
            if result is NotImplemented:
                result = _decompositions()[function](*args, **kwargs)
        if result is NotImplemented:
            raise _Declined
        return result

    def _added(self, function: Any, args: tuple, kwargs: dict) -> Any:
        """Adds the node of an operation, and returns its results."""
        read: list[torch.Tensor] = []

        def node_of(x: torch.Tensor) -> Node:
            read.append(x)
            return self.node_of(x)

        of_nodes = _each_tensor(node_of, args), {name: _each_tensor(node_of, x) for name, x in kwargs.items()}
        faked = {name: _each_tensor(self._faked, x) for name, x in kwargs.items()}
        result = self._result(function, _each_tensor(self._faked, args), faked)
        node = self._node(function, *of_nodes, result)
        if function.is_view and torch.is_tensor(result) and not kwargs:
            self._origins[id(result)] = function, (self._faked(args[0]), *args[1:])
        # Autograd is off, since it would decompose operations of the table, but a module may ask for this flag.
        has_gradient = torch.is_grad_enabled() and any(x.requires_grad for x in read)
        has_gradient &= function is not _ATEN.detach.default
        for place, x in enumerate(tree_leaves(result)):
            if not torch.is_tensor(x) or id(x) in self._nodes:
                raise _Declined
            x.requires_grad_(has_gradient and x.is_floating_point())
            self._keep(x, node if x is result else self._node(operator.getitem, (node, place), {}, x))
        return result

    def _result(self, function: Any, args: tuple, kwargs: dict) -> Any:
        """The shapes of an operation's results. For BatchNorm, PyTorch would run twenty operations to find them."""
        if exporting.name_of(function) not in _BATCH_NORMS:
            return function(*args, **kwargs)
        x, _, _, mean, *_ = args
        return self._like(x), *(self._like(mean) for _ in function._schema.returns[1:])

    def _node(self, function: Any, args: tuple, kwargs: dict, result: Any) -> Node:
        node = self.graph.create_node("call_function", function, args, kwargs, name="result")
        node.meta.update(val=result, frames=_frames())
        return node

    def _in_place(self, function: Any, args: tuple, kwargs: dict) -> Any:
        """Computes new values for the arguments that an operation changes, which are its variant's last results."""
        written = [args[i] for i, one in enumerate(function._schema.arguments) if one.alias_info is not None]
        variant = _without_mutation(function)
        left_out = list(zip(function._schema.arguments, variant._schema.arguments, strict=True))[len(args) :]
        if any(own.default_value != other.default_value for own, other in left_out):
            args += tuple(own.default_value for own, _ in left_out if not own.kwarg_only)
        results = tree_leaves(self._dispatched(variant, args, kwargs))
        for x, new in zip(written, results[-len(written) :], strict=True):
            if new.dtype != x.dtype:
                new = self._added(_ATEN._to_copy.default, (new,), {"dtype": x.dtype})
            x = self._faked(x)
            views, nodes = self._views[_memory(x)], dict(self._written_back(x, self.node_of(new)))
            self._nodes |= dict.fromkeys(map(id, views)) | nodes
            for view in views if new.requires_grad else ():
                view.requires_grad_()
        return tuple(results[: -len(written)]) or written[0]

    def _written_back(self, x: torch.Tensor, node: Node) -> Iterator[tuple[int, Node]]:
        """The new node of a tensor, and of those that it is a view of, as far as their operations can be undone."""
        yield id(x), node
        if id(x) not in self._origins:
            return
        function, (whole, *options) = self._origins[id(x)]
        name = exporting.name_of(function)
        if name in _SCATTERS:
            inverse = _SCATTERS[name], (self.node_of(whole), node, *options)
        elif name in _RESHAPES:
            inverse = _ATEN.view.default, (node, list(whole.shape))
        else:
            return
        yield from self._written_back(whole, self._node(*inverse, {}, whole))

    def _like(self, x: torch.Tensor) -> torch.Tensor:
        """A new tensor without values, which has the shape, dtype and order of axes of another."""
        with torch._C._DisableTorchDispatch():
            shape = torch.empty_permuted(
                x.shape, sorted(range(x.ndim), key=lambda i: -x.stride(i)), dtype=x.dtype, device="meta"
            )
        return torch._subclasses.FakeTensor(self.shapes_only, shape, torch.device("cpu"))

    def _faked(self, x: torch.Tensor) -> torch.Tensor:
        if isinstance(x, torch._subclasses.FakeTensor):
            return x
        if id(x) not in self._constants:
            fake = self.stand_in(x)
            self._constants[id(x)] = x, fake, self.node_of(fake)
        return self._constants[id(x)][1]

    def _keep(self, x: torch.Tensor, node: Node) -> None:
        node.meta["val"] = x
        self._nodes[id(x)] = node
        self._views[_memory(x)].append(x)


def _each_tensor(function: Any, value: Any) -> Any:
    if isinstance(value, list | tuple):
        return (list if isinstance(value, list) else tuple)(_each_tensor(function, x) for x in value)
    return function(value) if isinstance(value, torch.Tensor) else value


def _memory(x: torch.Tensor) -> int:
    return x.untyped_storage()._cdata


def _frames() -> list[tuple[str, int, str]]:
    """File, line and function of the calls that are running, from the outermost; `traceback` would read their files."""
    frames, frame = [], sys._getframe().f_back
    while frame is not None:
        frames.append((frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name))
        frame = frame.f_back
    return frames[::-1]


@functools.cache
def _decompositions() -> dict:
    return torch._decomp._core_aten_decompositions_post_autograd()


@functools.cache
def _without_mutation(function: Any) -> Any:
    """The operation with the same arguments that returns what this one writes, such as `add` for `add_`."""

    def arguments(one: Any) -> list[str]:
        return [f"{x.type} {x.kwarg_only and x.name}" for x in one._schema.arguments]

    if torch.Tag.inplace_view in function.tags:
        raise _Declined
    name = function.overloadpacket.__name__.removesuffix("_")
    for packet in filter(None, (getattr(_ATEN, name, None), getattr(_ATEN, f"{name}_functional", None))):
        for variant in (getattr(packet, overload) for overload in packet.overloads()):
            if not variant._schema.is_mutable and arguments(variant) == arguments(function):
                return variant
    raise _Declined
