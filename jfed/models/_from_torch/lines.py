"""Refusals that name the line of the user's module."""

import os
import re
import traceback
from collections.abc import Iterable
from pathlib import Path

import torch

from jfed._base import _validate

_KIT = f"{Path(__file__).parents[2]}{os.sep}"
_TORCH = f"{Path(torch.__file__).parent}{os.sep}"
_LAYERS = os.path.join(_TORCH, "nn", "modules", "")


class NotConverted(_validate.RefusedCode):
    """A module does something that has no counterpart in JAX."""

    has_line = False  # whether its message names one
    for_criterion = ""  # the message for a criterion, which takes no arguments of `from_torch`


def refusal(what: str, frames: Iterable[traceback.FrameSummary] = (), *, for_criterion: str = "") -> NotConverted:
    """An error with the innermost line of the user's, or else that of one of PyTorch's layers.

    Args:
      what: the problem and its fix.
      frames: the calls in which it arose.
      for_criterion: replaces `what` for a criterion, if the fix is an argument of `from_torch`.
    """
    users, layers = None, None
    for frame in frames:
        if frame.filename.startswith(_KIT) and frame.name == "forward":
            users = layers = None  # the earlier ones have called jfed
        elif frame.filename.startswith(_LAYERS) and frame.name == "forward":
            layers = frame
        elif not frame.filename.startswith((_KIT, _TORCH, "<eval_with_key>", "<frozen")):
            users = frame
    found = users or layers
    place = f" See {found.filename}:{found.lineno}: {found.line}" if found else ""
    error = NotConverted(f"from_torch: {what.removesuffix('.')}.{place}")
    error.has_line = found is not None
    error.for_criterion = f"{for_criterion}.{place}" if for_criterion else ""
    return error


def of_node(node: torch.fx.Node) -> list[traceback.FrameSummary]:
    """The calls in which an operation of a graph was recorded."""
    exported = node.meta.get("stack_trace") or ""
    calls = node.meta.get("frames") or re.findall(r'File "(.+)", line (\d+), in (\S+)', exported)
    return [traceback.FrameSummary(file, int(line), name) for file, line, name in calls]


def of_error(error: BaseException) -> list[traceback.FrameSummary]:
    """The calls in which an error was raised."""
    return traceback.extract_tb(error.__traceback__)


def first_line(error: BaseException) -> str:
    """An error of PyTorch in one line."""
    return f"{type(error).__name__}: {next(iter(str(error).strip().splitlines()), ''):.240}".removesuffix(".")
