"""Looks up entries and attributes as Python would, but without a call of the user's code."""

import contextlib
import types
from collections.abc import Hashable
from typing import Any

from jfed._base._records import Record
from jfed._user_code import _variables
from jfed._user_code._purity import _snapshot
from jfed._user_code._purity._snapshot import CONTAINERS, MISSING, WHOLE


def key(holder: Any, index: Any) -> Hashable:
    """The key under which an entry is a variable of its own, or `WHOLE`."""
    return index if isinstance(index, str | int) and isinstance(holder, CONTAINERS | tuple) else WHOLE


def owner(value: Any, name: str) -> Any:
    """What holds an attribute: an object, its class, or the variables of a module. `MISSING` for a library's object."""
    if isinstance(value, types.ModuleType):
        return vars(value)
    if isinstance(value, tuple | Record) and name in _variables.members(value):
        return value
    kind = value if isinstance(value, type) else type(value)
    if not (_snapshot.is_users(value) or _snapshot.is_users_class(kind)) or _snapshot.is_trained(value):
        return MISSING
    if name in _variables.members(value):
        return value
    holder = next((base for base in kind.__mro__ if name in vars(base)), value)
    return holder if holder is value or _snapshot.is_users_class(holder) else MISSING


def entry(holder: Any, key: Any) -> Any:
    """What a holder has under a key now, or `MISSING`."""
    with contextlib.suppress(LookupError, TypeError, ValueError):
        if isinstance(holder, types.CellType):
            return holder.cell_contents
        if isinstance(holder, dict):
            return dict.get(holder, key, MISSING)
        if isinstance(key, int):
            return holder[key]
        if isinstance(key, str):
            return _variables.members(holder)[key]
    return MISSING
