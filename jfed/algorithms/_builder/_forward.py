"""What the functions of a method of `build` see of a client's examples: a batch under a model.

Notation: B examples in a batch, D features, K classes.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp

from jfed import _marks, _validate, messages, models, tree
from jfed._programs._head import declares_head
from jfed.core import Tree
from jfed.models.interface import NoFeatures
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

    def needed_model(self) -> Any:
        """The model, which a function of the method has asked for."""
        if self.model is None:
            raise ValueError(f"{self.where}(model=None): features and logits need it; write build(work, model, ...).")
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

    def __init__(self, setting: Setting, params: Tree, examples: Tree, real: jax.Array, key: jax.Array | None):
        """Is called by `build`.

        Args:
          setting: the model and the loss, which all batches of a method share.
          params: the parameters of the model.
          examples: the batch, leaves [B, ...].
          real: [B] bool, False for padding rows.
          key: the random key of the batch; None in evaluation mode.
        """
        self._setting, self.params, self.examples, self.real, self.key = setting, params, examples, real, key

    def __getitem__(self, name: Any) -> Tree:
        return self.examples[name]

    @property
    def step(self) -> jax.Array:
        """In `loss` and `after_step`, the local steps that the client has completed in this round, [] int32."""
        if self._setting.step is None:
            raise ValueError(
                f"{self._setting.where}: batch.step counts local steps, and this batch is of none. Read it in `loss` "
                "or `after_step`, or count in the value of client.fold."
            )
        return jnp.asarray(self._setting.step, jnp.int32)

    @property
    def features(self) -> jax.Array:
        """The input of the model's head, [B, D]."""
        features, _ = self._pass
        if features is None:
            self._setting.model.features_and_logits(
                self.params, self["x"], self.key, self.real
            )  # raises the error that says how to name a head
        return features

    @property
    def logits(self) -> jax.Array:
        """The output of the model, [B, K]."""
        return self._pass[1]

    @functools.cached_property
    def loss(self) -> jax.Array:
        """The loss of the work, [B]."""
        if self._criterion is not None:
            return self.loss_of(self.logits)
        loss: Any = self._setting.loss
        real = {"real": self.real} if _validate.takes(loss, "real") else {}
        with self._naming_other_parameters():
            values = loss(self.params, self.examples, self.key, **real)
        return self._of_each(values)

    def _of_each(self, values: Any) -> jax.Array:
        """The loss of each example, also from a pair of totals and counts."""
        if not (isinstance(values, tuple) and len(values) == 2):
            return values
        total, count = values
        self._setting.counts.append(count)
        return tree.ratio(total, count)

    def loss_of(self, logits: jax.Array) -> jax.Array:
        """The loss of the work if the model had returned these logits, [B].

        A loss of your own cannot be given logits, so the change of the cross-entropy is added to it.
        """
        logits = masked(self._setting.loss, logits, self.examples)
        if self._criterion is not None:
            return self._of_each(self._criterion(logits, self["y"]))
        own = masked(self._setting.loss, self.logits, self.examples)
        change = models.cross_entropy_of(logits, self["y"]) - models.cross_entropy_of(own, self["y"])
        return self.loss + change

    def at(self, params: Tree, examples: Tree = None) -> "Forward":
        """The batch under other parameters, with the same mode and key; `examples` [B, ...] replace its own."""
        if examples is not None and _has_bytes(self.examples) and not _has_bytes(examples):
            messages.note(
                "batch['x'] holds bytes, and batch.at gets other inputs. jfed's models take floats as 0 to 1."
            )
        return type(self)(self._setting, params, self.examples if examples is None else examples, self.real, self.key)

    def evaluated(self, params: Tree) -> "Forward":
        """The batch under other parameters in evaluation mode, as for a teacher: no dropout, no batch statistics."""
        return type(self)(self._setting, params, self.examples, self.real, None)

    @functools.cached_property
    def _pass(self) -> tuple[Any, jax.Array]:
        model = self._setting.needed_model()
        with self._naming_other_parameters():
            if declares_head(model):
                with contextlib.suppress(NoFeatures):  # a method may need only the logits
                    return model.features_and_logits(self.params, self["x"], self.key, self.real)
            real = {"real": self.real} if _validate.takes(model.apply, "real") else {}
            return None, model.apply(self.params, self["x"], self.key, **real)

    @contextlib.contextmanager
    def _naming_other_parameters(self) -> Iterator[None]:
        """Explains the error of a model that is given another tree than its parameters."""
        try:
            yield
        except (LookupError, TypeError, ValueError, AttributeError) as error:
            if self.params is None:
                raise ValueError(
                    f"{self._setting.where}: this batch has no parameters for its loss, logits or features. Give them "
                    "as in client.sum(function, params) and client.fold(function, first, params), or return them "
                    "first from `begin`."
                ) from error
            known = self._setting.structure
            if known is None or known == jax.tree.structure(self.params):
                raise
            raise ValueError(
                f"{self._setting.where}(loss): batch.params is another tree than the model's parameters; read loss, "
                "logits and features under a whole model, as in batch.at(batch.params['shared']).loss, or let "
                "`begin` take the model out of what `down` sends."
            ) from error

    @property
    def _criterion(self) -> Callable | None:
        loss, model = self._setting.loss, self._setting.model
        return None if model is None or loss is None else criterion_of(loss, model)


def _has_bytes(examples: Tree) -> bool:
    return isinstance(examples, dict) and getattr(examples.get("x"), "dtype", None) == jnp.uint8


def masked(loss: Callable | None, logits: jax.Array, examples: Tree) -> jax.Array:
    """The logits without the classes that a loss declares to be left out."""
    masks = _marks.of(loss).masks
    return logits if masks is None else masks(logits, examples)
