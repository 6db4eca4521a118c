"""Lets a command or an experiment join the cluster that has started it."""

import contextlib
import os
from collections.abc import Iterator

from jfed import cluster
from jfed._distributed import _processes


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
