"""Small trainable parts of a frozen model: low-rank factors, soft prompts, adapters, or some of its own parameters.

A `Part` is a model whose parameters are the PEFT module alone. Methods, compressors, DP and checkpoints see nothing
else, and clients that train at once share one frozen model in memory.

Layers and parameters are selected by names in their paths, such as "query", "block_5", "block_0/mlp_in" or "bias", or
by a function `path -> bool` of paths such as "block_0/query/kernel"; several names select what any of them does.
Every function here takes `trains`, which selects parameters of the model to train whole beside the part. A new head of
`pretrained` is always among them, unless `trains=()`.

Notation: r the rank, H the width.
"""

import dataclasses
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from jfed import tree
from jfed._base import _origins, _unread, _validate
from jfed._distributed import _closures
from jfed._programs._frozen import SCALE
from jfed.core import Tree
from jfed.models._inner import labels, methods
from jfed.models.inner_layers import Layers
from jfed.models.interface import as_model
from jfed.models.model import Model
from jfed.models.published import _quantised
from jfed.models.published.forward import Factors, block_names
from jfed.models.published.loading import Pretrained

Selection = str | Sequence[str] | Callable[[str], bool]
Arrays = dict[str, Any]  # by path

_PARTS: "weakref.WeakSet[Part]" = weakref.WeakSet()
_LOAD_ONE = "Load one with models.pretrained(name)"
_OR_LORA = f"{_LOAD_ONE}, or use models.lora, which also works on other models"


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Part:
    """A frozen model with a trainable PEFT module; it can be used wherever a `Model` can.

    Attributes:
      init: (key) -> the parameters of the part, float32 or better.
      model: the frozen model.
      frozen: its parameters.
      into: (parameters of the model, of the part) -> parameters of the model with the part in them.
      trains: paths of the model's own parameters that are in the part.
      in_model: the path of a parameter of the part -> the path in the model at which it acts.
    """

    init: Callable
    model: Model | Pretrained
    frozen: Tree
    into: Callable
    trains: tuple[str, ...]
    in_model: Callable[[str], str] = dataclasses.field(default_factory=lambda: str)

    def __post_init__(self) -> None:
        _PARTS.add(self)
        _closures.declare(self.frozen)

    def __repr__(self) -> str:
        return f"Part(of {self.model!r})"

    def _whole(self, params: Tree) -> Tree:
        """A comparison may leave frozen matrices in their files, from where a mesh takes them."""
        return self.into(_unread.arrays(self.frozen), params)

    def apply(self, params: Tree, x: Tree, key: jax.Array | None = None) -> Tree:
        """Predicts as the model does, with the part in it.

        Args:
          params: the trainable parameters of the PEFT module.
          x: a batch of the model's inputs.
          key: the random key for dropout, or None in evaluation.

        Returns:
          The outputs of the model's `apply`.
        """
        return self.model.apply(labels.as_whole(self._whole(params)), x, key)

    def features_and_logits(
        self, params: Tree, x: Tree, key: jax.Array | None = None, real: jax.Array | None = None
    ) -> tuple[jax.Array, jax.Array]:
        """Computes the input of the model's head and the logits in one pass, with the part in the model.

        Args:
          params: those of the part.
          x: the model's inputs.
          key: for training; None means evaluation.
          real: as in `Model.features_and_logits`.

        Returns:
          `(features, logits)`.
        """
        return self.model.features_and_logits(labels.as_whole(self._whole(params)), x, key, real)

    def is_head(self, path: str) -> bool:
        """Whether the parameter of the part at a path belongs to the model's head, or adapts it."""
        return self.model.is_head(self.in_model(path))

    def layers(self, params: Tree, x: Tree, key: jax.Array | None = None, real: jax.Array | None = None) -> Layers:
        """Computes a forward pass, with the input and the output of each layer.

        Args:
          params: those of the part.
          x: inputs [B, ...].
          key: for training, as in `apply`; None means evaluation.
          real: [B] bool, False for the padding rows of a short batch; only batch statistics depend on it.

        Returns:
          The `Layers` by name, which also have all `outputs` of the module, and compute `gradients`.
        """
        return Model(self.init, self.apply).layers(params, x, key, real)

    def call(
        self,
        params: Tree,
        name: str,
        *args: Any,
        x: Tree = None,
        key: jax.Array | None = None,
        real: jax.Array | None = None,
    ) -> Tree:
        """Calls a method of the module, such as "encode", or a submodule, such as "fc" or "decoder.0".

        Args:
          params: those of the part.
          name: of the method or submodule. In jfed's own models, the path of a dense layer.
          *args: its arguments, which it gets as they are.
          x: inputs of the model [B, ...], which come before `args`. They are scaled and standardised as in `apply`.
          key: for training, as in `apply`; None means evaluation.
          real: [B] bool, False for the padding rows of a short batch; only batch statistics depend on it.

        Returns:
          Its result.
        """
        return methods.call(as_model(self.model), self._whole(params), methods.Request(name, x, args), key, real)

    def merged(self, params: Tree) -> Tree:
        """Returns parameters for `model` that predict the same, with factors added to their matrices.

        The sums have the dtype of the model, so bfloat16 loses small changes. Adapted matrices are no longer quantised.
        """

        def one(layer: Any) -> Any:
            if not _has_factors(layer):
                return layer
            rest = {name: x for name, x in layer.items() if name != "factors"}
            change = sum(factors.change() for factors in layer["factors"])
            return rest | {"kernel": _plus(_quantised.unpacked(layer["kernel"]), change)}

        return jax.tree.map(one, self._whole(params), is_leaf=_has_factors)

    @property
    def classes(self) -> tuple[str, ...]:
        """The names of the classes, by number, if the model is a pretrained classifier."""
        return getattr(self.model, "classes", ())

    @property
    def before_logits(self) -> Callable | None:
        """As `Pretrained.before_logits`, of the part's parameters."""
        inner = getattr(self.model, "before_logits", None)
        return inner and (lambda params, x, key: inner(self._whole(params), x, key))


AnyModel = Model | Pretrained | Part


@_origins.recorded
def lora(
    model: Model | Pretrained,
    params: Tree,
    *,
    rank: int = 8,
    alpha: float = 16.0,
    at: Selection | None = None,
    dropout: float = 0.0,
    trains: Selection | None = None,
) -> Part:
    """Trains a low-rank update of a frozen model's weight matrices (LoRA, Hu et al. 2021, arXiv:2106.09685).

    A layer x W becomes x W + alpha / r (x A) B. The parameters are `{"a": A, "b": B}` at the path of each such layer.
    As in PEFT, A starts uniform within 1 / sqrt(inputs) and B at 0, so published learning rates carry over.

    Models that do not come from `pretrained` are given W + alpha / r A B instead, which computes the same, but takes a
    copy of each adapted matrix for each client that trains at once.

    Args:
      model: any model without running statistics.
      params: its parameters, which stay frozen.
      rank: the rank r of the LoRA matrices.
      alpha: their product is multiplied by alpha / r.
      at: the weight matrices to adapt. Blocks of a pretrained model have "query", "key", "value", "attention_out",
        "mlp_in", "mlp_out" and in some "mlp_gate"; "all" names these. The default is the query and value projections of
        a pretrained model, and all matrices of any other.
      dropout: the dropout rate on the input of the LoRA matrices; for pretrained models.
      trains: the model's own parameters to train as well, by names in their paths or by a function `path -> bool`. A
        new head of `pretrained` is always among them, unless `trains=()`.

    Returns:
      A `Part`, a model whose parameters are the LoRA matrices and those that `trains` selects.

    >>> from jfed.models import mlp
    >>> model = mlp(784, 200, 10)
    >>> small = lora(model, model.init(jax.random.key(0)), rank=4, at="dense_0")
    >>> jax.tree.map(jnp.shape, small.init(jax.random.key(1)))
    {'dense_0': {'a': (784, 4), 'b': (4, 200)}}
    """
    _validate.at_least_one("lora", "rank", rank, "8 is usual")
    _validate.positive("lora", "alpha", alpha, "twice the rank is usual")
    _validate.within("lora", "dropout", dropout, 0.0, 1.0, "use 0.0 for no dropout, or a typical value such as 0.05")
    shares = isinstance(model, Pretrained)
    if dropout and not shares:
        raise ValueError(
            f"lora(dropout={dropout}): LoRA dropout is supported only for transformers from models.pretrained. Remove "
            "the dropout argument."
        )
    matrices = {path: x for path, x in _checked("lora", model, params).items() if x.ndim == 2}
    if shares:
        matrices = {path: x for path, x in matrices.items() if path.startswith("block_")}
    at = (("query", "value") if shares else "all") if at is None else at
    paths = _selected("lora", "at", matrices, (lambda path: True) if at == "all" else at)
    layers = {path.removesuffix("/kernel"): path for path in paths}
    if not layers:
        raise ValueError(
            "lora(at): `at` selects no matrix of the model. Set it to one or more of these weight matrices: "
            f"{_validate.shown(list(matrices))}."
        )
    if not shares and any(matrices[path].dtype.itemsize < 4 for path in paths):
        raise ValueError(
            "lora(params in half precision): the LoRA update A B is added to the frozen weights W in their 16-bit "
            "dtype, so small updates would be rounded away. Convert the parameters to float32 with "
            "jfed.tree.wide(params)."
        )

    converted = as_model(model).converted
    turned = {path: matrices[path].T for path in paths if converted and converted.has_outputs_first(path)}
    matrices |= turned

    def init(key: jax.Array) -> Arrays:
        found = {}
        for i, (layer, path) in enumerate(layers.items()):
            (inputs, outputs), dtype = matrices[path].shape, tree.wide_dtype(matrices[path].dtype)
            found[f"{layer}/a"] = _uniform(jax.random.fold_in(key, i), inputs, rank, dtype)
            found[f"{layer}/b"] = jnp.zeros((rank, outputs), dtype)
        return found

    def into(whole: Tree, own: Arrays) -> Tree:
        changes = {}
        for layer, path in layers.items():
            a, b = own[f"{layer}/a"], own[f"{layer}/b"]
            if layer == next(iter(layers)) and _validate.is_concrete(alpha):
                b = checkpoint_name(b, f"{SCALE}{alpha / rank:.6g}")
            added = own.get(f"{layer}/added")  # by `algorithms.flora` and `fedex_lora`
            if shares:
                block, name = layer.split("/")
                factors = *whole[block][name].get("factors", ()), Factors(a, b, added, alpha / rank, dropout)
                whole = whole | {block: whole[block] | {name: whole[block][name] | {"factors": factors}}}
            else:
                changes[path] = jnp.matmul(a, b, precision="highest") + (0 if added is None else added)
        return _changed(whole, changes, lambda x, change: _plus(x, alpha / rank * change))

    def into_turned(whole: Tree, own: Arrays) -> Tree:
        inputs_first = _changed(whole, turned, lambda x, _: x.T)
        return _changed(into(inputs_first, own), turned, lambda x, _: x.T)

    return _part("lora", model, params, init, into_turned if turned else into, trains)


@_origins.recorded
def soft_prompt(model: Pretrained, params: Tree, *, length: int = 16, trains: Selection | None = None) -> Part:
    """Trains `length` vectors that come before every input (Lester et al. 2021, arXiv:2104.08691).

    They start as the embeddings of random tokens, or for images as normal values of deviation 0.02. Predictions keep
    their shape: these positions have none.

    Args:
      model: a transformer from `pretrained`.
      params: its parameters, which stay frozen.
      length: the number of prompt vectors. The longest possible text is shorter by as many tokens.
      trains: the model's own parameters to train as well, by names in their paths or by a function `path -> bool`. A
        new head of `pretrained` is always among them, unless `trains=()`.

    Returns:
      A `Part`, a model whose parameters are the prompt and those that `trains` selects.
    """
    _validate.at_least_one("soft_prompt", "length", length, "16 is usual")
    width = _published_model("soft_prompt", model, _OR_LORA).architecture.width

    def init(key: jax.Array) -> Arrays:
        if model.architecture.side:
            return {"embed/prompt": 0.02 * jax.random.normal(key, (length, width))}
        return {"embed/prompt": tree.wide(jax.random.choice(key, params["embed"]["tokens"]["embedding"], (length,)))}

    return _part("soft_prompt", model, params, init, _inserted, trains)


@_origins.recorded
def adapters(model: Pretrained, params: Tree, *, size: int = 16, trains: Selection | None = None) -> Part:
    """Trains a small MLP of `size` units after each attention and each MLP (Houlsby et al. 2019, arXiv:1902.00751).

    A branch's output y becomes y + up(gelu(down(y))); `up` starts at 0, so training starts at the pretrained model.

    Args:
      model: a transformer from `pretrained`.
      params: its parameters, which stay frozen.
      size: the bottleneck dimension of each adapter.
      trains: the model's own parameters to train as well, by names in their paths or by a function `path -> bool`. A
        new head of `pretrained` is always among them, unless `trains=()`.

    Returns:
      A `Part`, a model whose parameters are the adapters and those that `trains` selects.
    """
    _validate.at_least_one("adapters", "size", size, "16 to 64 are usual")
    architecture = _published_model("adapters", model, _OR_LORA).architecture
    places = [f"{block}/adapter_{branch}" for block in block_names(architecture) for branch in ("attention", "mlp")]

    def init(key: jax.Array) -> Arrays:
        found: Arrays = {}
        width = architecture.width
        for i, place in enumerate(places):
            down = _uniform(jax.random.fold_in(key, i), width, size, jnp.float32)
            found |= {f"{place}/down/kernel": down, f"{place}/down/bias": jnp.zeros(size, jnp.float32)}
            found |= {f"{place}/up/kernel": jnp.zeros_like(down.T), f"{place}/up/bias": jnp.zeros(width, jnp.float32)}
        return found

    return _part("adapters", model, params, init, _inserted, trains)


@_origins.recorded
def only(model: Model | Pretrained, params: Tree, trains: Selection) -> Part:
    """Trains some of a model's own parameters: "bias" (BitFit, arXiv:2106.10199), "head", or `("block_5", "head")`.

    Args:
      model: any model without running statistics.
      params: its parameters; those that are not selected stay frozen.
      trains: the parameters to train, by names in their paths or by a function `path -> bool`. A new head of
        `pretrained` is always among them.

    Returns:
      A `Part`, a model whose parameters are the selected ones.

    >>> from jfed.models import mlp
    >>> model = mlp(784, 200, 10)
    >>> jax.tree.map(jnp.shape, only(model, model.init(jax.random.key(0)), "bias").init(jax.random.key(1)))
    {'dense_0': {'bias': (200,)}, 'dense_1': {'bias': (10,)}}
    """
    part = _part("only", model, params, lambda key: {}, lambda whole, own: whole, trains)
    if not part.trains:
        raise ValueError(
            "only(trains): `trains` selects no parameter, so nothing would be trained. Name the parameters to train, "
            "such as trains='bias'."
        )
    return part


@_origins.recorded
def together(**parts: Part) -> Part:
    """Trains several parts of one frozen model; the parameters are theirs, by the names given here.

    For dual adapters, give two LoRA modules, and let `algorithms.partially_local` keep one at the clients.

    >>> from jfed.models import mlp
    >>> model = mlp(784, 10)
    >>> params = model.init(jax.random.key(0))
    >>> sorted(together(shared=lora(model, params), own=lora(model, params, rank=2)).init(jax.random.key(1)))
    ['own', 'shared']
    """
    first = next(iter(parts.values()), None)
    if first is None or not all(isinstance(part, Part) for part in parts.values()):
        raise ValueError(
            "together(...): the arguments must be one or more PEFT modules. Pass each by keyword, as in "
            "together(shared=models.lora(model, params), ...)."
        )
    if any(part.model is not first.model for part in parts.values()):
        raise ValueError(
            "together(...): these PEFT modules were built from different model objects. Load the base model once, and "
            "build every PEFT module from that same object."
        )
    trains = [path for part in parts.values() for path in part.trains]
    if twice := [path for path in trains if trains.count(path) > 1]:
        raise ValueError(
            f"together(...): two of the PEFT modules both train {twice[0]}. Leave it out of `trains` in one of them "
            "(a new head is trained by default, unless you pass trains=())."
        )

    def init(key: jax.Array) -> Tree:
        return {name: part.init(jax.random.fold_in(key, i)) for i, (name, part) in enumerate(parts.items())}

    def into(whole: Tree, params: Tree) -> Tree:
        for name in sorted(parts, key=lambda name: not parts[name].trains):  # trained matrices first, then changes
            whole = parts[name].into(whole, params[name])
        return whole

    def in_model(path: str) -> str:
        name, _, rest = path.partition("/")
        return parts[name].in_model(rest)

    return Part(init, first.model, first.frozen, into, tuple(trains), in_model)


def published(where: str, model: Any, fix: str = _LOAD_ONE) -> tuple[Pretrained, Callable[[Tree], Tree]]:
    """Finds the pretrained transformer that a model is, or is a PEFT module of.

    Args:
      where: the name of the caller, for the error.
      model: a pretrained transformer or a PEFT module.
      fix: what the error advises for any other model.

    Returns:
      The transformer, and a function from the params of `model` to those of the transformer.
    """
    if isinstance(model, Part):
        return _published_model(where, model.model, fix), lambda params: model.into(model.frozen, params)
    return _published_model(where, model, fix), lambda params: params


def are_trained(shapes: dict[str, tuple[int, ...]]) -> bool:
    """Whether any `Part` that exists has parameters with all these paths and shapes."""
    trained = (tree.by_path(jax.eval_shape(part.init, jax.random.key(0))) for part in list(_PARTS))
    return any(shapes.items() <= {(path, x.shape) for path, x in own.items()} for own in trained)


def frozen_paths() -> dict[int, str]:
    """The path of each frozen array of any part, by the array's `id`, to find it in a traced program."""
    return {id(x): path for part in list(_PARTS) for path, x in tree.by_path(part.frozen).items()}


def _published_model(where: str, model: Any, fix: str) -> Pretrained:
    if not isinstance(model, Pretrained):
        if isinstance(model, Part):
            fix = "Pass the base model instead of this PEFT module, and combine the modules with models.together"
        raise ValueError(
            f"{where}(model={type(model).__name__}): {where} works only on a pretrained transformer. {fix}."
        )
    return model


def _part(where: str, model: Any, params: Tree, init: Callable, into: Callable, trains: Selection | None) -> Part:
    """Makes a part of `init(key) -> arrays` and `into(whole, arrays)`, and the parameters that `trains` names."""
    arrays = _checked(where, model, params)
    paths = _selected(where, "trains", arrays, trains or ())
    if getattr(model, "new", ()) and (paths or trains is None):
        paths = [path for path in arrays if path in paths or path.startswith("head/")]
    if packed := [path for path in paths if _quantised.is_quantised(arrays[path])]:
        raise ValueError(
            f"{where}(trains): it selects {packed[0]}, but quantised matrices are frozen. Leave this matrix out of "
            "`trains`, or load the model without bits=."
        )
    shapes = jax.tree.map(jnp.shape, jax.eval_shape(init, jax.random.key(0)) | {path: arrays[path] for path in paths})
    _closures.warn_of_copies(where, params)

    def init_fn(key: jax.Array) -> Tree:
        # Copies, since a run may give up the memory of its state.
        return tree.nested(init(key) | {path: jnp.array(arrays[path], tree.wide_dtype(arrays[path])) for path in paths})

    def into_fn(whole: Tree, params: Tree) -> Tree:
        given = tree.by_path(params)
        found = {path: jnp.shape(x) for path, x in given.items() if not path.endswith("/added")}
        if found != shapes:
            raise ValueError(f"{where}(...): {_misfit(found, shapes)}.")
        whole = _changed(whole, {path: given.pop(path) for path in paths}, lambda old, new: new.astype(old.dtype))
        return into(whole, given)

    frozen = jax.tree.map(lambda x: x if isinstance(x, _unread.Unread) else jnp.asarray(x), params)
    return Part(init_fn, model, frozen, into_fn, tuple(paths))


def _misfit(found: dict[str, tuple[int, ...]], expected: dict[str, tuple[int, ...]]) -> str:
    """Names the first path at which the shapes of some params differ from those of a part, and the fix."""
    path = min(found.items() ^ expected.items())[0]
    if path not in found:
        problem = f"the params lack {path}, which this PEFT module trains"
    elif path not in expected:
        problem = f"the params contain {path}, which this PEFT module does not train"
    else:
        problem = f"{path} has the shape {found[path]} in the params, but this PEFT module expects {expected[path]}"
    return f"{problem}. Pass the PEFT module's own params, from its init or from training it with the same settings"


def _checked(where: str, model: Any, params: Tree) -> Arrays:
    """The arrays of a model that can be frozen."""
    _validate.parts(where, model=model, params=params)
    if isinstance(model, Part):
        raise ValueError(
            f"{where}(model=Part): this model is already a PEFT module, and PEFT modules cannot be nested. Build each "
            "one from the base model, and combine them with models.together."
        )
    if tree.has_running(params):
        raise ValueError(
            f"{where}: the model has running statistics (BatchNorm), which would not be updated in a frozen model. "
            "Use a model with LayerNorm or GroupNorm instead."
        )
    return _quantised.by_path(params)


def _selected(where: str, argument: str, arrays: Arrays, selection: Selection) -> list[str]:
    """The paths that a selection holds for; each name must select one."""
    if callable(selection):
        return [path for path in arrays if selection(path)]
    found = {name: [path for path in arrays if f"/{name}/" in f"/{path}/"] for name in _validate.listed(selection)}
    if unknown := [name for name, paths in found.items() if not paths]:
        known = {name for path in arrays for name in path.split("/")}
        names = ", ".join(sorted(known, key=lambda name: (name[-1:].isdigit(), name)))  # numbered layers last
        names = names if len(names) <= 400 else f"{names[:400].rpartition(', ')[0]} and others"
        what = "matrix that LoRA can adapt" if argument == "at" else "parameter"
        raise ValueError(
            f"{where}({argument}={unknown[0]!r}): no {what} has this name in its path. Choose among {names}."
        )
    return [path for path in arrays if any(path in paths for paths in found.values())]


def _changed(whole: Tree, given: Arrays, change: Callable) -> Tree:
    """Replaces each array whose path is given by `change(array, given)`."""

    def one(path: tuple, x: jax.Array) -> jax.Array:
        return change(x, given[name]) if (name := tree.name_of(path)) in given else x

    return jax.tree.map_with_path(one, whole) if given else whole


def _inserted(whole: Tree, own: Arrays) -> Tree:
    """Adds entries to the embedding or the blocks."""
    return whole | {name: whole[name] | entries for name, entries in tree.nested(own).items()}


def _has_factors(layer: Any) -> bool:
    return isinstance(layer, dict) and isinstance(layer.get("factors"), tuple)


def _plus(x: jax.Array, change: Any) -> jax.Array:
    return (x + change).astype(x.dtype)


def _uniform(key: jax.Array, inputs: int, outputs: int, dtype: Any) -> jax.Array:
    # Drawn as a vector: XLA takes seconds to compile draws of narrow matrices for a CPU.
    return jax.random.uniform(key, (inputs * outputs,), dtype, -1, 1).reshape(inputs, outputs) / inputs**0.5
