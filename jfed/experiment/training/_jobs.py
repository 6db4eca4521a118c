"""Which runs of a comparison a job trains."""

from collections.abc import Mapping, Sequence
from typing import Any

from jfed import messages
from jfed._base import _validate
from jfed.experiment import _by_name
from jfed.experiment.cell import Cell
from jfed.experiment.options import OPTIONS

_PARTS = ("seed", "method", "setting", "cell")
_SEEDS = OPTIONS["seeds"].default


def of_options(job: Any, seed: Any) -> Any:
    """The job that the options `job` and `seed` stand for; None trains all runs."""
    if seed is None:
        return job
    if job is not None and (not isinstance(job, Mapping) or "seed" in job):
        raise ValueError(
            f"compare(job={job!r}, seed={seed!r}): the job determines its seed already, so the two options conflict. "
            "Leave out either `job` or `seed`."
        )
    return {**(job or {}), "seed": seed}


def number_of_seeds(job: Any, seeds: int | None) -> int:
    """The number of seeds that is given; else 3, or as many as the seed of a job needs."""
    if not isinstance(job, Mapping) or "seed" not in job:
        return seeds or _SEEDS
    seed = job["seed"]
    _validate.whole_number(
        "compare",
        "seed",
        seed,
        "`seed` selects the one seed that this job trains, and `seeds` sets the number of seeds",
    )
    if seeds is not None and seed >= seeds:
        raise ValueError(
            f"compare(seed={seed}): the comparison has {seeds} seeds, and seeds count from 0. Give a seed below "
            f"{seeds}, or raise `seeds` to {seed + 1}."
        )
    if seeds is None and seed >= _SEEDS:
        messages.note(
            f"seeds count from 0, so with seed {seed} the comparison has {seed + 1} seeds, of which this job trains one"
        )
    return seeds or max(_SEEDS, seed + 1)


def chosen(job: Any, cells: Sequence[Cell], seeds: int) -> dict[int, list[int]]:
    """The seeds that a job trains, by the place of their cell; `run.compare` documents `job`."""
    if job is None:
        return {place: list(range(seeds)) for place in range(len(cells))}
    if not isinstance(job, Mapping):
        runs = len(cells) * seeds
        if not _validate.is_whole(job) or job >= runs:
            raise ValueError(
                f"compare(job={job!r}): the comparison has {runs} runs, and `job` selects one of them, so give a "
                f"number from 0 to {runs - 1}."
            )
        return {job // seeds: [job % seeds]}
    if odd := job.keys() - {*_PARTS}:
        raise ValueError(
            f"compare(job={dict(job)}): a job cannot be selected by {min(odd)}; {_by_name.hint(min(odd), _PARTS)}"
        )
    places = set(range(len(cells)))
    if "cell" in job:
        places &= {_place("cell", job["cell"], [cell.title for cell in cells])}
    for part, labels in (("method", [cell.label for cell in cells]), ("setting", [cell.setting for cell in cells])):
        if part in job:
            distinct = list(dict.fromkeys(labels))
            label = distinct[_place(part, job[part], distinct)]
            places &= {place for place, one in enumerate(labels) if one == label}
    return {place: [job["seed"]] if "seed" in job else list(range(seeds)) for place in sorted(places)}


def _place(part: str, given: Any, labels: list[str]) -> int:
    """The place of a label, which is given by itself or by its number."""
    if str(given) in labels:
        return labels.index(str(given))
    if _validate.is_whole(given) and given < len(labels):
        return given
    raise ValueError(
        f"compare(job): there is no {part} {given!r} in this comparison. Give a number from 0 to {len(labels) - 1}, or "
        f"one of {labels}."
    )
