"""Lets a run resume with its own command line after its script has gained or lost options, or changed a default."""

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jfed._storage import _files
from jfed.report._folder import _plain


def stored_settings(folder: Path | None) -> dict[str, Any]:
    """The settings of the run in a folder; none if it has no `config.json` that can be read."""
    try:
        return {} if folder is None else dict(_files.read_json(_files.stored(folder) / "config.json")["config"])
    except (OSError, *_files.MISFIT):
        return {}


def with_former_defaults(options: Any, former: Mapping[str, Any], smoke: Mapping[str, Any]) -> Any:
    """Replaces each default by its `former` value, if the run to resume has that; `smoke` has those of `--smoke`."""
    stored = stored_settings(options.out) if options.resume else {}
    defaults = _defaults(options) | (dict(smoke) if options.smoke else {})
    untouched = [name for name in former if name in stored and getattr(options, name) == defaults.get(name)]
    changed = {name: former[name] for name in untouched if stored[name] == _plain(former[name], name)}
    return dataclasses.replace(options, **changed) if changed else options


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
