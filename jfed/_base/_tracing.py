"""What a trace learns from its callers besides its arguments, because a user's function lies between them.

It is one context of JAX, so `jax.jit` keeps the traces of different values apart, and each thread has its own.
"""

import contextlib
import contextvars
from collections.abc import Iterator
from typing import Any, Literal, NamedTuple

import jax


class Tracing(NamedTuple):
    """The settings of the present trace."""

    # The machine and the run.
    absent: Any = None  # the `Accelerator` in place of this machine's
    spread: Any = None  # the `Spread` of the clients' sizes
    choices: Any = None  # the run's choices among programs
    short_batches: frozenset[int] = frozenset()  # the sizes that a loss relies on and that leave a rest
    transposed_axes: frozenset = frozenset()  # of the maps that JAX is transposing

    # How a model computes.
    is_in_model: bool = False
    is_in_step: bool = False  # of an optimizer; the gradient at running statistics is then their update
    axes_of_step: tuple | None = None  # the manual axes around a user's step, in which JAX alone adds those updates
    products_in: str | None = None  # the dtype to which mixed precision will round products
    keeps_activations: bool | None = None  # whether a step has room for all of them; None if nobody has counted
    splits_vocabulary: bool = False  # over devices, each of which then computes its logits at once
    auxiliary_caller: str | None = None  # who takes the auxiliary losses of a model

    # Analyses.
    is_probe: bool = False  # mixed precision then does not round, which would look like an influence, or hide one
    is_quiet: bool = False  # the user's code prints nothing
    labels_layers: bool = False
    labels_noise: bool | str = False
    pulls_statistics: Literal["sums", "terms", "counts"] | None = None  # which of their changes `statistics.vjp` needs

    anew: object = None  # a new object, for a function that closes over traced values


_present = jax.make_user_context(default_value=Tracing())

is_in_round = contextvars.ContextVar("is_in_round", default=False)
"""Whether a round is being compiled. It is no field of `Tracing`, so a round shares the traces of its model."""


def now() -> Tracing:
    """The settings in this thread."""
    return _present.value


@contextlib.contextmanager
def changed(**settings: Any) -> Iterator[None]:
    """Changes some fields of `Tracing` within a block."""
    with _present(now()._replace(**settings)):
        yield
