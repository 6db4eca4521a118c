# Written by `python tests/stubs.py`; do not edit.
from typing import Any, TypedDict

class Look(TypedDict, total=False):
    xlabel: Any
    ylabel: Any
    log_x: Any
    log_y: Any
    smooth: Any
    ylim: Any
    size: Any
    description: Any
    order: Any
    marks: Any
    cost_text: Any
    key: Any
    points: Any
    shared_axes: Any
