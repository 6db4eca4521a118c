"""Refuses a traced function that draws from a generator of the host, keeps state in Python, or needs a traced value.

Python runs such a function only while JAX traces it, so all clients and rounds would repeat one draw or one count. Two
things must hold for a refusal: a variable or a generator has changed during the trace, and the source shows that it
reaches a result. So counters of traces, logs and caches are allowed, and so is whatever cannot be told.

Also allowed are lazy initialisation, generators that are seeded within the function, the bodies of callbacks, and the
initialisers of a layer's parameters, as in `self.param` or a function for `kernel_init=` of Flax. These initialisers
reach no result, except within `init`. A draw counts even if only its shape is used, and all branches of a function are
read, also those that a run does not take.
"""

import contextlib
import functools
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import jax

from jfed import messages
from jfed._base import _marks, _validate
from jfed._jax import compatibility
from jfed._user_code import _variables
from jfed._user_code._purity import _snapshot
from jfed._user_code._purity._snapshot import Snapshot
from jfed._user_code._values import NeedsValue

_NEEDS_VALUE = (  # each before its bases
    jax.errors.TracerBoolConversionError,
    jax.errors.ConcretizationTypeError,
    jax.errors.TracerArrayConversionError,
    jax.errors.TracerIntegerConversionError,
    jax.errors.NonConcreteBooleanIndexError,
)
_IN_PYTHON = (
    "Only the client function of algorithms.eager and the round function of algorithms.in_python run as plain Python"
)


class Impure(messages.ResultInDoubt, _validate.RefusedCode):
    """A function is not pure. Like a doubt it may be raised only once, since JAX keeps the traces within it."""


@functools.cache
def _needs_value_as(kind: type[Exception]) -> type[NeedsValue]:
    """The refusal that replaces an error of this class, and is still caught as one."""
    return NeedsValue if issubclass(NeedsValue, kind) else type("NeedsValue", (NeedsValue, kind), {})


def checked(function: Callable) -> Callable:
    """The same function, to be traced, which applies the rule to all that it holds."""

    @functools.wraps(function)
    def checked_fn(*args: Any, **kwargs: Any) -> Any:
        with tracing(function):
            return function(*args, **kwargs)

    checked_fn.__name__ = getattr(_marks.behind_partial(function), "__name__", "round")  # which names the program
    return checked_fn


@contextlib.contextmanager
def tracing(*parts: Any) -> Iterator[None]:
    """Applies the rule to the user's functions within some parts, which the block traces.

    Raises:
      Impure: if the result of one depends on a draw of the host, or on a variable that it changes.
      NeedsValue: in place of JAX's error, if one gives a traced array to numpy, `float` or `if`, or as a shape.
    """
    entries = [] if jax.config.jax_disable_jit else _snapshot.entries(parts)
    if not entries:
        yield
        return
    before = Snapshot([*(entry for entry, _ in entries), *_snapshot.global_generators().values()])
    try:
        yield
    except jax.errors.UnexpectedTracerError:
        _refuse_impure(entries, before)
        raise
    except (TypeError, ValueError, IndexError, RuntimeError) as error:
        if (refusal := _explained(error, entries)) is None:
            raise
        raise refusal from error
    _refuse_impure(entries, before)


@contextlib.contextmanager
def round_in_python(where: str, round: Callable, state: Any, argument: str = "round") -> Iterator[None]:
    """Raises `Impure` if a round or a client in Python, which the block calls, keeps something outside its `state`."""
    entries = _snapshot.entries(round)
    before = Snapshot(entry for entry, _ in entries)
    yield
    if not (changes := before.changes()):
        return
    kept = {*Snapshot([state]).holders, *map(id, _snapshot.global_generators().values())}
    changes = {place: x for place, x in changes.items() if place[0] not in kept}
    if (read := _first_read(entries, changes, may_draw=False, is_traced=False)) is not None:
        fix = "Draw from `server.rng`" if read.is_draw and argument == "round" else "Keep it in `state`"
        raise Impure(
            f"{where}({argument}): it changes and reads `{read.text}` at {Path(read.file).name}:{read.line}. jfed "
            f"neither saves nor resets this value, so a resumed run or the next seed would differ. {fix}."
        )


def _first_read(entries: list[tuple[Any, str]], changes: dict, *, may_draw: bool, is_traced: bool) -> Any:
    if not changes and not may_draw:
        return None
    from jfed._user_code._purity import _flow, _ledger  # imported here, since few programs get so far

    with contextlib.suppress(Exception):  # code that cannot be followed is allowed
        flow, again = (
            _flow.Flow(_ledger.Ledger(changes, is_traced=is_traced), sees_unseeded=may_draw) for _ in range(2)
        )
        if (read := flow.first(x for x, _ in entries)) is None or read.is_draw:
            return read
        # A function that another one calls may read what that has stored for it.
        return again.first(x for x, _ in entries if (_snapshot.called(x) or [None])[0] not in flow.called)
    return None


def _refuse_impure(entries: list[tuple[Any, str]], before: Snapshot) -> None:
    read = _first_read(entries, before.changes(), may_draw=before.names_any(_snapshot.MAKERS), is_traced=True)
    if read is None:
        return
    argument = _argument_at(entries, read.file, read.line)
    start = f"{_named(read.function, argument)} at {Path(read.file).name}:{read.line}"
    if read.is_draw:
        raise Impure(
            f"{start} draws from a generator outside JAX with `{read.text}`, so the compiled program would reuse one "
            "draw for all clients and rounds. Use jax.random with the key that the function gets, such as client.key, "
            f"batch.key or server.key. {_IN_PYTHON}."
        )
    raise Impure(
        f"{start} reads `{read.text}`, a Python variable that would change only once, when JAX traces the code, and "
        "not in each round. Keep the value in `state=` or `memory=` of algorithms.build or in an optax state, or "
        f"count rounds with server.round. {_IN_PYTHON}."
    )


def _explained(error: Exception, entries: list[tuple[Any, str]]) -> NeedsValue | None:
    """The refusal for an error of JAX in a user's line, also if a library has made an error of its own of that."""
    has_class = any(isinstance(x, _NEEDS_VALUE) for x in (error, error.__cause__))
    if isinstance(error, NeedsValue) or not (has_class or compatibility.is_about_traced_size(error)):
        return None
    frames = list(traceback.walk_tb(error.__traceback__))
    own = [i for i, (frame, _) in enumerate(frames) if _variables.is_users_file(frame.f_code.co_filename)]
    if not own or any(x.f_globals.get("__name__", "").startswith("jfed.") for x, _ in frames[own[-1] :]):
        return None
    lines = [(frames[i][0].f_code.co_filename, frames[i][1]) for i in reversed(own)]
    argument = next(filter(None, (_argument_at(entries, *line) for line in lines)), "")
    kind = next(kind for kind in (*_NEEDS_VALUE, IndexError, RuntimeError, Exception) if isinstance(error, kind))
    return _needs_value_as(kind)(
        f"{_named(frames[own[-1]][0].f_code.co_name, argument)} at {Path(lines[0][0]).name}:{lines[0][1]} needs the "
        "value of an array that JAX is tracing, for example for numpy, scikit-learn, float(), .item(), `if`, a shape "
        "or a boolean mask. Use jax.numpy and jnp.where instead, and inspect values with --debug or run.debug. "
        f"{_IN_PYTHON}."
    )


def _argument_at(entries: list[tuple[Any, str]], file: str, line: int) -> str:
    """The argument, such as "update", whose function has a line; "" if there is none."""
    for entry, argument in entries:
        function, _, _ = _snapshot.called(entry) or (None, (), {})
        if function is not None and function.__code__.co_filename == file:
            last = max(end or 0 for _, end, _, _ in function.__code__.co_positions())
            if function.__code__.co_firstlineno <= line <= last:
                return argument
    return ""


def _named(function: str, argument: str) -> str:
    if function == argument or (argument and function.startswith("<")):
        return f"`{argument}`"
    return f"`{function}` (in `{argument}`)" if argument else f"`{function}`"
