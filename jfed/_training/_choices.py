"""How the clients of a model train fastest on a kind of accelerator, as `jfed check` has timed it.

A machine keeps the winners in its cache. They change the last bits of a result, so a run copies them to its folder when
it begins, with the spread of its clients' sizes and the number of seeds in its program, and resumes with that copy.
"""

import contextlib
import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import messages
from jfed._base import _marks, _sizes, _tracing
from jfed._host import _machine
from jfed._storage import _files, _formats
from jfed.core import ClientWork, Shared, Tree

FILE = "jfed_choices.json"
MOST_SEEDS = 8  # in one program


class Choice(NamedTuple):
    """The winner for a job on a kind of device; None leaves the default."""

    device: str
    job: str  # a checksum of the shapes of parameters and examples, and of the batch size
    width: int | None = None  # the most clients that train at once
    in_place_of: int = 1  # the default width when it was timed
    in_lanes: bool = False  # whether these clients train in lanes, and not in waves

    def replaces(self, usual: int) -> bool:
        """Whether its width holds in place of a default one. A much wider wave was not timed, and may be faster."""
        return self.width is not None and (self.width < usual <= 2 * self.in_place_of or usual == self.in_place_of)


Choices = tuple[Choice, ...]


def default(work: ClientWork, shared: Tree) -> Choice:
    """The choice for a job on this device that changes nothing."""
    if not isinstance(shared, Shared):
        return Choice(_device(), "")
    params = [(jnp.shape(x), str(getattr(x, "dtype", ""))) for x in jax.tree.leaves(shared.params)]
    examples = [jnp.shape(x)[1:] for x in jax.tree.leaves(shared.examples)]
    job = params, examples, _marks.of(work.steps).local_steps.batch_size
    return Choice(_device(), hashlib.sha256(repr(job).encode()).hexdigest()[:12])


def of_job(work: ClientWork, shared: Tree) -> Choice:
    """The choice that holds for a job now."""
    if not (choices := current()):
        return Choice("", "")
    usual = default(work, shared)
    return next((choice for choice in choices if _compete(choice, usual)), usual)


def current() -> Choices:
    """Those of the run that is training, or else the machine's. Processes might have different ones, and take none."""
    if not _machine.on_accelerator():
        return ()
    if _tracing.now().choices is not None:
        return _tracing.now().choices
    return tuple(choice for choice in _of_machine() if choice.device == _device()) if jax.process_count() == 1 else ()


def using(choices: Choices) -> contextlib.AbstractContextManager:
    """Within this block, this thread takes these choices."""
    return _tracing.changed(choices=choices) if _machine.on_accelerator() else contextlib.nullcontext()


def throughout[Item](choices: Choices, items: Iterator[Item]) -> Iterator[Item]:
    """The same items, each computed `using` some choices."""
    while True:
        with using(choices):
            try:
                pending = [next(items)]
            except StopIteration:
                return
        yield pending.pop()  # so that this frame does not keep a state alive


def of_folder(folder: Path) -> Choices:
    """Those with which a run has begun."""
    return tuple(map(_choice, _content(folder).get("choices", ())))


def _choice(fields: dict[str, Any]) -> Choice:
    """A stored choice may also name a way for convolutions, which their shapes decide."""
    return Choice(**{name: fields[name] for name in fields if name != "convolutions"})


def spread_of_folder(folder: Path) -> _sizes.Spread | None:
    """The sizes of clients for which a run was compiled when it began; None if it has not noted them."""
    stored = _content(folder).get("sizes")
    return None if stored is None else _sizes.Spread(tuple(stored["relative"]), stored["mean"])


def seeds_of_folder(folder: Path) -> int | None:
    """The seeds in the program with which a run has begun; None if it has not noted them."""
    return _content(folder).get("seeds")


def has_own_device(folder: Path) -> bool:
    """Whether a run has begun on a device of its own, beside other seeds on theirs."""
    return _content(folder).get("own_device", False)


def record(
    folder: Path,
    choices: Choices,
    spread: _sizes.Spread | None = None,
    *,
    seeds: int | None = None,
    own_device: bool = False,
) -> None:
    """Writes what decides the program of a run to a folder, in place of any earlier record."""
    if choices or spread or (_machine.on_accelerator() and (seeds or (folder / FILE).exists())):
        content = {"format": _formats.CHOICES, "choices": list(map(_fields, choices))}
        content |= {} if spread is None else {"sizes": spread._asdict()}
        content |= {} if seeds is None else {"seeds": seeds}
        content |= {"own_device": True} if own_device else {}
        _files.write(folder / FILE, json.dumps(content, indent=1) + "\n")


def _fields(choice: Choice) -> dict[str, Any]:
    """Versions that know only waves can read the choice of one."""
    return {name: x for name, x in choice._asdict().items() if name != "in_lanes" or x}


def remember(winner: Choice) -> Path:
    """Keeps a winner for later runs on this machine; returns the file."""
    others = [choice for choice in _of_machine() if not _compete(choice, winner)]
    record(_machine.cache_folder(), (*others, winner))
    return _machine.cache_folder() / FILE


def _device() -> str:
    return jax.local_devices()[0].device_kind


def _compete(first: Choice, second: Choice) -> bool:
    return (first.device, first.job) == (second.device, second.job)


def _of_machine() -> Choices:
    try:
        return of_folder(_machine.cache_folder())
    except (OSError, ValueError) as error:
        messages.warn(
            messages.Notice,
            str(error),
            "Until `jfed check` writes this file again, clients train with the default settings",
        )
        return ()


def _content(folder: Path) -> dict[str, Any]:
    """What a folder has recorded, after its checks; nothing on a CPU."""
    path = folder / FILE
    if not _machine.on_accelerator() or not path.exists():
        return {}
    _formats.check_file(path, _formats.CHOICES)
    with contextlib.suppress(KeyError, TypeError, ValueError):
        content = _files.read_json(path)
        has_choices = all(_is_valid(_choice(fields)) for fields in content["choices"])
        has_sizes = "sizes" not in content or _is_spread(**content["sizes"])
        seeds = content.get("seeds", 1)
        has_seeds = type(seeds) is int and 1 <= seeds <= MOST_SEEDS and type(content.get("own_device", False)) is bool
        if has_choices and has_sizes and has_seeds:
            return content
    raise ValueError(
        f"{path} is damaged. Delete it. The file contains only speed settings, so without it results may change by "
        "rounding, but no more."
    )


def _is_valid(choice: Any) -> bool:
    has_width = choice.width is None or (type(choice.width) is int and choice.width > 0)
    has_width &= type(choice.in_lanes) is bool
    has_names = isinstance(choice.device, str) and isinstance(choice.job, str)
    return has_names and has_width and type(choice.in_place_of) is int


def _is_spread(relative: Any, mean: Any) -> bool:
    has_sizes = len(relative) == len(_sizes.SHARES) and all(0 <= x < 2**31 for x in relative)
    return has_sizes and type(mean) is int and 0 <= mean < 2**31
