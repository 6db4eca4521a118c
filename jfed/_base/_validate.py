"""Checks of what a user hands in, made before anything compiles; traced values pass unchecked."""

import contextlib
import contextvars
import inspect
import os
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np

from jfed._base._records import Record
from jfed._host import _interrupts, _torch

EXAMPLES: contextvars.ContextVar[Any] = contextvars.ContextVar("examples", default=None)
"""The examples of the program that is being called. Its trace sees no values, so it looks for wrong labels here."""

BATCH: contextvars.ContextVar[Any] = contextvars.ContextVar("batch", default=None)
"""The batch that a loss or metrics are being traced on, as they were given it."""

# For each argument: whether a value can be one, how many arguments it is called with, and the cure.
_PARTS: dict[str, tuple[Callable[[Any], bool], int, str]] = {
    "algorithm": (lambda x: hasattr(x, "round"), 0, "it must be a method, such as algorithms.fedavg(work)"),
    "key": (
        lambda x: not isinstance(x, int | np.integer),
        0,
        "key must be a JAX random key; make a key with jax.random.key({})",
    ),
    "loss": (callable, 3, "it must be a function of (params, batch, key), such as models.cross_entropy(model)"),
    "metrics": (callable, 2, "metrics must be a function of (params, batch), such as models.metrics(model)"),
    "model": (
        lambda x: hasattr(x, "apply") and not _torch.is_a(x, "nn.Module"),
        0,
        "it must be a jfed Model. Call the function that builds the model, as in models.two_nn(), or convert your own "
        "model with models.from_nnx, from_torch or from_pair",
    ),
    "params": (
        lambda x: not any(map(inspect.isfunction, x if isinstance(x, tuple | Record) else [x])),
        0,
        "params must be a tree of arrays. Create them with model.init(key), or get the trained ones with "
        "method.params(state)",
    ),
    "population": (
        lambda x: hasattr(x, "start") and hasattr(x, "size"),
        0,
        "it must be a Population of clients. Create one with data.by_owner(examples, owner) or data.from_clients(list)",
    ),
    "sampler": (callable, 0, "it must be a function, such as sampling.uniform(10, steps=work.steps)"),
    "steps": (callable, 0, "steps must be a function of a client's size. Pass steps=work.steps to the sampler"),
    "work": (
        lambda x: hasattr(x, "step"),
        0,
        "it must be a ClientWork, such as local.sgd(loss, optax.sgd(0.1), batch_size=10)",
    ),
}


def is_concrete(value: Any) -> bool:
    """Whether every leaf of `value` has a value now, rather than inside a traced program."""
    import jax  # not above, because `jfed.launch` starts sooner without it

    return not any(isinstance(leaf, jax.core.Tracer) for leaf in jax.tree.leaves(value))


def is_whole(value: Any, low: int = 0) -> bool:
    """Whether `value` is a whole number, of Python or numpy, of at least `low`."""
    return not isinstance(value, bool) and isinstance(value, int | np.integer) and value >= low


def shown(value: Any, form: Callable[[Any], str] = repr) -> str:
    """Writes a value for an error message: on one line, and without its middle if it is long."""
    text = " ".join(line.strip() for line in form(value).splitlines())
    return text if len(text) <= 80 else f"{text[:45]} ... {text[-30:]}"


def whole_number(where: str, name: str, value: Any, cure: str, *, low: int = 0) -> None:
    """Raises a `ValueError` unless `value` is a whole number of at least `low`."""
    if not is_whole(value, low):
        raise ValueError(f"{where}({name}={shown(value)}): {name} must be a whole number of at least {low}; {cure}.")


def at_least_one(where: str, name: str, value: Any, cure: str) -> None:
    """Raises a `ValueError` unless `value` is a whole number of at least 1.

    >>> at_least_one("lanes", "width", 0, "a good start is 16")
    Traceback (most recent call last):
    ...
    ValueError: lanes(width=0): width must be a whole number of at least 1; a good start is 16.
    """
    if not is_whole(value, 1):
        raise ValueError(f"{where}({name}={shown(value)}): {name} must be a whole number of at least 1; {cure}.")


def one_input(where: str, x: Any, cure: str = "Join the inputs into one array") -> None:
    """Refuses an "x" that is a tuple, list or dict of arrays."""
    if isinstance(x, tuple | list | Mapping):
        raise ValueError(f"{where}: it takes one array, and 'x' has several inputs. {cure}.")


def positive(where: str, name: str, value: Any, cure: str) -> None:
    """Raises a `ValueError` unless `value` is traced or a finite number above 0."""
    if is_concrete(value) and not (np.ndim(value) == 0 and np.isfinite(value) and value > 0):
        raise ValueError(f"{where}({name}={shown(value)}): {name} must be a finite number above 0; {cure}.")


def within(where: str, name: str, value: Any, low: float, high: float, cure: str) -> None:
    """Raises a `ValueError` unless `value` is traced or lies in [low, high]."""
    if is_concrete(value) and not (np.ndim(value) == 0 and low <= value <= high):
        raise ValueError(f"{where}({name}={shown(value)}): {name} must lie in [{low}, {high}]; {cure}.")


def at_least_zero(where: str, name: str, value: Any, cure: str) -> None:
    """Raises a `ValueError` unless `value` is traced or a finite number of at least 0."""
    if is_concrete(value) and not (np.ndim(value) == 0 and np.isfinite(value) and value >= 0):
        raise ValueError(f"{where}({name}={shown(value)}): {name} must be a finite number of at least 0; {cure}.")


def flags(where: str, **given: Any) -> None:
    """Raises a `ValueError` unless each is True or False."""
    for name, value in given.items():
        if not isinstance(value, bool | np.bool_):
            raise ValueError(f"{where}({name}={shown(value)}): {name} must be True or False.")


def parts(where: str, **given: Any) -> None:
    """Raises a `ValueError` if one part of an experiment is given for another, such as a model for a loss.

    >>> parts("scan_rounds", sampler=10)
    Traceback (most recent call last):
    ...
    ValueError: scan_rounds(sampler=10): it must be a function, such as sampling.uniform(10, steps=work.steps).
    """
    for name, value in given.items():
        can_be, arguments, cure = _PARTS[name]
        fits = can_be(value)
        if fits and arguments:
            with contextlib.suppress(TypeError, ValueError):  # some builtins have no signature
                signature, fits = inspect.signature(value, follow_wrapped=False), False
                fits = bool(signature.bind_partial(*range(arguments)))
        if not fits:
            found = f"<function {value.__name__}>" if inspect.isfunction(value) else type(value).__name__
            found = "array" if hasattr(value, "shape") else found
            found = str(value) if isinstance(value, int | float | np.number | None) else found
            raise ValueError(f"{where}({name}={found}): {cure.format(found)}.")


def listed(given: Any) -> list[Any]:
    """Returns the names or paths that a user gives as a list; a single one needs no brackets.

    >>> listed("zip"), listed(("zip", "age"))
    (['zip'], ['zip', 'age'])
    """
    return [given] if isinstance(given, str | os.PathLike) else list(given)


def one_of(where: str, **given: Any) -> Any:
    """Returns the value of an argument that may be given under one of several names, or None.

    >>> one_of("compare", optimizer=None, client_optimizer=3)
    3
    """
    found = {name: value for name, value in given.items() if value is not None}
    if len(found) > 1:
        raise ValueError(f"{where}({', '.join(found)}): these name the same argument; give only {next(iter(found))}.")
    return next(iter(found.values()), None)


def new_metrics(where: str, metrics: Mapping[str, Any], *names: str) -> None:
    """Raises a `ValueError` if a method has a metric of a name that `where` adds to its metrics.

    >>> new_metrics("paying", {"loss": 0, "paid": 1}, "paid")
    Traceback (most recent call last):
    ...
    ValueError: paying(algorithm): the method already has a metric 'paid', and paying adds one with the same name. ...
    """
    if taken := [name for name in names if name in metrics]:
        raise ValueError(
            f"{where}(algorithm): the method already has a metric {taken[0]!r}, and {where} adds one with the same "
            "name. Rename the method's metric, or, if another wrapper adds it, keep only one of the two wrappers."
        )


def no_auction(where: str, metrics: Mapping[str, Any]) -> None:
    """Refuses a method that holds an auction inside `where`, which would count clients that are not bought."""
    if "paid" in metrics:
        raise ValueError(
            f"{where}(algorithm): an auction inside this algorithm selects the clients, so {where} would count clients "
            f"that lose the auction and do not train. Put incentives.paying around {where}, not inside it."
        )


class RefusedCode(ValueError):
    """A user's function does something that jfed cannot follow; the message says where, so no frames are needed."""


class Briefly:
    """A context that takes the frames of jfed, JAX and PyTorch out of a `RefusedCode`, unless JFED_TRACEBACK is set."""

    def __enter__(self) -> None:
        """Does nothing; the frames of `contextlib` would stay in the traceback."""

    def __exit__(self, kind: Any, error: BaseException | None, frames: Any) -> None:
        """Lets the error go on from the caller's line, and an interrupt as one line."""
        if isinstance(error, KeyboardInterrupt):
            _interrupts.shorten(error)
        if isinstance(error, RefusedCode) and not os.environ.get("JFED_TRACEBACK"):
            error.__traceback__, error.__cause__ = None, None
            vars(error).pop("__notes__", None)  # JAX's, about the frames that it has removed


def takes(function: Callable[..., Any], name: str) -> bool:
    """Whether a user's function has an argument of this name; `**kwargs` do not count.

    >>> takes(lambda params, batch, key, real: 0, "real"), takes(lambda params, batch, **rest: 0, "real")
    (True, False)
    """
    try:
        argument = inspect.signature(function).parameters.get(name)
    except (TypeError, ValueError):  # some builtins have no signature
        return False
    return argument is not None and argument.kind not in (argument.VAR_KEYWORD, argument.POSITIONAL_ONLY)


@contextlib.contextmanager
def leaf_names(where: str, function: str, examples: Any) -> Iterator[None]:
    """Raises a `ValueError` where a function of the user's looks up a leaf that `examples` do not have.

    >>> with leaf_names("evaluate", "metrics", {"pixels": 0}):
    ...     {"pixels": 0}["x"]
    Traceback (most recent call last):
    ...
    ValueError: evaluate(examples with 'pixels'): the metrics function looks up 'x', but the examples have no ...
    >>> pair = 0, 1
    >>> with leaf_names("evaluate", "metrics", pair):
    ...     pair["x"]
    Traceback (most recent call last):
    ...
    ValueError: evaluate(examples of type tuple): the metrics function looks up keys in ... {"x": ..., "y": ...}.
    """
    before = BATCH.set(examples)
    try:
        yield
    except AttributeError as error:
        if error.obj is not examples or not isinstance(examples, Mapping) or not hasattr(np.ndarray, error.name or ""):
            raise
        raise ValueError(
            f"{where}(examples with {', '.join(map(repr, examples))}): the batch is a dict, but the {function} "
            'function treats it as an array, as model.apply does. Read the inputs with batch["x"], or use '
            "models.cross_entropy(model) and models.metrics(model)."
        ) from error
    except KeyError as error:
        missing = error.args[0] if error.args else None
        if not isinstance(examples, Mapping) or missing is None or missing in examples:
            raise
        raise ValueError(
            f"{where}(examples with {', '.join(map(repr, examples))}): the {function} function looks up {missing!r}, "
            "but the examples have no such key. Rename a key of the examples. If the lookup is in params, check the "
            "keys of params."
        ) from error
    except TypeError as error:
        is_array = hasattr(examples, "shape") and "string indexing" in str(error)
        if not is_array and not (isinstance(examples, tuple | list) and "indices must be integers" in str(error)):
            raise
        kind = "array" if is_array else type(examples).__name__
        raise ValueError(
            f"{where}(examples of type {kind}): the {function} function looks up keys in the examples, so the "
            "examples must be a dict; make them " + '{"x": ..., "y": ...}.'
        ) from error
    finally:
        BATCH.reset(before)
