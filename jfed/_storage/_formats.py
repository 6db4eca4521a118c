"""The numbers of the formats that jfed writes, and the refusal of later ones.

A file without a number has format 1. The number in `config.json` also stands for the rows, the summary, the tuned
values and the other files of its folder. `jfed.checkpoint` numbers its three formats itself.
"""

import contextlib
from pathlib import Path
from typing import Any

from jfed._storage import _files

RUN = 1  # config.json
DEFAULTS = 2  # "defaults" in config.json: those for privacy with which the run began
PARTITIONS = 2  # "partitions" in config.json: how the run's `partition.classes` draws; see `migrate`
COMPARISON = 4  # cells.json, and "cell" in the config.json of each cell
EXPERIMENTS = 1  # experiments.json
CODE = 1  # jfed_code.json, beside a copy of the user's files
WARNINGS = 1  # jfed_warnings.json
EFFECTS = 1  # jfed_effects.json
CHOICES = 1  # jfed_choices.json
RULES = 1  # of a table; a later format adds the key "format"
ENCODING = 1  # encoding.json; a later format adds the key "format"
STUDY = 2  # study.json, and the requests of a study; format 1 was fitted to all rows, and has rare words
EXAMPLES = 1  # the manifest of `data.save_memory_mapped`
SNAPSHOT = 1  # the header of a Python state within a checkpoint
ADAPTER = 1  # "jfed_format" in the metadata of its safetensors


def check(path: Any, number: Any, newest: int) -> None:
    """Refuses a format that a later version of jfed has written.

    Args:
      path: of the file, for the message.
      number: the format that the file states.
      newest: the last one that this version reads.

    Returns:
      Nothing, if the format is known.
    """
    if str(number).isdecimal() and int(number) > newest:
        raise ValueError(
            f"{path} has format {number}, but this version of jfed reads only formats up to {newest}. Upgrade jfed."
        )


def check_file(path: Path, newest: int) -> None:
    """Checks the "format" of a JSON file; one that is missing or damaged is left to its reader."""
    number = 1
    with contextlib.suppress(OSError, *_files.MISFIT):
        number = _files.read_json(path)["format"]
    check(path, number, newest)
