"""A PyTorch module as pure functions of its parameters.

PyTorch exports a graph for each mode and each shape of the inputs, when JAX first traces these. So Python code that
depends on shapes, the batch size among them, computes what it does in PyTorch.
"""

import contextlib
import dataclasses
import functools
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import torch

from jfed import _cpu, _reverse, messages, tree
from jfed._base import _tracing, _validate
from jfed._distributed import _closures
from jfed._host import _stopwatch, _torch
from jfed._jax import programs
from jfed.core import Tree
from jfed.models._attention import of_jax
from jfed.models._from_torch import (
    agreement,
    calling,
    client_loss,
    exporting,
    graph,
    initial,
    labelling,
    lines,
    probe,
    requests,
    sharing,
)
from jfed.models._from_torch.operations import TABLE, Operation
from jfed.models._inner import labels, methods
from jfed.models.interface import Model, with_head
from jfed.statistics import Running, is_running, measure

Shapes = tuple[tuple[int, ...], ...]

_NORMS = (torch.nn.modules.batchnorm._NormBase, torch.nn.GroupNorm, torch.nn.LayerNorm, torch.nn.RMSNorm)


@dataclasses.dataclass(frozen=True)
class Options:
    """The arguments of `from_torch` that have defaults."""

    head: str | None
    output: Any
    channels_last: bool
    pretrained: bool | None
    operations: Mapping[str, Callable]


class _Exported(NamedTuple):
    graph: graph.Graph
    structure: Any  # of its outputs
    compute: Callable  # the graph with the frozen tensors
    traced: Callable  # the same, which JAX traces and differentiates once

    def outputs(self, *arguments: Any) -> tuple[list[jax.Array], dict[str, jax.Array]]:
        """The outputs and the new buffers, for the arguments of its graph."""
        return (self.traced if programs.is_compiling() else self.compute)(*arguments)


class Converted:
    """A copy of a module, and its graphs.

    Attributes:
      module: as made with the seed 0. It gives the frozen parameters and the constant buffers of all seeds.
      options: as the user gave them.
      table: the operations that it knows.
    """

    def __init__(self, given: Any, example: Tree, options: Options):
        self.options = options
        self.table = TABLE | {exporting.name_of(name): Operation(f) for name, f in options.operations.items()}
        self._make = initial.maker(given, options.pretrained)
        self._graphs: dict[tuple, _Exported] = {}
        with _torch.seeded(0):
            made = self._make()
            probe.check_layers(given if isinstance(given, torch.nn.Module) else made)
            self._example, self._structure = _example_for(made, example, options.channels_last)
            self.module = self._materialised(initial.copied(made))
        _note_modes(self.module)
        probe.check_training(self.module, self._predictions, self._example)
        self._head = self._last_dense_layer() if options.head is None else self._named(options.head)
        self._training = self._exported(True, tuple(tuple(x.shape) for x in self._example)).graph
        self._first_names = graph.first_names(self.module)
        tensors = {name: x for name, x in exporting.tensors_of(self.module).items() if self._first_names[name] == name}
        trained = {name for name, x in self.module.named_parameters() if x.requires_grad}
        if changed := trained & self._training.updates.keys():
            what = (
                f"the module changes its parameter {min(changed)} in place during forward, which jfed cannot convert. "
                "Compute the new value in a local variable, and leave the parameter unchanged"
            )
            raise lines.refusal(what, lines.of_node(self._training.updates[min(changed)]))
        self._own = {name: x for name, x in tensors.items() if name in trained or name in self._training.updates}
        self._fixed = {name: _torch.array(x) for name, x in tensors.items() if name not in self._own}
        self._check_frozen_copies()
        _closures.warn_of_copies("from_torch", self._fixed)
        sharing.check_parameters(given if isinstance(given, torch.nn.Module) else made, self._training.reads)
        self._doubts = agreement.check(self.module, self._predictions, self._example, self._graph)
        self._methods = requests.Graphs(self.module, self._export)

    def model(self) -> Model:
        """The model, with its marks."""
        run, answer = (
            _cpu.without_slow_ways(functools.partial(of_jax.recognising, self._run)),
            _cpu.without_slow_ways(self._answer),
        )

        def both_fn(params: Tree, x: Tree, key: jax.Array | None, real: jax.Array | None = None) -> tuple[Tree, Tree]:
            with labels.within(params):
                return self._measured(run, params, x, key, real)

        def apply_fn(params: Tree, x: Tree, key: jax.Array | None = None) -> Tree:
            return both_fn(params, x, key)[1]

        def apply_to_real_fn(params: Tree, x: Tree, key: jax.Array | None = None, real: Any = None) -> Tree:
            return both_fn(params, x, key, real)[1]

        def init_fn(key: jax.Array) -> Tree:
            seed = jax.random.bits(key, dtype=jnp.uint32)
            if _validate.is_concrete(seed):
                return self.params(self._drawn(seed))
            shapes = {name: jax.ShapeDtypeStruct(x.shape, graph.dtype_of(x)) for name, x in self._own.items()}
            return self.params(jax.pure_callback(self._drawn, shapes, seed, vmap_method="sequential"))

        losses = _cpu.without_slow_ways(client_loss.Losses(self))

        def call_fn(params: Tree, request: methods.Request, key: jax.Array | None, real: jax.Array | None) -> Tree:
            if request.function is methods.own_examples:
                return self.examples_in(request)
            if request.function is not None:
                return losses(request, key, real)
            return self._measured(answer, params, request, key, real)

        model = Model(init_fn, apply_to_real_fn if self._training.needs_real else apply_fn)
        model = model._replace(converted=self, scales_bytes=True, methods=call_fn)
        return model if self._head is None else with_head(model, both_fn, _path(self._head))

    def _measured(self, run: Callable, params: Tree, x: Tree, key: jax.Array | None, real: jax.Array | None) -> Tree:
        """The result of `run`; in training its gradient updates the running statistics."""
        arrays = self._arrays(params)
        old = {name: arrays[name] for name in self._training.updates}
        real = None if real is None else real | ~jnp.any(real)
        found, new = run(arrays | _reverse.read_statistics(old), x, key, real)
        if key is None or not old:
            return found
        labels.statistics(old, old | new)
        return measure(found, old, old | new)

    # Parameters

    def params(self, arrays: Mapping[str, Any]) -> Tree:
        """Nests the trained parameters and the running statistics among arrays that have PyTorch's names."""
        own = {name: jnp.asarray(arrays[name], graph.dtype_of(x)) for name, x in self._own.items()}
        return tree.nested(
            {_path(name): Running(x) if name in self._training.updates else x for name, x in own.items()}
        )

    def is_params(self, node: Any) -> bool:
        """Whether a tree has the paths and the shapes of the parameters."""
        if not isinstance(node, Mapping) or node.keys() != {name.partition(".")[0] for name in self._own}:
            return False
        shapes = {path: getattr(x, "shape", None) for path, x in _by_path(node).items()}
        return shapes == {_path(name): tuple(x.shape) for name, x in self._own.items()}

    def all_arrays(self, params: Tree) -> dict[str, Any]:
        """The parameters and buffers by PyTorch's names, with the frozen ones."""
        return self._fixed | self._arrays(params)

    def frozen(self) -> dict[str, np.ndarray]:
        """The frozen parameters and the constant buffers, by their paths."""
        return {_path(name): x for name, x in self._fixed.items()}

    def from_state_dict(self, state: Mapping[str, Any]) -> Tree:
        """The parameters of a copy of the module that has loaded a state."""
        module = initial.copied(self.module)
        try:
            module.load_state_dict(_torch.unwrapped(state, module.state_dict().keys()))
        except RuntimeError as error:
            raise ValueError(
                "from_state_dict: the state dict does not fit the module. Pass the state dict of a module with the "
                f"same layers and sizes. PyTorch reports: {' '.join(str(error).split()):.400}"
            ) from None
        arrays = {name: _torch.array(x) for name, x in exporting.tensors_of(module).items()}
        for name, x in self._fixed.items():
            if name not in self._training.counters and x.tobytes() != arrays[name].tobytes():
                raise ValueError(
                    f"from_state_dict: {name} is frozen in the converted model, but has different values in this "
                    "state dict. Load the state dict into the PyTorch module, and convert the module again with "
                    "from_torch(..., pretrained=True)."
                )
        return self.params(arrays)

    def state_dict(self, params: Tree) -> dict[str, Any]:
        """That of a copy of the module with these parameters."""
        module = initial.copied(self.module)
        tensors = exporting.tensors_of(module)
        for name, x in self._arrays(params).items():
            tensors[name].data.copy_(_torch.tensor(x))
        return module.state_dict()

    @functools.cached_property
    def checksum(self) -> str:
        """Of the initial weights, which a traced program does not show."""
        return f"{zlib.crc32(b''.join(_torch.array(x).ravel()[:1000].tobytes() for x in self._own.values())):08x}"

    def is_normalisation(self, path: str) -> bool:
        """Whether the parameter at a path belongs to one of PyTorch's normalisation layers."""
        layers = (name for name, layer in self.module.named_modules() if isinstance(layer, _NORMS))
        return any(path.startswith(f"{_path(name)}/") for name in layers)

    def has_outputs_first(self, path: str) -> bool:
        """Whether the matrix at a path is [outputs, inputs], as those of dense, recurrent and attention layers are."""
        layer = self.module.get_submodule(path.rpartition("/")[0].replace("/", "."))
        return isinstance(
            layer, torch.nn.Linear | torch.nn.RNNBase | torch.nn.RNNCellBase | torch.nn.MultiheadAttention
        )

    def _arrays(self, params: Tree) -> dict[str, Any]:
        found = _by_path(params)
        for name, x in self._own.items():
            shape = getattr(found.get(_path(name)), "shape", None)
            if shape != tuple(x.shape):
                problem = f"{name} has the shape {shape} in the params, but {tuple(x.shape)} in the PyTorch module"
                if shape is None:
                    problem = f"The params lack {name}, which the PyTorch module needs"
                raise ValueError(
                    f"{problem}. Pass params that belong to this model, such as method.params(state) or "
                    "models.from_state_dict(model, state_dict)."
                )
        return {name: found[_path(name)] for name in self._own}

    def _drawn(self, seed: Any) -> dict[str, np.ndarray]:
        with _torch.seeded(int(seed)), _torch.leaving_cores():
            tensors = exporting.tensors_of(self._materialised(self._make()))
        return {name: _torch.array(tensors[name]) for name in self._own}

    def _check_frozen_copies(self) -> None:
        """Refuses a constant, such as a teacher's weight, that starts as a copy of a parameter that each seed draws."""
        frozen = {x.flat[:100].tobytes(): name for name, x in self._fixed.items() if x.size and np.any(x != x.flat[0])}
        starts = {name: _torch.array(x.flatten()[:100]).tobytes() for name, x in self._own.items()}
        copies = {name: frozen[start] for name, start in starts.items() if start in frozen}
        drawn = self._drawn(1) if copies else {}
        if apart := [name for name in copies if drawn[name].flat[:100].tobytes() != starts[name]]:
            raise ValueError(
                f"from_torch: {copies[apart[0]]} is a frozen copy of {apart[0]}, but each seed initialises only "
                f"{apart[0]} again, so the two would start with different values. To keep them equal, pass an instance "
                "of the module instead of its class, with pretrained=True."
            )

    def _materialised(self, module: torch.nn.Module) -> torch.nn.Module:
        """Lets lazy layers find their shapes."""
        if any(map(torch.nn.parameter.is_lazy, exporting.tensors_of(module).values())):
            module.eval()
            with torch.no_grad(), exporting.OnTheCpu():
                self._predictions(module, *self._example)
        return module

    # The head

    def _named(self, head: str) -> str:
        layers = [name for name, layer in self.module.named_modules() if name and list(layer.parameters())]
        if str(head).replace("/", ".") not in layers:
            raise ValueError(
                f"from_torch(head={head!r}): the module has no such submodule with parameters. Set head to the layer "
                f"that maps the features to the output, such as one of {', '.join(layers[-6:])}."
            )
        return head.replace("/", ".")

    def _last_dense_layer(self) -> str | None:
        """The `Linear` whose output is the prediction, also after `log_softmax`."""
        module = initial.copied(self.module)
        module.eval()
        names = graph.first_names(module)
        dense = {name: layer for name, layer in module.named_modules() if isinstance(layer, torch.nn.Linear)}
        untied = {name: layer for name, layer in dense.items() if names.get(f"{name}.weight") == f"{name}.weight"}
        with calling.watching(untied) as calls:
            predictions = probe.forward(module, self._predictions, self._example)
        if len(predictions) != 1 or not calls:
            return None
        name, features = calls[-1]
        logits = dense[name](features.to(dense[name].weight.dtype))  # autocast may have changed it
        return name if any(torch.equal(x, predictions[0]) for x in (logits, logits.log_softmax(-1))) else None

    # Graphs

    def _predictions(self, module: torch.nn.Module, *tensors: torch.Tensor) -> list[torch.Tensor]:
        return jax.tree.leaves(calling.called(module, self._structure.unflatten(tensors), self.options.output))

    def _exported(self, training: bool, shapes: Shapes) -> _Exported:
        if (training, shapes) not in self._graphs:
            self._graphs.setdefault((training, shapes), self._export(self._both, training, self._empty(shapes)))
        return self._graphs[training, shapes]

    def _labelled(self, training: bool, shapes: Shapes, is_doubled: bool) -> _Exported:
        """The same graph with labels at all layers."""
        if (training, shapes, is_doubled) not in self._graphs:
            in_place = labelling.changed_in_place(self.module, self._predictions, self._example, training)
            doubt = next((words for quantity, words in self._doubts.items() if quantity.training == training), None)
            hooks = labelling.Labelling(in_place, functools.partial(self._shown, is_doubled), doubt)
            exported = self._export(self._both, training, self._empty(shapes), hooks)
            self._graphs.setdefault((training, shapes, is_doubled), exported)
        return self._graphs[training, shapes, is_doubled]

    def _empty(self, shapes: Shapes) -> list[torch.Tensor]:
        return [torch.empty(shape, dtype=x.dtype) for shape, x in zip(shapes, self._example, strict=True)]

    def _both(self, module: torch.nn.Module, *tensors: torch.Tensor) -> tuple[Tree, Tree]:
        """`(features, predictions)`."""
        with calling.watching({self._head: module.get_submodule(self._head)} if self._head else {}) as calls:
            x = self._structure.unflatten([x.clone() for x in tensors])
            predictions = calling.called(module, x, self.options.output)
        if self._head and not calls:
            raise lines.refusal(
                f"the module did not call head={self._head!r} in its forward pass. Set head to the last layer that "
                "forward calls"
            )
        return calls[-1][1] if calls else None, predictions

    def _export(
        self, function: Callable, training: bool, tensors: list[torch.Tensor], hooks: labelling.Labelling | None = None
    ) -> _Exported:
        """Makes the graph of `function(module, *tensors)`, which returns a tree of tensors."""
        structures: list[Any] = []

        def call(module: torch.nn.Module, *tensors: torch.Tensor) -> list[torch.Tensor]:
            with contextlib.ExitStack() as stack:
                labelled = stack.enter_context(hooks.of_calls(module)) if hooks else []
                leaves, structure = jax.tree.flatten(function(module, *tensors))
            structures.append(structure)
            return leaves + labelled  # a graph drops what no output needs

        with _stopwatch.doing("converting"), _torch.seeded(0):  # it also keeps other threads from changing the mode
            self.module.train(training)
            table = self.table | (hooks.table if hooks else {})
            found = graph.Graph(exporting.Caller(self.module, call), tensors, table)
        if not training and found.reading_rows:
            name = found.reading_rows[0]
            what = (
                f"the buffer {name} stores values from the inputs in eval() mode, but in jfed evaluation has no state "
                "between calls. Pass that value to forward as an input instead"
            )
            raise lines.refusal(what, lines.of_node(found.updates[name]))
        count = structures[-1].num_leaves
        if hooks:
            found.set_apart(count)

        def compute(arrays: dict[str, Any], *others: Any) -> tuple[list[jax.Array], dict[str, jax.Array]]:
            outputs, new = found(self._fixed | arrays, *others)
            return outputs[:count], new

        return _Exported(found, structures[-1], compute, jax.jit(compute, inline=jax.Inline.JAX_EARLY))

    def _graph(self, training: bool, shapes: Shapes) -> graph.Graph:
        return self._exported(training, shapes).graph

    def _takes_one_row(self, training: bool, shapes: Shapes) -> bool:
        """False if BatchNorm refuses a single row, or `squeeze` removes its axis."""
        try:
            return all(1 in shape for shape in self._exported(training, shapes).graph.shapes)
        except lines.NotConverted:
            return False

    def _run(self, arrays: dict[str, Any], x: Tree, key: jax.Array | None, real: Any) -> tuple[Tree, dict[str, Any]]:
        """Returns `(features, predictions)`, and the new running statistics."""
        inputs, training = self._inputs(x), key is not None
        arrays, inputs = agreement.guarded(self._doubts, training, arrays, inputs)
        is_doubled = len(inputs[0]) == 1 and not self._takes_one_row(training, _shapes(inputs))
        if is_doubled:
            inputs, real = [jnp.concatenate([x, x]) for x in inputs], jnp.array([True, False])
        shapes = _shapes(inputs)
        exported = (
            self._labelled(training, shapes, is_doubled)
            if _tracing.now().labels_layers
            else self._exported(training, shapes)
        )
        outputs, new = exported.outputs(arrays, inputs, key, real)
        return exported.structure.unflatten([self._shown(is_doubled, y) for y in outputs]), new

    def _shown(self, is_doubled: bool, y: jax.Array) -> jax.Array:
        """A tensor of a graph as the model returns it."""
        y = y[:1] if is_doubled and y.shape[:1] == (2,) else y
        return jnp.moveaxis(y, 1, -1) if self.has_channels_last(y) else y

    # Further methods

    def _answer(self, arrays: dict[str, Any], request: methods.Request, key: jax.Array | None, real: Any) -> tuple:
        """Returns the result of a method or submodule, and the new running statistics."""
        x = None if request.x is None else self.inputs_in(request.x)
        args = jax.tree.map(self.in_own_layout, request.args)
        method, inputs = requests.method_of(self.module, request._replace(x=x, args=args))
        training, shapes = key is not None, _shapes(inputs)
        doubts = self._methods.doubts(method, shapes)
        arrays, inputs = agreement.guarded(doubts, training, arrays, inputs)
        exported = self._methods.exported(method, training, shapes)
        if training and (lost := exported.graph.updates.keys() - self._training.updates.keys()):
            what = (
                f"{method.name} changes the buffer {min(lost)}, but forward does not, and jfed updates only the "
                "buffers that forward changes"
            )
            raise lines.refusal(
                f"{what}. Call the buffer's layer in forward too, and select the prediction with from_torch(output=...)"
            )
        outputs, new = exported.outputs(arrays, inputs, key, real)
        return exported.structure.unflatten([self._shown(False, y) for y in outputs]), new

    # Inputs

    def has_channels_last(self, x: Any) -> bool:
        """Whether the channels of an input or output are its last axis in JAX, and its second in PyTorch."""
        return self.options.channels_last and x.ndim == _image_rank(self._example)

    def in_own_layout(self, x: Any) -> Any:
        """An argument besides the inputs, with its channels where the module has them."""
        return jnp.moveaxis(x, -1, 1) if labels.is_array(x) and self.has_channels_last(x) else x

    def examples_in(self, request: methods.Request) -> dict[str, Tree]:
        """The examples in the request of a client's loss, as the module takes them."""
        _, _, _, others, _ = request.args
        return jax.tree.map(self.in_own_layout, others) | {"x": self.inputs_in(request.x)}

    def inputs_in(self, x: Tree) -> Tree:
        """The inputs of the model as the module takes them."""
        return self._structure.unflatten(self._inputs(x))

    def _inputs(self, x: Tree) -> list[jax.Array]:
        leaves = jax.tree.leaves(calling.plain(x))
        given, wanted = (
            list(tree.by_path(one)) for one in (calling.plain(x), self._structure.unflatten(self._example))
        )
        if given != wanted and (len(given), len(wanted)) != (1, 1):
            now, before = ("a single array" if len(paths) == 1 else f"the inputs {paths}" for paths in (given, wanted))
            raise ValueError(
                f"The PyTorch model gets {now}, but the example given to from_torch had {before}. Pass inputs with the "
                "same structure as the example."
            )
        return list(map(self._input, leaves, self._example))

    def _input(self, x: Any, like: torch.Tensor) -> jax.Array:
        x = jnp.asarray(_torch.array(x) if torch.is_tensor(x) else x)
        if any(map(jax.export.is_symbolic_dim, x.shape)):
            raise ValueError(
                "A model converted from PyTorch cannot take inputs with symbolic shapes. Export it for one fixed "
                "input shape, or move the weights back to PyTorch with models.to_state_dict."
            )
        if x.dtype == jnp.uint8 and like.is_floating_point() and x.ndim > 2:
            x = x.astype(graph.dtype_of(like)) / 255
        if jnp.issubdtype(x.dtype, jnp.floating) and not like.is_floating_point():
            raise ValueError(
                "The PyTorch model gets a float input, but the example given to from_torch had integers there. Pass "
                "integers, or convert the module again with an example of floats."
            )
        x = jnp.moveaxis(x, -1, 1) if self.has_channels_last(x) else x
        if x.ndim == like.ndim > 3 and x.shape[1] != like.shape[1] and sorted(x.shape[1:]) == sorted(like.shape[1:]):
            raise ValueError(
                f"The PyTorch module would get images of shape {list(x.shape)}, but the example had the shape "
                f"{list(like.shape)}, with the channels on another axis. Convert the module with from_torch(..., "
                f"channels_last={not self.options.channels_last})."
            )
        return x


def _path(name: str) -> str:
    return name.replace(".", "/")


def _by_path(params: Tree) -> dict[str, Any]:
    return {path: x.value if is_running(x) else x for path, x in tree.by_path(params, is_running).items()}


def _shapes(arrays: Sequence[Any]) -> Shapes:
    return tuple(tuple(x.shape) for x in arrays)


def _image_rank(example: Sequence[torch.Tensor]) -> int:
    return max(x.ndim for x in example)


def _example_for(module: torch.nn.Module, example: Tree, channels_last: bool) -> tuple[list[torch.Tensor], Any]:
    """The tensors of an example, and its structure."""
    leaves, structure = jax.tree.flatten(calling.plain(example))
    if not leaves or len(leaves) < len(jax.tree.leaves(example)):
        raise ValueError(
            "from_torch(example): the example must be a batch of inputs, such as torch.zeros(2, 3, 32, 32), or a "
            "tuple or dict of such batches. Give any other argument of forward a default value, and leave it out of "
            "the example."
        )
    dtypes = [x.dtype for x in (*module.parameters(), *leaves) if torch.is_tensor(x) and x.is_floating_point()]
    tensors = [calling.example_tensor(x, dtypes[0] if dtypes else torch.float32) for x in leaves]
    if channels_last and _image_rank(tensors) < 3:
        raise ValueError(
            "from_torch(channels_last=True): the example has fewer than 3 axes, so there is no channel axis to move. "
            "Remove channels_last=True."
        )
    return tensors, structure


def _note_modes(module: torch.nn.Module) -> None:
    """Says so if layers that the user has put into evaluation mode will train."""
    evaluating = {name: layer for name, layer in module.named_modules() if module.training and not layer.training}
    module.train()
    if names := [name for name, layer in evaluating.items() if layer.training]:
        messages.note(
            f"The submodule {names[0]} is in eval() mode, but jfed calls train() on the whole module for training. To "
            "keep the submodule in eval() mode, override the module's train()."
        )
