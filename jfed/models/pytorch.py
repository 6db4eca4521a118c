"""Models and losses that are written in PyTorch, and the way back to a `state_dict`.

`torch.export` turns a module into a graph, which JAX computes. PyTorch only traces the module and draws its initial
weights, so its CPU build is enough on any accelerator. It is imported when one of these functions is called.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from jfed import messages
from jfed._base import _origins
from jfed._cpu import _kernels
from jfed._host import _torch
from jfed.core import Tree
from jfed.models.interface import Model, as_model
from jfed.models.losses import _loss
from jfed.models.members import chosen, members_of
from jfed.models.parts import AnyModel, Part


def from_torch(
    module: Any,
    example: Tree,
    *,
    head: str | None = None,
    output: int | str | Callable | None = None,
    channels_last: bool = False,
    pretrained: bool | None = None,
    operations: Mapping[str, Callable] | None = None,
) -> Model:
    """Makes a model of a PyTorch module.

    `params` is a nested dict with PyTorch's names and shapes: "fc.weight" is `params["fc"]["weight"]`. Buffers that
    training changes are `jfed.statistics.Running` nodes. A tied parameter stands under its first name. Frozen
    parameters and all other buffers are constants of the model, so they are neither sent nor decayed.

    With a key, `apply` computes the module in `train()` mode and draws from that key; without one, in `eval()` mode.
    Images of bytes are divided by 255, as by `ToTensor`, unless the example is a tensor of bytes.

    The model computes in the module's dtypes, with 32 bits in place of 64 unless `jax_enable_x64` is set. The module's
    operations are recorded for each new shape of inputs, by `torch.export` where one pass does not suffice.
    `num_batches_tracked` does not count, and frozen parameters are the same for all seeds.

    Some gradients are refused only when JAX takes them, so the module still trains: a wrong gradient by the inputs, as
    with an `autograd.Function` before the first parameter, and a wrong gradient in `eval()` mode. The gradient by a
    complex parameter is refused in the same way, since JAX's is the conjugate of PyTorch's.

    A module is also refused if it calls `torch.autograd.grad` in `forward`, changes weights in `train()` or `eval()`,
    has two parameters that share their memory, or has a buffer that changes its shape or dtype.

    The grouped experts of transformers become `jax.lax.ragged_dot`. Clients that train side by side compute them one
    after another, and `mixed_precision` leaves them in the module's dtype. A Python loop over the chosen experts
    depends on data and is refused, as is PhiMoE for its `autograd.Function`. With `labels` among the inputs,
    `output="loss"` is transformers' own sum of the loss and the router's, one number for the batch. In a federated
    round the router's loss would count the example that pads a short batch, so such a batch is refused.

    Args:
      module: a `torch.nn.Module`, which is copied; or its class, or a function without arguments that makes it, which
        `init` calls with PyTorch seeded by the key.
      example: a batch as the module takes it, of any size; for several inputs a tuple or dict of them.
      head: of a classifier, the submodule that takes the features as input, such as "fc" or "classifier.1". By default
        the `Linear` whose output the module returns, also after `log_softmax`, if there is one.
      output: which of several outputs is the prediction: its place, its name such as "logits", or a function of all.
        By default the model returns all of them. `Model.layers` has the others too, and `Model.call` calls methods.
      channels_last: whether the model takes [B, ..., C], as jfed's data sets and augmentations do, where the module
        takes [B, C, ...]. Outputs with as many axes then have their channels last too, and so have such tensors of
        `Model.layers` and `Model.call`.
      pretrained: for a module, whether every seed starts from its weights, or from `reset_parameters` of its layers. By
        default the weights stay unless all have PyTorch's default initialisation, and a note says which it is.
      operations: JAX functions for operations that jfed does not know, by the name that the refusal gives. They take
        the operation's arguments, with arrays for tensors.

    Returns:
      A `Model`. With BatchNorm, `apply(params, x, key=None, real=None)` takes its statistics from the rows that `real`,
      a [B] bool, marks.

    Raises:
      ValueError: if an operation is not known, or control flow depends on data; it names the line of the module.
    """
    _kernels.prepare()  # on another core, while the module is converted
    with _torch.seeded(0), _torch.leaving_cores():
        from jfed.models._from_torch.converted import Converted, Options

        return Converted(module, example, Options(head, output, channels_last, pretrained, operations or {})).model()


def to_state_dict(model: AnyModel, params: Tree) -> dict[str, Any]:
    """Converts the parameters of a model of `from_torch` for `load_state_dict(strict=True)` of its module.

    The result also has the frozen and tied parameters and the buffers, on the CPU and in the module's dtypes. LoRA
    matrices are merged into their weights. Integer buffers, such as `num_batches_tracked`, keep their first values.
    For a model of `one_of`, the result is that of the member which the parameters name.
    """
    if isinstance(model, Part):
        return to_state_dict(model.model, model.merged(params))
    if members := members_of(model):
        return to_state_dict(*chosen(members, params))
    return _converted("to_state_dict", model).state_dict(params)


def from_state_dict(model: Model, state_dict: Mapping[str, Any]) -> Tree:
    """Converts a `state_dict` to the parameters of a model of `from_torch`."""
    return _converted("from_state_dict", model).from_state_dict(state_dict)


def torch_loss(model: AnyModel, criterion: Callable) -> Callable:
    """Makes the loss of any model from a PyTorch criterion, such as `nn.CrossEntropyLoss(label_smoothing=0.1)`.

    `criterion(predictions, y)` is a module or a function. It is applied to each example as a batch of one, and is
    refused if the mean of these is not its value for the batch. `nn.CrossEntropyLoss` and `nn.NLLLoss` also give
    PyTorch's mean with class weights, sequences and an `ignore_index`: the loss then returns totals and counts.
    They take classes on the second axis, or else on the last. Other criteria get the module's own layout.

    With one label for each example and no class weights, a label of -100 still counts in the mean.
    """
    _torch.package()
    from jfed.models._from_torch import criteria

    return _loss(model, criteria.per_example(criterion, origin_of(model)))


@_origins.recorded
def from_timm(
    name: str,
    num_classes: int = 10,
    image_shape: Sequence[int] = (32, 32, 3),
    *,
    pretrained: bool = False,
    **options: Any,
) -> Model:
    """A classifier of timm, converted from PyTorch.

    Args:
      name: such as "resnet18" or "resnet18.a1_in1k".
      num_classes: of its head.
      image_shape: (height, width, channels) of its inputs, which are bytes or lie in [0, 1].
      pretrained: whether to download its weights. The model then normalises images as these need.
      **options: of `timm.create_model`, such as `drop_path_rate`.

    Returns:
      A model of `from_torch` with channels last.
    """
    _torch.package()
    from jfed.models._from_torch.libraries import of_timm

    options["pretrained"] = pretrained
    return _of_images(lambda: of_timm(name, num_classes, image_shape, options), num_classes, image_shape, pretrained)


@_origins.recorded
def from_torchvision(
    name: str,
    num_classes: int = 10,
    image_shape: Sequence[int] = (32, 32, 3),
    *,
    weights: str | None = None,
    **options: Any,
) -> Model:
    """A classifier of torchvision, converted from PyTorch.

    Args:
      name: such as "resnet18".
      num_classes: of its head.
      image_shape: (height, width, channels) of its inputs, which are bytes or lie in [0, 1]. Grey becomes colour.
      weights: the pretrained ones to download, such as "DEFAULT". The model then normalises images as these need.
      **options: of its builder, such as `dropout`.

    Returns:
      A model of `from_torch` with channels last.
    """
    _torch.package()
    from jfed.models._from_torch.libraries import of_torchvision

    options["weights"] = weights
    return _of_images(lambda: of_torchvision(name, num_classes, options), num_classes, image_shape, bool(weights))


def origin_of(model: Any) -> Any:
    """The converted module of a model, or of the model of a part; None if it was not written in PyTorch."""
    return as_model(model.model if isinstance(model, Part) else model).converted


def logits_among(classes: int) -> Callable:
    """Makes an `output` for `from_torch` that picks the first one with an axis of so many classes, and says so."""
    shown: set[str] = set()

    def pick(found: Any) -> Any:
        from jfed.models._from_torch.calling import in_order
        from jfed.models._from_torch.lines import refusal

        outputs = in_order(found)
        fitting = [name for name, x in outputs.items() if classes in (*x.shape[1:2], *x.shape[1:][-1:])]
        if len(outputs) != 1 and not fitting:
            raise refusal(
                f"none of the module's outputs {[*outputs]} has {classes} classes, so jfed cannot tell which is the "
                "prediction. Select it with from_torch(output=...)"
            )
        name = (fitting or [*outputs])[0]
        if len(outputs) > 1 and name not in shown:
            shown.add(name)
            messages.note(
                f"The module has several outputs, and jfed uses output {name} as the prediction. To choose another "
                "output, use from_torch(output=...)."
            )
        return outputs[name]

    return pick


def _of_images(make: Callable, classes: int, shape: Sequence[int], normalises: bool) -> Model:
    if len(shape) != 3:
        raise ValueError(
            "This model needs images of shape (height, width, channels), but each input has the shape "
            f"{tuple(shape)}. Reshape the inputs, or use a model that is not for images."
        )
    example = np.random.default_rng(0).random((2, shape[2], *shape[:2]))
    model = from_torch(make, example, output=logits_among(classes), channels_last=True)
    return model._replace(normalises_images=normalises)


def _converted(where: str, model: Any) -> Any:
    if origin_of(model) is None:
        raise ValueError(
            f"{where}(model): this model was not converted from PyTorch. Pass a model that models.from_torch returned."
        )
    return origin_of(model)
