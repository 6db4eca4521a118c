"""The model interface, a pair of pure functions, and models that are made of functions or of other models.

A model is `init(key) -> params` and `apply(params, x, key=None) -> predictions`. `params`, a plain pytree of
arrays, holds all that a client learns, sends and averages. Nothing else persists between calls, so a model runs
under `jit`, `grad`, and `vmap` over clients or seeds. `key=None` means evaluation: no dropout, and running
statistics instead of those of the batch.

If examples of a batch influence each other in training, as in batch normalisation, `apply` takes a fourth argument
`real`, [B] bool, which excludes the padding rows of a short batch. Losses of `jfed.models` pass it on.

Adapters make models of flax NNX modules (`from_nnx`), of flax Linen modules (`from_linen`), of Equinox modules
(`from_equinox`), or of two functions (`from_pair`, or `Model(init, apply)` itself).

A classifier is a `Model` that knows its head, the layer that turns features into logits, and so offers
`features_and_logits` and `is_head`. All classifiers of jfed do. The head of any other model is its last dense layer,
unless you name one with `head=` in an adapter, or by `classifier`. To find it, `is_head` needs the shape of an input,
which it has in a comparison and from `from_linen`.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, Self

import jax

from jfed._base import _marks, _origins
from jfed._base._records import Record, fact
from jfed._base._validate import takes
from jfed._jax.equality.digest import compute_the_same
from jfed._programs import _head
from jfed.core import Tree
from jfed.models._attention import of_jax
from jfed.models._inner import methods
from jfed.models.inner_layers import Layers, layers_of


@jax.tree_util.register_pytree_node_class
@dataclasses.dataclass(frozen=True)
class Model(Record):
    """A model as two pure functions; B examples in a batch.

    Attributes:
      init: (key) -> params.
      apply: (params, x [B, ...], key=None) -> predictions [B, ...]; key=None: evaluation.
      head_path: of a classifier, the path of its head in the parameters.
      with_features: computes a classifier's `apply` and the input of its head.
      methods: computes `call`.
      units: its hidden units, or the reason why it has no sub-models.
      scales_bytes: whether it divides bytes by 255.
      normalises_images: whether it does so itself, so that its inputs must not be standardised.
      converted: the PyTorch module that it was converted from, whose weights have their outputs first.
      graph_parts: the parts of a graph neural network.
      members: the models among which the parameters of `one_of` choose.
      _described: the `apply` that these facts are of, which the model sets itself.

    All fields after `apply` describe that function. jfed's factories set them, and a new `Model` of the same `apply`
    has them too.
    """

    init: Callable
    apply: Callable
    head_path: str | None = fact()
    with_features: Callable | None = fact()
    methods: Callable | None = fact()
    units: Any = fact()
    scales_bytes: bool = fact(False)
    normalises_images: bool = fact(False)
    converted: Any = fact()
    graph_parts: Any = fact()
    members: tuple["Model", ...] = fact(())
    _described: Callable | None = fact()

    def __post_init__(self) -> None:
        known, given = dict(_marks.of(self.apply).facts or {}), self._facts()
        if self._described not in (None, self.apply):
            raise TypeError("dataclasses.replace(model, apply=...) would keep the old facts. Use model._replace.")
        vars(self).update(known | given, _described=self.apply)
        if given:
            _marks.add(self.apply, facts=known | given)

    def _replace(self, **changes: Any) -> Self:
        """The same model with other fields; another `apply` brings its own facts."""
        facts = self._facts() if changes.get("apply", self.apply) is self.apply else {}
        return type(self)(**self._asdict() | facts | changes)

    __replace__ = _replace

    def features_and_logits(
        self, params: Tree, x: Tree, key: jax.Array | None = None, real: jax.Array | None = None
    ) -> tuple[jax.Array, jax.Array]:
        """Computes the input of a classifier's head and its logits in one pass.

        Args:
          params: the model's parameters.
          x: inputs [B, ...].
          key: for training, as in `apply`; None means evaluation.
          real: [B] bool, False for the padding rows of a short batch; only batch statistics depend on it.

        Returns:
          `(features, logits)`: [B, ..., features], and what `apply` returns.
        """
        if _head.declares_head(self):
            return _with_real(_features_and_logits_of(self), params, x, key, real)
        is_head = _head.head_of(self, x, params=params)
        return _head.with_features(lambda params, x: _with_real(self.apply, params, x, key, real), is_head, params, x)

    def is_head(self, path: str) -> bool:
        """Whether the parameter at a path, such as "head/kernel", belongs to a classifier's head."""
        if not _head.declares_head(self) and (find_head := _marks.of(self.apply).find_head):
            return find_head()(path)
        head = head_path(self)
        if self.members:
            member, own_path = member_at(self, path)
            return member is not self and member.is_head(own_path)
        return f"{path}/".startswith(f"{head}/")

    def layers(self, params: Tree, x: Tree, key: jax.Array | None = None, real: jax.Array | None = None) -> Layers:
        """Computes a forward pass, with the input and the output of each layer.

        Args:
          params: the model's parameters.
          x: inputs [B, ...].
          key: for training, as in `apply`; None means evaluation.
          real: [B] bool, False for the padding rows of a short batch; only batch statistics depend on it.

        Returns:
          The `Layers` by name, which also have all `outputs` of the module, and compute `gradients`.
        """
        return layers_of(lambda params: (None, _with_real(self.apply, params, x, key, real)), params)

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
          params: the model's parameters.
          name: of the method or submodule. In jfed's own models, the path of a dense layer.
          *args: its arguments, which it gets as they are.
          x: inputs of the model [B, ...], which come before `args`. They are scaled and standardised as in `apply`.
          key: for training, as in `apply`; None means evaluation.
          real: [B] bool, False for the padding rows of a short batch; only batch statistics depend on it.

        Returns:
          Its result.
        """
        return methods.call(self, params, methods.Request(name, x, args), key, real)

    def __getattr__(self, name: str) -> Any:
        raise methods.no_attribute(self, name)


def as_model(model: Any) -> Model:
    """The `Model` of anything that has an `apply`, and so the facts of that function."""
    return model if isinstance(model, Model) else Model(getattr(model, "init", None), getattr(model, "apply", None))  # type: ignore[arg-type]


class NoFeatures(ValueError):
    """A classifier's `apply` was wrapped, and its features are those of the model without the wrapper."""


def head_path(model: Model) -> str:
    """The path of a classifier's head in its parameters."""
    path = as_model(model).head_path
    if path is None:
        raise ValueError(
            "This model does not say which layer is its head (the final classification layer). Pass head= to from_nnx, "
            "from_linen or from_torch, as in models.from_nnx(make, head='fc'), or build the model with "
            "models.classifier."
        )
    return path


def member_at(model: Model, path: str) -> tuple[Model, str]:
    """The member of `one_of` that has the parameter at a path, and its path there; else the same model and path."""
    members = {str(i): member for i, member in enumerate(as_model(model).members)}
    name, _, rest = path.partition("/")
    return member_at(members[name], rest) if name in members else (model, path)


def _features_and_logits_of(model: Model) -> Callable:
    """The declared function; under a wrapper such as `jax.jit`, one that checks that the wrapper changes nothing."""
    head_path(model)
    if declared := as_model(model).with_features:
        return declared
    inner = _marks.copied_from(model.apply)

    def checked(params: Tree, x: Tree, key: jax.Array | None, real: jax.Array | None = None) -> Tree:
        both = [functools.partial(_with_real, apply) for apply in (model.apply, inner) if apply is not None]
        if inner is None or not compute_the_same(both, params, x, key, real):
            raise NoFeatures(
                "This model's `apply` was wrapped, so its features would be computed without the wrapper. Wrap "
                "`model.features_and_logits` instead, and build the model with models.classifier."
            )
        return Model(model.init, inner).features_and_logits(params, x, key, real)

    return checked


def _with_real(function: Callable, params: Tree, x: Tree, key: jax.Array | None, real: jax.Array | None) -> Tree:
    """Calls a function like `apply`, with `real` if it takes that."""
    told = {"real": real} if real is not None and takes(function, "real") else {}
    return of_jax.recognising(function, params, x, key, **told)


def with_head(model: Model, features_and_logits: Callable, head: str) -> Model:
    """Declares the head of a model whose `apply` was just made.

    Args:
      model: the model, whose `apply` must be a function that no other model uses.
      features_and_logits: `(params, x, key) -> (features, logits)`, where a key of None means evaluation. With batch
        statistics it has a fourth argument `real`.
      head: the path of the head in the parameters, such as "head" or "mlp/dense_1".

    Returns:
      The classifier.
    """
    return model._replace(head_path=head, with_features=features_and_logits)


@_origins.recorded
def classifier(init: Callable, features_and_logits: Callable, *, head: str) -> Model:
    """Makes a classifier of two functions.

    Args:
      init: `(key) -> params`.
      features_and_logits: `(params, x, key) -> (features, logits)`, where a key of None means evaluation. With batch
        statistics it has a fourth argument `real`, as `apply` does.
      head: the path in `params` below which the parameters of the head are, such as "head" or "mlp/dense_1".

    Returns:
      A `Model` whose `apply` returns the logits.

    >>> import jax.numpy as jnp
    >>> def both(params, x, key):
    ...     features = jnp.tanh(x @ params["body"])
    ...     return features, features @ params["head"]
    >>> model = classifier(lambda key: {"body": jnp.ones((3, 4)), "head": jnp.ones((4, 2))}, both, head="head")
    >>> print([a.shape for a in model.features_and_logits(model.init(None), jnp.ones((5, 3)))], model.is_head("body"))
    [(5, 4), (5, 2)] False
    """

    def apply_fn(params: Tree, x: Tree, key: jax.Array | None = None) -> jax.Array:
        return of_jax.recognising(features_and_logits, params, x, key)[1]

    def apply_to_real_fn(
        params: Tree, x: Tree, key: jax.Array | None = None, real: jax.Array | None = None
    ) -> jax.Array:
        return of_jax.recognising(features_and_logits, params, x, key, real=real)[1]

    model = Model(init, apply_to_real_fn if takes(features_and_logits, "real") else apply_fn)
    return with_head(model, features_and_logits, head)


@_origins.recorded
def from_pair(init: Callable, apply: Callable) -> Model:
    """Makes a model of two functions, `init(key)` and `apply(params, x)`, without randomness in `apply`.

    If training draws at random (dropout), write `apply(params, x, key=None)` and use
    `Model(init, apply)` directly.

    >>> import jax.numpy as jnp
    >>> line = from_pair(lambda key: jnp.zeros((2, 1)), lambda w, x: x @ w)
    >>> print(line.apply(line.init(jax.random.key(0)), jnp.ones((3, 2))).shape)
    (3, 1)
    """

    def apply_fn(params: Tree, x: jax.Array, key: jax.Array | None = None) -> jax.Array:
        del key
        return of_jax.recognising(apply, params, x)

    return Model(init, apply_fn)


@_origins.recorded
def chain(*models: Model) -> Model:
    """Builds a model that applies several in order; its params are theirs, `{"0": ..., "1": ...}`.

    Its head is that of the last model, if this has one.

    >>> from jfed.models import mlp
    >>> body, head = mlp(784, 32), mlp(32, 10)
    >>> sorted(jax.eval_shape(chain(body, head).init, jax.random.key(0)))
    ['0', '1']
    """
    if not models:
        raise ValueError("chain(): it got no models. Pass at least one model.")
    if any(as_model(model).members for model in models):
        raise ValueError(
            "chain(one_of(...)): a chain around one_of would hide the members (the different architectures) from the "
            "method. Put one_of outermost, as in one_of(chain(...), chain(...))."
        )

    def init_fn(key: jax.Array) -> Tree:
        return {str(i): model.init(k) for i, (model, k) in enumerate(zip(models, _keys(key, models), strict=True))}

    def apply_fn(params: Tree, x: Tree, key: jax.Array | None = None, real: jax.Array | None = None) -> Tree:
        return _chained(models, models[-1].apply, params, x, key, real)

    if any(takes(model.apply, "real") for model in models):
        chained = Model(init_fn, apply_fn)
    else:
        chained = Model(init_fn, lambda params, x, key=None: apply_fn(params, x, key))
    if as_model(models[-1]).head_path is None:
        return chained
    path, features_and_logits = head_path(models[-1]), _features_and_logits_of(models[-1])
    return with_head(chained, functools.partial(_chained, models, features_and_logits), f"{len(models) - 1}/{path}")


def _chained(
    models: tuple[Model, ...],
    last: Callable,
    params: Tree,
    x: Tree,
    key: jax.Array | None,
    real: jax.Array | None = None,
) -> Tree:
    """Applies models in order, the last one by the function `last`."""
    keys = [None] * len(models) if key is None else _keys(key, models)
    functions = [*(model.apply for model in models[:-1]), last]
    for i, (function, k) in enumerate(zip(functions, keys, strict=True)):
        x = _with_real(function, params[str(i)], x, k, real)
    return x


def _keys(key: jax.Array, models: tuple[Model, ...]) -> list[jax.Array]:
    return [jax.random.fold_in(key, i) for i in range(len(models))]
