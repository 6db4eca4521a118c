"""Keeps `jax.transfer_guard` from reporting jfed's own constants and counters, so that it shows a user's arrays."""

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np


def own() -> contextlib.AbstractContextManager:
    """Within this block, values may pass from the host to a device."""
    return jax.transfer_guard_host_to_device("allow")


def counter(t: int | jax.Array) -> int | jax.Array:
    """A number as an argument of a compiled program."""
    return jax.device_put(t) if _is_guarded() else t


def only_of_arguments(function: Callable, within: Callable[[], Any] = contextlib.nullcontext) -> Callable:
    """The same function, for one that makes constants outside a program. Arrays of numpy that it gets are reported.

    `within` makes a further context for each call, which then needs no wrapper and no frame of its own.
    """

    @functools.wraps(function)
    def guarded(*args: Any, **kwargs: Any) -> Any:
        with within():
            if not _is_guarded():
                return function(*args, **kwargs)
            for x in jax.tree.leaves((args, kwargs)):
                if isinstance(x, np.ndarray):
                    jnp.asarray(x)
            with own():
                return function(*args, **kwargs)

    is_wrapped = getattr(function, "__code__", None) is guarded.__code__  # type: ignore[attr-defined]
    return function if is_wrapped else guarded


def _is_guarded() -> bool:
    """The explicit levels ask for every transfer, and so also for jfed's."""
    return jax.config.jax_transfer_guard_host_to_device in ("log", "disallow")
