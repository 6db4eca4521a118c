"""Mixed precision and rematerialisation for any model: the same parameters, with cheaper arithmetic or less memory."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jfed._base import _marks, _origins, _validate
from jfed.core import Tree
from jfed.models import _vocabulary
from jfed.models._inner import methods
from jfed.models._rewrites._autocast import autocast
from jfed.models._rewrites._segments import recomputed
from jfed.models.interface import Model, _features_and_logits_of, as_model
from jfed.models.parts import Part
from jfed.models.published.loading import Pretrained, fields_of

PRECISIONS = ("bfloat16", "float16", "float32")


@_origins.recorded
def mixed_precision(model: Any, precision: Any = "bfloat16") -> Any:
    """Makes a model whose matrix products and convolutions take 16-bit operands, in the forward and backward pass.

    All else stays float32: parameters, gradients, optimizer states, running statistics, norms, softmax, predictions and
    the loss. Products in float64, and those that state a precision, such as `precision="highest"`, stay as they are.

    A matrix product that sums nothing stays float32 too, with its gradients: one that contracts no axis, or only axes
    of size 1, as positions times frequencies in a rotary embedding. Every other product is rounded, also one between
    constants, so give `precision="highest"` to one that computes angles from several coordinates.

    Float16 needs no loss scale from you. Each product scales its operands, gradients included, by powers of two that
    it computes from their norms. So none overflows while norms are below 1e19, and no step is skipped.

    A CPU rounds in the same way but multiplies in float32, so it shows the effect on accuracy and saves no time.
    Rounding spoils finite differences, so FedKSeed refuses mixed precision, and `perfedavg_hf` bfloat16.

    The scales bring the norms just below 240, so no sum reaches 65504; this costs a reduction for each operand. A batch
    shares one scale, so a single huge row, such as 1e12, rounds the others to 0. Each client has its own scales, and
    DP-SGD clips unscaled gradients. Products with integers stay as they are.

    Args:
      model: any model, also a pretrained one, a PEFT module, or a layered one for `parallel.on_mesh`. `generate` keeps
        the dtype of the weights.
      precision: "bfloat16" for TPUs and for GPUs from the A100 on, or "float16" for older GPUs such as the T4; or that
        dtype. With "float32" the model is returned as it is.

    Returns:
      A model of the same type, with the same parameters, head and units.

    >>> from jfed.models import from_pair
    >>> model = mixed_precision(from_pair(lambda key: jnp.ones(2), lambda w, x: x @ w), "float16")
    >>> print(model.apply(jnp.ones(2), jnp.array([[1_000_001.0, 0.0]])))
    [999936.]
    """
    dtype = precision_name("mixed_precision", precision)
    if dtype == "float32":
        return model
    if isinstance(model, Part):
        return dataclasses.replace(model, model=mixed_precision(model.model, dtype))
    if isinstance(model, Pretrained):
        names = [field.name for field in dataclasses.fields(Pretrained)]
        return MixedPretrained(**{name: x for name, x in fields_of(model).items() if name in names}, precision=dtype)
    return _transformed("mixed_precision", model, functools.partial(autocast, dtype=dtype))


@_origins.recorded
def rematerialised(model: Any) -> Any:
    """Makes a model whose gradient computes activations again instead of keeping them (gradient checkpointing).

    The traced model is cut into segments where few activations are in use, and each gets a `jax.checkpoint`. A gradient
    has the same value and costs about one more forward pass; two for the body of a `scan`. A pretrained transformer
    recomputes each block, as with `pretrained(recompute=True)`. The model keeps its type, parameters, head and units.
    No cut falls inside a `custom_vjp`, such as the loop of `char_lstm`.

    >>> from jfed.models import mlp
    >>> model = rematerialised(mlp(8, 16, 16, 2))
    >>> jax.eval_shape(lambda key: model.apply(model.init(key), jnp.ones((5, 8))), jax.random.key(0)).shape
    (5, 2)
    """
    if isinstance(model, Part):
        return dataclasses.replace(model, model=rematerialised(model.model))
    if isinstance(model, Pretrained):
        fields: dict[str, Any] = fields_of(model) | {"recompute": True}
        return type(model)(**fields)
    return _transformed("rematerialised", model, recomputed)


def precision_name(where: str, precision: Any) -> str:
    """Returns the name of a precision that is given by name or as a dtype, and refuses all but `PRECISIONS`."""
    name = jnp.dtype(precision).name if isinstance(precision, type | jnp.dtype) else precision
    if not isinstance(name, str) or name not in PRECISIONS:
        raise ValueError(
            f"{where}(precision={_validate.shown(precision)}): this precision is not supported. For mixed precision "
            "give 'bfloat16', or 'float16' on a GPU without bfloat16, such as a T4. For full precision give 'float32'."
        )
    return name


def _transformed(where: str, model: Any, transform: Callable[[Callable], Callable]) -> Any:
    """Transforms the functions of a model; they keep their signatures, and what they declare."""

    def like(function: Callable) -> Callable:
        changed = functools.wraps(function)(transform(function))
        return _marks.carry(function, changed, "independent")

    if hasattr(model, "functions") and hasattr(model, "specs"):  # a `parallel.Layered`
        predict = model.predict and transform(model.predict)
        return model._replace(functions=lambda axes: jax.tree.map(transform, model.functions(axes)), predict=predict)
    _validate.parts(where, model=model)
    if hasattr(model, "init_with_output"):
        raise ValueError(
            f"{where}(model={type(model).__name__}): this is a flax Linen module, not a jfed model. Convert it first "
            "with models.from_linen(module, x)."
        )
    if hasattr(model, "loss"):
        raise ValueError(
            f"{where}(model={type(model).__name__}): this model has its own `loss`, which {where} would not affect. "
            f"Apply {where} to each of the networks that you build this model from."
        )
    inner = as_model(model)
    facts: dict[str, Any] = inner._facts() | {"methods": transform(methods.passed_on(inner))}
    if inner.head_path is not None:
        facts["with_features"] = like(_features_and_logits_of(inner))
    return Model(model.init, like(model.apply), **facts)


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class MixedPretrained(Pretrained):
    """A pretrained transformer whose products take operands of the dtype `precision`."""

    precision: str = "bfloat16"

    def apply(self, params: Tree, x: Tree, key: jax.Array | None = None) -> jax.Array:
        """Predicts as `Pretrained.apply` does.

        Args:
          params: the parameters of the model.
          x: tokens [B, T], `{"tokens", "types"}` for pairs of texts, or images [B, height, width, channels].
          key: the random key for dropout, or None in evaluation.

        Returns:
          The logits, or the features of a model without a head, computed in mixed precision.
        """
        return autocast(super().apply, self.precision)(params, x, key)

    def hidden(self, params: Tree, x: Tree) -> jax.Array:
        """Computes the last hidden states."""
        return autocast(super().hidden, self.precision)(params, x)

    def features(self, params: Tree, x: Tree) -> jax.Array:
        """Computes what a classifier reads."""
        return autocast(super().features, self.precision)(params, x)

    def features_and_logits(self, *args: Any, **kwargs: Any) -> tuple[jax.Array, jax.Array]:
        """Computes the input of the head and the logits, with the arguments of `Pretrained.features_and_logits`."""
        return autocast(super().features_and_logits, self.precision)(*args, **kwargs)

    @property
    def before_logits(self) -> Callable | None:
        """As `Pretrained.before_logits`; the last layer tells the loss its precision."""
        plain = super().before_logits
        if plain is None:
            return None

        def before_logits_fn(params: Tree, x: Tree, key: jax.Array | None) -> tuple[jax.Array, Tree]:
            h, out = autocast(plain, self.precision)(params, x, key)
            return h, out | {"precision": _vocabulary.Precision(self.precision)}

        return before_logits_fn
