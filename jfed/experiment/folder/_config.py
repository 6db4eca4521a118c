"""Reads the options of a command from TOML or YAML, and saves those of a run as the file that repeats it.

A file has the options of the command line by name. A YAML file may have several documents, which run in turn.

`true` and `false` are booleans, in upper or lower case, and so are `yes`, `no`, `on` and `off` for an argument whose
default is a boolean. `none` is None for an argument whose default is a number or None. An option without a value is
true.

If calls with different values have added to a folder, its config.yaml has one document for each call.
"""

import enum
import os
import re
import tomllib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jfed import messages
from jfed._storage import _files
from jfed.data import _classes
from jfed.experiment._by_name import Values, literal

FILE = "config.yaml"
"""The name under which a run saves its options."""

_MOST_BYTES = 2**20
_SWITCHES = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)


def read(path: str | os.PathLike, is_option: Callable[[Values, str], bool] = lambda *_: True) -> list[Values]:
    """The options in each document of a file, with underscores in their names.

    A key whose table YAML's aliases use is left out, unless `is_option(document, key)`.
    """
    import yaml

    path = _files.stored(path)
    if not path.is_file():
        raise ValueError(
            f"--config {path}: there is no such file. Give its path, absolute or relative to the current folder."
        )
    if path.stat().st_size > _MOST_BYTES:
        raise ValueError(
            f"--config {path}: it has more than {_MOST_BYTES} bytes, which is too large for a config file. Give a TOML "
            "or YAML file that contains only options."
        )
    content, is_toml = path.read_bytes(), path.suffix.lower() == ".toml"
    if not is_toml and path.suffix.lower() not in (".yaml", ".yml"):
        raise ValueError(
            f"--config {path}: the name of a config file must end in .toml, .yaml or .yml. Rename the file to match "
            "its format."
        )
    try:
        text = content.decode("utf-16" if content[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig")
        documents = [tomllib.loads(text)] if is_toml else list(yaml.load_all(text, _loader(is_option)))
    except UnicodeDecodeError as error:
        raise ValueError(
            f"--config {path}: the file is not UTF-8 text ({error.reason}). Save it with the encoding UTF-8."
        ) from None
    except (tomllib.TOMLDecodeError, yaml.YAMLError, RecursionError) as error:
        reason = " ".join(str(error).replace('in "<unicode string>",', "in").split())
        raise ValueError(
            f"--config {path}: the file is not valid {'TOML' if is_toml else 'YAML'} ({reason}). Correct its syntax."
        ) from None
    documents = [document for document in documents if document is not None]
    if not documents or not all(isinstance(document, Mapping) for document in documents):
        example = "rounds = 100" if is_toml else "rounds: 100"
        fault = "is not a mapping from option names to values" if documents else "is empty"
        raise ValueError(f"--config {path}: the file {fault}. Write the options by name, such as {example}.")
    found = [{str(name).lstrip("-").replace("-", "_"): x for name, x in one.items()} for one in documents]
    if list(map(len, found)) != list(map(len, documents)):
        raise ValueError(
            f"--config {path}: an option is given twice, once spelled with a dash and once with an underscore. Remove "
            "one of the two entries."
        )
    return found


def switch(value: Any) -> bool | None:
    """The boolean that a value spells, as true, yes, on and 1 do in any case; None if it spells none."""
    return _SWITCHES.get(str(value).lower())


def flag(name: str, value: Any) -> bool:
    """The value of an option that is on or off; null is off, and any other value raises a `ValueError`."""
    if switch(value) is None and str(value) != "None":
        raise ValueError(f"{name}={value!r:.60}: {name} must be True or False; write true or false.")
    return bool(switch(value))


def write(folder: Path, documents: Sequence[Values]) -> None:
    """Saves the options that repeat a run."""
    import yaml

    text = yaml.safe_dump_all(map(_plain, documents), sort_keys=False, allow_unicode=True)
    _files.write(folder / FILE, f"# The command of this run repeats it with: --config {FILE}\n{text}")


def can_hold(value: Any) -> bool:
    """Whether a file can hold a value."""
    if isinstance(value, enum.Enum):
        return False
    if isinstance(value, Mapping):
        return all(isinstance(name, str) and can_hold(x) for name, x in value.items())
    if type(value) in (list, tuple, range) or (isinstance(value, np.ndarray) and value.ndim == 1):
        return all(map(can_hold, value))
    return value is None or isinstance(value, str | int | float | np.number | np.bool_ | os.PathLike)


def _plain(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {str(name): _plain(x) for name, x in value.items()}
    if isinstance(value, list | tuple | range | np.ndarray):
        return [_plain(x) for x in value]
    if isinstance(value, str | os.PathLike):
        text, number = str(os.fspath(value)), literal(os.fspath(value))
        return number if isinstance(number, int | float) and str(number) == text else text  # which needs no quotes
    return value.item() if isinstance(value, np.number | np.bool_) else value


def _loader(is_option: Callable[[Values, str], bool]) -> Any:
    """YAML's safe loader, which leaves all scalars but null as text, and refuses a name that occurs twice.

    YAML 1.1 would read `1e-3` as text, `010` as 8, `no` as False and `1:30` as 90; words are read as on the
    command line instead.
    """
    import yaml

    class Loader(yaml.SafeLoader):
        yaml_implicit_resolvers = {
            first: [(tag, pattern) for tag, pattern in resolvers if tag.endswith((":null", ":merge"))]
            for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
        }

        def compose_mapping_node(self, anchor: Any) -> Any:
            node = super().compose_mapping_node(anchor)  # before any merge has added its names
            names = [name.value for name, _ in node.value if isinstance(name.value, str)]
            if twice := [name for name in names if names.count(name) > 1]:
                raise yaml.YAMLError(f"{twice[0]} is given twice")
            return node

        def compose_sequence_node(self, anchor: Any) -> Any:
            node = super().compose_sequence_node(anchor)
            entries, node.value = node.value, node.value[:1]
            for entry in entries[1:]:
                last = node.value[-1]
                if _continues(last, entry):
                    node.value[-1] = yaml.ScalarNode(last.tag, f"{last.value},{entry.value}", None, entry.end_mark)
                else:
                    node.value.append(entry)
            return node

        def compose_document(self) -> Any:
            self.aliased: list[Any] = []
            return super().compose_document()

        def compose_node(self, parent: Any, index: Any) -> Any:
            is_alias, node = self.check_event(yaml.AliasEvent), super().compose_node(parent, index)
            self.aliased += [node] * is_alias
            return node

        def construct_document(self, node: Any) -> Any:
            pairs = node.value if isinstance(node, yaml.MappingNode) else ()
            tables = {name.value: x for name, x in pairs if isinstance(x, yaml.MappingNode) and x.value}
            holders = [n for n, x in tables.items() if x in self.aliased or all(y in self.aliased for _, y in x.value)]
            document = super().construct_document(node)
            for name in holders:
                if name in document and not is_option(document, name.replace("-", "_")):
                    messages.note(
                        f"The entry {name} of the config file is not an option, so it is used only for the YAML "
                        "anchors that it defines."
                    )
                    del document[name]
            return document

    return Loader


def _continues(name: Any, entry: Any) -> bool:
    """Whether an entry in brackets is a further argument of the one before, as 32 is in `[mlp:64,32]`."""
    are_plain = all(isinstance(node.value, str) and node.style is None for node in (name, entry))
    if not are_plain or entry.start_mark.index != name.end_mark.index + 1:
        return False
    has_arguments = re.match(r"[^\d:][^:]*:.", name.value) and not name.value.startswith(_classes.AS_LABEL)
    return bool(has_arguments) and isinstance(literal(entry.value.rpartition("=")[2]), int | float)
