"""Lets a comparison make a model whose class takes one dataclass of settings, as nanoGPT's `GPT(GPTConfig(...))`."""

import dataclasses
import inspect
from collections.abc import Callable
from typing import Any

from jfed.experiment import _by_name


def by_fields(kind: Any) -> Callable:
    """A function that takes the fields of a class's `config` and makes it; any other value as it is.

    The dataclass is that of the argument's annotation, or has the name of the class with "Config" in the same file.
    """
    if not isinstance(kind, type) or list(_by_name.required(kind)) != ["config"]:
        return kind
    annotation, beside = _by_name.named(kind)["config"].annotation, getattr(kind.__init__, "__globals__", {})  # type: ignore[misc]
    candidates = (
        beside.get(annotation) if isinstance(annotation, str) else annotation,
        beside.get(f"{kind.__name__}Config"),
    )
    config: Any = next(filter(dataclasses.is_dataclass, candidates), None)
    if config is None:
        return kind

    def make(**fields: Any) -> Any:
        return kind(config(**fields))

    make.__signature__, make.__name__ = inspect.signature(config), kind.__name__  # type: ignore[attr-defined]
    return make
