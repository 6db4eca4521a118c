"""Lets a run resume with its own command line after its script has gained or lost options."""

import dataclasses
from pathlib import Path
from typing import Any

from jfed._storage import _files


def stored_settings(folder: Path | None) -> dict[str, Any]:
    """The settings of the run in a folder; none if it has no `config.json` that can be read."""
    try:
        return {} if folder is None else dict(_files.read_json(_files.stored(folder) / "config.json")["config"])
    except (OSError, *_files.MISFIT):
        return {}


def with_stored_fields(settings: dict[str, Any], options: Any) -> dict[str, Any]:
    """Leaves out the defaults that the run to resume lacks, and adds its settings that are no longer options."""
    stored, defaults = stored_settings(options.out), _defaults(options)
    if len(stored.keys() & settings.keys()) < len(stored.keys() ^ settings.keys()):  # the run of another experiment
        return settings
    added = [name for name in settings.keys() & defaults.keys() - stored.keys() if settings[name] == defaults[name]]
    fields = {field.name for field in dataclasses.fields(options)}
    gone = {name: value for name, value in stored.items() if name not in fields}
    return {name: value for name, value in settings.items() if name not in added} | gone


def _defaults(options: Any) -> dict[str, Any]:
    return {one.name: one.default for one in dataclasses.fields(options) if one.default is not dataclasses.MISSING}
