"""`jit` for functions whose clients may run side by side."""

import contextlib
import functools
import inspect
import threading
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp

from jfed import _cpu, _reverse, tree
from jfed._base import _running, _tracing, _validate
from jfed._cpu._cores.operations import check_version, holds_map, read
from jfed._cpu._cores.plan import Plan, started
from jfed._distributed import _closures, _explicit, _varying
from jfed._host import _machine, _stopwatch
from jfed._jax import compatibility, programs, transfers, unread
from jfed._programs import _executables
from jfed._training import _whole_batches
from jfed._user_code import _purity
from jfed.core import Cohort

_KEPT = 64
"""Number of cut programs that a function keeps; the one that was not used for longest goes first."""

_KNOWN = 1024
"""Number of signatures for which a function knows that there is nothing to cut: small rounds take less than a trace."""


def jit(function: Callable, *, donate: int | None = None, inline: bool = False) -> "Jitted":
    """Like `jax.jit`, and runs the parts of `side_by_side` maps on the cores of the CPU.

    Results may reuse the memory of argument `donate`.
    """
    return Jitted(_purity.checked(function), donate, inline)


def jit_round(round_fn: Callable) -> "Jitted":
    """Compiles the round of an algorithm. Within another round it is only traced, since that has been `entered`."""
    return _JittedRound(round_fn)


def entered(round_fn: Callable) -> Callable:
    """The same round on automatic mesh axes, which a CPU computes by kernels if its model gains from them.

    This holds for all rounds that it calls, and `jax.grad` goes through their loops. The caller checks that it is pure.
    """
    reversible = _reverse.calling(_running.as_step(round_fn), _reverse.check_round)

    @functools.wraps(round_fn)
    def outermost(*args: Any, **kwargs: Any) -> Any:
        with _in_round():
            if compatibility.checks_types():
                return _varying.on_each_device("round", functools.partial(reversible, **kwargs), *args)
            return reversible(*args, **kwargs)

    # A round that is written for explicit axes leaves it to those within it to change the axes.
    return _explicit.on_given_mesh(_cpu.with_kernels(outermost), as_given=_cpu.with_kernels(reversible))


@contextlib.contextmanager
def _in_round() -> Iterator[None]:
    """An inner function that named the context variable could not be pickled."""
    before = _tracing.is_in_round.set(programs.is_compiling())
    try:
        yield
    finally:
        _tracing.is_in_round.reset(before)


class Jitted:
    """A compiled function; attributes such as `lower` are those that `jax.jit` gives."""

    # `functools.wraps` copies `__dict__` to a wrapper, which must get neither the programs nor the lock.
    __slots__ = "__dict__", "__weakref__", "_donate", "_jitted", "_lock", "_made_of", "_plans", "_uncut"

    def __init__(self, function: Callable, donate: int | None, inline: bool):
        given_up = () if donate is None else (donate,)
        self._jitted = jax.jit(function, donate_argnums=given_up, inline=inline and jax.Inline.JAX_EARLY)
        self._donate = donate
        self._plans: dict[Any, Plan] = {}
        self._uncut: dict[tuple, bool] = {}  # by the signature of its arguments, whether a program is worth keeping
        self._lock = threading.RLock()  # so that threads do not compile the same program at once
        functools.update_wrapper(self, function)
        self._made_of: tuple = function, donate, inline

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name == "_jitted":
            raise AttributeError(name)
        return getattr(self._jitted, name)

    def __getstate__(self) -> tuple[tuple, dict[str, Any]]:
        """A pickled function keeps its marks, and compiles again."""
        return self._made_of, vars(self)

    def __setstate__(self, state: tuple[tuple, dict[str, Any]]) -> None:
        made_of, attributes = state
        type(self).__init__(self, *made_of)
        vars(self).update(attributes)

    def __copy__(self) -> "Jitted":
        return self

    def __deepcopy__(self, memo: dict) -> "Jitted":
        return self

    def is_cut(self) -> bool:
        """Whether a program of this function has run in several steps."""
        return bool(self._plans)

    def _cache_size(self) -> int:
        """The number of programs, as `jax.jit` counts them."""
        others = len(self._plans) + _closures.count(self._jitted)
        return self._jitted._cache_size() + others  # type: ignore[attr-defined]

    def clear_cache(self) -> None:
        """Frees all programs of this function."""
        self._plans.clear()
        self._uncut.clear()
        _closures.forget(self._jitted)
        self._jitted.clear_cache()  # type: ignore[attr-defined]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        with _validate.Briefly():
            return self._called(args, kwargs)

    def _called(self, args: tuple, kwargs: dict[str, Any]) -> Any:
        if kwargs:
            args = inspect.signature(self.__wrapped__).bind(*args, **kwargs).args
        leaves = jax.tree.leaves(args)
        _check_on_device(leaves)
        signature = _signature(args)
        device = None if signature in self._uncut else _cpu_of(leaves)
        plan, results = (None, None) if device is None else self._planned(args, device)
        if plan is None:
            call = _executables.call if _executables.are_reused() or self._uncut.get(signature) else _closures.call
            try:
                return call(self._jitted, 0, *args, donated=self._donated(args))
            except Exception:
                # A `vmap` over an explicit axis, such as one over seeds, splits arrays whose types did not show it.
                if _validate.is_concrete(leaves) or _explicit.mesh_of(leaves) is None:
                    raise
                return _explicit.called(self._jitted, *args, specs=lambda found: _explicit.mirrored_specs(found, args))
        # An array that shares the memory of one of numpy's must not be given up.
        donated = self._donated(args)
        arrays = [x if isinstance(x, jax.Array) else jnp.array(x, copy=i in donated) for i, x in enumerate(leaves)]
        with jax.default_device(device), transfers.own():
            return jax.tree.unflatten(results, plan(*arrays))

    def prepare(self, *args: Any) -> None:
        """Starts to compile for these arguments on other threads; shapes may stand for arrays."""
        device = _cpu_of(jax.tree.leaves(args))
        if device is None or self._planned(args, device, wait=False)[0] is None:
            _executables.prepared(self._jitted, 0, *args, donated=self._donated(args))

    def _planned(self, args: tuple, device: jax.Device, *, wait: bool = True) -> tuple[Plan | None, Any]:
        """The steps of the program, unless it stays whole, and the structure of its results."""
        with _stopwatch.doing("compiling"), _machine.garbage_kept():
            traced = self._jitted.trace(*args)
            with jax.default_device(device), transfers.own(), self._lock:
                plan = self._plans.pop((traced.jaxpr, device), None)
                with _left_whole_on_errors():
                    plan = plan or _cut(traced.jaxpr, jax.tree.leaves(args), self._donated(args))
                    if plan is not None:
                        if wait:
                            plan.wait()
                        self._plans[traced.jaxpr, device] = plan
                        if len(self._plans) > _KEPT:
                            del self._plans[next(iter(self._plans))]
                        return plan, jax.tree.structure(traced.out_info)
        if len(self._uncut) >= _KNOWN:
            self._uncut.clear()
        self._uncut[_signature(args)] = _executables.is_worth_keeping(traced.jaxpr)
        return None, None

    def _donated(self, args: tuple) -> range:
        """The leaves whose memory may be used."""
        if self._donate is None:
            return range(0)
        first = len(jax.tree.leaves(args[: self._donate]))
        return range(first, first + len(jax.tree.leaves(args[self._donate])))


class _JittedRound(Jitted):
    __slots__ = ("_within_round",)

    def __init__(self, round_fn: Callable):
        super().__init__(_purity.checked(entered(round_fn)), None, inline=True)
        self._within_round = jax.jit(round_fn, inline=jax.Inline.JAX_EARLY)
        self._made_of = (round_fn,)

    def clear_cache(self) -> None:
        super().clear_cache()
        self._within_round.clear_cache()  # type: ignore[attr-defined]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if not _tracing.is_in_round.get():
            cohorts = [x for x in (*args, *kwargs.values()) if isinstance(x, Cohort)]
            with _whole_batches.of(lambda: cohorts[0].size) if cohorts else contextlib.nullcontext():
                return super().__call__(*args, **kwargs)
        _check_on_device(jax.tree.leaves((args, kwargs)))
        return self._within_round(*args, **kwargs)


def _check_on_device(leaves: list) -> None:
    if any(isinstance(x, tree.OffDevice) for x in leaves):
        raise ValueError(
            "round(state): the client states are stored off the device, so round cannot be called directly. Call "
            "run.step(method, state, cohort, key) instead."
        )


def _signature(args: tuple) -> tuple:
    leaves, structure = jax.tree.flatten(args)
    return structure, *((getattr(x, "shape", ()), getattr(x, "dtype", type(x))) for x in leaves)


def _cut(trace: Any, values: list, donated: range) -> Plan | None:
    """The program in several steps; None if it has no maps, or closes over values of an outer trace."""
    check_version()
    takes_all = len(trace.in_avals) == len(values)
    if not takes_all or not _validate.is_concrete(trace.consts) or not holds_map(trace.jaxpr):
        return None
    if any(map(_closures.is_split, trace.consts)):  # it runs on their devices
        return None
    body = read(trace)
    return started(body, values, [body.given[i] for i in donated])


def _left_whole_on_errors() -> contextlib.AbstractContextManager:
    """If the program itself is at fault, `jax.jit` says so."""
    return unread.reading(
        "So clients train on one core. To use all cores, call jfed.mesh.use_cores() first, and give "
        "client_map=clients.sharded(jfed.mesh.make(), clients.lanes(1)) to the method"
    )


def _cpu_of(leaves: list) -> jax.Device | None:
    """The one CPU device on which a function of these arrays would run now; None if it is traced or on others."""
    if jax.config.jax_disable_jit or not _validate.is_concrete((leaves, here := programs.zero_here())):
        return None
    chosen = {device for x in leaves if isinstance(x, jax.Array) and x.committed for device in x.devices()}
    (device, *others) = chosen or here.devices()
    return device if device.platform == "cpu" and not others else None
