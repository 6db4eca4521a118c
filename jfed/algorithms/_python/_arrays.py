"""Converts between the trees of JAX and what a round in Python works with: numpy's arrays, or PyTorch's state_dicts."""

import collections
from collections.abc import Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import models, tree
from jfed._host import _torch
from jfed.core import Tree
from jfed.models.members import members_of
from jfed.models.pytorch import origin_of
from jfed.statistics import is_running


class _Layout(NamedTuple):
    """Where the tensors of one PyTorch module lie in its params."""

    structure: Any
    shapes: list[tuple[int, ...]]  # of the leaves
    names: list[str]  # PyTorch's, for each leaf
    entries: dict[str, Any]  # of its state_dict: the number of a leaf, or a frozen tensor


class Arrays:
    """The form in which one method's round gets and gives arrays."""

    def __init__(self, where: str, model: Any, state_dicts: bool):
        self._where = where
        self._layouts = _layouts(where, model) if state_dicts else []

    def shown(self, value: Tree, are_trained: Sequence[bool] | None = None) -> Tree:
        """A tree of numpy's arrays as the round sees it; the result shares their memory.

        `are_trained` tells for each leaf whether it is a parameter, and no change or gradient of one; by default all
        are. Only the state_dict of a model has the frozen tensors too.
        """
        if not self._layouts:
            return value
        structure: Any = jax.tree.structure(value)
        is_same = are_trained is not None and len(are_trained) == structure.num_leaves  # the round may have changed it
        flags = structure.unflatten(are_trained if is_same else [True] * structure.num_leaves)

        def one(node: Any, flags: Tree) -> Any:
            layout = self._layout_of(node)
            if layout is None:
                return _tensor(node)
            tensors = list(map(_tensor, jax.tree.leaves(node)))
            if not all(jax.tree.leaves(flags)):
                own = dict(zip(layout.names, tensors, strict=True))
                return collections.OrderedDict((name, own[name]) for name in layout.entries if name in own)
            entries = layout.entries.items()
            return collections.OrderedDict((name, tensors[x] if type(x) is int else x.clone()) for name, x in entries)

        return jax.tree.map(one, value, flags, is_leaf=lambda node: self._layout_of(node) is not None)

    def taken(self, value: Any, what: str) -> Tree:
        """A tree of arrays in JAX's dtypes for what the round gives; it may share memory with that."""
        if not self._layouts and all(map(_is_taken, jax.tree.leaves(value))):
            return value

        def one(path: tuple, node: Any) -> Tree:
            if _torch.is_a(node, "nn.Module"):
                return self.taken(dict(node.state_dict()), what)
            if (layout := self._layout_named(node)) is not None:
                return layout.structure.unflatten([one(path, node[name]) for name in layout.names])
            return _array(node, f"{self._where}: {what}", path)

        return jax.tree.map_with_path(one, value, is_leaf=lambda node: self._layout_named(node) is not None)

    def joined(self, value: Any) -> Any:
        """A state_dict into which a nested part of a model has been merged, with PyTorch's names for all."""
        is_mixed = isinstance(value, Mapping) and any(isinstance(x, Mapping) for x in value.values())
        if not self._layouts or not is_mixed or not _has_dotted_names(value):
            return value
        return _by_name(value) if self._layout_named(_by_name(value)) is not None else value

    def nested(self, value: Tree, like: Tree = None) -> Tree:
        """At a client, arrays under PyTorch's names or nested, in the containers of `like` or else of a whole model.

        A part of a state_dict travels with its dotted names, and parts of a model are nested. Any other tree stays.
        """
        if like is None:
            layout = self._layout_named(_by_name(value)) if _has_dotted_names(value) else None
            return value if layout is None else layout.structure.unflatten([_by_name(value)[x] for x in layout.names])
        if not (_has_dotted_names(like) and isinstance(value, Mapping)) or _by_name(value).keys() != like.keys():
            return value
        return type(like)((name, _by_name(value)[name]) for name in like)

    def check_frozen(self, value: Any) -> None:
        """Refuses a global model in which the round has changed a tensor that is a constant of the model."""
        layout = self._layout_named(value)
        for name, x in layout.entries.items() if layout else ():
            is_frozen = type(x) is not int and x.is_floating_point() and name in value
            if is_frozen and not np.allclose(_torch.array(value[name]), _torch.array(x), rtol=1e-3, atol=1e-6):
                raise ValueError(
                    f"{self._where}(round): it has changed {name}, which is frozen in the PyTorch module, so jfed "
                    f"treats it as a constant. Do not change {name}, or make it a trained parameter with "
                    "requires_grad=True."
                )

    def _layout_of(self, node: Any) -> _Layout | None:
        """That of a tree which is like the params of a module."""
        if not isinstance(node, dict):
            return None
        leaves, structure = jax.tree.flatten(node)
        return next((x for x in self._layouts if x.structure == structure and x.shapes == _shapes(leaves)), None)

    def _layout_named(self, node: Any) -> _Layout | None:
        """That of a state_dict."""
        if not isinstance(node, Mapping):
            return None
        named = (x for x in self._layouts if set(x.names) <= node.keys() <= x.entries.keys())
        return next((x for x in named if x.shapes == _shapes([node[name] for name in x.names])), None)


def on_host(x: jax.Array) -> Any:
    """The result of a program as an array of numpy that may be changed. Nothing else may hold that result.

    On a CPU it keeps its memory: a copy of all messages would take a fifth of a small model's round.
    """
    if is_key(x):
        return x
    view = np.asarray(x)
    if not view.size or [device.platform for device in x.devices()] != ["cpu"]:
        return view.copy()
    return np.asarray(_Memory(view)).view(view.dtype)


def copied(value: Tree) -> Tree:
    """A tree of new arrays of numpy; random keys stay JAX's."""
    return jax.tree.map(lambda x: x if is_key(x) else np.array(x), value)


def stacked(trees: list[Tree], slots: int) -> Tree:
    """Stacks trees of one shape, and fills the further slots with zeros."""

    def one(*rows: Any) -> Any:
        if is_key(rows[0]):
            return jnp.stack([*rows, *[rows[0]] * (slots - len(rows))])
        stack = np.zeros((slots, *rows[0].shape), rows[0].dtype)
        np.stack(rows, out=stack[: len(rows)])
        return stack

    return jax.tree.map(one, *trees)


def shapes(arrays: Tree, *, with_dtypes: bool = True) -> Hashable:
    """The structure of a tree, and the shapes of its arrays."""
    leaves, structure = jax.tree.flatten(arrays)
    return structure, *((x.shape, x.dtype if with_dtypes else None) for x in leaves)


def slots_for(count: int, usual: int) -> int:
    """The rows of an array that holds so many: the usual number, or a power of two, so that few programs serve all."""
    return usual if count <= usual else 1 << (count - 1).bit_length()


def is_key(x: Any) -> bool:
    """Whether an array holds typed random keys, which numpy cannot."""
    return isinstance(x, jax.Array) and jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


class _Memory:
    """Offers the memory of a read-only array for writing, and keeps it alive."""

    def __init__(self, view: np.ndarray):
        self._view, interface = view, view.__array_interface__
        self.__array_interface__ = interface | {"data": (interface["data"][0], False)}


def _has_dotted_names(value: Any) -> bool:
    return isinstance(value, Mapping) and any("." in str(name) for name in value)


def _by_name(value: Mapping) -> dict[str, Any]:
    """The arrays of nested dicts by their dotted paths; a later entry replaces an earlier one."""
    entries: dict[str, Any] = {}
    for name, x in value.items():
        if isinstance(x, Mapping):
            entries |= {f"{name}.{inner}": y for inner, y in _by_name(x).items()}
        else:
            entries[name] = jax.tree.leaves(x)[0] if is_running(x) else x
    return entries


def _is_taken(x: Any) -> bool:
    """Whether a value needs no conversion, as most arrays of a message do."""
    return type(x) is np.ndarray and x.dtype == np.float32


def _array(x: Any, name: str, path: tuple) -> Any:
    if is_key(x):
        return x
    array = _torch.array(x) if _torch.is_a(x, "Tensor") else np.asarray(x)
    if array.dtype.kind not in "biufc" and not jnp.issubdtype(array.dtype, jnp.number):
        name += jax.tree_util.keystr(path)
        raise ValueError(
            f"{name} is a {type(x).__name__}, which cannot be converted to a numeric array. Use only arrays and "
            "numbers, nested in dicts, lists or tuples."
        )
    return array.astype(jax.dtypes.canonicalize_dtype(array.dtype), copy=False)


def _tensor(x: Any) -> Any:
    if is_key(x):
        return x
    return _torch.tensor(x) if x.dtype == jnp.bfloat16 else _torch.package().from_numpy(np.asarray(x))


def _shapes(arrays: list[Any]) -> list[tuple[int, ...]]:
    return [tuple(getattr(x, "shape", ())) for x in arrays]


def _layouts(where: str, model: Any) -> list[_Layout]:
    members = members_of(model)
    if isinstance(model, models.Part) or any(origin_of(one) is None for one in members or [model]):
        found = "an adapter or a subset of a model" if isinstance(model, models.Part) else "a JAX model"
        found = "no model" if model is None else found
        raise ValueError(
            f"{where}(state_dicts=True): this option needs a whole PyTorch model, but the method got {found}. Pass "
            "model=models.from_torch(...), or leave out state_dicts to work with arrays."
        )
    if not members:
        return [_layout(model, jax.eval_shape(model.init, jax.random.key(0)), 0)]
    shapes = [jax.eval_shape(lambda key, i=i: model.init(key, i), jax.random.key(0)) for i in range(len(members))]
    return [_layout(model, one, 1) for one in shapes]


def _layout(model: Any, shapes: Tree, depth: int) -> _Layout:
    """`depth` is the number of keys in a path before PyTorch's name."""
    leaves, structure = jax.tree.flatten(shapes)
    names = [".".join(path.split("/")[depth:]) for path in tree.by_path(shapes, is_running)]
    tensors = models.to_state_dict(model, jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), shapes))
    by_memory = {tensors[name].data_ptr(): i for i, name in enumerate(names) if name in tensors}  # tied ones share it
    entries = {name: by_memory.get(x.data_ptr(), x) for name, x in tensors.items()}
    return _Layout(structure, _shapes(leaves), names, entries | {name: i for i, name in enumerate(names)})
