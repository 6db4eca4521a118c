"""`jit` for functions whose clients may run side by side."""

import functools
import inspect
import threading
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jfed import _cpu, _machine, _validate, tree
from jfed._cpu._cores.operations import check_version, holds_map, read
from jfed._cpu._cores.plan import Plan, compiled
from jfed._distributed import _closures, _explicit
from jfed._programs import _jaxpr

_KEPT = 64
"""Number of cut programs that a function keeps; the one that was not used for longest goes first."""

_KNOWN = 1024
"""Number of signatures for which a function knows that there is nothing to cut: small rounds take less than a trace."""


def jit(function: Callable, *, donate: int | None = None, inline: bool = False) -> "Jitted":
    """Like `jax.jit`, and runs the parts of `side_by_side` maps on the cores of the CPU.

    Results may reuse the memory of argument `donate`.
    """
    return Jitted(function, donate, inline)


def jit_round(round_fn: Callable) -> "Jitted":
    """Compiles the round of an algorithm, which a CPU computes by kernels if its model gains from them."""
    return jit(_explicit.on_given_mesh(_cpu.with_kernels(round_fn)), inline=True)


class Jitted:
    """A compiled function; attributes such as `lower` are those that `jax.jit` gives."""

    def __init__(self, function: Callable, donate: int | None, inline: bool):
        given_up = () if donate is None else (donate,)
        self._jitted = jax.jit(function, donate_argnums=given_up, inline=inline)
        self._donate = donate
        self._plans: dict[Any, Plan] = {}
        self._uncut: set[tuple] = set()
        self._lock = threading.RLock()  # so that threads do not compile the same program at once
        functools.update_wrapper(self, function)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name == "_jitted":
            raise AttributeError(name)
        return getattr(self._jitted, name)

    def __copy__(self) -> "Jitted":
        return self

    def __deepcopy__(self, memo: dict) -> "Jitted":
        return self

    def is_cut(self) -> bool:
        """Whether a program of this function has run in several steps."""
        return bool(self._plans)

    def _cache_size(self) -> int:
        """The number of programs, as `jax.jit` counts them."""
        return self._jitted._cache_size() + len(self._plans)  # type: ignore[attr-defined]

    def clear_cache(self) -> None:
        """Frees all programs of this function."""
        self._plans.clear()
        self._uncut.clear()
        self._jitted.clear_cache()  # type: ignore[attr-defined]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if kwargs:
            args = inspect.signature(self.__wrapped__).bind(*args, **kwargs).args
        leaves, structure = jax.tree.flatten(args)
        if any(isinstance(x, tree.OffDevice) for x in leaves):
            raise ValueError("round(state): its client states are off the device; call run.step(method, state, ...).")
        kinds = [(getattr(x, "shape", ()), getattr(x, "dtype", type(x))) for x in leaves]
        signature = (structure, *kinds)
        if signature in self._uncut or (device := _cpu_of(leaves)) is None:
            return self._whole(args)
        with _machine.garbage_kept():
            traced, donated = self._jitted.trace(*args), self._donated(args)
        # An array that shares the memory of one of numpy's must not be given up.
        arrays = [x if isinstance(x, jax.Array) else jnp.array(x, copy=i in donated) for i, x in enumerate(leaves)]
        with jax.default_device(device):
            with self._lock, _machine.garbage_kept():
                plan = self._plans.pop((traced.jaxpr, device), None) or self._cut(traced.jaxpr, arrays, donated)
                if plan is not None:
                    self._plans[traced.jaxpr, device] = plan
                    if len(self._plans) > _KEPT:
                        del self._plans[next(iter(self._plans))]
            if plan is not None:
                return jax.tree.unflatten(jax.tree.structure(traced.out_info), plan(*arrays))
        if len(self._uncut) >= _KNOWN:
            self._uncut.clear()
        self._uncut.add(signature)
        return self._whole(args)

    def _whole(self, args: tuple) -> Any:
        """Calls the function as one program."""
        if not _closures.exist():
            return self._jitted(*args)
        return _closures.call(self._jitted, 0, *args, donated=self._donated(args))

    def _donated(self, args: tuple) -> range:
        """The leaves whose memory may be used."""
        if self._donate is None:
            return range(0)
        first = len(jax.tree.leaves(args[: self._donate]))
        return range(first, first + len(jax.tree.leaves(args[self._donate])))

    def _cut(self, trace: Any, arrays: list, donated: range) -> Plan | None:
        """The program in several steps; None if it has no maps, or closes over values of an outer trace."""
        try:
            check_version()
            takes_all = len(trace.in_avals) == len(arrays)
            if not takes_all or not _validate.is_concrete(trace.consts) or not holds_map(trace.jaxpr):
                return None
            if any(map(_closures.is_split, trace.consts)):  # it runs on their devices
                return None
            body = read(trace)
            return compiled(body, arrays, [body.given[i] for i in donated])
        except Exception as error:  # if the program itself is at fault, `jax.jit` says so
            _jaxpr.warn_unread(
                error,
                "Clients train on one core. For all cores, call jfed.mesh.use_cores() first and give "
                "client_map=clients.sharded(jfed.mesh.make(), clients.lanes(1))",
            )
            return None


def _cpu_of(leaves: list) -> jax.Device | None:
    """The one CPU device on which a function of these arrays would run now; None if it is traced or on others."""
    if jax.config.jax_disable_jit or not _validate.is_concrete((leaves, here := jnp.zeros(()))):
        return None
    chosen = {device for x in leaves if isinstance(x, jax.Array) and x.committed for device in x.devices()}
    (device, *others) = chosen or here.devices()
    return device if device.platform == "cpu" and not others else None
