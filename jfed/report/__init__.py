"""Run folders with metrics and summaries, and their presentation as tables and progress bars.

    folder/config.json      the experiment's settings, and the versions and devices it ran with
    folder/metrics.jsonl    one JSON object a line, each with its "round"
    folder/summary.json     the result; written when the run has finished
    folder/checkpoints/     for `jfed.checkpoint`

Files and folders appear when they are first used. Files are written as a whole or line by line, so that a killed
process loses at most the last line. All JSON is strict: a NaN or infinite number becomes null, and in the config its
name. With several processes only the first one writes.
"""

from jfed._host._terminal import human_bytes, human_seconds, progress, table
from jfed.report._attacks import attack_table, by_defence, plot_durability
from jfed.report._doubts import warnings_of
from jfed.report._folder import Run, finish, log, open_run, rewind, rows, save, seed_folders, tensorboard
from jfed.report._numbers import costs_to, fairness, mean_and_std, reached, rounds_to, spread, worst_tenth
from jfed.report.comparison import Comparison, Grid, read_comparison
from jfed.report.page import write_page

__all__ = [
    "Comparison",
    "Grid",
    "Run",
    "attack_table",
    "by_defence",
    "costs_to",
    "fairness",
    "finish",
    "human_bytes",
    "human_seconds",
    "log",
    "mean_and_std",
    "open_run",
    "plot_durability",
    "progress",
    "reached",
    "read_comparison",
    "rewind",
    "rounds_to",
    "rows",
    "save",
    "seed_folders",
    "spread",
    "table",
    "tensorboard",
    "worst_tenth",
    "warnings_of",
    "write_page",
]
