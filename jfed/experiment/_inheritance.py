"""What the function of a method inherits from the declared method that it returns, or builds on.

That method carries the calls which have made it. Their declarations fill in what the function leaves out, and their
arguments go to the functions among these, so that Per-FedAvg adapts with the rate that it was trained for.
"""

import dataclasses
import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from jfed import declare
from jfed._base import _marks
from jfed._training import _declaration
from jfed._training._declaration import Call
from jfed.core import Algorithm
from jfed.experiment import _by_name
from jfed.experiment.options import names

_OF_TEST = "tested", "adapt", "global_model", "before_test"
_STAGES = "adapt", "before_test", "test_examples"


def inherited(function: Callable, calls: Sequence[Call], *, takes_work: bool) -> declare.Method:
    """The declaration of a function, with what it inherits.

    Args:
      function: the user's.
      calls: those of declared methods that have made its result, the outermost first.
      takes_work: whether it trains by the work of the comparison; otherwise the usual values of that work stay.

    Returns:
      Its own declaration itself, if it builds on no other.
    """
    declared = _by_name.declaration(function)
    for call in _inner(function, calls):
        declared = _filled(declared, call, function, takes_work=takes_work)
    return declared


def bound(declared: declare.Method, function: Callable, algorithm: Algorithm) -> declare.Method:
    """A declaration whose functions have the arguments with which a function has made this algorithm."""
    declared = _with_arguments(declared, declared, getattr(function, "keywords", {}))
    if declared.basis is None:
        return declared
    for call in _inner(function, _declaration.of(algorithm).calls):
        declared = _with_call(declared, call)
    return declared


def with_declaration(function: Callable, declared: declare.Method) -> Callable:
    """The same function with another declaration; its folder describes the function itself."""
    heir = functools.partial(function)
    if isinstance(function, functools.partial):
        heir = functools.partial(function.func, *function.args, **function.keywords)
    return _marks.add(heir, method=declared, computes_as=_marks.behind_declaration(function))


def _inner(function: Callable, calls: Sequence[Call]) -> list[Call]:
    """The calls within a function, up to the first of one of jfed's methods, whose declaration is complete."""
    own, inner = declare.of(_marks.behind_declaration(function)), list[Call]()
    for call in calls:
        if declare.of(call.function) is not own:
            inner.append(call)
        if _by_name.is_as_it_comes(call.function):
            break
    return inner


def _filled(own: declare.Method, call: Call, function: Callable, *, takes_work: bool) -> declare.Method:
    """Fills what a declaration leaves out by that of one call."""
    basis = _by_name.declaration(call.function)
    fields: dict[str, Any] = {name: getattr(own, name) or getattr(basis, name) for name in ("test_examples", "check")}
    fields |= {"at_chance": own.at_chance or basis.at_chance, "basis": basis}
    fields["gradients"] = own.gradients or (basis.gradients and takes_work)
    if not own.states_clients:
        fields |= {"clients": basis.clients, "states_clients": basis.states_clients}
    left_out = _by_name.named(call.function).keys() | _by_name.named(function).keys()
    left_out |= set() if takes_work else {"work", *names("sgd", "recipe")}
    if own.states_test:
        left_out |= (_by_name.takes(basis.adapt) | _by_name.takes(basis.before_test)) - {*names("sgd", "recipe")}
    else:
        fields |= {name: getattr(basis, name) for name in (*_OF_TEST, "states_test")}
    usual = {name: _computed_with(x, _explicit(call)) for name, x in basis.usual.items() if name not in left_out}
    return _with_call(dataclasses.replace(own, usual=usual | dict(own.usual), **fields), call)


def _with_call(declared: declare.Method, call: Call) -> declare.Method:
    """Gives the arguments of a call to the functions that a declaration has inherited from it."""
    basis, explicit = _by_name.declaration(call.function), _explicit(call)
    parameters = inspect.signature(call.function).parameters.values()
    defaults = {one.name: one.default for one in parameters if one.default is not one.empty}
    declared = _with_arguments(declared, basis, explicit, ["check"])
    return _with_arguments(declared, basis, defaults | explicit, _STAGES)


def _with_arguments(
    declared: declare.Method,
    source: declare.Method,
    arguments: Mapping[str, Any],
    fields: Sequence[str] = (*_STAGES, "check"),
) -> declare.Method:
    """Binds arguments to those functions of a declaration that come from a source."""
    changes: dict[str, Any] = {}
    for name in fields:
        function = getattr(source, name)
        is_from_source = _marks.behind_partial(getattr(declared, name)) is _marks.behind_partial(function)
        if function is not None and is_from_source and (given := _given_to(function, arguments)):
            changes[name] = functools.partial(getattr(declared, name), **given)
    return dataclasses.replace(declared, **changes) if changes else declared


def _computed_with(usual: Any, arguments: Mapping[str, Any]) -> Any:
    if not isinstance(usual, declare.Derived):
        return usual
    return usual._replace(function=functools.partial(usual.function, **_given_to(usual.function, arguments)))


def _given_to(function: Callable, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments that a function names. A test adapts by the comparison's work, which has no noise."""
    named = inspect.signature(function).parameters.keys() - {"work"}
    return {name: value for name, value in arguments.items() if name in named}


def _explicit(call: Call) -> dict[str, Any]:
    parameters = inspect.signature(call.function).parameters
    return dict(zip(parameters, call.args, strict=False)) | call.kwargs
