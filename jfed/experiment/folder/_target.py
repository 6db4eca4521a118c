"""Where a call of `compare` writes, which of its runs it trains, and which other folders it reads."""

from pathlib import Path
from typing import Any, NamedTuple

from jfed import report
from jfed._base import _validate
from jfed._storage import _files
from jfed._training import _choices
from jfed.experiment._by_name import Values


class Target(NamedTuple):
    """The folder of a call. `jfed compare` gives one as `out`, with what only the command knows."""

    folder: Path | None  # None takes a new one
    resumes: bool = False
    job: Any = None  # None trains all runs
    reuses: tuple[Path, ...] = ()  # other comparisons, or folders of several, whose equal runs it takes
    repeats: Path | None = None  # the comparison whose options it has been given
    is_experiment: bool = False  # of a file; its tables then show only the cells that the file has now
    only_plans: bool = False  # whether it returns None once its values and data are found to be valid
    columns: tuple[str, ...] = ()  # those that its table will be asked for

    def choices(self) -> _choices.Choices:
        """Those with which the folder has begun, or else this machine's."""
        if self.resumes and self.folder is not None and (self.folder / "cells.json").exists():
            return _choices.of_folder(self.folder)
        return _choices.current()


def target(options: Values, job: Any, *, retrains: bool) -> Target:
    """Reads the options `out`, `resume` and `reuse`; a job, or one that retrains what has changed, resumes too."""
    out = options["out"]
    if not isinstance(out, Target):
        folder = out.folder if isinstance(out, report.Run) else None if out is None else _files.stored(out)
        out = Target(folder, resumes=isinstance(out, report.Run))
    if options["resume"] and out.folder is None:
        raise ValueError(
            "compare(resume=True, out=None): there is nothing to resume, because no folder is given. Give the folder "
            "of the earlier comparison as `out`."
        )
    if retrains and out.folder is None:
        raise ValueError(
            "compare(retrain_changed=True): this option continues an earlier comparison, but no folder is given. Give "
            "the folder of that comparison as `out`."
        )
    if job is not None and out.folder is None:
        name = "seed" if options.get("job") is None else "job"
        all_runs = (
            "leave out `job` to train all runs" if name == "job" else "give `seeds`, the number of seeds, instead"
        )
        raise ValueError(
            f"compare({name}={options.get(name)}): with `{name}`, this call trains only some runs of a comparison, so "
            f"it needs a folder that it shares with the other calls. Give that folder as `out`, or {all_runs}."
        )
    resumes = bool(out.resumes or options["resume"] or retrains or job is not None)
    return out._replace(resumes=resumes, job=job, reuses=(*out.reuses, *_reused(options.get("reuse"))))


def _reused(given: Any) -> list[Path]:
    listed = [] if given is None else [given] if isinstance(given, int | float) else _validate.listed(given)
    folders = [_files.stored(str(one)).absolute() for one in listed]
    for folder in folders:
        if not (folder / "cells.json").exists() and not any(folder.glob("*/cells.json")):
            raise ValueError(
                f"compare(reuse={folder}): this folder holds no comparison to reuse. Give the `out` folder of an "
                "earlier comparison."
            )
    return folders
