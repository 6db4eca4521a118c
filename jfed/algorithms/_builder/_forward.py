"""What the functions of a method of `build` see of a client's examples: a batch under a model.

Notation: B examples in a batch, D features, K classes.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jfed import messages, models, tree
from jfed._base import _marks, _validate
from jfed._programs._head import declares_head
from jfed.algorithms._builder import _indices
from jfed.algorithms._builder._returned import cause_of
from jfed.core import Tree
from jfed.local import _terms
from jfed.models import inner_layers
from jfed.models._inner import auxiliary
from jfed.models.inputs import scales_bytes
from jfed.models.interface import NoFeatures, head_path
from jfed.models.losses import criterion_of


@dataclasses.dataclass
class Setting:
    """What all batches of a method share."""

    where: str  # the method's name, for errors
    model: Any  # None if the method was given none
    loss: Callable | None = None  # that of the work
    structure: Any = None  # of the global model, if it is known
    counts: list[jax.Array] = dataclasses.field(default_factory=list)  # [B], if the loss has returned a pair
    step: jax.Array | int | None = None  # local steps completed in this round; None outside local training
    with_layers: bool = False  # whether every forward pass keeps its layers, since one has been asked for them too late
    models_sent: Callable[[], list[Tree]] = list  # in local training, the trees that may be the global model

    def needed_model(self) -> Any:
        """The model, which a function of the method has asked for."""
        if self.model is None:
            raise ValueError(
                f"{self.where}(model=None): no model was given, but batch.features and batch.logits need one, as do "
                "torch_loss, batch.call and batch.layers. Pass it as model=, as in build(work, model=model)."
            )
        return self.model


class Forward:
    """A batch under a model. Features, logits and loss come from one forward pass, which runs when it is first read.

    `batch["y"]` is short for `batch.examples["y"]`. A loss other than those of `jfed.models` makes a pass of its own.

    Attributes:
      params: the parameters of the model.
      examples: leaves [B, ...].
      real: [B] bool; the other rows fill a short batch. Their losses do not count, but a term that compares examples
        must leave them out.
      key: for dropout and whatever else the batch draws; None in evaluation mode.
    """

    _changed: models.Layers | None = None  # those that `layer_gradients` is differentiating

    def __init__(self, setting: Setting, params: Tree, examples: Tree, real: jax.Array, key: jax.Array | None):
        """Is called by `build`.

        Args:
          setting: the model and the loss, which all batches of a method share.
          params: the parameters of the model.
          examples: the batch, leaves [B, ...].
          real: [B] bool, False for padding rows.
          key: the random key of the batch; None in evaluation mode.
        """
        self._setting, self.params, self.real, self.key = setting, params, real, key
        self.examples, self._indices = _indices.split(examples)

    def __getitem__(self, name: Any) -> Tree:
        return self.examples[name]

    @property
    def step(self) -> jax.Array:
        """In `loss` and `after_step`, the local steps that the client has completed in this round, [] int32."""
        if self._setting.step is None:
            raise ValueError(
                f"{self._setting.where}: batch.step counts local steps, but this batch does not belong to a local "
                "step. Read batch.step only in `loss` or `after_step`; within client.fold, keep a counter in the "
                "folded value."
            )
        return jnp.asarray(self._setting.step, jnp.int32)

    @property
    def indices(self) -> jax.Array:
        """The places of its examples among those of the client, [B] int32 from 0; a padding row repeats a real one.

        A memory with a row for each example needs the rows of the largest client: JAX does not report an index beyond
        an array.
        """
        if self._indices is None:
            raise _indices.Needed
        return self._indices

    @property
    def features(self) -> jax.Array:
        """The input of the model's head, [B, D]."""
        features, _, _ = self._pass
        if features is not None:
            return features
        model = self._setting.model
        if self._changed is not None:  # a second pass would lack the changes
            head_path(getattr(model, "model", model))  # raises the error that says how to name a head
        (features, _), _ = auxiliary.call(model.features_and_logits, self.params, self["x"], self.key, self.real)
        return features

    @property
    def logits(self) -> jax.Array:
        """The output of the model, [B, K]."""
        return self._pass[1]

    @functools.cached_property
    def layers(self) -> models.Layers:
        """The inner layers by name, each with its `input` and `output`, as in `batch.layers["layer1.0"].output`.

        They are those of the layer's last call; "relu#0" names the first. They are differentiable, and have the dropout
        of `logits`. PyTorch's tensors keep their layout, unless the model has `channels_last`.
        """
        if self._changed is not None:
            return self._changed
        self._setting.with_layers |= "_pass" in vars(self)
        self._setting.needed_model()
        with self._naming_other_parameters():
            return inner_layers.layers_of(self._forward, self.params)

    @property
    def outputs(self) -> Tree:
        """All that the module returns, such as `(logits, mu, logvar)`, of which `logits` is one."""
        return self.layers.outputs

    def layer_gradients(
        self, names: str | Sequence[str], loss: Callable[["Forward"], jax.Array] | None = None
    ) -> dict[str, models.Layer]:
        """Computes the gradient of each example's loss at the inputs and outputs of some layers.

        Args:
          names: of the layers.
          loss: `(batch) -> [B]`; by default `batch.loss`. Passes of `batch.at` and `batch.call` are constants in it.

        Returns:
          For each name a record of gradients, `input` and `output`, [B, ...]. The losses of padding rows do not count.
        """

        def total(changed: models.Layers) -> jax.Array:
            batch = self.at(self.params)
            batch._setting, batch._changed = dataclasses.replace(self._setting, counts=[]), changed
            values = batch.loss if loss is None else loss(batch)
            if jnp.shape(values) != self.real.shape:
                raise ValueError(
                    f"{self._setting.where}: the loss of batch.layer_gradients has the shape {jnp.shape(values)}. "
                    "Return one value for each example, without a sum or mean."
                )
            return jnp.sum(jnp.where(self.real, values, 0))

        return inner_layers.gradients(self.layers, names, total)

    def call(self, name: str, *args: Any, x: Tree = None) -> Tree:
        """Calls a method of the module, or a submodule, with the batch's parameters, mode and key.

        Args:
          name: such as "encode", "fc" or "decoder.0".
          *args: its arguments, which it gets as they are, as in `batch.call("decode", z)`.
          x: inputs of the model, which come before `args` and are prepared as for the logits. Without any arguments,
            these are the batch's.

        Returns:
          Its result.
        """
        model, own = self._setting.needed_model(), self["x"]
        if x is None and (not args or args[0] is own):
            x, args = own, args[1:]
        elif x is None and scales_bytes(model) and getattr(args[0], "shape", ()) == getattr(own, "shape", None):
            messages.note(
                f"batch.call({name!r}, ...) does not scale positional arguments as the model scales its inputs (uint8 "
                "divided by 255). If you pass inputs of the model, pass them as x=."
            )
        if not hasattr(model, "call"):
            raise ValueError(
                f"batch.call({name!r}): the model is a {type(model).__name__}, which has no submodules or methods to "
                "call by name. Use batch.features or batch.logits instead."
            )
        rows = [leaf.shape[:1] for leaf in jax.tree.leaves((x, args)) if hasattr(leaf, "shape")]
        real = self.real if rows[:1] == [self.real.shape] else None
        return model.call(self.params, name, *args, x=x, key=self.key, real=real)

    @functools.cached_property
    def loss(self) -> jax.Array:
        """The loss of the work, [B]."""
        if self._criterion is not None:
            return self.loss_of(self.logits)
        loss: Any = self._setting.loss
        real = {"real": self.real} if _validate.takes(loss, "real") else {}

        def of_params(params: Tree) -> Any:
            return loss(params, self.examples, self.key, **real)

        with self._naming_other_parameters():
            changed = self._changed
            values = of_params(self.params) if changed is None else inner_layers.in_pass_of(changed, of_params)
        return self._of_each(values)

    def _of_each(self, values: Any) -> jax.Array:
        """The loss of each example, also from a pair of totals and counts."""
        if not (isinstance(values, tuple) and len(values) == 2):
            return values
        total, count = values[0], _terms.as_count(values[1])
        self._setting.counts.append(count)
        return tree.ratio(total, count)

    def loss_of(self, logits: jax.Array) -> jax.Array:
        """The loss of the work if the model had returned these logits, [B].

        A loss of your own cannot be given logits, so the change of the cross-entropy is added to it.
        """
        logits = masked(self._setting.loss, logits, self.examples)
        if self._criterion is not None:
            return self._of_each(auxiliary.added(self._criterion(logits, self["y"]), self._auxiliary_loss))
        own = masked(self._setting.loss, self.logits, self.examples)
        change = models.cross_entropy_of(logits, self["y"]) - models.cross_entropy_of(own, self["y"])
        return self.loss + change

    def at(self, params: Tree, examples: Tree = None, real: jax.Array | None = None) -> "Forward":
        """The batch under other parameters, with the same mode and key.

        Args:
          params: those of the model.
          examples: leaves [B, ...], in place of its own. Images from files are uint8, so divide a float view by 255.
          real: [B] bool, in place of its own; batch statistics need it for another number of examples.

        Returns:
          The new batch.
        """
        if examples is not None and _has_bytes(self.examples) and not _has_bytes(examples):
            messages.note(
                "batch['x'] is uint8, but the 'x' that you pass to batch.at is not. jfed's models divide only uint8 "
                "inputs by 255, so scale float images to [0, 1] yourself."
            )
        examples, real = self.examples if examples is None else examples, self.real if real is None else real
        return self._with_indices(type(self)(self._setting, params, examples, real, self.key))

    def evaluated(self, params: Tree) -> "Forward":
        """The batch under other parameters in evaluation mode, as for a teacher: no dropout, no batch statistics."""
        return self._with_indices(type(self)(self._setting, params, self.examples, self.real, None))

    def _with_indices(self, other: "Forward") -> "Forward":
        other._indices = self._indices
        return other

    @property
    def _auxiliary_loss(self) -> jax.Array | None:
        """That of the batch's forward pass. It starts none, since `params` need not be those of a whole model."""
        if "_pass" not in vars(self) and "layers" not in vars(self):
            return None
        _, _, loss = self._pass
        return loss

    @functools.cached_property
    def _pass(self) -> tuple[Any, jax.Array, jax.Array | None]:
        """Features, logits and auxiliary loss."""
        self._setting.needed_model()
        if self._setting.with_layers or self._changed is not None or "layers" in vars(self):
            return inner_layers.pass_of(self.layers)
        with self._naming_other_parameters():
            return self._forward(self.params)

    def _forward(self, params: Tree) -> tuple[Any, jax.Array, jax.Array | None]:
        (features, logits), loss = auxiliary.call(self._features_and_logits, params)
        return features, logits, loss

    def _features_and_logits(self, params: Tree) -> tuple[Any, jax.Array]:
        model = self._setting.model
        if declares_head(model):
            with contextlib.suppress(NoFeatures):  # a method may need only the logits
                return model.features_and_logits(params, self["x"], self.key, self.real)
        real = {"real": self.real} if _validate.takes(model.apply, "real") else {}
        return None, model.apply(params, self["x"], self.key, **real)

    @contextlib.contextmanager
    def _naming_other_parameters(self) -> Iterator[None]:
        """Explains the error of a model that is given another tree than its parameters."""
        try:
            yield
        except (LookupError, TypeError, ValueError, AttributeError) as error:
            if self.params is None:
                raise ValueError(
                    f"{self._setting.where}: this batch has no parameters with which to compute its loss, logits or "
                    "features. Pass parameters, as in client.sum(function, params) or client.fold(function, first, "
                    "params), or make them the first result of `begin`."
                ) from error
            rows = {getattr(x, "shape", ())[:1] for x in jax.tree.leaves(self.examples)}
            if self.real.shape not in rows:
                raise ValueError(
                    f"{self._setting.where}: batch.at got examples whose number differs from the batch size, "
                    f"{len(self.real)}. Give it their mask too, as in real=jnp.tile(batch.real, 2) for twice as many. "
                    f"{cause_of(error)}"
                ) from error
            known = self._setting.structure
            if known is None or known == jax.tree.structure(self.params):
                raise
            raise ValueError(
                f"{self._setting.where}(loss): batch.params has a different structure than the model's parameters, so "
                "the model cannot run. Select the model's parameters, as in batch.at(batch.params['shared']).loss, or "
                f"make `begin` return only those for training. {cause_of(error)}"
            ) from error

    @property
    def _criterion(self) -> Callable | None:
        loss, model = self._setting.loss, self._setting.model
        return None if model is None or loss is None else criterion_of(loss, model)


def in_one_pass(function: Callable[..., Tree], batch: Forward, *others: Any) -> Tree:
    """Computes `function(batch, *others)`, whose logits and layers come from one pass in whichever order it reads them.

    If it asks for layers after the logits, it is traced again, and the compiler drops the first trace.
    """
    setting, had_layers = batch._setting, batch._setting.with_layers
    result = function(batch, *others)
    if setting.with_layers == had_layers:
        return result
    setting.counts.clear()
    return function(batch.at(batch.params), *others)


def _has_bytes(examples: Tree) -> bool:
    return isinstance(examples, dict) and getattr(examples.get("x"), "dtype", None) == jnp.uint8


def masked(loss: Callable | None, logits: jax.Array, examples: Tree) -> jax.Array:
    """The logits without the classes that a loss declares to be left out."""
    masks = _marks.of(loss).made_of.masks
    return logits if masks is None else masks(logits, examples)
