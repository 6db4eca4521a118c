"""The faults that `tests/faults.py` plants, in a module for each package of jfed."""

import importlib
import pkgutil
from typing import NamedTuple


class Fault(NamedTuple):
    """One wrong line."""

    name: str
    file: str  # below the root
    right: str  # occurs once in the file
    wrong: str
    tests: str  # the files that find it
    needs: str = ""  # a program without which these tests are skipped


def all_faults() -> list[Fault]:
    """The faults of all modules here."""
    modules = (importlib.import_module(f"planted.{module.name}") for module in pkgutil.iter_modules(__path__))
    return [fault for module in modules for fault in module.FAULTS]
