"""The loss of a client, written in PyTorch."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jfed._base import _validate
from jfed.algorithms._builder._forward import Forward
from jfed.core import Tree
from jfed.models._inner import methods
from jfed.models.interface import as_model
from jfed.models.pytorch import origin_of


def torch_loss(function: Callable) -> Callable[[Forward, Tree], Any]:
    """Makes a client's `loss` from one that is written in PyTorch, for a model that is a PyTorch module.

    The function is converted and checked as the module is, and runs in the compiled round. So it cannot branch on the
    values of tensors. A client's last, short batch has the loss that PyTorch gives for it, or else is refused.

    The padding of a short batch is left out of sums, means, medians, maxima, softmaxes and products over the batch, and
    out of factors such as `1 / x.size(0)`. A loss that draws at random, other than by dropout, is not compared with
    PyTorch, and `torch.randperm` may pair an example with the padding. If the trained parameters are a tree with
    further arrays, `model` has these as tensors. The model's `operations` serve its losses too. The values of `tune`
    run one after another.

    Args:
      function: `(model, global_model, batch, context) -> loss`, or `(loss, {"name": term})` to log terms. `model` is
        the module in training mode. `global_model` is a frozen copy in evaluation mode, with the parameters that the
        client was sent; if it was sent no whole model, with those that it began with. `batch` unpacks as `x, y`, and
        also has `batch["name"]`, `batch.indices` and `batch.step`. In `context`, arrays are tensors, and each tree in
        the form of the parameters is another frozen module. If `begin` returns several models to train, `model` is
        that tree of modules.

    Returns:
      A `loss` for `build`, `server.train_clients`, `client.train` or `server.train`.
    """
    try:
        inspect.signature(function).bind(*range(4))
    except TypeError:
        raise ValueError(
            "torch_loss(function): the function must take (model, global_model, batch, context). For a criterion of "
            "predictions and labels, use models.torch_loss instead."
        ) from None

    def loss_fn(batch: Forward, context: Tree) -> Any:
        model = batch._setting.needed_model()
        if origin_of(model) is None or not hasattr(model, "call"):
            raise ValueError(
                "torch_loss: the model is not a PyTorch module. Pass a PyTorch module as the model, or write the loss "
                "in JAX without torch_loss."
            )
        others = dict(batch.examples) if isinstance(batch.examples, Mapping) else {}
        x, extras = others.pop("x", None), dict[str, jax.Array]()
        if x is None:
            raise ValueError(
                "torch_loss: the batch has no inputs under the key 'x'. Pass the examples as {'x': ..., 'y': ...}."
            )
        while True:
            args = batch.params, batch._setting.models_sent(), context, others, extras
            try:
                request = methods.Request("", x, args, function)
                value, terms = methods.call(as_model(model), batch.params, request, batch.key, batch.real)
                break
            except methods.Missing as missing:  # only a loss that reads them pays for them
                extras[missing.name] = getattr(batch, missing.name)
            except _validate.RefusedCode as error:
                _point_to_eager(error, function)
                raise
        values = jnp.broadcast_to(value, batch.real.shape)
        return (values, terms) if terms else values

    return loss_fn


def _point_to_eager(error: Exception, function: Callable) -> None:
    """Adds to a refusal the way that takes any client, and the line of the loss if it names none."""
    code, lines = getattr(inspect.unwrap(function), "__code__", None), [str(error)]
    if code is not None and not getattr(error, "has_line", True):
        lines.append(f"See the loss at {code.co_filename}:{code.co_firstlineno}.")
    error.args = (
        "\n".join(
            [*lines, "To run this code in plain PyTorch, without compiling it, write the client with algorithms.eager."]
        ),
    )
