"""Records of functions with facts about them, such as an `Algorithm` with its declaration."""

import dataclasses
from collections.abc import Iterable, Iterator
from typing import Any, Self


def fact(default: Any = None) -> Any:
    """A field that describes the functions of its record, and so counts for neither `==` nor `hash`."""
    return dataclasses.field(default=default, compare=False, repr=False, kw_only=True)


@dataclasses.dataclass(frozen=True)
class Record:
    """Like a named tuple of its functions."""

    def __iter__(self) -> Iterator[Any]:
        return iter(self._asdict().values())

    def _asdict(self) -> dict[str, Any]:
        return {field.name: getattr(self, field.name) for field in dataclasses.fields(self) if field.compare}

    def _facts(self) -> dict[str, Any]:
        """Those that differ from their defaults."""
        fields = [field for field in dataclasses.fields(self) if not field.compare and field.name[0] != "_"]
        return {x.name: getattr(self, x.name) for x in fields if getattr(self, x.name) is not x.default}

    def tree_flatten(self) -> tuple[tuple, None]:
        """For a record that is a pytree of its functions, so that `jax.tree.map(jax.jit, method)` works."""
        return tuple(self), None

    @classmethod
    def tree_unflatten(cls, _: None, functions: Iterable[Any]) -> Self:
        return cls(*functions)

    def _replace(self, **changes: Any) -> Self:
        return dataclasses.replace(self, **changes)
