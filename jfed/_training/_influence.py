"""Who may influence whom: clients and examples under differential privacy.

Noise for clients covers what one client adds to the sum, so none may decide whether or how much another counts:
whatever chooses clients notes it in `Cohort.drawn`, which each round checks. Noise for examples covers one gradient a
step, and a secure sum or an uplink's noise covers the update alone: a method's declaration lists what else it sends.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import ClosedJaxpr, Jaxpr

from jfed._base import _marks, _tracing
from jfed._jax import bodies, dataflow
from jfed._programs import _dependence
from jfed._training import _draws
from jfed._training._declaration import Declaration
from jfed._training._optimizer import nodes
from jfed._training._traffic import UPDATE, Message
from jfed.core import ClientWork, Cohort, Shared, Tree

_NOISY, _TRAINED, _SECURE = "jfed_private", "jfed_trained", "jfed_secure"
_COHORT = "jfed_cohort"

OUTSIDE_STEPS = "jfed_outside_steps"
"""The label of the examples as a work of DP-SGD gets them before and after its steps; no noise hides these."""


def labelling() -> contextlib.AbstractContextManager:
    """Lets the functions below label values within a block; other programs stay without these operations."""
    return _tracing.changed(labels_noise=True)


def following_cohorts() -> contextlib.AbstractContextManager:
    """Like `labelling`, for a trace that shows what the user's wrappers do to a cohort."""
    return _tracing.changed(labels_noise=_COHORT)


def as_arrived(cohort: Cohort) -> Cohort:
    """Declares that a round of jfed begins with this cohort; under `following_cohorts`, it labels each field."""
    if _tracing.now().labels_noise != _COHORT:
        return cohort
    return jax.tree.map_with_path(lambda path, x: checkpoint_name(x, f"{_COHORT} {path[0].name}"), cohort)


def field_of_cohort(label: str | None) -> str | None:
    """The name of the field to which `as_arrived` has given a label; None for any other."""
    kind, _, name = (label or "").partition(" ")
    return name if kind == _COHORT else None


def as_harmless(changed: Cohort, given: Cohort) -> Cohort:
    """Declares that a wrapper of jfed answers for its change of a cohort, which `following_cohorts` leaves out."""
    return given if _tracing.now().labels_noise == _COHORT else changed


def outside_steps(work: ClientWork, shared: Shared) -> Shared:
    """What the `start` or the `finish` of a work gets."""
    if not (_tracing.now().labels_noise and work.by_example):
        return shared
    return shared._replace(examples=jax.tree.map(lambda x: checkpoint_name(x, OUTSIDE_STEPS), shared.examples))


def label_of_noise(*mechanism: object) -> str:
    """The label of the values to which a mechanism, given by its name and its numbers, has added noise."""
    return " ".join([_NOISY, *map(repr, mechanism)])


def with_noise(values: Tree, *mechanism: object) -> Tree:
    """Declares that some values are clipped and have their noise, so that anything may be computed from them.

    Without a `mechanism` they count as private under any guarantee.
    """
    return (
        jax.tree.map(lambda x: checkpoint_name(x, label_of_noise(*mechanism)), values)
        if _tracing.now().labels_noise
        else values
    )


def private_labels(program: Jaxpr, noise: str | None) -> dict[str, bool]:
    """The argument of `_dependence.dependent` by which the noise of this label hides examples; with None, any noise."""
    if noise is not None:
        return {_NOISY: False, noise: False}
    labels = map(_dependence.label, bodies.equations(program))
    return {label: False for label in labels if label is not None and label.startswith(_NOISY)}


def as_trained(results: Tree, key: jax.Array) -> Tree:
    """Declares that these are the results of one round of local training, which has drawn from this key."""
    return _counted(results, key, _TRAINED)


def as_secure_sum(mean: Tree, key: jax.Array) -> Tree:
    """Declares that the server has this mean from a secure sum, in the round of this key."""
    return _counted(mean, key, _SECURE)


class Counts(NamedTuple):
    """How often a program does something whose results it uses; infinite within a `while` loop."""

    trainings: float
    secure_sums: float


def counts(program: ClosedJaxpr) -> Counts:
    """Counts in a program that was traced under `labelling`."""
    used = dataflow.without_unused(program).jaxpr
    return Counts(_dependence.times_computed(used, _TRAINED), _dependence.times_computed(used, _SECURE))


def ignores_key(program: ClosedJaxpr, is_key: Sequence[bool]) -> bool:
    """Whether a training in such a program draws from a key that does not come from these inputs."""
    used = dataflow.without_unused(program)
    return not all(_dependence.of_labelled(used, is_key, _TRAINED))


def _counted(values: Tree, key: jax.Array, label: str) -> Tree:
    """Ties one labelled number to all values. It reads the key, so that a `vmap` over keys multiplies it."""
    if not _tracing.now().labels_noise:
        return values
    flag = checkpoint_name(jax.random.bernoulli(key), label)
    return jax.tree.map(lambda x: jnp.where(flag, x, x), values)


def check_examples(where: str, work: ClientWork, why: str) -> None:
    """Raises a `ValueError` if the noise of `work` protects single examples, which a method uses as `why` says."""
    if work.by_example:
        raise ValueError(
            f"{where}(work): {where} cannot be combined with DP-SGD, because {why}, which DP-SGD does not protect. "
            f"Train without DP-SGD, or use plain FedAvg without {where}."
        )


def check_messages(declaration: Declaration, sent: Sequence[Message]) -> None:
    """Refuses those of a method's messages that its noise for examples or for clients does not cover."""
    name, work = declaration.name, declaration.parts.work
    for message in sent:
        if work is not None and message.reads_examples:
            check_examples(name, work, message.reads_examples)
        if work is not None and message.further_gradients:
            check_examples(name, work, message.further_gradients)
        if has_noise(declaration) and _is_seen_singly(message):
            raise ValueError(
                f"{name}(summed_as=...): clients send {message.name}, which the DP noise does not cover. For a DP "
                "guarantee, use a method that sends only model updates, such as fedavg."
            )


def check_bypasses(declaration: Declaration, sent: Sequence[Message], state: Tree) -> None:
    """Refuses those of a method's messages that bypass its secure sum, or the noise of an uplink in its `state`."""
    is_secure = getattr(declaration.parts.summed_as, "by_clients", False)
    for message in filter(bypasses_uplink, sent):
        OwnNoise.refuse_in(
            state,
            declaration.name,
            f"clients send {message.name}",
            "use a method that sends only model updates, such as fedavg",
        )
        if is_secure and _is_seen_singly(message):
            raise ValueError(
                f"{declaration.name}(summed_as=...): clients send {message.name} outside the secure sum, so the "
                "server would see these values for each single client. Run this method without a secure sum (in "
                "compare, with secure_sum=none), or use one that sends only model updates, such as fedavg."
            )


def bypasses_uplink(message: Message) -> bool:
    """Whether clients send a message beside their update."""
    return message.up is not None and message.name != UPDATE.name


def _is_seen_singly(message: Message) -> bool:
    return message.up is not None and not message.summed


def has_noise(declaration: Declaration) -> bool:
    """Whether a method adds noise to the sum of its messages."""
    return getattr(declaration.parts.summed_as, "apart", 0) > 0


def handles_noise(gradient_fn: Callable) -> Callable:
    """Marks the `gradient_fn` of a method that `privacy.private_examples` need not examine, and returns it.

    The method declares `further_gradients` to refuse DP-SGD, or it sends only one of the gradients that it takes.
    """
    return _marks.add(gradient_fn, under_dp="handles noise")


class OwnNoise(NamedTuple):
    """The state of an uplink whose noise covers one message in a round."""

    @property
    def generator(self) -> str:
        """See `_draws.Drawing`."""
        return _draws.NOISE

    @classmethod
    def refuse_in(cls, state: Tree, where: str, why: str, cure: str) -> None:
        """Raises a `ValueError` if an uplink with this state has such noise, which a method does not consider."""
        if any(node.generator == _draws.NOISE for node in nodes(state, (cls, _draws.Later))):
            raise ValueError(
                f"{where}(...): {why}, so privacy.local_gaussian does not give its local DP guarantee. "
                f"{cure[:1].upper()}{cure[1:]}."
            )


_draws.Drawing.register(OwnNoise)
