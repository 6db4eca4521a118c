"""Passes values to functions by the names of their arguments, and reads the words that people write for values."""

import ast
import contextlib
import difflib
import functools
import inspect
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np

from jfed import declare, local
from jfed._base import _marks
from jfed._user_code import _variables
from jfed.experiment import options

Values = dict[str, Any]

_SHARED = ("client_map", "num_clients", *options.names(for_all=True))
"""The values that a federated method gets through its `**options`."""

OF_SERVER_DATA = frozenset({"public", "labelled", "probes"})
"""The arguments of methods that are examples at the server, which the option `server_data` gives."""

AT_SERVER = {"learning_rate": "server_rate", "momentum": "server_momentum"}  # the plain names are the clients'
_CONSTANTS = {"true": True, "false": False}
_SWITCHES = {"yes": True, "on": True, "no": False, "off": False}


class Word(str):
    """Text from a command line or a file that is no literal; the argument that gets it decides what it means."""


class Name(str):
    """The text of an option that `compare` makes into its object, although a function of the user's names it."""


def declaration(function: Any) -> declare.Method:
    """Returns what a method declares, or else what is assumed of it."""
    return declare.of(function) or undeclared(function)


def is_declared(function: Any) -> bool:
    """Whether the author of a method has declared it, whatever it inherits."""
    return declare.of(_marks.behind_declaration(function)) is not None


def rests_on(declared: declare.Method, function: Callable) -> bool:
    """Whether a declaration is that of one of jfed's methods, or has inherited from it."""
    return (declared.basis or declared) is declare.of(function)


def is_as_it_comes(function: Any) -> bool:
    """Whether a method is one of jfed's own, and no partial or wrapper of one."""
    return declare.of(function) is not None and _variables.is_public(function)


def undeclared(function: Any) -> declare.Method:
    """The documented defaults of a method without a declaration.

    With an argument `topology` it is decentralised, and a `learning_rate` or `momentum` for which it has a default is
    its server's.
    """
    parameters = _parameters(function)
    optional = parameters.keys() - set(required(function))
    at_server = tuple(name for name in AT_SERVER if "work" in parameters and name in optional)
    if "topology" in parameters.keys() - getattr(function, "keywords", {}).keys():
        return declare.Method(name_of(function), at_server=at_server, clients="all", tested="peers", global_model=False)
    return declare.Method(name_of(function), at_server=at_server, global_model=False)


def name_of(function: Any) -> str:
    """The name of a function, also through `functools.partial`."""
    return getattr(getattr(function, "func", function), "__name__", "method")


def spelled(function: Callable, argument: str) -> str:
    """The name of the value that an argument of a function gets."""
    return AT_SERVER[argument] if argument in AT_SERVER and argument in declaration(function).at_server else argument


def named(function: Any) -> dict[str, inspect.Parameter]:
    """The arguments of a function by the names of their values; none for a part that is made already."""
    bound = getattr(function, "keywords", {})
    parameters = (one for one in _parameters(function).values() if one.kind != one.VAR_KEYWORD)
    return {spelled(function, one.name): one for one in parameters if one.name not in bound}


def takes(function: Any) -> set[str]:
    """The names of the values that `call` gives to a function."""
    names = set(named(function))
    if any(one.kind == one.VAR_KEYWORD for one in _parameters(function).values()):
        shared = {"client_map"} if declaration(function).clients == "all" else set(_SHARED)
        names |= shared - getattr(function, "keywords", {}).keys()
    if getattr(function, "func", function) is local.sgd:  # as the user's work; a shared `augment` is that of a method
        names -= {"augment", "keep_optimizer", "drop_last", "shuffle", "batches"}
    return names


def taken_by(values: Mapping[str, Any]) -> set[str]:
    """The names that the functions among some values take."""
    return set().union(*(takes(values.get(name)) for name in options.names(kind="function")))


def named_by_users(values: Mapping[str, Any]) -> set[str]:
    """The names that a function of the user's among some values has as its own arguments, and so gets as they are."""
    functions = (values.get(name) for name in options.names(kind="function"))
    names = set().union(*(named(function) for function in functions if not is_of_jfed(function)))
    lists = {**values.get("tune", {}), **values.get("grid", {})}
    return {name for name in names if not any(isinstance(x, Name) for x in lists.get(name, [values.get(name)]))}


def is_of_jfed(function: Any) -> bool:
    """Whether a function is one of jfed's own methods."""
    return declare.of(function) is not None and str(getattr(function, "__module__", "")).startswith("jfed.")


def is_users(function: Any) -> bool:
    """Whether a function is written outside jfed, whatever it has copied by `functools.wraps`."""
    return _variables.package_of(_marks.behind_partial(_marks.behind_declaration(function))) != "jfed"


def required(function: Any) -> list[str]:
    """The arguments of a function that have no default."""
    parameters = _parameters(function).values()
    return [p.name for p in parameters if p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]


def takes_work(function: Callable, values: Mapping[str, Any]) -> bool:
    """Whether `call` gives the work to a method, or the optimizer of that work to a strategy."""
    return (
        declaration(function).is_strategy
        or "work" in takes(function)
        or any(name not in values for name in required(function)[:1])
    )


def call(function: Callable, values: Mapping[str, Any]) -> Any:
    """Calls a function with those of the values that it names; a first argument of another name is the work."""
    arguments = {name: parameter.name for name, parameter in named(function).items()}
    keywords = {arguments.get(name, name): values[name] for name in takes(function) if name in values}
    needed = required(function)
    names_its_work = is_of_jfed(function) and not declaration(function).is_strategy  # SplitFed begins with a network
    if "work" in values and needed and "work" not in arguments and needed[0] not in keywords and not names_its_work:
        keywords[needed[0]] = values["work"]
    if missing := [spelled(function, name) for name in needed if name not in keywords]:
        name = getattr(_marks.behind_partial(function), "__name__", "a function")
        of_server = "give server_data=0.1, or " * bool(OF_SERVER_DATA & {*missing})
        raise ValueError(
            f"compare: {name} needs {', '.join(missing)}, which you have not given. To run it, {of_server}give each "
            f"missing argument a value, as in {missing[0]}=..., or call it from a function of your own that supplies "
            "the values."
        )
    return function(**keywords)


def at_commas(text: str) -> list[str]:
    """Splits a text at its commas, except in a value that stands in quotes.

    >>> at_commas("uplink='qsgd:7,per=64',step_size=1")
    ["uplink='qsgd:7,per=64'", 'step_size=1']
    """
    return re.findall(r"""(?:^|(?<=,))(?:(?:[^,='"]*=)?(?:'[^']*'|"[^"]*")(?=,|$)|[^,]*)""", text)


def literal(text: str) -> Any:
    """The number or constant that a text spells, with true and false in any case; else the text as a `Word`."""
    if text.lower() in _CONSTANTS:
        return _CONSTANTS[text.lower()]
    try:
        return ast.literal_eval(text)
    except (ValueError, SyntaxError, TypeError):
        return Word(text)


def meant(name: str, value: Any, default: Any = inspect.Parameter.empty) -> Any:
    """What a `Word` means for an argument with this default; a number of numpy is Python's, as a file would give it.

    >>> meant("nesterov", Word("off"), True), meant("clip", Word("none"), 10.0), meant("norm", Word("none"), "group")
    (False, None, 'none')
    """
    if not isinstance(value, Word):
        return value.item() if isinstance(value, np.number | np.bool_) else value
    word = value.lower()
    if isinstance(default, bool):
        if word not in _SWITCHES:
            raise ValueError(f"compare({name}={value!r}): {name} must be True or False; write true or false.")
        return _SWITCHES[word]
    if default is None or isinstance(default, int | float):
        if word in ("none", "null"):
            return None
        with contextlib.suppress(ValueError):
            return int(word) if word.isdecimal() else float(word)  # such as 007 and inf
    return str(value)


def default_of(parameter: inspect.Parameter) -> Any:
    """The default of an argument; for one without, a value of the type with which it is annotated, if that is plain."""
    if parameter.default is parameter.empty and parameter.annotation in (bool, int, float):
        return parameter.annotation()
    return parameter.default


def is_switch(parameter: inspect.Parameter) -> bool:
    """Whether an argument is annotated as True, False or None."""
    return parameter.annotation in (bool | None, "bool | None", "Optional[bool]")


def hint(name: str, known: Iterable[str] | Mapping[str, str]) -> str:
    """The fix for a name that is none of the known ones; a mapping has the text to write for each."""
    texts = dict(known) if isinstance(known, Mapping) else {one: one for one in known}
    if not texts:
        return "there is none to choose from, so define one."
    close = difflib.get_close_matches(name.lower(), sorted(texts), n=1)
    return f"do you mean {texts[close[0]]}?" if close else f"choose among {', '.join(sorted({*texts.values()}))}."


def _parameters(function: Any) -> Mapping[str, inspect.Parameter]:
    if isinstance(function, functools.partial) and hasattr(function, "__wrapped__"):
        function = functools.partial(function.func, *function.args, **function.keywords)  # `wraps` hides what it binds
    return inspect.signature(function).parameters if callable(function) else {}
