"""Lets a command or an experiment join the cluster that has started it."""

import contextlib
import inspect
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path

from jfed import _processes, cluster

# A script with these words arranges its processes itself, and JAX refuses to be initialised twice.
_OWN_WAYS = re.compile(r"distributed\.initialize|jax\.distributed|SLURM_(PROC|LOCAL)ID|_WORLD_\w*RANK|PMI_RANK|mpi4py")


@contextlib.contextmanager
def joined(is_asked: bool, reason_against: str | None) -> Iterator[None]:
    """Joins the cluster; all processes compute the same results, so only the first then prints them."""
    was_alone = _processes.joined() == 1
    if is_asked:
        cluster.join(required=True)
    else:
        cluster._join_unasked(reason_against)
    if not was_alone or _processes.rank() == 0:
        yield
        return
    with open(os.devnull, "w", encoding="utf-8") as nowhere, contextlib.redirect_stdout(nowhere):
        yield


def reason_against(main: Callable) -> str | None:
    """Why the tasks of a script should not be joined unasked, if its file gives a reason."""
    try:
        text = Path(inspect.getfile(main)).read_text(encoding="utf-8", errors="replace")
    except (OSError, TypeError):
        return "the script cannot be read"
    found = _OWN_WAYS.search(text)
    return f"the script mentions {found[0]}" if found else None
