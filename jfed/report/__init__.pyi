# Written by `python tests/stubs.py`; do not edit.
from jfed._host._terminal import human_bytes as human_bytes
from jfed._host._terminal import human_seconds as human_seconds
from jfed._host._terminal import progress as progress
from jfed._host._terminal import table as table
from jfed.report._attacks import attack_table as attack_table
from jfed.report._attacks import by_defence as by_defence
from jfed.report._doubts import warnings_of as warnings_of
from jfed.report._folder import Run as Run
from jfed.report._folder import finish as finish
from jfed.report._folder import log as log
from jfed.report._folder import open_run as open_run
from jfed.report._folder import rewind as rewind
from jfed.report._folder import rows as rows
from jfed.report._folder import save as save
from jfed.report._folder import seed_folders as seed_folders
from jfed.report._folder import tensorboard as tensorboard
from jfed.report._numbers import costs_to as costs_to
from jfed.report._numbers import fairness as fairness
from jfed.report._numbers import mean_and_std as mean_and_std
from jfed.report._numbers import reached as reached
from jfed.report._numbers import rounds_to as rounds_to
from jfed.report._numbers import spread as spread
from jfed.report._numbers import worst_tenth as worst_tenth
from jfed.report.comparison import Comparison as Comparison
from jfed.report.comparison import Grid as Grid
from jfed.report.comparison import read_comparison as read_comparison
from jfed.report.page import write_page as write_page
from typing import Any
import os

__all__ = [
    "Comparison", "Grid", "Run", "attack_table", "by_defence", "costs_to", "fairness", "finish", "human_bytes",
    "human_seconds", "log", "mean_and_std", "open_run", "plot_durability", "progress", "reached", "read_comparison",
    "rewind", "rounds_to", "rows", "save", "seed_folders", "spread", "table", "tensorboard", "warnings_of",
    "worst_tenth", "write_page",
]

def plot_durability(
    result: 'Comparison', path: str | os.PathLike | None = None, *, xlabel: Any = ..., ylabel: Any = ...,
    log_x: Any = ..., log_y: Any = ..., smooth: Any = ..., ylim: Any = ..., size: Any = ..., description: Any = ...,
    order: Any = ..., marks: Any = ..., cost_text: Any = ..., key: Any = ..., points: Any = ..., shared_axes: Any = ...,
) -> Any: ...
